"""Heals behind servers overlap their round trips, within limits. All times are virtual."""

import errno
from random import Random

import anyio
import pytest

from benchmarks.tiers import LimitedUplinks
from tests.support.cluster.distant import ROUND_TRIP, distant_mirror, elapsed, simulate
from volgraph.graph import fail
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.blame.heal import data, entry
from volgraph.translators.cluster.afr.blame.heal.batch import BYTES_MAX
from volgraph.translators.cluster.afr.blame.heal.scheduler import COPYING_BYTES

MIB = 1 << 20
MEDIUM = b"m" * (BYTES_MAX + 1)
LARGE = Random(1).randbytes(MIB + 1) * 24


def concurrency_of(monkeypatch, owner, name):
    """Return a list that receives the number of running calls of a method, at the start of each."""
    method, running, counts = getattr(owner, name), [], []

    async def counted(self, *args):
        running.append(self)
        counts.append(len(running))
        try:
            return await method(self, *args)
        finally:
            running.remove(self)

    monkeypatch.setattr(owner, name, counted)
    return counts


def files(count, contents, path="/d/f{}"):
    async def write(volume):
        for name in map(path.format, range(count)):
            await volume.makedirs(name.rpartition("/")[0], exist_ok=True)
            await write_in_place(volume, name, contents)

    return write


def heal_after(missed, before=None, **options):
    """Heal the changes that one replica has missed, and return the seconds that this took."""

    async def main():
        async with distant_mirror() as mirror:
            if before:
                await before(mirror.volume)
                await anyio.sleep(5)
            async with mirror.offline("b"):
                await missed(mirror.volume)
            took = await elapsed(mirror.volume.heal(**options))
            await mirror.assert_in_sync()
            return took

    return simulate(main)


def test_heals_of_new_directories_overlap_their_round_trips():
    assert heal_after(files(32, b"x", "/t{}/f")) < 6 * 32 * ROUND_TRIP


def test_heals_of_new_files_overlap_their_round_trips():
    assert heal_after(files(32, MEDIUM)) < 5 * 32 * ROUND_TRIP


def test_old_versions_are_overwritten_one_at_a_time(monkeypatch):
    counts = concurrency_of(monkeypatch, data.DataCopier, "_copy")
    heal_after(files(4, MEDIUM.upper()), before=files(4, MEDIUM))
    assert counts == [1] * 4


def test_existing_directories_are_healed_one_at_a_time(monkeypatch):
    counts = concurrency_of(monkeypatch, entry.DirectoryHeal, "apply")
    heal_after(files(4, b"x", "/d/{}/new"), before=files(4, b"x", "/d/{}/old"))
    assert counts == [1] * 4


def test_misplaced_objects_are_moved_one_at_a_time(monkeypatch):
    async def move(volume):
        for number in range(4):
            await volume.mkdir(f"/d/new{number}")
            await volume.rename(f"/d/{number}", f"/d/new{number}/moved")

    counts = concurrency_of(monkeypatch, entry.DirectoryHeal, "apply")
    heal_after(move, before=files(4, b"x", "/d/{}/f"))
    assert max(counts) == 1


def test_concurrent_file_heals_share_one_byte_budget(monkeypatch):
    counts = concurrency_of(monkeypatch, data.DataCopier, "_copy")
    heal_after(files(6, LARGE[: COPYING_BYTES // 3]))
    assert max(counts) == 3


def test_concurrent_directory_heals_share_one_byte_budget(monkeypatch):
    async def fill(volume):
        for name in "xyz":
            await files(12, LARGE[:BYTES_MAX], f"/d/{name}/{{}}")(volume)

    counts = concurrency_of(monkeypatch, entry.DirectoryHeal, "apply")
    heal_after(fill)
    assert max(counts) == 2


def test_hard_links_in_new_directories_create_their_file_once(monkeypatch):
    mknod, created_on = Memory.mknod, []

    def recorded(brick, *args):
        created_on.append(brick.name)
        return mknod(brick, *args)

    async def link(volume):
        await files(1, b"x", "/d/{}/f")(volume)
        for number in range(1, 4):
            await volume.mkdir(f"/d/{number}")
            for name in "fg":
                await volume.link("/d/0/f", f"/d/{number}/{name}")

    monkeypatch.setattr(Memory, "mknod", recorded)
    heal_after(link)
    assert created_on.count("b") == 1


@pytest.mark.parametrize(("count", "size"), [(8, MIB // 2), (1, 4 * MIB)])
def test_rate_limited_heal_sends_one_block_at_a_time(monkeypatch, count, size):
    counts = concurrency_of(monkeypatch, data.DataCopier, "_write")
    assert heal_after(files(count, LARGE[:size]), rate=MIB // 4) > 12
    assert max(counts) == 1


@pytest.mark.parametrize(("megabits", "round_trip", "blocks"), [(100, 0.001, 1), (1000, 0.02, 4), (1000, 0.06, 3)])
def test_heal_locks_large_file_for_50ms_plus_one_block(monkeypatch, megabits, round_trip, blocks):
    copy, turns, speed = data.DataCopier._copy, [], megabits * 1e6 / 8

    async def timed(copier, *args):
        began = anyio.current_time()
        reached = await copy(copier, *args)
        turns.append(anyio.current_time() - began)
        return reached

    async def main():
        async with distant_mirror(network=LimitedUplinks(round_trip / 2, speed)) as mirror:
            async with mirror.offline("b"):
                await mirror.volume.write_bytes("/d/f", LARGE)
            await mirror.volume.heal()
            await mirror.assert_in_sync()

    monkeypatch.setattr(data.DataCopier, "_copy", timed)
    counts = concurrency_of(monkeypatch, data.DataCopier, "_read")
    simulate(main)
    assert max(turns) < 0.05 + 2 * (round_trip + 1.01 * MIB / speed)
    assert max(counts) >= blocks


@pytest.mark.parametrize("cancels", [False, True], ids=["failed", "cancelled"])
def test_heal_that_loses_a_block_leaves_file_flagged_incomplete(monkeypatch, cancels):
    writev, offsets, scopes = Memory.writev, [], []

    def losing_a_block(brick, call, fd, block, offset, *args):
        if scopes:
            offsets.append(offset)
            if offset <= 5 * MIB < offset + len(block):
                if cancels:
                    scopes[0].cancel()
                raise fail(errno.ENOSPC)
        return writev(brick, call, fd, block, offset, *args)

    async def main():
        async with distant_mirror() as mirror:
            async with mirror.offline("b"):
                await mirror.volume.write_bytes("/d/f", LARGE[: 8 * MIB])
            with anyio.CancelScope() as scope:
                scopes.append(scope)
                assert (await mirror.volume.heal()).failed
            await anyio.sleep(1)
            scopes.clear()
            sink = mirror.bricks["b"]
            assert max(offsets) > 5 * MIB
            assert any(
                sink.store.inodes[sink.image()["/d/f"].gfid].xattrs[mirror.volume.graph.top.replicas.keys.incomplete]
            )
            await mirror.other.heal()
            await mirror.assert_in_sync()

    monkeypatch.setattr(Memory, "writev", losing_a_block)
    simulate(main)
