"""How a volume opens and creates files. The public methods in `file_ops`, and `Upload`, are built on this."""

import errno
import os
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Protocol

import attrs

from volgraph.graph import Fd, Gfid, Graph, Iatt, Loc, Translator, Xdata, fail, is_outcome_unknown
from volgraph.graph.xdata import ANNOUNCED_SIZE_KEY

from ..errors import StrPath
from .dir_syncs import UnsyncedEntries
from .entry_ops import VolumeEntries
from .file import OFFSET_MAX, File, Mode
from .front import path_call
from .resolver import Place, as_bytes, wants_directory


class Trashed(Protocol):
    @property
    def location(self) -> str: ...


class VolumeOpens(VolumeEntries):
    def __init__(self, graph: Graph, umask: int | None = None, label: str = "") -> None:
        super().__init__(graph, umask, label)
        self._unsynced_entries = UnsyncedEntries(self._caller)

    async def list_trash(self, path: StrPath) -> Sequence[Trashed]:
        """`Volume` implements this, since the trash belongs to a higher layer."""
        raise NotImplementedError

    @path_call
    async def _place_of_file(self, path: StrPath, xattrs: Sequence[str] = ()) -> Place:
        if xattrs:
            return await self._paths.place_with_xattrs(path, *xattrs)
        return await self._paths.place(path, follow=True, file=True)

    @path_call
    async def _open(self, path: StrPath, mode: Mode, permissions: int, follow: bool = True, size_hint: int = 0) -> File:
        """Open or create a file. If `follow` is false, a symlink raises ELOOP. A new file announces `size_hint`."""
        follow = follow and not mode.exclusive
        if mode.create and (free := self._paths.checked_create_args(path)):
            loc, check = free
            with unless_declined():
                return await self._create(path, mode, permissions, loc, {**check, **announcing(size_hint)})
        if mode.exclusive and await self._paths.names_no_entry(path):
            raise fail(errno.EEXIST)
        place = await self._paths.place(path, follow=follow, file=mode.create)
        if place.iatt is None and mode.create:
            try:
                return await self._create(path, mode, permissions, place.loc, announcing(size_hint))
            except FileExistsError:
                if mode.exclusive:
                    raise
                place = await self._paths.place(path, follow=True)  # another client created it first: open that file
        elif mode.exclusive:
            raise fail(errno.EEXIST)
        return await self._open_resolved(path, place, mode)

    async def _open_resolved(self, path: StrPath, place: Place, mode: Mode) -> File:
        """Open the file that a path resolved to. Raise ENOENT, EISDIR, ENOTDIR or ELOOP."""
        if place.found.is_dir:
            raise fail(errno.EISDIR)
        if place.found.is_symlink:
            raise fail(errno.ELOOP)
        if wants_directory(as_bytes(path)):
            raise fail(errno.ENOTDIR)
        file = await self._open_found(path, place.found, mode)
        file.size_at_open = place.found.size  # a small file then needs no large buffer
        if place in self._unsynced_entries:
            file._sync_entry = partial(self._unsynced_entries.sync, place)
        if mode.append:
            await self._drop_on_error(file, file.seek(0, os.SEEK_END))
        return file

    async def _open_if_new(self, path: StrPath, mode: Mode, size_hint: int = 0) -> File | None:
        """Create a file and open it in this mode. Return None if the path exists."""
        try:
            file = await self._open(path, attrs.evolve(mode, exclusive=True), 0o666, size_hint=size_hint)
        except FileExistsError:
            return None
        file._mode = mode
        return file

    async def _create(
        self,
        path: StrPath,
        mode: Mode,
        permissions: int,
        loc: Loc,
        xdata: Xdata = frozendict(),
        kind: type[File] = File,
    ) -> File:
        caller, fd = self._caller, Fd(flags=mode.flags)
        making, flags = caller.making(xdata), fd.flags | os.O_CREAT | os.O_EXCL
        permissions &= 0o7777 & ~caller.umask
        made = await caller.wind_open(
            fd, caller.changing(Translator.create), making, loc, flags, permissions, caller.umask, fd
        )
        fd.gfid = made.iatt.gfid
        return self._file(path, fd, mode, made.iatt, kind)

    async def _open_found(self, path: StrPath, found: Iatt, mode: Mode) -> File:
        fd = Fd(found.gfid, mode.flags)
        await self._caller.wind_open(fd, self._caller.top.open, self._caller.call, Loc(fd.gfid), mode.flags, fd)
        file = self._file(path, fd, mode, found)
        if mode.truncate:
            await self._drop_on_error(file, file.truncate(0))
        return file

    async def _drop_on_error(self, file: File, step: Awaitable[object]) -> None:
        """Await the last step of an open, and release the file if it fails."""
        try:
            await step
        except BaseException:
            file.drop()
            raise

    def _file(self, path: StrPath, fd: Fd, mode: Mode, iatt: Iatt, kind: type[File] = File) -> File:
        file = kind(self._caller, fd, path, mode)
        file._volume, file._opened = self, iatt
        return file

    def _has_open(self, gfid: Gfid) -> bool:
        """Return whether the application has this file open through `Volume.open`, or has locked it."""
        caller = self._caller
        files = (ref() for fd, ref in list(caller.files.items()) if fd.gfid == gfid)
        return any(file is not None and (file._is_shared or file._fd in caller.locking) for file in files)


def announcing(size: int) -> Xdata:
    """Return the xdata of a create that announces the file's size. Zero stands for an unknown one."""
    return {ANNOUNCED_SIZE_KEY: min(size, OFFSET_MAX)} if size else {}


@contextmanager
def unless_declined() -> Iterator[None]:
    """Suppress the errors of a checked create that certainly created nothing, so that the caller falls back.

    Only a lookup can show whether the error is the right one. A full disk, for example, can still open an existing
    file.
    """
    try:
        yield
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP and is_outcome_unknown(error):
            raise
