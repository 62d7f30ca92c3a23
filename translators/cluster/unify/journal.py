"""The intents of a program that has the disks to itself. They stand in one file of the namespace, the journal.

As long as the program lives, nobody else can meet an intent. So it need not stand on the object itself, where it takes
several times as long to write. Each change under way has a record in the journal.

If the program dies, the journal stays. Before the next one reads any name, it writes the intents onto the objects (see
`hand_over` in intents.py): there they are met like all others.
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
"""The room of a record: an intent has two names at most."""
ERASE_SECONDS = 0.5
"""How long the record of a complete change stays at most."""
_HEAD = Struct(">16sH")
"""The object, and the length of its intent, which follows."""
_EMPTY = _HEAD.pack(NULL_GFID, 0)


class Journal:
    """`under_way`: by object, its intent as bytes."""

    def __init__(self, unify: Translator, namespace: Translator, call: Call) -> None:
        self.under_way: dict[Gfid, bytes] = {}
        self._unify = unify
        self._namespace = namespace
        self._call = call
        self._file: Fd | None = None
        self._places: dict[Gfid, int] = {}
        """By object, the number of its record."""
        self._free: list[int] = []
        self._numbers = itertools.count()
        self._shared = -1
        """The number of the record of `write_at_once`, if there is one."""
        self._is_shared_used = self._will_erase = False

    @property
    def is_open(self) -> bool:
        """True from the first change on."""
        return self._file is not None

    async def add(self, gfid: Gfid, intent: bytes) -> bool:
        """False if the journal cannot be written: then the intent has to stand on the object."""
        self._erase_shared()
        if self._is_shared_used:  # it may be about this object, and of two records the next program would take any
            return False
        place = self._free_place()
        self._places[gfid], self.under_way[gfid] = place, intent
        try:
            file = self._file or await self._made()
            record = _HEAD.pack(gfid, len(intent)) + intent
            if (await self._namespace.writev(self._call, file, record, place * RECORD_BYTES)).count < len(record):
                await self.remove(gfid)  # with the rest of an older record, this part could pass for another intent
                return False
        except OSError as error:
            self._learn_from(error)
            self.drop(gfid)
            return False
        return True

    def _free_place(self) -> int:
        return self._free.pop() if self._free else next(self._numbers)

    def _learn_from(self, error: OSError) -> None:
        if error.errno == errno.EBADF and self._file is not None:  # the namespace was down since it was opened
            self._file = Fd(self._file.gfid, os.O_RDWR)

    async def _made(self) -> Fd:
        file, call = Fd(flags=os.O_RDWR), self._call.with_xdata({"gfid-req": self._unify.seams.new_gfid()})
        made = await self._namespace.create(call, JOURNAL, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600, 0, file)
        file.gfid = made.iatt.gfid
        self._file = file
        return file

    async def remove(self, gfid: Gfid) -> None:
        """The change is complete. If its record stays, the next program finds nothing left to do."""
        del self.under_way[gfid]
        place = self._places.pop(gfid)
        try:
            if self._file is not None:
                await write_in_full(self._namespace, self._call, self._file, _EMPTY, place * RECORD_BYTES)
        except OSError:
            pass
        self._free.append(place)  # not before: this write could otherwise come after that of the next record

    def drop(self, gfid: Gfid) -> None:
        """The same where the object is gone: then its record says nothing any more."""
        if self.under_way.pop(gfid, None) is not None:
            self._free.append(self._places.pop(gfid))

    # --- changes in which nothing waits (see at_once.py) --------------------------------------------------------------

    def write_at_once(self, gfid: Gfid, intent: bytes) -> bool:
        """False: it was not written. One such change follows the other, so they share a record.

        It is erased a moment later, as the next one mostly overwrites it before. Meanwhile it does no more harm than
        one that a loss of power has left: the next program finds nothing left to do.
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
        """Such a change has failed in the middle: the record is its own from now on."""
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

    # --- the start and the end of a program ---------------------------------------------------------------------------

    async def left(self) -> list[tuple[Gfid, bytes]] | None:
        """What a program has left that died; None if there is no journal but the own one."""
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
        """Nothing of it is needed any more."""
        with suppress(FileNotFoundError):  # another client has done the same
            await self._namespace.unlink(self._call, JOURNAL)

    async def close(self) -> None:
        """The program ends. If a change could not be completed, the next one has to know of it."""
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
