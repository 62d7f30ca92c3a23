"""A compact snapshot of a directory's entries, for the duration of one listing."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator
from itertools import accumulate

_TAIL = 2
"""The bytes that follow each name: a NUL, which occurs in no name and sorts first, and the dirent type."""


class ListedNames:
    """A sorted list of names with their dirent types.

    A reader without an open directory gets a new snapshot for each page, and sorting keeps their order consistent.

    All names share one bytes object. One object per name would take ten times the memory, and Python could return
    little of it on close, because the brick's cached objects are allocated in between.
    """

    __slots__ = ("_ends", "_text")

    def __init__(self, named: Iterable[tuple[bytes, int]]) -> None:
        pieces = sorted(b"%b\0%c" % each for each in named)
        self._text = b"".join(pieces)
        self._ends = array("Q", accumulate(map(len, pieces)))

    def behind(self, number: int) -> Iterator[tuple[bytes, int]]:
        """Yield the name and type of each entry after the first `number`."""
        ends, text = self._ends, self._text
        start = ends[number - 1] if 0 < number <= len(ends) else 0
        for at in range(number, len(ends)):
            end = ends[at]
            yield text[start : end - _TAIL], text[end - 1]
            start = end
