"""Planted bugs in the durability of a change and of its pending counters."""

from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest import mock

from tests.proofs.mutants.clients import mirror_clients
from tests.proofs.mutants.detectors import Mutant, by_scenario, by_sweep_of_heal, mirror, require
from tests.proofs.mutants.lost_syncs import LOST_SYNCS
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Graph, Loc
from volgraph.testing.runtime.network import simulated
from volgraph.testing.sweeps.operations import WRITEV
from volgraph.translators.cluster.afr.blame import rules
from volgraph.translators.cluster.afr.blame.heal import context
from volgraph.translators.cluster.afr.blame.heal import data as healing_contents
from volgraph.translators.cluster.afr.blame.heal.context import HealContext
from volgraph.translators.cluster.afr.blame.txn.eager_lock import OpenTransactions
from volgraph.translators.cluster.afr.blame.txn.inode_write import DataWriter
from volgraph.translators.cluster.afr.blame.txn.transaction import Transaction
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.membership.monitor import MembershipMonitor
from volgraph.translators.cluster.afr.mirror.quorum import Quorum
from volgraph.translators.storage.memory import Memory, MemoryStore

# --- durability ------------------------------------------------------------------------------------------------------


@contextmanager
def never_fsyncs() -> Iterator[None]:
    end = Transaction.end

    def mutated(self: Transaction) -> Any:
        self.unstable = False
        return end(self)

    with mock.patch.object(Transaction, "end", mutated):
        yield


async def power_loss_after_flush() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"old")
        for brick in one.bricks:
            await brick.fsync(one.call, fd)
            await brick.fsyncdir(one.call, Fd(ROOT_GFID, is_dir=True))
        await one.write_and_flush(fd, b"new")
        one.connections[1].go_down()
        one.bricks[1].crash("synced")
        one.bricks[1].restart()
        require(
            one.alike or any(one.marks(fd.gfid)),
            "fsync-durable",
            "a replica lost a write and is not blamed",
        )


@contextmanager
def minority_blames_after_fsync() -> Iterator[None]:
    fsync = Transaction._fsync

    def mutated(self: Transaction) -> Any:
        phases: Any = fsync(self)
        outcomes = yield next(phases)
        with mock.patch.object(Quorum, "met", lambda self, present: bool(present)):
            try:
                phases.send(outcomes)
            except StopIteration as ended:
                return ended.value
        raise AssertionError("the fsync should finish in one phase")

    with mock.patch.object(Transaction, "_fsync", mutated):
        yield


async def writer_loses_first_replica() -> None:
    """Another client continues with only the first replica, which is a quorum."""
    async with mirror_clients(2, clients=2, quorum_type="auto") as (one, two):
        fd = await one.make(b"f", b"old")
        await one.write(fd, b"new")
        one.connections[0].go_down()
        await one.afr.rest()
        two.connections[1].go_down()
        await two.write_and_flush(await two.open(b"f"), b"newer")
        two.connections[1].come_up()
        require((await two.afr.heal()).clean, "sound-blame", "each copy blames the other, though one has everything")
        require(two.alike and two.on_disk(1, b"f") == b"newer", "heal-converges", "the heal did not converge")


def close_skips_post_op() -> AbstractContextManager[object]:
    async def close(self: OpenTransactions, gfid: Any) -> None:
        return None

    return mock.patch.object(OpenTransactions, "close", close)


async def write_and_close() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"old")
        await one.write_and_flush(fd, b"new")
        require(
            not one.marked,
            "differences-recorded",
            f"pending counters remain after close: {one.marks(fd.gfid)}",
        )


@contextmanager
def appends_at_shortest_replica() -> Iterator[None]:
    async def end_of_file(self: DataWriter, transaction: Any, fd: Any) -> int:
        ends: list[int] = [
            (await self._afr.children[child].fstat(transaction.call, fd)).iatt.size
            for child in transaction.participants.live
        ]
        return min(ends)

    with mock.patch.object(DataWriter, "_end_of_file", end_of_file):
        yield


async def append_with_stale_replica() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        await one.make(b"f", b"one ")
        fd = await one.open(b"f", 0o2002)
        one.connections[1].go_down()
        await one.write_and_flush(fd, b"two ")
        one.connections[1].come_up()
        await one.write_and_flush(fd, b"three")
        require(
            await one.read(fd) == b"one two three",
            "acked-writes-kept",
            f"appended bytes overwrote others: {await one.read(fd)!r}",
        )


# --- healing ---------------------------------------------------------------------------------------------------------


def heal_ignores_short_writes() -> AbstractContextManager[object]:
    return mock.patch.object(healing_contents, "wrote_all", return_value=True)


@contextmanager
def clears_blame_of_unhealed_replicas() -> Iterator[None]:
    clear_pending = HealContext.clear_pending

    async def mutated(self: HealContext, kind: Kind, good: Collection[int]) -> None:
        await clear_pending(self, kind, self.copies.keys())

    with mock.patch.object(HealContext, "clear_pending", mutated):
        yield


def one_accuser_is_enough() -> AbstractContextManager[object]:
    def direction(copies: Any, kind: Kind, majority: int | None) -> rules.Direction:
        return rules.direction(copies, kind, None)

    return mock.patch.object(context, "direction", direction)


async def majority_against_one_replica() -> None:
    async with mirror_clients(3) as (one,):
        fd = await one.make(b"f", b"true")
        blame = b"\0\0\0\1" + bytes(8)
        for child in (0, 1):
            await one.mark(child, fd.gfid, {"trusted.afr.b2": blame})
        await one.mark(2, fd.gfid, {"trusted.afr.b0": blame, "trusted.afr.b1": blame})
        await one.bricks[2].writev(one.call, fd, b"lies", 0)
        report = await one.afr.heal()
        require(report.clean, "heal-converges", f"the majority is not used as the source: {report}")
        require(one.on_disk(2, b"f") == b"true", "heal-from-good-source", "the minority was the source")


# --- replaced disks --------------------------------------------------------------------------------------------------


def skips_identity_check() -> AbstractContextManager[object]:
    return mock.patch.object(MembershipMonitor, "checking", False)


async def empty_replacement_brick() -> None:
    """The replacement is empty, like the mount point of an unmounted disk."""
    stores = [MemoryStore(), MemoryStore()]
    for replaced in (False, True):
        stores[1] = MemoryStore() if replaced else stores[1]
        bricks = [Memory(f"b{number}", store=store) for number, store in enumerate(stores)]
        top = blame_mirror("mirror", bricks, quorum_type="none", self_heal_daemon=False)
        async with Graph(top, simulated(0)) as graph:
            await graph.up(30)
            new = Call(xdata={"gfid-req": Gfid(bytes([1 + replaced]) * 16)})
            await top.mkdir(new, Loc(parent=ROOT_GFID, name=b"%d" % replaced), 0o755, 0)
    require(len(stores[1].inodes) == 1, "heal-from-good-source", "an empty disk was used as a current replica")


DURABILITY = (
    *LOST_SYNCS,
    Mutant(
        "F16",
        "an empty replacement brick is treated as current",
        skips_identity_check,
        by_scenario(empty_replacement_brick),
    ),
    Mutant(
        "F14",
        "a heal clears the blame of a replica that it could not heal",
        clears_blame_of_unhealed_replicas,
        by_sweep_of_heal(mirror, WRITEV, 2),
    ),
    Mutant(
        "F18",
        "blame from a minority disqualifies the majority as heal sources",
        one_accuser_is_enough,
        by_scenario(majority_against_one_replica),
    ),
    Mutant(
        "F30",
        "a short write during a heal counts as complete",
        heal_ignores_short_writes,
        by_sweep_of_heal(mirror, WRITEV, 2),
    ),
    Mutant(
        "F58",
        "the dirty flag is cleared before the data is synced",
        never_fsyncs,
        by_scenario(power_loss_after_flush),
    ),
    Mutant("F59", "close returns before the delayed post-op", close_skips_post_op, by_scenario(write_and_close)),
    Mutant(
        "L13",
        "a minority blames a replica that was unreachable for the fsync",
        minority_blames_after_fsync,
        by_scenario(writer_loses_first_replica),
    ),
    Mutant(
        "F61",
        "an append uses the file size of a stale replica",
        appends_at_shortest_replica,
        by_scenario(append_with_stale_replica),
    ),
)
