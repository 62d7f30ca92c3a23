"""readdirp: the names come from the namespace, so none is ever missing, and file attributes from the data children.

Only one child is queried for each file, however many children there are. The cached location or else the location
record says which.
"""

import errno
from collections.abc import Awaitable, Mapping, Sequence
from itertools import batched
from stat import S_IFDIR
from typing import Any

from attrs import define

from volgraph.graph import (
    NULL_GFID,
    Answers,
    Attributes,
    Call,
    Entries,
    Entry,
    Fd,
    Gfid,
    Iatt,
    Loc,
    ReadyReply,
    Translator,
    Xdata,
    fan_out,
    wind,
)
from volgraph.graph.features import LISTING_BYTES
from volgraph.graph.logs import get_logger, ignoring

from .attrs import merged, only_data_child
from .backlog import PREFIX_BYTES, location_prefix
from .members import Members, for_one_node
from .ondisk import listed

log = get_logger("unify")

CONCURRENT_LOOKUPS = 64
"""Maximum number of concurrent lookups."""
LISTING_THRESHOLD = 4
"""From this many files per child, listing the children is cheaper than looking up each file."""
_KIND = 0o170000
"""The file type bits of a mode."""


@define(eq=False)
class Wanted:
    """A file whose attributes have not been fetched yet."""

    entry: Entry
    data_child: Translator | None
    """None if all children must be queried."""
    coming: Awaitable[Attributes] | None = None
    """The data child's pending reply, if the request was already sent."""


async def readdirp(members: Members, call: Call, fd: Fd, size: int, offset: int) -> Entries:
    """Return one page of a listing, with attributes.

    An entry has no attributes if its data child is down or lacks the file. A lookup of the name then reports the
    reason.
    """
    directory, since = members.inodes[fd.gfid], members.leases.number
    asking, recorded = for_one_node(call), dict[Gfid, Translator]()
    if directory.locations_known:
        page = await listed(members.namespace, True, call, fd, size, offset)
    else:
        for_locations = call.with_xdata({**(call.xdata or {}), members.keys.location: 0})
        page = await listed(members.namespace, True, for_locations, fd, size, offset)
        recorded = _take_locations(members, page.entries)
    left = _from_own_disks(members, asking, fd.gfid, page.entries, recorded)
    directory.locations_known = not recorded and all(each.data_child is not None for each in left)
    if left and page.end and not offset:  # single-page directories only: the children list in another order
        left = _from_listings(left, await _held(asking, fd.gfid, _worth_listing(members, left)))
    for batch in batched(left, CONCURRENT_LOOKUPS):
        asked = [(each.entry, _asked(members, asking, fd.gfid, each)) for each in batch]
        for entry, answers in asked:
            await _take(entry, answers)
    leases = {child: members.leases.known_since(child, since) for child in set(recorded.values())}
    if recorded:
        for entry in page.entries:
            if entry.iatt is not None and (data_child := recorded.get(entry.iatt.gfid)) is not None:
                state = members.inodes[entry.iatt.gfid]
                state.lease, state.only_listed = leases[data_child], True
    return page


def _take_locations(members: Members, entries: Sequence[Entry]) -> dict[Gfid, Translator]:
    """Strip the location records from `entries`, and return the data child of each file with no cached location.

    The location record names the authoritative copy even during a migration.
    """
    by_disk = {location_prefix(disk): child for child in _not_quarantined(members) if (disk := members.disk_of(child))}
    data_children, key = dict[Gfid, Translator](), members.keys.location
    for entry in entries:
        if (reported := entry.xdata) and key in reported:
            entry.xdata = members.without_own(reported) if len(reported) > 1 else None
            data_child = by_disk.get(location[:PREFIX_BYTES]) if type(location := reported[key]) is bytes else None
            if data_child is not None and entry.iatt is not None and members.known_lease(entry.iatt.gfid) is None:
                data_children[entry.iatt.gfid] = data_child
    return data_children


def _from_own_disks(
    members: Members, call: Call, directory: Gfid, entries: Sequence[Entry], recorded: Mapping[Gfid, Translator]
) -> list[Wanted]:
    """Fill in the attributes of the files on `members.own_disks`, and return the remaining files.

    Each file is queried by name, as it may have been replaced out of band. Such a disk usually replies synchronously.
    """
    left, known_lease, own_disks = list[Wanted](), members.known_lease, members.own_disks
    for entry in entries:
        iatt = entry.iatt
        if iatt is None or iatt.st.st_mode & _KIND == S_IFDIR:
            continue  # the namespace's attributes are enough
        data_child = recorded.get(iatt.gfid)
        if data_child is None and (lease := known_lease(iatt.gfid)) is not None:
            data_child = lease.place
        if data_child is None or data_child not in own_disks:
            left.append(Wanted(entry, data_child))
            continue
        try:
            answer = data_child.stat(call, Loc(NULL_GFID, directory, entry.name))
        except OSError:
            _set_attributes(entry, None, None)
            continue
        if isinstance(answer, ReadyReply):
            _set_attributes(entry, answer.value.iatt, answer.value.xdata)
        else:
            left.append(Wanted(entry, data_child, members.tasks.coming(answer)))
    return left


async def _held(call: Call, directory: Gfid, children: Sequence[Translator]) -> Mapping[bytes, Entry]:
    """List the directory on these children, and return the entries by name, as far as the listings are conclusive."""
    fd = Fd(directory, is_dir=True)
    opened = [each.child for each in await fan_out(children, Translator.opendir, call, Loc(directory), fd) if each.ok]
    try:
        listings = await fan_out(opened, Translator.readdirp, call, fd, LISTING_BYTES, 0)
    finally:
        for child in opened:
            child.release(fd)
    held: dict[bytes, Entry] = {}
    for listing in listings:
        if listing.value is None:
            continue
        if not listing.value.end:
            return {}  # incomplete listing: a name may also exist on another child
        there = {entry.name: entry for entry in listing.value.entries}
        if not held.keys().isdisjoint(there):  # on two children
            there |= {name: Entry(name, 0) for name in held.keys() & there.keys()}
        held |= there
    return held


def _worth_listing(members: Members, files: Sequence[Wanted]) -> Sequence[Translator]:
    """Return the children that may have these files, or none if there are too few files per child."""
    data_children = [each.data_child for each in files if each.coming is None]
    places = set(data_children)
    children = [child for child in _not_quarantined(members) if child in places or None in places]
    return children if len(data_children) >= LISTING_THRESHOLD * len(children) else []


def _not_quarantined(members: Members) -> Sequence[Translator]:
    return [child for child in members.children if child.name not in members.quarantined]


def _from_listings(files: Sequence[Wanted], held: Mapping[bytes, Entry]) -> list[Wanted]:
    """Fill in attributes from the children's listings, and return the remaining files."""
    left = []
    for each in files:
        entry, there = each.entry, held.get(each.entry.name)
        iatt, file = entry.iatt, None if there is None or each.coming is not None else there.iatt
        if there is None or iatt is None or file is None or file.gfid != iatt.gfid or file.kind != iatt.kind:
            left.append(each)
        else:
            entry.iatt, entry.xdata = merged(iatt, file), there.xdata
    return left


def _asked(members: Members, call: Call, directory: Gfid, file: Wanted) -> Answers[Any]:
    """Query the data child of a file if it is known, and otherwise all children."""
    if file.data_child is None or file.coming is None:
        children = _not_quarantined(members) if file.data_child is None else (file.data_child,)
        return wind(children, Translator.lookup, call, Loc(parent=directory, name=file.entry.name))
    answers: Answers[Any] = Answers()
    answers.expect(file.data_child, file.coming)
    return answers


async def _take(entry: Entry, answers: Answers[Any]) -> None:
    assert entry.iatt is not None
    held = None
    outcomes = await answers.all()
    with ignoring(log, errno.EIO, errno.ENOTCONN):  # the entry is listed without attributes
        data_child = only_data_child(entry.iatt.gfid, outcomes)
        held = None if data_child is None else data_child.value
    _set_attributes(entry, *((None, None) if held is None else (held.iatt, held.xdata)))


def _set_attributes(entry: Entry, held: Iatt | None, xdata: Xdata | None) -> None:
    """Merge the data child's attributes into `entry`. Clear them if it has a different object under the name."""
    iatt = entry.iatt
    if iatt is None or held is None or held.gfid != iatt.gfid or (held.st.st_mode ^ iatt.st.st_mode) & _KIND:
        entry.iatt = entry.xdata = None
    else:
        entry.iatt, entry.xdata = merged(iatt, held), xdata
