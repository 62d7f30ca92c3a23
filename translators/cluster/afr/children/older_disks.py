"""A disk with an older state of the volume: it was restored from a backup, or put back after another one had its place,
or after it was forgotten.

Most of its files are earlier states of the volume's files. A heal overwrites these, and keeps nothing beside. But a
person may have edited some of them since, and nobody else has that work. So before the heal it is put on record of each
file which of the two it is. It counts as an earlier state only if all of this holds:

1. It was written before the disk last took part. While a copy takes part, the time stands on its root. A program may
   give a file an old time, such as `cp -p`. Then the ctime tells (see `_touched`).
2. It is not newer than the volume's file.
3. It blames no other copy. If it does, this disk alone has taken a change, and the others have not got it.

Whatever else differs from the volume's file is kept beside it. That may be an old file, too, if a backup was made while
the volume was in use: the time on the root is up to ten minutes behind.

Most programs save a file anew, and rename it over the old one. So at many names such a disk has another object than the
volume. The same rule holds for these.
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
"""So many names are put on record in one message."""

TIME = struct.Struct(">Q")


async def time_of_use(afr: ReplicaSet, child: int) -> bytes:
    """The value for the root of a copy that takes part now, by the clock of its disk. A disk of this host has ours."""
    is_remote = any(node.remote for node in children_first(afr.children[child]))
    return TIME.pack(max(0, await afr.clocks.time_on(child) if is_remote else afr.seams.clock.time_ns()))


@frozen
class LastUse:
    """When a copy last took part, by the clock of its disk."""

    time_ns: int = 0
    """0: that is not known, as only an older version has used the disk."""
    has_own_ctimes: bool = False
    """The disk itself is back, or a clone of it. On one that was restored by copying, all ctimes are of that day."""
    touched: Collection[Gfid] = ()
    """On such a disk, the files that were changed after it was restored."""

    def is_later_than_last_change(self, file: Iatt) -> bool:
        """Has nobody changed this file since? If the time of use is not known, the answer is a guess: a restore sets
        the mtime after the last write, and so the ctime is later. After an edit it is not."""
        if not self.time_ns:
            return file.ctime_ns > file.mtime_ns + CLOCKS_DIFFER_NS
        # The last marks of a session are taken back just after the time was noted.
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
    """The files of a copied disk that were changed in place since, such as by `cp -p` of another version.

    Whatever copies a tree, such as `cp -a`, rsync or tar, gives each directory its attributes after all that is in it.
    A file is in two: in its own, and in that of its handle. So a file with a later ctime than both was changed
    afterwards. If a directory has been modified since `used_ns`, its ctime may be later than the restore. Then the end
    of the whole restore counts as well.

    None if these are most files of the disk, and many: then something else has touched all, such as `chmod -R`.
    """
    node, call = afr.children[child], afr.copies.own_call()
    directories, files, restored_ns = [await _root_as_restored(afr, child)], 0, 0
    later, in_modified = list[Iatt](), list[Iatt]()
    while directories:
        await anyio.lowlevel.checkpoint()  # else other tasks would not run while a brick answers at once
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
        else:  # a restore goes from one file to the next without a pause
            restored_ns = max(restored_ns, iatt.ctime_ns)
    return () if len(found) > max(MANY, files // 2) else found


async def _handle_time(afr: ReplicaSet, child: int, file: Iatt) -> int:
    """Return the ctime of the directory with a file's handle, or the file's own if the brick has no handles."""
    with suppress(OSError):
        reply = await afr.children[child].getxattr(afr.copies.own_call(), Loc(file.gfid), HANDLE_TIME_KEY)
        return int(reply.values[HANDLE_TIME_KEY])
    return file.ctime_ns


async def _root_as_restored(afr: ReplicaSet, child: int) -> Iatt:
    """The attributes of the root, with the ctime from before it was marked as that of a restored disk."""
    key = afr.copies.keys.filling
    root = await afr.children[child].lookup(afr.copies.own_call().with_xdata({key: 1}), ROOT_LOC)
    mark = Unfilled.read((root.xdata or {}).get(key))
    return root.iatt.replaced(ctime_ns=mark.began_ns) if mark and mark.is_behind and mark.began_ns else root.iatt


@define(eq=False)
class OlderDisk:
    """Tells the witnesses what a child holds that has an older state."""

    afr: ReplicaSet
    child: int
    witnesses: Collection[int]
    last_use: LastUse
    _own_changes: dict[Gfid, Sequence[Missed]] = field(init=False, factory=dict)
    """By directory in which this disk alone has taken changes: what it has on record of them."""

    def _is_earlier(self, old: Iatt, now: Iatt) -> bool:
        is_newer = old.mtime_ns > now.mtime_ns + CLOCKS_DIFFER_NS
        return not is_newer and self.last_use.is_later_than_last_change(old)

    def _is_same_write(self, old: Iatt, now: Iatt) -> bool:
        """Not said of a file of the last minute: two writes are more likely then than damage."""
        is_recent = self.afr.seams.clock.time_ns() - now.mtime_ns < 60 * 10**9
        return abs(old.mtime_ns - now.mtime_ns) <= ALIKE_NS and not is_recent

    async def state_of(self, old: Iatt, record: Record) -> Stood:
        """What is to be put on record of a file, before the witnesses blame this copy for it: the earlier state that it
        is, or `NOTHING`, if a person may have written it. `record`: the marks that it bears.

        What is on record already is about a time before the disk was put in, perhaps about another disk in its place.
        It is deleted: "the volume has written this copy" would have a heal overwrite what this disk alone has."""
        call, keys = self.afr.copies.own_call(), self.afr.copies.keys
        try:
            asking = call.with_xdata(keys.asked)
            found = await self.afr.children[min(self.witnesses)].lookup(asking, Loc(old.gfid))
        except OSError as error:
            if error.errno in ABSENT:
                return Stood.of(old)  # the volume has removed it: it comes back, and nothing is overwritten
            raise
        if any(Record.read(keys, found.xdata).pending[self.child]):
            await forget(self.afr, call, old.gfid, [self.child], self.witnesses)
        if any(record.pending[other][Kind.DATA] for other in self.witnesses):
            return NOTHING
        if self._is_same_write(old, found.iatt):
            return NOTHING  # if the bytes differ, a disk has damaged them: perhaps the other one
        return Stood.of(old) if self._is_earlier(old, found.iatt) else NOTHING

    async def is_ahead(self, old: Iatt, record: Record) -> bool:
        """Has this disk taken the last change of a file, and none of the witnesses any since? That is so if a person
        has accepted an empty mount point, as the disk was only not mounted. It blames the witnesses, and they still
        hold what stood there then. So its version is the newer one, and the witnesses get it."""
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
        """`record`: the marks that the directory bears. They are about to be deleted, with what is on record there."""
        if any(record.pending[other][Kind.ENTRY] for other in self.witnesses):
            call, node = self.afr.copies.own_call(), self.afr.children[self.child]
            self._own_changes[gfid] = await read_record(node, call, gfid)

    async def tell_replaced_files(self, directory: Gfid) -> None:
        """Put on record which files of a directory the volume has replaced since."""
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
        """The other way round, for files that this disk alone has replaced: each witness that still has the one of
        before gets the new one (see `is_ahead`)."""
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
