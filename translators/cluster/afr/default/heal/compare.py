"""Comparisons within the heal of one object: sparse and unreadable copies, and the keys of mirrors above.

Two kinds of difference need no decision by the operator: a copy that cannot be read is rewritten, and a copy that only
lacks translator xattrs receives them.
"""

from __future__ import annotations

import errno
from collections.abc import Collection

from volgraph.graph import SEEK_DATA, SEEK_HOLE, Fd, children_first
from volgraph.graph.errors import DAMAGED
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.xdata import ENCODED_KEY
from volgraph.translators.cluster.afr.mirror.changelog import ZEROS, Update, highest
from volgraph.translators.cluster.afr.mirror.heal.compare import (
    BLOCK_BYTES,
    ENTRIES_PER_CALL,
    checksums,
    group_by_contents,
    sums_of_piece,
    xattrs_to_share,
)
from volgraph.translators.cluster.afr.mirror.journal import journal_from_above
from volgraph.translators.cluster.afr.mirror.replica_set import ReplicaSet
from volgraph.translators.storage.changelog import AFR_PREFIX, XATTROP, marked

from .context import HealContext

log = get_logger("afr")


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
        for start in range(0, len(entries), ENTRIES_PER_CALL):
            await healing.store(Update({keys.dirty: ZEROS}, entries[start : start + ENTRIES_PER_CALL]), [sink])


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
