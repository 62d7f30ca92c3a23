"""Making an object: it is complete before its name appears, so a crash leaves all of it or nothing.

Files, fifos, devices and symlinks are made as their own handle, get their owner, mode, gfid and attributes, and then
their name. A handle without a name is an object that does not exist. Directories are made in a folder of the brick, and
then moved to their place.

An object is made directly at its name in two cases: only the kernel can pass something on from the parent (a default
ACL, the group of a set-group-id directory), or the last step would be refused (hard links, or moving a read-only
directory as an ordinary user). A crash then leaves an empty object without a gfid, and the next lookup gives it one.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from stat import S_IFDIR, S_IFLNK, S_IMODE, S_ISGID, S_IWUSR

from volgraph.graph import Call, Gfid, Iatt, Loc, fail
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.whole_files import WholeFile

from .. import acl
from ..drift import MirrorClients
from ..heal_index import INDEXES, index_of
from ..name_rules import requested_gfid, requested_xattrs
from .brick import Brick, new_name
from .failed_calls import is_at
from .places import Where, where

Build = Callable[[int, bytes, int], int]
"""Makes the bare object at (directory descriptor, name, mode). Returns an open descriptor of it, or -1."""


@define(eq=False)
class Making:
    """One object that is being made."""

    brick: Brick
    mirrors: MirrorClients
    call: Call
    loc: Loc
    parent_fd: int
    parent_st: os.stat_result
    kind: int
    mode: int
    build: Build
    inherits_acl: bool
    """The kernel gives the object its mode, by the default list of the directory."""
    file: WholeFile | None = None
    """The contents of the file, if it gets its name together with them."""
    hidden: int = field(init=False, default=0)
    """1 if the object's handle is a hard link."""
    gfid: Gfid = field(init=False)
    xattrs: Mapping[str, bytes] = field(init=False)
    descriptor: int = field(init=False, default=-1)
    st: os.stat_result = field(init=False)
    """The attributes of the new object, with its final size and mtime."""
    _keeps_group: bool = field(init=False, default=False)

    def run(self) -> Iatt:
        """Make the object. EEXIST the name or the gfid exists; EINVAL no gfid-req.

        For a caller that wants no attributes, the ctime is a little too early.
        """
        brick, loc = self.brick, self.loc
        self.gfid, self.xattrs = requested_gfid(self.call), requested_xattrs(self.call)
        self._keeps_group = self.parent_st.st_mode & S_ISGID != 0
        brick.unsynced_handles.named(loc.parent, self.gfid)
        if self.file is not None and brick.metadata.apart and any(map(index_of, self.xattrs)):
            raise fail(errno.ENOSYS, "a loss of power could keep the file and lose its marks")
        try:
            if not (self._keeps_group or self.inherits_acl):
                if self.kind != S_IFDIR:
                    if brick.links:
                        return self._make_by_handle()
                elif brick.privileged or self.mode & S_IWUSR:  # else an ordinary user could not move it
                    return self._make_directory()
            return self._make_in_place()
        except BaseException:
            if self.descriptor >= 0:
                brick.disk.close(self.descriptor)
                self.descriptor = -1
            raise

    def _check_free(self) -> None:
        """EEXIST the name exists. Only a new directory needs this: it is moved to its name, and would replace an empty
        one."""
        with suppress(FileNotFoundError):
            self.brick.disk.stat(self.loc.name, dir_fd=self.parent_fd, follow_symlinks=False)
            raise fail(errno.EEXIST, os.fsdecode(self.loc.name))

    def _check_gfid(self) -> None:
        """EEXIST an object has the gfid."""
        if not self.brick.gfid_is_free(self.gfid):
            raise fail(errno.EEXIST, self.gfid.text)

    def _make_by_handle(self) -> Iatt:
        brick, gfid = self.brick, self.gfid
        if not brick.gfid_seems_free(gfid):
            self._check_gfid()
        handle = brick.handles.prepare_once(gfid)
        try:
            self._build_apart(handle)
        except FileNotFoundError:
            brick.handles.prepare(gfid)
            self._build_apart(handle)
        except FileExistsError:
            self._check_gfid()
            self._build_apart(handle)
        st, name = None, self.loc.name
        try:
            st = self._set_metadata(brick.fd, handle)
            brick.disk.link(handle, name, src_dir_fd=brick.fd, dst_dir_fd=self.parent_fd, follow_symlinks=False)
        except BaseException as error:
            if not self._has_name_despite(error, st):
                self._undo(brick.fd, handle)
                self._refuse_existing(error, st)
            raise
        if self.call.attributes or acl.ACCESS in self.xattrs:  # such a list changes the mode
            st = self._stat(brick.fd, handle)
        brick.learn(gfid, st)
        self.hidden = 1
        return Iatt(gfid, st, st.st_nlink - 1)  # `st` may be from before it had its name

    def _make_directory(self) -> Iatt:
        brick, loc = self.brick, self.loc
        self._check_free()
        self._check_gfid()
        st, fresh = None, new_name(self.gfid)
        self._build_apart(fresh)
        try:
            made = self._set_metadata(brick.fd, fresh)
            brick.handles.point(self.gfid, (loc.parent, loc.name))
            st = made
            brick.disk.rename(fresh, loc.name, src_dir_fd=brick.fd, dst_dir_fd=self.parent_fd)
        except BaseException as error:
            if not self._has_name_despite(error, st):
                self._undo(brick.fd, fresh)
                brick.handles.remove(self.gfid)
                self._refuse_existing(error, st)
            raise
        if self.call.attributes or acl.ACCESS in self.xattrs:
            st = self._stat(self.parent_fd, loc.name)
        return Iatt(self.gfid, st)

    def _has_name_despite(self, error: BaseException, st: os.stat_result | None) -> bool:
        """A disk may report an error although it has given the name (see failed_calls.py): then the object stays.
        `st`: its attributes, None if the error came before that step."""
        if st is None or not isinstance(error, OSError):
            return False
        return is_at(self.brick.disk, self.parent_fd, self.loc.name, st)

    def _refuse_existing(self, error: BaseException, st: os.stat_result | None) -> None:
        """EEXIST with the name that the caller knows, in the place of a path below `.glusterfs`."""
        if st is not None and isinstance(error, FileExistsError):
            raise fail(errno.EEXIST, os.fsdecode(self.loc.name)) from error

    def _build_apart(self, name: bytes) -> None:
        """Make the bare object in a folder of the brick. If the disk reports an error, remove the object in case it was
        made."""
        try:
            self.descriptor = self.build(self.brick.fd, name, self.mode)
        except (FileNotFoundError, FileExistsError):
            raise
        except OSError:
            with suppress(OSError):
                self._remove(name, dir_fd=self.brick.fd)
            raise

    @property
    def _remove(self) -> Callable[..., None]:
        return self.brick.disk.rmdir if self.kind == S_IFDIR else self.brick.disk.unlink

    def _make_in_place(self) -> Iatt:
        """Make the object at its name. It gets its handle when `find_and_repair` finds it."""
        name = self.loc.name
        if self.file is not None:  # a crash would leave a part of it at its name
            raise fail(errno.EOPNOTSUPP, os.fsdecode(name))
        self._check_gfid()
        self.descriptor = self.build(self.parent_fd, name, self.mode)
        try:
            self._set_metadata(self.parent_fd, name)
        except BaseException:
            self._undo(self.parent_fd, name)
            raise
        found = self.brick.find_and_repair(self.loc.parent, self.parent_fd, name)
        self.hidden = found.hidden
        return found.iatt

    def _set_metadata(self, dir_fd: int, name: bytes) -> os.stat_result:
        """Set owner, mode, gfid and extended attributes. Returns the attributes from before the last two."""
        brick, call = self.brick, self.call
        st = self._stat(dir_fd, name)
        is_as_wanted = st.st_mode == self.kind | self.mode and st.st_uid == call.uid and st.st_gid == call.gid
        if not is_as_wanted or self.file is not None:
            st = self._set_owner_and_mode(dir_fd, name, st)
        at: Where = self.descriptor if self.descriptor >= 0 else where(dir_fd, name)
        brick.metadata.record(self.gfid, at, st, (self.loc.parent, self.loc.name), new=True)
        if self.xattrs:
            with brick.marks.reserving(call, self.mirrors, self.gfid, at, self.xattrs):
                brick.marks.set_first(self.gfid, at, self.xattrs)
        self.st = st if self.file is None else self._fill(self.file)
        return self.st

    def _set_owner_and_mode(self, dir_fd: int, name: bytes, st: os.stat_result) -> os.stat_result:
        """`st`: the attributes until now. Returns those from now on."""
        brick, call = self.brick, self.call
        if brick.privileged:
            uid, gid = call.uid, st.st_gid if self._keeps_group else call.gid
            if self.file is not None:
                uid = uid if self.file.uid is None else self.file.uid
                gid = gid if self.file.gid is None else self.file.gid
            if (st.st_uid, st.st_gid) != (uid, gid):
                brick.disk.chown(name, uid, gid, dir_fd=dir_fd, follow_symlinks=False)
                st = self._stat(dir_fd, name)
        if self.kind != S_IFLNK and not self.inherits_acl:
            mode = self.mode | (st.st_mode & S_ISGID if self._keeps_group else 0)
            if S_IMODE(st.st_mode) != mode:
                brick.chmod(dir_fd, name, mode)
                st = self._stat(dir_fd, name)
        return st

    def _fill(self, file: WholeFile) -> os.stat_result:
        """Write the contents, and set the times. ENOSPC. Returns the attributes from then on."""
        disk, view, done = self.brick.disk, memoryview(file.contents), 0
        while done < len(view):
            done += disk.pwrite(self.descriptor, view[done:] if done else view, done)
        st = disk.fstat(self.descriptor)
        if file.atime_ns is None and file.mtime_ns is None:
            return st
        atime = st.st_atime_ns if file.atime_ns is None else file.atime_ns
        disk.utime(self.descriptor, ns=(atime, st.st_mtime_ns if file.mtime_ns is None else file.mtime_ns))
        return disk.fstat(self.descriptor)

    def _stat(self, dir_fd: int, name: bytes) -> os.stat_result:
        """The attributes of the object that is being made."""
        if self.descriptor >= 0:
            return self.brick.disk.fstat(self.descriptor)
        return self.brick.disk.stat(name, dir_fd=dir_fd, follow_symlinks=False)

    def _undo(self, dir_fd: int, name: bytes) -> None:
        with suppress(OSError):
            self._remove(name, dir_fd=dir_fd)
        with suppress(OSError):
            self.brick.metadata.forget(self.gfid)
        with suppress(OSError):
            self.brick.index.drop(INDEXES, self.gfid)
