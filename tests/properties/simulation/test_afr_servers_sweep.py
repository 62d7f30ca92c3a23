"""Fault sweeps of cluster/afr over children that pass for volgraph servers, on which a client has its own dirty flag.

Unlocks are never refused, since the lock would leak.
"""

from collections.abc import Sequence
from functools import partial

from tests.proofs.mutants import detectors
from tests.support.simulation.sweeps import (
    CHANGES,
    EACH_KIND,
    ONE_TRANSACTION,
    TWO_TRANSACTIONS,
    WITHOUT_UNLOCK_ERRORS,
    Verify,
    named,
    sweeps,
)
from volgraph.graph import Translator
from volgraph.graph.features import features_of
from volgraph.testing.sweeps.invariants import Majority
from volgraph.testing.sweeps.operations import CREATE, WRITEV, Operation
from volgraph.testing.sweeps.sweep import sweep

FATES = WITHOUT_UNLOCK_ERRORS


def as_servers(children: Sequence[Translator]) -> Sequence[Translator]:
    for child in children:
        offered = features_of(child)._replace(native_server=True)
        child.features = partial(lambda offered, inherited: offered, offered)
        child._feature_source = None
    return children


def served_mirror(children: Sequence[Translator]) -> Translator:
    return detectors.mirror(as_servers(children))


def served_majority(children: Sequence[Translator]) -> Translator:
    return detectors.majority(as_servers(children))


VARIANTS = named(
    "writev and leave",
    "append",
    "writev and fsync",
    "open with O_TRUNC",
    "setxattr",
    "mknod with contents",
    "link",
    "rmdir",
    "rename of a directory to another directory",
    "mknod, then unlink",
    "link over a file",
    "create and leave",
)


@sweeps(
    "faults_max",
    ci={1: EACH_KIND},
    nightly={1: VARIANTS, 2: [WRITEV, CREATE]},
    soak={3: ONE_TRANSACTION, 2: TWO_TRANSACTIONS},
)
def test_changes_over_servers_tolerate_faults_on_two_replicas(
    operation: Operation, faults_max: int, verify: Verify
) -> None:
    verify(sweep(served_mirror, operation, 2, faults_max=faults_max, fates=FATES))


@sweeps("faults_max", ci={1: [WRITEV]}, nightly={1: EACH_KIND}, soak={2: CHANGES})
def test_changes_over_servers_tolerate_faults_on_pair_with_auto_quorum(
    operation: Operation, faults_max: int, verify: Verify
) -> None:
    verify(sweep(served_majority, operation, 2, quorum=Majority(2), faults_max=faults_max, fates=FATES))


@sweeps("drawn", ci={40: [CREATE]}, nightly={40: EACH_KIND}, soak={1000: CHANGES})
def test_changes_over_servers_tolerate_random_faults_on_three_replicas(
    operation: Operation, drawn: int, verify: Verify
) -> None:
    verify(sweep(served_majority, operation, 3, drawn=drawn, seed=1, fates=FATES))


@sweeps("faults_max", ci={1: [WRITEV]}, nightly={1: EACH_KIND}, soak={2: ONE_TRANSACTION, 1: TWO_TRANSACTIONS})
def test_changes_over_servers_tolerate_faults_on_three_replicas(
    operation: Operation, faults_max: int, verify: Verify
) -> None:
    verify(sweep(served_majority, operation, 3, quorum=Majority(3), faults_max=faults_max, fates=FATES))
