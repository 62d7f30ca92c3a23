"""The intent journal: one file in the namespace, used by a process with exclusive access.

While that process runs, no other client can encounter its intents. So they need not be xattrs on the objects, which
take several times as long to write. Each operation in progress has one record in the journal.

If the process crashes, the journal remains. Before the next process reads any name, it moves the intents to their
objects (see `hand_over`), where they are recovered like any other.
"""

from __future__ import annotations

import errno
import itertools
import os
from collections.abc import Iterator
from contextlib import suppress
from struct import Struct
from typing import Any

from volgraph.graph import NULL_GFID, Call, Fd, Gfid, Translator
from volgraph.graph.in_full import write_in_full

from .hidden import JOURNAL

RECORD_BYTES = 1024
"""Size of a record slot. It is enough for an intent, which has at most two names."""
ERASE_SECONDS = 0.5
"""Maximum time for which the record of a completed operation remains."""
_HEAD = Struct(">16sH")
"""Record header: the gfid, and the length of the intent that follows."""
_EMPTY = _HEAD.pack(NULL_GFID, 0)


class Journal:
    """The journal of this process. `under_way` maps each gfid to its encoded intent."""

    def __init__(self, unify: Translator, namespace: Translator, call: Call) -> None:
        self.under_way: dict[Gfid, bytes] = {}
        self._unify = unify
        self._namespace = namespace
        self._call = call
        self._file: Fd | None = None
        self._places: dict[Gfid, int] = {}
        """The slot number of each gfid's record."""
        self._free: list[int] = []
        self._numbers = itertools.count()
        self._shared = -1
        """The slot that `write_at_once` uses, or -1."""
        self._is_shared_used = self._will_erase = False

    @property
    def is_open(self) -> bool:
        """Whether the journal file has been created, which happens on the first operation."""
        return self._file is not None

    async def add(self, gfid: Gfid, intent: bytes) -> bool:
        """Journal an intent. Return False if that fails: the caller must then write the intent to the object."""
        self._erase_shared()
        if self._is_shared_used:  # it may be for this object, and recovery would pick either of two records
            return False
        place = self._free_place()
        self._places[gfid], self.under_way[gfid] = place, intent
        try:
            file = self._file or await self._made()
            record = _HEAD.pack(gfid, len(intent)) + intent
            if (await self._namespace.writev(self._call, file, record, place * RECORD_BYTES)).count < len(record):
                await self.remove(gfid)  # combined with an older record, a partial write could parse as another intent
                return False
        except OSError as error:
            self._learn_from(error)
            self.drop(gfid)
            return False
        return True

    def _free_place(self) -> int:
        return self._free.pop() if self._free else next(self._numbers)

    def _learn_from(self, error: OSError) -> None:
        if error.errno == errno.EBADF and self._file is not None:  # the namespace went down after the file was opened
            self._file = Fd(self._file.gfid, os.O_RDWR)

    async def _made(self) -> Fd:
        file, call = Fd(flags=os.O_RDWR), self._call.with_xdata({"gfid-req": self._unify.seams.new_gfid()})
        made = await self._namespace.create(call, JOURNAL, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600, 0, file)
        file.gfid = made.iatt.gfid
        self._file = file
        return file

    async def remove(self, gfid: Gfid) -> None:
        """Erase the record of a completed operation. If that fails, the next process finds nothing left to do."""
        del self.under_way[gfid]
        place = self._places.pop(gfid)
        try:
            if self._file is not None:
                await write_in_full(self._namespace, self._call, self._file, _EMPTY, place * RECORD_BYTES)
        except OSError:
            pass
        self._free.append(place)  # only now: otherwise this write could land after that of the slot's next record

    def drop(self, gfid: Gfid) -> None:
        """Free the record of an object that no longer exists. There is no need to erase it."""
        if self.under_way.pop(gfid, None) is not None:
            self._free.append(self._places.pop(gfid))

    # --- synchronous operations (see `create_at_once`) ----------------------------------------------------------------

    def write_at_once(self, gfid: Gfid, intent: bytes) -> bool:
        """Journal the intent of a synchronous operation. Return False if it was not written.

        Such operations never overlap, so they share one slot. The record is erased after a delay, as the next operation
        usually overwrites it first. Until then it is as harmless as a record left by a power failure: the next process
        finds nothing left to do.
        """
        if self._file is None:
            return False
        if not self._will_erase:
            self._will_erase = True
            self._unify.tasks.start_daemon(self._erase_soon())
        if self._shared < 0:
            self._shared = self._free_place()
        self._is_shared_used = True
        return self._write_shared(_HEAD.pack(gfid, len(intent)) + intent)

    def keep(self, gfid: Gfid, intent: bytes) -> None:
        """Assign the shared slot to a synchronous operation that failed midway, so that its record is preserved."""
        self._places[gfid], self.under_way[gfid] = self._shared, intent
        self._shared, self._is_shared_used = -1, False

    def _write_shared(self, record: bytes) -> bool:
        assert self._file is not None
        try:
            written: Any = self._namespace.writev(self._call, self._file, record, self._shared * RECORD_BYTES)
        except OSError as error:
            self._learn_from(error)
            return False
        return bool(written.value.count == len(record))

    def _erase_shared(self) -> None:
        if self._is_shared_used:
            self._is_shared_used = not self._write_shared(_EMPTY)

    async def _erase_soon(self) -> None:
        await self._unify.seams.clock.sleep(ERASE_SECONDS)
        self._will_erase = False
        self._erase_shared()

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
        self._erase_shared()
        self._namespace.release(self._file)
        if not self.under_way:
            with suppress(OSError):
                await self.discard()


def _records(text: bytes) -> Iterator[tuple[Gfid, bytes]]:
    for start in range(0, len(text) - _HEAD.size, RECORD_BYTES):
        gfid, length = _HEAD.unpack_from(text, start)
        if length:
            begin = start + _HEAD.size
            yield Gfid(gfid), text[begin : begin + length]
