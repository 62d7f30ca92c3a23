"""Path lookups on a GlusterFS brick, which needs one lookup per path component.

Concurrent callers in one directory all look up the same ancestors. They share such a lookup, but only until it is sent,
so a reply never predates the request that it answers.
"""

from __future__ import annotations

from collections.abc import Callable

from volgraph.graph import NULL_GFID, Call, Loc, LookedUp, ReplyFuture
from volgraph.graph.network import Connection
from volgraph.graph.ways import Way, at_the_end_of


class SharedLookups:
    def __init__(self, lookup: Callable[[Call, Loc], ReplyFuture[LookedUp]]) -> None:
        self._lookup = lookup
        self._unsent: dict[tuple[object, ...], ReplyFuture[LookedUp]] = {}
        """Keyed by directory entry and caller, because the brick checks each user's permissions."""
        self._among: object | None = None
        """Identifies the batch of unsent messages that these lookups are in. None if the connection exposes none."""

    def along(self, connection: Connection, call: Call, way: Way) -> ReplyFuture[LookedUp]:
        """See `Translator.lookup_along`."""
        among, self._among = self._among, None
        if among is None or among is not getattr(connection, "held_back", None):
            self._unsent.clear()
        connection.hold()
        coming = []
        for place in way[:-1]:
            key = place.parent, place.name, call.uid, call.gid, call.pid, *call.groups
            if key not in self._unsent:
                self._unsent[key] = self._lookup(call.with_xdata(None), Loc(NULL_GFID, place.parent, place.name))
            coming.append(self._unsent[key])
        coming.append(self._lookup(call, way[-1]))
        self._among = getattr(connection, "held_back", None)
        return at_the_end_of(way, coming)
