"""Server-side handling of a lookup that carries a path hint."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Any

from volgraph.graph import Call, LookedUp, ProtocolError, Translator

from .wire.ways import WAY_KEY, decode_way


def served_along(volume: Translator, call: Call, args: Sequence[Any]) -> Awaitable[LookedUp] | None:
    """Run a lookup along its path hint. Return None if it has none."""
    way = call.asked(WAY_KEY)
    if way is None:
        return None
    if not isinstance(way, bytes):
        raise ProtocolError("a way that is no bytes")
    call.xdata = xdata = dict(call.xdata or {})
    del xdata[WAY_KEY]
    return volume.lookup_along(call, decode_way(way, args[0]))
