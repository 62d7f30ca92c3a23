"""A model of calls that lose their majority (rules 23 and 24). It checks their outcomes, and that they make progress.

Client X makes one or two concurrent changes under one hold, and confirms or repeats them under further holds. Between
those, a current client Y or a client O that ignores receipts may recover the object. Each hold has any majority. Holds
do not overlap, and the number of faults is limited; `strict_object` has neither restriction, but no receipts.

Contents list the changes that were applied: `P` or `Q` in full, `p` or `q` after a short write. Fields that are marked
as *ghost* record what really happened. Only the checks and the faults read them, and they do not rely on `rules`.
"""

from itertools import combinations
from typing import NamedTuple

import attrs

from tests.support.models.quorums import majority_of
from tests.support.models.strict_object import GARBAGE, REPLICAS, names_of, put
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.cluster.afr.strict.rules import Action, Copy, Receipt, Record
from volgraph.translators.cluster.afr.strict.transaction import ATTEMPTS_MAX

CHANGES = "PQ"
REFUSED = "-"  # the reply ENOSPC; any other reply is what the change has added to the contents
UNKNOWN = "?"

APPLIED_TWICE = "a change is applied twice"
WRONG_OUTCOME = "the contents contradict the result of a call"
UNLISTED_FAILURE = "a call fails in a case that is not listed"
SINGLE_FAULT_FAILURE = "one fault makes a call fail"

# The cases in which a call may fail, although a majority is reachable.
NO_SURVIVOR = "no-survivor"  # no survivor has stored the receipt
OUTNUMBERED = "outnumbered"  # a recovery finds the preferred survivors on fewer than half of its sources
TORN_STAMP = "torn-stamp"  # a stamp is interrupted between the record and the receipt
ONLY_PARTIAL = "only-partial"  # the highest term is only partial
KEEP_FAILING = "keep-failing"  # no majority is free of faults, or there is one for each attempt
OTHER_MAJORITY = "other-majority"  # another client recovers without a survivor
OLD_CLIENT = "old-client"  # an old client begins a term
LATER_RECEIPT = "later-receipt"  # a later receipt replaces that of the call

# --- state ------------------------------------------------------------------------------------------------------------


class Disk(NamedTuple):
    copy: Copy
    data: str = ""
    synced: str = ""
    fault: str = ""  # ghost: its latest one, which is "link", "power", "EIO" or "full"
    survivor: bool = False  # ghost: it has served the hold of the changes without a failure, or was stamped since
    was_short: bool = False  # ghost: it was a survivor without space for a change when the hold was abandoned


class Hold(NamedTuple):
    client: str
    members: frozenset[int]
    rounds: tuple[tuple[str, frozenset[int]], ...] = ()  # each request that remains, and who has yet to reply to it
    source: int | None = None
    stamp: Record | None = None
    receipt: Receipt | None = None  # the one that accompanies the stamp
    has_sent: bool = False
    abandoned: bool = False  # the members are now the survivors
    preferred: frozenset[int] = frozenset()


class Call(NamedTuple):
    replies: tuple[str, ...] = ()  # of each replica, while the outcome is open; empty if it gave none
    result: str = ""
    is_synced: bool = False


class State(NamedTuple):
    disks: tuple[Disk, ...]
    calls: tuple[Call, ...]
    hold: Hold | None = None
    sends: int = 0  # how often X has sent changes
    attempts: int = 0  # to settle the object
    failed: frozenset[int] = frozenset()  # the replicas that have given X a disk error
    faults: int = 0  # ghost
    other_holds: int = 0  # ghost
    case: str = ""  # ghost: the first listed case that has occurred since the changes were sent
    error: str = ""

    def with_disk(self, at, **changes):
        return self._replace(disks=put(self.disks, at, self.disks[at]._replace(**changes)))

    def with_copy(self, at, **changes):
        return self.with_disk(at, copy=self.disks[at].copy._replace(**changes))

    def with_hold(self, **changes):
        return self._replace(hold=self.hold._replace(**changes))

    def with_call(self, index, call):
        return self._replace(calls=put(self.calls, index, call))

    def with_case(self, case):
        return self._replace(case=self.case or case) if self.open_calls() else self

    def with_fault(self, at, fault):
        """A disk that is full or failing counts once, however many requests it fails."""
        is_new = fault == "link" or self.disks[at].fault != fault
        return self._replace(faults=self.faults + is_new).with_disk(at, fault=fault)

    def drop(self, at):
        was_short = self.disks[at].was_short and self.hold.abandoned
        state = self.with_disk(at, survivor=False, was_short=was_short) if self.hold.has_sent else self
        return state.with_hold(members=self.hold.members - {at})

    def copies(self, group):
        return {at: self.disks[at].copy for at in sorted(group)}

    def open_calls(self):
        return {index: call for index, call in enumerate(self.calls) if call.replies}

    def possible_sources(self, group):
        """Rule 4 again, for the checks."""
        disks = [self.disks[at] for at in group]
        term = max(disk.copy.record.term for disk in disks)
        complete = [disk for disk in disks if disk.copy.record.term == term and not disk.copy.record.partial]
        return [disk for disk in complete if not disk.copy.unverified] or complete


@attrs.frozen
class CallModel:
    """The scope of a search. It has the interface of `strict_object.Model`."""

    replicas: int = 3
    changes: int = 1
    faults: int = 1
    other_holds: int = 0
    without: str = ""
    """A clause to omit, or a case to remove from the list."""

    @property
    def quorum(self):
        return majority_of(self.replicas)

    def is_majority(self, group):
        return 2 * len(group) > self.replicas

    def majorities(self):
        for size in range(self.replicas, self.replicas // 2, -1):
            yield from map(frozenset, combinations(range(self.replicas), size))

    def births(self):
        """A majority or more is current, and has the receipt of an earlier hold. The others are stale."""
        for count in range(self.replicas, self.replicas // 2, -1):
            current = Disk(Copy(Record(1, 1, count), receipt=Receipt(bytes([0]), 0, 1)))
            disks = (current,) * count + (Disk(Copy(), GARBAGE, GARBAGE),) * (self.replicas - count)
            yield f"current on {names_of(range(count))}", State(disks, (Call(),) * self.changes)

    def steps(self, state, any_order=False):
        for label, after in self.hold_steps(state) if state.hold else self.steps_between_holds(state):
            if after.faults <= self.faults:
                yield label, after

    def renamed(self, state):
        return state  # the limits make the state space finite

    def canonical(self, state):
        """Merge all states in which the calls have ended without a violation."""
        has_ended = not state.hold and all(call.result for call in state.calls)
        return State((), ()) if has_ended and not self.violation(state) else state

    def steps_between_holds(self, state):
        if all(call.result for call in state.calls):
            return
        for group in self.majorities():
            reaching = state._replace(attempts=state.attempts + 1)
            for at, disk in enumerate(state.disks):
                if at not in group and disk.fault not in ("link", "power"):
                    reaching = reaching.with_fault(at, "link")
            usable = group if self.without == "avoid-failed" else group - state.failed
            for label, after in self.lock(reaching, "X", usable):
                yield f"X reaches {names_of(sorted(group))} and {label}", after
            for client in "YO" if state.open_calls() and state.other_holds < self.other_holds else "":
                for label, after in self.lock(state._replace(other_holds=state.other_holds + 1), client, group):
                    yield f"{client} reaches {names_of(sorted(group))} and {label}", after
        for at in range(self.replicas) if state.open_calls() else ():
            yield f"{REPLICAS[at]} loses power", self.lose_power(state, at)

    def lose_power(self, state, at):
        """It is no further fault if it explains a lost link. Changes that were acknowledged without a sync may go."""
        disk = state.disks[at]
        calls = tuple(Call(result=UNKNOWN) if call.result and not call.is_synced else call for call in state.calls)
        state = state._replace(calls=calls, faults=state.faults + (disk.fault != "link"))
        return state.with_disk(at, data=disk.synced, fault="power").with_copy(at, dirty=False, unverified=True)

    # --- settling -----------------------------------------------------------------------------------------------------

    def lock(self, state, client, group):
        """Use the current copies if they are a majority. Otherwise recover, from any source that the rules allow."""
        copies = state.copies(group)
        current, sources = rules.current(copies), rules.sources(copies)
        if not rules.has_quorum(copies, self.quorum) or not sources:
            is_blocked = self.is_majority(group) and not state.possible_sources(group)
            if client == "X":
                yield "gives up", self.fail(state, ONLY_PARTIAL) if is_blocked else self.give_up(state)
            return
        state = state._replace(hold=Hold(client, current if self.is_majority(current) else group))
        for at in state.hold.members:
            state = state.with_copy(at, dirty=True)
        if self.is_majority(current):
            yield f"uses {names_of(sorted(current))}", self.advance(state)
            return
        state = state.with_case(self.case_of_recovery(state))
        preferred = frozenset() if client == "O" else rules.preferred_sources(copies)
        for source in sorted(current or preferred or sources):
            data, label = state.disks[source].data, f"recovers from {REPLICAS[source]}"
            sinks = [at for at in copies if state.disks[at].data != data]
            recovering = state.with_hold(source=source)
            yield label, self.begin_term(recovering, source, sinks)
            if sources != group and self.is_majority(sources) and sources.isdisjoint(sinks):
                yield label, self.begin_term(recovering.with_hold(members=sources), source)

    def begin_term(self, state, source, sinks=()):
        copies, is_old = state.copies(state.hold.members), state.hold.client == "O"
        term = rules.next_term(copies)
        rounds = tuple((action.name.lower(), replicas) for action, replicas in rules.plan_term(copies, sinks))
        receipt = None if is_old else rules.renewed_receipt(copies[source], term)
        state = state.with_case(OLD_CLIENT) if is_old else state
        return state.with_hold(rounds=rounds, stamp=Record(term, term, len(copies)), receipt=receipt)

    def lacks_holder(self, state):
        members = state.hold.members
        return rules.lacks_holder(state.disks[min(members)].copy.record, len(members), self.replicas)

    # --- rounds -------------------------------------------------------------------------------------------------------

    def hold_steps(self, state):
        hold = state.hold
        if hold.rounds:
            (request, due), *later = hold.rounds
            at = min(due & hold.members)
            waiting = state.with_hold(rounds=((request, due - {at}), *later))
            fates = self.change_fates if request in CHANGES else self.request_fates
            for fate, after in fates(waiting, at, request):
                if after.faults <= self.faults:
                    yield f"{hold.client} {request} {REPLICAS[at]}{fate}", self.advance(after)
        else:
            for label, after in self.use_hold(state):
                yield f"{hold.client} {label}", after
        if hold.client != "X":
            yield f"{hold.client} dies", state._replace(hold=None, faults=state.faults + 1)

    def failures(self, at, effects):
        """A lost link or a disk error may leave any of these states."""
        for effect, state in effects.items():
            yield f" (link lost, {effect})", state.with_fault(at, "link")
            failed = state.failed | {at} if state.hold.client == "X" else state.failed
            yield f" (EIO, {effect})", state.with_fault(at, "EIO")._replace(failed=failed)

    def change_fates(self, state, at, change):
        def applied(state, part):
            return state.with_disk(at, data="".join(sorted(state.disks[at].data + part)))

        def replied(state, reply):
            index = CHANGES.index(change)
            return state.with_call(index, Call(put(state.calls[index].replies, at, reply)))

        yield "", replied(applied(state, change), change)
        full = state.with_fault(at, "full").with_disk(at, was_short=True)
        yield " (ENOSPC)", replied(full, REFUSED)
        yield " (short)", replied(applied(full, change.lower()), change.lower())
        yield from self.failures(at, {"not done": state, "done": applied(state, change)})

    def request_fates(self, state, at, request):
        disk, done = state.disks[at], self.execute(state, at, request)
        effects, new = {"not done": state, "done": done}, done.disks[at]
        if request == "stamp" and state.hold.receipt:
            torn = done if state.hold.has_sent else done.with_case(TORN_STAMP)
            effects["record only"] = torn.with_copy(at, receipt=disk.copy.receipt)
            effects["receipt only"] = torn.with_disk(at, copy=disk.copy._replace(receipt=new.copy.receipt))
        yield "", done
        yield from ((fate, after.drop(at)) for fate, after in self.failures(at, effects))
        if request == "overwrite" and new.data:
            yield " (ENOSPC)", state.with_fault(at, "full").drop(at)
        elif request == "receipt":  # a second fault of a full disk: the brick's ballast is used up too
            yield " (ENOSPC)", state._replace(faults=state.faults + 1).with_disk(at, fault="full").drop(at)

    def execute(self, state, at, request):
        hold, disk = state.hold, state.disks[at]
        if request == "receipt":
            return self.store_receipt(state, at)
        if request == "overwrite":
            return state.with_disk(at, data=state.disks[hold.source].data)
        state = state.with_copy(at, record=rules.record_after(Action[request.upper()], disk.copy.record, hold.stamp))
        if request == "stamp":
            state = state.with_copy(at, unverified=False, receipt=hold.receipt or disk.copy.receipt)
            state = state.with_disk(at, survivor=True, was_short=disk.was_short and hold.has_sent)
        data = GARBAGE if request == "flag" else disk.data
        return state.with_disk(at, data=data, synced=data)

    def advance(self, state):
        """Continue until the client waits for a reply, has a committed hold, or has unlocked."""
        hold = state.hold
        if not hold.rounds:
            if hold.abandoned:
                return self.unlock_dirty(state)
            state = state.with_hold(source=None, stamp=None, receipt=None)
            return self.begin_term(state, min(hold.members)) if self.lacks_holder(state) else state
        request, due = hold.rounds[0]
        if due & hold.members:
            return state
        state = state.with_hold(rounds=hold.rounds[1:])
        has_source = hold.source is None or hold.source in hold.members
        if request == "count":
            state = self.count_replies(state)
        elif not hold.abandoned and not (has_source and rules.has_quorum(state.copies(hold.members), self.quorum)):
            state = self.abandon(state)
        return self.advance(state)

    # --- calls --------------------------------------------------------------------------------------------------------

    def use_hold(self, state):
        """The members are a majority, and all holders of their term."""
        hold = state.hold
        if hold.client != "X":
            yield "releases", self.release(state)
            for at in sorted(hold.members) if hold.client == "Y" else ():
                receipt = Receipt(b"Y", at, state.disks[at].copy.record.term, preferred=True)
                after = state.with_copy(at, receipt=receipt).with_case(LATER_RECEIPT)
                yield f"leaves a receipt on {REPLICAS[at]}", after._replace(hold=None)
        elif hold.has_sent:
            for index, call in state.open_calls().items():
                state = state.with_call(index, Call(result=call.replies[min(hold.members)], is_synced=True))
            yield "returns", self.release(state)
        elif state.open_calls():
            for at in sorted(hold.members):
                yield f"checks {REPLICAS[at]}", self.release(self.confirm(state, at, repeats=True))
                yield f"checks {REPLICAS[at]} and returns", self.release(self.confirm(state, at, repeats=False))
        else:
            yield "sends", self.send_changes(state) if state.sends < ATTEMPTS_MAX else self.give_up(state)

    def send_changes(self, state):
        members, rounds = state.hold.members, []
        for index, call in enumerate(state.calls):
            if not call.result:
                state = state.with_call(index, Call(("",) * self.replicas))
                rounds.append((CHANGES[index], members))
        for at in range(self.replicas):
            state = state.with_disk(at, survivor=at in members, was_short=False)
        state = state._replace(sends=state.sends + 1, attempts=0, case="")
        return state.with_hold(rounds=(*rounds, ("count", frozenset())), has_sent=True)

    def count_replies(self, state):
        """Rule 3 for one change after the other. Once one has lost its majority, the rest need the receipt too."""
        is_lost = False
        for index, call in state.open_calls().items():
            agreed = next((each for each in call.replies if each and 2 * call.replies.count(each) > self.replicas), "")
            is_lost |= not agreed
            for at in state.hold.members:
                if not call.replies[at] or (call.replies[at] != agreed and not is_lost):
                    state = state.drop(at)
            is_lost |= not self.is_majority(state.hold.members)
            is_committed = not is_lost and not self.lacks_holder(state)
            if is_committed or (is_lost and agreed and self.without == "shared-fate"):
                state = state.with_call(index, Call(result=agreed))
        return self.abandon(state) if is_lost else state

    def abandon(self, state):
        """Rule 23. Survivors without space are preferred to the others, so that the change is rolled back."""
        hold, calls = state.hold, state.open_calls().values()
        if not hold.has_sent:
            return state._replace(hold=Hold(hold.client, frozenset(), abandoned=True))
        full = frozenset(at for at in hold.members if any(call.replies[at] not in CHANGES for call in calls))
        preferred = full or hold.members
        taking = frozenset(at for at in hold.members if rules.takes_receipt(state.disks[at].copy.record))
        rounds = (("receipt", taking),)
        return state._replace(hold=Hold("X", hold.members, rounds, has_sent=True, abandoned=True, preferred=preferred))

    def hold_id(self, state):
        return bytes([0 if self.without == "unique-id" else state.sends])

    def store_receipt(self, state, at):
        disk = state.disks[at]
        receipt = Receipt(self.hold_id(state), at, disk.copy.record.term, preferred=at in state.hold.preferred)
        synced = {"sync-receipt": disk.synced, "receipt-last": disk.data.replace("Q", "")}.get(self.without, disk.data)
        return state.with_copy(at, receipt=receipt).with_disk(at, synced=synced)

    def confirm(self, state, at, repeats):
        """Take the replies of the receipt's origin. A refusal is either repeated or returned."""
        receipt = rules.valid_receipt(state.disks[at].copy)
        is_ours = receipt is not None and receipt.hold == self.hold_id(state)
        if not is_ours and self.without not in ("no-resend", "check-receipt"):
            return self.fail(state, state.case)
        for index, call in state.open_calls().items():
            if is_ours:
                reply = max(call.replies) if self.without == "origin" else call.replies[receipt.origin]
            else:
                reply = REFUSED if self.without == "no-resend" else CHANGES[index]
            is_repeated = reply == REFUSED and (repeats or not is_ours)
            state = state.with_call(index, Call() if is_repeated else Call(result=reply, is_synced=True))
        return state._replace(attempts=0)

    def release(self, state):
        for at in state.hold.members:
            state = state.with_copy(at, dirty=False)
        return state._replace(hold=None)

    def unlock_dirty(self, state):
        if state.hold.has_sent and not any(disk.survivor for disk in state.disks):
            state = state.with_case(NO_SURVIVOR)
        return self.give_up(state) if state.attempts == ATTEMPTS_MAX else state._replace(hold=None)

    # --- checks -------------------------------------------------------------------------------------------------------

    def case_of_recovery(self, state):
        """Return the case in which the recovery that begins may drop the receipt, if any."""
        hold = state.hold
        if hold.client == "O":
            return OLD_CLIENT
        sources = state.possible_sources(hold.members)
        rolls_back = any(disk.was_short for disk in state.disks)
        preferred = [disk for disk in sources if disk.survivor and disk.was_short == rolls_back]
        if all(disk.survivor for disk in sources) or 2 * len(preferred) >= len(sources):
            return ""
        misses_survivor = any(disk.survivor and at not in hold.members for at, disk in enumerate(state.disks))
        return OTHER_MAJORITY if hold.client == "Y" and misses_survivor else OUTNUMBERED

    def give_up(self, state):
        sound = [disk for disk in state.disks if not disk.fault]
        keep_failing = not self.is_majority(sound) or state.faults >= ATTEMPTS_MAX
        return self.fail(state, KEEP_FAILING if keep_failing else "")._replace(hold=None)

    def fail(self, state, case):
        """Fail the remaining calls. `case` comes from the ghost fields."""
        if not case or case == self.without:
            return state._replace(error=UNLISTED_FAILURE)
        if state.faults <= 1 and not state.other_holds:
            return state._replace(error=SINGLE_FAULT_FAILURE)
        return state._replace(calls=tuple(call if call.result else Call(result=UNKNOWN) for call in state.calls))

    def violation(self, state):
        """Return what is wrong, or the empty string. A result must hold on every source that any majority allows."""
        for change, call in zip(CHANGES, state.calls, strict=False):
            if any(disk.data.upper().count(change) > 1 for disk in state.disks):
                return APPLIED_TWICE
            for group in self.majorities() if call.result not in ("", UNKNOWN) else ():
                for disk in state.possible_sources(group):
                    for data in (disk.data, disk.synced) if call.is_synced else (disk.data,):
                        if next((part for part in data if part.upper() == change), REFUSED) != call.result:
                            return WRONG_OUTCOME
        return state.error
