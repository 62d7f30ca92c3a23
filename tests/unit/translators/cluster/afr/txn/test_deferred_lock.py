"""On local bricks the lock of a file is put off. Whatever the copies answer, the result is the same as with it."""

import errno
import itertools
import random
from contextlib import asynccontextmanager

import anyio
import attrs
import pytest

import volgraph
from tests.support.waiting import HANG_SECONDS
from volgraph.graph import ROOT_GFID, Call, Loc, ReplyFuture, XattropKind, fail
from volgraph.translators import Afr, Posix
from volgraph.translators.cluster.afr.changelog import Kind, packed
from volgraph.translators.cluster.afr.heal.context import HealContext
from volgraph.translators.cluster.afr.txn import inode_write

pytestmark = [pytest.mark.anyio, pytest.mark.both_loops]

FILE = Loc(parent=ROOT_GFID, name=b"f")


@attrs.define(eq=False)
class Moody(Posix):
    """`fates`: what becomes of each step. An errno, or something to wait for."""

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
async def mirror_with_a_file(folder, kind=Moody, **options):
    for name in "ab":
        (folder / name).mkdir(parents=True)
    bricks = [kind(name, directory=str(folder / name), **options) for name in "ab"]
    async with volgraph.open(Afr("mirror", bricks, self_heal_daemon=False, post_op_delay=60)) as vol:
        await vol.write_bytes("/f", b"old")
        yield vol, bricks


async def state(brick):
    """How many locks the file has there, and its marks."""
    told = (await brick.lookup(Call(xdata={"glusterfs.inodelk-count": 1, "list-xattr": 1}), FILE)).xdata
    marks = {key: value for key, value in told.items() if key.startswith("trusted.afr.") and any(value)}
    return told["glusterfs.inodelk-count"], marks


class SeesLocks(Posix):
    def finodelk(self, *args):
        return super().finodelk(*args)


@pytest.mark.parametrize(
    ("kind", "options", "locks"),
    [(Posix, {}, 0), (Moody, {}, 0), (SeesLocks, {}, 1), (Posix, {"io_mode": "worker"}, 1)],
)
async def test_a_write_is_marked_and_locked_only_where_it_must_be(tmp_path, kind, options, locks):
    async with mirror_with_a_file(tmp_path, kind, **options) as (vol, bricks):
        async with vol.open("/f", "r+b") as file:
            await file.write(b"new")
            for brick in bricks:
                assert await state(brick) == (locks, {"trusted.afr.dirty": packed(Kind.DATA, 1)})
        assert [await state(brick) for brick in bricks] == [(0, {})] * 2


async def outcome(folder, step, fates, offset):
    async with mirror_with_a_file(folder) as (vol, bricks):
        heard = 0
        try:
            async with vol.open("/f", "r+b") as file:
                for brick, other, fate in zip(bricks, "ba", fates, strict=True):
                    if fate == "blames":  # which the mirror has not heard yet
                        blame = {f"trusted.afr.{other}": packed(Kind.DATA, 1)}
                        await brick.xattrop(Call(), FILE, XattropKind.ADD_ARRAY, blame)
                    else:
                        brick.fates = {step: fate}
                await file.pwrite(b"new", offset)
        except OSError as error:
            heard = error.errno
        for brick in bricks:
            brick.fates = {}
        await vol.graph.top.rest()
        return heard, [(await state(brick), (folder / brick.name / "f").read_bytes()) for brick in bricks]


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize(("step", "offset"), [("pre-op", 3), ("write", 3), ("post-op", 3), ("fsync", 0)])
async def test_it_ends_as_with_the_lock(tmp_path, monkeypatch, step, offset):
    each = [None, errno.ENOSPC, anyio.lowlevel.checkpoint, *["blames"] * (step == "pre-op")]
    for number, fates in enumerate(itertools.product(each, repeat=2)):
        without = await outcome(tmp_path / f"without-{number}", step, fates, offset)
        with monkeypatch.context() as patched:
            patched.setattr(inode_write, "may_defer_lock", lambda *_: False)
            assert without == await outcome(tmp_path / f"with-{number}", step, fates, offset), fates


@pytest.mark.parametrize(("step", "offset"), [("pre-op", 3), ("write", 3), ("post-op", 3), ("fsync", 0)])
async def test_a_healer_waits_for_a_step_that_is_under_way(tmp_path, step, offset):
    async with mirror_with_a_file(tmp_path) as (vol, bricks):
        afr, reached, go_on, seen = vol.graph.top, ReplyFuture(), ReplyFuture(), []
        gfid = (await afr.lookup(Call(), FILE)).iatt.gfid

        async def write():
            async with vol.open("/f", "r+b") as file:
                await file.pwrite(b"new", offset)

        async def heal():
            healing = HealContext(afr, gfid, afr.replicas.own_call())
            await healing.inspect()
            async with healing.holding(Kind.DATA):
                seen.extend([(await state(brick))[1] for brick in bricks])

        bricks[1].fates = {step: lambda: reached.resolve(None) or go_on}
        with anyio.fail_after(HANG_SECONDS):
            async with anyio.create_task_group() as group:
                group.start_soon(write)
                await reached
                group.start_soon(heal)
                await anyio.wait_all_tasks_blocked()
                go_on.resolve(None)
        assert seen == [{}, {}]
        assert [await state(brick) for brick in bricks] == [(0, {})] * 2


async def test_sixteen_writers_beside_a_healer(tmp_path):
    chance, wanted = random.Random(1), bytearray(16 * 100)

    async def dither():
        for _ in range(chance.randrange(4)):
            await anyio.lowlevel.checkpoint()

    async with mirror_with_a_file(tmp_path) as (vol, bricks):
        for brick in bricks:
            brick.fates = {"write": dither}

        async def write(at):
            for _ in range(8):
                async with vol.open("/f", "r+b") as file:
                    wanted[at : at + 100] = data = chance.randbytes(100)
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
