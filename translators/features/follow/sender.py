"""Rounds: make the target equal to the volume.

A round scans, applies renames and removals, and uploads. An object is deleted only after a segment has recorded that no
version needs it. Nothing is remembered across a failure: the next round reads the target's listing and index again.
"""

import errno
import math
import operator
import stat
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from itertools import islice, takewhile

from volgraph.graph import Call, Gfid, ReplyFuture, State, Translator, children_first
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.status import Code, refusal
from volgraph.graph.status.probe import query
from volgraph.graph.status.tree import NodeStatus, with_served
from volgraph.translators.common.encryption import Sealer

from .catalog import Entry, Lane, Row, Todo
from .changes import Changes
from .helpers import Locks, ancestors_of, look_up, paced, reason_of
from .objects import DELETE_BATCH, Objects
from .reader import Skipped, Unstable, VersionReader
from .scanner import Scanner
from .state import new_volume_id, volume_id
from .store import (
    EMPTIED,
    MAY_BE_DAMAGED,
    OTHER,
    TARGET_FULL,
    Outdated,
    Store,
    bytes_of,
    metadata_of,
    text_of,
    upload_key,
)
from .target import NO_SPACE, PIECE_BYTES, TRANSFER_BYTES, KeyRefused

log = get_logger("follow")

LARGE_CONCURRENCY = 4
CYCLE_SECONDS = 10.0
"""During long uploads: the interval between scans, removals and index segments."""
RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 2.0, 300.0
LINKS_MAX = 10
"""The number of hard links of a file that are searched for a version of it."""
COMPARED_BYTES_MAX = 64 << 20
"""Having found this much data unchanged is worth a segment, so that the next process need not read it again."""
LOADS_MAX = 5
PRUNE_SECONDS = 3600.0
FAILURES_MAX = 100
"""After this many files in a row have failed on the target, the round fails."""
SUSPECT = "its contents have changed, but not its size or times, so it may be damaged"


def retry_seconds(attempts: int) -> float:
    return min(RETRY_SECONDS_MIN * 2.0 ** min(attempts, 20), RETRY_SECONDS_MAX)


def doubt_about(tree: NodeStatus) -> str:
    """Return why a volume may show fewer or older files than it has, or ""."""
    for node in reversed(with_served(tree)):
        doubts = {
            "is offline": not node.is_up,
            "is quarantined": node.is_quarantined,
            "needs a heal": node.misses or node.has(Code.SUSPECT),
            "is being healed": node.progress is not None and node.is_mirror,
            "has conflicts": node.conflicts,
            "has a member that the spec omits": node.has(Code.LEFT_OUT),
            "could not be checked": node.is_unchecked,
        }
        for fact, applies in doubts.items():
            if applies:
                return f"{node.name} {fact}"
    return ""


class Sender:
    def __init__(self, child: Translator, store: Store, changes: Changes, exclude: Sequence[str]) -> None:
        self._child, self._store, self._changes = child, store, changes
        self._catalog, self._target, self._clock = store.catalog, store.target, child.seams.clock
        self._call, self._objects = Call(), Objects(store)
        self.scanner = Scanner(child, store.catalog, changes, exclude)
        self.rate: Callable[[], float] = lambda: math.inf
        self.on_sent: Callable[[bytes], object] = lambda path: None
        """Called with each path that has changed on the target."""
        self.done = self.sent_bytes = 0
        """The progress of the running round: paths other than the root, and bytes."""
        self.is_loaded = False
        self._doubt = ""
        self._events = self._events_scanned = 0
        self._is_tainted = False
        """The tree was scanned while there was doubt."""
        self._confirmed = 0
        """The stamp at the start of the last scan. A removal that is older has been confirmed by that scan."""
        self._must_commit = self._is_committing = False
        self._was_obstructed = self._is_draining = False
        self._delete_error: OSError | None = None
        self._compared_bytes = 0
        self._busy: set[bytes] = set()
        """The paths that are being uploaded or copied."""
        self._files = Locks[bytes]()
        """Held by gfid during an upload, so that the other names of a file find its contents on the target."""
        self._failures = 0
        self._has_new_contents = False
        """Whether an unsaved row has contents that no saved row has."""
        self.prune_at = 0.0
        """When the history is next expired and thinned, on the monotonic clock."""
        self._free_at = 0.0

    # --- what the volume has ------------------------------------------------------------------------------------------

    def state_changed(self) -> None:
        """Note that a node below went up or down, so that the volume may show other files."""
        self._events += 1

    @property
    def doubt(self) -> str:
        """Why nothing on the target may be deleted or replaced by an older version now, or ""."""
        return self._doubt or ("" if self._events == self._events_scanned else "a node below has gone up or down")

    @property
    def is_degraded(self) -> bool:
        """Whether a replica below is offline or stale."""
        return bool(self._doubt) or any(node.state is not State.UP for node in children_first(self._child))

    @property
    def has_unsaved_rows(self) -> bool:
        return self._must_commit or self._is_committing

    async def survey(self) -> None:
        """Scan twice. The second scan finds the entries that moved during the first, which would seem removed."""
        events, self._doubt = self._events, doubt_about(await query(self._child))
        if events != self._events_scanned or (self._is_tainted and not self._doubt):
            self.scanner.start_over()
        self._events_scanned, self._is_tainted = events, bool(self._doubt)
        await self.scanner.scan()
        self._confirmed = self._catalog.next_stamp()
        await self.scanner.scan()

    async def _survey_as_owner(self) -> None:
        """Raise `Outdated` if another volume is below now, as when a server comes back without its disk."""
        await self._check_id()
        await self.survey()
        await self._check_id()

    async def _check_id(self) -> None:
        if self.is_loaded and await volume_id(self._child) != self._store.owner:
            raise Outdated

    # --- a round ------------------------------------------------------------------------------------------------------

    async def round(self, verify: bool = False, retry: bool = False, relist: bool = False) -> None:
        """Send everything that is due.

        `verify` ignores timestamps, and `retry` the pauses of skipped files. `relist` checks the target's listing.
        """
        self.done = self.sent_bytes = self._failures = 0
        self._is_draining = False
        for _ in range(LOADS_MAX):
            try:
                with self._reloading_after_failure():
                    return await self._round(verify, retry, relist)
            except Outdated:
                continue
        raise OSError(errno.EBUSY, f"another process writes to {self._store.location}")

    async def drain(self) -> None:
        """Prepare the running round for its cancellation: start nothing more, and let it index its uploads.

        This does not wait for a large file, nor long for a slow target.
        """
        self._is_draining, deadline = True, self._clock.monotonic() + 2 * CYCLE_SECONDS
        while self._is_draining and self.is_loaded and self._clock.monotonic() < deadline:
            in_flight = filter(None, map(self._catalog.todo, self._busy))
            if not self.has_unsaved_rows and all(todo.lane == Lane.LARGE for todo in in_flight):
                return
            await self._clock.sleep(0.1)

    @contextmanager
    def _reloading_after_failure(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.is_loaded = False  # the effect of a request that failed or was cancelled is unknown
            raise

    async def _round(self, verify: bool, retry: bool, relist: bool) -> None:
        self._store.expire()
        await self._survey_as_owner()
        if self.is_loaded and relist:
            await self._store.verify_listing()
        if not self.is_loaded:
            await self._load(verify)
            await self._survey_as_owner()
        self._was_obstructed, self._delete_error = False, None
        await self._send_all(retry)
        if self._was_obstructed:  # a file has become a directory or the reverse, and the old one is deleted now
            await self._send_all(retry=True)
        self._store.new_keys.clear()  # those of failed uploads
        await self._store.repair_copies()
        if self._delete_error is not None:
            raise self._delete_error

    async def _send_all(self, retry: bool) -> None:
        if retry:
            async for todo in paced(self._catalog.skipped()):
                self._catalog.set_todo(todo.path, todo._replace(retry_at=0.0))
        await self._remove()
        small_sent, all_sent = ReplyFuture[None](), ReplyFuture[None]()

        async def upload() -> None:
            await self._upload(Lane.SMALL)
            small_sent.resolve(None)
            await self._upload(Lane.LARGE)
            all_sent.resolve(None)

        async def keep_up() -> None:
            """Keep a backlog from delaying deletions, and a large file from delaying small ones."""
            while not await self._clock.within(CYCLE_SECONDS, all_sent):
                self._store.expire()
                await self._survey_as_owner()
                await self._remove()
                if small_sent.settled:
                    await self._upload(Lane.SMALL, self._clock.monotonic() + CYCLE_SECONDS)
                await self._checkpoint()

        await run_concurrently(operator.call, (upload, keep_up), cancel_on_error=True)
        await self._remove()
        await self._checkpoint()

    async def claim(self, again: bool) -> None:
        """Claim the target or check that it is ours. One that had a copy and is empty now needs `again`."""
        store = self._store
        owner, ours = await store.read_owner(), await volume_id(self._child)
        if not owner:
            await store.require_empty()
            if self.scanner.sent_until and not again:
                raise refusal(errno.ENODEV, f"{store.location} had a copy, and is empty now", cause=EMPTIED)
            await store.claim(ours or await new_volume_id(self._child))
        elif owner != ours:
            raise store.not_ours()

    async def _load(self, verify: bool) -> None:
        """Read the target, and mark all differences."""
        store, catalog = self._store, self._catalog
        await self.claim(again=False)
        await store.unlock()
        self.scanner.has_index = False
        await store.load(both_copies=True, reparse=verify)
        self.scanner.has_index, self._must_commit, self._compared_bytes = True, bool(store.damage), 0
        self._is_committing, self._has_new_contents, self.prune_at = False, False, 0.0
        async for entry in paced(catalog.entries()):
            self.scanner.compare(entry, verify)
        async for path, row in paced(catalog.rows()):
            is_misplaced = store.key is None and row.key.startswith(OTHER) and upload_key(path)
            if (found := catalog.entry(path)) is None or is_misplaced:
                catalog.mark(path, found, self._clock.time_ns())
        await self._objects.find_garbage()
        self.is_loaded = True

    def _set_row(self, path: bytes, row: Row | None) -> None:
        catalog = self._catalog
        if (old := catalog.row(path)) == row:
            return
        catalog.set_row(path, row)
        catalog.set_unsaved(path)
        if row and row.key and self._store.history.size_of(row.sha256) is None:
            self._has_new_contents = True
        if old and old.key and (row is None or row.key != old.key):
            catalog.add_garbage(old.key)
        if old is None or row is None or row._replace(seen=old.seen, ctime=old.ctime) != old:
            self._must_commit = True
            if old is None or row is None or not (row.is_dir or row.suspect):
                self.on_sent(path)

    def _finish(self, todo: Todo, began: int) -> None:
        """Strike a path off the list, unless it has been marked again since `began`."""
        now = self._catalog.todo(todo.path)
        again = now and now.stamp != todo.stamp and Todo(*now[:3], began, now.stamp, now.forced)
        self._catalog.set_todo(todo.path, again or None)
        self.done += bool(todo.path)

    @contextmanager
    def _reserved(self, *paths: bytes) -> Iterator[None]:
        self._busy.update(paths)
        try:
            yield
        finally:
            self._busy.difference_update(paths)

    # --- renames and removals -----------------------------------------------------------------------------------------

    async def _remove(self) -> None:
        """Move the rows of renamed files, and drop those of removed objects. Then delete what is unused."""
        catalog, removed, absent = self._catalog, False, None
        if self._clock.monotonic() >= self.prune_at and not self.doubt:
            self.prune_at = self._clock.monotonic() + PRUNE_SECONDS
            await self._store.prune()
            await self._commit()  # before anything needs space
        await run_concurrently(
            self._follow_rename, catalog.todos(Lane.REMOVED), self._target.concurrency, cancel_on_error=True
        )
        async for todo in paced(catalog.todos(Lane.REMOVED)):
            if self._is_draining:
                break
            row = catalog.row(todo.path)
            if row is not None:
                if self.doubt or todo.stamp > self._confirmed or self._new_path(row) is not None:
                    continue
                if self._store.keep_ns and catalog.is_unsaved(todo.path):
                    await self._commit()  # the history must get the last version
                if absent is None or not (todo.path + b"/").startswith(absent + b"/"):
                    absent = await self._absent_ancestor(todo.path)
                if absent is None or self.doubt:
                    continue
            if todo.path not in self._busy:
                self._set_row(todo.path, None)
                self._finish(todo, todo.since)
                removed |= row is not None and bool(row.key)
        if removed or next(catalog.garbage(), None):
            await self._commit()

    async def _absent_ancestor(self, path: bytes) -> bytes | None:
        """Confirm a removal with a lookup. Return the topmost path that is gone with it, or None if it may exist."""
        for above in ancestors_of(path):
            if (parent := self._catalog.entry(above)) is not None:
                break
            path = above
        if parent is None or not parent.is_dir or self.scanner.is_excluded(path):
            return parent and path
        name = path.rpartition(b"/")[2]
        try:
            if await look_up(self._child, self._call, Gfid(parent.gfid), name) is None:
                return path
        except OSError as error:
            log_ignored(log, error)
        else:
            self._changes.record([(Gfid(parent.gfid), name)])
        return None

    def _new_path(self, row: Row) -> bytes | None:
        """Return the path to which a file has moved, if the target has the file only under its old path."""
        catalog = self._catalog
        entries = list(islice(catalog.entries_of(bytes.fromhex(row.gfid)), LINKS_MAX)) if row.key else []
        is_there = any((found := catalog.row(each.path)) and found.gfid == row.gfid for each in entries)
        return entries[0].path if entries and not is_there and catalog.is_intact(row) else None

    async def _follow_rename(self, todo: Todo) -> None:
        """Give the new path the version that the target has. The upload then finds it unchanged."""
        catalog, row = self._catalog, self._catalog.row(todo.path)
        if self._is_draining or row is None:
            return
        if (path := self._new_path(row)) is None or self._busy & {path, todo.path}:
            return
        if self._may_hide_a_row(path) or (catalog.row(path) and self.doubt):
            return
        if self._store.key is not None or row.key.startswith(OTHER):
            self._set_row(path, row)
            return
        if (key := upload_key(path)) is None or catalog.is_obstructed(key):
            key = self._store.new_key()
        with self._reserved(path, todo.path), suppress(Skipped):  # the upload tries again, and reports the failure
            async with self._for_one_file():
                if catalog.etag(key) is None and await self._objects.copy(row.key, key, row.sha256):
                    self._set_row(path, row._replace(key=key, etag=catalog.etag(key) or ""))

    # --- commits ------------------------------------------------------------------------------------------------------

    @property
    def _pending(self) -> int:
        return self._catalog.todo_count + bool(self.scanner.failure)

    async def _checkpoint(self) -> None:
        """Commit, also if only to record that the copy has become complete or incomplete. Compact the index if due."""
        store, latest = self._store, self._store.history.latest
        self._must_commit |= latest is not None and bool(latest.pending) != bool(self._pending)
        await self._commit()
        if store.snapshot_due and not self.doubt:
            await store.snapshot()
        await self._commit()  # deletions may have moved objects into the history

    async def _commit(self) -> None:
        """Save the changed rows, and then delete the objects that they no longer need."""
        unused_until = self._catalog.next_stamp()
        if self._must_commit or self._store.has_unsaved_history or self._compared_bytes > COMPARED_BYTES_MAX:
            only_frees = not self._has_new_contents
            self._must_commit, self._has_new_contents, self._compared_bytes = False, False, 0
            self._is_committing = True
            try:
                await self._store.commit(self._pending)
            except OSError as error:
                # A full target cannot take the segment that allows the deletions, so they come first.
                if error.errno in NO_SPACE and only_frees and not self._busy and await self._collect(unused_until):
                    raise Outdated from None
                raise
            self._is_committing = False
        await self._collect(unused_until)

    async def _collect(self, unused_until: int) -> int:
        """Delete the garbage from before a stamp, and the superseded segments. Return the number of objects deleted."""
        garbage, deleted = self._catalog.garbage(), 0
        try:
            while self._may_delete and (batch := list(islice(garbage, DELETE_BATCH))):
                due = [(key, is_ours) for key, stamp, is_ours in batch if stamp < unused_until]
                if self.scanner.failure:  # an unindexed object may belong to a file that the scan has missed
                    due = [(key, is_ours) for key, is_ours in due if is_ours]
                deleted += await self._objects.collect(due, self._is_dispensable)
            if self._may_delete:
                await self._store.delete_old_segments()
        except OSError as error:  # a target that refuses deletions must still get the uploads
            self._delete_error = OSError(error.errno, f"a deletion failed: {reason_of(error)}")
        return deleted

    @property
    def _may_delete(self) -> bool:
        return not self.doubt and self._delete_error is None

    def _is_dispensable(self, key: str) -> bool:
        """An object that is not in the index may still be the only version of a file that waits for its upload."""
        path, catalog = bytes_of(key), self._catalog
        entry, row = catalog.entry(path), catalog.row(path)
        is_waiting = entry is not None and stat.S_ISREG(entry.mode) and catalog.todo(path) is not None
        is_superseded = row is not None and bool(catalog.sha256(key))
        return not (self.doubt or path in self._busy or (is_waiting and not is_superseded))

    # --- uploads ------------------------------------------------------------------------------------------------------

    async def _upload(self, lane: Lane, until: float = math.inf) -> None:
        todos = takewhile(
            lambda _: self._clock.monotonic() < until and not self._is_draining, self._catalog.todos(lane)
        )
        limit = self._target.concurrency if lane is Lane.SMALL else LARGE_CONCURRENCY
        await run_concurrently(
            self._send,
            todos,
            limit,
            size=lambda todo: min(todo.size, PIECE_BYTES),
            max_bytes=TRANSFER_BYTES,
            cancel_on_error=True,
        )

    async def _send(self, listed: Todo) -> None:
        catalog, path, began = self._catalog, listed.path, self._clock.time_ns()
        todo, entry = catalog.todo(path), catalog.entry(path)
        if todo is None or entry is None or path in self._busy or todo.retry_at > self._clock.monotonic():
            return
        try:
            with self._reserved(path):
                async with self._files.holding(entry.gfid), self._for_one_file(is_retry=todo.attempts > 0):
                    with self._changes.watching(Gfid(entry.gfid)) as watch:
                        reader = VersionReader(self._child, self._changes, watch)
                        self._set_row(path, await self._sent_row(entry, todo, reader))
        except Skipped as skipped:
            if (now := catalog.todo(path)) is not None and now.lane != Lane.REMOVED:
                now = now._replace(reason=str(skipped), cause=skipped.cause)
                retry_at = self._clock.monotonic() + retry_seconds(now.attempts)
                catalog.set_todo(path, now._replace(attempts=now.attempts + 1, retry_at=retry_at))
        else:
            self._finish(todo, began)

    @asynccontextmanager
    async def _for_one_file(self, is_retry: bool = False) -> AsyncIterator[None]:
        """Turn an error of the target into `Skipped`, if the target still replies."""
        try:
            yield
        except OSError as error:
            if error.errno in NO_SPACE:
                raise Skipped(f"{self._store.location} is full", TARGET_FULL) from None
            self._failures += not is_retry and error.errno != errno.EFBIG
            if error.errno == errno.ENOTCONN or self._child.state is not State.UP or self._failures > FAILURES_MAX:
                raise
            self._store.expire()
            await self._store.verify()
            raise Skipped(f"{reason_of(error)} on the target") from None

    def _may_hide_a_row(self, path: bytes) -> bool:
        """Return whether the index has a file where a path needs a directory, and doubt protects that file."""
        rows = (self._catalog.row(above) for above in ancestors_of(path))
        return bool(self.doubt) and any(row is not None and not row.is_dir for row in rows)

    def _protect(self, path: bytes, new: Row) -> None:
        """In doubt, only a later version may replace what the target has. It may be the last copy of the latest one."""
        old = self._catalog.row(path) if self.doubt else None
        is_replaced = old is not None and not (old.is_dir and new.is_dir)
        if self._may_hide_a_row(path) or (
            old and is_replaced and (stat.S_IFMT(old.mode) != stat.S_IFMT(new.mode) or new.mtime <= old.mtime)
        ):
            raise Skipped(f"the target may have a later version, and {self.doubt}")

    async def _sent_row(self, entry: Entry, todo: Todo, reader: VersionReader) -> Row:
        """Upload an object unless the target has its contents, and return its row."""
        catalog, path, old = self._catalog, entry.path, self._catalog.row(entry.path)
        key = self._readable_key(entry, todo)
        if old and not todo.forced and old.is_current(entry, self._clock.time_ns()) and catalog.is_intact(old):
            is_placed = key in (None, old.key) or self.doubt
            return old if is_placed else await self._objects.reuse(old, key) or old
        row = await reader.describe()
        if not stat.S_ISREG(row.mode):
            if old is None or (stat.S_IFMT(old.mode), old.target) != (stat.S_IFMT(row.mode), row.target):
                self._protect(path, row)
            return row
        if old and todo.cause == MAY_BE_DAMAGED and todo.retry_at and old.has_times_of(row) and catalog.is_intact(old):
            raise Skipped(SUSPECT, MAY_BE_DAMAGED)  # only a heal reads it again
        try:
            return await self._stored_version(path, key, reader) or await self._put(path, key, reader)
        except Unstable:
            await reader.describe_growing()
            return await self._put(path, key, reader)

    def _readable_key(self, entry: Entry, todo: Todo) -> str | None:
        """Return the key that names a file by its path, or None if it cannot have one."""
        if self._store.key is not None or not stat.S_ISREG(entry.mode):
            return None
        key = upload_key(entry.path)
        if key is None or not self._catalog.is_obstructed(key):
            return key
        if not todo.attempts:
            self._was_obstructed = True
            raise Skipped("another object is in its way on the target")
        return None

    async def _stored_version(self, path: bytes, key: str | None, reader: VersionReader) -> Row | None:
        """Return the row of a file, if the target has its present contents anywhere."""
        old, row = self._catalog.row(path), reader.row
        if not (old and old.key and old.size == row.size) and not self._objects.may_have(row, key):
            return None
        row = row._replace(sha256=await reader.hash())
        if old and old.sha256 == row.sha256:
            row = row._replace(key=old.key, etag=old.etag)
            self._compared_bytes += row.size
        elif old and old.has_times_of(row) and self._store.locations(old):
            if not old.suspect:
                log.warning("%s: not sending %r: %s", self._store.location, "/" + text_of(path), SUSPECT)
            self._set_row(path, old._replace(suspect=1))
            raise Skipped(SUSPECT, MAY_BE_DAMAGED)
        if row.key and self.doubt and self._catalog.is_intact(row):
            return row
        self._protect(path, row)
        return await self._objects.reuse(row, key)

    async def _put(self, path: bytes, key: str | None, reader: VersionReader) -> Row:
        """Upload a file under its own key if that is possible, and otherwise under a random one."""
        self._protect(path, reader.row)
        if key is not None and await self._objects.vacate(key):
            with suppress(KeyRefused):
                return await self._put_at(key, reader)
        return await self._put_at(self._store.new_key(), reader)

    async def _put_at(self, key: str, reader: VersionReader) -> Row:
        store, row = self._store, reader.row
        sealer = None if store.key is None else Sealer(store.key)
        reader.rewind()

        async def source() -> bytes:
            if reader.sha256:
                return b""
            piece = await reader.read()
            if sealer is not None:
                piece = sealer.update(piece) + (sealer.finish() if reader.sha256 else b"")
            await self._throttle(len(piece))
            return piece

        etag = await self._objects.put(key, source, row.size, {} if sealer else metadata_of(row, store.owner))
        self._catalog.identify(key, etag, reader.sha256, row.size)
        self._failures = 0
        return row._replace(sha256=reader.sha256, key=key, etag=etag)

    async def _throttle(self, size: int) -> None:
        self.sent_bytes += size
        if (rate := self.rate()) < math.inf:
            now = self._clock.monotonic()
            self._free_at = max(self._free_at, now) + size / rate
            await self._clock.sleep(self._free_at - now)
