"""Renaming of a mirror's xattrs when one of its replicas is a GlusterFS volume.

GlusterFS treats every `trusted.afr.*` xattr as its own. Its healer does not copy them to a new brick, and its rebalance
drops them. The mirror would then forget what its other replicas have missed and mistake the volume for a new brick. So
`trusted.afr.KEY` is stored on the bricks as `trusted.volgraph-above.KEY`, which GlusterFS copies like any other xattr.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

from volgraph.graph import Call, Entries, Xattrs

from ..storage.heal_index import AFR_PREFIX

V = TypeVar("V")

ON_BRICKS = "trusted.volgraph-above."
WITH_KEYS = frozenset(f"{f}{fop}" for f in ("", "f") for fop in ("getxattr", "setxattr", "removexattr", "xattrop"))
"""The fops whose arguments contain xattr names."""


def for_bricks(fop: str, value: Any) -> Any:
    """Return a fop argument with its xattr names translated for the bricks.

    The original is not modified, because a mirror passes the same call to all its replicas.
    """
    if isinstance(value, Call):
        renames = value.xdata and any(key.startswith(AFR_PREFIX) for key in value.xdata)
        return value.with_xdata(_below(value.xdata or {})) if renames else value
    if fop in WITH_KEYS and isinstance(value, str):
        return _key_below(value)
    return _below(value) if fop in WITH_KEYS and isinstance(value, Mapping) else value


def for_mirror(reply: Any) -> None:
    """Translate the xattr names in a reply back to the mirror's, in place."""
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
    """Translate keys back to the mirror's names. Drop the volume's own changelog, whose keys could collide."""
    return {_key_above(key): value for key, value in values.items() if not key.startswith(AFR_PREFIX)}
