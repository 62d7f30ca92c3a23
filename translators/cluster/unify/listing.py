"""Listings: the namespace has all names, so none is ever missing; the holders have the attributes of the files."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from stat import S_IFDIR
from typing import Any

from volgraph.graph import (
    Answers,
    Attributes,
    Call,
    Entries,
    Entry,
    Fd,
    Gfid,
    Loc,
    LookedUp,
    ReadyReply,
    Translator,
    fan_out,
    wind,
)
from volgraph.graph.whole_listing import LISTING_BYTES

from .hidden import listed
from .members import Members, for_one_node
from .verdict import merged, only_holder

AT_ONCE_MAX = 64
"""How many entries are looked up at the same time."""
WORTH_LISTING, WORTH_LISTING_HERE = 4, 12
"""With so many files for each child, a listing of the children takes less than a question about each file. The second
number is for disks of this program's own whose files are known."""
_KIND = 0o170000
"""The bits of a mode that tell the type."""


async def readdirp(members: Members, call: Call, fd: Fd, size: int, offset: int) -> Entries:
    """An entry comes without attributes if its holder is down, or if no child or two children have the file. A lookup
    of the name then says why."""
    page = await listed(members.namespace.readdirp, call, fd, size, offset)
    asking = for_one_node(call)
    # Only a directory that fits into one page: the children have its names in another order.
    held = await _held(members, asking, fd.gfid, page.entries) if page.end and not offset else {}
    left = _without_attributes(page.entries, held)
    for start in range(0, len(left), AT_ONCE_MAX):
        asked = [(entry, _asked(members, asking, fd.gfid, entry)) for entry in left[start : start + AT_ONCE_MAX]]
        for entry, answers in asked:
            if answers is not None:
                await _take(entry, answers)
    return page


async def _held(members: Members, call: Call, directory: Gfid, entries: Sequence[Entry]) -> Mapping[bytes, Entry]:
    """What the holders of these files have in the directory, as far as their listings tell it."""
    children = _worth_listing(members, entries)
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
            return {}  # another child may have one of the names, too
        there = {entry.name: entry for entry in listing.value.entries}
        if not held.keys().isdisjoint(there):  # on two children
            there |= {name: Entry(name, 0) for name in held.keys() & there.keys()}
        held |= there
    return held


def _worth_listing(members: Members, entries: Sequence[Entry]) -> Sequence[Translator]:
    """The children that may have files of this directory; none if there are too few files for each."""
    children, places, files = _taking_part(members), set[Translator](), 0
    enough = WORTH_LISTING_HERE if members.is_alone else WORTH_LISTING
    for entry in entries:
        if entry.iatt is None or entry.iatt.is_dir:
            continue
        files += 1
        if len(places) < len(children):
            place = members.known_place(entry.iatt.gfid)
            if place is None:
                places, enough = set(children), WORTH_LISTING
            else:
                places.add(place)
        elif files >= enough * len(children):
            return children
    return [child for child in children if child in places] if files >= enough * len(places) else []


def _taking_part(members: Members) -> Sequence[Translator]:
    return [child for child in members.children if child.name not in members.kept_out]


def _without_attributes(entries: Sequence[Entry], held: Mapping[bytes, Entry]) -> Sequence[Entry]:
    """Give the entries the attributes that the holders have listed. Returns the other files."""
    left = []
    for entry in entries:
        iatt = entry.iatt
        if iatt is None or (kind := iatt.st.st_mode & _KIND) == S_IFDIR:
            continue  # the namespace's attributes are enough
        there = held.get(entry.name)
        if there is None or (file := there.iatt) is None or file.gfid != iatt.gfid or file.st.st_mode & _KIND != kind:
            left.append(entry)
        else:
            entry.iatt, entry.xdata = merged(iatt, file), there.xdata
    return left


def _asked(members: Members, call: Call, directory: Gfid, entry: Entry) -> Answers[Any] | None:
    """Ask for the file of an entry: its holder if that is known, otherwise all children. None: the answer has come."""
    assert entry.iatt is not None
    holder = members.known_place(entry.iatt.gfid)
    if holder is None or not members.is_alone:
        children = _taking_part(members) if holder is None else (holder,)
        return wind(children, Translator.lookup, call, Loc(parent=directory, name=entry.name))
    try:  # a disk finds a gfid faster than a name; a server would answer less
        answer = holder.stat(call, Loc(entry.iatt.gfid))
    except OSError:
        entry.iatt = entry.xdata = None
        return None
    if isinstance(answer, ReadyReply):
        _give(entry, answer.value)
        return None
    answers: Answers[Any] = Answers()
    answers.expect(holder, answer)
    return answers


async def _take(entry: Entry, answers: Answers[Any]) -> None:
    assert entry.iatt is not None
    held = None
    outcomes = await answers.all()
    with suppress(OSError):
        holder = only_holder(entry.iatt.gfid, outcomes)
        held = None if holder is None else holder.value
    _give(entry, held)


def _give(entry: Entry, held: LookedUp | Attributes | None) -> None:
    """Give an entry the attributes of its file; none if it has another type there than in the namespace."""
    iatt = entry.iatt
    if iatt is None or held is None or held.iatt.kind != iatt.kind:
        entry.iatt = entry.xdata = None
    else:
        entry.iatt, entry.xdata = merged(iatt, held.iatt), held.xdata
