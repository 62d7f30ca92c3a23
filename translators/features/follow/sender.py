"""Rounds: make the target equal to the volume.

A round scans, applies renames and removals, and uploads. An object is deleted only after a segment has recorded that no
row needs it. Nothing is remembered across a failure: the next round reads the target's listing and index again.
"""

from __future__ import annotations

import errno
import hashlib
import math
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice, takewhile

import anyio.lowlevel

from volgraph.graph import Call, Fd, Gfid, Loc, ReplyFuture, State, Translator, children_first, read_in_full
from volgraph.graph.helpers import STEP_NS
from volgraph.graph.status import Code, refusal
from volgraph.graph.status.probe import query
from volgraph.graph.status.tree import NodeStatus, with_served
from volgraph.translators.common.encryption import Sealer

from .catalog import Entry, Lane, Row, Todo
from .changes import Changes, Watch
from .helpers import ancestors_of, for_each, look_up, paced, reason_of, together
from .scanner import Scanner
from .state import new_volume_id, volume_id
from .store import (
    EMPTIED,
    MARKER,
    OTHER,
    OTHER_KEY,
    ROW_BYTES_MAX,
    XATTR_PREFIXES,
    Outdated,
    Store,
    bytes_of,
    encode_row,
    metadata_of,
    own_key,
    text_of,
)
from .target import PIECE_BYTES, STAGING, KeyRefused

LARGE_CONCURRENCY = 4
CYCLE_SECONDS = 10.0
"""During long uploads: the interval between scans, removals and index segments."""
RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 2.0, 300.0
DELETE_BATCH = 1000
LINKS_MAX = 10
"""The number of hard links of a file that are searched for a version of it."""
COMPARED_BYTES_MAX = 64 << 20
"""Having found this much data unchanged is worth a segment, so that the next process need not read it again."""
NO_SPACE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
UNSTABLE = "it changed while it was read"


class Skipped(Exception):
    """One path cannot be sent now. The argument is the reason."""


@contextmanager
def _reading(child: Translator) -> Iterator[None]:
    """An error of the volume concerns one file, unless the whole volume is down."""
    try:
        yield
    except OSError as error:
        if child.state is not State.UP:
            raise
        raise Skipped(reason_of(error)) from None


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
        }
        for fact, applies in doubts.items():
            if applies:
                return f"{node.name} {fact}"
    return ""


class Sender:
    def __init__(self, child: Translator, store: Store, changes: Changes, exclude: Sequence[str]) -> None:
        self._child, self._store, self._changes = child, store, changes
        self._catalog, self._target, self._clock = store.catalog, store.target, child.seams.clock
        self._call = Call()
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
        self._was_obstructed = False
        self._delete_error: OSError | None = None
        self._compared_bytes = 0
        self._busy: set[bytes] = set()
        """The paths that are being uploaded, copied or deleted."""
        self._free_at = 0.0

    # --- what the volume has ------------------------------------------------------------------------------------------

    def state_changed(self) -> None:
        """Note that a node below went up or down, so that the volume may show other files."""
        self._events += 1

    @property
    def doubt(self) -> str:
        """Why nothing on the target may be deleted or replaced by an older version now, or ""."""
        if self._doubt or self.scanner.failure:
            return self._doubt or self.scanner.failure
        return "" if self._events == self._events_scanned else "a node below has gone up or down"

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

    async def round(self, verify: bool = False, retry: bool = False) -> None:
        """Send everything that is due. `verify` ignores timestamps, and `retry` the pauses of skipped files."""
        self.done = self.sent_bytes = 0
        for _ in range(3):
            try:
                with self._reloading_after_failure():
                    return await self._round(verify, retry)
            except Outdated:
                continue
        raise OSError(errno.EBUSY, f"another process writes to {self._store.location}")

    @contextmanager
    def _reloading_after_failure(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.is_loaded = False  # the effect of a request that failed or was cancelled is unknown
            raise

    async def _round(self, verify: bool, retry: bool) -> None:
        self._store.expire()
        await self._survey_as_owner()
        if not self.is_loaded:
            await self._load(verify)
            await self._survey_as_owner()
        self._was_obstructed, self._delete_error = False, None
        await self._send_all(retry)
        if self._was_obstructed:  # a file has become a directory or the reverse, and the old one is deleted now
            await self._send_all(retry=True)
        if self._delete_error is not None:
            raise self._delete_error

    async def _send_all(self, retry: bool) -> None:
        async for todo in paced(self._catalog.skipped() if retry else ()):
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
                await self._commit()

        await together(upload, keep_up)
        await self._remove()
        await self._commit()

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
        await store.load()
        self.scanner.has_index, self._must_commit, self._compared_bytes = True, bool(store.damage), 0
        self._is_committing = False
        async for entry in paced(catalog.entries()):
            self.scanner.compare(entry, verify)
        async for path, row in paced(catalog.rows()):
            is_misplaced = store.key is None and row.key.startswith(OTHER) and own_key(path)
            if (found := catalog.entry(path)) is None or is_misplaced:
                catalog.mark(path, found, self._clock.time_ns())
        async for key in paced(catalog.keys()):
            is_ours = bool(OTHER_KEY.fullmatch(key)) or key.startswith(STAGING)
            if not catalog.is_used(key) and (is_ours or (store.key is None and own_key(bytes_of(key)))):
                catalog.add_garbage(key, is_ours)
        self.is_loaded = True

    def _set_row(self, path: bytes, row: Row | None) -> None:
        catalog = self._catalog
        if (old := catalog.row(path)) == row:
            return
        catalog.set_row(path, row)
        catalog.set_unsaved(path)
        if old and old.key and (row is None or row.key != old.key):
            catalog.add_garbage(old.key)
        if old is None or row is None or row._replace(seen=old.seen) != old:
            self._must_commit = True
            if old is None or row is None or not row.is_dir:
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
        await for_each(catalog.todos(Lane.REMOVED), self._follow_rename, self._target.concurrency)
        async for todo in paced(catalog.todos(Lane.REMOVED)):
            row = catalog.row(todo.path)
            if row is not None:
                if self.doubt or todo.stamp > self._confirmed or self._new_path(row) is not None:
                    continue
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
        """Confirm a removal with a lookup. Return the topmost path that is gone with it, or None if it exists."""
        for above in ancestors_of(path):
            if (parent := self._catalog.entry(above)) is not None:
                break
            path = above
        if parent is None or not parent.is_dir or self.scanner.is_excluded(path):
            return parent and path
        name = path.rpartition(b"/")[2]
        with suppress(OSError):
            if await look_up(self._child, self._call, Gfid(parent.gfid), name) is None:
                return path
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
        if row is None or (path := self._new_path(row)) is None or self._busy & {path, todo.path}:
            return
        if self._may_hide_a_row(path) or (catalog.row(path) and self.doubt):
            return
        key = own_key(path)
        if self._store.key is not None or row.key.startswith(OTHER):
            self._set_row(path, row)
            return
        with self._reserved(path, todo.path):
            moved = await self._moved(row, self._store.new_key() if key is None or catalog.is_obstructed(key) else key)
            if moved.key != row.key:
                self._set_row(path, moved)

    async def _commit(self) -> None:
        """Save the changed rows, and then delete the objects that they no longer need."""
        unused_until = self._catalog.next_stamp()
        if self._must_commit or self._compared_bytes > COMPARED_BYTES_MAX:
            self._must_commit, self._compared_bytes = False, 0
            self._is_committing = True
            await self._store.commit(may_snapshot=not self.doubt)
            self._is_committing = False
        garbage = self._catalog.garbage()
        try:
            while self._may_delete and (batch := list(islice(garbage, DELETE_BATCH))):
                await self._delete([(key, is_ours) for key, stamp, is_ours in batch if stamp < unused_until])
            if self._may_delete:
                await self._store.delete_old_segments()
        except OSError as error:  # a target that refuses deletions must still get the uploads
            self._delete_error = OSError(error.errno, f"a deletion failed: {reason_of(error)}")

    @property
    def _may_delete(self) -> bool:
        return not self.doubt and self._delete_error is None

    async def _delete(self, candidates: Sequence[tuple[str, bool]]) -> None:
        catalog, keys = self._catalog, list[str]()

        async def check(candidate: tuple[str, bool]) -> None:
            key, is_ours = candidate
            if catalog.is_used(key) or not (is_ours or await self._has_our_marker(key)):
                catalog.drop_garbage(key)
            else:
                keys.append(key)

        await for_each(candidates, check, self._target.concurrency)
        if keys:
            await self._store.verify()
        keys = [key for key in keys if self._is_dispensable(key)]
        if keys and not self.doubt:
            with self._reserved(*map(bytes_of, keys)):
                for key in keys:
                    catalog.drop_garbage(key)
                await self._target.delete(keys)
                for key in keys:
                    catalog.set_object(key, None)

    def _is_dispensable(self, key: str) -> bool:
        """An object that is not in the index may still be the only version of a file that waits for its upload."""
        path, catalog = bytes_of(key), self._catalog
        entry = catalog.entry(path)
        is_awaited = entry is not None and stat.S_ISREG(entry.mode) and catalog.todo(path) is not None
        return not (is_awaited or path in self._busy or catalog.is_used(key))

    async def _has_our_marker(self, key: str) -> bool:
        """Return whether this volume wrote an object before a crash. What others have put on the target stays."""
        with suppress(FileNotFoundError):
            return (await self._target.get(key, None)).get(MARKER) == self._store.owner
        return False

    # --- uploads ------------------------------------------------------------------------------------------------------

    async def _upload(self, lane: Lane, until: float = math.inf) -> None:
        todos = takewhile(lambda _: self._clock.monotonic() < until, self._catalog.todos(lane))
        await for_each(todos, self._send, self._target.concurrency if lane is Lane.SMALL else LARGE_CONCURRENCY)

    async def _send(self, listed: Todo) -> None:
        catalog, path, began = self._catalog, listed.path, self._clock.time_ns()
        todo, entry = catalog.todo(path), catalog.entry(path)
        if todo is None or entry is None or path in self._busy or todo.retry_at > self._clock.monotonic():
            return
        try:
            with self._reserved(path), self._changes.watching(Gfid(entry.gfid)) as watch:
                self._set_row(path, await self._sent_row(entry, todo, watch))
        except Skipped as skipped:
            if (now := catalog.todo(path)) is not None and now.lane != Lane.REMOVED:
                retry_at = self._clock.monotonic() + retry_seconds(now.attempts)
                catalog.set_todo(path, now._replace(attempts=now.attempts + 1, retry_at=retry_at, reason=str(skipped)))
        else:
            self._finish(todo, began)

    async def _describe(self, gfid: Gfid) -> Row:
        """Return the row of an object, without its contents."""
        seen, loc, xattrs = self._clock.time_ns(), Loc(gfid), dict[str, bytes]()
        with _reading(self._child):
            iatt = (await self._child.stat(self._call, loc)).iatt
            target = (await self._child.readlink(self._call, loc, 4096)).target if iatt.is_symlink else b""
            try:
                xattrs = (await self._child.getxattr(self._call, loc, None)).values
            except OSError as error:
                if error.errno not in (errno.EOPNOTSUPP, errno.ENODATA):
                    raise
        kept = tuple(sorted((name, value.hex()) for name, value in xattrs.items() if name.startswith(XATTR_PREFIXES)))
        size = iatt.size if iatt.is_file else 0
        row = Row(
            gfid.hex(), iatt.mode, iatt.uid, iatt.gid, iatt.mtime_ns, seen, size, iatt.rdev, kept, text_of(target)
        )
        if kept and len(encode_row(b"", row)) > ROW_BYTES_MAX:
            raise Skipped("its extended attributes are too large")
        return row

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

    async def _sent_row(self, entry: Entry, todo: Todo, watch: Watch) -> Row:
        """Upload an object unless the target has its contents, and return its row."""
        catalog, path, old = self._catalog, entry.path, self._catalog.row(entry.path)
        key = own_key(path) if self._store.key is None and stat.S_ISREG(entry.mode) else None
        if key is not None and catalog.is_obstructed(key):
            if not todo.attempts:
                self._was_obstructed = True
                raise Skipped("another object is in its way on the target")
            key = None
        must_replace = key is not None and catalog.etag(key) is not None and (old is None or old.key != key)
        if old and not (todo.forced or must_replace) and old.is_current(entry) and catalog.is_intact(old):
            return await self._moved(old, key)
        row = await self._describe(watch.gfid)
        if not stat.S_ISREG(row.mode):
            if old is None or (stat.S_IFMT(old.mode), old.target) != (stat.S_IFMT(row.mode), row.target):
                self._protect(path, row)
            return row
        if not must_replace and (same := await self._stored_version(old, row, watch)):
            if same is not old:
                self._protect(path, row)
            return await self._moved(row._replace(sha256=same.sha256, key=same.key, etag=same.etag), key)
        await self._store.verify()
        try:
            if key is not None:
                with suppress(KeyRefused):
                    return await self._put(path, row, key, watch)
            return await self._put(path, row, self._store.new_key(), watch)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            raise Skipped(f"{reason_of(error)} on the target") from None

    async def _stored_version(self, old: Row | None, row: Row, watch: Watch) -> Row | None:
        """Return a row whose object has the file's present contents. Encrypted hard links can share an object."""
        catalog = self._catalog
        links = [each for _, each in islice(catalog.rows_of(row.gfid), LINKS_MAX)] if self._store.key else []
        alike = [each for each in (old, *links) if each and each.key and each.size == row.size]
        if not any(map(catalog.is_intact, alike)):
            return None
        reader = self._reader(row, watch)
        while await reader.read():
            pass
        same = next((each for each in alike if each.sha256 == reader.sha256 and catalog.is_intact(each)), None)
        self._compared_bytes += row.size if same else 0
        return same

    async def _moved(self, row: Row, key: str | None) -> Row:
        """Copy an object to its own key, if it is elsewhere and that key is free. Return the row that results."""
        if key is not None and self._catalog.etag(key) is None:
            await self._store.verify()
            with suppress(KeyRefused):
                self._catalog.set_object(key, etag := await self._target.copy(row.key, key, row.size))
                return row._replace(key=key, etag=etag)
        return row

    async def _put(self, path: bytes, row: Row, key: str, watch: Watch) -> Row:
        self._protect(path, row)
        store, reader = self._store, self._reader(row, watch)
        sealer = None if store.key is None else Sealer(store.key)

        async def source() -> bytes:
            if reader.sha256:
                return b""
            piece = await reader.read()
            if sealer is not None:
                piece = sealer.update(piece) + (sealer.finish() if reader.sha256 else b"")
            await self._throttle(len(piece))
            return piece

        etag = await self._target.put(key, source, row.size, {} if sealer else metadata_of(row, store.owner))
        self._catalog.set_object(key, etag)
        return row._replace(sha256=reader.sha256, key=key, etag=etag)

    async def _throttle(self, size: int) -> None:
        self.sent_bytes += size
        if (rate := self.rate()) < math.inf:
            now = self._clock.monotonic()
            self._free_at = max(self._free_at, now) + size / rate
            await self._clock.sleep(self._free_at - now)

    def _reader(self, row: Row, watch: Watch) -> VersionReader:
        return VersionReader(self._child, row, lambda: self._changes.is_steady(watch))


class VersionReader:
    """Reads the version of a file that a row describes. It raises `Skipped` instead of returning a mixture."""

    def __init__(self, child: Translator, row: Row, is_steady: Callable[[], bool]) -> None:
        self._child, self._row, self._is_steady = child, row, is_steady
        self._gfid, self._offset, self._digest = Gfid.fromhex(row.gfid), 0, hashlib.sha256()
        self.sha256 = ""
        """Set when the last piece has been read, and the file is known not to have changed."""

    async def read(self) -> bytes:
        """Return the next piece, or nothing at the end."""
        if self.sha256:
            return b""
        child, row, size = self._child, self._row, min(PIECE_BYTES, self._row.size - self._offset)
        if self._offset:
            await anyio.lowlevel.checkpoint()
        elif abs(row.seen - row.mtime) < STEP_NS and any(node.remote for node in children_first(child)):
            await child.seams.clock.sleep(STEP_NS / 1e9)  # so that a write by another client changes the mtime
        with _reading(child):
            piece = bytes(await read_in_full(child, Call(), Fd(self._gfid), size, self._offset)) if size else b""
            self._offset += size
            now = (await child.stat(Call(), Loc(self._gfid))).iatt
        if len(piece) != size or (now.size, now.mtime_ns) != (row.size, row.mtime) or not self._is_steady():
            raise Skipped(UNSTABLE)
        self._digest.update(piece)
        if self._offset == row.size:
            self.sha256 = self._digest.hexdigest()
        return piece
