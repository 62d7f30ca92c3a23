"""Rebuilds files, or the whole volume, from the target alone.

The index is not trusted. Each object is created by name in a directory that is known by its gfid, and no path is ever
resolved, so neither a name nor a symlink can lead outside the requested tree. Contents are checked before they get
their name.
"""

import errno
import hashlib
import posixpath
import stat
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import takewhile
from typing import Any, ClassVar, NamedTuple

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
    fail,
    host,
    read_in_full,
)
from volgraph.graph.errors import ReplicasDiffer
from volgraph.graph.following import RestoreOutcome, RestoreProgress, RestoreReport, RestoreRequest
from volgraph.graph.logs import best_effort, get_logger, ignoring, log_ignored
from volgraph.graph.runtime.concurrency import BYTES_IN_FLIGHT, CONCURRENCY, Window, open_window, run_concurrently
from volgraph.graph.sparse import write_sparse
from volgraph.graph.status import SPEC, Remedy, refusal

from .catalog import Entry, Row
from .helpers import ancestors_of, look_up, making, name_of, paced, parent_of, reason_of
from .objects import Objects
from .retrieval import MISSING, NO_CHECKSUM, Retrieval
from .scanner import RESTORING
from .state import new_volume_id, volume_id
from .store import META, TARGET_FULL, Outdated, Store, bytes_of
from .target import NO_SPACE, PIECE_BYTES, TRANSFER_BYTES
from .unreadable import UNREADABLE, Exists, UnreadableFiles, find_readable, save_as_conflict_copy

log = get_logger("follow")

CLEANUP_SECONDS = 5.0
NOT_PERMITTED = (errno.EPERM, errno.EACCES, errno.EOPNOTSUPP, errno.EINVAL, errno.E2BIG, errno.ERANGE)
ACCESS_ACL, DEFAULT_ACL = "system.posix_acl_access", "system.posix_acl_default"
UNFINISHED = stat.S_ISVTX | 0o700
"""The mode of a new directory until its entries are restored. By it, a later restore knows that it must finish one."""
RESUME = Remedy("then repeat this restore, which resumes")
FREE_SPACE = (
    Remedy("add space, or remove files that you do not need"),
    Remedy("a restore does not expire a trash; if there is one, to see its items", ("volgraph", "trash", "list", SPEC)),
    Remedy("volgraph trash empty frees their space, and deletes them permanently"),
)


class Occupant(NamedTuple):
    """What the volume has at the place of a row. The default is nothing."""

    equal: Iatt | None = None
    """The object, if it has the row's contents."""
    different: Iatt | None = None
    """The object, if it is readable and has other contents."""
    why_replaced: str = ""
    in_conflict: bool = False


class Restore(Retrieval):
    """One restore. The catalog's tree holds the objects that the volume is known to have in their restored form.

    All paths are those of the index. With `to`, the tree has that directory as the parent of the requested path.
    """

    place: ClassVar[str] = "the volume"
    """How messages name the destination."""
    space_remedies: ClassVar[tuple[Remedy, ...]] = FREE_SPACE

    def __init__(self, volume: Translator, store: Store, request: RestoreRequest, progress: RestoreProgress) -> None:
        super().__init__(volume, store, request, progress)
        self._call = Call()
        self._unreadable = UnreadableFiles(volume, request.overwrite)
        self._saving = anyio.Lock()
        """Held while a conflict copy gets its name, since long names may be truncated to the same one."""
        self._base = b"" if request.to is None else parent_of(request.path)

    async def run(self) -> RestoreReport:
        report, request = self._report, self._request
        await self._select_state()
        report.is_owner = await volume_id(self._volume) == self._store.owner
        is_repair = report.is_owner and request.as_of is None and request.to is None
        top = self._catalog.row(request.path)
        report.lacks_pending = report.pending > 0 and not is_repair and (top is None or top.is_dir)
        takes_over = request.take_over and not report.is_owner and not request.path and request.to is None
        await self._note_gaps(everywhere=takes_over)
        try:
            await self._restore_objects()
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            raise refusal(
                errno.ENOSPC, f"{self.place} is full, so the restore is incomplete", *self.space_remedies, RESUME
            ) from None
        if takes_over:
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
        if not (self._request.anyway or report.is_whole):
            return
        owner = await volume_id(self._volume) or await new_volume_id(self._volume)
        if not await self._write_owner(owner):
            with suppress(Outdated):  # only the owner runs rounds, so nothing else could free space
                await Objects(store).delete_expired()
            if not await self._write_owner(owner):
                fact = f"the restore has finished, but {store.location} is too full to be taken over"
                raise refusal(errno.ENOSPC, fact, cause=TARGET_FULL)
        report.is_owner = report.took_over = True

    async def _write_owner(self, owner: str) -> bool:
        """Return False if the target is full."""
        try:
            await self._store.take_over(owner)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            log_ignored(log, error)
            return False
        return True

    def _rows(self) -> Iterator[tuple[bytes, Row]]:
        return self._catalog.rows(self._request.path)

    def _destination(self, path: bytes) -> bytes:
        """Return the absolute path in the volume for a path of the index."""
        return posixpath.join(b"/", self._request.to or b"", path.removeprefix(self._base).lstrip(b"/"))

    # --- the passes ---------------------------------------------------------------------------------------------------

    async def _restore_objects(self) -> None:
        """Create the directories, the first name of each file, and the other names. Then finish the directories."""
        try:
            self._catalog.set_entry(Entry.of(self._base, await self._make_base()))
        except OSError as error:
            error.filename = host.fsdecode(self._destination(self._base))
            raise
        await self._pass(self._make_directories, 1)
        await self._pass(partial(self._restore_name, True), CONCURRENCY)
        await self._pass(partial(self._restore_name, False), 1)
        async for entry in paced(self._catalog.entries_reversed()):
            if entry.is_dir:
                is_destination = self._request.to is not None and entry.path == self._base
                row = None if is_destination else self._catalog.row(entry.path)
                await self._attempt(partial(self._finish_directory, entry), (entry.path, row))

    async def _pass(self, step: Callable[[bytes, Row], Awaitable[None]], limit: int) -> None:
        await run_concurrently(
            partial(self._attempt, step),
            self._rows(),
            limit,
            size=lambda item: min(item[1].size, BYTES_IN_FLIGHT),
            max_bytes=TRANSFER_BYTES,
            cancel_on_error=True,
        )

    async def _attempt(self, step: Callable[[bytes, Any], Awaitable[None]], item: tuple[bytes, Row | None]) -> None:
        """Run one step. Its failure is noted, and stops the restore only if all other steps would fail too."""
        try:
            await step(*item)
        except Exists as error:
            self._note(RestoreOutcome.EXISTS, self._destination(item[0]), str(error))
        except OSError as error:
            if self._is_fatal(error) or self._volume.state is not State.UP:
                raise
            self._note(RestoreOutcome.FAILED, self._destination(item[0]), reason_of(error))
        self._progress(self._report)

    # --- directories --------------------------------------------------------------------------------------------------

    async def _make_base(self) -> Iatt:
        """Return the root or `to`. A new one is private, as the original parents may have been."""
        volume, call, to = self._volume, self._call, self._request.to or b""
        iatt = (await volume.lookup(call, ROOT_LOC)).iatt
        for name in filter(None, to.split(b"/")):
            found = await look_up(volume, call, iatt.gfid, name)
            if found is None:
                found = (await volume.mkdir(making(volume, call), Loc(parent=iatt.gfid, name=name), 0o700, 0)).iatt
                await self._give_to_user(found)
                await volume.fsyncdir(call, Fd(iatt.gfid, is_dir=True))
            if not found.is_dir:
                raise fail(errno.ENOTDIR)
            iatt = found
        return iatt

    async def _give_to_user(self, directory: Iatt) -> None:
        """Let the restoring user enter a new private directory that has no recorded owner."""
        if directory.uid != self._uid:
            with ignoring(log, *NOT_PERMITTED):
                await self._volume.setattr(self._call, Loc(directory.gfid), NewAttributes(uid=self._uid, gid=self._gid))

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
                    raise Exists(f"{host.fsdecode(self._destination(each))} is not a directory")
                await self._vacate(each, place, await self._occupant(each, its_row or row, place))
                with suppress(FileNotFoundError):
                    await self._volume.unlink(self._call, place)
                iatt = None
            if iatt is None:
                iatt = (await self._volume.mkdir(making(self._volume, self._call), place, UNFINISHED, 0)).iatt
                if its_row is None:
                    await self._give_to_user(iatt)
                self._report.restored += 1
            else:
                self._report.unchanged += self._is_requested(each)
            self._catalog.set_entry(Entry.of(each, iatt))

    async def _finish_directory(self, entry: Entry, path: bytes, row: Row | None) -> None:
        """A directory that existed keeps its attributes. A new volume gets those of the root, and all mtimes."""
        gfid, is_new_volume = Gfid(entry.gfid), not self._report.is_owner
        may_change = self._request.overwrite or (is_new_volume and not path)
        if row is not None and (is_unfinished(entry.mode) or (may_change and self._is_requested(path))):
            await self._set_attributes(path, gfid, row)
        elif row is not None and self._is_requested(path):
            iatt = (await self._volume.stat(self._call, Loc(gfid))).iatt
            if not await self._has_permissions(iatt, row):
                self._note_permissions(path, iatt, row)
                self._report.unchanged -= path != self._base
            if is_new_volume:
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
        if iatt := (await self._occupant(path, row, place, is_final=not self._may_be_newer(row))).equal:
            is_unchanged = await self._has_permissions(iatt, row)
            if self._request.overwrite:
                await self._set_attributes(path, iatt.gfid, row)
                self._report.restored += not is_unchanged
            elif not is_unchanged:
                self._note_permissions(path, iatt, row)
            self._catalog.set_entry(Entry.of(path, iatt))
            self._report.unchanged += is_unchanged
            return
        staged = Loc(parent=place.parent, name=RESTORING + hashlib.sha256(place.name).hexdigest()[:16].encode())
        with suppress(FileNotFoundError):  # left by an interrupted restore
            await volume.unlink(call, staged)
        try:
            await self._stage(path, row, staged, None if first_names else self._catalog.entry(first))
        except BaseException:
            with anyio.move_on_after(CLEANUP_SECONDS, shield=True), best_effort(log):
                await volume.unlink(call, staged)
            raise

    async def _stage(self, path: bytes, row: Row, staged: Loc, original: Entry | None) -> None:
        """Create an object under a temporary name, and rename it when it is complete."""
        volume, call, new = self._volume, self._call, making(self._volume, self._call)
        is_verified = True
        if original is not None and not await self._was_replaced(row):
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
        occupant = await self._occupant(path, row, place)  # again, because a download takes time
        if occupant.equal:
            await volume.unlink(call, staged)
            self._report.unchanged += 1
            return
        await self._vacate(path, place, occupant)
        await volume.rename(call, Loc(iatt.gfid, staged.parent, staged.name), place)
        self._report.restored += 1
        if is_verified:
            self._catalog.set_entry(Entry.of(path, iatt))
        else:
            self._note(RestoreOutcome.UNVERIFIED, self._destination(path), NO_CHECKSUM)

    async def _download(self, row: Row, gfid: Gfid) -> Row:
        """Write a file from the first sound object. Return `row`, or a new row if that is newer than the index."""
        volume, call, fd, errors = self._volume, self._call, Fd(gfid), list[OSError]()
        newer = [row.key] if self._may_be_newer(row) else []

        def write(window: Window, data: bytes, offset: int) -> Awaitable[None]:
            return window.start(partial(write_sparse, volume, call, fd, data, offset), len(data))

        for key in dict.fromkeys([*newer, *self._store.locations(row)]):
            try:
                async with open_window(CONCURRENCY if row.size > PIECE_BYTES else 1) as window:
                    found = await self._read(row, key, partial(write, window), key in newer)
            except OSError as error:
                if self._is_fatal(error):
                    raise
                errors.append(error)
                await volume.ftruncate(call, fd, 0)
            else:
                await volume.ftruncate(call, fd, found.size)
                return found
        raise errors[0] if errors else OSError(errno.ENOENT, MISSING)

    # --- what the volume already has ----------------------------------------------------------------------------------

    async def _occupant(self, path: bytes, row: Row, place: Loc, is_final: bool = True) -> Occupant:
        """Examine a place, and raise `Exists` or an error if its object differs and must stay.

        Unless `is_final`, a download may still replace the row by one that equals the object.
        """
        try:
            iatt = await find_readable(self._volume, place)
            if iatt is None or await self._is_equal(iatt, row):
                return Occupant(equal=iatt)
        except OSError as error:
            if error.errno not in UNREADABLE or self._volume.state is not State.UP:
                raise
            reason = await self._unreadable.reason_to_replace(self._destination(path), error)
            return Occupant(why_replaced=reason, in_conflict=isinstance(error, ReplicasDiffer))
        if iatt.is_dir and not self._request.overwrite:
            raise Exists("a directory is in its place")
        if row.gfid in self._sharded:
            raise OSError(errno.EEXIST, "a first block does not replace a whole file")
        reason = f"{self.place} has a different version"
        if is_final and not self._request.overwrite:
            raise Exists(reason)
        return Occupant(different=iatt, why_replaced=reason)

    async def _vacate(self, path: bytes, place: Loc, occupant: Occupant) -> None:
        """Log that an object is about to be replaced, and save it if it is in conflict or the only copy."""
        if occupant.why_replaced:
            log.info("restore replaces %r: %s", host.fsdecode(self._destination(path)), occupant.why_replaced)
        if occupant.in_conflict:
            await self._unreadable.save_versions(self._destination(path), place)
        elif occupant.different and await self._is_only_copy(path, occupant.different):
            async with self._saving:
                await save_as_conflict_copy(self._volume, self._destination(path), place, "local")
            self._report.saved += 1

    async def _is_only_copy(self, path: bytes, iatt: Iatt) -> bool:
        """Return whether an object may have contents that the target could not give back."""
        if iatt.is_file:
            return iatt.size > 0 and not self._store.retains(await self._sha256(iatt))
        if iatt.is_symlink:
            target = (await self._volume.readlink(self._call, Loc(iatt.gfid), 4096)).target
            versions = self._store.history.versions(path) if self._store.keep_ns else ()
            return all(bytes_of(each.row.target) != target for each in versions)
        return iatt.is_dir

    async def _is_equal(self, iatt: Iatt, row: Row) -> bool:
        """Return whether an object of the volume has the type and the contents of a row."""
        if iatt.kind != stat.S_IFMT(row.mode):
            return False
        if iatt.is_symlink:
            return (await self._volume.readlink(self._call, Loc(iatt.gfid), 4096)).target == bytes_of(row.target)
        if not iatt.is_file or iatt.size != row.size:
            return not iatt.is_file and iatt.rdev == row.rdev
        return await self._sha256(iatt) == row.sha256

    async def _sha256(self, iatt: Iatt) -> str:
        digest = hashlib.sha256()
        async for offset in paced(range(0, iatt.size, PIECE_BYTES), 1):
            digest.update(await read_in_full(self._volume, self._call, Fd(iatt.gfid), PIECE_BYTES, offset))
        return digest.hexdigest()

    # --- attributes ---------------------------------------------------------------------------------------------------

    async def _has_permissions(self, iatt: Iatt, row: Row) -> bool:
        """Return whether an object has the owner, the mode and the ACLs of a row."""
        if (iatt.uid, iatt.gid) != (row.uid, row.gid) or (iatt.mode != row.mode and not iatt.is_symlink):
            return False
        acls = {name: await self._get_acl(Loc(iatt.gfid), name) for name in _acl_names(row)}
        return all(value == dict(row.xattrs).get(name, "") for name, value in acls.items())

    def _note_permissions(self, path: bytes, iatt: Iatt, row: Row) -> None:
        """Report other permissions. The private ones that `_set_attributes` falls back to must not fail a rerun."""
        is_private = iatt.is_symlink or stat.S_IMODE(iatt.mode) == row.mode & stat.S_IRWXU
        has_acl = not {ACCESS_ACL, DEFAULT_ACL}.isdisjoint(dict(row.xattrs))
        may_be_fallback = has_acl or (iatt.uid, iatt.gid) != (row.uid, row.gid)
        if is_private and may_be_fallback and iatt.uid in (row.uid, self._uid):
            self._note(RestoreOutcome.PARTIAL, self._destination(path), "it lacks its owner or its ACL, and is private")
        else:
            self._note(RestoreOutcome.EXISTS, self._destination(path), "it has a different mode, owner or ACL")

    async def _set_attributes(self, path: bytes, gfid: Gfid, row: Row) -> None:
        """Set exactly the row's permissions, or else private ones.

        The owner comes first, because a change of owner clears set-id bits and capabilities.
        """
        volume, call, loc, mode, lost = self._volume, self._call, Loc(gfid), stat.S_IMODE(row.mode), list[str]()
        is_symlink, xattrs = stat.S_ISLNK(row.mode), dict(row.xattrs)

        async def is_set(what: str, change: Callable[[], Awaitable[object]]) -> bool:
            try:
                await change()
            except OSError as error:
                if error.errno not in NOT_PERMITTED:
                    raise
                log_ignored(log, error)
                lost.append(what)
            return what not in lost

        is_exact = await is_set("its owner", lambda: volume.setattr(call, loc, NewAttributes(uid=row.uid, gid=row.gid)))
        for name in sorted(xattrs.keys() - {ACCESS_ACL, DEFAULT_ACL}):
            await is_set(name, partial(volume.setxattr, call, loc, {name: bytes.fromhex(xattrs[name])}))
        for name in _acl_names(row):
            is_exact = is_exact and await is_set("its ACL", partial(self._set_acl, loc, name, xattrs.get(name)))
        if not is_exact:
            mode &= stat.S_IRWXU
        rest = NewAttributes(None if is_symlink else mode, atime_ns=row.mtime, mtime_ns=row.mtime)
        has_mode = await is_set("its mode and times", lambda: volume.setattr(call, loc, rest))
        if lost:
            private = ", so it is private" if has_mode and not (is_exact or is_symlink) else ""
            self._note(RestoreOutcome.PARTIAL, self._destination(path), f"restored without {', '.join(lost)}{private}")

    async def _set_acl(self, loc: Loc, name: str, value: str | None) -> None:
        """With None, remove the ACL that the object may have inherited from its directory."""
        if value is not None:
            await self._volume.setxattr(self._call, loc, {name: bytes.fromhex(value)})
        elif await self._get_acl(loc, name):
            await self._volume.removexattr(self._call, loc, name)

    async def _get_acl(self, loc: Loc, name: str) -> str:
        """Return an ACL in hex, or "" if there is none."""
        try:
            return (await self._volume.getxattr(self._call, loc, name)).values.get(name, b"").hex()
        except OSError as error:
            if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
                raise
            log_ignored(log, error)
            return ""


def is_unfinished(mode: int) -> bool:
    return stat.S_IMODE(mode) & ~stat.S_ISGID == UNFINISHED


def _acl_names(row: Row) -> tuple[str, ...]:
    return () if stat.S_ISLNK(row.mode) else (DEFAULT_ACL, ACCESS_ACL) if row.is_dir else (ACCESS_ACL,)


def _is_same(one: Row, other: Row) -> bool:
    """Return whether two rows of one gfid describe the same version, so that their paths can be hard links."""
    return (stat.S_IFMT(one.mode), one.sha256, one.target) == (stat.S_IFMT(other.mode), other.sha256, other.target)
