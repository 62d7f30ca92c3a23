"""File handles: reaching an object by its node ID alone, as `open_by_handle_at` and NFS servers do.

The gfid would find the object, but also one that was removed while a replica was offline, which that replica has until
the heal. Only a directory knows that an entry is gone. So an object counts as existing only if a path still leads to
it, and every component of that path is looked up.
"""

import errno
import os
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress

from volgraph.graph import ROOT_GFID, ROOT_LOC, Gfid, Iatt, Loc, fail
from volgraph.graph.errors import ABSENT
from volgraph.graph.xdata import PATH_KEY

from .credentials import Caller
from .inodes import Node
from .session import Session

MISSING = (*ABSENT, errno.ENOTDIR)

type Chain = list[tuple[bytes, Iatt]]
"""The name and attributes of each component of a path, starting below the root."""


async def lookup_dots(session: Session, caller: Caller, node: Node, name: bytes) -> bytes:
    """Look up `.` or `..`. The kernel does so only to decode a handle, possibly for a node that it has forgotten."""
    root, nodes = session.callers.root_for(caller), session.nodes
    chain = await _chain(session, root, node)
    wanted = len(chain) - (name == b"..")
    root_iatt = None if wanted > 0 else await session.lookup(root, ROOT_LOC)
    found = [nodes.root]
    for component, iatt in chain:  # the kernel next lists each parent to find the names of a directory's ancestors
        found.append(nodes.found(iatt, found[-1], component))
    reply = session.entry(root_iatt, nodes.root) if root_iatt else session.entry(chain[wanted - 1][1], found[wanted])
    for depth, each in reversed(list(enumerate(found))):  # parents last, so that their handles expire last
        if depth != wanted:
            nodes.forgotten(each.number, 1)
    return reply


async def require_path(session: Session, caller: Caller, node: Node) -> None:
    """Raise ESTALE unless a path leads to the object, or it is open.

    The kernel decodes the handle of a cached inode without a request, so this check precedes opens and changes. It
    costs nothing for a caller that came by a path, because the kernel has then looked up the name recently.
    """
    if node.opened or (node.places and session.now() < node.named_until) or node is session.nodes.root:
        return
    with suppress(PermissionError):  # a server that squashes root
        named_until = session.named_until
        await _chain(session, session.callers.root_for(caller), node)
        node.named_until = named_until


async def _chain(session: Session, root: Caller, node: Node) -> Chain:
    """Return a path that leads to the object now. Raise ESTALE if none is found."""
    if node.gfid == ROOT_GFID:
        return []
    async with aclosing(_candidates(session, root, node)) as paths:
        async for path in paths:
            chain: Chain = []
            gfid = ROOT_GFID
            try:
                for name in filter(None, path.split(b"/")):
                    iatt = await session.lookup(root, Loc(parent=gfid, name=name))
                    chain.append((name, iatt))
                    gfid = iatt.gfid
            except OSError as error:
                if error.errno not in MISSING:
                    raise
            else:
                if gfid == node.gfid:
                    return chain
    raise fail(errno.ESTALE, f"node {node.number}")


async def _candidates(session: Session, root: Caller, node: Node) -> AsyncGenerator[bytes]:
    """Yield the paths that may lead to an object: those that the kernel has seen, then those that the bricks report.

    Bricks know the paths of directories, so a directory is found again after another client has renamed it.
    """
    nodes = session.nodes
    places = [(parent, name) for number, name in reversed(node.places) if (parent := nodes.recall(number))]
    for parent, name in places:
        if path := nodes.path(parent, name, evicted=True):
            yield path
    for gfid, name in [(node.gfid, b""), *((parent.gfid, name) for parent, name in places)]:
        if path := await _path_on_bricks(session, root, gfid):
            yield os.path.join(path, name)


async def _path_on_bricks(session: Session, root: Caller, gfid: Gfid) -> bytes | None:
    try:
        path = bytes((await session.top.getxattr(root.brief, Loc(gfid), PATH_KEY)).values.get(PATH_KEY, b""))
    except OSError:
        return None
    return path.rstrip(b"\0") if path.startswith(b"/") else None
