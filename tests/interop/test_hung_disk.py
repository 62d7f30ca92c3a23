"""A brick on a hung network file system blocks nothing else, and recovers.

One brick of the mirror is stored on a GlusterFS FUSE mount. Its `glusterfsd` gets SIGSTOP, so that every system call on
the mount blocks in the kernel indefinitely.
"""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import anyio
import anyio.to_thread
import attrs
import pytest

import volgraph
from tests.support.gluster.real_gluster import Brick, Gluster
from tests.support.gluster.volfiles import client_volume
from tests.support.waiting import HANG_SECONDS
from volgraph.graph import State
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Posix

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("on_tmpfs")]

IO_TIMEOUT = 2.0
NEVER = 3600.0


@attrs.define
class Remote:
    """A directory on a mounted volume, and the server that can be stopped."""

    server: Brick
    directory: Path

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Make every call on the mount hang within the block."""
        self.server.freeze()
        try:
            yield
        finally:
            self.server.thaw()


@pytest.fixture
def remote(gluster: Gluster) -> Iterator[Remote]:
    """Always resume the server before teardown: a stopped one would block the mount and every thread that uses it."""
    server = gluster.brick("server")
    port, volume = server.remote
    mount = gluster.mount("mnt", client_volume("remote", port, volume, ping_timeout=600))
    directory = mount.path / "brick"
    directory.mkdir()
    try:
        yield Remote(server, directory)
    finally:
        server.thaw()


async def wait_for_state(volume: volgraph.Volume, name: str, state: State) -> None:
    with anyio.fail_after(HANG_SECONDS):
        while volume.graph.node(name).state is not state:
            await volume.graph.next_change()


def mirror_over(remote: Remote, directory: Path, io_timeout: float = IO_TIMEOUT) -> Afr:
    far = Posix("far", directory=str(remote.directory), metadata="sidecar", io_timeout=io_timeout)
    return Afr("mirror", [Posix("near", directory=str(directory / "near")), far])


@pytest.mark.both_loops
async def test_mirror_stays_available_while_one_file_system_hangs(remote: Remote, tmp_path: Path) -> None:
    (tmp_path / "near").mkdir()
    names = [f"file{number}" for number in range(20)]
    async with volgraph.open(mirror_over(remote, tmp_path), wait=NEVER) as volume:
        far = volume.graph.node("far")
        assert isinstance(far, Posix)
        assert far._on_worker, "io-mode auto knows a FUSE mount"
        await volume.write_bytes("/before", b"before")
        start = time.monotonic()
        with remote.stopped(), anyio.fail_after(HANG_SECONDS):
            for name in names:
                await write_in_place(volume, name, name.encode() * 1000)
                assert far.state is State.DOWN, "so only the first write has waited for it"
                assert time.monotonic() - start >= IO_TIMEOUT
            assert "io-timeout" in far.down_reason
            assert await volume.read_bytes("/before") == b"before"
        await wait_for_state(volume, "far", State.UP)
        assert (await volume.heal()).clean
    for name in ["before", *names]:
        assert (remote.directory / name).read_bytes() == (tmp_path / "near" / name).read_bytes()
    assert set(os.listdir(remote.directory)) == {".glusterfs", "before", *names}


async def test_hung_call_does_not_block_other_bricks(remote: Remote, tmp_path: Path) -> None:
    for name in ("near", "other"):
        (tmp_path / name).mkdir()
    written = anyio.Event()
    async with (
        volgraph.open(mirror_over(remote, tmp_path, NEVER), wait=NEVER) as volume,
        volgraph.open(Posix("other", directory=str(tmp_path / "other"))) as other,
        anyio.create_task_group() as tasks,
    ):

        async def write() -> None:
            await volume.write_bytes("/f", b"text")
            written.set()

        with remote.stopped(), anyio.fail_after(HANG_SECONDS):
            tasks.start_soon(write)
            for number in range(20):
                await anyio.wait_all_tasks_blocked()
                await other.write_bytes(f"/{number}", b"x" * 4096)
            assert not written.is_set()
    assert (remote.directory / "f").read_bytes() == b"text"


@pytest.mark.nightly
async def test_mirror_starts_and_stops_while_one_file_system_hangs(remote: Remote, tmp_path: Path) -> None:
    (tmp_path / "near").mkdir()
    async with volgraph.open(mirror_over(remote, tmp_path), wait=NEVER) as volume:
        await volume.write_bytes("/f", b"old")
    with remote.stopped(), anyio.fail_after(HANG_SECONDS):
        async with volgraph.open(mirror_over(remote, tmp_path), wait=NEVER) as volume:
            assert volume.graph.node("far").state is State.DOWN
            await write_in_place(volume, "/f", b"new")
    for thread in threading.enumerate():  # the hung threads resume and release the brick
        if thread.name.startswith("volgraph-pool"):
            await anyio.to_thread.run_sync(thread.join, HANG_SECONDS)
    async with volgraph.open(mirror_over(remote, tmp_path), wait=NEVER) as volume:
        await wait_for_state(volume, "far", State.UP)
        assert (await volume.heal()).clean
    assert (remote.directory / "f").read_bytes() == b"new"
