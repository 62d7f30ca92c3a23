"""The record of the changes that other copies missed, below `.glusterfs/indices`: one symlink for each name.

    entry-changes/<gfid of a directory>/<name>     what stood at a name
    volgraph-contents/<gfid>                       what the contents of a file were

The text of a symlink is `copies:stood`, with eight digits for each copy. If something else stood there when another
copy missed it, a comma and the next such part follow. The text is nearly always so short that ext4 keeps it in the
inode. A symlink that takes a block is removed 100 times as slowly, because that waits for the journal.

GlusterFS uses the first folder too: its bricks put hard links to an empty file there, and its healers take each entry
for a name that changed.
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
"""So many entries are remembered. A heal reads those of a directory, and soon again to delete them."""


@define(eq=False)
class RecordOnDisk(MissedRecord):
    """`fd` is the brick's `.glusterfs` directory. The gfids that have a record are also kept in memory, so that the
    record costs nothing as long as no copy is away. That is safe because only this brick writes here."""

    disk: Disk
    fd: int
    spare_room: SpareRoom
    _directories: set[Gfid] = field(init=False)
    _files: set[Gfid] = field(init=False)
    _read: dict[bytes, Parts] = field(init=False, factory=dict)
    """By their paths, the entries that were read last."""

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
            if error.errno != errno.EINVAL:  # not a symlink: GlusterFS made it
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
                self.disk.rmdir(folder, dir_fd=self.fd)  # to GlusterFS an empty one says that no name changed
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
    """The gfids among the names."""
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


@lru_cache(maxsize=1024)  # the names that one copy lacked all have the same text
def _parsed(text: str) -> Parts:
    """Text that names no valid copies counts for every copy."""
    found: dict[str, Stood] = {}
    for part in text.split(","):
        tags, _, stood = part.partition(":")
        copies = [tags[at : at + TAG_LENGTH] for at in range(0, len(tags), TAG_LENGTH)]
        for copy in copies if copies and all(map(is_copy_tag, copies)) else (EVERY_COPY,):
            found[copy] = Stood.from_text(stood)
    return found
