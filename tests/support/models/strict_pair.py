"""A model of rules P1 to P6: a strict pair with one object, whose clients decide by `Quorum` and `strict.rules`.

A step is one request to one replica, or one operation on a ticket. A lock is always granted: its holder loses its
session with that replica, and learns so only from its next request there. A client may stop between any two steps, and
may begin any procedure on any replicas. That covers partitions, lost replies, new and killed clients, and restarted
servers. A power loss also reverts a root's unsynced record.

The number of faults, writes and tickets is unlimited, because states are renamed after each step. A write appends to
the object and syncs it. A read without a lock is no step: `violation` tests each one that could happen now.
"""

import argparse
import gc
import sys
from enum import StrEnum
from functools import cache
from itertools import permutations
from pathlib import Path
from typing import NamedTuple

import attrs

from tests.support.models.strict_object import put
from tests.support.models.strict_object_search import exhaust
from volgraph.translators.cluster.afr.mirror.quorum import Quorum
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.cluster.afr.strict.rules import Action, Copy, Record

TWO_GRANTS = "both replicas have the grant"
STALE_SURVIVOR = "a client with a permit reads stale data"
STALE_PAIR = "a client that reaches both replicas reads stale data"
STALE_HOLD = "a hold reads stale data, or acknowledges a write on top of it"
NO_SOURCE = "a client that reaches both replicas finds no source"

WRONG_VERSIONS = {
    "early-ticket": "P2a: the ticket exists before both roots name it",
    "unsynced-root": "P2a: the roots are not synced before the ticket exists",
    "no-ticket": "P3: any client may claim any replica",
    "first-wins": "P3: the first replica may also be claimed without the ticket",
    "reused-ticket": "P3a: a claim does not spend the ticket",
    "unsynced-vote": "P3a: a power loss of its host reopens a spent ticket",
    "cloned-ticket": "an assumption: an open ticket is copied to another host",
    "unsynced-grant": "P4: a client relies on a grant that it has not synced",
    "no-permit": "P4: a client remembers the grant, and holds no lock",
    "undrained": "P4: a client releases its permit while a hold is running",
    "shrink": "P5b: the survivor is a mirror of one, so a change needs no new term",
    "no-check": "P6: the grant ends as soon as both replicas are online",
    "pending-only": "P6b: the check trusts the pending counters, and ignores dirty flags",
    "check-first": "P6b: the check precedes the locks",
}
COUNTEREXAMPLES = Path(__file__).with_name("strict_pair_counterexamples.txt")
"""A line `name: schedule` for each wrong version, which CI replays. The option --record rewrites the file."""

BOTH = 0, 1
NEITHER = -1
"""In place of a replica. States contain no None, so that they can be sorted."""
REPLICAS, CLIENTS = "ab", "XYZ"
FRESH = 99
"""The id of a new ticket or write, until the state is renamed."""


class Op(StrEnum):
    CLAIM = "claims {}"
    GRANT = "grants {}"
    LOCK = "locks root {}"
    CHECK = "checks the indices"
    NAME = "names a ticket on {}"
    SYNC = "syncs root {}"
    CREATE = "creates the ticket"

    PRE_OP = "pre-op {}"
    RESERVE = "reserve {}"
    FLAG = "flag {}"
    OVERWRITE = "overwrite {}"
    STAMP = "stamp {}"
    WRITE = "write {}"
    POST_OP = "post-op {}"

    def label(self, at):
        return self.format(REPLICAS[at])


NEED_NO_LOCK = Op.CLAIM, Op.LOCK, Op.CHECK, Op.CREATE, Op.PRE_OP


class Round(NamedTuple):
    op: Op
    replicas: tuple[int, ...] = (NEITHER,)
    """Those that have yet to get the request, in any order."""


def without(replicas, at):
    return tuple(each for each in replicas if each != at)


def including(replicas, at):
    return tuple(sorted({*replicas, at}))


def requests(task):
    """Yield each request that a `Client` or a `Hold` can send next, and the task after it."""
    for op, replicas in task.plan[:1]:
        for at in replicas:
            if op in NEED_NO_LOCK or at in task.locks:
                rest = (Round(op, left),) if (left := without(replicas, at)) else ()
                yield op, at, task._replace(plan=rest + task.plan[1:])


def is_finished(task):
    """Return whether a task has sent its last request, or has lost the lock that the next one needs."""
    return not any(requests(task))


def runs(steps, state, label=""):
    """Yield each state that a sequence of `steps(state)` reaches, with the labels of that sequence."""
    for step, after in steps(state):
        yield label + step, after
        yield from runs(steps, after, f"{label}{step}, ")


def distinct(steps):
    """Keep the shortest label for each state."""
    labels = {}
    for label, after in sorted(steps, key=lambda step: len(step[0])):
        labels.setdefault(after, label)
    return [(label, after) for after, label in labels.items()]


# --- tickets, grants and permits --------------------------------------------------------------------------------------

VOID, GRANTED = 0, -1
"""The records of a root, besides the id of a ticket."""


class Root(NamedTuple):
    record: int = VOID
    durable: int = VOID
    """The record after a power loss."""


class Ticket(NamedTuple):
    id: int
    host: int
    spent_on: int = NEITHER


class Client(NamedTuple):
    host: int
    permit: int = NEITHER
    plan: tuple[Round, ...] = ()
    """What is left of a claim, or of the issue of a ticket."""
    locks: tuple[int, ...] = ()
    """The roots whose exclusive lock it still has."""
    survivor: int = NEITHER
    """The root on which it has found the grant, until it has locked both."""
    ticket: int = VOID
    """The one that it is issuing."""

    @property
    def stopped(self):
        return Client(self.host, self.permit)

    def disconnected(self, at):
        return self._replace(locks=without(self.locks, at), permit=NEITHER if self.permit == at else self.permit)


class Votes(NamedTuple):
    """The state of the tie-breaker."""

    clients: tuple[Client, ...]
    roots: tuple[Root, ...] = (Root(), Root())
    tickets: tuple[Ticket, ...] = ()

    def with_client(self, who, client):
        return self._replace(clients=put(self.clients, who, client))

    def with_root(self, at, **changes):
        return self._replace(roots=put(self.roots, at, self.roots[at]._replace(**changes)))

    def with_ticket(self, ticket, instead_of=None):
        return self._replace(tickets=(*without(self.tickets, instead_of), ticket))

    def disconnecting(self, at, condition=lambda client: True):
        return self._replace(clients=tuple(each.disconnected(at) if condition(each) else each for each in self.clients))


def _claim_plan(at):
    return tuple(Round(op, (at,)) for op in (Op.CLAIM, Op.GRANT, Op.SYNC))


def _issue_plan(survivor, wrong):
    """Rules P2a and P6: return the rounds that follow the locks. The survivor is the last to name the ticket."""
    is_checked = survivor != NEITHER and wrong not in ("no-check", "check-first")
    check, create = [Round(Op.CHECK)] * is_checked, [Round(Op.CREATE)]
    ops = [Op.NAME] if wrong == "unsynced-root" else [Op.NAME, Op.SYNC]
    naming = [Round(op, (at,)) for at in sorted(BOTH, key=lambda at: at == survivor) for op in ops]
    return (*check, *create, *naming) if wrong == "early-ticket" else (*check, *naming, *create)


def _is_paid(votes, host, at, wrong):
    """Rule P3: return whether this host has spent the ticket that a root names, and on that replica."""
    record = votes.roots[at].record
    if record == GRANTED:
        return False
    if wrong == "no-ticket" or (wrong == "first-wins" and at == 0):
        return True
    return Ticket(record, host, NEITHER if wrong == "reused-ticket" else at) in votes.tickets


def _with_exclusive_lock(votes, who, at, wrong):
    client = votes.clients[who]
    votes = votes.disconnecting(at, lambda each: at in each.locks or (each.permit == at and wrong != "no-permit"))
    return votes.with_client(who, client._replace(locks=including(client.locks, at)))


def _after_record_request(votes, who, op, at, wrong):
    if op in (Op.CLAIM, Op.LOCK):
        votes = _with_exclusive_lock(votes, who, at, wrong)
    client = votes.clients[who]
    match op:
        case Op.LOCK:
            survivor = at if votes.roots[at].record == GRANTED else client.survivor
            if client.plan:
                return votes.with_client(who, client._replace(survivor=survivor))
            issuer = client._replace(plan=_issue_plan(survivor, wrong), survivor=NEITHER, ticket=FRESH)
            return votes.with_client(who, issuer)
        case Op.GRANT:
            return votes.with_root(at, record=GRANTED)
        case Op.NAME:
            return votes.with_root(at, record=client.ticket)
        case Op.SYNC:
            return votes.with_root(at, durable=votes.roots[at].record)
        case Op.CREATE:
            return votes.with_ticket(Ticket(client.ticket, client.host))
    return votes


def _record_requests(votes, who, has_caught_up, wrong):
    for op, at, client in requests(votes.clients[who]):
        if op is Op.CHECK and not has_caught_up:
            continue
        if op is not Op.CLAIM or _is_paid(votes, client.host, at, wrong):
            yield op.label(at), _after_record_request(votes.with_client(who, client), who, op, at, wrong)


@cache
def record_steps(votes, who, has_caught_up, wrong, is_atomic):
    """Return the steps by which a client claims a replica or issues a ticket. An atomic one may still stop anywhere."""

    def steps(votes):
        return _record_requests(votes, who, has_caught_up, wrong)

    client = votes.clients[who]
    if client.plan:
        return [*steps(votes), ("stops", votes.with_client(who, client.stopped))]
    if client.permit != NEITHER:
        return []
    early_check = [Round(Op.CHECK)] * (wrong == "check-first")
    plans = *map(_claim_plan, BOTH), (*early_check, *(Round(Op.LOCK, (at,)) for at in BOTH))
    starts = [votes.with_client(who, client._replace(plan=plan)) for plan in plans]
    if not is_atomic:
        return [step for start in starts for step in steps(start)]
    found = [step for start in starts for step in runs(steps, start)]
    return distinct((label, after.with_client(who, client)) for label, after in found)


@cache
def permit_steps(votes, who, wrong):
    """Rule P4: return the steps by which an idle client locks a granted root and syncs it, or unlocks it."""
    client, found = votes.clients[who], []
    if client.permit != NEITHER:
        return [("releases its permit", votes.with_client(who, Client(client.host)))]
    for at in BOTH:
        if votes.roots[at].record == GRANTED and not client.plan:
            locked = votes.disconnecting(at, lambda each, at=at: at in each.locks)
            synced = locked if wrong == "unsynced-grant" else locked.with_root(at, durable=GRANTED)
            found.append((f"takes a permit for {REPLICAS[at]}", synced.with_client(who, Client(client.host, at))))
    return found


@cache
def ticket_steps(votes, wrong):
    """Rules P3a and P3b: a host may spend its ticket on either replica at any time, since any client may ask it to."""
    found = []
    for ticket in votes.tickets:
        if ticket.spent_on != NEITHER:
            if wrong == "unsynced-vote":
                found.append(("the ticket reopens", votes.with_ticket(ticket._replace(spent_on=NEITHER), ticket)))
            continue
        for at in BOTH:
            spent = votes.with_ticket(ticket._replace(spent_on=at), ticket)
            found.append((f"the ticket is spent on {REPLICAS[at]}", spent))
        if wrong == "cloned-ticket":
            owners = {each.host for each in votes.tickets if each.id == ticket.id}
            lacking = sorted({each.host for each in votes.clients} - owners)
            found += [("the ticket is cloned", votes.with_ticket(ticket._replace(host=host))) for host in lacking]
    return found


@cache
def renamed_votes(votes, order, wrong):
    """Put the clients in this order, number hosts and tickets by their first use, and forget useless tickets."""
    clients = [each.stopped if is_finished(each) else each for each in (votes.clients[who] for who in order)]
    hosts = [*dict.fromkeys(each.host for each in clients)]
    issued = {each.id for each in votes.tickets} | {each.ticket for each in clients}
    is_vote_final = wrong not in ("reused-ticket", "unsynced-vote", "cloned-ticket")
    lost_to_peer = {(each.id, 1 - each.spent_on) for each in votes.tickets if is_vote_final}
    ids = {GRANTED: GRANTED, VOID: VOID}

    def renamed(record, at=NEITHER):
        if record != GRANTED and (record not in issued or (record, at) in lost_to_peer):
            return VOID
        return ids.setdefault(record, len(ids) - 1)

    roots = tuple(Root(*(renamed(record, at) for record in root)) for at, root in enumerate(votes.roots))
    clients = [each._replace(host=hosts.index(each.host), ticket=renamed(each.ticket)) for each in clients]
    tickets = {Ticket(ids[each.id], hosts.index(each.host), each.spent_on) for each in votes.tickets if each.id in ids}
    return Votes(tuple(clients), roots, tuple(sorted(tickets)))


# --- the object -------------------------------------------------------------------------------------------------------

UNSENT, STALE, KNOWN = -1, 0, 1
"""`KNOWN` contents are exactly what callers have seen. A higher number is those and one undecided write."""


class Disk(NamedTuple):
    copy: Copy = Copy()
    contents: int = KNOWN
    blames_peer: bool = False


class Hold(NamedTuple):
    members: tuple[int, ...] = ()
    """The quorum with which it began."""
    plan: tuple[Round, ...] = ()
    locks: tuple[int, ...] = ()
    seen: tuple[tuple[int, Copy], ...] = ()
    """The replies to its pre-ops, until it has all."""
    term: int = 0
    """The one that it is beginning."""
    written: int = UNSENT
    """The contents that its write produces."""

    @property
    def is_recovering(self):
        return any(op is Op.STAMP for op, _ in self.plan)


class Object(NamedTuple):
    holds: tuple[Hold, ...]
    """One for each client."""
    disks: tuple[Disk, ...] = (Disk(), Disk())
    error: str = ""

    @property
    def copies(self):
        return {at: disk.copy for at, disk in enumerate(self.disks)}

    @property
    def terms(self):
        return [term for disk in self.disks for term in (disk.copy.record.term, disk.copy.record.ballot)]

    def with_hold(self, who, hold):
        return self._replace(holds=put(self.holds, who, hold))

    def with_disk(self, at, **changes):
        return self._replace(disks=put(self.disks, at, self.disks[at]._replace(**changes)))

    def with_copy(self, at, **changes):
        return self.with_disk(at, copy=self.disks[at].copy._replace(**changes))

    def unlocking(self, at, clients):
        holds = list(self.holds)
        for who in clients:
            holds[who] = holds[who]._replace(locks=without(holds[who].locks, at))
        return self._replace(holds=tuple(holds))

    def observed(self, contents):
        """A caller has seen these contents, so all later ones must extend them."""
        if contents == STALE:
            return self._replace(error=STALE_HOLD)
        if contents == KNOWN:
            return self
        disks = tuple(each._replace(contents=KNOWN if each.contents == contents else STALE) for each in self.disks)
        outcomes = {UNSENT: UNSENT, KNOWN: KNOWN, contents: KNOWN}
        holds = tuple(each._replace(written=outcomes.get(each.written, STALE)) for each in self.holds)
        return self._replace(holds=holds, disks=disks)


def _decided(hold, wrong):
    """Rules 2 to 7: yield the hold with each plan that may follow its pre-ops. It heals, and may also write."""
    copies, members = dict(hold.seen), hold.members
    replicas = len(members) if wrong == "shrink" else len(BOTH)
    lacks_holder = rules.lacks_holder(copies[members[0]].record, len(members), replicas)
    recoveries = [()]
    if lacks_holder or rules.current(copies) != copies.keys():
        plans = (rules.plan_term(copies, without(members, source)) for source in sorted(rules.sources(copies)))
        recoveries = [[Round(Op[action.name], tuple(sorted(each))) for action, each in plan] for plan in plans]
    for recovery in recoveries:
        for write in [], [Round(Op.WRITE, members)]:
            plan = (*recovery, *write, Round(Op.POST_OP, members))
            yield hold._replace(plan=plan, seen=(), term=rules.next_term(copies))


def _after_pre_op(state, who, at, wrong):
    hold = state.holds[who]
    hold = hold._replace(locks=including(hold.locks, at), seen=(*hold.seen, (at, state.disks[at].copy)))
    state = state.unlocking(at, range(len(state.holds))).with_copy(at, dirty=True)
    return [state.with_hold(who, each) for each in ([hold] if hold.plan else _decided(hold, wrong))]


def _after_recovery_step(state, who, action, at):
    hold, disk, peer = state.holds[who], state.disks[at], state.disks[1 - at]
    if action is Action.OVERWRITE:
        return [state.with_disk(at, contents=peer.contents)] if hold.locks == BOTH else []
    stamp = Record(hold.term, hold.term, holders=len(hold.members) % len(BOTH))  # zero stands for all replicas
    state = state.with_copy(at, record=rules.record_after(action, disk.copy.record, stamp))
    is_overtaken = hold.members == BOTH and peer.copy.record.term > hold.term
    may_read = not hold.is_recovering and not is_overtaken
    return [state.observed(disk.contents) if may_read else state]


def _after_write(state, who, at):
    hold, is_current = state.holds[who], state.disks[at].contents == KNOWN
    if hold.written == UNSENT:
        hold = hold._replace(written=FRESH if is_current else STALE)
    state = state.with_disk(at, contents=hold.written if is_current and hold.written > KNOWN else STALE)
    if hold.plan[0].op is Op.WRITE:
        return state.with_hold(who, hold)
    return state.observed(hold.written).with_hold(who, hold._replace(written=UNSENT))


def _after_hold_request(state, who, op, at, wrong):
    match op:
        case Op.PRE_OP:
            return _after_pre_op(state, who, at, wrong)
        case Op.WRITE:
            return [_after_write(state, who, at)]
        case Op.POST_OP:
            is_alone = state.holds[who].members != BOTH
            return [state.with_copy(at, dirty=False).with_disk(at, blames_peer=is_alone).unlocking(at, [who])]
    return _after_recovery_step(state, who, Action[op.name], at)


def quorum_with(permit):
    return Quorum(len(BOTH), len(BOTH), survivor=None if permit == NEITHER else permit)


@cache
def hold_steps(state, who, permit, wrong, is_atomic):
    """Return the steps of a client's hold, on any quorum (rule P1). An atomic one may still omit its post-ops."""

    def steps(state):
        for op, at, hold in requests(state.holds[who]):
            for after in _after_hold_request(state.with_hold(who, hold), who, op, at, wrong):
                yield op.label(at), after

    def may_end(hold):
        return not hold.plan or hold.plan == (Round(Op.POST_OP, hold.members),)

    if state.holds[who].plan:
        return [*steps(state), ("stops", state.with_hold(who, Hold()))]
    groups = filter(quorum_with(permit).met, [(0,), (1,), BOTH])
    starts = [state.with_hold(who, Hold(group, (Round(Op.PRE_OP, group),))) for group in groups]
    if not is_atomic:
        return [step for start in starts for step in steps(start)]
    ends = [(label, after) for start in starts for label, after in runs(steps, start) if may_end(after.holds[who])]
    return distinct((label, after.with_hold(who, Hold())) for label, after in ends)


@cache
def has_caught_up(disks, wrong):
    """Rule P6b: an object that a heal index lists must be complete on both replicas, in one term."""
    is_listed = any(disk.blames_peer or (disk.copy.dirty and wrong != "pending-only") for disk in disks)
    return not is_listed or len(rules.sources({at: disks[at].copy for at in BOTH})) == len(BOTH)


@cache
def read_violation(state, permits):
    copies, contents = state.copies, [disk.contents for disk in state.disks]
    for at in BOTH:
        readable = [rules.readable({at: copies[at]}, quorum_with(permit), is_dir=False) for permit in permits]
        if any(readable) and contents[at] != KNOWN:
            return STALE_SURVIVOR
    if not (sources := rules.sources(copies)):
        return NO_SOURCE
    may_recover_stale = any(contents[at] == STALE for at in sources)
    may_read_stale = any(contents[at] != KNOWN for at in rules.readable(copies, quorum_with(NEITHER), is_dir=False))
    return STALE_PAIR if may_recover_stale or may_read_stale else state.error


@cache
def term_spread(state):
    return max(state.terms) - min(state.terms)


@cache
def renamed_object(state, order, wrong):
    """Put the holds in this order, count terms from the lowest, and forget what no step can read any more."""
    holds = [Hold() if is_finished(each) else each for each in (state.holds[who] for who in order)]
    lowest, ids = min(state.terms), {UNSENT: UNSENT, STALE: STALE, KNOWN: KNOWN}

    def renamed(contents):
        return ids.setdefault(contents, len(ids) - 1)

    def lowered(copy):
        ballot, term = (max(each - lowest, -1) for each in (copy.record.ballot, copy.record.term))
        return copy._replace(record=copy.record._replace(ballot=ballot, term=term))

    def renamed_disk(at):
        copy, contents, blames_peer = state.disks[at]
        is_abandoned = copy.dirty and not any(at in hold.locks for hold in holds)
        if is_abandoned:  # the next hold begins a term in any case, and the dirty flag keeps it in the index
            copy = copy._replace(record=copy.record._replace(holders=0))
            blames_peer &= wrong == "pending-only"
        return Disk(lowered(copy), STALE if is_abandoned and copy.record.partial else renamed(contents), blames_peer)

    def renamed_hold(hold):
        seen = tuple((at, lowered(copy)) for at, copy in hold.seen)
        term = max(hold.term - lowest, -1) if hold.is_recovering else 0
        return hold._replace(seen=seen, term=term, written=renamed(hold.written))

    disks = tuple(map(renamed_disk, BOTH))
    return Object(tuple(map(renamed_hold, holds)), disks, state.error)


# --- the search -------------------------------------------------------------------------------------------------------


class State(NamedTuple):
    votes: Votes
    object: Object

    def with_votes(self, votes):
        """A client that has lost its permit has lost that session, and with it the lock of its hold."""
        state = self.object
        for who, (before, after) in enumerate(zip(self.votes.clients, votes.clients, strict=True)):
            if before.permit != after.permit and before.permit in state.holds[who].locks:
                state = state.unlocking(before.permit, [who])
        return State(votes, state)


@attrs.frozen
class PairModel:
    """The scope of a search. It has the interface of `strict_object.Model`."""

    hosts: str = "01"
    """A digit for each client."""
    interleave: str = "records"
    """Whether the requests about `records` interleave, or those of `holds`. Procedures of the other kind run alone."""
    spread: int = 2
    """How far the highest term or ballot may be above the lowest."""
    wrong: str = ""

    def births(self):
        clients = tuple(Client(int(host)) for host in self.hosts)
        return [("a new pair", State(Votes(clients), Object((Hold(),) * len(clients))))]

    def in_order(self, state, order):
        return State(renamed_votes(state.votes, order, self.wrong), renamed_object(state.object, order, self.wrong))

    def renamed(self, state):
        return self.in_order(state, tuple(range(len(self.hosts))))

    def canonical(self, state):
        return min([self.in_order(state, order) for order in permutations(range(len(self.hosts)))])

    def violation(self, state):
        if all(root.record == GRANTED for root in state.votes.roots):
            return TWO_GRANTS
        return read_violation(state.object, tuple(each.permit for each in state.votes.clients))

    def steps(self, state, any_order=False):
        for who in range(len(self.hosts)):
            for label, after in self.steps_of(state, who):
                yield f"{CLIENTS[who]} {label}", after
        for label, votes in ticket_steps(state.votes, self.wrong):
            yield label, State(votes, state.object)
        for at, root in enumerate(state.votes.roots):
            if root.record != root.durable:  # otherwise a power loss only ends the sessions
                votes = state.votes.with_root(at, record=root.durable).disconnecting(at)
                yield f"{REPLICAS[at]} loses power", State(votes, state.object.unlocking(at, range(len(self.hosts))))

    def steps_of(self, state, who):
        """A client does one thing at a time."""
        votes, wrong = state.votes, self.wrong
        client, has_hold = votes.clients[who], bool(state.object.holds[who].plan)
        if not client.plan:
            for label, after in hold_steps(state.object, who, client.permit, wrong, self.interleave != "holds"):
                if term_spread(after) <= self.spread:
                    yield label, State(votes, after)
        if not has_hold:
            is_caught_up, is_atomic = has_caught_up(state.object.disks, wrong), self.interleave != "records"
            for label, after in record_steps(votes, who, is_caught_up, wrong, is_atomic):
                yield label, state.with_votes(after)
        may_release_early = wrong == "undrained" and client.permit != NEITHER
        if not has_hold or may_release_early:
            for label, after in permit_steps(votes, who, wrong):
                yield label, State(after, state.object)


def wrong_model(name):
    """Return a wrong version in a scope in which it fails."""
    return PairModel(interleave="holds" if name == "undrained" else "records", wrong=name)


def recorded_schedules():
    lines = (line.partition(": ") for line in COUNTEREXAMPLES.read_text().splitlines())
    return {name: schedule.split("; ") for name, _, schedule in lines}


def main():
    parser = argparse.ArgumentParser("python -m tests.support.models.strict_pair", description=__doc__)
    parser.add_argument("--hosts", default="01", help="the host of each client, as a digit")
    parser.add_argument("--interleave", choices=("records", "holds"), default="records")
    parser.add_argument("--spread", type=int, default=2, help="the largest difference between terms")
    parser.add_argument("--wrong", nargs="*", choices=WRONG_VERSIONS, help="print their counterexamples (default: all)")
    parser.add_argument("--record", action="store_true", help=f"search for all, and rewrite {COUNTEREXAMPLES.name}")
    args = parser.parse_args()
    gc.disable()  # states have no cycles
    if args.wrong is None and not args.record:
        print(result := exhaust(PairModel(args.hosts, args.interleave, args.spread)))
        return bool(result.violation)
    results = {}
    for name in WRONG_VERSIONS if args.record or not args.wrong else args.wrong:
        result = results[name] = exhaust(wrong_model(name))
        print(f"{name} ({WRONG_VERSIONS[name]}), after {result.states:,} states\n  {result}", flush=True)
    if args.record:
        COUNTEREXAMPLES.write_text("".join(f"{name}: {'; '.join(each.schedule)}\n" for name, each in results.items()))
    return not all(result.violation for result in results.values())


if __name__ == "__main__":
    sys.exit(main())
