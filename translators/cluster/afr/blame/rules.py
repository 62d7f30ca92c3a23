"""The decisions of the blame rules, as pure functions of the replicas' replies."""

import errno
from collections.abc import Collection, Mapping, Set
from typing import Any

from attrs import frozen

from volgraph.graph import Gfid, Iatt, Made, Outcome, Renamed, Written, fail, is_outcome_unknown
from volgraph.graph.xdata import UNCHANGED
from volgraph.translators.common.missed_changes import CLOCKS_DIFFER_NS, PreImage

from ..mirror.changelog import NO_REPLICAS, Kind
from ..mirror.quorum import Copy, Quorum, combined_error, conflict, file_arbiters

_ENTRY_ERRNOS = frozenset(
    (errno.ENOENT, errno.ESTALE, errno.EEXIST, errno.ENOTDIR, errno.EISDIR, errno.ENOTEMPTY, errno.EINVAL)
)
"""The errnos with which a brick refuses an entry operation because of the existing entries, changing nothing."""


# --- after the fop ----------------------------------------------------------------------------------------------------


def symmetric_error(outcomes: Collection[Outcome[Any]]) -> OSError | None:
    """Return the common error if all replicas failed alike with a known outcome, else None.

    After such a failure the replicas are still identical. Different errnos in `_ENTRY_ERRNOS` count as alike: while
    another client fills a directory, one brick may refuse to replace it with ESTALE and another with ENOTEMPTY.
    """
    errors = [outcome.error for outcome in outcomes if outcome.error is not None]
    codes = {error.errno for error in errors}
    if len(errors) < len(outcomes) or not errors or any(map(is_outcome_unknown, errors)):
        return None
    if len(codes) == 1:
        return errors[0]
    return combined_error(outcomes) if codes <= _ENTRY_ERRNOS else None


@frozen
class Verdict:
    """The result of a fop sent to several replicas.

    After an error the replicas may differ if `outcome_unknown` is set, and are identical otherwise.
    """

    succeeded: frozenset[int]
    blame: frozenset[int]
    """The replicas that missed the change. The blame is stored on those that `succeeded`."""
    error: OSError | None = None
    """None if the fop succeeded."""
    outcome_unknown: bool = False


def unanimous(outcomes: Collection[Outcome[Any]]) -> bool:
    """Return whether the fop succeeded with the same result on all replicas, which makes `judge` unnecessary."""
    results: set[object] = set()
    for outcome in outcomes:
        if outcome.error is not None:
            return False
        value = outcome.value
        if isinstance(value, Written):
            results.add(value.count)
        else:
            results.add(value.iatt.gfid if isinstance(value, (Made, Renamed)) else None)
    return len(results) == 1


def judge(
    outcomes: Mapping[int, Outcome[Any]],
    good_before: Collection[int],
    quorum: Quorum,
    witnesses: frozenset[int] = NO_REPLICAS,
    file_arbiters: frozenset[int] = NO_REPLICAS,
    uncounted: frozenset[int] = NO_REPLICAS,
) -> Verdict:
    """Decide whether a fop succeeded and which replicas to blame.

    `outcomes` covers only the replicas that were sent the fop. `good_before` are those that were good when it started.
    `file_arbiters` are arbiters, which need no data and so miss none. `witnesses` are the online arbiters, which count
    towards the quorum. The `uncounted` replicas do not (rule M6).

    1. All failed alike, including a good replica: an error, and the replicas are still identical.
    2. Fewer than a quorum succeeded: an error with an unknown outcome.
    3. No good replica succeeded: also an unknown outcome. The change exists only on replicas that a heal will
       overwrite, so an acknowledged change would later be undone.
    4. Otherwise success, and every replica that did not succeed is blamed.
    """
    succeeded = frozenset(child for child, outcome in outcomes.items() if outcome.ok)
    if symmetric_error(outcomes.values()) is not None and not outcomes.keys().isdisjoint(good_before):
        return Verdict(succeeded, frozenset(), _refusal(outcomes, good_before))
    if not quorum.met((succeeded - uncounted) | witnesses):
        error = _refusal(outcomes, good_before)
        if error.errno == errno.ENOSPC and succeeded and len(outcomes) < quorum.children:
            error.filename = f"{error.filename}: {quorum.count} of {quorum.children} replicas must apply a change;"
            error.filename += " free some space there, or bring an offline replica back"
        return Verdict(succeeded, frozenset(), error, outcome_unknown=True)
    if not succeeded & frozenset(good_before):
        # Case 3.
        lost = [outcomes[child] for child in good_before if child in outcomes]
        return Verdict(succeeded, frozenset(), combined_error(lost), outcome_unknown=True)
    return Verdict(succeeded, frozenset(range(quorum.children)) - succeeded - file_arbiters)


def _refusal(outcomes: Mapping[int, Outcome[Any]], good_before: Collection[int]) -> OSError:
    """Return the error of the good replicas. Stale replicas are ignored, since only they may lack an entry."""
    failed = [outcomes[child] for child in good_before if child in outcomes and not outcomes[child].ok]
    return combined_error(failed) if failed else fail(errno.ENOTCONN, "below quorum")


def fail_short_writes(outcomes: Mapping[int, Outcome[Any]]) -> None:
    """Turn each write that is shorter than the longest into ENOSPC, since short writes come from a full disk."""
    counts = {child: outcome.value.count for child, outcome in outcomes.items() if isinstance(outcome.value, Written)}
    most = max(counts.values(), default=0)
    for child, count in counts.items():
        if count < most:
            outcomes[child].value = None
            outcomes[child].error = fail(errno.ENOSPC, f"{count} of {most} bytes written")


def fail_gfid_mismatches(outcomes: Mapping[int, Outcome[Any]], good_before: Collection[int], new: Gfid | None) -> None:
    """Fail an entry operation on each replica where it yielded a different object than on the good replicas.

    This happens on a stale replica: a rename moves whatever object it finds at the name, and `create` without O_EXCL
    opens it. Where the name is free, `create` creates `new`.

    If some good replicas had an existing object and others created `new`, the existing object wins. If good replicas
    had two different objects, neither is known to be right and all fail.
    """
    ended_with = {
        child: outcome.value.iatt.gfid
        for child, outcome in outcomes.items()
        if isinstance(outcome.value, (Made, Renamed))
    }
    found = {gfid for child, gfid in ended_with.items() if child in good_before}
    right = found - {new} or found
    for child, gfid in ended_with.items():
        if right and right != {gfid}:
            outcomes[child].value = None
            outcomes[child].error = fail(errno.EIO, "another object has this name")


# --- reads and lookups ------------------------------------------------------------------------------------------------


def accusers(copies: Mapping[int, Copy], child: int) -> frozenset[int]:
    """Return the other data-holding replicas that blame `child` for a file's data."""
    blaming = frozenset(other for other, copy in copies.items() if copy.record.pending[child][Kind.DATA])
    return blaming - {child} - file_arbiters(copies) if blaming else NO_REPLICAS


def later_than_accusers(copies: Mapping[int, Copy]) -> frozenset[int]:
    """Return the complete copies of a file that are blamed, blame nobody, and are newer than all their `accusers`.

    This means that an mtime was set back, the blamed copy was edited out of band, or an accuser was restored from a
    backup.
    """
    later = NO_REPLICAS
    for child, copy in copies.items():
        if copy.record.dirty[Kind.DATA]:
            continue  # it may have a change of unknown outcome that a heal has discarded
        if copy.iatt.is_file and copy.iatt.size and not copy.record.accuses and not any(copy.record.incomplete):
            times = [copies[other].iatt.mtime_ns for other in accusers(copies, child)]
            if times and copy.iatt.mtime_ns > max(times) + CLOCKS_DIFFER_NS:
                later |= {child}
    return later


def stamp_rules_out_edit(drift: object, file: Iatt, journaled: PreImage, resyncing: bool, may_be_newer: bool) -> bool:
    """Return whether a replica's stamp proves that the journal entry may be applied to its file.

    Only the answer `UNCHANGED` is proof, and only of the writer, not of the version. So it does not count if:

    - the entry does not describe a state of this very file;
    - the replica is `resyncing`: it has lost its pending counters, and may hold a write that no other replica has;
    - the replica `may_be_newer` than those that blame it: they may have been rolled back, along with their journals.
    """
    is_journaled = file.is_file and any(each.gfid == file.gfid and each.size >= 0 for each in journaled.each)
    return drift == UNCHANGED and is_journaled and not resyncing and not may_be_newer


def certain(
    good: Mapping[int, Copy], changing: bool, quorum: Quorum, witnesses: frozenset[int] = NO_REPLICAS
) -> frozenset[int]:
    """Return the copies that strict reads may use.

    The result is empty unless a quorum is good, all good copies are alike and no change is in flight. Every other
    strict reader then gets the same answer. `witnesses` are the good arbiters, which count towards the quorum.
    """
    iatts = [copy.iatt for copy in good.values()]
    alike = not conflict(iatts) and len({iatt.size for iatt in iatts if iatt.is_file}) <= 1
    return frozenset(good) if alike and not changing and quorum.met(good.keys() | witnesses) else frozenset()


def weight(children: Collection[int]) -> tuple[int, int]:
    """Return a sort key for disagreeing groups of replicas: the larger group wins, then the lowest child index."""
    return len(children), -min(children, default=0)


def knowing_parent(copies: Mapping[int, Copy], majority: int | None) -> frozenset[int]:
    """Return the replicas that know an object's parent directory, having missed no rename that others saw.

    `copies` holds the counters for missed renames. The result is empty if none are set or the replicas blame each
    other.
    """
    if not any(copy.record.has_counters(Kind.METADATA) for copy in copies.values()):
        return frozenset()
    found = direction(copies, Kind.METADATA, majority)
    return frozenset() if found.split else found.sources


def vote_on_name(
    found: Mapping[int, Iatt],
    copies: Mapping[Gfid, Mapping[int, Copy]],
    voters: Collection[int],
    majority: int | None,
    active: Collection[int] = (),
) -> tuple[Gfid | None, frozenset[int]]:
    """Decide which object a name refers to, in a directory with no authoritative replica.

    `found` maps each voter to its object at the name. `copies` maps each of those objects to its copies under any name,
    with their counters for missed renames; a replica not listed there has no vote on the object. Return the winning
    gfid (None if the name is free) and the voters that are right about it.

    No voter's object may be lost, but a name has only one object and an object only one location:

    1. If the counters show that one of the objects belongs here, it wins.
    2. If they show that all of the objects were moved away, the name is free.
    3. Otherwise the object that most voters have here wins, unless more voters have it elsewhere, in which case the
       name is free.

    Ties go to the group with the lowest child index. Voters that `active` in the change count first: the others were
    offline, so clients may have seen the result and built on it.
    """

    def rank(group: frozenset[int]) -> tuple[tuple[int, int], ...]:
        return weight(group.intersection(active)), weight(group)

    holders = {
        iatt.gfid: frozenset(child for child in copies[iatt.gfid] if child in found and found[child].gfid == iatt.gfid)
        for iatt in found.values()
    }
    right = {gfid: knowing_parent(copies[gfid], majority) & frozenset(voters) for gfid in holders}
    stays = [gfid for gfid in holders if holders[gfid] & right[gfid]]
    if stays:
        gfid = max(stays, key=lambda gfid: weight(holders[gfid] & right[gfid]))
        return gfid, holders[gfid] & right[gfid]
    unknown = [gfid for gfid in holders if not right[gfid]]
    if not unknown:
        return None, frozenset().union(*right.values())
    gfid = max(unknown, key=lambda gfid: rank(holders[gfid]))
    elsewhere = frozenset(child for child in copies[gfid] if child in voters and child not in found)
    if rank(elsewhere) > rank(holders[gfid]) or not holders[gfid]:
        return None, elsewhere
    return gfid, holders[gfid]


# --- heal direction ---------------------------------------------------------------------------------------------------


@frozen
class Direction:
    """The sources and sinks of a heal, for one kind of change."""

    sources: frozenset[int]
    """The replicas with a good copy."""
    sinks: frozenset[int]
    """The replicas to heal from the sources."""
    split: bool = False
    """Split-brain: no copy is known to be right."""


def direction(copies: Mapping[int, Copy], kind: Kind, majority: int | None) -> Direction:
    """Choose sources and sinks from the changelogs. `majority` is `Quorum.majority`.

    A copy that blames itself cannot blame others. A partial copy or an arbiter is never a data source, but its blame of
    others counts.

    1. If some copies are not blamed by any other, they are the sources.
    2. If all are blamed and there is a `majority`, a copy with that many accusers is outvoted. The rest are sources if
       only outvoted copies blame them.
    3. Otherwise it is split-brain.
    """
    members = frozenset(copies)
    complete = frozenset(child for child in members if not copies[child].record.lacks((kind,)))
    if kind is Kind.DATA:
        complete -= file_arbiters(copies)
    self_accusing = {i for i in members if copies[i].record.pending[i][kind]}
    accusers = {
        j: {i for i in members - self_accusing if i != j and copies[i].record.pending[j][kind]} for j in members
    }
    sources = frozenset(j for j in complete if not accusers[j])
    if not sources and majority is not None:
        sources = complete & _majority_winners(accusers, majority)
    if not sources:
        return Direction(frozenset(), members, split=True)
    return Direction(sources, members - sources)


def _majority_winners(accusers: Mapping[int, Set[int]], majority: int) -> frozenset[int]:
    """Return the copies that are not outvoted, provided that some are and that only those blame them."""
    outvoted = frozenset(child for child in accusers if len(accusers[child]) >= majority)
    rest = frozenset(accusers) - outvoted
    return rest if outvoted and all(accusers[child] <= outvoted for child in rest) else NO_REPLICAS


def witnessed(copies: Mapping[int, Copy], kind: Kind) -> dict[int, int]:
    """Return how many changes with an unknown outcome each replica saw.

    If there are any, the copies may differ even though none is blamed.
    """
    pending = {i: [counters[kind] for counters in copy.record.pending] for i, copy in copies.items()}
    others = {i: sum(counts) - counts[i] for i, counts in pending.items()}
    return {
        i: copy.record.dirty[kind]
        + (others[i] if pending[i][i] else 0)
        + (pending[i][i] if others[i] or not any(others.values()) else 0)
        for i, copy in copies.items()
    }


def with_entry_pre_op(directory: Mapping[int, Copy]) -> frozenset[int]:
    """Return the replicas of a directory that carry the pre-op of an entry operation."""
    return frozenset(child for child, copy in directory.items() if copy.record.dirty[Kind.ENTRY])


def best_file(copies: Mapping[int, Copy], candidates: Collection[int]) -> int:
    """Choose a source among unblamed copies of a file.

    Prefer the largest, then the one that saw the most changes with an unknown outcome, then the first. Timestamps are
    not compared, because a wrong brick clock must not affect the result.
    """
    seen = witnessed(copies, Kind.DATA)
    return max(candidates, key=lambda child: (copies[child].iatt.size, seen[child], -child))
