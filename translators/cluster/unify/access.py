"""Permissions and times of adopted objects.

A directory of the pool joins the directories of that name on all disks, and has one owner, mode and ACL. If the disks
disagree, it grants only what each of them grants. So pooling gives no user access to files that their disk denies.
"""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import AsyncIterator, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from functools import reduce
from operator import and_, or_

import attrs

from volgraph.graph import ROOT_GFID, ROOT_LOC, Gfid, Loc, LookedUp, NewAttributes, Translator, children_first
from volgraph.graph._attrs import frozen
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

from .attrs import KEYS, SET_ID, acls_in
from .intents import locked
from .members import Members
from .ondisk import is_empty

log = logging.getLogger("volgraph.unify")

PUBLIC = 0o755
"""The mode of a new directory under the usual umask, and of the root of a new file system."""
JOIN_LOCK = b".volgraph-access"
"""The entry lock in a directory that serializes joins. Its holder takes no other lock."""


@frozen
class Access:
    """The owner, mode and ACLs of an object."""

    uid: int
    gid: int
    mode: int
    acl: bytes | None = None
    default_acl: bytes | None = None

    @classmethod
    def of(cls, reply: LookedUp) -> Access:
        """Read the reply to `lookup_access`."""
        iatt, acls = reply.iatt, acls_in(reply.xdata)
        return cls(iatt.uid, iatt.gid, stat.S_IMODE(iatt.mode), acls[ACCESS], acls[DEFAULT])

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
        mode = permissions.mode_of(acl) | self.mode & SET_ID | (self.mode | other.mode) & stat.S_ISVTX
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


# --- reading and writing ----------------------------------------------------------------------------------------------


async def lookup_access(members: Members, node: Translator, gfid: Gfid) -> LookedUp:
    """Look up an object with its ACLs, and the flag that `is_incomplete` tests."""
    return await node.lookup(members.own_call(dict.fromkeys((*KEYS, members.keys.incomplete), 0)), Loc(gfid))


def is_incomplete(members: Members, directory: LookedUp) -> bool:
    """Return whether an adoption has created this namespace directory, and not yet given it its permissions."""
    return bool((directory.xdata or {}).get(members.keys.incomplete))


def is_foreign_group(node: Translator, gid: int) -> bool:
    """Return whether this process is unable to give the node's objects to a group, because it is not in it."""
    is_local = not any(each.remote for each in children_first(node))
    return is_local and os.geteuid() != 0 and gid not in (os.getegid(), *os.getgroups())


async def set_access(members: Members, node: Translator, gfid: Gfid, wanted: Access) -> None:
    """Set an object's owner, ACLs and mode, in that order. An ACL that it inherited from its directory is removed.

    An unprivileged brick cannot record another user, or a group that its user is not in. The object then keeps its
    own, and a file gets no set-id bits, which would grant the rights of the wrong owner.
    """
    call, loc, mode = members.own_call(), Loc(gfid), wanted.mode
    reply = await lookup_access(members, node, gfid)
    if (old := Access.of(reply)) == wanted:
        return
    if (old.uid, old.gid) != (wanted.uid, wanted.gid):
        try:
            await node.setattr(call, loc, NewAttributes(uid=wanted.uid, gid=wanted.gid))
        except PermissionError:
            mode &= ~(0 if reply.iatt.is_dir else SET_ID)
            with suppress(PermissionError):
                await node.setattr(call, loc, NewAttributes(gid=wanted.gid))
    for key, before, value in ((DEFAULT, old.default_acl, wanted.default_acl), (ACCESS, old.acl, wanted.acl)):
        if value != before:
            await (node.setxattr(call, loc, {key: value}) if value else node.removexattr(call, loc, key))
    if not reply.iatt.is_symlink and (mode != old.mode or mode & SET_ID or wanted.acl != old.acl):
        await node.setattr(call, loc, NewAttributes(mode=mode))


async def copy_access(members: Members, source: Translator, target: Translator, gfid: Gfid) -> None:
    await set_access(members, target, gfid, Access.of(await lookup_access(members, source, gfid)))


@asynccontextmanager
async def keeping_mtime(members: Members, nodes: Iterable[Translator], directory: Gfid) -> AsyncIterator[None]:
    """Restore a directory's mtime on these nodes, where possible, after the block has changed one of its entries."""
    call, loc, before = members.own_call(), Loc(directory), dict[Translator, int]()
    for node in nodes:
        if node.name not in members.draining:  # a drain detects concurrent changes by the mtime
            with suppress(OSError):
                before[node] = (await node.lookup(call, loc)).iatt.mtime_ns
    yield
    for node, mtime_ns in before.items():
        with suppress(OSError):
            await node.setattr(call, loc, NewAttributes(mtime_ns=mtime_ns))


# --- joining directories ----------------------------------------------------------------------------------------------


async def join_access(members: Members, child: Translator, loc: Loc, gfid: Gfid, held: Gfid | None = None) -> None:
    """Narrow a namespace directory to what the child's directory grants, and give it the later of their mtimes.

    `held` is the gfid on the child, if that is another. An incomplete directory takes the child's attributes.
    """
    namespace, call = members.namespace, members.own_call()
    async with locked(members, (Loc(parent=gfid, name=JOIN_LOCK),)):
        entry, there = await lookup_access(members, namespace, gfid), await lookup_access(members, child, held or gfid)
        ours, theirs, is_first = Access.of(entry), Access.of(there), is_incomplete(members, entry)
        if is_foreign_group(namespace, theirs.gid):  # the disk keeps that group, and must keep its rights
            theirs = attrs.evolve(theirs, gid=ours.gid)
        if not is_first and ours != theirs:
            _warn_of_difference(members, loc, ours & theirs, [f"{ours} in the pool", f"{theirs} on {child.name}"])
        await set_access(members, namespace, gfid, theirs if is_first else ours & theirs)
        if is_first or there.iatt.mtime_ns > entry.iatt.mtime_ns:
            await namespace.setattr(call, Loc(gfid), NewAttributes(mtime_ns=there.iatt.mtime_ns))
        if is_first:
            await namespace.removexattr(call, Loc(gfid), members.keys.incomplete)


def _warn_of_difference(members: Members, loc: Loc, joined: Access, versions: Iterable[str]) -> None:
    name = os.fsdecode(loc.name) or ("/" if loc.gfid == ROOT_GFID else loc.gfid.text)
    log.warning(
        "%s: the directory %r gets the permissions %s; it had %s", members.name, name, joined, ", ".join(versions)
    )


async def blank_disks(members: Members, children: Iterable[Translator]) -> list[Translator]:
    """Return the children whose root protects nothing: it is empty, and everybody may list it."""
    found = []
    for child in children:
        root = Access.of(await lookup_access(members, child, ROOT_GFID))
        is_public = root.mode & PUBLIC == PUBLIC and not (root.acl or root.default_acl)
        if is_public and await is_empty(child, members.own_call()):
            found.append(child)
    return found


async def adopt_root(members: Members, blank: Collection[Translator]) -> None:
    """Give the root of an empty namespace the attributes of the disks. Blank disks count only if all are blank."""
    disks = [child for child in members.children if child not in blank] or blank
    roots = {child.name: await lookup_access(members, child, ROOT_GFID) for child in disks}
    found = {name: Access.of(root) for name, root in roots.items()}
    joined = reduce(and_, found.values())
    if len(set(found.values())) > 1:
        _warn_of_difference(members, ROOT_LOC, joined, (f"{access} on {name}" for name, access in found.items()))
    writable = attrs.evolve(joined, mode=joined.mode | stat.S_IRWXU)  # the brick's own user has to add entries
    await set_access(members, members.namespace, ROOT_GFID, writable)
    latest = max(root.iatt.mtime_ns for root in roots.values())
    with suppress(PermissionError):  # the root belongs to another user
        await members.namespace.setattr(members.own_call(), ROOT_LOC, NewAttributes(mtime_ns=latest))
    await share_root(members, blank)


async def share_root(members: Members, blank: Iterable[Translator]) -> None:
    """Give blank disks the permissions of the pool's root, so that they neither expose nor refuse its new files."""
    for child in blank:
        with suppress(OSError):  # the disk is read-only, or its root belongs to another user
            await copy_access(members, members.namespace, child, ROOT_GFID)
