"""Placement policies: pure functions that put the children in order for a new file, the best one first.

A package of your own can declare more, as entry points of the group `volgraph.schedulers`. The name of the entry point
is what a spec writes after `option scheduler`.
"""

from __future__ import annotations

import errno
import math
from bisect import bisect
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from hashlib import blake2b
from itertools import accumulate
from operator import attrgetter
from random import Random
from typing import TYPE_CHECKING, Generic, TypeAlias, TypeVar

from volgraph.graph import fail
from volgraph.graph.lazy_attrs import frozen

from ..file_names import fits, name_to_come

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

T = TypeVar("T")

GROUP = "volgraph.schedulers"


@frozen
class Room:
    """What a policy knows of one child. `total` and `free` are in bytes; both are 0 if the child does not tell.
    `near`: the child is on this machine."""

    name: str
    total: int = 0
    free: int = 0
    near: bool = True

    @property
    def full(self) -> float:
        """The part that is not free."""
        return 1 - self.free / self.total if self.total else 1.0


Policy: TypeAlias = Callable[[Sequence[Room], bytes, bytes, Random], Sequence[Room]]
"""Called with the children, beginning with the one whose turn it is; the name of the file; the gfid of its directory;
and a source of chance. Children that the policy leaves out never get the file."""


_BY_FREE = attrgetter("free")


class Lottery(Generic[T]):
    """Draws one of several by chance, in proportion to their lots."""

    def __init__(self, lots: Mapping[T, int]) -> None:
        self._all = sorted(lots, key=lots.__getitem__, reverse=True)
        self._ends = [*accumulate(map(lots.__getitem__, self._all))]
        self._orders: dict[int, Sequence[T]] = {}
        """By the place of a winner, what `draw` returns."""

    def draw(self, chance: Random) -> Sequence[T]:
        """The winner, and then the others by their lots."""
        ends = self._ends
        place = bisect(ends, chance.random() * ends[-1], 0, len(ends) - 1) if ends[-1] else chance.randrange(len(ends))
        if place not in self._orders:
            self._orders[place] = (self._all[place], *self._all[:place], *self._all[place + 1 :])
        return self._orders[place]


def by_free_space(rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random) -> Sequence[Room]:
    """By chance, in proportion to the free space. This needs no memory: so the files of separate commands are spread,
    too, and all children become full at about the same time. If that child refuses the file, the one with the most free
    space is next."""
    return list(Lottery({room: room.free for room in rooms}).draw(chance)) if len(rooms) > 1 else rooms


def in_turn(rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random) -> Sequence[Room]:
    return rooms


def by_chance(rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random) -> Sequence[Room]:
    return chance.sample(rooms, len(rooms))


def most_free(rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random) -> Sequence[Room]:
    return sorted(rooms, key=_BY_FREE, reverse=True)


def together(rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random) -> Sequence[Room]:
    """All files of a directory in the same order, which a hash of directory and child gives. So they stay on one child
    until that is full. A larger child is the first one for more directories."""

    def distance(room: Room) -> float:
        number = int.from_bytes(blake2b(directory + room.name.encode(), digest_size=8).digest(), "big")
        return -math.log((number + 1) / (2**64 + 1)) / max(room.total, 1)

    return sorted(rooms, key=distance)


def near_first(
    local: Sequence[str], rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random
) -> Sequence[Room]:
    """First the children of this machine, or those that the spec calls `local`."""
    near = [room for room in rooms if (room.name in local if local else room.near)]
    far = [room for room in rooms if room not in near]
    return [*by_free_space(near, name, directory, chance), *by_free_space(far, name, directory, chance)]


def by_pattern(
    cases: Sequence[Case], rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random
) -> Sequence[Room]:
    """By free space, among the children that the patterns name for this file."""
    group = group_for(cases, [room.name for room in rooms], name)
    return by_free_space([room for room in rooms if room.name in group], name, directory, chance)


def group_for(cases: Sequence[Case], children: Sequence[str], name: bytes) -> Sequence[str]:
    """The children of the first pattern that fits. Other names go to the children that no pattern names; to all, if
    there are no such children."""
    named = {child for case in cases for child in case.children}
    group = next((case.children for case in cases if case.fits(name)), ())
    return group or [child for child in children if child not in named] or children


POLICIES: Mapping[str, Policy] = {
    "free": by_free_space,
    "rr": in_turn,
    "random": by_chance,
    "most-free": most_free,
    "together": together,
    "alu": by_free_space,
    "nufa": partial(near_first, ()),
    "switch": partial(by_pattern, ()),
}


# --- what a spec says ------------------------------------------------------------------------------------------------


@frozen
class Case:
    """Names that fit the pattern go to these children."""

    pattern: str
    children: tuple[str, ...]

    def fits(self, name: bytes) -> bool:
        """The name to come counts, too: a file stays on its child when it is renamed."""
        return fits(name, self.pattern) or fits(name_to_come(name), self.pattern)


def cases_of(text: str) -> list[Case]:
    """`*.jpg:a;*.mp3:b,c`. ValueError if it is not written so."""
    cases = []
    for part in filter(None, (part.strip() for part in text.split(";"))):
        pattern, colon, names = part.rpartition(":")
        children = tuple(name.strip() for name in names.split(","))
        if not colon or not pattern.strip() or not all(children):
            raise ValueError(f"'{part}' is no pattern with its children")
        cases.append(Case(pattern.strip(), children))
    return cases


# --- those of other packages -----------------------------------------------------------------------------------------


@cache
def _declared() -> dict[str, EntryPoint]:
    from importlib.metadata import entry_points  # here: few specs need it, and it takes long

    return {entry.name: entry for entry in entry_points(group=GROUP)}


def policy_names() -> list[str]:
    return [*POLICIES, *sorted(_declared().keys() - POLICIES.keys())]


def policy_named(name: str) -> Policy:
    """The built-in one, or that of another package. ValueError: there is none, or it does not load."""
    if name in POLICIES:
        return POLICIES[name]
    entry = _declared().get(name)
    if entry is None:
        raise ValueError(f"there is no scheduler '{name}'")
    try:
        loaded = entry.load()
    except Exception as error:  # a plug-in may raise anything
        raise ValueError(f"scheduler '{name}': cannot load {entry.value}: {type(error).__name__}: {error}") from error
    if not callable(loaded):
        raise ValueError(f"scheduler '{name}': {entry.value} is no function")
    return partial(_ask_plugin, name, loaded)


def _ask_plugin(
    scheduler: str, policy: Policy, rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random
) -> Sequence[Room]:
    """EIO for a policy that fails, or answers something else than some of the children."""
    try:
        chosen = list(policy(rooms, name, directory, chance))
        if all(room in rooms for room in chosen):
            return chosen
        why = "it returns more than the children that it was given"
    except Exception as error:  # a plug-in may raise anything
        why = f"{type(error).__name__}: {error}"
    raise fail(errno.EIO, f"scheduler '{scheduler}' fails: {why}")
