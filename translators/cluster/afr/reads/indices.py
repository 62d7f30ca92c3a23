"""Heal indices: reading those of a child, and serving their union to a mirror above.

A mirror in the same graph reads the bricks below an afr directly. One that reaches the afr through a server, or through
a translator such as a cipher, reads the afr's joined index. Without it, that mirror would walk the whole tree for every
heal and every `status`.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Sequence

from volgraph.graph import ROOT_LOC, Call, Entries, Entry, Fd, Gfid, State, Translator, fail
from volgraph.translators.storage.heal_index import DIRTY_KEY, INDEX_GFID_OF_KEY, XATTROP_KEY

from ..replica_set import ReplicaSet
from .listing import entries_of

MISSED, UNDER_CHANGE = XATTROP_KEY, DIRTY_KEY
INDICES = (MISSED, UNDER_CHANGE)
"""The virtual directories in which a brick lists the objects that have changelog counters."""
INDEX_AT = {INDEX_GFID_OF_KEY[index]: index for index in INDICES}
"""The index keys, by the gfid of their virtual directory."""
ENTRY_BYTES = 256
"""An upper bound for the size of one index entry in a reply."""


async def index_of(node: Translator, call: Call, indices: Sequence[str] = INDICES) -> set[Gfid] | None:
    """Return the objects in the indices of the bricks below `node`, or None if one has no accessible index.

    Below a cluster, only online children are asked. What an offline one knows is healed when it returns.
    """
    if len(node.below) > 1:
        everything: set[Gfid] = set()
        for below in node.below:
            if below.state is not State.UP:
                continue
            part = await index_of(below, call, indices)
            if part is None:
                return None
            everything |= part
        return everything
    gfids: set[Gfid] = set()
    for index in indices:
        try:
            where = Gfid((await node.getxattr(call, ROOT_LOC, index)).values[index])
            gfids |= _gfids_of(await entries_of(node, call, where))
        except OSError as error:
            if error.errno in (errno.ENODATA, errno.EOPNOTSUPP, errno.ENOENT, errno.ESTALE):
                return None
            raise
    return gfids


def _gfids_of(entries: Iterable[Entry]) -> set[Gfid]:
    """Return the gfids among the entries of an index. The name of its base file is not a gfid."""
    found: set[Gfid] = set()
    for entry in entries:
        try:
            found.add(Gfid.from_text(entry.name.decode()))
        except ValueError:
            continue
    return found


class JoinedIndices:
    """The indices of an afr as read-only directories. Each lists what the online replicas list."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr = afr

    async def open(self, fd: Fd, gfid: Gfid) -> None:
        """Take a snapshot of the index directory `gfid`.

        Raises ENODATA if a replica has no index or is a GlusterFS brick, which indexes only its own volume's keys.
        """
        afr = self._afr
        if not afr.copies.quorum.met(afr.copies.up):
            raise fail(errno.ENOTCONN, f"{afr.name}: too few children are up")
        indexes_all_keys = not any(node.state is State.UP for node in afr.servers) or afr.reaches_only_our_servers
        marked = await afr.healer.marked([INDEX_AT[gfid]]) if indexes_all_keys else None
        if marked is None:
            raise fail(errno.ENODATA, INDEX_AT[gfid])
        fd.slots[self] = sorted(marked)

    def page(self, fd: Fd, size: int, offset: int) -> Entries:
        """List a part of the snapshot. Raises EBADF if `fd` was not opened here."""
        marked: list[Gfid] | None = fd.slots.get(self)
        if marked is None:
            raise fail(errno.EBADF, fd.gfid)
        end = offset + max(1, size // ENTRY_BYTES)
        entries = [Entry(gfid.text.encode(), after) for after, gfid in enumerate(marked[offset:end], offset + 1)]
        return Entries(entries, end >= len(marked))
