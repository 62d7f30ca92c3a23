"""A client with exclusive use of the disks journals its intents in a hidden file of the namespace."""

from random import Random
from stat import S_IFREG

import anyio
import pytest

from tests.support.cluster.unify_bench import Disks, FaultPlan, error_of, placement_violations, unified
from volgraph.graph import ROOT_GFID, Call, Gfid, Loc
from volgraph.graph.admin import Checkable, find
from volgraph.translators.cluster.unify.ondisk import JOURNAL, RECORD_BYTES
from volgraph.translators.storage.memory import Memory
from volgraph.translators.storage.memory.inode import PAGE

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

ONE, OTHER = Gfid(b"1" * 16), Gfid(b"2" * 16)
HEAD_BYTES = 18
"""The size of the header that precedes the intent in a record."""
ON_DISK = f"/{JOURNAL.name.decode()}"


async def left_by_a_killed_client(disks: Disks) -> None:
    """The client dies while it removes a file."""
    plan = FaultPlan(shared=False)
    async with unified(disks=disks, plan=plan) as bench:
        await bench.write("a", b"A")
        await bench.write("b", b"B")
        plan.at, plan.fate = len(plan.seen) + 4, "die"
        assert await error_of(bench.unlink("a"))
    assert ON_DISK in disks.namespace.image()


async def test_journal_file_is_hidden_and_removed_at_shutdown() -> None:
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        await bench.write("a", b"A")
        assert ON_DISK in disks.namespace.image()
        assert await bench.tree() == {"a": b"A"}
        assert list(await bench.entries()) == ["a"]
        with pytest.raises(FileNotFoundError):
            await bench.find(ON_DISK[1:])
        assert await find(bench.top, Checkable).check() == []
    assert ON_DISK not in disks.namespace.image()


@pytest.mark.parametrize("shared", [False, True])
async def test_next_client_replays_journal_of_killed_client(shared: bool) -> None:
    disks = Disks.blank(2)
    await left_by_a_killed_client(disks)
    async with unified(disks=disks, plan=FaultPlan(shared=shared)) as bench:
        assert await bench.tree() == {"b": b"B"}
        assert ON_DISK not in disks.namespace.image()
        assert placement_violations(disks) == []


async def test_partially_written_journal_record_is_discarded() -> None:
    async with unified() as bench:
        child, journal = bench.namespace, bench.top.members.journal
        child.writev = lambda call, fd, data, *rest: child.child.writev(call, fd, data[: HEAD_BYTES + 2], *rest)
        assert not await journal.add(ONE, b"an intent")
        assert journal.in_progress == {}
        assert not any(bench.disks.namespace.image()[ON_DISK].content[:HEAD_BYTES])


async def test_journal_record_torn_by_power_loss_is_ignored() -> None:
    disks = Disks.blank(2)
    await left_by_a_killed_client(disks)
    journal = disks.namespace.root.names[JOURNAL.name]
    whole = journal.contents.read(0, journal.contents.size)
    journal.contents.write(HEAD_BYTES, bytes(len(whole) - HEAD_BYTES))  # zero the intent
    async with unified(disks=disks) as bench:
        await bench.unlink("a")  # a lost file by now
        assert await bench.tree() == {"b": b"B"}


async def test_unlink_succeeds_when_namespace_is_full() -> None:
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        await bench.write("a", b"A")
    async with unified(disks=disks) as bench:
        brick = bench.namespace.child
        assert isinstance(brick, Memory)
        brick.store.pages = brick.size_limit // PAGE
        await bench.unlink("a")
        assert await bench.tree() == {}
        assert placement_violations(disks) == []


@pytest.mark.both_loops
async def test_erasing_journal_record_does_not_clobber_concurrent_one() -> None:
    """Calls on a mirror may overtake each other."""
    for seed in range(20):
        async with unified() as bench:
            journal = bench.top.members.journal
            await journal.add(ONE, b"one")
            bench.namespace.jitter = Random(seed)
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(journal.remove, ONE)
                tasks.start_soon(journal.add, OTHER, b"other")
            contents = bench.disks.namespace.root.names[JOURNAL.name].contents
            assert OTHER in contents.read(0, contents.size)


async def test_denied_creates_do_not_grow_the_journal() -> None:
    """Otherwise an unprivileged user could exhaust memory and the namespace's disk."""
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        await bench.write("a", b"A")
        for number in range(1, 4):
            other_user = Call(uid=1000, gid=1000, xdata={"gfid-req": Gfid(bytes([number]) * 16)})
            with pytest.raises(PermissionError):
                await bench.top.mknod(other_user, Loc(parent=ROOT_GFID, name=b"new"), S_IFREG | 0o644, 0, 0)
        assert disks.namespace.root.names[JOURNAL.name].contents.size <= RECORD_BYTES
    assert ON_DISK not in disks.namespace.image()
