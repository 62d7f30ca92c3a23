"""The directory listing fops of storage/posix."""

import errno
import os
import stat as mode_bits
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial

from attrs import define

from volgraph.graph import NULL_GFID, ROOT_GFID, Acknowledged, Call, Entries, Entry, Fd, Gfid, Loc, ReadyReply, fail
from volgraph.graph.errors import DAMAGED, UNUSABLE
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.xdata import CHECKED_TYPES_KEY, STRICT_KEY
from volgraph.translators.storage.base import RESERVED_IN_ROOT, check_internal
from volgraph.translators.storage.changelog import DIRTY, INDEX_OF_GFID, blaming_keys, index_filter
from volgraph.translators.storage.strict.parking import PARKING_GFID, UNVERIFIED_INDEX_GFID

from ..disk import access_checks
from ..disk.access_checks import retry_with_owner_access
from ..disk.paths import READ_DIRECTORY
from ..disk.recovery import unverified_page
from ..fds import ListingSnapshot, OpenDirectory
from ..lifecycle import PosixLifecycle
from .context import ObjectResolver, XdataReplies

log = get_logger("posix")

LISTING_BYTES_MAX = 1 << 20
"""The maximum size of one reply, regardless of the size requested."""
ENTRY_BYTES = 24
ENTRY_BYTES_WITH_IATT = 192
"""The per-entry overhead, excluding the name, that counts against the size requested from readdir."""
OMITTED_MAX = 1000
"""A filtered index keeps one entry in this many while it reads their counters, since only an entry can end a page."""

_FILE_KIND = mode_bits.S_IFREG >> 12
_VIRTUAL = {**INDEX_OF_GFID, UNVERIFIED_INDEX_GFID: "unverified", PARKING_GFID: "parking"}


@define(eq=False)
class ListingFops:
    """The fops of `Posix` that list directories.

    A listing shows the names that existed when it started at offset 0, and an entry's offset is its position in that
    snapshot. Concurrent creates and removes therefore never cause another name to be repeated or skipped.
    """

    node: PosixLifecycle
    objects: ObjectResolver
    xdata: XdataReplies

    @retry_with_owner_access
    def opendir(self, call: Call, loc: Loc, fd: Fd) -> ReadyReply[Acknowledged]:
        self.objects.check_unopened(fd)
        self.objects.check_named(call, loc.gfid)
        if loc.gfid not in _VIRTUAL:  # a replica that cannot list its heal index counts as offline
            self.objects.check_reserve(call, fd)
        self.objects.keep(fd, self._open_directory(call, loc))
        return ReadyReply(Acknowledged())

    def _open_directory(self, call: Call, loc: Loc, anonymous: bool = False) -> OpenDirectory:
        """Open a directory or a heal index. Raises ENOTDIR or EACCES."""
        index = _VIRTUAL.get(loc.gfid)
        if index is not None:
            if call.uid and not access_checks.exempt(self.node.brick, call):
                raise fail(errno.EACCES, loc.gfid.text)
            return OpenDirectory(self.node.disk.dup(self.node.brick.fd), loc.gfid, index=index)
        found = self.objects.found(loc)
        if not found.is_dir:
            raise fail(errno.ENOTDIR, found.gfid.text)
        if call.uid:
            (access_checks.check_anonymous if anonymous else access_checks.check_open)(
                self.node.brick, call, found, os.O_RDONLY
            )
        try:
            descriptor = self.node.disk.open(found.name, READ_DIRECTORY, dir_fd=found.dir_fd)
        except PermissionError as error:  # `found.name` is a path in /proc, which means nothing to the operator
            error.filename = self.node.directory + os.fsdecode(self.node.brick.handles.path(found.gfid) or b"")
            raise
        return OpenDirectory(descriptor, found.gfid)

    @retry_with_owner_access
    def readdir(self, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]:
        with self._directory(call, fd) as slot:
            if slot.gfid == UNVERIFIED_INDEX_GFID:
                return self._unverified(size, offset)
            if (passes := index_filter(call, slot.gfid)) is not None:
                return ReadyReply(self._filtered_index(slot, size, offset, passes))
            if call.asked(CHECKED_TYPES_KEY) is None or slot.index is not None:
                return self._reply(call, slot, self._list(slot, size, offset, ENTRY_BYTES, self._entry))
            build = self._checked_entry if self._may_search(call, slot) else self._untyped_entry
            return self._reply(call, slot, self._list(slot, size, offset, ENTRY_BYTES_WITH_IATT, build))

    @retry_with_owner_access
    def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]:
        """List entries with their attributes.

        An entry has no iatt if it was added out of band and no lookup has assigned it a gfid yet, or if the caller may
        not search the directory.
        """
        with self._directory(call, fd) as slot:
            if slot.gfid == UNVERIFIED_INDEX_GFID:
                return self._unverified(size, offset)
            has_attributes = self._may_search(call, slot) and slot.gfid not in INDEX_OF_GFID
            build = partial(self._full_entry, call) if has_attributes else self._entry
            return self._reply(call, slot, self._list(slot, size, offset, ENTRY_BYTES_WITH_IATT, build))

    def _may_search(self, call: Call, slot: OpenDirectory) -> bool:
        return not call.uid or access_checks.may_search(self.node.brick, call, slot.fd)

    def _reply(self, call: Call, slot: OpenDirectory, page: Entries) -> ReadyReply[Entries]:
        """Add the state of the directory for a strict read, unless it is destroyed."""
        if call.xdata and STRICT_KEY in call.xdata and not call.internal and slot.index is None:
            iatt = self.objects.iatt_of(slot)
            page.xdata = self.xdata.about(call, iatt, slot.fd) if iatt.nlink else None
        return ReadyReply(page)

    def _filtered_index(
        self, slot: OpenDirectory, size: int, offset: int, passes: Callable[[frozenset[str]], bool]
    ) -> Entries:
        brick, blame = self.node.brick, self.node.brick.index.blame

        def names(slot: OpenDirectory) -> Iterator[tuple[bytes, int]]:
            return ((gfid.text.encode(), _FILE_KIND) for gfid in blame.select(passes))

        def build(slot: OpenDirectory, name: bytes, kind: int, number: int) -> Entry | None:
            keys = blame.keys_of(gfid := Gfid.from_text(name.decode()))
            if keys == frozenset():
                with best_effort(log):  # it is listed, and the healer reports the error
                    blame.put(gfid, keys := blaming_keys(brick.marks.counters(gfid, brick.find(gfid).where)))
            return None if keys and not passes(keys) and number % OMITTED_MAX else Entry(name, number, kind)

        return self._list(slot, size, offset, ENTRY_BYTES, build, names)

    def _unverified(self, size: int, offset: int) -> Awaitable[Entries]:
        node, brick = self.node, self.node.brick
        count = max(min(size, LISTING_BYTES_MAX) // (2 * ENTRY_BYTES_WITH_IATT), 1)
        if node.uses_worker or not brick.links:
            return ReadyReply(unverified_page(brick, offset, count))
        return node.run_on_worker(unverified_page, brick, offset, count)

    @contextmanager
    def _directory(self, call: Call, fd: Fd) -> Iterator[OpenDirectory]:
        if self.objects.gfid_of(fd) == PARKING_GFID:
            check_internal(call, fd.gfid.text)
        slot = fd.slots.get(self.node)
        if slot is not None:
            if not isinstance(slot, OpenDirectory):
                raise fail(errno.ENOTDIR, slot.gfid.text)
            if slot.fd < 0:
                raise fail(errno.EBADF, fd.gfid.text)
            yield slot
            return
        slot = self._open_directory(call, Loc(fd.gfid), anonymous=True)
        try:
            yield slot
        finally:
            self.node.disk.close(slot.fd)

    def _list(
        self,
        slot: OpenDirectory,
        size: int,
        offset: int,
        entry_bytes: int,
        build: Callable[[OpenDirectory, bytes, int, int], Entry | None],
        names: Callable[[OpenDirectory], Iterator[tuple[bytes, int]]] | None = None,
    ) -> Entries:
        if slot.names is None or offset == 0:
            slot.names = ListingSnapshot((names or self._named)(slot))
        bytes_left = min(size, LISTING_BYTES_MAX)
        found: list[Entry] = []
        number = max(offset, 0)
        for name, kind in slot.names.behind(number):
            bytes_left -= entry_bytes + len(name)
            if bytes_left < 0 and found:
                return Entries(found)
            number += 1
            entry = build(slot, name, kind, number)
            if entry is not None:
                found.append(entry)
        return Entries(found, end=True)

    def _named(self, slot: OpenDirectory) -> Iterator[tuple[bytes, int]]:
        """Yield every name with its dirent type."""
        if slot.gfid == PARKING_GFID:
            self.node.brick.set_aside.recount()  # in worker mode, `diagnose` cannot
            yield from ((name, 0) for name in self.node.brick.parking.names.values())
            return
        if slot.index is not None:
            brick = self.node.brick
            listed = brick.index.listed[slot.index]
            failed = brick.failed_syncs.existing(brick.has, brick.unlinked) if slot.index == DIRTY else ()
            for gfid in (*listed, *(each for each in failed if each not in listed)):
                yield gfid.text.encode(), _FILE_KIND
            return
        hidden = RESERVED_IN_ROOT if slot.gfid == ROOT_GFID else b""
        with self.node.disk.scandir(slot.fd) as entries:
            for entry in entries:
                name = os.fsencode(entry.name)
                if name != hidden:
                    yield name, _kind_of(entry)

    def _entry(self, slot: OpenDirectory, name: bytes, kind: int, number: int) -> Entry | None:
        return Entry(name, number, kind)

    def _untyped_entry(self, slot: OpenDirectory, name: bytes, kind: int, number: int) -> Entry | None:
        return Entry(name, number)

    def _checked_entry(self, slot: OpenDirectory, name: bytes, kind: int, number: int) -> Entry | None:
        """Build an entry for `CHECKED_TYPES_KEY`."""
        try:
            found = self.node.brick.find_and_repair(slot.gfid, slot.fd, name)
        except OSError:  # the caller's readdirp decides what that means
            return Entry(name, number)
        return Entry(name, number, 0 if found.gfid == NULL_GFID else found.st.st_mode >> 12)

    def _full_entry(self, call: Call, slot: OpenDirectory, name: bytes, kind: int, number: int) -> Entry | None:
        """Build an entry with attributes, or return None if the name no longer exists.

        A damaged or unusable object is listed without attributes, as in `ls -l`, so that it does not hide the other
        entries.
        """
        dir_fd = self.node.brick.directory(PARKING_GFID) if slot.gfid == PARKING_GFID else slot.fd
        try:
            found = self.node.brick.find_and_repair(slot.gfid, dir_fd, name)
        except FileNotFoundError:
            return None
        except OSError as error:
            if error.errno == errno.EACCES:  # the directory is readable but not searchable
                if call.internal:
                    raise  # retried with the owner's permissions
                return Entry(name, number)
            if error.errno not in DAMAGED and error.errno not in UNUSABLE:
                raise
            return Entry(name, number, kind)
        kind = found.st.st_mode >> 12
        if call.internal and access_checks.is_closed_to_healers(self.node.brick, found):
            return Entry(name, number, kind)
        if found.gfid == NULL_GFID:
            return Entry(name, number, kind)
        iatt = found.iatt
        answers = self.xdata.about(call, iatt, found.where, (slot.gfid, name)) if call.xdata else None
        return Entry(name, number, kind, found.gfid, iatt, answers)


def _kind_of(entry: os.DirEntry[str]) -> int:
    """Return the dirent type of a file, directory or symlink, and 0 for any other or unknown type."""
    try:
        if entry.is_file(follow_symlinks=False):
            return 8
        if entry.is_dir(follow_symlinks=False):
            return 4
        return 10 if entry.is_symlink() else 0
    except OSError:  # the file system stores no types in directories, and the stat failed
        return 0
