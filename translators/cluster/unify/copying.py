"""Copying one file to another child. If programs write it meanwhile, it is copied again, as far as it differs."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable
from contextlib import suppress

import anyio.lowlevel

from volgraph.graph import (
    Call,
    Fd,
    Gfid,
    Iatt,
    Loc,
    NewAttributes,
    Translator,
    fail,
)
from volgraph.graph.in_full import read_in_full, write_in_full
from volgraph.graph.lazy_attrs import define
from volgraph.graph.whole_listing import entries_of

from ..checksums import range_checksums
from ..kept_from_above import KEPT_FROM_ABOVE
from .hidden import STAGING
from .members import Members
from .verdict import ABSENT

PIECE_BYTES = 1 << 20
TARGET_BYTES_MAX = 4096

BRICKS_OWN = ("trusted.gfid", "trusted.glusterfs.", "trusted.pgfid.", "glusterfs.", "trusted.volgraph.")
"""Extended attributes that a brick or a unify keeps for itself begin so."""


@define(eq=False)
class Copy:
    """The copy of a file, in a child's folder for unfinished ones. It has the gfid of the file, or a `new` one."""

    members: Members
    gfid: Gfid
    source: Translator
    target: Translator
    staged: Loc
    """Its name in that folder."""
    fd: Fd
    """Of the file."""
    made: Fd
    """Of the copy: the same one, unless the copy has a new gfid."""
    call: Call
    copied: Callable[[int], object]
    """Told of each piece that is copied for the first time."""
    is_fresh: bool = True
    """The copy has no bytes yet."""
    is_whole: bool = False
    """The last `catch_up` got all the bytes that it asked for. Not so if a program has cut the file meanwhile."""

    @classmethod
    async def begin(
        cls,
        members: Members,
        gfid: Gfid,
        source: Translator,
        target: Translator,
        copied: Callable[[int], object] = lambda length: None,
        new: Gfid | None = None,
    ) -> Copy:
        """ENOSPC and others of the target."""
        call = members.own_call()
        iatt = (await source.lookup(call, Loc(gfid))).iatt
        place = Loc(parent=await staging_folder(members, target), name=gfid.hex().encode())
        fd = Fd(gfid, os.O_RDWR)
        copy = cls(members, gfid, source, target, place, fd, Fd(new, os.O_RDWR) if new else fd, call, copied)
        making = members.own_call({"gfid-req": copy.made.gfid})
        if iatt.is_symlink:
            link = (await source.readlink(call, Loc(gfid), TARGET_BYTES_MAX)).target
            await target.symlink(making, link, place, 0)
        else:
            await target.mknod(making, place, stat.S_IFMT(iatt.mode) | 0o600, iatt.rdev, 0)
        if iatt.is_file:
            await source.open(call, Loc(gfid), os.O_RDONLY, fd)
            await target.open(call, Loc(copy.made.gfid), os.O_RDWR, copy.made)
        return copy

    def close(self) -> None:
        self.source.release(self.fd)
        self.target.release(self.made)

    async def state(self) -> Iatt:
        """The attributes of the file."""
        return (await self.source.lookup(self.call, Loc(self.gfid))).iatt

    async def catch_up(self, size: int) -> None:
        """Make the first `size` bytes equal, and drop what the copy has after them. Pieces of zeros stay holes."""
        call = self.call
        await self.target.ftruncate(call, self.made, size)
        self.is_whole = True
        for offset in range(0, size, PIECE_BYTES):
            await anyio.lowlevel.checkpoint()  # else other tasks would not run while bricks answer at once
            length = min(PIECE_BYTES, size - offset)
            if not self.is_fresh and await self._is_equal(offset, length):
                continue
            data = bytes(await read_in_full(self.source, call, self.fd, length, offset))
            if len(data) < length:
                self.is_whole = False
            if not self.is_fresh or data.count(0) != len(data):
                await write_in_full(self.target, call, self.made, data, offset)
            if self.is_fresh:
                self.copied(length)
        self.is_fresh = False

    async def _is_equal(self, offset: int, length: int) -> bool:
        one, other = await range_checksums((self.source, self.target), self.call, self.fd, offset, length)
        return one == other

    async def take_attributes(self, iatt: Iatt) -> None:
        """Give the copy the owner, xattrs, mode and times of the file. In this order: each may undo a later one."""
        call, loc = self.call, Loc(self.made.gfid)
        xattrs = (await self.source.getxattr(call, Loc(self.gfid), None)).values
        xattrs = {
            key: value
            for key, value in xattrs.items()
            if (self.made is self.fd if key.startswith(KEPT_FROM_ABOVE) else not key.startswith(BRICKS_OWN))
        }
        if any(key.startswith("trusted.afr.") and any(value) for key, value in xattrs.items()):
            raise fail(errno.EBUSY, "a mirror has not healed it yet")
        await self.target.setattr(call, loc, NewAttributes(uid=iatt.uid, gid=iatt.gid))
        if xattrs:
            await self.target.setxattr(call, loc, xattrs)
        mode = None if iatt.is_symlink else stat.S_IMODE(iatt.mode)
        times = NewAttributes(mode=mode, atime_ns=iatt.atime_ns, mtime_ns=iatt.mtime_ns)
        await self.target.setattr(call, loc, times)

    async def sync(self) -> None:
        """The bytes, and the names that the copy has got."""
        if self.made.slots:
            await self.target.fsync(self.call, self.made)


async def staging_folder(members: Members, child: Translator) -> Gfid:
    """Made if it is not there."""
    try:
        return (await child.lookup(members.own_call(), STAGING)).iatt.gfid
    except OSError as error:
        if error.errno not in ABSENT:
            raise
    call = members.own_call({"gfid-req": members.unify.seams.new_gfid()})
    try:
        return (await child.mkdir(call, STAGING, 0o700, 0)).iatt.gfid
    except FileExistsError:
        return (await child.lookup(members.own_call(), STAGING)).iatt.gfid


async def clear_staging(members: Members) -> None:
    """Remove the unfinished copies of movers that were killed. The caller is the only mover."""
    call = members.own_call()
    for child in members.children_up:
        with suppress(OSError):
            folder = (await child.lookup(call, STAGING)).iatt.gfid
            for entry in await entries_of(child, call, folder):
                await child.unlink(call, Loc(parent=folder, name=entry.name))
            await child.rmdir(call, STAGING)
