"""The record of missed changes, as an afr uses it: which names each copy missed, and which object stood there before.

The children that have a change store the record of the copies that missed it. graph/missed.py says how it travels.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import TypeAlias

import attrs

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Call,
    Gfid,
    Iatt,
    Loc,
    Translator,
    XattropKind,
    Xattrs,
    fail,
    fan_out,
    wind,
)
from volgraph.graph.drift import DRIFT_KEY, UNCHANGED
from volgraph.graph.missed import (
    EVERY_COPY,
    LACKED,
    MISSED_KEY,
    NOTHING,
    ONE_NAME_KEY,
    UNKNOWN,
    Missed,
    Stood,
    addressed_to,
    copy_tag,
    pack,
    page_of,
    part_of,
    unpack,
)
from volgraph.graph.types import NAME_BYTES_MAX
from volgraph.translators.storage.heal_index import ENTRY_CHANGES_KEY

from .changelog import COUNTERS, Kind, Record
from .reads.inspecting import ABSENT
from .reads.listing import entries_of
from .replica_set import ReplicaSet
from .verdict import Copy, combined_error, later_than_accusers, stamp_rules_out_edit

LONG = 1000
"""The greatest number of names that one xattrop may delete from the record. More would keep other callers of the brick
waiting."""
NO_RECORD = (errno.ENODATA, errno.EOPNOTSUPP, *ABSENT)
"""With these errors a child says that it keeps no record."""

OnRecord = dict[bytes, dict[int, Stood]]
"""By name and copy, the object that stood there before the copy missed a change. The name `b""` is for the contents of
a file."""


About: TypeAlias = tuple[Missed, Sequence[int]]
"""An entry of the record, with the children that it is about."""


async def missed_by_copies(afr: ReplicaSet, call: Call, gfid: Gfid) -> OnRecord:
    """The record of one object, joined from all children that are up."""
    return _joined(await _told(afr, call, gfid, read_record))


async def first_missed(afr: ReplicaSet, call: Call, gfid: Gfid) -> OnRecord:
    """The same, of some names only: one page of each record."""
    return _joined(await _told(afr, call, gfid, partial(_page, after=None)))


def _joined(told: Sequence[About]) -> OnRecord:
    found: dict[bytes, dict[int, Stood]] = {}
    for entry, children in told:
        for child in children:
            parts = found.setdefault(entry.name, {})
            parts[child] = parts.get(child, entry.stood).joined(entry.stood)
    return found


async def _told(
    afr: ReplicaSet, call: Call, gfid: Gfid, read: Callable[[Translator, Call, Gfid], Awaitable[list[Missed]]]
) -> list[About]:
    """What the children that are up have on record. One that goes away meanwhile is left out, as if it had gone before:
    a caller who lists a directory need not hear of it."""
    found = list[About]()
    for witness in sorted(afr.copies.up):
        try:
            entries = await read(afr.children[witness], call, gfid)
            found += await _meant(afr, call, gfid, witness, entries)
        except OSError:
            if witness in afr.copies.up or not afr.copies.quorum.met(afr.copies.up):
                raise
    return found


async def missed_at(afr: ReplicaSet, call: Call, gfid: Gfid, name: bytes) -> Mapping[int, Stood]:
    """The record of one name of a directory: by copy, the object that stood there."""
    before = Missed(name[:-1] + bytes((name[-1] - 1,)) + b"\xff" * (NAME_BYTES_MAX - len(name)), EVERY_COPY, NOTHING)

    async def read(node: Translator, call: Call, gfid: Gfid) -> list[Missed]:
        return [entry for entry in await _page(node, call, gfid, before, name) if entry.name == name]

    return _joined(await _told(afr, call, gfid, read)).get(name, {})


async def is_stamped(afr: ReplicaSet, child: int, iatt: Iatt, stood: Stood, may_be_newer: bool = False) -> bool:
    """Ask a replica whether the volume itself last wrote its file, and apply `stamp_rules_out_edit`."""
    facts = iatt, stood, child in afr.copies.unfilled, may_be_newer
    if not stamp_rules_out_edit(UNCHANGED, *facts):
        return False  # no reply would count
    try:
        reply = await afr.children[child].stat(afr.copies.own_call().with_xdata({DRIFT_KEY: 1}), Loc(iatt.gfid))
    except OSError as error:
        if error.errno not in ABSENT:
            raise
        return False
    return stamp_rules_out_edit((reply.xdata or {}).get(DRIFT_KEY), *facts)


async def _is_unedited(afr: ReplicaSet, child: int, iatt: Iatt, stood: Stood, may_be_newer: bool = False) -> bool:
    """Return whether a replica holds the journaled object without an out-of-band edit.

    The comparison of size and mtime needs no round trip, and also covers unstamped files, older servers and GlusterFS.
    Callers that need to know which version a replica holds must use that comparison alone.
    """
    return await afr.clocks.is_still(child, iatt, stood) or await is_stamped(afr, child, iatt, stood, may_be_newer)


async def is_as_left(afr: ReplicaSet, child: int, copies: Mapping[int, Copy], stood: Stood | None) -> bool:
    """Return whether a replica's file still holds what the volume left there, so that a heal may overwrite it.

    `stood` is the journal entry for its contents. A heal may have created the file after that entry was written.
    """
    copy = copies[child]
    if stood is None or stood == UNKNOWN:
        return not copy.record.was_made_whole or copy.record.is_as_made(copy.iatt)
    # With a dirty flag, a later mtime is that of a write which the replica executed late.
    may_be_newer = child in later_than_accusers(copies) and not copy.record.dirty[Kind.DATA]
    return copy.record.is_as_made(copy.iatt) or await _is_unedited(afr, child, copy.iatt, stood, may_be_newer)


async def is_what_it_missed(afr: ReplicaSet, child: int, iatt: Iatt, stood: Stood) -> bool:
    """Does a copy still hold what is on record of a name? The volume may have changed the contents of a file there
    since. Then the record of the file itself tells what they were when it was removed; or the copy says that a heal has
    made it."""
    if await _is_unedited(afr, child, iatt, stood):
        return True
    if stood == LACKED:
        return False
    at_last = (await missed_by_copies(afr, afr.copies.own_call(), iatt.gfid)).get(b"", {}).get(child)
    if at_last is not None and await _is_unedited(afr, child, iatt, at_last):
        return True
    is_on_record = at_last is not None or any(iatt.gfid == each.gfid for each in stood.each)
    return iatt.is_file and is_on_record and await _is_as_made(afr, child, iatt.gfid)


async def was_removed(afr: ReplicaSet, child: int, iatt: Iatt) -> bool:
    """For a file that no other copy has: does this copy hold what the record says it held when the file was removed?"""
    at_last = (await missed_by_copies(afr, afr.copies.own_call(), iatt.gfid)).get(b"", {}).get(child)
    return at_last is not None and at_last != UNKNOWN and await afr.clocks.is_still(child, iatt, at_last)


async def _is_as_made(afr: ReplicaSet, child: int, gfid: Gfid) -> bool:
    asking = afr.copies.own_call().with_xdata({afr.copies.keys.incomplete: COUNTERS.size})
    found = await afr.children[child].lookup(asking, Loc(gfid))
    return Record.read(afr.copies.keys, found.xdata).is_as_made(found.iatt)


async def missed_nothing_at(
    afr: ReplicaSet, call: Call, gfid: Gfid, name: bytes, children: Collection[int]
) -> frozenset[int]:
    """The `children` whose record lists names that they missed in a directory, but not this one. For a copy that is
    being filled the record does not list all."""
    missed, named = await missed_at(afr, call, gfid, name), set[int]()
    unchanged = frozenset(child for child in children if missed.get(child, LACKED) == LACKED)
    for _, blamed in await _told(afr, call, gfid, partial(_page, after=None)) if unchanged else ():
        named.update(blamed)
    return (unchanged & named) - afr.copies.unfilled


async def keeps_record(node: Translator, call: Call) -> bool:
    """True if the node is a brick of ours. For a node with several bricks below it, that is so as far as can be
    seen."""
    try:
        await node.getxattr(call.with_xdata({MISSED_KEY: page_of(ROOT_GFID)}), ROOT_LOC, MISSED_KEY)
    except OSError as error:
        return error.errno not in NO_RECORD
    return True


async def read_record(node: Translator, call: Call, gfid: Gfid) -> list[Missed]:
    """What one child has on record of an object."""
    entries: list[Missed] = []
    while page := await _page(node, call, gfid, entries[-1] if entries else None):
        if entries and page[-1].name <= entries[-1].name:
            break  # a faulty peer sends the same page again
        entries += page
    return entries


async def _list(node: Translator, call: Call, gfid: Gfid) -> Loc:
    """The directory in which a brick of GlusterFS lists the names of `gfid` that a copy has missed. ENOENT: there
    is none."""
    lists = Gfid((await node.getxattr(call, ROOT_LOC, ENTRY_CHANGES_KEY)).values[ENTRY_CHANGES_KEY])
    place = Loc(parent=lists, name=gfid.text.encode())
    try:
        return attrs.evolve(place, gfid=(await node.lookup(call, place)).iatt.gfid)
    except OSError as error:
        if error.errno == errno.EPERM:  # a server of volgraph's first release, which keeps no such list
            raise fail(errno.ENOENT, gfid.text) from error
        raise


async def forget_list(node: Translator, call: Call, gfid: Gfid) -> None:
    """On a brick of GlusterFS, delete the list of the names of `gfid` that a copy has missed. It is called when all
    copies have all names. If the list stayed, the next heal would take these names for missed ones."""
    try:
        names = await _list(node, call, gfid)
        for entry in await entries_of(node, call, names.gfid):
            await node.unlink(call, Loc(parent=names.gfid, name=entry.name))
        await node.rmdir(call, names)
    except OSError as error:
        if error.errno not in (*NO_RECORD, errno.EPERM):  # EPERM: a brick of ours, which keeps no such list
            raise


async def _listed(node: Translator, call: Call, gfid: Gfid, name: bytes) -> list[Missed]:
    """The names that a brick of GlusterFS lists. With `name`: only this one, if it is listed."""
    try:
        names = (await _list(node, call, gfid)).gfid
        if name:
            await node.lookup(call, Loc(parent=names, name=name))
        found = [name] if name else sorted(entry.name for entry in await entries_of(node, call, names))
        return [Missed(each, EVERY_COPY, UNKNOWN) for each in found]
    except OSError as error:
        if error.errno in NO_RECORD:
            return []
        raise


async def _page(node: Translator, call: Call, gfid: Gfid, after: Missed | None, name: bytes = b"") -> list[Missed]:
    asked = {MISSED_KEY: page_of(gfid, after), **({ONE_NAME_KEY: name} if name else {})}
    try:
        reply = await node.getxattr(call.with_xdata(asked), ROOT_LOC, MISSED_KEY)
    except OSError as error:
        if error.errno in NO_RECORD:
            return await _listed(node, call, gfid, name) if name or after is None else []
        raise
    return list(unpack(reply.values.get(MISSED_KEY)))


async def _meant(afr: ReplicaSet, call: Call, gfid: Gfid, witness: int, entries: Sequence[Missed]) -> list[About]:
    """Each entry of a witness, with the children that it is about. One that names no copy is about those that the
    witness blames. With three copies the two good ones list the same names: if each meant all others, every copy would
    count as outdated, and nothing could be healed.

    Such an entry does not say what stood at the name. It proves a removal only if the witness had all names of that
    copy. One that the copy blames in turn may be a new brick, on which a program has found the name free.
    """
    about = {copy_tag(key): [child] for child, key in enumerate(afr.copies.keys.pending)}
    unnamed = [entry for entry in entries if entry.copy == EVERY_COPY]
    blamed = await _blamed(afr, call, gfid, witness) if unnamed else []
    ahead = [child for child in blamed if await _says_it_lacks_names(afr, call, gfid, child, witness)]
    about[EVERY_COPY] = [child for child in blamed if child not in ahead]
    doubted = [(attrs.evolve(entry, stood=NOTHING), ahead) for entry in unnamed] if ahead else []
    return [*((entry, about.get(entry.copy, ())) for entry in entries), *doubted]


async def _says_it_lacks_names(afr: ReplicaSet, call: Call, gfid: Gfid, child: int, witness: int) -> bool:
    """Does this child blame the witness for names of the directory? True also if it is up and cannot tell."""
    if child not in afr.copies.up:
        return False
    try:
        reply = await afr.children[child].lookup(call.with_xdata(afr.copies.keys.asked), Loc(gfid))
    except OSError as error:
        return error.errno not in ABSENT
    return bool(Record.read(afr.copies.keys, reply.xdata).pending[witness][Kind.ENTRY])


async def _blamed(afr: ReplicaSet, call: Call, gfid: Gfid, witness: int) -> list[int]:
    """The children that a witness blames for changes of an object; all others if it does not have the object."""
    try:
        reply = await afr.children[witness].lookup(call.with_xdata(afr.copies.keys.asked), Loc(gfid))
    except OSError as error:
        if error.errno not in ABSENT:
            raise
        return [child for child in range(len(afr.children)) if child != witness]
    record = Record.read(afr.copies.keys, reply.xdata)
    return [child for child in range(len(afr.children)) if any(record.pending[child])]


def told_again(afr: ReplicaSet, missed: OnRecord, copies: Collection[int]) -> list[Missed]:
    """The entries about these copies, to be recorded on other children."""
    return [
        Missed(name, copy_tag(afr.copies.keys.pending[child]), stood)
        for name, parts in missed.items()
        for child, stood in parts.items()
        if child in copies
    ]


async def forget(afr: ReplicaSet, call: Call, gfid: Gfid, copies: Iterable[int], witnesses: Iterable[int]) -> None:
    """Delete the record about these copies of an object: they have been healed."""
    nodes = [afr.children[witness] for witness in sorted(witnesses)]
    for child in copies:
        asking = call.with_xdata({MISSED_KEY: part_of(gfid, copy_tag(afr.copies.keys.pending[child]))})
        more = nodes
        while more:
            outcomes = await fan_out(more, Translator.removexattr, asking, ROOT_LOC, MISSED_KEY)
            more = [outcome.child for outcome in outcomes if outcome.errno == errno.EAGAIN]
            for outcome in outcomes:
                if outcome.error is not None and outcome.errno not in (*NO_RECORD, errno.EPERM, errno.EAGAIN):
                    raise outcome.error


async def owe_contents(
    afr: ReplicaSet,
    call: Call,
    gfid: Gfid,
    child: int,
    witnesses: Iterable[int],
    kinds: Sequence[Kind] = (Kind.DATA, Kind.METADATA),
) -> None:
    """Blame a copy for the contents of an object, and record that a person wrote what it holds. The heal compares the
    contents, and keeps the person's under another name if they differ. Earlier entries are deleted, as they are about
    something else."""
    witnesses = sorted(set(witnesses) - {child})
    await forget(afr, call, gfid, [child], witnesses)
    blaming = call.with_xdata({MISSED_KEY: pack([Missed(b"", copy_tag(afr.copies.keys.pending[child]), NOTHING)])})
    for witness in witnesses:
        await afr.children[witness].xattrop(
            blaming, Loc(gfid), XattropKind.ADD_ARRAY, afr.copies.keys.owed([child], kinds)
        )


async def record_of_another(afr: ReplicaSet, call: Call) -> Xattrs:
    """Return one page of the journal that a mirror above keeps here.

    Each replica may have missed a part, so the page is the union of all. If they have different entries for one name,
    the reader gets all of them: nothing tells which was written first.
    """
    answers = wind(afr.copies.children_up(), Translator.getxattr, call, ROOT_LOC, MISSED_KEY)
    outcomes = await afr.laggards.gather(answers, frozenset(afr.copies.up))
    replies = [outcome.value for outcome in outcomes if outcome.value is not None]
    if not replies:
        raise combined_error(outcomes)
    pages = [page for reply in replies if (page := list(unpack(reply.values.get(MISSED_KEY))))]
    end = min((page[-1].name for page in pages), default=b"")
    found = dict.fromkeys(entry for page in pages for entry in page if entry.name <= end)
    return Xattrs({MISSED_KEY: pack(sorted(found, key=lambda each: (each.name, each.copy, not each.stood.is_ours)))})


async def journal_from_above(afr: ReplicaSet, call: Call, child: int, gfid: Gfid) -> list[Missed]:
    """Return the entries that mirrors above have journaled on a replica for an object, ready to be sent to another.

    The entries of the removed directories that they name are included, since no heal visits those.
    """
    node, own = afr.children[child], {EVERY_COPY, *map(copy_tag, afr.copies.keys.pending)}
    found, todo, seen = list[Missed](), [gfid], {gfid}
    while todo:
        owner = todo.pop()
        entries = [entry for entry in await read_record(node, call, owner) if entry.copy not in own]
        found += entries if owner == gfid else [addressed_to(owner, entry) for entry in entries]
        directories = {entry.stood.gfid for entry in entries if entry.stood.is_directory} - seen
        seen |= directories
        todo += sorted(directories)
    return found
