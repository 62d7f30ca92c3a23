"""GlusterFS migrates a file to another child while clients use it. The tests construct each intermediate state."""

import errno
import os
import stat
from contextlib import suppress
from typing import Any

import pytest

from tests.support.cluster.distribute_bench import Bench, distributed
from tests.support.cluster.unify_bench import error_of
from volgraph.graph import ROOT_GFID, Call, Fd, Flock, Gfid, Loc, LockCommand, LockType, NewAttributes
from volgraph.translators.cluster.distribute.layout import LINKTO_KEY

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

TEXT = b"the whole text"
REBALANCER = Call(pid=-3)
"""The call of the rebalance process."""

STATES: dict[str, tuple[tuple[int, str, bytes], tuple[int, str, bytes]]] = {
    "1 announced": ((0o644, "", TEXT), (0o1000, "c0", b"")),
    "2 growing": ((0o644, "", TEXT), (0o1000, "c0", TEXT[:5])),
    "3 about to be copied": ((0o644, "c1", TEXT), (0o1000, "c0", TEXT)),
    "4 being copied": ((0o3644, "c1", TEXT), (0o1000, "c0", TEXT)),
    "5 complete": ((0o3644, "c1", TEXT), (0o644, "c0", TEXT)),
    "6 emptied": ((0o1000, "c1", b""), (0o644, "c0", TEXT)),
    "7 gone": ((0, "", b""), (0o644, "", TEXT)),
}
"""Mode, linkto and contents on the source (c0) and on the target (c1), which is the hashed child."""


async def set_state(bench: Bench, child: int, name: str, gfid: Gfid, state: tuple[int, str, bytes]) -> None:
    """Put the file on one child into a state, as GlusterFS does. Open fds stay open."""
    brick, loc = bench.children[child].child, Loc(parent=ROOT_GFID, name=name.encode())
    mode, linkto, text = state
    if not mode:
        await brick.truncate(REBALANCER, Loc(gfid), 0)
        await brick.setattr(REBALANCER, Loc(gfid), NewAttributes(mode=0o1000))
        await brick.unlink(REBALANCER, loc)
        return
    with suppress(FileExistsError):
        await brick.mknod(REBALANCER.with_xdata({"gfid-req": gfid}), loc, stat.S_IFREG | 0o600, 0, 0)
    await brick.truncate(REBALANCER, Loc(gfid), 0)
    await brick.writev(REBALANCER, Fd(gfid, os.O_RDWR), text, 0)
    if linkto:
        await brick.setxattr(REBALANCER, Loc(gfid), {LINKTO_KEY: f"{linkto}\0".encode()})
    else:
        with suppress(OSError):
            await brick.removexattr(REBALANCER, Loc(gfid), LINKTO_KEY)
    await brick.setattr(REBALANCER, Loc(gfid), NewAttributes(mode=mode))


async def create_misplaced_file(bench: Bench) -> tuple[str, Gfid]:
    """Create a file on c0 whose name hashes to c1."""
    name, first_name = next(await bench.names_for(1)), next(await bench.names_for(0))
    await bench.write(first_name, TEXT)
    await bench.rename(first_name, name)
    return name, (await bench.find(name)).gfid


async def move(bench: Bench, name: str, gfid: Gfid, state: str) -> None:
    old, new = STATES[state]
    await set_state(bench, 1, name, gfid, new)
    await set_state(bench, 0, name, gfid, old)


def contents(bench: Bench, child: int, name: str) -> bytes | None:
    item = bench.disks[child].image().get(f"/{name}")
    return None if item is None else item.content


@pytest.mark.parametrize("known", [True, False], ids=["known", "unknown"])
@pytest.mark.parametrize("state", STATES)
async def test_file_looks_unchanged_in_every_migration_state(state: str, known: bool) -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        open_fd = await bench.open(name)
        await move(bench, name, gfid, state)
        if not known:
            bench.top.dht.known.clear()

        for fd in (open_fd, Fd(gfid)):
            reply = await bench.top.readv(bench.call, fd, 99, 0)
            assert (bytes(reply.data), reply.iatt and reply.iatt.mode & 0o7777) == (TEXT, 0o644)
            assert (await bench.top.fstat(bench.call, fd)).iatt.mode & 0o7777 == 0o644
        assert (await bench.top.stat(bench.call, Loc(gfid))).iatt.size == len(TEXT)
        iatt = await bench.find(name)
        assert (iatt.mode & 0o7777, iatt.size) == (0o644, len(TEXT))
        entries = await bench.entries()
        assert list(entries) == [name]
        assert (entries[name] or iatt).mode & 0o7777 == 0o644


@pytest.mark.parametrize("state", STATES)
async def test_writes_take_effect_in_every_migration_state(state: str) -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        open_fd = await bench.open(name)
        await move(bench, name, gfid, state)

        await bench.top.writev(bench.call, open_fd, b"THE", 0)
        await bench.top.ftruncate(bench.call, open_fd, 9)
        await bench.top.setxattr(bench.call, Loc(gfid), {"user.colour": b"red"})
        assert await bench.read(name) == b"THE whole"
        copied = state[0] in "45"
        assert (contents(bench, 1, name) == b"THE whole") == (copied or state[0] in "67")
        if copied:
            assert contents(bench, 0, name) == b"THE whole"
            assert [store.image()[f"/{name}"].xattrs["user.colour"] for store in bench.disks[:2]] == [b"red"] * 2


@pytest.mark.parametrize(("short", "wanted"), [(0, b"THe whole text"), (1, b"THE WHole text")])
async def test_short_write_leaves_migration_source_and_target_equal(short: int, wanted: bytes) -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        await move(bench, name, gfid, "4 being copied")
        member = bench.children[short]
        member.writev = lambda call, fd, data, *rest: member.child.writev(call, fd, data[:2], *rest)

        await bench.top.writev(bench.call, Fd(gfid), b"THE WH", 0)
        assert [contents(bench, child, name) for child in (0, 1)] == [wanted, wanted]


@pytest.mark.parametrize("flag_on", ["open", "write"])
async def test_append_lands_at_same_offset_in_incomplete_migration_target(flag_on: str) -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        open_fd = await bench.open(name, os.O_RDWR | (os.O_APPEND if flag_on == "open" else 0))
        flags = os.O_APPEND if flag_on == "write" else 0
        await set_state(bench, 1, name, gfid, (0o1000, "c0", TEXT[:5]))
        await set_state(bench, 0, name, gfid, (0o3644, "c1", TEXT))

        await bench.top.writev(bench.call, open_fd, b"!", 0, flags)
        assert contents(bench, 0, name) == TEXT + b"!"
        assert contents(bench, 1, name) == TEXT[:5].ljust(len(TEXT), b"\0") + b"!"
        await move(bench, name, gfid, "7 gone")
        await bench.top.writev(bench.call, open_fd, b"?", 0, flags)
        assert await bench.read(name) == TEXT + b"?"


async def test_chmod_preserves_migration_mode_bits() -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        await move(bench, name, gfid, "4 being copied")

        await bench.chmod(name, 0o600)
        assert (await bench.find(name)).mode & 0o7777 == 0o600
        assert [store.image()[f"/{name}"].mode & 0o7777 for store in bench.disks[:2]] == [0o3600, 0o1000]


@pytest.mark.parametrize("state", STATES)
async def test_unlink_removes_migrating_file_from_all_children(state: str) -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        await move(bench, name, gfid, state)
        await bench.unlink(name)
        assert bench.types_at(name) == {}
        assert await error_of(bench.find(name)) == errno.ENOENT


async def test_regular_file_with_link_file_mode_stays_regular() -> None:
    async with distributed() as bench:
        for mode in (0o1000, 0o3644, 0o7777):
            name = f"{mode:o}"
            await bench.write(name, TEXT)
            fd = await bench.open(name)
            await bench.chmod(name, mode)
            assert (await bench.find(name)).mode & 0o7777 == mode
            assert bytes((await bench.top.readv(bench.call, fd, 99, 0)).data) == TEXT
            assert (await bench.top.fstat(bench.call, fd)).iatt.mode & 0o7777 == mode
        assert len(await bench.entries()) == 3


# --- the client's cached location is stale ---------------------------------------------------------------------------

MIGRATED = ["6 emptied", "7 gone"]
WHOLE = Flock(LockType.WRITE, 0, 0, owner=b"ours")
OTHER = Call(pid=7, lk_owner=b"theirs")
THEIRS = Flock(LockType.WRITE, 0, 0, owner=b"theirs")


async def opened_by_gfid(bench: Bench, gfid: Gfid, flags: int = os.O_RDWR, call: Call | None = None) -> Fd:
    """Open by gfid, as a mount does when the kernel has cached the entry."""
    fd = Fd(gfid, flags)
    await bench.top.open(call or bench.call, Loc(gfid), flags, fd)
    return fd


async def text_of(bench: Bench, fd: Fd) -> bytes:
    return bytes((await bench.top.readv(bench.call, fd, 99, 0)).data)


async def move_back(bench: Bench, name: str, gfid: Gfid, text: bytes) -> None:
    await set_state(bench, 0, name, gfid, (0o644, "", text))
    await set_state(bench, 1, name, gfid, (0o1000, "c0", b""))


async def move_away(bench: Bench, name: str, gfid: Gfid) -> None:
    for state in MIGRATED:
        await move(bench, name, gfid, state)


@pytest.mark.parametrize("uid", [0, 1000])
@pytest.mark.parametrize("state", STATES)
async def test_open_by_gfid_follows_migrated_file(state: str, uid: int) -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        await move(bench, name, gfid, state)
        assert await text_of(bench, await opened_by_gfid(bench, gfid, os.O_RDONLY, Call(uid=uid, gid=uid))) == TEXT


@pytest.mark.parametrize("fop", ["open", "create"])
@pytest.mark.parametrize("state", ["4 being copied", "5 complete", "6 emptied", "7 gone"])
async def test_o_trunc_truncates_migration_target(state: str, fop: str) -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        await move(bench, name, gfid, state)
        flags = os.O_RDWR | os.O_TRUNC
        if fop == "open":
            await opened_by_gfid(bench, gfid, flags)
        else:
            loc = Loc(parent=ROOT_GFID, name=name.encode())
            await bench.top.create(bench.call, loc, flags | os.O_CREAT, 0o644, 0, Fd(gfid, flags))
        assert contents(bench, 1, name) == b""


async def test_write_racing_with_end_of_migration_is_kept() -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        open_fd = await bench.open(name)
        await move(bench, name, gfid, "5 complete")
        child = bench.children[0]

        async def writev(*args: Any) -> Any:
            reply = await child.child.writev(*args)
            await move(bench, name, gfid, "6 emptied")
            return reply

        child.writev = writev
        await bench.top.writev(bench.call, open_fd, b"THE", 0)
        assert await bench.read(name) == b"THE whole text"


async def test_write_reaches_both_copies_after_lookup_of_completed_migration() -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        open_fd = await bench.open(name)
        await move(bench, name, gfid, "5 complete")
        await bench.find(name)
        await bench.top.writev(bench.call, open_fd, b"THE", 0)
        assert [contents(bench, child, name) for child in (0, 1)] == [b"THE whole text"] * 2


async def test_read_of_stale_link_file_is_retried_despite_concurrent_refresh() -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        open_fd = await bench.open(name)
        await move_away(bench, name, gfid)
        await move_back(bench, name, gfid, b"newer")
        child = bench.children[0]

        async def readv(*args: Any) -> Any:
            reply = await child.child.readv(*args)
            await bench.top.fstat(bench.call, open_fd)
            return reply

        child.readv = readv
        assert await text_of(bench, open_fd) == b"newer"


async def test_fd_of_migrated_then_unlinked_file_fails_with_estale() -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        open_fd = await bench.open(name)
        await move_away(bench, name, gfid)
        await bench.unlink(name)
        assert await error_of(text_of(bench, open_fd)) == errno.ESTALE
        assert await error_of(bench.top.writev(bench.call, open_fd, b"lost", 0)) == errno.ESTALE


@pytest.mark.parametrize("followed", [True, False])
async def test_open_fd_follows_file_migrated_away_and_back(followed: bool) -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        open_fd = await bench.open(name)
        await move_away(bench, name, gfid)
        if followed:
            assert await text_of(bench, open_fd) == TEXT
        await move_back(bench, name, gfid, b"newer")
        assert await text_of(bench, open_fd) == b"newer"
        await bench.top.writev(bench.call, open_fd, b"N", 0)
        assert await bench.read(name) == b"Newer"


async def test_fsetattr_and_fsetxattr_follow_unnoticed_migration_and_return() -> None:
    """On the old link file the new mode would be lost, and the fd would then mistake it for the data file."""
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        for_mode, for_xattr = await bench.open(name), await bench.open(name)
        await move_away(bench, name, gfid)
        await move_back(bench, name, gfid, b"newer")
        await bench.top.fsetxattr(bench.call, for_xattr, {"user.x": b"1"})
        await bench.top.fsetattr(bench.call, for_mode, NewAttributes(mode=0o600))
        assert await text_of(bench, for_mode) == b"newer"
        assert (await bench.find(name)).mode & 0o7777 == 0o600
        assert (await bench.top.getxattr(bench.call, Loc(gfid), "user.x")).values == {"user.x": b"1"}


async def test_fchmod_of_migrated_then_unlinked_file_fails_with_estale() -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        open_fd = await bench.open(name)
        await move_away(bench, name, gfid)
        await bench.unlink(name)
        assert await error_of(bench.top.fsetattr(bench.call, open_fd, NewAttributes(mode=0o600))) == errno.ESTALE
        assert await error_of(text_of(bench, open_fd)) == errno.ESTALE


@pytest.mark.parametrize("is_open", [True, False])
@pytest.mark.parametrize("state", MIGRATED)
async def test_posix_lock_is_taken_on_migration_target(state: str, is_open: bool) -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        open_fd = await bench.open(name)
        await move(bench, name, gfid, state)
        await bench.top.lk(bench.call, open_fd if is_open else Fd(gfid, os.O_RDWR), LockCommand.SET, WHOLE)
        theirs = await bench.open(name)
        assert await error_of(bench.top.lk(OTHER, theirs, LockCommand.SET, THEIRS)) == errno.EAGAIN


async def test_posix_lock_is_released_on_original_child_after_migration() -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        open_fd = await bench.open(name)
        await bench.top.lk(bench.call, open_fd, LockCommand.SET, WHOLE)
        await move(bench, name, gfid, "6 emptied")
        assert await text_of(bench, open_fd) == TEXT
        await bench.top.lk(bench.call, open_fd, LockCommand.SET, Flock(LockType.UNLOCK, 0, 0, owner=b"ours"))
        await bench.children[0].lk(OTHER, Fd(gfid, os.O_RDWR), LockCommand.SET, THEIRS)


@pytest.mark.parametrize("state", MIGRATED)
async def test_inodelk_is_released_on_original_child_after_migration(state: str) -> None:
    """Otherwise GlusterFS would wait forever to remove the source file."""
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        open_fd = await bench.open(name)
        await bench.top.inodelk(bench.call, "a", Loc(gfid), LockCommand.SET, WHOLE)
        await move(bench, name, gfid, state)
        assert await text_of(bench, open_fd) == TEXT
        await bench.top.inodelk(bench.call, "a", Loc(gfid), LockCommand.SET, Flock(LockType.UNLOCK))

        assert not bench.top._inner_locks._taken
        if state != "7 gone":
            await bench.children[0].inodelk(OTHER, "a", Loc(gfid), LockCommand.SET, THEIRS)


async def test_inodelk_is_taken_on_migration_target() -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        await move_away(bench, name, gfid)
        await bench.top.inodelk(bench.call, "a", Loc(gfid), LockCommand.SET, WHOLE)
        with pytest.raises(BlockingIOError):
            await bench.children[1].inodelk(OTHER, "a", Loc(gfid), LockCommand.SET, THEIRS)


@pytest.mark.parametrize("state", MIGRATED)
async def test_rename_follows_migrated_file(state: str) -> None:
    async with distributed() as bench:
        name, gfid = await create_misplaced_file(bench)
        await move(bench, name, gfid, state)
        new = Loc(parent=ROOT_GFID, name=b"rotated")
        assert await error_of(bench.top.lookup(bench.call, new)) == errno.ENOENT
        await bench.top.rename(bench.call, Loc(gfid, ROOT_GFID, name.encode()), new)
        assert await bench.read("rotated") == TEXT
