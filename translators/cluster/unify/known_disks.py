"""A unify knows its disks: an empty mount point is a disk that is away, and nothing is written into it.

The root of each child bears an id, and the root of the namespace has the list of the ids, with the names of the
children. They are compared each time that a member comes up:

| the root of the child | the list | the child |
|---|---|---|
| has an id | has the id | takes part, also under another name than before |
| has no id, or another one | has the name | is kept out until a person accepts it: not mounted, or replaced |
| has no id, or another one | lacks the name | is new, and gets an id |

A volume without a list gets one as soon as all children are up. Until then every child takes part.
"""

from __future__ import annotations

import errno
import json
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress

import attrs

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    EntryLockCommand,
    LockType,
    LookedUp,
    Outcome,
    State,
    Translator,
    fail,
    fan_out,
)
from volgraph.graph.lazy_attrs import define, frozen
from volgraph.graph.whole_listing import NO_FILES, entries_of

from .hidden import HIDDEN
from .members import Members

NOT_MOUNTED = "its disk is not mounted or was replaced"
ANOTHER_DISK = "another disk stands in its place"
SAME_DISK = "it has the same disk as "
DIRECTORY = 4
"""What a listing calls a directory (DT_DIR)."""


@frozen
class Disk:
    """One line of the namespace's list. `id`: hexadecimal digits; "" if the disk has not been seen yet."""

    id: str
    name: str
    draining: bool = False
    """Its files are to go to the other disks, and it gets no new ones."""
    emptied: bool = False
    """They have all gone: nothing is lost if the disk never comes back."""


@define
class Verdict:
    """What the ids say about the children that are up."""

    kept_out: dict[str, str]
    """By the name of the child, why it takes no part."""
    renamed: dict[str, str]
    """By id, the name that the spec has for a known disk."""
    new: list[str]
    """Children that need an id."""


def judge(known: Sequence[Disk], found: Mapping[str, str]) -> Verdict:
    """`found`: by the name of each child that is up, the id on its root; "" if there is none."""
    names = {disk.id: disk.name for disk in known}
    verdict = Verdict({}, {}, [])
    at: dict[str, str] = {}
    # A disk that was copied with its id has it twice. Then the one at the known name counts.
    for name, id in sorted(found.items(), key=lambda item: names.get(item[1]) != item[0]):
        if not id or id not in names:
            continue
        if id in at:
            verdict.kept_out[name] = SAME_DISK + at[id]
            continue
        at[id] = name
        if names[id] != name:
            verdict.renamed[id] = name
    taken = {disk.name for disk in known if disk.id and disk.id not in at}
    for name, id in found.items():
        if id and id in names:
            continue
        if name in taken:
            verdict.kept_out[name] = ANOTHER_DISK if id else NOT_MOUNTED
        else:
            verdict.new.append(name)
    return verdict


def encoded(disks: Collection[Disk]) -> bytes:
    lines = [
        {"id": disk.id, "name": disk.name, **{mark: True for mark in ("draining", "emptied") if getattr(disk, mark)}}
        for disk in disks
    ]
    return json.dumps(lines).encode()


def decoded(raw: object) -> list[Disk] | None:
    """None if there is no list. EIO if these bytes are none: the namespace is damaged, or a later version of volgraph
    has written them."""
    if not raw:
        return None
    try:
        lines = json.loads(bytes(raw))  # type: ignore[call-overload]
        return [
            Disk(str(each["id"]), str(each["name"]), each.get("draining") is True, each.get("emptied") is True)
            for each in lines
        ]
    except (TypeError, ValueError, KeyError, AttributeError):
        raise fail(errno.EIO, "the list of disks in the namespace is damaged") from None


async def recognise(members: Members) -> None:
    """Find out which children take part. One whose root cannot be read takes no part until it can."""
    known, found, troubles = await _read(members)
    verdict = judge(known or (), found)
    if verdict.new or verdict.renamed:
        async with _locked(members):
            known, found, troubles = await _read(members)  # another client may have changed the list
            known, verdict = await _enter(members, known, found)
    members.keep_out({**verdict.kept_out, **troubles})
    members.disks = {disk.name: disk.id for disk in known or ()}
    _note_drained(members, known or ())
    members.all_asked = not troubles


def _note_drained(members: Members, known: Collection[Disk]) -> None:
    members.draining = {disk.name for disk in known if disk.draining}
    members.emptied = {disk.name for disk in known if disk.emptied}


def next_step(name: str, why: str) -> str:
    """What a person does about a child that is kept out."""
    if why in (NOT_MOUNTED, ANOTHER_DISK):
        return f"bring the right disk back; to use this one in its place: heal --accept {name}"
    if why.startswith(SAME_DISK):
        return "correct its directory in the spec"
    return "it is asked again by itself"


async def accept(members: Members, name: str) -> None:
    """A person says that the disk at this name is to be used. What the disk had that stood there before is lost."""
    async with _locked(members):
        known, found, troubles = await _read(members)
        if name not in found:
            raise fail(errno.ENOTCONN, f"{name} is away{f': {troubles[name]}' if name in troubles else ''}")
        if judge(known or (), found).kept_out.get(name, "").startswith(SAME_DISK):
            raise fail(errno.EINVAL, f"{name} has the same disk as another child: correct its directory in the spec")
        if found[name] not in [disk.id for disk in known or () if disk.id]:
            if any(disk.name == name and disk.id for disk in known or ()):
                await note_lost(members)
            id = await _give_id(members, name)
            await _write(members, [*(disk for disk in known or () if disk.name != name), Disk(id, name)])
    members.generation += 1


async def set_draining(members: Members, name: str, draining: bool, emptied: bool = False) -> None:
    """All clients read this within seconds (see schedulers.py). EINVAL: the disk has no id."""
    async with _locked(members):
        known = await _list(members)
        if name not in {disk.name for disk in known or () if disk.id}:
            raise fail(errno.EINVAL, f"{name} has no id yet: all disks must have been up once with the namespace")
        new = [
            attrs.evolve(disk, draining=draining, emptied=emptied) if disk.name == name else disk
            for disk in known or ()
        ]
        await _write(members, new)
    _note_drained(members, new)


async def known_names(members: Members) -> list[str]:
    """The names of all disks on the list, also of those that the spec names no more."""
    return [disk.name for disk in await _list(members) or () if disk.id]


async def forget(members: Members, name: str) -> None:
    """Await this disk no more. EBUSY: it takes part. If it comes back, it is taken for a new one, but keeps its id: so
    its files can be read again."""
    if any(child.name == name for child in members.children_up):
        how = "leave it out of the spec" if name in members.emptied else "empty it with drain"
        raise fail(errno.EBUSY, f"{name} is up: to take it out, {how}")
    async with _locked(members):
        known = await _list(members) or ()
        if Disk(members.disks.get(name, ""), name, draining=True, emptied=True) not in known:
            await note_lost(members)
        await _write(members, [disk for disk in known if disk.name != name])
    members.generation += 1


async def read_draining(members: Members) -> None:
    """Another client may have begun to empty a disk."""
    _note_drained(members, await _list(members) or ())


async def _list(members: Members) -> list[Disk] | None:
    call = members.own_call({members.disks_key: 0, members.lost_key: 0, members.few_key: 0})
    found = (await members.namespace.lookup(call, ROOT_LOC)).xdata or {}
    members.may_have_lost = bool(found.get(members.lost_key))
    members.has_too_few_copies = bool(found.get(members.few_key))
    return decoded(found.get(members.disks_key))


async def note_lost(members: Members) -> None:
    """Every later program tells that files may be lost, until a heal finds all."""
    if not members.may_have_lost:
        await members.namespace.setxattr(members.own_call(), ROOT_LOC, {members.lost_key: b"1"})
        members.may_have_lost = True


async def nothing_is_lost(members: Members) -> None:
    """A heal has found all files."""
    if members.may_have_lost:
        await members.namespace.removexattr(members.own_call(), ROOT_LOC, members.lost_key)
        members.may_have_lost = False


async def note_too_few_copies(members: Members, are_too_few: bool) -> None:
    """Note whether files have fewer copies than their pattern asks for. Every later program then tells it."""
    if are_too_few == members.has_too_few_copies:
        return
    if are_too_few:
        await members.namespace.setxattr(members.own_call(), ROOT_LOC, {members.few_key: b"1"})
    else:
        await members.namespace.removexattr(members.own_call(), ROOT_LOC, members.few_key)
    members.has_too_few_copies = are_too_few


# --- the ids on the roots --------------------------------------------------------------------------------------------


async def _read(members: Members) -> tuple[list[Disk] | None, dict[str, str], dict[str, str]]:
    """The namespace's list, the ids of the children that are up, and why others could not be asked."""
    known = await _list(members)
    up = [child for child in members.children if child.state is State.UP]
    outcomes = await fan_out(up, Translator.lookup, members.own_call({members.disk_key: 0}), ROOT_LOC)
    found = {each.child.name: _id_of(members, each) for each in outcomes if each.ok}
    troubles = {each.child.name: f"its root cannot be read: {each.error}" for each in outcomes if not each.ok}
    return known, found, troubles


def _id_of(members: Members, outcome: Outcome[LookedUp]) -> str:
    raw = (outcome.reply.xdata or {}).get(members.disk_key)
    return bytes(raw).hex() if isinstance(raw, (bytes, bytearray, memoryview)) else ""


async def _enter(members: Members, known: list[Disk] | None, found: Mapping[str, str]) -> tuple[list[Disk], Verdict]:
    """Bring the list up to date, and give ids to new children. First the child gets its id, then the list: a child with
    an id that the list lacks is taken for a new one again.

    A child that cannot store an id, such as a read-only one, takes part without.
    """
    verdict = judge(known or (), found)
    if known is None and len(found) < len(members.children):
        return [], Verdict({}, {}, [])
    unmounted = await _unmounted(members, verdict.new, known, found)
    verdict.kept_out.update(dict.fromkeys(unmounted, NOT_MOUNTED))
    disks = [attrs.evolve(disk, name=verdict.renamed.get(disk.id, disk.name)) for disk in known or () if disk.id]
    disks += [Disk("", name) for name in unmounted]
    for name in verdict.new:
        if name not in unmounted:
            with suppress(OSError):
                disks.append(Disk(found[name] or await _give_id(members, name), name))
    if disks != known:
        with suppress(OSError):
            await _write(members, disks)
    return disks, verdict


async def _unmounted(
    members: Members, new: Collection[str], known: Sequence[Disk] | None, found: Mapping[str, str]
) -> list[str]:
    """Those of the new children that are empty and should not be, as the list awaits their disk.

    A volume without a list awaits something of them if the namespace has a directory, which every child has, or a file
    that no child has. It also does if another child has an id and files: then the list was lost with the namespace, and
    one that is built anew would lack the names on the missing disk.
    """
    call = members.own_call()
    names = {
        child.name: {entry.name for entry in await entries_of(child, call, ROOT_GFID)} - NO_FILES
        for child in members.children
        if child.name in new
    }
    empty = [name for name, there in names.items() if not there]
    if known is not None:
        return [name for name in empty if Disk("", name) in known]
    if any(found[name] and there for name, there in names.items()):
        return [name for name in empty if not found[name]]
    listed = await entries_of(members.namespace, call, ROOT_GFID)
    entries = {entry.name: entry.kind for entry in listed if entry.name not in NO_FILES | HIDDEN}
    lost = entries.keys() - set[bytes]().union(*names.values())
    return empty if lost or DIRECTORY in entries.values() else []


async def _give_id(members: Members, name: str) -> str:
    child = next(child for child in members.children if child.name == name)
    id = members.new_id()
    await child.setxattr(members.own_call(), ROOT_LOC, {members.disk_key: bytes.fromhex(id)})
    return id


async def _write(members: Members, disks: Collection[Disk]) -> None:
    await members.namespace.setxattr(members.own_call(), ROOT_LOC, {members.disks_key: encoded(disks)})


@asynccontextmanager
async def _locked(members: Members) -> AsyncIterator[None]:
    """One client at a time changes the list."""
    call, domain = members.own_call(), f"{members.name}:disks"

    async def entrylk(command: EntryLockCommand) -> None:
        await members.namespace.entrylk(call, domain, ROOT_LOC, None, command, LockType.WRITE)

    await entrylk(EntryLockCommand.LOCK)
    try:
        yield
    finally:
        with suppress(OSError):  # a namespace that went down has dropped its locks
            await entrylk(EntryLockCommand.UNLOCK)
