"""Walks: the scenes of a search. Each step is drawn after the previous one has been played.

A walk is a series of episodes. In each, a few steps do damage, and then a *probe* reads through each client and
without each replica. These rules make it likely to expose a bug:

- A replicator repairs damage in the next call that sees all replicas. So one outage ends as the next begins, and mostly
  leaves the clients without the replicas that are *ahead*.
- A later change hides the damage to a key, and so does a client's cache. So keys rest, and new processes read them.
- Only the last reads must succeed. So a read that fails for no evident reason may end the walk.

Nothing assumes which fops a stack uses. The numbers are chances or relative frequencies.
"""

import math
import random
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from enum import Enum, auto
from itertools import count, cycle, islice, product
from typing import NamedTuple

import attrs

from .cast import Cast
from .director import RECONNECT_SECONDS, Director, Hit, Watch, waits_for_call
from .host_faults import SKEWS
from .outcomes import Done
from .places import FAILURES, HOLDS, CallFault, Place, PlaceMap, Target, draw, draw_target
from .scene import DESTROYED, ERASURES, OF_CONNECTIONS, OPERATIONS, RETRIES, UNLINKED, WRITES, Line
from .stage import Played, Stage


class Disruption(Enum):
    LAG = auto()
    """Some replicas miss one operation, or many."""
    CUT = auto()
    """An operation is interrupted at a commit point."""
    FAIL = auto()
    """An operation meets any failure, at any place."""
    HOLD = auto()
    """A call is held while other operations run."""


FIRST_STEPS = {Disruption.CUT: 5.0, Disruption.LAG: 2.2, Disruption.FAIL: 1.6, Disruption.HOLD: 1.2}
NEXT_STEPS: dict[Disruption, dict[Disruption | None, float]] = {
    Disruption.CUT: {Disruption.CUT: 6.4, Disruption.LAG: 1.6, Disruption.FAIL: 0.5, None: 1.5},
    Disruption.LAG: {Disruption.CUT: 0.8, Disruption.LAG: 1.5, Disruption.FAIL: 3.0, Disruption.HOLD: 0.3, None: 4.4},
    Disruption.FAIL: {Disruption.CUT: 0.5, Disruption.LAG: 1.5, Disruption.FAIL: 2.0, Disruption.HOLD: 0.3, None: 5.7},
    Disruption.HOLD: {Disruption.CUT: 0.3, Disruption.LAG: 0.7, Disruption.FAIL: 0.5, Disruption.HOLD: 0.5, None: 8.0},
}
"""None ends the episode."""
APART = "apart"
"""The outage in which the other clients reach only the replicas that one has lost."""
OUTAGES = {"sick": 9, "loses": 3, APART: 1, "dies": 1, "power": 1, "full": 0.7, "fails": 1, "short": 0.7, "silent": 0.3}
CHEAP_OUTAGES = {"sick": 12, "loses": 1}
CALM_OUTAGES = {"sick": 2, "full": 1, "loses": 1, "dies": 1}
MAJORITY_OUTAGES = {"full": 1, "fails": 2, "short": 2, "sick": 1, "loses": 1, APART: 1}
"""In most of these a disk still serves some calls, so an operation is not refused from the start."""
EPISODES_MAX = 20
BURST_MAX = 40
PROBES_MAX = 6
PLAIN_WALKS = 7
"""The first walks have small values and tear no write, for the simplest report of a plain bug."""
SURVEYS = 2, 20, 60
"""The numbers of the walks that look for commit points."""
TIMEOUT_SECONDS = 50.0
"""Long enough for a silent connection or a lease to time out, or for a heal."""
LARGE_KIB = 70, 200
"""Several requests or blocks. A walk has few such values, because some stacks copy all data at each call."""
DIRECTORIES = ("d/", "d/e/", "f/")


# --- keys -------------------------------------------------------------------------------------------------------------


class _Usage(NamedTuple):
    changes: Sequence[str]
    sizes: Sequence[int]


def key_names() -> Iterator[str]:
    """Yield names without digits, which would run into the numbers of the values."""
    for length in count(1):
        yield from map("".join, product("xyzwvutsrqponmlk", repeat=length))


class _Keys:
    """The keys of a walk, and their changes."""

    def __init__(self, rng: random.Random, cast: Cast, sizes: Sequence[int], tears: bool) -> None:
        self._rng, self._cast, self._sizes, self._tears = rng, cast, sizes, tears
        self.unused = key_names()
        self.usages: dict[str, _Usage] = {}
        self.last_changes: dict[str, str] = {}
        self._large_left = 2
        self.current = self.new()
        """The key of most operations."""

    def new(self) -> str:
        rng, cast, sizes = self._rng, self._cast, self._sizes
        # Appends are drawn most, because a later one hides nothing.
        ways = [*[("put",)] * 2, ("put", "replace"), ("replace",), ("append", "append", "replace"), *[("append",)] * 3]
        writes = rng.choice([way for way in ways if all(does in cast.changes for does in way)])
        erasures = [does for does in ERASURES if does in cast.changes and rng.random() < 0.35]
        if "put" in writes:  # half of a small put would look like all of it, or like another one
            sizes = [max(rng.choice(sizes), int(self._tears))]
        key = rng.choice(DIRECTORIES) * (cast.has_directories and rng.random() < 0.15) + next(self.unused)
        self.usages[key] = _Usage([*writes * (3 // len(writes)), *erasures], sizes)
        return key

    def new_unlinked(self) -> str:
        self.usages[key := UNLINKED + next(self.unused)] = _Usage(["put"], [int(self._tears)])
        return key

    def draw_other(self) -> str:
        others = [each for each in self.usages if each != self.current and not each.startswith(UNLINKED)][-3:]
        return self._rng.choice(others) if others and self._rng.random() < 0.85 else self.new()

    def draw_change(self, client: str, key: str = "") -> Line:
        rng, key = self._rng, key or self.current
        usage, has_data = self.usages[key], self.last_changes.get(key) in WRITES
        does = rng.choice([does for does in usage.changes if has_data or does not in ERASURES])
        kib = 0 if does in ERASURES else rng.choice(usage.sizes)
        if kib in LARGE_KIB and len(usage.sizes) > 1:
            self._large_left -= 1
            kib = kib if self._large_left >= 0 else 0
        return Line(0, client, does, key, kib=kib, zeros=kib > 0 and rng.random() < 0.35)


# --- walks ------------------------------------------------------------------------------------------------------------


class _Situation(NamedTuple):
    """What a walk knows about the repair that the next operation will make."""

    follows_fault: bool = False
    has_returned: bool = False
    """Whether a subtree has just come online."""
    lacks_ahead: bool = False


class _Over(Exception):
    """The walk ends early, so that the last reads see the volume as it is."""


class Walk:
    """One scene of a search. `number` counts the walks; the first are short, so that a plain bug is found quickly."""

    def __init__(self, rng: random.Random, cast: Cast, place_map: PlaceMap, number: int) -> None:
        self._rng, self._cast, self._number = rng, cast, number
        self._place_map, self._sampler = place_map, place_map.sampler
        self._siblings = rng.choice((cast.groups[0], rng.choice(cast.groups))) if number else cast.groups[0]
        self._subtrees = self._siblings.subtrees
        self._may_destroy = cast.survives_loss or self._siblings.survive_loss
        self._episodes = rng.randint(1, min(EPISODES_MAX, 1 + number // 2))
        self._hazard = rng.choice((0.3, 1.0))
        tears = rng.random() < 0.45  # otherwise the check of a failed write is stricter
        sizes = rng.choice(([0], [0], [0], [0, 1, 5], [0, 1, 5, 20]))
        if number < PLAIN_WALKS:
            tears, sizes = False, [0]
        elif number % 12 == 7:
            self._episodes, sizes = rng.randint(1, 2), [0, *LARGE_KIB]
        self._director = Director(rng, cast, place_map, self._subtrees, tears)
        self._keys = _Keys(rng, cast, sizes, tears)
        self.lines = self._director.lines

        self._client = cast.clients[0]
        """The client of the last operation."""
        self._ahead: Sequence[str] = ()
        """The subtrees that may have a change which the others lack. It is empty at the start of an episode."""
        self._situation = _Situation()
        self._is_chain = False
        """Whether the episode has begun with a cut."""
        self._touched: list[str] = []
        """The keys that the episode has changed."""
        self._interrupted: dict[str, bool] = {}
        """By key, whether an operation may have stopped halfway, and none has succeeded since."""

    async def play(self, stage: Stage) -> Played:
        rng, cast, director = self._rng, self._cast, self._director
        async with director.directing(stage):
            for host in [*cast.clients, *cast.disks] if cast.host_faults and rng.random() < 0.3 else ():
                await director.add(host, "clock", f"{rng.choice(SKEWS):+}")
            await director.sleep(1)
            try:
                if self._number in SURVEYS:
                    await self._survey()
                elif self._may_destroy and (self._number == 0 or self._number % 8 == 1):
                    await self._fail_in_turn()
                else:
                    await self._all_episodes()
            except _Over:
                pass
        return await stage.finish(self.lines)

    # --- the kinds of walk --------------------------------------------------------------------------------------------

    async def _survey(self) -> None:
        """Find the commit point of each kind of change, by a binary search among the places that it passes."""
        fault = CallFault("sick" if self._director.may_use("sick") else "loses", "before")
        for does in (does for does in ("put", "replace", "remove") if does in self._cast.changes):
            change = Line(0, self._client, does, next(self._keys.unused))
            await self._operate(attrs.evolve(change, does="put"))
            trace = (await self._operate(change)).trace
            places, commit = [at for at, place in enumerate(trace) if place.is_visible], None
            for _ in range(2 * len(places).bit_length() + 3):  # a change may miss its target, as in a compaction
                if not places:
                    break
                middle = len(places) // 2
                failed, read = await self._try(change, Target.of(trace, places[middle], fault, hits_all=True))
                if read is None:
                    continue
                if failed.acked:  # the stack can do without that call
                    del places[middle]
                elif read.contents == failed.contents:
                    del places[middle:]
                else:
                    commit, places = trace[places[middle]], places[middle + 1 :]
            if commit is not None and not places:
                self._place_map.commits[commit.kin] += 1

    async def _try(self, change: Line, target: Target) -> tuple[Done, Done | None]:
        """Return a change with a fault at the target, and the read that follows, or None if either went wrong."""
        if change.does == "remove":
            await self._operate(attrs.evolve(change, does="put"))
        watch = await self._operate(change, Watch(0.0, target))
        await self._director.end_faults()
        await self._operate(attrs.evolve(change, does="get"))
        *_, failed, read = self._director.stage.done
        return failed, read if watch.struck and read.acked else None

    async def _fail_in_turn(self) -> None:
        """Let up to two subtrees miss a change in turn, and destroy a third without time for a repair."""
        destroyed, *others = self._draw_subtrees(len(self._subtrees))
        turns = self._rng.choice((0, 1, 2, 2)) if self._number else 2
        for offline in [[], *([each] for each in others[:turns])]:
            await self._outage(offline, CALM_OUTAGES)
            await self._operate(self._keys.draw_change(self._rng.choice(self._cast.clients)))
        await self._destroy(destroyed)

    async def _all_episodes(self) -> None:
        rng, cast, keys = self._rng, self._cast, self._keys
        if self._siblings.has_tiebreaker and cast.has_directories and rng.random() < 0.3:
            keys.current = keys.new_unlinked()  # no heal reaches it, which matters if either replica can serve alone
            await self._operate(keys.draw_change(self._client))
        for _ in range(self._episodes):
            await self._episode()
        if rng.random() < 0.6:
            await self._read_all_keys()
        if cast.survives_loss and rng.random() < 0.15:
            await self._destroy_after_recovery(rng.choice(cast.disks))

    # --- episodes -----------------------------------------------------------------------------------------------------

    @property
    def _chaos(self) -> float:
        """Scales the chance of a fault that no step has asked for. It would spoil a series of undecided changes."""
        return 0.15 if self._is_chain else 1.0

    def _watch(self, hazard: float) -> Watch:
        return Watch(hazard * self._hazard * self._chaos)

    async def _episode(self) -> None:
        rng, sampler, keys, cuts = self._rng, self._sampler, self._keys, 0
        sampler.begin_series()
        step: Disruption | None = sampler.draw(FIRST_STEPS)
        self._is_chain = step is Disruption.CUT
        self._director.hazard = self._watch(1.0).hazard
        self._touched.clear()
        if len(keys.last_changes) > keys.current.startswith(UNLINKED) and rng.random() < 0.3:
            keys.current = keys.new() if rng.random() < 0.6 else rng.choice([*keys.usages])
        if keys.current not in keys.last_changes and rng.random() < 0.7:
            await self._outage(())
            await self._operate(keys.draw_change(self._client))
        self._ahead = ()
        while step is not None:
            await (self._lag() if step is Disruption.LAG else self._hit(step))
            cuts += step is Disruption.CUT
            step = None if cuts >= 3 and sampler.happens(0.8) else sampler.draw(NEXT_STEPS[step])
        if self._place_map.repairs_in_background and sampler.happens(0.4):
            await self._rest()
        await self._probe()

    async def _lag(self) -> None:
        rng, is_first = self._rng, not self._ahead
        await self._change_view(0.85)
        operations = rng.choice((1, 1, 1, 2, 3)) if is_first or rng.random() < 0.2 else 1
        rests_after = operations
        if is_first and self._episodes > 2 and rng.random() < 0.22:  # a replica falls far behind
            operations = round(5 * (BURST_MAX / 5) ** rng.random())
            rests_after = rng.choice((1, 2, operations))
        for number in range(operations):
            line = self._draw_operation(0.05 if is_first else 0.25, 0.7 if number < rests_after else 0.0)
            watch = await self._operate(line, self._watch(0.3))
            if watch.struck:
                break
        await self._follow_up(watch)

    async def _hit(self, step: Disruption) -> None:
        gets = 0.55 if self._ahead else 0.1
        await self._change_view(0.3 if step is Disruption.FAIL else 0.12)
        line = self._draw_operation(gets, 0.9)
        if step is Disruption.CUT and line.does == "get" and not self._place_map.commits_in(self._draw_trace(line)):
            line = self._keys.draw_change(line.who)
        watch = await self._operate(line, self._aim(line, step, hazard=1.0))
        if watch.is_held:
            await self._overtake(self._client)
        await self._follow_up(watch)

    def _aim(self, line: Line, step: Disruption, hazard: float) -> Watch:
        watch, trace = self._watch(hazard), self._draw_trace(line)
        if step is Disruption.CUT:
            watch.target = self._place_map.draw_commit(trace, needs_repair=bool(self._ahead))
        else:
            faults = self._director.allowed(HOLDS if step is Disruption.HOLD else FAILURES)
            watch.target = draw_target(self._rng, trace, faults)
        watch.may_hold = True
        return watch

    async def _follow_up(self, watch: Watch) -> None:
        """Test what the last operation has left: one copy of an acknowledged change, or unsynced ones."""
        rng, director, last = self._rng, self._director, self._director.stage.done[-1]
        has_few_copies = 0 < 2 * len(self._ahead) < len(self._subtrees)
        if self._may_destroy and has_few_copies and self._is_intact(watch.struck) and rng.random() < 0.5:
            await self._destroy(rng.choice(self._ahead))
        # A second attempt may find its own leftovers, and take them for durable.
        chance = (0.2 if watch.struck[0].place.is_visible else 0.55) if watch.struck else 0.0
        if last.error and last.does != "append" and rng.random() < chance * self._chaos:
            await director.end_faults(waits_for_call)
            await self._operate(Line(0, last.client, RETRIES), self._watch(0.3))
        await self._may_lose_power()

    def _is_intact(self, last_hits: Sequence[Hit]) -> bool:
        """Return whether all operations have succeeded, and only the last has met failed calls.

        After a power loss or an interrupted change, a file may need all replicas.
        """
        done, lines = self._director.stage.done, self.lines
        has_lost_power = any(line.does == "power" for line in lines)
        has_earlier_hit = any(line.trigger and line.seconds < done[-1].called - 0.002 for line in lines)
        has_only_failed_calls = all(hit.fault.does in ("sick", "loses") for hit in last_hits)
        return all(each.acked for each in done) and has_only_failed_calls and not (has_lost_power or has_earlier_hit)

    async def _rest(self) -> None:
        """Give the stack time for a repair in the background, which may fail."""
        rng, director = self._rng, self._director
        await self._outage(())
        if director.may_use("fails") and rng.random() < 0.5:
            await director.start("fails", rng.choice((self._ahead, self._draw_subtrees(1), self._subtrees)))
        elif rng.random() < 0.6:
            director.watch = Watch(self._hazard, hits_any_place=True)
        await director.sleep(TIMEOUT_SECONDS if rng.random() < 0.05 else 1.5 * RECONNECT_SECONDS)

    async def _overtake(self, held: str) -> None:
        """Run other operations while a call is held. If one waits for its locks, its client may lose them."""
        rng, director, has_lost_locks = self._rng, self._director, False
        if rng.random() < 0.08:
            await director.sleep(TIMEOUT_SECONDS)
        for _ in range(rng.choice((1, 2, 2, 3))):
            if not (idle := [each for each in self._cast.clients if not director.is_busy(each)]):
                break
            line = attrs.evolve(self._draw_operation(0.25, 0.5), who=rng.choice(idle))
            step = rng.choices((None, Disruption.HOLD, Disruption.CUT), (8, 1, 1))[0]
            watch = await self._operate(line, step and self._aim(line, step, hazard=0.0), patience=0.1)
            is_blocked = director.is_busy(self._client) and not watch.struck
            if self._client != held and not has_lost_locks and rng.random() < (0.85 if is_blocked else 0.1):
                await self._take_locks(held, self._client)
                has_lost_locks = True
        if not director.is_busy(held):  # it has returned without that call
            await self._may_lose_power()
        rng.shuffle(director.faults)
        while fault := next(filter(waits_for_call, director.faults), None):
            await director.end_faults(fault.__eq__)
            await director.wait(self._cast.clients, patience=1.0)
        await director.wait(self._cast.clients)
        self._situation = self._situation._replace(follows_fault=True)

    async def _take_locks(self, held: str, other: str) -> None:
        """Disconnect a held client, mostly for a moment. The other avoids the call's disks, which keep its locks."""
        rng, director = self._rng, self._director
        waiting = [*filter(waits_for_call, director.faults)]
        hit = "".join(dict.fromkeys(line.what if line.does in OF_CONNECTIONS else line.who for line in waiting))
        await director.end_faults(lambda line: line not in waiting)
        await director.start("loses", [hit], [other])
        lost = [disk for disk in self._cast.disks if disk not in hit or rng.random() < 0.2]
        await director.start("loses", lost, [held])
        if rng.random() < 0.8:
            await director.end_faults(lambda line: (line.who, line.does) == (held, "loses"))
        await director.wait([other], patience=RECONNECT_SECONDS)
        await director.reconnected()

    async def _may_lose_power(self) -> bool:
        """Perhaps cut the power of some disks that have unsynced changes. The next outage ends that."""
        rng, director = self._rng, self._director
        unsynced = {disk: places for disk in self._cast.disks if (places := director.unsynced_places(disk))}
        authors = dict.fromkeys(place for own in unsynced.values() for place in own)
        chance = 0.01 + self._place_map.chance_of_loss(authors, director.stage.done[-1].acked)
        if rng.random() >= chance * self._chaos:
            return False
        disks = [*unsynced] or [*self._cast.disks]
        await director.start("power", rng.choice((disks, disks, rng.sample(disks, rng.randint(1, len(disks))))))
        await director.sleep(1)
        self._situation = self._situation._replace(follows_fault=True)
        return True

    # --- reading ------------------------------------------------------------------------------------------------------

    async def _probe(self) -> None:
        """Read the keys of the episode through several clients and sets of replicas, until no read repairs anything."""
        rng, director, quiet_reads = self._rng, self._director, 0
        keys = [*dict.fromkeys(self._touched)] or [self._keys.current]
        for number, offline in enumerate(islice(cycle(self._draw_views()), PROBES_MAX)):
            client = self._draw_reader(chance_of_same=0.15 if number else 0.3)
            await self._outage(offline, CHEAP_OUTAGES)
            if number:  # the first read still finds the data of a failed sync in the cache
                await self._evict_unwritten()
            if rng.random() < (0.5 if director.is_damaged else 0.04):
                await self._restart(client)
            for key in dict.fromkeys([keys[0], *rng.choices(keys, k=rng.choice((0, 1, 1)))]):
                watch = await self._read(client, key)
            if not number and rng.random() < 0.12:  # these replicas get ahead, without a change of the key
                watch = await self._operate(self._keys.draw_change(client, self._keys.draw_other()))
            quiet_reads = 0 if any(place.is_visible for place in watch.trace) else quiet_reads + 1
            if not await self._may_lose_power() and number and (quiet_reads > 1 or rng.random() < 0.3):
                return

    def _draw_reader(self, chance_of_same: float) -> str:
        others = [each for each in self._cast.clients if each != self._client]
        return self._client if not others or self._sampler.happens(chance_of_same) else self._rng.choice(others)

    def _draw_views(self) -> list[Sequence[str]]:
        """Return the subtrees that are offline in each read of a probe."""
        rng, offline, total = self._rng, [*self._director.offline], len(self._subtrees)
        views: list[Sequence[str]] = [[each] for each in self._draw_subtrees(total)] if total > 1 else []
        views.insert(rng.randrange(len(views) + 2), [])
        may_agree = any(hit.fault.when == "after" for hit in self._director.watch.struck)  # on a failed change
        if offline and (may_agree or self._sampler.happens(0.4)):
            views = [offline, *(view for view in views if view != offline)]
        elif self._sampler.happens(0.45):
            views.sort(key=lambda view: not view or view[0] not in self._ahead)
        if total > 2 and rng.random() < 0.08:  # a minority must refuse, or be right
            views.insert(may_agree or rng.randrange(2), self._draw_subtrees(total - 1, self._ahead))
        return views

    async def _read_all_keys(self) -> None:
        """Read without a cache, and mostly without the first subtree, which the last reads may prefer."""
        rng, subtrees = self._rng, self._subtrees
        await self._outage([rng.choice((subtrees[0], rng.choice(subtrees)))] if len(subtrees) > 1 else ())
        await self._evict_unwritten()
        await self._restart(self._client)
        for key in [key for key in self._keys.last_changes if not key.startswith(UNLINKED)]:
            await self._read(self._client, key)

    async def _evict_unwritten(self) -> None:
        """Let the disks show what their failed syncs have lost."""
        while self._director.unwritten:
            await self._director.add(self._director.unwritten.pop(), "evicts")

    async def _restart(self, client: str) -> None:
        await self._director.add(client, "dies")
        self._director.is_damaged = False

    async def _read(self, client: str, key: str) -> Watch:
        """Get a key. If that fails although a majority is online and no call was hit, the walk may end."""
        rng, offline = self._rng, self._director.offline
        watch = await self._operate(Line(0, client, "get", key), self._watch(0.15))
        error = self._director.stage.done[-1].error
        if not error or watch.struck or 2 * len(offline) > len(self._subtrees):
            return watch
        if rng.random() * math.sqrt(self._place_map.count((error, len(offline)))) > 3:  # it may always fail like this
            return watch
        if self._cast.survives_loss and offline and rng.random() < 0.5:
            await self._destroy_after_recovery(rng.choice("".join(offline)))
        raise _Over

    async def _destroy(self, subtree: str) -> None:
        for disk in subtree:
            await self._director.add(disk, DESTROYED)
        raise _Over

    async def _destroy_after_recovery(self, disk: str) -> None:
        """Give the stack new clients, a change and time to recover. After that, it must not depend on any disk."""
        director = self._director
        director.hazard = 0.0
        await self._outage(())
        for client in self._cast.clients:
            await self._restart(client)
        await director.sleep(TIMEOUT_SECONDS)
        await self._operate(self._keys.draw_change(self._client, self._keys.draw_other()))
        await director.sleep(TIMEOUT_SECONDS)
        for key in [key for key, is_interrupted in self._interrupted.items() if is_interrupted]:
            await self._operate(Line(0, self._client, "get", key))
        await self._destroy(disk)

    # --- operations ---------------------------------------------------------------------------------------------------

    def _draw_operation(self, gets: float, same_key: float) -> Line:
        """`gets` is the chance of a get, and `same_key` that of the current key in a change."""
        rng, keys, client = self._rng, self._keys, self._rng.choice(self._cast.clients)
        if self._sampler.happens(gets):
            return Line(0, client, "get", keys.current)
        key = keys.current if rng.random() < same_key else keys.draw_other()
        return keys.draw_change(self._client if rng.random() < 0.4 else client, key)

    async def _operate(self, line: Line, watch: Watch | None = None, patience: float = math.inf) -> Watch:
        director, watch = self._director, watch or Watch(0.0)
        if line.what.startswith(UNLINKED):
            line = attrs.evolve(line, who=self._cast.clients[0])
        situations, self._client = self._situations(line), line.who
        if line.does not in ("get", RETRIES):
            self._keys.last_changes[line.what] = line.does
            self._touched.append(line.what)
        await director.operate(line, watch, patience)
        done = next((each for each in reversed(director.stage.done) if each.client == line.who), None)
        if done is None or director.is_busy(line.who):
            return watch
        if done.acked and not watch.struck:
            self._place_map.add_trace(situations, watch.trace)
        if done.acked or watch.struck or done.does != "get":
            self._interrupted[done.key] = not done.acked
        survivors = watch.struck[0].survivors if watch.struck else ()
        self._ahead = survivors or [each for each in self._subtrees if each not in director.offline]
        self._situation = _Situation(follows_fault=bool(watch.struck))
        return watch

    def _situations(self, line: Line) -> list[Hashable]:
        """Return what determines the places that an operation passes, in decreasing detail."""
        kind = line.does, self._keys.last_changes.get(line.what, "remove") != "remove"
        details = "/" in line.what, line.who == self._client
        return [(kind, self._situation, details), (kind, self._situation), (kind, any(self._situation)), kind]

    def _draw_trace(self, line: Line) -> Sequence[Place]:
        return self._place_map.draw_trace(self._rng, self._situations(line))

    # --- outages ------------------------------------------------------------------------------------------------------

    def _draw_subtrees(self, number: int, preferred: Collection[str] = ()) -> list[str]:
        subtrees = self._rng.sample(self._subtrees, len(self._subtrees))
        return sorted(subtrees, key=lambda each: each not in preferred)[:number]

    async def _change_view(self, chance_of_outage: float) -> None:
        """Choose the replicas that the next operation reaches. Some may also make all their calls short."""
        rng, sampler, director, total = self._rng, self._sampler, self._director, len(self._subtrees)
        minority = min(rng.randint(1, max(1, (total - 1) // 2)), total - 1)
        behind = [each for each in self._subtrees if each not in self._ahead]
        kinds = CHEAP_OUTAGES if self._is_chain else OUTAGES
        if rng.random() < 0.1 * self._chaos:
            await self._outage(self._draw_subtrees(rng.randint(total // 2 + 1, total)), MAJORITY_OUTAGES)
        elif self._ahead and behind:
            views = self._draw_subtrees(minority, self._ahead), self._draw_subtrees(minority, behind), director.offline
            await self._outage([*views, ()][sampler.draw({0: 7.5, 1: 1.0, 2: 0.3, 3: 1.2})], kinds)
        else:
            await self._outage(self._draw_subtrees(minority) if sampler.happens(chance_of_outage) else (), kinds)
        if director.may_use("short") and rng.random() < 0.25 * self._chaos:
            await director.start("short", self._draw_subtrees(rng.choice((1, total))))

    async def _outage(self, offline: Sequence[str], kinds: Mapping[str, float] = OUTAGES) -> None:
        """End the current faults, and begin an outage in the same instant, so that no heal comes between."""
        rng, director, clients = self._rng, self._director, self._cast.clients
        has_returned = any(each not in offline for each in director.offline)
        lacks_ahead = bool(self._ahead) and set(self._ahead) <= set(offline)
        self._situation = self._situation._replace(has_returned=has_returned, lacks_ahead=lacks_ahead)
        is_plain = all(line.does in CHEAP_OUTAGES and not waits_for_call(line) for line in director.faults)
        if offline and [*offline] == [*director.offline] and director.faults and is_plain:
            return
        if director.unwritten and rng.random() < 0.15:
            await director.add(director.unwritten.pop(), "evicts")
        await director.end_faults()
        director.offline = offline
        # A disk that fails all calls is no host fault.
        does = draw(rng, {does: share for does, share in kinds.items() if does == "sick" or director.may_use(does)})
        if does != APART:
            await director.start(does, offline, clients)
        elif offline:
            first, *others = rng.sample(clients, len(clients))
            await director.start("loses", offline, [first])
            await director.start("loses", [each for each in self._subtrees if each not in offline], others)


def overlapped(rng: random.Random, scene: Sequence[Line]) -> list[Line]:
    """Return a scene in which many operations start while the previous one, of another client, is running."""
    lines, previous = [], None
    for line in scene:
        if line.does in OPERATIONS:
            if previous is not None and previous.who != line.who and rng.random() < 0.7:
                line = attrs.evolve(line, seconds=round(previous.seconds + rng.uniform(0, 0.3) ** 2, 3))
            previous = line
        lines.append(line)
    return sorted(lines, key=lambda line: line.seconds)
