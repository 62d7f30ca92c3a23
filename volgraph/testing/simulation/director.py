"""Write a scene while it is played: run its operations and faults on a stage, and record each as a line.

A fault can be decided when its call has already reached a disk. It is recorded as the line that would have waited for
that call since the previous event. The times leave room for the round trips that the scene takes over a network, so any
stage can play it again.
"""

import asyncio
import math
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

import anyio
import attrs

from ..runtime.loop import now
from .cast import Cast
from .places import FAILURES, HOLDS, KILLED, NEEDS, CallFault, Place, PlaceMap, Target, draw, draw_fault
from .scene import CHANGING_FOPS, IDLES, OF_CONNECTIONS, PARTIAL_LOSSES, UNDONE_BY, WRITEBACK, WRITES, Line, Trigger
from .stage import WAIT_SECONDS, Script, Stage

RECONNECT_SECONDS = 4.5
CALL_SECONDS = 0.005
"""The longest round trip of a network."""
CUTS = {"sick": 20.0, "loses": 1.0, KILLED: 1.0}
"""The ways to cut an operation short at a commit point, with their relative frequencies."""
CUTS_OF_ONE_DISK = {("after", False): 3.0, ("before", False): 1.0}
"""When to cut at a place that calls one disk, and whether every replica is a victim."""
DAMAGING = ("power", "evicts", "short", WRITEBACK)
"""The faults after which a disk may lack what a client has in its cache."""


class Hit(NamedTuple):
    """A fault at one pass of a place. The victims and survivors are subtrees."""

    place: Place
    fault: CallFault
    victims: Sequence[str]
    survivors: Sequence[str]


@attrs.define(eq=False)
class Watch:
    """What to do with the calls until the next line, and what they were."""

    hazard: float
    """Scales the chance of a fault at a rare place."""
    target: Target | None = None
    client: str = ""
    """The client whose operation is running."""
    may_hold: bool = False
    hits_any_place: bool = False
    """Whether the hazard also applies to common places, which no target reaches in the background."""
    trace: list[Place] = attrs.field(factory=list)
    """The places that the operation has passed."""
    struck: list[Hit] = attrs.field(factory=list)
    passes: Counter[tuple[str, Place, str]] = attrs.field(factory=Counter)
    """The calls by client, place and disk."""
    hits: dict[tuple[str, Place, int], Hit | None] = attrs.field(factory=dict)
    """The decision for each pass."""

    @property
    def is_held(self) -> bool:
        return any(hit.fault.holds for hit in self.struck)


class Director:
    """`subtrees` are the units that fail together. Only if the scene `tears` may a fault leave a part of a write."""

    stage: Stage

    def __init__(
        self, rng: random.Random, cast: Cast, place_map: PlaceMap, subtrees: Sequence[str], tears: bool
    ) -> None:
        self._rng, self._cast, self._place_map, self._subtrees, self._tears = rng, cast, place_map, subtrees, tears
        self.lines: list[Line] = []
        self.faults: list[Line] = []
        """The faults that have not ended."""
        self.offline: Sequence[str] = ()
        """The subtrees that a fault at a call leaves out."""
        self.hazard = 0.0
        """That of the calls which follow an event."""
        self.watch = Watch(0.0)
        self.unwritten: list[str] = []
        """The disks whose cache may hold the data of a failed sync."""
        self.is_damaged = False
        """Set by each fault in `DAMAGING`."""
        self._scripts = {client: Script(is_open=True) for client in cast.clients}
        self._now = self._ready = self._armed_at = 0.0
        """The time of the next line, that by which all connections are back, and that of a fault which waits."""
        self._calls: Counter[tuple[str, str, str]] = Counter()
        """The calls since the last of those times, by client, disk and fop."""
        self._changers: dict[str, Place] = {}
        """For each disk, the place of the latest call, if that was a change."""
        self._authors: dict[object, Place] = {}
        """The place that has made each change in the journal of a disk."""

    @asynccontextmanager
    async def directing(self, stage: Stage) -> AsyncIterator[None]:
        """Run the clients until the block ends. Then complete the scene, also after an error."""
        self.stage, stage.triggers.watcher = stage, self._called
        try:
            async with anyio.create_task_group() as tasks:
                for client, script in self._scripts.items():
                    tasks.start_soon(stage.work, client, script)
                yield
                stage.triggers.watcher = None
                await self.sleep(0)
                for script in self._scripts.values():
                    script.close()
        except BaseException:
            self._now += RECONNECT_SECONDS  # a replay must also reach an error in the background, which may come later
            raise
        finally:
            self.lines += [Line(round(self._now, 3), client, IDLES) for client in self._scripts]
            self.lines.sort(key=lambda line: line.seconds)

    def may_use(self, does: str) -> bool:
        if does in ("short", WRITEBACK) and not self._tears:
            return False
        return does not in NEEDS or NEEDS[does] in self._cast.host_faults

    def allowed(self, faults: Mapping[CallFault, float]) -> dict[CallFault, float]:
        return {each: share for each, share in faults.items() if self.may_use(each.does)}

    # --- time and operations ------------------------------------------------------------------------------------------

    def is_busy(self, client: str) -> bool:
        return self._scripts[client].is_busy

    async def operate(self, line: Line, watch: Watch, patience: float = math.inf) -> None:
        """Run an operation until it ends or is held, or for `patience` seconds."""
        await self.reconnected()
        await self.sleep(0.05)
        self._armed_at = round(self._now - 0.001, 3)
        self._calls.clear()
        self.lines.append(line := attrs.evolve(line, seconds=self._now))
        self.watch, watch.client = watch, line.who
        self._place_map.operations += 1
        self._scripts[line.who].add(line, self.stage.values.add(line, digits=3) if line.does in WRITES else None)
        await self.wait([line.who], patience)
        watch.client, watch.target = "", None

    async def wait(self, clients: Collection[str], patience: float = math.inf) -> None:
        """Wait until the clients are idle or a new call is held, and then for the time that their calls would take."""
        since, pause = self._now, 0.02
        await self.sleep(pause)
        while any(map(self.is_busy, clients)) and self._now < since + patience:
            if self.watch.client and self.watch.is_held:
                break
            if self._now > since + WAIT_SECONDS:  # a stack may wait for its disks, instead of failing
                await self.end_faults()
            await self.sleep(pause := min(2 * pause, 5.0))
        self._now = round(self._now + CALL_SECONDS * self._calls.total(), 3)

    async def reconnected(self) -> None:
        await self.sleep(max(0.0, self._ready - self._now))

    async def sleep(self, seconds: float) -> None:
        self._now = round(self._now + seconds, 3)
        if self._now > now():
            await asyncio.sleep(self._now - now())

    # --- events -------------------------------------------------------------------------------------------------------

    async def add(self, who: str, does: str, what: str = "") -> Line:
        await self.sleep(0)
        self.lines.append(line := Line(self._now, who, does, what))
        self._armed_at, self.watch = self._now, Watch(self.hazard)
        self._calls.clear()
        if does in ("finds", "back") or (does == "dies" and who in self._scripts):
            self._ready = self._now + RECONNECT_SECONDS
        self.is_damaged |= does in DAMAGING
        await self.stage.inject(line)
        return line

    async def start(self, does: str, victims: Sequence[str], clients: Sequence[str] = ()) -> None:
        """Begin a fault of these subtrees, or of their connections to these clients."""
        fop = self._place_map.draw_fop(self._rng) if does == "fails" else ""
        for disk in "".join(victims):
            if does in OF_CONNECTIONS:
                self.faults += [await self.add(client, does, disk) for client in clients]
            else:
                self.faults.append(await self.add(disk, does, self._draw_argument(does, fop)))

    def _draw_argument(self, does: str, fop: str) -> str:
        if does == "power" and self._tears and self._rng.random() < 0.7:
            return self._rng.choice(PARTIAL_LOSSES)
        return fop if does == "fails" else ""

    async def end_faults(self, chosen: Callable[[Line], bool] = lambda line: True) -> None:
        ended = [*filter(chosen, self.faults)]
        self.faults = [line for line in self.faults if line not in ended]
        repairs = ((line.who, UNDONE_BY[line.does], line.what if line.does in OF_CONNECTIONS else "") for line in ended)
        for repair in dict.fromkeys(repairs):
            await self.add(*repair)

    # --- calls --------------------------------------------------------------------------------------------------------

    def _called(self, disk: str, client: str, fop: str) -> None:
        """Follow a call that has reached a disk, and perhaps arm a fault for it."""
        self._calls[client, disk, fop] += 1
        if client not in self._scripts:  # the server has made the call itself
            return
        watch, place_map, place = self.watch, self._place_map, self._place_map.place_of(fop)
        if disk in self._changers:
            self._attribute_change(disk)
        if fop in CHANGING_FOPS:
            self._changers[disk] = place
        place_map.calls[fop] += 1
        if not self._scripts[client].is_running:
            place_map.background_calls[fop] += 1
        number = watch.passes[client, place, disk] = watch.passes[client, place, disk] + 1
        if (client, place, number) in watch.hits:
            hit = watch.hits[client, place, number]
        else:
            place.passes += 1
            hit = watch.hits[client, place, number] = self._decide(client, place, disk)
        place.calls += 1
        if hit is not None and any(disk in victim for victim in hit.victims):
            self._strike(hit, client, disk)

    def _decide(self, client: str, place: Place, disk: str) -> Hit | None:
        """Decide on a pass of a place. `disk` is the first that it calls."""
        watch, target = self.watch, self.watch.target
        if client == watch.client:
            watch.trace.append(place)
            if target is not None and target.where in (place, place.kin):
                watch.target = target._replace(passes=target.passes - 1) if target.passes else None
                if not target.passes:
                    return self._draw_hit(place, disk, target.fault, target.hits_all)
        is_exposed = len(watch.struck) < 2 and (watch.hits_any_place or self._place_map.is_rare(place))
        if not is_exposed or self._rng.random() >= watch.hazard * self._place_map.chance_of_hit(place):
            return None
        may_hold = watch.may_hold and client == watch.client and not watch.struck
        watch.target = None
        fault = draw_fault(self._rng, self.allowed(FAILURES | HOLDS if may_hold else FAILURES), [place.fop])
        return fault and self._draw_hit(place, disk, fault)

    def _draw_hit(self, place: Place, disk: str, fault: CallFault | None, hits_all: bool = False) -> Hit:
        """Choose the victims of a pass, and without a `fault` also a way to cut the operation short."""
        rng = self._rng
        online = [each for each in self._subtrees if each not in self.offline] or [*self._subtrees]
        one, most, every = 1, max(1, len(online) - 1), len(online)
        if fault is None:
            # A failure before the call, on all disks that it goes to, leaves nothing undecided.
            cuts = {("before", False): 8.0, ("after", True): 1.8 if self.offline else 0.6, ("before", True): 0.7}
            when, hits_all = self._place_map.sampler.draw(cuts if place.has_many_disks else CUTS_OF_ONE_DISK)
            fault = CallFault(draw(rng, {does: share for does, share in CUTS.items() if self.may_use(does)}), when)
            victims = most
        else:
            victims = rng.choice((one, one, one, one, most, every) if fault.holds else (one, most, every))
        victims = every if hits_all else victims
        place.tried[fault] += 1
        rng.shuffle(online)
        if not place.has_many_disks:
            online.sort(key=lambda subtree: disk not in subtree)
        return Hit(place, fault, online[:victims], online[victims:])

    def _strike(self, hit: Hit, client: str, disk: str) -> None:
        """Arm a fault for the running call, and record its line."""
        fop, (does, when) = hit.place.fop, hit.fault
        is_first = hit not in self.watch.struck
        if does == KILLED and not is_first:
            return
        if does == KILLED:
            line, number = Line(0, client, "dies"), sum(self._calls[client, each, fop] for each in self._cast.disks)
            self._ready = self._now + RECONNECT_SECONDS
        elif does in OF_CONNECTIONS:
            line, number = Line(0, client, does, disk), self._calls[client, disk, fop]
        else:
            event = ("fails", WRITEBACK) if does == WRITEBACK else (does, self._draw_argument(does, fop))
            line, number = Line(0, disk, *event), sum(self._calls[each, disk, fop] for each in ("", *self._scripts))
        self.stage.arm(attrs.evolve(line, trigger=Trigger(when, fop)))
        self.lines.append(line := attrs.evolve(line, seconds=self._armed_at, trigger=Trigger(when, fop, number)))
        if does not in (KILLED, "sick", "short"):  # those end by themselves
            self.faults.append(line)
        if does == WRITEBACK:
            self.unwritten.append(disk)
        if is_first:
            self.watch.struck.append(hit)
        self.is_damaged |= does in DAMAGING

    # --- unsynced changes ---------------------------------------------------------------------------------------------

    def unsynced_places(self, disk: str) -> list[Place]:
        """Return the places whose changes a power loss of this disk may take."""
        self._attribute_change(disk)
        return [self._authors[change] for change in self._journal(disk) if change in self._authors]

    def _attribute_change(self, disk: str) -> None:
        if (place := self._changers.pop(disk, None)) and (changes := self._journal(disk)):
            self._authors.setdefault(changes[-1], place)

    def _journal(self, disk: str) -> Sequence[object]:
        journal = self.stage.hosts[disk].store.journal
        assert journal is not None
        return journal.changes


def waits_for_call(fault: Line) -> bool:
    return fault.trigger is not None
