"""Rebuilds files, or the whole volume, from the target alone.

The index is not trusted. Each object is created by name in a directory that is known by its gfid, and no path is ever
resolved, so neither a name nor a symlink can lead outside the requested tree. Contents are checked before they get
their name.
"""

from __future__ import annotations

import errno
import hashlib
import os
import stat
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import takewhile
from typing import Any

import anyio

from volgraph.graph import (
    ROOT_LOC,
    Call,
    Fd,
    Gfid,
    Iatt,
    Loc,
    NewAttributes,
    State,
    Translator,
    read_in_full,
    write_in_full,
)
from volgraph.graph.following import (
    NOTES_MAX,
    RestoreNote,
    RestoreOutcome,
    RestoreProgress,
    RestoreReport,
    RestoreRequest,
)
from volgraph.translators.common.encryption import Unsealer

from .catalog import Entry, Row
from .helpers import ancestors_of, for_each, look_up, making, name_of, paced, parent_of, reason_of
from .scanner import RESTORING
from .state import new_volume_id, volume_id
from .store import MARKER, META, OTHER_KEY, Outdated, Store, bytes_of, described_by, own_key
from .target import PIECE_BYTES

CONCURRENCY = 16
CLEANUP_SECONDS = 5.0
FAILURES_MAX = 100
"""After this many failed downloads in a row, the target is taken to be offline."""
NOT_PERMITTED = (errno.EPERM, errno.EACCES, errno.EOPNOTSUPP, errno.EINVAL, errno.E2BIG, errno.ERANGE)
SET_ID = stat.S_ISUID | stat.S_ISGID
UNFINISHED = stat.S_ISVTX | 0o700
"""The mode of a new directory until its entries are restored. By it, a later restore knows that it must finish one."""
MISSED = (RestoreOutcome.EXISTS, RestoreOutcome.FAILED)
DIFFERENT = "the volume has a different version"
DAMAGED = "it is damaged on the target"


class Exists(Exception):
    """The volume has another object at a path."""


class Restore:
    """One restore. The catalog's tree holds the objects that the volume is known to have in their restored form."""

    def __init__(self, volume: Translator, store: Store, request: RestoreRequest, progress: RestoreProgress) -> None:
        self._volume, self._store, self._catalog = volume, store, store.catalog
        self._request, self._progress = request, progress
        self._call = Call()
        self._report = RestoreReport()
        self._noted = Counter[bool]()
        self._failures = 0

    async def run(self) -> RestoreReport:
        store, report, request = self._store, self._report, self._request
        if not await store.read_owner():
            raise OSError(errno.ENOENT, f"{store.location} holds no copy of a volume")
        await store.unlock()
        await store.load()
        if not self._catalog.row_count and not store.damage and any(map(OTHER_KEY.fullmatch, self._catalog.keys())):
            self._note(RestoreOutcome.FAILED, META.encode(), "the index is missing")
        await for_each(self._catalog.keys(), self._adopt, CONCURRENCY)
        for key, reason in store.damage.items():
            self._note(RestoreOutcome.FAILED, key.encode(), f"{reason}; files may be missing or outdated")
        if request.path and next(self._rows(), None) is None:
            raise OSError(errno.ENOENT, f"not found on {store.location}", os.fsdecode(b"/" + request.path))
        report.is_owner = await volume_id(self._volume) == store.owner
        await self._restore_objects()
        if not report.is_owner and request.take_over and not request.path:
            await self._take_over()
        return report

    async def _take_over(self) -> None:
        """The next round deletes what this volume lacks, so it must have all that the target has now."""
        store, report = self._store, self._report
        store.expire()
        try:
            await store.verify()
        except Outdated:
            self._note(RestoreOutcome.FAILED, META.encode(), "another volume has written to the target meanwhile")
        if self._request.anyway or not report.missed:
            await store.take_over(await volume_id(self._volume) or await new_volume_id(self._volume))
            report.is_owner = report.took_over = True

    async def _adopt(self, key: str) -> None:
        """Add a row for a file that a follower uploaded and did not index, or whose segment is damaged."""
        path, catalog = bytes_of(key), self._catalog
        if self._store.key is None and own_key(path) and self._is_requested(path) and catalog.row(path) is None:
            with suppress(FileNotFoundError):
                if MARKER in await self._store.target.get(key, None):
                    gfid, now = self._volume.seams.new_gfid().hex(), self._volume.seams.clock.time_ns()
                    catalog.set_row(path, Row(gfid, stat.S_IFREG | 0o600, os.geteuid(), os.getegid(), now, 0, key=key))

    def _is_requested(self, path: bytes) -> bool:
        return not self._request.path or (path + b"/").startswith(self._request.path + b"/")

    def _rows(self) -> Iterator[tuple[bytes, Row]]:
        return self._catalog.rows(self._request.path)

    def _note(self, outcome: RestoreOutcome, path: bytes, reason: str) -> None:
        self._report.missed += outcome in MISSED
        self._noted[outcome in MISSED] += 1
        if self._noted[outcome in MISSED] <= NOTES_MAX:
            self._report.notes.append(RestoreNote(outcome, path, reason))

    # --- the passes ---------------------------------------------------------------------------------------------------

    async def _restore_objects(self) -> None:
        """Create the directories, the first name of each file, and the other names. Then finish the directories."""
        self._catalog.set_entry(Entry.of(b"", (await self._volume.lookup(self._call, ROOT_LOC)).iatt))
        await for_each(self._rows(), partial(self._attempt, self._make_directories))
        await for_each(self._rows(), partial(self._attempt, partial(self._restore_name, True)), CONCURRENCY)
        await for_each(self._rows(), partial(self._attempt, partial(self._restore_name, False)))
        async for entry in paced(self._catalog.entries_reversed()):
            if entry.is_dir:
                row = self._catalog.row(entry.path)
                await self._attempt(partial(self._finish_directory, entry), (entry.path, row))

    async def _attempt(self, step: Callable[[bytes, Any], Awaitable[None]], item: tuple[bytes, Row | None]) -> None:
        """Run one step. Its failure is noted, and stops the restore only if all other steps would fail too."""
        try:
            await step(*item)
        except Exists as error:
            self._note(RestoreOutcome.EXISTS, b"/" + item[0], str(error))
        except OSError as error:
            is_fatal = error.errno in (errno.ENOTCONN, errno.ENOSPC, errno.EROFS) or self._failures > FAILURES_MAX
            if is_fatal or self._volume.state is not State.UP:
                raise
            self._note(RestoreOutcome.FAILED, b"/" + item[0], reason_of(error))
        self._progress(self._report)

    # --- directories --------------------------------------------------------------------------------------------------

    async def _make_directories(self, path: bytes, row: Row) -> None:
        """Create a directory, or the directories above any other object. One without a row stays private."""
        wanted = [path, *ancestors_of(path)] if row.is_dir else ancestors_of(path)
        missing = list(takewhile(lambda each: self._catalog.entry(each) is None, wanted))
        for each in reversed(missing):
            parent, its_row = self._catalog.entry(parent_of(each)), self._catalog.row(each)
            assert parent is not None
            if its_row is not None and not its_row.is_dir:
                raise OSError(errno.EBADMSG, "the index has a file in place of its directory")
            place = Loc(parent=Gfid(parent.gfid), name=name_of(each))
            iatt = await look_up(self._volume, self._call, place.parent, place.name)
            if iatt is not None and not iatt.is_dir:
                if not (self._request.overwrite and self._is_requested(each)):
                    raise Exists(f"/{os.fsdecode(each)} is not a directory in the volume")
                await self._volume.unlink(self._call, Loc(iatt.gfid, place.parent, place.name))
                iatt = None
            if iatt is None:
                iatt = (await self._volume.mkdir(making(self._volume, self._call), place, UNFINISHED, 0)).iatt
                self._report.restored += 1
            else:
                self._report.unchanged += self._is_requested(each)
            self._catalog.set_entry(Entry.of(each, iatt))

    async def _finish_directory(self, entry: Entry, path: bytes, row: Row | None) -> None:
        """A directory that existed keeps its attributes. A new volume gets those of the root, and all mtimes."""
        gfid, is_new_volume = Gfid(entry.gfid), not self._report.is_owner
        is_unfinished = stat.S_IMODE(entry.mode) & ~stat.S_ISGID == UNFINISHED
        may_change = self._request.overwrite or (is_new_volume and not path)
        if row is not None and (is_unfinished or (may_change and self._is_requested(path))):
            await self._set_attributes(path, gfid, row)
        elif row is not None and is_new_volume and self._is_requested(path):
            with suppress(PermissionError):
                await self._volume.setattr(self._call, Loc(gfid), NewAttributes(mtime_ns=row.mtime))
        await self._volume.fsyncdir(self._call, Fd(gfid, is_dir=True))

    # --- files, symlinks and special files ----------------------------------------------------------------------------

    async def _restore_name(self, first_names: bool, path: bytes, row: Row) -> None:
        parent = self._catalog.entry(parent_of(path))
        if row.is_dir or parent is None or not parent.is_dir:  # a missing directory has been noted
            return
        first = next(
            each for each, its in self._catalog.rows_of(row.gfid) if self._is_requested(each) and _is_same(its, row)
        )
        if (first == path) is not first_names:
            return
        volume, call, place = self._volume, self._call, Loc(parent=Gfid(parent.gfid), name=name_of(path))
        iatt = await look_up(volume, call, place.parent, place.name)
        if iatt is not None and await self._is_equal(iatt, row):
            if self._request.overwrite:
                await self._set_attributes(path, iatt.gfid, row)
            self._catalog.set_entry(Entry.of(path, iatt))
            self._report.unchanged += 1
            return
        if iatt is not None and (iatt.is_dir or (not self._request.overwrite and self._catalog.is_intact(row))):
            raise Exists("the volume has a directory here" if iatt.is_dir else DIFFERENT)
        staged = Loc(parent=place.parent, name=RESTORING + hashlib.sha256(place.name).hexdigest()[:16].encode())
        with suppress(FileNotFoundError):  # left by an interrupted restore
            await volume.unlink(call, staged)
        try:
            await self._stage(path, row, staged, None if first_names else self._catalog.entry(first))
        except BaseException:
            with anyio.move_on_after(CLEANUP_SECONDS, shield=True), suppress(OSError):
                await volume.unlink(call, staged)
            raise

    async def _stage(self, path: bytes, row: Row, staged: Loc, original: Entry | None) -> None:
        """Create an object under a temporary name, and rename it when it is complete."""
        volume, call, new = self._volume, self._call, making(self._volume, self._call)
        is_verified = True
        if original is not None and self._catalog.is_intact(row):
            iatt = (await volume.link(call, Loc(Gfid(original.gfid)), staged)).iatt
        else:
            if stat.S_ISLNK(row.mode):
                iatt = (await volume.symlink(new, bytes_of(row.target), staged, 0)).iatt
            else:
                iatt = (await volume.mknod(new, staged, stat.S_IFMT(row.mode) | 0o600, row.rdev, 0)).iatt
            found = await self._download(row, iatt.gfid) if row.key else row
            is_verified, row = found is row, found
            await self._set_attributes(path, iatt.gfid, row)
            if row.key:
                await volume.fsync(call, Fd(iatt.gfid))
        place = Loc(parent=staged.parent, name=name_of(path))
        if (there := await look_up(volume, call, place.parent, place.name)) is not None:
            if not self._request.overwrite:
                if not await self._is_equal(there, row):
                    raise Exists(DIFFERENT)
                await volume.unlink(call, staged)
                self._report.unchanged += 1
                return
            place.gfid = there.gfid
        await volume.rename(call, Loc(iatt.gfid, staged.parent, staged.name), place)
        self._report.restored += 1
        if is_verified:
            self._catalog.set_entry(Entry.of(path, iatt))
        else:
            self._note(RestoreOutcome.UNVERIFIED, b"/" + path, "the index has no checksum for this version")

    async def _download(self, row: Row, gfid: Gfid) -> Row:
        """Write the contents of a file. Return `row`, or a new row if the object is newer than the index."""
        store, fd, digest, size = self._store, Fd(gfid), hashlib.sha256(), 0
        unsealer = None if store.key is None else Unsealer(store.key)
        may_be_newer = unsealer is None and not self._catalog.is_intact(row)

        async def write(data: bytes) -> None:
            nonlocal size
            if size + len(data) > row.size and not may_be_newer:
                raise OSError(errno.EBADMSG, DAMAGED)
            digest.update(data)
            for at in range(0, len(data), PIECE_BYTES):
                piece = data[at : at + PIECE_BYTES]
                if piece.count(0) < len(piece):  # zeros become a hole
                    await write_in_full(self._volume, self._call, fd, piece, size + at)
            size += len(data)
            self._report.bytes += len(data)
            self._progress(self._report)

        try:
            metadata = await store.target.get(
                row.key, lambda piece: write(unsealer.update(piece) if unsealer else piece)
            )
            await write(unsealer.finish() if unsealer else b"")
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.EBADMSG):
                reason = "it is missing on the target" if error.errno == errno.ENOENT else DAMAGED
                raise OSError(error.errno, reason) from None
            self._failures += 1
            raise
        self._failures = 0
        await self._volume.ftruncate(self._call, fd, size)
        if digest.hexdigest() == row.sha256:
            return row
        if not (may_be_newer and MARKER in metadata):
            raise OSError(errno.EBADMSG, DAMAGED)
        return described_by(metadata, row._replace(size=size, sha256=digest.hexdigest()))

    async def _is_equal(self, iatt: Iatt, row: Row) -> bool:
        """Return whether an object of the volume has the type and the contents of a row."""
        if iatt.kind != stat.S_IFMT(row.mode):
            return False
        if iatt.is_symlink:
            return (await self._volume.readlink(self._call, Loc(iatt.gfid), 4096)).target == bytes_of(row.target)
        if not iatt.is_file or iatt.size != row.size:
            return not iatt.is_file and iatt.rdev == row.rdev
        digest = hashlib.sha256()
        async for offset in paced(range(0, iatt.size, PIECE_BYTES), 1):
            digest.update(await read_in_full(self._volume, self._call, Fd(iatt.gfid), PIECE_BYTES, offset))
        return digest.hexdigest() == row.sha256

    async def _set_attributes(self, path: bytes, gfid: Gfid, row: Row) -> None:
        """The owner comes first, because a change of owner clears set-id bits and capabilities."""
        volume, call, loc, mode, lost = self._volume, self._call, Loc(gfid), stat.S_IMODE(row.mode), list[str]()

        async def is_set(what: str, change: Callable[[], Awaitable[object]]) -> bool:
            try:
                await change()
            except OSError as error:
                if error.errno not in NOT_PERMITTED:
                    raise
                lost.append(what)
            return what not in lost

        if not await is_set("its owner", lambda: volume.setattr(call, loc, NewAttributes(uid=row.uid, gid=row.gid))):
            mode &= ~SET_ID
        for name, value in row.xattrs:
            await is_set(name, partial(volume.setxattr, call, loc, {name: bytes.fromhex(value)}))
        rest = NewAttributes(None if stat.S_ISLNK(row.mode) else mode, atime_ns=row.mtime, mtime_ns=row.mtime)
        await is_set("its mode and times", lambda: volume.setattr(call, loc, rest))
        if lost:
            self._note(RestoreOutcome.PARTIAL, b"/" + path, f"restored without {', '.join(lost)}")


def _is_same(one: Row, other: Row) -> bool:
    """Return whether two rows of one gfid describe the same version, so that their paths can be hard links."""
    return (stat.S_IFMT(one.mode), one.sha256, one.target) == (stat.S_IFMT(other.mode), other.sha256, other.target)
