"""Comparison of one object's copies: contents, sparse and unreadable copies, and the keys of mirrors above.

Two kinds of difference need no decision by the operator: a copy that cannot be read is rewritten, and a copy that only
lacks translator xattrs receives them.
"""

import errno
import hashlib
from collections.abc import Collection, Mapping, Sequence
from itertools import batched
from typing import Any

from attrs import frozen

from volgraph.graph import SEEK_DATA, SEEK_HOLE, Call, Fd, Gfid, Iatt, Loc, Translator, Xdata, children_first, fan_out
from volgraph.graph.errors import DAMAGED
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.sparse import next_data
from volgraph.graph.xdata import ENCODED_KEY
from volgraph.translators.cluster.afr.mirror.changelog import ZEROS, Keys, Update, highest, is_dirty_key
from volgraph.translators.cluster.afr.mirror.heal.attributes import CopyAttributes, have_same_access
from volgraph.translators.cluster.afr.mirror.heal.compare import ENTRIES_PER_CALL, PATH_MAX, xattrs_to_share
from volgraph.translators.cluster.afr.mirror.journal import journal_from_above
from volgraph.translators.cluster.afr.mirror.replica_set import ReplicaSet
from volgraph.translators.common.baseline import CHECKSUM_BYTES
from volgraph.translators.common.cluster import range_checksums
from volgraph.translators.storage.changelog import AFR_PREFIX, XATTROP, marked

from .context import HealContext

log = get_logger("afr")


BLOCK_BYTES = 1 << 20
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


async def targets(call: Call, children: Sequence[Translator], gfid: Gfid) -> Sequence[bytes]:
    """Return the target of a symlink on each of the `children`, in order."""
    outcomes = await fan_out(children, Translator.readlink, call, Loc(gfid), PATH_MAX)
    return [outcome.reply.target for outcome in outcomes]


def without_dirty_flags(xattrs: Mapping[str, bytes]) -> dict[str, bytes]:
    """Drop the dirty flags of mirrors above, which may differ between good replicas (see `blame.txn.inode_write`)."""
    return {name: value for name, value in xattrs.items() if not is_dirty_key(name)}


def difference_of_xattrs(keys: Keys, one: str, first: Xdata, two: str, second: Xdata) -> str:
    """Describe which xattrs differ between the replicas named `one` and `two`. Return "" if none does."""
    ours, theirs = xattrs_to_share(keys, first, second)
    differ = sorted(key for key in without_dirty_flags({**ours, **theirs}) if ours.get(key) != theirs.get(key))
    return f"{', '.join(differ[:3])} differ on {one} and {two}" if differ else ""


def differ_only_in_afr_keys(keys: Keys, one: CopyAttributes, other: CopyAttributes) -> bool:
    """Return whether two replicas have equal attributes, apart from their times and the keys of mirrors above."""
    first, second = xattrs_to_share(keys, one.xattrs, other.xattrs)
    differing = (name for name in {*first, *second} if first.get(name) != second.get(name))
    return have_same_access(one, other) and all(name.startswith(AFR_PREFIX) for name in differing)


HOLES_UNSUPPORTED = frozenset((errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL))
"""Errors that mean that the file system does not support holes."""


async def next_extent(healing: HealContext, child: int, offset: int) -> tuple[int, int]:
    """Return the start and end of a copy's next data extent; without support for holes, the rest of the file."""
    iatt, node, fd = healing.copies[child].iatt, healing.child(child), Fd(healing.gfid)
    size = iatt.size
    if iatt.blocks * 512 >= size:
        return offset, size
    try:
        start = (await node.seek(healing.call, fd, offset, SEEK_DATA)).offset
        end = (await node.seek(healing.call, fd, start, SEEK_HOLE)).offset
    except OSError as error:
        if error.errno == errno.ENXIO:
            return size, size
        if error.errno not in HOLES_UNSUPPORTED:
            raise
        return offset, size
    return min(start, size), min(end, size)


async def copies_equal_to(healing: HealContext, source: int, others: Collection[int]) -> frozenset[int]:
    """Return the `others` that have the contents of `source`; none if a copy is unreadable. Holes are not read."""
    files = {child: healing.copies[child].iatt for child in (source, *others)}
    size, offset, end = files[source].size, 0, 0
    equal = frozenset(child for child, iatt in files.items() if iatt.size == size)
    try:
        while len(equal) > 1 and offset < size:
            await checkpoint()
            if offset >= end:
                offset, end = min([await next_extent(healing, child, offset) for child in sorted(equal)])
            if length := min(BLOCK_BYTES, size - offset):
                groups = await group_by_contents(healing.afr, healing.call, files, equal, offset, length)
                equal, offset = next(group for group in groups if source in group), offset + length
    except OSError as error:
        if error.errno not in READ_ERRNOS:
            raise
        log_ignored(log, error)
        return frozenset()
    return equal - {source}


# --- unreadable copies ------------------------------------------------------------------------------------------------
# A copy may be unreadable after a bad sector or a failed authentication. It is blamed, and rewritten from one that can
# be read to the end. EBADMSG and EUCLEAN count from any child, EIO only from a local disk.

READ_ERRNOS = frozenset((errno.EIO, *DAMAGED))


async def unreadable_copies(healing: HealContext, error: OSError) -> frozenset[int]:
    """Return the copies that cannot be read to the end, after a comparison failed with `error`.

    That error is raised again if no copy is at fault, or all are.
    """
    if error.errno not in READ_ERRNOS:
        raise error
    found = set[int]()
    for child, copy in sorted(healing.copies.items()):
        try:
            await checksums(healing.afr, healing.call, {child: copy.iatt})
        except OSError as refusal:
            if refusal.errno not in DAMAGED and (refusal.errno != errno.EIO or not is_disk(healing, child)):
                raise
            found.add(child)
    if not found or found == healing.copies.keys():
        raise error
    return frozenset(found)


async def is_torn(healing: HealContext, child: int) -> bool:
    """Return whether a copy is stored in encoded blocks, as below a cipher, and one of them is unreadable."""
    end, files = 0, {child: healing.copies[child].iatt}
    try:
        while ENCODED_KEY in healing.xattrs[child] and end < files[child].size:
            start, end = await next_extent(healing, child, end)
            for offset in range(start, end, BLOCK_BYTES):
                await checkpoint()
                await sums_of_piece(healing.afr, healing.call, files, files, offset, BLOCK_BYTES)
    except OSError as error:
        if error.errno != errno.EBADMSG:
            raise
        return True
    return False


async def has_only_damage(healing: HealContext, child: int, good: int) -> bool:
    """Return whether a copy is encoded and equals the `good` one wherever it can be read, so that it is no version.

    The size and mtime of such a copy say nothing, since whatever damaged it may have changed them.
    """
    if ENCODED_KEY not in healing.xattrs[child]:
        return False
    files = {each: healing.copies[each].iatt for each in (child, good)}
    for offset in range(0, files[child].size, BLOCK_BYTES):
        await checkpoint()
        try:
            groups = await group_by_contents(healing.afr, healing.call, files, frozenset(files), offset, BLOCK_BYTES)
        except OSError as error:
            if error.errno != errno.EBADMSG:
                raise
        else:
            if len(groups) > 1:
                return False
    return True


def is_disk(healing: HealContext, child: int) -> bool:
    """Return whether a child is a local disk, so that EIO means a read error.

    An inner or remote afr also returns EIO for a file in split-brain, whose versions must not be overwritten.
    """
    return not any(node.remote or isinstance(node, ReplicaSet) for node in children_first(healing.afr.children[child]))


async def copy_journal_from_above(healing: HealContext, source: int, sink: int) -> None:
    """Copy the journal entries that belong to the pending counters of mirrors above.

    With the counters alone, the sink could not tell such a mirror which objects were removed, and they would return.
    """
    keys = healing.afr.replicas.keys
    xattrs, _ = xattrs_to_share(keys, healing.xattrs[source], healing.xattrs[sink])
    if XATTROP in marked(xattrs):
        entries = await journal_from_above(healing.afr, healing.call, source, healing.gfid)
        for batch in batched(entries, ENTRIES_PER_CALL):
            await healing.store(Update({keys.dirty: ZEROS}, batch), [sink])


async def keep_keys_from_above(healing: HealContext, winner: int) -> None:
    """Give the winner of a split-brain in the attributes what mirrors above have stored on the other replicas.

    To this afr those keys are ordinary attributes, which the heal would overwrite. A lost pending counter would hide a
    missed change, and a lower generation number would make the mirror above take this one for a restored backup.
    """
    keys, own = healing.afr.replicas.keys, healing.xattrs[winner]
    stored = [xattrs_to_share(keys, healing.xattrs[child], own)[0] for child in sorted(healing.copies)]
    lacking = {name: value for xattrs in stored for name, value in xattrs.items() if name not in own}
    merged = lacking | highest(stored)
    changed = {name: value for name, value in merged.items() if name.startswith(AFR_PREFIX) and value != own.get(name)}
    if changed:
        await healing.child(winner).setxattr(healing.call, healing.loc, changed)
        own.update(changed)
