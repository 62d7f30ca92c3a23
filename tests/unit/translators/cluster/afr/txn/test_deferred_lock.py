"""On local bricks the inode lock is deferred. For any replies, the result is the same as with the lock."""

import errno
import itertools
import random
from contextlib import asynccontextmanager

import anyio
import attrs
import pytest

import volgraph
from tests.support.rules import blame_mirror
from tests.support.waiting import HANG_SECONDS
from volgraph.graph import ROOT_GFID, Call, Loc, ReplyFuture, XattropKind, fail
from volgraph.translators import Posix
from volgraph.translators.cluster.afr.default.heal.context import HealContext
from volgraph.translators.cluster.afr.default.txn import inode_write
from volgraph.translators.cluster.afr.mirror.changelog import Kind, packed

pytestmark = [pytest.mark.anyio, pytest.mark.both_loops]

FILE = Loc(parent=ROOT_GFID, name=b"f")


@attrs.define(eq=False)
class FaultyPosix(Posix):
    """A posix brick that fails or delays transaction steps. `fates` maps a step to an errno or an async function."""

    fates: dict = attrs.field(init=False, factory=dict)

    def _step(self, step, fop, *args):
        fate = self.fates.get(step)
        if isinstance(fate, int):
            raise fail(fate)

        async def later():
            await fate()
            return await fop(self, *args)

        return fop(self, *args) if fate is None else later()

    def fxattrop(self, call, fd, kind, values):
        step = "post-op" if packed(Kind.DATA, -1) in values.values() else "pre-op"
        return self._step(step, Posix.fxattrop, call, fd, kind, values)

    def writev(self, *args):
        return self._step("write", Posix.writev, *args)

    def fsync(self, *args):
        return self._step("fsync", Posix.fsync, *args)


@asynccontextmanager
async def mirror_with_a_file(directory, kind=FaultyPosix, **options):
    for name in "ab":
        (directory / name).mkdir(parents=True)
    bricks = [kind(name, directory=str(directory / name), **options) for name in "ab"]
    async with volgraph.open(blame_mirror("mirror", bricks, self_heal_daemon=False, post_op_delay=60)) as vol:
        await vol.write_bytes("/f", b"old")
        yield vol, bricks


async def state(brick):
    """Return the file's lock count and its non-zero counters on a brick."""
    xdata = (await brick.lookup(Call(xdata={"glusterfs.inodelk-count": 1, "list-xattr": 1}), FILE)).xdata
    counters = {key: value for key, value in xdata.items() if key.startswith("trusted.afr.") and any(value)}
    return xdata["glusterfs.inodelk-count"], counters


class LockOverridingPosix(Posix):
    def finodelk(self, *args):
        return super().finodelk(*args)


@pytest.mark.parametrize(
    ("kind", "options", "locks"),
    [(Posix, {}, 0), (FaultyPosix, {}, 0), (LockOverridingPosix, {}, 1), (Posix, {"io_mode": "worker"}, 1)],
)
async def test_write_sets_dirty_flag_but_locks_only_when_needed(tmp_path, kind, options, locks):
    async with mirror_with_a_file(tmp_path, kind, **options) as (vol, bricks):
        async with vol.open("/f", "r+b") as file:
            await file.write(b"new")
            for brick in bricks:
                assert await state(brick) == (locks, {"trusted.afr.dirty": packed(Kind.DATA, 1)})
        assert [await state(brick) for brick in bricks] == [(0, {})] * 2


async def outcome(directory, step, fates, offset):
    async with mirror_with_a_file(directory) as (vol, bricks):
        code = 0
        try:
            async with vol.open("/f", "r+b") as file:
                for brick, other, fate in zip(bricks, "ba", fates, strict=True):
                    if fate == "blames":  # blame that the mirror has not seen yet
                        blame = {f"trusted.afr.{other}": packed(Kind.DATA, 1)}
                        await brick.xattrop(Call(), FILE, XattropKind.ADD_ARRAY, blame)
                    else:
                        brick.fates = {step: fate}
                await file.pwrite(b"new", offset)
        except OSError as error:
            code = error.errno
        for brick in bricks:
            brick.fates = {}
        await vol.graph.top.rest()
        return code, [(await state(brick), (directory / brick.name / "f").read_bytes()) for brick in bricks]


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize(("step", "offset"), [("pre-op", 3), ("write", 3), ("post-op", 3), ("fsync", 0)])
async def test_deferred_lock_gives_same_outcome_as_real_lock(tmp_path, monkeypatch, step, offset):
    each = [None, errno.ENOSPC, anyio.lowlevel.checkpoint, *["blames"] * (step == "pre-op")]
    for number, fates in enumerate(itertools.product(each, repeat=2)):
        without = await outcome(tmp_path / f"without-{number}", step, fates, offset)
        with monkeypatch.context() as patched:
            patched.setattr(inode_write, "may_defer_lock", lambda *_: False)
            assert without == await outcome(tmp_path / f"with-{number}", step, fates, offset), fates


@pytest.mark.parametrize(("step", "offset"), [("pre-op", 3), ("write", 3), ("post-op", 3), ("fsync", 0)])
async def test_healer_waits_for_in_flight_step_under_deferred_lock(tmp_path, step, offset):
    async with mirror_with_a_file(tmp_path) as (vol, bricks):
        afr, reached, resume, seen = vol.graph.top, ReplyFuture(), ReplyFuture(), []
        gfid = (await afr.lookup(Call(), FILE)).iatt.gfid

        async def write():
            async with vol.open("/f", "r+b") as file:
                await file.pwrite(b"new", offset)

        async def heal():
            healing = HealContext(afr, gfid, afr.replicas.own_call())
            await healing.inspect()
            async with healing.holding(Kind.DATA):
                seen.extend([(await state(brick))[1] for brick in bricks])

        bricks[1].fates = {step: lambda: reached.resolve(None) or resume}
        with anyio.fail_after(HANG_SECONDS):
            async with anyio.create_task_group() as group:
                group.start_soon(write)
                await reached
                group.start_soon(heal)
                await anyio.wait_all_tasks_blocked()
                resume.resolve(None)
        assert seen == [{}, {}]
        assert [await state(brick) for brick in bricks] == [(0, {})] * 2


async def test_replicas_converge_with_sixteen_writers_and_concurrent_scrub(tmp_path):
    rng, wanted = random.Random(1), bytearray(16 * 100)

    async def jitter():
        for _ in range(rng.randrange(4)):
            await anyio.lowlevel.checkpoint()

    async with mirror_with_a_file(tmp_path) as (vol, bricks):
        for brick in bricks:
            brick.fates = {"write": jitter}

        async def write(at):
            for _ in range(8):
                async with vol.open("/f", "r+b") as file:
                    wanted[at : at + 100] = data = rng.randbytes(100)
                    await file.pwrite(data, at)

        async def heal():
            for _ in range(8):
                await vol.heal(verify=True)

        async with anyio.create_task_group() as group:
            for number in range(16):
                group.start_soon(write, number * 100)
            group.start_soon(heal)
        assert await vol.listdir("/") == ["f"]
        for brick in bricks:
            assert (await state(brick), (tmp_path / brick.name / "f").read_bytes()) == ((0, {}), wanted)
