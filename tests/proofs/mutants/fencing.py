"""Planted bugs in the fencing of stragglers."""

from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any
from unittest import mock

import anyio

from tests.proofs.mutants.clients import mirror_clients
from tests.proofs.mutants.detectors import Mutant, by_scenario, by_sweep, fails, require, with_fencing
from tests.support.kit.inline import LATE_TOO
from tests.support.simulation import silence
from tests.support.simulation.operations import WRITE_AND_LEAVE
from volgraph.graph import Answers, Call, Flock, LockCommand, LockType
from volgraph.testing.sweeps.operations import WRITEV
from volgraph.translators.cluster.afr.blame.txn.transaction import Transaction
from volgraph.translators.cluster.afr.mirror.fencing import Fencing
from volgraph.translators.cluster.afr.mirror.lock_types import Lock
from volgraph.translators.cluster.afr.mirror.locks.posix import ApplicationLocks
from volgraph.translators.cluster.afr.strict.holds import Hold
from volgraph.translators.cluster.afr.strict.reads import Reader
from volgraph.translators.cluster.afr.strict.silence import SilenceFencing

LATE_SECONDS = 30.0


@contextmanager
def lifts_fence_immediately() -> Iterator[None]:
    real = Fencing._fence_stragglers

    def mutated(self: Fencing, answers: Answers[Any]) -> None:
        real(self, answers)
        self.fences.clear()
        self._update(True)

    with mock.patch.object(Fencing, "_fence_stragglers", mutated):
        yield


@contextmanager
def fenced_replica_is_not_blamed() -> Iterator[None]:
    note_success = Transaction.note_success

    def mutated(self: Transaction, blame: frozenset[int]) -> None:
        note_success(self, blame - self.afr.fencing.fenced)

    with mock.patch.object(Transaction, "note_success", mutated):
        yield


def unlocks_straggler_immediately() -> AbstractContextManager[object]:
    def unlock(
        self: Fencing, answers: Answers[Any], children: Collection[int], lock: Lock, call: Call, domain: str
    ) -> None:
        lock.unlock(answers, [self._replicas.children[child] for child in children], call, domain)

    return mock.patch.object(Fencing, "unlock", unlock)


async def heal_races_late_write() -> None:
    """A second client, whose connections are fast, heals the replica that the first has fenced."""
    async with mirror_clients(2, clients=2, quorum_type="none", laggard_timeout=1.0) as (one, two):
        fd = await one.make(b"f", b"-----")
        one.connections[1].before["writev"] = LATE_SECONDS
        await one.write_and_flush(fd, b"late!")
        await one.write_and_flush(fd, b"newer")
        require(two.on_disk(0, b"f") == b"newer", "acked-writes-kept", "an acked write is missing")
        await two.afr.heal()
        await anyio.sleep(LATE_SECONDS)
        require(
            two.on_disk(1, b"f") != b"late!" or two.marked,
            "differences-recorded",
            "a late write overwrote healed data",
        )
        require(
            (await two.afr.heal()).clean and two.on_disk(1, b"f") == b"newer",
            "heal-converges",
            "the heal did not converge",
        )
        require(two.locks == 0, "sound-locks", f"{two.locks} locks are left")


@contextmanager
def unresponsive_replica_counts_as_holder() -> Iterator[None]:
    require_held = ApplicationLocks.require_held

    def mutated(self: ApplicationLocks, target: object) -> None:
        with suppress(OSError):
            require_held(self, target)

    with mock.patch.object(ApplicationLocks, "require_held", mutated):
        yield


async def unresponsive_replica_restarts() -> None:
    """A brick loses a lock and grants it to another client, while the first holder's connection is still open."""
    async with mirror_clients(3, clients=2, laggard_timeout=1.0) as (one, two):
        mine, theirs = await one.make(b"f", b"text"), await two.open(b"f")
        flock = Flock(LockType.WRITE)
        one.connections[2].go_down()
        await one.afr.lk(one.call, mine, LockCommand.SET, flock)
        one.connections[1].lose_locks()
        two.connections[0].go_down()
        await two.afr.lk(two.call, theirs, LockCommand.SET, flock)
        one.connections[2].come_up()
        await anyio.sleep(0.1)
        for fop in ("writev", "finodelk", "fxattrop", "lk"):
            one.connections[1].before[fop] = 10 * LATE_SECONDS
        require(await fails(one.write(mine, b"mine")), "sound-locks", "a client wrote after losing its lock")
        await two.write(theirs, b"text")


def fence_awaits_only_probe():
    fence = SilenceFencing._fence
    return mock.patch.object(SilenceFencing, "_fence", lambda self, replica, sent: fence(self, replica, sent[-1:]))


def by_assertion(invariant, scenario):
    async def checked() -> None:
        try:
            await scenario()
        except AssertionError as error:
            require(False, invariant, str(error))

    return by_scenario(checked)


FENCING = (
    Mutant(
        "S25",
        "the grace of a replica ignores its distance",
        lambda: mock.patch.object(SilenceFencing, "reply_time", return_value=0.0),
        by_assertion("heal-converges", silence.distant_replica_causes_no_term),
    ),
    Mutant(
        "S26",
        "a fence ends, and releases its locks, before all requests have their replies",
        fence_awaits_only_probe,
        by_assertion("acked-writes-kept", silence.late_write_runs_under_its_lock),
    ),
    Mutant(
        "S27",
        "a lock that another client's fence keeps is not bypassed",
        lambda: mock.patch.object(Hold, "_suffices_without", return_value=False),
        by_assertion("bounded-time", silence.kept_lock_is_bypassed),
    ),
    Mutant(
        "S70",
        "a waiter ignores that its lock queue moves",
        lambda: mock.patch.object(SilenceFencing, "queue_moved"),
        by_assertion("heal-converges", silence.moving_queue_is_not_bypassed),
    ),
    Mutant(
        "S71",
        "a replica is bypassed before it has worked off its backlog",
        lambda: mock.patch.object(SilenceFencing, "catch_up"),
        by_assertion("heal-converges", silence.overloaded_server_is_not_bypassed),
    ),
    Mutant(
        "S72",
        "a directory with one clean copy is read without a check of its name",
        lambda: mock.patch.object(Reader, "_has_last_name", return_value=True),
        by_assertion("no-resurrection", silence.removed_directory_is_not_read_beside_kept_lock),
    ),
    Mutant(
        "L15",
        "an unresponsive replica counts as holding a lock",
        unresponsive_replica_counts_as_holder,
        by_scenario(unresponsive_replica_restarts),
    ),
    Mutant(
        "L1",
        "a straggler's fence is lifted immediately",
        lifts_fence_immediately,
        by_sweep(with_fencing, WRITEV, 2, fates=LATE_TOO, faults_max=1),
    ),
    Mutant(
        "L2",
        "a straggler is fenced but not blamed",
        fenced_replica_is_not_blamed,
        by_sweep(with_fencing, WRITE_AND_LEAVE, 2, fates=LATE_TOO, faults_max=1),
    ),
    Mutant(
        "L3",
        "a straggler's locks are released before it replies",
        unlocks_straggler_immediately,
        by_scenario(heal_races_late_write),
    ),
)
