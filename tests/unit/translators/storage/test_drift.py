"""Both bricks stamp what a mirror writes, and never vouch for any other change."""

import errno
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import pytest

from tests.support.storage.bricks import MODES, fails
from tests.support.storage.memory_stores import copied
from tests.support.storage.stamps import AFR_KEYS, ASK, GFID, LONG, MIRROR, NAME, OTHER, create, drift, old_file
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Gfid, Graph, Loc, NewAttributes, Translator, XattropKind
from volgraph.graph.xdata import BASELINE_KEY, CHANGED, OUT_OF_BAND, UNCHANGED
from volgraph.translators import Memory, Posix
from volgraph.translators.common.baseline import Baseline, BaselineState
from volgraph.translators.storage.drift import DISCONNECTED_MAX, MirrorClients
from volgraph.translators.storage.memory import MemoryStore
from volgraph.translators.storage.memory.store import Keep

pytestmark = pytest.mark.anyio

HEALER = Call(client="mirror", pid=-6)


@asynccontextmanager
async def started(brick: Translator) -> AsyncIterator[Translator]:
    """Start a brick to which `MIRROR` has identified itself."""
    async with Graph(brick):
        await brick.lookup(MIRROR.with_xdata(AFR_KEYS), ROOT_LOC)
        yield brick


@pytest.fixture(params=[*MODES, "worker", "memory"])
def node(request: pytest.FixtureRequest, tmp_path: Path) -> Translator:
    if request.param == "memory":
        return Memory("brick")
    if request.param == "worker":
        return Posix("brick", directory=str(tmp_path), io_mode="worker")
    return Posix("brick", directory=str(tmp_path), metadata=request.param)


async def open_truncating(brick: Translator, call: Call, _: Fd) -> None:
    fd = Fd(GFID, os.O_RDWR)
    await brick.open(call, Loc(GFID), os.O_RDWR | os.O_TRUNC, fd)
    brick.release(fd)


CHANGES: dict[str, Callable[[Translator, Call, Fd], Awaitable[object]]] = {
    "writev": lambda brick, call, fd: brick.writev(call, fd, b"more", 2),
    "anonymous writev": lambda brick, call, fd: brick.writev(call, Fd(GFID, os.O_RDWR), b"more", 2),
    "truncate": lambda brick, call, fd: brick.truncate(call, Loc(GFID), 1),
    "ftruncate": lambda brick, call, fd: brick.ftruncate(call, fd, 9),
    "fallocate": lambda brick, call, fd: brick.fallocate(call, fd, 0, 2 * LONG, 9),
    "long fallocate": lambda brick, call, fd: brick.fallocate(call, fd, 0, 2 * LONG, LONG),
    "discard": lambda brick, call, fd: brick.discard(call, fd, 0, 2),
    "long zerofill": lambda brick, call, fd: brick.zerofill(call, Fd(GFID, os.O_RDWR), 2 * LONG, LONG),
    "copy": lambda brick, call, fd: brick.copy_file_range(call, fd, 0, fd, 2 * LONG, 2),
    "long copy": lambda brick, call, fd: brick.copy_file_range(call, fd, 0, fd, 2 * LONG, LONG),
    "setattr": lambda brick, call, fd: brick.setattr(call, Loc(GFID), NewAttributes(mtime_ns=7)),
    "fsetattr": lambda brick, call, fd: brick.fsetattr(call, fd, NewAttributes(mtime_ns=7)),
    "size and atime": lambda brick, call, fd: brick.setattr(call, Loc(GFID), NewAttributes(size=2, atime_ns=7)),
    "truncate to 0": lambda brick, call, fd: brick.truncate(call, Loc(GFID), 0),
    "O_TRUNC": open_truncating,
}
EMPTYING = ("truncate to 0", "O_TRUNC")


@pytest.mark.parametrize("change", CHANGES)
async def test_only_a_change_through_a_mirror_is_stamped(node: Translator, change: str) -> None:
    async with started(node) as brick:
        await old_file(brick, size=LONG)
        fd = Fd(GFID, os.O_RDWR)
        await brick.open(MIRROR, Loc(GFID), os.O_RDWR, fd)
        await CHANGES[change](brick, MIRROR, fd)
        assert await drift(brick) == UNCHANGED

        await brick.setattr(MIRROR, Loc(GFID), NewAttributes(size=LONG, mtime_ns=10**18))
        await CHANGES[change](brick, OTHER, fd)
        assert await drift(brick) == CHANGED

        await CHANGES[change](brick, MIRROR, fd)
        brick.release(fd)
        assert await drift(brick) == (UNCHANGED if change in EMPTYING else CHANGED), "a stamp must not hide the edit"


async def test_new_file_is_stamped_only_if_mirror_creates_it(node: Translator) -> None:
    async with started(node) as brick:
        await brick.mknod(MIRROR.with_xdata({"gfid-req": GFID}), NAME, 0o644, 0, 0)
        assert await drift(brick) == UNCHANGED
        assert not (await brick.stat(ASK, ROOT_LOC)).xdata

        await brick.unlink(MIRROR, NAME)
        await brick.mknod(OTHER.with_xdata({"gfid-req": Gfid(bytes(range(2, 18)))}), NAME, 0o644, 0, 0)
        assert not (await brick.lookup(ASK, NAME)).xdata, "a file that reuses an inode does not inherit its stamp"


async def test_unstamped_file_has_unknown_drift_until_mirror_writes(node: Translator) -> None:
    async with started(node) as brick:
        await old_file(brick, OTHER)
        assert await drift(brick) is None
        await brick.writev(MIRROR, Fd(GFID, os.O_RDWR), b"x", 4)
        assert await drift(brick) == UNCHANGED


async def test_other_clients_write_to_open_stamped_file_is_drift(node: Translator) -> None:
    async with started(node) as brick:
        fd = await create(brick)
        await brick.writev(OTHER, Fd(GFID, os.O_RDWR), b"edit", 4)
        assert await drift(brick) == CHANGED
        brick.release(fd)
        assert await drift(brick) == CHANGED


async def test_healer_clears_drift_by_writing_but_not_by_setattr(node: Translator) -> None:
    async with started(node) as brick:
        await old_file(brick)
        await brick.writev(OTHER, Fd(GFID, os.O_RDWR), b"edit", 0)
        await brick.setattr(HEALER, Loc(GFID), NewAttributes(mtime_ns=7))
        assert await drift(brick) == CHANGED
        await brick.writev(HEALER, Fd(GFID, os.O_RDWR), b"data", 0)
        await brick.setattr(HEALER, Loc(GFID), NewAttributes(mtime_ns=8))
        assert await drift(brick) == UNCHANGED


async def test_storing_baseline_stamps_the_file(node: Translator) -> None:
    async with started(node) as brick:
        await old_file(brick, OTHER)
        state = BaselineState.unpack((await brick.getxattr(HEALER, Loc(GFID), BASELINE_KEY)).values[BASELINE_KEY])
        outdated = attrs.evolve(state.look, size=3)
        with fails(errno.EAGAIN):
            await brick.setxattr(HEALER, Loc(GFID), {BASELINE_KEY: Baseline(outdated, bytes(16), 7).pack()})
        assert await drift(brick) is None
        await brick.setxattr(HEALER, Loc(GFID), {BASELINE_KEY: Baseline(state.look, bytes(16), 7).pack()})
        assert await drift(brick) == UNCHANGED


async def test_scrub_stamps_file_with_baseline_from_older_release(
    node: Translator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("volgraph.translators.storage.changelog.QUIESCENT_NS", 0)
    async with started(node) as brick:
        await old_file(brick, OTHER)
        state = BaselineState.unpack((await brick.getxattr(OTHER, Loc(GFID), BASELINE_KEY)).values[BASELINE_KEY])
        await brick.setxattr(OTHER, Loc(GFID), {BASELINE_KEY: Baseline(state.look, bytes(16), 7).pack()})
        assert await drift(brick) is None
        await brick.getxattr(HEALER, Loc(GFID), BASELINE_KEY)
        assert await drift(brick) == UNCHANGED

        await brick.writev(OTHER, Fd(GFID, os.O_RDWR), b"edit", 4)
        await brick.getxattr(HEALER, Loc(GFID), BASELINE_KEY)
        assert await drift(brick) == CHANGED


@pytest.mark.parametrize(("keep", "expected"), [("all", UNCHANGED), ("prefix", UNCHANGED), ("synced", CHANGED)])
async def test_fsync_does_not_make_a_stamp_in_memory_durable(keep: Keep, expected: bytes) -> None:
    brick = Memory("brick", store=MemoryStore(journal=True))
    async with started(brick):
        await brick.fsync(MIRROR, await create(brick))
        await brick.fsyncdir(MIRROR, Fd(ROOT_GFID))
        brick.crash(keep)
        brick.restart()
        assert await drift(brick) == expected


async def test_store_snapshot_keeps_its_stamps() -> None:
    brick = Memory("brick")
    async with started(brick):
        await old_file(brick)
        snapshot = copied(brick.store)
        await brick.writev(OTHER, Fd(GFID, os.O_RDWR), b"edit", 4)
    async with started(Memory("restored", store=snapshot)) as restored:
        assert await drift(restored) == UNCHANGED


async def test_pre_op_identifies_mirror_on_new_connection(node: Translator) -> None:
    async with started(node) as brick:
        await old_file(brick)
        reconnected = Call(client="mirror again")
        await brick.xattrop(reconnected, Loc(GFID), XattropKind.ADD_ARRAY, AFR_KEYS)
        await brick.writev(reconnected, Fd(GFID, os.O_RDWR), b"x", 4)
        assert await drift(brick) == UNCHANGED


async def test_write_arriving_after_disconnect_is_stamped(node: Translator) -> None:
    async with started(node) as brick:
        await old_file(brick)
        brick.disconnect(MIRROR.client)
        await brick.writev(MIRROR, Fd(GFID, os.O_RDWR), b"x", 4)
        assert await drift(brick) == UNCHANGED


async def test_every_caller_of_a_local_mirror_is_stamped(node: Translator) -> None:
    async with started(node) as brick:
        await brick.lookup(Call(xdata=AFR_KEYS), ROOT_LOC)
        await old_file(brick, OTHER)
        assert await drift(brick) == UNCHANGED
        await brick.writev(Call(client=OUT_OF_BAND), Fd(GFID, os.O_RDWR), b"edit", 4)
        assert await drift(brick) == CHANGED


def test_disconnected_mirrors_are_forgotten() -> None:
    mirrors = MirrorClients()
    mirrors.observe(MIRROR, AFR_KEYS)
    for number in range(2 * DISCONNECTED_MAX):
        call = Call(client=f"connection {number}")
        mirrors.observe(call, AFR_KEYS)
        mirrors.disconnect(call.client)
        mirrors.observe(call, AFR_KEYS)  # a call that was still on its way
    assert len(mirrors) == 1 + DISCONNECTED_MAX
    assert MIRROR.client in mirrors
    assert "connection 0" not in mirrors
