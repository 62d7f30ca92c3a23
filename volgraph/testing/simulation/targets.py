"""Where `check_application` aims its faults: the steps of the application's runs, and the order in which they are hit.

Everything derives from the calls that the application has made. A *step* is the start of a call, or the arrival of one
of its changes at the last server. A *target* is a fault at a step. The first run gives the targets of all its steps,
and later runs add those of the code that only a fault reaches.

A run takes long, so a budget rarely covers all targets. Those come first whose lines have been hit least often.
"""

import random
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterator, Sequence
from enum import IntEnum
from itertools import cycle

import attrs

from volgraph.graph import FOPS, FopKind

from .call_log import Effect, Event
from .schedule import (
    CALL,
    DEATHS,
    DURATIONS,
    FAULTS_MAX,
    HOLD,
    LASTING,
    OUTAGES,
    PACKET,
    SEEDS,
    FaultSpace,
    Moment,
    Schedule,
    ScheduledFault,
)

CHANGES = frozenset(fop for fop, kind in FOPS.items() if kind in (FopKind.DATA, FopKind.ENTRY))
"""The fops at which faults are aimed. Most changes of attributes are a mirror's own."""
SYNCS = ("fsync", "fsyncdir")
TURNS = ("outages", "kills", "holds", "holds")
"""The groups of targets take turns. A run tries only one hold, so those get more runs."""
TARGETS_PER_RUN = 3
RANDOM_RUNS = 8
NEARBY_CALLS = 200
"""How many calls are compared with each one to find its rivals."""


@attrs.frozen
class ObservedStep:
    moment: Moment
    """It has a site."""
    call: Event
    earlier_faults: Sequence[ScheduledFault]
    has_worker: bool
    held: Event | None
    """The call that was being held at the time."""


@attrs.define
class Activity:
    """What the clients of one run did while faults were enabled."""

    counts: Counter[tuple[str, ...]] = attrs.field(factory=Counter)
    """By client and unit and, for steps, also by site."""
    calls: list[Event] = attrs.field(factory=list)
    requests: int = 0
    """Those that the servers have received in the whole run."""
    latest_calls: dict[str, Event] = attrs.field(factory=dict)
    _steps: dict[tuple[Event, str, int], ObservedStep] = attrs.field(factory=dict)
    _arrivals: Counter[tuple[Event, str]] = attrs.field(factory=Counter)

    @property
    def steps(self) -> Collection[ObservedStep]:
        return self._steps.values()

    def add(self, client: str, unit: str, call: Event | None) -> Moment:
        if call is not None:
            self.calls.append(call)
            self.latest_calls[client] = call
        self.counts[client, unit] += 1
        return Moment(client, unit, self.counts[client, unit])

    def is_step(self, moment: Moment) -> bool:
        return moment.unit == CALL or (moment.unit in CHANGES and moment.client in self.latest_calls)

    def add_step(self, step: ObservedStep, servers: int) -> Moment:
        """Give a step its site. Of the arrivals of one change, keep the last; it need not go to all servers."""
        plain, call = step.moment, step.call
        self.counts[key := (plain.client, plain.unit, call.site)] += 1
        moment = plain._replace(number=self.counts[key], site=call.site)
        self._steps[call, plain.unit, self._arrivals[call, plain.unit] // servers] = attrs.evolve(step, moment=moment)
        self._arrivals[call, plain.unit] += 1
        return moment


class Rank(IntEnum):
    """Orders the targets whose lines have been hit equally often."""

    COMMIT = 0
    """A change that has just taken effect or, for a hold, one that depends on a read."""
    CHANGE = 1
    READ = 2
    SECOND_FAULT = 3
    MINOR = 4
    """An inner step of a call, or a milder fault. It waits until the others have been hit twice."""


@attrs.frozen(eq=False)
class Target:
    context: Schedule
    """The seed and the faults that lead to the step."""
    fault: ScheduledFault | None
    rank: Rank
    features: Sequence[Hashable]
    """What it covers. Each hit of one of these postpones the target."""
    ending: Sequence[ScheduledFault] = ()
    rivals: int = 0
    variant: Hashable = None
    """After the first run, a target is added only if its features or this are new."""


class Targets:
    """The targets that have not been tried yet."""

    _first_run: tuple[int, Activity]
    """The seed and the activity of the latest run without faults."""

    def __init__(self, space: FaultSpace, rng: random.Random) -> None:
        self._space, self._rng = space, rng
        self._queues: defaultdict[str, list[Target]] = defaultdict(list)
        """By group, each in the order of the steps."""
        self._turns = cycle(TURNS)
        self._hits: Counter[Hashable] = Counter()
        self._seen: set[Hashable] = set()
        self._running: Sequence[Target] = ()

    @property
    def pending(self) -> Counter[str]:
        return Counter({group: len(queue) for group, queue in sorted(self._queues.items()) if queue})

    def next_schedule(self) -> Schedule:
        """Return the schedule for the most urgent target. If none is left, a run without faults will give new ones.

        Up to two later targets share the run. The first fault may shift their steps, so they also keep their own turns.
        """
        if not self.pending:
            self._running = ()
            return Schedule(self._rng.randrange(SEEDS))
        group = next(each for each in self._turns if self._queues[each])
        queue = self._queues[group]
        best, *others = sorted(self._rng.sample(queue, len(queue)), key=self._priority)
        chosen = {best.features[0]: best}
        for each in others:
            can_share = group != "holds" and (each.context, each.ending) == (best.context, best.ending)
            if can_share and each.fault and best.fault and len(chosen) < TARGETS_PER_RUN:
                chosen.setdefault(each.features[0], each)
        self._running = sorted(chosen.values(), key=queue.index)
        queue.remove(self._running[0])
        faults = [each.fault for each in self._running if each.fault]
        return Schedule(best.context.seed, [*best.context.faults, *faults, *best.ending])

    def _priority(self, target: Target) -> tuple[int, int, int]:
        hits = sum(self._hits[each] for each in target.features)
        return hits + (target.rank is Rank.MINOR), target.rank, -target.rivals

    def learn(self, schedule: Schedule, activity: Activity, struck: Sequence[ScheduledFault]) -> None:
        """Add the targets of a run that has passed."""
        for target in self._running:
            if target is self._running[0] or target.fault in struck:
                self._hits.update(target.features)
        seed, is_first = schedule.seed, not schedule.faults
        found = {"outages": [*self._outages(seed, activity)], "kills": [*self._kills(seed, activity)]}
        if is_first:
            self._first_run = seed, activity
            found["outages"] += self._random_faults(seed, activity)
        if HOLD in self._space.kinds:
            found["holds"] = [*(() if is_first else self._holds_of_first_run(activity)), *self._holds(seed, activity)]
        for group, targets in found.items():
            for target in targets:
                key = (*target.features, target.variant)
                if is_first or (key not in self._seen and len(target.context.faults) < FAULTS_MAX):
                    self._seen.add(key)
                    self._queues[group].append(target)

    def _allowed(self, kinds: Sequence[str]) -> list[str]:
        return [kind for kind in kinds if kind in self._space.kinds]

    def _target(self, seed: int, step: ObservedStep, fault: ScheduledFault, rank: Rank, group: str) -> Target:
        rank = max(rank, Rank.SECOND_FAULT) if step.earlier_faults else rank
        return Target(Schedule(seed, step.earlier_faults), fault, rank, [(group, step.moment.unit, step.moment.site)])

    def _kills(self, seed: int, activity: Activity) -> Iterator[Target]:
        """A death between two reads leaves the same data as one before them, so only changes are targets.

        A death after a change leaves the same data as one before the next, so the former adds a final power loss.
        """
        kinds, commits = self._allowed(DEATHS), _commits(activity)
        for step in activity.steps:
            access, is_start = step.call.access, step.moment.unit == CALL
            is_idle = is_start and access.effect is not Effect.CHANGE and access.name != "fsync"
            if kinds and step.has_worker and not is_idle:
                rank = Rank.COMMIT if step.moment in commits else Rank.CHANGE if is_start else Rank.MINOR
                target = self._target(seed, step, ScheduledFault(step.moment, self._rng.choice(kinds)), rank, "kill")
                yield target if is_start else attrs.evolve(target, ending=self._space.blackout)

    def _outages(self, seed: int, activity: Activity) -> Iterator[Target]:
        """An outage at the start of a call fails it. One at the arrival of a change leaves its outcome unknown."""
        commits = _commits(activity)
        for step in activity.steps:
            effect = step.call.access.effect
            if step.moment in commits:
                rank, harshest = Rank.COMMIT, ["partition", "crash"]  # the change survives
            elif step.moment.unit == CALL and effect is not Effect.READ:
                rank, harshest = Rank.CHANGE if effect is Effect.CHANGE else Rank.READ, ["power"]
            else:
                rank, harshest = Rank.READ if step.moment.unit == CALL else Rank.MINOR, [*LASTING]
            if kinds := self._allowed(harshest) or self._allowed(OUTAGES):
                kind = self._rng.choice(kinds)
                fault = ScheduledFault(step.moment, kind, self._space.servers, DURATIONS[-1] if kind in LASTING else 0)
                if step.call.access.paths:
                    yield self._target(seed, step, fault, rank, "outage")
                if step.moment in commits:
                    yield self._target(seed, step, self._of_majority(step.moment), Rank.MINOR, "outage")

    def _of_majority(self, moment: Moment) -> ScheduledFault:
        """Return any outage of a bare majority. A mirror hides those of a minority."""
        fault = self._space.draw(self._rng.choice, moment, self._allowed(OUTAGES))
        servers = self._rng.sample(self._space.servers, len(self._space.servers) // 2 + 1)
        return attrs.evolve(fault, servers="".join(sorted(servers)))

    def _random_faults(self, seed: int, activity: Activity) -> Iterator[Target]:
        """Yield the final power loss alone, and then faults at random packets, in runs with other seeds."""
        if self._space.blackout:
            yield Target(Schedule(seed), None, Rank.COMMIT, ["blackout"], self._space.blackout, rivals=1)
        workers = {step.moment.client for step in activity.steps if step.has_worker}
        kinds = {
            each: self._allowed((*OUTAGES, *DEATHS) if each in workers else OUTAGES) for each in self._space.clients
        }
        clients = [each for each in kinds if kinds[each] and activity.counts[each, PACKET]]
        for number in range(RANDOM_RUNS if clients else 0):
            hit = self._rng.choices(clients, k=self._rng.randint(1, FAULTS_MAX))
            moments = sorted(Moment(each, PACKET, self._rng.randint(1, activity.counts[each, PACKET])) for each in hit)
            faults = [self._space.draw(self._rng.choice, each, kinds[each.client]) for each in moments]
            ending = self._space.blackout if number % 2 else ()
            yield Target(Schedule(self._rng.randrange(SEEDS), faults), None, Rank.READ, ["random"], ending)

    def _holds(self, seed: int, activity: Activity) -> Iterator[Target]:
        """Hold each call that has rivals still to come, so that they come first.

        A hold during another one ends that. Such a pair puts the rest of the first client between two calls of the
        second, even if it would usually be done by then, and can bring both into a critical section.
        """
        finished = sorted((call for call in activity.calls if call.end), key=_end)
        for step in activity.steps:
            if step.moment.unit == CALL and not (step.held and len(step.earlier_faults) > 1):
                now = bisect_right(finished, step.call.start, key=_end)
                yield from self._hold(seed, step, activity, finished[now : now + NEARBY_CALLS])

    def _holds_of_first_run(self, later: Activity) -> Iterator[Target]:
        """One client may have done all the work in the first run, so that only a later one shows its rivals."""
        seed, first = self._first_run
        calls = [*{(call.who, call.process, call.site, *call.access.paths): call for call in later.calls}.values()]
        for step in first.steps:
            if step.moment.unit == CALL and ((HOLD, CALL, step.moment.site), None) not in self._seen:
                yield from self._hold(seed, step, first, calls[:NEARBY_CALLS])

    def _hold(self, seed: int, step: ObservedStep, activity: Activity, others: Sequence[Event]) -> Iterator[Target]:
        call = step.call
        if not (rivals := sum(map(call.is_rival_of, others))):
            return
        earlier = activity.calls[: activity.calls.index(call)][-NEARBY_CALLS:]
        reads = (each.access for each in earlier if each.who == call.who and each.access.effect is Effect.READ)
        if any(map(call.access.conflicts_with, reads)):
            rank = Rank.COMMIT
        else:
            rank = Rank.CHANGE if call.access.effect is Effect.CHANGE else Rank.READ
        target = self._target(seed, step, ScheduledFault(step.moment, HOLD, seconds=DURATIONS[-1]), rank, HOLD)
        if step.held:
            features = [("first hold", step.held.site), ("second hold", call.site)]
            target = attrs.evolve(target, features=features, variant=tuple(call.access.paths))
        yield attrs.evolve(target, rivals=rivals)


def _end(call: Event) -> float:
    return call.end or 0


def _commits(activity: Activity) -> set[Moment]:
    """Return the step at which each call takes effect: its last change, apart from syncs."""
    return {*{step.call: step.moment for step in activity.steps if step.moment.unit not in (CALL, *SYNCS)}.values()}
