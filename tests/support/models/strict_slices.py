"""A model of rules 36 to 40: heals and scrubs in slices, beside clients that know nothing about them.

The file has at most two blocks, each of which is one character. A healer takes any number of slices, on any majorities,
and may die after any request. All else counts as an *event*, and their number is limited: a change, a recovery without
slices, a fault of a brick, and each further heal. Holds do not overlap, and applications sync their changes.
"""

from functools import cache, lru_cache
from itertools import combinations, product
from typing import NamedTuple

import attrs

from tests.support.models.strict_object import REPLICAS, WRITERS, names_of, put
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.cluster.afr.strict.rules import Action, Copy, Record
from volgraph.translators.storage.strict.parking import Request

ZEROS, ROT = "0", "!"
ALL, NONE = frozenset((0, 1)), frozenset()

WRONG_DATA = "a possible source has data that no client has written, or lacks a change"
NOT_DURABLE = "a possible source has other data on its disk"
DIVERGED = "current copies differ"
MISSED_ROT = "a scrub of all replicas leaves a rotten block"

# --- bricks -----------------------------------------------------------------------------------------------------------


def block_of(data, index):
    """Return a block, which is empty beyond the end of the file."""
    return data[index : index + 1]


class Brick(NamedTuple):
    copy: Copy
    data: str
    disk: str  # the data as of the last sync
    watches: tuple[frozenset[int] | None, ...]  # for each healer, the changed blocks, or None for "everything"
    is_flag_unsynced: bool = False
    sync_failed: bool = False
    dropped: frozenset[int] = NONE  # the blocks that a failed sync has dropped, and that no later sync writes
    is_rewriting: bool = False  # a healer has announced a rewrite since the last failure or restart

    def with_copy(self, **changes):
        return self._replace(copy=self.copy._replace(**changes))

    def with_watch(self, who, watch):
        return self._replace(watches=put(self.watches, who, watch))

    def change(self, data, blocks):
        watches = tuple(None if watch is None else watch | blocks for watch in self.watches)
        return self._replace(data=data, watches=watches, dropped=self.dropped - blocks)

    def resize(self, size):
        return self.change(self.data.ljust(size, ZEROS)[:size], {*range(*sorted((len(self.data), size)))})

    def write(self, index, block):
        brick = self.resize(max(len(self.data), index + 1))
        return brick.change("".join(put(brick.data, index, block)), {index})

    def sync(self):
        old = self.disk.ljust(len(self.data), ZEROS)
        disk = "".join(old[index] if index in self.dropped else block for index, block in enumerate(self.data))
        return self._replace(disk=disk, is_flag_unsynced=False)

    def begin_rewrite(self):
        return self._replace(is_rewriting=self.sync_failed)

    def end_rewrite(self):
        return self.sync()._replace(sync_failed=False, is_rewriting=False) if self.is_rewriting else self

    def restart(self):
        return self._replace(watches=(None,) * len(self.watches), is_rewriting=False)

    def fail_sync(self):
        unsynced = frozenset(index for index in ALL if block_of(self.data, index) != block_of(self.disk, index))
        return self.restart().with_copy(unverified=True)._replace(sync_failed=True, dropped=unsynced)

    def power_losses(self):
        """Yield the brick with each subset of its unsynced changes."""
        record, versions = self.copy.record, (self.disk, self.sync().disk)
        blocks = product(*zip(*(data.ljust(len(ALL), ZEROS) for data in versions), strict=True))
        contents = {"".join(each)[: len(data)] for each in blocks for data in versions}
        for data, partial in product(sorted(contents), {record.partial, record.partial and not self.is_flag_unsynced}):
            brick = self.restart().with_copy(record=record._replace(partial=partial), unverified=True)
            yield brick._replace(data=data, dropped=NONE).sync()


CHANGES = {
    "writes 2 to block 0": lambda brick: brick.write(0, "2"),
    "writes 1 to block 0": lambda brick: brick.write(0, "1"),
    "writes 2 to block 1": lambda brick: brick.write(1, "2"),
    "truncates to 1": lambda brick: brick.resize(1),
    "truncates to 2": lambda brick: brick.resize(2),
}


def apply(bricks, replicas, request, *args, **kwargs):
    return tuple(request(brick, *args, **kwargs) if at in replicas else brick for at, brick in enumerate(bricks))


def seen(bricks, replicas):
    return {at: bricks[at].copy for at in sorted(replicas)}


def with_watches_of(old, bricks):
    return tuple(brick._replace(watches=each.watches) for brick, each in zip(bricks, old, strict=True))


@cache
def majorities(replicas):
    counts = range(replicas // 2 + 1, replicas + 1)
    return [frozenset(each) for count in counts for each in combinations(range(replicas), count)]


@cache
def ranked(copies):
    """Number the terms from 0. Without overlapping holds, a new term exceeds all others, so ballots can be equal."""
    terms = sorted({copy.record.term for copy in copies})
    records = (copy.record._replace(term=terms.index(copy.record.term), ballot=len(terms) - 1) for copy in copies)
    return tuple(copy._replace(record=record) for copy, record in zip(copies, records, strict=True))


def is_like(data, other):
    """Compare contents, apart from rotten blocks. Whether those spread is the subject of `strict_ties`."""
    return len(data) == len(other) and all(a == b or ROT in (a, b) for a, b in zip(data, other, strict=True))


# --- procedures: each yields its last request and the bricks wherever it can stop, and returns the final bricks -------


def store(bricks, at, action, stamp):
    brick, syncs = bricks[at], rules.syncs(action)
    was_partial = brick.copy.record.partial
    brick = brick.sync() if Request.SYNC_BEFORE in syncs else brick
    brick = brick.with_copy(record=rules.record_after(action, brick.copy.record, stamp))
    if action is Action.FLAG and not was_partial:
        yield f"an unsynced FLAG {REPLICAS[at]}", put(bricks, at, brick._replace(is_flag_unsynced=True))
    brick = brick.sync() if Request.SYNC_AFTER in syncs else brick
    bricks = put(bricks, at, brick.with_copy(unverified=False) if Request.VERIFY in syncs else brick)
    yield f"{action.name} {REPLICAS[at]}", bricks
    return bricks


def overwrite(bricks, sink, source, blocks):
    """Give a sink the size and these blocks of the source. Only a copy of all blocks begins a rewrite."""
    good = bricks[source].data
    if blocks == ALL and bricks[sink].sync_failed:
        yield f"BEGIN {REPLICAS[sink]}", (bricks := apply(bricks, [sink], Brick.begin_rewrite))
    yield f"resizing {REPLICAS[sink]}", (bricks := apply(bricks, [sink], Brick.resize, len(good)))
    for index, block in enumerate(good):
        if index in blocks and (block != bricks[sink].data[index] or bricks[sink].sync_failed):
            yield f"block {index} of {REPLICAS[sink]}", (bricks := apply(bricks, [sink], Brick.write, index, block))
    yield f"END {REPLICAS[sink]}", (bricks := apply(bricks, [sink], Brick.end_rewrite))
    return bricks


def begin_term(bricks, replicas, source=None, sinks=(), blocks=ALL):
    """Rules 5, 6 and 28. A sink that is partial is not flagged again."""
    copies = seen(bricks, replicas)
    term, current = rules.next_term(copies), rules.current(copies)
    unflagged = current if rules.is_majority(len(current), len(bricks)) else NONE
    bricks = apply(bricks, replicas - unflagged, Brick.with_copy, dirty=True)
    for action, targets in rules.plan_term(copies, sinks, unflagged):
        for at in sorted(targets, key=lambda each: (each != source, each)):
            if action is Action.STAMP and bricks[at].sync_failed:
                if at != source:  # the brick refuses the stamp
                    return bricks
                bricks = yield from overwrite(bricks, at, at, ALL)
            if action is Action.OVERWRITE:
                bricks = yield from overwrite(bricks, at, source, blocks)
            elif not (action is Action.FLAG and copies[at].record.partial):
                bricks = yield from store(bricks, at, action, Record(term, term, len(copies)))
    return apply(bricks, replicas, Brick.with_copy, dirty=False)


def commit(bricks, members):
    if rules.lacks_holder(bricks[min(members)].copy.record, len(members), len(bricks)):
        return (yield from begin_term(bricks, members))
    return bricks


def recover(bricks, hold, source, blocks):
    """Recover a file under one hold, assuming that only its size and these blocks can differ."""

    def outline(at):
        return len(bricks[at].data), [block_of(bricks[at].data, index) for index in blocks]

    sinks = {at for at in hold if bricks[at].copy.record.partial or bricks[at].sync_failed}
    sinks |= {at for at in hold if outline(at) != outline(source)}
    return begin_term(bricks, hold, source, sinks - {source}, blocks)


def run(procedure):
    """Return the final bricks of a procedure, and a label and the bricks for each point at which its client can die."""
    deaths = []
    while True:
        try:
            request, bricks = next(procedure)
        except StopIteration as end:
            return end.value, deaths
        deaths.append((f" and dies after {request}", bricks))


# --- the model --------------------------------------------------------------------------------------------------------


class Healer(NamedTuple):
    listed: frozenset[int] = ALL  # the blocks that may differ among the watched copies, apart from changes
    deferred: frozenset[int] = NONE  # the changes that a scrub has ignored
    watched: frozenset[int] = NONE  # the replicas for which it has a token
    rewriting: frozenset[int] = NONE  # the sinks with a failed sync, to which it has sent BEGIN
    hold: frozenset[int] = NONE  # the replicas of the running slice
    members: frozenset[int] = NONE  # the current copies among those
    reply: tuple[int, int, str] | None = None  # the first one of a comparison without the lock: replica, index, block


class State(NamedTuple):
    bricks: tuple[Brick, ...]
    healers: tuple[Healer, ...]
    allowed: frozenset[str]  # the acknowledged contents, and those of later changes that were interrupted
    events: int  # the number that remains; a state with -1 is only checked
    error: str = ""

    def with_healer(self, who, bricks=None, **changes):
        healers = put(self.healers, who, self.healers[who]._replace(**changes))
        return self._replace(bricks=bricks or self.bricks, healers=healers)

    def without_healer(self, who, bricks):
        bricks = tuple(brick.with_watch(who, None) for brick in bricks)
        return State(bricks, put(self.healers, who, Healer()), self.allowed, self.events - 1)


@attrs.frozen(cache_hash=True)
class SliceModel:
    replicas: int = 3
    events: int = 1
    healers: int = 1
    start: str = ""  # the label of the only initial state, if any
    without: str = ""  # the clause to omit

    def births(self):
        def brick(data, term=0, holders=0, partial=False, dirty=False):
            return Brick(Copy(Record(term, term, holders, partial), dirty), data, data, (None,) * self.healers)

        newer, equal = brick("11", 1, self.replicas - 1), brick("11")
        placeholder = brick("", partial=True, dirty=True)
        starts = {  # the bricks, of which the first is repeated
            "stale": (newer, brick("22")),
            "longer": (brick("1", 1, self.replicas - 1), brick("21")),
            "dirty": (equal, brick("11", dirty=True)),
            "placeholder": (brick("10"), placeholder),
            "failed-sync": (newer, brick("22").write(0, "1").write(1, "1").fail_sync()),
            "rotten": (equal, brick("1" + ROT)),
        }
        if self.replicas >= 5:
            starts["two-sinks"] = brick("11", 1, self.replicas - 2), brick("21"), placeholder
        for label, (good, *others) in starts.items():
            bricks = *[good] * (self.replicas - len(others)), *others
            if self.start in ("", label):
                yield label, State(bricks, (Healer(),) * self.healers, frozenset([good.data]), self.events)

    def steps(self, state, any_order=False):
        if state.events < 0:
            return
        is_locked = any(healer.hold for healer in state.healers)
        for who, healer in enumerate(state.healers):
            steps = [*(self.in_slice if healer.hold else self.between_slices)(state, who)]
            if not is_locked and (healer.reply is None or self.without == "compare-between-polls"):
                steps += self.begin_slice(state, who)
            yield from ((f"{WRITERS[who]} {label}", after) for label, after in steps)
        if state.events:
            state = state._replace(events=state.events - 1)
            yield from self.faults(state)
            for label, bricks, allowed in () if is_locked else other_holds(self, state.bricks, state.allowed):
                yield label, state._replace(bricks=bricks, allowed=allowed)

    def is_majority(self, replicas):
        return rules.is_majority(len(replicas), self.replicas)

    # --- events -------------------------------------------------------------------------------------------------------

    def faults(self, state):
        """A background sync fails unnoticed. After any other fault, the replica leaves a running slice."""
        for at, brick in enumerate(state.bricks):
            failed = brick.fail_sync()
            if self.without == "failed-sync-voids-watch":
                failed = failed._replace(watches=brick.watches)
            yield f"{REPLICAS[at]} fails a sync", state._replace(bricks=put(state.bricks, at, failed))
            outcomes = [("restarts", brick.restart()), *(("loses power", each) for each in brick.power_losses())]
            if any(at in healer.hold for healer in state.healers):
                outcomes.append(("disconnects", brick))
            for label, after in outcomes:
                if self.without == "restart-voids-watch":
                    after = after._replace(watches=tuple(watch and NONE for watch in brick.watches))
                yield f"{REPLICAS[at]} {label}", self.drop(state._replace(bricks=put(state.bricks, at, after)), at)

    def drop(self, state, at):
        """Take a replica out of the running slice. A healer that loses its current majority starts again."""
        for who, healer in enumerate(state.healers):
            if self.is_majority(healer.members - {at}):
                return state.with_healer(who, hold=healer.hold - {at}, members=healer.members - {at})
            if healer.hold:
                return state.without_healer(who, state.bricks)._replace(events=state.events)
        return state

    def changes(self, bricks, allowed, members):
        ready, _ = run(commit(bricks, members))
        for (label, change), reached in product(CHANGES.items(), [members, *({at} for at in sorted(members))]):
            after = apply(apply(ready, reached, change), reached, Brick.sync)
            if self.without == "watch-resizes" and label.startswith("truncates"):
                after = with_watches_of(bricks, after)
            label, data = f"W {label} on {names_of(sorted(members))}", max(after[at].data for at in reached)
            if reached == members:
                yield label, after, frozenset([data])
            else:
                after = apply(after, members, Brick.with_copy, dirty=True)
                yield f"{label} and dies after {names_of(reached)}", after, allowed | {data}

    def recoveries(self, bricks, allowed, hold):
        for source in sorted(rules.sources(seen(bricks, hold))):
            done, deaths = run(recover(bricks, hold, source, ALL))
            for outcome, after in (("", done), *deaths):
                after = with_watches_of(bricks, after) if self.without == "watch-recoveries" else after
                yield f"W recovers {names_of(sorted(hold))} from {REPLICAS[source]}{outcome}", after, allowed

    # --- slices (rules 37 and 40) -------------------------------------------------------------------------------------

    def begin_slice(self, state, who):
        for hold in majorities(self.replicas):
            members = rules.current(seen(state.bricks, hold))
            if not self.is_majority(members):
                continue
            if self.without == "current-source" and 0 in hold & state.healers[who].watched:
                members |= {0}
            bricks = apply(state.bricks, hold - members, Brick.with_copy, dirty=True)
            locked = state.with_healer(who, bricks, hold=hold, members=members)
            yield f"locks {names_of(sorted(hold))}", self.opening_poll(locked, who)

    def opening_poll(self, state, who):
        """List what has changed, and announce rewrites. The first slice needs a watch only for those."""
        bricks, healer = state.bricks, state.healers[who]
        hold, sinks = healer.hold, healer.hold - healer.members
        polled = {"watch-sources": sinks, "watch-sinks": healer.members}.get(self.without, hold)
        voided = {at for at in polled if bricks[at].watches[who] is None}
        changed = healer.deferred.union(*[bricks[at].watches[who] for at in polled - voided])
        failed = frozenset(at for at in hold if bricks[at].sync_failed)
        starts_over = voided or failed != healer.rewriting & hold
        listed = ALL if starts_over else healer.listed
        if sinks:
            listed, changed = listed | changed, NONE
        if healer.watched or (failed and self.without != "watch-before-rewrite"):
            bricks = apply(bricks, hold, Brick.with_watch, who, NONE)
            state = state.with_healer(who, watched=hold)
        bricks = apply(bricks, failed if starts_over else (), Brick.begin_rewrite)
        return state.with_healer(who, bricks, listed=listed, deferred=changed - listed, rewriting=failed)

    def closing_poll(self, state, who):
        """Discard the slice's own writes, and forget the copies that it has not served."""
        bricks, healer = state.bricks, state.healers[who]
        voided = {at for at in healer.hold & healer.watched if bricks[at].watches[who] is None}
        if voided and self.without != "void-in-slice":
            state = state.with_healer(who, listed=ALL, rewriting=NONE)
        if self.without != "forget-absent":
            bricks = apply(bricks, range(self.replicas), Brick.with_watch, who, None)
        bricks = apply(bricks, healer.hold, Brick.with_watch, who, NONE)
        return state.with_healer(who, bricks, watched=healer.hold, hold=NONE, members=NONE)

    def in_slice(self, state, who):
        bricks, healer = state.bricks, state.healers[who]
        yield "dies", state.without_healer(who, bricks)
        yield "unlocks", self.closing_poll(state, who)
        for index in sorted(healer.listed):
            yield from self.visit(state, who, index)
        if not healer.listed:
            yield from self.finish(state, who)

    def attempt(self, state, who, label, procedure):
        """Yield the steps in which a healer dies during a procedure, and return the final bricks."""
        done, deaths = run(procedure)
        for outcome, bricks in deaths:
            yield label + outcome, state.without_healer(who, bricks)
        return done

    def flag(self, bricks, members, sinks):
        """Prepare sinks for a write. One that is already partial needs no term, even if its flag is not durable."""
        for at in sorted(sinks):
            if not bricks[at].copy.record.partial:
                bricks = yield from commit(bricks, members)
                bricks = yield from store(bricks, at, Action.FLAG, None)
        return bricks

    def visit(self, state, who, index):
        """Compare a block under the lock, and copy it. After a tie, this model's healer gets no further."""
        bricks, healer, label = state.bricks, state.healers[who], f"visits block {index}"
        blocks, sinks = {at: block_of(bricks[at].data, index) for at in healer.hold}, healer.hold - healer.members
        voters = [min(healer.members)] if self.without == "current-source" else healer.members
        if not (winners := rules.winners(rules.versions_of(blocks, voters))):
            return
        if winners != healer.members and not sinks:
            yield from self.demote(state, who, winners)
            return
        good = blocks[min(winners)]
        differing = {at for at in sinks if (blocks[at] or ZEROS) != good or (blocks[at] and at in healer.rewriting)}
        if good:
            bricks = yield from self.attempt(state, who, label, self.flag(bricks, healer.members, differing))
            size = len(bricks[min(winners)].data)
            bricks = apply(bricks, {at for at in differing if len(bricks[at].data) > size}, Brick.resize, size)
            bricks = apply(bricks, differing, Brick.write, index, good)
        yield label, state.with_healer(who, bricks, listed=healer.listed - {index})

    def demote(self, state, who, winners):
        """Make the losers of a scrub sinks. If the winners are no majority, recover the listed blocks in this hold."""
        healer = state.healers[who]
        bricks = apply(state.bricks, healer.hold - winners, Brick.with_copy, dirty=True)
        state = state.with_healer(who, bricks, members=winners, listed=healer.listed | healer.deferred, deferred=NONE)
        if self.is_majority(winners):
            yield "demotes the loser", state
        else:
            yield from self.finish(state, who)

    def finish(self, state, who):
        bricks, healer = state.bricks, state.healers[who]
        if any(bricks[at].sync_failed for at in healer.members):  # it would refuse its stamp, and leave the hold
            return
        has_missed = len(healer.members) == self.replicas and len({brick.data for brick in bricks}) > 1
        if healer.members != healer.hold:
            recovery = recover(bricks, healer.hold, min(healer.members), healer.listed)
            bricks = yield from self.attempt(state, who, "finishes", recovery)
        yield "finishes", state.without_healer(who, bricks)._replace(error=MISSED_ROT if has_missed else "")

    # --- without the lock (rule 38) -----------------------------------------------------------------------------------

    def between_slices(self, state, who):
        bricks, healer = state.bricks, state.healers[who]
        if not healer.watched:
            return
        yield "dies", state.without_healer(who, bricks)
        yield "syncs", state._replace(bricks=apply(bricks, healer.watched, Brick.sync))
        if healer.reply is not None:
            yield from self.compare(state.with_healer(who, reply=None), who, *healer.reply)
        elif not healer.rewriting or self.without == "rewrite-uncompared":
            for at, index in product((min(healer.watched), max(healer.watched)), sorted(healer.listed)):
                reply = at, index, block_of(bricks[at].data, index)
                yield f"reads block {index} of {REPLICAS[at]}", state.with_healer(who, reply=reply)

    def compare(self, state, who, first, index, block):
        bricks, healer = state.bricks, state.healers[who]
        differing = {at for at in healer.watched - {first} if block_of(bricks[at].data, index) != block}
        unlisted = state.with_healer(who, listed=healer.listed - {index})
        yield "compares", state if differing else unlisted
        sink = self.replicas - 1
        may_write = {"write-under-lock": True, "no-guarded-write": bricks[sink].watches[who] == NONE}
        if may_write.get(self.without) and block and first != sink:
            written = with_watches_of(bricks, apply(bricks, [sink], Brick.write, index, block))
            yield "writes without the lock", unlisted._replace(bricks=written)

    # --- checks -------------------------------------------------------------------------------------------------------

    def violation(self, state):
        return state.error or violation_in(state.bricks, state.allowed)

    def renamed(self, state):
        return state._replace(bricks=with_ranked_terms(state.bricks))

    canonical = renamed


@lru_cache(1 << 10)
def other_holds(model, bricks, allowed):
    """Return the label, the bricks and the allowed contents after each hold of a client without slices."""
    steps = []
    for hold in majorities(model.replicas):
        is_current = rules.current(seen(bricks, hold)) == hold
        steps += (model.changes if is_current else model.recoveries)(bricks, allowed, hold)
    return steps


@lru_cache(1 << 16)
def with_ranked_terms(bricks):
    copies = ranked(tuple(brick.copy for brick in bricks))
    return tuple(brick._replace(copy=copy) for brick, copy in zip(bricks, copies, strict=True))


@lru_cache(1 << 16)
def violation_in(bricks, allowed):
    """Check the complete copies of each majority's highest term, without relying on `rules`."""
    for group in majorities(len(bricks)):
        term = max(bricks[at].copy.record.term for at in group)
        newest = [bricks[at] for at in group if bricks[at].copy.record.term == term]
        sources = [brick for brick in newest if not brick.copy.record.partial or brick.is_flag_unsynced]
        current = {brick.data for brick in sources if not (brick.copy.dirty or brick.copy.unverified)}
        if not all(any(is_like(brick.data, each) for each in allowed) for brick in sources):
            return WRONG_DATA
        if any(brick.disk != brick.data for brick in sources):
            return NOT_DURABLE
        if not all(is_like(*pair) for pair in combinations(current, 2)):
            return DIVERGED
    return ""
