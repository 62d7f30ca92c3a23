"""The extended attributes of a mirror that has a GlusterFS volume as one of its copies.

GlusterFS takes every `trusted.afr.*` for a mark of its own. Its healer does not copy them to a new brick, and its
rebalance drops them. The mirror would forget what its other copies have missed, and take the volume for a new disk. So
on the bricks `trusted.afr.KEY` is `trusted.volgraph-above.KEY`, which GlusterFS copies like any other attribute.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

from volgraph.graph import Call, Entries, Xattrs

from ..storage.heal_index import AFR_PREFIX

V = TypeVar("V")

ON_BRICKS = "trusted.volgraph-above."
WITH_KEYS = frozenset(f"{f}{fop}" for f in ("", "f") for fop in ("getxattr", "setxattr", "removexattr", "xattrop"))
"""The fops whose arguments name attributes."""


def for_bricks(fop: str, value: Any) -> Any:
    """An argument of a fop, with the names that the bricks use. The caller's own is not changed: a mirror gives the
    same call to all its copies."""
    if isinstance(value, Call):
        renames = value.xdata and any(key.startswith(AFR_PREFIX) for key in value.xdata)
        return value.with_xdata(_below(value.xdata or {})) if renames else value
    if fop in WITH_KEYS and isinstance(value, str):
        return _key_below(value)
    return _below(value) if fop in WITH_KEYS and isinstance(value, Mapping) else value


def for_mirror(reply: Any) -> None:
    """Put the mirror's names into a reply."""
    parts: list[Any] = [reply, *reply.entries] if isinstance(reply, Entries) else [reply]
    for each in parts:
        if each.xdata:
            each.xdata = _above(each.xdata)
    if isinstance(reply, Xattrs):
        reply.values = _above(reply.values)


def _key_below(key: str) -> str:
    return ON_BRICKS + key.removeprefix(AFR_PREFIX) if key.startswith(AFR_PREFIX) else key


def _key_above(key: str) -> str:
    return AFR_PREFIX + key.removeprefix(ON_BRICKS) if key.startswith(ON_BRICKS) else key


def _below(values: Mapping[str, V]) -> dict[str, V]:
    return {_key_below(key): value for key, value in values.items()}


def _above(values: Mapping[str, V]) -> dict[str, V]:
    """The volume's own marks are left out: their names may be the same."""
    return {_key_above(key): value for key, value in values.items() if not key.startswith(AFR_PREFIX)}
