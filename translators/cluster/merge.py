"""Preparation of separate directory trees that are to become replicas of each other.

A merged directory receives the entries of every tree. Files that only their directory kept private would be exposed by
a more open directory of the same name, so such directories are restricted before anything is copied.
"""

import errno
import posixpath
import stat
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from itertools import permutations
from typing import NamedTuple

from volgraph.graph import ROOT_GFID, Call, Gfid, Loc, NewAttributes, Translator, children_first, host
from volgraph.graph.helpers import NO_FILES, entries_of
from volgraph.graph.logs import get_logger
from volgraph.graph.replies import DIRECTORY
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.status import Remedy, refusal
from volgraph.graph.xdata import HostOwned

from .access import GROUP_AND_OTHERS, Access

log = get_logger("afr")


def restricted_mode(mode: int, others: Collection[int]) -> int:
    """Return the permission bits of `mode`, without any right that one of the other modes denies to non-owners."""
    for other in others:
        mode = mode & (other | ~GROUP_AND_OTHERS) | other & stat.S_ISVTX
    return stat.S_IMODE(mode)


def require_mergeable(path: str, found: Mapping[str, Access], volume: str = "", remote: Collection[str] = ()) -> None:
    """Raise EPERM if one of the directories at `path` is more open than another, and its mode cannot correct that."""
    for (name, wide), (other, narrow) in permutations(found.items(), 2):
        is_overwritten = other == volume and path == "/"  # a new replica gets the attributes of the volume's root
        compared = wide.comparable_to(narrow) if name in remote or other in remote else wide
        can_restrict = name != volume and (is_overwritten or compared.principals == narrow.principals)
        if compared.is_wider_than(narrow) and (not can_restrict or HostOwned.MODE in wide.host_owned):
            raise refusal(
                errno.EPERM,
                f"merging would widen access to {path}: it has {narrow} on {other}, but {wide} on {name}",
                Remedy(f"give {path} the same owner, mode and ACL on {other} and {name}"),
            )


class _ModeChange(NamedTuple):
    """A planned restriction of one directory."""

    node: Translator
    path: str
    gfid: Gfid
    before: int
    after: int


async def prepare_merge(
    joining: Sequence[Translator],
    call: Call,
    volume: Translator | None = None,
    progress: Callable[[str], None] = lambda path: None,
) -> None:
    """Reduce the modes of same-named directories to what all of them grant.

    `volume` is a replica of the volume that the trees join. It has users, so it is never restricted. Raise EPERM, with
    no mode changed, if that would be necessary, or if owners or ACLs make one directory more open than another.
    """
    changes, nodes = list[_ModeChange](), [*([volume] if volume else []), *joining]
    remote = [node.name for node in nodes if any(each.remote for each in children_first(node))]
    async for path, gfids in _common_directories(nodes, call):
        progress(path)
        found = {node: await Access.read(node, call, gfid) for node, gfid in gfids.items()}
        by_name = {node.name: each for node, each in found.items()}
        require_mergeable(path, by_name, volume.name if volume else "", remote)
        modes = [each.mode for each in found.values()]
        for node, access in found.items():
            mode = restricted_mode(access.mode, modes)
            if node is not volume and mode != access.mode and HostOwned.MODE not in access.host_owned:
                changes.append(_ModeChange(node, path, gfids[node], access.mode, mode))
    for node, path, gfid, before, mode in changes:
        await checkpoint()
        log.warning("restricting %r on %s from mode %o to %o, to match another replica", path, node.name, before, mode)
        await node.setattr(call, Loc(gfid), NewAttributes(mode=mode))


async def _common_directories(
    nodes: Sequence[Translator], call: Call
) -> AsyncIterator[tuple[str, dict[Translator, Gfid]]]:
    """Yield each path that is a directory on several nodes. One without a gfid gets that of its namesakes."""
    todo = [("/", dict.fromkeys(nodes, ROOT_GFID))]
    while todo:
        await checkpoint()
        path, gfids = todo.pop()
        if len(gfids) < 2:
            continue
        yield path, gfids
        places = defaultdict[bytes, dict[Translator, Loc]](dict)
        skipped = NO_FILES if path == "/" else (b".", b"..")
        for node, gfid in gfids.items():
            for entry in await entries_of(node, call, gfid, attributes=True):
                if entry.kind == DIRECTORY and entry.name not in skipped:
                    places[entry.name][node] = Loc(parent=gfid, name=entry.name)
        for name, locs in places.items():
            if len(locs) > 1:
                await checkpoint()
                todo.append((posixpath.join(path, host.fsdecode(name)), await _gfids_at(locs, call)))


async def _gfids_at(locs: Mapping[Translator, Loc], call: Call) -> dict[Translator, Gfid]:
    found = dict[Translator, Gfid]()
    for node, loc in locs.items():
        wanted = next(iter(found.values()), None) or node.seams.new_gfid()
        try:
            found[node] = (await node.lookup(call.with_xdata({"gfid-req": wanted}), loc)).iatt.gfid
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.EXDEV):  # removed meanwhile, or a mount point
                raise
    return found
