"""Heals and scrubs of a file of many slices, beside two writers, under the faults of the simulation.

Each episode makes one replica stale, or replaces its disk. Further faults then strike while two clients heal or scrub.
No block rots, so current copies must never differ. To search: `python -m tests.support.simulation.slices FIRST LAST`.
"""

import errno
import random
import sys
import tempfile
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest import mock

import anyio
import attrs

from volgraph.testing import brick, node
from volgraph.testing._common import innermost_error, quiet
from volgraph.testing.runtime.loop import run
from volgraph.testing.simulation.cluster import Cluster
from volgraph.testing.simulation.plan import CRASHES, UNDONE_BY, Fault, Go
from volgraph.testing.simulation.simulate import _accept_restored, _plain_image
from volgraph.translators import Afr, Cipher
from volgraph.translators.cluster.afr.strict import block_slices, conflicts, copying, recovery, slices
from volgraph.translators.storage.memory import PAGE, Faults, MemoryStore
from volgraph.volume import Volume

BLOCKS = 16
EPISODES = 3
STEPS = 8
"""Of each writer in an episode."""
KINDS = [what for what in Go if what not in UNDONE_BY.values() and what is not Go.SNAPSHOT]
KINDS += [Go.KILL, Go.FAIL_WRITEBACK, Go.CUT] * 3
FOPS = "fstat", "rchecksum", "readv", "writev", "fsync", "ftruncate", "xattrop", "inodelk", "seek"


@contextmanager
def small_slices(blocks=2):
    """Make a block one page, and end each slice after that many blocks."""
    with (
        mock.patch.multiple(copying, BLOCK_BYTES=PAGE, BLOCKS_IN_FLIGHT=blocks),
        mock.patch.object(conflicts, "BLOCK_BYTES", PAGE),
        mock.patch.multiple(block_slices, SLICE_BLOCKS_MIN=blocks, IDLE_SLICE_SECONDS=0),
        mock.patch.object(slices, "SLICE_SECONDS", 0),
    ):
        yield


@contextmanager
def counting_slices():
    """Count what sliced heals do, and what they find."""
    counts, heal = Counter(), block_slices.BlockSlices
    poll, scan, between, record_tie = heal.poll, heal.scan, heal.between_slices, conflicts.record_tie

    async def counted_poll(self, hold):
        watched = set(self._polled)
        changes = await poll(self, hold)
        counts["voided watches"] += any(changes[each].is_everything for each in watched & changes.keys())
        return changes

    def counted_scan(self, *args):
        counts["scans"] += 1
        return scan(self, *args)

    def counted_pause(self, *args):
        counts["heal slices" if self.watched.keys() - self.current else "scrub slices"] += 1
        counts["contended slices"] += self.is_contended
        counts["rewrite slices"] += bool(self.rewriting)
        return between(self, *args)

    def counted_tie(*args):
        counts["ties"] += 1
        return record_tie(*args)

    with (
        mock.patch.multiple(heal, poll=counted_poll, scan=counted_scan, between_slices=counted_pause),
        mock.patch.object(conflicts, "record_tie", counted_tie),
        mock.patch.object(recovery, "record_tie", counted_tie),
    ):
        yield counts


class Contents:
    """The bytes that each block may have. A write fills a block with one byte, and each block has one writer."""

    def __init__(self):
        self.possible = [{1} for _ in range(BLOCKS)]
        self._failed = [set() for _ in range(BLOCKS)]
        self.values = iter(range(2, 256))

    @contextmanager
    def changing(self, blocks, value, is_synced):
        """A change that fails may take effect at any later time. One that is not synced may be undone."""
        new = [block for block in blocks if value not in self._failed[block]]
        for block in blocks:
            self.possible[block].add(value)
            self._failed[block].add(value)
        yield
        for block in new:
            self._failed[block].remove(value)
        for block in blocks if is_synced else ():
            self.possible[block] = {value} | self._failed[block]

    def check(self, block, data):
        found, possible = set(data.ljust(PAGE, b"\0")), self.possible[block]
        assert found <= possible, f"no-stale-reads: block {block} has {found}, and not one of {possible}"


class SlicedRun:
    fops = FOPS
    """Those that a fault may fail."""

    def __init__(self, cluster, is_encrypted):
        self.cluster, self.contents, self.is_encrypted = cluster, Contents(), is_encrypted
        self.rng = random.Random(f"{cluster.seed}/slices")
        self.replaced = ()
        cluster.link_options = {"reconnect_interval": 0.05}

    async def as_client(self, number, work, *args):
        with suppress(OSError):
            async with self.cluster.process(f"client-{number}") as graph:
                await graph.heard_from_all(1)
                await work(Volume(graph, umask=0o022), *args)

    async def create(self, vol):
        await vol.write_bytes("/f", b"\1" * PAGE * BLOCKS)
        await vol.fsync("/f")
        await vol.fsync("/")

    async def write(self, vol, blocks):
        for _ in range(STEPS):
            await anyio.sleep(self.rng.choice((0, 0.01, 0.05, 0.2)))
            with suppress(OSError):
                async with vol.open("/f", "r+b") as file:
                    await self._change(file, self.rng.choice(blocks), may_truncate=blocks.stop == BLOCKS)

    async def _change(self, file, block, may_truncate):
        self.contents.check(block, await file.pread(PAGE, block * PAGE))
        value = 0 if may_truncate and self.rng.random() < 0.2 else next(self.contents.values)
        is_synced = self.rng.random() < 0.6
        with self.contents.changing([block] if value else range(block, BLOCKS), value, is_synced):
            await (file.pwrite(bytes([value]) * PAGE, block * PAGE) if value else file.truncate(block * PAGE))
            if is_synced:
                await file.fsync()

    async def heal(self, vol, verify):
        for _ in range(2):
            with suppress(OSError):
                await self._accept(vol)
                await vol.heal(verify=verify)

    async def _accept(self, vol):
        await _accept_restored([vol.graph.top], [prefix + name for name in self.replaced for prefix in ("", "cipher-")])

    def draw_faults(self, stale):
        """A cipher cannot read a torn block, and all its copies could have one."""
        rng, now = self.rng, anyio.current_time()
        for _ in range(rng.randint(1, 3)):
            what, name = rng.choice(KINDS), rng.choice((stale, rng.choice([*self.cluster.hosts])))
            keep = rng.choice(("all", "synced") if self.is_encrypted else CRASHES)
            code = errno.EIO if self.is_encrypted else rng.choice((errno.EIO, 0))
            seconds = 0.02 if what is Go.LATENCY else rng.choice((0.1, 3))
            fault = Fault(now, what, name, rng.randrange(4), seconds, keep, rng.randint(2, 15), code)
            fault = attrs.evolve(fault, fop=rng.choice(self.fops), after=rng.randint(30, 250) * len(self.cluster.hosts))
            yield fault
            if what in UNDONE_BY:
                yield attrs.evolve(fault, what=UNDONE_BY[what], after=rng.choice((0, 100, 300)))

    async def episode(self, disaster):
        cluster, stale = self.cluster, self.rng.choice([*self.cluster.hosts])
        host = cluster.hosts[stale]
        if disaster == "rollback":
            host.inject(Fault(0, Go.SNAPSHOT, stale))
        else:
            await host.kill("all")
        await self.as_client(0, self.write, range(BLOCKS))
        if disaster == "rollback":
            await host.roll_back()
        elif disaster == "replace":
            host.store = MemoryStore(journal=True, faults=Faults({}))
        self.replaced += (stale,) if disaster else ()
        await cluster.restart(stale)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(cluster.inject_faults, [*self.draw_faults(stale)])
            tasks.start_soon(self.as_client, 0, self.write, range(BLOCKS // 2))
            tasks.start_soon(self.as_client, 1, self.write, range(BLOCKS // 2, BLOCKS))
            tasks.start_soon(self.as_client, 2, self.heal, False)
            tasks.start_soon(self.as_client, 3, self.heal, self.rng.random() < 0.5)
        await cluster.recover()
        await anyio.sleep(120)

    async def check_bricks(self):
        """Heal without a scrub, which would repair copies that differ although they are current."""
        cluster = self.cluster
        for name, host in cluster.hosts.items():
            assert not host.left().locks, f"sound-locks: {name}"
            assert not host.store.watches.files, f"no-leaked-fds: {name} still has a watch"
        async with cluster.client("operator") as graph:
            await graph.heard_from_all(60)
            await self._accept(vol := Volume(graph, umask=0o022))
            report = await vol.heal()
            assert report.clean, f"heal-converges: {report}"
        images = {}
        for name, host in cluster.hosts.items():
            host.store.drop_caches()
            images[name] = _plain_image(cluster.tree, graph.nodes, name, host.store.image())
        self.check_images(images)

    def check_images(self, images):
        copies = set()
        for name, image in images.items():
            assert sorted(image) == ["/", "/f"], f"heal-converges: {name} has {sorted(image)}"
            copies.add(data := bytes(image["/f"].content))
        assert len(copies) == 1, f"heal-converges: the blocks differ: {[[*each[::PAGE]] for each in copies]}"
        for block in range(BLOCKS):
            self.contents.check(block, data[block * PAGE :][:PAGE])

    async def play(self):
        await self.as_client(0, self.create)
        for _ in range(EPISODES):
            self.replaced = ()
            await self.episode(self.rng.choice(("", "", "", "replace", "rollback")))
            await self.check_bricks()


def run_slices(seed, run_class=SlicedRun):
    """Raise `AssertionError` on a violation, or return the counts of events and faults.

    Of every four seeds, the third has a cipher on each replica, and the fourth has five replicas.
    """
    rng, is_encrypted = random.Random(seed), seed % 4 == 2
    replicas = [*map(brick, "abcde" if seed % 4 == 3 else "abc")]

    async def main():
        async with anyio.create_task_group() as tasks:
            cluster = Cluster(node(Afr.recommended, *replicas, self_heal_daemon=rng.random() < 0.3), seed, tasks)
            await cluster.start()
            try:
                with anyio.fail_after(EPISODES * 1000):
                    await run_class(cluster, is_encrypted).play()
            except Exception as error:
                innermost_error(error).add_note("; ".join(map(str, cluster.injected)))
                raise
            await cluster.stop()
        return Counter(fault.what.value for fault in cluster.injected)

    limits = {"SYNC_BLOCKS": rng.choice((4, 64)), "SCAN_SECONDS": rng.choice((0.003, 5)), "TURN_POLL_SECONDS": 0.05}
    with (
        tempfile.TemporaryDirectory() as directory,
        small_slices(rng.randint(1, 3)),
        mock.patch.multiple(block_slices, **limits),
        counting_slices() as counts,
        quiet(),
    ):
        if is_encrypted:
            (key := Path(directory, "key")).touch(0o600)
            key.write_text("12" * 32)
            replicas = [node(Cipher, each, name=f"cipher-{each.name}", key_file=str(key)) for each in replicas]
        faults = run(main, seed).value
    assert not counts["ties"], "heal-converges: current copies differed"
    return counts + faults


def search(run_seed):
    """Run the seeds that the command line gives, and print the failures and the counts."""
    total = Counter()
    for seed in range(int(sys.argv[1]), int(sys.argv[2]) + 1):
        try:
            total += run_seed(seed) + Counter(["passed"])
        except Exception as raised:
            error = innermost_error(raised)
            print(seed, repr(error), *getattr(error, "__notes__", ())[:1], flush=True)
    print(dict(total))


if __name__ == "__main__":
    search(run_slices)
