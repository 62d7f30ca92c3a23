"""The on-disk journal of changes that other replicas missed: one symlink per name, below `.glusterfs/indices`.

    entry-changes/<gfid of a directory>/<name>     the pre-image of a directory entry
    volgraph-contents/<gfid>                       the pre-image of a file's contents

A symlink's target is `replicas:pre-image`, with an eight-digit tag for each replica. If replicas have different
pre-images, there are several such parts, separated by commas. The target is nearly always short enough for ext4 to
store it in the inode. A symlink that needs a block takes 100 times as long to remove, because that waits for the file
system's journal.

GlusterFS also uses `entry-changes`. Its bricks put hard links to an empty file there, and its healers treat each entry
as a changed name.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache, partial

from volgraph.graph import Gfid
from volgraph.graph.disk import Disk
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.missed import EVERY_COPY, TAG_LENGTH, UNKNOWN, Stood, is_copy_tag

from ..heal_index import ENTRY_CHANGES
from ..missed_record import MissedRecord, Parts
from .disk_index import FOLDER
from .handles import NEW, handle_name
from .spare_room import SpareRoom

NAMES = FOLDER + b"/" + ENTRY_CHANGES.encode()
CONTENTS = FOLDER + b"/volgraph-contents"
_STAGED = NEW + b"/missed"
READ_MAX = 4096
"""The size of the entry cache. A heal reads a directory's entries, and soon reads them again to delete them."""


@define(eq=False)
class RecordOnDisk(MissedRecord):
    """The change journal of storage/posix. `fd` is the brick's `.glusterfs` directory.

    The gfids that have entries are also kept in memory, so the journal costs nothing while all replicas are online.
    That is safe because only this brick writes here.
    """

    disk: Disk
    fd: int
    spare_room: SpareRoom
    _directories: set[Gfid] = field(init=False)
    _files: set[Gfid] = field(init=False)
    _read: dict[bytes, Parts] = field(init=False, factory=dict)
    """Recently read entries, by path."""

    def __attrs_post_init__(self) -> None:
        self._directories, self._files = (_gfids(self._listed(folder)) for folder in (NAMES, CONTENTS))

    def files(self) -> list[Gfid]:
        return list(self._files)

    def directories(self) -> list[Gfid]:
        return list(self._directories)

    def _listed(self, folder: bytes) -> list[bytes]:
        try:
            fd = self.disk.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=self.fd)
        except FileNotFoundError:
            return []
        try:
            return [os.fsencode(name) for name in self.disk.listdir(fd)]
        finally:
            self.disk.close(fd)

    def _has_any(self, gfid: Gfid) -> bool:
        return gfid in self._files or gfid in self._directories

    def _names(self, gfid: Gfid) -> Iterable[bytes]:
        names = self._listed(_folder(gfid)) if gfid in self._directories else []
        return [b"", *names] if gfid in self._files else names

    def _parts(self, gfid: Gfid, name: bytes) -> Parts:
        if gfid not in (self._directories if name else self._files):
            return {}
        entry = _entry(gfid, name)
        if entry in self._read:
            return self._read[entry]
        try:
            text = self.disk.readlink(entry, dir_fd=self.fd)
        except FileNotFoundError:
            return {}
        except OSError as error:
            if error.errno != errno.EINVAL:  # not a symlink: created by GlusterFS
                raise
            return {EVERY_COPY: UNKNOWN}
        if len(self._read) >= READ_MAX:
            self._read.clear()
        parts = self._read[entry] = _parsed(text.decode("ascii", "replace"))
        return parts

    def _keep(self, gfid: Gfid, name: bytes, parts: Parts) -> None:
        self.spare_room.lend(partial(self._write, gfid, name, parts), is_new=True)

    def _write(self, gfid: Gfid, name: bytes, parts: Parts) -> None:
        text = _text(parts)
        entry = _entry(gfid, name)
        self._read.pop(entry, None)
        if name or gfid not in self._files:
            try:
                self._symlink(text, entry)
            except FileExistsError:
                self._replace_by(text, entry)
        else:
            self._replace_by(text, entry)
        (self._directories if name else self._files).add(gfid)

    def _replace_by(self, text: bytes, entry: bytes) -> None:
        try:
            self.disk.symlink(text, _STAGED, dir_fd=self.fd)
        except FileExistsError:  # left by a crash
            self.disk.unlink(_STAGED, dir_fd=self.fd)
            self.disk.symlink(text, _STAGED, dir_fd=self.fd)
        self.disk.rename(_STAGED, entry, src_dir_fd=self.fd, dst_dir_fd=self.fd)

    def _symlink(self, text: bytes, entry: bytes) -> None:
        try:
            self.disk.symlink(text, entry, dir_fd=self.fd)
            return
        except FileNotFoundError:
            pass
        folder = entry.rpartition(b"/")[0]
        for each in (NAMES, folder) if folder.startswith(NAMES) else (folder,):
            with suppress(FileExistsError):
                self.disk.mkdir(each, 0o700, dir_fd=self.fd)
        try:
            self.disk.symlink(text, entry, dir_fd=self.fd)
        except OSError:
            with suppress(OSError):
                self.disk.rmdir(folder, dir_fd=self.fd)  # GlusterFS reads an empty directory as "no name changed"
            raise

    def _drop(self, gfid: Gfid, name: bytes) -> None:
        if gfid not in (self._directories if name else self._files):
            return
        entry = _entry(gfid, name)
        self._read.pop(entry, None)
        try:  # noqa: SIM105 (`suppress` takes a third as long as the system call)
            self.disk.unlink(entry, dir_fd=self.fd)
        except FileNotFoundError:
            pass
        if not name:
            self._files.remove(gfid)

    def _drop_all(self, gfid: Gfid) -> None:
        for name in self._names(gfid):
            self._drop(gfid, name)
        if gfid in self._directories:
            with suppress(FileNotFoundError):
                self.disk.rmdir(_folder(gfid), dir_fd=self.fd)
            self._directories.remove(gfid)


@lru_cache(maxsize=64)
def _folder(gfid: Gfid) -> bytes:
    return NAMES + handle_name(gfid)[5:]


def _entry(gfid: Gfid, name: bytes) -> bytes:
    return _folder(gfid) + b"/" + name if name else CONTENTS + handle_name(gfid)[5:]


def _gfids(names: Iterable[bytes]) -> set[Gfid]:
    """Return the gfids that `names` spell, skipping any other name."""
    found = set()
    for name in names:
        with suppress(ValueError):
            found.add(Gfid.from_text(name.decode()))
    return found


def _text(parts: Parts) -> bytes:
    copies: dict[Stood, str] = {}
    for copy, stood in sorted(parts.items()):
        copies[stood] = copies.get(stood, "") + copy
    return ",".join(f"{tags}:{stood.text}" for stood, tags in copies.items()).encode()


@lru_cache(maxsize=1024)  # all names that one replica lacked have the same text
def _parsed(text: str) -> Parts:
    """Parse a symlink target. A part without valid replica tags applies to every replica."""
    found: dict[str, Stood] = {}
    for part in text.split(","):
        tags, _, stood = part.partition(":")
        copies = [tags[at : at + TAG_LENGTH] for at in range(0, len(tags), TAG_LENGTH)]
        for copy in copies if copies and all(map(is_copy_tag, copies)) else (EVERY_COPY,):
            found[copy] = Stood.from_text(stood)
    return found
