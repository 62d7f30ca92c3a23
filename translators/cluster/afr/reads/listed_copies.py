"""What a listing tells of the copies of its objects. One question to each child takes the place of a lookup for each
name, which costs several times as much."""

from __future__ import annotations

import errno
from collections.abc import Sequence

from volgraph.graph import NULL_GFID, Answers, Call, Entry, Fd, Gfid, Iatt, Loc, LookedUp, Outcome, Translator, wind
from volgraph.graph.replies import DIRECTORY

from ..changelog import Record
from ..replica_set import ReplicaSet
from ..verdict import Copy
from .glancing import alike
from .inspecting import inspection_of
from .joined_listing import JoinedListing


async def compare_listed(
    listing: JoinedListing, call: Call, fd: Fd, size: int, offset: int, entries: Sequence[Entry]
) -> None:
    """Compare a part of a listing with what the other copies list. An entry whose good copies are not alike loses its
    attributes: a person has edited a copy, and a lookup finds out what that means. So does an object that a person
    may have moved on another copy: a write to it could reach a file of another name.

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
        listed = {(other.name, other.gfid) for other in outcome.value.entries}
        unlisted = [each for each in entries if (each.name, each.gfid) not in listed and each.iatt is not None]
        await _doubt_moved(afr, outcome.child, fd.gfid, unlisted)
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


async def _doubt_moved(afr: ReplicaSet, child: Translator, parent: Gfid, entries: Sequence[Entry]) -> None:
    """The child has not listed these objects; perhaps it does in another part. Two kinds lose their attributes:

    - directories that a good copy lacks here;
    - files that a local copy has at another name only."""
    is_good = afr.copies.index[child] in afr.copies.last_readable(parent)
    directories = [entry for entry in entries if entry.kind == DIRECTORY and is_good]
    files = [entry for entry in entries if entry.kind != DIRECTORY and afr.is_alone]
    by_gfid = await _looked_up(afr, child, [Loc(entry.gfid or NULL_GFID) for entry in files])
    doubted = directories + [entry for entry, outcome in zip(files, by_gfid, strict=True) if outcome.ok]
    by_name = await _looked_up(afr, child, [Loc(parent=parent, name=entry.name) for entry in doubted])
    for entry, outcome in zip(doubted, by_name, strict=True):
        if outcome.errno in (errno.ENOENT, errno.ENODATA) or (outcome.ok and outcome.reply.iatt.gfid != entry.gfid):
            entry.iatt = None


async def _looked_up(afr: ReplicaSet, child: Translator, locs: Sequence[Loc]) -> Sequence[Outcome[LookedUp]]:
    answers = Answers[LookedUp]()
    for loc in locs:
        answers.wind((child,), Translator.lookup, afr.copies.own_call(), loc)
    return await afr.laggards.gather(answers, afr.copies.up) if locs else ()
