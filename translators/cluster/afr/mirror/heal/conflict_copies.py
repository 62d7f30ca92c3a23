"""Conflict copies: the versions that a heal has saved under another name, and the list of them.

A conflict copy is an ordinary file and is replicated like any other. For example, `report.odt.conflict-b-2025-12-31`
appears next to `report.odt`. No pattern for the extension matches it (see `with_tag`). A copy that a majority has
outvoted is most likely damaged, so it becomes no conflict copy: its brick sets it aside.

Each replica's root stores a list of the conflict copies, so that `status` can report them without walking the volume.
A conflict copy is added before it gets its name, so that no crash leaves one unlisted. Every heal that comes across it
adds it again, so that a new disk gets the list too. Any client may remove a conflict copy without updating the list, so
readers check which of the names still exist.
"""

import errno
from collections.abc import Collection, Iterable, Iterator, Sequence

from volgraph.graph import ROOT_LOC, Gfid, Loc, Translator, XattropKind, host
from volgraph.graph.errors import ABSENT
from volgraph.graph.logs import best_effort, get_logger, ignoring, log_ignored
from volgraph.translators.common.cluster import (
    BLOCK_DIRECTORY,
    conflict_copy_names,
    is_conflict_copy,
    is_conflict_copy_of,
)
from volgraph.translators.storage.strict.mode import BrickKind, kind_of
from volgraph.translators.storage.strict.parking import SET_ASIDE_KEY, Request

from ..listing import entries_of
from ..lock_types import InodeLock
from ..locks.held import held
from ..replica_set import ReplicaSet
from ..superblock import EVERY, ConflictCopy
from .decisions import HealStep

log = get_logger("afr")


async def record_conflict_copies(afr: ReplicaSet, directory: Gfid, names: Iterable[bytes]) -> None:
    """Add conflict copies to the list on every online replica."""
    if directory == BLOCK_DIRECTORY:  # users never see these entries
        return
    places = [(directory, name) for name in names]
    if not all(_has(each, places) for each in await _lists(afr)):
        await _change(afr, places)


async def prune_conflict_copies(afr: ReplicaSet) -> None:
    """Drop the conflict copies that no longer exist from the list.

    Call this only at the end of a heal. During one, some do not have their name yet.
    """
    with best_effort(log):  # the next heal retries
        known = await _places(afr)
        if len(await _still_there(afr, known)) < len(known):
            await _change(afr, forget=True)


async def count_conflict_copies(afr: ReplicaSet) -> int:
    """Return how many of the listed conflict copies still exist."""
    return sum([await _count(afr, place) for place in await _places(afr)])


async def conflict_copies_of(afr: ReplicaSet, gfid: Gfid) -> list[bytes]:
    """Return the names of the conflict copies that are beside a file, and named after it."""
    found = list[bytes]()
    for directory in dict.fromkeys(directory for directory, _ in await _places(afr)):
        with ignoring(log, *ABSENT):
            entries = await entries_of(afr, afr.replicas.own_call(), directory, attributes=True)
            for file in (each.name for each in entries if each.iatt is not None and each.iatt.gfid == gfid):
                found += [each.name for each in entries if is_conflict_copy_of(each.name, file)]
    return found


async def _change(afr: ReplicaSet, new: Iterable[ConflictCopy] = (), forget: bool = False) -> None:
    """Rewrite the list, under a lock so that another healer cannot overwrite it with an older one."""
    call, lock = afr.replicas.own_call(), InodeLock.for_metadata(ROOT_LOC)
    async with held(afr, sorted(afr.replicas.up), call, lock, f"{afr.stored_name}:versions", wait=True):
        known = await _places(afr)
        known = await _still_there(afr, known) if forget else known
        copies = tuple(dict.fromkeys((*new, *known)))
        for root in afr.replicas.online_roots():
            with best_effort(log):  # a full disk misses the update
                await root.store(conflict_copies=copies)


async def _places(afr: ReplicaSet) -> list[ConflictCopy]:
    """Return the union of all lists, since a replica that was offline may have missed additions."""
    found = dict.fromkeys(place for each in await _lists(afr) for place in each)
    return [(directory, name) for directory, name in found if name == EVERY or (directory, EVERY) not in found]


async def _lists(afr: ReplicaSet) -> list[Sequence[ConflictCopy]]:
    """Return the list of each online replica. Raise the error of one that cannot be read."""
    found = list[Sequence[ConflictCopy]]()
    for root in afr.replicas.online_roots():
        with ignoring(log, errno.ENOTCONN):
            found.append((await root.load("conflict_copies")).conflict_copies)
    return found


def _has(known: Collection[ConflictCopy], places: Iterable[ConflictCopy]) -> bool:
    return all((directory, name) in known or (directory, EVERY) in known for directory, name in places)


async def _still_there(afr: ReplicaSet, places: Iterable[ConflictCopy]) -> list[ConflictCopy]:
    return [place for place in places if await _count(afr, place)]


async def _count(afr: ReplicaSet, place: ConflictCopy) -> int:
    """Count the conflict copies at `place`, on the first replica that has the name or the directory.

    If a replica cannot tell, one is assumed to exist. Otherwise a transient error would drop it from the list for good.
    """
    assumed = 0
    for child in afr.replicas.children_up():
        try:
            return await _count_on(afr, child, place)
        except OSError as error:
            if error.errno not in (*ABSENT, errno.ENOTDIR):
                log_ignored(log, error)
                assumed = 1
    return assumed


async def _count_on(afr: ReplicaSet, child: Translator, place: ConflictCopy) -> int:
    directory, name = place
    if name == EVERY:
        return sum(
            is_conflict_copy(entry.name) for entry in await entries_of(child, afr.replicas.own_call(), directory)
        )
    await child.lookup(afr.replicas.own_call(), Loc(parent=directory, name=name))
    return 1


def conflict_names(afr: ReplicaSet, replica: str, name: bytes, suffix: str = "") -> Iterator[bytes]:
    """Yield the names to try for a conflict copy of a replica's version."""
    return conflict_copy_names(name, replica, afr.seams.clock.time_ns(), suffix)


async def set_aside_outvoted(afr: ReplicaSet, replica: int, gfid: Gfid) -> str | None:
    """Have a brick save its copy of a file outside the volume, and log that. Return a note of where it is.

    Return None if the replica has no such place, as a GlusterFS brick or a pool has none. The caller must then save a
    conflict copy.
    """
    node = afr.children[replica]
    if kind_of(node) is BrickKind.OTHER:
        return None
    call = afr.replicas.own_call().with_xdata(Request.OUTVOTED.xdata)
    reply = await node.xattrop(call, Loc(gfid), XattropKind.ADD_ARRAY, {})
    location = (reply.xdata or {}).get(SET_ASIDE_KEY)
    if not isinstance(location, bytes):  # a plugin has dropped the request or the reply
        return None
    note = f"the outvoted copy of {node.name} is set aside as {host.fsdecode(location)}"
    afr.heal_log.record(HealStep.SET_ASIDE, Loc(gfid), [replica], (), note)
    return note
