"""What a listing tells of the copies of its objects. One question to each child takes the place of a lookup for each
name, which costs several times as much."""

from __future__ import annotations

import errno
from collections.abc import Sequence

from volgraph.graph import Answers, Call, Entry, Fd, Gfid, Iatt, Loc, LookedUp, Translator, wind

from ..changelog import Record
from ..replica_set import ReplicaSet
from ..verdict import Copy
from .glancing import alike
from .inspecting import inspection_of
from .joined_listing import DIRECTORY, JoinedListing


async def compare_listed(
    listing: JoinedListing, call: Call, fd: Fd, size: int, offset: int, entries: Sequence[Entry]
) -> None:
    """Compare a part of a listing with what the other copies list. An entry whose good copies are not alike loses its
    attributes: a person has edited a copy, and a lookup finds out what that means. So does a directory that another
    good copy does not list here: a person may have moved it.

    So far this holds of local copies. Others are asked only about objects of which it is not known which copies are
    good. It is known from now on, if every child that is up has the object at this name, and all are alike. `call`
    asks for the changelogs, too, if there may be such objects.
    """
    afr, first = listing.afr, listing.first
    copies = afr.copies
    listing.has_marks = True
    unknown = {each.name: each.gfid for each in entries if each.gfid and not copies.known_readable(each.gfid)}
    listing.learns = bool(unknown)
    if not (unknown or afr.is_alone) or not entries:
        return
    generation, moment, up = copies.generation, copies.moment, frozenset(copies.up)
    others = [copies.children[child] for child in sorted(up - {first})]
    by_name = {entry.name: entry for entry in entries}
    found: dict[Gfid, dict[int, Copy]] = {gfid: {} for gfid in unknown.values()}

    def learn(child: int, entry: Entry, iatt: Iatt) -> None:
        gfid = unknown.get(entry.name)
        if gfid is not None and iatt.gfid == gfid:
            found[gfid][child] = Copy(iatt, Record.read(copies.keys, entry.xdata))

    for outcome in await afr.laggards.gather(wind(others, Translator.readdirp, call, fd, size, offset), up):
        if outcome.value is None:
            continue
        if outcome.value.end and not offset:
            listing.has_heard(copies.index[outcome.child], outcome.value.entries)
        if copies.index[outcome.child] in copies.last_readable(fd.gfid):
            names = {other.name for other in outcome.value.entries}
            await _doubt_directories(afr, outcome.child, fd.gfid, [each for each in entries if each.name not in names])
        for other in outcome.value.entries:
            entry = by_name.get(other.name)
            if entry is not None and entry.iatt is not None and other.iatt is not None:
                child = copies.index[outcome.child]
                if alike(entry.iatt, other.iatt):
                    learn(child, other, other.iatt)
                elif child in copies.known_readable(entry.iatt.gfid):
                    entry.iatt = None
    for entry in entries:
        if entry.iatt is not None:
            learn(first, entry, entry.iatt)
    for gfid, told in found.items():
        if told.keys() == up:
            inspection = inspection_of(afr, gfid, generation, moment, told)
            if inspection.readable == up:
                copies.inodes[gfid].learn(inspection)


async def _doubt_directories(afr: ReplicaSet, child: Translator, parent: Gfid, entries: Sequence[Entry]) -> None:
    """Take the attributes from the directories that the child lacks. It may only list them in another part."""
    directories, answers = [entry for entry in entries if entry.kind == DIRECTORY], Answers[LookedUp]()
    for entry in directories:
        answers.wind((child,), Translator.lookup, afr.copies.own_call(), Loc(parent=parent, name=entry.name))
    outcomes = await afr.laggards.gather(answers, afr.copies.up) if directories else ()
    for entry, outcome in zip(directories, outcomes, strict=True):
        if outcome.errno == errno.ENOENT:
            entry.iatt = None
