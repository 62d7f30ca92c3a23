"""What the kernel asks becomes fops, and their replies become its answers."""

import errno
import logging
import os
import stat
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.clock import backend_options, real_asyncio
from tests.support.cluster.bench import Switch
from tests.support.cluster.unify_bench import Gate
from tests.support.fuse.fake_kernel import FakeKernel, Refused, fake_kernel
from tests.support.mirrors import memory_mirror
from volgraph import Translator
from volgraph.fuse import abi
from volgraph.fuse.abi import Request
from volgraph.fuse.channel import Buffers
from volgraph.graph import ROOT_GFID, Buffer, Loc, LockType, ReplyFuture, Written
from volgraph.translators import Afr, Memory, Posix, Unify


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
async def test_the_greeting_takes_only_features_that_the_kernel_offers(mount: FakeKernel) -> None:
    answer = await mount.ask(Request.INIT, abi.INIT.pack(7, 31, 131072, abi.POSIX_LOCKS | abi.HANDLE_KILLPRIV))
    major, minor, ahead, features, *_ = abi.INIT_REPLY.unpack(answer)
    assert (major, minor, ahead) == (7, 31, 131072)
    assert features == abi.POSIX_LOCKS | abi.HANDLE_KILLPRIV
    assert mount.device.ready.settled


@pytest.mark.anyio
async def test_a_file_is_made_written_found_and_read(mount: FakeKernel) -> None:
    node, file = await mount.made("f")
    assert await mount.write(file, b"contents") == 8
    assert await mount.read(file, 100) == b"contents"
    found = abi.ENTRY.unpack(await mount.ask(Request.LOOKUP, b"f\0"))
    assert (found[0], found[7], stat.filemode(found[15])) == (node, 8, "-rw-r--r--")


@pytest.mark.anyio
async def test_each_write_says_whether_it_appends(mount: FakeKernel) -> None:
    _, file = await mount.made("f")
    await mount.write(file, b"one")
    await mount.write(file, b"two", 0, os.O_APPEND)
    await mount.write(file, b"O", 0)
    assert await mount.read(file, 100) == b"Onetwo"


@pytest.mark.anyio
async def test_a_file_without_a_name_is_reached_through_its_open_fd(mount: FakeKernel) -> None:
    node, file = await mount.made("f")
    await mount.write(file, b"contents")
    await mount.ask(Request.UNLINK, b"f\0")
    found = abi.ATTRIBUTES.unpack(await mount.ask(Request.GETATTR, abi.GETATTR.pack(0, 0, 0), node))
    assert found[4] == 8
    again, _, _ = abi.OPENED.unpack(await mount.ask(Request.OPEN, abi.OPEN.pack(os.O_RDONLY, 0), node))
    await mount.ask(Request.RELEASE, abi.RELEASE.pack(file, 0, 0, 0), node)
    assert await mount.read(again, 100) == b"contents"


@pytest.mark.anyio
async def test_a_file_is_still_found_when_the_directory_of_its_last_hard_link_is_forgotten(mount: FakeKernel) -> None:
    node, file = await mount.made("f")
    await mount.ask(Request.RELEASE, abi.RELEASE.pack(file, 0, 0, 0), node)
    folder = abi.ENTRY.unpack(await mount.ask(Request.MKDIR, abi.MKDIR.pack(0o755, 0) + b"d\0"))[0]
    await mount.ask(Request.LINK, abi.NODE.pack(node) + b"g\0", folder)
    mount.send(Request.FORGET, abi.FORGET.pack(1), folder)
    found = abi.ATTRIBUTES.unpack(await mount.ask(Request.GETATTR, abi.GETATTR.pack(0, 0, 0), node))
    assert found[13] == 2


@pytest.mark.anyio
@real_asyncio
async def test_the_log_says_once_that_the_copies_of_a_file_differ(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The program that reads the file is told no more than that the disk has failed."""
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "f").write_text(f"text of {name}")
    bricks = [[Posix(name, directory=str(tmp_path / name)) for name in "ab"] for _ in range(2)]
    async with volgraph.open(Afr("mirror", bricks[0])) as vol:
        await vol.heal(verify=True)
    async with fake_kernel(Afr("mirror", bricks[1])) as mount:
        await mount.device.session.graph.up(10)
        for _ in range(2):
            with pytest.raises(Refused, match="EIO"):
                node = abi.ENTRY.unpack(await mount.ask(Request.LOOKUP, b"f\0"))[0]
                file, _, _ = abi.OPENED.unpack(await mount.ask(Request.OPEN, abi.OPEN.pack(0, 0), node))
                await mount.read(file, 100)

    told = [record.getMessage() for record in caplog.records if record.name == "volgraph.mount"]
    assert told == ["/f: the copies differ: volgraph heal --info SPEC"]


@pytest.mark.anyio
async def test_an_old_handle_is_refused(mount: FakeKernel) -> None:
    node, file = await mount.made("f")
    await mount.ask(Request.RELEASE, abi.RELEASE.pack(file, 0, 0, 0), node)
    _, other = await mount.made("g")
    assert other != file
    with pytest.raises(Refused, match="EBADF"):
        await mount.write(file, b"lost")


@pytest.mark.anyio
async def test_a_listing_has_every_name_once_and_ends(mount: FakeKernel) -> None:
    for number in range(40):
        await mount.made(f"{number:02}")
    file, _, _ = abi.OPENED.unpack(await mount.ask(Request.OPENDIR, abi.OPEN.pack(0, 0)))
    for kind, before in ((Request.READDIR, 0), (Request.READDIRPLUS, abi.ENTRY.size)):
        for room in (200, 700, 4096, 100000):  # the smallest has little room beside `.` and `..`
            names, offset = list[str](), 0
            while page := await mount.ask(kind, abi.IO.pack(file, offset, room + 2 * before, 0, 0, 0, 0)):
                assert len(page) <= room + 2 * before
                while page:
                    number, offset, length, _ = abi.DIRENT.unpack_from(page, before)
                    start = before + abi.DIRENT.size
                    names.append(page[start : start + length].decode())
                    assert number
                    page = page[start + length + -length % 8 :]
            assert sorted(names) == [".", "..", *(f"{number:02}" for number in range(40))]


@pytest.mark.anyio
async def test_other_requests_do_not_wait_for_a_lock_and_it_can_be_interrupted(mount: FakeKernel) -> None:
    node, file = await mount.made("f")
    await mount.ask(Request.SETLK, lock(file, 1), node)
    waiting = mount.send(Request.SETLKW, lock(file, 2), node)
    assert await mount.write(file, b"meanwhile") == 9
    mount.send(Request.INTERRUPT, abi.INTERRUPT.pack(waiting))
    with pytest.raises(Refused, match="EINTR"):
        await mount.answer(waiting)
    await mount.ask(Request.SETLK, lock(file, 1, 2), node)
    await anyio.sleep(0.01)
    await mount.ask(Request.SETLK, lock(file, 3), node)


@pytest.mark.anyio
@pytest.mark.parametrize("top", [partial(Memory, "brick"), memory_mirror], ids=["brick", "mirror"])
async def test_an_interrupted_program_keeps_the_locks_that_it_had(top: Callable[[], Translator]) -> None:
    read, write, unlock = 0, 1, 2
    async with fake_kernel(top()) as mount:
        node, file = await mount.made("f")
        for owner in (1, 2):
            await mount.ask(Request.SETLK, lock(file, owner, read), node)
        waiting = mount.send(Request.SETLKW, lock(file, 1, write), node)
        await anyio.sleep(0.01)
        mount.send(Request.INTERRUPT, abi.INTERRUPT.pack(waiting))
        with pytest.raises(Refused, match="EINTR"):
            await mount.answer(waiting)
        await mount.ask(Request.SETLK, lock(file, 2, unlock), node)
        with pytest.raises(Refused, match="EAGAIN"):
            await mount.ask(Request.SETLK, lock(file, 3, write), node)
        await mount.ask(Request.SETLK, lock(file, 1, unlock), node)
        await mount.ask(Request.SETLK, lock(file, 3, write), node)


class SlowToUnlock(Translator):
    async def lk(self, call, fd, command, flock):
        if flock.type == LockType.UNLOCK:
            await anyio.sleep(0.01)
        return await self.child.lk(call, fd, command, flock)


@pytest.mark.anyio
async def test_a_lock_that_is_taken_right_after_an_interruption_stays() -> None:
    async with fake_kernel(SlowToUnlock("slow", [Memory("brick")])) as mount:
        node, file = await mount.made("f")
        await mount.ask(Request.SETLK, lock(file, 1), node)
        waiting = mount.send(Request.SETLKW, lock(file, 2), node)
        await anyio.sleep(0.01)
        mount.send(Request.INTERRUPT, abi.INTERRUPT.pack(waiting))
        with pytest.raises(Refused, match="EINTR"):
            await mount.answer(waiting)
        await mount.ask(Request.SETLK, lock(file, 1, 2), node)
        await mount.ask(Request.SETLK, lock(file, 2), node)
        await anyio.sleep(0.05)
        with pytest.raises(Refused, match="EAGAIN"):
            await mount.ask(Request.SETLK, lock(file, 3), node)


@pytest.mark.anyio
async def test_what_a_mount_does_not_know(mount: FakeKernel) -> None:
    with pytest.raises(Refused, match="ENOSYS"):
        mount.numbers += 1
        mount.socket.send(abi.REQUEST.pack(abi.REQUEST.size, 39, mount.numbers, 1, 0, 0, 0, 0, 0))
        await mount.answer(mount.numbers)
    with pytest.raises(Refused, match="ESTALE"):
        await mount.ask(Request.GETATTR, abi.GETATTR.pack(0, 0, 0), 12345)


class Faulty(Translator):
    """Fails as a translator with a bug, or as one without the fop."""

    async def mkdir(self, call, loc, mode, umask):
        raise OSError(errno.ENOSYS, "no such fop") if loc.name == b"unknown" else ZeroDivisionError


@pytest.mark.anyio
async def test_a_bug_in_a_translator_is_an_error_for_one_program(caplog: pytest.LogCaptureFixture) -> None:
    async with fake_kernel(Faulty("faulty", [Memory("brick")])) as mount:
        with caplog.at_level(logging.ERROR), pytest.raises(Refused, match="EIO"):
            await mount.ask(Request.MKDIR, abi.MKDIR.pack(0o755, 0) + b"d\0")
        assert "MKDIR" in caplog.text
        with pytest.raises(Refused, match="ENOTSUP"):  # the kernel would take ENOSYS for ever
            await mount.ask(Request.MKDIR, abi.MKDIR.pack(0o755, 0) + b"unknown\0")
        await mount.made("f")


class Late(Translator):
    """Answers a write at once, and writes later, as a mirror does with a slow copy."""

    go_on: ReplyFuture[None]

    async def writev(self, call, fd, data, offset, flags=0):
        async def write(data: Buffer) -> None:
            await self.go_on
            await self.child.writev(call, fd, data, offset, flags)

        self.tasks.start(write(data))
        return Written(len(data))


@pytest.mark.anyio
async def test_a_slow_copy_still_gets_what_was_written(monkeypatch: pytest.MonkeyPatch) -> None:
    go_on = ReplyFuture[None]()
    monkeypatch.setattr(Late, "go_on", go_on, raising=False)
    async with fake_kernel(Late("late", [Memory("brick")])) as mount:
        _, file = await mount.made("f")
        size = 100_000  # long enough to go down without a copy
        for number in range(20):
            await mount.write(file, bytes([number]) * size, number * size)
        go_on.resolve(None)
        await anyio.sleep(0.05)
        for number in range(20):
            assert await mount.read(file, size, number * size) == bytes([number]) * size


class Questions(Translator):
    """Counts the fops that a new file mostly needs none of."""

    def __attrs_post_init__(self):
        super().__attrs_post_init__()
        self.asked = 0

    async def fgetxattr(self, call, fd, name):
        self.asked += 1
        return await self.child.fgetxattr(call, fd, name)

    async def flush(self, call, fd):
        self.asked += 1
        return await self.child.flush(call, fd)


@pytest.mark.anyio
async def test_a_new_file_has_no_capabilities_until_someone_sets_them() -> None:
    """The kernel asks before the first write of each file."""
    async with fake_kernel(Questions("asked", [Memory("brick")])) as mount:
        node, _ = await mount.made("f")
        question = abi.GETXATTR.pack(100, 0) + b"security.capability\0"
        with pytest.raises(Refused, match="ENODATA"):
            await mount.ask(Request.GETXATTR, question, node)
        assert mount.device.session.top.asked == 0
        value = bytes(20)
        how = abi.SETXATTR.pack(len(value), 0) + b"security.capability\0" + value
        await mount.ask(Request.SETXATTR, how, node)
        assert await mount.ask(Request.GETXATTR, question, node) == value


@pytest.mark.anyio
async def test_a_close_waits_for_the_volume_only_if_there_is_something_to_tell() -> None:
    async with fake_kernel(Questions("asked", [Memory("brick")])) as mount:

        async def asked_by_flush() -> int:
            before = mount.device.session.top.asked
            await mount.ask(Request.FLUSH, abi.FLUSH.pack(file, 0, 0, 1), node)
            return mount.device.session.top.asked - before

        node, file = await mount.made("f")
        assert await asked_by_flush() == 0
        await mount.write(file, b"text")
        assert [await asked_by_flush(), await asked_by_flush()] == [1, 1]
        await mount.ask(Request.RELEASE, abi.RELEASE.pack(file, 0, 0, 0), node)
        file, _, _ = abi.OPENED.unpack(await mount.ask(Request.OPEN, abi.OPEN.pack(os.O_RDWR, 0), node))
        assert await asked_by_flush() == 0
        await mount.ask(Request.SETLK, lock(file, 1), node)
        assert await asked_by_flush() == 1


def test_a_buffer_is_used_again_once_no_fop_holds_it() -> None:
    buffers = Buffers(100)
    first = id(buffers.free())
    assert id(buffers.free()) == first
    held = memoryview(buffers.free())[10:]
    assert id(buffers.free()) != first
    del held
    assert id(buffers.free()) == first


@pytest.mark.anyio
async def test_the_directory_itself_stays_while_no_copy_can_be_reached() -> None:
    async with fake_kernel(Switch("switch", [Memory("brick")])) as mount:
        switch = mount.device.session.top
        assert isinstance(switch, Switch)
        asked = abi.GETATTR.pack(0, 0, 0)
        before = await mount.ask(Request.GETATTR, asked)
        switch.turn(False)
        assert await mount.ask(Request.GETATTR, asked) == before
        with pytest.raises(Refused, match="ENOTCONN"):
            await mount.ask(Request.LOOKUP, b"f\0")


@pytest.mark.anyio
async def test_a_file_whose_disk_is_away_is_moved_but_replaces_nothing() -> None:
    """As `mv` of coreutils asks for it."""
    disk = Gate("a", (Memory("brick"),))
    async with fake_kernel(Unify("pool", [disk, Memory("b")], namespace=Memory("names"), scheduler="rr")) as mount:
        for name in ("1", "2"):  # one on each disk
            node, file = await mount.made(name)
            await mount.ask(Request.RELEASE, abi.RELEASE.pack(file, 0, 0, 0), node)
        disk.turn(False)
        how = abi.RENAME2.pack(abi.ROOT, abi.RENAME_NOREPLACE, 0)
        for old, new in ((b"1", b"2"), (b"2", b"1")):
            with pytest.raises(Refused, match="EEXIST"):
                await mount.ask(Request.RENAME2, how + old + b"\0" + new + b"\0")
        for name in (b"1", b"2"):
            await mount.ask(Request.RENAME2, how + name + b"\0new" + name + b"\0")
            await mount.ask(Request.LOOKUP, b"new" + name + b"\0")


@pytest.mark.anyio
async def test_a_file_is_moved_to_a_folder_that_is_whole_only_on_a_copy_without_the_file() -> None:
    """The disks were full in turn. No copy can link the file, but a rename heals the two folders first."""
    copies = [Switch(name, (Memory(f"disk-{name}"),)) for name in "ab"]
    async with fake_kernel(Afr("mirror", copies, self_heal_daemon=False)) as mount:

        async def folder(name: bytes, above: int = abi.ROOT) -> int:
            return abi.ENTRY.unpack(await mount.ask(Request.MKDIR, abi.MKDIR.pack(0o755, 0) + name, above))[0]

        one, two = await folder(b"one\0"), await folder(b"two\0")
        for copy, above in zip(copies, (two, one), strict=True):
            copy.refuse = lambda fop, _: OSError(errno.ENOSPC, "full") if fop in ("create", "mknod") else None
            await mount.ask(Request.CREATE, abi.CREATE.pack(os.O_RDWR, 0o100644, 0, 0) + b"f\0", above)
            copy.refuse = lambda *_: None

        await mount.ask(Request.RENAME2, abi.RENAME2.pack(two, abi.RENAME_NOREPLACE, 0) + b"f\0moved\0", one)

        await mount.ask(Request.LOOKUP, b"moved\0", two)


@pytest.mark.anyio
@pytest.mark.parametrize(("meanwhile", "left"), [("rename", {"/theirs"}), ("unlink", {"/ours"})])
async def test_a_file_that_another_client_takes_during_a_move_keeps_one_name(meanwhile, left):
    class Overtaken(Translator):
        async def link(self, call, old, new):
            made = await self.child.link(call, old, new)
            names = [Loc(parent=ROOT_GFID, name=name) for name in (b"job", b"theirs")]
            await getattr(self.child, meanwhile)(call, *names[: 1 + (meanwhile == "rename")])
            return made

    brick = Memory("brick")
    async with fake_kernel(Overtaken("overtaken", [brick])) as mount:
        await mount.made("job")
        how = abi.RENAME2.pack(abi.ROOT, abi.RENAME_NOREPLACE, 0)
        with pytest.raises(Refused, match="ENOENT"):
            await mount.ask(Request.RENAME2, how + b"job\0ours\0")
        assert brick.image().keys() - {"/"} == left
