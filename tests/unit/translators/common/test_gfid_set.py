"""`GfidSet` behaves like a set, in a sixth of the memory."""

import random
import tracemalloc

import anyio
import anyio.lowlevel
import pytest

from volgraph.graph import Gfid
from volgraph.translators.common import gfid_set
from volgraph.translators.common.gfid_set import GfidSet


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_random_changes_have_the_same_results_as_on_a_set(seed, monkeypatch):
    """With few different bytes, a gfid also matches across two members of a chunk."""
    monkeypatch.setattr(gfid_set, "CHUNK_BYTES_MAX", 4 * 16)
    rng, ours, theirs = random.Random(seed), GfidSet(), set()
    gfids = [Gfid(bytes(rng.choices(b"\0\1", (9, 1), k=16))) for _ in range(200)]
    for step in range(2000):
        method, gfid = "add" if rng.random() < (0.8, 0.1)[step // 500 % 2] else "discard", rng.choice(gfids)
        assert (gfid in ours) == (gfid in theirs)
        getattr(ours, method)(gfid)
        getattr(theirs, method)(gfid)
        assert (len(ours), [*ours]) == (len(theirs), sorted(theirs))


def test_copy_and_iteration_ignore_later_changes():
    gfids = [Gfid(number.to_bytes(16, "big")) for number in range(1000)]
    original = GfidSet(gfids)
    copy = GfidSet(original)
    assert [*original.drain()] == gfids
    assert (original, copy) == (set(), set(gfids))


def test_member_takes_under_twenty_bytes():
    rng = random.Random(0)
    tracemalloc.start()
    try:
        gfids = GfidSet(Gfid(rng.randbytes(16)) for _ in range(10_000))
        assert tracemalloc.get_traced_memory()[0] < 20 * len(gfids)
    finally:
        tracemalloc.stop()


@pytest.mark.anyio
async def test_other_tasks_run_while_a_long_selection_is_made(monkeypatch):
    monkeypatch.setattr(gfid_set, "STEP_GFIDS", 10)
    gfids, seen, progress = [Gfid(number.to_bytes(16, "big")) for number in range(95)], [], set()

    async def observe():
        while True:
            progress.add(len(seen))
            await anyio.lowlevel.checkpoint()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(observe)
        found = await gfid_set.selected(gfids, lambda gfid: seen.append(gfid) or gfid[15] % 2)
        tasks.cancel_scope.cancel()
    assert [*found] == gfids[1::2]
    assert len(progress) >= 5
