"""The wire formats of file attributes (the 148-byte iatt) and of dictionaries."""

from collections.abc import Callable, Mapping
from functools import lru_cache
from struct import Struct
from typing import Any, NamedTuple

import attrs

from volgraph.graph import NOW_NS, NULL_GFID, Gfid, Iatt, NewAttributes, ProtocolError, Xdata, host

from .xdr import PADDING, WORD, Reader, from_text, opaque, text

FORM = Struct(">16s8Q4q9I")
IATT_BYTES = FORM.size
ZEROS = bytes(IATT_BYTES)

FLAGS = 0x17FF
"""The mask of valid fields: all except btime."""

USED = Struct(">40x3Q16x3q8x3I4x4I2xH")
"""The fields of `FORM` that `WireStat` keeps. A mode has 16 bits: `stat.S_ISDIR` rejects more, except on Linux."""

SECOND = 1_000_000_000


def device_of(halves: int) -> int:
    """Convert a device number from the wire's format (32 bits each of major and minor) to the kernel's.

    `os.makedev` would reject some numbers that a peer can send.
    """
    return host.makedev(halves >> 32, halves & 0xFFFF_FFFF)


def halves_of(device: int) -> int:
    """Convert a device number from the kernel's format to the wire's."""
    if not device:
        return 0
    major = device >> 32 & ~0xFFF | device >> 8 & 0xFFF
    minor = device >> 12 & 0xFFFF_FF00 | device & 0xFF
    return major << 32 | minor


class WireStat(NamedTuple):
    """A stat result decoded from a message. It is a tuple because tuples are the fastest to create and read."""

    rdev_halves: int
    st_size: int
    st_blocks: int
    atime: int
    mtime: int
    ctime: int
    atime_nsec: int
    mtime_nsec: int
    ctime_nsec: int
    st_nlink: int
    st_uid: int
    st_gid: int
    st_blksize: int
    st_mode: int
    raw: bytes

    @property
    def st_rdev(self) -> int:
        return self.rdev_halves and device_of(self.rdev_halves)

    @property
    def st_atime_ns(self) -> int:
        return self.atime * SECOND + self.atime_nsec

    @property
    def st_mtime_ns(self) -> int:
        return self.mtime * SECOND + self.mtime_nsec

    @property
    def st_ctime_ns(self) -> int:
        return self.ctime * SECOND + self.ctime_nsec

    def __repr__(self) -> str:
        return f"WireStat(mode={self.st_mode:o}, size={self.st_size}, nlink={self.st_nlink})"


def pack(iatt: Iatt | None) -> bytes:
    """Encode attributes as 148 bytes, which are all zero if the attributes are unknown."""
    if iatt is None:
        return ZEROS
    st, gfid = iatt.st, iatt.gfid
    if type(st) is WireStat and not iatt.links_hidden and st.raw.startswith(gfid):
        return st.raw  # forward the received bytes unchanged
    atime, atime_nsec = divmod(st.st_atime_ns, SECOND)
    mtime, mtime_nsec = divmod(st.st_mtime_ns, SECOND)
    ctime, ctime_nsec = divmod(st.st_ctime_ns, SECOND)
    return FORM.pack(
        gfid,
        FLAGS,
        int.from_bytes(gfid[8:], "big"),
        0,
        halves_of(st.st_rdev),
        st.st_size,
        st.st_blocks,
        0,
        0,
        atime,
        mtime,
        ctime,
        0,
        atime_nsec,
        mtime_nsec,
        ctime_nsec,
        0,
        st.st_nlink - iatt.links_hidden,
        st.st_uid,
        st.st_gid,
        st.st_blksize,
        st.st_mode,
    )


def unpack(raw: bytes) -> Iatt:
    return Iatt(Gfid(raw[:16]), tuple.__new__(WireStat, (*USED.unpack(raw), raw)))


def unpack_known(raw: bytes) -> Iatt | None:
    """Decode attributes. Return None if they are unknown, which a null gfid indicates."""
    return None if raw.startswith(NULL_GFID) else unpack(raw)


# --- setattr: attributes and a mask of those to set -------------------------------------------------------------------

VALID = Struct(">i")
NEW_BYTES = IATT_BYTES + VALID.size
SET_MODE, SET_UID, SET_GID, SET_SIZE = 0x1, 0x2, 0x4, 0x8
SET_ATIME, SET_MTIME, SET_CTIME, ATIME_NOW, MTIME_NOW = 0x10, 0x20, 0x40, 0x80, 0x100


def pack_new(new: NewAttributes) -> bytes:
    """Encode the iatt and the valid bits of a setattr. `NOW_NS` is allowed for the atime and the mtime."""
    valid = 0
    if new.atime_ns == NOW_NS:
        valid, new = valid | ATIME_NOW, attrs.evolve(new, atime_ns=None)
    if new.mtime_ns == NOW_NS:
        valid, new = valid | MTIME_NOW, attrs.evolve(new, mtime_ns=None)
    for bit, value in (
        (SET_MODE, new.mode),
        (SET_UID, new.uid),
        (SET_GID, new.gid),
        (SET_SIZE, new.size),
        (SET_ATIME, new.atime_ns),
        (SET_MTIME, new.mtime_ns),
        (SET_CTIME, new.ctime_ns),
    ):
        if value is not None:
            valid |= bit
    atime, atime_nsec = divmod(new.atime_ns or 0, SECOND)
    mtime, mtime_nsec = divmod(new.mtime_ns or 0, SECOND)
    ctime, ctime_nsec = divmod(new.ctime_ns or 0, SECOND)
    iatt = FORM.pack(
        *(NULL_GFID, 0, 0, 0, 0, new.size or 0, 0, 0, 0, atime, mtime, ctime, 0),
        *(atime_nsec, mtime_nsec, ctime_nsec, 0, 0, new.uid or 0, new.gid or 0, 0, new.mode or 0),
    )
    return iatt + VALID.pack(valid)


def unpack_new(raw: bytes) -> NewAttributes:
    st = unpack(raw[:IATT_BYTES]).st
    (valid,) = VALID.unpack_from(raw, IATT_BYTES)
    return NewAttributes(
        mode=st.st_mode & 0o7777 if valid & SET_MODE else None,
        uid=st.st_uid if valid & SET_UID else None,
        gid=st.st_gid if valid & SET_GID else None,
        size=st.st_size if valid & SET_SIZE else None,
        atime_ns=_time(st.st_atime_ns, valid, SET_ATIME, ATIME_NOW),
        mtime_ns=_time(st.st_mtime_ns, valid, SET_MTIME, MTIME_NOW),
        ctime_ns=st.st_ctime_ns if valid & SET_CTIME else None,
    )


def _time(value: int, valid: int, given: int, now: int) -> int | None:
    """Decode one time of a setattr. An explicit time overrides the "now" flag, so that all bricks store the same."""
    if valid & given and (value or not valid & now):
        return value
    return NOW_NS if valid & now else None


# --- dictionaries -----------------------------------------------------------------------------------------------------
# There are two encodings: gfx_dict, with typed values, for xdata and xattrs; and an older one for SETVOLUME.

HEAD = Struct(">IiI")
"""The number of bytes that follow, then the pair count two times. In a NULL dict the first count is -1."""
HEAD_BYTES = HEAD.size
NULL_DICT = HEAD.pack(0, -1, 0)
EMPTY_DICT = HEAD.pack(0, 0, 0)

KEYS_MAX = 8192
KEY_BYTES_MAX = 4096
VALUE_BYTES_MAX = 1 << 30

OLD_TEXT, INT, UINT, DOUBLE, TEXT, BINARY, GFID, IATT, MDATA = range(1, 10)
SIGNED, UNSIGNED, FLOAT = Struct(">q"), Struct(">Q"), Struct(">d")
MDATA_BYTES = 36
TWO_WORDS, INT_VALUE = Struct(">II"), Struct(">Iq")


SHORT_BYTES_MAX = 512
REMEMBERED_MAX = 1024
_written: dict[tuple[object, ...], bytes] = {}
"""Cache of encoded short dicts, keyed by their items and value types. Most messages repeat the same few dicts."""
_read: dict[bytes, dict[str, Any]] = {}
"""Cache of decoded short dicts, keyed by their encoding."""


def encode(values: Xdata | None) -> bytes:
    """Encode a gfx_dict. Raise `TypeError` for a value that is not int, str, bytes, `Gfid`, float or `Iatt`."""
    if not values:
        return NULL_DICT if values is None else EMPTY_DICT
    if type(values) is not dict:  # other mappings may recompute their values on each access
        return _encoded_pairs({key: values[key] for key in values})
    types = tuple(map(type, values.values()))
    if not KEPT_TYPES.issuperset(types):
        return _encoded_pairs(values)
    content = (*values.items(), types)
    raw = _written.get(content)
    if raw is None:
        raw = _encoded_pairs(values)
        if len(raw) <= SHORT_BYTES_MAX:
            if len(_written) >= REMEMBERED_MAX:
                _written.clear()
            _written[content] = raw
    return raw


KEPT_TYPES = frozenset((bytes, int, str))
"""The value types that are cached. The others are mutable (`Iatt`, bytearray) or differ in each message (`Gfid`)."""


def _encoded_pairs(values: Xdata) -> bytes:
    parts = [b""]
    for key, value in values.items():
        parts.append(_encoded_key(key))
        parts.append(_encoded(value))
    parts[0] = HEAD.pack(sum(map(len, parts)), len(values), len(values))
    return b"".join(parts)


@lru_cache(maxsize=1024)
def _encoded_key(key: str) -> bytes:
    name = text(key)
    return WORD.pack(len(name) + 1) + name + b"\0" + PADDING[len(name) + 1 & 3]


def _encoded(value: object) -> bytes:
    if type(value) is bytes:  # fast paths: nearly all values are bytes or int
        return TWO_WORDS.pack(BINARY, len(value)) + value + PADDING[len(value) & 3]
    if type(value) is int and value < 1 << 63:
        return INT_VALUE.pack(INT, value)
    if isinstance(value, Gfid):
        return WORD.pack(GFID) + value
    if isinstance(value, bytes | bytearray | memoryview):
        return WORD.pack(BINARY) + opaque(bytes(value))
    if isinstance(value, int):
        if value >= 1 << 63:
            return WORD.pack(UINT) + UNSIGNED.pack(value)
        return WORD.pack(INT) + SIGNED.pack(value)
    if isinstance(value, str):
        return WORD.pack(TEXT) + opaque(text(value) + b"\0")
    if isinstance(value, float):
        return WORD.pack(DOUBLE) + FLOAT.pack(value)
    if isinstance(value, Iatt):
        return WORD.pack(IATT) + pack(value)
    raise TypeError(f"xdata cannot carry {type(value).__name__}")


def _text(reader: Reader) -> str:
    raw = reader.opaque(VALUE_BYTES_MAX)
    return from_text(raw[:-1] if raw.endswith(b"\0") else raw)


def _iatt(reader: Reader) -> Iatt:
    return unpack(reader.take(IATT_BYTES))


_VALUES: dict[int, Callable[[Reader], Any]] = {
    OLD_TEXT: lambda reader: reader.opaque(VALUE_BYTES_MAX),
    INT: lambda reader: reader.fixed(SIGNED)[0],
    UINT: lambda reader: reader.fixed(UNSIGNED)[0],
    DOUBLE: lambda reader: reader.fixed(FLOAT)[0],
    TEXT: _text,
    BINARY: lambda reader: reader.opaque(VALUE_BYTES_MAX),
    GFID: lambda reader: Gfid(reader.take(16)),
    IATT: _iatt,
    MDATA: lambda reader: reader.take(MDATA_BYTES),
}


def decode(reader: Reader) -> dict[str, Any] | None:
    """Decode a gfx_dict. Return None for a NULL dict."""
    data, start = reader.data, reader.position
    end = start + HEAD_BYTES
    head = data[start:end]
    if head == NULL_DICT:
        reader.position = end
        return None
    end += int.from_bytes(head[:4], "big")
    raw = bytes(data[start:end])
    values = _read.get(raw)
    if values is None:
        values = _decoded(raw)
        if len(raw) > SHORT_BYTES_MAX or any(isinstance(value, Iatt) for value in values.values()):
            reader.position = end
            return values  # not cached: an Iatt is mutable, so each caller needs its own
        if len(_read) >= REMEMBERED_MAX:
            _read.clear()
        _read[raw] = values
    reader.position = end
    return values.copy()


def _decoded(raw: bytes) -> dict[str, Any]:
    size, count, pairs = Reader(raw).fixed(HEAD)
    if not pairs and (size or count):
        raise ProtocolError(f"a dict without pairs, but with {size} bytes")
    if pairs != count or pairs > KEYS_MAX or size > len(raw) - HEAD.size:
        raise ProtocolError(f"a dict of {count} keys in {pairs} pairs and {size} bytes")
    return _pairs_of(raw, pairs)


def _pairs_of(raw: bytes, pairs: int) -> dict[str, Any]:
    """Decode the pairs that follow a dict's header."""
    reader = Reader(raw, HEAD.size)
    values: dict[str, Any] = {}
    for _ in range(pairs):
        key = reader.opaque(KEY_BYTES_MAX)
        if len(key) < 2 or key.find(b"\0") != len(key) - 1:
            raise ProtocolError("a key that does not end in its only NUL")
        read = _VALUES.get(reader.word())
        if read is None:
            raise ProtocolError("a value of an unknown type")
        values[from_text(key[:-1])] = read(reader)
    if reader.left:
        raise ProtocolError("a dict whose size is not that of its pairs")
    return values


# --- xattrs: every value is bytes ------------------------------------------------------------------------------------


def decode_xattrs(reader: Reader) -> dict[str, bytes]:
    """Decode xattrs. A value of another type is converted to the bytes that GlusterFS would store for it."""
    values = decode(reader) or {}
    for key, value in values.items():
        if isinstance(value, bytes):
            continue
        if isinstance(value, str):
            values[key] = text(value)
        else:
            values[key] = value.st.raw if isinstance(value, Iatt) else str(value).encode()  # type: ignore[attr-defined]
    return values


# --- the older encoding: untyped values -------------------------------------------------------------------------------

PAIR = Struct(">ii")


def encode_old(values: Mapping[str, str | int | bytes] | None) -> bytes:
    """Encode an old-style dict. Strings and numbers are NUL-terminated, bytes are not. None encodes as no bytes."""
    if values is None:
        return b""
    parts = [WORD.pack(len(values))]
    for key, value in values.items():
        raw = value if isinstance(value, bytes) else text(str(value)) + b"\0"
        name = text(key)
        parts.append(PAIR.pack(len(name), len(raw)) + name + b"\0" + raw)
    return b"".join(parts)


def decode_old(raw: bytes) -> dict[str, bytes]:
    """Decode an old-style dict, with raw bytes as values. Use `old_text` to read a value as text."""
    if not raw:
        return {}
    reader = Reader(raw)
    count = reader.word()
    if count > KEYS_MAX:
        raise ProtocolError(f"a dict of {count} keys")
    values: dict[str, bytes] = {}
    for _ in range(count):
        key_length, length = reader.fixed(PAIR)
        if not 0 < key_length <= KEY_BYTES_MAX or length < 0:
            raise ProtocolError(f"a key of {key_length} bytes with a value of {length}")
        key = reader.take(key_length)
        if reader.take(1) != b"\0":
            raise ProtocolError("a key that does not end in NUL")
        values[from_text(key)] = reader.take(length)
    reader.done()
    return values


def old_text(values: Mapping[str, bytes], key: str) -> str | None:
    """Return a string or number from an old-style dict as text without its NUL, or None if the key is absent."""
    raw = values.get(key)
    return None if raw is None else from_text(raw[:-1] if raw.endswith(b"\0") else raw)
