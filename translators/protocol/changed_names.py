"""How GlusterFS says which names of a directory a copy has missed: one name with each xattrop.

A brick of GlusterFS lists these names, and no more. A brick of volgraph keeps a record that also says which copy has
missed each name, and what stood there (`graph/missed.py`). So both directions need a translation:

    one_name_a_call     a client of volgraph tells a brick of GlusterFS
    AnnouncedNames      a client of GlusterFS tells a brick of volgraph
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
"""How many changes of one client are remembered. For names that are not, a heal joins the listings of all copies."""


def one_name_a_call(call: Call, values: Mapping[str, bytes]) -> Iterator[tuple[Call, Mapping[str, bytes]]]:
    """The xattrops to send in place of one that carries a record. Only the last one counts: a brick must know all names
    before it blames a copy."""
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
    """The names that one client of GlusterFS is about to change.

    The client sends an xattrop with the name before a change, and one without it after the change. Only the second one
    blames the copies that missed the change. So the name is kept here in between.
    """

    _names: dict[tuple[Gfid, bytes], list[bytes]] = field(factory=dict)
    """By directory and lock owner: each change has a lock owner of its own."""

    def put_on_record(self, call: Call, target: Any, kind: XattropKind, values: Mapping[str, bytes]) -> Call:
        """The call of an xattrop that has come in. If it blames copies, it now carries a record of the announced names.

        Bricks take a record from the system alone, but replication counts as the user who makes the change. So such a
        call becomes the system's. It changes nothing but replication's counters, which every user may change.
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
            return call  # the change has only begun
        names = self._names.pop(change, [])
        if not names or not blamed:
            return call
        missed = pack(Missed(name, copy_tag(key), UNKNOWN) for name in names for key in blamed)
        return attrs.evolve(call, uid=0, xdata={MISSED_KEY: missed, **(call.xdata or {})})
