"""A plan's mirror has the mode that `Afr` derives."""

import pytest

from volgraph.testing import afr, brick, node, served, unify
from volgraph.testing.simulation.failover import replicas_of
from volgraph.testing.simulation.paths import draw_outages
from volgraph.testing.simulation.plan import Go, build, site
from volgraph.testing.simulation.simulate import tree_code
from volgraph.translators import Afr, Memory

a, b, c, d, e, f = map(brick, "abcdef")


@pytest.mark.parametrize(
    ("tree", "writes_strictly", "reads_strictly"),
    [
        (afr("m", a, b, c), True, True),
        (afr("m", a, b, c, strict=True, laggard_timeout=1, quorum="auto"), True, True),
        (node(Afr.recommended, a, b, c), True, True),
        (afr("m", afr("l", a, b), afr("r", c, d)), True, True),
        (afr("m", site("l", a, b), c), True, True),
        (afr("m", served(afr("l", a, b)), c, d), False, True),
        (afr("m", unify("pool", a, b, namespace=c), d, e), False, True),
        (afr("m", a, b), True, True),
        (afr("m", a, b, quorum="auto"), False, True),
        (afr("m", a, b, c, quorum="none"), False, False),
        (afr("m", a, b, c, strict_writes=False), False, False),
        (afr("m", a, b, c, strict_writes=False, strict=True), False, True),
        (afr("m", afr("l", a, b, strict_writes=False), c, d), False, False),
    ],
    ids=str,
)
def test_mode_follows_from_the_shape_and_the_options(tree, writes_strictly, reads_strictly):
    assert (tree.writes_strictly, tree.reads_strictly) == (writes_strictly, reads_strictly)


def test_tree_in_one_process_is_one_mirror_of_its_leaves():
    tree = afr("top", afr("l", a, afr("inner", b, c)), afr("r", d, e), f)

    assert [child.name for child in build(tree, Memory).children] == [*"abcdef"]
    assert replicas_of(tree) == [*"abcdef"]


@pytest.mark.parametrize("strict_writes", [None, False])
@pytest.mark.parametrize("quorum", ["", "auto", "none"])
def test_printed_plan_has_the_same_quorum(quorum, strict_writes):
    tree = afr("m", a, b, quorum=quorum, strict_writes=strict_writes)

    assert eval(tree_code(tree)) == tree


@pytest.mark.parametrize(("options", "offline"), [({}, {"a", "b"}), ({"quorum": "fixed", "quorum_count": 2}, set())])
def test_rolling_outages_hit_a_pair_only_if_it_fails_over(options, offline):
    faults = draw_outages(0, afr("m", a, b, **options), interrupt=False)

    assert {fault.brick for fault in faults if fault.what is Go.PARTITION} == offline
