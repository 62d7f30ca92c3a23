"""What a brick remembers of its files: how each looked when all copies were last known to be equal. It is a database of
its own below `.glusterfs`, which may be deleted at any time.

Why no extended attribute of the file: to set one moves the ctime, which is a part of the row, and `cp -a` would copy it
to another file.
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
"""So many rows are written in one transaction. Those that a killed process has not written are not known."""

_SCHEMA = """
CREATE TABLE IF NOT EXISTS files (gfid BLOB PRIMARY KEY, row BLOB NOT NULL, followed INTEGER NOT NULL) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS followed ON files (followed) WHERE followed > 0;
"""

if TYPE_CHECKING:
    import sqlite3

log = logging.getLogger("volgraph.posix")


@define(eq=False)
class LastEqualOnDisk(LastEqualRecord):
    """`fd` is the brick's `.glusterfs` directory. `exists` tells whether the brick has a file.

    The database is opened when it is first needed. An error of it is no error of the brick: nothing is known then, and
    a damaged database is begun anew.
    """

    disk: Disk
    fd: int
    exists: Callable[[Gfid], bool]
    _database: sqlite3.Connection | None = field(init=False, default=None)
    _unusable: bool = field(init=False, default=False)
    _unwritten: int = field(init=False, default=0)
    """The number of rows in the open transaction."""
    _swept: Gfid = field(init=False, default=NULL_GFID)
    """The rows up to here were looked at: does the brick still have their files?"""

    def _row(self, gfid: Gfid) -> Equality | None:
        if self._database is None and not self._is_there():
            return None
        found = self._do("SELECT row FROM files WHERE gfid = ?", gfid)
        with suppress(OSError):  # a later version of volgraph has written it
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
        """End the transaction. Before that, look at twice as many rows as were written, and delete those of files that
        are gone. So these never become many, and the removal of a file costs nothing here."""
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
        """Run a statement, and return its rows. After an error there are none."""
        import sqlite3  # here and below: a program that only reads does without it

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
        """Nothing more is known until the brick is opened again. A damaged database is removed: the next one is new."""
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
