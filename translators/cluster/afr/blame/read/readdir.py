"""Merged directory listings: the entries of one good replica, followed by those that only other replicas have.

Other replicas may have more entries because files were added to one out of band, or because two existing directories
were combined into a mirror. Those entries are listed from the start. But any replica that has missed changes may also
have entries that the volume has removed. Such an entry is listed only if a lookup finds it.

A listing also serves to inspect the copies of its entries.
"""

import errno
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Sequence

import attrs
from attrs import define, field

from volgraph.graph import (
    NULL_GFID,
    Answers,
    Call,
    Entries,
    Entry,
    Fd,
    Gfid,
    Loc,
    LookedUp,
    Outcome,
    ReplyFuture,
    Translator,
    wind,
)
from volgraph.graph.errors import ABSENT
from volgraph.graph.features import LISTING_BYTES
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.replies import DIRECTORY, FILE
from volgraph.translators.cluster.afr.mirror.changelog import Changelog, Journal, Kind
from volgraph.translators.cluster.afr.mirror.listing import HIDDEN, PARKED_PREFIX, entries_of
from volgraph.translators.cluster.afr.mirror.quorum import Copy
from volgraph.translators.cluster.afr.mirror.replicas import alike

from ..inspection import inspect, inspection_of
from ..journal import blame_missing_entries, merged_journal
from ..state import BlameMirror
from .inode_read import good_copies
from .lookup import lookup
lazy from ..reconcile.entry import DirEntry
lazy from ..reconcile.queries import reader_view

log = get_logger("afr")

ENTRY_BYTES = 24
"""How much of the caller's size limit an entry uses, excluding its name."""

type Ask = Callable[[Translator, int], Awaitable[Entries]]
"""Asks a child for the entries after an offset."""

type Compare = Callable[["JoinedListing", Sequence[Entry]], Awaitable[None]]
"""Compares the first replica's entries with those of the other replicas."""


@define(eq=False)
class JoinedListing:
    """One pass over the entries of an open directory.

    The pass starts on one good replica and stays there, because offsets are specific to each child. Entries that only
    other replicas have come last, with offsets that follow the first replica's last one. With `strict-reads` they are
    omitted if the first replica is complete, because a heal may remove what only a minority has.

    The first replica is always listed from its start and without gaps, wherever the caller resumes. Otherwise the
    skipped entries would seem to be missing there.
    """

    afr: BlameMirror
    first: int
    """The child on which the pass started."""
    has_unknown_objects: bool = True
    """True if the last page had objects whose good copies were not known. The next may have more."""
    may_be_blamed: bool = False
    """True if a replica was blamed for something when last asked."""
    _seen: set[bytes] = field(factory=set)
    """The names that the first replica has listed."""
    _returned: dict[int, tuple[bytes, int]] = field(factory=dict)
    """The name and kind at each offset of the pass so far, in order."""
    _is_complete: bool = False
    """True once `_returned` has all entries, including those that only other replicas have."""
    _offsets: list[int] | None = None
    """The keys of `_returned`, once pages are served from it because the first replica cannot supply them all."""
    _asked: dict[int, ReplyFuture[list[Entry]]] = field(factory=dict)
    """The listings requested from other replicas while the first is still being listed."""
    _partial_listings: dict[int, list[Entry]] = field(factory=dict)
    """Their entries so far. A distributed volume with an offline brick lists the other bricks and then fails."""
    _journal: Journal | None = None
    """The directory's journal, once it has been read."""
    _good_at_start: frozenset[int] | None = None
    """The replicas that were good when the pass started. Another may be healed after it has been listed."""
    _first_failed: bool = False
    """True if the first replica could not finish the listing."""

    async def page(
        self,
        call: Call,
        fd: Fd,
        size: int,
        offset: int,
        ask: Ask,
        compare: Compare | None,
        reply: Entries | None = None,
    ) -> Entries:
        """Return the entries after `offset`. `reply` is the first replica's reply for offset 0, in a new pass."""
        if offset and offset not in self._returned:
            await self._advance(call, fd, offset, reply)
            reply = None
        if self._offsets is not None:
            return self._recorded_page(self._offsets, size, offset)
        if self._is_complete and offset == self._last_offset:
            return Entries([], end=True)
        if self._good_at_start is None:
            self._good_at_start = self.afr.replicas.last_readable(fd.gfid)
        reply = reply or await self._next(fd, offset, ask)
        while reply.entries:
            last = reply.entries[-1].offset
            reply.entries = await self._visible(call, fd.gfid, reply.entries)
            if reply.entries or reply.end:
                break
            reply = await self._next(fd, last, ask)
        if compare is not None:
            await compare(self, reply.entries)
        self._seen.update([entry.name for entry in reply.entries])
        self._returned.update({entry.offset: (entry.name, entry.kind) for entry in reply.entries})
        if not reply.end or (self.afr.mode.strict_reads and self._first_is_complete(fd.gfid)):
            return reply
        await self._complete(call, fd.gfid)
        if self._offsets is None:
            return reply
        return attrs.evolve(reply, end=False) if reply.entries else self._recorded_page(self._offsets, size, offset)

    @property
    def _last_offset(self) -> int:
        return next(reversed(self._returned), 0)

    async def _advance(self, call: Call, fd: Fd, offset: int, reply: Entries | None) -> None:
        """Continue the pass until it reaches an offset that an earlier pass returned, or the end."""

        def ask(child: Translator, after: int) -> Awaitable[Entries]:
            return child.readdir(call, fd, LISTING_BYTES, after)

        while offset not in self._returned and not self._is_complete:
            last = self._last_offset
            page = await self.page(call, fd, LISTING_BYTES, last, ask, None, reply)
            if page.end or self._last_offset == last:
                return
            reply = None

    async def _complete(self, call: Call, gfid: Gfid) -> None:
        """Append the entries that only other replicas have, after the first one has ended or failed."""
        others = [] if self._is_complete else await self._names_of_others(call, gfid)
        if others and not self._is_complete:  # a concurrent call may have appended them
            self._returned.update(enumerate(others, max(self._returned, default=0) + 1))
        self._is_complete = True
        if others or self._first_failed:
            self._offsets = list(self._returned)

    def _first_is_complete(self, gfid: Gfid) -> bool:
        return not self._first_failed and not self.afr.replicas.inodes[gfid].split

    async def _visible(self, call: Call, gfid: Gfid, entries: list[Entry]) -> list[Entry]:
        """Drop the healer's own entries from a page of the first replica, and those that the volume has removed."""
        afr = self.afr
        if [entry for entry in entries if entry.name.startswith(HIDDEN)]:
            hidden = await self._hidden_from(call, gfid)
            entries = [entry for entry in entries if not entry.name.startswith(hidden)]
        if not afr.replicas.may_hold_removed(gfid):
            return entries
        journal, visible = await self._read_journal(gfid), []
        for entry in entries:
            if self.first not in journal.get(entry.name, ()):
                visible.append(entry)
            elif checked := await _checked(afr, call, gfid, entry):
                visible.append(checked)
            else:
                self._seen.add(entry.name)
        return visible

    async def _read_journal(self, gfid: Gfid) -> Journal:
        if self._journal is None:
            replicas = self.afr.replicas
            self._journal = await merged_journal(self.afr, replicas.own_call(), gfid, replicas.last_stale(gfid))
        return self._journal

    async def _hidden_from(self, call: Call, gfid: Gfid) -> tuple[bytes, ...]:
        """Return the name prefixes that are hidden from this caller.

        An object parked on a good replica was put there by the healer of an afr above, whose internal calls must find
        it again.
        """
        if call.internal:
            found = await inspect(self.afr, self.afr.replicas.own_call(), gfid)
            if self.first in found.readable and not found.split:
                return tuple(each for each in HIDDEN if each != PARKED_PREFIX)
        return HIDDEN

    async def _next(self, fd: Fd, offset: int, ask: Ask) -> Entries:
        afr = self.afr
        others = afr.replicas.known_readable(fd.gfid) or afr.replicas.up
        try:
            return await afr.fencing.ask_one(self.first, lambda child: ask(child, offset), others)
        except OSError as error:
            if error.errno != errno.ENOTCONN or not await self._other_copy_has_the_rest(fd.gfid):
                raise
            self._first_failed = True
            return Entries([], end=True)

    async def _other_copy_has_the_rest(self, gfid: Gfid) -> bool:
        """Return whether another good replica can supply the rest of the listing.

        The first may have gone offline. A distributed volume with an offline brick lists what it has and then fails.
        """
        afr = self.afr
        # Once the first is offline its blame is unknown, so a stale replica may look good.
        complete = () if afr.replicas.inodes[gfid].split else self._good_at_start or ()
        candidates = set(afr.replicas.up if self.first in afr.choice.shared & afr.replicas.up else complete)
        self.ask_others(gfid)
        for child in sorted(await good_copies(afr, afr.replicas.own_call(), gfid) & candidates & self._asked.keys()):
            try:
                await self._asked[child]
            except OSError as error:  # the next replica may have a complete listing
                log_ignored(log, error)
            else:
                return True
        return False

    def _recorded_page(self, offsets: list[int], size: int, offset: int) -> Entries:
        """Return a page of the complete pass, without attributes."""
        start = bisect_right(offsets, offset)
        if offset in self._returned and offsets[start - 1 : start] != [offset]:  # a child's offsets need not ascend
            start = offsets.index(offset) + 1
        found: list[Entry] = []
        for position in range(start, len(offsets)):
            name, kind = self._returned[offsets[position]]
            size -= ENTRY_BYTES + len(name)
            if size < 0 and found:
                return Entries(found)
            found.append(Entry(name, offsets[position], kind))
        return Entries(found, end=True)

    def store_listing(self, child: int, entries: list[Entry]) -> None:
        """Store the complete listing of another replica, so that it need not be asked again."""
        if self._is_listing_trusted(child):
            self._asked.setdefault(child, ReplyFuture()).resolve(entries)

    def _is_listing_trusted(self, child: int) -> bool:
        """Return whether a replica's entries count. A suspect one may have entries that were removed long ago."""
        return child not in self.afr.suspects.children

    def ask_others(self, gfid: Gfid) -> None:
        """Request the listings of the other replicas, unless that has been done."""
        afr = self.afr
        for child in sorted(afr.replicas.up - {self.first} - self._asked.keys()):
            if self._is_listing_trusted(child):
                self._partial_listings[child] = []
                names = entries_of(
                    afr.children[child], afr.replicas.own_call(), gfid, into=self._partial_listings[child]
                )
                self._asked[child] = afr.tasks.start(names)

    async def _names_of_others(self, call: Call, gfid: Gfid) -> list[tuple[bytes, int]]:
        """Return the names and kinds that only other replicas have. Replicas that lack entries are blamed."""
        afr = self.afr
        self.ask_others(gfid)
        found: dict[bytes, tuple[int, Entry]] = {}
        differ: dict[int, bytes] = {}
        for child, listing in self._asked.items():
            try:
                entries = {entry.name: entry for entry in await listing}
                lacking = self._seen - entries.keys()
            except OSError:  # its other entries are listed next time, if it replies then
                if afr.mode.strict_reads and afr.replicas.inodes[gfid].split:
                    raise
                listed = self._partial_listings[child] if child in afr.choice.shared & afr.replicas.up else ()
                entries, lacking = {entry.name: entry for entry in listed}, set()
            if lacking and child in afr.replicas.last_readable(gfid):  # a blamed replica is already pending
                differ[self.first] = min(lacking)
            for name, entry in entries.items():
                if name not in self._seen and not name.startswith(HIDDEN):
                    found.setdefault(name, (child, entry))
        existing = await self._not_removed(call, gfid, found) if found else {}
        differ |= {child: name for name, (child, _) in found.items() if name in existing}
        if differ:
            afr.tasks.start(blame_missing_entries(afr, gfid, differ))
        return [(name, existing[name].kind) for name in sorted(existing)]

    async def _not_removed(self, call: Call, gfid: Gfid, found: dict[bytes, tuple[int, Entry]]) -> dict[bytes, Entry]:
        """Return the entries in `found` that exist: all, if they are from good replicas and no change is pending."""
        afr, good = self.afr, self._good_at_start or ()
        parent = await inspect(afr, afr.replicas.own_call(), gfid)
        is_pending = any(copy.record.has_counters(Kind.ENTRY) for copy in parent.copies.values())
        if not is_pending and all(child in good for child, _ in found.values()):
            return {name: entry for name, (_, entry) in found.items()}
        self._journal = None  # it must not be older than the listings
        directory, journal = reader_view(afr, gfid, parent, afr.replicas.up), await self._read_journal(gfid)
        existing = {}
        for name, (child, entry) in found.items():
            is_safe = entry.kind == FILE and DirEntry(directory, name, {}, journal.get(name, {})).is_safe(child)
            if checked := entry if is_safe and child in good else await _checked(afr, call, gfid, entry):
                existing[name] = checked
        return existing


async def _checked(afr: BlameMirror, call: Call, parent: Gfid, entry: Entry) -> Entry | None:
    """Look a listed entry up. Return None if it does not exist, and otherwise the entry without attributes."""
    try:
        found = await lookup(afr, call.with_xdata(None), Loc(parent=parent, name=entry.name))
    except OSError as error:  # an entry in split-brain is listed, since the operator must resolve it
        if error.errno in ABSENT:
            return None
        if afr.mode.strict_reads and not afr.replicas.all_online:
            raise  # only the offline replica may know whether it exists
        return Entry(entry.name, entry.offset, entry.kind)
    return Entry(entry.name, entry.offset, found.iatt.kind >> 12)


# --- inspecting copies from a listing ---------------------------------------------------------------------------------
# One `readdirp` per child replaces a lookup per entry, which costs several times as much.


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
    replicas = afr.replicas
    listing.may_be_blamed = True
    unknown = {each.name: each.gfid for each in entries if each.gfid and not replicas.known_readable(each.gfid)}
    listing.has_unknown_objects = bool(unknown)
    if not (unknown or afr.is_alone) or not entries:
        return
    epoch, moment, up = replicas.epoch, replicas.moment, frozenset(replicas.up)
    others = [replicas.children[child] for child in sorted(up - {first})]
    found: dict[Gfid, dict[int, Copy]] = {gfid: {} for gfid in unknown.values()}

    def learn(child: int, entry: Entry) -> None:
        gfid, iatt = unknown.get(entry.name), entry.iatt
        if gfid is not None and iatt is not None and iatt.gfid == gfid:
            found[gfid][child] = Copy(iatt, Changelog.read(replicas.keys, entry.xdata))

    for outcome in await afr.fencing.gather(wind(others, Translator.readdirp, call, fd, size, offset), up):
        if outcome.value is None:
            continue
        child = replicas.index[outcome.child]
        if outcome.value.end and not offset:
            listing.store_listing(child, outcome.value.entries)
        for entry in await _compare_page(afr, fd.gfid, entries, child, outcome.value.entries):
            learn(child, entry)
    for entry in entries:
        learn(first, entry)
    for gfid, listed_by in found.items():
        if listed_by.keys() == up:
            inspection = inspection_of(afr, gfid, epoch, moment, listed_by)
            if inspection.readable == up:
                replicas.inodes[gfid].learn(inspection)


async def _compare_page(
    afr: BlameMirror, parent: Gfid, entries: Sequence[Entry], child: int, other_page: Sequence[Entry]
) -> list[Entry]:
    """Return the matching entries of another child's page. The `entries` that it contradicts lose their attributes."""
    listed = {(other.name, other.gfid) for other in other_page}
    unlisted = [each for each in entries if (each.name, each.gfid) not in listed and each.iatt is not None]
    await _drop_attributes_of_moved(afr, afr.children[child], parent, unlisted)
    by_name = {entry.name: entry for entry in entries}
    matching = []
    for other in other_page:
        entry = by_name.get(other.name)
        if entry is None or entry.iatt is None or other.iatt is None:
            continue
        if alike(entry.iatt, other.iatt):
            matching.append(other)
        elif child in afr.replicas.known_readable(entry.iatt.gfid):
            entry.iatt = None
    return matching


async def _drop_attributes_of_moved(
    afr: BlameMirror, child: Translator, parent: Gfid, entries: Sequence[Entry]
) -> None:
    """Check the entries that the child did not list, though it may in another page.

    Two kinds lose their attributes:

    - directories that a good replica lacks here;
    - files that a local replica has only under another name.
    """
    is_good = afr.replicas.index[child] in afr.replicas.last_readable(parent)
    directories = [entry for entry in entries if entry.kind == DIRECTORY and is_good]
    files = [entry for entry in entries if entry.kind != DIRECTORY and afr.is_alone]
    by_gfid = await _looked_up(afr, child, [Loc(entry.gfid or NULL_GFID) for entry in files])
    doubted = directories + [entry for entry, outcome in zip(files, by_gfid, strict=True) if outcome.ok]
    by_name = await _looked_up(afr, child, [Loc(parent=parent, name=entry.name) for entry in doubted])
    for entry, outcome in zip(doubted, by_name, strict=True):
        if outcome.errno in (errno.ENOENT, errno.ENODATA) or (outcome.ok and outcome.reply.iatt.gfid != entry.gfid):
            entry.iatt = None


async def _looked_up(afr: BlameMirror, child: Translator, locs: Sequence[Loc]) -> Sequence[Outcome[LookedUp]]:
    answers = Answers[LookedUp]()
    for loc in locs:
        answers.wind((child,), Translator.lookup, afr.replicas.own_call(), loc)
    return await afr.fencing.gather(answers, afr.replicas.up) if locs else ()
