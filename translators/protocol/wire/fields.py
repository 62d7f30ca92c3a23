"""The fields of fop messages: how each type is encoded, decoded and validated, and how layouts are compiled.

A layout is a sequence of fields, written as `name:kind name:kind` and compiled to Python code. In the generated source,
one `Struct` packs each run of adjacent fixed-size fields, and nothing is looked up while a message is encoded or
decoded. Interpreting the layout field by field would be several times slower.
"""

import errno
import os
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from functools import lru_cache
from struct import Struct
from struct import error as StructError
from typing import Any, Final
from zlib import crc32

from attrs import frozen

from volgraph.graph import (
    NULL_GFID,
    Entry,
    EntryLockCommand,
    Flock,
    Gfid,
    LockCommand,
    LockType,
    ProtocolError,
    XattropKind,
    fail,
    host,
)

from . import codecs
from . import codecs as iatts
from .xdr import PADDING, WORD, Reader, from_text, opaque, text

# --- compiling layouts ------------------------------------------------------------------------------------------------

type Scope = dict[str, Any]
"""The global namespace of a generated function."""


@frozen
class Kind:
    """The wire format of one field type. A failed fop sends `zero` as the field's value.

    A fixed-size field has a struct `format`. Its `pack` and `unpack` convert between the value and the struct's number
    or bytes, if these differ. For a variable-size field, `pack` returns the encoded bytes and `unpack` takes the
    reader.
    """

    zero: Any
    format: str = ""
    pack: Callable[[Any], Any] | None = None
    unpack: Callable[[Any], Any] | None = None


class Layout:
    def __init__(self, fields: str, kinds: dict[str, Kind]) -> None:
        self.names: Final = [field.split(":")[0] for field in fields.split()]
        self.kinds: Final = [kinds[field.split(":")[1]] for field in fields.split()]

    def writing(self, values: Sequence[str], scope: Scope) -> list[str]:
        """Return source lines that encode a message, given an expression for each field in `values`.

        The generated code raises EINVAL for a number that does not fit its field.
        """
        packed = []
        for place, (kind, value) in enumerate(zip(self.kinds, values, strict=True)):
            scope[f"pack{place}"] = kind.pack
            packed.append(value if kind.pack is None else f"pack{place}({value})")
        parts = []
        for first, last in self._runs():
            if self.kinds[first].format:
                scope[f"form{first}"] = self._form(first, last).pack
                parts.append(f"form{first}({', '.join(packed[first:last])})")
            else:
                parts.append(packed[first])
        scope |= {"UNFIT": (StructError, ValueError), "unfit": _unfit}
        return [
            "try:",
            f"    return {' + '.join(parts)}",
            "except UNFIT as error:",
            "    raise unfit(error) from error",
        ]

    def reading(self, scope: Scope, unread: Sequence[str] = ()) -> list[str]:
        """Return source lines that decode a message into the variables v0, v1 and so on.

        The generated code raises `ProtocolError` for a malformed message and `OSError` for an invalid value. The
        fixed-size fields named in `unread` are left as bytes.
        """
        lines = []
        for first, last in self._runs():
            if self.kinds[first].format:
                scope[f"form{first}"] = form = self._form(first, last)
                values = "".join(f"v{place}, " for place in range(first, last))
                lines += [
                    "start = reader.position",
                    f"if start + {form.size} > reader.end: reader.fixed(form{first})",  # raises with details
                    f"{values}= form{first}.unpack_from(reader.data, start)",
                    f"reader.position = start + {form.size}",
                ]
            else:
                lines.append(f"v{first} = reader")
            for place in range(first, last):
                scope[f"unpack{place}"] = unpack = self.kinds[place].unpack
                if unpack is not None and self.names[place] not in unread:
                    lines.append(f"v{place} = unpack{place}(v{place})")
        return lines

    def zeros(self, first: int) -> bytes:
        """Return the encoded fields of a failed fop, starting at index `first`."""
        return b"".join(map(_zero, self.kinds[first:]))

    def _runs(self) -> Iterator[tuple[int, int]]:
        """Yield the index range of each run of adjacent fixed-size fields and of each variable-size field."""
        first = 0
        while first < len(self.kinds):
            last = first
            while last < len(self.kinds) and self.kinds[last].format:
                last += 1
            yield first, max(last, first + 1)
            first = max(last, first + 1)

    def _form(self, first: int, last: int) -> Struct:
        return Struct(">" + "".join(kind.format for kind in self.kinds[first:last]))


def function(head: str, lines: Sequence[str], scope: Scope) -> Callable[..., Any]:
    """Compile a function. `head` is its name and parameter list."""
    exec("\n    ".join([f"def {head}:", *lines]), scope)
    made: Callable[..., Any] = scope[head.partition("(")[0]]
    return made


def _unfit(error: Exception) -> OSError:
    return fail(errno.EINVAL, f"a value that its field cannot hold: {error}")


def _zero(kind: Kind) -> bytes:
    value = kind.zero if kind.pack is None else kind.pack(kind.zero)
    return Struct(">" + kind.format).pack(value) if kind.format else bytes(value)


# --- names and numbers ------------------------------------------------------------------------------------------------

SLASH = ord("/")
"""An int, because searching bytes for an int is several times faster than searching for a bytes object."""
NAME_BYTES_MAX = 255
TARGET_BYTES_MAX = 4096
LABEL_BYTES_MAX = 4096
OWNER_BYTES_MAX = 1024
FILE_BYTES_MAX = (1 << 63) - 1


def checked_name(name: bytes) -> bytes:
    """Validate a name from a peer. Raise EPERM for a slash, as GlusterFS does; otherwise ENAMETOOLONG or EINVAL."""
    if len(name) > NAME_BYTES_MAX:
        raise fail(errno.ENAMETOOLONG)
    if SLASH in name:
        raise fail(errno.EPERM)
    if not name or 0 in name or name in (b".", b".."):
        raise fail(errno.EINVAL)
    return name


def _name(reader: Reader) -> bytes:
    return checked_name(reader.opaque(reader.end))


def _looked_up(reader: Reader) -> bytes:
    """Read the name in a lookup. An empty name selects the object with the given gfid; libgfapi sends `.` for that."""
    name = reader.opaque(reader.end)
    return checked_name(name) if name not in (b"", b".") else name


def _within(limit: int) -> Callable[[Reader], bytes]:
    def read(reader: Reader) -> bytes:
        value = reader.opaque(reader.end)
        if len(value) > limit:
            raise fail(errno.ENAMETOOLONG)
        return value

    return read


@lru_cache(maxsize=256)
def _pack_label(label: str | None) -> bytes:
    return opaque(text(label or ""))


def _label(reader: Reader) -> str:
    """Read a lock domain or an xattr name."""
    raw = reader.opaque(reader.end)
    if len(raw) > LABEL_BYTES_MAX:
        raise fail(errno.ENAMETOOLONG)
    if 0 in raw:
        raise fail(errno.EINVAL)
    return from_text(raw)


def _offset(value: int) -> int:
    """Validate a file offset or length. Raise EINVAL if it is too large."""
    if value > FILE_BYTES_MAX:
        raise fail(errno.EINVAL, f"offset {value}")
    return value


def _one_of(enum: type[IntEnum]) -> Callable[[int], IntEnum]:
    known = {member.value: member for member in enum}

    def read(value: int) -> IntEnum:
        member = known.get(value)
        if member is None:
            raise fail(errno.EINVAL, f"{enum.__name__} {value}")
        return member

    return read


# --- open flags: the wire uses the Linux x86-64 values on every platform ----------------------------------------------

WIRE_SYNC = 0o10000
FULL_SYNC = 0o4010000
WIRE_FLAGS = (
    (os.O_CREAT, 0o100),
    (os.O_EXCL, 0o200),
    (host.O_NOCTTY, 0o400),
    (os.O_TRUNC, 0o1000),
    (os.O_APPEND, 0o2000),
    (host.O_NONBLOCK, 0o4000),
    (host.O_SYNC, WIRE_SYNC),
    (host.O_DIRECT, 0o40000),
    (host.O_DIRECTORY, 0o200000),
    (host.O_NOFOLLOW, 0o400000),
    (host.O_NOATIME, 0o1000000),
)
ACCESS_MODE = 0o3
SAME_NUMBERS = host.IS_LINUX and all(ours in (theirs, FULL_SYNC) for ours, theirs in WIRE_FLAGS)
"""If False, the flags that `WIRE_FLAGS` lacks are dropped. They concern one process, as O_CLOEXEC and O_BINARY do."""


@lru_cache(maxsize=4096)
def flags_to_wire(flags: int) -> int:
    """Convert open flags to their wire values. O_SYNC is one bit on the wire but two on Linux."""
    if SAME_NUMBERS:
        return flags & ~FULL_SYNC | (WIRE_SYNC if flags & FULL_SYNC else 0)
    return flags & ACCESS_MODE | sum(theirs for ours, theirs in WIRE_FLAGS if flags & ours)


@lru_cache(maxsize=4096)
def flags_from_wire(wire: int) -> int:
    if SAME_NUMBERS:
        return wire & ~FULL_SYNC | (host.O_SYNC if wire & WIRE_SYNC else 0)
    return wire & ACCESS_MODE | sum(ours for ours, theirs in WIRE_FLAGS if wire & theirs)


# --- locks -----------------------------------------------------------------------------------------------------------

FLOCK = Struct(">IIQQI")


def pack_flock(flock: Flock) -> bytes:
    owner = flock.owner[:OWNER_BYTES_MAX]
    pid = flock.pid & 0xFFFFFFFF
    return FLOCK.pack(flock.type, flock.whence, flock.start, flock.length, pid) + opaque(owner)


def unpack_flock(reader: Reader) -> Flock:
    kind, whence, start, length, pid = reader.fixed(FLOCK)
    owner = reader.opaque(OWNER_BYTES_MAX)
    return Flock(_lock_type(kind), start, length, pid, owner, whence)


_lock_type = _one_of(LockType)


# --- other fields -----------------------------------------------------------------------------------------------------

STRONG_BYTES = 32
MD5_BYTES = 16


def _strong(reader: Reader) -> bytes:
    """Read a strong checksum: SHA-256, or MD5 with zero padding, which is stripped."""
    value = reader.opaque(STRONG_BYTES)
    return value if any(value[MD5_BYTES:]) else value[:MD5_BYTES]


def enum(members: type[IntEnum]) -> Kind:
    return Kind(next(iter(members)), "I", None, _one_of(members))


KINDS: dict[str, Kind] = {
    "u32": Kind(0, "I"),
    "i32": Kind(0, "i"),
    "u64": Kind(0, "Q"),
    "i64": Kind(0, "q"),
    "offset": Kind(0, "Q", None, _offset),
    "mode": Kind(0, "I", None, None if host.IS_LINUX else lambda mode: mode & 0xFFFF),  # see `codecs.USED`
    "open-flags": Kind(0, "I", flags_to_wire, flags_from_wire),
    "gfid": Kind(NULL_GFID, "16s", None, Gfid),
    "iatt": Kind(None, "148s", iatts.pack, iatts.unpack),
    "iatt?": Kind(None, "148s", iatts.pack, iatts.unpack_known),
    "new": Kind(None, f"{iatts.NEW_BYTES}s", iatts.pack_new, iatts.unpack_new),
    "lock-command": enum(LockCommand),
    "lock-type": enum(LockType),
    "entry-lock-command": enum(EntryLockCommand),
    "xattrop-kind": enum(XattropKind),
    "name": Kind(b"", "", opaque, _name),
    "name?": Kind(b"", "", opaque, _looked_up),
    "entry-name": Kind(b"", "", lambda name: opaque(name or b""), _within(NAME_BYTES_MAX)),
    "target": Kind(b"", "", opaque, _within(TARGET_BYTES_MAX)),
    "label": Kind("", "", _pack_label, _label),
    "dict": Kind(None, "", codecs.encode, codecs.decode),
    "xattrs": Kind(None, "", codecs.encode, codecs.decode_xattrs),
    "flock": Kind(Flock(LockType.READ), "", pack_flock, unpack_flock),
    "strong": Kind(b"", "", lambda value: opaque(value[:STRONG_BYTES].ljust(STRONG_BYTES, b"\0")), _strong),
}


# --- directory listings -----------------------------------------------------------------------------------------------
# A listing is a linked list of entries, with (READDIRP) or without (READDIR) attributes.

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
            parts.append(codecs.encode(entry.xdata))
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
                raise ProtocolError("a listing with an invalid name")
            at += len(padding)
            if not plus:
                entries.append(Entry(name, offset, kind))
                continue
            reader.position = at + iatts.IATT_BYTES
            iatt = iatts.unpack_known(data[at : reader.position])
            entries.append(Entry(name, offset, kind, None if iatt is None else iatt.gfid, iatt, codecs.decode(reader)))
            at = reader.position
    except StructError:
        raise ProtocolError("a listing that ends within an entry") from None
    if not data.startswith(END, at):
        raise ProtocolError("a list whose continuation flag is neither 0 nor 1")
    reader.position = at + WORD.size
    return entries


LISTING = Kind([], "", lambda entries: _pack(entries, False), lambda reader: _unpack(reader, False))
LISTING_PLUS = Kind([], "", lambda entries: _pack(entries, True), lambda reader: _unpack(reader, True))
