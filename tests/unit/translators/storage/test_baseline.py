"""Baselines: a brick's record of the state in which a file was last equal on all replicas.

A baseline may be lost, but is never wrong, and uses no space once its file is removed.
"""

import errno
import os
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import attrs
import pytest

from tests.support.storage.bricks import MODES, PosixBench, fails, running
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
async def brick_of(kind: str, directory: Path) -> AsyncIterator[PosixBench]:
    if kind == "memory":
        async with Graph(Memory("memory")) as graph:
            yield PosixBench(graph.top, directory)  # type: ignore[arg-type]
    else:
        async with running(directory, kind) as bench:
            yield bench


on_every_brick = pytest.mark.parametrize("kind", [*MODES, "memory"])


async def state(brick: Translator, gfid: Gfid, call: Call = ROOT) -> BaselineState:
    return BaselineState.unpack((await brick.getxattr(call, Loc(gfid), BASELINE_KEY)).values[BASELINE_KEY])


async def store_baseline(brick: Translator, gfid: Gfid, row: Baseline | bytes, call: Call = ROOT) -> None:
    packed = row if isinstance(row, bytes) else row.pack()
    await brick.setxattr(call, Loc(gfid), {BASELINE_KEY: packed})


@on_every_brick
async def test_baseline_is_stored_only_if_file_still_matches(kind: str, tmp_path: Path) -> None:
    async with brick_of(kind, tmp_path) as bench:
        gfid = await bench.file(b"f", b"data")
        before = await state(bench.brick, gfid)
        assert before.last is None
        baseline = Baseline(before.look, SUM, 7)
        await store_baseline(bench.brick, gfid, baseline)
        assert (await state(bench.brick, gfid)).last == baseline

        await bench.brick.writev(Call(), Fd(gfid), b"D", 0)
        changed = await state(bench.brick, gfid)
        assert changed.last == baseline
        with fails(errno.EAGAIN):
            await store_baseline(bench.brick, gfid, attrs.evolve(baseline, checksum=SUM[::-1]))
        assert (await state(bench.brick, gfid)).last == baseline


@on_every_brick
async def test_healers_setattr_updates_baseline_only_of_unchanged_file(kind: str, tmp_path: Path) -> None:
    async with brick_of(kind, tmp_path) as bench:
        gfid = await bench.file(b"f", b"data")
        await store_baseline(bench.brick, gfid, Baseline((await state(bench.brick, gfid)).look, SUM, 7))
        healer = Call(xdata={BASELINE_KEY: 1})
        await bench.brick.setattr(healer, Loc(gfid), NewAttributes(mtime_ns=10**18))
        equal = await state(bench.brick, gfid)
        assert equal.last is not None
        assert equal.look == equal.last.look
        assert equal.look.mtime_ns == 10**18

        await bench.brick.writev(Call(), Fd(gfid), b"D", 0)
        await bench.brick.setattr(healer, Loc(gfid), NewAttributes(mtime_ns=10**18))
        assert (await state(bench.brick, gfid)).last == equal.last


@on_every_brick
async def test_baseline_rejects_malformed_values_users_and_directories(kind: str, tmp_path: Path) -> None:
    async with brick_of(kind, tmp_path) as bench:
        gfid, directory = await bench.file(b"f", b"data"), await bench.dir(b"d")
        look = (await state(bench.brick, gfid)).look
        good = Baseline(look, SUM, 7).pack()
        for bad in (b"", b"x", good[:-1], good + b"\0", SUM * 100):
            with fails(errno.EINVAL):
                await store_baseline(bench.brick, gfid, bad)
        for call, at in ((USER, gfid), (Call(), directory)):
            with fails(errno.ENODATA):
                await state(bench.brick, at, call)
            with fails(errno.EOPNOTSUPP):
                await store_baseline(bench.brick, at, good, call)
        assert (await state(bench.brick, gfid)).last is None


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_baselines_of_removed_files_are_pruned(
    mode: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "TOGETHER", 10)
    async with running(tmp_path, mode) as bench:
        for _ in range(20):
            files = {name: await bench.file(name) for name in (b"%d" % number for number in range(10))}
            for gfid in files.values():
                await store_baseline(bench.brick, gfid, Baseline((await state(bench.brick, gfid)).look, SUM, 7))
            for name in files:
                await bench.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=name))
    with closing(sqlite3.connect(tmp_path / ".glusterfs" / records.FILE_NAME)) as database:
        assert database.execute("SELECT count(*) FROM files").fetchone()[0] <= 40


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_truncated_baseline_database_gives_no_wrong_baseline_and_recovers(mode: str, tmp_path: Path) -> None:
    async with running(tmp_path, mode) as bench:
        gfid = await bench.file(b"f", b"data")
        baseline = Baseline((await state(bench.brick, gfid)).look, SUM, 7)
        await store_baseline(bench.brick, gfid, baseline)
    file = tmp_path / ".glusterfs" / records.FILE_NAME
    whole = file.read_bytes()
    stored = (baseline, attrs.evolve(baseline, rested=True))  # the file comes to rest if the test is slow
    for size in (0, 1, 99, 100, 4096, 5000, len(whole) - 4096, len(whole) - 1):
        file.write_bytes(whole[:size])
        async with running(tmp_path, mode) as bench:
            assert (await state(bench.brick, gfid)).last in (None, *stored)
        async with running(tmp_path, mode) as bench:
            await store_baseline(bench.brick, gfid, baseline)
            assert (await state(bench.brick, gfid)).last in stored


@pytest.mark.parametrize("mode", MODES)
async def test_never_scrubbed_brick_has_no_baseline_database(mode: str, tmp_path: Path) -> None:
    async with running(tmp_path, mode) as bench:
        assert (await state(bench.brick, await bench.file(b"f"))).last is None
    assert records.FILE_NAME not in os.listdir(tmp_path / ".glusterfs")


def test_baseline_state_round_trips() -> None:
    look = Look(2**63 - 1, -(2**63) + 1, 2**63 - 1, 2**64 - 1, 0o100644, 2**32 - 2, 0)
    whole = BaselineState(look, -1, 3, Baseline(look, SUM, 2**63 - 1, True, False))
    assert BaselineState.unpack(whole.pack()) == whole


def test_baseline_state_packs_timestamps_beyond_64_bits() -> None:
    """Some file systems can store the year 4500."""
    far = Look.of(Stat(st_mtime_ns=2**70, st_ctime_ns=-(2**70)))
    assert BaselineState.unpack(BaselineState(far, 0, 0).pack()).look == far
