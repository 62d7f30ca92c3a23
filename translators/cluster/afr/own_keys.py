"""Protection of afr's reserved xattrs (changelog and replica UUIDs), which callers can neither read nor change."""

from __future__ import annotations

import errno
from collections.abc import Collection

import attrs

from volgraph.graph import Xattrs, Xdata, fail
from volgraph.graph.last_equal import LAST_EQUAL_KEY

from .changelog import Keys
from .replica_set import ReplicaSet


def without_own(keys: Keys, xdata: Xdata | None) -> Xdata | None:
    """Return a reply's xdata without the reserved keys."""
    if xdata is None or keys.own.isdisjoint(xdata):
        return xdata
    return {name: value for name, value in xdata.items() if name not in keys.own}


def hide_own(keys: Keys, reply: Xattrs) -> Xattrs:
    """Return a getxattr reply without the reserved keys."""
    if any(map(keys.owned, reply.values)):
        values = {name: value for name, value in reply.values.items() if not keys.owned(name)}
        return attrs.evolve(reply, values=values)
    return reply


def refuse_hidden(keys: Keys, name: str | None) -> None:
    """Raise ENODATA for a key that callers may not read: a reserved key, or one local to a single brick."""
    if name is not None and (keys.owned(name) or name.startswith("glusterfs.xattrop_") or name == LAST_EQUAL_KEY):
        raise fail(errno.ENODATA, name)


def refuse_own(afr: ReplicaSet, names: Collection[str], code: int) -> None:
    """Raise an error with errno `code` if any of `names` is a reserved key."""
    for name in names:
        if afr.copies.keys.owned(name):
            error = fail(code, name)
            error.add_note(
                f"{afr.name} keeps its own changelog under this key. An afr above it needs other keys: set its options "
                "afr-pending-xattr and afr-dirty-xattr"
            )
            raise error
