"""Inspection of copies from a directory listing.

One `readdirp` per child replaces a lookup per entry, which costs several times as much.
"""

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
    """Compare one page of a listing with what the other replicas list.

    An entry whose good copies differ loses its attributes: a copy was edited out of band, and a lookup determines what
    that means. So does an object that may have been moved out of band on another replica, since a write to it could
    reach a file of another name.

    That applies to local replicas. Others are asked only about objects whose good copies are not known. These become
    known if every online child has the object at this name and all copies agree. `call` also requests the changelog
    counters if there may be such objects.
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
    """Check the entries that the child did not list, though it may in another page.

    Two kinds lose their attributes:

    - directories that a good replica lacks here;
    - files that a local replica has only under another name.
    """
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
