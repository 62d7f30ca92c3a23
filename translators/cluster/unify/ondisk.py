"""What a unify stores for itself: internal xattr keys, reserved root entries and the intent journal.

Each xattr key contains the name of the unify. The reserved entries are in the roots of the namespace and the children,
and are hidden from callers.
"""

import errno
import itertools
import os
from collections.abc import Iterator
from contextlib import suppress
from struct import Struct

from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Entries, Fd, Gfid, Loc, Translator, host, write_in_full
from volgraph.graph.helpers import NO_FILES
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.status import refusal
from volgraph.translators.common.disk_list import DISK_ID_PREFIX, DISK_LIST_PREFIX

log = get_logger("unify")


class InternalKeys:
    def __init__(self, unify: str) -> None:
        self.intent = f"trusted.volgraph.{unify}.intent"
        """On a namespace entry: the operation in progress (see `Intent`)."""
        self.location = f"trusted.volgraph.{unify}.label"
        """On a file's namespace entry: its disk, size and mtime (see `LocationRecord`)."""
        self.blames = f"trusted.volgraph.{unify}.blames."
        """On a file's namespace entry, as a prefix to an afr key: the file has pending counters under that key."""
        self.incomplete = f"trusted.volgraph.{unify}.incomplete"
        """On a namespace directory that is being adopted, until it has its owner, mode and ACLs."""
        self.backlog_entry = f"trusted.volgraph.{unify}.debt"
        """On a backlog entry (see `BacklogEntry`)."""
        self.disk_id = DISK_ID_PREFIX + unify
        """On the root of a child: its disk id."""
        self.generation = f"trusted.volgraph.disk-milestone.{unify}"
        """On the root of a child: its generation number."""
        self.probe = f"trusted.volgraph.disk-probe.{unify}"
        """On the root of a child, briefly: detects two children that are the same directory."""
        self.disk_list = DISK_LIST_PREFIX + unify
        """On the root of the namespace, like all following keys: the disk list."""
        self.generation_record = f"trusted.volgraph.disks-milestones.{unify}"
        """The generation number of the namespace, and that of each disk."""
        self.lost = f"trusted.volgraph.disks-lost.{unify}"
        """Present while `Members.may_have_lost` is true."""
        self.few = f"trusted.volgraph.disks-few.{unify}"
        """Present while `Members.has_too_few_copies` is true."""
        self.duplicates = f"trusted.volgraph.disks-doubles.{unify}"
        """Present while `Members.may_have_duplicates` is true."""
        self.adoption = f"trusted.volgraph.disks-adoption.{unify}"
        """Present while an adoption is unfinished: the version, `1`, then `Members.unadopted`, separated by spaces."""
        self.of_namespace = (
            self.disk_list,
            self.lost,
            self.few,
            self.duplicates,
            self.adoption,
            self.generation_record,
        )
        """All keys on the root of the namespace."""
        self.all = frozenset(
            (
                self.intent,
                self.location,
                self.incomplete,
                self.backlog_entry,
                self.disk_id,
                self.generation,
                self.probe,
                *self.of_namespace,
            )
        )
        """The keys that callers can neither read nor change."""


# --- reserved entries -------------------------------------------------------------------------------------------------

BACKLOG_DIR = Loc(parent=ROOT_GFID, name=b".volgraph-debts")
"""The backlog directory. It exists only while the backlog has entries."""
JOURNAL = Loc(parent=ROOT_GFID, name=b".volgraph-journal")
"""The intent journal of a process with exclusive access. It exists only while that process runs, or after a crash."""

HIDDEN = frozenset((BACKLOG_DIR.name, JOURNAL.name))
STAGING = Loc(parent=ROOT_GFID, name=b".volgraph-moving")
"""The staging directory on a child, for copies that are not complete yet."""
RESERVED = HIDDEN | {STAGING.name}
LOST_AND_FOUND = Loc(parent=ROOT_GFID, name=b"lost+found")
"""Belongs to the local file system of a disk. The one in the namespace has no gfid, and is hidden."""


def is_hidden(loc: Loc) -> bool:
    return loc.name in HIDDEN and loc.parent == ROOT_GFID


async def is_empty(node: Translator, call: Call, gfid: Gfid = ROOT_GFID) -> bool:
    """Return whether a directory on this node is empty. In the root, `lost+found` is ignored."""
    fd = Fd(gfid, is_dir=True)
    await node.opendir(call, Loc(gfid), fd)
    try:
        names = {entry.name for entry in (await node.readdir(call, fd, 4096, 0)).entries}
        return not (names - NO_FILES if gfid == ROOT_GFID else names)
    finally:
        node.release(fd)


def refuse_reserved(call: Call, new: Loc) -> None:
    """Raise EPERM if an application creates a reserved name, as the object would be hidden or removed.

    Calls from translators (negative pid) are allowed.
    """
    if new.name in RESERVED and new.parent == ROOT_GFID and not call.internal:
        raise refusal(errno.EPERM, f"the name {host.fsdecode(new.name)} is reserved by cluster/unify")


async def listed(namespace: Translator, attributes: bool, call: Call, fd: Fd, size: int, offset: int) -> Entries:
    """Return one page of a namespace listing, without hidden entries.

    An empty page would end the listing, so if all entries are filtered out, the next page is returned.
    """
    page = await (namespace.readdirp if attributes else namespace.readdir)(call, fd, size, offset)
    if fd.gfid == ROOT_GFID:
        entries = [entry for entry in page.entries if not await _is_left_out(namespace, entry.name)]
        if page.entries and not entries and not page.end:
            return await listed(namespace, attributes, call, fd, size, page.entries[-1].offset)
        page.entries = entries
    return page


async def _is_left_out(namespace: Translator, name: bytes) -> bool:
    if name == LOST_AND_FOUND.name:
        try:
            await namespace.lookup(Call(), LOST_AND_FOUND)
        except OSError as error:
            return error.errno == errno.ENODATA
    return name in HIDDEN


# --- intent journal ---------------------------------------------------------------------------------------------------
# The journal is one file in the namespace, used by a process with exclusive access.
#
# While that process runs, no other client can encounter its intents. So they need not be xattrs on the objects, which
# take several times as long to write. Each operation in progress has one record in the journal.
#
# If the process crashes, the journal remains. Before the next process reads any name, it moves the intents to their
# objects (see `recover_journal`), where they are recovered like any other.

RECORD_BYTES = 1024
"""Size of a record slot. It is enough for an intent, which has at most two names."""
_HEAD = Struct(">16sH")
"""Record header: the gfid, and the length of the intent that follows."""
_EMPTY = _HEAD.pack(NULL_GFID, 0)


class Journal:
    """The journal of this process. `in_progress` maps each gfid to its encoded intent."""

    def __init__(self, unify: Translator, namespace: Translator, call: Call) -> None:
        self.in_progress: dict[Gfid, bytes] = {}
        self._unify = unify
        self._namespace = namespace
        self._call = call
        self._file: Fd | None = None
        self._places: dict[Gfid, int] = {}
        """The slot number of each gfid's record."""
        self._free: list[int] = []
        self._numbers = itertools.count()

    @property
    def is_open(self) -> bool:
        """Whether the journal file has been created, which happens on the first operation."""
        return self._file is not None

    @property
    def gfid(self) -> Gfid | None:
        return None if self._file is None else self._file.gfid

    async def add(self, gfid: Gfid, intent: bytes) -> bool:
        """Journal an intent. Return False if that fails: the caller must then write the intent to the object."""
        place = self._free.pop() if self._free else next(self._numbers)
        self._places[gfid], self.in_progress[gfid] = place, intent
        try:
            file = self._file or await self._made()
            record = _HEAD.pack(gfid, len(intent)) + intent
            if (await self._namespace.writev(self._call, file, record, place * RECORD_BYTES)).count < len(record):
                await self.remove(gfid)  # combined with an older record, a partial write could parse as another intent
                return False
        except OSError as error:
            if error.errno == errno.EBADF and self._file is not None:  # the namespace went down since the open
                self._file = Fd(self._file.gfid, os.O_RDWR)
            self.drop(gfid)
            return False
        return True

    async def _made(self) -> Fd:
        file, call = Fd(flags=os.O_RDWR), self._call.with_xdata({"gfid-req": self._unify.seams.new_gfid()})
        made = await self._namespace.create(call, JOURNAL, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600, 0, file)
        file.gfid = made.iatt.gfid
        self._file = file
        return file

    async def remove(self, gfid: Gfid) -> None:
        """Erase the record of a completed operation. If that fails, the next process finds nothing left to do."""
        del self.in_progress[gfid]
        place = self._places.pop(gfid)
        if self._file is not None:
            with best_effort(log):
                await write_in_full(self._namespace, self._call, self._file, _EMPTY, place * RECORD_BYTES)
        self._free.append(place)  # only now: otherwise this write could land after that of the slot's next record

    def drop(self, gfid: Gfid) -> None:
        """Free the record of an object that no longer exists. There is no need to erase it."""
        if self.in_progress.pop(gfid, None) is not None:
            self._free.append(self._places.pop(gfid))

    # --- startup and shutdown -----------------------------------------------------------------------------------------

    async def left(self) -> list[tuple[Gfid, bytes]] | None:
        """Return the records that a crashed process left, or None if there is no journal other than our own."""
        if self._file is not None:
            return None
        try:
            found = (await self._namespace.lookup(self._call, JOURNAL)).iatt
        except FileNotFoundError:
            return None
        text = b""
        while more := (await self._namespace.readv(self._call, Fd(found.gfid), found.size, len(text))).data:
            text += more
        return list(_records(text))

    async def discard(self) -> None:
        """Delete the journal file."""
        with suppress(FileNotFoundError):  # another client has already deleted it
            await self._namespace.unlink(self._call, JOURNAL)

    async def close(self) -> None:
        """Close the journal at shutdown. Keep the file if an operation is incomplete, so that it is recovered."""
        if self._file is None:
            return
        self._namespace.release(self._file)
        if not self.in_progress:
            with best_effort(log):
                await self.discard()


def _records(text: bytes) -> Iterator[tuple[Gfid, bytes]]:
    for start in range(0, len(text) - _HEAD.size, RECORD_BYTES):
        gfid, length = _HEAD.unpack_from(text, start)
        if length:
            begin = start + _HEAD.size
            yield Gfid(gfid), text[begin : begin + length]
