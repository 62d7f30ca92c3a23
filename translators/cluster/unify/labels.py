"""Labels: an xattr on each file's namespace entry that records the file's disk, size and mtime.

The label lets a file be listed, renamed and removed while its disk is offline.
"""

from __future__ import annotations

import struct
from collections.abc import Awaitable
from contextlib import suppress
from functools import lru_cache

from volgraph.graph import Acknowledged, Fd, Gfid, Iatt, Loc, LookedUp, Translator
from volgraph.graph.lazy_attrs import define
from volgraph.graph.missed import CLOCKS_DIFFER_NS

from .members import Members

MOVED_KEY = "trusted.volgraph.moved"
"""The xattr that flags the old copy of a migrated file. Only an fd opened before the migration can still see it."""

_LABEL = struct.Struct(">B16sQq")
_VERSION = 1
START_BYTES = 17
_TIME_MAX = (1 << 63) - 1


@define
class Label:
    """The contents of a label.

    `disk` is the holder's disk id in hexadecimal. Size and mtime are as of the last flush or fsync after a write, or
    the last call that set them.
    """

    disk: str
    size: int = 0
    mtime_ns: int = 0

    def encode(self) -> bytes:
        return _encoded(self.disk, self.size, self.mtime_ns)

    @classmethod
    def of(cls, members: Members, entry: LookedUp) -> Label | None:
        """Return the label of a namespace entry, or None if it has none or a later version of volgraph wrote it."""
        raw = bytes((entry.xdata or {}).get(members.keys.label) or b"")
        if len(raw) != _LABEL.size or raw[0] != _VERSION:
            return None
        _, disk, size, mtime_ns = _LABEL.unpack(raw)
        return cls(disk.hex(), size, mtime_ns)

    def outdates(self, file: Iatt, holder: Translator, its_disk: str) -> bool:
        """Return whether the volume has had a later version than `file`.

        If the label names another disk, `file` was left behind by a migration, and any difference in size or mtime
        counts. Otherwise, and on a mirror or a server, only an earlier mtime counts, as the replicas of a mirror record
        slightly different times for one write.
        """
        if its_disk != self.disk and self.mtime_ns and file.is_file and not (holder.below or holder.remote):
            return (self.size, self.mtime_ns) != (file.size, file.mtime_ns)
        return self.mtime_ns - file.mtime_ns > (0 if file.size != self.size else CLOCKS_DIFFER_NS)

    def on(self, entry: Iatt) -> Iatt:
        """Return the namespace attributes `entry` with the size and mtime of the label.

        A file that was never written keeps the times of its entry. A cleanup job would take an mtime of 1970 at face
        value.
        """
        if not self.size and not self.mtime_ns:
            return entry
        return entry.replaced(
            size=self.size, blocks=-(-self.size // 512), mtime_ns=self.mtime_ns, ctime_ns=self.mtime_ns
        )


def _encoded(disk: str, size: int, mtime_ns: int) -> bytes:
    if not -_TIME_MAX <= mtime_ns <= _TIME_MAX:  # file systems also accept times after the year 2262
        mtime_ns = _TIME_MAX if mtime_ns > 0 else -_TIME_MAX
    return _LABEL.pack(_VERSION, bytes.fromhex(disk), size, mtime_ns)


def start_of_label(disk: str) -> bytes:
    """Return the first `START_BYTES` of every label that names `disk`. Listings match this to avoid decoding labels."""
    return Label(disk).encode()[:START_BYTES]


@lru_cache(maxsize=1024)
def label_of_new_file(disk: str) -> bytes:
    return Label(disk).encode()


def set_label(members: Members, gfid: Gfid, holder: Translator, iatt: Iatt) -> Awaitable[Acknowledged]:
    """Write a label from the holder's attributes. The holder must have a disk id."""
    members.change.resolve(None)
    label = _encoded(members.disk_of(holder), iatt.st.st_size, iatt.st.st_mtime_ns)
    return members.namespace.setxattr(members.brief, Loc(gfid), {members.keys.label: label})


async def write_label(members: Members, gfid: Gfid, holder: Translator, iatt: Iatt) -> None:
    """Best-effort `set_label`. If it fails, the next flush or `volgraph heal` writes the label."""
    if members.disk_of(holder):
        with suppress(OSError):
            await set_label(members, gfid, holder, iatt)


async def label_of(members: Members, gfid: Gfid) -> Label | None:
    """Read a file's current label. Raise ENOENT or ESTALE if the file is not in the namespace."""
    return Label.of(members, await members.namespace.lookup(members.own_call({members.keys.label: 0}), Loc(gfid)))


async def label_written(members: Members, fd: Fd, holder: Translator) -> None:
    """Update the label after a flush of a file that was written."""
    with suppress(OSError):
        await label_filled(members, fd.gfid, holder, (await holder.fstat(members.brief, fd)).iatt)


async def label_filled(members: Members, gfid: Gfid, holder: Translator, iatt: Iatt) -> None:
    """Count a newly written file against its holder's free space, and update its label."""
    members.count_filled(holder, iatt.size)
    await write_label(members, gfid, holder, iatt)
