"""The 148-byte wire format of file attributes."""

from __future__ import annotations

from struct import Struct
from typing import NamedTuple

from volgraph.graph import NOW_NS, NULL_GFID, Gfid, Iatt, NewAttributes

FORM = Struct(">16s8Q4q9I")
IATT_BYTES = FORM.size
ZEROS = bytes(IATT_BYTES)

FLAGS = 0x17FF
"""The mask of valid fields: all except btime."""

USED = Struct(">40x3Q16x3q8x3I4x5I")
"""The fields of `FORM` that `WireStat` keeps."""

SECOND = 1_000_000_000


def device_of(halves: int) -> int:
    """Convert a device number from the wire's format (32 bits each of major and minor) to the kernel's.

    `os.makedev` would reject some numbers that a peer can send.
    """
    major, minor = halves >> 32, halves & 0xFFFF_FFFF
    return (major & ~0xFFF) << 32 | (major & 0xFFF) << 8 | (minor & ~0xFF) << 12 | minor & 0xFF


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
    """Encode the iatt and the valid bits of a setattr. The caller must first replace `NOW_NS` with a real time."""
    valid = 0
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
