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
from tests.support.gluster.mounts import abort, errno_of, prepare_workdir, require_fuse, wait_for_lock_request
from tests.support.waiting import HANG_SECONDS, POLL_SECONDS
from volgraph.fuse.abi import Request
from volgraph.fuse.channel import Device
from volgraph.fuse.inodes import Nodes
from volgraph.fuse.mount import Invalidator
from volgraph.sync.volume import VolumeSync
from volgraph.testing.in_place import write_in_place

OBSERVE_SECONDS = 1.0
"""How long to watch for an event that must not happen. A slow machine cannot make it happen."""
WAITS = "import fcntl, sys; file = open(sys.argv[1], 'r+'); print(flush=True); fcntl.lockf(file, fcntl.LOCK_EX)"


def happens(condition: Callable[[], object], *, expected: bool) -> bool:
    deadline = time.monotonic() + (HANG_SECONDS if expected else OBSERVE_SECONDS)
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True


def siblings_stay_usable(volume: VolumeSync, directory: Path, is_planted: bool) -> bool:
    """When the kernel forgets a removed file, its siblings must stay usable."""
    for name in "abc":
        (directory / name).write_text(name)
    held = os.open(directory / "a", os.O_RDONLY)
    (directory / "b").unlink()
    (directory / "c").unlink()
    try:
        return not happens(lambda: errno_of(os.utime, held), expected=is_planted)  # the kernel sends FORGET later
    finally:
        errno_of(os.close, held)


def lock_waiter_can_be_killed(volume: VolumeSync, directory: Path, is_planted: bool) -> bool:
    (directory / "lock").touch()
    with (directory / "lock").open("r+") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        waiting = subprocess.Popen([sys.executable, "-I", "-c", WAITS, directory / "lock"], stdout=subprocess.PIPE)
        assert waiting.stdout is not None
        waiting.stdout.readline()
        wait_for_lock_request(waiting.pid, directory)
        waiting.terminate()
        try:
            return happens(lambda: waiting.poll() is not None, expected=not is_planted)
        finally:
            fcntl.lockf(file, fcntl.LOCK_UN)
            waiting.communicate()


def new_contents_are_read(volume: VolumeSync, directory: Path, is_planted: bool) -> bool:
    volume.write_bytes("/f", b"old")
    with (directory / "f").open("rb", buffering=0) as file:
        assert file.read() == b"old"
        write_in_place(volume, "/f", b"new")
        return happens(lambda: os.pread(file.fileno(), 9, 0) == b"new", expected=not is_planted)


def forgets_another_object(nodes: Nodes, number: int, lookups: int) -> None:
    for other in set(nodes.numbers) - {number, nodes.root.number}:
        del nodes._by_number[other]


def loses_interrupts(real: Callable[..., None]) -> Callable[..., None]:
    def handle(device: Device, kind: int, *rest: Any) -> None:
        if kind != Request.INTERRUPT:
            real(device, kind, *rest)

    return handle


PLANTED = {
    "wrong-forget": (Nodes, "forgotten", forgets_another_object, siblings_stay_usable),
    "lost-interrupt": (
        Device,
        "_handle_inline",
        loses_interrupts(Device._handle_inline),
        lock_waiter_can_be_killed,
    ),
    "stale-page": (Invalidator, "_heard", lambda outdated, event: None, new_contents_are_read),
}


@pytest.mark.parametrize(("where", "name", "broken", "check"), PLANTED.values(), ids=PLANTED)
def test_planted_mount_bug_is_detected(
    tmp_path: Path, where: type, name: str, broken: Any, check: Callable[[VolumeSync, Path, bool], bool]
) -> None:
    require_fuse()
    directory = prepare_workdir(tmp_path) / "mnt"
    with volgraph.open_sync(tmp_path / "mirror.vol") as volume:
        try:
            with volume.mounted(directory, cache=600):
                assert check(volume, directory, False)
            with mock.patch.object(where, name, broken), volume.mounted(directory, cache=600):
                assert not check(volume, directory, True)
        finally:
            abort(directory)
