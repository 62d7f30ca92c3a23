"""The records that storage/posix keeps below `.glusterfs`: missed changes, baselines and drift stamps.

The base classes `ChangeJournal`, `BaselineTable` and `Stamps` have the rules; this module provides their storage.
Baselines and stamps are not xattrs, because `cp -a` would copy those with the file.

The journal of changes that other replicas missed has one symlink per name, below `.glusterfs/indices`:

    entry-changes/<gfid of a directory>/<name>     the pre-image of a directory entry
    volgraph-contents/<gfid>                       the pre-image of a file's contents

A symlink's target is `replicas:pre-image`, with an eight-digit tag for each replica. If replicas have different
pre-images, there are several such parts, separated by commas. The target is nearly always short enough for ext4 to
store it in the inode. A symlink that needs a block takes 100 times as long to remove, because that waits for the file
system's journal.

GlusterFS also uses `entry-changes`. Its bricks put hard links to an empty file there, and its healers treat each entry
as a changed name.

An entry whose symlink does not fit on a full disk goes to the `Overflow` file.
"""

import errno
import os
import re
import struct
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from typing import Any
lazy import sqlite3

from attrs import define, field

from volgraph.graph import NULL_GFID, Gfid, fail
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.common.baseline import Baseline
from volgraph.translators.common.missed_changes import ALL_REPLICAS, TAG_LENGTH, UNKNOWN, PreImage, is_replica_tag
from volgraph.translators.storage.changelog import ENTRY_CHANGES, BaselineTable
from volgraph.translators.storage.drift import MirrorClients, Stamp, Stamps
from volgraph.translators.storage.missed_changes import NO_SPACE, ChangeJournal, Parts

from .handles import NEW, handle_name
from .index import INDEX_DIRECTORY
from .paths import Where, itself, open_descriptor
from .space import FULL, Ballast

NAMES = INDEX_DIRECTORY + b"/" + ENTRY_CHANGES.encode()
CONTENTS = INDEX_DIRECTORY + b"/volgraph-contents"
_STAGED = NEW + b"/missed"
READ_MAX = 4096
"""The size of the entry cache. A heal reads a directory's entries, and soon reads them again to delete them."""
OVERFLOW = b"volgraph.journal-overflow.1"
_OVERFLOW_LINE = re.compile(rb"^\+([0-9a-f]{32}) ((?:[0-9a-f]{2})*) ([!-~]+) $", re.MULTILINE)


@define(eq=False)
class Overflow:
    """The journal entries that did not fit as symlinks. Without its entry, a heal would restore a removed file.

    A symlink needs an inode, and often a block for its directory. This file exists in advance, and its entries are
    small enough to use all of the ballast. Each is a newline and `+GFID NAME TARGET `, with the first two in hex; the
    last space shows that it is complete. It overrides a symlink or an earlier line, and is deleted by overwriting `+`.
    """

    disk: Disk
    fd: int
    ballast: Ballast
    entries: dict[Gfid, dict[bytes, Parts]] = field(init=False, factory=dict)
    _offsets: dict[tuple[Gfid, bytes], list[int]] = field(init=False, factory=dict)

    def load(self) -> None:
        try:
            size = self.disk.stat(OVERFLOW, dir_fd=self.fd, follow_symlinks=False).st_size
        except FileNotFoundError:
            with ignoring(log, errno.EACCES, *NO_SPACE), self._opened():
                pass
            return
        if size:
            with self._opened(os.O_RDONLY) as file:
                lines = self.disk.pread(file, size, 0)
            for line in _OVERFLOW_LINE.finditer(lines):
                gfid, name, text = map(bytes.decode, line.groups())
                self._note(Gfid(bytes.fromhex(gfid)), bytes.fromhex(name), _parsed(text), line.start())

    def keep(self, gfid: Gfid, name: bytes, parts: Parts) -> None:
        line = f"\n+{gfid.hex()} {name.hex()} ".encode() + _text(parts) + b" "
        with self._opened() as file:
            end = self.disk.fstat(file).st_size
            self.ballast.lend(partial(self._write, file, line, end))
            self._note(gfid, name, _parsed(_text(parts).decode()), end + 1)
            with ignoring(log, *FULL):
                self.disk.fsync(file)  # unlike a symlink, data is not ordered with the counters

    def drop(self, gfid: Gfid, name: bytes) -> None:
        with self._opened() as file:
            if len(self._offsets) == 1:
                self.disk.ftruncate(file, 0)
            else:
                for offset in self._offsets[gfid, name]:
                    self.ballast.lend(partial(self._write, file, b"-", offset))
        del self._offsets[gfid, name], self.entries[gfid][name]
        if not self.entries[gfid]:
            del self.entries[gfid]

    def _note(self, gfid: Gfid, name: bytes, parts: Parts, offset: int) -> None:
        self.entries.setdefault(gfid, {})[name] = parts
        self._offsets.setdefault((gfid, name), []).append(offset)

    def _write(self, file: int, data: bytes, offset: int) -> None:
        if self.disk.pwrite(file, data, offset) < len(data):
            raise fail(errno.ENOSPC, OVERFLOW)

    @contextmanager
    def _opened(self, flags: int = os.O_WRONLY | os.O_CREAT) -> Iterator[int]:
        with open_descriptor(self.disk, OVERFLOW, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600, dir_fd=self.fd) as file:
            yield file


@define(eq=False)
class DiskChangeJournal(ChangeJournal):
    """The change journal of storage/posix. `fd` is the brick's `.glusterfs` directory.

    The gfids that have entries are also kept in memory, so the journal costs nothing while all replicas are online.
    That is safe because only this brick writes here.
    """

    disk: Disk
    fd: int
    ballast: Ballast
    _directories: set[Gfid] = field(init=False)
    _files: set[Gfid] = field(init=False)
    _read: dict[bytes, Parts] = field(init=False, factory=dict)
    """Recently read entries, by path."""
    _overflow: Overflow = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._directories, self._files = (_gfids(self._listed(directory)) for directory in (NAMES, CONTENTS))
        self._overflow = Overflow(self.disk, self.fd, self.ballast)
        self._overflow.load()
        for gfid, names in self._overflow.entries.items():
            for name in names:
                (self._directories if name else self._files).add(gfid)

    def files(self) -> list[Gfid]:
        return list(self._files)

    def directories(self) -> list[Gfid]:
        return list(self._directories)

    def _listed(self, directory: bytes) -> list[bytes]:
        try:
            fd = self.disk.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=self.fd)
        except FileNotFoundError:
            return []
        try:
            return [os.fsencode(name) for name in self.disk.listdir(fd)]
        finally:
            self.disk.close(fd)

    def _has_any(self, gfid: Gfid) -> bool:
        return gfid in self._files or gfid in self._directories

    def _names(self, gfid: Gfid) -> Iterable[bytes]:
        names = self._listed(_directory_of(gfid)) if gfid in self._directories else []
        if gfid in self._overflow.entries:
            names = sorted({*names, *self._overflow.entries[gfid]} - {b""})
        return [b"", *names] if gfid in self._files else names

    def _parts(self, gfid: Gfid, name: bytes) -> Parts:
        if gfid not in (self._directories if name else self._files):
            return {}
        if name in self._overflow.entries.get(gfid, ()):
            return self._overflow.entries[gfid][name]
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
            return {ALL_REPLICAS: UNKNOWN}
        if len(self._read) >= READ_MAX:
            self._read.clear()
        parts = self._read[entry] = _parsed(text.decode("ascii", "replace"))
        return parts

    def _keep(self, gfid: Gfid, name: bytes, parts: Parts) -> None:
        try:
            if name in self._overflow.entries.get(gfid, ()):
                self._overflow.keep(gfid, name, parts)
            else:
                self.ballast.lend(partial(self._write, gfid, name, parts), is_new=True)
        except OSError as error:
            if error.errno not in FULL:
                raise
            self._overflow.keep(gfid, name, parts)
        (self._directories if name else self._files).add(gfid)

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
        directory = entry.rpartition(b"/")[0]
        needed = (NAMES, directory) if directory.startswith(NAMES) else (directory,)
        for each in needed:
            with suppress(FileExistsError):
                self.disk.mkdir(each, 0o700, dir_fd=self.fd)
        try:
            self.disk.symlink(text, entry, dir_fd=self.fd)
        except OSError:
            with best_effort(log):
                self.disk.rmdir(directory, dir_fd=self.fd)  # GlusterFS reads an empty directory as "no name changed"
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
        if name in self._overflow.entries.get(gfid, ()):
            self._overflow.drop(gfid, name)
        if not name:
            self._files.remove(gfid)

    def _drop_all(self, gfid: Gfid) -> None:
        for name in self._names(gfid):
            self._drop(gfid, name)
        if gfid in self._directories:
            with suppress(FileNotFoundError):
                self.disk.rmdir(_directory_of(gfid), dir_fd=self.fd)
            self._directories.remove(gfid)


@lru_cache(maxsize=64)
def _directory_of(gfid: Gfid) -> bytes:
    return NAMES + handle_name(gfid)[5:]


def _entry(gfid: Gfid, name: bytes) -> bytes:
    return _directory_of(gfid) + b"/" + name if name else CONTENTS + handle_name(gfid)[5:]


def _gfids(names: Iterable[bytes]) -> set[Gfid]:
    """Return the gfids that `names` spell, skipping any other name."""
    found = set()
    for name in names:
        with suppress(ValueError):
            found.add(Gfid.from_text(name.decode()))
    return found


def _text(parts: Parts) -> bytes:
    copies: dict[PreImage, str] = {}
    for copy, pre_image in sorted(parts.items()):
        copies[pre_image] = copies.get(pre_image, "") + copy
    return ",".join(f"{tags}:{pre_image.text}" for pre_image, tags in copies.items()).encode()


@lru_cache(maxsize=1024)  # all names that one replica lacked have the same text
def _parsed(text: str) -> Parts:
    """Parse a symlink target. A part without valid replica tags applies to every replica."""
    found: dict[str, PreImage] = {}
    for part in text.split(","):
        tags, _, pre_image = part.partition(":")
        copies = [tags[at : at + TAG_LENGTH] for at in range(0, len(tags), TAG_LENGTH)]
        if not copies or not all(map(is_replica_tag, copies)):
            copies = [ALL_REPLICAS]
        for copy in copies:
            found[copy] = PreImage.from_text(pre_image)
    return found


# --- baselines --------------------------------------------------------------------------------------------------------
# A baseline is a file's stat signature when all replicas were last known to be equal. The table is a separate database,
# and may be deleted at any time. Setting an xattr instead would change the ctime, which is part of the row.

type Database = sqlite3.Connection  # an alias is not evaluated with the class, so the import stays lazy

FILE_NAME = "volgraph.last-equal"

TOGETHER = 1000
"""The number of rows per transaction. A killed process loses its uncommitted rows."""

_SCHEMA = """
CREATE TABLE IF NOT EXISTS files (gfid BLOB PRIMARY KEY, row BLOB NOT NULL, followed INTEGER NOT NULL) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS followed ON files (followed) WHERE followed > 0;
"""


log = get_logger("posix")


@define(eq=False)
class DiskBaselineTable(BaselineTable):
    """Baselines in SQLite. `fd` is the brick's `.glusterfs` directory; `exists` tests whether a file still exists.

    The database is opened on first use. A database error is not a brick error: the baselines are then unknown, and a
    corrupt database is replaced by an empty one.
    """

    disk: Disk
    fd: int
    exists: Callable[[Gfid], bool]
    _database: Database | None = field(init=False, default=None)
    _unusable: bool = field(init=False, default=False)
    _unwritten: int = field(init=False, default=0)
    """The number of rows in the open transaction."""
    _swept: Gfid = field(init=False, default=NULL_GFID)
    """The garbage collection cursor: rows up to this gfid have been checked for deleted files."""

    def _row(self, gfid: Gfid) -> Baseline | None:
        if self._database is None and not self._is_there():
            return None
        found = self._do("SELECT row FROM files WHERE gfid = ?", gfid)
        with ignoring(log, errno.EINVAL):  # written by a later version of volgraph
            return Baseline.unpack(found[0][0]) if found else None
        return None

    def _store(self, gfid: Gfid, row: Baseline, followed_ns: int) -> None:
        if not self._unwritten:
            self._do("BEGIN")
        self._do("INSERT OR REPLACE INTO files VALUES (?, ?, ?)", gfid, row.pack(), followed_ns)
        self._unwritten += 1
        if followed_ns or self._unwritten >= TOGETHER:
            self._write()

    def _propagated_since(self, time_ns: int) -> int:
        found = self._do("SELECT count(*) FROM files WHERE followed > ? AND followed > 0", max(time_ns, 0))
        return int(found[0][0]) if found else 0

    def _write(self) -> None:
        """Collect garbage, then commit the transaction.

        Twice as many rows as were written are examined, and those of deleted files are removed. This keeps stale rows
        few without adding any cost to an unlink.
        """
        most, self._unwritten = 2 * self._unwritten, 0
        old = self._do("SELECT gfid FROM files WHERE gfid > ? ORDER BY gfid LIMIT ?", self._swept, most)
        self._swept = Gfid(old[-1][0]) if len(old) == most else NULL_GFID
        for (gfid,) in old:
            if not self.exists(Gfid(gfid)):
                self._do("DELETE FROM files WHERE gfid = ?", gfid)
        self._do("COMMIT")

    # --- the database -------------------------------------------------------------------------------------------------

    def _is_there(self) -> bool:
        try:
            self.disk.stat(FILE_NAME, dir_fd=self.fd, follow_symlinks=False)
        except OSError:
            return False
        return True

    def _do(self, statement: str, *values: object) -> list[Any]:
        """Run a statement and return its rows, or no rows after an error."""
        if self._unusable:
            return []
        try:
            if self._database is None:
                self._database = self._opened()
            return self._database.execute(statement, values).fetchall()
        except (sqlite3.Error, OSError) as error:
            self._give_up(error)
            return []

    def _opened(self) -> sqlite3.Connection:
        database = self.disk.database(os.fsdecode(itself(self.fd)) + FILE_NAME)
        try:
            database.execute("PRAGMA locking_mode = EXCLUSIVE")  # only the owner of the brick opens this file
            database.execute("PRAGMA journal_mode = WAL")
            database.execute("PRAGMA synchronous = NORMAL")
            database.executescript(_SCHEMA)
        except BaseException:
            database.close()
            raise
        return database

    def _give_up(self, error: Exception) -> None:
        """Disable the table until the brick is reopened. Delete a corrupt database, so that a new one is created."""
        log.warning(".glusterfs/%s: %s: out-of-band edits count as conflicts until the next scrub", FILE_NAME, error)
        self._unusable = True
        if getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CORRUPT):
            for name in (FILE_NAME, FILE_NAME + "-wal"):
                with best_effort(log):
                    self.disk.unlink(name, dir_fd=self.fd)

    def close(self) -> None:
        if self._unwritten:
            self._write()
        if self._database is not None:
            with suppress(self._database.Error):
                self._database.close()


# --- drift stamps -----------------------------------------------------------------------------------------------------
# Stamps are stored in sparse files, indexed by inode number. An extended attribute would cost a block per file on ext4,
# and `cp -a` of an old version would restore its stamp too. Removing a file leaves its record in place; the next file
# with that inode number overwrites it.

DIRECTORY = b"volgraph.stamps"
RECORDS_PER_SEGMENT = 4096
OPEN_SEGMENTS_MAX = 16

_EXACT, _OPEN = 1, 2
_RECORD = struct.Struct(">B15sQq")
"""Kind, the last 15 bytes of the gfid, size, mtime. At 32 bytes, a record never spans two sectors."""


class StampTable(Stamps[Where, os.stat_result]):
    """The on-disk stamps of one brick. `fd` is the brick's `.glusterfs` directory."""

    def __init__(
        self, disk: Disk, fd: int, mirrors: MirrorClients, time_ns: Callable[[], int], open_files: Container[Gfid]
    ) -> None:
        super().__init__(mirrors, time_ns, open_files)
        self._disk, self._fd = disk, fd
        self._segments: dict[int, int] = {}
        """Open descriptors by segment number, oldest first."""

    def _stat(self, file: Where) -> os.stat_result:
        return self._disk.fstat(file) if isinstance(file, int) else self._disk.stat(file, follow_symlinks=False)

    def _load(self, gfid: Gfid, state: os.stat_result) -> Stamp | None:
        number, index = divmod(state.st_ino, RECORDS_PER_SEGMENT)
        try:
            segment = self._segment(number, create=False)
        except FileNotFoundError:
            return None
        record = self._disk.pread(segment, _RECORD.size, index * _RECORD.size)
        if len(record) < _RECORD.size:
            return None
        kind, owner, size, mtime_ns = _RECORD.unpack(record)
        return Stamp(size, mtime_ns, kind == _OPEN) if owner == gfid[1:] and kind in (_EXACT, _OPEN) else None

    def _store(self, gfid: Gfid, state: os.stat_result, stamp: Stamp) -> None:
        number, index = divmod(state.st_ino, RECORDS_PER_SEGMENT)
        try:
            record = _RECORD.pack(_OPEN if stamp.is_open else _EXACT, gfid[1:], stamp.size, stamp.mtime_ns)
        except struct.error:  # an mtime after the year 2262
            raise fail(errno.EOVERFLOW, gfid.text) from None
        self._disk.pwrite(self._segment(number, create=True), record, index * _RECORD.size)

    def _segment(self, number: int, create: bool) -> int:
        segment = self._segments.get(number)
        if segment is None:
            if self._fd < 0:
                raise fail(errno.EBADF, "the brick is closed")
            if len(self._segments) >= OPEN_SEGMENTS_MAX:
                self._disk.close(self._segments.pop(next(iter(self._segments))))
            name = b"%s/%x" % (DIRECTORY, number)
            segment = self._segments[number] = self._create(name) if create else self._open(name)
        return segment

    def _open(self, name: bytes) -> int:
        try:
            return self._disk.open(name, os.O_RDWR | os.O_NOFOLLOW, dir_fd=self._fd)
        except OSError as error:
            if error.errno != errno.EROFS:
                raise
        return self._disk.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=self._fd)

    def _create(self, name: bytes) -> int:
        flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW
        try:
            return self._disk.open(name, flags, 0o600, dir_fd=self._fd)
        except FileNotFoundError:
            self._disk.mkdir(DIRECTORY, 0o700, dir_fd=self._fd)
        return self._disk.open(name, flags, 0o600, dir_fd=self._fd)

    def close(self) -> None:
        self._fd = -1
        while self._segments:
            with best_effort(log):
                self._disk.close(self._segments.popitem()[1])
