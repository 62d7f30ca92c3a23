"""The default searches find the bugs of a chain replicator and of a tree, and pass their correct versions."""

from functools import partial

import pytest

from tests.proofs import chain
from tests.support.cases import nightly
from tests.support.kit.machines import machine_of
from tests.support.kit.shrinking import no_shrinking as no_shrinking
from tests.support.rules import blame_mirror
from volgraph.testing import CheckFailed, check_consistency, check_stack
from volgraph.translators import Afr

pytestmark = pytest.mark.usefixtures("no_shrinking")
recommended = partial(Afr.recommended, "mirror")
plain = partial(Afr, "mirror")
blame = partial(blame_mirror, "mirror")


def chain_with(transaction=chain.Transaction):
    return partial(chain.Chain, "chain", transaction_class=transaction)


def blame_over_strict(disks, **options):
    return blame_mirror("top", [Afr.recommended(f"site{at}", disks[at : at + 3]) for at in (0, 3, 6)], **options)


def consistency(factory, copies=3, **arguments):
    return check_consistency(factory, copies=copies, **arguments)._acknowledged.total()


def stack(factory, **arguments):
    return check_stack(machine_of(factory, "abc"), **arguments).acknowledged


@pytest.mark.parametrize(
    ("check", "bug"),
    [
        (stack, chain.SkipsEqualSize),
        (stack, chain.KeepsRemovedFiles),
        (stack, chain.SkipsTruncate),
        (stack, chain.CopiesOneRequest),
        (stack, chain.ListsOnePage),
        (consistency, chain.SkipsSync),
        (consistency, chain.ReadsDeposedTail),
    ],
)
def test_default_check_finds_chain_bug(check, bug):
    with pytest.raises(CheckFailed) as caught:
        check(chain_with(bug))

    with pytest.raises(CheckFailed):
        check(chain_with(bug), replay=caught.value.replay)
    assert check(chain_with(), replay=caught.value.replay)


@pytest.mark.nightly
@pytest.mark.parametrize("check", [consistency, stack])
@pytest.mark.parametrize("factory", [plain, chain_with()], ids=["plain", "chain"])
def test_default_check_passes_correct_stack(check, factory):
    assert check(factory) > 200


@pytest.mark.nightly
def test_blame_rules_pass_the_stack_check():
    assert stack(blame) > 200


@pytest.mark.nightly
def test_search_finds_the_conflict_of_an_interrupted_rename_under_the_blame_rules():
    """The manual lists this limit. It fails a read, but gives no wrong result."""
    with pytest.raises(CheckFailed) as caught:
        consistency(blame)

    assert caught.value.timeline.kind == "unreadable"
    assert consistency(plain, replay=caught.value.replay)


@pytest.mark.parametrize(("strict_reads", "arguments"), [(False, {"examples": 4}), nightly(True, {})])
def test_search_finds_lost_write_of_blame_rules_over_strict_mirrors(strict_reads, arguments):
    with pytest.raises(CheckFailed) as caught:
        consistency(partial(blame_over_strict, strict_reads=strict_reads), copies=9, **arguments)

    assert caught.value.timeline.kind == "unreadable"
    assert consistency(recommended, copies=9, replay=caught.value.replay)


def test_chain_does_not_trust_a_second_sync():
    faults = "1 a fails writeback; 2 c fails writeback"
    scene = f"0 one put x; {faults}; 3 one put x; 4 two get x; 5 a evicts; 6 two loses c; 7 two get x"

    assert consistency(chain_with(), replay=scene)


def test_volume_may_stay_down_after_its_majority_is_destroyed():
    stats = check_consistency(recommended, copies=3, replay="0 one put x; 1 a destroyed; 1 b destroyed; 2 a back")

    assert stats.story.played.done[-1].error == "ENOTCONN"


@pytest.mark.parametrize(
    ("check", "bug", "text"),
    [
        (consistency, chain.ReadsDeposedTail, "0 one put x; 1 two loses c; 2 two put x; 3 one get x"),
        (
            consistency,
            chain.SkipsSync,
            "0 one put x; 1 one loses c; 2 one put x; 3 one finds c; 10 one get x; 11 c power",
        ),
        (stack, chain.SkipsTruncate, "write('/x', 300, True); disconnect('a'); write('/x', 1, False); heal()"),
    ],
)
def test_released_replay_text_runs_unchanged(check, bug, text):
    with pytest.raises(CheckFailed) as caught:
        check(chain_with(bug), replay=text)

    assert caught.value.replay == text
    assert check(chain_with(), replay=text)
