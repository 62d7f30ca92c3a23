"""Present per-file arbiters as if they held the file's data, so that the invariants treat them like other replicas.

A replica is presented this way only if it is empty and every replica of the file marks it as an arbiter. A replica that
has missed data changes is not consulted, since it may also have missed a change of the arbiter role.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import attrs

from volgraph.graph import Gfid
from volgraph.translators.cluster.afr.changelog import STANDS_IN_COUNT

from .invariants import Image, Marks


def as_if_whole(
    names: Sequence[str], images: Sequence[Image], marks: Sequence[Marks]
) -> tuple[Sequence[Image], Sequence[Marks]]:
    """Return the images and changelogs of the bricks `names`, with arbiters filled in and their markers removed."""
    marked = {gfid for each in marks for gfid, found in each.items() if any(map(_says_so, found.values()))}
    if not marked:
        return images, marks
    keys = [f"trusted.afr.{name}" for name in names]
    files = {gfid: _File.of(gfid, keys, images, marks) for gfid in marked}
    shown = [
        {path: files[item.gfid].shown(key, item) if item.gfid in files else item for path, item in image.items()}
        for key, image in zip(keys, images, strict=True)
    ]
    return shown, [dict(_left(key, each, files)) for key, each in zip(keys, marks, strict=True)]


@attrs.frozen
class _File:
    empty: frozenset[str]
    """The changelog keys of the replicas that are arbiters for this file."""
    behind: frozenset[str]
    """The changelog keys of the replicas that have missed data changes."""
    content: bytes

    @classmethod
    def of(cls, gfid: Gfid, keys: Sequence[str], images: Sequence[Image], marks: Sequence[Marks]) -> _File:
        said = {key: each.get(gfid, {}) for key, each in zip(keys, marks, strict=True)}
        there = {
            key: item.content
            for key, image in zip(keys, images, strict=True)
            for item in image.values()
            if item.gfid == gfid
        }
        behind = frozenset(
            key
            for key in keys
            if any(key in said[other] and said[other][key][0] % STANDS_IN_COUNT for other in keys if other != key)
        )
        current = [
            {key for key, counters in said[each].items() if _says_so(counters)} for each in there.keys() - behind
        ]
        empty = frozenset(set.intersection(*current) if current else ())
        content = next((there[key] for key in there if key not in empty and key not in behind), b"")
        return cls(empty, behind, content)

    def shown(self, key: str, item: Any) -> Any:
        return item._replace(content=self.content) if key in self.empty and not item.content else item


def _says_so(counters: Sequence[int]) -> bool:
    return counters[0] // STANDS_IN_COUNT == 1


def _left(key: str, marks: Marks, files: Mapping[Gfid, _File]) -> Iterator[tuple[Gfid, dict[str, tuple[int, ...]]]]:
    """Yield one brick's changelog counters, without the part that only marks a replica as an arbiter."""
    for gfid, found in marks.items():
        file, left = files.get(gfid), dict(found)
        for about, counters in found.items():
            if file is not None and _says_so(counters) and (about in file.empty or key in file.behind):
                left[about] = counters[0] - STANDS_IN_COUNT, *counters[1:]
        if left := {about: counters for about, counters in left.items() if any(counters)}:
            yield gfid, left
