"""The read-only half of a restore: selects a state, verifies contents, and reports what is not whole."""

import errno
import hashlib
import re
import stat
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from volgraph.graph import Assumption, Translator, host
from volgraph.graph.following import (
    NOTES_MAX,
    RestoreNote,
    RestoreOutcome,
    RestorePoint,
    RestoreProgress,
    RestoreReport,
    RestoreRequest,
)
from volgraph.graph.linking.placement import placement_of
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.status import SPEC, Remedy, refusal, with_remedies
from volgraph.translators.common.encryption import Unsealer

from .catalog import Row
from .clocks import SPACING_NS, State, candidates
from .helpers import paced, reason_of
from .history import Version, is_within
from .state import volume_id
from .store import MARKER, META, OTHER, OTHER_KEY, Store, bytes_of, described_by, own_key
from .target import RESERVED, Archived, Metadata, Unlistable

log = get_logger("follow")

type Write = Callable[[bytes, int], Awaitable[object]]
"""Receives a piece of a file and its offset."""

FAILURES_MAX = 100
"""After this many failed downloads in a row, the target is taken to be offline."""
CANDIDATES_MAX = 8
"""The number of states that the error for an ambiguous time names."""
MISSED = (RestoreOutcome.EXISTS, RestoreOutcome.FAILED)
DAMAGED, MISSING = "it is damaged on the target", "it is missing on the target"
NO_CHECKSUM = "the index has no checksum for this version"
THINNED = "its version of that time has been thinned"
UNLISTED = "files that were uploaded but not yet indexed may be missing"
SHARDS = b".shard"
SHARD = re.compile(re.escape(SHARDS) + rb"/([0-9a-f-]{36})\.[0-9]+")
"""A block of `features/shard`, named after the gfid of its file."""


class Retrieval:
    """Serves one request. `volume` is the child of the `Follow` node."""

    def __init__(self, volume: Translator, store: Store, request: RestoreRequest, progress: RestoreProgress) -> None:
        self._volume, self._store, self._catalog = volume, store, store.catalog
        self._request, self._progress = request, progress
        self._uid, self._gid, _ = volume.graph.options.credentials()
        self._report = RestoreReport()
        self._noted = Counter[bool]()
        self._failures = 0
        self._is_target_offline = False
        self._listing_error: Unlistable | None = None
        self._sharded = set[str]()
        """The gfids of the files whose rows describe only their first block."""

    def _is_requested(self, path: bytes) -> bool:
        return is_within(path, self._request.path)

    def _note(self, outcome: RestoreOutcome, path: bytes, reason: str) -> None:
        self._report.missed += outcome in MISSED
        self._noted[outcome in MISSED] += 1
        if self._noted[outcome in MISSED] <= NOTES_MAX:
            self._report.notes.append(RestoreNote(outcome, path, reason))

    # --- the index ----------------------------------------------------------------------------------------------------

    async def _select_state(self) -> None:
        """Fill the catalog's rows with the requested state, and describe that in the report."""
        store, request, report = self._store, self._request, self._report
        self._listing_error = await _load(store, both_copies=request.check)
        if request.as_of is None:
            state = store.history.latest
            if self._listing_error is None:
                await run_concurrently(self._adopt, store.unindexed())
        else:
            state = await store.rewind(await self._state_as_of(round(request.as_of * 10**6) * 1000))
            await self._substitute_thinned(state.time)
        if state is not None:
            report.time = _seconds(state.label)
            if state.pending > 0:
                complete = (each for each in store.history.states(request.path) if not each.pending)
                last = max((each for each in complete if each.time < state.time), default=None)
                report.pending, report.last_complete = state.pending, _seconds(last.label) if last else None

    async def _state_as_of(self, as_of: int) -> State:
        """Return the last state up to a time. Errors: ENOENT, EINVAL (a wrong clock makes the time ambiguous)."""
        store, path = self._store, self._request.path
        states = [state async for state in paced(store.history.all_states())]
        found = await store.seams.blocking.run(candidates, states, as_of, store.seams.clock.time_ns())
        if len(found) > 1:
            raise _ambiguous(store, path, [state for state in found if state], as_of)
        if found[0] is None:
            raise refusal(errno.ENOENT, f"{store.location} has no state of that time", _listing(path))
        return found[0]

    async def _substitute_thinned(self, time: int) -> None:
        """Select the previous version of each file whose version at this time has been thinned."""
        history = self._store.history
        async for gap in paced(history.gaps(self._request.path)):
            if not gap.since <= time < gap.until:
                continue
            if (row := history.row_before(gap)) and row.key:
                self._catalog.set_row(gap.path, row)
                self._note(RestoreOutcome.FAILED, b"/" + gap.path, f"{THINNED}; the last one before it is used")
            else:
                self._note(RestoreOutcome.FAILED, b"/" + gap.path, f"{THINNED}; only later ones are stored")

    async def _note_gaps(self, everywhere: bool) -> None:
        """Note what the selected state may lack. With `everywhere`, include what only later states may lack."""
        store, path, report, latest = self._store, self._request.path, self._report, self._store.history.latest
        if everywhere or latest is None or report.time == _seconds(latest.label):
            await self._note_unidentified()
        if everywhere and self._listing_error is not None:  # a new owner would delete the files that were not seen
            self._note(RestoreOutcome.FAILED, b"/", f"{UNLISTED}: {reason_of(self._listing_error)}")
        for key, reason in store.damage.items():
            self._note(RestoreOutcome.FAILED, key.encode(), f"{reason}; files may be missing or outdated")
        if latest is None and not report.missed:
            self._note(RestoreOutcome.FAILED, META.encode(), "there is no index; files may be missing")
        if path and not report.missed and next(self._catalog.rows(path), None) is None:
            raise _not_found(store, path, report.pending)
        await self._note_split_files()

    async def _adopt(self, key: str) -> None:
        """Add a row for a file that a follower uploaded and did not index, or whose segment is damaged."""
        path, catalog = bytes_of(key), self._catalog
        if self._store.key is None and own_key(path) and self._is_requested(path) and catalog.row(path) is None:
            with suppress(FileNotFoundError):
                if MARKER in await self._store.target.get(key, None):
                    gfid, now = self._volume.seams.new_gfid().hex(), self._volume.seams.clock.time_ns()
                    catalog.set_row(path, Row(gfid, stat.S_IFREG | 0o600, self._uid, self._gid, now, 0, key=key))

    async def _note_unidentified(self) -> None:
        """An object with a random key and no row is from an interrupted round, or its segment is lost.

        The owner's running process knows its own uploads, such as those of the round that a restore has cancelled.
        """
        count, known = 0, self._store.new_keys
        if known and await volume_id(self._volume) != self._store.owner:
            known = set()
        async for key in paced(self._store.unindexed()):
            count += bool(OTHER_KEY.fullmatch(key)) and key not in known
        if count:
            reason = f"the index lacks {count:,} of these objects; files may be missing or outdated"
            self._note(RestoreOutcome.FAILED, OTHER.encode(), reason)

    async def _note_split_files(self) -> None:
        """The blocks in the index also reveal a `features/shard` on a client, or in an earlier spec."""
        async for path, _ in paced(self._catalog.rows(SHARDS)):
            if block := SHARD.fullmatch(path):
                self._sharded.add(block[1].decode().replace("-", ""))
        for gfid in sorted(self._sharded):
            for path in filter(self._is_requested, dict(self._catalog.rows_of(gfid))):
                self._note(RestoreOutcome.FAILED, b"/" + path, "it was sharded, and has only its first block")
        if splitter := _splitter_above(self._volume):
            self._note(RestoreOutcome.FAILED, b"/", f"{splitter} is above the off-site copy; files may be incomplete")

    # --- contents -----------------------------------------------------------------------------------------------------

    def _may_be_newer(self, row: Row) -> bool:
        """Return whether an upload that no segment has recorded may have replaced the object of a present row."""
        is_replaceable = self._request.as_of is None and not row.key.startswith(OTHER)
        return is_replaceable and self._catalog.etag(row.key) not in (None, row.etag)

    async def _was_replaced(self, row: Row) -> bool:
        """Like `_may_be_newer`, but ask the target. All etags differ after a target has been moved."""
        return self._may_be_newer(row) and _is_later(await self._store.target.get(row.key, None), row)

    async def _read(self, row: Row, key: str, write: Write | None, accept_newer: bool) -> Row:
        """Download and verify an object. Return `row`, or a new row if the object is newer than the index."""
        store, digest, size = self._store, hashlib.sha256(), 0
        unsealer = None if store.key is None else Unsealer(store.key)

        async def receive(data: bytes) -> None:
            nonlocal size
            if size + len(data) > row.size and not accept_newer:
                raise OSError(errno.EBADMSG, DAMAGED)
            digest.update(data)
            if write is not None:
                await write(data, size)
            size += len(data)
            self._report.bytes += len(data)
            self._progress(self._report)

        try:
            metadata = await store.target.get(key, lambda piece: receive(unsealer.update(piece) if unsealer else piece))
            await receive(unsealer.finish() if unsealer else b"")
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.EBADMSG):
                raise OSError(error.errno, MISSING if error.errno == errno.ENOENT else DAMAGED) from None
            self._failures += not isinstance(error, Archived)
            self._is_target_offline |= error.errno == errno.ENOTCONN or self._failures > FAILURES_MAX
            raise
        self._failures = 0
        if digest.hexdigest() == row.sha256:
            return row
        is_complete = metadata.get("size", str(size)) == str(size)  # a stored object may have no size
        if not (accept_newer and is_complete and _is_later(metadata, row)):
            raise OSError(errno.EBADMSG, DAMAGED)
        newer = described_by(metadata, row._replace(size=size, sha256=digest.hexdigest()))
        has_known_permissions = (newer.mode, newer.uid, newer.gid) == (row.mode, row.uid, row.gid)
        return newer if has_known_permissions else newer._replace(mode=newer.mode & ~0o077)  # metadata has no ACL

    def _is_fatal(self, error: OSError) -> bool:
        """Return whether all other files would fail too."""
        return self._is_target_offline or error.errno in (errno.ENOSPC, errno.EROFS)


class Check(Retrieval):
    """Reads both copies of each record, and the contents of every present and earlier version."""

    async def run(self) -> RestoreReport:
        await self._select_state()
        await self._note_gaps(everywhere=True)
        for key, reason in self._store.bad_copies.items():
            self._note(RestoreOutcome.FAILED, key.encode(), f"{reason}; its other copy is intact")
        self._catalog.run("CREATE TABLE checked (key, sha256, PRIMARY KEY (key, sha256)) WITHOUT ROWID")
        present = (Version(path, 0, None, row) for path, row in self._catalog.rows(self._request.path))
        await run_concurrently(self._check, present, cancel_on_error=True)
        earlier = (each for each in self._store.history.versions() if each.until is not None)
        await run_concurrently(self._check, earlier, cancel_on_error=True)
        return self._report

    async def _check(self, version: Version) -> None:
        """Check the object that a restore would use, and the others that can hold only these contents."""
        row = version.row
        if row.key and self._is_requested(version.path):
            keys = self._store.locations(row) or [row.key]
            await self._check_object(version, row.key if version.until is None else keys[0])
            for key in keys:
                if key.startswith(f"{RESERVED}/"):
                    await self._check_object(version, key)

    async def _check_object(self, version: Version, key: str) -> None:
        path, row, is_present = b"/" + version.path, version.row, version.until is None and key == version.row.key
        if not self._catalog.run("INSERT OR IGNORE INTO checked VALUES (?, ?)", (key, row.sha256)).rowcount:
            return
        try:
            found = await self._read(row, key, None, is_present and self._may_be_newer(row))
        except OSError as error:
            if self._is_fatal(error):
                raise
            which = "object" if is_present else "an earlier version, object"
            reason, current = f"{which} {key}: {reason_of(error)}", self._catalog.row(bytes_of(key))
            holds_another = current is not None and current.key == key and current.sha256 != row.sha256
            if not is_present and (error.errno == errno.ENOENT or holds_another):
                reason = "an earlier version is missing on the target; this is reported until it expires"
            self._note(RestoreOutcome.FAILED, path, reason)
        else:
            self._report.checked += found is row
            if found is not row:
                self._note(RestoreOutcome.UNVERIFIED, path, NO_CHECKSUM)


async def restore_points(store: Store, path: bytes) -> list[RestorePoint]:
    """Return the versions of a file, or the states in which a directory exists, oldest first."""
    try:
        await _load(store)
    except FileNotFoundError:  # a listing does not wait for a round, which may have replaced the segments
        await _load(store)
    for key, reason in store.damage.items():
        log.warning("%s: %s: %s; later states are not listed", store.location, key, reason)
    versions = list(store.history.versions(path))
    if path and not versions:
        raise _not_found(store, path)
    label = store.history.label_at
    points = [
        (since, RestorePoint(_seconds(label(since)), 1, row.size, 1, until=until and _seconds(label(until))))
        for _, since, until, row in versions
        if not row.is_dir
    ]
    if not path or len(points) < len(versions):
        points += await _states_of(store, path)
    return [point for _, point in sorted(points, key=lambda each: each[0])]


async def _states_of(store: Store, top: bytes) -> list[tuple[int, RestorePoint]]:
    """Sum up the versions below a directory for each state. Each counter holds the differences at a time."""
    files, size, written, exists = (Counter[int]() for _ in range(4))
    async for path, since, until, row in paced(store.history.versions()):
        if not is_within(path, top) or (path == top and not row.is_dir):
            continue
        written[since] += not row.is_dir
        for time, sign in ((since, 1), (until, -1)):
            if time is not None:
                exists[time] += sign
                files[time] += 0 if row.is_dir else sign
                size[time] += sign * row.size
    states = {state.time: state for state in store.history.states(top)}
    points, total = list[tuple[int, RestorePoint]](), Counter[str]()
    async for time in paced(sorted({*exists, *states})):
        total.update(files=files[time], size=size[time], written=written[time], exists=exists[time])
        if (state := states.get(time)) and total["exists"]:
            changed = total.pop("written")
            point = RestorePoint(_seconds(state.label), total["files"], total["size"], changed, state.pending)
            points.append((time, point))
    return points


async def _load(store: Store, both_copies: bool = False) -> Unlistable | None:
    """Load the index. Return the error of the listing if a foreign key has prevented it."""
    if not await store.read_owner():
        raise OSError(errno.ENOENT, f"{store.location} holds no copy of a volume")
    await store.unlock()
    try:
        await store.load(both_copies)
    except Unlistable as error:
        await store.load_without_listing(both_copies)
        log.warning("%s: %s: %s", store.location, UNLISTED, reason_of(error))
        return error
    return None


def _listing(path: bytes) -> Remedy:
    return Remedy("to see the available times", ("volgraph", "restore", "--list", f"{SPEC}:/{host.fsdecode(path)}"))


def _ambiguous(store: Store, path: bytes, states: list[State], as_of: int) -> OSError:
    """Return an error that names the first candidate, the last, and those that either clock puts nearest the time."""

    def distance(state: State) -> int:
        if state in (states[0], states[-1]):
            return 0
        return min(abs(state.label - as_of), abs(state.label + (state.skew or 0) - as_of))

    remedies = []
    for state in sorted(sorted(states, key=distance)[:CANDIDATES_MAX]):
        date = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=-(-state.label // SPACING_NS))
        with ignoring(log, errno.EINVAL):  # Windows may have no local time for 1970
            date = date.astimezone()
        number = states.index(state) + 1
        options = ("--as-of", date.isoformat(" ", "milliseconds"), "--to", f"/candidate-{number}")
        command = ("volgraph", "restore", *options, f"{SPEC}:/{host.fsdecode(path)}")
        remedies.append(Remedy(f"to restore candidate {number:,} of {len(states):,}", command))
    message = f"that time is ambiguous on {store.location}, because a clock is or was wrong"
    return refusal(errno.EINVAL, message, *remedies, _listing(path))


def _not_found(store: Store, path: bytes, pending: int = 0) -> OSError:
    incomplete = f", whose state is incomplete, with {pending:,} pending" if pending else ""
    error = OSError(errno.ENOENT, f"not found on {store.location}{incomplete}", host.fsdecode(b"/" + path))
    return with_remedies(error, [_listing(path)] if next(store.history.versions(path), None) else [])


def _seconds(time_ns: int) -> float:
    """Round up to the microsecond, which a float holds, so that the result selects this state as `as_of`."""
    return -(-time_ns // 1000) / 10**6


def _is_later(metadata: Metadata, row: Row) -> bool:
    """Return whether a follower uploaded an object after a row was made. A stored object may have only an mtime."""
    if MARKER not in metadata:
        return False
    try:
        if "seen" in metadata:
            return int(metadata["seen"]) > row.seen
        return not row.sha256 or int(metadata["mtime"].replace(".", "")) > max(row.mtime, row.seen)
    except KeyError, ValueError:
        return False


def _splitter_above(node: Translator) -> str:
    """Name a node above whose files cannot be copied one by one, or return ""."""
    for parent in node.parents:
        if Assumption.WHOLE_FILES in placement_of(parent).breaks:
            return parent.name
    return next(filter(None, map(_splitter_above, node.parents)), "")
