"""Directory listings: the entries of one child after the other, without link files and duplicates.

Files may migrate while a directory is listed, so a name that was seen only as a link file is looked up at the end. An
offline child may have more entries. The listing then ends with ENOTCONN, as an application that took it for complete
would delete those files from its own copy.
"""

import errno
from collections.abc import Collection, Mapping, Sequence
from itertools import batched

from volgraph.graph import Call, Entries, Entry, Fd, Gfid, Loc, ReplyFuture, Translator, fail
from volgraph.graph.features import LISTING_BYTES
from volgraph.graph.replies import DIRECTORY, FILE
from volgraph.translators.common.cluster import has_link_mode

from .dir_heal import layout_of
from .layout import Layout, child_for, has_migrating_mode, linkto_of, without_migrating_mode
from .lookup import find
from .members import OF_FILES, Children, are_offline, asking, joined, permissions, without_own

ENTRY_BYTES = 24
"""The bytes that an entry takes from the caller's size limit, in addition to its name."""
ENTRY_BYTES_MAX = 512
"""The most that an entry takes in a child's reply, with its name and attributes."""
PAGE_BYTES = 64 << 20
"""The page size for a caller that wants all entries: enough for over a million."""
CONCURRENT_LOOKUPS = 256


async def _names(child: Translator, call: Call, fd: Fd, size: int, offset: int) -> Entries:
    """Return the next entries of one child. A large page is fetched in parts of a size that a brick accepts."""
    reply = await _part(child, call, fd, min(size, LISTING_BYTES), offset)
    entries = list(reply.entries)
    while reply.entries and not reply.end and reply.entries[-1].offset != offset:
        size, offset = size - _bytes_of(reply.entries), reply.entries[-1].offset
        if size < LISTING_BYTES or not fd.slots:  # an fd without slots has been closed
            break
        try:
            reply = await _part(child, call, fd, LISTING_BYTES, offset)
        except OSError:  # the request for the next page reports it
            break
        entries += reply.entries
    return Entries(entries, reply.end or not reply.entries)


def _bytes_of(entries: Sequence[Entry]) -> int:
    return ENTRY_BYTES * len(entries) + sum([len(entry.name) for entry in entries])


async def _part(child: Translator, call: Call, fd: Fd, size: int, offset: int) -> Entries:
    """Read one part of a listing, if possible with attributes, which identify the link files.

    A GlusterFS brick returns EINVAL for readdirp on its heal index directories, which have only names.
    """
    try:
        return await child.readdirp(asking(call, OF_FILES), fd, size, offset)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return await child.readdir(call, fd, size, offset)


async def _duplicates(coming: Collection[ReplyFuture[Entries]]) -> dict[bytes, list[Entry]]:
    """Return the entries of each name that several children have, or nothing unless every child's listing is whole."""
    met, duplicates = dict[bytes, Entry](), dict[bytes, list[Entry]]()
    for answer in coming:
        try:
            reply = await answer
        except OSError:
            return {}
        if not reply.end:
            return {}
        entries = {entry.name: entry for entry in reply.entries}
        for name in entries.keys() & met.keys():
            duplicates.setdefault(name, [met[name]]).append(entries[name])
        met |= entries
    return duplicates


class MergedListing:
    """The state of one open directory. Offsets are entry sequence numbers, as each child has its own offsets."""

    def __init__(self, children: Children, on: Sequence[Translator], lacking: Collection[Translator]) -> None:
        self.children = children
        self.on = on
        """The children on which the directory is open."""
        self.lacking = lacking
        """The children that certainly lack the directory."""
        self._begin()

    def _begin(self) -> None:
        self._shown: dict[bytes, int] = {}
        """The sequence number of each name that was returned."""
        self._behind: list[tuple[int, int]] = [(0, 0)]
        """For each sequence number, the index of the child and the child's offset at which the listing resumes."""
        self._links: dict[bytes, Gfid] = {}
        self._elsewhere: dict[bytes, Entry] = {}
        """Files that are not on their hashed child."""
        self._late: list[Entry] | None = None
        """The entries that are returned last (see `_rest`). None until all children have been listed."""

    async def page(self, call: Call, fd: Fd, size: int, offset: int, *, plus: bool) -> Entries:
        """Return the entries after `offset`. Their order does not depend on `size`.

        A pass starts by requesting a whole page from every child concurrently. If all their entries fit in one page,
        that is the listing. Otherwise each page has the entries of one child. If the next child were asked to fill the
        rest of a page, there might be no space for even one entry. A GlusterFS brick then returns none, which looks
        like the end of its listing.
        """
        coming: dict[int, ReplyFuture[Entries]] = {}
        if offset == 0:
            self._begin()
            if len(self.on) > 1:
                start = self.children.tasks.start
                coming = {place: start(_names(node, call, fd, size, 0)) for place, node in enumerate(self.on)}
        await self._advance(call, fd, offset)
        if not 0 <= offset < len(self._behind):
            return Entries([], end=True)
        self._rewind(offset)
        duplicates = await _duplicates(coming.values())
        page = await self._fill(call, fd, size, offset, coming, plus=plus)
        if plus and len(self.on) > 1:
            await self._join_directories(call, fd, page.entries, duplicates)
        return page

    async def _advance(self, call: Call, fd: Fd, offset: int) -> None:
        """List up to an offset that was returned before a rewind, or for another fd."""
        while (last := len(self._behind) - 1) < offset:
            size = min((offset - last) * ENTRY_BYTES_MAX, LISTING_BYTES)
            if (await self._fill(call, fd, size, last, {}, plus=False)).end:
                return

    async def _join_directories(
        self, call: Call, fd: Fd, entries: Sequence[Entry], duplicates: Mapping[bytes, Sequence[Entry]]
    ) -> None:
        """Give each subdirectory the attributes that a lookup returns. One copy has only its own child's times."""
        unknown = list[Entry]()
        for entry in entries:
            if entry.kind == DIRECTORY and entry.iatt is not None and entry.name not in (b".", b".."):
                copies = [each.iatt for each in duplicates.get(entry.name, ()) if each.iatt is not None]
                if len(copies) == len(self.on) and len(set(map(permissions, copies))) == 1:
                    entry.iatt = joined(entry.iatt, copies)
                else:
                    unknown.append(entry)
        await self._refresh_attrs(call, fd, unknown)

    async def _fill(
        self, call: Call, fd: Fd, size: int, offset: int, coming: dict[int, ReplyFuture[Entries]], *, plus: bool
    ) -> Entries:
        """Collect the entries of a page. `coming` has the replies that were already requested, by child index."""
        layout = await layout_of(self.children, fd.gfid)
        child, behind = self._behind[offset]
        entries: list[Entry] = []
        free_space = size
        while child < len(self.on):
            answer = coming.pop(child, None)
            try:
                reply = await (_names(self.on[child], call, fd, size, behind) if answer is None else answer)
            except OSError:
                if entries:  # the request for the next page gets the error
                    return Entries(entries)
                raise
            free_space -= _bytes_of(reply.entries)
            if entries and free_space < 0:
                return Entries(entries)
            if reply.entries and reply.entries[-1].offset == behind:
                raise fail(errno.EIO, f"{self.on[child].name}: the listing offset does not advance")
            entries += self._accept(reply.entries, child, layout, plus)
            if reply.end or not reply.entries:
                child, behind = child + 1, 0
                self._behind[-1] = (child, 0)
            elif entries:
                return Entries(entries)
            else:
                behind = reply.entries[-1].offset
            if entries and child not in coming and (offset or child < len(self.on)):
                return Entries(entries)
        return await self._rest(call, fd, size, entries, plus=plus, is_first=not offset)

    def _accept(self, listed: Sequence[Entry], child: int, layout: Layout, plus: bool) -> list[Entry]:
        """Number and return a child's entries to show now. Files that hash to another child are left for `_rest`."""
        hashes = self.children.hashes_of([entry.name for entry in listed if entry.kind != DIRECTORY])
        entries = []
        for entry in listed:
            if (shown := self._shown_as(entry, plus)) is None:
                continue
            if entry.name in hashes and self._belongs_elsewhere(layout, hashes[entry.name], self.on[child]):
                self._elsewhere.setdefault(entry.name, shown)
            else:
                self._number(shown, child, entry.offset)
                entries.append(shown)
        return entries

    def _rewind(self, offset: int) -> None:
        """Forget the entries after `offset`, as the caller is listing them again."""
        if offset < len(self._behind) - 1:
            del self._behind[offset + 1 :]
            self._shown = {name: number for name, number in self._shown.items() if number <= offset}
            self._late = None

    def _number(self, entry: Entry, child: int, behind: int) -> None:
        entry.offset = len(self._behind)
        self._behind.append((child, behind))
        self._shown[entry.name] = entry.offset

    def _shown_as(self, entry: Entry, plus: bool) -> Entry | None:
        if entry.name in self._shown:
            return None
        iatt = entry.iatt
        if iatt is not None and entry.xdata and linkto_of(entry.xdata):
            if has_link_mode(iatt):
                self._links[entry.name] = iatt.gfid
                return None
            if has_migrating_mode(iatt):
                iatt = without_migrating_mode(iatt)
        if not plus:
            return Entry(entry.name, 0, entry.kind, entry.gfid)
        return Entry(entry.name, 0, entry.kind, entry.gfid, iatt, entry.xdata and without_own(entry.xdata))

    def _belongs_elsewhere(self, layout: Layout, name_hash: int, child: Translator) -> bool:
        hashed = child_for(layout, name_hash)
        return hashed is not child and hashed in self.on

    async def _rest(self, call: Call, fd: Fd, size: int, page: list[Entry], *, plus: bool, is_first: bool) -> Entries:
        """Return the last entries: files that are not on their hashed child, and files that migrated while listing.

        They are appended to `page`. `is_first` means that all were seen during this call, so their attributes are
        current.
        """
        if self._late is None:
            self._late = await self._late_entries(call, fd)
        left = [entry for entry in self._late if entry.name not in self._shown]
        entries: list[Entry] = []
        size -= _bytes_of(page)
        for entry in left:
            size -= ENTRY_BYTES + len(entry.name)
            if size < 0 and (page or entries):
                break
            self._number(entry, len(self.on), 0)
            attributes = (entry.iatt, entry.xdata) if plus and is_first else (None, None)
            entries.append(Entry(entry.name, entry.offset, entry.kind, entry.gfid, *attributes))
        if plus:
            await self._refresh_attrs(call, fd, [entry for entry in entries if entry.iatt is None])
        missing = [child for child in self.children.all if child not in (*self.on, *self.lacking)]
        if missing and not page and not entries:
            raise OSError(errno.ENOTCONN, f"{are_offline(missing)} and may have more entries")
        return Entries(page + entries, end=not missing and len(entries) == len(left))

    async def _late_entries(self, call: Call, fd: Fd) -> list[Entry]:
        """Return the files seen only on another than their hashed child, and look up those seen only as link files."""
        for name in [name for name, gfid in self._links.items() if self._is_another(name, gfid)]:
            del self._elsewhere[name]
        moved = sorted(self._links - self._shown.keys() - self._elsewhere.keys())
        found = [await self._found(call, fd, name, self._links[name]) for name in moved]
        return [*self._elsewhere.values(), *(entry for entry in found if entry is not None)]

    def _is_another(self, name: bytes, gfid: Gfid) -> bool:
        """Return whether the link file for `name` has another gfid than the file that was seen under that name.

        An interrupted rename leaves both.
        """
        met = self._elsewhere.get(name)
        return met is not None and met.gfid != gfid

    async def _refresh_attrs(self, call: Call, fd: Fd, entries: list[Entry]) -> None:
        """Fetch current attributes for these entries. Those received for an earlier page may be stale."""
        for some in batched(entries, CONCURRENT_LOOKUPS):
            asked = [self.children.tasks.start(self._found(call, fd, entry.name, entry.gfid)) for entry in some]
            for entry, answer in zip(some, asked, strict=True):
                now = await answer
                if now is not None and now.gfid == entry.gfid and now.iatt is not None:
                    entry.iatt, entry.xdata = now.iatt, now.xdata

    async def _found(self, call: Call, fd: Fd, name: bytes, gfid: Gfid | None) -> Entry | None:
        """Look up one name. Return None if it is gone, and an entry without attributes if the file is offline."""
        try:
            found = await find(self.children, call, Loc(parent=fd.gfid, name=name))
        except FileNotFoundError:
            return None
        except OSError:
            return Entry(name, 0, FILE, gfid)
        return Entry(name, 0, found.iatt.kind >> 12, found.gfid, found.iatt, found.answer.xdata)
