"""Handlers for attribute, xattr and statfs requests.

An unlinked file is reachable only through an fd, so the handlers use an object's fd while it is open.
"""

from __future__ import annotations

import errno
import os
from contextlib import nullcontext, suppress

from volgraph.graph import NOW_NS, ROOT_LOC, Changed, Iatt, NewAttributes, fail
from volgraph.graph.lazy_attrs import define, field
from volgraph.translators.storage.acl import ACCESS, DEFAULT
from volgraph.translators.storage.permission import without_set_id

from ..volume_attributes import BRICKS_KEYS, HIDDEN_KEYS
from . import health, kernel
from .callers import Caller
from .nodes import Node
from .session import Session

KERNELS_KEYS = ("security.", "system.")
"""The xattr namespaces that the kernel interprets. Of these, only `KEPT_KEYS` are supported."""
CAPABILITY = "security.capability"
KEPT_KEYS = frozenset((ACCESS, DEFAULT, CAPABILITY))
"""POSIX ACLs and file capabilities."""
RAW_ACCESS, RAW_CAPABILITY = ACCESS.encode(), CAPABILITY.encode()


@define(eq=False)
class Attributes:
    session: Session
    _root: Iatt | None = field(init=False, default=None)
    """The root's last known attributes."""

    async def getattr(self, caller: Caller, node: Node, body: bytes) -> bytes:
        flags, _, number = kernel.GETATTR.unpack_from(body)
        if flags & kernel.GETATTR_BY_FILE:
            iatt = (await self.session.top.fstat(caller.full, self.session.nodes.file(number).fd)).iatt
        elif node is self.session.nodes.root:
            iatt = await self._found_root(caller)
        else:
            iatt = await self._found(caller, node)
        return self.session.attributes(node, iatt)

    async def _found_root(self, caller: Caller) -> Iatt:
        """Return the root's attributes, or the last known ones if the volume fails.

        The mount point must stay accessible when no replica is reachable, because `volgraph status` queries it.
        """
        try:
            self._root = await self._found(caller, self.session.nodes.root)
        except OSError:
            if self._root is None:
                raise
        return self._root

    async def _found(self, caller: Caller, node: Node) -> Iatt:
        top = self.session.top
        if node.opened:
            return (await top.fstat(caller.full, node.opened[-1].fd)).iatt
        return self.session.glance_at(caller, node) or (await top.stat(caller.full, node.loc)).iatt

    async def setattr(self, caller: Caller, node: Node, body: bytes) -> bytes:
        valid, _, number, size, _, atime, mtime, _, atime_ns, mtime_ns, _, mode, _, uid, gid, _ = (
            kernel.SETATTR.unpack_from(body)
        )
        changed = None
        if valid & kernel.SET_SIZE:
            changed = await self._resized(caller, node, size, number if valid & kernel.SET_BY_FILE else 0)
        new = NewAttributes(
            mode=mode & 0o7777 if valid & kernel.SET_MODE else None,
            uid=uid if valid & kernel.SET_UID else None,
            gid=gid if valid & kernel.SET_GID else None,
            atime_ns=_time(valid & kernel.SET_ATIME, valid & kernel.SET_ATIME_NOW, atime, atime_ns),
            mtime_ns=_time(valid & kernel.SET_MTIME, valid & kernel.SET_MTIME_NOW, mtime, mtime_ns),
        )
        if not new.empty:
            changed = await self._set(caller, node, new)
        node.touched()
        iatt = (changed.post if changed is not None else None) or await self._found(caller, node)
        if not valid or (valid & kernel.SET_KILL_SUIDGID and new.mode is None):
            iatt = await self._clear_set_id(caller, node, iatt)
        await self.session.sync_inode(node)
        return self.session.attributes(node, iatt)

    async def _set(self, caller: Caller, node: Node, new: NewAttributes) -> Changed:
        if node.opened:
            return await self.session.top.fsetattr(caller.full, node.opened[-1].fd, new)
        return await self.session.top.setattr(caller.full, node.loc, new)

    async def _clear_set_id(self, caller: Caller, node: Node, iatt: Iatt) -> Iatt:
        """Clear the set-id bits that the bricks would keep. Return the new attributes.

        The bricks clear them when an ordinary user writes, but see neither chown(-1, -1) nor that root lacks
        CAP_FSETID. The kernel signals both with an empty SETATTR, or with SET_KILL_SUIDGID. Any user can cause an empty
        one, so it counts only for those who may chmod the file. One also precedes any write to a file with
        capabilities, which therefore loses its set-id bits even to a privileged writer.
        """
        if not kernel.has_set_id(iatt) or caller.full.uid not in (0, iatt.st.st_uid):
            return iatt
        mode = without_set_id(caller.full, iatt.st)
        if mode == iatt.st.st_mode:
            return iatt
        changed = await self._set(caller, node, NewAttributes(mode=mode & 0o7777))
        return changed.post or await self._found(caller, node)

    async def _resized(self, caller: Caller, node: Node, size: int, number: int) -> Changed:
        """Truncate through the file handle `number` if there is one, else by gfid with the caller's permissions.

        An unlinked file is truncated through any fd that is open for writing.
        """
        top = self.session.top
        node.written = True
        if number:
            return await top.ftruncate(caller.full, self.session.nodes.file(number).fd, size)
        try:
            return await top.truncate(caller.full, node.loc, size)
        except OSError as error:
            writable = [file for file in node.opened if file.writable]
            if error.errno != errno.ESTALE or not writable:
                raise
        return await top.ftruncate(caller.full, writable[-1].fd, size)

    async def statfs(self, caller: Caller, node: Node, body: bytes) -> bytes:
        return kernel.space(await self.session.top.statfs(caller.brief, ROOT_LOC))

    # --- extended attributes -----------------------------------------------------------------------------------------

    async def getxattr(self, caller: Caller, node: Node, body: bytes) -> bytes | int:
        raw = body[kernel.GETXATTR.size : -1]
        lacking_until = node.no_capability_until if raw == RAW_CAPABILITY else raw == RAW_ACCESS and node.no_acl_until
        if lacking_until and self.session.now() < lacking_until:
            return errno.ENODATA
        size, _ = kernel.GETXATTR.unpack_from(body)
        name = os.fsdecode(kernel.name_of(body, kernel.GETXATTR.size))
        if name == health.KEY and node is self.session.nodes.root:
            return await health.told(self.session.graph, self.session.spec, size)
        if not _is_shown(name):
            # After EOPNOTSUPP, `ls -l` stops asking other files for `security.selinux`.
            raise fail(errno.EOPNOTSUPP if name.startswith(KERNELS_KEYS) else errno.ENODATA, name)
        values = await self._xattrs(caller, node, name)
        if name not in values:
            raise fail(errno.ENODATA, name)
        return _sized(values[name], size)

    async def listxattr(self, caller: Caller, node: Node, body: bytes) -> bytes:
        size, _ = kernel.GETXATTR.unpack_from(body)
        values = await self._xattrs(caller, node, None)
        return _sized(b"".join(os.fsencode(name) + b"\0" for name in values if _is_shown(name)), size)

    async def _xattrs(self, caller: Caller, node: Node, name: str | None) -> dict[str, bytes]:
        top = self.session.top
        if node.opened:
            return (await top.fgetxattr(caller.brief, node.opened[-1].fd, name)).values
        return (await top.getxattr(caller.brief, node.loc, name)).values

    async def setxattr(self, caller: Caller, node: Node, body: bytes) -> bytes:
        size, flags = kernel.SETXATTR.unpack_from(body)
        raw = kernel.name_of(body, kernel.SETXATTR.size)
        start = kernel.SETXATTR.size + len(raw) + 1
        values = {_settable(raw): body[start : start + size]}
        if node.opened:
            await self.session.top.fsetxattr(caller.brief, node.opened[-1].fd, values, flags)
        else:
            await self.session.top.setxattr(caller.brief, node.loc, values, flags)
        node.touched()
        await self.session.sync_inode(node)
        return b""

    async def removexattr(self, caller: Caller, node: Node, body: bytes) -> bytes:
        """Remove an xattr.

        Before a write, the kernel removes the file's capabilities in the writer's name. Bricks allow only root to do
        that, so the mount calls as root; the kernel has already checked permissions. If the brick still refuses, the
        write itself removes them there.
        """
        name = _settable(kernel.name_of(body))
        call = self.session.callers.of((0, 0, caller.brief.pid)).brief if name == CAPABILITY else caller.brief
        with suppress(PermissionError) if name == CAPABILITY and caller.brief.uid else nullcontext():
            if node.opened:
                await self.session.top.fremovexattr(call, node.opened[-1].fd, name)
            else:
                await self.session.top.removexattr(call, node.loc, name)
        node.touched()
        await self.session.sync_inode(node)
        return b""


def _time(given: int, now: int, seconds: int, ns: int) -> int | None:
    return NOW_NS if now else seconds * kernel.SECOND + ns if given else None


def _is_shown(name: str) -> bool:
    return name in KEPT_KEYS or not name.startswith((HIDDEN_KEYS, *KERNELS_KEYS))


def _settable(raw: bytes) -> str:
    """Decode the name of an xattr to modify. Raise EOPNOTSUPP if it is unsupported and EPERM if it is internal."""
    name = os.fsdecode(raw)
    if name.startswith(KERNELS_KEYS) and name not in KEPT_KEYS:
        raise fail(errno.EOPNOTSUPP, name)
    if name.startswith((HIDDEN_KEYS, *BRICKS_KEYS)):
        raise fail(errno.EPERM, name)
    return name


def _sized(value: bytes, size: int) -> bytes:
    """Return the value, or only its length if `size` is 0. Raise ERANGE if the value is larger than `size`."""
    if not size:
        return kernel.GETXATTR.pack(len(value), 0)
    if len(value) > size:
        raise fail(errno.ERANGE)
    return value
