"""Disks that belong to another mirror, or to another place in a cluster/unify. To fill one by mistake would join its
files into every copy.

Each root bears the ids of the copies that belong together (see `identities`), under a key with the name of their
mirror. A disk is foreign if it has such ids, and none of them is an id of the copies here. So these are not foreign: a
new disk, an old state of a copy, a copy that was forgotten or replaced, and files that no mirror has ever had.

A cluster/unify gives each of its children an id, too. All copies of a mirror below it have the same one.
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
"""More files than that are not counted, as a person waits."""


@frozen
class Foreign:
    """What is known of a disk that belongs elsewhere."""

    mirror: str
    """Empty if it belongs to no mirror, but to `pool`, a cluster/unify."""
    pool: str
    pool_id: str
    """Its id there, in hexadecimal digits."""
    copies: tuple[str, ...]
    """The names of the copies in that mirror; empty if the disk does not tell."""
    files: int
    """How many files it has, without directories; at most one more than `COUNTED_MAX`."""
    source: str
    """The copy here that has most files, and would fill this one."""
    source_files: int

    def __str__(self) -> str:
        copies = f" (copies {', '.join(self.copies)})" if self.copies else ""
        whose = f"another mirror, {self.mirror}{copies}" if self.mirror else f"another place in {self.pool}"
        return f"the disk belongs to {whose}, and has {files(self.files)}"


class ForeignDisk(OSError):
    """ENOTEMPTY: a child is not accepted, as it has the disk of another mirror."""

    def __init__(self, name: str, disk: Foreign) -> None:
        super().__init__(errno.ENOTEMPTY, f"{name} is not accepted: {disk}")
        self.disk = disk


def files(count: int) -> str:
    """For people: what `count_files` has found."""
    number = f"{count:,}" if count <= COUNTED_MAX else f"over {COUNTED_MAX:,}"
    return f"{number} file{'' if count == 1 else 's'}"


async def foreign(afr: ReplicaSet, child: int, others: Collection[int]) -> Foreign | None:
    """None: the disk belongs nowhere else, or it is empty, so that it may be filled."""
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
    """The ids on a child's root, by the name of the mirror. There are several if the child has been in several mirrors,
    one above the other or one after the other."""
    xattrs = await _xattrs(afr.children[child], afr)
    siblings = {*xattrs, afr.copies.keys.identity}  # a new disk gets other keys of this mirror before its identity
    parsed = [(parse_key(key, siblings), value) for key, value in xattrs.items()]
    found = {key[0]: Identity.read(value) for key, value in parsed if key is not None and key[1] is Field.IDENTITY}
    return {name: ids for name, ids in found.items() if ids is not None and ids.everyone}


async def _pools(afr: ReplicaSet, child: int) -> dict[str, str]:
    """By the name of a cluster/unify, the id that it has given to the disk."""
    found = await _xattrs(afr.children[child], afr)
    return {key.removeprefix(POOL_PREFIX): id.hex() for key, id in found.items() if key.startswith(POOL_PREFIX)}


async def count_files(afr: ReplicaSet, child: int) -> int | None:
    """None: there is no name at all."""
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
