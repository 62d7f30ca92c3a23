"""protocol/client against a real glusterfsd."""

import errno
import hashlib
import os
import stat
import zlib
from collections.abc import Callable
from typing import Any

import pytest

import volgraph
from tests.support.gluster.real_gluster import Brick, Gluster
from tests.support.waiting import HANG_SECONDS
from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    SEEK_DATA,
    SEEK_HOLE,
    Call,
    EntryLockCommand,
    Fd,
    Flock,
    Gfid,
    Graph,
    Loc,
    LockCommand,
    LockType,
    NewAttributes,
    State,
    XattropKind,
)
from volgraph.graph.xdata import fresh_gfid_xdata
from volgraph.translators import Client

pytestmark = pytest.mark.anyio

CALL = Call(pid=77)
DOMAIN = "mirror"


@pytest.fixture
def brick(gluster: Gluster) -> Brick:
    return gluster.brick("b0")


def client(brick: Brick, **options: Any) -> Client:
    return Client(
        "far",
        remote_host="127.0.0.1",
        remote_port=brick.port,
        remote_subvolume=str(brick.directory),
        reconnect_interval=0.05,
        **options,
    )


def failing(code: int) -> Any:
    def matches(error: OSError) -> bool:
        return error.errno == code

    return pytest.raises(OSError, check=matches)


async def create_file(remote: Client, name: bytes, contents: bytes = b"") -> tuple[Gfid, Fd]:
    """A new file in the root, open for reading and writing."""
    gfid = remote.seams.new_gfid()
    fd = Fd(flags=os.O_RDWR)
    call = CALL.with_xdata({"gfid-req": gfid})
    reply = await remote.create(call, Loc(parent=ROOT_GFID, name=name), os.O_RDWR | os.O_EXCL, 0o644, 0, fd)
    assert reply.iatt.gfid == gfid
    fd.gfid = gfid
    if contents:
        assert (await remote.writev(CALL, fd, contents, 0)).count == len(contents)
    return gfid, fd


@pytest.mark.both_loops
async def test_volume_api_works_on_glusterfsd_brick(brick: Brick) -> None:
    data = os.urandom(2_000_003)
    async with volgraph.open(client(brick)) as vol:
        await vol.mkdir("/d")
        await vol.write_bytes("/d/f", data)
        assert await vol.read_bytes("/d/f") == data
        assert (brick.directory / "d/f").read_bytes() == data
        await vol.rename("/d/f", "/g")
        await vol.symlink("g", "/s")
        assert sorted(await vol.listdir("/")) == ["d", "g", "s"]
        assert os.readlink(brick.directory / "s") == "g"
        assert (await vol.stat("/g")).st_size == len(data)
        await vol.chmod("/g", 0o600)
        assert stat.S_IMODE((brick.directory / "g").stat().st_mode) == 0o600
        await vol.rmdir("/d")
        await vol.unlink("/g")
        await vol.unlink("/s")
        assert await vol.listdir("/") == []
    assert os.listdir(brick.directory) == [".glusterfs"]


async def test_low_level_fops_work_on_glusterfsd_brick(brick: Brick) -> None:
    async with Graph(remote := client(brick)) as graph:
        assert await graph.up(HANG_SECONDS)
        gfid, fd = await create_file(remote, b"f", b"0123456789")

        assert bytes((await remote.readv(CALL, fd, 4, 3)).data) == b"3456"
        end = await remote.readv(CALL, fd, 100, 4)
        assert (bytes(end.data), end.end) == (b"456789", True)
        assert (await remote.fstat(CALL, fd)).iatt.size == 10
        assert (await remote.stat(CALL, Loc(gfid))).iatt.nlink == 1
        assert (await remote.link(CALL, Loc(gfid), Loc(parent=ROOT_GFID, name=b"h"))).iatt.nlink == 2
        changed = await remote.setattr(CALL, Loc(gfid), NewAttributes(mode=0o600, mtime_ns=1_000_000_000_000_000_123))
        assert changed.post is not None
        assert (changed.post.mode & 0o777, changed.post.mtime_ns) == (0o600, 1_000_000_000_000_000_123)
        assert (await remote.ftruncate(CALL, fd, 5)).post.size == 5  # type: ignore[union-attr]
        assert (await remote.truncate(CALL, Loc(gfid), 8)).post.size == 8  # type: ignore[union-attr]
        assert (await remote.fallocate(CALL, fd, 0, 0, 65536)).post.size == 65536  # type: ignore[union-attr]
        await remote.writev(CALL, fd, bytes(65536), 0)
        await remote.discard(CALL, fd, 4096, 8192)
        assert (await remote.seek(CALL, fd, 4096, SEEK_DATA)).offset == 12288
        assert (await remote.seek(CALL, fd, 0, SEEK_HOLE)).offset == 4096
        await remote.zerofill(CALL, fd, 0, 4096)
        sums = await remote.rchecksum(CALL, fd, 0, 4096)
        assert (sums.weak, sums.strong) == (zlib.adler32(bytes(4096), 0), hashlib.md5(bytes(4096)).digest())
        await remote.flush(CALL, fd)
        await remote.fsync(CALL, fd, 1)
        await remote.access(CALL, Loc(gfid), os.R_OK)
        assert (await remote.statfs(CALL, ROOT_LOC)).blocks > 0
        fifo_call = CALL.with_xdata({"gfid-req": remote.seams.new_gfid()})
        fifo = await remote.mknod(fifo_call, Loc(parent=ROOT_GFID, name=b"p"), stat.S_IFIFO | 0o600, 0, 0)
        assert stat.S_ISFIFO(fifo.iatt.mode)
        remote.release(fd)


async def test_xattrs_are_kept_and_counters_are_added(brick: Brick) -> None:
    async with Graph(remote := client(brick)) as graph:
        assert await graph.up(HANG_SECONDS)
        gfid, fd = await create_file(remote, b"f")

        await remote.setxattr(CALL, Loc(gfid), {"user.colour": b"green\0", "trusted.x": b"1"})
        assert os.getxattr(brick.directory / "f", "user.colour") == b"green\0"
        assert (await remote.getxattr(CALL, Loc(gfid), "user.colour")).values == {"user.colour": b"green\0"}
        assert {"user.colour", "trusted.x"} <= set((await remote.fgetxattr(CALL, fd, None)).values)
        await remote.removexattr(CALL, Loc(gfid), "user.colour")
        with failing(errno.ENODATA):
            await remote.getxattr(CALL, Loc(gfid), "user.colour")

        one = (1).to_bytes(4, "big") + bytes(8)
        for count in (1, 2):
            reply = await remote.xattrop(CALL, Loc(gfid), XattropKind.ADD_ARRAY, {"trusted.afr.dirty": one})
            assert reply.values["trusted.afr.dirty"] == count.to_bytes(4, "big") + bytes(8)
        query = CALL.with_xdata({"trusted.afr.dirty": 12, "glusterfs.open-fd-count": 0})
        found = await remote.lookup(query, Loc(parent=ROOT_GFID, name=b"f"))
        assert found.xdata is not None
        assert found.xdata["trusted.afr.dirty"] == (2).to_bytes(4, "big") + bytes(8)
        assert found.xdata["glusterfs.open-fd-count"] == 1
        remote.release(fd)


async def test_paged_listing_returns_every_entry_once(brick: Brick) -> None:
    async with Graph(remote := client(brick)) as graph:
        assert await graph.up(HANG_SECONDS)
        for number in range(300):
            (brick.directory / f"file-{number}").touch()
        for listing in (remote.readdir, remote.readdirp):
            names: list[bytes] = []
            fd = Fd(ROOT_GFID, is_dir=True)
            await remote.opendir(CALL, ROOT_LOC, fd)
            offset, pages = 0, 0
            while True:
                page = await listing(CALL, fd, 4096, offset)
                names += [entry.name for entry in page.entries]
                pages += 1
                if page.end:
                    break
                offset = page.entries[-1].offset
            remote.release(fd)
            assert sorted(names) == sorted(b"file-%d" % number for number in range(300))
            assert pages > 1


@pytest.mark.parametrize(
    ("code", "fop"),
    [
        (errno.ESTALE, lambda remote: remote.stat(CALL, Loc(remote.seams.new_gfid()))),
        (errno.ENOENT, lambda remote: remote.lookup(CALL, Loc(remote.seams.new_gfid()))),
        (errno.ESTALE, lambda remote: remote.lookup(CALL, Loc(parent=remote.seams.new_gfid(), name=b"x"))),
        (errno.ENOENT, lambda remote: remote.unlink(CALL, Loc(parent=ROOT_GFID, name=b"none"))),
        (errno.EINVAL, lambda remote: remote.mkdir(CALL, Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)),
        (errno.EINVAL, lambda remote: remote.readlink(CALL, ROOT_LOC, 100)),
    ],
)
async def test_glusterfsd_errnos_are_preserved(brick: Brick, code: int, fop: Callable[[Client], Any]) -> None:
    async with Graph(remote := client(brick)) as graph:
        assert await graph.up(HANG_SECONDS)
        with failing(code):
            await fop(remote)


async def test_locks_exclude_second_client(brick: Brick) -> None:
    one, two = client(brick), client(brick)
    async with Graph(one) as first, Graph(two) as second:
        assert await first.up(HANG_SECONDS)
        assert await second.up(HANG_SECONDS)
        gfid, fd = await create_file(one, b"f")
        lock = Flock(LockType.WRITE, 0, 100)
        owner_call = CALL.owned_by(b"12345678")
        await one.inodelk(owner_call, DOMAIN, Loc(gfid), LockCommand.SET, lock)
        with failing(errno.EAGAIN):
            await two.inodelk(owner_call, DOMAIN, Loc(gfid), LockCommand.SET, lock)
        waiting = two.inodelk(owner_call, DOMAIN, Loc(gfid), LockCommand.WAIT, lock)
        await one.inodelk(owner_call, DOMAIN, Loc(gfid), LockCommand.SET, Flock(LockType.UNLOCK, 0, 100))
        await waiting
        await two.entrylk(owner_call, DOMAIN, ROOT_LOC, b"name", EntryLockCommand.TRY, LockType.WRITE)
        with failing(errno.EAGAIN):
            await one.entrylk(owner_call, DOMAIN, ROOT_LOC, b"name", EntryLockCommand.TRY, LockType.WRITE)
        held = await one.lk(owner_call, fd, LockCommand.SET, Flock(LockType.WRITE, 0, 10, owner=b"12345678"))
        assert held.flock.type == LockType.WRITE
        one.release(fd)


@pytest.mark.both_loops
async def test_client_reopens_fds_after_reconnect(brick: Brick) -> None:
    async with Graph(remote := client(brick)) as graph:
        assert await graph.up(HANG_SECONDS)
        _, fd = await create_file(remote, b"f", b"before")
        directory = Fd(ROOT_GFID, is_dir=True)
        await remote.opendir(CALL, ROOT_LOC, directory)

        brick.kill()
        with failing(errno.ENOTCONN):
            while True:
                await remote.fstat(CALL, fd)
        assert remote.state is State.DOWN
        brick.start()
        assert await graph.up(HANG_SECONDS)

        assert bytes((await remote.readv(CALL, fd, 100, 0)).data) == b"before"
        await remote.writev(CALL, fd, b"after!", 0)
        assert (brick.directory / "f").read_bytes() == b"after!"
        assert [entry.name for entry in (await remote.readdir(CALL, directory, 4096, 0)).entries][-1:] == [b"f"]
        query = CALL.with_xdata({"glusterfs.open-fd-count": 0})
        found = await remote.stat(query, Loc(fd.gfid))
        assert found.xdata == {"glusterfs.open-fd-count": 1}
        remote.release(fd)
        remote.release(directory)


async def test_unknown_remote_subvolume_leaves_client_down(brick: Brick) -> None:
    remote = Client("far", remote_host="127.0.0.1", remote_port=brick.port, remote_subvolume="/none")
    async with Graph(remote) as graph:
        await graph.heard_from_top(HANG_SECONDS)

        assert remote.state is State.DOWN
        with failing(errno.ENOTCONN):
            await remote.stat(CALL, ROOT_LOC)


async def test_call_to_hung_brick_fails_after_ping_timeout(brick: Brick) -> None:
    async with Graph(remote := client(brick, ping_timeout=3.0)) as graph:
        assert await graph.up(HANG_SECONDS)
        _, fd = await create_file(remote, b"f")
        brick.freeze()
        began = remote.seams.clock.monotonic()
        try:
            with failing(errno.ENOTCONN):
                await remote.writev(CALL, fd, b"x", 0)
            assert remote.seams.clock.monotonic() - began >= 3.0
        finally:
            brick.thaw()


async def test_creation_with_a_fresh_gfid_keeps_its_xattrs(brick: Brick) -> None:
    async with volgraph.open(top := client(brick)):
        xdata = {"user.before": b"1", **fresh_gfid_xdata(top.seams.new_gfid()), "user.after": b"1"}
        await top.mkdir(Call(xdata=xdata), Loc(parent=ROOT_GFID, name=b"tagged"), 0o755, 0)
    assert {"user.before", "user.after"} <= set(os.listxattr(brick.directory / "tagged"))
