"""Protection of entries that only their directory, or one of its ancestors, keeps private.

Directories that were filled separately may have different permissions, with no counter to show which are right. Before
a heal copies an entry that was added out of band, each replica that is more open along its path is handled as follows:

1. The owners and ACLs are the same, and no other clients share the replica: its mode is reduced to what both grant.
2. The directory is empty, as on a new disk: it gets the other's owner, mode and ACLs.
3. Otherwise the entry is not copied until the operator has decided.

Owners that belong to different hosts count as the same. A root whose mode belongs to its host is left as it is, and
holds entries back only if it would open them to all users.
"""

import posixpath
from collections.abc import AsyncIterator, Iterable

from volgraph.graph import ROOT_GFID, Gfid, Loc, NewAttributes, host
from volgraph.graph.helpers import NO_FILES
from volgraph.graph.logs import get_logger
from volgraph.graph.xdata import HostOwned
from volgraph.translators.cluster.access import Access
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.heal.attributes import (
    attributes_for,
    have_same_access,
    host_owned,
)
from volgraph.translators.cluster.afr.mirror.listing import entries_of
from volgraph.translators.cluster.afr.mirror.scan import find_on, gfid_at, path_on
from volgraph.translators.cluster.merge import restricted_mode

from .conflict_copies import set_attributes
from .context import HealContext, HealDeferred

log = get_logger("afr")


class WouldExpose(HealDeferred):
    """Entries were not copied, because the permissions of their directory or an ancestor are in conflict."""


def awaiting_attributes(healing: HealContext) -> frozenset[int]:
    """Return the replicas whose attributes a metadata heal is due to overwrite."""
    direction = healing.direction(Kind.METADATA)
    return frozenset() if direction.split else direction.sinks


async def restrict_path(healing: HealContext, holder: int) -> str:
    """Make the directory being healed, and its ancestors, as private on every replica as they are on `holder`.

    Return the reason if that is not possible, and "" otherwise.
    """
    async for path, gfid in _from_root(healing, holder):
        directory = HealContext(healing.afr, gfid, healing.call, healing.run, some_copies=True)
        await directory.inspect()
        await _require_all_inspected(directory, healing.members)
        if not _more_open(directory, holder):
            continue
        async with directory.locked(Kind.METADATA, waits=True):  # the difference may be a chmod in progress
            await _require_all_inspected(directory, healing.members)
            for child in _more_open(directory, holder):
                if reason := await _restrict(directory, path, child, holder):
                    return reason
    return ""


async def _require_all_inspected(directory: HealContext, members: Iterable[int]) -> None:
    """Raise an error if the inspection has skipped a replica that has the directory."""
    for child in members:
        if child not in directory.found and await gfid_at(directory.child(child), directory.call, directory.loc):
            raise HealDeferred(f"the permissions of a directory could not be read on {directory.name(child)}")


async def _from_root(healing: HealContext, child: int) -> AsyncIterator[tuple[str, Gfid]]:
    """Yield the path and gfid of each known ancestor of the directory being healed, and then of that directory."""
    path, gfid = "/", ROOT_GFID
    yield path, gfid
    if healing.gfid == ROOT_GFID:
        return
    whole = b""
    for each in dict.fromkeys((child, *healing.members)):
        whole = whole or await path_on(healing.child(each), healing.call, healing.gfid)
    for name in whole.split(b"/")[1:-1]:
        reply = await find_on(healing.child(child), healing.call, Loc(parent=gfid, name=name))
        if reply is None:
            break
        path, gfid = posixpath.join(path, host.fsdecode(name)), reply.iatt.gfid
        yield path, gfid
    yield host.fsdecode(whole) or healing.gfid.text, healing.gfid


def _access(directory: HealContext, child: int) -> Access:
    return Access.from_iatt(directory.found[child].iatt, directory.xattrs[child])


def _more_open(directory: HealContext, holder: int) -> list[int]:
    """Return the replicas that grant more than `holder`, unless a missed or in-doubt change explains that."""
    current = directory.found.keys() - awaiting_attributes(directory) if directory.found else set()
    if holder not in current or directory.in_doubt(Kind.METADATA, current):
        return []
    access = {child: _access(directory, child) for child in current}
    return [child for child in sorted(current) if directory.is_more_open(access, child, holder)]


async def _restrict(directory: HealContext, path: str, child: int, holder: int) -> str:
    """Restrict one replica of a directory. Return the reason if the operator has to decide instead."""
    node, call = directory.child(child), directory.call
    wide, narrow = _access(directory, child), _access(directory, holder)
    difference = f"{narrow} on {directory.name(holder)}, but {wide} on {directory.name(child)}"
    ours, theirs = directory.attributes(child), directory.attributes(holder)
    compared = directory.comparable({child: wide, holder: narrow}, child, holder)
    if HostOwned.MODE in host_owned(ours.xattrs, theirs.xattrs):
        return f"copying would widen access: {path} has {difference}; make both brick directories equally private first"
    if compared.principals == narrow.principals and child not in directory.afr.choice.shared:
        await node.setattr(call, directory.loc, NewAttributes(mode=restricted_mode(wide.mode, [narrow.mode])))
    elif all(entry.name in NO_FILES for entry in await entries_of(node, call, directory.gfid)):
        new = attributes_for(ours, theirs, times=False)
        await set_attributes(directory, child, directory.loc, theirs.iatt, new, narrow.acls, wide.acls)
    else:
        is_conflict = wide.acls != narrow.acls or not have_same_access(ours, theirs)
        step = "resolve that conflict" if is_conflict else "give both the same owner and group"
        return f"copying would widen access: {path} has {difference}; {step} first"
    log.warning("%s: restricted %r on %s: it had %s", directory.afr.name, path, node.name, difference)
    return ""
