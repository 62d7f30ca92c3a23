"""A power loss may undo only the changes that were not durable on enough bricks."""

from collections.abc import Sequence
from math import inf

import pytest

from tests.support.rules import blame_plan
from volgraph.testing.simulation.history import Losses, Outage, holds, outages
from volgraph.testing.simulation.plan import Fault, Go, Tree, afr, brick, unify

TWO = blame_plan("two", brick("a"), brick("b"))
THREE = blame_plan("three", brick("a"), brick("b"), brick("c"))
NO_QUORUM = blame_plan("ever", brick("a"), brick("b"), quorum="none")
STRICT_PAIR = afr("pair", brick("a"), brick("b"))
NEEDS_BOTH = blame_plan("both", brick("a"), brick("b"), quorum="")
FLATTENED = afr("top", *(afr(site, *map(brick, site)) for site in ("ab", "cd", "ef")))


def power_loss(when: float, brick: str) -> Fault:
    return Fault(when, Go.KILL, brick, keep="synced")


@pytest.mark.parametrize(
    ("tree", "bricks", "enough"),
    [
        (TWO, "a", True),
        (TWO, "b", False),
        (THREE, "bc", True),
        (THREE, "c", False),
        (NO_QUORUM, "a", False),
        (NO_QUORUM, "ab", True),
        (blame_plan("top", TWO, blame_plan("other", brick("c"), brick("d"))), "ac", True),
        (blame_plan("top", TWO, blame_plan("other", brick("c"), brick("d"))), "bc", False),
        (unify("one", TWO, namespace=blame_plan("names", brick("n"), brick("m"))), "an", True),
        (unify("one", TWO, namespace=blame_plan("names", brick("n"), brick("m"))), "am", False),
        (STRICT_PAIR, "a", False),
        (STRICT_PAIR, "ab", True),
        (NEEDS_BOTH, "a", False),
        (afr("plain", *map(brick, "abc")), "bc", True),
        (afr("four", *map(brick, "abcd"), quorum="auto"), "ab", False),  # the strict protocol breaks no tie
    ],
)
def test_holds_requires_quorum_at_every_level(tree: Tree, bricks: str, enough: bool) -> None:
    assert holds(tree, set(bricks)) is enough


@pytest.mark.parametrize(
    ("tree", "faults", "undone"),
    [
        (THREE, [power_loss(5.0, "a")], inf),
        (THREE, [power_loss(5.0, "a"), power_loss(7.0, "b")], 7.0),
        (THREE, [power_loss(0.5, "a"), power_loss(0.7, "b")], inf),
        (THREE, [Fault(5.0, Go.KILL, "a"), Fault(7.0, Go.KILL, "b")], inf),
        (THREE, [Fault(0.0, Go.PARTITION, "a"), power_loss(5.0, "b")], 5.0),
        (TWO, [power_loss(5.0, "a")], 5.0),
        (TWO, [power_loss(5.0, "b")], inf),
        (STRICT_PAIR, [power_loss(5.0, "b")], 5.0),
        (STRICT_PAIR, [Fault(5.0, Go.KILL, "b")], inf),
        (FLATTENED, [power_loss(5.0, "a")], inf),
        (FLATTENED, [power_loss(5.0, "b"), power_loss(7.0, "d")], inf),
        (FLATTENED, [power_loss(5.0, "a"), power_loss(6.0, "c"), power_loss(7.0, "e")], 7.0),
    ],
)
def test_change_may_be_undone_once_quorum_loses_it(tree: Tree, faults: Sequence[Fault], undone: float) -> None:
    assert Losses(tree, faults).undo_from(1.0, 2.0, synced=inf) == undone


def test_change_fsynced_before_power_loss_is_never_undone() -> None:
    losses = Losses(THREE, [power_loss(5.0, "a"), power_loss(5.0, "b"), power_loss(5.0, "c")])

    assert losses.undo_from(1.0, 2.0, synced=4.0) == inf
    assert losses.undo_from(1.0, 2.0, synced=6.0) == 5.0


def test_faulted_brick_is_unreliable_until_all_have_recovered() -> None:
    faults = [
        Fault(10.0, Go.KILL, "a"),
        Fault(15.0, Go.CUT, "b"),
        Fault(20.0, Go.RESTART, "a"),
        Fault(100.0, Go.SICK, "c"),
    ]

    assert outages(faults) == [Outage("a", 10.0, 40.0), Outage("b", 15.0, 40.0), Outage("c", 100.0, inf)]


@pytest.mark.parametrize(
    ("tree", "faults", "may"),
    [
        (THREE, [Fault(1.0, Go.SICK, "b"), Fault(2.0, Go.PARTITION, "c"), power_loss(5.0, "a")], True),
        (THREE, [Fault(1.0, Go.SICK, "b"), Fault(2.0, Go.PARTITION, "c"), Fault(5.0, Go.KILL, "a")], False),
        (THREE, [Fault(1.0, Go.SICK, "b"), power_loss(5.0, "a"), Fault(6.0, Go.PARTITION, "c")], False),
        (THREE, [Fault(1.0, Go.SICK, "b"), power_loss(5.0, "a")], False),
        (THREE, [Fault(1.0, Go.CUT, "b"), Fault(2.0, Go.CUT, "c"), power_loss(50.0, "a")], False),
        (TWO, [power_loss(1.0, "a"), Fault(4.0, Go.RESTART, "a"), power_loss(5.0, "b")], True),
        (TWO, [power_loss(1.0, "a"), Fault(4.0, Go.RESTART, "a"), power_loss(25.0, "b")], False),
        (TWO, [Fault(1.0, Go.PARTITION, "a"), Fault(2.0, Go.PARTITION, "b")], False),
    ],
)
def test_split_brain_requires_power_loss_of_last_good_replica(tree: Tree, faults: Sequence[Fault], may: bool) -> None:
    assert Losses(tree, faults).may_split(tree) is may
