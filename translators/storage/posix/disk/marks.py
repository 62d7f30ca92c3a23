"""The stored marks of the copies that a power loss may change (see `storage.strict.marks`).

The file has a big-endian word of 64 bits for each handle directory, in which the lowest bit stands for a gfid whose
last byte is 0 modulo 64. A zero is a mark, so a file that is missing, short or zeroed marks everything. The file counts
only while the owner's record says that it is kept.
"""

import errno
import os
import struct
import threading
from collections.abc import Collection

from volgraph.graph import Gfid, fail
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.storage.strict.marks import WHOLE_WORD, WORDS, Disks, Marks, RecentChanges

from .lockfile import BrickOwner

log = get_logger("posix")

FILE_NAME = b"volgraph.recent.1"
"""Below `.glusterfs`. The name ends with the version of the format."""
_WORD = struct.Struct(">Q")
BYTES, PAGE = WORDS * _WORD.size, 4096
_UNMARKED_PAGE = b"\xff" * PAGE


def decode(data: bytes) -> Marks | None:
    """Return the marks in a file. One that is not complete counts as marking everything."""
    if len(data) != BYTES:
        return None
    marks: Marks = {}
    for offset in range(0, BYTES, PAGE):
        if (page := data[offset : offset + PAGE]) != _UNMARKED_PAGE:
            words = enumerate(_WORD.iter_unpack(page), offset // _WORD.size)
            marks.update({word: value ^ WHOLE_WORD for word, (value,) in words if value != WHOLE_WORD})
    return marks


def encode(marks: Marks) -> bytes:
    data = bytearray(b"\xff" * BYTES)
    for word, bits in marks.items():
        _WORD.pack_into(data, word * _WORD.size, bits ^ WHOLE_WORD)
    return bytes(data)


class DiskRecentChanges(RecentChanges):
    """`fd` is the brick's `.glusterfs` directory."""

    def __init__(self, disk: Disk, fd: int, owner: BrickOwner, dirty: Collection[Gfid]) -> None:
        super().__init__(dirty)
        self._disk, self._fd, self._owner = disk, fd, owner
        self._writing, self._changing = threading.RLock(), threading.Lock()
        self._file = -1
        self.is_allowed = False
        """Whether the brick keeps marks while it belongs to a strict mirror."""
        self.are_swept = False
        """Whether the crash recovery sweep has checked the handles of all copies that may have lost changes."""

    @property
    def lost(self) -> Marks | None:
        return self._lost if self._owner.keeps_marks else None

    # --- rule 56: starting and stopping ------------------------------------------------------------------------------

    def start(self, is_strict: bool, read_only: bool = False) -> None:
        """Rules 55 and 56: continue with the last owner's marks, mark everything, or record that there are none."""
        owner = self._owner
        recorded = owner.keeps_marks, owner.awaited
        if is_strict and self.is_allowed:
            try:
                self._open(read_only)
            except OSError as error:
                self.close()
                if not read_only:
                    self._warn("cannot open", error)
        owner.keeps_marks = is_strict and self.is_kept
        self.awaited = owner.awaited
        self.restart(owner.suspect)
        if not is_strict:
            self.awaited = owner.awaited = frozenset()
        if not read_only and recorded != (owner.keeps_marks, owner.awaited):
            owner.record()
        if read_only or not is_strict:  # only now: until the record is written, every change needs its mark
            self.close()
        assert read_only or self.is_kept == owner.keeps_marks, "rule 56: the record says whether changes are marked"

    def set_strict(self, is_strict: bool) -> None:
        """Begin or end the marks when a running brick changes its mode."""
        if is_strict != self.is_kept:
            self.start(is_strict)

    def _open(self, read_only: bool) -> None:
        flags = os.O_RDONLY if read_only else os.O_RDWR | os.O_CREAT
        self._file = self._disk.open(FILE_NAME, flags | os.O_NOFOLLOW, 0o600, dir_fd=self._fd)
        self._stored = decode(self._disk.pread(self._file, BYTES, 0)) if self._owner.keeps_marks else None
        if self._stored is None and not read_only:
            self.void()
        self.is_kept = True

    def clear(self) -> None:
        """Unmark what can be unmarked at a clean stop, once everything is synced."""
        if (kept := self.begin_checkpoint(is_last=True)) is not None:
            self.end_checkpoint(kept)

    def close(self) -> None:
        with self._writing:
            file, self._file, self.is_kept, self._stored = self._file, -1, False, None
            if file >= 0:
                self._disk.close(file)

    # --- the owner's record ------------------------------------------------------------------------------------------

    def trust(self, awaited: Disks) -> None:
        super().trust(awaited)
        self._owner.suspect, self._owner.awaited = False, awaited
        self._owner.record()

    def _absorbed(self) -> None:
        """Absorbed marks are only in memory, so the peer stays awaited in the record until they are compared."""
        owner = self._owner
        if self.is_suspect:
            owner.suspect = True
        elif not owner.reads:
            owner.awaited = self.awaited
            with best_effort(log):  # otherwise they are absorbed again after a restart
                owner.record()

    # --- checkpoints -------------------------------------------------------------------------------------------------

    def run_checkpoint(self, kept: Marks) -> None:
        """Rule 54: sync the file system, and unmark all but `kept`. This blocks, and may outlast the brick.

        Linux reports a failed writeback once to each open file. By using its own, a checkpoint learns of every failure
        since the start, and hides none from the brick's other syncs.
        """
        with self._writing:
            if not self.is_kept:
                return
            file = self._disk.dup(self._file)
        try:
            self._disk.syncfs(file)
        except OSError as error:
            self._warn("cannot sync the file system of", error)
            self.give_up()
        else:
            self.end_checkpoint(kept)
        finally:
            self._disk.close(file)

    # --- the file ----------------------------------------------------------------------------------------------------

    def void(self) -> None:
        """Empty the file, which works on a full disk. If that fails too, so does a change that lacks its mark."""
        if self._file >= 0:
            self._disk.ftruncate(self._file, 0)
            self._disk.fsync(self._file)
        super().void()

    def _add_durably(self, words: Marks) -> bool:
        try:
            for word, bits in words.items():
                self._write(_WORD.pack(bits ^ WHOLE_WORD), word * _WORD.size)
            self._disk.fdatasync(self._file)
        except OSError as error:
            self._warn("cannot write", error)
            return False
        return True

    def _replace(self, marks: Marks) -> None:
        try:
            old, new = self._disk.pread(self._file, BYTES, 0), encode(marks)
            if len(old) < BYTES:
                self._write(new, 0)
                return
            for offset in range(0, BYTES, PAGE):
                if (page := new[offset : offset + PAGE]) != old[offset : offset + PAGE]:
                    self._write(page, offset)
        except OSError as error:
            log.info("cannot write %s: %s", FILE_NAME.decode(), error.strerror)  # a full disk does so every minute
            with best_effort(log):  # whatever was written has all the marks that are needed
                self.void()

    def _write(self, data: bytes, offset: int) -> None:
        assert self._file >= 0, "rule 56: marks are stored only while they are kept"
        if self._disk.pwrite(self._file, data, offset) < len(data):
            raise fail(errno.ENOSPC)

    def _warn(self, failure: str, error: OSError) -> None:
        name = FILE_NAME.decode()
        log.warning("%s %s (%s); after a power loss, all files will be compared", failure, name, error.strerror)
