"""The invariants of one replicated change under faults.

Each is a function that takes a `Trial`, the record of one change, and yields a message for every violation. Reports
refer to an invariant by its name, which `MEANINGS` explains.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import combinations
from typing import Any

import attrs

from volgraph.graph import Gfid
from volgraph.translators.storage.memory import Item

from ..payloads import ALPHABET, as_source, excerpts
from .injection import Moment, Phase

type Image = Mapping[str, Item]
type Marks = Mapping[Gfid, Mapping[str, tuple[int, ...]]]
type Value = bytes | None
"""What a reader sees of the change: the file's contents or the gfid at the name, or None if it does not exist."""
type Quorum = Callable[[Collection[int]], bool]
"""A predicate that says whether the children with the given indices form a quorum."""

ARBITER_OFFSET = 1 << 30
"""Added to the data counter that blames a replica which stores no contents for the file."""
INCOMPLETE = ".volgraph-incomplete"
"""The suffix of the xattr key with which a replica marks its own data as incomplete."""


def any_child(present: Collection[int]) -> bool:
    return bool(present)


@attrs.frozen
class Majority:
    """A quorum of more than half of `children`, or exactly half if that includes the first child."""

    children: int

    def __call__(self, present: Collection[int]) -> bool:
        return 2 * len(present) > self.children or (2 * len(present) == self.children and 0 in present)


def intersecting(quorum: Quorum, children: int) -> bool:
    """Return whether all quorums overlap. Only then does a read from one quorum always see a write to another."""
    groups = [set(group) for group in quorums(quorum, children)]
    return all(one & other for one in groups for other in groups)


def quorums(quorum: Quorum, children: int) -> list[tuple[int, ...]]:
    """Return every group of children that is a quorum, smallest first."""
    return [group for size in range(1, children + 1) for group in combinations(range(children), size) if quorum(group)]


@attrs.define
class Trial:
    """The record of one change under one fault schedule. Per-child sequences are indexed by child."""

    children: Sequence[str]
    quorum: Quorum
    before: Value
    after: Value
    between: Sequence[Value] = ()
    """Intermediate values that are also allowed after a failure, since a multi-step change may be partly applied."""
    refusal: int = 0
    """The errno with which the change must fail, or 0 if it must succeed."""
    below: Mapping[str, Collection[int]] = attrs.field(factory=dict)
    """Maps each node's name to the children below it. With nested replicators, one replica spans several."""
    moments: Sequence[Moment] = ()
    """The fops between the replicator and its children during the change."""
    error: OSError | None = None
    """The error that the caller got, or None on success."""
    held: Sequence[Value] = ()
    """The value that each child holds for the changed object. Empty if the stored format is unknown."""
    images: Sequence[Image] = ()
    marks: Sequence[Marks] = ()
    owing: frozenset[int] = frozenset()
    """The children that had a late reply outstanding when this was recorded."""
    left_behind: object = None
    """A fingerprint of the bricks. A new client reads the same from bricks with equal fingerprints."""
    readings: Sequence[tuple[str, Value | OSError]] = ()
    """The reads after the faults, as (client, result).

    The client that made the change comes first, followed by new clients, each of which can reach a quorum.
    """
    false_report: str = ""
    """What a heal under faults reported incorrectly, or ""."""
    heal_error: str = ""
    """Why the heal did not finish cleanly, or "". If `healed_images` is empty, no heal was run."""
    healed_value: Value | OSError = None
    healed_images: Sequence[Image] = ()
    healed_marks: Sequence[Marks] = ()
    read_owners: frozenset[bytes] = frozenset()
    """The lock owners in `moments` that first appear after the change, in the read while a reply is outstanding."""
    first_readings: Sequence[tuple[str, Value | OSError]] = ()
    """The reads of new clients that each found the bricks as the faults had left them, before any read repair."""

    @property
    def acked(self) -> bool:
        """Whether the caller got the expected result: success, or the errno in `refusal`."""
        return (self.error.errno if self.error else 0) == self.refusal

    @property
    def possible(self) -> tuple[Value, ...]:
        """The values that a reader may see. The outcome of a failed change is unknown."""
        return (self.after,) if self.acked else (self.before, *self.between, self.after)

    def ends_like(self, other: Trial) -> None:
        """Reuse the new clients' reads and the heal results of a trial that left the bricks in the same state."""
        self.readings = [*self.readings, *other.readings[1:]]
        self.first_readings = other.first_readings
        self.heal_error, self.healed_value = other.heal_error, other.healed_value
        self.healed_images, self.healed_marks = other.healed_images, other.healed_marks

    @property
    def blame(self) -> dict[int, set[int]]:
        """Maps each child to the children that it blames."""
        keys = {f"trusted.afr.{name}": number for number, name in enumerate(self.children)}
        return {
            number: {keys[key] for counters in marks.values() for key in counters if key in keys}
            for number, marks in enumerate(self.marks)
        }

    @property
    def trusted(self) -> list[int]:
        """The children that no unblamed child blames."""
        blame = self.blame
        blamed = set().union(*blame.values()) if blame else set()
        return [one for one in blame if not any(one in blame[other] for other in blame if other not in blamed)]

    @property
    def torn(self) -> bool:
        """Whether each kind of change has a good replica, but none is good for all. Reads then fail until a heal."""
        keys = {f"trusted.afr.{name}": bricks for name, bricks in self.below.items()}
        bad: list[set[int]] = [set(), set(), set()]
        for child, marks in enumerate(self.marks):
            for counters in marks.values():
                for key, counts in counters.items():
                    lacking = (child,) if key.endswith(INCOMPLETE) else keys.get(key, ())
                    for kind, count in zip(bad, counts, strict=False):
                        kind.update(lacking if count else ())
        return len(set().union(*bad)) == len(self.children) > max(map(len, bad))


type Check = Callable[[Trial], Iterator[str]]


def acked_is_kept(trial: Trial) -> Iterator[str]:
    """acked-writes-kept: an acknowledged change is readable, and is on a replica that no unblamed replica blames.

    It may be unreadable if the replicas are `torn`, or if every child that has the change is blamed or has a late reply
    outstanding. A change that must fail never succeeds.

    If the stored format is unknown, a client that reaches all bricks must read the change, at the latest after a heal.
    """
    if trial.refusal and trial.error is None:
        yield "a change that had to fail was acknowledged"
    if not trial.acked:
        return
    if not trial.held:
        if isinstance(trial.healed_value, OSError):
            yield f"a new client of all bricks cannot read the acknowledged change: {trial.healed_value}"
        return
    having = {child for child in trial.trusted if trial.held[child] == trial.after}
    if not having:
        yield "the acknowledged change is on no trusted replica"
    who, seen = trial.readings[0]
    if trial.owing:
        having -= trial.owing.union(*trial.blame.values())
    if isinstance(seen, OSError) and not trial.torn and having:
        yield f"{who} cannot read the acknowledged change: {seen}"


def _instead_of(found: object, expected: object) -> str:
    shown = as_source(found), as_source(expected)
    if isinstance(found, bytes) and isinstance(expected, bytes) and len(shown[0]) > len(ALPHABET):
        shown = excerpts(found, expected)
    return ", not ".join(shown)


def reads_are_current(trial: Trial) -> Iterator[str]:
    """no-stale-reads: a read after an ack returns the acknowledged value or an error.

    After a failed change it may return the old value, the new one or an intermediate one.
    """
    for who, seen in (*trial.first_readings, *trial.readings):
        if not isinstance(seen, OSError) and seen not in trial.possible:
            yield f"{who} read {_instead_of(seen, trial.possible[0])}"


def reads_are_monotonic(trial: Trial) -> Iterator[str]:
    """monotonic-reads: a failed change may take effect. After one read has seen it, all later reads see it."""
    stages = [trial.before, *trial.between, trial.after]
    seen_by, latest = "", 0
    for who, seen in trial.readings:
        if isinstance(seen, OSError) or seen not in stages:
            continue
        if seen not in stages[latest:]:
            yield f"{who} read {as_source(seen)}, although {seen_by} had read {as_source(stages[latest])} before"
        else:
            seen_by, latest = who, stages.index(seen, latest)


def success_had_quorums(trial: Trial) -> Iterator[str]:
    """quorum-in-every-phase: a change succeeds only if each phase had a quorum, and stops at the first without one.

    The post-op needs a quorum only if it has to record that a replica missed the change. Each lock owner identifies one
    transaction. A heal that a later read starts is not part of the change: it writes only to stale replicas.
    """
    moments = [moment for moment in trial.moments if moment.owner not in trial.read_owners]
    operating = dict.fromkeys(moment.owner for moment in moments if moment.phase is Phase.OP)
    for owner in operating:
        yield from _had_quorums(trial, [moment for moment in moments if moment.owner == owner])
    if not operating:
        yield from _had_quorums(trial, moments)


def _had_quorums(trial: Trial, moments: Sequence[Moment]) -> Iterator[str]:
    done = {phase: _succeeded(trial, moments, phase) for phase in (Phase.LOCK, Phase.PRE_OP, Phase.OP)}
    operated = done[Phase.OP]
    if trial.acked and not trial.refusal:
        if operated is not None and len(operated) < len(trial.children):
            done[Phase.POST_OP] = _succeeded(trial, moments, Phase.POST_OP) or set()
        for phase, children in done.items():
            if children is not None and not trial.quorum(children):
                yield f"acknowledged although the {phase.value} succeeded on only {len(children)}"
    if operated is not None:
        for phase in (Phase.LOCK, Phase.PRE_OP):
            children = done[phase]
            if children is not None and not trial.quorum(children):
                yield f"the op started although the {phase.value} succeeded on only {len(children)}"


def _succeeded(trial: Trial, moments: Sequence[Moment], phase: Phase) -> set[int] | None:
    """Return the children on which the replicator saw all fops of a phase succeed, or None if it had no fops."""
    outcomes: dict[int, bool] = {}
    for moment in moments:
        if moment.phase is Phase.FSYNC and phase is Phase.POST_OP:
            break  # later post-ops record a failure to persist the change, which does not affect its success
        if moment.phase is phase and (moment.tells or phase is not Phase.POST_OP):
            child = trial.children.index(moment.child)
            outcomes[child] = outcomes.get(child, True) and moment.succeeded
    return {child for child, succeeded in outcomes.items() if succeeded} if outcomes else None


def blame_is_sound(trial: Trial) -> Iterator[str]:
    """sound-blame: no replica blames itself, and one with all acknowledged changes is not blamed by an unblamed one."""
    for child, blamed in trial.blame.items():
        if child in blamed:
            yield f"{trial.children[child]} blames itself"
    if not any(trial.held[child] in trial.possible for child in trial.trusted):
        yield "no trusted replica has all acknowledged changes"


def differences_are_marked(trial: Trial) -> Iterator[str]:
    """differences-recorded: wherever replicas differ, some replica has a nonzero changelog counter.

    For a directory entry the counter is on the parent directory; otherwise it is on the object itself.
    """
    marked = {gfid for marks in trial.marks for gfid in marks}
    found = [_by_gfid(image) for image in trial.images]
    for directory, name in sorted({place for names, _ in found for place in names}):
        present = {names.get((directory, name)) for names, _ in found}
        if len(present) > 1 and directory not in marked:
            yield f"the replicas differ at {name!r} in {directory.text}, without a pending counter"
    for gfid in sorted({gfid for _, objects in found for gfid in objects}):
        copies = [objects[gfid] for _, objects in found if gfid in objects]
        if any(copy != copies[0] for copy in copies) and gfid not in marked:
            yield f"the replicas of {gfid.text} differ, without a pending counter"


def conflicts_are_not_read(trial: Trial) -> Iterator[str]:
    """split-brain-not-read: reads fail if every replica of an object is blamed for the same kind of change."""
    blamed: dict[tuple[Gfid, int], set[int]] = {}
    keys = {f"trusted.afr.{name}": number for number, name in enumerate(trial.children)}
    for marks in trial.marks:
        for gfid, counters in marks.items():
            for key in keys.keys() & counters.keys():
                for kind, count in enumerate(counters[key]):
                    if count:
                        blamed.setdefault((gfid, kind), set()).add(keys[key])
    split = [gfid for (gfid, _), children in blamed.items() if len(children) == len(trial.children)]
    for who, seen in trial.readings:
        if split and not isinstance(seen, OSError):
            yield f"{who} read {as_source(seen)}, although every replica of {split[0].text} is blamed by another"


def objects_are_in_one_place(trial: Trial) -> Iterator[str]:
    """unique-gfids: on each replica, a gfid identifies one object, and a directory has one parent.

    Gfids are compared across replicas by differences-recorded.
    """
    copies = [*zip(trial.children, trial.images, strict=False), *zip(trial.children, trial.healed_images, strict=False)]
    for child, image in copies:
        objects: dict[Gfid, tuple[str, Item]] = {}
        for path, item in image.items():
            other, same = objects.setdefault(item.gfid, (path, item))
            if path != other and (item.kind == "directory" or item != same):
                yield f"{item.gfid.text} is both {other} and {path} on {child}"


def _by_gfid(image: Image) -> tuple[dict[tuple[Gfid, str], Gfid], dict[Gfid, Item]]:
    """Index an image: return its gfids by (directory, name), and its objects by gfid."""
    names = {}
    for path, item in image.items():
        above, _, name = path.rpartition("/")
        if name:
            names[image[above or "/"].gfid, name] = item.gfid
    return names, {item.gfid: item for item in image.values()}


def healing_converges(trial: Trial) -> Iterator[str]:
    """heal-converges: after a fault-free heal, the replicas are equal, no counter is left, and the value is allowed."""
    if trial.false_report:
        yield f"a heal under faults gave a false report: {trial.false_report}"
    if trial.heal_error:
        yield f"the heal left work: {trial.heal_error}"
    if not trial.healed_images:
        return
    for child, image in enumerate(trial.healed_images if trial.held else ()):
        if image != trial.healed_images[0]:
            yield f"{trial.children[child]} still differs from {trial.children[0]}"
    for child, marks in enumerate(trial.healed_marks):
        if marks:
            yield f"{trial.children[child]} still has pending counters: {dict(marks)}"
    if trial.healed_value not in trial.possible:
        yield f"healed to {_instead_of(trial.healed_value, trial.possible[0])}"


def stragglers_are_fenced(trial: Trial) -> Iterator[str]:
    """stragglers-fenced: nothing is sent to a child that has a late reply outstanding.

    The exception is a fop that directly follows an unlock by the same owner. The replicator sends the two together,
    before it can know that the first is late.
    """
    last: dict[str, Moment] = {}
    for moment in trial.moments:
        before = last.get(moment.child)
        if moment.owing and not (before and before.owner == moment.owner and before.phase is Phase.UNLOCK):
            yield f"{moment.child} was sent {moment.fop} while its reply was outstanding"
        last[moment.child] = moment


INVARIANTS: dict[str, Check] = {
    "acked-writes-kept": acked_is_kept,
    "no-stale-reads": reads_are_current,
    "monotonic-reads": reads_are_monotonic,
    "quorum-in-every-phase": success_had_quorums,
    "sound-blame": blame_is_sound,
    "differences-recorded": differences_are_marked,
    "heal-converges": healing_converges,
    "split-brain-not-read": conflicts_are_not_read,
    "unique-gfids": objects_are_in_one_place,
    "stragglers-fenced": stragglers_are_fenced,
}


def broken_by(trial: Trial, invariants: Collection[str] = tuple(INVARIANTS)) -> list[tuple[str, str]]:
    """Return every violation in a trial as (invariant, message)."""
    return [(name, wrong) for name in invariants for wrong in INVARIANTS[name](trial)]


# --- descriptions of the invariants -----------------------------------------------------------------------------------
# The keys are the names used in reports, planted bugs and tests.

MEANINGS = {
    "acked-writes-kept": "an acknowledged change is in every successful read, while a quorum that has it is intact",
    "no-stale-reads": "reads of each block are linearizable: no old value is read after a newer one was acknowledged",
    "monotonic-reads": "with strict-reads, once a read has seen a failed change, all later reads see it",
    "quorum-in-every-phase": "a change succeeds only if every phase had a quorum, and stops at the first that had none",
    "sound-blame": "some replica has all acknowledged changes, no unblamed replica blames it, and none blames itself",
    "differences-recorded": "replicas differ only where a pending counter records it, and the heal index lists it",
    "heal-converges": "after the last fault and a heal, the replicas are equal and no counter is left",
    "heal-from-good-source": "an empty, stale or outvoted replica is never the source of a heal",
    "no-resurrection": "an entry whose removal was acknowledged does not reappear",
    "split-brain-not-read": "replicas that blame each other, or have different objects at one name, give EIO",
    "unique-gfids": "a path has one gfid on all replicas, a gfid is one object, and a directory has one parent",
    "atomic-entries": "after a crash, an entry is created, moved or linked completely or not at all",
    "posix-semantics": "every stack behaves like a plain directory",
    "nesting-transparent": "a tree of afrs behaves like one afr, and is up exactly when its quorums are met",
    "unify-placement": "a unify has each file on one child and each directory on all, matching its namespace",
    "offline-is-error": "an offline child causes an error, never ENOENT or a short listing",
    "sound-locks": "conflicting locks are never both held, and no lock outlives its owner's connection",
    "bounded-time": "every operation ends within a bounded virtual time",
    "majority-progress": "a client that reaches a majority gets no error, except in the cases that the guarantees list",
    "no-leaked-fds": "fds, locks and tasks are released once no client uses them",
    "symmetric-replicas": "no brick is special: renaming the bricks renames them in the outcome",
    "clock-independent": "a brick's wrong clock changes nothing",
    "fsync-durable": "fsynced data survives a power loss, and counters never claim more than the disk has",
    "no-lost-versions": "a version of a file, even an out-of-band edit, stays readable until it is removed or replaced",
    "stragglers-fenced": "nothing is sent to a straggler until it has replied to the earlier request",
}


def explained(names: Iterable[str]) -> list[str]:
    """Return one explanatory line per invariant, to append to a report that mentions them."""
    return [f"{each} means: {MEANINGS[each]}" for each in sorted(set(names))]


# --- per-file arbiters ------------------------------------------------------------------------------------------------
# Present per-file arbiters as if they held the file's data, so that the invariants treat them like other replicas.
#
# A replica is presented this way only if it is empty and every replica of the file marks it as an arbiter. A replica
# that has missed data changes is not consulted, since it may also have missed a change of the arbiter role.


def with_arbiters_filled(
    names: Sequence[str], images: Sequence[Image], marks: Sequence[Marks]
) -> tuple[Sequence[Image], Sequence[Marks]]:
    """Return the images and changelogs of the bricks `names`, with arbiters filled in and their markers removed."""
    marked = {gfid for each in marks for gfid, found in each.items() if any(map(_marks_arbiter, found.values()))}
    if not marked:
        return images, marks
    keys = [f"trusted.afr.{name}" for name in names]
    files = {gfid: _File.of(gfid, keys, images, marks) for gfid in marked}
    shown = [
        {path: files[item.gfid].shown(key, item) if item.gfid in files else item for path, item in image.items()}
        for key, image in zip(keys, images, strict=True)
    ]
    return shown, [dict(_without_arbiter_offset(key, each, files)) for key, each in zip(keys, marks, strict=True)]


@attrs.frozen
class _File:
    empty: frozenset[str]
    """The changelog keys of the replicas that are arbiters for this file."""
    behind: frozenset[str]
    """The changelog keys of the replicas that have missed data changes."""
    content: bytes

    @classmethod
    def of(cls, gfid: Gfid, keys: Sequence[str], images: Sequence[Image], marks: Sequence[Marks]) -> _File:
        changelogs = {key: each.get(gfid, {}) for key, each in zip(keys, marks, strict=True)}
        present = {
            key: item.content
            for key, image in zip(keys, images, strict=True)
            for item in image.values()
            if item.gfid == gfid
        }
        behind = frozenset(
            key
            for key in keys
            if any(
                key in changelogs[other] and changelogs[other][key][0] % ARBITER_OFFSET
                for other in keys
                if other != key
            )
        )
        current = [
            {key for key, counters in changelogs[each].items() if _marks_arbiter(counters)}
            for each in present.keys() - behind
        ]
        empty = frozenset(set.intersection(*current) if current else ())
        content = next((present[key] for key in present if key not in empty and key not in behind), b"")
        return cls(empty, behind, content)

    def shown(self, key: str, item: Any) -> Any:
        return item._replace(content=self.content) if key in self.empty and not item.content else item


def _marks_arbiter(counters: Sequence[int]) -> bool:
    return counters[0] // ARBITER_OFFSET == 1


def _without_arbiter_offset(
    key: str, marks: Marks, files: Mapping[Gfid, _File]
) -> Iterator[tuple[Gfid, dict[str, tuple[int, ...]]]]:
    """Yield one brick's changelog counters, without the part that only marks a replica as an arbiter."""
    for gfid, found in marks.items():
        file, left = files.get(gfid), dict(found)
        for about, counters in found.items():
            if file is not None and _marks_arbiter(counters) and (about in file.empty or key in file.behind):
                left[about] = counters[0] - ARBITER_OFFSET, *counters[1:]
        if left := {about: counters for about, counters in left.items() if any(counters)}:
            yield gfid, left
