"""Fault schedules for an application's test: their text format, and how they are drawn and shrunk.

    seed 7; one@120 partition ab 5s; two@rename:3 power abc 1s; one@call:4 kill

A fault is timed by what a client does, not by the clock. A call lasts milliseconds, so a random time would almost
always fall between two calls.
"""

import random
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import combinations, count, cycle
from typing import Any, NamedTuple

import attrs

from volgraph.graph import FOPS, FopKind

from .scene import CLIENTS, disks_of

DEATHS = ("kill", "vanish")
"""The faults that hit a client's workers, and no server."""
KINDS = ("reset", "partition", "crash", "power", *DEATHS)
LASTING = ("partition", "crash", "power")
DURATIONS = (1, 5, 20, 100)
"""In seconds. The longer ones exceed `laggard-timeout`, `ping-timeout` and `lock-grace` in turn."""
FAULTS_MAX = 4
SEEDS = 1000
AFTER_LAST_PACKET = 999_999
PACKET, CALL = "", "call"
CHANGES = frozenset(fop for fop, kind in FOPS.items() if kind in (FopKind.DATA, FopKind.ENTRY))
"""The fops at which faults are aimed. Most changes of attributes are a mirror's own."""
AIMED_SHARE = 0.7
RECOVERY_CALLS = 10
"""A second death comes within this many calls of the first, when the successor is still recovering."""
_FAULT = re.compile(r"(\w+)@(?:(\w+):)?([1-9]\d*) (\w+)(?: ([a-z]+))?(?: (\d{1,6})s)?")


class Moment(NamedTuple):
    """The time at which a client's count of something reaches `number`."""

    client: str
    unit: str
    """`PACKET` counts the packets in both directions, `CALL` the calls begun, and a fop its arrivals at any server."""
    number: int

    def is_last_arrival(self, servers: int) -> bool:
        """Return whether a fop has now reached every server, provided that the stack sends each one to all."""
        return self.number % servers == 0

    def __str__(self) -> str:
        return f"{self.client}@{self.unit}:{self.number}" if self.unit else f"{self.client}@{self.number}"


@attrs.frozen
class ScheduledFault:
    """A fault of one of the `KINDS`. Only the `LASTING` have a duration, and the `DEATHS` have no servers."""

    moment: Moment
    kind: str
    servers: str = ""
    seconds: int = 0

    @property
    def client(self) -> str:
        return self.moment.client

    def __str__(self) -> str:
        duration = f"{self.seconds}s" if self.kind in LASTING else ""
        return " ".join(filter(None, (str(self.moment), self.kind, self.servers, duration)))


@attrs.define
class Activity:
    """What the clients of one run did while faults were enabled."""

    counts: Counter[tuple[str, str]] = attrs.field(factory=Counter)
    """By client and unit."""
    changes: list[Moment] = attrs.field(factory=list)
    """The arrivals of `CHANGES`."""
    of_workers: list[Moment] = attrs.field(factory=list)
    """The calls and changes of the clients that had a worker at the time."""

    def add(self, client: str, unit: str, has_worker: bool) -> None:
        self.counts[client, unit] += 1
        moment = Moment(client, unit, self.counts[client, unit])
        if unit in CHANGES:
            self.changes.append(moment)
        if has_worker and (unit in CHANGES or unit == CALL):
            self.of_workers.append(moment)

    def has_reached(self, moment: Moment) -> bool:
        return self.counts[moment.client, moment.unit] >= moment.number

    def deadly_moments(self, servers: int) -> list[tuple[Moment, int]]:
        """Return the moments at which a worker's death leaves different states, each with its calls so far.

        A death between two reads leaves the same data as one before them. So these are the start of each call that
        changes something, and the arrival of each change at the last server.
        """
        found: dict[Moment, int] = {}
        calls: dict[str, Moment] = {}
        for moment in self.of_workers:
            if moment.unit == CALL:
                calls[moment.client] = moment
            elif call := calls.get(moment.client):
                found[call] = call.number
                if moment.is_last_arrival(servers):
                    found[moment] = call.number
        return [*found.items()]


@attrs.frozen
class Schedule:
    """The faults of one run. `seed` determines the order of its tasks and its network delays."""

    seed: int
    faults: Sequence[ScheduledFault] = ()

    def __str__(self) -> str:
        return "; ".join([f"seed {self.seed}", *map(str, self.faults)])

    def simpler(self) -> Iterator[Schedule]:
        """Yield the schedules with one fault less, and then those with a milder fault or one server less."""

        def replaced(index: int, *new: ScheduledFault) -> Schedule:
            return Schedule(self.seed, [*self.faults[:index], *new, *self.faults[index + 1 :]])

        yield from map(replaced, reversed(range(len(self.faults))))
        for index, fault in enumerate(self.faults):
            if fault.kind == "vanish":
                yield replaced(index, attrs.evolve(fault, kind="kill"))
            for seconds in DURATIONS:
                if seconds < fault.seconds:
                    yield replaced(index, attrs.evolve(fault, seconds=seconds))
            for server in fault.servers:
                if others := fault.servers.replace(server, ""):
                    yield replaced(index, attrs.evolve(fault, servers=others))


class FaultSpace:
    """The faults that are possible in a cluster. The constructor validates the user's arguments."""

    def __init__(self, copies: int, clients: int, kinds: Collection[str]) -> None:
        __tracebackhide__ = True
        if not 1 <= clients <= len(CLIENTS):
            raise ValueError(f"clients={clients}: choose 1 to {len(CLIENTS)}")
        chosen = {kinds} if isinstance(kinds, str) else set(kinds)
        if not chosen or not chosen.issubset(KINDS):
            raise ValueError(f"faults={kinds!r}: choose one or more of {', '.join(KINDS)}")
        self.servers, self.clients = disks_of(copies), CLIENTS[:clients]
        self.kinds = [kind for kind in KINDS if kind in chosen]

    def draw(self, choose: Callable[[Sequence[Any]], Any], moment: Moment, kinds: Sequence[str]) -> ScheduledFault:
        """Return a fault of one of the `kinds`. `choose` picks an item; the first is the simplest."""
        kind = choose(kinds)
        if kind in DEATHS:
            return ScheduledFault(moment, kind)
        seconds = choose(DURATIONS) if kind in LASTING else 0
        servers = choose(list(combinations(self.servers, choose(range(1, len(self.servers) + 1)))))
        return ScheduledFault(moment, kind, "".join(servers), seconds)

    @property
    def blackout(self) -> list[ScheduledFault]:
        """The loss of all power after the last call, if allowed. It exposes any change that is not durable."""
        fault = ScheduledFault(Moment(self.clients[0], PACKET, AFTER_LAST_PACKET), "power", self.servers, DURATIONS[0])
        return [fault] if "power" in self.kinds else []

    def schedules(self, rng: random.Random, usual: Activity) -> Iterator[Schedule]:
        """Yield schedules without end, for clients that have the `usual` activity in a run without faults.

        If there are workers to kill, every other schedule is one of `_deaths`. Raise ValueError if no fault can strike.
        """
        sources = [self._outages(rng, usual)]
        if not self._kinds_for(usual, *self.clients):
            raise ValueError(f"faults={self.kinds} only hit workers: start one with cluster.worker() in the block")
        if set(self.kinds) & set(DEATHS) and usual.deadly_moments(len(self.servers)):
            sources.append(self._deaths(rng, usual))
        return (Schedule(rng.randrange(SEEDS), next(source)) for source in cycle(sources))

    def _kinds_for(self, usual: Activity, *clients: str) -> list[str]:
        has_worker = any(moment.client in clients for moment in usual.of_workers)
        return [kind for kind in self.kinds if has_worker or kind not in DEATHS]

    def _outages(self, rng: random.Random, usual: Activity) -> Iterator[list[ScheduledFault]]:
        """Yield random faults. Every fourth list ends with the `blackout`.

        Most lists have one fault that is aimed at a step of the application. Further ones would mostly stop the client
        earlier, so that it never gets there.
        """
        clients = [each for each in self.clients if usual.counts[each, PACKET] and self._kinds_for(usual, each)]
        outages = [kind for kind in self.kinds if kind not in DEATHS]
        for number in count():
            client = rng.choice(clients)
            if outages and rng.random() < AIMED_SHARE and (moment := self._aim(rng, usual, client)):
                faults = [self._severe(rng, moment, rng.choice(outages))]
            else:
                hit = [client, *rng.choices(clients, k=rng.randrange(FAULTS_MAX))]
                moments = sorted(Moment(each, PACKET, rng.randint(1, usual.counts[each, PACKET])) for each in hit)
                faults = [self.draw(rng.choice, each, self._kinds_for(usual, each.client)) for each in moments]
            if self.blackout and number % 4 == 0:
                faults = faults + self.blackout if number else self.blackout
            yield faults

    def _aim(self, rng: random.Random, usual: Activity, client: str) -> Moment | None:
        """Return the start of a call, which then fails, or the arrival of a change, whose outcome is then unknown."""
        changes = [each for each in usual.changes if each.client == client and each.is_last_arrival(len(self.servers))]
        if changes and rng.random() < 2 / 3:
            # A rare fop is as likely as a common one, and a rename is the commit of most applications.
            fops = sorted({each.unit for each in changes})
            fop = "rename" if "rename" in fops and rng.random() < 0.5 else rng.choice(fops)
            return rng.choice([each for each in changes if each.unit == fop])
        calls = usual.counts[client, CALL]
        return Moment(client, CALL, rng.randint(1, calls)) if calls else None

    def _severe(self, rng: random.Random, moment: Moment, kind: str) -> ScheduledFault:
        """Return a fault that the application will notice. A mirror hides those of a minority, and many short ones."""
        majority = len(self.servers) // 2 + 1
        servers = sorted(rng.sample(self.servers, rng.choice((majority, len(self.servers)))))
        seconds = rng.choice((*DURATIONS, *DURATIONS[2:], DURATIONS[-1])) if kind in LASTING else 0
        return ScheduledFault(moment, kind, "".join(servers), seconds)

    def _deaths(self, rng: random.Random, usual: Activity) -> Iterator[list[ScheduledFault]]:
        """Kill a worker at each of its deadly moments in turn. Sometimes its successor dies too, or the power fails."""
        kinds, moments = [kind for kind in self.kinds if kind in DEATHS], usual.deadly_moments(len(self.servers))
        rng.shuffle(moments)
        for moment, calls in cycle(moments):
            faults = [ScheduledFault(moment, rng.choice(kinds))]
            if rng.random() < 1 / 3:
                again = Moment(moment.client, CALL, calls + rng.randint(1, RECOVERY_CALLS))
                faults.append(ScheduledFault(again, rng.choice(kinds)))
            yield faults + self.blackout if rng.random() < 1 / 3 else faults

    def parse(self, text: str) -> Schedule:
        """Parse a schedule. A `ValueError` names the invalid part and what was expected."""
        __tracebackhide__ = True
        seed, faults = 0, []
        for part in filter(None, (" ".join(part.split()) for part in re.split("[;\n]", text))):
            if match := re.fullmatch(r"seed (\d+)", part):
                seed = int(match[1])
            else:
                faults.append(self._parse_fault(part))
        return Schedule(seed, faults)

    def _parse_fault(self, text: str) -> ScheduledFault:
        __tracebackhide__ = True
        if not (match := _FAULT.fullmatch(text)):
            raise ValueError(f"{text!r}: write a fault like 'one@120 power abc 5s' or 'two@40 reset a'")
        client, unit, number, kind, servers, seconds = match.groups(default="")
        if unit not in (PACKET, CALL, *FOPS):
            raise ValueError(f"{text!r}: before the colon, write 'call' or the name of a fop, such as 'rename'")
        if client not in self.clients:
            raise ValueError(f"{text!r}: the clients are {', '.join(self.clients)}; pass the same clients= everywhere")
        if kind not in KINDS:
            raise ValueError(f"{text!r}: the faults are {', '.join(KINDS)}")
        if not set(servers).issubset(self.servers):
            raise ValueError(f"{text!r}: the servers are {', '.join(self.servers)}")
        if bool(servers) == (kind in DEATHS):
            raise ValueError(f"{text!r}: {' and '.join(DEATHS)} take no servers, and every other fault needs some")
        if bool(seconds) != (kind in LASTING):
            raise ValueError(f"{text!r}: {', '.join(LASTING)} need a duration, such as 5s, and other faults have none")
        return ScheduledFault(Moment(client, unit, int(number)), kind, "".join(sorted(set(servers))), int(seconds or 0))
