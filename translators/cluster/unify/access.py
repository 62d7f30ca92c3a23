"""Permissions and times of adopted objects.

A directory of the pool joins the directories of that name on all disks, and has one owner, mode and ACL. If the disks
disagree, it grants only what each of them grants. So pooling gives no user access to files that their disk denies.
"""

import stat
from collections.abc import AsyncIterator, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from functools import reduce
from operator import and_

import attrs

from volgraph.graph import ROOT_GFID, ROOT_LOC, Gfid, Loc, LookedUp, NewAttributes, Translator, children_first, host
from volgraph.graph.helpers import copy_attributes
from volgraph.graph.logs import best_effort, get_logger
from volgraph.translators.cluster.access import PUBLIC, Access
from volgraph.translators.storage.permissions import ACCESS, DEFAULT

from .attrs import KEYS, SET_ID
from .intents import locked
from .members import Members
from .ondisk import is_empty

log = get_logger("unify")


JOIN_LOCK = b".volgraph-access"
"""The entry lock in a directory that serializes joins. Its holder takes no other lock."""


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
    return is_local and host.geteuid() != 0 and gid not in (host.getegid(), *host.getgroups())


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
    needs_mode = not reply.iatt.is_symlink and (mode != old.mode or mode & SET_ID or wanted.acl != old.acl)
    await copy_attributes(node, call, loc, NewAttributes(mode if needs_mode else None), _acls(wanted), _acls(old))


def _acls(access: Access) -> dict[str, bytes]:
    return {key: value for key, value in ((DEFAULT, access.default_acl), (ACCESS, access.acl)) if value}


async def copy_access(members: Members, source: Translator, target: Translator, gfid: Gfid) -> None:
    await set_access(members, target, gfid, Access.of(await lookup_access(members, source, gfid)))


@asynccontextmanager
async def keeping_mtime(members: Members, nodes: Iterable[Translator], directory: Gfid) -> AsyncIterator[None]:
    """Restore a directory's mtime on these nodes, where possible, after the block has changed one of its entries."""
    call, loc, before = members.own_call(), Loc(directory), dict[Translator, int]()
    for node in nodes:
        if node.name not in members.draining:  # a drain detects concurrent changes by the mtime
            with best_effort(log):
                before[node] = (await node.lookup(call, loc)).iatt.mtime_ns
    yield
    for node, mtime_ns in before.items():
        with best_effort(log):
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
    name = host.fsdecode(loc.name) or ("/" if loc.gfid == ROOT_GFID else loc.gfid.text)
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
        with best_effort(log):  # the disk is read-only, or its root belongs to another user
            await copy_access(members, members.namespace, child, ROOT_GFID)
