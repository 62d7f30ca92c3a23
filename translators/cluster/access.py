"""Comparison and intersection of permissions, for mirrors and pools that join directory trees."""

import stat
from functools import reduce
from operator import and_, or_

import attrs
from attrs import frozen

from volgraph.graph import Call, Gfid, Iatt, Loc, LookedUp, Translator, Xdata
from volgraph.graph.xdata import HOST_OWNED_KEY, HostOwned
from volgraph.translators.storage import permissions
from volgraph.translators.storage.permissions import (
    ACCESS,
    DEFAULT,
    GROUP,
    GROUP_OBJ,
    MASK,
    OTHER,
    USER,
    USER_OBJ,
    Acl,
    AclEntry,
)

ACL_KEYS = (ACCESS, DEFAULT)
GROUP_AND_OTHERS = 0o077
READ_AND_SEARCH = 0o5
PUBLIC = 0o755
"""The mode of a new directory under the usual umask, and of the root of a new file system."""


@frozen
class Access:
    """The owner, mode and ACLs of an object."""

    uid: int
    gid: int
    mode: int
    acl: bytes | None = None
    default_acl: bytes | None = None
    host_owned: HostOwned = HostOwned.NOTHING
    """Set only if the lookup asked for it."""

    @classmethod
    def of(cls, reply: LookedUp) -> Access:
        """Read the reply to a lookup that asked for the ACLs."""
        return cls.from_iatt(reply.iatt, reply.xdata or {})

    @classmethod
    def from_iatt(cls, iatt: Iatt, xattrs: Xdata) -> Access:
        values, host_owned = map(xattrs.get, ACL_KEYS), HostOwned.decode(xattrs.get(HOST_OWNED_KEY))
        acl, default_acl = (bytes(each) if isinstance(each, (bytes, memoryview)) else None for each in values)
        return cls(iatt.uid, iatt.gid, stat.S_IMODE(iatt.mode), acl, default_acl, host_owned)

    @classmethod
    async def read(cls, node: Translator, call: Call, gfid: Gfid) -> Access:
        return cls.of(await node.lookup(call.with_xdata({"list-xattr": 1, HOST_OWNED_KEY: 1}), Loc(gfid)))

    @property
    def acls(self) -> dict[str, bytes]:
        """The ACLs as xattrs."""
        return {key: value for key, value in ((ACCESS, self.acl), (DEFAULT, self.default_acl)) if value}

    @property
    def principals(self) -> tuple[int, int, bytes | None]:
        """Whom the bits of the mode apply to."""
        return self.uid, self.gid, self.acl

    def comparable_to(self, other: Access) -> Access:
        """Return these permissions with the owner of a copy on another host, if either host determines the owner."""
        is_unknown = HostOwned.OWNER in self.host_owned | other.host_owned
        return attrs.evolve(self, uid=other.uid, gid=other.gid) if is_unknown else self

    def is_wider_than(self, other: Access) -> bool:
        """Return whether this may grant a user a right that `other` denies. An owner's right to write is ignored.

        The root of another user has to admit the brick's, so there it only counts whether everybody may read.
        """
        mode, other_mode = self.mode, other.mode
        if HostOwned.MODE in self.host_owned | other.host_owned:
            return bool(mode & ~other_mode & READ_AND_SEARCH)
        public = 0 if other.acl else other_mode >> 3 & other_mode & 0o7
        if self.uid not in (0, other.uid) and READ_AND_SEARCH & mode >> 6 & ~public:
            return True
        if other_mode & ~mode & stat.S_ISVTX and mode & 0o022:
            return True
        allowed = other_mode if self.principals[1:] == other.principals[1:] else public << 3 | public
        return bool(mode & ~allowed & GROUP_AND_OTHERS)

    def __str__(self) -> str:
        return f"{self.uid}:{self.gid} {self.mode:04o}{' with an ACL' if self.acl or self.default_acl else ''}"

    def __and__(self, other: Access) -> Access:
        """Return permissions for a directory that grant nobody more than either of the two.

        If the owners differ, root becomes the owner, since an owner can grant itself anything.
        """
        if self == other:
            return self
        same_group, default = self.gid == other.gid, self.default_acl
        acl = _intersection(_entries(self.acl, self.mode), _entries(other.acl, other.mode), same_group)
        if default != other.default_acl:
            defaults = _entries(default, PUBLIC), _entries(other.default_acl, PUBLIC)
            default = permissions.packed(_intersection(*defaults, same_group))
        mode = (
            permissions.mode_of(acl)
            | self.mode & (stat.S_ISUID | stat.S_ISGID)
            | (self.mode | other.mode) & stat.S_ISVTX
        )
        stored = None if permissions.is_only_a_mode(acl) else permissions.packed(acl)
        return Access(self.uid if self.uid == other.uid else 0, self.gid, mode, stored, default)


def _entries(acl: bytes | None, mode: int) -> Acl:
    """Return the effective rights of an ACL, without its mask. If there is no ACL, return those of the mode."""
    if not acl or not (entries := permissions.parse(acl)):
        return [AclEntry(USER_OBJ, mode >> 6 & 7), AclEntry(GROUP_OBJ, mode >> 3 & 7), AclEntry(OTHER, mode & 7)]
    mask = next((each.rights for each in entries if each.tag == MASK), 7)
    return [
        each if each.tag in (USER_OBJ, OTHER) else each._replace(rights=each.rights & mask)
        for each in entries
        if each.tag != MASK
    ]


def _intersection(one: Acl, other: Acl, same_group: bool) -> Acl:
    """Intersect two results of `_entries`, for an object with the owning group of the first."""

    def granted(acl: Acl, tag: int, id: int) -> int:
        """Return the rights that every user who matches this entry has, whatever other groups they are in."""
        least = reduce(and_, (each.rights for each in acl if each.tag in (GROUP_OBJ, GROUP, OTHER)))
        if acl is other and not same_group and tag in (GROUP_OBJ, OTHER):
            return least
        return next((each.rights for each in acl if (each.tag, each.id) == (tag, id)), least)

    subjects = {(each.tag, each.id) for each in (*one, *other)}
    found = [AclEntry(tag, granted(one, tag, id) & granted(other, tag, id), id) for tag, id in subjects]
    if any(tag in (USER, GROUP) for tag, _ in subjects):  # the mask includes OTHER: Linux ignores an ACL with mask 0
        found.append(AclEntry(MASK, reduce(or_, (each.rights for each in found if each.tag != USER_OBJ))))
    return sorted(found, key=lambda each: (each.tag, each.id))
