"""Bugs that a mount could have, planted one at a time: each must be found by a check that unbroken code passes."""

import fcntl
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import volgraph
from tests.support.gluster.mounts import abort, failed, need_fuse, prepared
from volgraph.mounting.device import Device
from volgraph.mounting.kernel import Request
from volgraph.mounting.nodes import Nodes
from volgraph.mounting.outdated import Outdated
from volgraph.volume_sync import VolumeSync

SECONDS = 3.0
WAITS = "import fcntl, sys; file = open(sys.argv[1], 'r+'); print(flush=True); fcntl.lockf(file, fcntl.LOCK_EX)"


def files_stay_known(volume: VolumeSync, directory: Path) -> bool:
    """The kernel forgets a removed file, and goes on with the others that it has seen beside it."""
    for name in "abc":
        (directory / name).write_text(name)
    held = os.open(directory / "a", os.O_RDONLY)
    (directory / "b").unlink()
    (directory / "c").unlink()
    try:
        for _ in range(100):  # the kernel tells a little later what it has forgotten
            if failed(os.utime, held):
                return False
            time.sleep(0.01)
        return True
    finally:
        failed(os.close, held)


def waiting_programs_can_be_ended(volume: VolumeSync, directory: Path) -> bool:
    (directory / "lock").touch()
    with (directory / "lock").open("r+") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        waiting = subprocess.Popen([sys.executable, "-I", "-c", WAITS, directory / "lock"], stdout=subprocess.PIPE)
        assert waiting.stdout is not None
        waiting.stdout.readline()
        time.sleep(0.5)
        waiting.terminate()
        try:
            waiting.wait(SECONDS)
        except subprocess.TimeoutExpired:
            return False
        finally:
            fcntl.lockf(file, fcntl.LOCK_UN)
            waiting.communicate()
    return True


def new_contents_are_read(volume: VolumeSync, directory: Path) -> bool:
    volume.write_bytes("/f", b"old")
    with (directory / "f").open("rb", buffering=0) as file:
        assert file.read() == b"old"
        volume.write_bytes("/f", b"new")
        until = time.monotonic() + SECONDS
        while os.pread(file.fileno(), 9, 0) != b"new":
            if time.monotonic() > until:
                return False
            time.sleep(0.01)
    return True


def forgets_another_object(nodes: Nodes, number: int, lookups: int) -> None:
    for other in set(nodes.numbers) - {number, nodes.root.number}:
        del nodes._by_number[other]


def loses_interrupts(real: Callable[..., None]) -> Callable[..., None]:
    def answered(device: Device, kind: int, *rest: Any) -> None:
        if kind != Request.INTERRUPT:
            real(device, kind, *rest)

    return answered


PLANTED = {
    "wrong-forget": (Nodes, "forgotten", forgets_another_object, files_stay_known),
    "lost-interrupt": (
        Device,
        "_answer_at_once",
        loses_interrupts(Device._answer_at_once),
        waiting_programs_can_be_ended,
    ),
    "stale-page": (Outdated, "_heard", lambda outdated, event: None, new_contents_are_read),
}


@pytest.mark.parametrize(("where", "name", "broken", "check"), PLANTED.values(), ids=PLANTED)
def test_a_planted_bug_is_found(
    tmp_path: Path, where: type, name: str, broken: Any, check: Callable[[VolumeSync, Path], bool]
) -> None:
    need_fuse()
    directory = prepared(tmp_path) / "mnt"
    with volgraph.open_sync(tmp_path / "mirror.vol") as volume:
        try:
            with volume.mounted(directory, cache=600):
                assert check(volume, directory)
            with mock.patch.object(where, name, broken), volume.mounted(directory, cache=600):
                assert not check(volume, directory)
        finally:
            abort(directory)
