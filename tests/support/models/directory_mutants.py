"""Planted bugs that the comparison of a stack with a plain directory must find."""

import os
from typing import Any
from unittest import mock

from volgraph.graph import Call, Entries, Fd, Loc, NewAttributes, ReadyReply, Renamed, Translator
from volgraph.graph.features import Features, PathQuery
from volgraph.translators import Memory


class TruncateKeepsData(Memory):
    """A truncated file exposes its old data when it grows again."""

    def _resize(self, call: Call, inode: Any, size: int, now: int) -> None:
        if inode.is_file and size < inode.contents.size:
            inode.contents.size = size
            inode.touch(now)
        else:
            super()._resize(call, inode, size, now)


class RenameKeepsLinkCount(Memory):
    """A file that a rename replaces keeps its link count."""

    def rename(self, call: Call, old: Loc, new: Loc) -> ReadyReply[Renamed]:
        def drop(parent: Any, name: bytes, now: int) -> None:
            parent.drop(name)

        with mock.patch.object(self.store, "remove_entry", drop):
            return super().rename(call, old, new)


class ReaddirSkipsEntry(Translator):
    """A resumed listing skips an entry."""

    async def readdir(self, call: Call, fd: Fd, size: int, offset: int) -> Entries:
        reply = await self.child.readdir(call, fd, size, offset)
        return Entries(reply.entries[1:] or reply.entries, reply.end) if offset else reply


class UnlinkedFileUnreadable(Translator):
    """An unlinked open file is unreadable, because readv resolves its gfid."""

    async def readv(self, call: Call, fd: Fd, size: int, offset: int, flags: int = 0) -> Any:
        await self.child.stat(call, Loc(fd.gfid))
        return await self.child.readv(call, fd, size, offset, flags)


class TruncateKeepsMtime(Translator):
    """ftruncate does not update the mtime."""

    async def ftruncate(self, call: Call, fd: Fd, size: int) -> Any:
        before = (await self.child.fstat(call, fd)).iatt
        changed = await self.child.ftruncate(call, fd, size)
        await self.child.fsetattr(call, fd, NewAttributes(mtime_ns=before.mtime_ns))
        return changed


class AppendUsesOffset(Translator):
    """A write to an O_APPEND fd uses its offset."""

    async def writev(self, call: Call, fd: Fd, data: Any, offset: int, flags: int = 0) -> Any:
        if not fd.flags & os.O_APPEND:
            return await self.child.writev(call, fd, data, offset, flags)
        return await self.child.writev(call, Fd(fd.gfid), data, offset, flags & ~os.O_APPEND)


class StaleResolveCache(Translator):
    """Resolves paths from a cache that a rename does not invalidate."""

    async def lookup(self, call: Call, loc: Loc) -> Any:
        reply = await self.child.lookup(call, loc)
        if loc.name:
            self.__dict__.setdefault("known", {})[loc.parent, loc.name] = reply.iatt.gfid
        return reply

    def features(self, inherited: Features) -> Features:
        return Features(resolve=lambda call, queries, _: ReadyReply([self.remembered(call, each) for each in queries]))

    def remembered(self, call: Call, query: PathQuery) -> Any:
        gfid = self.__dict__.get("known", {}).get((query.parent, query.path.rpartition(b"/")[2]))
        try:
            return None if gfid is None else self.child.stat(call, Loc(gfid)).value.iatt  # type: ignore[attr-defined]
        except OSError:
            return None
