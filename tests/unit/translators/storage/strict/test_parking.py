"""Both bricks implement the contract of `storage.strict.parking`."""

import errno
import os
from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import Path

import anyio
import pytest

from tests.support.protocol.wired import wired
from tests.support.storage.bricks import MODES, fails
from tests.support.storage.disk_faults import wait_for_state
from tests.support.storage.parking import (
    FORCED,
    INTERNAL,
    KINDS,
    STRICT,
    A,
    B,
    C,
    at,
    entries,
    make,
    record,
    stamp,
    state,
)
from tests.support.storage.unprivileged import as_user, user_directory
from volgraph.graph import (
    ROOT_GFID,
    Call,
    Fd,
    Flock,
    Graph,
    Loc,
    LockCommand,
    LockType,
    NewAttributes,
    State,
    Translator,
    XattropKind,
    host,
)
from volgraph.graph.xdata import STRICT_KEY, SYNC_FAILED_KEY
from volgraph.translators import Memory, Posix
from volgraph.translators.storage.strict.parking import (
    PARKING_GFID,
    RECORD_KEY,
    UNVERIFIED_INDEX_GFID,
    CopyState,
    Request,
    parked_name,
)

pytestmark = pytest.mark.anyio

USER = Call(uid=1234, gid=1234, pid=7)
PARKED = CopyState(parked=True, parent=ROOT_GFID)


@pytest.fixture(params=[*MODES, "worker", "memory", "served"])
async def brick(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Translator]:
    options = {"worker": {"io_mode": "worker"}, "served": {}}.get(request.param, {"metadata": request.param})
    node = Memory("brick") if request.param == "memory" else Posix("brick", directory=str(tmp_path), **options)
    async with Graph(wired(node) if request.param == "served" else node) as graph:
        await wait_for_state(graph.top, State.UP)
        yield graph.top


@pytest.mark.parametrize("kind", KINDS)
async def test_object_is_parked_unparked_and_destroyed(brick: Translator, kind: str) -> None:
    remove = brick.rmdir if kind == "directory" else brick.unlink
    await make(brick, kind, A, at(b"a"))
    assert (await remove(STRICT, at(b"a"))).xdata[STRICT_KEY] == A
    assert await entries(brick, ROOT_GFID) == []
    assert (await state(brick, A), await record(brick, A)) == (PARKED, b"born")
    [first] = await entries(brick)
    assert (first.gfid, CopyState.unpack(first.xdata[STRICT_KEY])) == (A, PARKED)
    with fails(errno.EEXIST):
        await make(brick, kind, A, at(b"b"))
    with fails(errno.ENOENT):
        await brick.link(STRICT, Loc(A), at(b"b"))
    await stamp(brick, A)

    await brick.link(FORCED, Loc(A), at(b"b"))
    assert await entries(brick) == []
    assert await state(brick, A) == (CopyState(parent=ROOT_GFID, name=b"b") if kind == "directory" else CopyState())
    assert await record(brick, A) == b"stamped"

    await remove(STRICT, at(b"b"))
    await brick.fsyncdir(INTERNAL, Fd(PARKING_GFID))
    with fails(errno.ENOENT):
        await remove(INTERNAL, at(first.name, PARKING_GFID))
    [second] = await entries(brick)
    await remove(INTERNAL, at(second.name, PARKING_GFID))
    with fails(errno.ENOENT):
        await state(brick, A)
    await make(brick, kind, A, at(b"a"))
    assert not (await state(brick, A)).parked


@pytest.mark.parametrize("kind", KINDS)
async def test_object_is_created_in_parking(brick: Translator, kind: str) -> None:
    with fails(errno.EINVAL):
        await make(brick, kind, A, at(parked_name(B, ROOT_GFID, 1), PARKING_GFID))
    await make(brick, kind, A, at(parked_name(A, ROOT_GFID, 1), PARKING_GFID))
    assert await state(brick, A) == PARKED
    await make(brick, kind, B, at(b"b"))
    with fails(errno.EEXIST):
        await brick.link(FORCED, Loc(A), at(b"b"))
    assert (await brick.link(FORCED, Loc(A), at(b"a"))).iatt.gfid == A


async def test_only_last_name_parks_and_parked_file_has_no_links(brick: Translator) -> None:
    await make(brick, "file", A, at(b"a"))
    await brick.link(FORCED, Loc(A), at(b"b"))
    opened = Fd(A, os.O_RDWR)
    await brick.open(INTERNAL, Loc(A), os.O_RDWR, opened)
    assert (await brick.unlink(STRICT, at(b"a"))).xdata[STRICT_KEY] == A
    assert await entries(brick) == []
    await brick.unlink(STRICT, at(b"b"))
    for fd in (opened, Fd(A, os.O_RDWR)):
        assert (await brick.writev(INTERNAL, fd, b"C", 0)).post.nlink == 0
        assert (await brick.readv(INTERNAL, fd, 99, 0)).data == b"Contents"
    assert [entry.iatt.nlink for entry in await entries(brick)] == [0]
    assert (await brick.link(FORCED, Loc(A), at(b"a"))).iatt.nlink == 1
    assert (await brick.fstat(INTERNAL, opened)).iatt.nlink == 1
    brick.release(opened)


async def test_destroyed_file_is_found_until_closed(brick: Translator) -> None:
    await make(brick, "file", A, at(b"a"))
    await brick.open(INTERNAL, Loc(A), os.O_RDWR, fd := Fd(A, os.O_RDWR))
    await brick.unlink(STRICT, at(b"a"))
    await brick.unlink(INTERNAL, at((await entries(brick))[0].name, PARKING_GFID))
    await stamp(brick, A)
    assert (await state(brick, A)).parked
    assert await record(brick, A) == b"stamped"
    assert (await brick.fstat(INTERNAL, fd)).iatt.nlink == 0
    brick.release(fd)
    with fails(errno.ENOENT):
        await state(brick, A)


@pytest.mark.parametrize("kind", KINDS)
async def test_rename_parks_replaced_object(brick: Translator, kind: str) -> None:
    await make(brick, kind, A, at(b"a"))
    await make(brick, kind, B, at(b"b"))
    assert (await brick.rename(STRICT, at(b"a"), at(b"b"))).xdata[STRICT_KEY] == B
    assert await state(brick, B) == PARKED
    assert [(entry.name, entry.gfid) for entry in await entries(brick, ROOT_GFID)] == [(b"b", A)]
    assert not (await brick.rename(STRICT, at(b"b"), at(b"c"))).xdata


async def test_failed_removal_parks_nothing(brick: Translator) -> None:
    await make(brick, "directory", A, at(b"a"))
    await make(brick, "directory", B, at(b"b", A))
    await make(brick, "file", C, at(b"c"))
    for code, old, new in [
        (errno.ENOTDIR, at(b"a"), at(b"c")),
        (errno.EISDIR, at(b"c"), at(b"b", A)),
        (errno.EINVAL, at(b"a"), at(b"b", A)),
        (errno.ENOTEMPTY, at(b"b", A), at(b"a")),
    ]:
        with fails(code):
            await brick.rename(STRICT, old, new)
    with fails(errno.ENOTEMPTY):
        await brick.rmdir(STRICT, at(b"a"))
    assert await entries(brick) == []
    assert await state(brick, B) == CopyState(parent=A, name=b"b")
    assert await state(brick, C) == CopyState()


async def test_forced_rmdir_parks_tree(brick: Translator) -> None:
    await make(brick, "directory", A, at(b"a"))
    await make(brick, "directory", B, at(b"b", A))
    await brick.rmdir(FORCED, at(b"a"))
    await make(brick, "file", C, at(b"c", B))
    assert await state(brick, B) == CopyState(parent=A, name=b"b")
    with fails(errno.EINVAL):
        await brick.link(FORCED, Loc(A), at(b"a", B))
    with fails(errno.ENOTEMPTY):
        await brick.rmdir(INTERNAL, at((await entries(brick))[0].name, PARKING_GFID))
    await brick.rmdir(FORCED, at(b"b", A))
    assert await state(brick, B) == CopyState(parked=True, parent=A)


async def test_absent_gfid_can_be_locked(brick: Translator) -> None:
    await brick.inodelk(STRICT, "domain", Loc(A), LockCommand.SET, Flock(LockType.WRITE))
    other = Call(lk_owner=b"other").with_xdata(STRICT.xdata)
    with fails(errno.EAGAIN):
        await brick.inodelk(other, "domain", Loc(A), LockCommand.SET, Flock(LockType.WRITE))


async def test_new_brick_has_nothing_parked_or_unverified(brick: Translator) -> None:
    assert await entries(brick) == await entries(brick, UNVERIFIED_INDEX_GFID) == []
    assert await state(brick, ROOT_GFID) == CopyState()
    await brick.fsyncdir(INTERNAL, Fd(PARKING_GFID))


async def test_user_creates_reads_and_parks_with_record(brick: Translator) -> None:
    await make(brick, "directory", A, at(b"a"))
    await make(brick, "file", B, at(b"b", A), USER)
    await make(brick, "directory", C, at(b"c", A), USER.with_xdata({"trusted.afr.dirty": bytes(11) + b"\1"}))
    call = USER.with_xdata(STRICT.xdata)
    assert (await brick.lookup(call, at(b"b", A))).xdata == {RECORD_KEY: b"born", STRICT_KEY: CopyState().pack()}
    await brick.unlink(call, at(b"b", A))
    await brick.rmdir(call, at(b"c", A))
    assert {entry.gfid for entry in await entries(brick)} == {B, C}
    if host.geteuid() == 0:
        with fails(errno.EACCES):
            await brick.rmdir(call, at(b"a"))


async def test_force_and_parking_directory_need_internal_call(brick: Translator) -> None:
    await make(brick, "file", A, at(b"a"))
    await brick.unlink(STRICT, at(b"a"))
    parked = at((await entries(brick))[0].name, PARKING_GFID)
    for refused in (
        lambda: brick.link(Call().with_xdata(FORCED.xdata), Loc(A), at(b"a")),
        lambda: brick.unlink(Call(), parked),
        lambda: brick.lookup(Call(), parked),
        lambda: brick.readdirp(Call(), Fd(PARKING_GFID), 4096, 0),
        lambda: brick.rename(INTERNAL, parked, at(b"a")),
        lambda: make(brick, "directory", B, at(parked_name(B, A, 1), PARKING_GFID), Call()),
    ):
        with fails(errno.EPERM):
            await refused()
    with fails(errno.EINVAL):
        await brick.link(INTERNAL.with_xdata({STRICT_KEY: 1 << 20}), Loc(A), at(b"a"))


@pytest.mark.parametrize("mode", [0o555, 0])
@pytest.mark.linux
def test_unprivileged_brick_parks_and_syncs_without_permissions(mode: int) -> None:
    async def scenario(directory: Path) -> None:
        async with Graph(brick := Posix("brick", directory=directory)):
            assert await entries(brick) == []
            assert not (directory / ".glusterfs/volgraph.parked").exists()
            for gfid, kind, remove in ((A, "directory", brick.rmdir), (B, "file", brick.unlink)):
                await make(brick, kind, gfid, at(b"name"))
                await brick.setattr(INTERNAL, Loc(gfid), NewAttributes(mode=mode))
                await remove(USER.with_xdata(STRICT.xdata), at(b"name"))
                await stamp(brick, gfid)
        assert (directory / ".glusterfs/volgraph.parked").stat().st_mode & 0o777 == 0o700
        async with Graph(brick := Posix("brick", directory=directory)):
            for entry in await entries(brick):
                await brick.link(FORCED, Loc(entry.gfid), at(entry.name))
            assert [entry.iatt.st.st_mode & 0o777 for entry in await entries(brick, ROOT_GFID)] == [mode, mode]

    with user_directory() as directory:
        as_user("asyncio", scenario, directory)


@pytest.mark.parametrize("metadata", MODES)
async def test_copy_of_brick_keeps_parked_objects(tmp_path: Path, metadata: str) -> None:
    (tmp_path / "old").mkdir()
    async with Graph(brick := Posix("brick", directory=tmp_path / "old", metadata=metadata)):
        await make(brick, "directory", A, at(b"a"))
        await make(brick, "file", B, at(b"b", A))
        await make(brick, "file", C, at(b"c"))
        await brick.rmdir(FORCED, at(b"a"))
        await brick.unlink(STRICT, at(b"c"))
    await anyio.run_process(["cp", "-a", "old", "new"], cwd=tmp_path)
    async with Graph(brick := Posix("brick", directory=tmp_path / "new")):
        assert [entry.gfid for entry in await entries(brick) + await entries(brick, A)] == [A, C, B]
        assert [await record(brick, gfid) for gfid in (A, B, C)] == [b"born"] * 3


async def sync_all(brick: Translator, caller: Call = INTERNAL) -> int:
    reply = await brick.xattrop(caller.with_xdata(Request.SYNC_ALL.xdata), Loc(ROOT_GFID), XattropKind.ADD_ARRAY, {})
    return reply.xdata[SYNC_FAILED_KEY]


async def test_sync_all_is_internal_and_needs_a_reliable_syncfs(brick: Translator) -> None:
    with fails(errno.EPERM):
        await sync_all(brick, Call())
    with fails(errno.EOPNOTSUPP) if isinstance(brick, Posix) and brick.io_mode == "worker" else nullcontext():
        assert await sync_all(brick) == 0


async def test_sync_all_makes_other_objects_durable_and_counts_failed_syncs() -> None:
    async with Graph(brick := Memory("brick")):
        await make(brick, "file", A, at(b"a"))
        await stamp(brick, A, Request.PLAIN)
        brick.store.failed_syncs.add(B)
        assert await sync_all(brick) == 1
        brick.crash("synced")
    async with Graph(brick := Memory("brick", store=brick.store)):
        assert await record(brick, A) == b"stamped"
