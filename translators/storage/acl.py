"""Pure functions on POSIX ACLs, in the xattr format of Linux."""

from __future__ import annotations

import errno
import struct
from collections.abc import Sequence
from typing import NamedTuple

from volgraph.graph import fail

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


Acl = Sequence[AclEntry]


def parse(value: bytes) -> list[AclEntry]:
    """Parse an ACL into its entries. Raises EINVAL if it is invalid, and EOPNOTSUPP for an unknown version."""
    rest = len(value) - _VERSION.size
    if rest < 0 or rest % _ENTRY.size:
        raise fail(errno.EINVAL, "a list of access rights is cut off")
    if _VERSION.unpack_from(value)[0] != 2:
        raise fail(errno.EOPNOTSUPP, "a list of access rights of another version")
    entries = [AclEntry(*each) for each in _ENTRY.iter_unpack(value[_VERSION.size :])]
    if entries and not _is_valid(entries):
        raise fail(errno.EINVAL, "a list of access rights is not in order")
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


# --- an ACL and the mode bits change together ------------------------------------------------------------------------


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
