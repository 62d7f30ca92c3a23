"""Fault sweeps of cluster/afr, and the planted bugs that the proofs must find.

The smoke tier sweeps single faults of `EACH_KIND` on two replicas. A `faults_max` of None means every schedule.
"""

import errno
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import pytest

from tests.proofs.mutants.__main__ import MUTANTS, Mutant, majority, mirror, run_mutant
from tests.proofs.mutants.detectors import with_arbiter
from tests.proofs.mutants.trees import TREES
from tests.proofs.operations_attributes import FSETATTR_WITH_SIZE
from tests.proofs.operations_many_files import MAKE_THREE, WRITE_THREE
from tests.support.cases import soak, soak_except
from tests.support.kit.inline import LATE_TOO
from tests.support.rules import blame_mirror
from tests.support.simulation.operations import RENAMES_ELSEWHERE, SYMLINK, WRITE_AND_LEAVE
from tests.support.simulation.sweeps import (
    CHANGES,
    DATA_AND_ENTRY,
    EACH_KIND,
    ONE_TRANSACTION,
    REPLACE,
    TWO_TRANSACTIONS,
    WITHOUT_UNLOCK_ERRORS,
    Verify,
    assert_no_violations,
    name_of,
    named,
    sweep_late_replies,
    sweeps,
)
from volgraph.graph import Translator
from volgraph.testing.sweeps.harness import Replicate
from volgraph.testing.sweeps.injection import LATE, OK, REPLY_LATE, REQUEST_LOST, Fate, Phase, failing
from volgraph.testing.sweeps.invariants import INVARIANTS, Majority, any_child
from volgraph.testing.sweeps.operations import CREATE, WRITEV, Operation
from volgraph.testing.sweeps.sweep import SweepReport, sweep, sweep_heal

MOVE_DIRECTORY = RENAMES_ELSEWHERE[2]
MORE_KINDS = (*EACH_KIND, WRITE_AND_LEAVE, SYMLINK, MOVE_DIRECTORY)
SIZE_CHANGES = named("append", "ftruncate", "open with O_TRUNC", "fsetattr of size and mode", "mknod with contents")
"""Changes whose result depends on the contents, which an arbiter does not hold."""
WITHOUT_QUORUMS = tuple(name for name in INVARIANTS if name != "quorum-in-every-phase")
"""An inner pair has a quorum of its own, and an arbiter receives no data."""


def pair_of_pairs(children: Sequence[Translator], quorum: str = "none", laggard_timeout: float = 0.0) -> Translator:
    options: dict[str, Any] = {"self_heal_daemon": False, "known_children": False}
    below = {**options, "quorum_type": quorum, "laggard_timeout": laggard_timeout}
    pairs = [blame_mirror("left", children[:2], **below), blame_mirror("right", children[2:], **below)]
    return blame_mirror("top", pairs, laggard_timeout=4 * laggard_timeout, **options)


pair_of_strict_pairs = partial(pair_of_pairs, quorum="auto")
"""One change of the outer mirror is several changes to an inner pair, so three faults can split a quorumless pair."""


pairs_with_straggler_timeout = partial(pair_of_pairs, laggard_timeout=1.0)


def nested(
    operation: Operation,
    faults_max: int,
    drawn: int = 0,
    replicate: Replicate = pair_of_pairs,
    fates: Mapping[Phase, Sequence[Fate]] = WITHOUT_UNLOCK_ERRORS,
) -> SweepReport:
    return sweep(
        replicate,
        operation,
        4,
        quorum=any_child,
        fates=fates,
        faults_max=faults_max,
        drawn=drawn,
        seed=1,
        invariants=WITHOUT_QUORUMS,
    )


# --- flat mirrors ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("operation", [change for change in CHANGES if change not in EACH_KIND], ids=name_of)
def test_two_replicas_tolerate_every_single_fault(operation):
    assert_no_violations(sweep(mirror, operation, 2, faults_max=1))


@sweeps(
    "faults_max",
    ci={2: [REPLACE]},
    nightly={2: named("setattr", "create", "unlink", "mkdir", "append", "writev and fsync", "rmdir"), 3: [WRITEV]},
    soak={None: ONE_TRANSACTION, 3: TWO_TRANSACTIONS},
)
def test_two_replicas_keep_invariants_under_multiple_faults(
    operation: Operation, faults_max: int | None, verify: Verify
) -> None:
    report = sweep(mirror, operation, 2, faults_max=faults_max)

    verify(report)
    if (operation, faults_max) == (WRITEV, 3):
        assert report.schedules > 2000


@sweeps(
    "faults_max",
    ci={1: named("setattr", "unlink", "mkdir"), 2: [WRITEV]},
    nightly={2: [CREATE, REPLACE]},
    soak={3: CHANGES},
)
def test_pair_with_auto_quorum_keeps_invariants_under_faults(
    operation: Operation, faults_max: int, verify: Verify
) -> None:
    verify(sweep(majority, operation, 2, quorum=Majority(2), faults_max=faults_max))


@sweeps("faults_max", ci={1: DATA_AND_ENTRY}, nightly={1: EACH_KIND}, soak={4: ONE_TRANSACTION, 3: TWO_TRANSACTIONS})
def test_three_replicas_keep_invariants_under_faults(operation: Operation, faults_max: int, verify: Verify) -> None:
    verify(sweep(majority, operation, 3, quorum=Majority(3), faults_max=faults_max))


@sweeps("drawn", ci={25: [CREATE]}, nightly={25: [*MORE_KINDS, *SIZE_CHANGES]}, soak={1000: CHANGES})
def test_three_replicas_keep_invariants_under_random_faults(operation: Operation, drawn: int, verify: Verify) -> None:
    verify(sweep(majority, operation, 3, drawn=drawn, seed=1))


@sweeps("faults_max", ci={1: DATA_AND_ENTRY}, nightly={1: [*MORE_KINDS, *SIZE_CHANGES]}, soak={1: CHANGES})
def test_two_replicas_with_arbiter_tolerate_single_faults(
    operation: Operation, faults_max: int, verify: Verify
) -> None:
    verify(sweep(with_arbiter, operation, 3, faults_max=faults_max, invariants=WITHOUT_QUORUMS))


@sweeps("faults_max", ci={1: DATA_AND_ENTRY}, nightly={1: MORE_KINDS}, soak={1: CHANGES})
def test_one_replica_with_arbiter_tolerates_single_faults(
    operation: Operation, faults_max: int, verify: Verify
) -> None:
    verify(sweep(with_arbiter, operation, 2, quorum=Majority(2), faults_max=faults_max, invariants=WITHOUT_QUORUMS))


# --- late replies ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("quorum", ["none", soak("auto")])
@sweeps(
    "faults_max",
    ci={1: DATA_AND_ENTRY},
    nightly={1: [*MORE_KINDS, *named("writev and fsync", "mknod, then unlink")], 2: [WRITEV]},
    soak={2: CHANGES},
)
def test_two_replicas_keep_invariants_with_late_replies(
    operation: Operation, faults_max: int, quorum: str, verify: Verify
) -> None:
    report = sweep_late_replies(operation, 2, quorum, faults_max=faults_max)

    verify(report)
    if (operation, faults_max, quorum) == (WRITEV, 2, "none"):
        assert report.schedules > 1000


def test_only_replica_with_new_attributes_is_not_dropped_as_straggler() -> None:
    """The other replica has the data but missed the attributes, so clients would read stale ones from it."""
    operation = FSETATTR_WITH_SIZE
    fates = {Phase.OP: (OK, REQUEST_LOST), Phase.POST_OP: (OK, REPLY_LATE), Phase.UNLOCK: (OK, REPLY_LATE)}
    assert_no_violations(sweep_late_replies(operation, 2, fates=fates, faults_max=2))


@sweeps("drawn", ci={60: [WRITEV]}, nightly={60: EACH_KIND}, soak={0: CHANGES})
def test_three_replicas_keep_invariants_with_late_replies(operation: Operation, drawn: int, verify: Verify) -> None:
    """With `drawn` 0, every schedule of two faults is tried."""
    verify(sweep_late_replies(operation, 3, "auto", faults_max=2, drawn=drawn, seed=1))


def test_heal_triggered_by_read_needs_no_quorum_of_sinks() -> None:
    """One replica misses the file. While another owes its unlock reply, the client's read recreates the file there."""
    (operation,) = named("mknod with contents")
    fates = {Phase.OP: (OK, failing(errno.EIO)), Phase.UNLOCK: (OK, LATE)}
    assert_no_violations(sweep_late_replies(operation, 3, "auto", fates=fates, faults_max=2))


# --- nested mirrors: with `drawn` 0, every schedule is tried ---------------------------------------------------------


@sweeps("drawn", ci={40: DATA_AND_ENTRY}, nightly={40: MORE_KINDS}, soak={0: CHANGES})
def test_nested_pairs_tolerate_two_faults(operation: Operation, drawn: int, verify: Verify) -> None:
    verify(nested(operation, faults_max=2, drawn=drawn))


@sweeps("drawn", ci={15: [WRITEV]}, nightly={15: EACH_KIND}, soak={3000: CHANGES, 0: [WRITEV, CREATE]})
def test_nested_pairs_with_quorum_tolerate_three_faults(operation: Operation, drawn: int, verify: Verify) -> None:
    verify(nested(operation, faults_max=3, drawn=drawn, replicate=pair_of_strict_pairs))


@sweeps("drawn", ci={30: [WRITEV]}, nightly={30: EACH_KIND}, soak={0: CHANGES})
def test_nested_pairs_tolerate_late_reply(operation: Operation, drawn: int, verify: Verify) -> None:
    verify(nested(operation, 1, drawn=drawn, replicate=pairs_with_straggler_timeout, fates=LATE_TOO))


# --- faults during a heal --------------------------------------------------------------------------------------------

MANY_FILES = (WRITE_THREE, MAKE_THREE)


@sweeps(
    "faults_max",
    ci={1: [REPLACE]},
    nightly={1: [*named("setattr", "create", "unlink", "mkdir"), SYMLINK]},
    soak={1: [MAKE_THREE], 2: CHANGES},
)
def test_heal_of_two_replicas_tolerates_faults(operation: Operation, faults_max: int, verify: Verify) -> None:
    """The controls of the planted bugs sweep single faults for `WRITEV` and `WRITE_THREE`."""
    verify(sweep_heal(mirror, operation, 2, faults_max=faults_max))


@sweeps("drawn", ci={15: EACH_KIND, 60: [MAKE_THREE]}, soak={0: [*CHANGES, *MANY_FILES]})
def test_heal_of_three_replicas_tolerates_single_faults(operation: Operation, drawn: int, verify: Verify) -> None:
    """With `drawn` 0, every single fault is tried."""
    verify(sweep_heal(majority, operation, 3, drawn=drawn, seed=1))


@pytest.mark.parametrize(
    "operation", soak_except([*MORE_KINDS, *MANY_FILES], ci=[WRITEV, WRITE_THREE], nightly=EACH_KIND), ids=name_of
)
def test_heal_with_arbiter_tolerates_single_faults(operation: Operation, verify: Verify) -> None:
    verify(sweep_heal(with_arbiter, operation, 3))


@pytest.mark.soak
@pytest.mark.parametrize("operation", MANY_FILES, ids=name_of)
def test_batch_heal_tolerates_two_random_faults(operation: Operation, verify: Verify) -> None:
    verify(sweep_heal(mirror, operation, 2, faults_max=2, drawn=3000))
    verify(sweep_heal(majority, operation, 3, faults_max=2, drawn=3000))


# --- planted bugs ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.id)
def test_planted_replication_bug_is_detected(mutant: Mutant) -> None:
    found = run_mutant(mutant)
    print(found)

    assert found.killed, str(found)


@pytest.mark.parametrize("mutant", [each for each in MUTANTS if each not in TREES], ids=lambda mutant: mutant.id)
def test_planted_bug_check_passes_on_unmodified_code(mutant: Mutant) -> None:
    """The controls of `TREES` are unit tests, which run the same scenarios."""
    assert mutant.detect() == ""
