"""Per-file replica counts. The remaining children are arbiters: they store the entry and vote, but serve no data."""

import errno
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from tests.support.cluster.bench import Bench, FaultyLink, ReplyGate, afr_of, mirror
from tests.support.cluster.identity_bench import mirror_of_stores
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Graph, Loc, NewAttributes, fail, link
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.mirror.options import ReplicaCounts
from volgraph.translators.cluster.afr.mirror.policy import Policy
from volgraph.translators.cluster.afr.mirror.quorum import Quorum
from volgraph.translators.storage.memory import MemoryStore
from volgraph.volspec import SpecError, parse

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

PATTERN = "*.pdf:3,*:2"


def sizes(bench: Bench, name: str) -> list[int | None]:
    """Return the size of a root entry on each brick, or None where it is missing."""
    found = [brick.store.inodes[ROOT_GFID].names.get(name.encode()) for brick in bench.bricks]
    return [None if inode is None else inode.st.st_size for inode in found]


async def is_healthy(bench: Bench) -> bool:
    return not (await afr_of(bench).pending()).pending


async def errno_of(operation: Any) -> int:
    with pytest.raises(OSError) as error:
        await operation
    assert error.value.errno is not None
    return error.value.errno


async def test_pattern_limits_data_replicas_but_all_store_the_entry() -> None:
    async with mirror(4, replicate=PATTERN) as bench:
        await bench.write("x.txt", b"hello")
        await bench.write("y.pdf", b"hello")

        assert sizes(bench, "x.txt") == [5, 5, 0, 0]
        assert sizes(bench, "y.pdf") == [5, 5, 5, 0]
        assert (await bench.find("x.txt")).size == 5
        assert await bench.read("x.txt") == b"hello"
        assert await is_healthy(bench)


def test_replicate_patterns_are_case_insensitive() -> None:
    wanted = ReplicaCounts.parse("*.pdf:3,*:2", 4)
    assert [wanted.of(name) for name in (b"a.pdf", b"A.PDF", b"A.PDX")] == [3, 3, 2]


async def test_heal_policy_requires_an_online_data_replica() -> None:
    async with mirror(3, replicate="*:1") as bench:
        await bench.write("f", b"hello")
        gfid = (await bench.find("f")).gfid
        unfinished = {"trusted.afr.dirty": (1).to_bytes(4, "big") + bytes(8)}
        await bench.bricks[1].setxattr(bench.call, Loc(gfid), unfinished)
        with bench.offline(0):
            (left,) = (await afr_of(bench).heal(gfid, policy=Policy("largest"))).pending
            assert left.reason.startswith("b0 must be online first: ")
        assert await bench.read("f") == b"hello"


async def test_data_replica_is_healed_after_missed_write() -> None:
    async with mirror(4, replicate=PATTERN) as bench:
        await bench.write("x.txt", b"hello")
        with bench.offline(0):
            await bench.write("x.txt", b"later")
            await bench.write("new", b"new")
            assert await bench.read("x.txt") == b"later"
        assert await bench.read("x.txt") == b"later"
        assert (await afr_of(bench).heal()).clean

        assert sizes(bench, "x.txt") == [5, 5, 0, 0]
        assert sizes(bench, "new") == [3, 3, 0, 0]
        with bench.offline(1):
            assert await bench.read("x.txt") == b"later"
        assert await is_healthy(bench)


async def test_offline_arbiter_is_not_blamed_for_writes() -> None:
    async with mirror(4, replicate=PATTERN) as bench:
        await bench.write("x.txt", b"hello")
        with bench.offline(2):
            await bench.write("x.txt", b"later")

        assert await is_healthy(bench)


async def test_arbiter_heal_creates_missed_file_without_data() -> None:
    async with mirror(4, replicate=PATTERN) as bench:
        with bench.offline(2):
            await bench.write("x.txt", b"hello")
            await bench.top.setattr(bench.call, Loc((await bench.find("x.txt")).gfid), NewAttributes(mode=0o600))
        assert not await is_healthy(bench)
        assert (await afr_of(bench).heal()).clean

        assert sizes(bench, "x.txt") == [5, 5, 0, 0]
        assert await is_healthy(bench)
        inode = bench.bricks[2].store.inodes[ROOT_GFID].names[b"x.txt"]
        assert inode.st.st_mode & 0o7777 == 0o600
        assert len({str(brick.marks()) for brick in bench.bricks}) == 1


async def test_fops_fail_with_enotconn_when_only_arbiters_are_online() -> None:
    async with mirror(4, replicate=PATTERN, quorum_type="none") as bench:
        await bench.write("x.txt", b"hello")
        fd = await bench.open("x.txt")
        with bench.offline(0), bench.offline(1):
            assert await errno_of(bench.top.readv(bench.call, fd, 10, 0)) == errno.ENOTCONN
            assert await errno_of(bench.top.writev(bench.call, fd, b"x", 0)) == errno.ENOTCONN
            assert await errno_of(bench.top.fstat(bench.call, fd)) == errno.ENOTCONN
            assert await errno_of(bench.find("x.txt")) == errno.ENOTCONN
            assert await bench.names() == ["x.txt"]

        assert await bench.read("x.txt") == b"hello"


async def test_arbiter_blame_prevents_use_of_stale_replica() -> None:
    async with mirror(3, replicate="*:2") as bench:
        await bench.write("x.txt", b"hello")
        with bench.offline(0):
            await bench.write("x.txt", b"later!")
        with bench.offline(1):
            assert await errno_of(bench.find("x.txt")) == errno.ENOTCONN
            assert await errno_of(bench.write("x.txt", b"oops")) == errno.ENOTCONN
            report = await afr_of(bench).heal()
            assert not report.clean
            assert not report.split_brain

        assert await bench.read("x.txt") == b"later!"
        assert (await afr_of(bench).heal()).clean
        assert sizes(bench, "x.txt") == [6, 6, 0]


async def test_file_created_with_data_replicas_offline_is_stored_everywhere() -> None:
    async with mirror(3, replicate="*:1") as bench:
        with bench.offline(0):
            await bench.write("x.txt", b"hello")
            assert await bench.read("x.txt") == b"hello"
        assert (await afr_of(bench).heal()).clean

        assert sizes(bench, "x.txt") == [5, 5, 5]


async def test_mtime_comes_from_data_replica_not_arbiter() -> None:
    async with mirror(3, replicate="*:2") as bench:
        await bench.write("x.txt", b"hello")
        inode = bench.bricks[0].store.inodes[ROOT_GFID].names[b"x.txt"]
        inode.restat(st_mtime_ns=inode.st.st_mtime_ns + 10**12)
        other = bench.bricks[1].store.inodes[ROOT_GFID].names[b"x.txt"]
        other.restat(st_mtime_ns=inode.st.st_mtime_ns)
        assert (await afr_of(bench).heal(full=True)).clean

        assert (await bench.find("x.txt")).mtime_ns == inode.st.st_mtime_ns


async def test_rename_link_and_create_never_report_arbiter_size() -> None:
    async with mirror(3, replicate="*:1") as bench:
        await bench.write("x.txt", b"hello")
        gfid = (await bench.find("x.txt")).gfid
        old, new = Loc(parent=ROOT_GFID, name=b"x.txt"), Loc(parent=ROOT_GFID, name=b"y.txt")

        assert (await bench.top.link(bench.call, Loc(gfid), new)).iatt.size == 5
        assert (await bench.top.rename(bench.call, old, Loc(parent=ROOT_GFID, name=b"z.txt"))).iatt.size == 5
        await bench.create("z.txt", os.O_RDWR)
        assert (await bench.find("z.txt")).size == 5


# --- changing the replica count --------------------------------------------------------------------------------------


@asynccontextmanager
async def open_mirror(stores: list[MemoryStore], pattern: str, off: tuple[int, ...] = ()) -> AsyncIterator[Bench]:
    """Open a mirror on existing stores with the given replicate pattern."""
    async with mirror_of_stores(stores, offline=off, replicate=pattern) as bench:
        await bench.graph.heard_from_all(5)
        yield bench


async def disks_with(pattern: str, *names: str, count: int = 3) -> list[MemoryStore]:
    stores = [MemoryStore() for _ in range(count)]
    async with open_mirror(stores, pattern) as bench:
        for name in names:
            await bench.write(name, b"hello")
    return stores


async def test_rename_or_link_to_higher_count_pattern_adds_replica() -> None:
    async with mirror(4, replicate=PATTERN) as bench:
        await bench.write("x.txt", b"hello")
        await bench.rename("x.txt", "x.pdf")
        assert sizes(bench, "x.pdf") == [5, 5, 5, 0]
        await bench.rename("x.pdf", "x.txt")
        assert sizes(bench, "x.txt") == [5, 5, 5, 0]
        await bench.write("y.txt", b"hello")
        await bench.link("y.txt", "y.pdf")

        assert sizes(bench, "y.txt") == [5, 5, 5, 0]
        assert await is_healthy(bench)


async def test_offline_arbiter_promoted_by_rename_gets_data_on_heal() -> None:
    async with mirror(4, replicate=PATTERN) as bench:
        await bench.write("x.txt", b"hello")
        with bench.offline(2):
            await bench.rename("x.txt", "x.pdf")
        assert sizes(bench, "x.txt") == [None, None, 0, None]
        with bench.offline(0):
            assert await bench.read("x.pdf") == b"hello"
        assert (await afr_of(bench).heal()).clean

        assert sizes(bench, "x.pdf") == [5, 5, 5, 0]
        assert await is_healthy(bench)


async def test_promoted_replica_is_readable_although_arbiter_missed_promotion() -> None:
    async with mirror(4, replicate=PATTERN) as bench:
        await bench.write("x.txt", b"hello")
        with bench.offline(3):
            await bench.rename("x.txt", "x.pdf")
        assert (await afr_of(bench).heal()).clean

        with bench.offline(0), bench.offline(1):
            afr_of(bench).replicas.quorum = Quorum(4, 1)
            assert await bench.read("x.pdf") == b"hello"


async def test_surplus_copies_are_kept_while_a_replica_is_offline() -> None:
    stores = await disks_with("*:2", "x.txt")
    async with open_mirror(stores, "*:1", off=(1,)) as bench:
        report = await afr_of(bench).heal()

        assert [item.reason for item in report.pending] == ["surplus copies are kept until b1 is online"]
        assert sizes(bench, "x.txt") == [5, 5, 0]


async def test_heal_drops_surplus_copies_when_all_replicas_are_online() -> None:
    stores = await disks_with("*:2", "x.txt")
    async with open_mirror(stores, "*:1") as bench:
        assert (await afr_of(bench).heal()).clean
        assert sizes(bench, "x.txt") == [5, 0, 0]
        assert await bench.read("x.txt") == b"hello"
        assert not (await afr_of(bench).heal()).healed


async def test_remaining_replica_is_healed_before_surplus_copy_is_dropped() -> None:
    stores = await disks_with("*:2", "x.txt")
    async with open_mirror(stores, "*:2", off=(0,)) as bench:
        await bench.write("x.txt", b"later!")
    async with open_mirror(stores, "*:1") as bench:
        assert (await afr_of(bench).heal()).clean
        assert sizes(bench, "x.txt") == [6, 0, 0]
        assert await bench.read("x.txt") == b"later!"


async def test_heal_adds_copies_after_replica_count_is_raised() -> None:
    stores = await disks_with("*:1", "x.txt", "y.txt")
    async with open_mirror(stores, "y*:2") as bench:
        assert (await afr_of(bench).heal()).clean
        assert sizes(bench, "x.txt") == [5, 5, 5]
        assert sizes(bench, "y.txt") == [5, 5, 0]
    async with open_mirror(stores, "") as bench:
        assert (await afr_of(bench).heal()).clean
        assert sizes(bench, "y.txt") == [5, 5, 5]
        assert not any(bench.pending_counters())


# --- specs -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "wrong", "hint"),
    [
        ("replicate *.pdf", "'*.pdf' is not a pattern with a number", "write *.pdf:3,*:2"),
        ("replicate *:4", "'*:4' asks for 4 copies, and there are 3 children", "write *.pdf:3,*:2"),
        ("replicate *:0", "'*:0' asks for 0 copies", "write *.pdf:3,*:2"),
        ("replicate *:2\n  option known-children off", "GlusterFS's healer", "*:3"),
        ("replicate *:2\n  option afr-pending-xattr a,b,c", "GlusterFS's healer", "*:3"),
        ("arbiter-count 1", "'c' can be an arbiter only", "set replicate to *:2"),
        ("arbiter-count 1\n  option known-children off\n  option replicate *:1", "already an arbiter", "*:3"),
    ],
)
def test_invalid_replica_count_options_are_rejected_with_hint(options: str, wrong: str, hint: str) -> None:
    bricks = "".join(f"volume {name}\n  type storage/memory\nend-volume\n" for name in "abc")
    spec = parse(f"{bricks}volume m\n  type cluster/afr\n  option {options}\n  subvolumes a b c\nend-volume\n")
    with pytest.raises(SpecError) as caught:
        link(spec)

    assert wrong in str(caught.value)
    assert hint in str(caught.value)
    assert all(problem.position is not None for problem in caught.value.problems)


async def test_pattern_with_full_replica_count_creates_no_arbiters() -> None:
    async with mirror(3, replicate="*:3") as bench:
        await bench.write("x.txt", b"hello")

        assert bench.images_equal()
        assert not any(bench.pending_counters())


# --- replaced and lost disks -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("replaced", range(3))
async def test_replaced_disk_is_refilled_according_to_pattern(replaced: int) -> None:
    stores = await disks_with("y*:3,*:2", "x.txt", "y.txt")
    stores[replaced] = MemoryStore()
    async with open_mirror(stores, "y*:3,*:2") as bench:
        assert await bench.read("x.txt") == b"hello"
        await afr_of(bench).accept(f"b{replaced}")
        assert (await afr_of(bench).heal()).clean

        assert sizes(bench, "x.txt") == [5, 5, 0]
        assert sizes(bench, "y.txt") == [5, 5, 5]
        assert await is_healthy(bench)


async def test_replacing_only_data_replica_yields_split_brain_not_empty_files() -> None:
    stores = await disks_with("*:1", "x.txt", "y.txt")
    stores[0] = MemoryStore()
    async with open_mirror(stores, "*:1") as bench:
        await afr_of(bench).accept("b0")
        report = await afr_of(bench).heal()

        assert len(report.split_brain) == 2
        assert await errno_of(bench.read("x.txt")) == errno.EIO
        await afr_of(bench).heal((await bench.find("y.txt")).gfid, policy=Policy(source="b0"))
        assert await bench.read("y.txt") == b""
        await bench.unlink("x.txt")
        await bench.write("x.txt", b"again")
        assert await bench.read("x.txt") == b"again"
        assert (await afr_of(bench).heal()).clean
        assert await is_healthy(bench)


async def test_arbiter_is_promoted_when_data_replica_is_forgotten() -> None:
    stores = await disks_with("*:2", "x.txt")
    async with open_mirror(stores, "*:2", off=(0,)) as bench:
        await afr_of(bench).take_out("b0")
    links = [FaultyLink(f"b{number}", (Memory(f"m{number}", store=stores[number]),)) for number in (1, 2)]
    top = blame_mirror("mirror", links, replicate="*:2", self_heal_daemon=False)
    async with Graph(top) as graph:
        bench = Bench(graph, top, links, [connection.child for connection in links])
        assert await bench.read("x.txt") == b"hello"
        assert (await top.heal()).clean

        assert sizes(bench, "x.txt") == [5, 5]


async def test_write_to_entry_created_by_heal_skips_arbiter() -> None:
    async with mirror(3, replicate="*:2") as bench:
        with bench.offline(1):
            await bench.write("x.txt", b"hello")
        await afr_of(bench).protocol.repairs.settle(ROOT_GFID, b"x.txt")
        assert sizes(bench, "x.txt") == [5, 0, 0]

        await bench.write("x.txt", b"hello again")

        assert (await afr_of(bench).heal()).clean
        assert sizes(bench, "x.txt") == [11, 11, 0]


async def test_added_copy_stays_pending_if_heal_loses_quorum() -> None:
    stores = await disks_with("*:1", "x.txt")
    async with open_mirror(stores, "*:2") as bench:
        gate = ReplyGate(bench.links[0], "setxattr")  # the heal records that replica counts are changing

        async def heal() -> None:
            assert len((await afr_of(bench).heal()).pending) == 1

        async with gate.holding(heal):
            bench.links[1].refuse = bench.links[2].refuse = lambda fop, args: (
                fail(errno.ENOTCONN) if fop == "lookup" else None
            )
            gate.open()
        bench.links[1].refuse = bench.links[2].refuse = lambda fop, args: None

        assert (await afr_of(bench).heal()).clean
        assert sizes(bench, "x.txt") == [5, 5, 0]
