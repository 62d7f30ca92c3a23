"""The outcomes of a scene's operations, and the guarantees that they must meet.

Each key is judged on its own. It holds a list of values: a put or a replace leaves one, an append adds one, and an
erasure leaves none. One order of the operations must explain every read (linearizability). A failed change takes effect
at most once, at any time after its call. These outcomes are legal too:

- Of concurrent appends, one may overwrite another, as in a register without locks.
- A power loss may undo a change that was read but not yet acknowledged. Without strict reads, so may any read.
- A change in place may be seen half done. It may stay so if it fails or races with another.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

import attrs

from .._common import describe_error
from .scene import ERASURES, LAST, WRITES

type Contents = tuple[str, ...]
"""The names of the values in a file, in order."""
VALUES_SHOWN = 5
REFUSALS = ("ENOENT", "EOPNOTSUPP", "ENOTSUP")
"""The errors after which an erasure cannot take effect any more."""


@attrs.define(eq=False)
class Done:
    """A client's operation. `value` is what it wrote, or the last value that it read. None stands for nothing."""

    client: str
    does: str
    key: str
    called: float
    value: str | None = None
    returned: float = math.inf
    error: str = ""
    fault: Exception | None = None
    """An unexpected exception, meaning one that is not an `OSError`."""
    earlier: Contents = ()
    """The values that a get has read before the last, or before the corrupt bytes."""
    is_corrupt: bool = False
    """Whether a get has read bytes that are no series of whole values."""
    may_tear: bool = False
    """Whether this is a change in place that need not be atomic."""
    met_tearing_fault: bool = False
    """Whether a disk may have stored only a part of this change in place. A stack may detect that, and fail reads."""
    killed: float = math.inf

    @property
    def acked(self) -> bool:
        return self.returned < math.inf and not self.error

    @property
    def contents(self) -> Contents:
        return () if self.value is None else (*self.earlier, self.value)

    @property
    def ended(self) -> float:
        return min(self.returned, self.killed)

    @property
    def settled(self) -> float:
        """The time by which a change has taken effect."""
        return self.returned if self.acked else math.inf

    @property
    def deadline(self) -> float:
        """The time after which a change cannot take effect."""
        return self.returned if self.does in ERASURES and self.error in REFUSALS else self.settled

    def overlaps(self, other: Done) -> bool:
        return self.called <= other.ended and other.called <= self.ended

    @property
    def request(self) -> str:
        return f"{self.does} {self.value if self.does in WRITES else self.key}"

    @property
    def seen(self) -> str:
        """The contents in words. Of many values, only the first and the last ones."""
        values = [*self.contents[-1:]] if self.is_corrupt else [*self.contents]
        if len(values) > VALUES_SHOWN:
            values[1 : 2 - VALUES_SHOWN] = [".."]
        return " ".join(values) or "nothing"

    def __str__(self) -> str:
        """Format the operation, as in `put x1: ok` or `get x: nothing`."""
        if not self.acked:
            return f"{self.request}: {self.error or 'no reply'}"
        return f"{self.request}: {self.seen if self.does == 'get' else 'ok'}"


class Violation(NamedTuple):
    """A violated guarantee."""

    kind: str
    message: str
    evidence: Sequence[Done] = ()
    """The operations that show it."""


def wrong(
    done: Sequence[Done],
    strict: bool,
    losses: Sequence[float] = (),
    destroyed: bool = False,
    survives: bool = False,
    is_guarded: bool = False,
) -> Violation | None:
    """Return the first violation, or None. `losses` holds the times at which disks lost power.

    Without `strict` reads, a failed change may be seen by one read and not by the next, because another replica may not
    have it. If a disk was `destroyed`, the volume may stay down unless it `survives` that. If it `is_guarded`, a
    file may also fail with EIO, because the remaining copies blame each other.
    """
    refusals = {"ENOTCONN", "EIO"} if is_guarded else {"ENOTCONN"}
    return next(_violations(done, strict, losses, destroyed, refusals if destroyed and not survives else ()), None)


def _violations(
    done: Sequence[Done], strict: bool, losses: Sequence[float], destroyed: bool, allowed_errors: Collection[str]
) -> Iterator[Violation]:
    changes: defaultdict[str, list[Done]] = defaultdict(list)
    for each in done:
        if each.does != "get":
            changes[each.key].append(each)
    for each in done:
        yield from _reply_violations(each)
        if each.client != LAST or not each.error or each.error in allowed_errors:
            continue
        if not any(change.met_tearing_fault and not change.acked for change in _recent(each, changes[each.key])):
            where = "from the remaining disks" if destroyed else "although all disks are back"
            yield Violation("unreadable", f"{each.key} cannot be read {where}: {each.error}", [each])
    for key in sorted({each.key for each in done}):
        reads = [each for each in done if each.key == key and each.does == "get" and each.acked]
        yield from _Key(key, changes[key]).violations(reads, strict, losses)


def _reply_violations(done: Done) -> Iterator[Violation]:
    """Check that an operation returned, and raised nothing but an `OSError`."""
    if done.fault:
        yield Violation(done.error, f"{done.request} of {done.client} raised {describe_error(done.fault)}", [done])
    if done.returned == math.inf and not done.error:
        yield Violation("silence", f"{done.client} got no reply to {done.request}", [done])


def is_interrupted(done: Sequence[Done], when: float) -> bool:
    """Return whether an operation before `when` has failed, and no acknowledged change has followed it by then."""
    earlier = [each for each in done if each.called <= when]
    last_change = max(
        (each.called for each in earlier if each.does != "get" and each.settled < when), default=-math.inf
    )
    return any(each.settled > when and each.ended >= last_change for each in earlier)


def _recent(read: Done, changes: Sequence[Done]) -> list[Done]:
    """Return the changes that a read can show: those from the last one that has overwritten the whole file."""
    overwrites = [each for each in changes if each.does != "append" and each.settled < read.called]
    since = max((each.called for each in overwrites), default=-math.inf)
    return [each for each in changes if each.ended >= since and each.called <= read.ended]


def _explains_corruption(read: Done, changes: Sequence[Done]) -> bool:
    """Return whether changes in place may have left the file as corrupt as a read has found it."""
    recent = _recent(read, changes)
    suspects = []
    for change in recent:
        is_raced = any(change.overlaps(other) for other in (read, *recent) if other is not change)
        if change.may_tear and (is_raced or not change.acked):
            suspects.append(change)
    if not suspects:
        return False
    # An append cannot damage the values before it. Any other change that is not over by then may remove them.
    start = min(change.called for change in suspects)
    rewrites = [each for each in changes if each.does != "append" and each.called <= read.ended]
    since = max((each.deadline for each in rewrites), default=-math.inf)
    intact = [each for each in recent if each.does == "append" and since < each.called and each.settled < start]
    return all(each.value in read.earlier for each in intact)


class _Key:
    """Checks the reads of one key against its changes."""

    def __init__(self, name: str, changes: Sequence[Done]) -> None:
        self.name, self.changes = name, changes
        self.writes = {change.value: change for change in reversed(changes) if change.does in WRITES}
        """The first attempt to write each value."""
        self.erasures = [change for change in changes if change.does in ERASURES]
        self.races = _races(changes)

    def violations(self, reads: Sequence[Done], strict: bool, losses: Sequence[float]) -> Iterator[Violation]:
        reads = sorted((read for read in reads if not self._is_undefined(read)), key=lambda read: read.returned)
        for read in reads:
            yield from self._strange(read)
        if not strict:
            reads = [read for read in reads if read.client == LAST or not self._may_be_undone(read, reads, math.inf)]
        for binding in self._between_losses(reads, losses):
            for read in binding:
                yield from self._stale(read, binding)
                yield from self._missing_appends(read)
            if unexplained := _first_unexplained(self.changes, binding):
                message = f"no order of the operations on {self.name} explains that {_report(unexplained)}"
                yield Violation("order", message, [unexplained])

    def _is_undefined(self, read: Done) -> bool:
        if read.is_corrupt:
            return _explains_corruption(read, self.changes)
        # A get may need several calls. If the file is emptied between them, it can end after any whole value.
        is_cut = any(each.does == "truncate" and each.may_tear and each.overlaps(read) for each in self.erasures)
        return is_cut and any(self.writes[each].does == "append" for each in self.writes)

    def _strange(self, read: Done) -> Iterator[Violation]:
        if read.value == "":
            yield Violation("strange", f"{_report(read)} as empty bytes; get() must return None for that", [read])
        for value, times in Counter(read.contents[-1:] if read.is_corrupt else read.contents).items():
            if value not in self.writes:
                yield Violation("strange", f"{_report(read)}, which no client has put", [read])
            elif times > 1:
                yield Violation("repeated", f"{_report(read)}, with {value} more than once", [self.writes[value], read])

    def _between_losses(self, reads: Sequence[Done], losses: Sequence[float]) -> Iterator[list[Done]]:
        """For each interval between power losses, yield the reads so far that must be mutually consistent.

        Every disk serves data before syncing it, so a power loss may undo an unacknowledged change that has already
        been read. Such a read constrains the other reads up to that power loss, but not those after it.
        """
        losses = [loss for loss in losses if any(each.called <= loss < each.settled for each in self.changes)]
        for since, until in pairwise([-math.inf, *sorted({*losses}), math.inf]):
            so_far = (read for read in reads if read.returned <= until)
            yield [read for read in so_far if read.called >= since or not self._may_be_undone(read, reads, since)]

    def _may_be_undone(self, read: Done, reads: Sequence[Done], when: float) -> bool:
        """Return whether a read shows a change that was not acknowledged before `when`."""
        if read.contents:
            return any(self.writes[value].settled >= when for value in read.contents)
        if not any(each.settled >= when and each.called <= read.returned for each in self.erasures):
            return False
        # Unless the erased values return, this read has decided the erasure, which cannot explain a later one too.
        later = {value for other in reads if other.returned > read.returned for value in other.contents}
        return any(self.writes[value].called <= read.returned for value in later)

    def _stale(self, read: Done, reads: Sequence[Done]) -> Iterator[Violation]:
        """Yield the violations that one other operation proves. They make a clearer report than a failed search."""
        if read.value is None:
            until = max((each.deadline for each in self.erasures if each.called <= read.returned), default=-math.inf)
        else:
            until = self.writes[read.value].settled
        for change in self.changes:
            if change.called > until and change.settled < read.called:
                reason = f"'{change.request}' was acknowledged at {change.returned:.2f} s"
                yield Violation("lost", f"{_report(read)}, although {reason}", [change, read])
        for other in reads:
            if other.value is not None and self.writes[other.value].called > until and other.returned < read.called:
                reason = f"{other.client} had read {other.value} at {other.called:.2f} s"
                yield Violation("back", f"{_report(read)}, although {reason}", [other, read])

    def _missing_appends(self, read: Done) -> Iterator[Violation]:
        """Yield a violation for each race of appends, or lone append, that has left no value after an earlier one."""
        since = min((self.writes[value].settled for value in read.contents), default=math.inf)
        for race in self.races:
            is_between = all(since < each.called and each.settled < read.called for each in race)
            if is_between and not any(each.value in read.contents for each in race):
                reason = f"'{race[0].request}' was acknowledged at {race[0].returned:.2f} s"
                yield Violation("lost", f"{_report(read)}, although {reason}", [*race, read])


def _races(changes: Sequence[Done]) -> list[list[Done]]:
    """Group the appends that overlap in time, directly or through others. One that overlaps none is its own group."""
    races: list[list[Done]] = []
    for append in sorted((each for each in changes if each.does == "append"), key=lambda each: each.called):
        if races and any(map(append.overlaps, races[-1])):
            races[-1].append(append)
        else:
            races.append([append])
    return races


def _report(read: Done) -> str:
    return f"{read.client} read {read.seen} at {read.called:.2f} s"


# --- searching for an order -------------------------------------------------------------------------------------------
# The search follows the calls and returns in time, and keeps each state that explains them so far (Lowe's just-in-time
# linearization). Its cost grows only with the number of concurrent operations.


class _State(NamedTuple):
    contents: Contents
    applied: frozenset[Done]
    """The running operations that have taken effect."""
    erased: int
    """The number of failed erasures that have taken effect."""


def _first_unexplained(changes: Sequence[Done], reads: Sequence[Done]) -> Done | None:
    """Return the first read that no order of the operations explains. `reads` are in the order of their returns."""
    deadlines, shown = _constraints(changes, reads)
    failed_erasures = [each.called for each in changes if each.does in ERASURES and each.deadline == math.inf]
    events = [(each.called, False, each) for each in deadlines] + [(end, True, each) for each, end in deadlines.items()]

    states, running = {_State((), frozenset(), 0)}, list[Done]()
    for seconds, is_return, operation in sorted(events, key=lambda event: event[:2]):
        if not is_return:
            running.append(operation)
            continue
        reachable = _reachable(states, running, shown, sum(called <= seconds for called in failed_erasures))
        possible = (each for each in reachable if operation in each.applied or not operation.acked)
        states = {each._replace(applied=each.applied - {operation}) for each in possible}
        running.remove(operation)
        if not states:
            return next(read for read in reads if read.returned >= seconds)
    return None


def _constraints(changes: Sequence[Done], reads: Sequence[Done]) -> tuple[dict[Done, float], dict[Done, Contents]]:
    """Return the latest time at which each operation can take effect, and the contents that reads have shown.

    A failed write gets the contents of the first read that shows it. Raced appends are left out, and so are the
    erasures without a deadline.
    """
    raced = {each.value for race in _races(changes) if len(race) > 1 for each in race}
    shown = {read: tuple(value for value in read.contents if value not in raced) for read in reads}
    deadlines = {read: read.returned for read in reads}
    for change in changes:
        if change.value in raced:
            continue
        witnesses = [read for read in reads if change.value in read.contents]
        if change.deadline < math.inf:
            deadlines[change] = change.deadline
        elif witnesses:  # after the last one, a failed write may as well never happen
            deadlines[change], shown[change] = max(change.called, witnesses[-1].returned), shown[witnesses[0]]
    return deadlines, shown


def _reachable(states: set[_State], running: Sequence[Done], shown: Mapping[Done, Contents], spare: int) -> set[_State]:
    """Return the states to which the running operations and `spare` failed erasures can lead."""
    found, todo = set(states), [*states]
    while todo:
        state = todo.pop()
        following = []
        if state.contents and state.erased < spare:
            following.append(_State((), state.applied, state.erased + 1))
        waiting = [each for each in running if each not in state.applied]
        # The failed attempts to write one value are interchangeable, so only one of them needs a try.
        for operation in {each.value if each in shown and not each.acked else each: each for each in waiting}.values():
            if (contents := _apply(operation, state.contents, shown)) is not None:
                following.append(_State(contents, state.applied | {operation}, state.erased))
        todo += [each for each in following if each not in found]
        found.update(following)
    return found


def _apply(operation: Done, contents: Contents, shown: Mapping[Done, Contents]) -> Contents | None:
    """Return the contents after an operation, or None if it cannot take effect now."""
    if operation.does == "get":
        return contents if contents == shown[operation] else None
    after = (*contents, *operation.contents) if operation.does == "append" else operation.contents
    if operation in shown and shown[operation][: len(after)] != after:  # a failed write must lead to what was read
        return None
    return after
