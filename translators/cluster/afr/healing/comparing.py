"""Comparing the copies of one object: the bytes of a file, and what else has to be alike."""

from __future__ import annotations

import hashlib
import stat
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import anyio.lowlevel

from volgraph.graph import Call, Fd, Gfid, Iatt, Loc, Translator, Xdata, fan_out
from volgraph.graph.last_equal import CHECKSUM_BYTES
from volgraph.graph.lazy_attrs import frozen
from volgraph.translators.cluster.checksums import range_checksums
from volgraph.translators.cluster.kept_from_above import KEPT_FROM_ABOVE
from volgraph.translators.storage.heal_index import index_of

from ..changelog import Keys, is_dirty_key
from ..children.identities import Identity
from ..replica_set import ReplicaSet

BLOCK_BYTES = 1 << 20
PATH_MAX = 65536


@frozen
class Compared:
    """What the copies of a file hold."""

    groups: Sequence[frozenset[int]]
    """Equal copies are in one group. The group of the first child comes first."""
    whole: frozenset[int]
    """The copies that have all bytes that any copy has. Empty if each copy has bytes that another one lacks."""

    @property
    def alike(self) -> bool:
        return len(self.groups) < 2

    @property
    def alone(self) -> frozenset[int]:
        """The one copy that differs from all others, while these are alike. Empty if there is no such copy."""
        odd = [group for group in self.groups if len(group) == 1]
        return odd[0] if len(self.groups) == 2 and len(odd) == 1 else frozenset()


async def compare_bytes(afr: ReplicaSet, call: Call, files: Mapping[int, Iatt]) -> Compared:
    """Compare the files that these children hold; their gfids may differ. A file that another one begins with counts as
    unfinished: it has no bytes of its own."""
    groups = [frozenset(files)] if files else []
    for offset in range(0, min((iatt.size for iatt in files.values()), default=0), BLOCK_BYTES):
        await anyio.lowlevel.checkpoint()  # else other tasks would not run while bricks answer at once
        length = min(BLOCK_BYTES, min(iatt.size for iatt in files.values()) - offset)
        groups = [part for group in groups for part in await in_groups(afr, call, files, group, offset, length)]
        if len(groups) == len(files):
            break
    whole = frozenset[int]()
    if len(groups) == 1:
        longest = max(iatt.size for iatt in files.values())
        whole = frozenset(child for child, iatt in files.items() if iatt.size == longest)
    sizes = {child: iatt.size for child, iatt in files.items()}
    return Compared(sorted((part for group in groups for part in _split_by(sizes, group)), key=min), whole)


async def in_groups(
    afr: ReplicaSet, call: Call, files: Mapping[int, Iatt], group: frozenset[int], offset: int, length: int
) -> Sequence[frozenset[int]]:
    """Split a group of copies by what they hold in one piece of the file."""
    if len(group) < 2:
        return [group]
    return _split_by(await sums_of_piece(afr, call, files, group, offset, length), group)


async def sums_of_piece(
    afr: ReplicaSet, call: Call, files: Mapping[int, Iatt], group: Collection[int], offset: int, length: int
) -> dict[int, bytes]:
    """The checksums of one piece of the file, by copy."""
    sums: dict[int, bytes] = {}
    for gfid in {files[child].gfid for child in group}:
        copies = [child for child in sorted(group) if files[child].gfid == gfid]
        nodes = [afr.children[child] for child in copies]
        sums |= zip(copies, await range_checksums(nodes, call, Fd(gfid), offset, length), strict=True)
    return sums


def new_checksum() -> Any:
    """The checksum of a whole file is that of the checksums of its pieces, of `BLOCK_BYTES` each."""
    return hashlib.blake2b(digest_size=CHECKSUM_BYTES)


async def checksums(afr: ReplicaSet, call: Call, files: Mapping[int, Iatt]) -> Mapping[int, bytes]:
    """The checksums of whole files of one size, by copy."""
    sums = {child: new_checksum() for child in files}
    for offset in range(0, max((iatt.size for iatt in files.values()), default=0), BLOCK_BYTES):
        await anyio.lowlevel.checkpoint()  # else other tasks would not run while bricks answer at once
        for child, of_piece in (await sums_of_piece(afr, call, files, files, offset, BLOCK_BYTES)).items():
            sums[child].update(of_piece)
    return {child: each.digest() for child, each in sums.items()}


def _split_by(values: Mapping[int, object], group: frozenset[int]) -> Sequence[frozenset[int]]:
    """Split a group into copies of the same value."""
    return [
        frozenset(c for c in group if values[c] == value) for value in dict.fromkeys(values[c] for c in sorted(group))
    ]


# --- attributes ------------------------------------------------------------------------------------------------------


def device(iatt: Iatt) -> int:
    """The number of a device. 0 for other objects, because some file systems put something else there."""
    return iatt.rdev if stat.S_ISBLK(iatt.mode) or stat.S_ISCHR(iatt.mode) else 0


async def targets(call: Call, children: Sequence[Translator], gfid: Gfid) -> Sequence[bytes]:
    """The targets of a symlink's copies, in the order of the children."""
    outcomes = await fan_out(children, Translator.readlink, call, Loc(gfid), PATH_MAX)
    return [outcome.reply.target for outcome in outcomes]


IDENTITY = "volgraph-id"
"""The attribute by which a mirror knows a copy ends so."""
BRICKS_OWN = ("trusted.gfid", "trusted.glusterfs.", "trusted.pgfid.", "trusted.bit-rot.", "glusterfs.", "link-count")
"""Extended attributes that each brick keeps for itself begin so."""


def own_xattrs(keys: Keys, xdata: Xdata) -> Mapping[str, bytes]:
    """Of the xdata of a lookup, the extended attributes that all copies must share.

    1. Those of the brick itself and the changelog of this afr are left out.
    2. What translators above keep on an object is not: without the size of a file that is cut into blocks, a healed
       copy would end after its first block.
    3. Of the changelogs of other afrs, and of copies that were forgotten, only what counts: zeros mean as much as no
       attribute. Else a new disk, which has no zeros, would be in conflict with the others.
    """
    return {
        name: value
        for name, value in xdata.items()
        if isinstance(value, bytes)
        and "." in name
        and (name.startswith(KEPT_FROM_ABOVE) or not name.startswith(BRICKS_OWN))
        and not keys.owned(name)
        and (index_of(name) is None or any(value))
    }


def xattrs_to_share(keys: Keys, one: Xdata, two: Xdata) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """The same for two copies. If both are children of another mirror, too, that one keeps attributes on them that have
    to differ. So it is after a mirror was renamed, or when two mirrors use the same disks in turn."""
    first, second = own_xattrs(keys, one), own_xattrs(keys, two)
    others = [key.removesuffix(IDENTITY) for key in first if key.endswith(IDENTITY) and _siblings(key, first, second)]
    if not others:
        return dict(first), dict(second)

    def shared(xattrs: Mapping[str, bytes]) -> dict[str, bytes]:
        return {key: value for key, value in xattrs.items() if not key.startswith(tuple(others))}

    return shared(first), shared(second)


def without_dirty_flags(xattrs: Mapping[str, bytes]) -> dict[str, bytes]:
    """Drop the dirty flags of mirrors above, which may differ between good replicas (see `changes.counters`)."""
    return {name: value for name, value in xattrs.items() if not is_dirty_key(name)}


def difference_of_xattrs(keys: Keys, one: str, first: Xdata, two: str, second: Xdata) -> str:
    """Which extended attributes differ on two copies of these names, for people; empty if none does."""
    ours, theirs = xattrs_to_share(keys, first, second)
    differ = sorted(key for key in without_dirty_flags({**ours, **theirs}) if ours.get(key) != theirs.get(key))
    return f"{', '.join(differ[:3])} differ on {one} and {two}" if differ else ""


def _siblings(key: str, one: Mapping[str, bytes], two: Mapping[str, bytes]) -> bool:
    """Do two copies have different ids in one set?"""
    first, second = Identity.read(one[key]), Identity.read(two.get(key))
    return first is not None and second is not None and first.own != second.own and first.everyone == second.everyone
