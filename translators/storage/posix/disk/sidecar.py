"""The sidecar: gfids and `trusted.*` xattrs in one SQLite file, for a process that may not set them on files.

`user.*` xattrs are no substitute, because they cannot be set on symlinks, fifos or read-only files.

A row is valid only while it still describes the object at hand. The type and inode number must match. The location must
match too, unless the object's handle is a hard link to it, which rules out reuse of the inode number.

A rename records the new location before it happens. The row also keeps the old location, because a power loss may undo
the rename. The row thus describes the object wherever a crash leaves it. It holds only two locations, so a directory's
previous rename is synced before the next one.

A change survives a process crash immediately, and a power loss after the next fsync, fsyncdir or O_SYNC write.

The write-ahead log outlasts the process and keeps `LOG_BYTES` allocated. Removals then work on a full disk, even if the
blocks that the ballast releases go to another program or to root's reserve.
"""

import errno
import os
import sqlite3
import stat as mode_bits
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from typing import Any, ClassVar

from attrs import define, field

from volgraph.graph import ROOT_GFID, Gfid, fail
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.syscalls import KEEP_SIZE
from volgraph.graph.status import Remedy, refusal
from volgraph.translators.storage.base import is_visible_xattr
from volgraph.translators.storage.changelog import index_of
from volgraph.translators.storage.strict.parking import PARKING_GFID

from .metadata import InodeMetadata
from .paths import NOWHERE, READ_DIRECTORY, Found, Place, Where

log = get_logger("posix")

FILE_NAME = "volgraph.sidecar"
LOG_BYTES = 256 << 10
NAME_MAX = 255
VALUE_MAX = 65536

FORMAT = 1
"""The schema version, stored as `user_version`."""

_SCHEMA = """
CREATE TABLE objects (
    gfid BLOB PRIMARY KEY, kind INTEGER NOT NULL, ino INTEGER NOT NULL UNIQUE,
    parent BLOB NOT NULL, name BLOB NOT NULL, other_parent BLOB, other_name BLOB
) WITHOUT ROWID;
CREATE TABLE xattrs (
    gfid BLOB NOT NULL, key BLOB NOT NULL, value BLOB NOT NULL, PRIMARY KEY (gfid, key)
) WITHOUT ROWID;
CREATE TABLE lent (gfid BLOB PRIMARY KEY, mode INTEGER NOT NULL, wider INTEGER NOT NULL) WITHOUT ROWID;
"""
_ERRNO = {sqlite3.SQLITE_FULL: errno.ENOSPC, sqlite3.SQLITE_READONLY: errno.EROFS}
_DAMAGED = frozenset((sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CORRUPT))
_TABLES = {"objects", "xattrs", "lent"}


@define(eq=False)
class SidecarMetadata(InodeMetadata):
    """Stores gfids and `trusted.*` xattrs in SQLite. Other xattrs stay on the objects.

    Opening raises EINVAL if a later version created the database, EUCLEAN if it is corrupt, and EACCES if it is not
    writable.
    """

    apart: ClassVar[bool] = True

    path: str
    read_only: bool = False
    _database: sqlite3.Connection = field(init=False)
    _log: int = field(init=False)
    """The descriptor of the write-ahead log. It is opened early, as the brick's user may lose access to the path."""
    _depth: int = field(init=False, default=0)

    def __attrs_post_init__(self) -> None:
        if not self.read_only:
            self._check_writable()
        with _OsErrors(opening=True):  # a read-only disk reads the whole database here
            self._database = self.disk.database(self.path)
        try:
            with _OsErrors(opening=True):
                # Only the brick's owner opens this file, so SQLite needs neither a shared memory file nor a lock per
                # statement.
                self._database.execute("PRAGMA locking_mode = EXCLUSIVE")
                self._database.execute("PRAGMA journal_mode = WAL")
                self._database.execute("PRAGMA synchronous = NORMAL")
                self._create_schema()
                if self.read_only:
                    self._database.execute("PRAGMA query_only = ON")
            self._log = -1 if self.read_only else self.disk.open(f"{self.path}-wal", os.O_RDWR)
        except BaseException as error:
            self._database.close()
            if isinstance(error, OSError) and error.errno == errno.EIO and not self.read_only:
                # SQLite reports a log that it cannot create as an I/O error. This raises the real one, such as ENOSPC.
                self.disk.close(self.disk.open(f"{self.path}-wal", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600))
            raise
        if not self.read_only:
            self._allocate_log()

    def _allocate_log(self) -> None:
        with best_effort(log):  # the disk is full, or cannot preallocate
            self.disk.fallocate(self._log, KEEP_SIZE, 0, LOG_BYTES)

    def _check_writable(self) -> None:
        """Raise EACCES or EROFS if the database is not writable. SQLite would open it silently and fail later."""
        for path in (self.path, f"{self.path}-wal"):
            with suppress(FileNotFoundError):
                self.disk.close(self.disk.open(path, os.O_RDWR))

    def _create_schema(self) -> None:
        """Create the tables of a new database, or check those of an existing one."""
        found = self._database.execute("PRAGMA user_version").fetchone()[0]
        there = {row[0] for row in self._database.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")}
        if found == FORMAT:
            if _TABLES - there:
                raise _damaged(f"it has no table {', '.join(sorted(_TABLES - there))}")
            return
        if found or there:
            raise _unusable(
                errno.EINVAL,
                f"the database has format {found}, and this version of volgraph supports only {FORMAT}",
                Remedy("open the brick with the version that created it, or a later one"),
            )
        self._database.executescript(f"BEGIN IMMEDIATE; {_SCHEMA} PRAGMA user_version = {FORMAT}; COMMIT;")

    # --- identity ----------------------------------------------------------------------------------------------------

    def claim(self, at: Where, st: os.stat_result, place: Place) -> tuple[Gfid, bool] | None:
        row = self._one(
            "SELECT gfid, kind, parent, name, other_parent, other_name FROM objects WHERE ino = ?", _ino(st)
        )
        if row is None or row[1] != mode_bits.S_IFMT(st.st_mode):
            return None
        is_parked = place[0] == PARKING_GFID and place[1].startswith(row[0].hex().encode())
        return Gfid(row[0]), is_parked or tuple(row[2:4]) == place or tuple(row[4:6]) == place

    def record(self, gfid: Gfid, at: Where, st: os.stat_result, place: Place, new: bool = False) -> None:
        with self.together():
            old = self._one("SELECT ino FROM objects WHERE gfid = ?", gfid)
            if old is not None and old[0] != _ino(st):
                self.forget(gfid)
            stale = self._one("SELECT gfid FROM objects WHERE ino = ?", _ino(st))
            if stale is not None and stale[0] != gfid:
                self.forget(Gfid(stale[0]))
            self._do(
                "INSERT OR REPLACE INTO objects (gfid, kind, ino, parent, name) VALUES (?, ?, ?, ?, ?)",
                gfid,
                mode_bits.S_IFMT(st.st_mode),
                _ino(st),
                *place,
            )

    def record_new(self, gfid: Gfid, at: Where, st: os.stat_result, place: Place, values: Mapping[str, bytes]) -> None:
        with self.together():
            super().record_new(gfid, at, st, place, values)

    def forget(self, gfid: Gfid) -> None:
        with self.together():
            self._do("DELETE FROM objects WHERE gfid = ?", gfid)
            self._do("DELETE FROM xattrs WHERE gfid = ?", gfid)

    def restore(self, gfid: Gfid, at: Where, st: os.stat_result, place: Place = NOWHERE) -> None:
        claim = self.claim(at, st, place)
        if claim is not None and claim[0] == gfid:
            return
        if mode_bits.S_ISDIR(st.st_mode) and (claim is not None or self.locations_of(gfid)):
            return  # a directory's handle is only a symlink, which does not identify the inode
        self.record(gfid, at, st, place)

    # --- copied bricks -----------------------------------------------------------------------------------------------

    def file_inodes(self, most: int) -> list[tuple[Gfid, int]]:
        """Return the gfid and inode number of up to `most` objects that are not directories."""
        rows = self._all("SELECT gfid, ino FROM objects WHERE kind != ? LIMIT ?", mode_bits.S_IFDIR, most)
        return [(Gfid(gfid), _unsigned(ino)) for gfid, ino in rows]

    def root_inodes(self, most: int) -> list[tuple[bytes, int]]:
        """Return the name and inode number of up to `most` entries of the root."""
        rows = self._all("SELECT name, ino FROM objects WHERE parent = ? LIMIT ?", ROOT_GFID, most)
        return [(name, _unsigned(ino)) for name, ino in rows]

    @contextmanager
    def renumbering(self) -> Iterator[None]:
        """Clear the object table so that the caller can record every object again, in one transaction.

        Within the context, `earlier_in` and `earlier_files` return the previous rows.
        """
        with self.together():
            self._do("CREATE TEMP TABLE earlier AS SELECT parent, name, kind, gfid, 0 AS is_other FROM objects")
            self._do(
                "INSERT INTO earlier SELECT other_parent, other_name, kind, gfid, 1 FROM objects"
                " WHERE other_parent IS NOT NULL"
            )
            self._do("CREATE INDEX temp.earlier_by_parent ON earlier (parent)")
            self._do("DELETE FROM objects")
            yield
            self._do("DROP TABLE earlier")

    def earlier_in(self, parent: Gfid) -> list[tuple[bytes, int, Gfid]]:
        """Return the name, type and gfid of each object that was recorded in a directory before `renumbering`.

        Current locations precede those from before a rename.
        """
        rows = self._all("SELECT name, kind, gfid FROM earlier WHERE parent = ? ORDER BY is_other", parent)
        return [(name, kind, Gfid(gfid)) for name, kind, gfid in rows]

    def earlier_files(self) -> list[tuple[Gfid, Place]]:
        """Return the gfid and location, before `renumbering`, of each object that is not a directory."""
        rows = self._all("SELECT gfid, parent, name FROM earlier WHERE kind != ? AND NOT is_other", mode_bits.S_IFDIR)
        return [(Gfid(gfid), (Gfid(parent), name)) for gfid, parent, name in rows]

    def gfids(self, after: Gfid, most: int) -> list[Gfid]:
        with _os_errors:
            rows = self._database.execute(
                "SELECT gfid FROM objects WHERE gfid > ? UNION SELECT gfid FROM xattrs WHERE gfid > ?"
                " ORDER BY gfid LIMIT ?",
                (after, after, most),
            ).fetchall()
        return [Gfid(row[0]) for row in rows]

    def locations_of(self, gfid: Gfid) -> list[Place]:
        row = self._one("SELECT parent, name, other_parent, other_name FROM objects WHERE gfid = ?", gfid)
        places = [] if row is None else [row[:2], row[2:]]
        return [(Gfid(parent), name) for parent, name in places if name is not None]

    def sync_earlier_move(self, found: Found) -> None:
        if not found.is_dir or len(set(self.locations_of(found.gfid))) < 2:
            return
        try:
            parent = self.disk.open(b".", READ_DIRECTORY, dir_fd=found.dir_fd)
        except PermissionError:  # the directory is not readable, so sync the whole file system
            self.disk.syncfs(self._log)
            return
        try:
            self.disk.fsync(parent)
        finally:
            self.disk.close(parent)

    def before_rename(self, found: Found, new: Place) -> None:
        if not found.hidden:
            self._do("UPDATE objects SET other_parent = ?, other_name = ? WHERE gfid = ?", *new, found.gfid)
            # No hard link could identify a directory after a power loss. The name of a parked one does.
            if found.is_dir and new[0] != PARKING_GFID:
                self.sync()

    def after_rename(self, found: Found, at: Where, old: Place, new: Place) -> None:
        if not found.hidden:
            self._do(
                "UPDATE objects SET parent = ?, name = ?, other_parent = ?, other_name = ? WHERE gfid = ?",
                *new,
                *old,
                found.gfid,
            )

    def rename_failed(self, found: Found) -> None:
        if not found.hidden:
            self._do("UPDATE objects SET other_parent = NULL, other_name = NULL WHERE gfid = ?", found.gfid)

    def _names_changed(self, gfid: Gfid, at: Where, gone: Place | None, come: Place | None) -> None:
        """Do nothing: a row holds one name, and an object with several has a handle that identifies its inode."""

    # --- widened modes -----------------------------------------------------------------------------------------------

    def lend(self, gfid: Gfid, mode: int, wider: int) -> None:
        self._do("INSERT OR REPLACE INTO lent VALUES (?, ?, ?)", gfid, mode, wider)

    def lent(self) -> dict[Gfid, tuple[int, int]]:
        with _os_errors:
            rows = self._database.execute("SELECT gfid, mode, wider FROM lent").fetchall()
        return {Gfid(gfid): (mode, wider) for gfid, mode, wider in rows}

    def taken_back(self, gfid: Gfid) -> None:
        self._do("DELETE FROM lent WHERE gfid = ?", gfid)

    # --- extended attributes -----------------------------------------------------------------------------------------

    def get(self, gfid: Gfid, at: Where, key: str) -> bytes | None:
        if not key.startswith("trusted."):
            return self._get(at, key)
        row = self._one("SELECT value FROM xattrs WHERE gfid = ? AND key = ?", gfid, os.fsencode(key))
        return None if row is None else row[0]

    def set(self, gfid: Gfid, at: Where, key: str, value: bytes, flags: int = 0) -> None:
        if not key.startswith("trusted."):
            self._set(at, key, value, flags)
            return
        if len(os.fsencode(key)) > NAME_MAX:
            raise fail(errno.ERANGE, key[:32])
        if len(value) > VALUE_MAX:
            raise fail(errno.E2BIG, key)
        if flags:
            known = self.get(gfid, at, key) is not None
            if flags & os.XATTR_CREATE and known:
                raise fail(errno.EEXIST, key)
            if flags & os.XATTR_REPLACE and not known:
                raise fail(errno.ENODATA, key)
        self._do("INSERT OR REPLACE INTO xattrs VALUES (?, ?, ?)", gfid, os.fsencode(key), bytes(value))

    def set_all(self, gfid: Gfid, at: Where, values: Mapping[str, bytes], flags: int = 0) -> None:
        with self.together() if len(values) > 1 else nullcontext():
            for key, value in values.items():
                self.set(gfid, at, key, value, flags)

    def remove(self, gfid: Gfid, at: Where, key: str) -> None:
        if not key.startswith("trusted."):
            self._remove(at, key)
        elif not self._do("DELETE FROM xattrs WHERE gfid = ? AND key = ?", gfid, os.fsencode(key)):
            raise fail(errno.ENODATA, key)

    def keys(self, gfid: Gfid, at: Where) -> list[str]:
        with _os_errors:
            rows = self._database.execute("SELECT key FROM xattrs WHERE gfid = ? ORDER BY key", (gfid,)).fetchall()
        on_object = [key for key in super().keys(gfid, at) if not key.startswith("trusted.")]
        return [os.fsdecode(row[0]) for row in rows] + on_object

    def all(self, gfid: Gfid, at: Where) -> dict[str, bytes]:
        found = self._kept(gfid)
        for key in super().keys(gfid, at):
            if not key.startswith("trusted.") and (value := self._get(at, key)) is not None:
                found[key] = value
        return {key: value for key, value in found.items() if is_visible_xattr(key)}

    def some(self, gfid: Gfid, at: Where, wanted: frozenset[str]) -> dict[str, bytes]:
        found = {key: value for key, value in self._kept(gfid).items() if key in wanted}
        on_object = ((key, self._get(at, key)) for key in wanted if not key.startswith("trusted."))
        return found | {key: value for key, value in on_object if value is not None}

    def counters(self, gfid: Gfid, at: Where) -> dict[str, bytes]:
        return {key: value for key, value in self._kept(gfid).items() if index_of(key) is not None}

    def counters_with_space(self, gfid: Gfid, at: Where, wanted: Mapping[str, bytes]) -> dict[str, bytes]:
        return self.counters(gfid, at)

    def reserving(self, gfid: Gfid, at: Where, values: Mapping[str, bytes], size: int) -> AbstractContextManager[None]:
        """Counters are in the database, so they need no space on the object."""
        return nullcontext()

    def _kept(self, gfid: Gfid) -> dict[str, bytes]:
        rows = self._all("SELECT key, value FROM xattrs WHERE gfid = ? ORDER BY key", gfid)
        return {os.fsdecode(key): value for key, value in rows}

    # --- the database ------------------------------------------------------------------------------------------------

    @contextmanager
    def together(self) -> Iterator[None]:
        """Run the changes in the context as one transaction. Nested contexts join the outermost one."""
        if self._depth == 0:
            self._whole("BEGIN IMMEDIATE")
        self._depth += 1
        try:
            yield
        except BaseException:
            self._depth -= 1
            if self._depth == 0 and self._database.in_transaction:
                self._do("ROLLBACK")
            raise
        self._depth -= 1
        if self._depth == 0:
            self._whole("COMMIT")

    def _whole(self, statement: str) -> None:
        """Begin or commit a transaction. After a failure, no transaction is open."""
        try:
            self._do(statement)
        except OSError:
            if self._database.in_transaction:
                self._do("ROLLBACK")
            raise

    def sync(self) -> None:
        if not self.read_only:
            self.disk.fsync(self._log)

    def free_space(self) -> None:
        """Checkpoint the write-ahead log, which otherwise grows to several megabytes, and cut it to `LOG_BYTES`."""
        if self._log < 0 or self._database.in_transaction:  # read-only, or closed
            return
        self._one("PRAGMA wal_checkpoint(RESTART)")
        self._one(f"PRAGMA journal_size_limit = {LOG_BYTES}")
        try:
            self._do(f"PRAGMA user_version = {FORMAT}")  # the limit takes effect at the next commit
        finally:
            self._one("PRAGMA journal_size_limit = -1")

    def close(self) -> None:
        with ExitStack() as last:
            last.callback(self._database.close)
            if self._log >= 0:
                last.callback(self.disk.close, self._log)
                with best_effort(log):  # the next start replays the log
                    self._retire_log()
                self._log = -1

    def _retire_log(self) -> None:
        """Checkpoint the log and keep its file. It is emptied only if its blocks can be allocated again."""
        with _os_errors:
            self._database.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE)
        space = self.disk.fstatvfs(self._log)
        if space.f_bavail * space.f_frsize < LOG_BYTES:
            self.free_space()
        else:
            self._one("PRAGMA wal_checkpoint(TRUNCATE)")
            self._allocate_log()

    def _one(self, statement: str, *values: object) -> Any:
        with _os_errors:
            return self._database.execute(statement, values).fetchone()

    def _all(self, statement: str, *values: object) -> list[Any]:
        with _os_errors:
            return self._database.execute(statement, values).fetchall()

    def _do(self, statement: str, *values: object) -> int:
        """Run a statement; return the number of changed rows."""
        with _os_errors:
            return self._database.execute(statement, values).rowcount


def _ino(st: os.stat_result) -> int:
    """Return the inode number as SQLite stores it: a signed 64-bit integer."""
    return st.st_ino if st.st_ino < 1 << 63 else st.st_ino - (1 << 64)


def _unsigned(ino: int) -> int:
    return ino % (1 << 64)


def _unusable(code: int, message: str, *remedies: Remedy) -> OSError:
    error = refusal(code, message, *remedies)
    error.filename = f".glusterfs/{FILE_NAME}"
    return error


def _damaged(how: str) -> OSError:
    return _unusable(
        errno.EUCLEAN,
        f"the database is damaged ({how})",
        Remedy("restore it from a backup"),
        Remedy("or replace the brick with a new one, and heal it or copy the old files into it through the volume"),
    )


@define
class _OsErrors:
    """A context that converts SQLite errors to `OSError`.

    It is a class because a generator-based context would cost as much as a short statement.
    """

    opening: bool

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, sqlite3.Error):
            code = getattr(error, "sqlite_errorcode", 0) & 0xFF
            if self.opening and code in _DAMAGED:
                raise _damaged(str(error)) from error
            raise fail(_ERRNO.get(code, errno.EIO), f"sidecar: {error}") from error


_os_errors = _OsErrors(opening=False)
