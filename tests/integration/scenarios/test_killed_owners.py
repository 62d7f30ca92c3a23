"""Clients write to a local mirror while the owner of its bricks is killed repeatedly.

No acknowledged write is lost, no line is torn or duplicated, and the replicas end up equal.
"""

import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.support.cases import nightly
from tests.support.commands import command
from tests.support.forked.process import forked_command, start_python
from tests.support.mirror_kinds import PAIR, RECOMMENDED, MirrorKind
from tests.support.paths import ROOT
from tests.support.scenarios.brick_contents import contents, differences, pending_heals
from tests.support.scenarios.storm_writer import COUNT, LOG, Acknowledged
from tests.support.sharing.client_processes import client_process
from tests.support.waiting import HANG_SECONDS, wait_until

WRITERS = 4
STATUS_EVERY = 4
"""The number of kills between runs of `volgraph status`."""
EARLY_KILL_EVERY = 5
"""Every nth owner is killed without waiting for a write."""


def owner_of(brick: Path) -> int:
    """Return the pid of the brick's owner, or 0 if it has none."""
    # A record is written before the file is truncated, so the tail of a longer one may follow it. The first value wins.
    lines = (brick / ".glusterfs/volgraph.owner").read_text().splitlines()
    record = dict(line.split(" ", 1) for line in reversed(lines) if " " in line)
    return int(record["pid"]) if record.get("clean") == "0" else 0


def next_owner(brick: Path, last: int) -> int:
    """Return the pid of the successor of `last`, or 0 if there is none yet."""
    pid = owner_of(brick)
    return 0 if pid == last else pid


def has_grown(log: Path, size: int) -> bool:
    return log.stat().st_size > size


def wait_while_writing(condition: Callable[[], int], writers: Iterable[subprocess.Popen[str]], what: str) -> int:
    def checked() -> int:
        assert all(writer.poll() is None for writer in writers), "a writer has failed"
        return condition()

    return wait_until(checked, what)


def kill_owners(directory: Path, kind: MirrorKind, kills: int, seed: int) -> tuple[list[Acknowledged], str]:
    """Kill or terminate successive owners. Return each writer's acknowledged changes, and the spec."""
    rng, spec = random.Random(seed), str(directory / "mirror.vol")
    kind.make_directories(directory)
    Path(spec).write_text(kind.disk_volfile())
    with ExitStack() as stack:
        first = stack.enter_context(client_process(spec))
        first.evaluate(f"vol.write_bytes('{COUNT}', b'0' * 8), vol.write_bytes('{LOG}', b'')")
        owner = first.pid
        line = [sys.executable, "-m", "tests.support.scenarios.storm_writer", spec]
        writers = [
            stack.enter_context(
                start_python(
                    [*line, f"w{n}", f"{seed}{n}"], cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
                )
            )
            for n in range(WRITERS)
        ]
        for writer in writers:
            stack.callback(writer.kill)
            assert writer.stdout is not None
            assert writer.stdout.readline() == "open\n"
        log = directory / "a" / LOG[1:]
        for number in range(kills):
            if number % EARLY_KILL_EVERY:  # otherwise the writers may not even have connected
                wait_while_writing(partial(has_grown, log, log.stat().st_size), writers, "a write")
            time.sleep(rng.random() * 0.7)  # any moment will do
            os.kill(owner, rng.choice([signal.SIGKILL, signal.SIGTERM]))
            if number % STATUS_EVERY == 1:  # it finds no owner, or briefly owns the bricks itself
                status = forked_command("status", spec)
                assert status.returncode == 0, status
            owner = wait_while_writing(partial(next_owner, directory / "a", owner), writers, "the next owner")
        acknowledged = [Acknowledged(**json.loads(writer.communicate(timeout=HANG_SECONDS)[0])) for writer in writers]
        os.kill(owner, signal.SIGTERM)  # it would wait for more clients
    return acknowledged, spec


def assert_nothing_lost(directory: Path, kind: MirrorKind, spec: str, acknowledged: list[Acknowledged]) -> None:
    healed = command("heal", spec)
    assert healed.returncode == 0, healed
    a = directory / "a"
    for name in kind.replicas:
        assert differences(contents(a), contents(directory / name)) == []
        assert pending_heals(directory / name) == []

    found = Counter((a / LOG[1:]).read_text().splitlines())
    appended = {line for each in acknowledged for line in each.appended}
    in_doubt = {line for each in acknowledged for line in each.in_doubt}
    assert appended <= found.keys() <= appended | in_doubt
    assert set(found.values()) == {1}

    counted = [number for each in acknowledged for number in each.counted]
    assert len(set(counted)) == len(counted), "two writers held the lock concurrently"
    assert int((a / COUNT[1:]).read_text()) >= max(counted)

    files = {path: text for each in acknowledged for path, text in each.files.items()}
    assert {f"/{path.name}" for path in a.iterdir() if path.name[0] == "w"} == files.keys()
    for path, text in files.items():
        assert (a / path[1:]).read_text() == text, path


@pytest.mark.parametrize("mirror_kind", [RECOMMENDED, nightly(PAIR)], ids=str)
def test_killing_owners_loses_no_acknowledged_write(tmp_path: Path, mirror_kind: MirrorKind) -> None:
    acknowledged, spec = kill_owners(tmp_path, mirror_kind, kills=4, seed=1)
    assert_nothing_lost(tmp_path, mirror_kind, spec, acknowledged)


@pytest.mark.soak
def test_killing_200_owners_loses_no_acknowledged_write(
    tmp_path: Path, mirror_kind: MirrorKind, record_property: Callable[[str, object], None]
) -> None:
    acknowledged, spec = kill_owners(tmp_path, mirror_kind, kills=200, seed=2)
    assert_nothing_lost(tmp_path, mirror_kind, spec, acknowledged)
    kept = sum(len(each.appended) + len(each.counted) for each in acknowledged)
    record_property("killed owners", f"200 owners killed, {kept} lines and counts acknowledged, none lost")
