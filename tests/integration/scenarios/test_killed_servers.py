"""Servers that are killed in turn under a plain volfile lose no acknowledged write, and no client reads stale data."""

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from pathlib import Path

import attrs
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.gluster.volfiles import volume
from tests.support.scenarios.brick_contents import contents, differences
from tests.support.scenarios.killed_writer import BLOCK, block
from tests.support.scenarios.serving import ServerProcess
from tests.support.waiting import HANG_SECONDS, wait_until

STEPS = 3
"""The writes and reads to wait for between two faults. Each outage thus leaves its replica stale."""


def plain_volfile(servers: dict[str, ServerProcess], layout: str) -> str:
    """Return a spec whose mirrors have no option. Each word of `layout` is a site, unless there is only one."""
    text = ""
    for name, server in servers.items():
        address = {"remote-host": "127.0.0.1", "remote-port": server.port, "remote-subvolume": "brick"}
        text += volume(name, "protocol/client", {**address, "reconnect-interval": "0.05"})
    sites = layout.split()
    text += "".join(volume(site, "cluster/afr", {}, *site) for site in sites)
    return text + (volume("top", "cluster/afr", {}, *sites) if len(sites) > 1 else "")


@attrs.define
class Workload:
    """Numbered writes, each to its own block of `/log` and over `/latest`. A call that fails promises nothing."""

    acknowledged: list[int] = attrs.field(factory=lambda: [0])
    reads: list[int] = attrs.field(factory=lambda: [0])
    _numbers: Iterator[int] = attrs.field(factory=lambda: count(1))

    def write(self, vol) -> None:
        number = next(self._numbers)
        with vol.open("/log", "r+b") as log, vol.open("/latest", "r+b") as latest:
            log.pwrite(block(number), number * BLOCK)
            latest.pwrite(block(number), 0)
        self.acknowledged.append(number)

    def read(self, vol) -> None:
        acknowledged = self.acknowledged.copy()
        latest = int(vol.read_bytes("/latest"))
        assert latest >= acknowledged[-1], "a stale read"
        assert latest >= self.reads[-1], "a read went backwards"
        log = vol.read_bytes("/log")
        assert [each for each in acknowledged if log[each * BLOCK : (each + 1) * BLOCK] != block(each)] == []
        self.reads.append(latest)


@contextmanager
def repeated(step: Callable[[], None], failures: list[Exception]) -> Iterator[None]:
    stop = threading.Event()

    def run() -> None:
        while not stop.wait(0.001):
            try:
                step()
            except OSError:
                continue  # the next server may die before this client has readmitted the last one
            except Exception as error:
                failures.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join(HANG_SECONDS)


@pytest.mark.parametrize("layout", ["abc", "ab cd", nightly("ab cd ef")], ids=["3", "2x2", "3x2"])
@pytest.mark.parametrize("rounds", [1, nightly(5)])
def test_killed_servers_lose_no_acknowledged_write_and_serve_no_stale_read(tmp_path: Path, layout: str, rounds: int):
    work, failures, spec = Workload(), list[Exception](), tmp_path / "plain.vol"

    def advance() -> None:
        goals = [(done, len(done) + STEPS) for done in (work.acknowledged, work.reads)]
        wait_until(lambda: failures or all(len(done) >= goal for done, goal in goals), "writes and reads")
        if failures:
            raise failures[0]

    with ExitStack() as stack:
        servers = {}
        for name in layout.replace(" ", ""):
            (tmp_path / name).mkdir()
            servers[name] = stack.enter_context(ServerProcess.brick(tmp_path / name))
        spec.write_text(plain_volfile(servers, layout))
        with volgraph.open_sync(spec, wait=HANG_SECONDS) as writer:
            for path in ("/log", "/latest"):
                writer.write_bytes(path, block(0))
            with (
                volgraph.open_sync(spec, wait=HANG_SECONDS) as reader,
                repeated(partial(work.write, writer), failures),
                repeated(partial(work.read, reader), failures),
            ):
                for server in [*servers.values()] * rounds:
                    advance()
                    server.kill()
                    advance()
                    server.start()
        assert failures == []

        # A new client knows only what the bricks have stored, and the replica that was killed last may be stale.
        servers["a"].kill()
        with volgraph.open_sync(spec, wait=HANG_SECONDS) as vol:
            work.read(vol)
        servers["a"].start()
        with volgraph.open_sync(spec, wait=HANG_SECONDS) as vol:
            assert vol.heal().clean
            work.read(vol)
    for name in servers:
        assert differences(contents(tmp_path / "a"), contents(tmp_path / name)) == []
