"""Fault schedules for an application's test: their text format, and how they are shrunk.

    seed 7; one@120 partition ab 5s; two@rename:3 power abc 1s; one@call:4 kill; two@call:9 hold 1s

A fault is timed by what a client does, not by the clock. A call lasts milliseconds, so a random time would almost
always fall between two calls.
"""

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import combinations
from typing import Any, NamedTuple

import attrs

from volgraph.graph import FOPS

from .scene import clients_of, disks_of

DEATHS = ("kill", "vanish")
"""The faults that hit a client's workers, and no server."""
LASTING = ("partition", "crash", "power")
"""The outages that have a duration."""
OUTAGES = ("reset", *LASTING)
"""The faults that hit servers."""
HOLD = "hold"
KINDS = (*OUTAGES, *DEATHS, HOLD)
TIMED = (*LASTING, HOLD)
DURATIONS = (1, 5, 20, 100)
"""In seconds. The longer ones exceed `laggard-timeout`, `ping-timeout` and `lock-grace` in turn."""
FAULTS_MAX = 4
SEEDS = 1000
AFTER_LAST_PACKET = 999_999
PACKET, CALL = "", "call"
_FAULT = re.compile(r"(\w+)@(?:(\w+):)?([1-9]\d*) (\w+)(?: ([a-z]+))?(?: (\d{1,6})s)?")


class Moment(NamedTuple):
    """The time at which a client's count of something reaches `number`."""

    client: str
    unit: str
    """`PACKET` counts the packets in both directions, `CALL` the calls begun, and a fop its arrivals at any server."""
    number: int
    site: str = ""
    """If set, only the calls from this `Event.site` count. Other faults then hardly shift the moment.

    Such a moment has no text. A run translates it to the plain one at which it has come.
    """

    def __str__(self) -> str:
        return f"{self.client}@{self.unit}:{self.number}" if self.unit else f"{self.client}@{self.number}"


@attrs.frozen
class ScheduledFault:
    """A fault of one of the `KINDS`. Only the `TIMED` have a duration, and only the `OUTAGES` have servers."""

    moment: Moment
    kind: str
    servers: str = ""
    seconds: int = 0

    @property
    def client(self) -> str:
        return self.moment.client

    def __str__(self) -> str:
        duration = f"{self.seconds}s" if self.kind in TIMED else ""
        return " ".join(filter(None, (str(self.moment), self.kind, self.servers, duration)))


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
        chosen = {kinds} if isinstance(kinds, str) else set(kinds)
        if not chosen or not chosen.issubset(KINDS):
            raise ValueError(f"faults={kinds!r}: choose one or more of {', '.join(KINDS)}")
        self.servers, self.clients = disks_of(copies), clients_of(clients)
        self.kinds = [kind for kind in KINDS if kind in chosen]

    def draw(self, choose: Callable[[Sequence[Any]], Any], moment: Moment, kinds: Sequence[str]) -> ScheduledFault:
        """Return a fault of one of the `kinds`. `choose` picks an item; the first is the simplest."""
        kind = choose(kinds)
        seconds = choose(DURATIONS) if kind in TIMED else 0
        if kind not in OUTAGES:
            return ScheduledFault(moment, kind, seconds=seconds)
        servers = choose(list(combinations(self.servers, choose(range(1, len(self.servers) + 1)))))
        return ScheduledFault(moment, kind, "".join(servers), seconds)

    @property
    def blackout(self) -> list[ScheduledFault]:
        """The loss of all power after the last call, if allowed. It exposes any change that is not durable."""
        fault = ScheduledFault(Moment(self.clients[0], PACKET, AFTER_LAST_PACKET), "power", self.servers, DURATIONS[0])
        return [fault] if "power" in self.kinds else []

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
        if bool(servers) != (kind in OUTAGES):
            raise ValueError(f"{text!r}: {', '.join(OUTAGES)} need servers, and other faults take no servers")
        if bool(seconds) != (kind in TIMED):
            raise ValueError(f"{text!r}: {', '.join(TIMED)} need a duration, such as 5s, and other faults have none")
        return ScheduledFault(Moment(client, unit, int(number)), kind, "".join(sorted(set(servers))), int(seconds or 0))
