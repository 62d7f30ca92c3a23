"""Callers whose groups do not all reach the bricks.

A credential on the wire has room for about 75 groups, and those of a process in another PID namespace cannot be read at
all. Only the groups that a request's objects name can decide it, so a refused request is repeated with these. It keeps
its user: the bricks still check it against current attributes, and the user owns what it creates.
"""

import errno
import stat

from volgraph.graph import Buffer, Iatt, fail
from volgraph.translators.storage.permissions import ACCESS, GROUP, parse

from . import abi
from .abi import Request
from .credentials import Caller
from .inodes import Node, permissions_of
from .processes import groups_of
from .session import Session

MODE_FIELD, GID_FIELD = 11, 14  # of `abi.SETATTR`


def may_clear_set_gid(caller: Caller, kind: int, body: Buffer) -> bool:
    """Return whether the bricks would not refuse a request that lacks a group, but clear a set-group-id bit.

    If the groups are unknown, only chmod counts, because the kernel has then cleared the bit for a non-member.
    """
    if kind == Request.SETATTR:
        fields = abi.SETATTR.unpack_from(body)
        return bool(fields[0] & abi.SET_MODE and fields[MODE_FIELD] & stat.S_ISGID)
    return kind == Request.SETXATTR and bool(caller.full.groups)


async def with_relevant_groups(session: Session, caller: Caller, kind: int, node: Node, body: bytes) -> Caller | None:
    """Return the caller with the groups that decide a request, or None if the bricks have seen them all.

    A caller whose groups are unknown is presumed to have these, because the kernel has allowed the request. That is
    valid only if the kernel used current permissions. Otherwise raise ESTALE, on which it refreshes them and retries.
    """
    call = caller.full
    actual = groups_of(call.pid) if call.uid else ()
    if actual == call.groups and not caller.lacks_groups:
        return None
    relevant = set[int]()
    for each, cached, cached_acl in [(one, one.permissions, one.acl) for one in _objects(session, kind, node, body)]:
        iatt, acl = await _permissions(session, caller, each)
        acl_applies = iatt.uid != call.uid and iatt.mode & stat.S_IRWXG
        if actual is None and (permissions_of(iatt) != cached or (acl_applies and acl != cached_acl)):
            each.ask_again()
            if session.outdated is not None:
                await session.outdated.purge(each, -1, 0)  # a negative offset keeps the pages
            raise fail(errno.ESTALE, f"permissions of node {each.number}")
        relevant.add(iatt.gid)
        relevant.update(entry.id for entry in (parse(acl) if acl else ()) if entry.tag == GROUP)
    if kind == Request.SETATTR and (fields := abi.SETATTR.unpack_from(body))[0] & abi.SET_GID:
        relevant.add(fields[GID_FIELD])
    if actual is None:
        return session.callers.presuming(caller, tuple(relevant))
    relevant_first = sorted(actual, key=lambda group: group not in relevant)
    return session.callers.remember((call.uid, call.gid, call.pid), tuple(relevant_first))


def _objects(session: Session, kind: int, node: Node, body: bytes) -> list[Node]:
    """Return the objects whose permissions decide a request."""
    if kind not in (Request.LINK, Request.RENAME, Request.RENAME2):
        return [node]
    nodes = session.nodes
    other = nodes[abi.NODE.unpack_from(body)[0]]
    if other is node:
        return [node]
    if kind != Request.LINK:
        name = abi.name_of(body, abi.NODE.size if kind == Request.RENAME else abi.RENAME2.size)
        moved = nodes.known(nodes.loc(node, name).gfid)
        if moved is not None and moved.is_directory:  # its `..` changes
            return [node, other, moved]
    return [node, other]


async def _permissions(session: Session, caller: Caller, node: Node) -> tuple[Iatt, bytes]:
    """Return an object's current attributes and ACL. Reading them needs no permission."""
    top, fd = session.top, node.opened[-1].fd if node.opened and not node.places else None
    iatt = (await (top.fstat(caller.full, fd) if fd else top.stat(caller.full, node.loc))).iatt
    try:
        reply = await (top.fgetxattr(caller.brief, fd, ACCESS) if fd else top.getxattr(caller.brief, node.loc, ACCESS))
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
            raise
        return iatt, b""
    return iatt, bytes(reply.values.get(ACCESS, b""))
