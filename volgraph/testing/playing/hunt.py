"""Search for a scene in which replicated storage violates a guarantee, and shrink it."""

from __future__ import annotations

import random
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, count, islice

import attrs

from .. import asked
from ..broken import Broken
from .play import Story, perform
from .scene import CLIENTS, Line, disks_of, read
from .shrinking import spare
from .stage import Factory, Files, MakesStore, refuse_others
from .textbook import textbook

UNDONE_BY = {"loses": "finds", "silent": "finds", "power": "back", "dies": "back", "full": "room", "sick": "well"}
PLAYS_MAX = 300
"""The maximum number of smaller scenes to try while shrinking."""


@attrs.define
class Hunted:
    """Coverage statistics of a search that found nothing. Without puts and power losses, a pass would mean little."""

    scenes: int = 0
    met: Counter[str] = attrs.field(factory=Counter)
    errors: Counter[str] = attrs.field(factory=Counter)
    """The errors with which puts failed."""

    def add(self, story: Story) -> None:
        self.scenes += 1
        puts = [each for each in story.played.done if each.does == "put"]
        power = [line for line in story.scene if line.does == "power"]
        self.met["puts acknowledged"] += sum(put.acked for put in puts)
        self.met["refused"] += sum(not put.acked for put in puts)
        self.errors.update(put.error for put in puts if put.error)
        self.met["losses of power"] += len(power)
        self.met["in the midst of a put"] += sum(
            any(put.called <= line.seconds <= put.returned for put in puts) for line in power
        )

    def __str__(self) -> str:
        return f"{self.scenes} scenes: " + ", ".join(f"{times} {what}" for what, times in self.met.items())


def hunt(
    factory: Factory | None = None,
    *,
    store: MakesStore | None = None,
    copies: int = 2,
    clients: int = 2,
    scenes: int = 200,
    seed: int = 0,
) -> Hunted:
    """Play scenes until one violates a guarantee: `hunt(lambda copies: Afr("mirror", copies), copies=3)`.

    The first scenes target well-known replication bugs, and the rest are generated from `seed`.

    An acknowledged put must be visible to all later reads and must survive every power loss. `factory`, `store` and
    `copies` are as for `play`. On a violation, raise `Broken` with the smallest scene found, as a table, and the text
    that replays it.
    """
    __tracebackhide__ = True
    if factory is None and store is None:
        raise ValueError("name what to hunt in: hunt(factory) for a translator, or hunt(store=...)")
    if not 1 <= clients <= len(CLIENTS):
        raise ValueError(f"clients={clients}: choose 1 to {len(CLIENTS)}")
    if scenes < 1:
        raise ValueError(f"scenes={scenes} would try nothing: choose 1 or more")
    refuse_others(factory, disks_of(copies))
    if not asked.begin_search():
        return Hunted()

    def tried(scene: Sequence[Line]) -> Story:
        return perform(scene, factory, store or Files, copies, seed=0)

    if asked.replay:
        story = tried(read(asked.replay, copies))
        if story.wrong:
            raise _broken(story) from story.fault
    hunted = Hunted()
    first = seed if asked.seed is None else asked.seed
    most = 0 if asked.replay else scenes if asked.scenes is None else asked.scenes
    known = islice(textbook(copies, clients, tried), most // 2)  # so that even a short search tries random scenes
    for scene in islice(chain(known, _drawn(first, copies, clients)), most):
        story = tried(scene)
        if story.wrong:
            smallest = _Smaller(story, tried).found()
            raise _broken(smallest) from smallest.fault
        hunted.add(story)
    if asked.scenes is not None and asked.scenes < scenes and not asked.replay:
        warnings.warn(f"--volgraph-scenes={asked.scenes} has cut hunt() short: it plays {scenes} scenes", stacklevel=2)
    if hunted.scenes and not hunted.met["puts acknowledged"]:
        ((error, _),) = hunted.errors.most_common(1)
        raise ValueError(f"no put was ever acknowledged, so nothing was promised. Most ended with {error} ({hunted})")
    return hunted


def _broken(story: Story) -> Broken:
    return Broken(str(story), story.replay, f"assert not play({story.replay!r}, ...).wrong")


def _drawn(seed: int, copies: int, clients: int) -> Iterator[list[Line]]:
    return (draw(random.Random(f"{seed}/{number}"), copies, clients) for number in count())


def draw(rng: random.Random, copies: int, clients: int) -> list[Line]:
    """Return a random scene: puts and gets of one key, some concurrent, with faults between and during them."""
    disks = disks_of(copies)
    scene: list[Line] = []
    now = 0.0

    def add(after: float, who: str, does: str, what: str = "") -> None:
        scene.append(Line(round(now + after, 2), who, does, what))

    for _ in range(rng.randint(3, 8)):
        now += rng.choice((0.0, 0.01, 1.0, 5.0))
        client = rng.choice(CLIENTS[:clients])
        soon = rng.choice((0.0, 0.02, 0.05, 0.1))
        match rng.choice(("operation",) * 5 + ("disk",) * 3 + ("connection", "connection", "half a put")):
            case "operation":
                add(0, client, rng.choice(("put", "get")), "x")
            case "disk":
                disk, does = rng.choice(disks), rng.choice(("power", "power", "dies", "full", "sick"))
                add(soon, disk, does)
                if rng.random() < 0.7:
                    add(soon + rng.choice((0.05, 1.0, 5.0, 20.0)), disk, UNDONE_BY[does])
            case "connection":
                disk = rng.choice(disks)
                add(soon, client, rng.choice(("loses", "silent")), disk)
                if rng.random() < 0.7:
                    add(soon + rng.choice((0.05, 1.0, 5.0, 20.0)), client, "finds", disk)
            case "half a put":  # followed by readers that reach different disks
                add(0, client, "put", "x")
                add(rng.choice((0.02, 0.03, 0.04, 0.05, 0.06)), client, "dies")
                for reader in rng.sample(CLIENTS[:clients], clients):
                    now += 2
                    add(0, reader, "loses", rng.choice(disks))
                    add(1, reader, "get", "x")
    now += 1
    add(0, CLIENTS[0], "put", "x")
    return sorted(scene, key=lambda line: line.seconds)


class _Smaller:
    """Shrinks a scene while it has the same kind of violation: removes lines, then renumbers times as whole seconds."""

    def __init__(self, story: Story, tried: Callable[[Sequence[Line]], Story]) -> None:
        self.best, self._tried, self._left = story, tried, PLAYS_MAX

    def found(self) -> Story:
        before = 0
        while before != len(self.best.scene):
            before = len(self.best.scene)
            spare(list(self.best.scene), self._still)
        self._still([attrs.evolve(line, seconds=float(number)) for number, line in enumerate(self.best.scene)])
        return self.best

    def _still(self, scene: Sequence[Line]) -> bool:
        if not self._left or not scene:
            return False
        self._left -= 1
        story = self._tried(scene)
        if story.kind == self.best.kind:
            self.best = story
        return story.kind == self.best.kind
