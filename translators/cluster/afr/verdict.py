"""The decisions of replication, as pure functions of what the children answered. No fop is wound in this file."""

from __future__ import annotations

import errno
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

from volgraph.graph import Gfid, Iatt, Made, Outcome, Renamed, Written, Xdata, fail, is_outcome_unknown, outcome_unknown
from volgraph.graph.drift import DRIFT_KEY, UNCHANGED
from volgraph.graph.lazy_attrs import define, frozen
from volgraph.graph.missed import CLOCKS_DIFFER_NS, Stood

from .changelog import NOBODY, Kind, Record

R = TypeVar("R")

CONTENTS_OF_FILE = (Kind.DATA, Kind.METADATA)
CONTENTS_OF_DIRECTORY = (Kind.ENTRY, Kind.METADATA)
CONTENTS_OF_OTHERS = (Kind.METADATA,)


# --- quorum ------------------------------------------------------------------------------------------------------


@frozen
class Quorum:
    """How many of the `children` must take part: at least `count`. With `tie_break`, exactly half of them is enough if
    the first child is among them."""

    children: int
    count: int
    tie_break: bool = False

    @property
    def overlaps(self) -> bool:
        """True if any two quorums share a child. Then two clients that do not see each other's changes cannot both have
        had a quorum."""
        return 2 * self.count > self.children

    @property
    def majority(self) -> int | None:
        """How many blaming copies outvote the copy that they blame. None if a single child may be a quorum."""
        return self.count if self.count > 1 else None

    def met(self, present: Collection[int]) -> bool:
        if len(present) >= self.count:
            return True
        return self.tie_break and 2 * len(present) == self.children and 0 in present


def quorum_of(kind: str, count: int, children: int) -> Quorum:
    """The quorum that the options ask for. `kind` is none, fixed, auto, or "" (auto for more than two children)."""
    if kind == "":
        kind = "auto" if children > 2 else "none"
    if kind == "fixed":
        return Quorum(children, count)
    if kind == "auto":
        return Quorum(children, children // 2 + 1, tie_break=True)
    return Quorum(children, 1)


def risks_of(quorum: Quorum) -> list[str]:
    """Warnings for people who choose this quorum for copies on servers. docs/promises.md says more."""
    if quorum.children < 2 or quorum.overlaps:
        return []
    most = quorum.children // 2 + 1
    return [
        f"{quorum.count} of {quorum.children} copies is enough to go on: machines that reach different copies can each "
        "change a file, which nobody can read then until a person decides which version counts, and a machine that "
        "reaches only an outdated copy reads old files; to rule that out, write quorum-type fixed and quorum-count "
        f"{most}: then work stops while fewer copies are up"
        + ("; with a third copy, one may be down" if quorum.children == 2 else "")
    ]


# --- errors ------------------------------------------------------------------------------------------------------

_TELLING = (errno.EXDEV, errno.ENODATA, errno.ENOENT, errno.ESTALE, errno.ENOSPC)
"""The errors that tell a caller most, the best first."""


_NAMES_DO_NOT_FIT = frozenset(
    (errno.ENOENT, errno.ESTALE, errno.EEXIST, errno.ENOTDIR, errno.EISDIR, errno.ENOTEMPTY, errno.EINVAL)
)
"""The errors of a brick that has refused a change because of what stands at the names. It has changed nothing."""


def combined_error(outcomes: Collection[Outcome[Any]]) -> OSError:
    """One error in place of several: the first that `_TELLING` lists, else the last that is not ENOTCONN."""
    errors = [outcome.error for outcome in outcomes if outcome.error is not None]
    for code in _TELLING:
        for error in errors:
            if error.errno == code:
                return _naming_full(outcomes) if code == errno.ENOSPC else error
    connected = [error for error in errors if error.errno != errno.ENOTCONN]
    if connected:
        return connected[-1]
    return errors[-1] if errors else fail(errno.ENOTCONN)


def _naming_full(outcomes: Collection[Outcome[Any]]) -> OSError:
    """ENOSPC, with the names of all children that are full."""
    full = [outcome for outcome in outcomes if outcome.errno == errno.ENOSPC]
    error = fail(errno.ENOSPC, ", ".join(outcome.child.name for outcome in full))
    unknown = any(outcome.error is not None and is_outcome_unknown(outcome.error) for outcome in full)
    return outcome_unknown(error) if unknown else error


@contextmanager
def naming_full_copy(name: str) -> Iterator[None]:
    """Calls of one copy: if its disk is full, the error says which copy that is. Its own error names only a path."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise fail(error.errno, name) from error
        raise


def symmetric_error(outcomes: Collection[Outcome[Any]]) -> OSError | None:
    """The error, if all children failed alike, and none with an unknown outcome. Then the copies are still alike.
    Otherwise None.

    Different errors about names count as alike. While another client fills a folder, one brick may refuse to replace it
    with ESTALE, and another one with ENOTEMPTY.
    """
    errors = [outcome.error for outcome in outcomes if outcome.error is not None]
    codes = {error.errno for error in errors}
    if len(errors) < len(outcomes) or not errors or any(map(is_outcome_unknown, errors)):
        return None
    if len(codes) == 1:
        return errors[0]
    return combined_error(outcomes) if codes <= _NAMES_DO_NOT_FIT else None


# --- after the fop -----------------------------------------------------------------------------------------------


@frozen
class Verdict:
    """The result of a fop that was wound to several children.

    After an error there are two cases. With `outcome_unknown`, the copies may differ. Otherwise they are alike.
    """

    succeeded: frozenset[int]
    blame: frozenset[int]
    """The children that missed the change. The marks against them go to the children that `succeeded`."""
    error: OSError | None = None
    """None: the fop succeeded."""
    outcome_unknown: bool = False


def unanimous(outcomes: Collection[Outcome[Any]]) -> bool:
    """True if the fop succeeded on all children with the same result. Then there is nothing to judge."""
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
    witnesses: frozenset[int] = NOBODY,
    stand_ins: frozenset[int] = NOBODY,
) -> Verdict:
    """Decide on the outcomes of a fop. `outcomes` has only the children that got the fop. `good_before` are the copies
    that were good when it began. The `stand_ins` need no bytes, and so miss none. Those that are up are `witnesses`:
    they count towards the quorum.

    1. All failed alike, a good copy among them: it is an error, and the copies are alike.
    2. Fewer than a quorum succeeded: it is an error with an unknown outcome.
    3. No good copy succeeded: the same. The change exists only on copies that a heal will overwrite, so a success would
       be taken back later.
    4. Otherwise it is a success. All children that did not succeed are blamed.
    """
    succeeded = frozenset(child for child, outcome in outcomes.items() if outcome.ok)
    if symmetric_error(outcomes.values()) is not None and not outcomes.keys().isdisjoint(good_before):
        return Verdict(succeeded, frozenset(), _refusal(outcomes, good_before))
    if not quorum.met(succeeded | witnesses):
        error = _refusal(outcomes, good_before)
        if error.errno == errno.ENOSPC and succeeded and len(outcomes) < quorum.children:
            error.filename = f"{error.filename}: {quorum.count} of {quorum.children} copies must take a change, so make"
            error.filename += " room there, or bring back a copy that is away"
        return Verdict(succeeded, frozenset(), error, outcome_unknown=True)
    if not succeeded & frozenset(good_before):
        # Case 3.
        lost = [outcomes[child] for child in good_before if child in outcomes]
        return Verdict(succeeded, frozenset(), combined_error(lost), outcome_unknown=True)
    return Verdict(succeeded, frozenset(range(quorum.children)) - succeeded - stand_ins)


def _refusal(outcomes: Mapping[int, Outcome[Any]], good_before: Collection[int]) -> OSError:
    """The error of the good copies. Errors of stale copies do not count: a name may be missing only there."""
    failed = [outcomes[child] for child in good_before if child in outcomes and not outcomes[child].ok]
    return combined_error(failed) if failed else fail(errno.ENOTCONN, "below quorum")


def shortest_fails(outcomes: Mapping[int, Outcome[Any]]) -> None:
    """Make each write that was shorter than the longest one an error: that child has missed a part. A disk writes short
    when it is full, so the error is ENOSPC."""
    counts = {child: outcome.value.count for child, outcome in outcomes.items() if isinstance(outcome.value, Written)}
    most = max(counts.values(), default=0)
    for child, count in counts.items():
        if count < most:
            outcomes[child].value = None
            outcomes[child].error = fail(errno.ENOSPC, f"{count} of {most} bytes written")


def strangers_fail(outcomes: Mapping[int, Outcome[Any]], good_before: Collection[int], new: Gfid | None) -> None:
    """Make a change of names an error on each child where it ended with another object than on the good copies.

    This happens where a copy has missed something. A rename moves the object that it finds at the name, and `create`
    without O_EXCL opens that object. Where it finds none, `create` makes `new`.

    If some good copies had an object there and others made `new`, the older object is right. If good copies had two
    different objects, none is known to be right, and all fail.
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
            outcomes[child].error = fail(errno.EIO, "another object stands at this name")


# --- which copies may be read ------------------------------------------------------------------------------------


@define
class Copy:
    """One copy of an object, as the child described it."""

    iatt: Iatt
    record: Record


def contents_of(iatt: Iatt) -> tuple[Kind, ...]:
    """The kinds of changes that an object of this type can miss."""
    if iatt.is_dir:
        return CONTENTS_OF_DIRECTORY
    return CONTENTS_OF_FILE if iatt.is_file else CONTENTS_OF_OTHERS


def accusers(copies: Mapping[int, Copy], child: int) -> frozenset[int]:
    """The copies that blame this one for the bytes of a file, and hold bytes themselves."""
    blaming = frozenset(other for other, copy in copies.items() if copy.record.pending[child][Kind.DATA])
    return blaming - {child} - stand_ins(copies) if blaming else NOBODY


def later_than_accusers(copies: Mapping[int, Copy]) -> frozenset[int]:
    """The whole copies of a file that are blamed, blame none, and were written after all their `accusers`. A time was
    set back, or a person has edited the blamed copy, or has restored one that blames it."""
    later = NOBODY
    for child, copy in copies.items():
        if copy.iatt.is_file and copy.iatt.size and not copy.record.accuses and not any(copy.record.incomplete):
            times = [copies[other].iatt.mtime_ns for other in accusers(copies, child)]
            if times and copy.iatt.mtime_ns > max(times) + CLOCKS_DIFFER_NS:
                later |= {child}
    return later


def stamp_rules_out_edit(drift: object, file: Iatt, journaled: Stood, resyncing: bool, may_be_newer: bool) -> bool:
    """Return whether a replica's stamp proves that the journal entry may be applied to its file.

    Only the answer `UNCHANGED` is proof, and only of the writer, not of the version. So it does not count if:

    - the entry does not describe a state of this very file;
    - the replica is `resyncing`: it has lost its pending counters, and may hold a write that no other replica has;
    - the replica `may_be_newer` than those that blame it: they may have been rolled back, along with their journals.
    """
    is_journaled = file.is_file and any(each.gfid == file.gfid and each.size >= 0 for each in journaled.each)
    return drift == UNCHANGED and is_journaled and not resyncing and not may_be_newer


def with_agreed_drift(xdata: Xdata | None, outcomes: Iterable[Outcome[Any]]) -> Xdata | None:
    """Remove the drift from one replica's xdata unless every online replica that has the file returned the same."""
    if not xdata or DRIFT_KEY not in xdata:
        return xdata
    holders = [each.value for each in outcomes if each.errno not in (errno.ENOENT, errno.ESTALE, errno.ENOTCONN)]
    if all(reply is not None and (reply.xdata or {}).get(DRIFT_KEY) == xdata[DRIFT_KEY] for reply in holders):
        return xdata
    return {name: value for name, value in xdata.items() if name != DRIFT_KEY}


def stand_ins(copies: Mapping[int, Copy]) -> frozenset[int]:
    """The copies of a file that are to hold no bytes, if any copy says so. One that has missed bytes may also have
    missed that this was changed."""
    said = {child: copy.record.stand_ins for child, copy in copies.items() if copy.iatt.is_file}
    if not any(said.values()):
        return NOBODY
    current = unblamed(copies, (Kind.DATA,))
    return NOBODY.union(*(each for child, each in said.items() if child in current or not current))


def readable(copies: Mapping[int, Copy], kinds: Sequence[Kind] = ()) -> frozenset[int]:
    """The complete copies that no copy blames; with `kinds`, those not blamed for these kinds of changes. Empty: no
    copy is known to be good (split-brain, or only a part of the file is here).

    Stand-ins are left out for every kind: their attributes tell no size.

    Directories are an exception. If each copy lacks names that another one has, all are readable, and each name is
    judged by itself.
    """
    good = unblamed(copies, kinds) - stand_ins(copies)
    if not good and any(copy.iatt.is_dir for copy in copies.values()):
        return unblamed(copies, [kind for kind in kinds or CONTENTS_OF_DIRECTORY if kind is not Kind.ENTRY])
    return good


def unblamed(copies: Mapping[int, Copy], kinds: Sequence[Kind] = ()) -> frozenset[int]:
    """The copies that have missed nothing, as far as any copy says."""
    good = set(copies)
    for witness, copy in copies.items():
        if copy.record.marked:
            asked = tuple(kinds) or contents_of(copy.iatt)
            good -= {child for child in good if copy.record.blames(child, asked)}
            if copy.record.lacks(asked):
                good.discard(witness)
    return frozenset(good)


def certain(
    good: Mapping[int, Copy], changing: bool, quorum: Quorum, witnesses: frozenset[int] = NOBODY
) -> frozenset[int]:
    """The copies that strict reads may use. There are some only if a quorum of copies is good, all of them are alike,
    and no change is under way. Then every other strict reader gets the same answer. Good stand-ins are `witnesses`."""
    iatts = [copy.iatt for copy in good.values()]
    alike = not conflict(iatts) and len({iatt.size for iatt in iatts if iatt.is_file}) <= 1
    return frozenset(good) if alike and not changing and quorum.met(good.keys() | witnesses) else frozenset()


def conflict(iatts: Collection[Iatt]) -> str:
    """Why these cannot be copies of one object; "" if they can."""
    if len(iatts) < 2:
        return ""
    if len({iatt.gfid for iatt in iatts}) > 1:
        return "the copies have different gfids"
    if len({iatt.kind for iatt in iatts}) > 1:
        return "the copies are of different types"
    return ""


def weight(children: Collection[int]) -> tuple[int, int]:
    """For comparing groups of copies that disagree: the larger group wins; of equal ones, that with the first child."""
    return len(children), -min(children, default=0)


def knowing(copies: Mapping[int, Copy], majority: int | None) -> frozenset[int]:
    """The copies that know in which directory an object is: they missed no move that others saw. `copies` holds the
    marks for missed moves. Empty if there are no such marks, or if the copies blame each other."""
    if not any(copy.record.marked for copy in copies.values()):
        return frozenset()
    found = direction(copies, Kind.METADATA, majority)
    return frozenset() if found.split else found.sources


def standing(
    found: Mapping[int, Iatt],
    copies: Mapping[Gfid, Mapping[int, Copy]],
    voters: Collection[int],
    majority: int | None,
    took_part: Collection[int] = (),
) -> tuple[Gfid | None, frozenset[int]]:
    """Decide which object stands at a name, in a directory of which no copy is known to be right.

    `found` is what each voter has at the name. `copies` holds, for each object found, its copies under any name, with
    the marks for missed moves. A copy that is not in there has no say about the object. Returns the object (None:
    nothing stands there), and the voters that are right about it.

    An object that a voter has must not be lost. But a name can have only one object, and an object only one place:

    1. The marks say that one of the objects is rightly here: it stands here.
    2. The marks say of all of them that they were moved away: nothing stands here.
    3. Otherwise it is the object that most voters have here; but nothing, if more voters have that object elsewhere.

    Of groups of equal size, the one with the first child decides. The voters that `took_part` in the change count
    first: the others were away, so clients may have seen the result and built on it.
    """

    def say(group: frozenset[int]) -> tuple[tuple[int, int], ...]:
        return weight(group.intersection(took_part)), weight(group)

    holders = {
        iatt.gfid: frozenset(child for child in copies[iatt.gfid] if child in found and found[child].gfid == iatt.gfid)
        for iatt in found.values()
    }
    right = {gfid: knowing(copies[gfid], majority) & frozenset(voters) for gfid in holders}
    stays = [gfid for gfid in holders if holders[gfid] & right[gfid]]
    if stays:
        gfid = max(stays, key=lambda gfid: weight(holders[gfid] & right[gfid]))
        return gfid, holders[gfid] & right[gfid]
    unknown = [gfid for gfid in holders if not right[gfid]]
    if not unknown:
        return None, frozenset().union(*right.values())
    gfid = max(unknown, key=lambda gfid: say(holders[gfid]))
    elsewhere = frozenset(child for child in copies[gfid] if child in voters and child not in found)
    if say(elsewhere) > say(holders[gfid]) or not holders[gfid]:
        return None, elsewhere
    return gfid, holders[gfid]


# --- which copy heals which --------------------------------------------------------------------------------------


@frozen
class Direction:
    """Which copies are healed from which, for one kind of change."""

    sources: frozenset[int]
    """The good copies."""
    sinks: frozenset[int]
    """The copies to be healed from them."""
    split: bool = False
    """No copy is known to be right: split-brain."""


def direction(copies: Mapping[int, Copy], kind: Kind, majority: int | None) -> Direction:
    """Decide from the marks which copies are right. `majority` is `Quorum.majority`.

    A copy that blames itself cannot blame others. One that has only a part of the file, or is to hold no bytes, is
    never right about these, but what it says of others counts. Then there are three cases:

    1. Some copies are blamed by no other copy: they are right.
    2. All are blamed, and there is a `majority`: a copy that so many others blame is outvoted. The rest is right if
       only outvoted copies blame it.
    3. Otherwise it is split-brain.
    """
    members = frozenset(copies)
    complete = frozenset(child for child in members if not copies[child].record.lacks((kind,)))
    if kind is Kind.DATA:
        complete -= stand_ins(copies)
    self_accusing = {i for i in members if copies[i].record.pending[i][kind]}
    accusers = {
        j: {i for i in members - self_accusing if i != j and copies[i].record.pending[j][kind]} for j in members
    }
    sources = frozenset(j for j in complete if not accusers[j])
    if not sources and majority is not None:
        outvoted = frozenset(j for j in members if len(accusers[j]) >= majority)
        if outvoted and not any(accusers[j] - outvoted for j in members - outvoted):
            sources = complete - outvoted
    if not sources:
        return Direction(frozenset(), members, split=True)
    return Direction(sources, members - sources)


def witnessed(copies: Mapping[int, Copy], kind: Kind) -> dict[int, int]:
    """By child, how many changes of unknown outcome it saw. If there are any, copies may differ though none is
    blamed."""
    pending = {i: [counters[kind] for counters in copy.record.pending] for i, copy in copies.items()}
    others = {i: sum(counts) - counts[i] for i, counts in pending.items()}
    return {
        i: copy.record.dirty[kind]
        + (others[i] if pending[i][i] else 0)
        + (pending[i][i] if others[i] or not any(others.values()) else 0)
        for i, copy in copies.items()
    }


def taking_part(directory: Mapping[int, Copy]) -> frozenset[int]:
    """The copies of a directory to which a change of names was announced."""
    return frozenset(child for child, copy in directory.items() if copy.record.dirty[Kind.ENTRY])


def best_file(copies: Mapping[int, Copy], candidates: Collection[int]) -> int:
    """Choose among copies of a file that are not blamed: the largest; of equal ones, the copy that saw most changes of
    unknown outcome; then the first. Times are not compared, as wrong clocks of bricks must change nothing (I27)."""
    seen = witnessed(copies, Kind.DATA)
    return max(candidates, key=lambda child: (copies[child].iatt.size, seen[child], -child))
