"""The part of a Volume that makes, lists, moves and removes names. Methods are named after those of `os`, and do the
same."""

from __future__ import annotations

import errno
import os
import stat as mode_bits
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, suppress
from operator import index
from typing import AnyStr

from volgraph.graph import ROOT_GFID, Iatt, fail

from . import directories
from .caller import is_mode
from .directories import DirEntry
from .errors import StrPath, at_path, retry_stale, retry_stale_pair
from .paths import ENCODING, ERRORS, as_bytes, as_given
from .side_by_side import side_by_side
from .volume_attributes import VolumeAttributes

NO_OBJECT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
"""With these errors a path leads to nothing."""


def _raise(error: OSError) -> None:
    raise error


class VolumeNames(VolumeAttributes):
    async def exists(self, path: StrPath) -> bool:
        """Is there an object? Symlinks are followed. Errors other than ENOENT, ENOTDIR and ELOOP are raised."""
        return await self._mode(path) is not None

    async def isdir(self, path: StrPath) -> bool:
        """Is there a directory, or a symlink to one? Errors are those of `exists`."""
        return mode_bits.S_ISDIR(await self._mode(path) or 0)

    async def isfile(self, path: StrPath) -> bool:
        """Is there a regular file, or a symlink to one? Errors are those of `exists`."""
        return mode_bits.S_ISREG(await self._mode(path) or 0)

    async def _mode(self, path: StrPath) -> int | None:
        """None: there is no object."""
        try:
            return (await self.stat(path)).st_mode
        except OSError as error:
            if error.errno in NO_OBJECT:
                return None
            raise

    async def access(self, path: StrPath, mode: int) -> bool:
        """May the caller use the object as `mode` says: `os.R_OK`, `os.W_OK`, `os.X_OK`, `os.F_OK`? Errors are those of
        `exists`."""
        try:
            await self._access(path, index(mode))
        except OSError as error:
            if error.errno in (*NO_OBJECT, errno.EACCES, errno.EPERM, errno.EROFS):
                return False
            raise
        return True

    @retry_stale
    async def _access(self, path: StrPath, mode: int) -> None:
        place = await self._paths.find(path)
        await self._caller.wind(self._caller.top.access, self._caller.call, place.loc, mode)

    # --- listings --------------------------------------------------------------------------------------------------

    async def listdir(self, path: AnyStr | os.PathLike[AnyStr]) -> list[AnyStr]:
        """The names in a directory. ENOTDIR."""
        return [as_given(path, name) for name in await self._listdir(path)]

    @retry_stale
    async def _listdir(self, path: StrPath) -> list[bytes]:
        place = await self._paths.find(path)
        return [entry.name for entry in (await directories.entries(self._caller, place.found.gfid)).whole()]

    async def scandir(self, path: AnyStr | os.PathLike[AnyStr]) -> AsyncIterator[DirEntry[AnyStr]]:
        """The entries of a directory with their attributes. ENOTDIR. If a part of the directory cannot be read, the
        error comes after the entries that can."""
        above = os.fspath(path)
        listed, folder = await self._scan(path), os.path.join(above, above[:0])
        for name, found in listed.entries:
            own = name if isinstance(above, bytes) else name.decode(ENCODING, ERRORS)
            yield DirEntry(own, folder + own, found)
        if listed.error is not None:
            raise at_path(self._caller.explained(listed.error), self._caller.named(path))

    @retry_stale
    async def _scan(self, path: StrPath) -> directories.Listed[tuple[bytes, Iatt]]:
        place = await self._paths.find(path)
        return await directories.with_attributes(self._caller, place.found.gfid)

    async def walk(
        self,
        path: AnyStr | os.PathLike[AnyStr],
        topdown: bool = True,
        onerror: Callable[[OSError], object] | None = None,
    ) -> AsyncIterator[tuple[AnyStr, list[AnyStr], list[AnyStr]]]:
        """(directory, names of directories, other names) for every directory of the tree, as `os.walk`. Top down, the
        caller may remove names from the second, and the walk skips these directories. Symlinks are not followed.

        A directory below `path` that has vanished meanwhile is passed over. Unlike in `os.walk`, any other error is
        raised: a part of a tree must not be taken for the whole. `onerror` gets every error instead, and unless it
        raises, the walk goes on without that directory.
        """
        async with aclosing(self._walk(path, topdown, onerror is not None)) as steps:
            async for step in steps:
                if not isinstance(step, OSError):
                    yield step
                elif onerror is not None:
                    onerror(step)

    async def _walk(
        self, path: AnyStr | os.PathLike[AnyStr], topdown: bool, with_errors: bool
    ) -> AsyncGenerator[tuple[AnyStr, list[AnyStr], list[AnyStr]] | OSError, None]:
        """`with_errors`: the error of a directory that cannot be listed is a step, too."""
        top = os.fspath(path)
        todo: list[tuple[AnyStr, list[AnyStr] | None, list[AnyStr]]] = [(top, None, [])]
        while todo:
            above, directories, others = todo.pop()
            if directories is not None:
                yield above, directories, others
                continue
            directories = []
            try:
                async for entry in self.scandir(above):
                    (directories if entry.is_dir() else others).append(entry.name)
            except OSError as error:
                if with_errors:
                    yield error
                elif above == top or error.errno not in (errno.ENOENT, errno.ENOTDIR):
                    raise
                continue
            if topdown:
                yield above, directories, others
            else:
                todo.append((above, directories, others))
            todo.extend((os.path.join(above, name), None, []) for name in reversed(directories))

    # --- making ----------------------------------------------------------------------------------------------------

    @retry_stale
    async def mkdir(self, path: StrPath, mode: int = 0o777) -> None:
        """EEXIST ENOENT (its parent) ENOSPC; EINVAL: `mode` does not fit into 32 bits."""
        caller = self._caller
        if not is_mode(index(mode)):
            raise fail(errno.EINVAL)
        place = await self._paths.to_make(path, directory=True)
        allowed = mode & 0o1777 & ~caller.umask  # as mkdir(2), which sets no set-id bits
        await caller.wind(caller.top.mkdir, caller.making(), place.loc, allowed, caller.umask)

    async def makedirs(self, path: StrPath, mode: int = 0o777, exist_ok: bool = False) -> None:
        """Make a directory, and the missing ones above it. ENOTDIR; EEXIST: the name is taken. With `exist_ok` a
        directory that is already there is no error."""
        above = os.fsencode(path)
        missing: list[bytes] = []
        while (above := os.path.dirname(above.rstrip(b"/"))).strip(b"/") and not await self.exists(above):
            missing.append(above)
        for each in reversed(missing):
            try:
                await self.mkdir(each, mode)
            except FileExistsError:
                continue  # another client was faster
        try:
            await self.mkdir(path, mode)
        except FileExistsError:
            if not (exist_ok and mode_bits.S_ISDIR((await self.stat(path)).st_mode)):
                raise

    @retry_stale
    async def mknod(self, path: StrPath, mode: int = 0o600, device: int = 0) -> None:
        """Make a fifo, a socket or a device, or an empty file. `mode` has the type: `stat.S_IFIFO | 0o600`. EEXIST
        ENOENT (its parent) ENOSPC; EPERM: only root may make devices."""
        caller, mode, device = self._caller, index(mode), index(device)
        place = await self._paths.to_make(path)
        mode = mode if mode_bits.S_IFMT(mode) else mode | mode_bits.S_IFREG
        await caller.wind(caller.top.mknod, caller.making(), place.loc, mode & ~caller.umask, device, caller.umask)

    @retry_stale_pair
    async def link(self, old: StrPath, new: StrPath) -> None:
        """Give a file one more name. A symlink is not followed: it gets the name itself. EEXIST EPERM (a directory)
        EMLINK."""
        source = await self._paths.find(old, follow=False)
        target = await self._paths.to_make(new)
        if source.found.is_dir:
            raise fail(errno.EPERM)
        await self._caller.wind(self._caller.top.link, self._caller.call, source.loc, target.loc)

    async def symlink(self, target: StrPath, path: StrPath) -> None:
        """Make a symlink at `path` that leads to `target`. EEXIST ENOENT (its parent)."""
        await self._symlink(path, as_bytes(target))

    @retry_stale
    async def _symlink(self, path: StrPath, target: bytes) -> None:
        caller = self._caller
        place = await self._paths.to_make(path)
        await caller.wind(caller.top.symlink, caller.making(), target, place.loc, caller.umask)

    async def readlink(self, path: AnyStr | os.PathLike[AnyStr]) -> AnyStr:
        """The path that a symlink leads to. EINVAL: this is no symlink."""
        return as_given(path, await self._readlink(path))

    @retry_stale
    async def _readlink(self, path: StrPath) -> bytes:
        place = await self._paths.find(path, follow=False)
        if not place.found.is_symlink:
            raise fail(errno.EINVAL)
        return await self._paths.target(place)

    # --- moving and removing ---------------------------------------------------------------------------------------

    @retry_stale_pair
    async def rename(self, old: StrPath, new: StrPath) -> None:
        """Move a name. An object at the new name is replaced. ENOENT EISDIR ENOTDIR ENOTEMPTY EINVAL (into itself);
        EBUSY: a path has no name to move, because it is the root, or ends in dots."""
        caller, paths = self._caller, self._paths
        if caller.owes_a_yield():
            await caller.yield_now()
        if (source := paths.at_once(old)) is None or (target := paths.at_once(new)) is None:
            source, target = await paths.to_move(old, new)
        if target.iatt is not None and target.iatt.gfid == source.found.gfid:
            if (await paths.place(old)).found.gfid != source.found.gfid:  # ENOENT: another client has just moved it
                raise fail(errno.ESTALE)
            return  # Two names of one file, or one name twice. A brick of GlusterFS would lose what leads to its gfid.
        await caller.graph.top.rename(caller.call, source.loc, target.loc)

    async def replace(self, old: StrPath, new: StrPath) -> None:
        """As `rename`, which replaces, too: `os` has both names."""
        await self.rename(old, new)

    async def remove(self, path: StrPath) -> None:
        """As `unlink`: `os` has both names."""
        await self.unlink(path)

    @retry_stale
    async def unlink(self, path: StrPath) -> None:
        """Remove the name of a file, or of anything else but a directory. ENOENT EISDIR."""
        caller = self._caller
        if caller.owes_a_yield():
            await caller.yield_now()
        place = self._paths.at_once(path)
        if place is None:
            if await self._paths.nameless(path):
                raise fail(errno.EISDIR)
            place = await self._paths.to_remove(path)
        if place.found.is_dir:
            raise fail(errno.EISDIR)
        await caller.graph.top.unlink(caller.call, place.loc)

    @retry_stale
    async def rmdir(self, path: StrPath) -> None:
        """Remove an empty directory. ENOENT ENOTDIR ENOTEMPTY (also for a path that ends in `..`) EBUSY (the root)
        EINVAL (a path that ends in `.`)."""
        if await self._paths.nameless(path):
            last = as_bytes(path).rstrip(b"/").rpartition(b"/")[2]
            raise fail({b"..": errno.ENOTEMPTY, b".": errno.EINVAL}.get(last, errno.EBUSY))
        place = await self._paths.to_remove(path)
        if not place.found.is_dir:
            raise fail(errno.ENOTDIR)
        await self._caller.wind(self._caller.top.rmdir, self._caller.call, place.loc)

    async def removedirs(self, path: StrPath) -> None:
        """Remove an empty directory, and then each one above it that is empty by that."""
        await self.rmdir(path)
        above = os.fsencode(path).rstrip(b"/")
        with suppress(OSError):
            while above := os.path.dirname(above).rstrip(b"/"):
                await self.rmdir(above)

    async def rmtree(self, path: StrPath) -> None:
        """Remove a directory and everything below it. The root itself stays. ENOTDIR, also for a symlink to a
        directory, with or without a slash behind it."""
        st, raw = await self.lstat(path), os.fsencode(path)
        if raw.endswith(b"/") and raw.strip(b"/"):  # else the directory behind the symlink would be emptied first
            st = await self.lstat(raw.rstrip(b"/"))
        if not mode_bits.S_ISDIR(st.st_mode):
            raise at_path(fail(errno.ENOTDIR), self._caller.named(path))
        top = "/" if st.st_ino == ROOT_GFID.ino else os.fsdecode(path)  # a path such as `/a/..` means the root too
        async for above, _, others in self.walk(top, topdown=False, onerror=_raise):  # what vanished may be renamed
            files = [os.path.join(above, name) for name in others]
            if self._caller.waits_for_others:
                await side_by_side(self.unlink, files)
            else:
                for file in files:
                    await self.unlink(file)
            if above.strip("/"):
                await self.rmdir(above)
