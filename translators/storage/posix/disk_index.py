"""The heal index in GlusterFS's format: `.glusterfs/indices/{xattrop,dirty}/` holds one link per listed gfid."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import cache, lru_cache

from volgraph.graph import Gfid
from volgraph.graph.disk import Disk
from volgraph.graph.lazy_attrs import define, field

from ..heal_index import ENTRY_CHANGES, INDEXES
from .handles import handle_name

FOLDER = b"indices"
_NO_LINK = frozenset((errno.EMLINK, errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS))


@define(eq=False)
class DiskIndex:
    """The on-disk heal indexes. Each entry is a hard link to a base file in the same directory.

    An object is added before its first counter is set and removed after its last is cleared, so a crash can leave an
    extra entry but never a missing one. The entries are also cached in memory, which is safe because only this brick
    writes them.
    """

    disk: Disk
    fd: int
    new_gfid: Callable[[], Gfid]
    read_only: bool = False
    listed: dict[str, dict[Gfid, None]] = field(init=False)
    _files: dict[str, bytes] = field(factory=dict, init=False)

    def __attrs_post_init__(self) -> None:
        self.listed = {index: {} for index in (*INDEXES, ENTRY_CHANGES)}
        for folder in () if self.read_only else (FOLDER, *(_folder(index) for index in INDEXES)):
            with suppress(FileExistsError):
                self.disk.mkdir(folder, 0o700, dir_fd=self.fd)
        for index in INDEXES:
            with suppress(*[FileNotFoundError] * self.read_only):
                self._read(index)

    def _read(self, index: str) -> None:
        folder = self.disk.open(_folder(index), os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=self.fd)
        try:
            names = self.disk.listdir(folder)
        finally:
            self.disk.close(folder)
        for name in sorted(names):
            try:
                self.listed[index][Gfid.from_text(name)] = None
            except ValueError:
                if name.startswith(f"{index}-"):
                    self._files[index] = _folder(index) + b"/" + os.fsencode(name)

    def add(self, indexes: Iterable[str], gfid: Gfid) -> None:
        for index in indexes:
            if gfid not in self.listed[index]:
                self._add(index, gfid)
                self.listed[index][gfid] = None

    def drop(self, indexes: Iterable[str], gfid: Gfid) -> None:
        for index in indexes:
            if gfid in self.listed[index]:
                self._drop(index, gfid)

    def keep(self, indexes: Collection[str], gfid: Gfid) -> None:
        """Remove the object from every index that is not in `indexes`."""
        for index in INDEXES:
            if index not in indexes and gfid in self.listed[index]:
                self._drop(index, gfid)

    def _drop(self, index: str, gfid: Gfid) -> None:
        try:  # noqa: SIM105 (`suppress` takes a third as long as the system call)
            self.disk.unlink(_entry(index, gfid), dir_fd=self.fd)
        except FileNotFoundError:
            pass
        del self.listed[index][gfid]

    def _add(self, index: str, gfid: Gfid) -> None:
        entry = _entry(index, gfid)
        try:
            self._link(index, entry)
        except FileExistsError:
            return
        except OSError as error:
            if error.errno not in _NO_LINK and error.errno != errno.ENOENT:
                raise
            self._files.pop(index, None)  # the base file has too many links or is gone: start a new one
            try:
                self._link(index, entry)
            except OSError as again:
                if again.errno not in _NO_LINK:
                    raise
                self._touch(entry)

    def _link(self, index: str, entry: bytes) -> None:
        file = self._files.get(index)
        if file is None:
            file = _folder(index) + f"/{index}-{self.new_gfid().text}".encode()
            self._touch(file)
            self._files[index] = file
        self.disk.link(file, entry, src_dir_fd=self.fd, dst_dir_fd=self.fd, follow_symlinks=False)

    def _touch(self, name: bytes) -> None:
        self.disk.close(self.disk.open(name, os.O_CREAT | os.O_WRONLY | os.O_NOFOLLOW, 0o600, dir_fd=self.fd))


@cache
def _folder(index: str) -> bytes:
    return FOLDER + b"/" + index.encode()


@lru_cache(maxsize=256)  # an entry is usually dropped soon after it is added
def _entry(index: str, gfid: Gfid) -> bytes:
    return _folder(index) + handle_name(gfid)[5:]
