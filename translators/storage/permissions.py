"""Linux permission checks and POSIX ACLs, for bricks that hold objects of many owners.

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

import errno
import os
import stat as mode_bits
import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol

import attrs

from volgraph.graph import NOW_NS, Call, NewAttributes, fail, host
from volgraph.graph.types import StatLike

from .base import takes_user_xattrs
from .changelog import AFR_PREFIX

# --- POSIX ACLs, in the xattr format of Linux -------------------------------------------------------------------------

ACCESS = "system.posix_acl_access"
DEFAULT = "system.posix_acl_default"
"""The default ACL of a directory, which new objects in it inherit."""

USER_OBJ, USER, GROUP_OBJ, GROUP, MASK, OTHER = 0x01, 0x02, 0x04, 0x08, 0x10, 0x20
"""Entry tags: the owner, a named user, the owning group, a named group, the mask, and all other users.

The mask limits the permissions of named users and of all groups.
"""
NOBODY = 0xFFFFFFFF
"""The id of an entry that names no user or group."""

_VERSION = struct.Struct("<I")
_ENTRY = struct.Struct("<HHI")
_ORDER = (USER_OBJ, USER, GROUP_OBJ, GROUP, MASK, OTHER)


class AclEntry(NamedTuple):
    tag: int
    rights: int
    id: int = NOBODY


type Acl = Sequence[AclEntry]


def parse(value: bytes) -> list[AclEntry]:
    """Parse an ACL into its entries. Raises EINVAL if it is invalid, and EOPNOTSUPP for an unknown version."""
    rest = len(value) - _VERSION.size
    if rest < 0 or rest % _ENTRY.size:
        raise fail(errno.EINVAL, "truncated ACL")
    if _VERSION.unpack_from(value)[0] != 2:
        raise fail(errno.EOPNOTSUPP, "unknown ACL version")
    entries = [AclEntry(*each) for each in _ENTRY.iter_unpack(value[_VERSION.size :])]
    if entries and not _is_valid(entries):
        raise fail(errno.EINVAL, "invalid ACL entries")
    return entries


def packed(acl: Acl) -> bytes:
    return _VERSION.pack(2) + b"".join(_ENTRY.pack(*entry) for entry in acl)


def _is_valid(acl: Acl) -> bool:
    tags = [entry.tag for entry in acl]
    if any(tag not in _ORDER for tag in tags) or any(entry.rights & ~7 for entry in acl):
        return False
    if tags != sorted(tags, key=_ORDER.index) or any(tags.count(tag) != 1 for tag in (USER_OBJ, GROUP_OBJ, OTHER)):
        return False
    return tags.count(MASK) == 1 or (MASK not in tags and not {USER, GROUP} & set(tags))


def permitted(acl: Acl, uid: int, groups: frozenset[int], owner: int, owning_group: int, wanted: int) -> bool:
    """Return whether a single entry grants the caller all `wanted` permissions.

    As in acl(5), the first class that matches the caller decides: owner, named users, groups, others. Among the groups,
    any one matching entry is enough.
    """
    most = next((entry.rights for entry in acl if entry.tag == MASK), 7)
    in_a_group = False
    for tag, rights, id in acl:
        if tag == USER_OBJ and uid == owner:
            return rights & wanted == wanted
        if tag == USER and uid == id:
            return rights & most & wanted == wanted
        if (tag == GROUP_OBJ and owning_group in groups) or (tag == GROUP and id in groups):
            in_a_group = True
            if rights & wanted == wanted:
                return most & wanted == wanted
        if tag == OTHER:
            return not in_a_group and rights & wanted == wanted
    return False


# --- keeping an ACL and the mode bits consistent ----------------------------------------------------------------------


def mode_of(acl: Acl) -> int:
    """Return the nine permission bits for an ACL. The group bits come from the mask if there is one."""
    by_tag = {entry.tag: entry.rights for entry in acl}
    return by_tag[USER_OBJ] << 6 | by_tag.get(MASK, by_tag[GROUP_OBJ]) << 3 | by_tag[OTHER]


def is_only_a_mode(acl: Acl) -> bool:
    """Return whether the ACL is equivalent to the permission bits. Such an ACL is not stored."""
    return not {USER, GROUP, MASK} & {entry.tag for entry in acl}


def with_mode(acl: Acl, mode: int) -> list[AclEntry]:
    """Return the ACL after a chmod to `mode`."""
    group = MASK if any(entry.tag == MASK for entry in acl) else GROUP_OBJ
    new = {USER_OBJ: mode >> 6 & 7, group: mode >> 3 & 7, OTHER: mode & 7}
    return [entry._replace(rights=new.get(entry.tag, entry.rights)) for entry in acl]


def inherited(default: Acl, mode: int) -> tuple[list[AclEntry], int]:
    """Return the ACL and mode of a new object in a directory with the ACL `default`.

    The object gets no permission that the requested `mode` does not grant.
    """
    made = with_mode(default, mode_of(default) & mode)
    return made, mode_of(made)


# --- access by mode and ACL -------------------------------------------------------------------------------------------

READ, WRITE, EXECUTE = 4, 2, 1
SEARCH = EXECUTE
"""On a directory, the execute bit grants search permission."""

NOW_SLACK_NS = 300 * 10**9
"""Timestamps within this distance of the brick's clock count as the current time.

"Now" reaches a brick as an explicit time from another clock, so that all replicas get the same value.
"""

_RIGHTS_TO_OPEN = {os.O_RDONLY: READ, os.O_WRONLY: WRITE, os.O_RDWR: READ | WRITE, host.O_ACCMODE: READ | WRITE}


class Subject(Protocol):
    """An object whose permissions are checked."""

    @property
    def st(self) -> StatLike: ...

    def acl(self) -> bytes | None:
        """Return its `system.posix_acl_access`, or None. Called only if the mode does not decide."""
        ...


def exempt(call: Call) -> bool:
    """Return whether the caller is never refused: root or an internal call."""
    return call.uid == 0 or call.internal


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
            return permitted(parse(value), call.uid, groups, st.st_uid, st.st_gid, wanted)
    return not wanted & ~(mode >> 3 & 7 if in_group(call, st.st_gid) else mode & 7)


def check_access(call: Call, subject: Subject, wanted: int) -> None:
    """Raise EACCES unless the caller has all `wanted` permissions."""
    if not allows(call, subject, wanted):
        raise fail(errno.EACCES, f"uid {call.uid} wants {wanted:o} of {subject.st.st_mode & 0o7777:04o}")


# --- file contents ----------------------------------------------------------------------------------------------------


def check_open(call: Call, subject: Subject, flags: int) -> None:
    """Check an open with the open(2) `flags`. Raises EACCES, or EPERM for O_NOATIME by anyone but the owner."""
    if exempt(call):
        return
    check_access(call, subject, _RIGHTS_TO_OPEN[flags & host.O_ACCMODE] | (WRITE if flags & os.O_TRUNC else 0))
    if flags & host.O_NOATIME and call.uid != subject.st.st_uid:
        raise _not_owner_error(call)


def check_anonymous(call: Call, subject: Subject, flags: int) -> None:
    """Check a read or write through an anonymous fd. Raises EACCES."""
    if call.uid != subject.st.st_uid:
        check_access(call, subject, _RIGHTS_TO_OPEN[flags & host.O_ACCMODE])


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


# --- directory entries ------------------------------------------------------------------------------------------------


def check_search(call: Call, parent: Subject) -> None:
    """Raise EACCES unless the caller may search the directory."""
    if not exempt(call):
        check_access(call, parent, SEARCH)


def check_create(call: Call, parent: Subject, kind: int = mode_bits.S_IFREG) -> None:
    """Check the creation of an entry. Raises EACCES, or EPERM for a device, which only root may create."""
    if exempt(call):
        return
    check_access(call, parent, WRITE | SEARCH)
    if kind in (mode_bits.S_IFCHR, mode_bits.S_IFBLK):
        raise _not_owner_error(call)


def check_create_xattrs(call: Call, names: Iterable[str]) -> None:
    """Raise EPERM if a caller other than root sets a `security.` xattr on a new object.

    Such an xattr can give an executable more privileges than the caller has.
    """
    if not exempt(call) and any(name.startswith("security.") for name in names):
        raise _not_owner_error(call)


def creation_mode(call: Call, parent: StatLike, mode: int) -> int:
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
        raise _not_owner_error(call)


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
        check_create(call, target_parent)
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
        raise _not_owner_error(call)
    check_create(call, parent)


def _safe_to_link(call: Call, old: Subject) -> bool:
    mode = old.st.st_mode
    program = mode & mode_bits.S_ISUID or (mode & mode_bits.S_ISGID and mode & mode_bits.S_IXGRP)
    return mode_bits.S_ISREG(mode) and not program and allows(call, old, READ | WRITE)


# --- attributes -------------------------------------------------------------------------------------------------------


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
        raise _not_owner_error(call)
    if new.gid is not None and not (mine and (new.gid == st.st_gid or in_group(call, new.gid))):
        raise _not_owner_error(call)
    if new.mode is not None and not mine:
        raise _not_owner_error(call)
    if not mine and (new.atime_ns is not None or new.mtime_ns is not None):
        if not _sets_times_to_now(new, now_ns):
            raise _not_owner_error(call)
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


def _sets_times_to_now(new: NewAttributes, now_ns: int) -> bool:
    """Return whether both times are set to now. Any caller with write permission may do that, not only the owner."""
    return all(
        time is not None and (time == NOW_NS or abs(time - now_ns) <= NOW_SLACK_NS)
        for time in (new.atime_ns, new.mtime_ns)
    )


# --- extended attributes ----------------------------------------------------------------------------------------------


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
        elif not (mine and name in (ACCESS, DEFAULT)):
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


def _not_owner_error(call: Call) -> OSError:
    return fail(errno.EPERM, f"uid {call.uid}")
