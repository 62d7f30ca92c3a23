"""A model of one object in a strict mirror. Its clients decide by calling the product's `strict.rules`.

A step is one message at one replica, one decision of a client, or one fault. Any request or reply may be lost, and any
client may die. A client may take a lock that another holds. This means that the holder's link broke: the holder does
not know yet, and continues with its other replicas. The number of changes, reads and faults is unlimited, because terms
and contents are renamed after each step.

Contents are histories: a string that starts with another contains all its writes. A write to other contents than the
client expects gives `GARBAGE`, as does half an overwrite. An absent copy is a placeholder that no client has reached.

Not modelled: directories, and the loss of a majority of the disks. A copy has at most two unsynced writes, one unsynced
record and one late request. `strict_object_calls` has receipts, full disks and concurrent changes under one hold.
"""

from bisect import bisect
from collections import Counter
from functools import cache, lru_cache
from itertools import combinations, permutations, product
from typing import NamedTuple

import attrs

from tests.support.models.quorums import majority_of
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.cluster.afr.strict.rules import Action, Copy, Record
from volgraph.translators.storage.strict.parking import Request

GARBAGE = "!"
REPLICAS, WRITERS, READER = "abcdefg", "XYZ", "R"

LOST_CHANGE = "a change that was acknowledged or read is lost"
STALE_READ = "a strict read returns old or torn contents"
DIVERGED = "a hold uses copies that differ"
SPLIT_BRAIN = "clean copies of one term differ"
SPOILED_MAJORITY = "a recovery blocks a majority of the replicas that it holds"
UNAVAILABLE = "a majority cannot serve"
UNSTABLE_ATTRIBUTES = "a recovery can contradict attributes that were returned without one"
READER_WAITS = "a read must wait for the heal of a settled object"

# --- state ------------------------------------------------------------------------------------------------------------


class Disk(NamedTuple):
    """One replica. A power loss may bring back any of `old_records`, with any of `old_data`."""

    copy: Copy
    data: str
    old_records: tuple[Record, ...] = ()
    old_data: tuple[str, ...] = ()
    late: tuple[Disk, ...] = ()  # if the replica is fenced, its state after the request that it has yet to run


class Link(NamedTuple):
    """A writer's relation to one replica."""

    live: bool = False  # the writer believes that it has the lock
    locked: bool = False  # it has the lock; no decision may depend on this
    seen: Copy = Copy()
    left_out: bool = False
    unflagged: bool = False  # a heal has set no dirty flag here
    stored: bool = False  # the writer has sent a record or a change
    due: tuple[bool, ...] = ()  # for each of the writer's rounds, whether the replica has yet to reply


class Writer(NamedTuple):
    """A client that takes locks, in order to change, heal or read."""

    links: tuple[Link, ...]
    phase: str = "idle"  # then "locking" ("inspecting" for a read), and "sending" or "open"
    rounds: tuple[str, ...] = ()  # the requests that remain
    stamp: tuple[Record, ...] = ()  # the record of the term that is beginning, if any
    value: str = ""
    base: str = ""  # the contents that a write is meant for, or `State.known` when a read began
    quiet: bool = False  # the hold is that of a heal, which leaves the current copies clean

    def members(self):
        return {at: link.seen for at, link in enumerate(self.links) if link.live and not link.left_out}

    def with_links(self, replicas, **changes):
        links = (link._replace(**changes) if at in replicas else link for at, link in enumerate(self.links))
        return self._replace(links=tuple(links))


class Probe(NamedTuple):
    """What the reader knows about one replica. Each tuple has at most one item."""

    cached_term: tuple[int, ...] = ()
    data: str = ""
    reply: tuple[Copy, ...] = ()


class State(NamedTuple):
    disks: tuple[Disk, ...]
    writers: tuple[Writer, ...]
    probes: tuple[Probe, ...]
    known: str = "a"  # the latest contents that were acknowledged or read; only the checks use it
    known_at_read: str = ""  # its value when the current read without a lock began
    error: str = ""

    def with_disk(self, at, disk):
        return State(put(self.disks, at, disk), *self[1:])

    def with_writer(self, who, writer):
        return State(self.disks, put(self.writers, who, writer), *self[2:])

    def with_probe(self, at, **changes):
        return self._replace(probes=put(self.probes, at, self.probes[at]._replace(**changes)))

    def observe(self, value):
        """Return `value` to a caller. All that callers see must form one history."""
        if value.startswith(self.known):
            return self._replace(known=value)
        return self if self.known.startswith(value) else self._replace(error=LOST_CHANGE)

    def terms(self):
        """Return all terms that are in use."""
        terms = {record.term for disk in self.disks for record in (disk.copy.record, *disk.old_records)}
        terms.update([late.copy.record.term for disk in self.disks for late in disk.late])
        for writer in self.writers:
            terms.update([link.seen.record.term for link in writer.links if link.live])
            terms.update([record.term for record in writer.stamp])
        for probe in self.probes:
            if any(probe):
                terms.update(probe.cached_term, [copy.record.term for copy in probe.reply])
        return terms


def put(items, at, item):
    return (*items[:at], item, *items[at + 1 :])


def names_of(replicas):
    return "".join(REPLICAS[at] for at in replicas)


def is_blocked(state, group):
    """Return whether all copies of the highest term are partial. Like every check, it does not rely on `rules`."""
    records = (state.disks[at].copy.record for at in group)
    return max(records, key=lambda record: (record.term, not record.partial)).partial


@attrs.frozen
class Model:
    """The scope of a search. Methods that take steps yield a label and the next state for each possible one."""

    replicas: int = 3
    writers: int = 1
    reader: bool = False
    """A read without a lock may overlap with anything. Otherwise it is one step, between holds."""
    power: bool = False
    """Bricks lose power, and only synced changes count as acknowledged."""
    replace: bool = False
    """A minority of the disks may be replaced at a time."""
    interleave: bool = False
    """Messages arrive in any order, and writes may be short. This is too much for an exhaustive search.

    Otherwise, other writers and faults of bricks wait while a writer locks or sends, the requests of a round arrive in
    one order, and the reader asks all replicas in one step.
    """
    quiet: bool = False
    """Heals set no dirty flag on current copies."""
    attributes: bool = False
    """Copies that are not clean may answer a lookup if they agree. The attributes stand for the whole contents."""
    fence: bool = False
    """A writer may stop waiting for a replica, which keeps the lock and runs the request later."""
    without: str = ""
    """A clause to omit, of those that are not a function in `rules`."""

    @property
    def quorum(self):
        return majority_of(self.replicas)

    @property
    def majority(self):
        return self.quorum.count

    @property
    def idle(self):
        return Writer((Link(),) * self.replicas)

    def renamed(self, state):
        return renamed(state, self.attributes)

    def canonical(self, state):
        return canonical(state, self.attributes)

    def groups(self, smallest):
        for size in range(smallest, self.replicas + 1):
            yield from combinations(range(self.replicas), size)

    def births(self):
        """A creation is sent to a majority or more, and any of those may miss it."""
        placeholder = Disk(Copy(rules.PLACEHOLDER, dirty=True), GARBAGE)
        for sent in range(self.replicas, self.majority - 1, -1):
            holders = self.majority if self.without == "birth-holders" else sent
            for count in range(sent, 0, -1):
                disks = (Disk(Copy(Record(holders=holders)), "a"),) * count + (placeholder,) * (self.replicas - count)
                state = State(disks, (self.idle,) * self.writers, (Probe(),) * self.replicas)
                yield f"born on {names_of(range(count))} of {names_of(range(sent))}", state

    def steps(self, state, any_order=False):
        if self.reader and not self.interleave and self.is_read_futile(state):
            yield f"{READER} gives up", state._replace(probes=(Probe(),) * self.replicas, known_at_read="")
            return
        busy = [who for who, writer in enumerate(state.writers) if writer.phase not in ("idle", "open")]
        exclusive = busy and not self.interleave
        for who in busy if exclusive else range(self.writers):
            for label, after in self.writer_steps(state, who, any_order or self.interleave):
                yield f"{WRITERS[who]} {label}", after
        if self.reader or not busy:
            for label, after in self.reader_steps(state) if self.reader else self.instant_lookups(state):
                yield f"{READER} {label}", after
        if not exclusive:
            yield from self.brick_faults(state)
            yield from self.late_requests(state)

    # --- holds --------------------------------------------------------------------------------------------------------

    def writer_steps(self, state, who, any_order=False):
        writer = state.writers[who]
        if writer.phase == "sending":
            due = [at for at, link in enumerate(writer.links) if link.live and link.due[0]]
            for at in due if any_order else due[:1]:
                yield from self.deliver(state, who, at)
        elif writer.phase == "open":
            yield from self.use_hold(state, who)
        else:
            if writer.phase == "locking":
                yield from self.settle(state, who)
            elif writer.phase == "inspecting":
                yield from self.read_without_pre_op(state, who)
                yield from self.begin_quiet_heal(state, who)
            may_inspect = self.writers > 1 or self.quiet  # otherwise it is like a lookup
            for at, link in enumerate(writer.links):
                if not link.live and writer.phase != "inspecting":
                    yield f"locks {REPLICAS[at]}", self.lock(state, who, at)
                if not link.live and writer.phase != "locking" and may_inspect:
                    yield f"locks {REPLICAS[at]} to read", self.lock(state, who, at, read_only=True)
        if writer.phase != "idle":
            yield "dies", state.with_writer(who, self.idle)

    def break_lock(self, state, at):
        """The holder disconnects, so a request that it has left behind never runs."""
        if state.disks[at].late and self.without != "kept-lock":
            state = state.with_disk(at, state.disks[at]._replace(late=()))
        for who, writer in enumerate(state.writers):
            if writer.links[at].locked:
                writer = writer.with_links([at], locked=False)
                can_act = writer.phase in ("locking", "inspecting") or any(link.locked for link in writer.links)
                return state.with_writer(who, writer if can_act else self.idle)
        return state

    def lock(self, state, who, at, read_only=False):
        """Lock, pre-op and lookup, in one message. A hold that only reads has no pre-op."""
        state = self.break_lock(state, at)
        disk = state.disks[at]
        if not read_only and self.without != "pre-op":
            state = state.with_disk(at, disk._replace(copy=disk.copy._replace(dirty=True)))
        link = Link(live=True, locked=True, seen=disk.copy)
        return state.with_writer(
            who, Writer(put(state.writers[who].links, at, link), "inspecting" if read_only else "locking")
        )

    def settle(self, state, who):
        """Use the current copies if they are a majority. Otherwise recover, or give up."""
        writer = state.writers[who]
        copies = writer.members()
        current, sources = rules.current(copies), rules.sources(copies)
        if not rules.has_quorum(copies, self.quorum) or not sources:
            yield "gives up", self.release(state, who, writer, "withdraw")
        elif not self.quorum.met(current):
            yield from self.recover(state, who)
            if (stale := copies.keys() - sources) and self.quorum.met(sources):
                yield from self.recover(state, who, left_out=stale)
        elif held := [at for at in current if writer.links[at].locked]:
            writer = writer.with_links(copies.keys() - current, left_out=True)
            writer = writer._replace(value=state.disks[held[0]].data)
            yield f"uses {names_of(current)}", self.open(state, who, writer)

    def read_without_pre_op(self, state, who):
        """Read if a majority is current and still replies. Otherwise the client starts again, with a pre-op."""
        writer = state.writers[who]
        replying = [at for at in rules.current(writer.members()) if writer.links[at].locked]
        for at in replying if self.quorum.met(replying) else ():
            after = self.return_read(state, state.disks[at].data, state.known)
            yield f"returns {REPLICAS[at]}", after.with_writer(who, self.idle)
        if self.quorum.met(writer.members()):
            yield "unlocks", state.with_writer(who, self.idle)

    def begin_quiet_heal(self, state, who):
        """If the object is settled, flag only the copies that are not current."""
        writer = state.writers[who]
        current = rules.current(writer.members())
        held = [at for at in current if writer.links[at].locked]
        if self.quiet and held and self.quorum.met(current):
            others = writer.members().keys() - current
            writer = writer.with_links(others, left_out=True).with_links(current, unflagged=True)
            writer = writer._replace(value=state.disks[held[0]].data, quiet=True)
            if flagged := others | current if self.without == "quiet-heal" else others:
                yield "heals", self.send(state, who, writer, [("pre-op", flagged)])
            else:
                yield "heals", self.open(state, who, writer)

    def recover(self, state, who, left_out=()):
        """Bring the locked copies into a new term, from any source that the rules allow."""
        writer = state.writers[who].with_links(range(self.replicas), left_out=False).with_links(left_out, left_out=True)
        copies = writer.members()
        for source in rules.sources(copies):
            if writer.links[source].locked:  # otherwise it cannot be read
                value = state.disks[source].data
                sinks = [at for at, copy in copies.items() if copy.record.partial or state.disks[at].data != value]
                if sinks and left_out and self.without != "stale-first":
                    continue
                for after in self.begin_term(state, who, writer._replace(value=value), sinks):
                    yield f"recovers from {REPLICAS[source]}", after

    def begin_term(self, state, who, writer, sinks=()):
        """Renaming forgets the gaps between terms, so the new one takes every place from `next_term` upwards."""
        copies = writer.members()
        lowest = rules.next_term(copies)
        unflagged = [at for at in copies if writer.links[at].unflagged]
        for plan in dict.fromkeys(tuple(rules.plan_term(copies, order, unflagged)) for order in permutations(sinks)):
            rounds = []
            for action, replicas in plan:
                requests = ("half-overwrite", "overwrite") if action is Action.OVERWRITE else (action.name.lower(),)
                rounds += [(request, replicas) for request in requests if replicas]
            for term in range(lowest, max(lowest, max(state.terms()) + 1) + 1):
                yield self.send(state, who, writer._replace(stamp=(Record(term, term, len(copies)),), base=""), rounds)

    def lacks_holder(self, writer):
        copies = writer.members()
        return any(rules.lacks_holder(copy.record, len(copies), self.replicas) for copy in copies.values())

    def open(self, state, who, writer):
        if any(writer.links[at].locked and state.disks[at].data != writer.value for at in writer.members()):
            return state._replace(error=DIVERGED)
        return state.with_writer(who, Writer(writer.links, "open", value=writer.value, quiet=writer.quiet))

    def use_hold(self, state, who):
        """An open hold takes any number of changes and reads under one dirty flag."""
        writer = state.writers[who]
        members, lacks_holder = writer.members(), self.lacks_holder(writer)
        may_change = not writer.quiet or self.without == "quiet-unchanged"
        if lacks_holder:
            yield from (("begins a term", after) for after in self.begin_term(state, who, writer))
        elif may_change and all(len(state.disks[at].old_data) < 2 for at in members):
            writing = writer._replace(base=writer.value, value=writer.value + "z")
            yield "writes", self.send(state, who, writing, [("write", members)])
        if self.power and may_change and (not lacks_holder or self.without == "fsync-holders"):
            yield "syncs", self.send(state, who, writer, [("fdatasync", members)])
        if self.without == "confirm-locked-read":
            yield "reads", self.return_read(state, writer.value, state.known)
        else:
            yield "reads", self.send(state, who, writer._replace(base=state.known), [("confirm", members)])
        if any(link.left_out for link in writer.links):
            yield from self.recover(state, who)
        yield "releases", self.release(state, who, writer, "post-op")

    def release(self, state, who, writer, request):
        """Withdraw the pre-op where nothing was stored. A post-op also clears the dirty flags of the other copies."""
        links = []
        for link in writer.links:
            if link.unflagged:
                becomes_clean = False  # it has nothing to clear
            elif link.stored:
                becomes_clean = request == "post-op" or self.without == "withdraw-unchanged"
            else:
                becomes_clean = not link.seen.dirty or self.without == "withdraw-own"
            links.append(Link(True, link.locked, due=(True,)) if link.live and becomes_clean else Link())
        writer = Writer(tuple(links), "sending", (request,))
        return state.with_writer(who, writer if writer.members() else self.idle)

    # --- rounds -------------------------------------------------------------------------------------------------------

    def send(self, state, who, writer, rounds):
        """Start a list of rounds, each a request with its recipients."""
        links = tuple(
            link._replace(due=tuple(at in replicas for _, replicas in rounds)) if link.live else link
            for at, link in enumerate(writer.links)
        )
        requests = tuple(request for request, _ in rounds)
        return state.with_writer(who, writer._replace(links=links, phase="sending", rounds=requests))

    def deliver(self, state, who, at):
        """Yield the fates of one request, success first. A replica that fails leaves the hold."""
        writer, disk = state.writers[who], state.disks[at]
        request, link = writer.rounds[0], writer.links[at]
        *unfinished, done = self.execute(disk, request, writer, link)
        fates = []
        if link.locked:
            fates += [("", done, self.after_reply(link, request, writer)), (" (reply lost)", done, Link())]
            fates += [(" (interrupted)", each, Link()) for each in unfinished]
            if self.fence and done != disk and not disk.late:
                late = done._replace(copy=done.copy._replace(dirty=False)) if self.without == "fenced-dirty" else done
                fates.append((" (fenced)", disk._replace(late=(late,)), Link()))
        elif self.without == "fencing":
            fates.append((" after its lock is gone", done, Link()))
        fates.append((" (lost)" if link.locked else " is refused", disk, Link()))
        for fate, new_disk, new_link in fates:
            label, after = f"{request} {REPLICAS[at]}{fate}", state.with_disk(at, new_disk)
            if request == "flag" and self.spoils_majority(state, after, writer):
                after = after._replace(error=SPOILED_MAJORITY)
            for each in self.advance(after, who, writer._replace(links=put(writer.links, at, new_link))):
                yield label, each

    def execute(self, disk, request, writer, link):
        """Yield the states in which an interruption can leave a replica, and then the state after the request."""
        if request in ("reserve", "flag", "stamp"):
            yield from self.store_record(disk, Action[request.upper()], writer, link)
        elif request == "write":
            if self.interleave and disk.data == writer.base:
                yield self.store_data(disk, writer.base + "y")  # another result than that of the majority
            yield self.store_data(disk, writer.value if disk.data == writer.base else GARBAGE)
        elif request in ("half-overwrite", "overwrite"):
            yield self.store_data(disk, writer.value if request == "overwrite" else GARBAGE)
        elif request in ("pre-op", "post-op", "withdraw"):
            yield disk._replace(copy=disk.copy._replace(dirty=request == "pre-op"))
        else:
            yield disk._replace(old_data=()) if request == "fdatasync" else disk

    def store_data(self, disk, data):
        return disk._replace(data=data, old_data=(*disk.old_data, disk.data) if self.power else ())

    def store_record(self, disk, action, writer, link):
        syncs = rules.syncs(action)
        copy = disk.copy._replace(record=rules.record_after(action, link.seen.record, *writer.stamp))
        if Request.VERIFY in syncs:
            copy = copy._replace(unverified=False)
        if action is Action.STAMP and self.without == "stay-dirty":
            copy = copy._replace(dirty=False)
        if self.power:
            yield Disk(copy, disk.data, (disk.copy.record,), () if Request.SYNC_BEFORE in syncs else disk.old_data)
        if Request.SYNC_AFTER in syncs or not self.power:
            yield Disk(copy, disk.data, late=disk.late)

    def after_reply(self, link, request, writer):
        if request in ("post-op", "withdraw"):
            return Link()
        if request in ("reserve", "flag", "stamp"):
            record = rules.record_after(Action[request.upper()], link.seen.record, *writer.stamp)
            link = link._replace(seen=Copy(record, dirty=request != "stamp", replaced=link.seen.replaced))
        stored = link.stored or request not in ("pre-op", "confirm", "fdatasync")
        return link._replace(stored=stored, due=(False, *link.due[1:]))

    def advance(self, state, who, writer):
        """Return the states after a reply: the writer waits for others, starts the next round, or finishes."""
        while not any(link.live and link.due[0] for link in writer.links):
            if not rules.has_quorum(writer.members(), self.quorum):
                return [self.release(state, who, writer, "post-op" if writer.rounds == ("confirm",) else "withdraw")]
            request, links = writer.rounds[0], tuple(link._replace(due=link.due[1:]) for link in writer.links)
            writer = writer._replace(links=links, rounds=writer.rounds[1:])
            if not writer.rounds:
                return self.finish(state, who, writer, request)
        return [state.with_writer(who, writer)]

    def finish(self, state, who, writer, request):
        """Reply to the caller. If a holder missed a change or a sync, begin a new term first."""
        clause = {"write": "write-holders", "fdatasync": "fsync-holders"}.get(request)
        if clause and clause != self.without and self.lacks_holder(writer):
            return self.begin_term(state, who, writer)
        if request == "confirm":
            state = self.return_read(state, writer.value, writer.base)
        elif request not in ("write", "pre-op") or not self.power:
            state = state.observe(writer.value)
        return [self.open(state, who, writer)]

    # --- reads without a lock -----------------------------------------------------------------------------------------

    def return_read(self, state, value, known_at_start):
        if not value.startswith(known_at_start):
            return state._replace(error=STALE_READ)
        return state if self.power else state.observe(value)

    def instant_lookups(self, state):
        for group in self.groups(1):
            for at in rules.readable({at: state.disks[at].copy for at in group}, self.quorum, is_dir=False):
                if (after := self.return_read(state, state.disks[at].data, state.known)) != state:
                    yield f"asks {names_of(group)} and returns {REPLICAS[at]}", after

    def reader_steps(self, state):
        """Cache a copy's term, read that copy at any later time, and then ask everyone. A lookup only asks."""
        source = next((at for at, probe in enumerate(state.probes) if probe.cached_term), None)
        begun = state._replace(known_at_read=state.known_at_read or state.known)
        if source is not None and not state.known_at_read:
            yield f"reads {REPLICAS[source]}", begun.with_probe(source, data=state.disks[source].data)
            return
        if not state.known_at_read:
            for at, disk in enumerate(state.disks):
                yield f"caches {REPLICAS[at]}", state.with_probe(at, cached_term=(disk.copy.record.term,))
        if self.interleave:
            for at, (probe, disk) in enumerate(zip(state.probes, state.disks, strict=True)):
                if not probe.reply:
                    data = disk.data if source is None else probe.data
                    yield f"asks {REPLICAS[at]}", begun.with_probe(at, data=data, reply=(disk.copy,))
            replies = {at: copy for at, probe in enumerate(state.probes) for copy in probe.reply}
            if len(replies) >= self.majority:
                yield from self.end_read(state, source, replies)
        elif source is not None:
            for group in self.groups(self.majority):
                for label, after in self.end_read(state, source, {at: state.disks[at].copy for at in group}):
                    yield f"asks {names_of(group)} and {label}", after

    def is_read_futile(self, state):
        """Return whether the copy has passed the cached term, and the rules would refuse it even if all agreed."""
        for at, (probe, disk) in enumerate(zip(state.probes, state.disks, strict=True)):
            if probe.cached_term and probe.cached_term[0] < disk.copy.record.term and not (self.power or self.replace):
                best = dict.fromkeys(range(self.replicas), Copy(disk.copy.record._replace(partial=False)))
                return not rules.confirms_read(at, *probe.cached_term, best, self.quorum, is_dir=False)
        return False

    def end_read(self, state, source, replies):
        if source is None:
            usable = rules.readable(replies, self.quorum, is_dir=False)
        else:
            (term,) = state.probes[source].cached_term
            usable = [source] if rules.confirms_read(source, term, replies, self.quorum, is_dir=False) else []
        ended = state._replace(probes=(Probe(),) * self.replicas, known_at_read="")
        for at in usable:
            yield f"returns {REPLICAS[at]}", self.return_read(ended, state.probes[at].data, state.known_at_read)
        if not usable:
            yield "gives up", ended

    # --- faults of bricks ---------------------------------------------------------------------------------------------

    def brick_faults(self, state):
        may_replace = self.replace and sum(not disk.copy.replaced for disk in state.disks) > self.majority
        for at, disk in enumerate(state.disks):
            copy, name = disk.copy, REPLICAS[at]
            records = copy.record, *disk.old_records
            for record, data in product(records, (disk.data, *disk.old_data)) if self.power else ():
                restarted = Disk(Copy(record, unverified=True, replaced=copy.replaced), data)
                yield f"{name} loses power", self.break_lock(state, at).with_disk(at, restarted)
            if may_replace:
                blank = Disk(Copy(rules.PLACEHOLDER, dirty=True, replaced=True), GARBAGE)
                yield f"{name} is replaced", self.break_lock(state, at).with_disk(at, blank)
            if copy.replaced and not disk.late and not any(record.partial for record in records):
                yield f"{name} ends its resync", state.with_disk(at, disk._replace(copy=copy._replace(replaced=False)))

    def late_requests(self, state):
        """A fenced replica runs its request. A lock that a client has bypassed may be granted, with its pre-op."""
        for at, disk in enumerate(state.disks) if self.fence else ():
            if disk.late:
                yield f"{REPLICAS[at]} runs a late request", state.with_disk(at, *disk.late)
            elif not disk.copy.dirty and not any(writer.links[at].locked for writer in state.writers):
                flagged = disk._replace(copy=disk.copy._replace(dirty=True))
                yield f"{REPLICAS[at]} grants a lock (bypassed)", state.with_disk(at, flagged)

    # --- checks -------------------------------------------------------------------------------------------------------

    def violation(self, state):
        """Return what is wrong in this state, or the empty string."""
        if state.error:
            return state.error
        clean = {
            (copy.record.term, data)
            for copy, data, *_ in state.disks
            if not (copy.dirty or copy.unverified or copy.record.partial)
        }
        if len(clean) > len(dict(clean)):
            return SPLIT_BRAIN
        if self.attributes and not self.are_attributes_stable(state):
            return UNSTABLE_ATTRIBUTES
        if self.quiet and self.heal_blocks_reads(state):
            return READER_WAITS
        at_rest = all(writer.phase == "idle" for writer in state.writers) and not any(map(any, state.probes))
        for group in self.groups(self.majority) if at_rest else ():
            intact = sum(not state.disks[at].copy.replaced for at in group)
            must_serve = intact == self.replicas or (intact >= self.majority and not is_blocked(state, group))
            if must_serve and not self.serves(state, group):
                return UNAVAILABLE
        return ""

    def are_attributes_stable(self, state):
        """Return whether every source that any majority allows contains what a lookup would return now."""
        answers, sources = set(), set()
        for group in self.groups(self.majority):
            copies = {at: state.disks[at].copy for at in group}
            values = {state.disks[at].data for at in rules.attribute_witnesses(copies, self.quorum)}
            if len(values) == 1 or self.without == "attributes-agree":
                answers |= values
            if rules.has_quorum(copies, self.quorum):
                sources.update(state.disks[at].data for at in rules.sources(copies))
        is_recent = all(answer.startswith(state.known) for answer in answers)
        return is_recent and all(source.startswith(answer) for source, answer in product(sources, answers))

    def heal_blocks_reads(self, state):
        """Return whether a quiet heal holds every replica, and a reader of all finds no copy to read."""
        is_healing = any(each.quiet and all(link.locked for link in each.links) for each in state.writers)
        copies = {at: disk.copy for at, disk in enumerate(state.disks)}
        return is_healing and not rules.readable(copies, self.quorum, is_dir=True)

    def serves(self, state, group):
        """Return whether a writer that reaches these replicas, and meets no fault, opens a hold."""
        for at in group:
            state = self.lock(state, 0, at)
        while state.writers[0].phase in ("locking", "sending") and not state.error:
            _, state = next(self.writer_steps(state, 0))
        return state.writers[0].phase != "idle"  # the search itself reaches any error

    def spoils_majority(self, before, after, writer):
        held = [at for at, link in enumerate(writer.links) if link.locked and not link.seen.replaced]
        groups = combinations(held, self.majority)
        return any(is_blocked(after, group) and not is_blocked(before, group) for group in groups)


# --- renaming, which makes the state space finite ---------------------------------------------------------------------


class Renaming:
    """Maps terms to even ranks, and contents to the shortest histories that contain each other in the same way."""

    def __init__(self, terms, values, all_holders):
        self.all_holders = all_holders
        self.terms, self.values = sorted(terms), {"": "", GARBAGE: GARBAGE}
        children = Counter()
        for value in sorted(values - self.values.keys()):
            parent = max(filter(value.startswith, self.values), key=len)
            self.values[value] = self.values[parent] + chr(ord("a") + children[parent])
            children[parent] += 1
        self.disk, self.link, self.writer, self.probe = map(cache, (self.disk, self.link, self.writer, self.probe))

    def term(self, number):
        """A ballot that is not in use as a term becomes the next lower term, which allows more new terms."""
        return max(2 * bisect(self.terms, number) - 2, 0)

    def record(self, record, keep_holders=True):
        holders = record.holders if keep_holders or (self.all_holders and not record.partial) else 0
        return Record(self.term(record.ballot), self.term(record.term), holders, record.partial)

    def copy(self, copy, held=False):
        """A copy that only a new term can make clean forgets its holders. An unverified one needs no dirty flag."""
        record = self.record(copy.record, held or not (copy.dirty or copy.unverified or copy.record.partial))
        return copy._replace(record=record, dirty=copy.dirty and (held or not copy.unverified))

    def disk(self, disk, held):
        data = self.values.get(disk.data, GARBAGE)
        old_data = {self.values.get(each, GARBAGE) for each in disk.old_data} - {data}
        old_records = {self.record(each, False) for each in disk.old_records} - {self.record(disk.copy.record, False)}
        late = tuple([self.disk(each, False) for each in disk.late])
        return Disk(self.copy(disk.copy, held), data, tuple(old_records), tuple(sorted(old_data)), late)

    def link(self, link):
        return link._replace(seen=self.copy(link.seen))

    def writer(self, writer):
        links, stamp = tuple(map(self.link, writer.links)), tuple(map(self.record, writer.stamp))
        return writer._replace(links=links, stamp=stamp, value=self.values[writer.value], base=self.values[writer.base])

    def probe(self, probe):
        data = self.values.get(probe.data, GARBAGE)
        return Probe(tuple(map(self.term, probe.cached_term)), data, tuple(map(self.copy, probe.reply)))


cached_renaming = lru_cache(maxsize=2048)(Renaming)


def renamed(state, all_holders):
    """Keep only the order of terms and of contents. Contents that no correct step can use become `GARBAGE`."""
    disks, held = list(state.disks), [False] * len(state.disks)
    values = {state.known, state.known_at_read}
    for writer in state.writers:
        values.update((writer.value, writer.base))
        held = [is_held or link.locked for is_held, link in zip(held, writer.links, strict=True)]
    oldest = state.known_at_read or state.known
    for at, (disk, probe) in enumerate(zip(state.disks, state.probes, strict=True)):
        if disk.copy.record.partial and not disk.old_records and not held[at]:
            disk = disks[at] = Disk(disk.copy._replace(dirty=True, unverified=False), GARBAGE, late=disk.late)
        contents = probe.data, disk.data, *disk.old_data, *[late.data for late in disk.late]
        values.update([each for each in contents if each.startswith(oldest)])
    new = cached_renaming(frozenset(state.terms()), frozenset(values), all_holders)
    writers, probes = tuple(map(new.writer, state.writers)), tuple(map(new.probe, state.probes))
    known = new.values[state.known], new.values[state.known_at_read]
    return State(tuple(map(new.disk, disks, held, strict=False)), writers, probes, *known, state.error)


@lru_cache(maxsize=20_000)
def canonical(state, all_holders):
    """Rename, and sort the writers and the replicas, which are interchangeable."""
    state = renamed(state, all_holders)
    candidates = []
    for writers in permutations(state.writers):
        by_replica = sorted(zip(state.disks, state.probes, *[writer.links for writer in writers], strict=True))
        disks, probes, *links = zip(*by_replica, strict=True)
        writers = tuple([Writer(own, *writer[1:]) for own, writer in zip(links, writers, strict=True)])
        candidates.append(State(disks, writers, probes, *state[3:]))
    return min(candidates)
