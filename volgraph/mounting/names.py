"""Handlers for directory entry requests: lookup, create, remove and rename."""

from __future__ import annotations

import errno
import os

from volgraph.graph import Call, Fd, Gfid, Iatt, Loc, fail, is_outcome_unknown
from volgraph.graph.lazy_attrs import define
from volgraph.graph.translator import NO_OBJECT

from . import kernel
from .callers import Caller
from .nodes import Node
from .session import Session
from .shared_memory import SharedMemory

TARGET_BYTES_MAX = 4096
CANNOT_LINK = (errno.EPERM, errno.EMLINK, errno.EOPNOTSUPP)
"""Link errors for which RENAME_NOREPLACE fails with EINVAL. Tools such as mv then check and use a plain rename."""


@define(eq=False)
class Names:
    session: Session
    memory: SharedMemory

    async def lookup(self, caller: Caller, node: Node, body: bytes) -> bytes | int:
        name = kernel.name_of(body)
        iatt = self.session.glance(caller, node, name)
        if iatt is None:
            try:
                iatt = await self._looked_up(caller, Loc(parent=node.gfid, name=name))
            except FileNotFoundError:
                iatt = NO_OBJECT
        if iatt is NO_OBJECT:
            self.session.nodes.gone(node, name)
            return errno.ENOENT
        if iatt.is_dir:
            await self._leave_old_place(iatt.gfid, node)
        return self.session.found(iatt, node, name)

    async def _leave_old_place(self, gfid: Gfid, parent: Node) -> None:
        """Drop the kernel's entries for a directory that another client has moved here from another parent.

        During a rename, the kernel cannot move a cached directory between parents and fails with ESTALE.
        """
        known, outdated = self.session.nodes.known(gfid), self.session.outdated
        if known is not None and outdated is not None:
            for place in known.places:
                if place[0] != parent.number:
                    self.session.nodes.leave(place)
                    await outdated.drop_name(place)

    async def _looked_up(self, caller: Caller, loc: Loc) -> Iatt:
        return (await self.session.top.lookup(self._making(caller), loc)).iatt

    def _making(self, caller: Caller) -> Call:
        """Return a call that supplies a gfid, for a new object or for one that was added to a brick out of band."""
        return caller.brief.with_xdata({"gfid-req": self.session.graph.seams.new_gfid()})

    # --- creating -----------------------------------------------------------------------------------------------------

    async def mknod(self, caller: Caller, node: Node, body: bytes) -> bytes:
        mode, device, umask, _ = kernel.MKNOD.unpack_from(body)
        name = kernel.name_of(body, kernel.MKNOD.size)
        loc = Loc(parent=node.gfid, name=name)
        made = await self.session.top.mknod(self._making(caller), loc, mode, device, umask)
        await self.session.sync_entries(node)
        return self.session.found(made.iatt, node, name)

    async def mkdir(self, caller: Caller, node: Node, body: bytes) -> bytes:
        mode, umask = kernel.MKDIR.unpack_from(body)
        name = kernel.name_of(body, kernel.MKDIR.size)
        made = await self.session.top.mkdir(self._making(caller), Loc(parent=node.gfid, name=name), mode, umask)
        await self.session.sync_entries(node)
        return self.session.found(made.iatt, node, name)

    async def symlink(self, caller: Caller, node: Node, body: bytes) -> bytes:
        name, target = kernel.two_names(body)
        made = await self.session.top.symlink(self._making(caller), target, Loc(parent=node.gfid, name=name), 0)
        await self.session.sync_entries(node)
        return self.session.found(made.iatt, node, name)

    async def link(self, caller: Caller, node: Node, body: bytes) -> bytes:
        (old,) = kernel.NODE.unpack_from(body)
        name = kernel.name_of(body, kernel.NODE.size)
        made = await self.session.top.link(caller.full, self.session.nodes[old].loc, Loc(parent=node.gfid, name=name))
        await self.session.sync_entries(node)
        return self.session.found(made.iatt, node, name)

    async def create(self, caller: Caller, node: Node, body: bytes) -> bytes:
        """Create and open a file.

        The kernel assumes that every reply describes a new, empty file. If another client has created the file in the
        meantime, O_TRUNC must therefore be applied here.
        """
        flags, mode, umask, _ = kernel.CREATE.unpack_from(body)
        name = kernel.name_of(body, kernel.CREATE.size)
        top, kept = self.session.top, flags & kernel.FLAGS_OF_FILES
        fd, loc = Fd(flags=kept), Loc(parent=node.gfid, name=name)
        how = kept | os.O_CREAT | flags & os.O_EXCL
        call = self._making(caller)
        made = await top.create(call, loc, how, mode & 0o7777, umask, fd)
        fd.gfid = made.iatt.gfid
        iatt = made.iatt
        try:
            if flags & os.O_TRUNC and iatt.size:
                await top.ftruncate(caller.full, fd, 0)
                iatt = (await top.fstat(caller.full, fd)).iatt
            await self.session.sync_entries(node)
        except BaseException:
            top.release(fd)
            raise
        made_node = self.session.nodes.found(iatt, node, name)
        if iatt.gfid == call.asked("gfid-req"):  # new file: the kernel queries capabilities before the first write
            made_node.no_capability_until = self.session.cached_until
        try:
            opened = await self.memory.opened(caller, made_node, fd)
        except BaseException:
            self.session.nodes.forgotten(made_node.number, 1)  # the kernel gets no entry, so it sends no FORGET
            raise
        return self.session.entry(iatt, made_node) + opened

    async def readlink(self, caller: Caller, node: Node, body: bytes) -> bytes:
        return (await self.session.top.readlink(caller.brief, node.loc, TARGET_BYTES_MAX)).target

    # --- removing and renaming ----------------------------------------------------------------------------------------

    async def unlink(self, caller: Caller, node: Node, body: bytes) -> bytes:
        name = kernel.name_of(body)
        await self.session.top.unlink(caller.brief, self.session.nodes.loc(node, name))
        self.session.nodes.gone(node, name)
        await self.session.sync_entries(node)
        return b""

    async def rmdir(self, caller: Caller, node: Node, body: bytes) -> bytes:
        name = kernel.name_of(body)
        await self.session.top.rmdir(caller.brief, self.session.nodes.loc(node, name))
        self.session.nodes.gone(node, name)
        await self.session.sync_entries(node)
        return b""

    async def rename(self, caller: Caller, node: Node, body: bytes) -> bytes:
        (to,) = kernel.NODE.unpack_from(body)
        old, new = kernel.two_names(body, kernel.NODE.size)
        return await self._rename(caller, node, old, self.session.nodes[to], new)

    async def _rename(self, caller: Caller, parent: Node, old: bytes, to: Node, new: bytes) -> bytes:
        nodes = self.session.nodes
        await self.session.top.rename(caller.brief, nodes.loc(parent, old), nodes.loc(to, new))
        nodes.moved(parent, old, to, new)
        await self.session.sync_entries(to, parent)
        return b""

    async def rename2(self, caller: Caller, node: Node, body: bytes) -> bytes:
        """Rename, with support for RENAME_NOREPLACE.

        No fop renames only if the target is free. A link does fail if it is taken, so a file is linked to its new name
        and then unlinked from the old one. A directory is checked and renamed, which at worst replaces an empty
        directory.
        """
        to, flags, _ = kernel.RENAME2.unpack_from(body)
        old, new = kernel.two_names(body, kernel.RENAME2.size)
        nodes, target = self.session.nodes, self.session.nodes[to]
        if flags & ~kernel.RENAME_NOREPLACE:
            raise fail(errno.EINVAL, f"rename with flags {flags}")
        if not flags:
            return await self._rename(caller, node, old, target, new)
        moved = await self._looked_up(caller, Loc(parent=node.gfid, name=old))
        if moved.is_dir:
            await self._refuse_existing(caller, Loc(parent=target.gfid, name=new))
            return await self._rename(caller, node, old, target, new)
        try:
            await self.session.top.stat(caller.brief, Loc(moved.gfid))
        except OSError as error:  # its replicas conflict: the link would succeed, but the unlink would fail
            raise fail(errno.EINVAL, "rename without replacing") from error
        try:
            await self.session.top.link(caller.brief, Loc(moved.gfid), Loc(parent=target.gfid, name=new))
        except OSError as error:
            if error.errno in CANNOT_LINK:
                raise fail(errno.EINVAL, "rename without replacing") from error
            if error.errno not in (errno.ENOTCONN, errno.EIO, errno.ESTALE):
                raise
            # A unify can rename but not link a file whose brick is offline or lost. The same holds for a mirror whose
            # good replicas of the target directory lack the file.
            await self._refuse_existing(caller, Loc(parent=target.gfid, name=new))
            return await self._rename(caller, node, old, target, new)
        try:
            await self.session.top.unlink(caller.brief, Loc(moved.gfid, node.gfid, old))
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ESTALE) and not is_outcome_unknown(error):
                await self._take_back_link(caller, Loc(moved.gfid, target.gfid, new))
            raise
        nodes.moved(node, old, target, new)
        await self.session.sync_entries(target, node)
        return b""

    async def _take_back_link(self, caller: Caller, new: Loc) -> None:
        """Undo the link after another client has moved the file first, so that only one of the renames succeeds.

        The link is kept if it is the file's last one.
        """
        if (await self._looked_up(caller, new)).nlink > 1:
            await self.session.top.unlink(caller.brief, new)

    async def _refuse_existing(self, caller: Caller, loc: Loc) -> None:
        try:
            await self._looked_up(caller, loc)
        except FileNotFoundError:
            return
        raise fail(errno.EEXIST, loc.name)
