"""Every long job lets other tasks run, and stops soon after it is cancelled.

Work is measured in fops on the bricks. These reply synchronously, so only the job itself can yield.
"""

import asyncio
import traceback
from collections import Counter
from contextlib import asynccontextmanager
from functools import partial, wraps
from itertools import product
from unittest.mock import patch

import anyio
import anyio.lowlevel
import pytest

import volgraph
from tests.support.cases import soak_except
from tests.support.follow import NEVER
from tests.support.mirror_kinds import PAIR, RECOMMENDED
from tests.support.rules import blame_mirror
from tests.support.waiting import until
from volgraph.graph import FOPS
from volgraph.graph.status.tree import node_as_json, node_from_json
from volgraph.translators import Distribute, Follow, Memory, Trash, Unify
from volgraph.translators.cluster.afr.blame.heal import batch
from volgraph.translators.cluster.afr.strict import batches as strict_batches
from volgraph.translators.cluster.unify import backlog
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

FOPS_PER_TURN = 512
"""The limit for one task between two yields. It admits a batch, but not one fop for each entry of a shape."""
FOPS_AFTER_CANCEL = 512
"""Enough to finish the objects that are in flight. A mirror of three gets half as many more."""
SHAPES = {"large": (1, 600), "small": (520, 0), "huge": (3, 3000), "many": (3000, 3)}
"""The number of directories, and of files in each."""
JOBS = {}


def job(setup):
    """Register a generator that prepares a volume with `fill`, and yields it with the job's function."""
    JOBS[setup.__name__] = asynccontextmanager(setup)


async def fill_tree(directories, files, vol):
    for directory in range(directories):
        path = f"/top/{directory // 12}/{directory}"
        await vol.makedirs(path)
        for file in range(files):
            await vol.write_bytes(f"{path}/{file}", b"x")


def mirror(*stores):
    return blame_mirror(
        "m", [Memory(name, store=store) for name, store in zip("ab", stores, strict=True)], self_heal_daemon=False
    )


def pool(store, **options):
    return Unify("p", [Memory("a", store=store), Memory("b")], namespace=Memory("n"), **options)


@asynccontextmanager
async def filled(top, fill):
    async with volgraph.open(top) as vol:
        await fill(vol)
        yield vol


@asynccontextmanager
async def stale_mirror(change, before=None, kind=PAIR):
    top = kind.in_memory(self_heal_daemon=False)
    async with volgraph.open(top) as vol:
        if before:
            await before(vol)
        top.children[1].crash()
        await change(vol)
        top.children[1].restart()
        await until(lambda: len(top.replicas.up) == len(top.children))
        yield vol


@asynccontextmanager
async def full_trash(fill):
    async with filled(Trash("t", [Memory("a")], keep=3600), fill) as vol:
        await anyio.sleep(120)
        await vol.rmtree("/top")
        yield vol


def followed():
    return Follow("f", [Memory("a")], target=Memory("far"), delay=NEVER)


@job
async def heal(fill):
    async with stale_mirror(fill) as vol:
        yield vol, vol.heal


@job
async def recommended_heal(fill):
    async with stale_mirror(fill, kind=RECOMMENDED) as vol:
        yield vol, vol.heal


@job
async def heal_of_removals(fill):
    async with stale_mirror(lambda vol: vol.rmtree("/top"), fill) as vol:
        yield vol, vol.heal


@job
async def heal_info(fill):
    async with stale_mirror(fill) as vol:
        yield vol, vol.pending


@job
async def scrub(fill):
    async with filled(mirror(MemoryStore(), MemoryStore()), fill) as vol:
        yield vol, partial(vol.heal, verify=True)


@job
async def accept(fill):
    async with filled(mirror(kept := MemoryStore(), MemoryStore()), fill):
        pass
    async with volgraph.open(mirror(kept, MemoryStore())) as vol:
        yield vol, partial(vol.heal, accept="b")


@job
async def adopt(fill):
    async with filled(Memory("a", store=(disk := MemoryStore())), fill):
        pass
    async with volgraph.open(pool(disk)) as vol:
        yield vol, partial(vol.admin.check, adopt=True)


@job
async def pool_heal(fill):
    async with filled(pool(MemoryStore()), fill) as vol:
        yield vol, vol.heal


@job
async def pool_check(fill):
    async with filled(pool(MemoryStore()), fill) as vol:
        yield vol, vol.admin.check


async def leave_backlog(vol):
    """Remove the tree while the first disk of a pool is offline."""
    disk = vol.graph.top.children[0]
    disk.crash()
    await vol.rmtree("/top")
    disk.restart()


@job
async def pool_check_with_backlog(fill):
    async with filled(pool(MemoryStore(), scheduler="nufa", local="a"), fill) as vol:
        with patch("volgraph.translators.cluster.unify.unify.replay_backlog"):  # leave the replay to the check
            await leave_backlog(vol)
            yield vol, vol.admin.check


@job
async def balance(fill):
    async with filled(pool(MemoryStore()), fill) as vol:
        yield vol, vol.admin.balance


@job
async def drain(fill):
    async with filled(pool(MemoryStore(), scheduler="nufa", local="a"), fill) as vol:
        yield vol, partial(vol.admin.drain, "a")


@job
async def distribute_heal(fill):
    async with filled(Distribute("d", [Memory("a"), Memory("b")]), fill) as vol:
        yield vol, partial(vol.heal, verify=True)


@job
async def trash_list(fill):
    async with full_trash(fill) as vol:
        yield vol, vol.list_trash


@job
async def trash_expiry(fill):
    async with full_trash(fill) as vol:
        yield vol, partial(vol.graph.top._expiry.by_age, -3600)


@job
async def trash_empty(fill):
    async with full_trash(fill) as vol:
        yield vol, vol.empty_trash


@job
async def trash_restore(fill):
    async with full_trash(fill) as vol:
        yield vol, partial(vol.restore_trash, "/top")


@job
async def offsite_round(fill):
    async with filled(followed(), fill) as vol:
        yield vol, vol.heal


@job
async def offsite_restore(fill):
    async with filled(followed(), fill) as vol:
        await vol.heal()
        await vol.rmtree("/top")
        yield vol, partial(vol.restore_offsite, "/top")


@job
async def copy_out(fill):
    async with filled(Memory("a"), fill) as vol:
        yield vol, partial(vol.copy_out, "/top", "copy")


@job
async def copy_in(fill):
    async with filled(Memory("a"), fill) as vol:
        await vol.copy_out("/top", "copy")
        yield vol, partial(vol.copy_in, "copy", "/copy")


@job
async def rmtree(fill):
    async with filled(Memory("a"), fill) as vol:
        yield vol, partial(vol.rmtree, "/top")


class Meter:
    """Counts the fops of all memory bricks, and the most that one task issues in one turn of the event loop."""

    def __init__(self, monkeypatch):
        self.fops, self.longest, self.where = 0, 0, ""
        self._cancel_at, self._scope, self._turn = 0, None, Counter()
        for name in FOPS:
            monkeypatch.setattr(Memory, name, self._counting(getattr(Memory, name)))

    def _counting(self, fop):
        @wraps(fop)
        def counted(*args, **keywords):
            if self._scope is not None:
                self._count()
            return fop(*args, **keywords)

        return counted

    def _count(self):
        if not self._turn:
            asyncio.get_running_loop().call_soon(self._turn.clear)
        task = asyncio.current_task()
        self._turn[task] += 1
        self.fops += 1
        self.longest = max(self.longest, self._turn[task])
        if self._turn[task] == FOPS_PER_TURN or self.fops == self._cancel_at + FOPS_AFTER_CANCEL:
            self.where = " > ".join(frame.name for frame in traceback.extract_stack(limit=14))
        if self.fops == self._cancel_at:
            self._scope.cancel()

    async def run(self, work, cancel_at):
        """Run `work`, cancel it at a fop, and wait for what it leaves running. Return whether it finished."""
        self.fops, self._cancel_at = 0, cancel_at
        with anyio.CancelScope() as self._scope:
            await work()
        await anyio.sleep(0.5)  # virtual time passes only when all tasks are idle
        scope, self._scope = self._scope, None
        return not scope.cancelled_caught


IN_CI = [
    *product(["heal", "adopt", "trash_expiry", "copy_out"], ["large"]),
    *product(["drain", "offsite_round", "rmtree"], ["small"]),
]


@pytest.mark.parametrize(
    ("name", "shape"), soak_except(product(JOBS, SHAPES), ci=IN_CI, nightly=product(JOBS, ["large", "small"]))
)
async def test_job_yields_and_stops_when_cancelled(name, shape, monkeypatch, tmp_path, anyio_backend_name):
    """Each attempt runs three times as far as the last, so that the cancellations reach every phase of the job."""
    if anyio_backend_name != "asyncio":
        pytest.skip("the meter counts the turns of an asyncio loop")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(batch, "BATCH_MAX", 64)  # stands for `BATCH_SECONDS`, which never pass on virtual time
    monkeypatch.setattr(strict_batches, "FILES_MAX", 64)
    after_cancel = FOPS_AFTER_CANCEL * 3 // 2 if name == "recommended_heal" else FOPS_AFTER_CANCEL
    meter, cancel_at, finished = Meter(monkeypatch), 1, False
    async with JOBS[name](partial(fill_tree, *SHAPES[shape])) as (_, work):
        await anyio.sleep(5)
        while not finished:
            finished = await meter.run(work, cancel_at)
            assert meter.longest < FOPS_PER_TURN, meter.where
            assert meter.fops < cancel_at + after_cancel, meter.where
            cancel_at *= 3
    assert meter.longest, "the job did nothing"


@pytest.mark.parametrize("name", ["adopt", "pool_heal", "pool_check", "distribute_heal", "heal_info", "accept"])
async def test_status_counts_the_entries_of_a_running_walk(name):
    counts = set()

    async def watch():
        while True:
            counts.add(node_from_json(node_as_json(vol.status())).scanned)
            await anyio.lowlevel.checkpoint()

    async with JOBS[name](partial(fill_tree, 3, 4)) as (vol, work), anyio.create_task_group() as tasks:
        tasks.start_soon(watch)
        await work()
        tasks.cancel_scope.cancel()
        assert vol.status().scanned == 0
    assert max(counts) >= 12


async def test_closing_leaves_a_long_backlog_to_the_next_start(monkeypatch):
    def top():
        return Unify("p", [Memory("a", store=a), Memory("b", store=b)], namespace=Memory("n", store=n), scheduler="rr")

    a, b, n = MemoryStore(), MemoryStore(), MemoryStore()
    monkeypatch.setattr(backlog, "checkpoint", partial(anyio.sleep, 0.1))
    async with filled(top(), partial(fill_tree, 1, 100)) as vol:
        await leave_backlog(vol)
        await anyio.sleep(5)
        began = anyio.current_time()
    assert anyio.current_time() - began == pytest.approx(backlog.CLOSING_SECONDS, abs=0.5)
    async with volgraph.open(top()) as vol:
        assert await vol.listdir("/") == []
        await anyio.sleep(60)
        assert await vol.admin.check(change=False) == []
