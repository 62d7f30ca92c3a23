"""What bricks remember of files that were equal on all copies: it is never wrong, takes no room for files that are
gone, and may be lost."""

import errno
import os
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import attrs
import pytest

from tests.support.storage.bricks import MODES, Hand, fails, running
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Graph, Loc, NewAttributes, Stat, Translator
from volgraph.graph.xdata import BASELINE_KEY
from volgraph.translators import Memory
from volgraph.translators.common.baseline import Baseline, BaselineState, Look
from volgraph.translators.storage.posix.disk import records

pytestmark = pytest.mark.anyio

SUM = b"0123456789abcdef"
ROOT = Call()
USER = Call(uid=1000, gid=1000)


@asynccontextmanager
async def brick_of(kind: str, folder: Path) -> AsyncIterator[Hand]:
    if kind == "memory":
        async with Graph(Memory("memory")) as graph:
            yield Hand(graph.top, folder)  # type: ignore[arg-type]
    else:
        async with running(folder, kind) as hand:
            yield hand


on_every_brick = pytest.mark.parametrize("kind", [*MODES, "memory"])


async def state(brick: Translator, gfid: Gfid, call: Call = ROOT) -> BaselineState:
    return BaselineState.unpack((await brick.getxattr(call, Loc(gfid), BASELINE_KEY)).values[BASELINE_KEY])


async def learn(brick: Translator, gfid: Gfid, row: Baseline | bytes, call: Call = ROOT) -> None:
    packed = row if isinstance(row, bytes) else row.pack()
    await brick.setxattr(call, Loc(gfid), {BASELINE_KEY: packed})


@on_every_brick
async def test_a_brick_remembers_what_it_is_told_of_a_file_as_it_is(kind: str, tmp_path: Path) -> None:
    async with brick_of(kind, tmp_path) as hand:
        gfid = await hand.file(b"f", b"data")
        before = await state(hand.brick, gfid)
        assert before.last is None
        told = Baseline(before.look, SUM, 7)
        await learn(hand.brick, gfid, told)
        assert (await state(hand.brick, gfid)).last == told

        await hand.brick.writev(Call(), Fd(gfid), b"D", 0)
        changed = await state(hand.brick, gfid)
        assert changed.last == told
        with fails(errno.EAGAIN):
            await learn(hand.brick, gfid, attrs.evolve(told, checksum=SUM[::-1]))
        assert (await state(hand.brick, gfid)).last == told


@on_every_brick
async def test_a_healer_may_set_attributes_of_equal_copies(kind: str, tmp_path: Path) -> None:
    async with brick_of(kind, tmp_path) as hand:
        gfid = await hand.file(b"f", b"data")
        await learn(hand.brick, gfid, Baseline((await state(hand.brick, gfid)).look, SUM, 7))
        told = Call(xdata={BASELINE_KEY: 1})
        await hand.brick.setattr(told, Loc(gfid), NewAttributes(mtime_ns=10**18))
        equal = await state(hand.brick, gfid)
        assert equal.last is not None
        assert equal.look == equal.last.look
        assert equal.look.mtime_ns == 10**18

        await hand.brick.writev(Call(), Fd(gfid), b"D", 0)
        await hand.brick.setattr(told, Loc(gfid), NewAttributes(mtime_ns=10**18))
        assert (await state(hand.brick, gfid)).last == equal.last


@on_every_brick
async def test_what_a_peer_may_send(kind: str, tmp_path: Path) -> None:
    async with brick_of(kind, tmp_path) as hand:
        gfid, folder = await hand.file(b"f", b"data"), await hand.dir(b"d")
        look = (await state(hand.brick, gfid)).look
        good = Baseline(look, SUM, 7).pack()
        for bad in (b"", b"x", good[:-1], good + b"\0", SUM * 100):
            with fails(errno.EINVAL):
                await learn(hand.brick, gfid, bad)
        for call, at in ((USER, gfid), (Call(), folder)):
            with fails(errno.ENODATA):
                await state(hand.brick, at, call)
            with fails(errno.EOPNOTSUPP):
                await learn(hand.brick, at, good, call)
        assert (await state(hand.brick, gfid)).last is None


@pytest.mark.parametrize("mode", MODES)
async def test_rows_of_files_that_are_gone_do_not_stay(
    mode: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "TOGETHER", 10)
    async with running(tmp_path, mode) as hand:
        for _ in range(20):
            files = {name: await hand.file(name) for name in (b"%d" % number for number in range(10))}
            for gfid in files.values():
                await learn(hand.brick, gfid, Baseline((await state(hand.brick, gfid)).look, SUM, 7))
            for name in files:
                await hand.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=name))
    with closing(sqlite3.connect(tmp_path / ".glusterfs" / records.FILE_NAME)) as database:
        assert database.execute("SELECT count(*) FROM files").fetchone()[0] <= 40


@pytest.mark.parametrize("mode", MODES)
async def test_a_database_that_was_cut_off_anywhere(mode: str, tmp_path: Path) -> None:
    """The brick opens, tells nothing wrong, and remembers again."""
    async with running(tmp_path, mode) as hand:
        gfid = await hand.file(b"f", b"data")
        told = Baseline((await state(hand.brick, gfid)).look, SUM, 7)
        await learn(hand.brick, gfid, told)
    file = tmp_path / ".glusterfs" / records.FILE_NAME
    whole = file.read_bytes()
    for size in (0, 1, 99, 100, 4096, 5000, len(whole) - 4096, len(whole) - 1):
        file.write_bytes(whole[:size])
        async with running(tmp_path, mode) as hand:
            assert (await state(hand.brick, gfid)).last in (None, told)
        async with running(tmp_path, mode) as hand:
            await learn(hand.brick, gfid, told)
            assert (await state(hand.brick, gfid)).last == told


@pytest.mark.parametrize("mode", MODES)
async def test_a_brick_that_was_never_compared_has_no_database(mode: str, tmp_path: Path) -> None:
    async with running(tmp_path, mode) as hand:
        assert (await state(hand.brick, await hand.file(b"f"))).last is None
    assert records.FILE_NAME not in os.listdir(tmp_path / ".glusterfs")


def test_a_state_is_read_back_as_it_was_packed() -> None:
    look = Look(2**63 - 1, -(2**63) + 1, 2**63 - 1, 2**64 - 1, 0o100644, 2**32 - 2, 0)
    whole = BaselineState(look, -1, 3, Baseline(look, SUM, 2**63 - 1, True, False))
    assert BaselineState.unpack(whole.pack()) == whole


def test_a_time_may_be_beyond_any_number() -> None:
    """Some file systems keep the year 4500."""
    far = Look.of(Stat(st_mtime_ns=2**70, st_ctime_ns=-(2**70)))
    assert BaselineState.unpack(BaselineState(far, 0, 0).pack()).look == far
