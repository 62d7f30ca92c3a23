"""Recoveries, heals and scrubs of a directory of many slices, beside two writers, under the faults of the simulation.

The episodes are those of `slices`. With every third seed, one writer and one healer list each directory under its lock,
as without `name_watches`. To search: `python -m tests.support.simulation.name_slices FIRST LAST`.
"""

import random
from collections import Counter
from contextlib import contextmanager, suppress
from unittest import mock

import anyio
import attrs

from tests.support.simulation.slices import BLOCKS, STEPS, SlicedRun, run_slices, search
from volgraph.testing.simulation.plan import Fault, Go
from volgraph.translators.cluster.afr.strict import holds, name_slices, recovery, slices
from volgraph.translators.storage.memory import PAGE

PLACES = "/d/first-{}", "/d/second-{}", "/e/third-{}"
"""Each writer moves a directory among these."""


@contextmanager
def small_name_slices(names=1):
    """Treat every directory as large. List a few entries between two polls, and copy that many names in a slice."""
    with (
        mock.patch.object(holds, "SMALL_DIRECTORY_BYTES", -1),
        mock.patch.multiple(name_slices, SLICE_NAMES=names, SYNC_NAMES=4, SCAN_SECONDS=0, PAGE_BYTES=1024),
        mock.patch.object(name_slices, "LOOKUP_ENTRIES", 0),
        mock.patch.object(slices, "SLICE_SECONDS", 0),
    ):
        yield


@contextmanager
def counting_name_slices():
    counts, heal, changed_while_dirty = Counter(), name_slices.NameSlices, recovery.changed_while_dirty
    between = heal.between_slices

    def counted_pause(self, turn):
        counts["listing slices" if self.work.listing else "name slices"] += 1
        counts["contended name slices"] += self.is_contended
        return between(self, turn)

    async def counted_scope(*args):
        scope = await changed_while_dirty(*args)
        counts["listed recoveries" if scope is None else "scoped recoveries"] += 1
        return scope

    with (
        mock.patch.object(heal, "between_slices", counted_pause),
        mock.patch.object(recovery, "changed_while_dirty", counted_scope),
    ):
        yield counts


class DirectoryRun(SlicedRun):
    """Each "block" is the file of that number in /d. A missing one counts as zeros."""

    fops = "fstat", "readdirp", "opendir", "lookup", "mknod", "link", "unlink", "rename", "fsyncdir", "xattrop"

    def __init__(self, cluster, is_encrypted, unsliced):
        super().__init__(cluster, is_encrypted)
        self.unsliced = unsliced

    async def as_client(self, number, work, *args):
        async def marked(vol, *args):
            if number % 2 and self.cluster.seed % 3 == 0:
                self.unsliced.add(vol.graph.top)
            await work(vol, *args)

        await super().as_client(number, marked, *args)

    async def create(self, vol):
        await vol.mkdir("/d")
        await vol.mkdir("/e")
        for half in range(2):
            await vol.mkdir(PLACES[0].format(half))
            await vol.put(f"{PLACES[0].format(half)}/kept", b"kept")
        for number in range(BLOCKS):
            await vol.put(f"/d/{number}", b"\1" * PAGE)
        await vol.fsync("/e")
        await vol.fsync("/")

    async def write(self, vol, blocks):
        for _ in range(STEPS):
            await anyio.sleep(self.rng.choice((0, 0.01, 0.05, 0.2)))
            number = self.rng.choice(blocks)
            with suppress(OSError):
                await (self._move(vol, 2 * number // BLOCKS) if self.rng.random() < 0.25 else self._change(vol, number))

    async def _change(self, vol, number):
        path, data = f"/d/{number}", b""
        with suppress(FileNotFoundError):
            data = await vol.read_bytes(path)
        self.contents.check(number, data)
        value = 0 if data and self.rng.random() < 0.3 else next(self.contents.values)
        with self.contents.changing([number], value, is_synced=True):
            await (vol.put(path, bytes([value]) * PAGE) if value else vol.unlink(path))
            await vol.fsync("/d")

    async def _move(self, vol, half):
        places = [place.format(half) for place in PLACES]
        for place in places:
            if await vol.exists(place):
                await vol.rename(place, self.rng.choice(places))
                return

    def draw_faults(self, stale):
        """A writer that is killed on its own leaves the directory dirty on bricks that still watch it."""
        kill = Fault(anyio.current_time(), Go.CLIENT_KILL, stale, self.rng.randrange(2))
        yield attrs.evolve(kill, after=self.rng.randint(20, 150) * len(self.cluster.hosts))
        yield from super().draw_faults(stale)

    def check_images(self, images):
        trees = [{path: (each.gfid, each.content) for path, each in image.items()} for image in images.values()]
        differing = sorted({path for tree in trees for path, _ in tree.items() ^ trees[0].items()})
        assert not differing, f"heal-converges: the bricks differ in {differing}"
        for number in range(BLOCKS):
            self.contents.check(number, bytes(trees[0].get(f"/d/{number}", (None, b""))[1]))
        for half in range(2):
            found = [place for place in PLACES if f"{place.format(half)}/kept" in trees[0]]
            assert len(found) == 1, f"no-lost-writes: a moved directory is at {found}"


def run_name_slices(seed):
    """Raise `AssertionError` on a violation, or return the counts of events and faults."""
    unsliced, is_large = set(), holds.Hold.is_large_directory.fget
    with (
        small_name_slices(random.Random(seed).randint(1, 3)),
        mock.patch.object(
            holds.Hold, "is_large_directory", property(lambda hold: hold.afr not in unsliced and is_large(hold))
        ),
        counting_name_slices() as counts,
    ):
        return run_slices(seed, lambda *args: DirectoryRun(*args, unsliced)) + counts


if __name__ == "__main__":
    search(run_name_slices)
