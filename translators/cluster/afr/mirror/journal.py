"""Reading the change journal that a replica stores.

Either protocol carries the entries of mirrors above, to which this mirror is one replica. What a mirror's own entries
mean is up to the blame rules. `volgraph.translators.common.missed_changes` defines the encoding.
"""

import errno
from enum import Enum, auto

import attrs

from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Gfid, Loc, Translator, Xattrs, wind
from volgraph.graph.errors import ABSENT
from volgraph.graph.xdata import MISSED_KEY, ONE_NAME_KEY, PARTIAL_JOURNAL_KEY
from volgraph.translators.common.missed_changes import (
    ALL_REPLICAS,
    UNKNOWN,
    MissedChange,
    addressed_to,
    pack,
    page_of,
    replica_tag,
    unpack,
)
from volgraph.translators.storage.changelog import ENTRY_CHANGES_KEY

from .listing import entries_of
from .options import loses_journal
from .quorum import combined_error
from .replica_set import ReplicaSet

NO_JOURNAL = (errno.ENODATA, errno.EOPNOTSUPP, *ABSENT)
"""The errnos that mean a child keeps no journal."""


class Support(Enum):
    """How much of the journal a child keeps."""

    NONE = auto()
    PARTIAL = auto()
    FULL = auto()


async def journal_support(node: Translator, call: Call) -> Support:
    """Ask a node for a journal page. For a cluster, and after other errors than a refusal, this is best effort."""
    try:
        reply = await node.getxattr(call.with_xdata({MISSED_KEY: page_of(ROOT_GFID)}), ROOT_LOC, MISSED_KEY)
    except OSError as error:
        return Support.NONE if error.errno in NO_JOURNAL else Support.FULL
    return Support.PARTIAL if PARTIAL_JOURNAL_KEY in (reply.xdata or ()) or loses_journal(node) else Support.FULL


async def read_journal(node: Translator, call: Call, gfid: Gfid) -> list[MissedChange]:
    """Return all journal entries that one child stores for an object."""
    entries: list[MissedChange] = []
    while page := await journal_page(node, call, gfid, entries[-1] if entries else None):
        if entries and page[-1].name <= entries[-1].name:
            break  # a faulty peer repeated a page
        entries += page
    return entries


async def _list(node: Translator, call: Call, gfid: Gfid) -> Loc:
    """Return the directory in which a GlusterFS brick indexes the missed entries of `gfid`, or raise ENOENT."""
    lists = Gfid((await node.getxattr(call, ROOT_LOC, ENTRY_CHANGES_KEY)).values[ENTRY_CHANGES_KEY])
    place = Loc(parent=lists, name=gfid.text.encode())
    return attrs.evolve(place, gfid=(await node.lookup(call, place)).iatt.gfid)


async def delete_entry_index(node: Translator, call: Call, gfid: Gfid) -> None:
    """Delete a GlusterFS brick's index of the missed entries of `gfid`, once all replicas have all entries.

    If the index remained, the next heal would treat those entries as missed.
    """
    try:
        names = await _list(node, call, gfid)
        for entry in await entries_of(node, call, names.gfid):
            await node.unlink(call, Loc(parent=names.gfid, name=entry.name))
        await node.rmdir(call, names)
    except OSError as error:
        if error.errno not in NO_JOURNAL:
            raise


async def _listed(node: Translator, call: Call, gfid: Gfid, name: bytes) -> list[MissedChange]:
    """Return the missed entries in a GlusterFS brick's index; with `name`, only that entry if it is listed."""
    try:
        names = (await _list(node, call, gfid)).gfid
        if name:
            await node.lookup(call, Loc(parent=names, name=name))
        found = [name] if name else sorted(entry.name for entry in await entries_of(node, call, names))
        return [MissedChange(each, ALL_REPLICAS, UNKNOWN) for each in found]
    except OSError as error:
        if error.errno in NO_JOURNAL:
            return []
        raise


async def journal_page(
    node: Translator, call: Call, gfid: Gfid, after: MissedChange | None, name: bytes = b""
) -> list[MissedChange]:
    asked = {MISSED_KEY: page_of(gfid, after), **({ONE_NAME_KEY: name} if name else {})}
    try:
        reply = await node.getxattr(call.with_xdata(asked), ROOT_LOC, MISSED_KEY)
    except OSError as error:
        if error.errno in NO_JOURNAL:
            return await _listed(node, call, gfid, name) if name or after is None else []
        raise
    return list(unpack(reply.values.get(MISSED_KEY)))


async def upper_journal_page(afr: ReplicaSet, call: Call) -> Xattrs:
    """Return one page of the journal that a mirror above keeps here.

    Each replica may have missed a part, so the page is the union of all. If they have different entries for one name,
    the reader gets all of them: nothing tells which was written first.
    """
    answers = wind(afr.replicas.children_up(), Translator.getxattr, call, ROOT_LOC, MISSED_KEY)
    outcomes = await afr.fencing.gather(answers, frozenset(afr.replicas.up))
    replies = [outcome.value for outcome in outcomes if outcome.value is not None]
    if not replies:
        raise combined_error(outcomes)
    pages = [page for reply in replies if (page := list(unpack(reply.values.get(MISSED_KEY))))]
    end = min((page[-1].name for page in pages), default=b"")
    found = dict.fromkeys(entry for page in pages for entry in page if entry.name <= end)
    return Xattrs(
        {MISSED_KEY: pack(sorted(found, key=lambda each: (each.name, each.copy, not each.pre_image.is_ours)))}
    )


async def journal_from_above(afr: ReplicaSet, call: Call, child: int, gfid: Gfid) -> list[MissedChange]:
    """Return the entries that mirrors above have journaled on a replica for an object, ready to be sent to another.

    The entries of the removed directories that they name are included, since no heal visits those.
    """
    node, own = afr.children[child], {ALL_REPLICAS, *map(replica_tag, afr.replicas.keys.pending)}
    found, todo, seen = list[MissedChange](), [gfid], {gfid}
    while todo:
        owner = todo.pop()
        entries = [entry for entry in await read_journal(node, call, owner) if entry.copy not in own]
        found += entries if owner == gfid else [addressed_to(owner, entry) for entry in entries]
        directories = {entry.pre_image.gfid for entry in entries if entry.pre_image.is_directory} - seen
        seen |= directories
        todo += sorted(directories)
    return found
