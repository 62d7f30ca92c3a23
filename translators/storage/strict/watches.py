"""Watches: a brick records in memory what anyone changes, so that a heal can release its lock.

The subject of a watch is the ranges of a file, or the names of a directory. An internal `fstat` with the subject's key
ends one watch and begins the next, in one step. Each has a token that the caller chooses and uses once. The reply has
what has changed under the old token, or more. If the brick cannot tell, as after a restart, it reports everything.
A reply without the key means that nothing is watched.

The brick's side is `storage.strict.watch_table`.
"""

import errno
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from volgraph.graph import Attributes, Translator, Xdata, fail
from volgraph.graph.features import features_of
from volgraph.graph.xdata import NAMES_KEY, WATCH_KEY

END = 1 << 63
"""An offset beyond every file."""
NO_TOKEN = bytes(16)
"""As the old token: no watch ends. As the new one: none begins."""
SINCE_CLEAN = b"\xff" * 16
"""The token of the watch that a brick keeps by itself while a directory has a dirty flag. A poll does not end it."""
_VERSION = b"\x01"
"""The first byte of a reply. It also gives a reply with ranges a length that no request has."""
_RANGE = struct.Struct(">QQ")


class Ranges:
    """A set of offsets. It iterates over disjoint `(start, end)` pairs in ascending order, and `len` counts those."""

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        self._bounds: list[int] = []
        for start, end in ranges:
            self.add(start, end)

    @classmethod
    def everything(cls) -> Ranges:
        return cls([(0, END)])

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return zip(self._bounds[::2], self._bounds[1::2], strict=True)

    def __len__(self) -> int:
        return len(self._bounds) // 2

    def __contains__(self, offset: int) -> bool:
        return bisect_right(self._bounds, offset) % 2 == 1

    @property
    def total(self) -> int:
        return sum(self._bounds[1::2]) - sum(self._bounds[::2])

    @property
    def is_everything(self) -> bool:
        return self._bounds == [0, END]

    def add(self, start: int, end: int) -> None:
        self._assign(start, end, True)

    def remove(self, start: int, end: int) -> None:
        self._assign(start, end, False)

    def between(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Iterate over a snapshot of the ranges, cut to these limits."""
        first, last = bisect_right(self._bounds, start), bisect_left(self._bounds, end)
        bounds = [start] * (first % 2) + self._bounds[first:last] + [end] * (last % 2) if start < end else []
        return zip(bounds[::2], bounds[1::2], strict=True)

    def coarsen(self, count: int) -> None:
        """Fill the narrowest gaps, until at most `count` ranges are left."""
        bounds = self._bounds
        widest = sorted(range(1, len(bounds) - 1, 2), key=lambda at: bounds[at] - bounds[at + 1])[: count - 1]
        bounds[1:-1] = [bound for at in sorted(widest) for bound in bounds[at : at + 2]]

    def _assign(self, start: int, end: int, is_member: bool) -> None:
        if start < end:
            first, last = bisect_left(self._bounds, start), bisect_right(self._bounds, end)
            self._bounds[first:last] = [at for at, index in ((start, first), (end, last)) if index % 2 != is_member]


class Names(NamedTuple):
    """The names of a directory that have changed."""

    listed: frozenset[bytes] = frozenset()
    is_everything: bool = False


# --- requests and replies ---------------------------------------------------------------------------------------------


def watch_request(old: bytes, new: bytes, key: str = WATCH_KEY) -> Xdata:
    return {key: old + new}


def tokens_in(xdata: Xdata, key: str = WATCH_KEY) -> tuple[bytes, bytes]:
    """Decode a request into the old and the new token. Raise EINVAL if it is malformed."""
    value, size = xdata[key], len(NO_TOKEN)
    if not isinstance(value, bytes) or len(value) != 2 * size:
        raise fail(errno.EINVAL, key)
    return value[:size], value[size:]


def with_changes(reply: Attributes, changes: Ranges) -> Attributes:
    packed = _VERSION + b"".join([_RANGE.pack(start, end) for start, end in changes])
    return Attributes(reply.iatt, {**(reply.xdata or {}), WATCH_KEY: packed})


def changes_in(xdata: Xdata | None) -> Ranges | None:
    """Decode a reply. Return None if it has no answer, or a malformed one."""
    value = (xdata or {}).get(WATCH_KEY)
    if not isinstance(value, bytes) or value[:1] != _VERSION or len(value) % _RANGE.size != 1:
        return None
    ranges = sorted(_RANGE.iter_unpack(value[1:]))
    return Ranges(ranges) if all(start < end <= END for start, end in ranges) else None


def with_names(reply: Attributes, names: Iterable[bytes] | None) -> Attributes:
    """Encode a slash, and another after each name. For None, which means everything, nothing follows the version."""
    packed = b"" if names is None else b"/".join([b"", *sorted(names), b""])
    return Attributes(reply.iatt, {**(reply.xdata or {}), NAMES_KEY: _VERSION + packed})


def names_in(xdata: Xdata | None) -> Names | None:
    """Like `changes_in`, for a directory."""
    value = (xdata or {}).get(NAMES_KEY)
    if value == _VERSION:
        return Names(is_everything=True)
    if not isinstance(value, bytes) or not value.startswith(_VERSION + b"/") or not value.endswith(b"/"):
        return None
    names = frozenset(value.split(b"/")[1:-1])
    return Names(names) if 0 not in value and names.isdisjoint((b"", b".", b"..")) else None


class Subject[C](NamedTuple):
    """What a watch records."""

    key: str
    is_watched_on: Callable[[Translator], bool]
    decode: Callable[[Xdata | None], C | None]


RANGES = Subject(WATCH_KEY, lambda node: features_of(node).watches, changes_in)
NAMES = Subject(NAMES_KEY, lambda node: features_of(node).name_watches, names_in)
