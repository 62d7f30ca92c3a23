"""Replication decisions as pure functions of the replicas' replies: quorum, errors and readable copies."""

import errno
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from typing import Any

from attrs import define, frozen

from volgraph.graph import Iatt, Outcome, Xdata, fail, is_outcome_unknown, outcome_unknown
from volgraph.graph.errors import ABSENT
from volgraph.graph.xdata import DRIFT_KEY

from .changelog import NO_REPLICAS, Changelog, Kind
from .report import on_replicas

CONTENTS_OF_FILE = (Kind.DATA, Kind.METADATA)
CONTENTS_OF_DIRECTORY = (Kind.ENTRY, Kind.METADATA)
CONTENTS_OF_OTHERS = (Kind.METADATA,)


# --- quorum ------------------------------------------------------------------------------------------------------


@frozen
class Quorum:
    """A quorum rule: at least `count` of the `children`, or with `tie_break` exactly half including the `first`."""

    children: int
    count: int
    tie_break: bool = False
    first: int = 0
    survivor: int | None = None
    """Rule P1: the replica of a strict pair that is a quorum by itself, while this client has a permit for it."""
    was_none: bool = False
    """Whether the replicas may have been used without a quorum before, as a stored pair was by default."""

    @property
    def overlaps(self) -> bool:
        """Whether any two quorums share a replica, so that two partitioned clients cannot both have a quorum."""
        return 2 * self.count > self.children

    @property
    def rules_out_divergence(self) -> bool:
        """Whether the replicas cannot hold separate histories, not even from before this quorum applied."""
        return self.overlaps and not self.was_none

    @property
    def majority(self) -> int | None:
        """The number of accusers needed to outvote a replica, or None if a single replica may have been a quorum."""
        return self.count if self.count > 1 and not self.was_none else None

    def met(self, present: Collection[int]) -> bool:
        if len(present) >= self.count or self.survivor in present:
            return True
        return self.tie_break and 2 * len(present) == self.children and self.first in present

    def is_decisive(self, present: Collection[int]) -> bool:
        """Return whether every acknowledged change has reached one of these replicas."""
        return self.overlaps and self.met(present)


def quorum_of(kind: str, count: int, children: int) -> Quorum:
    """Return the quorum for the options. `kind` is none, fixed or auto."""
    if kind == "fixed":
        return Quorum(children, count)
    if kind == "auto":
        return Quorum(children, children // 2 + 1, tie_break=True)
    return Quorum(children, 1)


def risks_of(quorum: Quorum) -> list[str]:
    """Return warnings about using this quorum with remote replicas. See docs/guide/blame-rules.md."""
    if quorum.children < 2 or quorum.overlaps:
        return []
    most = quorum.children // 2 + 1
    return [
        f"a quorum of {quorum.count} of {quorum.children} replicas allows split-brain and stale reads if clients reach "
        f"different replicas; to prevent both, set quorum-type fixed and quorum-count {most}, which makes the volume "
        "unavailable with fewer replicas online"
    ]


# --- errors ------------------------------------------------------------------------------------------------------

_ERRNO_PRIORITY = (errno.EXDEV, errno.ENODATA, errno.ENOENT, errno.ESTALE, errno.ENOSPC)
"""The most informative errnos, best first."""


def combined_error(outcomes: Collection[Outcome[Any]]) -> OSError:
    """Pick one error to report: the best according to `_ERRNO_PRIORITY`, else the last that is not ENOTCONN."""
    errors = [outcome.error for outcome in outcomes if outcome.error is not None]
    for code in _ERRNO_PRIORITY:
        for error in errors:
            if error.errno == code:
                return _naming_full(outcomes) if code == errno.ENOSPC else error
    connected = [error for error in errors if error.errno != errno.ENOTCONN]
    if connected:
        return connected[-1]
    return errors[-1] if errors else fail(errno.ENOTCONN)


def _naming_full(outcomes: Collection[Outcome[Any]]) -> OSError:
    """Return an ENOSPC error that names all full replicas."""
    full = [outcome for outcome in outcomes if outcome.errno == errno.ENOSPC]
    error = fail(errno.ENOSPC, ", ".join(outcome.child.name for outcome in full))
    unknown = any(outcome.error is not None and is_outcome_unknown(outcome.error) for outcome in full)
    return outcome_unknown(error) if unknown else error


@contextmanager
def naming_full_replica(name: str) -> Iterator[None]:
    """Make ENOSPC and EDQUOT errors in the block name the replica instead of a path."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise on_replicas(fail(error.errno, name), [(name, error.errno)]) from error
        raise


# --- readable copies ---------------------------------------------------------------------------------------------


@define
class Copy:
    """The attributes and changelog of one replica's copy of an object."""

    iatt: Iatt
    record: Changelog


def contents_of(iatt: Iatt) -> tuple[Kind, ...]:
    """Return the kinds of change that apply to an object of this type."""
    if iatt.is_dir:
        return CONTENTS_OF_DIRECTORY
    return CONTENTS_OF_FILE if iatt.is_file else CONTENTS_OF_OTHERS


def with_agreed_drift(xdata: Xdata | None, outcomes: Iterable[Outcome[Any]]) -> Xdata | None:
    """Remove the drift from one replica's xdata unless every online replica that has the file returned the same."""
    if not xdata or DRIFT_KEY not in xdata:
        return xdata
    holders = [each.value for each in outcomes if each.errno not in (*ABSENT, errno.ENOTCONN)]
    if all(reply is not None and (reply.xdata or {}).get(DRIFT_KEY) == xdata[DRIFT_KEY] for reply in holders):
        return xdata
    return {name: value for name, value in xdata.items() if name != DRIFT_KEY}


def file_arbiters(copies: Mapping[int, Copy]) -> frozenset[int]:
    """Return a file's arbiters: the replicas that any copy records as such.

    Copies that missed data are ignored if there are others, because they may also have missed a change of arbiters.
    """
    listed = {child: copy.record.file_arbiters for child, copy in copies.items() if copy.iatt.is_file}
    if not any(listed.values()):
        return NO_REPLICAS
    current = unblamed(copies, (Kind.DATA,))
    return NO_REPLICAS.union(*(each for child, each in listed.items() if child in current or not current))


def readable(copies: Mapping[int, Copy], kinds: Sequence[Kind] = ()) -> frozenset[int]:
    """Return the complete copies that nobody blames, optionally for the given `kinds` only.

    An empty result means that no copy is known to be good: split-brain, or only partial copies are online. Arbiters are
    excluded for every kind, because their attributes lack the size.

    Directories are an exception. If each replica lacks entries that another has, blame for entries is ignored and each
    entry is decided separately.
    """
    good = unblamed(copies, kinds) - file_arbiters(copies)
    if not good and any(copy.iatt.is_dir for copy in copies.values()):
        return unblamed(copies, [kind for kind in kinds or CONTENTS_OF_DIRECTORY if kind is not Kind.ENTRY])
    return good - failed_syncs(copies) or good


def failed_syncs(copies: Mapping[int, Copy]) -> frozenset[int]:
    """Return the copies whose sync has failed. One is read, or is a source, only if no other copy is as new."""
    return frozenset([child for child, copy in copies.items() if copy.record.sync_failed])


def unblamed(copies: Mapping[int, Copy], kinds: Sequence[Kind] = ()) -> frozenset[int]:
    """Return the copies that have missed nothing according to any changelog."""
    good = set(copies)
    for witness, copy in copies.items():
        if copy.record.marked:
            asked = tuple(kinds) or contents_of(copy.iatt)
            good -= {child for child in good if copy.record.blames(child, asked)}
            if copy.record.lacks(asked):
                good.discard(witness)
    return frozenset(good)


def conflict(iatts: Collection[Iatt]) -> str:
    """Return why these cannot be copies of one object, or "" if they can."""
    if len(iatts) < 2:
        return ""
    if len({iatt.gfid for iatt in iatts}) > 1:
        return "the copies have different gfids"
    if len({iatt.kind for iatt in iatts}) > 1:
        return "the copies are of different types"
    return ""


def is_unsettled(current: Set[int], dirty: Set[int], quorum: Quorum) -> bool:
    """Return whether the unblamed copies `current` may differ, given the copies with an abandoned `dirty` flag.

    A change is sent only after its pre-op has reached a quorum, and a change of unknown outcome keeps all its flags. So
    if a majority is clean, the others have only missed a post-op, or got a pre-op that no change followed.
    """
    return not current.isdisjoint(dirty) and not (quorum.overlaps and quorum.met(current - dirty))


def lacking(copies: Mapping[int, Copy]) -> set[int]:
    """Return the children that are blamed by any copy, or that have only a partial copy."""
    blamed = {child for copy in copies.values() for child, counters in enumerate(copy.record.pending) if any(counters)}
    return blamed | {child for child, copy in copies.items() if any(copy.record.incomplete)}
