"""The copy algorithm, which is the same for every kind of source and target.

Like `cp -a`, a copy preserves modes, times (to the nanosecond), xattrs, symlinks, hard links within the tree, holes,
fifos, sockets and devices. When run as root, it also preserves owners.

Copying a file may fail midway. A file that the copy created is then removed, because a partial file looks complete
under its name. A file that already existed is unchanged, unless it must be overwritten in place (see `Tree.replace`).
It is then left incomplete, and the error says so.

If the source or target is remote, directories, symlinks, new files and the blocks of a file are copied concurrently,
within one budget of bytes in flight (see `Budget`). A file that replaces another is always copied on its own, as other
files could otherwise use up the space that was checked for it.
"""

import errno
import os
import stat as mode_bits
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import NamedTuple

import anyio
import attrs
from attrs import define, field, frozen

from volgraph.graph import host
from volgraph.graph.logs import best_effort, get_logger, ignoring, log_ignored
from volgraph.graph.runtime.concurrency import BYTES_IN_FLIGHT, Budget, open_window, run_concurrently

from ..vfs.dirs import ENTRIES_IN_FLIGHT, traverse
from ..vfs.in_place import InPlaceOnly
from .trees import CLEAN_UP_SECONDS, NO_TARGET, Identity, Reader, Replacement, Tree, Writer, bytes_in, identity_of

log = get_logger()

type Choose = Callable[[str], bool]
"""Receives a source path, and returns whether to copy it."""
type Progress = Callable[[str, int], None]
"""Receives a path and the number of bytes copied since the last call."""
type OnError = Callable[[OSError], object]
"""Receives the error of an entry that failed. The copy then continues."""

ONTO_ITSELF = "Cannot be copied onto or into itself"
"""The error message for a copy onto or into its source."""

IN_A_BRICK = "Is a brick of the volume, or is inside one"
"""The error message for a path in one of a volume's brick directories."""

PROGRESS_BYTES = 16 << 20
"""For a large file, `progress` is called at intervals of this many bytes."""

TAIL_BYTES = 4096
"""The end of a file is written after all other blocks, so a killed copy never leaves a gap in a file of full size."""

RETRY_ALONE = frozenset((errno.EEXIST, errno.ENOSPC, errno.EDQUOT))
"""A file that fails with one of these errors while others are being copied is retried on its own."""

COMPARED_BYTES = 1 << 17

INO_OF_GFID_MIN = 1 << 63
"""The lowest inode number of an object with a random gfid. A match this high is not a coincidence."""
SAME_TIME_SECONDS = 2
"""How much the mtime of a file may differ between its replicas."""

NO_LINK = frozenset((errno.EPERM, errno.EOPNOTSUPP, errno.ENOTSUP, errno.EMLINK, errno.EXDEV, errno.EINVAL))
"""Errors that mean the target cannot create a hard link. The file is then copied again."""


@define
class CopyCount:
    """The counts for one copy operation.

    `links` counts additional hard links to files already copied. `specials` counts fifos, sockets and devices. `bytes`
    excludes holes. `failed` counts the entries that could not be copied.
    """

    files: int = 0
    directories: int = 0
    symlinks: int = 0
    links: int = 0
    specials: int = 0
    bytes: int = 0
    failed: int = 0


@frozen
class _Item:
    """One entry to copy."""

    here: str
    """Its path in the source."""
    there: str
    """Its path in the target."""
    st: os.stat_result
    """Its attributes in the source."""
    name: str = ""
    """Its name in the listing of its directory. Neither path may be used until both trees have accepted it."""
    is_top: bool = False
    """Whether this is the path that the caller gave. Only there may a symlink in the source be followed."""
    follows: bool = False
    """Whether a symlink at `there` is followed. It is only if the caller has named that very path."""
    only_new: bool = False
    """Marks a file that is copied concurrently with others. It must not replace an existing file."""

    @property
    def is_small_file(self) -> bool:
        """Whether this is a file with one link that fits the largest budget. Further links must wait for the first."""
        return mode_bits.S_ISREG(self.st.st_mode) and self.st.st_size <= BYTES_IN_FLIGHT and self.st.st_nlink == 1

    @property
    def has_holes(self) -> bool:
        return bytes_in(self.st) < self.st.st_size

    def bytes_in_flight(self) -> int | None:
        """Return the entry's share of the budget, or None if it must be copied alone."""
        if self.only_new:
            return self.st.st_size
        is_plain_symlink = mode_bits.S_ISLNK(self.st.st_mode) and self.st.st_nlink == 1
        return 0 if is_plain_symlink or mode_bits.S_ISDIR(self.st.st_mode) else None


class _Origin(NamedTuple):
    """The source of something that was written."""

    tree: Tree
    identity: Identity


type Written = dict[str | Identity, _Origin]
"""What one call has written: each path except directories, and each existing file that has several hard links."""


@define(eq=False)
class Copy:
    """One copy operation, of a file or of a directory with everything below it.

    `on_error` is called with the error for each entry that cannot be copied, and the copy continues. Without
    `on_error`, the first error aborts the copy. `progress` is called with each finished path and the number of bytes
    copied since the last call; for a large file it is called several times.

    One call never overwrites what it has written: the second entry fails with EEXIST. A call that copies several
    sources into one directory passes the same `written` for each.
    """

    source: Tree
    target: Tree
    choose: Choose | None = None
    progress: Progress | None = None
    on_error: OnError | None = None
    written: Written | None = None
    count: CopyCount = field(init=False, factory=CopyCount)
    _overwritten: Written = field(init=False, factory=dict)
    """In place of `written`, for hard links alone. One source has no path twice."""
    _first: dict[Identity, tuple[str, int]] = field(init=False, factory=dict)
    """For each hard-linked file: the path of its copy, and the number of links not seen yet."""
    _bricks: frozenset[Identity] = field(init=False, default=frozenset())
    _top: Identity | None = field(init=False, default=None)
    """The source, if it is in the target's tree."""
    _goal: int = field(init=False, default=0)
    """The inode number of the top directory in the target."""
    _batch_bytes: Counter[str] = field(init=False, factory=Counter)
    """The bytes copied so far for each file that is `only_new`, by path.

    They are counted only once the file is complete, as it may be copied again.
    """
    _reported_bytes: int = field(init=False, default=0)
    """`count.bytes` at the last call of `progress`."""
    _unfinished: dict[str, _Item] = field(init=False, factory=dict)
    """The directories that exist in the target but lack their attributes, by path."""
    _is_remote: bool = field(init=False, default=False)
    _budget: Budget = field(init=False, factory=Budget)
    """It also bounds what a pool places before the files have used any space."""

    async def run(self, path: str, goal: str, follow: bool = True, follow_goal: bool = True) -> CopyCount:
        """Copy `path` recursively to `goal`. If `follow` is false, a symlink at `path` is copied as a symlink.

        Pass `follow_goal=False` if the last name of `goal` comes from the source, so that it cannot lead elsewhere.
        Raise EINVAL if `goal` is the source or is inside it.
        """
        for name in ("choose", "progress", "on_error"):
            if not (getattr(self, name) is None or callable(getattr(self, name))):
                raise TypeError(f"{name} must be a function")  # fail before a file is half replaced
        top = _Item(path, goal, await self.source.stat(path, follow), is_top=True, follows=follow_goal)
        await self._refuse_into_itself(top)
        self._bricks = self.target.bricks()
        self._top = identity_of(top.st) if self.source == self.target else None
        self._is_remote = self.source.is_remote or self.target.is_remote
        try:
            await traverse(
                top, self._enter, self._leave, self._is_remote, _Item.bytes_in_flight, self._budget.max_bytes
            )
        except BaseException:  # an error or a cancellation
            await self._finish_open_directories()
            raise
        return self.count

    async def _enter(self, item: _Item) -> Sequence[_Item]:
        """Copy one entry. Return what remains: the entries of a directory, or a file to retry on its own."""
        todo: list[_Item] = []
        try:
            self.source.require_valid(item.name, item.here)
            self.target.require_valid(item.name, item.there)
            if mode_bits.S_ISDIR(item.st.st_mode):
                await self._directory(item, todo)
            elif self._is_written(item):
                log.debug("%r has already been copied", self.source.named(item.here))
            elif item.only_new:
                await self._copy_in_batch(item, todo)
            elif item.st.st_nlink or item.is_top:
                await self._other(item)
            else:  # listed without attributes; its disk may be back online by now
                await self._other(attrs.evolve(item, st=await self.source.stat(item.here, False)))
        except OSError as error:
            self._fail(error)
        return todo

    async def _leave(self, item: _Item) -> None:
        if self._unfinished.get(item.there) is item:
            try:
                await self._finish(item)
            except OSError as error:
                self._fail(error)
            self._unfinished.pop(item.there, None)

    def _fail(self, error: OSError) -> None:
        self.count.failed += 1
        if self.on_error is None:
            raise error
        self.on_error(error)

    async def _copy_in_batch(self, item: _Item, alone: list[_Item]) -> None:
        try:
            await self._file(item)
        except OSError as error:
            if error.errno not in RETRY_ALONE:
                raise
            alone.append(attrs.evolve(item, only_new=False))
        else:
            self.count.files += 1
            self.count.bytes += self._batch_bytes[item.there]
            self._record_written(item)
            self._report_progress(item)
        finally:
            del self._batch_bytes[item.there]

    async def _finish(self, item: _Item) -> None:
        """Set the attributes of a directory. If its xattrs cannot be read, it still gets its mode and times."""
        xattrs: Mapping[str, bytes] = {}
        try:
            xattrs = await self.source.xattrs(item.here, True)
        finally:
            await self.target.finish(item.there, item.st, xattrs)

    async def _finish_open_directories(self) -> None:
        """After an abort, set the modes of the unfinished directories. Until then only their owner can enter them.

        The deepest come first, since the mode of a parent may deny access to them.
        """

        def depth(item: _Item) -> int:
            return 0 if item.is_top else 1 + item.there.replace(os.sep, "/").count("/")

        async def finish(item: _Item) -> None:
            with best_effort(log):
                if mode_bits.S_ISDIR((await self.target.stat(item.there, item.follows)).st_mode):
                    await self._finish(item)

        with anyio.move_on_after(CLEAN_UP_SECONDS, shield=True):
            for _, level in groupby(sorted(self._unfinished.values(), key=depth, reverse=True), depth):
                await run_concurrently(finish, list(level), ENTRIES_IN_FLIGHT)

    async def _directory(self, item: _Item, todo: list[_Item]) -> None:
        """Create a directory or use the existing one, then add its entries to `todo`.

        The target may be a symlink to a directory only if the caller named it.
        """
        if identity_of(item.st) in self._bricks:
            raise _in_a_brick(self.source, item.here)
        if item.st.st_ino == self._goal >= INO_OF_GFID_MIN:  # one side is a mount of the other: endless recursion
            raise self._itself(item)
        try:
            await self.target.mkdir(item.there)
        except FileExistsError:
            old = await self.target.stat(item.there, item.follows)
            if not mode_bits.S_ISDIR(old.st_mode):
                raise
            if identity_of(old) == self._top:  # as in `cp -r d/. .` with a `d/d`: it would overwrite unread files
                raise self._itself(item) from None
        except BaseException as error:
            if not isinstance(error, Exception):  # after a cancellation, the directory may exist
                self._unfinished[item.there] = item
            raise
        self._unfinished[item.there] = item
        if item.is_top:
            self._goal = (await self.target.stat(item.there, True)).st_ino
        self.count.directories += 1
        self._report_progress(item)
        found: list[_Item] = []
        try:
            async for name, st in self.source.entries(item.here):
                here = self.source.child(item.here, name)
                if self.choose is None or self.choose(here):
                    found.append(_Item(here, self.target.child(item.there, name), st, name))
        finally:  # even if only part of the directory could be read
            found.sort(key=lambda each: each.here)
            if self._is_remote:
                found = [attrs.evolve(each, only_new=each.is_small_file) for each in found]
                found.sort(key=lambda each: each.bytes_in_flight() is None)
            todo += found

    async def _other(self, item: _Item) -> None:
        st, mode = item.st, item.st.st_mode
        await self._refuse_same_file(item)
        if await self._linked(item):
            self.count.links += 1
        elif mode_bits.S_ISREG(mode):
            await self._file(item)
            self.count.files += 1
        elif mode_bits.S_ISLNK(mode):
            target = await self.source.readlink(item.here)
            to_directory = host.IS_WINDOWS and await self._leads_to_directory(item)
            await self._create_entry(item, lambda path: self.target.symlink(target, path, to_directory))
            await self.target.finish(item.there, st, await self.source.xattrs(item.here, False))
            self.count.symlinks += 1
        else:
            await self._create_entry(item, lambda path: self.target.mknod(path, mode, getattr(st, "st_rdev", 0)))
            await self.target.finish(item.there, st, await self.source.xattrs(item.here, False))
            self.count.specials += 1
        if st.st_nlink > 1:
            self._remember(item)
        self._record_written(item)
        self._report_progress(item)

    async def _leads_to_directory(self, link: _Item) -> bool:
        with ignoring(log, *NO_TARGET):
            return mode_bits.S_ISDIR((await self.source.stat(link.here, True)).st_mode)
        return False

    async def _create_entry(self, item: _Item, make: Callable[[str], Awaitable[None]]) -> None:
        """Create an entry that needs no data. If the name is taken, replace its entry unless that is a directory."""
        try:
            await make(item.there)
        except FileExistsError:
            await self._replace_entry(item, make)

    async def _replace_entry(self, item: _Item, make: Callable[[str], Awaitable[None]]) -> None:
        await self._refuse_entry_onto_itself(item)
        staged = await self.target.staged_beside(item.there)
        try:
            await make(staged)
            await self.target.publish(staged, item.there, mode_bits.S_ISREG(item.st.st_mode), self.source.run_blocking)
        except BaseException as error:  # an error or a cancellation
            with anyio.move_on_after(CLEAN_UP_SECONDS, shield=True), best_effort(log):
                await self.target.unlink(staged)
            if isinstance(error, OSError):
                error.filename, error.filename2 = self.target.named(item.there), None
            raise

    # --- what this call has written ----------------------------------------------------------------------------------

    def _origin(self, item: _Item) -> _Origin:
        return _Origin(self.source, identity_of(item.st))

    def _is_written(self, item: _Item) -> bool:
        """Return whether an earlier source has written this very entry there. Raise EEXIST if it wrote another."""
        if self.written is None or item.there not in self.written:
            return False
        if self.written[item.there] != self._origin(item) or not item.st.st_ino:  # some file systems have no numbers
            raise self._would_overwrite(item)
        return True

    def _record_written(self, item: _Item) -> None:
        if self.written is not None:
            self.written[item.there] = self._origin(item)

    def _would_overwrite(self, item: _Item) -> OSError:
        source, target = self.source.named(item.here), self.target.named(item.there)
        return OSError(errno.EEXIST, "Would overwrite what this copy has just written", source, None, target)

    # --- hard links --------------------------------------------------------------------------------------------------

    async def _linked(self, item: _Item) -> bool:
        """If another link to this file was already copied, hard-link to that copy. Return whether that was done."""
        first = self._first.get(identity_of(item.st))
        if first is None:
            return False
        try:
            await self._link(item, first[0])
        except OSError as error:
            if error.errno not in NO_LINK:
                raise
            return False
        return True

    async def _link(self, item: _Item, first: str) -> None:
        try:
            await self.target.link(first, item.there)
        except FileExistsError:
            wanted, found = await self.target.stat(first, False), await self.target.stat(item.there, False)
            if not (wanted.st_ino and os.path.samestat(wanted, found)):  # a rename onto the same file does nothing
                await self._replace_entry(item, partial(self.target.link, first))

    def _remember(self, item: _Item) -> None:
        key = identity_of(item.st)
        path, left = self._first.get(key, (item.there, item.st.st_nlink))
        if left > 1:
            self._first[key] = (path, left - 1)
        else:
            del self._first[key]

    # --- files -------------------------------------------------------------------------------------------------------

    async def _file(self, item: _Item) -> None:
        async with self.source.reading(item.here, item.is_top) as reader:
            try:
                if not await self._create(item, reader):
                    await self._overwrite(item, reader)
            except PermissionError:
                if not await self._is_identical(item, reader):
                    raise

    async def _create(self, item: _Item, reader: Reader) -> bool:
        """Create a file and write its data. Return False if the name is taken, unless the item is `only_new`."""
        try:
            if not await self._create_inline(item, reader):
                await self._write_in_place(item, reader, only_new=True)
        except FileExistsError:
            if item.only_new:
                raise
            return False
        return True

    async def _overwrite(self, item: _Item, reader: Reader) -> None:
        """Copy a file to a name that is taken."""
        await refuse_aliased_source(item.st, self.source.named(item.here), self.target, item.there, item.follows)
        old = await _found(self.target, item.there, item.follows)
        if old is not None and mode_bits.S_ISLNK(old.st_mode):
            text = "Is a symlink, which a copy follows only if it is named as the destination"
            raise OSError(errno.ELOOP, text, self.target.named(item.there))
        if old is None or not mode_bits.S_ISREG(old.st_mode):  # a dangling symlink, or a device
            await self._write_in_place(item, reader)
        elif old.st_nlink > 1:
            await self._overwrite_hard_link(item, reader, old)
        else:
            await self._overwrite_file(item, reader, old)

    async def _overwrite_hard_link(self, item: _Item, reader: Reader, old: os.stat_result) -> None:
        """The file's other names get the data too, and this call may already have written one of them."""
        written = self._overwritten if self.written is None else self.written
        if identity_of(old) in written and not await self._has_same_bytes(item, reader, old):
            raise self._would_overwrite(item)
        await self._overwrite_file(item, reader, old)
        written[identity_of(old)] = self._origin(item)

    async def _overwrite_file(self, item: _Item, reader: Reader, old: os.stat_result) -> None:
        """Replace a regular file atomically if possible.

        One with the source's mtime and data only gets its attributes, so resuming a copy needs no space and no syncs.
        """
        st, target = item.st, self.target
        has_same_time = target.stored_attributes(old)[1] == target.stored_attributes(st)[1]
        if has_same_time and await self._may_keep_data(item, reader, old):
            async with target.writing(item.there, item.follows, lambda made: None, keeps=True) as writer:
                await self._finish_file(item, reader, writer)
            self._count_bytes(item, st.st_size)
        elif not await self._replace(item, reader):
            await self._write_in_place(item, reader, keeps=await self._may_keep_data(item, reader, old))

    async def _may_keep_data(self, item: _Item, reader: Reader, old: os.stat_result) -> bool:
        """A source with holes is not compared, since reading them can take far longer than the copy."""
        return not item.has_holes and await self._has_same_bytes(item, reader, old)

    async def _replace(self, item: _Item, reader: Reader) -> bool:
        """Replace a file atomically. Return False if it is unchanged, and must be overwritten in place."""
        fill, finish = partial(self._fill, item, reader), partial(self._finish_file, item, reader)
        new, bytes_before = Replacement(bytes_in(item.st), fill, finish, self.source.run_blocking), self.count.bytes
        try:
            await self.target.replace(item.there, item.follows, new)
        except InPlaceOnly as reason:
            log.info("writing %r in place: %s", self.target.named(item.there), str(reason))
            self.count.bytes, self._reported_bytes = bytes_before, min(self._reported_bytes, bytes_before)
            return False
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            if not item.st.st_size:  # emptying a file needs no space, and is a way to free some
                return False
            error.add_note("replacing a file needs space for both versions")
            raise
        return True

    async def _is_identical(self, item: _Item, reader: Reader) -> bool:
        """Return whether the target is already identical.

        A repeated copy cannot write to the read-only files that it created earlier, and does not need to.
        """
        try:
            st, there = item.st, await self.target.stat(item.there, item.follows)
            is_alike = self.target.stored_attributes(there) == self.target.stored_attributes(st)
            return is_alike and await self._has_same_bytes(item, reader, there)
        except OSError as error:
            log_ignored(log, error)
            return False

    async def _has_same_bytes(self, item: _Item, reader: Reader, there: os.stat_result) -> bool:
        """Compare the target with the source. An unreadable target counts as different, since a copy replaces it.

        An error of the source is raised. Otherwise the target would be truncated for data that cannot be read.
        """
        st, is_reading_source = item.st, False
        if not mode_bits.S_ISREG(there.st_mode) or there.st_size != st.st_size:
            return False
        try:
            async with self.target.reading(item.there, item.follows) as other:
                offset = 0
                while data := await other.read(COMPARED_BYTES, offset):
                    is_reading_source = True
                    wanted = await reader.read(len(data), offset)
                    is_reading_source = False
                    if data != wanted:
                        return False
                    offset += len(data)
        except OSError as error:
            if is_reading_source:
                raise
            log_ignored(log, error)
            return False
        return offset == st.st_size and not await reader.read(1, offset)  # a file in /proc reports no size

    async def _create_inline(self, item: _Item, reader: Reader) -> bool:
        """Create a small file atomically if the target supports that. Return whether it was created."""
        st, most = item.st, self.target.whole_max
        if st.st_size > most or item.has_holes:
            return False
        contents = await reader.read(st.st_size + 1, 0)
        if len(contents) != st.st_size or await reader.read(1, len(contents)):  # it is being modified
            return False
        if not await self.target.make_whole(item.there, item.follows, st, contents, await reader.xattrs()):
            return False
        self._count_bytes(item, len(contents))
        return True

    async def _fill(self, item: _Item, reader: Reader, writer: Writer, keeps: bool = False) -> None:
        if item.has_holes:
            await writer.truncate(await self._with_holes(item, reader, writer))
        else:
            end = await self._range(item, reader, writer, 0, None)
            if keeps and end < item.st.st_size:  # the source has shrunk meanwhile
                await writer.truncate(end)

    async def _finish_file(self, item: _Item, reader: Reader, writer: Writer) -> None:
        await writer.finish(item.st, await reader.xattrs())

    async def _write_in_place(self, item: _Item, reader: Reader, only_new: bool = False, keeps: bool = False) -> None:
        """Create the target file, or truncate the existing one, and write the data.

        With `keeps`, the file already has the same data, and is not truncated: an interruption would destroy it.
        """
        begun: list[Identity | None] = []
        try:
            writing = self.target.writing(item.there, item.follows, begun.append, bytes_in(item.st), only_new, keeps)
            async with writing as writer:
                await self._fill(item, reader, writer, keeps)
                await self._finish_file(item, reader, writer)
        except BaseException as error:  # an error or a cancellation
            stays = bool(begun) and not (keeps and begun[0] is None)
            try:
                stays = stays and await self._stays_incomplete(item, begun[0])
            finally:  # even after a second Ctrl-C
                if stays:
                    self._report_incomplete(item, error)
            raise

    async def _stays_incomplete(self, item: _Item, made: Identity | None) -> bool:
        """Remove an incomplete file if this copy created it. Return True if an incomplete file remains.

        One remains if it existed before the copy, or if the target is no longer reachable.
        """
        with anyio.move_on_after(CLEAN_UP_SECONDS, shield=True):
            try:
                there = await _found(self.target, item.there, item.follows and made is None)
                if made is None:
                    return there is not None and mode_bits.S_ISREG(there.st_mode)  # a device is not left incomplete
                if there is not None and identity_of(there) == made:
                    await self.target.unlink(item.there)
                return False
            except OSError as error:
                log_ignored(log, error)
        return True

    def _report_incomplete(self, item: _Item, error: BaseException) -> None:
        """Add a note to the error. A cancellation is never shown to the user, so `on_error` gets EINTR for it."""
        name = self.target.named(item.there)
        error.add_note(f"{name} is left incomplete")
        if self.on_error is not None and not isinstance(error, Exception):
            self.on_error(OSError(errno.EINTR, "Is left incomplete: the copy was interrupted", name))

    async def _with_holes(self, item: _Item, reader: Reader, writer: Writer) -> int:
        """Copy the data between the holes, and return the size of the file."""
        at = 0
        while (found := await reader.data_after(at)) is not None:
            at = await self._range(item, reader, writer, *found)
            if at < found[1]:  # the file has shrunk meanwhile
                return at
        return max(at, item.st.st_size)

    async def _range(self, item: _Item, reader: Reader, writer: Writer, start: int, end: int | None) -> int:
        """Copy the bytes from `start` to `end`, or to the end of the file. Return the offset that was reached."""
        offset, size_max = start, writer.write_size
        expected_end = item.st.st_size if end is None else end
        if self._is_remote and expected_end - start > size_max:
            tail = (expected_end - 1) // TAIL_BYTES * TAIL_BYTES
            offset = await self._overlap_blocks(item, reader, writer, start, tail)
        while end is None or offset < end:
            size = size_max if end is None else min(end - offset, size_max)
            data = await reader.read(size, offset)
            if not data:
                break
            await writer.write(data, offset)
            offset += len(data)
            self._count_bytes(item, len(data))
        return offset

    async def _overlap_blocks(self, item: _Item, reader: Reader, writer: Writer, start: int, end: int) -> int:
        """Like `_range`, with several blocks in flight. It stops at a short read.

        Writes start in order, since a device or a pipe accepts no other.
        """
        reached, block_size = start, writer.write_size

        async def copy_block(offset: int, length: int, previous: anyio.Event, is_read: anyio.Event) -> None:
            nonlocal reached, end
            try:
                data = await reader.read(length, offset)
                await previous.wait()
            finally:
                is_read.set()
            if len(data) < length:
                end = min(end, offset)
            if data and offset == reached:  # otherwise an earlier read has failed or was short
                reached += len(data)
                try:
                    await writer.write(data, offset)
                except BaseException:
                    reached = -1  # no later block is written
                    raise
                self._count_bytes(item, len(data))

        previous = anyio.Event()
        previous.set()
        async with open_window() as window:
            while start < end:
                length, is_read = min(block_size, end - start), anyio.Event()
                window.max_bytes = self._budget.max_bytes()
                await window.start(partial(copy_block, start, length, previous, is_read), length)
                start, previous = start + length, is_read
        return reached

    def _count_bytes(self, item: _Item, length: int) -> None:
        if self._is_remote:
            self._budget.record(length)
        if item.only_new:
            self._batch_bytes[item.there] += length
            return
        self.count.bytes += length
        if self.count.bytes - self._reported_bytes >= PROGRESS_BYTES:
            self._report_progress(item)

    def _report_progress(self, item: _Item) -> None:
        if self.progress is not None:
            size, self._reported_bytes = self.count.bytes - self._reported_bytes, self.count.bytes
            self.progress(item.there, size)

    # --- copies onto the source ---------------------------------------------------------------------------------------

    async def _refuse_into_itself(self, top: _Item) -> None:
        """Raise EINVAL, before anything is created, for a copy that would never end or would damage a brick.

        - The target is the source, or is inside it.
        - The target is inside a brick of the source volume.
        - The source is inside a brick of the target volume.
        """
        here, there = top.here, top.there
        if mode_bits.S_ISLNK(top.st.st_mode):  # a symlink is copied as such, so check its directory, not its target
            here, there = self.source.parent(here), self.target.parent(there)
        elif self.source == self.target and await _is_inside(self.target, there, {identity_of(top.st)}):
            raise self._itself(top)
        await refuse_brick(self.target, there, self.source)
        await refuse_brick(self.source, here, self.target)

    async def _refuse_entry_onto_itself(self, item: _Item) -> None:
        """Raise EINVAL if the entry to be replaced is the source itself, or the file that the source points to."""
        there = await _found(self.target, item.there, False) if self.source == self.target else None
        if there is None:
            return
        own = {identity_of(item.st)}
        with ignoring(log, *NO_TARGET):  # a dangling symlink
            own.add(identity_of(await self.source.stat(item.here, True)))
        if identity_of(there) in own:
            raise self._itself(item)

    async def _refuse_same_file(self, item: _Item) -> None:
        """Raise EINVAL if the target is a hard link to the source. Opening it would truncate the data to be read."""
        if item.st.st_nlink > 1 and self.source == self.target:
            there = await _found(self.target, item.there, item.follows)
            if there is not None and identity_of(there) == identity_of(item.st):
                raise self._itself(item)

    def _itself(self, item: _Item) -> OSError:
        return OSError(errno.EINVAL, ONTO_ITSELF, self.source.named(item.here))


async def refuse_brick(tree: Tree, path: str, other: Tree) -> None:
    """Raise EINVAL if `path` is inside a brick of `other`. The file that is truncated could be the one being read."""
    if await _is_inside(tree, path, other.bricks()):
        raise _in_a_brick(tree, path)


async def refuse_aliased_source(st: os.stat_result, name: str, target: Tree, path: str, follow: bool = True) -> None:
    """Raise EINVAL if the target `path` is the source file `st`, reached through a mount or another spec.

    The inode number shows this. A backup of a disk has the same inode numbers, so between two volumes the size and
    mtime must match as well.
    """
    there = await _found(target, path, follow) if st.st_ino >= INO_OF_GFID_MIN else None
    if there is None or there.st_ino != st.st_ino:
        return
    is_mounted = bool(there.st_dev or st.st_dev)
    if is_mounted or (there.st_size == st.st_size and abs(there.st_mtime - st.st_mtime) <= SAME_TIME_SECONDS):
        raise OSError(errno.EINVAL, ONTO_ITSELF, name)


class InsideBrick(OSError):
    """EINVAL for a copy between a volume and one of its own bricks."""


def _in_a_brick(tree: Tree, path: str) -> OSError:
    return InsideBrick(errno.EINVAL, IN_A_BRICK, tree.named(path))


async def _found(tree: Tree, path: str, follow: bool) -> os.stat_result | None:
    try:
        return await tree.stat(path, follow)
    except FileNotFoundError:
        return None


async def _is_inside(tree: Tree, path: str, places: Collection[Identity]) -> bool:
    """Return whether `path` or one of its ancestors is in `places`."""
    if not places:
        return False
    st = await _found(tree, path, True)
    if st is not None and identity_of(st) in places:
        return True
    is_dir = st is not None and mode_bits.S_ISDIR(st.st_mode)
    above = path if is_dir else tree.parent(path.rstrip("/"))
    last: os.stat_result | None = None
    while (st := await _found(tree, above, True)) is not None:
        if identity_of(st) in places:
            return True
        if last is not None and identity_of(st) == identity_of(last):  # the root is its own `..`
            return False
        last, above = st, tree.child(above, "..")
    return False
