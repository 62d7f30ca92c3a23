"""Classification of the files on a disk that holds an earlier state of the volume.

Such a disk was restored from a backup, or has returned after being replaced or removed. Most of its files are earlier
versions of the volume's files, which a heal overwrites without saving a conflict copy. But some may have been edited
since, and exist nowhere else. So before the heal, each file is journaled as one or the other. A file counts as an
earlier version only if all of these hold:

1. It was written before the disk's time of last use, which is stored on its root. A tool such as `cp -p` can give a
   file an old mtime, so the ctime is checked too (see `_touched`).
2. It is not newer than the volume's file.
3. It blames no other replica. If it does, it has a change that only this disk received.

Any other file that differs from the volume's is saved as a conflict copy. That can include old files if the backup was
taken while the volume was in use, because the time of last use lags by up to ten minutes.

Most applications save a file by renaming a new one over it, so many names on such a disk refer to a different object
than in the volume. The same rule applies to those.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Sequence
from contextlib import suppress

import anyio.lowlevel

from volgraph.graph import ROOT_GFID, ROOT_LOC, Gfid, Iatt, Loc, Translator, XattropKind, children_first
from volgraph.graph.keys import HANDLE_TIME_KEY
from volgraph.graph.lazy_attrs import define, field, frozen
from volgraph.graph.missed import ALIKE_NS, CLOCKS_DIFFER_NS, MISSED_KEY, NOTHING, Missed, Stood, copy_tag, pack

from ..changelog import Kind, Record
from ..healing.counted_edits import MANY
from ..on_record import forget, read_record
from ..reads.inspecting import ABSENT
from ..reads.listing import inside, list_directory
from ..replica_set import ReplicaSet
from .filling import Unfilled

AT_ONCE = 500
"""The number of entries journaled per message."""

TIME = struct.Struct(">Q")


async def time_of_use(afr: ReplicaSet, child: int) -> bytes:
    """Return the encoded current time by the replica's clock, for its root. A local disk uses our clock."""
    is_remote = any(node.remote for node in children_first(afr.children[child]))
    return TIME.pack(max(0, await afr.clocks.time_on(child) if is_remote else afr.seams.clock.time_ns()))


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
    node, call, key = afr.children[child], afr.copies.own_call(), afr.copies.keys.used
    value = b""
    with suppress(OSError):
        value = (await node.getxattr(call, ROOT_LOC, key)).values[key]
    if len(value) != TIME.size:
        return LastUse()
    (time_ns,) = TIME.unpack(value)
    at_the_top = await list_directory(node, call, ROOT_GFID)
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
    node, call = afr.children[child], afr.copies.own_call()
    directories, files, restored_ns = [await _root_as_restored(afr, child)], 0, 0
    later, in_modified = list[Iatt](), list[Iatt]()
    while directories:
        await anyio.lowlevel.checkpoint()  # yield to other tasks even if the brick replies immediately
        directory = directories.pop()
        if not (is_modified := directory.mtime_ns > used_ns):
            restored_ns = max(restored_ns, directory.ctime_ns)
        for iatt in await inside(node, call, directory.gfid):
            files += not iatt.is_dir
            if iatt.is_dir:
                directories.append(iatt)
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
    return () if len(found) > max(MANY, files // 2) else found


async def _handle_time(afr: ReplicaSet, child: int, file: Iatt) -> int:
    """Return the ctime of the directory with a file's handle, or the file's own if the brick has no handles."""
    with suppress(OSError):
        reply = await afr.children[child].getxattr(afr.copies.own_call(), Loc(file.gfid), HANDLE_TIME_KEY)
        return int(reply.values[HANDLE_TIME_KEY])
    return file.ctime_ns


async def _root_as_restored(afr: ReplicaSet, child: int) -> Iatt:
    """Return the root's attributes, with its ctime from before it was marked as rolled back."""
    key = afr.copies.keys.filling
    root = await afr.children[child].lookup(afr.copies.own_call().with_xdata({key: 1}), ROOT_LOC)
    mark = Unfilled.read((root.xdata or {}).get(key))
    return root.iatt.replaced(ctime_ns=mark.began_ns) if mark and mark.is_behind and mark.began_ns else root.iatt


@define(eq=False)
class OlderDisk:
    """Journals, on the other replicas (`witnesses`), what a child with an earlier state holds."""

    afr: ReplicaSet
    child: int
    witnesses: Collection[int]
    last_use: LastUse
    _own_changes: dict[Gfid, Sequence[Missed]] = field(init=False, factory=dict)
    """This disk's journal for each directory in which it has changes that the witnesses missed."""

    def _is_earlier(self, old: Iatt, now: Iatt) -> bool:
        is_newer = old.mtime_ns > now.mtime_ns + CLOCKS_DIFFER_NS
        return not is_newer and self.last_use.is_later_than_last_change(old)

    def _is_same_write(self, old: Iatt, now: Iatt) -> bool:
        """Return whether two copies have the mtime of the same write.

        False for a file modified in the last minute, where two separate writes are more likely than corruption.
        """
        is_recent = self.afr.seams.clock.time_ns() - now.mtime_ns < 60 * 10**9
        return abs(old.mtime_ns - now.mtime_ns) <= ALIKE_NS and not is_recent

    async def state_of(self, old: Iatt, record: Record) -> Stood:
        """Return the pre-image to journal for a file before the witnesses blame this replica for it.

        That is the file's own state if it is an earlier version, or `NOTHING` if it may have been edited out of band.
        `record` is its changelog.

        Existing journal entries predate this disk's return and may describe another disk in its position. They are
        deleted, because an entry saying that the volume wrote this copy would let a heal overwrite data that only this
        disk has.
        """
        call, keys = self.afr.copies.own_call(), self.afr.copies.keys
        try:
            asking = call.with_xdata(keys.asked)
            found = await self.afr.children[min(self.witnesses)].lookup(asking, Loc(old.gfid))
        except OSError as error:
            if error.errno in ABSENT:
                return Stood.of(old)  # removed from the volume: it is restored, and nothing is overwritten
            raise
        if any(Record.read(keys, found.xdata).pending[self.child]):
            await forget(self.afr, call, old.gfid, [self.child], self.witnesses)
        if any(record.pending[other][Kind.DATA] for other in self.witnesses):
            return NOTHING
        if self._is_same_write(old, found.iatt):
            return NOTHING  # if the data differs, one disk has corrupted it, possibly the other one
        return Stood.of(old) if self._is_earlier(old, found.iatt) else NOTHING

    async def is_ahead(self, old: Iatt, record: Record) -> bool:
        """Return whether this disk has the latest change of a file and no witness has changed it since.

        This happens when the operator accepted an empty mount point while the disk was merely unmounted. The disk
        blames the witnesses, and they still match its journaled pre-images. Its version is then the newer one and is
        healed to them.
        """
        if not all(record.pending[other][Kind.DATA] for other in self.witnesses):
            return False
        call, keys = self.afr.copies.own_call(), self.afr.copies.keys
        missed = {entry.copy: entry.stood for entry in await read_record(self.afr.children[self.child], call, old.gfid)}
        for witness in self.witnesses:
            stood = missed.get(copy_tag(keys.pending[witness]))
            try:
                found = await self.afr.children[witness].lookup(call.with_xdata(keys.asked), Loc(old.gfid))
            except OSError as error:
                if error.errno in ABSENT:
                    return False
                raise
            now = Record.read(keys, found.xdata)
            if (
                stood is None
                or any(now.pending[self.child])
                or not await self.afr.clocks.is_still(witness, found.iatt, stood)
            ):
                return False
        return True

    async def know_directory(self, gfid: Gfid, record: Record) -> None:
        """Save a directory's journal if its changelog, `record`, blames a witness. Both are about to be deleted."""
        if any(record.pending[other][Kind.ENTRY] for other in self.witnesses):
            call, node = self.afr.copies.own_call(), self.afr.children[self.child]
            self._own_changes[gfid] = await read_record(node, call, gfid)

    async def tell_replaced_files(self, directory: Gfid) -> None:
        """Journal the files in a directory that the volume has since replaced."""
        if directory in self._own_changes:
            await self._tell_own_files(directory)
            return
        old, now = await self._files(self.child, directory), await self._files(min(self.witnesses), directory)
        tag = copy_tag(self.afr.copies.keys.pending[self.child])
        missed = [
            Missed(name, tag, Stood.of(iatt))
            for name, iatt in sorted(old.items())
            if name in now and iatt.gfid != now[name].gfid and self._is_earlier(iatt, now[name])
        ]
        owed = self.afr.copies.keys.owed([self.child], [Kind.ENTRY])
        for start in range(0, len(missed), AT_ONCE):
            telling = self.afr.copies.own_call().with_xdata({MISSED_KEY: pack(missed[start : start + AT_ONCE])})
            for witness in sorted(self.witnesses):
                await self.afr.children[witness].xattrop(telling, Loc(directory), XattropKind.ADD_ARRAY, owed)

    async def _tell_own_files(self, directory: Gfid) -> None:
        """Journal the files that only this disk has replaced (see `is_ahead`).

        Each witness that still has the previous file is blamed, so that it receives the new one.
        """
        own, node = await self._files(self.child, directory), self.afr.children[self.child]
        for witness in sorted(self.witnesses):
            there, tag = await self._files(witness, directory), copy_tag(self.afr.copies.keys.pending[witness])
            missed = [
                entry
                for entry in self._own_changes[directory]
                if entry.copy == tag
                and entry.name in own.keys() & there.keys()
                and await self.afr.clocks.is_still(witness, there[entry.name], entry.stood)
            ]
            owed = self.afr.copies.keys.owed([witness], [Kind.ENTRY])
            for start in range(0, len(missed), AT_ONCE):
                telling = self.afr.copies.own_call().with_xdata({MISSED_KEY: pack(missed[start : start + AT_ONCE])})
                await node.xattrop(telling, Loc(directory), XattropKind.ADD_ARRAY, owed)

    async def _files(self, child: int, directory: Gfid) -> dict[bytes, Iatt]:
        node: Translator = self.afr.children[child]
        try:
            found = await list_directory(node, self.afr.copies.own_call(), directory)
        except OSError as error:
            if error.errno in ABSENT:
                return {}
            raise
        return {name: iatt for name, iatt in found if iatt.is_file}
