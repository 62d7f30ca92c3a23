"""A model of the scrub that takes no lock (rule 74), and of the turn between one client's heals (rule 75).

Both are small enough to search in full, with each wrong version: `python -m tests.support.models.strict_screening`.
"""

import sys
from itertools import product
from typing import NamedTuple

import attrs

from tests.support.models.strict_object import REPLICAS, put
from tests.support.models.strict_object_search import exhaust
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.cluster.afr.strict.rules import Copy, Record

HIDDEN_DAMAGE = "an object that was found healthy has clean copies that differ"
HIDDEN_LAG = "an object that was found healthy has had a stale copy since before the scrub"
REPEATED_WORK, ABANDONED_WORK = "two heals work through one backlog", "no heal will continue with the backlog"


class Unreduced:
    """What `exhaust` needs of a model whose states have no symmetry worth removing."""

    def canonical(self, state):
        return state

    renamed = canonical


# --- screening --------------------------------------------------------------------------------------------------------


class Disk(NamedTuple):
    copy: Copy = Copy(Record(1, 1))
    value: int = 0
    """A bit of the contents."""
    ctime: int = 0
    was_stale: bool = False
    """It has not been current since the scrub began. Only the check uses this."""


class State(NamedTuple):
    disks: tuple[Disk, ...]
    has_counter: bool
    """The value may also be inverted, which stands for a rename or an addition to a counter."""
    is_inline: bool
    """The value comes with the lookup."""
    events: int
    requests: tuple[tuple[str, int, int], ...] = ()
    """What the client with the lock has yet to send: a request, its replica and its value."""
    phase: int = 0
    replies: tuple[object, ...] = ()
    versions: tuple[tuple[Copy, int], ...] = ()
    """The state and the ctime of each copy at its first lookup."""


LOOK_UP, READ, CONFIRM, HEALTHY = range(4)


@attrs.frozen
class ScreeningModel(Unreduced):
    """One object, of which one copy may be damaged or stale, beside a writer or a healer that may die at any time.

    Each request of the screening reaches each replica between any two of that client. A removal changes no copy.
    """

    replicas: int = 3
    events: int = 1
    without: str = ""

    def births(self):
        good = Disk()
        lagging = Copy(), Copy(Record(1, 1), dirty=True), Copy(Record(1, 1, partial=True))
        last = [good, good._replace(value=1), *[Disk(copy, was_stale=True) for copy in lagging]]
        for disk, has_counter, is_inline in product(last, (False, True), (False, True)):
            disks = (good,) * (self.replicas - 1) + (disk,)
            state = State(disks, has_counter, is_inline, self.events, replies=(None,) * self.replicas)
            yield f"the last copy is {disk.copy.record}, dirty={disk.copy.dirty}, with {disk.value}", state

    def steps(self, state, any_order=False):
        if state.requests:
            yield self.deliver(state)
            yield "the client dies", state._replace(requests=())
        elif state.events:
            for label, requests in self.operations(state):
                yield label, state._replace(requests=tuple(requests), events=state.events - 1)
        for at, reply in enumerate(state.replies) if state.phase != HEALTHY else ():
            if reply is None:
                yield from self.screen(state, at)

    def operations(self, state):
        everyone = range(self.replicas)
        current = rules.current({at: disk.copy for at, disk in enumerate(state.disks)})

        def to_all(request, value=0, replicas=everyone):
            return [(request, at, value) for at in replicas]

        changes = [("write", 0), ("write", 1), *[("invert", 0)] * state.has_counter]
        for request, value in changes if len(current) == self.replicas else ():
            yield f"begins to {request} {value}", to_all("dirty") + to_all(request, value) + to_all("clean")
        term = 1 + max(disk.copy.record.term for disk in state.disks)
        for source, sink in product(sorted(current), everyone):
            if source != sink:  # also another client's scrub, which makes a current copy a sink
                stamps = to_all("stamp", term, sorted(current - {sink}))
                refill = [("flag", sink, 0), ("write", sink, state.disks[source].value), ("stamp", sink, term)]
                yield f"heals {REPLICAS[sink]} from {REPLICAS[source]}", stamps + refill

    def deliver(self, state):
        (request, at, value), *rest = state.requests
        disk = state.disks[at]
        match request:
            case "dirty" | "clean":
                disk = disk._replace(copy=disk.copy._replace(dirty=request == "dirty"))
            case "write" | "invert":
                disk = disk._replace(value=value if request == "write" else 1 - disk.value, ctime=disk.ctime + 1)
            case "flag":
                disk = disk._replace(copy=Copy(disk.copy.record._replace(partial=True), dirty=True))
            case "stamp":
                disk = disk._replace(copy=Copy(Record(value, value)), was_stale=False)
        return f"{request} {REPLICAS[at]}", state._replace(disks=put(state.disks, at, disk), requests=tuple(rest))

    def screen(self, state, at):
        """Take one reply. A screening that gives up has no successor, since it stores and reports nothing."""
        disk = state.disks[at]
        version = disk.copy, disk.ctime
        looked_up = version, disk.value if state.is_inline else None
        replies = put(state.replies, at, (looked_up, disk.value, version)[state.phase])
        label = f"the scrub {('looks up', 'reads', 'confirms')[state.phase]} {REPLICAS[at]}"
        asked = replies[:-1] if self.without == "screen-all" else replies
        ended = state._replace(replies=(None,) * self.replicas)
        if None in asked:
            yield label, state._replace(replies=replies)
        elif state.phase == LOOK_UP:
            versions, values = zip(*asked, strict=True)
            current = rules.current({each: copy for each, (copy, _) in enumerate(versions)})
            if len(current) == len(asked) or self.without == "screen-current":
                yield label, ended._replace(phase=self.after_lookups(state, values), versions=versions)
        elif state.phase == READ and self.agree(asked):
            yield label, ended._replace(phase=HEALTHY if self.without == "screen-twice" else CONFIRM)
        elif state.phase == CONFIRM and asked == state.versions:
            yield label, ended._replace(phase=HEALTHY)

    def agree(self, values):
        return len(set(values)) == 1 or self.without == "screen-contents"

    def after_lookups(self, state, values):
        if not state.is_inline or not self.agree(values):
            return READ
        return CONFIRM if state.has_counter and self.without != "screen-counters" else HEALTHY

    def violation(self, state):
        """A copy that an unfinished change or heal has left is not current, so a recovery compares it."""
        if state.phase != HEALTHY or state.requests:
            return ""
        if any(disk.was_stale for disk in state.disks):
            return HIDDEN_LAG
        clean = {(disk.copy.record.term, disk.value) for disk in state.disks if rules.is_clean(disk.copy)}
        return HIDDEN_DAMAGE if len(clean) > len(dict(clean)) else ""


# --- turns ------------------------------------------------------------------------------------------------------------


class Heals(NamedTuple):
    backlog: int = 3
    background: str = "due"  # or "idle", or "working" on the objects that it has begun
    requested: str = "none"  # then "waiting" and "working"


@attrs.frozen
class TurnModel(Unreduced):
    """The background heal of one client, and requested heals that may be cancelled. The handover never times out."""

    without: str = ""

    def births(self):
        yield "a disk is accepted", Heals()

    def steps(self, state, any_order=False):
        less = state._replace(backlog=max(state.backlog - 1, 0))
        must_yield = state.requested != "none" and self.without != "turn-yields"
        if state.background == "working":
            yield "the background heal ends its objects", less._replace(background="due")
        elif state.background == "due" and must_yield:
            retries = self.without != "turn-retries"
            yield "the background heal yields", state._replace(background="due" if retries else "idle")
        elif state.background == "due":
            yield "the background heal continues", state._replace(background="working" if state.backlog else "idle")
        if state.requested == "none":
            yield "a heal is requested", state._replace(requested="waiting")
            return
        yield "the requested heal ends or is cancelled", state._replace(requested="none")
        if state.requested == "working":
            yield "the requested heal continues", less
        elif state.background != "working" or self.without == "turn-waits":
            yield "the requested heal begins", state._replace(requested="working")

    def violation(self, state):
        if state.background == state.requested == "working":
            return REPEATED_WORK
        return ABANDONED_WORK if state.backlog and (state.background, state.requested) == ("idle", "none") else ""


CLAUSES = {
    **dict.fromkeys(
        ("screen-all", "screen-current", "screen-contents", "screen-twice", "screen-counters"), ScreeningModel
    ),
    **dict.fromkeys(("turn-yields", "turn-waits", "turn-retries"), TurnModel),
}


def main():
    results = {str(model): exhaust(model) for model in (ScreeningModel(), ScreeningModel(2, 2), TurnModel())}
    wrong = {f"without {name}": exhaust(kind(without=name)) for name, kind in CLAUSES.items()}
    print(*[f"{name}\n  {result}" for name, result in (results | wrong).items()], sep="\n")
    return any(each.violation for each in results.values()) or not all(each.violation for each in wrong.values())


if __name__ == "__main__":
    sys.exit(main())
