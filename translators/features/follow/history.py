"""The history of the index: which row each path had at which time, and the rules that shorten it.

The same calls build it when a segment is written and when it is read, so every process arrives at the same history.
`time`, `since`, `until` and `horizon` are sequence numbers of states, and say nothing about dates or durations. Nothing
here does I/O on the target. A method that returns `Iterator[None]` does a little work for each step, so that the caller
can yield to the event loop.

| table | contents |
|---|---|
| `versions` | every saved row, past or current; one without fields is a gap that thinning has left |
| `states` | each commit that changed something, with its clock readings |
| `strays` | the objects that no row identifies, and when they were found |
"""

import json
from collections.abc import Iterator
from typing import Any, NamedTuple

from .catalog import PAGE_ROWS, TIME_MAX, Catalog, Row, parse_row
from .clocks import SPACING_NS, UNDATED, Reading, State

THIN_AFTER_NS = 3600 * 10**9
"""Every version stays for this long after it was replaced."""
STABLE_NS = 600 * 10**9
"""A version that lasted this long is never thinned."""
GRID_NS = 3600 * 10**9
"""The state at each multiple of this time is never thinned."""
JITTER_NS = 10**9
"""A clock that goes back by less than this leaves the labels in order."""
UNKNOWN = -1
"""The `pending` of a state that depends on a lost segment."""
CURRENT = TIME_MAX
"""The `until` of a current version in the table."""
KEYS_MAX = 10


class Version(NamedTuple):
    path: bytes
    since: int
    until: int | None
    """When it was replaced or removed, or None for the current version."""
    row: Row


class Gap(NamedTuple):
    """A period for which the versions of a file have been thinned."""

    path: bytes
    since: int
    until: int


class Stray(NamedTuple):
    """An object that no row identifies. It may be the last copy of a file, so it is kept like an old version."""

    key: str
    since: int
    """The sender's clock when it was found. The stored record requires it, but expiry goes by `age`."""
    age: int


type Record = State | Version | Gap | Stray


class History:
    def __init__(self, catalog: Catalog) -> None:
        self._catalog, self._run, self._one = catalog, catalog.run, catalog.one
        self.horizon = 0
        """The versions that ended by this time have expired."""
        self._thinned_until = 0

    def _ordered(
        self, order: str, columns: str, table: str, where: str = "1", *values: object, after: str = "1"
    ) -> Iterator[Any]:
        """Yield the columns `order`, which must identify a row, and `columns`. `after` bounds the first page."""
        width, last = order.count(",") + 1, ()
        while page := self._run(
            f"SELECT {order}, {columns} FROM {table} WHERE {after} AND {where} ORDER BY {order} LIMIT {PAGE_ROWS}",
            (*last, *values),
        ).fetchall():
            yield from page
            after, last = f"({order}) > ({', '.join('?' * width)})", page[-1][:width]

    # --- recording ----------------------------------------------------------------------------------------------------

    def set_row(self, path: bytes, row: Row | None, time: int) -> bool:
        """Record the current row of a path, or its removal. Return whether a restore would see a difference."""
        found = self._one("SELECT since, fields FROM versions WHERE path = ? AND until = ?", path, CURRENT)
        since, old = (found[0], parse_row(found[1])) if found else (time, None)
        is_same = old.is_same_version(row) if old and row else old is row
        if old and not is_same:
            self._run("UPDATE versions SET until = ? WHERE path = ? AND since = ?", (time, path, since))
        if row is not None:
            self.add(Version(path, since if is_same else time, None, row))
        return not is_same

    def add(self, record: Record) -> None:
        """Add a record. Adding it again, as an interrupted snapshot does, changes nothing."""
        match record:
            case State():
                self._run("REPLACE INTO states VALUES (?, ?, ?, ?, ?, ?)", record)
            case Stray():
                self._run("REPLACE INTO strays VALUES (?, ?, ?)", record)
            case Version(path, since, until, row):
                values = (path, since, until or CURRENT, row.gfid, row.key, row.sha256, row.size, json.dumps(row))
                self._run("REPLACE INTO versions VALUES (?, ?, ?, ?, ?, ?, ?, ?)", values)
                self._catalog.identify(row.key, row.etag, row.sha256, row.size)
                if until is None:
                    self.drop_stray(row.key)
            case Gap():
                self._add_gap(*record)

    def _add_gap(self, path: bytes, since: int, until: int) -> None:
        """Adjacent gaps merge, and the state between them goes unless another path changed then."""
        self._run("DELETE FROM versions WHERE path = ? AND since = ?", (path, since))
        extend = "UPDATE versions SET until = ? WHERE path = ? AND until = ? AND fields IS NULL"
        if not self._run(extend, (until, path, since)).rowcount:
            self._run("INSERT INTO versions (path, since, until) VALUES (?, ?, ?)", (path, since, until))
        elif not self._one("SELECT 1 FROM versions WHERE since = ? OR until = ?", since, since):
            self._run("DELETE FROM states WHERE time = ? AND setback = 0", (since,))

    def drop_stray(self, key: str) -> None:
        self._run("DELETE FROM strays WHERE key = ?", (key,))

    def records(self) -> Iterator[Record]:
        """Yield everything, for a snapshot. The states come last, so that a reader knows of any damage before them."""
        for path, since, until, fields in self._ordered("path, since", "until, fields", "versions"):
            yield _version(path, since, until, fields) if fields else Gap(path, since, until)
        yield from self.strays()
        yield from self.all_states()

    # --- expiry and thinning ------------------------------------------------------------------------------------------

    @property
    def oldest_end(self) -> int | None:
        """The `until` of the version that expires next, if any has ended."""
        until: int | None = self._one("SELECT min(until) FROM versions WHERE until < ?", CURRENT)[0]
        return until

    @property
    def has_past(self) -> bool:
        """Whether anything is waiting to expire."""
        has_earlier_state = self._one("SELECT 1 FROM states LIMIT 1 OFFSET 1")
        return bool(has_earlier_state or self.oldest_end or self._one("SELECT 1 FROM strays"))

    def time_at_age(self, age: int) -> int:
        """Return the last state that was recorded by a credited age, or 0."""
        found = self._one("SELECT time FROM states WHERE age <= ? ORDER BY age DESC, time DESC", max(age, -TIME_MAX))
        return int(found[0]) if found else 0

    def expire(self, horizon: int) -> Iterator[None]:
        """Drop what is needed only for times before `horizon`. There is no step unless something is dropped."""
        self.horizon = max(self.horizon, horizon)
        versions = "versions WHERE rowid IN (SELECT rowid FROM versions WHERE until <= ? LIMIT 100)"
        states = "states WHERE time IN (SELECT time FROM states WHERE time <= ? ORDER BY time DESC LIMIT 500 OFFSET 1)"
        for expired in (versions, states):
            while self._run(f"DELETE FROM {expired}", (self.horizon,)).rowcount:
                yield

    def thin(self, age: int) -> Iterator[Gap | None]:
        """Examine each version that has become old enough. Yield the gap that is to replace it, or None."""
        after, end = f"until > {self._thinned_until}", self.time_at_age(age - THIN_AFTER_NS)
        due = self._ordered("until, path", "since, fields", "versions", "until <= ?", end, after=after)
        for until, path, since, fields in due:
            gap = Gap(path, since, until)
            yield gap if fields and self._is_brief(gap) and self._is_intermediate(gap, parse_row(fields)) else None
        self._thinned_until = end

    def _is_brief(self, gap: Gap) -> bool:
        """Return whether a period is short by every clock, and includes no full hour."""
        first, last = self.state_at(gap.since), self.state_at(gap.until)
        if first is None or last is None or first.setback or last.setback:
            return False
        gap_ns, drift = last.label - first.label, abs((last.skew or 0) - (first.skew or 0))
        is_short = 0 < gap_ns < STABLE_NS - drift and last.age - first.age < STABLE_NS
        return is_short and (first.label - 1) // GRID_NS == (last.label - 1) // GRID_NS

    def _is_intermediate(self, gap: Gap, row: Row) -> bool:
        """Return whether a version of a file lies between two others, and its object has made way for them.

        One that an older version has replaced does not count, because a restore must not shorten the history.
        """
        has_earlier = self._one("SELECT 1 FROM versions WHERE path = ? AND until = ?", gap.path, gap.since)
        later = self._one("SELECT fields FROM versions WHERE path = ? AND since = ? AND size > 0", gap.path, gap.until)
        has_later = later and parse_row(later[0]).mtime >= row.mtime
        is_in_place = row.key.encode() == gap.path and self._catalog.is_intact(row)  # other paths may rely on it
        was_stable = row.ctime and row.seen - row.ctime >= STABLE_NS  # on the volume, before it could be sent
        return bool(row.key and not was_stable and has_earlier and has_later and not is_in_place)

    # --- states and versions ------------------------------------------------------------------------------------------

    @property
    def latest(self) -> State | None:
        found = self._one("SELECT * FROM states ORDER BY time DESC LIMIT 1")
        return found and State(*found)

    def next_time(self, now: int) -> int:
        """Return the sequence number for a new state."""
        return max(now, self.latest.time + SPACING_NS if self.latest else 1)

    def next_age(self, reading: Reading) -> int:
        return max(reading.age, self.latest.age) if self.latest else reading.age

    def next_state(self, reading: Reading, pending: int, setback: int) -> State:
        """Return a state to follow the latest, with a label that no other has."""
        label, latest = reading.wall, self.latest
        if latest and label > latest.label - JITTER_NS:
            label = max(label, latest.label + SPACING_NS)
        while self._one("SELECT 1 FROM states WHERE label > ? AND label < ?", label - SPACING_NS, label + SPACING_NS):
            label += SPACING_NS
        time = self.next_time(max(reading.wall, self.horizon + 1))
        return State(time, pending, label, self.next_age(reading), reading.skew, setback)

    def inferred_state(self, time: int, pending: int) -> State:
        """Return a state for which no clock readings are stored, because its record is lost or has no `label`."""
        before = self.state_at(time)
        if before is None:
            return State(time, pending, time, time)
        if before.time == time:
            return before._replace(pending=pending)
        step = time - before.time
        age = min(before.age + step, max(before.age, time))
        if step == SPACING_NS and pending == UNKNOWN:
            return State(time, pending, before.label + step, age, before.skew)
        return State(time, pending, time, age, setback=UNDATED if step == SPACING_NS else 0)

    @property
    def highest_label(self) -> int:
        return int(self._one("SELECT max(label) FROM states")[0] or 0)

    def label_at(self, time: int) -> int:
        return state.label if (state := self.state_at(time)) else time

    def all_states(self) -> Iterator[State]:
        return map(State._make, self._ordered("time", "pending, label, age, skew, setback", "states"))

    def state_at(self, time: int) -> State | None:
        found = self._one("SELECT * FROM states WHERE time <= ? ORDER BY time DESC LIMIT 1", time)
        return found and State(*found)

    def gaps(self, top: bytes) -> Iterator[Gap]:
        """Yield the gaps at or below a path, oldest first."""
        every_gap = self._ordered("since, path", "until", "versions INDEXED BY versions_gaps", "fields IS NULL")
        return (Gap(path, since, until) for since, path, until in every_gap if is_within(path, top))

    def row_before(self, gap: Gap) -> Row | None:
        """Return the last version before a gap, unless it has expired."""
        sql = "SELECT fields FROM versions WHERE path = ? AND since < ? AND fields NOT NULL ORDER BY since DESC LIMIT 1"
        found = self._one(sql, gap.path, gap.since)
        return found and parse_row(found[0])

    def states(self, top: bytes = b"") -> Iterator[State]:
        """Yield the states, oldest first, in which no file at or below `top` has been thinned."""
        gaps = self.gaps(top)
        gap, thinned_until = next(gaps, None), 0
        for state in self.all_states():
            while gap is not None and gap.since <= state.time:
                thinned_until, gap = max(thinned_until, gap.until), next(gaps, None)
            if state.time >= thinned_until and state.pending != UNKNOWN:
                yield state

    def versions(self, path: bytes | None = None) -> Iterator[Version]:
        """Yield the versions of one path or of all, oldest first. None begins before the oldest state."""
        oldest = self._one("SELECT min(time) FROM states")[0] or 0
        where = () if path is None else ("path = ?", path)
        for each, since, until, fields in self._ordered("path, since", "until, fields", "versions", *where):
            if fields:
                yield _version(each, max(since, oldest), until, fields)

    def check_out(self, time: int = CURRENT - 1) -> Iterator[None]:
        """Replace the catalog's rows with those of a time, by default the present."""
        yield from self._catalog.forget_rows()
        columns = "until, gfid, key, fields"
        for count, (path, since, until, *row) in enumerate(self._ordered("path, since", columns, "versions")):
            if row[-1] and since <= time < until:
                self._catalog.row_count += self._run("REPLACE INTO rows VALUES (?, ?, ?, ?)", (path, *row)).rowcount
            if count % PAGE_ROWS == 0:
                yield

    # --- what the history needs of the target -------------------------------------------------------------------------

    def newest_with_key(self, key: str) -> Version | None:
        sql = "SELECT path, since, until, fields FROM versions WHERE key = ? ORDER BY until DESC LIMIT 1"
        found = self._one(sql, key)
        return found and _version(*found)

    def size_of(self, sha256: str, past_only: bool = False) -> int | None:
        """Return the size of some contents, or None if no version has them."""
        found = self._one("SELECT size FROM versions WHERE sha256 = ? AND until <= ?", sha256, CURRENT - past_only)
        return None if found is None else int(found[0])

    def has_size(self, size: int, gfid: str | None = None) -> bool:
        """Return whether a version of one file, or of any, has this size."""
        if gfid is None:
            return bool(self._one("SELECT 1 FROM versions WHERE size = ?", size))
        return bool(self._one("SELECT 1 FROM versions WHERE size = ? AND gfid = ?", size, gfid))

    def keys_of(self, sha256: str) -> list[str]:
        """Return some existing keys that have had these contents, and are not known to have others now."""
        sql = """SELECT DISTINCT key FROM versions CROSS JOIN objects USING (key)
            WHERE versions.sha256 = ? AND coalesce(objects.sha256, versions.sha256) = versions.sha256
            ORDER BY until DESC LIMIT ?"""
        return [key for (key,) in self._run(sql, (sha256, KEYS_MAX))]

    def being_replaced(self, sha256: str) -> list[Row]:
        """Return some current versions with these contents that may end with one of the next commits."""
        sql = """SELECT fields FROM versions WHERE sha256 = ? AND until = ?
            AND (path IN (SELECT path FROM todo) OR path IN (SELECT path FROM unsaved)) LIMIT ?"""
        return [parse_row(fields) for (fields,) in self._run(sql, (sha256, CURRENT, KEYS_MAX))]

    def strays(self) -> Iterator[Stray]:
        return map(Stray._make, self._ordered("key", "since, age", "strays"))

    def stray(self, key: str) -> Stray | None:
        found = self._one("SELECT * FROM strays WHERE key = ?", key)
        return found and Stray(*found)


def _version(path: bytes, since: int, until: int, fields: str) -> Version:
    return Version(path, since, None if until == CURRENT else until, parse_row(fields))


def is_within(path: bytes, top: bytes) -> bool:
    return not top or (path + b"/").startswith(top + b"/")
