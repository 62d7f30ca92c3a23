"""The label of a file says which disk has it, and how long it is. So a file can be listed, moved and removed while its
disk is away. The label is an xattr of the file's stand-in in the namespace."""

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
"""The xattr of a file that has moved to another child. Only an fd that was open before can still see it."""

_LABEL = struct.Struct(">B16sQq")
_VERSION = 1
START_BYTES = 17
_TIME_MAX = (1 << 63) - 1


@define
class Label:
    """`disk`: the id of the child's disk, as hexadecimal digits. Size and time are those of the last flush or sync
    after a write, or of the last call that set them."""

    disk: str
    size: int = 0
    mtime_ns: int = 0

    def encode(self) -> bytes:
        return _encoded(self.disk, self.size, self.mtime_ns)

    @classmethod
    def of(cls, members: Members, entry: LookedUp) -> Label | None:
        """The label of a stand-in. None if there is none, or if a later version of volgraph has written it."""
        raw = bytes((entry.xdata or {}).get(members.keys.label) or b"")
        if len(raw) != _LABEL.size or raw[0] != _VERSION:
            return None
        _, disk, size, mtime_ns = _LABEL.unpack(raw)
        return cls(disk.hex(), size, mtime_ns)

    def outdates(self, file: Iatt, holder: Translator, its_disk: str) -> bool:
        """Has the volume had a later version than this file? If the label names another disk, a move has left this
        copy behind, and any difference counts. Otherwise, and on a mirror, only an earlier time counts: the copies of a
        mirror differ a little in the time of one write."""
        if its_disk != self.disk and self.mtime_ns and file.is_file and not (holder.below or holder.remote):
            return (self.size, self.mtime_ns) != (file.size, file.mtime_ns)
        return self.mtime_ns - file.mtime_ns > (0 if file.size != self.size else CLOCKS_DIFFER_NS)

    def on(self, entry: Iatt) -> Iatt:
        """The attributes of the file: what the namespace has, with the size and time of the label. A file that was
        never written has those of its stand-in: a job that removes old files would take the year 1970 for true."""
        if not self.size and not self.mtime_ns:
            return entry
        return entry.replaced(
            size=self.size, blocks=-(-self.size // 512), mtime_ns=self.mtime_ns, ctime_ns=self.mtime_ns
        )


def _encoded(disk: str, size: int, mtime_ns: int) -> bytes:
    if not -_TIME_MAX <= mtime_ns <= _TIME_MAX:  # a disk takes times after the year 2262, too
        mtime_ns = _TIME_MAX if mtime_ns > 0 else -_TIME_MAX
    return _LABEL.pack(_VERSION, bytes.fromhex(disk), size, mtime_ns)


def start_of_label(disk: str) -> bytes:
    """The first `START_BYTES` of each label that names this disk. A listing has too many to decode them."""
    return Label(disk).encode()[:START_BYTES]


@lru_cache(maxsize=1024)
def label_of_new_file(disk: str) -> bytes:
    return Label(disk).encode()


def set_label(members: Members, gfid: Gfid, holder: Translator, iatt: Iatt) -> Awaitable[Acknowledged]:
    """Write what the holder says. Its disk must have an id."""
    members.change.resolve(None)
    label = _encoded(members.disk_of(holder), iatt.st.st_size, iatt.st.st_mtime_ns)
    return members.namespace.setxattr(members.brief, Loc(gfid), {members.keys.label: label})


async def write_label(members: Members, gfid: Gfid, holder: Translator, iatt: Iatt) -> None:
    """The same where it can be done. Otherwise the next flush or `volgraph heal` writes it."""
    if members.disk_of(holder):
        with suppress(OSError):
            await set_label(members, gfid, holder, iatt)


async def label_of(members: Members, gfid: Gfid) -> Label | None:
    """What the label says now. ENOENT, ESTALE."""
    return Label.of(members, await members.namespace.lookup(members.own_call({members.keys.label: 0}), Loc(gfid)))


async def label_written(members: Members, fd: Fd, holder: Translator) -> None:
    """After the flush of a file that was written."""
    with suppress(OSError):
        await label_filled(members, fd.gfid, holder, (await holder.fstat(members.brief, fd)).iatt)


async def label_filled(members: Members, gfid: Gfid, holder: Translator, iatt: Iatt) -> None:
    """A file has got its contents."""
    members.count_filled(holder, iatt.size)
    await write_label(members, gfid, holder, iatt)
