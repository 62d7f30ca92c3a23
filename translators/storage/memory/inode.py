"""An inode of storage/memory: its current state, and the durable state that survives a power loss."""

from __future__ import annotations

import errno
import stat as mode_bits
from collections.abc import Sequence

from volgraph.graph import Gfid, Iatt, Stat, fail
from volgraph.graph.lazy_attrs import define, field

from .. import acl as acls
from ..drift import Stamp
from .sparse import PAGE, SparseBytes


@define(eq=False)
class Durable:
    """The state of an inode after a power loss."""

    st: Stat
    contents: SparseBytes
    xattrs: dict[str, bytes]
    names: dict[bytes, Inode]


@define(eq=False)
class Inode:
    """One object. Each change replaces `st` instead of modifying it, so a reply that holds it is a snapshot."""

    gfid: Gfid
    st: Stat
    parent: Inode | None = None
    """The parent of a directory. None for the root and for other types."""
    xattrs: dict[str, bytes] = field(factory=dict)
    contents: SparseBytes = field(factory=SparseBytes)
    target: bytes = b""
    names: dict[bytes, Inode] = field(factory=dict)
    cookies: dict[bytes, int] = field(factory=dict)
    """The readdir position of each name. Positions increase in the order of `names` and never change."""
    next_cookie: int = 1
    open_fds: int = 0
    durable: Durable | None = None
    tied: set[Inode] = field(factory=set)
    """The directories linked to this one by a rename since it was last pinned.

    They are pinned together, because a rename is atomic.
    """
    stamp: Stamp | None = None
    previous_stamp: Stamp | None = None
    """Stamps are never synced, so a power loss may bring this one back."""

    @property
    def st_size(self) -> int:
        return self.st.st_size

    @property
    def st_mtime_ns(self) -> int:
        return self.st.st_mtime_ns

    @property
    def iatt(self) -> Iatt:
        return Iatt(self.gfid, self.st)

    @property
    def is_dir(self) -> bool:
        return self.st.st_mode & 0o170000 == mode_bits.S_IFDIR

    @property
    def is_file(self) -> bool:
        return self.st.st_mode & 0o170000 == mode_bits.S_IFREG

    @property
    def is_symlink(self) -> bool:
        return self.st.st_mode & 0o170000 == mode_bits.S_IFLNK

    def no_file(self) -> OSError:
        """Return the error for a fop that needs a regular file: EISDIR for a directory, otherwise EINVAL."""
        return fail(errno.EISDIR if self.is_dir else errno.EINVAL, self.gfid)

    # --- attributes --------------------------------------------------------------------------------------------------

    def touch(self, now_ns: int) -> None:
        """Update the mtime, ctime and size after a change to the contents or entries."""
        self._measure()
        self.st.st_mtime_ns = self.st.st_ctime_ns = now_ns

    def _measure(self) -> None:
        self.st = st = _copied(self.st)
        if self.is_file:
            st.st_size, st.st_blocks = self.contents.size, len(self.contents.pages) * (PAGE // 512)

    def restat(self, **changes: int) -> None:
        """Replace some attributes: `inode.restat(st_nlink=2, st_ctime_ns=now)`."""
        self.st = st = _copied(self.st)
        for name, value in changes.items():
            setattr(st, name, value)

    def acl(self) -> bytes | None:
        return self.xattrs.get(acls.ACCESS)

    def set_acl(self, entries: Sequence[acls.AclEntry]) -> None:
        """Set the ACL and update the mode to match. An ACL that is equivalent to the mode is not stored."""
        self.restat(st_mode=self.st.st_mode & ~0o777 | acls.mode_of(entries))
        if acls.is_only_a_mode(entries):
            self.xattrs.pop(acls.ACCESS, None)
        else:
            self.xattrs[acls.ACCESS] = acls.packed(entries)

    # --- directory entries -------------------------------------------------------------------------------------------

    def child(self, name: bytes) -> Inode:
        """Return the entry `name`, or raise ENOENT."""
        inode = self.names.get(name)
        if inode is None:
            raise fail(errno.ENOENT, name)
        return inode

    def put(self, name: bytes, inode: Inode) -> None:
        self.names[name] = inode
        self.cookies[name] = self.next_cookie
        self.next_cookie += 1

    def drop(self, name: bytes) -> Inode:
        del self.cookies[name]
        return self.names.pop(name)

    # --- power loss --------------------------------------------------------------------------------------------------

    def pin(self) -> None:
        """Make the current state durable, as fsync does. This includes a directory's entries."""
        self.durable = Durable(self.st, self.contents.copy(), self.xattrs.copy(), self.names.copy())

    def has_for_good(self, child: Inode) -> bool:
        """Return whether `child` would still have an entry in this directory after a power loss."""
        return self.durable is not None and any(each is child for each in self.durable.names.values())

    def restore(self) -> None:
        """Revert to the state that was last pinned."""
        durable = self.durable
        assert durable is not None, "every object is pinned when it is made"
        self.st, self.xattrs, self.contents = durable.st, durable.xattrs.copy(), durable.contents.copy()
        if self.is_file:
            self._measure()
        self.names = durable.names.copy()
        self.cookies = {name: at for at, name in enumerate(self.names, 1)}
        self.next_cookie = len(self.names) + 1
        self.open_fds = 0
        self.tied = set()


def _copied(st: Stat) -> Stat:
    """Copy a `Stat` in a fifth of the time of `attrs.evolve`. Every change to an inode needs a copy."""
    return Stat(
        st.st_mode,
        st.st_nlink,
        st.st_uid,
        st.st_gid,
        st.st_rdev,
        st.st_size,
        st.st_blksize,
        st.st_blocks,
        st.st_atime_ns,
        st.st_mtime_ns,
        st.st_ctime_ns,
    )
