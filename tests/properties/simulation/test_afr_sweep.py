"""cluster/afr under every schedule of faults, and the historic bugs that must be found when they are planted."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import pytest

from tests.proofs.mutants.__main__ import MUTANTS, Mutant, hunt, majority, mirror
from tests.proofs.mutants.hunts import half
from tests.proofs.operations_attributes import FSETATTR_WITH_SIZE, SETATTR
from tests.proofs.operations_many_files import MAKE_THREE, WRITE_THREE
from tests.support.simulation.sweeps import (
    AN_UNLOCK_IS_NEVER_REFUSED,
    CHANGES,
    Bears,
    a_part_of,
    late,
    name_of,
    nothing_broken,
    of,
)
from tests.turns import by_turns, one_in
from volgraph.graph import Translator
from volgraph.testing.sweeping.bench import Replicate
from volgraph.testing.sweeping.fated import OK, REPLY_LATE, REQUEST_LOST, Fate, Phase
from volgraph.testing.sweeping.invariants import INVARIANTS, Majority, any_child
from volgraph.testing.sweeping.operations import WRITE_AND_LEAVE, WRITEV, Operation
from volgraph.testing.sweeping.operations_names import (
    CREATE,
    MKDIR,
    RENAMES_ELSEWHERE,
    RENAMES_WITHIN,
    SYMLINK,
    UNLINK,
)
from volgraph.testing.sweeping.sweep import LATE_TOO, SweepReport, sweep, sweep_heal
from volgraph.translators.cluster.afr import Afr

TWICE = tuple(change for change in CHANGES if change.twice)
OF_EACH_KIND = (
    WRITEV,
    WRITE_AND_LEAVE,
    SETATTR,
    CREATE,
    MKDIR,
    SYMLINK,
    UNLINK,
    RENAMES_WITHIN[1],
    RENAMES_ELSEWHERE[2],
)
VARIANTS = tuple(change for change in CHANGES if change not in (WRITEV, CREATE, UNLINK, RENAMES_WITHIN[1], *TWICE))
TELLING_OF_LEAVES = tuple(name for name in INVARIANTS if name != "I04")
"""All but I04: a pair of copies has a quorum of its own."""
WITH_STAND_INS = TELLING_OF_LEAVES
"""Bytes are sent only to the copies that are to hold them."""


def parts_of(operations: Sequence[Operation], parts: int) -> pytest.MarkDecorator:
    """Every part of a long sweep is a test of its own: so they are spread over processes."""
    each = [(operation, (part, parts)) for operation in operations for part in range(parts)]
    ids = [f"{operation.name}, {part + 1} of {parts}" for operation, (part, _) in each]
    return pytest.mark.parametrize(("operation", "part"), each, ids=ids)


def pair_of_pairs(children: Sequence[Translator], quorum: str = "none", laggard_timeout: float = 0.0) -> Translator:
    options: dict[str, Any] = {"self_heal_daemon": False, "known_children": False}
    below = {**options, "quorum_type": quorum, "laggard_timeout": laggard_timeout}
    pairs = [Afr("left", children[:2], **below), Afr("right", children[2:], **below)]
    return Afr("top", pairs, laggard_timeout=4 * laggard_timeout, **options)


pair_of_strict_pairs = partial(pair_of_pairs, quorum="auto")
"""What an afr does above is several changes to a pair below: three faults in these are enough to split a pair of which
any copy is enough."""


pair_of_impatient_pairs = partial(pair_of_pairs, laggard_timeout=1.0)


def nested(
    operation: Operation,
    faults_max: int,
    drawn: int = 0,
    replicate: Replicate = pair_of_pairs,
    fates: Mapping[Phase, Sequence[Fate]] = AN_UNLOCK_IS_NEVER_REFUSED,
    part: tuple[int, int] = (0, 1),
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
        part=part,
        invariants=TELLING_OF_LEAVES,
    )


# --- what every run of the tests sees --------------------------------------------------------------------------------


@of([WRITEV, CREATE, UNLINK, RENAMES_WITHIN[1]])
def test_two_copies_bear_every_two_faults(operation: Operation) -> None:
    nothing_broken(sweep(mirror, operation, 2, faults_max=2))


@of(VARIANTS)
def test_two_copies_bear_two_faults_in_every_variant_of_a_change(operation: Operation) -> None:
    """They take turns: the first fault of one variant comes at question 1, 9, 17 and so on, that of the next variant at
    2, 10, 18. `make soak` tries all faults of each."""
    nothing_broken(sweep(mirror, operation, 2, faults_max=2, part=(VARIANTS.index(operation) % 8, 8)))


@of([WRITEV])
def test_two_copies_bear_every_three_faults(operation: Operation) -> None:
    report = sweep(mirror, operation, 2, faults_max=3)

    nothing_broken(report)
    assert report.schedules > 2000


@of([WRITEV, CREATE, RENAMES_WITHIN[1]])
def test_two_copies_of_which_the_first_is_needed_bear_every_two_faults(operation: Operation) -> None:
    nothing_broken(sweep(majority, operation, 2, quorum=Majority(2), faults_max=2))


@of(CHANGES)
def test_three_copies_bear_faults_drawn_at_random(operation: Operation) -> None:
    nothing_broken(sweep(majority, operation, 3, drawn=25, seed=1))


@a_part_of(CHANGES, 4)
def test_two_copies_and_a_stand_in_bear_every_fault(operation: Operation, part: tuple[int, int]) -> None:
    nothing_broken(sweep(half, operation, 3, faults_max=1, invariants=WITH_STAND_INS, part=part))


@of(OF_EACH_KIND)
def test_one_copy_and_a_stand_in_bear_every_fault(operation: Operation) -> None:
    nothing_broken(sweep(half, operation, 2, quorum=Majority(2), faults_max=1, invariants=WITH_STAND_INS))


@of(OF_EACH_KIND)
def test_a_pair_of_pairs_bears_two_faults_drawn_at_random(operation: Operation) -> None:
    nothing_broken(nested(operation, faults_max=2, drawn=40))


@a_part_of(CHANGES, 2)
def test_two_copies_bear_a_late_answer(operation: Operation, part: tuple[int, int]) -> None:
    nothing_broken(late(operation, 2, faults_max=1, part=part))


@of([WRITEV])
def test_two_copies_bear_a_late_answer_and_another_fault(operation: Operation) -> None:
    report = late(operation, 2, faults_max=2)

    nothing_broken(report)
    assert report.schedules > 1000


def test_the_only_copy_that_has_new_attributes_is_no_laggard_when_the_contents_are_settled() -> None:
    """The other copy missed the attributes, and is good for the contents alone: clients would read old attributes from
    it."""
    operation = FSETATTR_WITH_SIZE
    fates = {Phase.OP: (OK, REQUEST_LOST), Phase.POST_OP: (OK, REPLY_LATE), Phase.UNLOCK: (OK, REPLY_LATE)}
    nothing_broken(late(operation, 2, fates=fates, faults_max=2))


@of([WRITEV, RENAMES_WITHIN[1]])
def test_three_copies_bear_late_answers_and_other_faults_drawn_at_random(operation: Operation) -> None:
    nothing_broken(late(operation, 3, "auto", faults_max=2, drawn=60, seed=1))


@of([WRITEV, CREATE])
def test_a_pair_of_pairs_bears_a_late_answer_drawn_at_random(operation: Operation) -> None:
    nothing_broken(nested(operation, 1, drawn=60, replicate=pair_of_impatient_pairs, fates=LATE_TOO))


@of(OF_EACH_KIND)
def test_a_heal_disturbed_at_any_fop_loses_nothing(operation: Operation) -> None:
    nothing_broken(sweep_heal(mirror, operation, 2))


@a_part_of(OF_EACH_KIND, 4)
def test_a_heal_of_two_copies_and_a_stand_in_disturbed_at_any_fop_loses_nothing(
    operation: Operation, part: tuple[int, int]
) -> None:
    nothing_broken(sweep_heal(half, operation, 3, part=part))


@pytest.mark.parametrize(("operation", "copies"), by_turns([WRITE_THREE, MAKE_THREE], [2, 3]), ids=name_of)
def test_a_heal_of_many_files_disturbed_at_any_fop_loses_nothing(operation: Operation, copies: int) -> None:
    nothing_broken(sweep_heal(mirror if copies == 2 else majority, operation, copies))


@a_part_of([WRITE_THREE, MAKE_THREE], 4)
def test_a_heal_of_many_files_with_a_stand_in_disturbed_at_any_fop_loses_nothing(
    operation: Operation, part: tuple[int, int]
) -> None:
    nothing_broken(sweep_heal(half, operation, 3, part=part))


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.id)
def test_a_planted_bug_is_found(mutant: Mutant) -> None:
    found = hunt(mutant)
    print(found)

    assert found.killed, str(found)


@pytest.mark.parametrize("mutant", one_in(4, MUTANTS), ids=lambda mutant: mutant.id)
def test_the_hunt_for_a_planted_bug_finds_nothing_without_it(mutant: Mutant) -> None:
    assert mutant.hunt() == ""


# --- what takes long -------------------------------------------------------------------------------------------------


@pytest.mark.soak
@parts_of([change for change in CHANGES if not change.twice], 4)
def test_two_copies_bear_every_schedule_of_every_change(
    operation: Operation, part: tuple[int, int], bears: Bears
) -> None:
    bears(sweep(mirror, operation, 2, part=part))


@pytest.mark.soak
@of(TWICE)
def test_two_copies_bear_every_three_faults_in_two_changes(operation: Operation, bears: Bears) -> None:
    bears(sweep(mirror, operation, 2, faults_max=3))


@pytest.mark.soak
@of(CHANGES)
def test_two_copies_of_which_the_first_is_needed_bear_every_three_faults(operation: Operation, bears: Bears) -> None:
    bears(sweep(majority, operation, 2, quorum=Majority(2), faults_max=3))


@pytest.mark.soak
@parts_of([change for change in CHANGES if not change.twice], 4)
def test_three_copies_bear_every_four_faults(operation: Operation, part: tuple[int, int], bears: Bears) -> None:
    bears(sweep(majority, operation, 3, quorum=Majority(3), faults_max=4, part=part))


@pytest.mark.soak
@parts_of(TWICE, 4)
def test_three_copies_bear_every_three_faults_in_two_changes(
    operation: Operation, part: tuple[int, int], bears: Bears
) -> None:
    bears(sweep(majority, operation, 3, quorum=Majority(3), faults_max=3, part=part))


@pytest.mark.soak
@parts_of(CHANGES, 4)
def test_a_pair_of_pairs_bears_every_two_faults(operation: Operation, part: tuple[int, int], bears: Bears) -> None:
    bears(nested(operation, faults_max=2, part=part))


@pytest.mark.soak
@parts_of([WRITEV, CREATE], 8)
def test_a_pair_of_pairs_bears_every_three_faults(operation: Operation, part: tuple[int, int], bears: Bears) -> None:
    bears(nested(operation, faults_max=3, replicate=pair_of_strict_pairs, part=part))


@pytest.mark.soak
@of(CHANGES)
def test_a_pair_of_pairs_bears_three_faults_drawn_at_random(operation: Operation, bears: Bears) -> None:
    bears(nested(operation, faults_max=3, drawn=3000, replicate=pair_of_strict_pairs))


@pytest.mark.soak
@of(CHANGES)
def test_a_heal_disturbed_twice_loses_nothing(operation: Operation, bears: Bears) -> None:
    bears(sweep_heal(mirror, operation, 2, faults_max=2))


@pytest.mark.soak
@of([WRITE_THREE, MAKE_THREE])
def test_a_heal_of_many_files_disturbed_twice_loses_nothing(operation: Operation, bears: Bears) -> None:
    bears(sweep_heal(mirror, operation, 2, faults_max=2, drawn=3000))
    bears(sweep_heal(majority, operation, 3, faults_max=2, drawn=3000))


@pytest.mark.soak
@of(CHANGES)
def test_a_heal_of_any_change_disturbed_at_any_fop_loses_nothing(operation: Operation, bears: Bears) -> None:
    bears(sweep_heal(mirror, operation, 2))
    bears(sweep_heal(majority, operation, 3))


@pytest.mark.soak
@of(CHANGES)
def test_two_copies_bear_a_late_answer_and_another_fault_in_every_change(operation: Operation, bears: Bears) -> None:
    bears(late(operation, 2, faults_max=2))
    bears(late(operation, 2, "auto", faults_max=2))


@pytest.mark.soak
@of(CHANGES)
def test_three_copies_bear_a_late_answer_and_another_fault_in_every_change(operation: Operation, bears: Bears) -> None:
    bears(late(operation, 3, "auto", faults_max=2))


@pytest.mark.soak
@of(CHANGES)
def test_a_pair_of_pairs_bears_a_late_answer_in_every_change(operation: Operation, bears: Bears) -> None:
    bears(nested(operation, 1, replicate=pair_of_impatient_pairs, fates=LATE_TOO))
