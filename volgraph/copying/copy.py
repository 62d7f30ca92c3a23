"""The steps of a copy, the same for every pair of sides.

A copy is what `cp -a` makes: it keeps modes, times (to the nanosecond), extended attributes, symlinks, hard links
within the tree, holes, fifos, sockets and devices. If root copies, it keeps owners too.

A file may break off half-way. If the copy made the file, the copy removes it, because half a file looks whole under its
name. A file that was there before stays incomplete, and the error says so. It is not touched if the new contents are
known not to fit (see `room`).

If a side is remote, the new small files of a directory are copied side by side. A file that replaces another is always
copied alone: otherwise other files could take the room that was found for it.
"""

from __future__ import annotations

import errno
import os
import stat as mode_bits
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress

import anyio
import attrs

from volgraph.graph.lazy_attrs import define, field, frozen
from volgraph.graph.whole_files import WHOLE_MAX

from ..side_by_side import side_by_side
from .room import bytes_in
from .trees import CLEAN_UP_SECONDS, Identity, Reader, Tree, Writer, identity_of

Choose = Callable[[str], bool]
Progress = Callable[[str, int], None]
OnError = Callable[[OSError], object]

ONTO_ITSELF = "Cannot be copied onto or into itself"
"""What an error says of such a copy."""

IN_A_BRICK = "Is a brick of the volume, or lies in one"
"""The same, for the directories in which a volume keeps its data."""

PROGRESS_BYTES = 16 << 20
"""`progress` is called after each so many bytes of a long file."""

SMALL_BYTES_MAX = WHOLE_MAX
"""Longer files are copied one after the other. A unify would choose their disks before any of them has taken room."""

BETTER_ALONE = frozenset((errno.EEXIST, errno.ENOSPC, errno.EDQUOT))
"""A file that meets one of these beside others is copied again, by itself."""

COMPARED_BYTES = 1 << 17

INO_OF_GFID_MIN = 1 << 63
"""The inode number of an object with a random gfid is at least this. So high a number is no chance match."""
SAME_TIME_SECONDS = 2
"""How far the copies of a file may differ in its time."""

NO_LINK = frozenset((errno.EPERM, errno.EOPNOTSUPP, errno.EMLINK, errno.EXDEV))
"""The target cannot make this hard link, so the file is copied a second time."""


@define
class CopyCount:
    """What a copy has made. `links`: further names of files that were already copied. `specials`: fifos, sockets and
    devices. `bytes`: data without holes. `failed`: names that could not be copied."""

    files: int = 0
    directories: int = 0
    symlinks: int = 0
    links: int = 0
    specials: int = 0
    bytes: int = 0
    failed: int = 0


@frozen
class _Item:
    """One name to copy."""

    here: str
    """Its path in the source."""
    there: str
    """Its path in the target."""
    st: os.stat_result
    """Its attributes in the source."""
    is_top: bool = False
    """The path that the caller named. Only there a symlink may be followed."""
    filled: bool = False
    """A directory whose contents are copied. Only its own attributes are missing."""
    only_new: bool = False
    """A file that is copied beside others. It must not replace one."""

    @property
    def is_small_file(self) -> bool:
        """Not one with several names: the later ones are links to the copy of the first."""
        return mode_bits.S_ISREG(self.st.st_mode) and self.st.st_size <= SMALL_BYTES_MAX and self.st.st_nlink == 1


@define(eq=False)
class Copy:
    """One copy of a file, or of a directory with everything below it.

    `on_error` gets the error of each name that cannot be copied, and the copy goes on. Without `on_error` the first
    error ends the copy. `progress` gets each path when it is done, with the bytes copied since the last call; for a
    long file it is called several times.
    """

    source: Tree
    target: Tree
    choose: Choose | None = None
    progress: Progress | None = None
    on_error: OnError | None = None
    count: CopyCount = field(init=False, factory=CopyCount)
    _first: dict[Identity, tuple[str, int]] = field(init=False, factory=dict)
    """For each file with several names: the path of its copy, and how many names are still to come."""
    _bricks: frozenset[Identity] = field(init=False, default=frozenset())
    _goal: int = field(init=False, default=0)
    """The inode number of the directory that takes the copy of a tree."""
    _unsure_bytes: Counter[str] = field(init=False, factory=Counter)
    """By path, what is copied of the files that go side by side. It counts when a file is whole: else it is copied
    again."""
    _reported_bytes: int = field(init=False, default=0)
    """`count.bytes` at the last call of `progress`."""

    async def run(self, path: str, goal: str, follow: bool = True) -> CopyCount:
        """Copy `path`, with everything below it, to `goal`. Unless `follow`, a symlink at `path` is copied as one.
        EINVAL: the goal is the source, or lies in the source."""
        for name in ("choose", "progress", "on_error"):
            if not (getattr(self, name) is None or callable(getattr(self, name))):
                raise TypeError(f"{name} must be a function")  # now, not when half of a file is replaced
        top = _Item(path, goal, await self.source.stat(path, follow), is_top=True)
        await self._refuse_into_itself(top)
        self._bricks = self.target.bricks()
        todo = [top]
        while todo:
            item = todo.pop()
            try:
                await (self._several(item, todo) if item.only_new else self._one(item, todo))
            except BaseException:  # an error, or a cancellation
                await self._finish_begun([*todo, item])
                raise
        return self.count

    async def _several(self, first: _Item, todo: list[_Item]) -> None:
        """Copy the small files of one directory side by side. Those that are better alone go back on `todo`."""
        files, alone = [first], list[_Item]()
        while todo[-1].only_new:
            files.append(todo.pop())
        await side_by_side(lambda item: self._one(item, alone), files)
        todo += sorted(alone, key=lambda each: each.here, reverse=True)

    async def _one(self, item: _Item, todo: list[_Item]) -> None:
        try:
            if item.filled:
                await self._finish(item)
            elif mode_bits.S_ISDIR(item.st.st_mode):
                await self._directory(item, todo)
            elif item.only_new:
                await self._beside_others(item, todo)
            elif item.st.st_nlink or item.is_top:
                await self._other(item)
            else:  # the listing could not tell its attributes, and its disk may be back by now
                await self._other(attrs.evolve(item, st=await self.source.stat(item.here, False)))
        except OSError as error:
            self.count.failed += 1
            if self.on_error is None:
                raise
            self.on_error(error)

    async def _beside_others(self, item: _Item, alone: list[_Item]) -> None:
        try:
            await self._file(item)
        except OSError as error:
            if error.errno not in BETTER_ALONE:
                raise
            alone.append(attrs.evolve(item, only_new=False))
        else:
            self.count.files += 1
            self.count.bytes += self._unsure_bytes[item.there]
            self._report_progress(item)
        finally:
            del self._unsure_bytes[item.there]

    async def _finish(self, item: _Item) -> None:
        """Give a directory its attributes. If its xattrs cannot be read, the copy still gets mode and times."""
        xattrs: Mapping[str, bytes] = {}
        try:
            xattrs = await self.source.xattrs(item.here, True)
        finally:
            await self.target.finish(item.there, item.st, xattrs)

    async def _finish_begun(self, todo: list[_Item]) -> None:
        """The copy has broken off. Give the begun directories their modes: until then only their owner can enter."""
        with anyio.move_on_after(CLEAN_UP_SECONDS, shield=True):
            for item in reversed(todo):
                if item.filled:
                    with suppress(OSError):
                        await self._finish(item)

    async def _directory(self, item: _Item, todo: list[_Item]) -> None:
        """Make a directory, or use the one that is there. Then put its entries on `todo`, the last entry first.

        The goal may be a symlink to a directory, because the caller named it. Below the goal no symlink is followed.
        """
        if identity_of(item.st) in self._bricks:
            raise _in_a_brick(self.source, item.here)
        if item.st.st_ino == self._goal >= INO_OF_GFID_MIN:  # one side is a mount of the other: this would never end
            raise self._itself(item)
        try:
            await self.target.mkdir(item.there)
        except FileExistsError:
            if not mode_bits.S_ISDIR((await self.target.stat(item.there, item.is_top)).st_mode):
                raise
        if item.is_top:
            self._goal = (await self.target.stat(item.there, True)).st_ino
        self.count.directories += 1
        self._report_progress(item)
        todo.append(attrs.evolve(item, filled=True))
        found: list[_Item] = []
        try:
            async for name, st in self.source.entries(item.here):
                here = os.path.join(item.here, name)
                if self.choose is None or self.choose(here):
                    found.append(_Item(here, os.path.join(item.there, name), st))
        finally:  # also if only a part of the directory can be read
            if self.source.is_remote or self.target.is_remote:
                found = [attrs.evolve(each, only_new=each.is_small_file) for each in found]
            todo += sorted(found, key=lambda each: (not each.only_new, each.here), reverse=True)

    async def _other(self, item: _Item) -> None:
        st, mode = item.st, item.st.st_mode
        if await self._linked(item):
            self.count.links += 1
        elif mode_bits.S_ISREG(mode):
            await self._refuse_same_file(item)
            await self._file(item)
            self.count.files += 1
        elif mode_bits.S_ISLNK(mode):
            target = await self.source.readlink(item.here)
            await self._replacing(item.there, lambda: self.target.symlink(target, item.there))
            await self.target.finish(item.there, st, await self.source.xattrs(item.here, False))
            self.count.symlinks += 1
        else:
            await self._replacing(item.there, lambda: self.target.mknod(item.there, mode, st.st_rdev))
            await self.target.finish(item.there, st, await self.source.xattrs(item.here, False))
            self.count.specials += 1
        if st.st_nlink > 1:
            self._remember(item)
        self._report_progress(item)

    async def _replacing(self, path: str, make: Callable[[], Awaitable[None]]) -> None:
        """Make a name. If the name is taken, remove what is there, unless it is a directory."""
        try:
            await make()
        except FileExistsError:
            await self.target.unlink(path)
            await make()

    # --- hard links --------------------------------------------------------------------------------------------------

    async def _linked(self, item: _Item) -> bool:
        """If another name of this file was copied before, make a hard link to that copy. True: the link is made."""
        first = self._first.get(identity_of(item.st))
        if first is None:
            return False
        try:
            await self._replacing(item.there, lambda: self.target.link(first[0], item.there))
        except OSError as error:
            if error.errno not in NO_LINK:
                raise
            return False
        return True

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
                if not await self._made_whole(item, reader):
                    await refuse_second_way(item.st, self.source.named(item.here), self.target, item.there, item.is_top)
                    await self._filled(item, reader)
            except PermissionError:
                if not await self._is_there_already(item, reader):
                    raise

    async def _is_there_already(self, item: _Item, reader: Reader) -> bool:
        """A copy that is typed again cannot write the read-only files that it has made, and need not."""
        with suppress(OSError):
            st, there = item.st, await self.target.stat(item.there, item.is_top)
            is_alike = (there.st_mode, there.st_mtime_ns) == (st.st_mode, st.st_mtime_ns)
            return is_alike and await self._has_same_bytes(item, reader)
        return False

    async def _has_same_bytes(self, item: _Item, reader: Reader) -> bool:
        with suppress(OSError):
            st, there = item.st, await self.target.stat(item.there, item.is_top)
            if not mode_bits.S_ISREG(there.st_mode) or there.st_size != st.st_size:
                return False
            async with self.target.reading(item.there, item.is_top) as other:
                offset = 0
                while data := await other.read(COMPARED_BYTES, offset):
                    if data != await reader.read(len(data), offset):
                        return False
                    offset += len(data)
            return offset == st.st_size
        return False

    async def _made_whole(self, item: _Item, reader: Reader) -> bool:
        """Make a small file in one step, if the target can."""
        st, most = item.st, self.target.whole_max
        if st.st_size > most or st.st_blocks * 512 < st.st_size:
            return False
        contents = await reader.read(st.st_size + 1, 0)
        if len(contents) != st.st_size or await reader.read(1, len(contents)):  # it changes meanwhile
            return False
        if not await self.target.make_whole(item.there, item.is_top, st, contents, await reader.xattrs()):
            return False
        self.count.bytes += len(contents)
        return True

    async def _filled(self, item: _Item, reader: Reader) -> None:
        """Make the file, or empty the one that is there, and fill it.

        One that has these bytes already is not emptied: a copy that is typed again, and broken off again, would take
        away a file that was whole. It is written all the same, as only one of its copies was read."""
        st, has_holes = item.st, item.st.st_blocks * 512 < item.st.st_size
        keeps = st.st_size > 0 and not (has_holes or item.only_new) and await self._has_same_bytes(item, reader)
        begun: list[Identity | None] = []
        try:
            writing = self.target.writing(item.there, item.is_top, begun.append, bytes_in(st), item.only_new, keeps)
            async with writing as writer:
                size: int | None
                if has_holes:
                    size = await self._with_holes(item, reader, writer)
                else:
                    end = await self._range(item, reader, writer, 0, None)
                    size = end if keeps and end < st.st_size else None  # it has become shorter meanwhile
                await writer.finish(st, size, await reader.xattrs())
        except BaseException as error:  # an error, or a cancellation
            stays = bool(begun) and not (keeps and begun[0] is None)
            try:
                stays = stays and await self._stays_incomplete(item, begun[0])
            finally:  # also after a second Ctrl-C
                if stays:
                    self._report_incomplete(item, error)
            raise

    async def _stays_incomplete(self, item: _Item, made: Identity | None) -> bool:
        """Remove an incomplete file that this copy made. True: an incomplete file stays, because it was there before
        the copy, or because the target cannot be reached any more."""
        with anyio.move_on_after(CLEAN_UP_SECONDS, shield=True), suppress(OSError):
            there = await _found(self.target, item.there, item.is_top and made is None)
            if made is None:
                return there is not None and mode_bits.S_ISREG(there.st_mode)  # a device is as it was
            if there is not None and identity_of(there) == made:
                await self.target.unlink(item.there)
            return False
        return True

    def _report_incomplete(self, item: _Item, error: BaseException) -> None:
        """Add a note to the error. A cancellation is never shown to a person, so `on_error` gets an error for it."""
        name = self.target.named(item.there)
        error.add_note(f"{name} is left incomplete")
        if self.on_error is not None and not isinstance(error, Exception):
            self.on_error(OSError(errno.EINTR, "Is left incomplete: the copy was interrupted", name))

    async def _with_holes(self, item: _Item, reader: Reader, writer: Writer) -> int:
        """Copy the data between the holes. Returns the size of the file."""
        at = 0
        while (found := await reader.data_after(at)) is not None:
            at = await self._range(item, reader, writer, *found)
            if at < found[1]:  # the file has become shorter meanwhile
                return at
        return max(at, item.st.st_size)

    async def _range(self, item: _Item, reader: Reader, writer: Writer, start: int, end: int | None) -> int:
        """Copy the bytes from `start` to `end`, or to the end of the file. Returns the offset that was reached."""
        offset, at_once = start, writer.bytes_at_once
        while end is None or offset < end:
            size = at_once if end is None else min(end - offset, at_once)
            data = await reader.read(size, offset)
            if not data:
                break
            await writer.write(data, offset)
            offset += len(data)
            if item.only_new:
                self._unsure_bytes[item.there] += len(data)
                continue
            self.count.bytes += len(data)
            if self.count.bytes - self._reported_bytes >= PROGRESS_BYTES:
                self._report_progress(item)
        return offset

    def _report_progress(self, item: _Item) -> None:
        if self.progress is not None:
            size, self._reported_bytes = self.count.bytes - self._reported_bytes, self.count.bytes
            self.progress(item.there, size)

    # --- onto itself -------------------------------------------------------------------------------------------------

    async def _refuse_into_itself(self, top: _Item) -> None:
        """Checked before anything is made. Each of these copies would never end, or would damage a brick:

        - the goal is the source, or lies in it;
        - the goal lies in a brick of the volume that is copied;
        - the source lies in a brick of the volume that is copied to.
        """
        here, there = top.here, top.there
        if mode_bits.S_ISLNK(top.st.st_mode):  # it is read, and made, in its directory: where it leads does not count
            await self._refuse_link_onto_itself(top)
            here, there = os.path.dirname(here) or ".", os.path.dirname(there) or "."
        elif self.source == self.target and await _lies_in(self.target, there, {identity_of(top.st)}):
            raise self._itself(top)
        await refuse_brick(self.target, there, self.source)
        await refuse_brick(self.source, here, self.target)

    async def _refuse_link_onto_itself(self, link: _Item) -> None:
        """EINVAL if the goal is the symlink, or the file that it leads to: that would be removed to make way."""
        there = await _found(self.target, link.there, False) if self.source == self.target else None
        if there is None:
            return
        own = {identity_of(link.st)}
        with suppress(OSError):  # it leads nowhere
            own.add(identity_of(await self.source.stat(link.here, True)))
        if identity_of(there) in own:
            raise self._itself(link)

    async def _refuse_same_file(self, item: _Item) -> None:
        """EINVAL if the target is another name of the source: opened for writing, the file would lose its contents
        before they are read."""
        if item.st.st_nlink > 1 and self.source == self.target:
            there = await _found(self.target, item.there, item.is_top)
            if there is not None and identity_of(there) == identity_of(item.st):
                raise self._itself(item)

    def _itself(self, item: _Item) -> OSError:
        return OSError(errno.EINVAL, ONTO_ITSELF, self.source.named(item.here))


async def refuse_brick(tree: Tree, path: str, other: Tree) -> None:
    """EINVAL if a path lies in a brick of the volume on the other side: the file that is emptied for the copy could be
    the one that is read."""
    if await _lies_in(tree, path, other.bricks()):
        raise _in_a_brick(tree, path)


async def refuse_second_way(st: os.stat_result, name: str, target: Tree, path: str, follow: bool = True) -> None:
    """EINVAL if a file with these attributes is the one at the path: one side is a mount of the other, or another spec
    of it. The inode number tells. A backup of a disk has the same numbers, so between two volumes the size and the time
    must be equal as well."""
    there = await _found(target, path, follow) if st.st_ino >= INO_OF_GFID_MIN else None
    if there is None or there.st_ino != st.st_ino:
        return
    is_mounted = bool(there.st_dev or st.st_dev)
    if is_mounted or (there.st_size == st.st_size and abs(there.st_mtime - st.st_mtime) <= SAME_TIME_SECONDS):
        raise OSError(errno.EINVAL, ONTO_ITSELF, name)


def _in_a_brick(tree: Tree, path: str) -> OSError:
    return OSError(errno.EINVAL, IN_A_BRICK, tree.named(path))


async def _found(tree: Tree, path: str, follow: bool) -> os.stat_result | None:
    try:
        return await tree.stat(path, follow)
    except FileNotFoundError:
        return None


async def _lies_in(tree: Tree, path: str, places: Collection[Identity]) -> bool:
    """Is the path, or a directory above it, one of `places`?"""
    if not places:
        return False
    st = await _found(tree, path, True)
    if st is not None and identity_of(st) in places:
        return True
    is_dir = st is not None and mode_bits.S_ISDIR(st.st_mode)
    above = path if is_dir else os.path.dirname(path.rstrip("/")) or "."
    last: os.stat_result | None = None
    while (st := await _found(tree, above, True)) is not None:
        if identity_of(st) in places:
            return True
        if last is not None and identity_of(st) == identity_of(last):  # the root: its `..` is the root itself
            return False
        last, above = st, os.path.join(above, "..")
    return False
