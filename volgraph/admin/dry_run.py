"""Dry runs: starting a graph to read its status, without changing any brick.

Clusters write as soon as they start, for example to give new replicas their UUIDs. In a dry run no modifying fop
reaches a leaf. The clusters' records on its root are held in memory instead, so a volume that was never used comes up
as it would on first use. Local bricks also skip their own initialization and recovery; see `OpenOptions.dry_run`.
"""

import errno
from collections.abc import Mapping
from functools import partial
from typing import Any

import attrs

from volgraph.graph import (
    FOPS,
    ROOT_GFID,
    ROOT_LOC,
    Acknowledged,
    Call,
    FopKind,
    Graph,
    Loc,
    LookedUp,
    XattropKind,
    Xattrs,
    fail,
)
from volgraph.graph.features import fast_paths
from volgraph.graph.graph import intercept
from volgraph.graph.translator import FopTable

from .heal import without_self_heal

MODIFYING = [name for name, kind in FOPS.items() if kind in (FopKind.DATA, FopKind.METADATA, FopKind.ENTRY)]


def as_dry_run(graph: Graph) -> Graph:
    """Prepare a graph that has not started, so that it changes nothing. Return it."""
    graph.options.dry_run = True
    graph.options.disabled_features = fast_paths("all")  # they would bypass the guards
    for node in graph.nodes:
        if not node.below:
            intercept(node, _guarded)
    return without_self_heal(graph)


def _guarded(fops: FopTable) -> FopTable:
    root = HeldRoot(fops)
    refused = {name: partial(_refuse, name) for name in MODIFYING}
    return {**refused, **{name: getattr(root, name) for name in ("lookup", "setxattr", "removexattr", "xattrop")}}


async def _refuse(fop: str, *args: Any, **keywords: Any) -> None:
    raise fail(errno.EROFS, f"{fop} in a dry run")


class HeldRoot:
    """The xattrs that were set on the root of one leaf. Lookups return them as if they were stored."""

    def __init__(self, fops: FopTable) -> None:
        self._lookup, self._removexattr = fops["lookup"], fops["removexattr"]
        self._held: dict[str, bytes] = {}

    async def lookup(self, call: Call, loc: Loc) -> LookedUp:
        asked = {key: value for key, value in (call.xdata or {}).items() if key != "gfid-req"}  # assigns no gfid
        reply: LookedUp = await self._lookup(call.with_xdata(asked), loc)
        if reply.iatt.gfid != ROOT_GFID:
            return reply
        held = {key: value for key, value in self._held.items() if key in asked or "list-xattr" in asked}
        return attrs.evolve(reply, xdata={**(reply.xdata or {}), **held})

    async def setxattr(self, call: Call, loc: Loc, values: Mapping[str, bytes], flags: int = 0) -> Acknowledged:
        if loc.gfid != ROOT_GFID:
            await _refuse("setxattr")
        self._held.update(values)
        return Acknowledged()

    async def removexattr(self, call: Call, loc: Loc, name: str) -> Acknowledged:
        """Forward only the removal of an absent key, which is how a client learns whether a server is read-only."""
        if loc.gfid != ROOT_GFID or name in ((await self.lookup(call.with_xdata({name: 0}), loc)).xdata or {}):
            await _refuse("removexattr")
        reply: Acknowledged = await self._removexattr(call, loc, name)
        return reply

    async def xattrop(self, call: Call, loc: Loc, kind: XattropKind, values: Mapping[str, bytes]) -> Xattrs:
        """Return the counters unchanged. A mirror needs this for its transaction when a cluster above sets an xattr."""
        if loc.gfid != ROOT_GFID:
            await _refuse("xattrop")
        stored = (await self.lookup(call.with_xdata(dict.fromkeys(values, 0)), ROOT_LOC)).xdata or {}
        return Xattrs({key: bytes(stored.get(key) or len(value)) for key, value in values.items()})
