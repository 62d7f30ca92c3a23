"""Planted bugs in transactions: quorum, participants and the changelog."""

import errno
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest import mock

import anyio
import attrs

from tests.proofs.mutants.clients import mirror_clients
from tests.proofs.mutants.detectors import (
    Mutant,
    by_scenario,
    by_sweep,
    fails,
    majority,
    mirror,
    optimistic,
    require,
)
from tests.proofs.operations_attributes import SETATTR
from tests.support.simulation.operations import MKDIR
from volgraph.graph import ROOT_GFID
from volgraph.testing.sweeps.injection import OK, REPLY_LOST, REQUEST_LOST, Phase, failing
from volgraph.testing.sweeps.operations import APPEND, CREATE, WRITEV
from volgraph.translators.cluster.afr.blame import rules as verdict
from volgraph.translators.cluster.afr.blame.txn import change as change_module
from volgraph.translators.cluster.afr.blame.txn.change import Change
from volgraph.translators.cluster.afr.blame.txn.participants import Participants
from volgraph.translators.cluster.afr.blame.txn.transaction import Transaction
from volgraph.translators.cluster.afr.mirror.changelog import Keys, Kind, Update, packed
from volgraph.translators.cluster.afr.mirror.quorum import Quorum


def without_assertions() -> AbstractContextManager[object]:
    """Disable a transaction's own assertions, so that the search has to find the bug by its effect."""
    return mock.patch.object(Participants, "assert_invariants", return_value=None)


# --- quorum ----------------------------------------------------------------------------------------------------------


@contextmanager
def acks_without_post_op_quorum() -> Iterator[None]:
    real = Transaction._check_quorum

    def mutated(self: Transaction, children: Collection[int]) -> bool:
        return bool(self.participants.blamed) or real(self, children)

    with mock.patch.object(Transaction, "_check_quorum", mutated):
        yield


@contextmanager
def continues_without_pre_op_quorum() -> Iterator[None]:
    real = Transaction._may_proceed

    def mutated(self: Transaction) -> bool:
        return self.pre_op_done or real(self)

    with mock.patch.object(Transaction, "_may_proceed", mutated):
        yield


def skips_quorum_check() -> AbstractContextManager[object]:
    return mock.patch.object(Quorum, "met", lambda self, present: bool(present))


def any_half_is_a_quorum() -> AbstractContextManager[object]:
    def met(self: Quorum, present: Collection[int]) -> bool:
        return 2 * len(present) >= self.children if self.tie_break else len(present) >= self.count

    return mock.patch.object(Quorum, "met", met)


async def partitioned_clients() -> None:
    async with mirror_clients(2, clients=2, quorum_type="auto") as (one, two):
        fd, other = await one.make(b"f", b"old"), await two.open(b"f")
        one.connections[1].go_down()
        two.connections[0].go_down()
        await one.write_and_flush(fd, b"one")
        require(
            await fails(two.write_and_flush(other, b"two")),
            "split-brain-not-read",
            "both sides of a partition were acked",
        )


# --- participants ----------------------------------------------------------------------------------------------------


def ignores_pre_op_blame() -> AbstractContextManager[object]:
    """Ignore the blame that the pre-op returns, which guards against creating a split-brain."""
    return mock.patch.object(Transaction, "_read_blame", return_value=None)


async def write_reaches_only_stale_replica() -> None:
    """The writer does not know that the replica is stale, because it missed another client's write."""
    async with mirror_clients(2, clients=2, quorum_type="none") as (other, one):
        fd = await one.make(b"f", b"old")
        require(await one.read(fd) == b"old", "acked-writes-kept", "a read misses an acked write")
        other.connections[1].go_down()
        await other.write_and_flush(fd, b"one")
        other.connections[1].come_up()
        one.connections[0].refuses["writev"] = failing(errno.EIO)
        lost = await fails(one.write_and_flush(fd, b"two"))
        one.connections[0].refuses.clear()
        marks = one.marks(fd.gfid)
        require("trusted.afr.b0" not in marks[1], "sound-blame", f"the last good copy is blamed too: {marks}")
        require(
            await other.read(fd) == (b"one" if lost else b"two"), "acked-writes-kept", "a read misses an acked write"
        )


@contextmanager
def judges_each_write_alone() -> Iterator[None]:
    """Ignore earlier failures under the same lock, so that the final post-op blames both replicas."""
    real = Change._judge

    def mutated(self: Change[Any], outcomes: Any) -> Any:
        participants = self.transaction.participants
        blamed, participants.blamed = participants.blamed, frozenset()
        live, good = set(participants.live), participants.good
        yield from real(self, outcomes)
        participants.blamed |= blamed
        participants.live, participants.good = live, good

    with mock.patch.object(Change, "_judge", mutated), without_assertions():
        yield


async def writes_fail_on_different_replicas() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"0123456789")
        await one.write(fd, b"A", 0)
        failed: list[bytes] = []

        async def write(data: bytes, offset: int) -> None:
            if await fails(one.write(fd, data, offset)):
                failed.append(data)

        # The first write is delayed and then fails on b0, and the second on b1.
        for number, connection in enumerate(one.connections):
            connection.before["writev"] = 1.0
            order = iter((failing(errno.EIO), OK) if number == 0 else (OK, failing(errno.EIO)))
            connection.decide = lambda moment, order=order: next(order) if moment.fop == "writev" else OK
        async with anyio.create_task_group() as group:
            group.start_soon(write, b"B", 1)
            await anyio.sleep(0.1)
            group.start_soon(write, b"C", 2)
        for connection in one.connections:
            connection.decide = connection._decide
            connection.before.clear()
        await one.afr.flush(one.call, fd)
        require(
            bool(failed), "acked-writes-kept", f"both writes were acked, and no copy has both: {one.marks(fd.gfid)}"
        )


@contextmanager
def post_op_on_children_that_failed() -> Iterator[None]:
    note_success = Transaction.note_success

    def mutated(self: Transaction, blame: frozenset[int]) -> None:
        live = set(self.participants.live)
        note_success(self, blame)
        self.participants.live = live

    with mock.patch.object(Transaction, "note_success", mutated), without_assertions():
        yield


# --- the changelog ---------------------------------------------------------------------------------------------------


def ignores_unknown_outcome() -> AbstractContextManager[object]:
    return mock.patch.object(Transaction, "set_outcome_unknown", return_value=None)


@contextmanager
def clears_dirty_before_it_blames() -> Iterator[None]:
    real = Transaction._add_to_counters

    def in_two_steps(self: Transaction, marked: Any, blamed: Any, update: Update) -> Any:
        dirty, values = self.afr.replicas.keys.dirty, update.values
        if len(values) < 2 or dirty not in values:
            yield from real(self, marked, blamed, update)
            return
        yield from real(self, marked, frozenset(), Update({dirty: values[dirty]}))
        yield from real(self, marked, blamed, Update({key: value for key, value in values.items() if key != dirty}))

    with mock.patch.object(Transaction, "_add_to_counters", in_two_steps):
        yield


def unanimous_error_stays_dirty() -> AbstractContextManager[object]:
    def mutated(outcomes: Any, good: Collection[int], quorum: Quorum, *others: Any) -> verdict.Verdict:
        result = verdict.judge(outcomes, good, quorum, *others)
        return attrs.evolve(result, outcome_unknown=result.error is not None)

    return mock.patch.object(change_module, "judge", mutated)


async def create_existing_entry() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        await one.make(b"f")
        require(await fails(one.make(b"f")), "posix-semantics", "an exclusive create succeeded twice")
        await one.afr.rest()
        require(
            not one.marked, "differences-recorded", f"identical replicas have pending counters: {one.marks(ROOT_GFID)}"
        )


def offline_replica_makes_outcome_unknown() -> AbstractContextManager[object]:
    """Treat a unanimous error as an unknown outcome if any replica is offline."""

    def asymmetric(outcomes: Any, good: Collection[int], quorum: Quorum, *others: Any) -> verdict.Verdict:
        result = verdict.judge(outcomes, good, quorum, *others)
        return attrs.evolve(result, outcome_unknown=result.outcome_unknown or len(outcomes) < quorum.children)

    return mock.patch.object(change_module, "judge", asymmetric)


async def enospc_with_one_replica_offline() -> None:
    async with mirror_clients(3) as (one,):
        await one.make(b"x")
        one.connections[2].go_down()
        for connection in one.connections[:2]:
            connection.refuses["create"] = failing(errno.ENOSPC)
        require(await fails(one.make(b"f")), "quorum-in-every-phase", "a file was created on full disks")
        for connection in one.connections[:2]:
            connection.refuses.clear()
        await one.afr.rest()
        require(
            not one.marked,
            "differences-recorded",
            f"a unanimous error left pending counters: {one.marks(ROOT_GFID)}",
        )
        await one.unlink(b"x")
        one.connections[2].come_up()
        require((await one.afr.heal()).clean and one.alike, "heal-converges", "the copies are not healed")
        require(await fails(one.find(b"x")), "no-resurrection", "a file that was deleted is back")


@contextmanager
def ignores_pre_op_failures() -> Iterator[None]:
    """Ignore the replies to the pre-op."""

    def pre_op(self: Transaction) -> Any:
        self.pre_op_done = True
        for target in self.marked:
            yield self.update_phase(
                "pre-op", self.participants.live, target, Update(self.afr.replicas.keys.pre_op(self.kind))
            )
        return True

    with mock.patch.object(Transaction, "_pre_op", pre_op):
        yield


@contextmanager
def undoes_pre_op_twice() -> Iterator[None]:
    """Decrement the shared dirty counter with each blame, and again in the final post-op."""
    blame = Keys.blame

    def mutated(self: Keys, sinks: Collection[int], kinds: Any, *held: Any) -> Update:
        update = blame(self, sinks, kinds, *held)
        return Update({self.dirty: packed(Kind.DATA, -1)}) | update if Kind.DATA in kinds and update else update

    with mock.patch.object(Keys, "blame", mutated):
        yield


async def failed_write_after_blame_in_one_transaction() -> None:
    async with mirror_clients(3) as (one,):
        fd = await one.make(b"f")
        one.connections[2].go_down()
        await one.write(fd, b"old")
        one.connections[1].refuses["writev"] = failing(errno.EIO)
        await fails(one.write(fd, b"new"))
        is_dirty = "trusted.afr.dirty" in one.marks(fd.gfid)[0]
        require(is_dirty, "differences-recorded", "two unblamed copies differ without a dirty flag")


def skips_pre_op_unconditionally() -> AbstractContextManager[object]:
    return mock.patch.object(
        Transaction,
        "_may_skip_pre_op",
        lambda self: self.kind is not Kind.DATA and self.afr.optimistic_change_log,
    )


TRANSACTIONS = (
    Mutant(
        "F01",
        "a write is acked though post-op missed quorum",
        acks_without_post_op_quorum,
        by_sweep(majority, APPEND, 3, faults_max=3, fates=dict.fromkeys((Phase.OP, Phase.POST_OP), (OK, REQUEST_LOST))),
    ),
    Mutant(
        "F02",
        "the op is wound though pre-op missed quorum",
        continues_without_pre_op_quorum,
        by_sweep(majority, SETATTR, 3, faults_max=2, fates={Phase.PRE_OP: (OK, failing(errno.ENOSPC))}),
    ),
    Mutant(
        "F03",
        "a write that succeeds only on a stale replica blames the last good one",
        ignores_pre_op_blame,
        by_scenario(write_reaches_only_stale_replica),
    ),
    Mutant(
        "F04",
        "two writes under one lock are acked although each missed a different replica",
        judges_each_write_alone,
        by_scenario(writes_fail_on_different_replicas),
    ),
    Mutant(
        "F05",
        "either of two replicas is a quorum, so both sides of a partition accept writes",
        any_half_is_a_quorum,
        by_scenario(partitioned_clients),
    ),
    Mutant(
        "F07",
        "a failed create that reached one replica of three leaves no dirty flag",
        ignores_unknown_outcome,
        by_sweep(majority, CREATE, 3, faults_max=2, fates={Phase.OP: (OK, REQUEST_LOST)}),
    ),
    Mutant(
        "F08",
        "a create is acked without quorum, so three clients can give one entry three gfids",
        skips_quorum_check,
        by_sweep(majority, CREATE, 3, faults_max=2, fates={Phase.OP: (OK, REQUEST_LOST)}),
    ),
    Mutant(
        "F10",
        "a replica that failed the op still gets the post-op, and blames itself",
        post_op_on_children_that_failed,
        by_sweep(mirror, WRITEV, 2, faults_max=1),
    ),
    Mutant(
        "F11",
        "the dirty flag is cleared before the blame is written, leaving the stale replica unrecorded in between",
        clears_dirty_before_it_blames,
        by_sweep(mirror, SETATTR, 2, faults_max=2),
    ),
    Mutant(
        "F12",
        "the same error on all replicas leaves the dirty flag set",
        unanimous_error_stays_dirty,
        by_scenario(create_existing_entry),
    ),
    Mutant(
        "F13",
        "ENOSPC on both online replicas is treated as divergence because a third is offline",
        offline_replica_makes_outcome_unknown,
        by_scenario(enospc_with_one_replica_offline),
    ),
    Mutant(
        "F20",
        "a failed pre-op counts as successful",
        ignores_pre_op_failures,
        by_sweep(majority, WRITEV, 3, faults_max=2, fates={Phase.PRE_OP: (OK, failing(errno.EIO), REPLY_LOST)}),
    ),
    Mutant(
        "F21",
        "the pre-op that several writes share is undone more than once",
        undoes_pre_op_twice,
        by_scenario(failed_write_after_blame_in_one_transaction),
    ),
    Mutant(
        "F22",
        "the pre-op is skipped before the participants are known",
        skips_pre_op_unconditionally,
        by_sweep(
            optimistic,
            MKDIR,
            2,
            faults_max=2,
            fates=dict.fromkeys((Phase.LOCK, Phase.POST_OP), (OK, REQUEST_LOST, failing(errno.EIO))),
        ),
    ),
)
