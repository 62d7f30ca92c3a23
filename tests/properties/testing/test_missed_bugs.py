"""A scene can show each bug that the benchmark of `check_replicator` misses. The search only fails to draw it."""

import pytest

from tests.proofs.replicators import MISSED, REPLICATORS
from volgraph.testing import CheckFailed, check_replicator


def on(disks, event):
    return "; ".join(event.format(disk) for disk in disks)


SEVENTEEN_PUTS = "; ".join(f"{1 + number} one put y" for number in range(17))
SCENES = {
    "dedup-skips-sync": f"""
        0 one put x; {on("abc", "5 {} sick before fsyncdir")}; 6 one put x; 8 one retries; {on("abc", "10 {} power")}
    """,
    "one-sided-bitmap": f"""
        0 one put x; {SEVENTEEN_PUTS}; {on("bc", "20 {} sick before setxattr 2")}; 21 one put x
        22 a sick; 23 one put y; 24 a well; 25 two get x; 26 a sick; 27 one get x; 28 a well
    """,
    "unbuffered-resync": f"""
        0 one put x; {on("bc", "1 {} sick before setxattr 2")}; 2 one put x
        3 c sick; 3 b sick before setxattr 2; 4 two get x
        5 c well; 5 a sick; 6 three get x; 7 three put y
        8 a well; 8 b sick; 9 two get x; 10 b well
    """,
}


@pytest.mark.parametrize("bug", sorted(MISSED))
def test_scene_fails_only_with_the_missed_bug(bug):
    (replicator,) = (each for each in REPLICATORS.values() if bug in each.bugs)

    with pytest.raises(CheckFailed):
        check_replicator(replicator.bugs[bug], replay=f"consistency: {SCENES[bug]}")
    assert check_replicator(replicator.correct, replay=f"consistency: {SCENES[bug]}").passed
