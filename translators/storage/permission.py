"""Linux permission checks, for bricks that hold objects of many owners.

These are pure functions of the call and the objects. Each raises the error that the kernel would: EACCES if the mode or
the ACL denies access, and EPERM if only the owner or root may perform the operation. A path is checked one component at
a time: a lookup by name needs search permission on its directory, and a lookup by gfid needs none.

Root (uid 0) and internal calls (a negative pid, used for healing and reopening) are never refused, so a fop may skip
these checks for uid 0 to save time.

An fd that was never opened at a brick is *anonymous* there, because the brick was down when the fd was opened or has
restarted since. Every read and write through it is checked, because the mode may have changed. The file's owner always
passes: it may have made the file read-only while it was open for writing, as git does, and could change the mode
anyway. (NFS servers do the same.) Any other caller that has lost permission in the meantime is refused.
"""

from __future__ import annotations

import errno
import os
import stat as mode_bits
from collections.abc import Iterable
from typing import Protocol

import attrs

from volgraph.graph import NOW_NS, Call, NewAttributes, fail
from volgraph.graph.types import StatLike

from . import acl as acls
from .heal_index import AFR_PREFIX
from .name_rules import takes_user_xattrs

READ, WRITE, EXECUTE = 4, 2, 1
SEARCH = EXECUTE
"""On a directory, the execute bit grants search permission."""

PRESENT_SLACK_NS = 300 * 10**9
"""Timestamps within this distance of the brick's clock count as the current time.

"Now" reaches a brick as an explicit time from another clock, so that all replicas get the same value.
"""

_RIGHTS_TO_OPEN = {os.O_RDONLY: READ, os.O_WRONLY: WRITE, os.O_RDWR: READ | WRITE, os.O_ACCMODE: READ | WRITE}


class Subject(Protocol):
    """An object whose permissions are checked."""

    @property
    def st(self) -> StatLike: ...

    def acl(self) -> bytes | None:
        """Return its `system.posix_acl_access`, or None. Called only if the mode does not decide."""
        ...


def exempt(call: Call) -> bool:
    """Return whether the caller is never refused: root or an internal call."""
    return call.uid == 0 or call.pid < 0


def in_group(call: Call, gid: int) -> bool:
    return gid == call.gid or gid in call.groups


def allows(call: Call, subject: Subject, wanted: int) -> bool:
    """Return whether the mode and ACL grant the caller all `wanted` permissions (READ | WRITE | EXECUTE)."""
    st = subject.st
    mode = st.st_mode
    if exempt(call):
        return not wanted & EXECUTE or mode_bits.S_ISDIR(mode) or bool(mode & 0o111)
    if call.uid == st.st_uid:
        return not wanted & ~(mode >> 6 & 7)
    if mode & 0o070 and not mode_bits.S_ISLNK(mode):
        value = subject.acl()
        if value is not None:
            groups = frozenset((call.gid, *call.groups))
            return acls.permitted(acls.parse(value), call.uid, groups, st.st_uid, st.st_gid, wanted)
    return not wanted & ~(mode >> 3 & 7 if in_group(call, st.st_gid) else mode & 7)


def check_access(call: Call, subject: Subject, wanted: int) -> None:
    """Raise EACCES unless the caller has all `wanted` permissions."""
    if not allows(call, subject, wanted):
        raise fail(errno.EACCES, f"uid {call.uid} wants {wanted:o} of {subject.st.st_mode & 0o7777:04o}")


# --- contents --------------------------------------------------------------------------------------------------------


def check_open(call: Call, subject: Subject, flags: int) -> None:
    """Check an open with the open(2) `flags`. Raises EACCES, or EPERM for O_NOATIME by anyone but the owner."""
    if exempt(call):
        return
    check_access(call, subject, _RIGHTS_TO_OPEN[flags & os.O_ACCMODE] | (WRITE if flags & os.O_TRUNC else 0))
    if flags & os.O_NOATIME and call.uid != subject.st.st_uid:
        raise _for_the_owner(call)


def check_anonymous(call: Call, subject: Subject, flags: int) -> None:
    """Check a read or write through an anonymous fd. Raises EACCES."""
    if call.uid != subject.st.st_uid:
        check_access(call, subject, _RIGHTS_TO_OPEN[flags & os.O_ACCMODE])


def mode_after_write(call: Call, st: StatLike) -> int:
    """Return a file's mode after this caller has written to it, which may clear its set-id bits."""
    mode = st.st_mode
    if exempt(call) or not mode & (mode_bits.S_ISUID | mode_bits.S_ISGID) or mode_bits.S_ISDIR(mode):
        return mode
    return without_set_id(call, st)


def without_set_id(call: Call, st: StatLike) -> int:
    """Return the mode without set-user-id.

    Set-group-id is also cleared if the file is group-executable, or if the caller is not in its group.
    """
    mode = st.st_mode & ~mode_bits.S_ISUID
    stranger = not exempt(call) and not in_group(call, st.st_gid)
    return mode & ~mode_bits.S_ISGID if mode & mode_bits.S_IXGRP or stranger else mode


# --- directory entries -----------------------------------------------------------------------------------------------


def check_search(call: Call, parent: Subject) -> None:
    """Raise EACCES unless the caller may search the directory."""
    if not exempt(call):
        check_access(call, parent, SEARCH)


def check_make(call: Call, parent: Subject, kind: int = mode_bits.S_IFREG) -> None:
    """Check the creation of an entry. Raises EACCES, or EPERM for a device, which only root may create."""
    if exempt(call):
        return
    check_access(call, parent, WRITE | SEARCH)
    if kind in (mode_bits.S_IFCHR, mode_bits.S_IFBLK):
        raise _for_the_owner(call)


def check_made_xattrs(call: Call, names: Iterable[str]) -> None:
    """Raise EPERM if a caller other than root sets a `security.` xattr on a new object.

    Such an xattr can give an executable more privileges than the caller has.
    """
    if not exempt(call) and any(name.startswith("security.") for name in names):
        raise _for_the_owner(call)


def made_mode(call: Call, parent: StatLike, mode: int) -> int:
    """Return the mode of a new file that is not a directory.

    In a set-group-id directory, a caller outside the group cannot create an executable that runs as that group.
    """
    program = mode_bits.S_ISGID | mode_bits.S_IXGRP
    inherits = parent.st_mode & mode_bits.S_ISGID and mode & program == program
    if inherits and not exempt(call) and not in_group(call, parent.st_gid):
        return mode & ~mode_bits.S_ISGID
    return mode


def check_remove(call: Call, parent: Subject, victim: StatLike) -> None:
    """Check the removal or replacement of an entry.

    Raises EACCES, or EPERM in a sticky directory unless the caller owns the object or the directory.
    """
    if exempt(call):
        return
    check_access(call, parent, WRITE | SEARCH)
    sticky = parent.st.st_mode & mode_bits.S_ISVTX
    if sticky and call.uid not in (victim.st_uid, parent.st.st_uid):
        raise _for_the_owner(call)


def check_rename(
    call: Call, source: Subject, source_parent: Subject, target_parent: Subject, replaced: StatLike | None, moves: bool
) -> None:
    """Check a rename. Raises EACCES, or EPERM in a sticky directory.

    `moves` means that the parent changes. For a directory that modifies its `..`, which needs write permission.
    """
    if exempt(call):
        return
    check_remove(call, source_parent, source.st)
    if replaced is None:
        check_make(call, target_parent)
    else:
        check_remove(call, target_parent, replaced)
    if moves and mode_bits.S_ISDIR(source.st.st_mode):
        check_access(call, source, WRITE)


def check_link(call: Call, old: Subject, parent: Subject) -> None:
    """Check a hard link as Linux does with `protected_hardlinks`, which is enabled almost everywhere.

    A caller cannot link another user's file that it may not write, because the link would keep the file alive. Raises
    EPERM or EACCES.
    """
    if exempt(call):
        return
    if call.uid != old.st.st_uid and not _safe_to_link(call, old):
        raise _for_the_owner(call)
    check_make(call, parent)


def _safe_to_link(call: Call, old: Subject) -> bool:
    mode = old.st.st_mode
    program = mode & mode_bits.S_ISUID or (mode & mode_bits.S_ISGID and mode & mode_bits.S_IXGRP)
    return mode_bits.S_ISREG(mode) and not program and allows(call, old, READ | WRITE)


# --- attributes ------------------------------------------------------------------------------------------------------


def check_attributes(call: Call, subject: Subject, new: NewAttributes, now_ns: int, opened: bool) -> NewAttributes:
    """Check a setattr and return the attributes to apply, which may have set-id bits cleared.

    `opened` means that the call uses an open fd. Write permission was checked at the open, so a size change needs no
    further check. Raises EPERM or EACCES.
    """
    if exempt(call):
        return new
    st = subject.st
    if new.size is not None and not opened:
        check_access(call, subject, WRITE)
    mine = call.uid == st.st_uid
    if new.uid is not None and not (mine and new.uid == st.st_uid):
        raise _for_the_owner(call)
    if new.gid is not None and not (mine and (new.gid == st.st_gid or in_group(call, new.gid))):
        raise _for_the_owner(call)
    if new.mode is not None and not mine:
        raise _for_the_owner(call)
    if not mine and (new.atime_ns is not None or new.mtime_ns is not None):
        if not _is_present(new, now_ns):
            raise _for_the_owner(call)
        check_access(call, subject, WRITE)
    return _for_this_caller(call, st, new)


def _for_this_caller(call: Call, st: StatLike, new: NewAttributes) -> NewAttributes:
    """Clear set-id bits as the kernel would.

    A chmod drops set-group-id if the caller is not in the group. A change of owner or group clears the set-id bits of
    anything but a directory.
    """
    mode = new.mode
    if mode is not None:
        if not in_group(call, st.st_gid if new.gid is None else new.gid):
            mode &= ~mode_bits.S_ISGID
    elif (new.uid is not None or new.gid is not None) and not mode_bits.S_ISDIR(st.st_mode):
        kept = without_set_id(call, st)
        mode = None if kept == st.st_mode else kept & 0o7777
    return new if mode == new.mode else attrs.evolve(new, mode=mode)


def mode_after_acl(call: Call, st: StatLike) -> int:
    """Return the mode after setting an ACL. As with chmod, a caller outside the group clears set-group-id."""
    foreign = not exempt(call) and not in_group(call, st.st_gid)
    return st.st_mode & ~mode_bits.S_ISGID if foreign else st.st_mode


def _is_present(new: NewAttributes, now_ns: int) -> bool:
    """Return whether both times are set to now. Any caller with write permission may do that, not only the owner."""
    return all(
        time is not None and (time == NOW_NS or abs(time - now_ns) <= PRESENT_SLACK_NS)
        for time in (new.atime_ns, new.mtime_ns)
    )


# --- extended attributes ---------------------------------------------------------------------------------------------


def check_get_xattr(call: Call, subject: Subject, name: str) -> None:
    """Check a getxattr.

    Raises ENODATA if only root can see the xattr or the object's type cannot have it, and EACCES for a `user.` xattr of
    an object that the caller may not read.
    """
    if exempt(call):
        return
    if name.startswith("trusted."):
        raise fail(errno.ENODATA, name)
    if name.startswith("user."):
        if not takes_user_xattrs(subject.st.st_mode):
            raise fail(errno.ENODATA, name)
        check_access(call, subject, READ)


def check_set_xattr(call: Call, subject: Subject, names: Iterable[str]) -> None:
    """Check the setting or removal of xattrs.

    `trusted.` and `security.` require root, and ACLs require the owner. `user.` requires write permission on a file or
    directory, and ownership if the directory is sticky. Raises EACCES if write permission is missing, and EPERM in the
    other cases.
    """
    if exempt(call):
        return
    st = subject.st
    mine = call.uid == st.st_uid
    for name in names:
        if name.startswith("user."):
            sticky = mode_bits.S_ISDIR(st.st_mode) and st.st_mode & mode_bits.S_ISVTX
            if not takes_user_xattrs(st.st_mode) or (sticky and not mine):
                raise fail(errno.EPERM, name)
            check_access(call, subject, WRITE)
        elif not (mine and name in (acls.ACCESS, acls.DEFAULT)):
            raise fail(errno.EPERM, name)


def check_xattrop(call: Call, subject: Subject, names: Iterable[str]) -> None:
    """Like `check_set_xattr`, but any caller may change the changelog counters.

    Afr updates them with its callers' credentials. The brick's server is responsible for keeping out clients that must
    not.
    """
    if not exempt(call):
        check_set_xattr(call, subject, [name for name in names if not name.startswith(AFR_PREFIX)])


def shows_xattr(call: Call, subject: Subject, name: str, by_name: bool = False) -> bool:
    """Return whether a listing or a reply's xdata may include the xattr.

    Any caller may request `trusted.` xattrs `by_name`, because translators add such requests to their callers' calls.
    """
    if exempt(call):
        return True
    if name.startswith("trusted."):
        return by_name
    return not name.startswith("user.") or allows(call, subject, READ)


def _for_the_owner(call: Call) -> OSError:
    return fail(errno.EPERM, f"uid {call.uid}")
