"""Placement policies: pure functions that order the children for a new file, best first.

Other packages can add policies as entry points in the group `volgraph.schedulers`. The name of the entry point is the
value for `option scheduler`.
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
    """What a policy knows about one child.

    `total` and `free` are in bytes; both are 0 if the child does not report them. `near` is true if the child is on
    this machine.
    """

    name: str
    total: int = 0
    free: int = 0
    near: bool = True

    @property
    def full(self) -> float:
        """The fraction of the space that is not free."""
        return 1 - self.free / self.total if self.total else 1.0


Policy: TypeAlias = Callable[[Sequence[Room], bytes, bytes, Random], Sequence[Room]]
"""A placement policy.

Its arguments are the children in round-robin order, the file name, the gfid of the parent directory, and a random
number generator. Children that it leaves out never get the file.
"""


_BY_FREE = attrgetter("free")


class Lottery(Generic[T]):
    """Weighted random choice."""

    def __init__(self, lots: Mapping[T, int]) -> None:
        self._all = sorted(lots, key=lots.__getitem__, reverse=True)
        self._ends = [*accumulate(map(lots.__getitem__, self._all))]
        self._orders: dict[int, Sequence[T]] = {}
        """The cached result of `draw` for each winner, by index."""

    def draw(self, chance: Random) -> Sequence[T]:
        """Return a randomly chosen item, followed by the others in descending order of weight."""
        ends = self._ends
        place = bisect(ends, chance.random() * ends[-1], 0, len(ends) - 1) if ends[-1] else chance.randrange(len(ends))
        if place not in self._orders:
            self._orders[place] = (self._all[place], *self._all[:place], *self._all[place + 1 :])
        return self._orders[place]


def by_free_space(rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random) -> Sequence[Room]:
    """Choose randomly, weighted by free space. The other children follow, most free space first.

    This is stateless, so files from separate commands are spread as well, and all children fill up at about the same
    time.
    """
    return list(Lottery({room: room.free for room in rooms}).draw(chance)) if len(rooms) > 1 else rooms


def in_turn(rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random) -> Sequence[Room]:
    return rooms


def by_chance(rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random) -> Sequence[Room]:
    return chance.sample(rooms, len(rooms))


def most_free(rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random) -> Sequence[Room]:
    return sorted(rooms, key=_BY_FREE, reverse=True)


def together(rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random) -> Sequence[Room]:
    """Order by a hash of directory and child, so that a directory's files stay on one child until it is full.

    A larger child comes first for more directories.
    """

    def distance(room: Room) -> float:
        number = int.from_bytes(blake2b(directory + room.name.encode(), digest_size=8).digest(), "big")
        return -math.log((number + 1) / (2**64 + 1)) / max(room.total, 1)

    return sorted(rooms, key=distance)


def near_first(
    local: Sequence[str], rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random
) -> Sequence[Room]:
    """Put the children named in `local` first or, if that is empty, the children on this machine."""
    near = [room for room in rooms if (room.name in local if local else room.near)]
    far = [room for room in rooms if room not in near]
    return [*by_free_space(near, name, directory, chance), *by_free_space(far, name, directory, chance)]


def by_pattern(
    cases: Sequence[Case], rooms: Sequence[Room], name: bytes, directory: bytes, chance: Random
) -> Sequence[Room]:
    """Order by free space, among the children that the patterns select for this file."""
    group = group_for(cases, [room.name for room in rooms], name)
    return by_free_space([room for room in rooms if room.name in group], name, directory, chance)


def group_for(cases: Sequence[Case], children: Sequence[str], name: bytes) -> Sequence[str]:
    """Return the children of the first pattern that matches `name`.

    Other names go to the children that no pattern lists, or to all children if there are no such children.
    """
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


# --- options in the spec ----------------------------------------------------------------------------------------------


@frozen
class Case:
    """A pattern, and the children that get the files whose names match it."""

    pattern: str
    children: tuple[str, ...]

    def fits(self, name: bytes) -> bool:
        """Match `name`, or the final name of a temporary file, as a file stays on its child when it is renamed."""
        return fits(name, self.pattern) or fits(name_to_come(name), self.pattern)


def cases_of(text: str) -> list[Case]:
    """Parse a value such as `*.jpg:a;*.mp3:b,c`. Raise ValueError if it is malformed."""
    cases = []
    for part in filter(None, (part.strip() for part in text.split(";"))):
        pattern, colon, names = part.rpartition(":")
        children = tuple(name.strip() for name in names.split(","))
        if not colon or not pattern.strip() or not all(children):
            raise ValueError(f"'{part}' is no pattern with its children")
        cases.append(Case(pattern.strip(), children))
    return cases


# --- plug-in policies -------------------------------------------------------------------------------------------------


@cache
def _declared() -> dict[str, EntryPoint]:
    from importlib.metadata import entry_points  # lazy import: it is slow, and few specs need it

    return {entry.name: entry for entry in entry_points(group=GROUP)}


def policy_names() -> list[str]:
    return [*POLICIES, *sorted(_declared().keys() - POLICIES.keys())]


def policy_named(name: str) -> Policy:
    """Return a built-in or plug-in policy. Raise ValueError if it does not exist or fails to load."""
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
    """Call a plug-in policy. Raise EIO if it fails or returns anything but a subset of `rooms`."""
    try:
        chosen = list(policy(rooms, name, directory, chance))
        if all(room in rooms for room in chosen):
            return chosen
        why = "it returns more than the children that it was given"
    except Exception as error:  # a plug-in may raise anything
        why = f"{type(error).__name__}: {error}"
    raise fail(errno.EIO, f"scheduler '{scheduler}' fails: {why}")
