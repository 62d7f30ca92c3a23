"""Healing and scrubbing the data of a file in slices of blocks (rules 36 to 42). See `slices`.

A small file needs only one slice, and so no watch.
"""

import errno
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import AsyncExitStack, suppress
from itertools import chain
from typing import Any

from volgraph.graph import Call, Fd, Flock, Gfid, Loc, ReplyFuture, Translator, fail
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.sparse import next_data
from volgraph.graph.xdata import Rewrite
from volgraph.translators.storage.strict.parking import Request
from volgraph.translators.storage.strict.watches import END, RANGES, Ranges

from ..mirror.heal.throttle import HealProgress
from ..mirror.lock_types import InodeLock
from ..mirror.locks.held import held
from ..mirror.replica_set import ReplicaSet
from . import copying, rules, slices
from .conflict_record import may_count_votes
from .conflicts import keep_equal_copies, preserve_tie
from .copying import Copier, DamagedSink, checksum, for_each_block, is_zeros
from .holds import DOMAIN, Hold, QuorumLost, ask_each, resized_among
from .rules import Versions
from .slices import Pause, SlicedHeal, Worklist
from .survey import survey
from .transaction import Holds, Transaction

log = get_logger("afr")

IDLE_SLICE_SECONDS = 1.0
"""The length of a slice if no other call wants the lock. A brick may be configured to send no contention notices."""
SLICE_BLOCKS_MIN = 8
SYNC_BLOCKS = 64
"""The number of blocks that are copied between two syncs."""
SCAN_SECONDS = 5.0
"""The longest comparison between two polls. A watch becomes coarser as it collects ranges."""
TURN_DOMAIN = f"{DOMAIN}:slices"
TURN_POLL_SECONDS = 0.5
NO_VERSION: Versions = frozenset()
"""The versions of a block that no current copy can read."""


def _block_start(offset: int) -> int:
    return offset - offset % copying.BLOCK_BYTES


def _block_end(offset: int) -> int:
    return -_block_start(-offset)


class BlockList(Worklist):
    """The blocks of a file in which its watched copies may differ. A sink counts as padded with zeros.

    A block that is in none of `todo`, `deferred` and `disputed` was equal on all copies when it was last seen.
    """

    def __init__(self) -> None:
        self.todo = Ranges.everything()
        self.unscanned = Ranges.everything()
        """The part of `todo` that has never been compared."""
        self.deferred = Ranges()
        """The blocks that have changed during a scrub. They matter only for a repair."""
        self.disputed = defaultdict[Versions, Ranges](Ranges)
        """The blocks on which the current copies do not all agree."""
        self.withheld = Ranges()
        """Those of them that the sinks have not been given."""
        self.cursor = 0
        """Where the next slice begins, so that a block that changes often is copied only once in each pass."""

    @property
    def total(self) -> int:
        return self.todo.total

    def add(self, ranges: Iterable[tuple[int, int]]) -> None:
        """List these blocks, and forget their votes."""
        for start, end in ranges:
            self.todo.add(start, end)
            for each in (self.withheld, *self.disputed.values()):
                each.remove(start, end)

    def defer(self, changed: Ranges) -> None:
        """Rule 38: put changed blocks aside until there is something to repair. Disputed ones need a new vote now."""
        for start, end in changed:
            self.deferred.add(start, end)
        for start, end in self.all_disputed():
            self.add(changed.between(start, end))

    def reconsider(self) -> None:
        """List again what was put aside, since the current copies or the verdicts have changed."""
        self.add(chain(self.all_disputed(), self.deferred))
        assert not self.withheld, "rule 42: only a disputed block is withheld"
        self.deferred = Ranges()
        self._total_at_pause = math.inf  # the writers have not caused this growth

    def remove(self, start: int, end: int) -> None:
        self.todo.remove(start, end)
        self.unscanned.remove(start, end)

    def finish_block(self, offset: int) -> None:
        self.cursor = offset + copying.BLOCK_BYTES
        self.remove(offset, self.cursor)
        self._work_since_pause += copying.BLOCK_BYTES

    def skip_hole(self, start: int, data: int, end: int) -> int:
        """Remove the whole blocks between `start` and the next `data`. Return where to continue."""
        offset = _block_end(end) if data >= end else _block_start(data)
        self.remove(start, offset)
        return offset

    def all_disputed(self) -> Ranges:
        return Ranges(chain(*self.disputed.values()))

    def readable_disputes(self) -> dict[Versions, Ranges]:
        """Return a snapshot of the disputed blocks that some current copy can read."""
        return {versions: Ranges(each) for versions, each in self.disputed.items() if each and versions != NO_VERSION}


class BlockSlices(SlicedHeal[BlockList, Ranges]):
    """The heal of a file. Its invariants, besides those of `SlicedHeal`:

    - `watched` is empty during a slice, so the slice after an interrupted one begins with all blocks.
    - A sink gets a disputed block only if it is `arbitrated` with the same versions (rule 42).
    """

    subject, new_worklist = RANGES, BlockList

    def __init__(
        self, afr: ReplicaSet, holds: Holds, gfid: Gfid, verify: bool, chosen: int | None, progress: HealProgress
    ) -> None:
        super().__init__(afr, holds, gfid, verify, chosen, progress)
        self.arbitrated: dict[Versions, Ranges] = {}
        """The disputed blocks that the sinks may be given, since any tie is recorded."""
        self.may_count = True
        """Whether the last arbitration found that rule 43 allows a vote."""
        self.rewriting: set[int] = set()
        """The sinks that get every block, because their sync has failed."""
        self.emptied: set[int] = set()
        """The sinks that have been emptied by rule 30. If one refuses a write again, it leaves the hold."""
        self.has_healer_lock = False
        """The copies were synced without the lock, and no other healer is known to work on the sinks."""

    async def step(self, transaction: Transaction, hold: Hold) -> Copier | None:
        watched, self.watched = self.watched, {}
        if not hold.settled:
            return None
        for sink in sorted(self.failed.keys() - hold.current):
            hold.drop(sink, self.failed[sink])
        if not hold.seen[min(hold.current)].iatt.is_file:
            return None
        has_sinks = hold.current != hold.seen.keys()
        if not has_sinks and not self.verify:
            return None
        copier = Copier(transaction, hold, min(hold.current))
        copier.begun = self.begun
        if has_sinks and self.chosen is None:
            intact = await copier.intact(frozenset(hold.current))
            if intact != hold.current:  # a copy that was edited out of band only seems current
                return None
        if not hold.settled:  # a replica has failed meanwhile
            raise hold.lost()
        await Slice(self, hold, copier).run(watched.keys())
        return copier

    # --- between slices -----------------------------------------------------------------------------------------------

    async def between_slices(self, turn: AsyncExitStack) -> None:
        if not self.work.todo:  # the slice has paused only for its disputes
            await self._arbitrate()
        elif self.sinks and not self.has_healer_lock:
            await self._take_healer_lock(turn, self.sinks)
            await self.sync()
        if not self.watched:
            return
        # A block that differs is compared again in a slice, so a heal scans only to spare writers.
        spares_writers = self.is_contended and not self.rewriting  # a rewrite needs the equal blocks too
        has_paused = await self.pause(may_scan=not self.sinks or spares_writers)
        if has_paused and self.is_contended and self.sinks:  # rule 40: leave little to sync under the lock
            await self.sync()

    async def _take_healer_lock(self, turn: AsyncExitStack, sinks: Collection[int]) -> None:
        """Rule 40: exclude other healers, since each would take the other's writes for changes."""
        afr, lock = self.afr, InodeLock(Loc(self.gfid), Flock())
        self.has_healer_lock = True  # even if the lock fails, since it only saves work
        call = afr.replicas.own_call().with_xdata(Request.PLAIN.xdata)
        first_sink = afr.replicas.in_order(sinks)[:1]  # every healer of that sink reaches it
        filled = min(iatt.size for iatt in self.watched.values())
        with best_effort(log):
            while True:
                with ignoring(log, errno.EAGAIN):
                    await turn.enter_async_context(held(afr, first_sink, call, lock, TURN_DOMAIN, wait=False))
                    if self.progress.pace.is_limited:  # let a faster heal take over
                        await turn.aclose()
                    return
                await afr.seams.clock.sleep(TURN_POLL_SECONDS)
                filled = await self._show_other_healer(filled)

    async def _show_other_healer(self, filled: int) -> int:
        """Count the growth of the shortest copy as progress, though not toward the rate. Return its size."""
        found = await survey(self.afr, self.gfid)
        size = min((iatt.size for iatt in found.iatts.values()), default=filled)
        if filled < size < found.size:
            self.progress.pace.bytes += size - filled
            self.progress.is_done_to(self.gfid, size / found.size)
        return size

    async def _ask_all(self, request: Callable[[Translator], Awaitable[Any]], *expected: int) -> list[Any]:
        """Send a request to the watched copies, without a lock. The reply is None for an `expected` error."""
        outcomes = await ask_each(self.afr, self.watched, lambda each: request(self.afr.children[each]))
        return [None if each.errno in expected else each.reply for each in outcomes.values()]

    def sync_copy(self, node: Translator, call: Call) -> Awaitable[object]:
        return node.fsync(call.with_xdata(Rewrite.CONTINUE.xdata), Fd(self.gfid), 0)

    async def scan(self) -> None:
        """Rule 38: take the blocks that are equal off the worklist. The next poll adds those that change meanwhile."""
        afr, work, pace, now = self.afr, self.work, self.progress.pace, self.afr.seams.clock.monotonic
        call, fd = afr.replicas.own_call(), Fd(self.gfid)
        file = self.watched[min(self.current & self.watched.keys())]
        limit = _block_start(min(iatt.size for iatt in self.watched.values()))  # only blocks that all have in full
        deadline = now() + SCAN_SECONDS
        assert work.unscanned.total <= work.total, "rule 38: a block that was never compared is on the worklist"

        async def seek(start: int, end: int) -> int:
            found = await self._ask_all(lambda node: next_data([(node, call, fd)], start, end))
            return work.skip_hole(start, min(found), end)

        async def compare(offset: int) -> bool:
            sums = set(await self._ask_all(lambda node: checksum(call, fd, offset, node), *copying.UNREADABLE))
            is_equal = len(sums) == 1 and None not in sums
            if is_equal:
                work.remove(offset, offset + copying.BLOCK_BYTES)
            else:  # without the lock, a difference proves nothing
                work.unscanned.remove(offset, offset + copying.BLOCK_BYTES)
            pace.account_bytes(copying.BLOCK_BYTES)
            return not pace.is_due(now())

        while now() < deadline:
            ranges = [*work.unscanned.between(0, limit)]
            if not ranges:
                return
            await for_each_block(afr, file, seek, compare, ranges, lambda: now() >= deadline)
            await pace.rest(afr)

    def needs_arbitration(self) -> bool:
        """Return whether a block is withheld although some current copy can read it."""
        unreadable = self.work.disputed.get(NO_VERSION, Ranges())  # these are always withheld
        return self.work.withheld.total > unreadable.total

    async def _arbitrate(self) -> None:
        """Rule 42: record and save the ties among the disputed blocks, and only then list all for the sinks."""
        assert not self.work.todo, "rule 42: every block has had its vote"
        disputed = self.work.readable_disputes()
        self.may_count = await may_count_votes(self.afr, self.gfid)
        ties = {versions: ranges for versions, ranges in disputed.items() if not self.winners(versions)}
        if ties:
            await preserve_tie(self.afr, self.gfid, ties)
        self.arbitrated = disputed
        self.work.reconsider()

    def winners(self, versions: Versions) -> frozenset[int]:
        """Rule 43: return the copies that win the vote on a block. In a recorded conflict, any difference is a tie."""
        if len(versions) > 1 and not self.may_count:
            return frozenset()
        return rules.winners(versions)


class Slice:
    """The work on a file under one hold.

    Invariants:

    - A block leaves the worklist only when all copies in the hold have it, or it is noted as disputed. If a sink has
      to be emptied, all blocks are listed again.
    - Blocks come from the copies that are current in this hold. If those change, the disputes are decided again.
    - A sink is flagged as partial before its first write (rule 37), and never votes (rule 41).
    - A replica that fails leaves the hold. The rest continue while the file is settled.
    """

    def __init__(self, heal: BlockSlices, hold: Hold, copier: Copier) -> None:
        assert hold.settled, "rule 37: a slice begins with a current majority"
        self._heal, self._hold, self._copier = heal, hold, copier
        self._sizes = {replica: seen.iatt.size for replica, seen in hold.seen.items()}
        self._largest = hold.seen[max(hold.current, key=self._sizes.__getitem__)].iatt
        self._size = 0
        """The size that the sinks get."""
        self._began = hold.afr.seams.clock.monotonic()
        self._quota = SLICE_BLOCKS_MIN
        """The number of blocks to do, however long they take."""
        self._was_watched = False
        """The slice has begun with a poll that all copies answered."""
        self._has_writers = False
        self._must_keep_hold = False
        """A replica cannot watch, so this slice is the last (rule 36)."""
        self._first_sinks = self._sinks
        self._prepared: set[int] = set()
        self._written = Ranges()
        """The blocks that this slice has written to any sink, so that `_sizes` no longer shows them to be holes."""
        self._damaged: set[int] = set()
        """The sinks that have refused a write, and are still to be emptied."""
        self._preparing: ReplyFuture[None] | None = None

    @property
    def _sinks(self) -> list[int]:
        return sorted(self._hold.seen.keys() - self._hold.current)

    async def run(self, watched: Collection[int]) -> None:
        """Raise `Pause`, or leave the copier ready for the recovery that ends the heal."""
        heal, hold = self._heal, self._hold
        await self._catch_up(watched)
        await self._drain()
        if heal.verify and (heal.chosen is not None or not self._sinks):
            await self._exclude_losers()
        if hold.settled and self._sinks and heal.needs_arbitration():  # rule 42: that happens outside the hold
            await self._watch()
            raise Pause(heal)
        await self._hand_over()

    async def _hand_over(self) -> None:
        """Rule 40: give the copier the blocks that may still differ, so that the recovery compares no others."""
        heal, hold, copier = self._heal, self._hold, self._copier
        assert not (heal.work.todo and self._has_purpose()), "rule 40: the last slice empties the worklist"
        on_current = Ranges(chain(heal.work.all_disputed(), heal.work.deferred))
        on_sinks = heal.work.withheld
        if self._size < self._largest.size:  # the recovery might choose a larger source
            on_sinks.add(_block_start(self._size), END)
        copier.differing = {each: on_current if each in heal.current else on_sinks for each in hold.seen}
        copier.has_dissent = hold.settled and bool(heal.work.readable_disputes())
        if on_sinks:  # a rewrite has not covered every block, so the recovery repeats it
            return
        for sink in sorted(heal.rewriting):
            with suppress(QuorumLost):
                await copier.end_rewrite(sink)

    async def _catch_up(self, watched: Collection[int]) -> None:
        """Rule 37: begin with a poll, and list the blocks that have changed, or all if that is unknown."""
        heal, hold = self._heal, self._hold
        changes: dict[int, Ranges] = {}
        if watched or self._copier.failed_syncs:  # a rewrite is watched from its start, since a sync may fail again
            changes = await heal.poll(hold)
        self._was_watched = bool(changes)
        is_known = self._was_watched and all(each in watched and not changes[each].is_everything for each in changes)
        has_same_rewrites = self._copier.failed_syncs == heal.rewriting & hold.live
        if not is_known or not has_same_rewrites:
            heal.work, heal.rewriting = BlockList(), set()
            heal.is_catching_up = False
            return
        changed = Ranges((_block_start(start), _block_end(end)) for start, end in chain(*changes.values()))
        self._has_writers = bool(changed)
        has_repairs = self._sinks or heal.chosen is not None
        if has_repairs:
            heal.work.add(changed)
        else:
            heal.work.defer(changed)
        self._quota += heal.extra_work(changed.total // copying.BLOCK_BYTES)

    async def _drain(self) -> None:
        """Empty the worklist, or raise `Pause`."""
        heal, hold = self._heal, self._hold
        while True:
            assert not heal.watched, "rule 37: the slice after an interrupted one begins with all blocks"
            await self._restart_sinks()
            if heal.is_over:
                raise fail(errno.ECANCELED)
            if not hold.settled:
                raise hold.lost()
            work = heal.work
            if heal.current != hold.current or (work.deferred and self._sinks):
                heal.current = frozenset(hold.current)
                work.reconsider()
            self._size = self._sizes[min(hold.current - resized_among(hold.seen, hold.current))]
            work.remove(_block_end(self._largest.size), END)
            if not work.todo or not self._has_purpose():
                return
            if self._should_yield():
                await self._watch()
                if heal.watched:
                    raise Pause(heal)
                self._must_keep_hold = True
            else:
                ranges = chain(work.todo.between(work.cursor, END), work.todo.between(0, work.cursor))
                with suppress(QuorumLost):
                    await for_each_block(hold.afr, self._largest, self._seek, self._do_block, ranges, self._should_stop)

    def _has_purpose(self) -> bool:
        """A heal ends with its last sink, but a scrub compares the current copies too."""
        return bool(self._sinks) or self._heal.verify

    def _should_stop(self) -> bool:
        return self._heal.is_over or self._heal.current != self._hold.current or self._should_yield()

    def _should_yield(self) -> bool:
        """Rule 39: return whether the slice should end."""
        heal, now = self._heal, self._hold.afr.seams.clock.monotonic()
        if self._must_keep_hold:
            return False
        is_large = self._largest.size > SYNC_BLOCKS * copying.BLOCK_BYTES
        if is_large and self._sinks and not heal.has_healer_lock:
            return True  # the first record to be stored would sync all that writers have left in the cache
        if self._quota > 0:
            return False
        is_brief = self._is_contended() or not self._sinks  # a scrub can continue without the lock
        seconds = slices.SLICE_SECONDS if is_brief else IDLE_SLICE_SECONDS
        return now - self._began >= seconds or heal.progress.pace.is_due(now)

    def _is_contended(self) -> bool:
        return self._has_writers or self._heal.holds.is_wanted(self._hold)

    async def _watch(self) -> None:
        """Rule 37: end with a poll, which discards this slice's own writes and begins the next watch."""
        heal, hold = self._heal, self._hold
        changes = await heal.poll(hold)
        if not hold.settled:
            raise hold.lost()
        has_lost_watch = self._was_watched and any(each.is_everything for each in changes.values())
        if has_lost_watch:  # a sync may have failed, and lost this slice's writes
            heal.work, heal.rewriting = BlockList(), set()
        assert hold.current <= heal.current, "rule 37: no copy becomes current during a slice"
        heal.watched = {each: hold.seen[each].iatt for each in changes}
        heal.note_failures(hold, self._first_sinks)
        heal.is_contended = self._is_contended()
        heal.progress.is_done_to(hold.gfid, max(0.0, 1 - heal.work.todo.total / (self._largest.size or 1)))

    async def _exclude_losers(self) -> None:
        """End a scrub. One block of each dispute shows which copies are equal. Those that lose become sinks."""
        heal, hold, copier = self._heal, self._hold, self._copier
        starts = [min(ranges)[0] for ranges in heal.work.disputed.values() if ranges]
        copier.differing = dict.fromkeys(hold.current, Ranges((at, at + copying.BLOCK_BYTES) for at in starts))
        await keep_equal_copies(copier, hold, heal.chosen)
        losers = heal.current.intersection(self._sinks)
        if hold.settled and losers:
            await hold.set_dirty(losers)
            for loser in sorted(losers):
                hold.keep_dirty(loser)
            copier.source = min(hold.current or losers)
            for loser in sorted(losers):
                await copier.begin_overwrite(loser, is_saved=heal.chosen is not None)
            await self._drain()

    # --- one block ----------------------------------------------------------------------------------------------------

    async def _seek(self, start: int, end: int) -> int:
        hold, fd = self._hold, Fd(self._hold.gfid)
        found = await hold.round(hold.seen, lambda each: next_data([(hold.node(each), hold.call, fd)], start, end))
        offset = self._heal.work.skip_hole(start, min(found.values(), default=start), end)
        if offset >= end:  # a range without data counts as one block
            self._quota -= 1
        return offset

    async def _do_block(self, offset: int) -> bool:
        """Compare a block on all copies, and give it to the sinks that lack it. Return whether to continue."""
        heal, hold = self._heal, self._hold
        if heal.current != hold.current:
            return False
        self._quota -= 1
        source = hold.afr.choice.of(hold.current, hold.gfid)
        sinks = self._sinks
        compared = [each for each in sinks if offset < self._sizes[each] and each not in heal.rewriting]
        data = None
        if sinks and not compared:  # every sink needs the block, so read it in place of its checksum
            data = await self._copier.read_if_undisputed(source, offset)
        if data:
            await self._write(sinks, source, data, offset)
        else:
            sums = await self._copier.checksums([*heal.current, *compared], offset)
            await self._vote(sums, offset)
        heal.work.finish_block(offset)
        if not heal.is_catching_up:  # or each pause for the rate would cause a longer one
            heal.progress.pace.account_bytes(min(copying.BLOCK_BYTES, self._largest.size - offset))
        return not self._damaged and self._has_purpose()

    async def _vote(self, sums: Mapping[int, bytes | None], offset: int) -> None:
        """Rule 41: give the sinks the winning version of a block. A disputed one waits for its arbitration."""
        heal, end = self._heal, offset + copying.BLOCK_BYTES
        versions = rules.versions_of(sums, heal.current)
        assert all(group <= heal.current for group in versions), "rule 41: a sink never votes"
        is_disputed = versions != {heal.current}
        is_arbitrated = offset in heal.arbitrated.get(versions, ())
        if is_disputed and not is_arbitrated:
            heal.work.withheld.add(offset, end)
        elif self._sinks and offset < self._size:
            source = await self._supplier(versions, sums, offset)
            lacking = [each for each in self._sinks if sums.get(each) != sums[source]]
            if lacking:
                data = await self._copier.supply_block(source, lacking, offset)
                await self._write(lacking, source, data, offset)
        if is_disputed:
            heal.work.disputed[versions].add(offset, end)

    async def _supplier(self, versions: Versions, sums: Mapping[int, bytes | None], offset: int) -> int:
        """Return the current copy whose block the sinks get: a winner, or after a tie the guess of rule 42."""
        heal = self._heal
        is_decided = versions == {heal.current} or offset in heal.arbitrated.get(versions, ())
        assert is_decided, "rule 42: a sink gets a disputed block only after its arbitration"
        if winners := heal.winners(versions):
            return self._hold.afr.choice.of(winners, self._hold.gfid)
        voters = sorted(chain(*versions))
        blocks = {each: await self._copier.read_block(each, offset) or b"" for each in voters}
        length = min(copying.BLOCK_BYTES, self._size - offset)
        zeros = [each for each, data in blocks.items() if is_zeros(data) or len(data) < length]  # or cut short
        sink_sums = [sums.get(sink) for sink in self._sinks]
        like_sink = [each for each in voters if sums[each] in sink_sums]
        return rules.guess(versions, zeros, like_sink)

    async def _write(self, sinks: Collection[int], source: int, data: bytes, offset: int) -> None:
        heal, hold, copier = self._heal, self._hold, self._copier
        assert source in heal.current, "rule 37: blocks come from the current copies of this hold"
        assert hold.current.isdisjoint(sinks), "rule 37: a slice writes only to sinks"
        data = data.ljust(min(copying.BLOCK_BYTES, self._size - offset), b"\0")
        is_first_write = offset not in self._written  # a disputed block is done again if the current copies change
        for sink in sinks:
            if is_first_write and offset >= self._sizes[sink] and is_zeros(data):  # it stays a hole
                continue
            self._written.add(offset, offset + copying.BLOCK_BYTES)
            try:
                await self._prepare(sink, source)
                await copier.write_block(sink, data, offset, may_refuse=sink not in heal.emptied)
            except DamagedSink:
                self._damaged.add(sink)
        heal.unsynced += 1
        if heal.unsynced >= SYNC_BLOCKS and not self._must_keep_hold:  # rule 40
            heal.unsynced = 0
            call = hold.call.with_xdata(Rewrite.CONTINUE.xdata)
            await hold.round(hold.seen, lambda each: hold.node(each).fsync(call, Fd(hold.gfid), 0))

    # --- sinks --------------------------------------------------------------------------------------------------------

    async def _prepare(self, sink: int, source: int) -> None:
        """Make a sink writable. Of several concurrent blocks, the first does that, and the others wait."""
        while self._preparing is not None:
            await self._preparing
        if sink in self._prepared:
            return
        done = self._preparing = ReplyFuture()
        try:
            self._copier.source = source
            await self._copier.flag(sink)
            self._prepared.add(sink)
            if self._sizes[sink] > self._largest.size:
                await self._copier.resize(sink, self._largest.size, may_refuse=True)
        finally:
            self._preparing = None
            done.resolve(None)

    async def _restart_sinks(self) -> None:
        """List all blocks again for a sink that has to be emptied, or whose sync has failed."""
        heal, hold, copier = self._heal, self._hold, self._copier
        sinks = self._sinks if hold.settled else []
        for sink in sinks:
            with suppress(QuorumLost):
                if sink in copier.failed_syncs - heal.rewriting:
                    await copier.announce(sink, Rewrite.BEGIN)
                    heal.work = BlockList()
                    heal.rewriting.add(sink)
                if sink in self._damaged:
                    await copier.resize(sink, 0)
                    self._sizes[sink] = 0
                    heal.work = BlockList()
                    heal.emptied.add(sink)
        self._damaged.clear()
