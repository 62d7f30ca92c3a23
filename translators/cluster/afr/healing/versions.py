"""The list of conflict copies, which lets `status` report each remaining one without walking the volume.

The list is stored on the root of each replica. A conflict copy is added before it gets its name, so that no crash
leaves one unlisted. Every heal that comes across it adds it again, so that a new disk gets the list too. Any client may
remove a conflict copy without updating the list, so readers check which of the names still exist.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import TypeAlias

from volgraph.graph import ROOT_LOC, Gfid, Loc, Translator
from volgraph.translators.cluster.file_names import is_kept_version

from ..locks.child_locks import InodeLock
from ..locks.held import held
from ..reads.listing import entries_of
from ..replica_set import ReplicaSet

GFID_BYTES = 16
LIST_BYTES_MAX = 1024
"""The size limit of the list, since xattr space is limited."""
EVERY = b""
"""A wildcard name for all conflict copies in a directory, which then has to be listed in full."""

Place: TypeAlias = tuple[Gfid, bytes]
"""A directory, and the name of a conflict copy in it."""


async def remember_versions(afr: ReplicaSet, directory: Gfid, names: Iterable[bytes]) -> None:
    """Add conflict copies to the list on every online replica."""
    from volgraph.translators.features.shard.blocks import DIRECTORY as BLOCKS

    if directory == BLOCKS:  # users never see these entries
        return
    places = [(directory, name) for name in names]
    if not all(_has(each, places) for each in await _lists(afr)):
        await _change(afr, places)


async def forget_removed_versions(afr: ReplicaSet) -> None:
    """Drop the conflict copies that no longer exist from the list.

    Call this only at the end of a heal. During one, some do not have their name yet.
    """
    known = await _places(afr)
    if len(await _still_there(afr, known)) < len(known):
        with suppress(OSError):  # a replica has just gone offline; the next heal retries
            await _change(afr, forget=True)


async def count_versions(afr: ReplicaSet) -> int:
    """Return how many of the listed conflict copies still exist."""
    return sum([await _count(afr, place) for place in await _places(afr)])


async def _change(afr: ReplicaSet, new: Iterable[Place] = (), forget: bool = False) -> None:
    """Rewrite the list, under a lock so that another healer cannot overwrite it with an older one."""
    call, lock = afr.copies.own_call(), InodeLock.for_metadata(ROOT_LOC)
    async with held(afr, sorted(afr.copies.up), call, lock, f"{afr.name}:versions", wait=True):
        known = await _places(afr)
        known = await _still_there(afr, known) if forget else known
        value = _packed(dict.fromkeys((*new, *known)))
        for child in afr.copies.children_up():
            with suppress(OSError):  # a full disk misses the update
                await child.setxattr(call, ROOT_LOC, {afr.copies.keys.versions: value})


async def _places(afr: ReplicaSet) -> list[Place]:
    """Return the union of all lists, since a replica that was offline may have missed additions."""
    found = dict.fromkeys(place for each in await _lists(afr) for place in each)
    return [place for place in found if place[1] == EVERY or (place[0], EVERY) not in found]


async def _lists(afr: ReplicaSet) -> list[list[Place]]:
    """Return the list of each online replica."""
    found, key = [], afr.copies.keys.versions
    for child in afr.copies.children_up():
        raw = b""
        with suppress(OSError):  # the xattr is not set
            raw = bytes((await child.getxattr(afr.copies.own_call(), ROOT_LOC, key)).values[key])
        found.append(_unpacked(raw))
    return found


def _has(known: Collection[Place], places: Iterable[Place]) -> bool:
    return all(place in known or (place[0], EVERY) in known for place in places)


async def _still_there(afr: ReplicaSet, places: Iterable[Place]) -> list[Place]:
    return [place for place in places if await _count(afr, place)]


async def _count(afr: ReplicaSet, place: Place) -> int:
    """Count the conflict copies at `place`, on the first replica that has the name or the directory."""
    for child in afr.copies.children_up():
        with suppress(OSError):
            return await _count_on(afr, child, place)
    return 0


async def _count_on(afr: ReplicaSet, child: Translator, place: Place) -> int:
    directory, name = place
    if name == EVERY:
        return sum(is_kept_version(entry.name) for entry in await entries_of(child, afr.copies.own_call(), directory))
    await child.lookup(afr.copies.own_call(), Loc(parent=directory, name=name))
    return 1


# --- on-disk format of an item: directory gfid, name length, name ----------------------------------------------------


def _packed(places: Iterable[Place]) -> bytes:
    """Encode the list, newest first.

    While it is too long, the directory with the most names is collapsed to `EVERY`. After that, the oldest items are
    dropped.
    """
    left = list(places)
    while len(raw := b"".join(directory + bytes([len(name)]) + name for directory, name in left)) > LIST_BYTES_MAX:
        names = Counter(directory for directory, name in left if name != EVERY)
        if names:
            ((largest, _),) = names.most_common(1)
            left = [(largest, EVERY), *(place for place in left if place[0] != largest)]
        else:
            left.pop()
    return raw


def _unpacked(raw: bytes) -> list[Place]:
    """Decode the list, ignoring truncated or malformed data."""
    found, at = list[Place](), 0
    while at + GFID_BYTES < len(raw):
        name = at + GFID_BYTES + 1
        end = name + raw[name - 1]
        if end <= len(raw):
            found.append((Gfid(raw[at : at + GFID_BYTES]), raw[name:end]))
        at = end
    return found
