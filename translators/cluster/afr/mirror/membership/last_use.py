"""When a replica was last in use, and which of its files were changed afterwards."""

import errno
from collections.abc import Collection
from contextlib import aclosing

from attrs import frozen

from volgraph.graph import ROOT_GFID, ROOT_LOC, Gfid, Iatt, Loc
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.xdata import HANDLE_TIME_KEY
from volgraph.translators.common.cluster import REFUSALS
from volgraph.translators.common.missed_changes import CLOCKS_DIFFER_NS

from .. import superblock
from ..heal.history import history_of
from ..listing import list_directory
from ..query import LOOKED_AT_MAX, copies_with_counters
from ..replica_set import ReplicaSet
from ..scan import walk

log = get_logger("afr")


TOUCHED_MANY = 100
"""Up to this many files with a late ctime always count as edited."""


@frozen
class LastUse:
    """When a replica was last in use, by its own clock."""

    time_ns: int = 0
    """0 if unknown, because only an older release has used the disk."""
    has_own_ctimes: bool = False
    """Whether this is the original disk or a clone. A disk restored by copying has ctimes from the restore."""
    touched: Collection[Gfid] = ()
    """On a disk restored by copying, the files that were changed after the restore."""

    def is_later_than_last_change(self, file: Iatt) -> bool:
        """Return whether the file is unchanged since the last use.

        If that time is unknown, this is a heuristic: a restore sets an old mtime and so leaves a later ctime, whereas
        an edit does not.
        """
        if not self.time_ns:
            return file.ctime_ns > file.mtime_ns + CLOCKS_DIFFER_NS
        # A client clears its last counters just after it stores the time of use.
        is_touched = file.gfid in self.touched
        if self.has_own_ctimes:
            is_touched = file.ctime_ns > self.time_ns + CLOCKS_DIFFER_NS
        return file.mtime_ns <= self.time_ns and not is_touched


async def last_use(afr: ReplicaSet, child: int) -> LastUse:
    time_ns = (await afr.replicas.root(child).load("last_used_ns")).last_used_ns
    if not time_ns:
        return LastUse()
    at_the_top = await list_directory(afr.children[child], afr.replicas.own_call(), ROOT_GFID)
    if any(iatt.ctime_ns <= time_ns for _, iatt in at_the_top):
        return LastUse(time_ns, has_own_ctimes=True)
    return LastUse(time_ns, touched=await _touched(afr, child, time_ns))


async def _touched(afr: ReplicaSet, child: int, used_ns: int) -> Collection[Gfid]:
    """Return the files of a copied disk that were changed in place after the restore, for example by `cp -p`.

    Tools that copy a tree (`cp -a`, rsync, tar) set a directory's attributes after its contents. A file is in two
    directories, its parent and that of its handle, so a ctime later than both means it was changed afterwards. A
    directory modified since `used_ns` may have a ctime later than the restore; for its files, the end of the whole
    restore is used as well.

    Return nothing if the files found are both numerous and the majority, since something like `chmod -R` has then
    touched them all.
    """
    directories, files, restored_ns = {ROOT_GFID: await _root_as_restored(afr, child)}, 0, 0
    later, in_modified = list[Iatt](), list[Iatt]()
    async for listed in walk([afr.children[child]], afr.replicas.own_call()):
        directory = directories.pop(listed.gfid)
        if not (is_modified := directory.mtime_ns > used_ns):
            restored_ns = max(restored_ns, directory.ctime_ns)
        for iatt in listed.objects:
            files += not iatt.is_dir
            if iatt.is_dir:
                directories[iatt.gfid] = iatt
            elif iatt.ctime_ns > directory.ctime_ns:
                later.append(iatt)
            elif is_modified:
                in_modified.append(iatt)
    found = {iatt.gfid for iatt in later if iatt.ctime_ns > await _handle_time(afr, child, iatt)}
    for iatt in sorted(in_modified, key=lambda iatt: iatt.ctime_ns):
        earlier_ns = iatt.ctime_ns - CLOCKS_DIFFER_NS
        if earlier_ns > restored_ns and earlier_ns > await _handle_time(afr, child, iatt):
            found.add(iatt.gfid)
        else:  # a restore copies one file after another without a pause
            restored_ns = max(restored_ns, iatt.ctime_ns)
    return () if len(found) > max(TOUCHED_MANY, files // 2) else found


async def _handle_time(afr: ReplicaSet, child: int, file: Iatt) -> int:
    """Return the ctime of the directory with a file's handle, or the file's own if the brick has no handles.

    Return 0 after any other error, so that the file counts as edited and is not overwritten.
    """
    try:
        reply = await afr.children[child].getxattr(afr.replicas.own_call(), Loc(file.gfid), HANDLE_TIME_KEY)
    except OSError as error:
        log_ignored(log, error)
        return file.ctime_ns if error.errno in (errno.ENODATA, *REFUSALS) else 0
    return int(reply.values[HANDLE_TIME_KEY])


async def _root_as_restored(afr: ReplicaSet, child: int) -> Iatt:
    """Return the root's attributes, with its ctime from before it was marked as rolled back."""
    call = afr.replicas.own_call().with_xdata(superblock.request(afr.stored_name, ["resync"]))
    root = await afr.children[child].lookup(call, ROOT_LOC)
    marker = superblock.decode(afr.stored_name, root.xdata).resync
    if marker is None or not marker.is_outdated or not marker.began_ns:
        return root.iatt
    return root.iatt.replaced(ctime_ns=marker.began_ns)


# --- evidence of divergence -------------------------------------------------------------------------------------------
# The operator needs to know whether two replicas may have diverged.
#
# Without overlapping quorums, each replica of a pair can be used alone, and the other cannot know of the changes made
# then. But a replica does know until when both were identical: if it has never blamed the other, both received every
# change that it received. The operator is shown that time and can tell whether the other replica was used since.


async def last_change(afr: ReplicaSet) -> float | None:
    """Return the Unix time at which an online replica was last changed or fully compared, or None if unknown."""
    used = [(await last_use(afr, child)).time_ns / 1e9 for child in sorted(afr.replicas.up)]
    return max(*used, (await history_of(afr)).compared_at, 0.0) or None


async def has_missed_something(afr: ReplicaSet, child: int, marked: Collection[Gfid]) -> bool:
    """Return whether the online replicas took a change without this one, meaning someone chose to continue.

    `marked` holds the objects that may have changelog counters.
    """
    async with aclosing(copies_with_counters(afr, sorted(marked)[:LOOKED_AT_MAX])) as found:
        async for _, copies in found:
            if any(any(copy.record.pending[child]) for copy in copies.values()):
                return True
    return False
