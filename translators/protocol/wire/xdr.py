"""XDR, the encoding of all messages: big-endian words, length-prefixed bytes and padding to a multiple of four."""

from __future__ import annotations

from struct import Struct
from struct import error as StructError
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
            raise ProtocolError(f"{form.size} bytes wanted, {self.end - start} left") from None
        self.position = start + form.size
        return values

    def word(self) -> int:
        start = self.position
        after = start + 4
        if after > self.end:
            raise ProtocolError(f"4 bytes wanted, {self.end - start} left")
        self.position = after
        return int.from_bytes(self.data[start:after], "big")

    def take(self, count: int) -> bytes:
        start = self.position
        after = start + count
        if after > self.end:
            raise ProtocolError(f"{count} bytes wanted, {self.end - start} left")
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
            raise ProtocolError(f"{count} bytes wanted, {max(0, self.end - start)} left")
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
