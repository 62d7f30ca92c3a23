"""A model of rules 49 to 52: the watches of a directory with two names, and its recovery and heal by means of them.

Each hold takes any majority, and its client may die after any request. One healer takes any number of slices, and lists
each name of each copy at any time between them. Only *events* are limited: changes, recoveries and faults.
"""

from itertools import product
from typing import NamedTuple

import attrs

from tests.support.models.strict_object import REPLICAS, names_of, put
from tests.support.models.strict_slices import majorities
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.cluster.afr.strict.rules import Action, Copy, Record

NAMES = frozenset((0, 1))
NOTHING = frozenset()
DIFFERENT = "current copies have different entries"


class Brick(NamedTuple):
    copy: Copy
    entries: tuple[int, ...]  # the object that each name leads to
    own_watch: frozenset[int] | None = None  # None reports everything
    watch: frozenset[int] | None = None  # the healer's


class Healer(NamedTuple):
    watched: frozenset[int] = NOTHING
    todo: frozenset[int] = NOTHING
    unlisted: frozenset[tuple[int, int]] = NOTHING  # of replica and name
    listed: frozenset[tuple[int, int]] = NOTHING  # of name and object


class State(NamedTuple):
    bricks: tuple[Brick, ...]
    healer: Healer
    events: int

    def seen(self, replicas):
        return {at: self.bricks[at].copy for at in replicas}

    def with_brick(self, at, **changes):
        return self._replace(bricks=put(self.bricks, at, self.bricks[at]._replace(**changes)))

    def with_copy(self, at, **changes):
        return self.with_brick(at, copy=self.bricks[at].copy._replace(**changes))

    def with_healer(self, **changes):
        return self._replace(healer=self.healer._replace(**changes))

    def differing(self, replicas, names):
        return frozenset(name for name in names if len({self.bricks[at].entries[name] for at in replicas}) > 1)


def dying(state, request):
    """The outcome if the client dies after a request."""
    return f" and dies after {request}", state


@attrs.frozen
class NameSliceModel:
    events: int = 1
    without: str = ""  # the clause to omit
    replicas: int = 3

    def births(self):
        good = (Brick(Copy(Record(1, 1, self.replicas - 1)), (1, 1)),) * (self.replicas - 1)
        starts = {
            "equal": (Brick(Copy(Record(1, 1)), (1, 1)),) * self.replicas,
            "stale": (*good, Brick(Copy(), (0, 1))),
            "placeholder": (*good, Brick(Copy(rules.PLACEHOLDER, dirty=True), (0, 0))),
        }
        for label, bricks in starts.items():
            yield label, State(bricks, Healer(), self.events)

    def steps(self, state, any_order=False):
        spent = state._replace(events=state.events - 1)
        for hold in majorities(self.replicas):
            is_settled = rules.is_majority(len(rules.current(state.seen(hold))), self.replicas)
            if is_settled and rules.current(state.seen(hold)) != hold:
                for outcome, after in self.slice(state, hold):
                    is_death = "dies" in outcome
                    if state.events or not is_death:
                        after = after._replace(healer=Healer(), events=spent.events) if is_death else after
                        yield f"X locks {names_of(sorted(hold))}{outcome}", after
            for label, operation in self.operations(spent, hold, is_settled) if state.events else ():
                for outcome, after in operation:
                    yield f"{label} {names_of(sorted(hold))}{outcome}", after
        for at, name in sorted(state.healer.unlisted):
            yield f"X lists name {name} of {REPLICAS[at]}", self.list_name(state, at, name)
        for at in range(self.replicas) if state.events else ():
            yield from self.faults(spent, at)

    def operations(self, state, hold, is_settled):
        for name in sorted(NAMES) if is_settled else ():
            yield f"W changes name {name} on", self.write(state, hold, name)
        for source in sorted(rules.sources(state.seen(hold))):
            yield f"W recovers from {REPLICAS[source]}", self.recover(state, hold, source)

    def violation(self, state):
        for hold in majorities(self.replicas):
            if state.differing(rules.current(state.seen(hold)), NAMES):
                return DIFFERENT
        return ""

    def canonical(self, state):
        return state

    renamed = canonical

    # --- bricks -------------------------------------------------------------------------------------------------------

    def change(self, state, at, name, entry):
        brick = state.bricks[at]
        own, watch = (each if each is None else each | {name} for each in (brick.own_watch, brick.watch))
        return state.with_brick(at, entries=put(brick.entries, name, entry), own_watch=own, watch=watch)

    def set_dirty(self, state, replicas):
        for at in replicas:
            copy = state.bricks[at].copy
            begins = not copy.dirty or self.without == "watch-since-clean"
            if begins and (not copy.unverified or self.without == "no-watch-if-unverified"):
                state = state.with_brick(at, own_watch=NOTHING)
            state = state.with_copy(at, dirty=True)
        return state

    def clear_dirty(self, state, replicas):
        for at in replicas:
            state = state.with_copy(at, dirty=False).with_brick(at, own_watch=None)
        return state

    def faults(self, state, at):
        """A power loss changes an entry of one brick. That brick is trusted once its unverified copies are dirty."""
        brick, label = state.bricks[at], REPLICAS[at]
        lost = NOTHING if self.without == "restart-voids-names" else None
        restarted = state.with_brick(at, own_watch=lost, watch=lost)
        yield f"{label} restarts", restarted
        if not any(each.copy.unverified for each in state.bricks):
            damaged = restarted.with_brick(at, entries=put(brick.entries, 0, 0))
            yield f"{label} loses power", damaged.with_copy(at, unverified=True)
        if brick.copy.unverified:
            yield f"{label} is trusted", self.set_dirty(state, [at]).with_copy(at, unverified=False)

    # --- terms, changes and recoveries --------------------------------------------------------------------------------

    def begin_term(self, state, hold, source, scope=NOTHING, unflagged=()):
        """Yield the state after each request of rules 5 and 6, and return the last."""
        copies, wanted = state.seen(hold), state.bricks[source].entries
        sinks = [at for at in hold if copies[at].record.partial or state.differing([at, source], scope)]
        stamp = Record(term := rules.next_term(copies), term, len(hold))
        for action, replicas in rules.plan_term(copies, sinks, unflagged):
            for at in sorted(replicas):
                if action is Action.OVERWRITE:
                    for name in state.differing([at, source], scope):
                        state = self.change(state, at, name, wanted[name])
                else:
                    state = state.with_copy(at, record=rules.record_after(action, state.bricks[at].copy.record, stamp))
                if action is Action.STAMP:
                    state = state.with_copy(at, unverified=False)
                if action is not Action.RESERVE:  # a ballot changes no watch and no vote
                    yield dying(state, f"{action.name} {REPLICAS[at]}")
        return state

    def commit(self, state, members, unflagged=()):
        if rules.lacks_holder(state.bricks[min(members)].copy.record, len(members), self.replicas):
            return (yield from self.begin_term(state, members, min(members), unflagged=unflagged))
        return state

    def write(self, state, hold, name):
        members = rules.current(state.seen(hold))
        was_clean = [at for at in hold if not state.bricks[at].copy.dirty]
        entry = (state.bricks[min(members)].entries[name] + 1) % 3
        state = yield from self.commit(self.set_dirty(state, hold), members)
        for at in sorted(members):
            state = self.change(state, at, name, entry)
            yield dying(state, REPLICAS[at])
        yield "", self.clear_dirty(state, was_clean)

    def recover(self, state, hold, source):
        state = self.set_dirty(state, hold)
        state = yield from self.begin_term(state, hold, source, self.scope(state, hold, source))
        yield "", self.clear_dirty(state, hold)

    def scope(self, state, hold, source):
        """Rule 49."""
        watches = [state.bricks[at].own_watch for at in ([source] if self.without == "all-watches" else hold)]
        if None in watches or not (rules.differ_only_in_changes(state.seen(hold)) or self.without == "one-term"):
            return NAMES
        return NOTHING.union(*watches)

    # --- the healer ---------------------------------------------------------------------------------------------------

    def poll(self, state, hold, members, own=NOTHING):
        """Rule 50."""
        ignored = {"watch-sink-names": hold - members, "watch-source-names": members}.get(self.without, ())
        watches, healer = [state.bricks[at].watch for at in hold.difference(ignored)], state.healer
        if None in watches or not healer.watched >= hold:
            healer = Healer(unlisted=frozenset(product(hold, NAMES)))
        elif not (healer.unlisted and self.without == "changes-while-listing"):
            healer = healer._replace(todo=healer.todo | NOTHING.union(*watches) - own)
        for at in range(self.replicas):  # the others keep a watch whose token is spent
            state = state.with_brick(at, watch=NOTHING if at in hold else None)
        return state._replace(healer=healer._replace(watched=hold))

    def list_name(self, state, at, name):
        healer = state.healer
        unlisted, listed = healer.unlisted - {(at, name)}, healer.listed | {(name, state.bricks[at].entries[name])}
        if any(each == name for _, each in unlisted):
            return state.with_healer(unlisted=unlisted, listed=listed)
        found = {each for each in listed if each[0] == name}
        todo = healer.todo | {name} if len(found) > 1 else healer.todo
        return state.with_healer(unlisted=unlisted, listed=listed - found, todo=todo)

    def slice(self, state, hold):
        """Rule 51: copy one name, or finish by rules 5 and 6 if none is left."""
        members = rules.current(state.seen(hold))
        source, sinks = min(members), hold - members
        state = self.poll(self.set_dirty(state, sinks), hold, members)
        if state.healer.unlisted:
            yield " and polls", state
        elif not state.healer.todo:
            state = yield from self.begin_term(state, hold, source, unflagged=members)
            yield " and finishes", self.clear_dirty(state, hold)._replace(healer=Healer())
        for name in () if state.healer.unlisted else sorted(state.healer.todo):
            after = state
            for sink in sorted(at for at in sinks if state.differing([at, source], [name])):
                after = yield from self.commit(after, members, members)
                after = after.with_copy(sink, record=after.bricks[sink].copy.record._replace(partial=True))
                after = self.change(after, sink, name, after.bricks[source].entries[name])
                yield dying(after, f"name {name}")
            after = after.with_healer(todo=after.healer.todo - {name})
            yield f" and copies name {name}", self.poll(after, hold, members, own={name})
