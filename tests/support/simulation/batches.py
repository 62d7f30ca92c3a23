"""Heals of small files in batches, beside two writers, under the faults of the simulation.

The episodes are those of `slices`, but their faults strike during batches. With every third seed, one healer
takes no batches, as above a plugin that masks them. To search: `python -m tests.support.simulation.batches FIRST LAST`.
"""

import random
from collections import Counter
from contextlib import contextmanager, suppress
from functools import partial
from unittest import mock

import anyio
import attrs

from tests.support.simulation.slices import BLOCKS, STEPS, SlicedRun, run_slices, search
from volgraph.testing.simulation.plan import UNDONE_BY, Fault, Go
from volgraph.translators.cluster.afr.strict import batches
from volgraph.translators.cluster.afr.strict.batches import Batch, Batcher
from volgraph.translators.storage.memory import PAGE


def small_batches(files=4, inline_bytes=PAGE):
    """Take even one file in a batch, and at most that many."""
    limits = {"FILES_MIN": 1, "FILES_MAX": files, "SKIPPED_MAX": 1, "INLINE_BYTES_MAX": inline_bytes}
    return mock.patch.multiple(batches, **limits, REQUESTS_IN_FLIGHT=3, COMPOUND_STEPS_MAX=2)


@contextmanager
def counting_batches():
    """Count the batches, and the files that they heal by what they did."""
    counts, begin_terms = Counter(), Batch._begin_terms

    async def counted(self):
        files = [*self._files.values()]
        counts["batches"] += 1
        try:
            await begin_terms(self)
        except BaseException:
            counts["interrupted batches"] += 1
            raise
        counts["dropped files"] += len(files) - len(self._files)
        for file in self._files.values():
            if not file.sinks:
                counts["equal files" if file.unflagged else "unsettled files"] += 1
            else:
                is_filled = all(file.seen[each].copy.record.partial for each in file.sinks)
                counts["filled files" if is_filled else "overwritten files"] += 1

    with mock.patch.object(Batch, "_begin_terms", counted):
        yield counts


class BatchRun(SlicedRun):
    """Each "block" is the file of that number in /d. An empty one counts as zeros."""

    fops = "lookup", "readv", "rchecksum", "writev", "ftruncate", "fsetattr", "xattrop", "inodelk"

    def __init__(self, cluster, is_encrypted, unbatched, counts):
        super().__init__(cluster, is_encrypted)
        self.unbatched, self.counts = unbatched, counts
        cluster.inject_faults = partial(self.inject_into_batches, cluster.inject_faults)

    async def create(self, vol):
        await vol.mkdir("/d")
        for number in range(BLOCKS):
            await vol.put(f"/d/{number}", b"\1" * PAGE)
        await vol.fsync("/")

    async def write(self, vol, blocks):
        for _ in range(STEPS):
            await anyio.sleep(self.rng.choice((0, 0.01, 0.05, 0.2)))
            with suppress(OSError):
                await self._change(vol, self.rng.choice(blocks))

    async def _change(self, vol, number):
        path = f"/d/{number}"
        self.contents.check(number, await vol.read_bytes(path))
        value = 0 if self.rng.random() < 0.15 else next(self.contents.values)
        is_put, is_synced = self.rng.random() < 0.25, self.rng.random() < 0.6
        with self.contents.changing([number], value, is_put or is_synced):
            if is_put:
                await vol.put(path, bytes([value]) * PAGE)
                return
            async with vol.open(path, "r+b") as file:
                await (file.pwrite(bytes([value]) * PAGE, 0) if value else file.truncate(0))
                if is_synced:
                    await file.fsync()
                    await vol.fsync("/d")  # an earlier put of this name may have failed after its rename

    async def heal(self, vol, verify):
        if self.cluster.seed % 3 == 0 and not self.unbatched:
            self.unbatched.add(vol.graph.top)
        await super().heal(vol, verify)

    async def inject_into_batches(self, inject, faults):
        """A batch is short, so each fault waits for one to begin. Some add a power loss of any number of hosts."""
        for fault in faults:
            if fault.what not in UNDONE_BY.values():
                await self._wait_for_batch()
            await inject([attrs.evolve(fault, after=self.rng.randint(1, 15 * len(self.cluster.hosts)))])
            names = self.rng.sample([*self.cluster.hosts], self.rng.choice((0, 0, 0, 1, 2, 3)))
            keep = "synced" if self.is_encrypted else self.rng.choice(("synced", "subset"))
            await inject([Fault(0, what, name, keep=keep) for what in (Go.KILL, Go.RESTART) for name in names])

    async def _wait_for_batch(self):
        before = self.counts["batches"]
        with anyio.move_on_after(3):
            while self.counts["batches"] == before:  # noqa: ASYNC110 (the counter has no event)
                await anyio.sleep(0.002)

    async def episode(self, disaster):
        self.unbatched.clear()
        await super().episode(disaster)

    def check_images(self, images):
        trees = [{path: (each.gfid, each.content) for path, each in image.items()} for image in images.values()]
        differing = sorted({path for tree in trees for path, _ in tree.items() ^ trees[0].items()})
        assert not differing, f"heal-converges: the bricks differ in {differing}"
        for number in range(BLOCKS):
            self.contents.check(number, bytes(trees[0][f"/d/{number}"][1]))


def run_batches(seed):
    """Raise `AssertionError` on a violation, or return the counts of events and faults."""
    rng, unbatched, is_worthwhile = random.Random(seed), set(), Batcher.is_worthwhile
    with (
        small_batches(rng.randint(2, 8), rng.choice((0, PAGE))),
        mock.patch.object(
            Batcher, "is_worthwhile", lambda self, n: self._afr not in unbatched and is_worthwhile(self, n)
        ),
        counting_batches() as counts,
    ):
        return run_slices(seed, lambda *args: BatchRun(*args, unbatched, counts)) + counts


if __name__ == "__main__":
    search(run_batches)
