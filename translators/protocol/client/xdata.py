"""Client-side adapters for GlusterFS bricks: xattr filters, renamed mirror xattrs and shared path lookups.

A GlusterFS brick hides its internal xattrs from getxattr but not from fgetxattr. Without the filters, an application
that copies the xattrs of an open file would copy them or try to remove them.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from volgraph.graph import NULL_GFID, Call, Entries, Loc, LookedUp, ReplyFuture, Xattrs
from volgraph.graph.features import PathHint, for_ancestors, verify_path_hint
from volgraph.graph.net.base import Connection
from volgraph.translators.storage.changelog import AFR_PREFIX


def is_unreadable(key: str) -> bool:
    """Return whether getxattr fails with ENODATA for this key: file names, times and geo-replication markers."""
    if key.startswith("trusted.glusterfs."):
        return key == "trusted.glusterfs.mdata" or key.endswith((".xtime", ".stime", ".entry_stime"))
    return key.startswith("trusted.gfid2path.")


def is_unlisted(key: str) -> bool:
    """Return whether getxattr omits this key from listings: unreadable keys, parent gfids and quota counters."""
    return is_unreadable(key) or key.startswith(("trusted.pgfid.", "trusted.glusterfs.quota"))


async def without_unlisted(answer: Awaitable[Xattrs]) -> Xattrs:
    reply = await answer
    reply.values = {key: value for key, value in reply.values.items() if not is_unlisted(key)}
    return reply


# --- xattrs of a mirror above a GlusterFS volume ----------------------------------------------------------------------
# GlusterFS treats every `trusted.afr.*` xattr as its own. Its healer does not copy them to a new brick, and its
# rebalance drops them. The mirror would then forget what its other replicas have missed and mistake the volume for a
# new brick. So `trusted.afr.KEY` is stored on the bricks as `trusted.volgraph-above.KEY`, which GlusterFS copies like
# any other xattr.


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


def _below[V](values: Mapping[str, V]) -> dict[str, V]:
    return {_key_below(key): value for key, value in values.items()}


def _above[V](values: Mapping[str, V]) -> dict[str, V]:
    """Translate keys back to the mirror's names. Drop the volume's own changelog, whose keys could collide."""
    return {_key_above(key): value for key, value in values.items() if not key.startswith(AFR_PREFIX)}


# --- shared path lookups ----------------------------------------------------------------------------------------------
# Path lookups on a GlusterFS brick, which needs one lookup per path component.
#
# Concurrent callers in one directory all look up the same ancestors. They share such a lookup, but only until it is
# sent, so a reply never predates the request that it answers.


class SharedLookups:
    def __init__(self, lookup: Callable[[Call, Loc], ReplyFuture[LookedUp]]) -> None:
        self._lookup = lookup
        self._unsent: dict[tuple[object, ...], ReplyFuture[LookedUp]] = {}
        """Keyed by directory entry and caller, because the brick checks each user's permissions."""
        self._among: object | None = None
        """Identifies the batch of unsent messages that these lookups are in. None if the connection exposes none."""

    def along(self, connection: Connection, call: Call, hint: PathHint) -> ReplyFuture[LookedUp]:
        """See `lookup_path`."""
        among, self._among = self._among, None
        if among is None or among is not getattr(connection, "held_back", None):
            self._unsent.clear()
        connection.hold()
        coming, plain = [], for_ancestors(call)
        for place in hint[:-1]:
            key = place.parent, place.name, call.uid, call.gid, call.pid, *call.groups, *(plain.xdata or {}).values()
            if key not in self._unsent:
                self._unsent[key] = self._lookup(plain, Loc(NULL_GFID, place.parent, place.name))
            coming.append(self._unsent[key])
        coming.append(self._lookup(call, hint[-1]))
        self._among = getattr(connection, "held_back", None)
        return verify_path_hint(hint, coming)
