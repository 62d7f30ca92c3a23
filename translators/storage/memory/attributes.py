"""The attribute fops of storage/memory, and statfs."""

from __future__ import annotations

import errno
import stat as mode_bits

from volgraph.graph import (
    NOW_NS,
    Acknowledged,
    Attributes,
    Call,
    Changed,
    Fd,
    Loc,
    NewAttributes,
    ReadyReply,
    Space,
    Target,
    fail,
)
from volgraph.graph.last_equal import LAST_EQUAL_KEY

from .. import acl as acls
from .. import permission
from ..ranges import check_attributes
from .contents import drop_set_id
from .inode import Inode
from .node import MemoryNode
from .sparse import PAGE


def stat(self: MemoryNode, call: Call, loc: Loc) -> ReadyReply[Attributes]:
    inode = self._inode_at(loc)
    return ReadyReply(Attributes(inode.iatt, self._answers(call, inode)))


def fstat(self: MemoryNode, call: Call, fd: Fd) -> ReadyReply[Attributes]:
    inode = self._inode_of(fd)
    return ReadyReply(Attributes(inode.iatt, self._answers(call, inode)))


def access(self: MemoryNode, call: Call, loc: Loc, mask: int) -> ReadyReply[Acknowledged]:
    inode = self._inode_at(loc)
    if not 0 <= mask <= 7:
        raise fail(errno.EINVAL, mask)
    permission.check_access(call, inode, mask)
    return ReadyReply(Acknowledged())


def readlink(self: MemoryNode, call: Call, loc: Loc, size: int) -> ReadyReply[Target]:
    inode = self._inode_at(loc)
    if not inode.is_symlink:
        raise fail(errno.EINVAL, loc.gfid)
    return ReadyReply(Target(inode.target[: max(size, 0)], inode.iatt))


def statfs(self: MemoryNode, call: Call, loc: Loc) -> ReadyReply[Space]:
    self._inode_at(loc)
    blocks = self.size_limit // PAGE
    free = max(blocks - self.store.pages, 0)
    return ReadyReply(Space(PAGE, PAGE, blocks, free, free, 1 << 20, 1 << 19, 1 << 19))


# --- setting ---------------------------------------------------------------------------------------------------------


def setattr(self: MemoryNode, call: Call, loc: Loc, new: NewAttributes) -> ReadyReply[Changed]:
    return _set(self, call, self._inode_at(loc), new, opened=False)


def fsetattr(self: MemoryNode, call: Call, fd: Fd, new: NewAttributes) -> ReadyReply[Changed]:
    return _set(self, call, self._inode_of(fd), new, opened=self in fd.slots)


def _set(node: MemoryNode, call: Call, inode: Inode, new: NewAttributes, opened: bool) -> ReadyReply[Changed]:
    """Apply a setattr. As in the kernel, the mode of a symlink cannot be set; such a request is ignored."""
    check_attributes(new)
    pre = inode.iatt
    now = node._now()
    if call.uid:
        new = permission.check_attributes(call, inode, new, now, opened)
    if new.size is not None:
        if call.uid:
            drop_set_id(node, call, inode)
        node._resize(call, inode, new.size, now)
    changes = {"st_ctime_ns": now}
    mode = inode.st.st_mode
    if new.uid is not None or new.gid is not None:
        changes["st_uid"] = inode.st.st_uid if new.uid is None else new.uid
        changes["st_gid"] = inode.st.st_gid if new.gid is None else new.gid
        if not inode.is_dir:
            mode = permission.without_set_id(call, inode.st)
    if new.mode is not None and not inode.is_symlink:
        mode = mode_bits.S_IFMT(mode) | new.mode & 0o7777
        if acls.ACCESS in inode.xattrs:
            inode.xattrs[acls.ACCESS] = acls.packed(acls.with_mode(acls.parse(inode.xattrs[acls.ACCESS]), mode))
    changes["st_mode"] = mode
    if new.atime_ns is not None:
        changes["st_atime_ns"] = now if new.atime_ns == NOW_NS else new.atime_ns
    if new.mtime_ns is not None:
        changes["st_mtime_ns"] = now if new.mtime_ns == NOW_NS else new.mtime_ns
    before = inode.st
    if inode.is_file and new.mtime_ns is not None:
        with node._stamps.setting_mtime(call, inode.gfid, inode):
            inode.restat(st_mtime_ns=changes["st_mtime_ns"])
    inode.restat(**changes)
    if call.asked(LAST_EQUAL_KEY) is not None and permission.exempt(call):
        node.store.last_equal.attributes_changed(inode.gfid, before, inode.st, now)
    node.store.described(inode)
    return node._changed(call, inode, pre)
