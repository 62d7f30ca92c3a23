"""The working state, in a temporary SQLite database, so that memory does not grow with the number of files.

| table | contents |
|---|---|
| `tree` | the volume, as last scanned |
| `rows` | the index: what the target has, or is about to be told |
| `objects` | the listing of the target, with the hash and size of the contents where they are known |
| `unlisted` | the hashes and sizes of objects that the listing lacks; they may be back when the cache is next used |
| `todo` | the paths at which `tree` and `rows` may differ |
| `unsaved` | the paths whose row is not in an index segment yet |
| `garbage` | the objects that may have become unused |
| `retained` | the unused objects that the history needs |
| `notes` | the history records that are not in an index segment yet |
| `versions`, `states`, `strays` | see `history` |

Paths are bytes without a leading slash, and the root is empty. No statement visits more than a page of rows, because it
runs on the event loop. The iterators tolerate changes to their table.
"""

import json
import sqlite3
import stat
from collections.abc import Iterator
from enum import IntEnum
from typing import Any, NamedTuple

from volgraph.graph import Gfid, Iatt

from .helpers import parent_of

PAGE_ROWS = 200
SMALL_BYTES = 256 * 1024
SETTLE_NS = 2 * 10**9
"""The tolerance for coarse timestamps, and for the difference between the clocks of replicas."""
TIME_MAX = (1 << 63) - 1

SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA synchronous = OFF;
PRAGMA temp_store = FILE;
PRAGMA cache_size = -16000;
CREATE TABLE tree (path PRIMARY KEY, gfid, mode, size, mtime, ctime, parent, listing, stamp) WITHOUT ROWID;
CREATE INDEX tree_gfid ON tree (gfid);
CREATE INDEX tree_parent ON tree (parent);
CREATE INDEX tree_listing ON tree (listing) WHERE listing > 0;
CREATE TABLE rows (path PRIMARY KEY, gfid, key, fields) WITHOUT ROWID;
CREATE INDEX rows_gfid ON rows (gfid);
CREATE INDEX rows_key ON rows (key);
CREATE TABLE objects (key PRIMARY KEY, etag, sha256, size, stamp) WITHOUT ROWID;
CREATE INDEX objects_sha256 ON objects (sha256) WHERE sha256 IS NOT NULL;
CREATE TABLE unlisted (sha256, size, key, etag);
CREATE TABLE todo (path PRIMARY KEY, lane, size, since, stamp, forced, attempts, retry_at, reason, cause) WITHOUT ROWID;
CREATE INDEX todo_lane ON todo (lane);
CREATE INDEX todo_since ON todo (since);
CREATE INDEX todo_skipped ON todo (path) WHERE reason != '';
CREATE INDEX todo_cause ON todo (cause) WHERE cause != '';
CREATE TABLE unsaved (path PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE garbage (key PRIMARY KEY, stamp, is_ours) WITHOUT ROWID;
CREATE TABLE retained (key PRIMARY KEY, size) WITHOUT ROWID;
CREATE TABLE notes (record);
CREATE TABLE versions (path, since, until, gfid, key, sha256, size, fields);
CREATE UNIQUE INDEX versions_path ON versions (path, since);
CREATE INDEX versions_since ON versions (since);
CREATE INDEX versions_until ON versions (until, path);
CREATE INDEX versions_key ON versions (key, until);
CREATE INDEX versions_sha256 ON versions (sha256, until);
CREATE INDEX versions_size ON versions (size, gfid);
CREATE INDEX versions_gaps ON versions (since, path) WHERE fields IS NULL;
CREATE TABLE states (time PRIMARY KEY, pending, label, age, skew, setback) WITHOUT ROWID;
CREATE INDEX states_label ON states (label);
CREATE INDEX states_age ON states (age);
CREATE TABLE strays (key PRIMARY KEY, since, age) WITHOUT ROWID;
BEGIN;
"""
_INDEX_TABLES = {
    "versions": ("rowid", "*", "1"),
    "states": ("time", "*", "1"),
    "strays": ("key", "*", "1"),
    "objects": ("key", "sha256, size, key, etag", "sha256 NOT NULL"),
    "unlisted": ("rowid", "*", "1"),
}
"""Everything that applying a segment writes: each table with its primary key, the columns, and a filter of rows."""


class Entry(NamedTuple):
    """An object of the volume at one path. Times are in nanoseconds."""

    path: bytes
    gfid: bytes
    mode: int
    size: int
    """0 for anything but a regular file."""
    mtime: int
    ctime: int

    @classmethod
    def of(cls, path: bytes, iatt: Iatt) -> Entry:
        size = iatt.size if iatt.is_file else 0
        return cls(path, bytes(iatt.gfid), iatt.mode, size, _clamped(iatt.mtime_ns), _clamped(iatt.ctime_ns))

    @property
    def is_dir(self) -> bool:
        return stat.S_ISDIR(self.mode)


def _clamped(time_ns: int) -> int:
    return max(-TIME_MAX, min(time_ns, TIME_MAX))


class Row(NamedTuple):
    """The index's record of one path. docs/design/follow.md describes the fields."""

    gfid: str
    mode: int
    uid: int
    gid: int
    mtime: int
    seen: int
    size: int = 0
    rdev: int = 0
    xattrs: tuple[tuple[str, str], ...] = ()
    target: str = ""
    sha256: str = ""
    key: str = ""
    etag: str = ""
    ctime: int = 0
    suspect: int = 0

    @property
    def is_dir(self) -> bool:
        return stat.S_ISDIR(self.mode)

    def is_same_version(self, other: Row) -> bool:
        """Return whether two rows restore alike."""
        return self == other._replace(
            seen=self.seen, key=self.key, etag=self.etag, ctime=self.ctime, suspect=self.suspect
        )

    def resembles(self, entry: Entry) -> bool:
        """Return whether a listing shows no difference. Each replica has slightly different times."""
        is_same = (self.gfid, self.mode, self.size) == (entry.gfid.hex(), entry.mode, entry.size)
        return is_same and abs(_clamped(self.mtime) - entry.mtime) < SETTLE_NS

    def is_current(self, entry: Entry, now: int) -> bool:
        """Return whether the object is known to be unchanged: its last change lies well before the row was made."""
        if self.seen > now + SETTLE_NS and entry.ctime != self.ctime:  # made with a clock that may have been ahead
            return False
        return self.resembles(entry) and entry.ctime < self.seen - SETTLE_NS and not self.suspect

    def has_times_of(self, later: Row) -> bool:
        """Return whether the size, the mtime and the ctime of a later row of a file all deny that it was written."""
        is_untouched = later.ctime > 0 and (later.ctime == self.ctime or later.ctime < self.seen - SETTLE_NS)
        is_alike = (self.gfid, self.size, self.mtime) == (later.gfid, later.size, later.mtime)
        return is_alike and (is_untouched or bool(self.suspect))  # a chmod or a rename does not clear a suspicion


class ListingState(IntEnum):
    """The state of a directory in `tree`."""

    DONE = 0
    DUE = 1
    FAILED = 2


class Lane(IntEnum):
    """The kind of work for a path. Each kind has its own workers."""

    REMOVED = 0
    SMALL = 1
    LARGE = 2


class Todo(NamedTuple):
    path: bytes
    lane: int
    size: int
    since: int
    """When the target began to lack this change."""
    stamp: int
    """Orders the calls of `mark`. It shows whether the path was marked again during its upload."""
    forced: bool = False
    """Compare the contents, whatever the timestamps suggest."""
    attempts: int = 0
    retry_at: float = 0.0
    reason: str = ""
    """Why the last attempt was given up."""
    cause: str = ""
    """The problem code of that reason, if only the operator can remove it."""


class Catalog:
    def __init__(self) -> None:
        self._db = sqlite3.connect("", isolation_level=None, check_same_thread=False)
        self._db.executescript(SCHEMA)
        self.run = self._db.execute
        self.stamp = 0
        self.row_count = self.todo_count = self.todo_bytes = self.retained_bytes = 0

    def close(self) -> None:
        self._db.close()

    def next_stamp(self) -> int:
        self.stamp += 1
        return self.stamp

    def one(self, sql: str, *values: object) -> Any:
        return self.run(sql, values).fetchone()

    def _pages(self, select: str, where: str = "1", *values: object, start: bytes | str = b"") -> Iterator[Any]:
        """Yield rows in the order of their first column, which is the primary key, beginning at `start`."""
        compare = ">="
        while True:
            sql = f"{select} WHERE {where} AND {'key' if isinstance(start, str) else 'path'} {compare} ? ORDER BY 1"
            page = self.run(f"{sql} LIMIT {PAGE_ROWS}", (*values, start)).fetchall()
            yield from page
            if len(page) < PAGE_ROWS:
                return
            start, compare = page[-1][0], ">"

    # --- tree ---------------------------------------------------------------------------------------------------------

    _ENTRIES = "SELECT path, gfid, mode, size, mtime, ctime FROM tree"

    def entry(self, path: bytes) -> Entry | None:
        found = self.one(f"{self._ENTRIES} WHERE path = ?", path)
        return found and Entry(*found)

    def entries(self) -> Iterator[Entry]:
        return map(Entry._make, self._pages(self._ENTRIES))

    def entries_reversed(self) -> Iterator[Entry]:
        """Yield all entries, each directory after its entries."""
        page = self.run(f"{self._ENTRIES} ORDER BY 1 DESC LIMIT 1").fetchall()
        while page:
            yield from map(Entry._make, page)
            page = self.run(
                f"{self._ENTRIES} WHERE path < ? ORDER BY 1 DESC LIMIT {PAGE_ROWS}", page[-1][:1]
            ).fetchall()

    def entries_of(self, gfid: Gfid | bytes) -> Iterator[Entry]:
        return map(Entry._make, self._pages(self._ENTRIES, "gfid = ?", bytes(gfid)))

    def entries_below(self, path: bytes) -> Iterator[Entry]:
        return map(Entry._make, self._pages(self._ENTRIES, "path < ?", path + b"0", start=path + b"/"))

    def children(self, directory: bytes) -> Iterator[tuple[bytes, int]]:
        """Yield the path of each entry of a directory, and the stamp of its last `set_entry`."""
        return self._pages("SELECT path, stamp FROM tree", "parent = ?", directory)

    def set_entry(self, entry: Entry, listing: ListingState | None = ListingState.DONE) -> None:
        """Add or replace an entry. With None, a directory keeps its listing state."""
        if listing is None:
            (listing,) = self.one("SELECT listing FROM tree WHERE path = ?", entry.path)
        values = (*entry, parent_of(entry.path) if entry.path else None, int(listing), self.next_stamp())
        self.run("REPLACE INTO tree VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", values)

    def drop_entry(self, path: bytes) -> None:
        self.run("DELETE FROM tree WHERE path = ?", (path,))

    def set_listing(self, path: bytes, listing: ListingState) -> None:
        self.run("UPDATE tree SET listing = ? WHERE path = ?", (int(listing), path))

    def end_listing(self, path: bytes) -> None:
        """Note that a directory has been listed, unless one of its entries has failed."""
        self.run(
            f"UPDATE tree SET listing = {ListingState.DONE} WHERE path = ? AND listing = {ListingState.DUE}", (path,)
        )

    def next_directory(self, listing: ListingState) -> Entry | None:
        found = self.one(f"{self._ENTRIES} WHERE listing > 0 AND listing = ? LIMIT 1", int(listing))
        return found and Entry(*found)

    # --- rows and objects ---------------------------------------------------------------------------------------------

    def row(self, path: bytes) -> Row | None:
        found = self.one("SELECT fields FROM rows WHERE path = ?", path)
        return found and parse_row(found[0])

    def rows(self, top: bytes = b"") -> Iterator[tuple[bytes, Row]]:
        """Yield the rows at and below a path, each directory before its entries."""
        if top and (row := self.row(top)):
            yield top, row
        bounds = ("path < ?", top + b"0") if top else ()
        for path, fields in self._pages("SELECT path, fields FROM rows", *bounds, start=top and top + b"/"):
            yield path, parse_row(fields)

    def rows_of(self, gfid: str) -> Iterator[tuple[bytes, Row]]:
        return (
            (path, parse_row(fields)) for path, fields in self._pages("SELECT path, fields FROM rows", "gfid = ?", gfid)
        )

    def set_row(self, path: bytes, row: Row | None) -> None:
        self.row_count -= self.run("DELETE FROM rows WHERE path = ?", (path,)).rowcount
        if row is not None:
            self.run("INSERT INTO rows VALUES (?, ?, ?, ?)", (path, row.gfid, row.key, json.dumps(row)))
            self.row_count += 1
            self._release(row.key)

    def is_used(self, key: str) -> bool:
        return self.one("SELECT 1 FROM rows WHERE key = ? LIMIT 1", key) is not None

    def etag(self, key: str) -> str | None:
        found = self.one("SELECT etag FROM objects WHERE key = ?", key)
        return None if found is None else str(found[0])

    def is_intact(self, row: Row) -> bool:
        """Return whether the target has the object that a row describes, if it describes one."""
        return not row.key or self.etag(row.key) == row.etag

    def is_obstructed(self, key: str) -> bool:
        """Return whether another object is at an ancestor of a key, or below it. A file system cannot have both."""
        above = [key[:at] for at, char in enumerate(key) if char == "/"]
        below = self.one("SELECT 1 FROM objects WHERE key >= ? AND key < ? LIMIT 1", key + "/", key + "0")
        return below is not None or any(self.etag(each) is not None for each in above)

    def keys(self) -> Iterator[str]:
        return (key for (key,) in self._pages("SELECT key FROM objects", start=""))

    def set_object(self, key: str, etag: str | None) -> None:
        if etag is None:
            self.run("DELETE FROM objects WHERE key = ?", (key,))
        else:
            self.run("REPLACE INTO objects VALUES (?, ?, NULL, 0, 0)", (key, etag))

    _IDENTIFY = "UPDATE objects SET sha256 = ?, size = ? WHERE key = ? AND etag = ?"

    def identify(self, key: str, etag: str, sha256: str, size: int) -> None:
        """Record the contents of an object, if it still has this etag."""
        if key and not self.run(self._IDENTIFY, (sha256, size, key, etag)).rowcount:
            self.run("INSERT INTO unlisted VALUES (?, ?, ?, ?)", (sha256, size, key, etag))

    def sha256(self, key: str) -> str | None:
        """Return the hash of an object's contents: None if they are unknown, and "" if they match no version."""
        sha256: str | None = (self.one("SELECT sha256 FROM objects WHERE key = ?", key) or [None])[0]
        return sha256

    def size(self, key: str) -> int:
        """Return the size of an object's contents, or 0 if they are unknown."""
        return int((self.one("SELECT size FROM objects WHERE key = ?", key) or [0])[0])

    def key_with(self, sha256: str) -> str | None:
        key: str | None = (self.one("SELECT key FROM objects WHERE sha256 = ?", sha256) or [None])[0]
        return key

    def stamp_object(self, key: str, stamp: int) -> bool:
        """Note that a listing has shown an object. Return False if it had done so before."""
        return bool(self.run("UPDATE objects SET stamp = ? WHERE key = ? AND stamp < ?", (stamp, key, stamp)).rowcount)

    def object_count(self) -> int:
        return int(self.one("SELECT count(*) FROM objects")[0])

    def forget_target(self) -> Iterator[None]:
        """Empty the tables that describe the target, one page for each step of the iterator."""
        yield from self.forget_rows()
        yield from self._empty(unsaved="path", objects="key", garbage="key", retained="key", notes="rowid")
        yield from self._empty(versions="rowid", states="time", strays="key", unlisted="rowid")
        self.retained_bytes = 0

    def forget_rows(self) -> Iterator[None]:
        yield from self._empty(rows="path")
        self.row_count = 0

    def _empty(self, **primary_keys: str) -> Iterator[None]:
        for table, column in primary_keys.items():
            while self.run(f"DELETE FROM {table} WHERE {column} IN (SELECT {column} FROM {table} LIMIT 500)").rowcount:
                yield

    def export_index(self) -> Iterator[tuple[str, list[Any]]]:
        """Yield the result of applying the segments, as pages for `import_page`. They are valid with any listing."""
        for table, (key, columns, wanted) in _INDEX_TABLES.items():
            sql, last = f"SELECT {key}, {wanted}, {columns} FROM {table} WHERE {key} > ? ORDER BY 1 LIMIT ?", -1
            while page := self.run(sql, (last, PAGE_ROWS)).fetchall():  # a number sorts before any text
                yield table, [row[2:] for row in page if row[1]]
                last = page[-1][0]

    def import_page(self, table: str, rows: list[Any]) -> None:
        if table not in ("objects", "unlisted"):
            self._db.executemany(f"INSERT INTO {table} VALUES ({', '.join('?' * len(rows[0]))})", rows)
        elif self._db.executemany(self._IDENTIFY, rows).rowcount < len(rows):
            for sha256, size, key, etag in rows:
                self.identify(key, etag, sha256, size)

    # --- unsaved and garbage ------------------------------------------------------------------------------------------

    def set_unsaved(self, path: bytes, is_unsaved: bool = True) -> None:
        self.run("REPLACE INTO unsaved VALUES (?)" if is_unsaved else "DELETE FROM unsaved WHERE path = ?", (path,))

    def unsaved(self) -> Iterator[bytes]:
        return (path for (path,) in self._pages("SELECT path FROM unsaved"))

    def is_unsaved(self, path: bytes) -> bool:
        return self.one("SELECT 1 FROM unsaved WHERE path = ?", path) is not None

    def add_note(self, record: bytes) -> None:
        self.run("INSERT INTO notes VALUES (?)", (record,))

    def take_notes(self) -> Iterator[bytes]:
        while found := self.one("SELECT rowid, record FROM notes ORDER BY 1 LIMIT 1"):
            self.run("DELETE FROM notes WHERE rowid = ?", found[:1])
            yield found[1]

    def add_garbage(self, key: str, is_ours: bool = True) -> None:
        self._release(key)
        self.run("REPLACE INTO garbage VALUES (?, ?, ?)", (key, self.next_stamp(), is_ours))

    def garbage(self) -> Iterator[tuple[str, int, bool]]:
        """Yield each key, the stamp of its `add_garbage`, and whether a follower is known to have written it."""
        return self._pages("SELECT * FROM garbage", start="")

    def drop_garbage(self, key: str) -> None:
        self.run("DELETE FROM garbage WHERE key = ?", (key,))

    def retain(self, key: str, size: int) -> None:
        """Take an object out of the garbage, and count it as history."""
        self.drop_garbage(key)
        self.retained_bytes += size * self.run("INSERT OR IGNORE INTO retained VALUES (?, ?)", (key, size)).rowcount

    def retained(self) -> Iterator[str]:
        return (key for (key,) in self._pages("SELECT key FROM retained", start=""))

    def _release(self, key: str) -> None:
        if found := self.one("SELECT size FROM retained WHERE key = ?", key):
            self.run("DELETE FROM retained WHERE key = ?", (key,))
            self.retained_bytes -= found[0]

    # --- todo ---------------------------------------------------------------------------------------------------------

    def todo(self, path: bytes) -> Todo | None:
        found = self.one("SELECT * FROM todo WHERE path = ?", path)
        return found and Todo(*found)

    def todos(self, lane: Lane) -> Iterator[Todo]:
        return map(Todo._make, self._pages("SELECT * FROM todo", "lane = ?", int(lane)))

    def skipped(self) -> Iterator[Todo]:
        return map(Todo._make, self._pages("SELECT * FROM todo INDEXED BY todo_skipped", "reason != ''"))

    def skipped_for(self, cause: str) -> Iterator[Todo]:
        return map(Todo._make, self._pages("SELECT * FROM todo", "cause != '' AND cause = ?", cause))

    def oldest_todo(self) -> int | None:
        since: int | None = self.one("SELECT min(since) FROM todo")[0]
        return since

    def mark(self, path: bytes, entry: Entry | None, since: int, forced: bool = False) -> None:
        """Note that a path, which has this entry now, may differ on the target."""
        size = entry.size if entry else 0
        lane = Lane.REMOVED if entry is None else Lane.SMALL if size <= SMALL_BYTES else Lane.LARGE
        new = Todo(path, int(lane), size, since, self.next_stamp(), forced)
        if (old := self.todo(path)) is not None:
            new = new._replace(since=min(since, old.since), forced=forced or old.forced)
            if entry is not None:
                new = new._replace(attempts=old.attempts, retry_at=old.retry_at, reason=old.reason, cause=old.cause)
        self.set_todo(path, new)

    def set_todo(self, path: bytes, todo: Todo | None) -> None:
        if (old := self.one("SELECT size FROM todo WHERE path = ?", path)) is not None:
            self.run("DELETE FROM todo WHERE path = ?", (path,))
            self.todo_count, self.todo_bytes = self.todo_count - 1, self.todo_bytes - old[0]
        if todo is not None:
            self.run("INSERT INTO todo VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", todo)
            self.todo_count, self.todo_bytes = self.todo_count + 1, self.todo_bytes + todo.size


def parse_row(fields: str) -> Row:
    row = Row(*json.loads(fields))
    return row._replace(xattrs=tuple((name, value) for name, value in row.xattrs))
