"""Comparison of the copies of one object: file contents, symlink targets, device numbers and xattrs."""

from __future__ import annotations

import hashlib
import stat
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from volgraph.graph import Call, Fd, Gfid, Iatt, Loc, Translator, Xdata, fan_out
from volgraph.graph._attrs import frozen
from volgraph.graph.logs import get_logger
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.sparse import next_data
from volgraph.graph.xdata import HostOwned
from volgraph.translators.cluster.access import ACL_KEYS
from volgraph.translators.common.baseline import CHECKSUM_BYTES
from volgraph.translators.common.cluster import UPPER_LAYER_XATTRS, range_checksums
from volgraph.translators.storage.base import FILE_SYSTEM_XATTRS, HOST_XATTRS
from volgraph.translators.storage.changelog import AFR_PREFIX, index_of

from ..changelog import Keys, is_dirty_key
from ..replica_set import ReplicaSet
from ..superblock import Identity
from .attributes import (
    CopyAttributes,
    have_same_access,
    host_owned,
)

log = get_logger("afr")

BLOCK_BYTES = 1 << 20
PATH_MAX = 65536
HOLE_BLOCKS_MAX = 1 << 16
"""The number of blocks of a hole that are added to a checksum in one step."""


@frozen
class Comparison:
    """The result of comparing the contents of a file across replicas."""

    groups: Sequence[frozenset[int]]
    """Groups of identical copies, ordered by their lowest child index."""
    whole: frozenset[int]
    """The copies of which every other copy is a prefix. Empty if the contents diverge."""
    truncated: frozenset[int] = frozenset()
    """See `newer_and_shorter`."""

    @property
    def superseding(self) -> frozenset[int]:
        """The copies that may replace all others without the loss of a version."""
        return frozenset() if self.truncated else self.whole

    @property
    def alike(self) -> bool:
        return len(self.groups) < 2

    @property
    def alone(self) -> frozenset[int]:
        """The single copy that differs while all others are identical. Empty if there is none."""
        odd = [group for group in self.groups if len(group) == 1]
        return odd[0] if len(self.groups) == 2 and len(odd) == 1 else frozenset()


async def compare_bytes(afr: ReplicaSet, call: Call, files: Mapping[int, Iatt]) -> Comparison:
    """Compare the contents of the given file of each replica. The gfids may differ."""
    groups, ended = [frozenset(files)], list[frozenset[int]]()
    offset, have_diverged = 0, False
    for size in sorted({iatt.size for iatt in files.values()}):
        rest = {child: iatt for child, iatt in files.items() if iatt.size >= size}
        while offset < size and len(groups) < len(rest):
            await checkpoint()
            length = min(BLOCK_BYTES, size - offset)
            groups = [
                part for each in groups for part in await group_by_contents(afr, call, rest, each, offset, length)
            ]
            if len(groups) < len(rest):
                offset = await _skip_holes(afr, call, rest, offset + length, size - 1)
        have_diverged |= len(groups) > 1
        longer = {child for child, iatt in rest.items() if iatt.size > size}
        ended += [group - longer for group in groups if group - longer]
        groups = [group & longer for group in groups if group & longer]
    whole = ended[-1] if ended and not have_diverged else frozenset()
    return Comparison(sorted(ended, key=min), whole, newer_and_shorter(files))


def newer_and_shorter(files: Mapping[int, Iatt]) -> frozenset[int]:
    """Return the copies that were modified after a longer one. Even as its prefix, they may be the current version."""
    return frozenset(
        child
        for child, iatt in files.items()
        if any(iatt.size < other.size and iatt.mtime_ns > other.mtime_ns for other in files.values())
    )


async def _skip_holes(afr: ReplicaSet, call: Call, files: Mapping[int, Iatt], offset: int, limit: int) -> int:
    """Advance `offset` over what is a hole on every replica, but not beyond `limit`."""
    if any(iatt.blocks * 512 >= iatt.size for iatt in files.values()):
        return offset
    return await next_data([(afr.children[child], call, Fd(iatt.gfid)) for child, iatt in files.items()], offset, limit)


async def group_by_contents(
    afr: ReplicaSet, call: Call, files: Mapping[int, Iatt], group: frozenset[int], offset: int, length: int
) -> Sequence[frozenset[int]]:
    """Split a group of copies by the contents of one byte range."""
    if len(group) < 2:
        return [group]
    return _split_by(await sums_of_piece(afr, call, files, group, offset, length), group)


async def sums_of_piece(
    afr: ReplicaSet, call: Call, files: Mapping[int, Iatt], group: Collection[int], offset: int, length: int
) -> dict[int, bytes]:
    """Return the checksum of one byte range on each replica of `group`."""
    sums: dict[int, bytes] = {}
    for gfid in {files[child].gfid for child in group}:
        copies = [child for child in sorted(group) if files[child].gfid == gfid]
        nodes = [afr.children[child] for child in copies]
        sums |= zip(copies, await range_checksums(nodes, call, Fd(gfid), offset, length), strict=True)
    return sums


def new_checksum() -> Any:
    """Return a new hash for a whole file, which is fed the checksum of each block of `BLOCK_BYTES`."""
    return hashlib.blake2b(digest_size=CHECKSUM_BYTES)


async def repeated_blocks(afr: ReplicaSet, call: Call, files: Mapping[int, Iatt], offset: int, size: int) -> int:
    """Return the number of blocks that share the checksum of the one at `offset`: those of a common hole, or 1."""
    limit = offset + min((size - 1 - offset) // BLOCK_BYTES, HOLE_BLOCKS_MAX) * BLOCK_BYTES
    return max(1, (await _skip_holes(afr, call, files, offset, limit) - offset) // BLOCK_BYTES)


async def checksums(afr: ReplicaSet, call: Call, files: Mapping[int, Iatt]) -> Mapping[int, bytes]:
    """Return the whole-file checksum on each replica. The files must be of equal size."""
    sums = {child: new_checksum() for child in files}
    size, offset = max((iatt.size for iatt in files.values()), default=0), 0
    while offset < size:
        await checkpoint()
        blocks = await repeated_blocks(afr, call, files, offset, size)
        for child, of_piece in (await sums_of_piece(afr, call, files, files, offset, BLOCK_BYTES)).items():
            sums[child].update(of_piece * blocks)
        offset += blocks * BLOCK_BYTES
    return {child: each.digest() for child, each in sums.items()}


def _split_by(values: Mapping[int, object], group: frozenset[int]) -> Sequence[frozenset[int]]:
    """Partition a group of replicas by value."""
    return [
        frozenset(c for c in group if values[c] == value) for value in dict.fromkeys(values[c] for c in sorted(group))
    ]


# --- attributes -------------------------------------------------------------------------------------------------------


def device(iatt: Iatt) -> int:
    """Return the device number, or 0 for a non-device: some file systems store other data in that field."""
    return iatt.rdev if stat.S_ISBLK(iatt.mode) or stat.S_ISCHR(iatt.mode) else 0


async def targets(call: Call, children: Sequence[Translator], gfid: Gfid) -> Sequence[bytes]:
    """Return the target of a symlink on each of the `children`, in order."""
    outcomes = await fan_out(children, Translator.readlink, call, Loc(gfid), PATH_MAX)
    return [outcome.reply.target for outcome in outcomes]


IDENTITY = "volgraph-id"
"""Suffix of the xattr in which an afr stores a replica's identity."""
INTERNAL_PREFIXES = (
    "trusted.gfid",
    "trusted.glusterfs.",
    "trusted.pgfid.",
    "trusted.bit-rot.",
    "glusterfs.",
    "link-count",
    *FILE_SYSTEM_XATTRS,
)
"""Prefixes of the xattrs that are private to each brick."""


def own_xattrs(keys: Keys, xdata: Xdata, *peers: Xdata) -> Mapping[str, bytes]:
    """Return the xattrs in a lookup's xdata that must be equal on all replicas.

    1. The brick's private xattrs, its host's labels and this afr's changelog are excluded.
    2. The xattrs of translators above are included. Without the size xattr of a sharded file, a healed copy would end
       after its first block.
    3. Changelog counters of other afrs and of removed replicas are included only if they are nonzero, since zeros are
       equivalent to a missing xattr. Otherwise a new disk, which has no such zeros, would conflict with the others.
    4. The ACLs are excluded if the mode of this copy, or of one of its `peers`, belongs to a host.
    """
    of_hosts = HOST_XATTRS.union(ACL_KEYS) if HostOwned.MODE in host_owned(xdata, *peers) else HOST_XATTRS
    return {
        name: value
        for name, value in xdata.items()
        if isinstance(value, bytes)
        and "." in name
        and name not in of_hosts
        and (name.startswith(UPPER_LAYER_XATTRS) or not name.startswith(INTERNAL_PREFIXES))
        and not keys.owned(name)
        and (index_of(name) is None or any(value))
    }


def xattrs_to_share(keys: Keys, one: Xdata, two: Xdata) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Return `own_xattrs` of two replicas, without the keys of another afr of which both are children.

    That afr's keys have to differ between the two. This happens after an afr was renamed, or when two afrs use the same
    disks in turn.
    """
    first, second = own_xattrs(keys, one, two), own_xattrs(keys, two, one)
    others = [key.removesuffix(IDENTITY) for key in first if key.endswith(IDENTITY) and _siblings(key, first, second)]
    if not others:
        return dict(first), dict(second)

    def shared(xattrs: Mapping[str, bytes]) -> dict[str, bytes]:
        return {key: value for key, value in xattrs.items() if not key.startswith(tuple(others))}

    return shared(first), shared(second)


def without_dirty_flags(xattrs: Mapping[str, bytes]) -> dict[str, bytes]:
    """Drop the dirty flags of mirrors above, which may differ between good replicas (see `default.txn.inode_write`)."""
    return {name: value for name, value in xattrs.items() if not is_dirty_key(name)}


def difference_of_xattrs(keys: Keys, one: str, first: Xdata, two: str, second: Xdata) -> str:
    """Describe which xattrs differ between the replicas named `one` and `two`. Return "" if none does."""
    ours, theirs = xattrs_to_share(keys, first, second)
    differ = sorted(key for key in without_dirty_flags({**ours, **theirs}) if ours.get(key) != theirs.get(key))
    return f"{', '.join(differ[:3])} differ on {one} and {two}" if differ else ""


def _siblings(key: str, one: Mapping[str, bytes], two: Mapping[str, bytes]) -> bool:
    """Return whether two replicas have different UUIDs within the same replica set.

    Other superblock keys have the same suffix. One that holds a single tombstone decodes as an identity without a list.
    """
    first, second = Identity.decode(one[key]), Identity.decode(two.get(key, b""))
    return bool(first.everyone) and first.own != second.own and first.everyone == second.everyone


# --- translator xattrs ------------------------------------------------------------------------------------------------
# Translator xattrs are the bookkeeping that translators store on an object. No user has set them, and no operator could
# tell which copy is right, so a copy that merely lacks some receives them. For example, a disk that was added after
# another replica was removed has no counters for that replica.

ENTRIES_PER_CALL = 200
TRANSLATOR_XATTRS = ("trusted.afr.", "trusted.volgraph.disk", "trusted.volgraph.follow.", *UPPER_LAYER_XATTRS)
"""Prefixes of translator xattrs. The ids of a unify or a follower above may predate a disk's mirroring."""


def has_all(keys: Keys, one: CopyAttributes, others: Collection[CopyAttributes]) -> bool:
    """Return whether the `others` equal this copy, or differ only by lacking translator xattrs."""
    return have_same_access(one, *others) and all(_lacks_only_translator_xattrs(keys, one, other) for other in others)


def _lacks_only_translator_xattrs(keys: Keys, one: CopyAttributes, other: CopyAttributes) -> bool:
    have, left = xattrs_to_share(keys, one.xattrs, other.xattrs)
    expected = {key: value for key, value in have.items() if key in left or not key.startswith(TRANSLATOR_XATTRS)}
    return device(one.iatt) == device(other.iatt) and left == expected


def differ_only_in_afr_keys(keys: Keys, one: CopyAttributes, other: CopyAttributes) -> bool:
    """Return whether two replicas have equal attributes, apart from their times and the keys of mirrors above."""
    first, second = xattrs_to_share(keys, one.xattrs, other.xattrs)
    differing = (name for name in {*first, *second} if first.get(name) != second.get(name))
    return have_same_access(one, other) and all(name.startswith(AFR_PREFIX) for name in differing)
