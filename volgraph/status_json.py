"""JSON encoding and decoding of `NodeStatus`. Decoding validates everything, since the sender is untrusted."""

from __future__ import annotations

import errno
import math
from collections.abc import Mapping
from typing import Any, TypeVar

import attrs

from .status import HealProgress, NodeStatus

T = TypeVar("T")

TIME_MAX = 253402300799.0
"""The end of the year 9999."""


def node_as_json(node: NodeStatus) -> dict[str, Any]:
    """Return a status tree as a JSON value."""
    return {**attrs.asdict(node, recurse=False), **_parts_of(node)}


def _parts_of(node: NodeStatus) -> dict[str, Any]:
    return {
        "health": list(node.health),
        "damaged": list(node.damaged),
        "standbys": list(node.standbys),
        "spec": list(node.spec),
        "children": [node_as_json(child) for child in node.children],
        "behind": None if node.behind is None else node_as_json(node.behind),
        "progress": None if node.progress is None else attrs.asdict(node.progress),
    }


def node_from_json(told: object) -> NodeStatus:
    """Decode a status tree. Raise EPROTO if it is malformed.

    Unknown keys are ignored and missing ones get defaults, because the sender may be an older or newer version.
    """
    fields = Fields.of(told)
    progress, behind = fields.get("progress", dict, None), fields.get("behind", dict, None)
    return NodeStatus(
        name=fields.get("name", str, ""),
        type=fields.get("type", str, ""),
        state=fields.get("state", str, "unknown"),
        reason=fields.get("reason", str, ""),
        way_back=fields.get("way_back", str, ""),
        health=fields.all("health", str),
        pending=fields.count("pending"),
        latency=fields.number("latency"),
        size=fields.count("size"),
        free=fields.count("free"),
        children=tuple(node_from_json(child) for child in fields.all("children", dict)),
        is_mirror=fields.get("is_mirror", bool, False),
        conflicts=fields.count("conflicts") or 0,
        unfinished=fields.count("unfinished") or 0,
        misses=fields.count("misses") or 0,
        lacks=fields.count("lacks") or 0,
        removes=fields.count("removes") or 0,
        damaged=fields.all("damaged", str),
        kept_out=fields.get("kept_out", str, ""),
        away_since=fields.time("away_since"),
        may_be_newer=fields.get("may_be_newer", bool, False),
        progress=None if progress is None else _progress(Fields(progress)),
        healed_at=fields.time("healed_at"),
        compared_at=fields.time("compared_at"),
        last_change=fields.time("last_change"),
        versions=fields.count("versions") or 0,
        behind=None if behind is None else node_from_json(behind),
        server=fields.get("server", str, ""),
        standbys=fields.all("standbys", str),
        spec=fields.all("spec", str),
    )


def _progress(fields: Fields) -> HealProgress:
    done, total = fields.count("done") or 0, fields.count("total") or 0
    left, begun = fields.number("seconds_left"), fields.number("begun") or 0.0
    return HealProgress(done, total, left, begun, fields.count("bytes") or 0, fields.get("fills", bool, False))


class Fields:
    """Typed access to the fields of a JSON object. A value of the wrong type raises EPROTO."""

    def __init__(self, told: Mapping[str, Any]) -> None:
        self._told = told

    @classmethod
    def of(cls, told: object) -> Fields:
        if not isinstance(told, dict):
            raise unreadable("an object", told)
        return cls(told)

    def get(self, key: str, kind: type[T], default: T | None) -> Any:
        value = self._told.get(key)
        if value is None:
            return default
        if not isinstance(value, kind):
            raise unreadable(f"{key}: {kind.__name__}", value)
        return value

    def all(self, key: str, kind: type[T]) -> tuple[T, ...]:
        values = self.get(key, list, [])
        for value in values:
            if not isinstance(value, kind):
                raise unreadable(f"{key}: a list of {kind.__name__}", value)
        return tuple(values)

    def number(self, key: str) -> float | None:
        """Return a finite, non-negative number, or None if it is absent."""
        value = self._told.get(key)
        if value is None:
            return None
        if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < math.inf:
            raise unreadable(f"{key}: a number", value)
        return value

    def count(self, key: str) -> int | None:
        value = self.number(key)
        if isinstance(value, float):
            raise unreadable(f"{key}: a whole number", value)
        return value

    def time(self, key: str) -> float | None:
        value = self.number(key)
        if value is not None and value > TIME_MAX:
            raise unreadable(f"{key}: a time", value)
        return value


def unreadable(wanted: str, value: object) -> OSError:
    return OSError(errno.EPROTO, f"the state of a volume cannot be read: not {wanted}: {value!r:.40}")
