"""XDR encoding, and the RPC record marking that splits a byte stream into records.

All messages use XDR: big-endian words, length-prefixed bytes and padding to a multiple of four.
"""

from struct import Struct
from struct import error as StructError
from sys import getrefcount
from typing import Any

from volgraph.graph import Buffer, ProtocolError

WORD = Struct(">I")
PADDING = (b"", b"\0\0\0", b"\0\0", b"\0")
"""The padding that follows n bytes, indexed by n % 4."""


class Reader:
    """A cursor over one record.

    It checks each length before reading, and raises `ProtocolError` for a value that runs past the end or for nonzero
    padding.
    """

    __slots__ = ("data", "end", "position")

    def __init__(self, data: Buffer, position: int = 0) -> None:
        self.data = data
        self.end = len(data)
        self.position = position

    @property
    def left(self) -> int:
        return self.end - self.position

    def fixed(self, form: Struct) -> tuple[Any, ...]:
        start = self.position
        try:
            values = form.unpack_from(self.data, start)
        except StructError:
            raise ProtocolError(f"{form.size} bytes expected, {self.end - start} left") from None
        self.position = start + form.size
        return values

    def word(self) -> int:
        start = self.position
        after = start + 4
        if after > self.end:
            raise ProtocolError(f"4 bytes expected, {self.end - start} left")
        self.position = after
        return int.from_bytes(self.data[start:after], "big")

    def take(self, count: int) -> bytes:
        start = self.position
        after = start + count
        if after > self.end:
            raise ProtocolError(f"{count} bytes expected, {self.end - start} left")
        self.position = after
        return bytes(self.data[start:after])

    def opaque(self, limit: int) -> bytes:
        """Read variable-length bytes, consuming their length prefix and padding."""
        data, start = self.data, self.position + 4
        count = int.from_bytes(data[start - 4 : start], "big")
        after = start + count
        end = after + (-count & 3)
        if count > limit:
            raise ProtocolError(f"{count} bytes, {limit} allowed")
        if end > self.end:
            raise ProtocolError(f"{count} bytes expected, {max(0, self.end - start)} left")
        if end != after and data[after:end] != PADDING[count & 3]:
            raise ProtocolError("padding that is not zero")
        self.position = end
        return bytes(data[start:after])

    def rest(self) -> Buffer:
        """Consume and return the remaining bytes, without copying."""
        start, self.position = self.position, self.end
        return self.data[start:]

    def done(self) -> None:
        """Raise `ProtocolError` if any bytes remain."""
        if self.position != self.end:
            raise ProtocolError(f"{self.end - self.position} bytes too many")


def opaque(value: bytes) -> bytes:
    """Encode variable-length bytes with their length prefix and padding."""
    return WORD.pack(len(value)) + value + PADDING[len(value) & 3]


def text(value: str) -> bytes:
    """Encode text as UTF-8, restoring the invalid bytes that `from_text` turned into surrogates."""
    return value.encode("utf-8", "surrogateescape")


def from_text(raw: bytes) -> str:
    return raw.decode("utf-8", "surrogateescape")


# --- record marking ---------------------------------------------------------------------------------------------------

LAST = 0x80000000
LENGTH = 0x7FFFFFFF
FRAGMENTS_MAX = 64
RECORD_BYTES_MAX = 16 * 1024 * 1024 + 64 * 1024
"""Fits a 16 MiB write. GlusterFS clients send 1 MiB, or more only if an application makes a larger write."""
REUSED_MIN, REUSED_MAX = 128 << 10, 2 << 20
"""A buffer in this size range is reused for the next record once no caller references it.

Otherwise the C library may return the memory to the system each time, which makes a long read three times slower.
"""


class Records:
    """The record parser for one stream.

    It allocates memory only for bytes that have arrived, because a peer may announce a long record and never send it.
    """

    __slots__ = ("_fragments", "_last", "_length", "_mark", "_record", "_spare", "_unheld", "_wanted", "limit")

    def __init__(self, limit: int = RECORD_BYTES_MAX) -> None:
        self.limit = limit
        self._mark = b""
        self._record: bytearray | None = None
        self._length = 0
        """The number of bytes of `_record` that are filled."""
        self._spare = bytearray()
        self._unheld = getrefcount(self._spare)
        self._wanted = 0
        self._last = False
        self._fragments = 0

    @property
    def partial(self) -> bool:
        """True if a record has started but is incomplete."""
        return self._record is not None or bool(self._mark)

    def feed(self, data: Buffer) -> list[Buffer]:
        """Consume a chunk of any size and return the records that it completes.

        The records are copies, so `data` may be modified after the call.
        """
        position, end = 0, len(data)
        records: list[Buffer] = []
        if self._record is None and not self._mark:
            if 4 < end <= self.limit and WORD.unpack_from(data)[0] == LAST + end - 4:  # exactly one record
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
        """Fast path: append the complete records at the start of `data`, and return the position after them."""
        position = 0
        while position + 4 < end:
            until = position + 4 + (WORD.unpack_from(data, position)[0] ^ LAST)
            if until > end or until - position > self.limit:
                break
            records.append(bytes(data[position + 4 : until]))
            position = until
        return position

    def _begin(self, mark: int) -> None:
        """Start the next fragment and check the record limits."""
        self._last = bool(mark & LAST)
        self._wanted = mark & LENGTH
        self._fragments += 1
        total = self._wanted + self._length
        if total > self.limit:
            raise ProtocolError(f"a record of {total} bytes; the limit is {self.limit}")
        if self._fragments > FRAGMENTS_MAX:
            raise ProtocolError(f"a record in more than {FRAGMENTS_MAX} fragments")

    def _buffer(self) -> bytearray:
        """Return a buffer for a new record. A short record never gets a large one, because callers may keep many."""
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
    """Return the record mark for `length` bytes that are sent as a single fragment."""
    return LAST | length
