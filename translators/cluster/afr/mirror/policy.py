"""Split-brain policies: how the operator chooses between versions of which none is known to be right.

A policy applies to split-brains and nothing else. The losing version is saved as a conflict copy, unless the policy
discards it. Contents that lose by `majority` are set aside on their brick instead.
"""

from collections.abc import Mapping, Sequence

from volgraph.graph import Iatt
from volgraph.graph.healing import Resolution

CLOCKS_DIFFER_NS = 60 * 10**9
"""A timestamp further in the future than this is considered wrong, and is not compared."""


class Undecided(Exception):
    """The policy cannot resolve this split-brain. The message says why."""


class Policy(Resolution):
    """A resolution that afr can apply. With neither `source` nor `rule`, the operator has to decide."""

    __slots__ = ()

    def choose(
        self, versions: Mapping[int, Iatt], groups: Sequence[frozenset[int]], names: Sequence[str], now_ns: int
    ) -> frozenset[int]:
        """Return the winner among the `groups` of identical copies. Raises Undecided if the policy cannot decide."""
        if not self.decides:
            raise Undecided
        if self.source:
            for group in groups:
                if any(names[child] == self.source for child in group):
                    return group
            raise Undecided(f"{self.source} has no copy of it")
        if self.rule == "majority":
            return _most({group: len(group) for group in groups}, "two versions have the same number of copies")
        if self.rule == "largest":
            return _most({group: _file_of(versions, group).size for group in groups}, "the versions have the same size")
        times = {group: _file_of(versions, group).mtime_ns for group in groups}
        if max(times.values()) > now_ns + CLOCKS_DIFFER_NS:
            raise Undecided("the newest version has an mtime in the future")
        return _most(times, "the versions have the same mtime")


def _file_of(versions: Mapping[int, Iatt], group: frozenset[int]) -> Iatt:
    """Return the attributes of a group's file. Raises Undecided for a directory, whose size and time mean nothing."""
    iatt = versions[min(group)]
    if iatt.is_dir:
        raise Undecided("one version is a directory; resolve with source=CHILD")
    return iatt


def _most(groups: Mapping[frozenset[int], int], tie: str) -> frozenset[int]:
    """Return the group with the highest value. Raises Undecided with the message `tie` if there are several."""
    most = max(groups.values())
    best = [group for group, value in groups.items() if value == most]
    if len(best) > 1:
        raise Undecided(tie)
    return best[0]
