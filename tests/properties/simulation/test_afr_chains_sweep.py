"""cluster/afr under every schedule of faults, over children that take several fops in one message. A fault may come at
each fop in it: the child refuses it, or the connection breaks before it or behind it.

After a refusal the change takes its locks a second time. So no child refuses an unlock: the lock would stay."""

from collections.abc import Sequence

import pytest

from tests.proofs.chaining import chaining
from tests.proofs.mutants import hunts
from tests.proofs.operations_attributes import SETATTR
from tests.support.simulation.sweeps import (
    AN_UNLOCK_IS_NEVER_REFUSED,
    CHANGES,
    Bears,
    a_part_of,
    bears,
    name_of,
    nothing_broken,
    of,
)
from tests.turns import by_turns
from volgraph.graph import Translator
from volgraph.testing.sweeping.invariants import Majority
from volgraph.testing.sweeping.operations import WRITEV, Operation
from volgraph.testing.sweeping.operations_names import CREATE, RENAMES_ELSEWHERE, UNLINK
from volgraph.testing.sweeping.sweep import sweep

__all__ = ["bears"]  # a fixture
FATES = AN_UNLOCK_IS_NEVER_REFUSED


def mirror(children: Sequence[Translator]) -> Translator:
    return hunts.mirror(chaining(children))


def majority(children: Sequence[Translator]) -> Translator:
    return hunts.majority(chaining(children))


@a_part_of(CHANGES, 2)
def test_two_copies_bear_every_fault(operation: Operation, part: tuple[int, int]) -> None:
    nothing_broken(sweep(mirror, operation, 2, faults_max=1, fates=FATES, part=part))


@pytest.mark.parametrize(
    ("operation", "part"), by_turns([WRITEV, SETATTR, CREATE, RENAMES_ELSEWHERE[2]], [(0, 2), (1, 2)]), ids=name_of
)
def test_two_copies_bear_two_faults(operation: Operation, part: tuple[int, int]) -> None:
    nothing_broken(sweep(mirror, operation, 2, faults_max=2, fates=FATES, part=part))


@of([CREATE])
def test_two_copies_of_which_the_first_is_needed_bear_every_two_faults(operation: Operation) -> None:
    nothing_broken(sweep(majority, operation, 2, quorum=Majority(2), faults_max=2, fates=FATES))


@of([WRITEV, UNLINK])
def test_three_copies_bear_faults_drawn_at_random(operation: Operation) -> None:
    nothing_broken(sweep(majority, operation, 3, drawn=80, seed=1, fates=FATES))


@pytest.mark.soak
@of(CHANGES)
def test_two_copies_bear_every_three_faults(operation: Operation, bears: Bears) -> None:
    bears(sweep(mirror, operation, 2, faults_max=2 if operation.twice else 3, fates=FATES))


@pytest.mark.soak
@of(CHANGES)
def test_three_copies_bear_every_two_faults(operation: Operation, bears: Bears) -> None:
    bears(sweep(majority, operation, 3, quorum=Majority(3), faults_max=1 if operation.twice else 2, fates=FATES))
