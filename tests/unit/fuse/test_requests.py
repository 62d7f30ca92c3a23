"""FUSE requests are translated to fops, and fop results to FUSE replies."""

import errno
import logging
import os
import stat
from collections.abc import AsyncIterator, Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.clock import backend_options, real_asyncio
from tests.support.cluster.bench import FaultyLink
from tests.support.cluster.unify_bench import FaultyBrick
from tests.support.fuse.fake_kernel import FakeKernel, Refused, fake_kernel
from tests.support.mirrors import memory_mirror
from tests.support.rules import blame_mirror
from volgraph import Translator
from volgraph.fuse import abi
from volgraph.fuse.abi import Request
from volgraph.fuse.channel import Buffers
from volgraph.graph import ROOT_GFID, Buffer, Loc, LockType, ReplyFuture, Written
from volgraph.translators import Memory, Posix, Unify


@pytest.fixture(scope="module")
def anyio_backend():
    """A mount needs asyncio."""
    return "asyncio", backend_options("asyncio")


@pytest.fixture
async def mount() -> AsyncIterator[FakeKernel]:
    async with fake_kernel(Memory("brick")) as running:
        yield running


def lock(file: int, owner: int, kind: int = 1) -> bytes:
    return abi.LOCK.pack(file, owner, 0, abi.OFFSET_MAX, kind, 0, 0, 0)


@pytest.mark.anyio
async def test_init_enables_only_features_that_kernel_offers(mount: FakeKernel) -> None:
    answer = await mount.request(Request.INIT, abi.INIT.pack(7, 31, 131072, abi.POSIX_LOCKS | abi.HANDLE_KILLPRIV))
    major, minor, ahead, features, *_ = abi.INIT_REPLY.unpack(answer)
    assert (major, minor, ahead) == (7, 31, 131072)
    assert features == abi.POSIX_LOCKS | abi.HANDLE_KILLPRIV
    assert mount.device.ready.settled


@pytest.mark.anyio
async def test_created_file_supports_write_read_and_lookup(mount: FakeKernel) -> None:
    node, file = await mount.create("f")
    assert await mount.write(file, b"contents") == 8
    assert await mount.read(file, 100) == b"contents"
    found = abi.ENTRY.unpack(await mount.request(Request.LOOKUP, b"f\0"))
    assert (found[0], found[7], stat.filemode(found[15])) == (node, 8, "-rw-r--r--")


@pytest.mark.anyio
async def test_append_flag_applies_per_write(mount: FakeKernel) -> None:
    _, file = await mount.create("f")
    await mount.write(file, b"one")
    await mount.write(file, b"two", 0, os.O_APPEND)
    await mount.write(file, b"O", 0)
    assert await mount.read(file, 100) == b"Onetwo"


@pytest.mark.anyio
async def test_unlinked_open_file_supports_getattr_and_reopen(mount: FakeKernel) -> None:
    node, file = await mount.create("f")
    await mount.write(file, b"contents")
    await mount.request(Request.UNLINK, b"f\0")
    found = abi.ATTRIBUTES.unpack(await mount.request(Request.GETATTR, abi.GETATTR.pack(0, 0, 0), node))
    assert found[4] == 8
    again, _, _ = abi.OPENED.unpack(await mount.request(Request.OPEN, abi.OPEN.pack(os.O_RDONLY, 0), node))
    await mount.request(Request.RELEASE, abi.RELEASE.pack(file, 0, 0, 0), node)
    assert await mount.read(again, 100) == b"contents"


@pytest.mark.anyio
async def test_getattr_works_after_parent_of_hard_link_is_forgotten(mount: FakeKernel) -> None:
    node, file = await mount.create("f")
    await mount.request(Request.RELEASE, abi.RELEASE.pack(file, 0, 0, 0), node)
    directory = abi.ENTRY.unpack(await mount.request(Request.MKDIR, abi.MKDIR.pack(0o755, 0) + b"d\0"))[0]
    await mount.request(Request.LINK, abi.NODE.pack(node) + b"g\0", directory)
    mount.send(Request.FORGET, abi.FORGET.pack(1), directory)
    found = abi.ATTRIBUTES.unpack(await mount.request(Request.GETATTR, abi.GETATTR.pack(0, 0, 0), node))
    assert found[13] == 2


@pytest.mark.anyio
@real_asyncio
async def test_split_brain_is_logged_once_per_file(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The process that reads the file only gets EIO."""
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "f").write_text(f"text of {name}")
    bricks = [[Posix(name, directory=str(tmp_path / name)) for name in "ab"] for _ in range(2)]
    async with volgraph.open(blame_mirror("mirror", bricks[0])) as vol:
        await vol.heal(verify=True)
    async with fake_kernel(blame_mirror("mirror", bricks[1])) as mount:
        await mount.device.session.graph.up(10)
        for _ in range(2):
            with pytest.raises(Refused, match="EIO"):
                node = abi.ENTRY.unpack(await mount.request(Request.LOOKUP, b"f\0"))[0]
                file, _, _ = abi.OPENED.unpack(await mount.request(Request.OPEN, abi.OPEN.pack(0, 0), node))
                await mount.read(file, 100)

    logged = [record.getMessage() for record in caplog.records if record.name == "volgraph.mount"]
    assert logged == ["/f: the copies differ: volgraph heal --info SPEC"]


@pytest.mark.anyio
async def test_released_file_handle_fails_with_ebadf(mount: FakeKernel) -> None:
    node, file = await mount.create("f")
    await mount.request(Request.RELEASE, abi.RELEASE.pack(file, 0, 0, 0), node)
    _, other = await mount.create("g")
    assert other != file
    with pytest.raises(Refused, match="EBADF"):
        await mount.write(file, b"lost")


@pytest.mark.anyio
async def test_readdir_lists_each_entry_once_at_any_buffer_size(mount: FakeKernel) -> None:
    for number in range(40):
        await mount.create(f"{number:02}")
    file, _, _ = abi.OPENED.unpack(await mount.request(Request.OPENDIR, abi.OPEN.pack(0, 0)))
    for kind, before in ((Request.READDIR, 0), (Request.READDIRPLUS, abi.ENTRY.size)):
        for buffer_size in (200, 700, 4096, 100000):  # the smallest holds little more than `.` and `..`
            names, offset = list[str](), 0
            while page := await mount.request(kind, abi.IO.pack(file, offset, buffer_size + 2 * before, 0, 0, 0, 0)):
                assert len(page) <= buffer_size + 2 * before
                while page:
                    number, offset, length, _ = abi.DIRENT.unpack_from(page, before)
                    start = before + abi.DIRENT.size
                    names.append(page[start : start + length].decode())
                    assert number
                    page = page[start + length + -length % 8 :]
            assert sorted(names) == [".", "..", *(f"{number:02}" for number in range(40))]


@pytest.mark.anyio
async def test_lock_wait_is_interruptible_and_blocks_no_other_request(mount: FakeKernel) -> None:
    node, file = await mount.create("f")
    await mount.request(Request.SETLK, lock(file, 1), node)
    waiting = mount.send(Request.SETLKW, lock(file, 2), node)
    assert await mount.write(file, b"meanwhile") == 9
    mount.send(Request.INTERRUPT, abi.INTERRUPT.pack(waiting))
    with pytest.raises(Refused, match="EINTR"):
        await mount.receive(waiting)
    await mount.request(Request.SETLK, lock(file, 1, 2), node)
    await anyio.sleep(0.01)
    await mount.request(Request.SETLK, lock(file, 3), node)


@pytest.mark.anyio
@pytest.mark.parametrize("top", [partial(Memory, "brick"), memory_mirror], ids=["brick", "mirror"])
async def test_interrupted_lock_upgrade_keeps_existing_lock(top: Callable[[], Translator]) -> None:
    read, write, unlock = 0, 1, 2
    async with fake_kernel(top()) as mount:
        node, file = await mount.create("f")
        for owner in (1, 2):
            await mount.request(Request.SETLK, lock(file, owner, read), node)
        waiting = mount.send(Request.SETLKW, lock(file, 1, write), node)
        await anyio.sleep(0.01)
        mount.send(Request.INTERRUPT, abi.INTERRUPT.pack(waiting))
        with pytest.raises(Refused, match="EINTR"):
            await mount.receive(waiting)
        await mount.request(Request.SETLK, lock(file, 2, unlock), node)
        with pytest.raises(Refused, match="EAGAIN"):
            await mount.request(Request.SETLK, lock(file, 3, write), node)
        await mount.request(Request.SETLK, lock(file, 1, unlock), node)
        await mount.request(Request.SETLK, lock(file, 3, write), node)


class SlowToUnlock(Translator):
    async def lk(self, call, fd, command, flock):
        if flock.type == LockType.UNLOCK:
            await anyio.sleep(0.01)
        return await self.child.lk(call, fd, command, flock)


@pytest.mark.anyio
async def test_lock_taken_right_after_interrupt_stays_held() -> None:
    async with fake_kernel(SlowToUnlock("slow", [Memory("brick")])) as mount:
        node, file = await mount.create("f")
        await mount.request(Request.SETLK, lock(file, 1), node)
        waiting = mount.send(Request.SETLKW, lock(file, 2), node)
        await anyio.sleep(0.01)
        mount.send(Request.INTERRUPT, abi.INTERRUPT.pack(waiting))
        with pytest.raises(Refused, match="EINTR"):
            await mount.receive(waiting)
        await mount.request(Request.SETLK, lock(file, 1, 2), node)
        await mount.request(Request.SETLK, lock(file, 2), node)
        await anyio.sleep(0.05)
        with pytest.raises(Refused, match="EAGAIN"):
            await mount.request(Request.SETLK, lock(file, 3), node)


@pytest.mark.anyio
async def test_unknown_opcode_and_unknown_node_are_rejected(mount: FakeKernel) -> None:
    with pytest.raises(Refused, match="ENOSYS"):
        mount.last_id += 1
        mount.socket.send(abi.REQUEST.pack(abi.REQUEST.size, 39, mount.last_id, 1, 0, 0, 0, 0, 0))
        await mount.receive(mount.last_id)
    with pytest.raises(Refused, match="ESTALE"):
        await mount.request(Request.GETATTR, abi.GETATTR.pack(0, 0, 0), 12345)


class BuggyMkdir(Translator):
    """Fails mkdir like a translator with a bug, or like one that lacks the fop."""

    async def mkdir(self, call, loc, mode, umask):
        raise OSError(errno.ENOSYS, "no such fop") if loc.name == b"unknown" else ZeroDivisionError


@pytest.mark.anyio
async def test_translator_bug_fails_only_one_request(caplog: pytest.LogCaptureFixture) -> None:
    async with fake_kernel(BuggyMkdir("faulty", [Memory("brick")])) as mount:
        with caplog.at_level(logging.ERROR), pytest.raises(Refused, match="EIO"):
            await mount.request(Request.MKDIR, abi.MKDIR.pack(0o755, 0) + b"d\0")
        assert "MKDIR" in caplog.text
        with pytest.raises(Refused, match="ENOTSUP"):  # after ENOSYS the kernel would never send it again
            await mount.request(Request.MKDIR, abi.MKDIR.pack(0o755, 0) + b"unknown\0")
        await mount.create("f")


class DeferredWrites(Translator):
    """Acknowledges a write immediately and performs it later, like a mirror with a slow replica."""

    resume: ReplyFuture[None]

    async def writev(self, call, fd, data, offset, flags=0):
        async def write(data: Buffer) -> None:
            await self.resume
            await self.child.writev(call, fd, data, offset, flags)

        self.tasks.start(write(data))
        return Written(len(data))


@pytest.mark.anyio
async def test_buffer_of_deferred_write_is_not_overwritten(monkeypatch: pytest.MonkeyPatch) -> None:
    resume = ReplyFuture[None]()
    monkeypatch.setattr(DeferredWrites, "resume", resume, raising=False)
    async with fake_kernel(DeferredWrites("late", [Memory("brick")])) as mount:
        _, file = await mount.create("f")
        size = 100_000  # large enough for the zero-copy path
        for number in range(20):
            await mount.write(file, bytes([number]) * size, number * size)
        resume.resolve(None)
        await anyio.sleep(0.05)
        for number in range(20):
            assert await mount.read(file, size, number * size) == bytes([number]) * size


class FopCounter(Translator):
    """Counts fgetxattr and flush, which a new file rarely needs."""

    def __attrs_post_init__(self):
        super().__attrs_post_init__()
        self.count = 0

    async def fgetxattr(self, call, fd, name):
        self.count += 1
        return await self.child.fgetxattr(call, fd, name)

    async def flush(self, call, fd):
        self.count += 1
        return await self.child.flush(call, fd)


@pytest.mark.anyio
async def test_capability_query_on_new_file_sends_no_fop() -> None:
    """The kernel asks before the first write of each file."""
    async with fake_kernel(FopCounter("asked", [Memory("brick")])) as mount:
        node, _ = await mount.create("f")
        query = abi.GETXATTR.pack(100, 0) + b"security.capability\0"
        with pytest.raises(Refused, match="ENODATA"):
            await mount.request(Request.GETXATTR, query, node)
        assert mount.device.session.top.count == 0
        value = bytes(20)
        body = abi.SETXATTR.pack(len(value), 0) + b"security.capability\0" + value
        await mount.request(Request.SETXATTR, body, node)
        assert await mount.request(Request.GETXATTR, query, node) == value


@pytest.mark.anyio
async def test_flush_is_forwarded_only_after_write_or_lock() -> None:
    async with fake_kernel(FopCounter("asked", [Memory("brick")])) as mount:

        async def fops_per_flush() -> int:
            before = mount.device.session.top.count
            await mount.request(Request.FLUSH, abi.FLUSH.pack(file, 0, 0, 1), node)
            return mount.device.session.top.count - before

        node, file = await mount.create("f")
        assert await fops_per_flush() == 0
        await mount.write(file, b"text")
        assert [await fops_per_flush(), await fops_per_flush()] == [1, 1]
        await mount.request(Request.RELEASE, abi.RELEASE.pack(file, 0, 0, 0), node)
        file, _, _ = abi.OPENED.unpack(await mount.request(Request.OPEN, abi.OPEN.pack(os.O_RDWR, 0), node))
        assert await fops_per_flush() == 0
        await mount.request(Request.SETLK, lock(file, 1), node)
        assert await fops_per_flush() == 1


def test_buffer_is_reused_once_released() -> None:
    buffers = Buffers(100)
    first = id(buffers.free())
    assert id(buffers.free()) == first
    held = memoryview(buffers.free())[10:]
    assert id(buffers.free()) != first
    del held
    assert id(buffers.free()) == first


@pytest.mark.anyio
async def test_root_getattr_succeeds_while_volume_is_down() -> None:
    async with fake_kernel(FaultyLink("switch", [Memory("brick")])) as mount:
        link = mount.device.session.top
        assert isinstance(link, FaultyLink)
        request = abi.GETATTR.pack(0, 0, 0)
        before = await mount.request(Request.GETATTR, request)
        link.go_down()
        assert await mount.request(Request.GETATTR, request) == before
        with pytest.raises(Refused, match="ENOTCONN"):
            await mount.request(Request.LOOKUP, b"f\0")


@pytest.mark.anyio
async def test_noreplace_rename_works_while_data_brick_is_offline() -> None:
    """Coreutils' `mv` uses RENAME_NOREPLACE."""
    disk = FaultyBrick("a", (Memory("brick"),))
    async with fake_kernel(Unify("pool", [disk, Memory("b")], namespace=Memory("names"), scheduler="rr")) as mount:
        for name in ("1", "2"):  # one on each disk
            node, file = await mount.create(name)
            await mount.request(Request.RELEASE, abi.RELEASE.pack(file, 0, 0, 0), node)
        disk.go_down()
        body = abi.RENAME2.pack(abi.ROOT, abi.RENAME_NOREPLACE, 0)
        for old, new in ((b"1", b"2"), (b"2", b"1")):
            with pytest.raises(Refused, match="EEXIST"):
                await mount.request(Request.RENAME2, body + old + b"\0" + new + b"\0")
        for name in (b"1", b"2"):
            await mount.request(Request.RENAME2, body + name + b"\0new" + name + b"\0")
            await mount.request(Request.LOOKUP, b"new" + name + b"\0")


@pytest.mark.anyio
async def test_noreplace_rename_works_between_directories_stale_on_different_replicas() -> None:
    """The bricks were full in turn. No replica can link the file, but a rename heals both directories first."""
    replicas = [FaultyLink(name, (Memory(f"disk-{name}"),)) for name in "ab"]
    async with fake_kernel(blame_mirror("mirror", replicas, self_heal_daemon=False)) as mount:

        async def directory(name: bytes, parent: int = abi.ROOT) -> int:
            return abi.ENTRY.unpack(await mount.request(Request.MKDIR, abi.MKDIR.pack(0o755, 0) + name, parent))[0]

        one, two = await directory(b"one\0"), await directory(b"two\0")
        for replica, parent in zip(replicas, (two, one), strict=True):
            replica.refuse = lambda fop, _: OSError(errno.ENOSPC, "full") if fop in ("create", "mknod") else None
            await mount.request(Request.CREATE, abi.CREATE.pack(os.O_RDWR, 0o100644, 0, 0) + b"f\0", parent)
            replica.refuse = lambda *_: None

        await mount.request(Request.RENAME2, abi.RENAME2.pack(two, abi.RENAME_NOREPLACE, 0) + b"f\0moved\0", one)

        await mount.request(Request.LOOKUP, b"moved\0", two)


@pytest.mark.anyio
@pytest.mark.parametrize(("meanwhile", "left"), [("rename", {"/theirs"}), ("unlink", {"/ours"})])
async def test_noreplace_rename_racing_other_client_leaves_one_entry_and_fails_only_if_that_is_theirs(meanwhile, left):
    class Overtaken(Translator):
        async def link(self, call, old, new):
            made = await self.child.link(call, old, new)
            names = [Loc(parent=ROOT_GFID, name=name) for name in (b"job", b"theirs")]
            await getattr(self.child, meanwhile)(call, *names[: 1 + (meanwhile == "rename")])
            return made

    brick = Memory("brick")
    async with fake_kernel(Overtaken("overtaken", [brick])) as mount:
        await mount.create("job")
        body = abi.RENAME2.pack(abi.ROOT, abi.RENAME_NOREPLACE, 0)
        with nullcontext() if left == {"/ours"} else pytest.raises(Refused, match="ENOENT"):
            await mount.request(Request.RENAME2, body + b"job\0ours\0")
        assert brick.image().keys() - {"/"} == left
