"""Decide whether a call to a mirror with strict-writes was allowed to fail.

A call must succeed if one majority of the replicas serves its client from start to end, apart from the cases in
`Exemption`. The decision uses the injected faults and the other calls, never the error that the mirror reports.
"""

import math
from collections.abc import Collection, Hashable, Iterable, Sequence
from enum import Enum

import attrs


@attrs.frozen
class Downtime:
    """An interval in which a replica may fail a client's requests. It includes the time to reconnect."""

    client: str
    replica: str
    start: float
    end: float = math.inf
    is_connected: bool = False
    """The replica keeps answering, as with a failing disk, so it can interrupt one call after another."""
    site: str = ""
    """The site whose failure this is part of. Its replicas fail together, which counts as one loss."""

    def overlaps(self, attempt: Attempt) -> bool:
        return self.start <= attempt.returned and attempt.called <= self.end


@attrs.frozen(eq=False)
class Attempt:
    """One call of a client."""

    client: str
    called: float
    returned: float
    changes: frozenset[Hashable] = frozenset()
    """The files and directories that it changes. A read or a sync has none."""
    removes: frozenset[Hashable] = frozenset()
    """The objects whose last name it may have removed."""
    lacks_source: bool = False
    """The bricks that the client reaches had only partial copies of some object's highest term."""


class Exemption(Enum):
    NO_MAJORITY = "no majority served the client throughout the call"
    NO_SOURCE = "a recovery was interrupted, and its source is unreachable"
    SEVERAL_LOSSES = "several replicas failed during the change"
    OTHER_MAJORITY = "another client could recover the object without the replicas that had answered"
    REMOVED = "the object was removed before the change was confirmed"
    SUPERSEDED = "a later change of the object was interrupted too"
    LOST_WRITES = "the call reports data that disks have dropped"


def exemption(
    failed: Attempt, attempts: Iterable[Attempt], downtimes: Sequence[Downtime], replicas: Collection[str]
) -> Exemption | None:
    """Return why a call was allowed to fail, or None if it had to succeed. `attempts` are the calls of all clients."""
    during = [each for each in downtimes if each.overlaps(failed)]
    own = [each for each in during if each.client == failed.client]
    steady = set(replicas) - {each.replica for each in own}
    if 2 * len(steady) <= len(replicas):
        return Exemption.NO_MAJORITY
    if own and failed.lacks_source:
        return Exemption.NO_SOURCE
    if not own or not failed.changes:
        return None
    if len({each.site or each.replica for each in own if each.is_connected or each.start >= failed.called}) > 1:
        return Exemption.SEVERAL_LOSSES
    if any(each.replica in steady for each in during):  # its healer needs no call
        return Exemption.OTHER_MAJORITY
    return _interference(failed, attempts, during)


def _interference(failed: Attempt, attempts: Iterable[Attempt], during: Sequence[Downtime]) -> Exemption | None:
    """Return how a concurrent call may have destroyed the receipt of an interrupted change."""
    first_loss = max(failed.called, min(each.start for each in during if each.client == failed.client))
    interrupted_later = {each.client for each in during if each.is_connected or each.start > first_loss}
    for other in attempts:
        if other is not failed and other.called < failed.returned and first_loss < other.returned:
            if other.removes & failed.changes:
                return Exemption.REMOVED
            if other.changes & failed.changes and other.client in interrupted_later:
                return Exemption.SUPERSEDED
    return None
