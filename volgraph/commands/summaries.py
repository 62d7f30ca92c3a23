"""Summaries of many objects as counts per directory."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator

from volgraph.volspec.errors import printable

FOLDERS_SHOWN = 20
"""With more directories than this, the deepest are merged into their parents."""


class ByFolder:
    """Counts objects of one kind by directory and `about`, the rest of their line, such as the blamed replica."""

    def __init__(self, title: str) -> None:
        self._title = title
        self._counts = Counter[tuple[str, str]]()

    def add(self, path: str, about: str) -> None:
        self._counts[os.path.dirname(path) or "/", about] += 1

    def lines(self) -> Iterator[str]:
        counts = self._counts
        while len(counts) > FOLDERS_SHOWN and (deepest := max(folder.count("/") for folder, _ in counts)) > 1:
            above = Counter[tuple[str, str]]()
            for (folder, about), count in counts.items():
                above[os.path.dirname(folder) if folder.count("/") == deepest else folder, about] += count
            counts = above
        for (folder, about), count in sorted(counts.items()):
            yield printable(f"{self._title:11}  {count:,} more in {folder}{about}")
