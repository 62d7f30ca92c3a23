"""What a search learns about a stack: the places from which it calls its bricks, and which faults to aim at them.

- Each place gets every kind of fault in turn.
- A rare place, as in a repair or a compaction, is hit when it comes up, because no scene could predict that.
- A *commit point* is the last place at which a change can fail without taking effect. Most faults go there, because
  deep bugs need several undecided changes.
- A power loss is likely if a place has left a change unsynced, and seldom does.
"""

import asyncio
import math
import random
import sys
from bisect import bisect
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from functools import partial
from itertools import accumulate
from types import FrameType
from typing import NamedTuple

import attrs

from volgraph.graph import FOPS, FopKind

from .host_faults import HostFault
from .scene import CHANGING_FOPS, SHORT_FOPS, WRITEBACK

KILLED = "killed"


class CallFault(NamedTuple):
    """What can happen to a call. `does` is an event of a scene, `WRITEBACK`, or `KILLED` for the client's death."""

    does: str
    when: str

    @property
    def holds(self) -> bool:
        return self.does in ("hangs", "silent")

    def suits(self, fop: str) -> bool:
        if self.when == "after" and not self.holds:  # otherwise the same as before the call
            return fop in CHANGING_FOPS
        if self.does == "short":
            return fop in SHORT_FOPS
        if self.does == WRITEBACK:
            return fop == "fsync"
        return (self.does, fop) != ("hangs", "lookup")


FAILURES = {
    # A call fails before or after its effect, once ...
    CallFault("sick", "before"): 3.0,
    CallFault("sick", "after"): 1.0,
    CallFault(KILLED, "before"): 0.4,
    CallFault(KILLED, "after"): 0.6,
    # ... or for long.
    CallFault("fails", "before"): 0.8,
    CallFault("loses", "before"): 0.5,
    CallFault("loses", "after"): 0.5,
    CallFault("dies", "after"): 0.2,
    # It does only a part of its work.
    CallFault("short", "before"): 1.0,
    CallFault(WRITEBACK, "before"): 2.0,
    # What earlier calls have left unsynced is lost.
    CallFault("power", "before"): 1.0,
    CallFault("power", "after"): 1.0,
}
HOLDS = {CallFault("hangs", "before"): 3.0, CallFault("silent", "after"): 1.0}
"""The numbers are relative frequencies."""
NEEDS = {
    **dict.fromkeys(("sick", "fails", "short"), HostFault.FAILED_FOP),
    WRITEBACK: HostFault.FAILED_SYNC,
}

RARE = 0.1
"""A place is rare if a smaller part of the operations passes it."""
HITS_PER_OPERATION = 0.01
"""The rate at which each rare place is hit, if it comes up that often."""
LOSSES_PER_OPERATION = 0.03
"""The rate at which a power loss takes what one place has left unsynced."""
TRACES_KEPT = 8
GOLDEN_RATIO = (1 + math.sqrt(5)) / 2
PLUMBING = (
    *("volgraph.testing", "volgraph.graph", "volgraph.vfs", "volgraph.volume"),
    *("volgraph.translators.protocol", "volgraph.translators.storage", "contextlib", "asyncio", "anyio"),
)
"""The modules whose lines are no part of a place."""


@attrs.define(eq=False)
class Place:
    """A line of the stack that calls a brick, with the lines that have led there."""

    fop: str
    kin: Hashable
    """Equal for the places that end in the same line, as a commit does when a repair calls it."""
    passes: int = 0
    """A pass calls each disk at most once."""
    calls: int = 0
    tried: Counter[CallFault] = attrs.field(factory=Counter)

    @property
    def has_many_disks(self) -> bool:
        """Whether a pass usually calls several disks."""
        return self.calls > 1.5 * self.passes

    @property
    def is_visible(self) -> bool:
        """Whether the call changes what later ones return."""
        return self.fop in CHANGING_FOPS and self.fop not in ("fsync", "fsyncdir")

    @property
    def weight(self) -> float:
        """A fault at a call that changes nothing often equals one at the next change."""
        if self.fop in CHANGING_FOPS:
            return 1.0
        return 0.1 if FOPS[self.fop] is FopKind.LOCK else 0.3


class Target(NamedTuple):
    """A pass of an operation."""

    where: Hashable
    """A place or a kin."""
    passes: int
    """The number of times that the operation passes there first."""
    fault: CallFault | None
    """None cuts the operation short, in a way that suits the place."""
    hits_all: bool = False
    """Whether every replica is a victim."""

    @classmethod
    def of(cls, trace: Sequence[Hashable], at: int, fault: CallFault | None = None, hits_all: bool = False) -> Target:
        return cls(trace[at], trace[:at].count(trace[at]), fault, hits_all)


class Sampler:
    """Draws so that each series of choices comes up about as often as its probability says, with little variance.

    The choices after equal earlier ones follow a golden-ratio sequence from a random start.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._phases: dict[int, float] = {}
        self._nodes: dict[tuple[int, Hashable], int] = {}
        self._node = 0

    def begin_series(self) -> None:
        self._node = 0

    def draw[T: Hashable](self, shares: Mapping[T, float]) -> T:
        phase = self._phases[self._node] = (self._phases.get(self._node, self._rng.random()) + GOLDEN_RATIO) % 1
        bounds = [*accumulate(shares.values())]
        choice = [*shares][bisect(bounds, phase * bounds[-1], hi=len(bounds) - 1)]
        self._node = self._nodes.setdefault((self._node, choice), len(self._nodes) + 1)
        return choice

    def happens(self, chance: float) -> bool:
        return self.draw({True: chance, False: 1 - chance})


@attrs.define
class PlaceMap:
    """The places of a stack, and the order in which operations pass them."""

    sampler: Sampler
    operations: int = 0
    calls: Counter[str] = attrs.field(factory=Counter)
    background_calls: Counter[str] = attrs.field(factory=Counter)
    """By fop, the calls of clients that run no operation."""
    commits: Counter[Hashable] = attrs.field(factory=Counter)
    """How often each kin has been found to be a commit point. A compaction can mislead one experiment."""
    _places: dict[Hashable, Place] = attrs.field(factory=dict)
    """By their lines, and for speed also by all their frames."""
    _traces: defaultdict[Hashable, deque[list[Place]]] = attrs.field(
        factory=lambda: defaultdict(partial(deque, (), TRACES_KEPT))
    )
    _counts: Counter[Hashable] = attrs.field(factory=Counter)

    def place_of(self, fop: str) -> Place:
        """Return the place of the call that is running. The calls of a fop that come over the network share one."""
        key = fop, *[id(frame.f_code) + frame.f_lasti for frame in _frames()]  # an address within the code object
        if (place := self._places.get(key)) is None:
            own = (frame for frame in _frames() if not _is_plumbing(frame))
            lines = fop, *[(frame.f_code, frame.f_lasti) for frame in own]
            place = self._places[key] = self._places.setdefault(lines, Place(fop, lines[:2]))
        return place

    @property
    def repairs_in_background(self) -> bool:
        """Whether idle clients make more changes than the remains of interrupted operations explain."""
        background, total = (sum(calls[fop] for fop in CHANGING_FOPS) for calls in (self.background_calls, self.calls))
        return background > 0.05 * total

    def draw_fop(self, rng: random.Random) -> str:
        """Draw a fop that the stack uses. If one fails that it uses mostly in the background, only a repair stops."""
        shares = {fop: 0.03 + (self.background_calls[fop] / calls) ** 3 for fop, calls in self.calls.items()}
        return draw(rng, shares or {"writev": 1.0})

    def add_trace(self, situations: Iterable[Hashable], trace: list[Place]) -> None:
        """Record the places of an operation that has met no fault."""
        for situation in situations:
            self._traces[situation].append(trace)

    def draw_trace(self, rng: random.Random, situations: Iterable[Hashable]) -> Sequence[Place]:
        """Return the places of an operation in the first of the situations that is known."""
        return rng.choice(next(filter(None, map(self._traces.__getitem__, situations)), [[]]))

    def count(self, event: Hashable) -> int:
        """Count an event, and return how often it has happened."""
        self._counts[event] += 1
        return self._counts[event]

    def is_rare(self, place: Place) -> bool:
        return place.passes < RARE * self.operations

    def chance_of_hit(self, place: Place) -> float:
        """Return how likely a fault should hit a place that has just come up."""
        return place.weight * min(0.4, HITS_PER_OPERATION * self.operations / place.passes)

    def chance_of_loss(self, unsynced: Iterable[Place], is_acknowledged: bool) -> float:
        """Return how likely a power loss should follow an operation after which these places have unsynced changes."""
        times = min((self.count((place, is_acknowledged)) for place in unsynced), default=0)
        return min(0.6, LOSSES_PER_OPERATION * self.operations / times) if times else 0.0

    def commits_in(self, trace: Sequence[Place]) -> list[int]:
        most = max((self.commits[place.kin] for place in trace), default=0)
        return [at for at, place in enumerate(trace) if 2 * self.commits[place.kin] > most]

    def draw_commit(self, trace: Sequence[Place], needs_repair: bool) -> Target | None:
        """Draw a commit of an operation, or now and then any of its changes.

        The last is that of the operation itself, and the first are those of a repair. No trace predicts a repair well,
        so its commits are counted by their kin.
        """
        commits = self.commits_in(trace)
        if not commits or self.sampler.happens(0.08):
            changes = {at: 1.0 for at, place in enumerate(trace) if place.fop in CHANGING_FOPS}
            return Target.of(trace, self.sampler.draw(changes)) if changes else None
        if needs_repair and self.sampler.happens(0.8):
            number = self.sampler.draw({number: 0.55**number for number in range(len(commits))})
            return Target.of([place.kin for place in trace], commits[number])
        return Target.of(trace, commits[-1])


def draw_target(rng: random.Random, trace: Sequence[Place], faults: Mapping[CallFault, float]) -> Target | None:
    """Draw a fault for an operation. The fault is drawn first, so that one which suits few places is not rare."""
    if (fault := draw_fault(rng, faults, {place.fop for place in trace})) is None:
        return None
    (at,) = rng.choices(range(len(trace)), _coverage_weights(trace, fault))
    return Target.of(trace, at, fault)


def draw_fault(rng: random.Random, faults: Mapping[CallFault, float], fops: Collection[str]) -> CallFault | None:
    suited = {each: share for each, share in faults.items() if any(map(each.suits, fops))}
    return draw(rng, suited) if suited else None


def draw[T](rng: random.Random, shares: Mapping[T, float]) -> T:
    return rng.choices([*shares], [*shares.values()])[0]


def _coverage_weights(trace: Sequence[Place], fault: CallFault) -> list[float]:
    """Prefer the places that have had this fault least. A loop counts once."""
    passes = Counter(trace)
    return [fault.suits(each.fop) * each.weight / (1 + each.tried[fault]) ** 2 / passes[each] for each in trace]


def _is_plumbing(frame: FrameType) -> bool:
    module = frame.f_globals.get("__name__", "")
    return any(module == each or module.startswith(f"{each}.") for each in PLUMBING)


_TASK_STEP = asyncio.Handle._run.__code__


def _frames() -> list[FrameType]:
    """Return the frames of the running step of the event loop, innermost first."""
    frame: FrameType | None = sys._getframe(2)
    frames = []
    while frame is not None and frame.f_code is not _TASK_STEP:
        frames.append(frame)
        frame = frame.f_back
    return frames
