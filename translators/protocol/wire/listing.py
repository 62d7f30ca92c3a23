"""The wire format of directory listings: a linked list of entries, with (READDIRP) or without (READDIR) attributes."""

from __future__ import annotations

from struct import Struct
from struct import error as StructError
from zlib import crc32

from volgraph.graph import Entry, ProtocolError

from . import dicts
from . import iatt as iatts
from .kinds import NAME_BYTES_MAX, SLASH
from .layout import Kind
from .xdr import PADDING, WORD, Reader, opaque

HEAD = Struct(">IQQII")
"""The marker 1 ("an entry follows"), inode number, offset of the next entry, name length and dirent type."""
USED = Struct(">12xQ4xII")
"""The offset and type from `HEAD`, and the length prefix of the name."""
ANOTHER, END = WORD.pack(1), WORD.pack(0)
UNKNOWN_INO = 1 << 32
"""Set in the inode number of an entry with an unknown gfid. The C library would skip an entry with inode 0."""
DOTS = (b".", b"..")


def _pack(entries: list[Entry], plus: bool) -> bytes:
    parts: list[bytes] = []
    for entry in entries:
        iatt = entry.iatt
        gfid = iatt.gfid if iatt is not None else entry.gfid
        kind = entry.kind or (iatt.mode >> 12 & 0xF if iatt is not None else 0)
        ino = gfid.ino if gfid else UNKNOWN_INO | crc32(entry.name)
        parts.append(HEAD.pack(1, ino, entry.offset, len(entry.name), kind) + opaque(entry.name))
        if plus:
            parts.append(iatts.pack(iatt))
            parts.append(dicts.encode(entry.xdata))
    parts.append(END)
    return b"".join(parts)


def _unpack(reader: Reader, plus: bool) -> list[Entry]:
    """Decode the entries, including `.` and `..`, because the caller needs their offsets to continue after them."""
    entries: list[Entry] = []
    data, at = bytes(reader.data), reader.position
    try:
        while data.startswith(ANOTHER, at):
            offset, kind, length = USED.unpack_from(data, at)
            at += USED.size + length
            name, padding = data[at - length : at].removesuffix(b"\0"), PADDING[length & 3]
            if not 0 < len(name) <= NAME_BYTES_MAX or SLASH in name or 0 in name or not data.startswith(padding, at):
                raise ProtocolError("a listing with an impossible name")
            at += len(padding)
            if not plus:
                entries.append(Entry(name, offset, kind))
                continue
            reader.position = at + iatts.IATT_BYTES
            iatt = iatts.unpack_known(data[at : reader.position])
            entries.append(Entry(name, offset, kind, None if iatt is None else iatt.gfid, iatt, dicts.decode(reader)))
            at = reader.position
    except StructError:
        raise ProtocolError("a listing that ends within an entry") from None
    if not data.startswith(END, at):
        raise ProtocolError("a list whose mark is neither 0 nor 1")
    reader.position = at + WORD.size
    return entries


LISTING = Kind([], "", lambda entries: _pack(entries, False), lambda reader: _unpack(reader, False))
LISTING_PLUS = Kind([], "", lambda entries: _pack(entries, True), lambda reader: _unpack(reader, True))
