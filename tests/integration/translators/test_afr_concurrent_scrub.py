"""A scrub of served replicas compares objects concurrently, and still finds everything that a serial one finds."""

import os

import anyio
import pytest

from tests.support.cases import nightly
from tests.support.protocol.distant_mirror import MIB, elapsed, mirror, served, simulate, source_tree
from tests.support.rules import blame_mirror
from tests.support.stack_matrix import Stack
from tests.support.waiting import until
from volgraph.graph import State, Translator
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.blame.heal import sweep
from volgraph.translators.cluster.afr.blame.heal.scrub import COMPARISONS_MAX
from volgraph.translators.cluster.afr.mirror.heal.history import ScrubCursor


class Checksums(Translator):
    """Records the files that are read, and how many concurrently."""

    reading = most = 0
    read = frozenset()

    async def rchecksum(self, call, fd, offset, length):
        self.reading += 1
        self.most = max(self.most, self.reading)
        await anyio.sleep(0.4)
        self.reading -= 1
        self.read |= {fd.gfid}
        return await self.child.rchecksum(call, fd, offset, length)


def watched_bricks():
    return [Checksums("a", [Memory("disk")]), Memory("b")]


def nested(clients):
    return mirror([blame_mirror("pair", [Memory("x"), Memory("y")], self_heal_daemon=False), *clients])


@pytest.mark.parametrize("top", [mirror, nightly(nested)])
def test_source_tree_is_scrubbed_in_few_round_trips(tmp_path, top):
    async def main():
        async with served([Memory("a"), Memory("b")], top) as volume:
            await volume.copy_in(source_tree(tmp_path), "/t")
            await anyio.sleep(5)
            assert await elapsed(volume.heal(verify=True)) < 4

    simulate(main)


@pytest.mark.parametrize(
    ("size", "rate", "most"), [(100, None, 3), (100, MIB, 1), (3 * MIB, None, 2), (9 * MIB, None, 1)]
)
def test_large_files_and_throttled_scrubs_are_serial(size, rate, most):
    async def main():
        async with served(bricks := watched_bricks()) as volume:
            for name in "abc":
                await volume.write_bytes(name, b"x" * size)
            await anyio.sleep(5)
            assert (await volume.heal(verify=True, rate=rate)).clean
            assert (len(bricks[0].read), bricks[0].most) == (3, most)

    simulate(main)


def test_cursor_never_passes_an_unread_file(monkeypatch):
    bricks, positions = watched_bricks(), []

    async def reached(self, gfid):
        positions.append((gfid, bricks[0].read))

    async def main():
        async with served(bricks) as volume:
            for number in range(200):
                await volume.write_bytes(f"/{number}", b"x" * (1 if number % 100 else 9 * MIB))
            await anyio.sleep(5)
            await volume.heal(verify=True)

    monkeypatch.setattr(ScrubCursor, "reached", reached)
    simulate(main)
    assert len(bricks[0].read) == 200
    assert 2 < len(positions) < 20
    for cursor, read in positions:
        assert {gfid for gfid in bricks[0].read if gfid < cursor} <= read


def test_cancelled_scrub_stops_reading():
    async def main():
        async with served(bricks := watched_bricks()) as volume:
            for number in range(100):
                await volume.write_bytes(f"/{number}", b"x")
            await anyio.sleep(5)
            async with anyio.create_task_group() as group:
                group.start_soon(lambda: volume.heal(verify=True))
                await until(lambda: bricks[0].reading)
                group.cancel_scope.cancel()
            await anyio.sleep(60)
            assert len(bricks[0].read) <= COMPARISONS_MAX
            assert (await volume.heal(verify=True)).clean

    simulate(main)


@pytest.mark.parametrize("rate", [None, 100 * MIB])
def test_replica_that_returns_during_a_scrub_is_read_in_full(rate):
    bricks = [Checksums(name, [Memory("disk")]) for name in "abc"]

    async def main():
        async with served(bricks) as volume:
            network = volume.graph.top.seams.network._network
            for number in range(60):
                await volume.write_bytes(f"/{number}", b"x")
            await anyio.sleep(5)
            async with anyio.create_task_group() as group:
                group.start_soon(lambda: volume.heal(verify=True, rate=rate))
                await until(lambda: bricks[0].reading)
                network.partition("client", "a")
                await until(lambda: len(bricks[1].read) > COMPARISONS_MAX + 4, seconds=120)
                network.mend()
            assert volume.graph.node("to-a").state is State.UP
            assert len(bricks[0].read) == 60

    simulate(main)


@pytest.mark.anyio
async def test_scrub_stores_the_baseline_that_decides_a_later_edit(tmp_path):
    stack = Stack("afr/server", tmp_path)
    async with stack.opened() as volume:
        await volume.write_bytes("/f", b"data")
    async with stack.opened() as volume:
        assert (await volume.heal(verify=True)).clean
    for disk in stack.replica(1):
        (tmp_path / disk / "f").write_bytes(b"edited")
    async with stack.opened() as volume:
        assert (await volume.heal(verify=True)).clean
        assert await volume.read_bytes("/f") == b"edited"


def corrupt(path):
    before = path.stat()
    path.write_bytes(b"DATA")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


DAMAGE = {
    "corrupt": corrupt,
    "removed": os.unlink,
    "truncated": lambda path: os.truncate(path, 2),
    "added": lambda path: path.with_name("new").write_bytes(b"new"),
    "mode": lambda path: path.chmod(0o400),
    "xattr": lambda path: os.setxattr(path, "user.a", b"1"),
    "directory-mode": lambda path: path.parent.chmod(0o700),
    "intact": lambda path: None,
}


@pytest.mark.anyio
@pytest.mark.parametrize("order", ["afr/server", nightly("afr/afr/server")])
async def test_concurrent_and_serial_scrubs_have_the_same_outcome(tmp_path, monkeypatch, order):
    async def outcome(root):
        root.mkdir()
        stack = Stack(order, root)
        async with stack.opened() as volume:
            for name in DAMAGE:
                await volume.mkdir(name)
                await volume.write_bytes(f"{name}/f", b"data")
        for name, damage in DAMAGE.items():
            for disk in stack.replica(1):
                damage(root / disk / name / "f")
        async with stack.opened() as volume:
            report = await volume.heal(verify=True)
        files = {path.relative_to(root): path.read_bytes() for path in root.glob("disk*/[a-z]*/*")}
        return files, [{item.path for item in items} for items in (report.items, report.split_brain)]

    concurrent = await outcome(tmp_path / "concurrent")
    monkeypatch.setattr(sweep, "can_overlap_comparisons", lambda afr, run: False)

    assert concurrent == await outcome(tmp_path / "serial")
    assert {path.split(b"/")[1].decode() for path in concurrent[1][0]} - {""} == DAMAGE.keys() - {"intact"}
