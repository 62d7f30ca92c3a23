"""`volgraph keep` heals a mirror whose server restarts repeatedly under another client's workload."""

import random
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import attrs
import pytest

import volgraph
from tests.support.forked.process import start_python
from tests.support.scenarios.brick_contents import contents
from tests.support.scenarios.serving import ServerProcess, client, mirror_of
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.translators import Afr

EVENT = re.compile(r"^\S+ \S+ (?:INFO(?! mirror: )|WARNING) (.*)$", re.MULTILINE)
"""Matches events, but not the states and decisions that are logged between them."""


QUICK_RECONNECT = "  option reconnect-interval 0.1\n  option remote-subvolume"


class Workload(threading.Thread):
    """Makes, writes, renames and removes small files. It heals nothing."""

    def __init__(self, a: ServerProcess, b: ServerProcess) -> None:
        super().__init__()
        self._top = Afr("mirror", (client("a", a), client("b", b)), self_heal_daemon=False)
        self._random = random.Random(7)
        self.changes = 0
        self.stopping = threading.Event()
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            with volgraph.open_sync(self._top) as volume:
                for number in range(5):
                    volume.mkdir(f"/{number}")
                while not self.stopping.is_set():
                    self._change(volume)
                    self.changes += 1
                    time.sleep(0.01)
        except BaseException as error:
            self.error = error

    def _change(self, volume: volgraph.VolumeSync) -> None:
        directory, name = (f"/{self._random.randrange(5)}" for _ in "ab")
        path = directory + name
        if not volume.exists(path) or self._random.random() < 0.6:
            volume.write_bytes(path, self._random.randbytes(self._random.randrange(1, 9000)))
        elif self._random.random() < 0.5:
            volume.rename(path, f"{directory}/moved-{self._random.randrange(5)}")
        else:
            volume.unlink(path)


@contextmanager
def working(a: ServerProcess, b: ServerProcess) -> Iterator[Workload]:
    workload = Workload(a, b)
    workload.start()
    try:
        yield workload
    finally:
        workload.stopping.set()
        workload.join(HANG_SECONDS)
        if workload.error is not None:  # more informative than the caller's timeout
            raise workload.error


@attrs.frozen
class Log:
    """The log of `volgraph keep`."""

    file: Path

    def events(self, *words: str) -> list[str]:
        """Return the events that contain one of these words."""
        return [text for text in EVENT.findall(self.file.read_text()) if any(word in text for word in words)]


def restart_server(b: ServerProcess, gracefully: bool, workload: Workload, log: Log) -> None:
    """Stop a server under the workload, restart it, and wait until it is healed.

    A write that the stop interrupts has an unknown outcome on b. The heal may then pick either source, and name a.
    """
    losses = len(log.events("b went offline"))
    (b.stop if gracefully else b.kill)()
    wait_until(lambda: len(log.events("b went offline")) > losses, "the outage is logged")
    done = workload.changes
    wait_until(lambda: workload.changes > done + 20, "the workload continues")
    b.start()
    wait_until(
        lambda: re.search(r" on (a, )?b$", log.events("b went offline", "has healed")[-1]), "what b missed is healed"
    )


def assert_keeper_heals(directory: Path, rounds: int) -> None:
    """Take the server down `rounds` times, with SIGKILL and SIGTERM in turn."""
    for name in "ab":
        (directory / name).mkdir()
    log = Log(directory / "log")
    with (
        ServerProcess.brick(directory / "a") as a,
        ServerProcess.brick(directory / "b") as b,
        log.file.open("w") as stderr,
    ):
        (directory / "mirror.vol").write_text(mirror_of(a, b).replace("  option remote-subvolume", QUICK_RECONNECT))
        keep = start_python(
            [sys.executable, "-m", "volgraph", "keep", "mirror.vol"],
            cwd=directory,
            stdout=subprocess.PIPE,
            stderr=stderr,
        )
        try:
            assert keep.stdout is not None
            assert keep.stdout.readline() == b"keeping mirror\n"
            with working(a, b) as workload:
                wait_until(lambda: workload.changes > 20, "the workload has begun")
                for number in range(rounds):
                    restart_server(b, number % 2 == 1, workload, log)
            wait_until(lambda: contents(directory / "a") == contents(directory / "b"), "the replicas are equal")
        finally:
            keep.send_signal(signal.SIGTERM)
            assert keep.wait(HANG_SECONDS) == 0
            keep.stdout.close()
    events_logged = [
        re.sub("offline: .*", "offline", text) for text in log.events("") if not re.search("healed|removed", text)
    ]
    assert events_logged == ["mirror: replica b went offline", "mirror: replica b is back online"] * rounds


def test_keeper_heals_restarted_server_and_logs_each_event_once(tmp_path: Path) -> None:
    assert_keeper_heals(tmp_path, rounds=2)


@pytest.mark.soak
def test_keeper_heals_through_a_hundred_server_restarts(tmp_path: Path) -> None:
    assert_keeper_heals(tmp_path, rounds=100)
