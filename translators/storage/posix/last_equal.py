"""The baseline table of storage/posix: each file's stat signature when all replicas were last known to be equal.

The table is a separate database below `.glusterfs`, and may be deleted at any time. An xattr would not work: setting
one changes the ctime, which is part of the row, and `cp -a` would copy it to another file.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from volgraph.graph import NULL_GFID, Gfid
from volgraph.graph.disk import Disk
from volgraph.graph.last_equal import Equality
from volgraph.graph.lazy_attrs import define, field

from ..last_equal import LastEqualRecord
from .places import itself

FILE_NAME = "volgraph.last-equal"

TOGETHER = 1000
"""The number of rows per transaction. A killed process loses its uncommitted rows."""

_SCHEMA = """
CREATE TABLE IF NOT EXISTS files (gfid BLOB PRIMARY KEY, row BLOB NOT NULL, followed INTEGER NOT NULL) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS followed ON files (followed) WHERE followed > 0;
"""

if TYPE_CHECKING:
    import sqlite3

log = logging.getLogger("volgraph.posix")


@define(eq=False)
class LastEqualOnDisk(LastEqualRecord):
    """Baselines in SQLite. `fd` is the brick's `.glusterfs` directory; `exists` tests whether a file still exists.

    The database is opened on first use. A database error is not a brick error: the baselines are then unknown, and a
    corrupt database is replaced by an empty one.
    """

    disk: Disk
    fd: int
    exists: Callable[[Gfid], bool]
    _database: sqlite3.Connection | None = field(init=False, default=None)
    _unusable: bool = field(init=False, default=False)
    _unwritten: int = field(init=False, default=0)
    """The number of rows in the open transaction."""
    _swept: Gfid = field(init=False, default=NULL_GFID)
    """The garbage collection cursor: rows up to this gfid have been checked for deleted files."""

    def _row(self, gfid: Gfid) -> Equality | None:
        if self._database is None and not self._is_there():
            return None
        found = self._do("SELECT row FROM files WHERE gfid = ?", gfid)
        with suppress(OSError):  # written by a later version of volgraph
            return Equality.unpack(found[0][0]) if found else None
        return None

    def _store(self, gfid: Gfid, row: Equality, followed_ns: int) -> None:
        if not self._unwritten:
            self._do("BEGIN")
        self._do("INSERT OR REPLACE INTO files VALUES (?, ?, ?)", gfid, row.pack(), followed_ns)
        self._unwritten += 1
        if followed_ns or self._unwritten >= TOGETHER:
            self._write()

    def _followed_since(self, time_ns: int) -> int:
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
        import sqlite3  # imported lazily, here and below: a process that only reads does not need it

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
        import sqlite3

        log.warning(
            ".glusterfs/%s: %s: until the next heal --verify, edits on this disk are conflicts", FILE_NAME, error
        )
        self._unusable = True
        if getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CORRUPT):
            for name in (FILE_NAME, FILE_NAME + "-wal"):
                with suppress(OSError):
                    self.disk.unlink(name, dir_fd=self.fd)

    def close(self) -> None:
        if self._unwritten:
            self._write()
        if self._database is not None:
            with suppress(self._database.Error):
                self._database.close()
