"""Translation between the GlusterFS and volgraph records of the directory entries that a replica missed.

GlusterFS sends one name with each xattrop, and its bricks store only the names. A volgraph brick keeps a journal that
also records which replica missed each name and which object the name referred to (`graph/missed.py`). Each direction
needs a translation:

    one_name_a_call     from a volgraph client to a GlusterFS brick
    AnnouncedNames      from a GlusterFS client to a volgraph brick
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import attrs

from volgraph.graph import Call, Gfid, XattropKind
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.missed import MISSED_KEY, PART, UNKNOWN, Missed, copy_tag, pack, unpack

from .glusterfs_healers import AFR, COUNTERS, blames
from .wire.xdr import from_text, text

CHANGED_NAME = "glusterfs.xattrop-entry-create"
CHANGES_MAX = 4096
"""Maximum number of in-progress changes tracked per client.

For names that are not tracked, a heal merges the listings of all replicas.
"""


def one_name_a_call(call: Call, values: Mapping[str, bytes]) -> Iterator[tuple[Call, Mapping[str, bytes]]]:
    """Split an xattrop that carries journal entries into one xattrop per name.

    Only the last one changes the counters, because a brick must know all the names before it blames a replica.
    """
    missed = unpack(call.asked(MISSED_KEY))
    names = list(dict.fromkeys(entry.name for entry in missed if entry.name and PART not in entry.name))
    nothing = {key: bytes(len(value)) for key, value in values.items()}
    for number, name in enumerate(names, 1):
        with_name = call.with_xdata({**(call.xdata or {}), CHANGED_NAME: from_text(name)})
        yield with_name, values if number == len(names) else nothing
    if not names:
        yield call, values


@define(eq=False)
class AnnouncedNames:
    """The directory entries that one GlusterFS client is about to change.

    The client sends an xattrop with the name before a change, and one without the name afterwards. Only the second
    blames the replicas that missed the change, so the name is kept here in between.
    """

    _names: dict[tuple[Gfid, bytes], list[bytes]] = field(factory=dict)
    """Keyed by directory and lock owner. Each change has its own lock owner."""

    def put_on_record(self, call: Call, target: Any, kind: XattropKind, values: Mapping[str, bytes]) -> Call:
        """Return the call to use for an incoming xattrop. If it blames replicas, it journals the announced names.

        Bricks accept journal entries only from the system, but GlusterFS sends the xattrop as the user who makes the
        change, so the returned call has uid 0. This is safe because the call changes only replication counters, which
        every user may change.
        """
        name = call.asked(CHANGED_NAME)
        if name is None and not self._names:
            return call
        if kind != XattropKind.ADD_ARRAY or not values or not all(key.startswith(AFR) for key in values):
            return call
        change = target.gfid, call.lk_owner
        if isinstance(name, str) and len(self._names) < CHANGES_MAX:
            self._names.setdefault(change, []).append(text(name))
        counts = {key: COUNTERS.unpack(value) for key, value in values.items() if len(value) == COUNTERS.size}
        blamed = [key for key, counters in counts.items() if blames(key, values[key]) and max(counters) > 0]
        if not blamed and not any(min(counters) < 0 for counters in counts.values()):
            return call  # this is the pre-op
        names = self._names.pop(change, [])
        if not names or not blamed:
            return call
        missed = pack(Missed(name, copy_tag(key), UNKNOWN) for name in names for key in blamed)
        return attrs.evolve(call, uid=0, xdata={MISSED_KEY: missed, **(call.xdata or {})})
