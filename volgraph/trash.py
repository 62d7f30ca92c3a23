"""Listing, restoring and emptying the trash of a volume.

These work through the volume's file methods, with the caller's permissions, wherever the `features/trash` node runs.
"""

from __future__ import annotations

import errno
import os
import stat as mode_bits
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime
from typing import TypeAlias

from volgraph.graph._attrs import define, field, frozen
from volgraph.graph.status import Remedy
from volgraph.graph.status.text import with_remedies
from volgraph.translators.features.trash import BATCH_SECONDS, DIRECTORY_KEY, REMOVED_DIRECTORY_KEY, batch_time

from .errors import StrPath
from .vfs.dirs import stat_result
from .vfs.file_ops import VolumeFiles

Time: TypeAlias = datetime | float
"""A `datetime`, which is local time unless it has a zone, or seconds since the epoch."""


@frozen
class TrashItem:
    """One version of a file in the trash, or a removed directory."""

    path: str
    """The path that it had."""
    time: float
    """When it was removed or overwritten, in seconds since the epoch. After a heal this may be off by a minute."""
    location: str
    """Its path in the trash, where it can be read."""
    mode: int
    """The file type and permission bits."""
    uid: int
    gid: int
    size: int
    mtime: float
    """When its contents were last modified."""

    @property
    def is_dir(self) -> bool:
        return mode_bits.S_ISDIR(self.mode)


async def list_items(volume: VolumeFiles, path: StrPath, since: Time | None) -> list[TrashItem]:
    """Implement `Volume.list_trash`."""
    return _since((await _scan(volume, path)).items, since)


async def restore(
    volume: VolumeFiles,
    path: StrPath,
    as_of: Time | None,
    to: StrPath | None,
    on_error: Callable[[OSError], object] | None,
) -> list[TrashItem]:
    """Implement `Volume.restore_trash`."""
    scan = await _scan(volume, path)
    if not scan.items:
        raise OSError(errno.ENOENT, "Not in the trash", volume._caller.named(scan.top))
    versions = scan.items if as_of is None else reversed(_since(scan.items, as_of))
    chosen = {item.path: item for item in versions}  # the last of each path
    restorer = _Restorer(volume, scan, None if to is None else _normal(to), None if as_of is None else _seconds(as_of))
    restored = []
    if to is not None:
        await volume.makedirs(to, exist_ok=True)
    try:
        for _, item in sorted(chosen.items()):
            try:
                if await restorer.restore(item):
                    restored.append(item)
            except OSError as error:
                if on_error is None or error.errno == errno.ENOTCONN:
                    raise
                on_error(error)
    finally:
        await restorer.finish_directories()
    await scan.drop(restored)
    return restored


async def empty(volume: VolumeFiles, path: StrPath, older_than: float | None) -> list[TrashItem]:
    """Implement `Volume.empty_trash`."""
    scan, now = await _scan(volume, path), volume.graph.seams.clock.time_ns() / 1e9
    items = [item for item in scan.items if older_than is None or item.time <= now - older_than]
    for item in items:
        if not item.is_dir:
            with suppress(FileNotFoundError):  # it has just expired
                await volume.unlink(item.location)
    await scan.drop(items)
    return items


def _normal(path: StrPath) -> str:
    return os.path.normpath("/" + os.fsdecode(path).lstrip("/"))


def _seconds(time: Time) -> float:
    return time.timestamp() if isinstance(time, datetime) else time


def _since(items: list[TrashItem], time: Time | None) -> list[TrashItem]:
    return items if time is None else [item for item in items if item.time >= _seconds(time)]


# --- reading the trash ------------------------------------------------------------------------------------------------


@define
class _Scan:
    """The caller's items at or below `top`."""

    volume: VolumeFiles
    top: str
    home: str
    items: list[TrashItem] = field(factory=list)
    """Oldest first."""
    directories: dict[str, TrashItem] = field(factory=dict)
    """By location, the removed directories among the items and above `top`, oldest first."""

    async def add_batch(self, name: str, start: float) -> None:
        """Descend to `top` and walk the tree there, without following symlinks."""
        batch, path = f"{self.home}/{name}", ""
        found = await self.volume.lstat(batch)
        for component in filter(None, self.top.split("/")):
            if not mode_bits.S_ISDIR(found.st_mode):
                return
            await self._item(batch, path, found, start)
            path = f"{path}/{component}"
            found = await self.volume.lstat(batch + path)
        todo = [(path, found)]
        while todo:
            path, found = todo.pop()
            if item := await self._item(batch, path, found, start):
                self.items.append(item)
            if mode_bits.S_ISDIR(found.st_mode):
                entries = [(f"{path}/{each.name}", each.iatt) async for each in self.volume.scandir(batch + path)]
                todo += [(below, stat_result(iatt)) for below, iatt in sorted(entries, reverse=True)]

    async def _item(self, batch: str, path: str, found: os.stat_result, start: float) -> TrashItem | None:
        """Return the item at a path in a batch, or None for a directory that only holds others."""
        if not path:
            return None
        location, time = batch + path, min(max(found.st_ctime, start), start + BATCH_SECONDS)
        if not mode_bits.S_ISDIR(found.st_mode):
            owner = found.st_uid, found.st_gid
            return TrashItem(path, time, location, found.st_mode, *owner, found.st_size, found.st_mtime)
        try:
            mode, uid, gid = (await self.volume.getxattr(location, REMOVED_DIRECTORY_KEY)).split()
            item = TrashItem(
                path, time, location, mode_bits.S_IFDIR | int(mode, 8) & 0o7777, int(uid), int(gid), 0, time
            )
        except ValueError:
            return None
        except OSError as error:
            if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
                raise
            return None
        self.directories[location] = item
        return item

    async def drop(self, items: Iterable[TrashItem]) -> None:
        """Clean up after items that have left the trash: the records of directories, and directories left empty."""
        parents = set[str]()
        for item in items:
            if self.directories.pop(item.location, None):
                with suppress(FileNotFoundError):
                    await self.volume.removexattr(item.location, REMOVED_DIRECTORY_KEY)
            directory = item.location if item.is_dir else os.path.dirname(item.location)
            while directory != self.home and directory not in parents:
                parents.add(directory)
                directory = os.path.dirname(directory)
        for directory in sorted(parents - self.directories.keys(), reverse=True):
            with suppress(OSError):  # it holds other items
                await self.volume.rmdir(directory)


async def _scan(volume: VolumeFiles, path: StrPath) -> _Scan:
    scan = _Scan(volume, _normal(path), f"/{await _directory_name(volume)}/{volume._caller.call.uid}")
    try:
        names = await volume.listdir(scan.home)
    except FileNotFoundError:
        names = []
    for name in sorted(names):
        if (start := batch_time(name)) is not None:
            with suppress(FileNotFoundError):  # it lacks the path, or has just expired
                await scan.add_batch(name, start)
    return scan


async def _directory_name(volume: VolumeFiles) -> str:
    try:
        return os.fsdecode(await volume.getxattr("/", DIRECTORY_KEY))
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
            raise
    missing = OSError(errno.EOPNOTSUPP, "The volume has no trash", volume._caller.volume_name)
    with_remedies(missing, [Remedy("put a volume of type features/trash at the top of the spec")])
    raise missing


# --- restoring --------------------------------------------------------------------------------------------------------


@define
class _Restorer:
    volume: VolumeFiles
    scan: _Scan
    to: str | None
    as_of: float | None
    _removed: dict[str, TrashItem] = field(init=False)
    """The latest record of each removed directory, by path."""
    _ready: set[str] = field(init=False)
    """The original paths whose directories exist at their destinations."""
    _created: list[tuple[str, TrashItem]] = field(init=False, factory=list)

    def __attrs_post_init__(self) -> None:
        self._removed = {item.path: item for item in self.scan.directories.values()}
        self._ready = {"/" if self.to is None else os.path.dirname(self.scan.top)}

    async def restore(self, item: TrashItem) -> bool:
        """Put an item back. Return False if what is at its destination stays."""
        destination = self._destination(item.path)
        present = await self._lstat(destination)
        if present is not None and not self._replaces(item, present):
            return False
        await self._make_directories(item.path if item.is_dir else os.path.dirname(item.path))
        if not item.is_dir:
            await self.volume.rename(item.location, destination)  # the trash keeps what this replaces
        return True

    def _replaces(self, item: TrashItem, present: os.stat_result) -> bool:
        if item.is_dir:
            return False
        if self.as_of is None:
            return item.path == self.scan.top
        return not present.st_mtime <= self.as_of < item.mtime  # otherwise the present file is the one from that time

    def _destination(self, path: str) -> str:
        if self.to is None:
            return path
        return os.path.normpath(os.path.join(self.to, os.path.relpath(path, os.path.dirname(self.scan.top))))

    async def _lstat(self, path: str) -> os.stat_result | None:
        try:
            return await self.volume.lstat(path)
        except FileNotFoundError:
            return None

    async def _make_directories(self, path: str) -> None:
        """Create the destination of a directory and its ancestors. Removed ones stay private until the end."""
        missing = []
        while path not in self._ready:
            missing.append(path)
            path = os.path.dirname(path)
        for each in reversed(missing):
            destination, removed = self._destination(each), self._removed.get(each)
            with suppress(FileExistsError):
                await self.volume.mkdir(destination, 0o777 if removed is None else 0o700)
                if removed is not None:
                    self._created.append((destination, removed))
            self._ready.add(each)

    async def finish_directories(self) -> None:
        """Give the created directories their former owners and modes, which may forbid writing to them."""
        for destination, removed in reversed(self._created):
            with suppress(PermissionError):
                await self.volume.chown(destination, removed.uid, removed.gid)
            await self.volume.chmod(destination, mode_bits.S_IMODE(removed.mode))
