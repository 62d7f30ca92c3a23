"""Detection of foreign disks: those of another mirror, or of another position in a cluster/unify.

Accepting one by mistake would merge its files into every replica. Each root stores the UUIDs of its mirror's replicas,
under a key that contains the mirror's name. A disk is foreign if it has such UUIDs and shares none with the replicas
here. So a new disk, an old state of a replica, a removed or replaced replica, and files that never belonged to a mirror
are not foreign.

A cluster/unify also gives each of its children an id, which all replicas of a mirror below it share.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping

import anyio.lowlevel

from volgraph.graph import ROOT_GFID, ROOT_LOC, Translator
from volgraph.graph.lazy_attrs import frozen
from volgraph.graph.whole_listing import NO_FILES
from volgraph.translators.storage.heal_index import AFR_PREFIX

from ..changelog import Field, parse_key
from ..reads.listing import list_all
from ..replica_set import ReplicaSet
from .identities import NO_ID, Identity
from .left_out import unpacked

POOL_PREFIX = "trusted.volgraph.disk."
COUNTED_MAX = 10_000
"""Counting stops beyond this many files, because the operator is waiting."""


@frozen
class Foreign:
    """A description of a foreign disk."""

    mirror: str
    """The name of its mirror. Empty if it belongs only to `pool`, a cluster/unify."""
    pool: str
    pool_id: str
    """Its id in the pool, in hexadecimal."""
    copies: tuple[str, ...]
    """The names of that mirror's replicas; empty if the disk does not record them."""
    files: int
    """The number of files on it, excluding directories; at most `COUNTED_MAX` + 1."""
    source: str
    """The replica here with the most files, from which the disk would be resynced."""
    source_files: int

    def __str__(self) -> str:
        copies = f" (copies {', '.join(self.copies)})" if self.copies else ""
        whose = f"another mirror, {self.mirror}{copies}" if self.mirror else f"another place in {self.pool}"
        return f"the disk belongs to {whose}, and has {files(self.files)}"


class ForeignDisk(OSError):
    """ENOTEMPTY: a child cannot be accepted because its disk belongs to another mirror."""

    def __init__(self, name: str, disk: Foreign) -> None:
        super().__init__(errno.ENOTEMPTY, f"{name} is not accepted: {disk}")
        self.disk = disk


def files(count: int) -> str:
    """Format a result of `count_files` for a message."""
    number = f"{count:,}" if count <= COUNTED_MAX else f"over {COUNTED_MAX:,}"
    return f"{number} file{'' if count == 1 else 's'}"


async def foreign(afr: ReplicaSet, child: int, others: Collection[int]) -> Foreign | None:
    """Describe the child's disk if it is foreign. Return None if it is not, or is empty, and may be accepted."""
    theirs = await _ids(afr, child)
    ours = [ids for other in others for ids in (await _ids(afr, other)).values()]
    known = {each for ids in ours for each in (ids.own, *ids.everyone)} - {NO_ID}
    strange = [name for name, ids in theirs.items() if known.isdisjoint((ids.own, *ids.everyone))]
    pool, pool_id = "", ""
    if not theirs:
        pools_here = {each for other in others for each in (await _pools(afr, other)).items()}
        pool, pool_id = min((await _pools(afr, child)).items() - pools_here, default=("", ""))
    if len(strange) < len(theirs) or not (strange or pool):
        return None
    count = await count_files(afr, child)
    if count is None:
        return None
    name = strange[0] if strange else ""
    xattrs = await _xattrs(afr.children[child], afr)
    copies = tuple(key.removeprefix(AFR_PREFIX) for key in unpacked(xattrs.get(Field.COPIES.key(name))))
    source_files, source = max([(await count_files(afr, other) or 0, afr.children[other].name) for other in others])
    return Foreign(name, pool, pool_id, copies, count, source, source_files)


async def _xattrs(node: Translator, afr: ReplicaSet) -> Mapping[str, bytes]:
    reply = await node.lookup(afr.copies.own_call().with_xdata({"list-xattr": 1}), ROOT_LOC)
    return {key: value for key, value in (reply.xdata or {}).items() if isinstance(value, bytes)}


async def _ids(afr: ReplicaSet, child: int) -> dict[str, Identity]:
    """Return the identities on a child's root, by mirror name.

    There are several if the child has been in several mirrors, nested or in succession.
    """
    xattrs = await _xattrs(afr.children[child], afr)
    siblings = {*xattrs, afr.copies.keys.identity}  # a new disk gets this mirror's other keys before its identity
    parsed = [(parse_key(key, siblings), value) for key, value in xattrs.items()]
    found = {key[0]: Identity.read(value) for key, value in parsed if key is not None and key[1] is Field.IDENTITY}
    return {name: ids for name, ids in found.items() if ids is not None and ids.everyone}


async def _pools(afr: ReplicaSet, child: int) -> dict[str, str]:
    """Return the ids that cluster/unify volumes have given the disk, by volume name."""
    found = await _xattrs(afr.children[child], afr)
    return {key.removeprefix(POOL_PREFIX): id.hex() for key, id in found.items() if key.startswith(POOL_PREFIX)}


async def count_files(afr: ReplicaSet, child: int) -> int | None:
    """Count a child's files, up to `COUNTED_MAX` + 1. Return None if it has no entries at all."""
    call, node = afr.copies.own_call(), afr.children[child]
    count, names, directories = 0, 0, [ROOT_GFID]
    while directories and count <= COUNTED_MAX:
        await anyio.lowlevel.checkpoint()
        for name, iatt in await list_all(node, call, directories.pop()):
            if name in NO_FILES:
                continue
            names += 1
            if iatt is not None and iatt.is_dir:
                directories.append(iatt.gfid)
            else:
                count += 1
    return min(count, COUNTED_MAX + 1) if names else None
