"""Copy one file to another child. If clients write to it meanwhile, further passes copy the ranges that differ."""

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
"""Prefixes of the xattrs that are internal to a brick or a unify."""


@define(eq=False)
class Copy:
    """A copy of a file in a child's staging directory. It has the file's gfid, unless `begin` is given a `new` one."""

    members: Members
    gfid: Gfid
    source: Translator
    target: Translator
    staged: Loc
    """The copy's entry in the staging directory."""
    fd: Fd
    """The fd of the source file."""
    made: Fd
    """The fd of the copy: the same object as `fd`, unless the copy has a new gfid."""
    call: Call
    copied: Callable[[int], object]
    """Called with the length of each chunk in the first pass."""
    is_fresh: bool = True
    """True until the first pass has completed."""
    is_whole: bool = False
    """Whether the last `catch_up` read all the bytes it requested. False if a client truncated the file meanwhile."""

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
        """Create an empty copy in the staging directory of `target`. The target's errors, such as ENOSPC, propagate."""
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
            try:
                await target.open(call, Loc(copy.made.gfid), os.O_RDWR, copy.made)
            except BaseException:
                copy.close()
                raise
        return copy

    def close(self) -> None:
        self.source.release(self.fd)
        self.target.release(self.made)

    async def state(self) -> Iatt:
        """Return the current attributes of the source file."""
        return (await self.source.lookup(self.call, Loc(self.gfid))).iatt

    async def catch_up(self, size: int) -> None:
        """Make the first `size` bytes of the copy equal to the source, and truncate the rest.

        In the first pass, all-zero chunks are left as holes.
        """
        call = self.call
        await self.target.ftruncate(call, self.made, size)
        self.is_whole = True
        for offset in range(0, size, PIECE_BYTES):
            await anyio.lowlevel.checkpoint()  # bricks that never suspend would starve other tasks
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
        """Apply the file's owner, xattrs, mode and times to the copy.

        The order matters: each step may reset what a later one sets.
        """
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
        """Sync the copy's data, and the names that it has been given."""
        if self.made.slots:
            await self.target.fsync(self.call, self.made)


async def staging_folder(members: Members, child: Translator) -> Gfid:
    """Return the gfid of the child's staging directory, creating the directory if necessary."""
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
    """Remove the incomplete copies that killed migrations left behind. The caller must hold `only_mover`."""
    call = members.own_call()
    for child in members.children_up:
        with suppress(OSError):
            folder = (await child.lookup(call, STAGING)).iatt.gfid
            for entry in await entries_of(child, call, folder):
                await child.unlink(call, Loc(parent=folder, name=entry.name))
            await child.rmdir(call, STAGING)
