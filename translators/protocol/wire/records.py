"""Record marking: cuts the bytes of a stream into records."""

from __future__ import annotations

from sys import getrefcount

from volgraph.graph import Buffer, ProtocolError

from .xdr import WORD

LAST = 0x80000000
LENGTH = 0x7FFFFFFF
FRAGMENTS_MAX = 64
RECORD_BYTES_MAX = 16 * 1024 * 1024 + 64 * 1024
"""Room for a write of 16 MiB. Clients of GlusterFS send 1 MiB, and more only if an application writes more at once."""
REUSED_MIN, REUSED_MAX = 128 << 10, 2 << 20
"""The buffer of a record of such a length serves the next one, if no caller holds it any more. Otherwise the C library
may give it back to the system each time, and a long read then takes three times as long."""


class Records:
    """The records of one stream. It takes memory only for bytes that have arrived: a peer may announce a long record
    and send none of it."""

    __slots__ = ("_fragments", "_last", "_length", "_mark", "_record", "_spare", "_unheld", "_wanted", "limit")

    def __init__(self, limit: int = RECORD_BYTES_MAX) -> None:
        self.limit = limit
        self._mark = b""
        self._record: bytearray | None = None
        self._length = 0
        """How much of `_record` is filled."""
        self._spare = bytearray()
        self._unheld = getrefcount(self._spare)
        self._wanted = 0
        self._last = False
        self._fragments = 0

    @property
    def partial(self) -> bool:
        """A record has begun and is not complete."""
        return self._record is not None or bool(self._mark)

    def feed(self, data: Buffer) -> list[Buffer]:
        """Take the next bytes, in a piece of any size, and return the records that are complete now. They are copies:
        `data` may change after the call."""
        position, end = 0, len(data)
        records: list[Buffer] = []
        if self._record is None and not self._mark:
            if 4 < end <= self.limit and WORD.unpack_from(data)[0] == LAST + end - 4:  # one record, and no more
                return [bytes(data[4:])]
            position = self._take_whole(data, end, records)
        while position < end:
            if self._wanted:
                position = self._fill(data, position, end)
            else:
                mark = self._mark + bytes(data[position : position + 4 - len(self._mark)])
                position += len(mark) - len(self._mark)
                if len(mark) < 4:
                    self._mark = mark
                    break
                self._mark = b""
                self._begin(int.from_bytes(mark, "big"))
                if self._record is None and self._last and position + self._wanted <= end:
                    records.append(bytes(data[position : position + self._wanted]))
                    position += self._wanted
                    self._wanted = self._fragments = 0
                    continue
                if self._record is None:
                    self._record = self._buffer()
            if not self._wanted and self._last and self._record is not None:
                records.append(memoryview(self._record)[: self._length])
                if REUSED_MIN <= len(self._record) <= REUSED_MAX:
                    self._spare = self._record
                self._record, self._length = None, 0
                self._fragments = 0
        return records

    def _take_whole(self, data: Buffer, end: int, records: list[Buffer]) -> int:
        """The usual case: take the records that are there from end to end. Returns where the first other one begins."""
        position = 0
        while position + 4 < end:
            until = position + 4 + (WORD.unpack_from(data, position)[0] ^ LAST)
            if until > end or until - position > self.limit:
                break
            records.append(bytes(data[position + 4 : until]))
            position = until
        return position

    def _begin(self, mark: int) -> None:
        """The next fragment."""
        self._last = bool(mark & LAST)
        self._wanted = mark & LENGTH
        self._fragments += 1
        total = self._wanted + self._length
        if total > self.limit:
            raise ProtocolError(f"a record of {total} bytes; {self.limit} at most")
        if self._fragments > FRAGMENTS_MAX:
            raise ProtocolError(f"a record in more than {FRAGMENTS_MAX} fragments")

    def _buffer(self) -> bytearray:
        """For the record that begins. A short one gets no long buffer: callers may keep many of them."""
        if getrefcount(self._spare) != self._unheld or self._wanted < len(self._spare) // 2:
            return bytearray()
        spare, self._spare = self._spare, bytearray()
        return spare

    def _fill(self, data: Buffer, position: int, end: int) -> int:
        assert self._record is not None
        until = min(end, position + self._wanted)
        start, self._length = self._length, self._length + until - position
        if self._length <= len(self._record):
            memoryview(self._record)[start : self._length] = memoryview(data)[position:until]
        else:
            del self._record[start:]
            self._record += memoryview(data)[position:until]
        self._wanted -= until - position
        return until


def mark(length: int) -> int:
    """The word before a record of that many bytes, which is sent as one fragment."""
    return LAST | length
