"""What a strict mirror needs from a brick: parking, durable xattrops, and the state of a copy.

A brick *parks* an object that loses its last name: it moves the object to the directory `PARKING_GFID`, which no path
leads to. The object keeps its contents, entries and xattrs, stays reachable by gfid, and survives a restart. A parked
file reports no links.

A mirror sends `STRICT_KEY` in the xdata of a fop, with a `Request` as its value:

    fop                      effect
    inodelk                  The gfid can be locked even if the brick has no such object.
    lookup, readdirp         The xdata of the reply, or of each entry, has a packed `CopyState` under the same key.
    stat, fstat              Likewise.
    readv, readdir(p)        Likewise for the file or directory itself, if the brick has `Features.plain_reads`. That
                             excludes an internal listing, and a read that has waited for the disk.
    lookup, xattrop          A gfid also finds a destroyed file that is still open, which counts as parked.
    xattrop                  `SYNC_ALL`, `SYNC_BEFORE`, `SYNC_AFTER` and `VERIFY` apply, to an object of any type.
    unlink, rmdir, rename    What loses its last name is parked. The reply has the gfid of the object that lost a
                             name, if any, under the same key. With `FORCE`, rmdir also parks a non-empty directory.
    link                     With `FORCE`, a parked object of any type leaves parking and gets the name. Without it,
                             a parked object gives ENOENT.

Internal calls use the parking directory through ordinary fops. `readdirp` lists it, and `mkdir`, `mknod` and `symlink`
create a parked object. `unlink` and `rmdir` without `STRICT_KEY` destroy an entry, which is durable before its gfid is
used again. `fsyncdir` makes all earlier removals of names durable.

storage/posix *sets aside* what was changed out of band: an entry without a gfid when it is unlinked with `FORCE`,
whatever its type, and an edited file when it is destroyed. Both bricks set aside a copy on `Request.OUTVOTED`.
"""

import errno
import re
import struct
from enum import IntFlag
from typing import NamedTuple

from volgraph.graph import NULL_GFID, Gfid, fail
from volgraph.graph.xdata import STRICT_KEY

PARKING_GFID = Gfid.from_text("8a3c1f52-6d0e-4b7a-9c55-1f2e7d9b4a10")
UNVERIFIED_INDEX_GFID = Gfid.from_text("8a3c1f52-6d0e-4b7a-9c55-1f2e7d9b4a11")
"""A virtual directory like the heal indices. It lists the objects that are `CopyState.unverified`."""

RECORD_KEY = "trusted.volgraph.term"
"""The xattr with the term of a copy. If a creation sets it, no crash leaves the object with its gfid but without it.

As an exception, a sidecar that loses power may lose the record of an application's new, unsynced file.
"""

RECEIPT_KEY = "trusted.glusterfs.volgraph.receipt"
"""The xattr by which a client learns the outcome of an interrupted change.

An xattr with this prefix is never compared or copied.
"""

STILL_LINKED_KEY = "volgraph-still-linked"
"""Present in the reply to an unlink or rename if the file that lost a name has another, and so was not parked."""

NAMED_ONLY_KEY = "volgraph-named-only"
"""In an open, opendir, inodelk or entrylk: a parked object gives ESTALE."""

COVERED_KEY = "volgraph-covered"
"""In an internal lookup of an `UNUSABLE` name: report the object of the volume that has the name, as below a mount.

Only the gfid and the type in the reply are valid. ENODATA means that there is none.
"""

SET_ASIDE_KEY = "volgraph-set-aside"
"""In the reply to `Request.OUTVOTED`: where the brick has saved the copy, for the operator."""


def removal_xdata(gfid: Gfid, is_parked: bool) -> dict[str, bytes | int]:
    """Return what a reply reports about an object that has lost a name."""
    return {STRICT_KEY: bytes(gfid)} if is_parked else {STRICT_KEY: bytes(gfid), STILL_LINKED_KEY: 1}


class Request(IntFlag):
    PLAIN = 0
    SYNC_BEFORE = 1
    """Make the object durable before its xattrs change: its contents or entries, its attributes, and its existence."""
    SYNC_AFTER = 2
    """Likewise, before the reply."""
    VERIFY = 4
    """The object is no longer `CopyState.unverified`."""
    FORCE = 8
    SPARE_DIRECTORY = 16
    """A rename fails with EBUSY instead of replacing a directory, which the mirror must lock first."""
    SET_ASIDE = 32
    """With xattrop: first save a file that was edited or removed out of band, since it is about to be lost."""
    REPORT_LOSS = 64
    """A lookup by gfid fails with ENODATA, not ENOENT, if the brick knows that the object was removed out of band."""
    SYNC_ALL = 128
    """With xattrop: first make every object durable, except the files whose sync has failed.

    Sent to the root without another flag, it gets their number under `SYNC_FAILED_KEY` in the xdata of the reply.
    EOPNOTSUPP if the brick has no sync of its file system that reports errors. Bricks that lack the flag give EINVAL.
    """
    OUTVOTED = 256
    """With xattrop, and alone: durably save a regular file as it is stored, outside the volume, and change nothing.

    A mirror under the blame rules sends it too.
    """

    @property
    def xdata(self) -> dict[str, int]:
        return {STRICT_KEY: int(self)}


_STATE = struct.Struct(">??16s")


class CopyState(NamedTuple):
    """What a brick knows about its copy of an object, apart from the attributes."""

    parked: bool = False
    unverified: bool = False
    """The copy was marked when the brick lost power (rule 55), and has not been sent `Request.VERIFY` since."""
    parent: Gfid = NULL_GFID
    """The directory that a parked object was taken from, or else the parent of a directory."""
    name: bytes = b""
    """The name of a directory that is not parked."""

    def pack(self) -> bytes:
        return _STATE.pack(self.parked, self.unverified, self.parent) + self.name

    @classmethod
    def unpack(cls, value: object) -> CopyState:
        """Raise EPROTO if the value is missing or malformed."""
        if not isinstance(value, bytes) or len(value) < _STATE.size:
            raise fail(errno.EPROTO, "the brick does not support the strict protocol")
        parked, unverified, parent = _STATE.unpack_from(value)
        return cls(parked, unverified, Gfid(parent), value[_STATE.size :])


def parked_name(gfid: Gfid, parent: Gfid, serial: int) -> bytes:
    """Return the name of an entry in the parking directory. `serial` must differ each time that an object is parked."""
    return f"{gfid.hex()}.{parent.hex()}.{serial:x}".encode()


def parse_parked_name(name: bytes) -> tuple[Gfid, Gfid]:
    """Return the gfid and the former parent in the name of a parked entry. Raise EINVAL for any other name."""
    match = re.fullmatch(rb"([0-9a-f]{32})\.([0-9a-f]{32})\.[0-9a-f]+", name)
    if match is None:
        raise fail(errno.EINVAL, name)
    gfid, parent = (Gfid(bytes.fromhex(part.decode())) for part in match.groups())
    return gfid, parent
