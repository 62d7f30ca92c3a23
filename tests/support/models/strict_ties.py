"""A model of rules 41 to 43: heals and scrubs of one block that is silently wrong on one current copy.

Each hold takes any majority, and its client may die after any request. Their number is unlimited. Writers change other
blocks, which makes the replicas that they omit stale. Holds do not overlap, and no operator resolves a conflict.
"""

from itertools import product
from typing import NamedTuple

import attrs

from tests.support.models.strict_object import REPLICAS, names_of, put
from tests.support.models.strict_slices import majorities, ranked
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.cluster.afr.strict.rules import Action, Copy, Record

ZEROS, ROT, UNREADABLE = "0", "!", None

SILENT_SPREAD = "a wrong block has gained a vote, and a majority has no record of a conflict"
LOST_VERSION = "the good version is gone, without a conflict copy or a warning"
OUTVOTED = "a scrub has outvoted the good version"
BLOCKED = "a heal leaves its sink stale"


class State(NamedTuple):
    copies: tuple[Copy, ...]
    blocks: tuple[str | None, ...]
    good: str  # only the checks use it
    recorded: frozenset[int] = frozenset()  # the replicas whose record of conflicts has the file
    is_record_full: bool = False
    is_saved: bool = False  # a conflict copy has the good version, or the operator was warned that none has
    has_guessed: bool = False  # a heal has gone beyond a tie
    error: str = ""

    def seen(self, replicas):
        return {at: self.copies[at] for at in replicas}

    def having(self, block):
        return {at for at, each in enumerate(self.blocks) if each == block}

    def with_copies(self, replicas, **changes):
        copies = (copy._replace(**changes) if at in replicas else copy for at, copy in enumerate(self.copies))
        return self._replace(copies=tuple(copies))


def begin_term(state, hold, supplied):
    """Yield the state after each request of rules 5 and 6, and return the last. `supplied` has each sink's block."""
    copies = state.seen(hold)
    term = rules.next_term(copies)
    for action, replicas in rules.plan_term(copies, supplied):
        for at in sorted(replicas):
            if action is Action.OVERWRITE:
                state = state._replace(blocks=put(state.blocks, at, supplied[at]))
            else:
                record = rules.record_after(action, state.copies[at].record, Record(term, term))
                state = state.with_copies([at], record=record)
            if action is not Action.RESERVE:  # a ballot changes no vote
                yield f" and dies after {action.name} {REPLICAS[at]}", state
    return state.with_copies(hold, dirty=False)


@attrs.frozen
class TieModel:
    replicas: int = 3
    without: str = ""  # the clause to omit

    def births(self):
        """The last replica is the sink. It has missed the change of the block from `old` to `good`, if any."""
        current = range(self.replicas - 1)
        for old, good, bad in product("01", "012", current):
            faults = {"rot": ROT, "zeros": ZEROS, "lost write": old, "bad sector": UNREADABLE}
            for fault, wrong in faults.items():
                blocks = [wrong if at == bad else good for at in current]
                sinks = {"stale": old, "empty": ZEROS, "cloned": blocks[0] or ZEROS}
                for kind, block in sinks.items() if wrong != good else ():
                    copies = *[Copy(Record(1, 1))] * len(current), Copy(Record(partial=kind != "stale"))
                    yield f"{fault} on {REPLICAS[bad]}, {kind} sink", State(copies, (*blocks, block), good)

    def steps(self, state, any_order=False):
        if state.good not in state.blocks:
            return
        for hold in majorities(self.replicas):
            if rules.current(state.seen(hold)) == hold:
                operations = {"X scrubs": self.scrub, "W writes to": self.write}
            else:
                operations = {"X heals": self.heal}
            for name, operation in operations.items():
                for outcome, after in operation(state, hold):
                    yield f"{name} {names_of(sorted(hold))}{outcome}", after
        if state.recorded:
            yield "the record overflows", state._replace(recorded=frozenset(), is_record_full=True)

    def write(self, state, hold):
        yield "", (yield from begin_term(state, hold, {}))

    def heal(self, state, hold):
        copies = state.seen(hold)
        current = rules.current(copies)
        for voters in [current] if current else [{source} for source in rules.sources(copies)]:
            is_undetectable = voters.isdisjoint(state.having(state.good)) and not state.has_guessed
            if not is_undetectable or self.without == "single-source":
                yield from self.fill(state, hold, voters)

    def fill(self, state, hold, current):
        sinks = hold - current
        versions = rules.versions_of(state.blocks, self.voters(state, current, sinks))
        if winners := rules.winners(versions):
            done = yield from begin_term(state, hold, dict.fromkeys(sinks, state.blocks[min(winners)]))
            yield "", done
            if winners == current:  # the new term has made every other copy stale
                yield " and clears the record", done._replace(recorded=done.recorded - hold)
        elif versions and self.without != "guess":
            yield from self.break_tie(state, hold, sinks, versions)
        elif rules.is_majority(len(current), self.replicas):
            yield "", state._replace(error=BLOCKED)

    def voters(self, state, current, sinks):
        """Rule 41: all current copies vote, and no other."""
        is_like_sinks = sinks <= state.having(state.blocks[min(current)])
        if self.without == "compare-current" or (self.without == "compare-uncopied" and is_like_sinks):
            return {min(current)}
        return current | sinks if self.without == "sink-abstains" else current

    def break_tie(self, state, hold, sinks, versions):
        """Rule 42."""
        is_known = bool(state.recorded & hold)
        if self.without != "record-first":
            state = yield from self.record(state, hold)
        outcomes = {", saves nothing": state._replace(is_saved=True)}
        if self.without == "save" or (self.without == "save-again" and is_known):
            outcomes[""] = state
        elif rules.is_majority(len(hold - sinks), self.replicas):
            for group in sorted(versions, key=min):
                state = state._replace(is_saved=state.is_saved or state.blocks[min(group)] == state.good)
                yield f" and dies after saving {REPLICAS[min(group)]}", state
            outcomes[""] = state
        guesses = {at: rules.guess(versions, state.having(ZEROS), state.having(state.blocks[at])) for at in sinks}
        supplied = {at: state.blocks[source] for at, source in guesses.items()}
        for outcome, ready in outcomes.items():
            done = yield from begin_term(ready._replace(has_guessed=True), hold, supplied)
            yield outcome, done._replace(recorded=hold) if self.without == "record-first" else done

    def record(self, state, hold):
        for at in [min(hold)] if self.without == "record-on-majority" else sorted(hold):
            state = state._replace(recorded=state.recorded | {at})
            yield f" and dies after recording on {REPLICAS[at]}", state
        return state

    def scrub(self, state, hold):
        versions = rules.versions_of(state.blocks, hold)
        winners = rules.winners(versions)
        if winners == hold:
            if len(hold) == self.replicas or self.without == "clear-after-all":
                yield "", state._replace(recorded=state.recorded - hold)
        elif not winners or (len(versions) > 1 and not self.may_count(state, hold)):
            yield "", (yield from self.record(state, hold))
        elif state.blocks[min(winners)] != state.good:
            yield "", state._replace(error=OUTVOTED)
        else:
            state = state.with_copies(hold - winners, dirty=True)
            yield " and dies after flagging the loser", state
            yield from self.heal(state, hold)

    def may_count(self, state, hold):
        """Rule 43."""
        is_recorded = state.recorded & hold and self.without != "recorded-conflict"
        may_be_dropped = state.is_record_full and self.without != "full-record"
        return not (is_recorded or may_be_dropped)

    def violation(self, state):
        if state.error or state.good not in state.blocks:
            return state.error or ("" if state.is_saved else LOST_VERSION)
        newest = max(copy.record.term for copy in state.copies)
        votes = [at for at, copy in enumerate(state.copies) if copy.record.term == newest and not copy.record.partial]
        wrong = sum(state.blocks[at] != state.good for at in votes)
        is_reported = state.is_record_full or 2 * len(state.recorded) > self.replicas
        is_over = wrong == len(votes) and state.is_saved
        return SILENT_SPREAD if wrong > 1 and not (is_reported or is_over) else ""

    def renamed(self, state):
        return state._replace(copies=ranked(state.copies))

    def canonical(self, state):
        """Number the versions that are readable and not zero. A full record stands for every entry."""
        versions = [*dict.fromkeys((ZEROS, state.good, *filter(None, state.blocks)))]
        good, *blocks = (block and str(versions.index(block)) for block in (state.good, *state.blocks))
        recorded = frozenset() if state.is_record_full else state.recorded
        return state._replace(copies=ranked(state.copies), blocks=tuple(blocks), good=good, recorded=recorded)
