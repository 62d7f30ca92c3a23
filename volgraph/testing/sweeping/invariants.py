"""The invariants of one replicated change under faults, each as a function.

Each takes a `Trial`, which is the record of one change, and yields a sentence for everything that is wrong with it.
Reports name an invariant by its id; `meanings` says what each id stands for.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import combinations
from typing import TypeAlias

import attrs

from volgraph.graph import Gfid
from volgraph.translators.storage.memory import Item

from ..payloads import ALPHABET, as_source, excerpts
from .fated import Fate, Moment, Phase

Image: TypeAlias = Mapping[str, Item]
Marks: TypeAlias = Mapping[Gfid, Mapping[str, tuple[int, ...]]]
Value: TypeAlias = bytes | None
"""What a reader sees of the change: the contents of the file, or the gfid at the name; None if there is none."""
Quorum: TypeAlias = Callable[[Collection[int]], bool]
"""Is this a quorum, given the indices of the children that are there?"""

INCOMPLETE = ".volgraph-incomplete"
"""How the key ends under which a copy says itself that it lacks bytes."""


def any_child(present: Collection[int]) -> bool:
    return bool(present)


@attrs.frozen
class Majority:
    """More than half of `children`; with an even number, exactly half if it includes the first."""

    children: int

    def __call__(self, present: Collection[int]) -> bool:
        return 2 * len(present) > self.children or (2 * len(present) == self.children and 0 in present)


def intersecting(quorum: Quorum, children: int) -> bool:
    """Do any two quorums share a child? Only then does a reader of one quorum always see a write to another."""
    groups = [set(group) for group in quorums(quorum, children)]
    return all(one & other for one in groups for other in groups)


def quorums(quorum: Quorum, children: int) -> list[tuple[int, ...]]:
    """Every group of children that is a quorum, the smallest first."""
    return [group for size in range(1, children + 1) for group in combinations(range(children), size) if quorum(group)]


@attrs.define
class Trial:
    """The record of one change under one schedule of fates. Lists are by index of the child."""

    children: Sequence[str]
    quorum: Quorum
    before: Value
    after: Value
    between: Sequence[Value] = ()
    """Further values that may be there after a failure: of a change in several steps, some may have happened."""
    refusal: int = 0
    """The errno with which the change must be refused; 0 if it must succeed."""
    below: Mapping[str, Collection[int]] = attrs.field(factory=dict)
    """By node, the children below it. Where a replicator stands over other replicators, a copy has several."""
    moments: Sequence[Moment] = ()
    """The fops between the replicator and its children during the change."""
    error: OSError | None = None
    """The caller's answer; None is success."""
    held: Sequence[Value] = ()
    """What each child holds of the change."""
    images: Sequence[Image] = ()
    marks: Sequence[Marks] = ()
    owing: frozenset[int] = frozenset()
    """The children that owed an answer when this was recorded."""
    left_behind: object = None
    """All that is on the bricks, to be compared: where it is equal, a new client reads the same."""
    readings: Sequence[tuple[str, Value | OSError]] = ()
    """(client, what it read) after the faults: first the client of the change, then new clients, each of which reaches
    a quorum of the children."""
    false_report: str = ""
    """What a heal under faults has wrongly reported, or ""."""
    heal_error: str = ""
    """Why the heal did not end clean, or "". Without healed images there was no heal."""
    healed_value: Value | OSError = None
    healed_images: Sequence[Image] = ()
    healed_marks: Sequence[Marks] = ()

    @property
    def acked(self) -> bool:
        """Did the caller get the answer that it had to get?"""
        return (self.error.errno if self.error else 0) == self.refusal

    @property
    def possible(self) -> tuple[Value, ...]:
        """The values that a reader may see. The outcome of a failed change is unknown."""
        return (self.after,) if self.acked else (self.before, *self.between, self.after)

    def ends_like(self, other: Trial) -> None:
        """Take over what new clients and a healer found in another trial that left the bricks in the same state."""
        self.readings = [*self.readings, *other.readings[1:]]
        self.heal_error, self.healed_value = other.heal_error, other.healed_value
        self.healed_images, self.healed_marks = other.healed_images, other.healed_marks

    @property
    def faults(self) -> list[tuple[str, Phase, int, Fate]]:
        return [(each.child, each.phase, each.ordinal, each.fate) for each in self.moments if str(each.fate) != "ok"]

    @property
    def blame(self) -> dict[int, set[int]]:
        """By child, the children that it blames."""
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
        """Is there a good copy for each kind of change, but none for all kinds? Then no read succeeds before a heal."""
        keys = {f"trusted.afr.{name}": bricks for name, bricks in self.below.items()}
        bad: list[set[int]] = [set(), set(), set()]
        for child, marks in enumerate(self.marks):
            for counters in marks.values():
                for key, counts in counters.items():
                    lacking = (child,) if key.endswith(INCOMPLETE) else keys.get(key, ())
                    for kind, count in zip(bad, counts, strict=False):
                        kind.update(lacking if count else ())
        return len(set().union(*bad)) == len(self.children) > max(map(len, bad))


Check: TypeAlias = Callable[[Trial], Iterator[str]]


def acked_is_kept(trial: Trial) -> Iterator[str]:
    """I01: an acked change is on a copy that no unblamed copy blames, and it can be read.

    It may be unreadable if the copies are torn, or if each child that has the change is blamed or still owes an answer.
    A change that must be refused is never acked."""
    if trial.refusal and trial.error is None:
        yield "what had to be refused was acked"
    if not trial.acked:
        return
    having = {child for child in trial.trusted if trial.held[child] == trial.after}
    if not having:
        yield "what was acked is on no copy that is trusted"
    who, seen = trial.readings[0]
    if trial.owing:
        having -= trial.owing.union(*trial.blame.values())
    if isinstance(seen, OSError) and not trial.torn and having:
        yield f"what was acked cannot be read by {who}: {seen}"


def _instead_of(found: object, expected: object) -> str:
    shown = as_source(found), as_source(expected)
    if isinstance(found, bytes) and isinstance(expected, bytes) and len(shown[0]) > len(ALPHABET):
        shown = excerpts(found, expected)
    return ", not ".join(shown)


def reads_are_current(trial: Trial) -> Iterator[str]:
    """I02: a read after an ack gives the acked value, or an error; after a failure it gives the old value or the
    new."""
    for who, seen in trial.readings:
        if not isinstance(seen, OSError) and seen not in trial.possible:
            yield f"{who} read {_instead_of(seen, trial.possible[0])}"


def nothing_is_unread(trial: Trial) -> Iterator[str]:
    """I03: a failed change may have happened, but once: after one read has seen it, all later reads see it."""
    stages = [trial.before, *trial.between, trial.after]
    seen_by, latest = "", 0
    for who, seen in trial.readings:
        if isinstance(seen, OSError) or seen not in stages:
            continue
        if seen not in stages[latest:]:
            yield f"{who} read {as_source(seen)}, though {seen_by} had read {as_source(stages[latest])} before"
        else:
            seen_by, latest = who, stages.index(seen, latest)


def success_had_quorums(trial: Trial) -> Iterator[str]:
    """I04: a change succeeds only if each phase had a quorum, and no phase begins without a quorum in those before it.

    The post-op needs a quorum only where it has to record that a copy missed the change. A lock owner stands for one
    transaction.
    """
    operating = dict.fromkeys(moment.owner for moment in trial.moments if moment.phase is Phase.OP)
    for owner in operating:
        yield from _had_quorums(trial, [moment for moment in trial.moments if moment.owner == owner])
    if not operating:
        yield from _had_quorums(trial, trial.moments)


def _had_quorums(trial: Trial, moments: Sequence[Moment]) -> Iterator[str]:
    done = {phase: _succeeded(trial, moments, phase) for phase in (Phase.LOCK, Phase.PRE_OP, Phase.OP)}
    operated = done[Phase.OP]
    if trial.acked and not trial.refusal:
        if operated is not None and len(operated) < len(trial.children):
            done[Phase.POST_OP] = _succeeded(trial, moments, Phase.POST_OP) or set()
        for phase, children in done.items():
            if children is not None and not trial.quorum(children):
                yield f"acked though {phase.value} succeeded on {len(children)} only"
    if operated is not None:
        for phase in (Phase.LOCK, Phase.PRE_OP):
            children = done[phase]
            if children is not None and not trial.quorum(children):
                yield f"op entered though {phase.value} succeeded on {len(children)} only"


def _succeeded(trial: Trial, moments: Sequence[Moment], phase: Phase) -> set[int] | None:
    """The children on which all fops of a phase succeeded, as the replicator heard it; None if the phase had no fop."""
    heard: dict[int, bool] = {}
    for moment in moments:
        if moment.phase is Phase.FSYNC and phase is Phase.POST_OP:
            break  # later post-ops record that a copy could not keep the change, which is no matter of its success
        if moment.phase is phase and (moment.tells or phase is not Phase.POST_OP):
            child = trial.children.index(moment.child)
            heard[child] = heard.get(child, True) and moment.succeeded
    return {child for child, succeeded in heard.items() if succeeded} if heard else None


def blame_is_sound(trial: Trial) -> Iterator[str]:
    """I05: no copy blames itself, and some copy with all acked changes is not blamed by an unblamed one."""
    for child, blamed in trial.blame.items():
        if child in blamed:
            yield f"{trial.children[child]} blames itself"
    if not any(trial.held[child] in trial.possible for child in trial.trusted):
        yield "no copy that is trusted holds all that was acked"


def differences_are_marked(trial: Trial) -> Iterator[str]:
    """I06: where copies differ, a mark on some copy says so: for a name the mark is at its directory, else at the
    object."""
    marked = {gfid for marks in trial.marks for gfid in marks}
    found = [_by_gfid(image) for image in trial.images]
    for directory, name in sorted({place for names, _ in found for place in names}):
        there = {names.get((directory, name)) for names, _ in found}
        if len(there) > 1 and directory not in marked:
            yield f"the copies differ in what stands at {name!r} in {directory.text}, and no mark says so"
    for gfid in sorted({gfid for _, objects in found for gfid in objects}):
        copies = [objects[gfid] for _, objects in found if gfid in objects]
        if any(copy != copies[0] for copy in copies) and gfid not in marked:
            yield f"the copies of {gfid.text} differ, and no mark says so"


def conflicts_are_not_read(trial: Trial) -> Iterator[str]:
    """I12: if each copy of an object is blamed by another for the same kind of change, reads fail."""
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
            yield f"{who} read {as_source(seen)}, though every copy of {split[0].text} is blamed by another"


def objects_are_in_one_place(trial: Trial) -> Iterator[str]:
    """I13: on each copy one gfid is one object, and a directory has one parent. I06 compares the gfids of several
    copies."""
    copies = [*zip(trial.children, trial.images, strict=False), *zip(trial.children, trial.healed_images, strict=False)]
    for child, image in copies:
        objects: dict[Gfid, tuple[str, Item]] = {}
        for path, item in image.items():
            other, same = objects.setdefault(item.gfid, (path, item))
            if path != other and (item.kind == "directory" or item != same):
                yield f"{item.gfid.text} is both {other} and {path} on {child}"


def _by_gfid(image: Image) -> tuple[dict[tuple[Gfid, str], Gfid], dict[Gfid, Item]]:
    """The gfids of an image by directory and name, and its objects by gfid."""
    names = {}
    for path, item in image.items():
        above, _, name = path.rpartition("/")
        if name:
            names[image[above or "/"].gfid, name] = item.gfid
    return names, {item.gfid: item for item in image.values()}


def healing_converges(trial: Trial) -> Iterator[str]:
    """I07: after the faults and a heal all copies are equal, no mark is left, and the value is a possible one."""
    if trial.false_report:
        yield f"a disturbed heal did not end clean: {trial.false_report}"
    if trial.heal_error:
        yield f"the heal did not end clean: {trial.heal_error}"
    if not trial.healed_images:
        return
    for child, image in enumerate(trial.healed_images):
        if image != trial.healed_images[0]:
            yield f"{trial.children[child]} still differs from {trial.children[0]}"
    for child, marks in enumerate(trial.healed_marks):
        if marks:
            yield f"{trial.children[child]} still bears marks: {dict(marks)}"
    if trial.healed_value not in trial.possible:
        yield f"healed to {_instead_of(trial.healed_value, trial.possible[0])}"


def laggards_are_left_alone(trial: Trial) -> Iterator[str]:
    """Nothing is sent to a child that owes an answer, except right after an unlock of the same owner: the replicator
    sends the two together, before it can know."""
    last: dict[str, Moment] = {}
    for moment in trial.moments:
        before = last.get(moment.child)
        if moment.owing and not (before and before.owner == moment.owner and before.phase is Phase.UNLOCK):
            yield f"{moment.child} owes an answer, and is sent {moment.fop}"
        last[moment.child] = moment


INVARIANTS: dict[str, Check] = {
    "I01": acked_is_kept,
    "I02": reads_are_current,
    "I03": nothing_is_unread,
    "I04": success_had_quorums,
    "I05": blame_is_sound,
    "I06": differences_are_marked,
    "I07": healing_converges,
    "I12": conflicts_are_not_read,
    "I13": objects_are_in_one_place,
    "fence": laggards_are_left_alone,
}


def broken_by(trial: Trial, invariants: Collection[str] = tuple(INVARIANTS)) -> list[tuple[str, str]]:
    """Every (invariant, what is wrong) of a trial."""
    return [(name, wrong) for name in invariants for wrong in INVARIANTS[name](trial)]
