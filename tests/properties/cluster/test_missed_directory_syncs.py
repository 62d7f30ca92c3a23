"""A power loss after a missed `fsyncdir` brings back old blame, which must not overrule the synced entries."""

import pytest

from volgraph import testing
from volgraph.translators import Afr

OPTIONS = {"opt-out": {"strict_writes": False}, "guarded": {"favorite_child_policy": "majority"}}
HEALED = "10 c dies; 15 two replace d/r; 16 c back; 16 a fails fsyncdir"
"""`a` no longer blames `c`, but has not synced that."""


@pytest.mark.parametrize("rules", OPTIONS)
@pytest.mark.parametrize("change", ["replace", "remove"])
def test_acknowledged_change_is_not_undone(rules, change):
    scene = f"{HEALED}; 25 one {change} d/r; 27 a power; 28 a back; 28 one loses b; 33 one get d/r"

    report = testing.check_consistency(lambda disks: Afr("mirror", disks, **OPTIONS[rules]), copies=3, replay=scene)

    assert [each.acked for each in report.story.played.done if each.does != "get"] == [True, True]
