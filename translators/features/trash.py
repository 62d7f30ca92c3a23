"""features/trash: keep what is removed, replaced or overwritten, so that it can be restored.

An item is stored at `/.trashcan/UID/BATCH/its/own/path`, with no other record. `UID` is the user who made the change. A
batch is named after its start, and lasts a minute or until a path comes up twice. `volgraph.trash` reads this layout.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import stat as mode_bits
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, ClassVar, TypeAlias, TypeVar, cast

import attrs

from volgraph.graph import (
    FOPS,
    NULL_GFID,
    ROOT_GFID,
    ROOT_LOC,
    Assumption,
    Call,
    Entries,
    Fd,
    Features,
    Gfid,
    Iatt,
    Loc,
    Made,
    NewAttributes,
    Placed,
    Placement,
    ReadyReply,
    Removed,
    Share,
    Xattrs,
    children_first,
    fail,
    is_outcome_unknown,
    option,
    read_in_full,
    write_in_full,
)
from volgraph.graph.admin import members_of
from volgraph.graph.options import boolean, duration, share, size, text, words
from volgraph.graph.walk import listing
from volgraph.translators.base import Change, ChangeHook, Files

log = logging.getLogger("volgraph.trash")

R = TypeVar("R")
FopTable: TypeAlias = Mapping[str, Callable[..., Awaitable[Any]]]

# --- layout -----------------------------------------------------------------------------------------------------------

DIRECTORY_KEY = "volgraph.trash"
"""A virtual xattr of the root: the name of the trash directory. Only an active trash answers it."""
REMOVED_DIRECTORY_KEY = "user.volgraph.removed"
"""On a directory in a batch that stands for a removed one: its mode in octal, uid and gid, separated by spaces."""
UNKNOWN_PATHS = "/.unknown"
"""The directory in a batch for files whose path is unknown. They are named after their gfids."""
BATCH_SECONDS = 60.0

_EPOCH = datetime.fromtimestamp(0, UTC)
_TIME_FORMAT = "%Y-%m-%dT%H.%M.%S.%fZ"
_BATCH_NAME = re.compile(r"([0-9-]{10}T[0-9.]{15}Z)-[0-9a-f]{8}(\.partial)?")


def batch_time(name: str) -> float | None:
    """Return the start of a batch in seconds since the epoch, or None for any other name.

    An unfinished copy beside the batches is named like one, with the suffix `.partial`, and expires like one.
    """
    try:
        match = _BATCH_NAME.fullmatch(name)
        return None if match is None else datetime.strptime(match[1], _TIME_FORMAT).replace(tzinfo=UTC).timestamp()
    except ValueError:
        return None


@attrs.define(eq=False)
class _Batch:
    """The batch that receives one user's items."""

    path: str
    home: Gfid
    """The user's directory."""
    ends: float
    """In monotonic time."""
    directories: dict[str, Gfid]
    """By original path. That of the batch itself is empty."""
    files: set[str] = attrs.field(factory=set)

    def has_place_for(self, path: str, is_dir: bool) -> bool:
        return self.files.isdisjoint(_prefixes(path)) and (is_dir or path not in self.directories)


@attrs.frozen
class _StoredBatch:
    """A batch that expiry has found."""

    time: float
    loc: Loc
    iatt: Iatt


def _prefixes(path: str) -> list[str]:
    """Return `/a` and `/a/b` for `/a/b`."""
    return [path[: match.end()] for match in re.finditer(r"/[^/]+", path)]


# --- the translator ---------------------------------------------------------------------------------------------------

EXPIRY_SECONDS = 3600.0
"""The interval of expiry, and the age below which a batch is removed for space only if the disk is full."""
FREE_SHARE = Share(percent=5)
"""Below this much free space, old batches are removed."""
FREE_BYTES = 4 << 20
"""The least that a full volume frees, so that the failed write fits."""
CHECK_BYTES = 64 << 20
"""The most that is written between two checks of the free space, and the most that they keep in reserve."""
ENTRY_BYTES = 256 << 10
"""The space that any allocating fop but a write is assumed to take, as a file with inline contents may."""
COPY_BYTES = 1 << 20

FULL = (errno.ENOSPC, errno.EDQUOT)
GONE = (errno.ENOENT, errno.ESTALE)
REFUSED = (errno.EACCES, errno.EPERM, errno.EBADF, errno.EROFS)
"""The errors after which a file's contents are certainly unchanged."""
NO_HARD_LINK = (errno.EPERM, errno.EOPNOTSUPP, errno.EXDEV)
ALLOCATING_FOPS = ("create", "mknod", "mkdir", "symlink", "link", "writev", "fallocate", "zerofill", "copy_file_range")
COPIED_XATTRS = ("user.", "system.posix_acl_access")

ROOT = Call()


class _CannotKeep(Exception):
    """An object cannot be kept, and its change must go ahead all the same. The argument is the reason."""


@attrs.define(eq=False)
class Trash(ChangeHook, Placed):
    """Keep files that are removed, replaced, truncated or overwritten, for `volgraph trash restore`.

        volume trash
          type features/trash
          option keep 30d
          subvolumes mirror
        end-volume

    It belongs above all clusters, in the same process as the mirror. A removed file is moved to
    `/.trashcan/UID/TIME/its/path`, and a file that is about to be overwritten is copied there. The directory is left
    out of listings of the root but can be entered, and removals in it are final. Each user sees only their own items.

    The oldest items are removed after `keep`, above `max-size`, and when less than 5 % of the volume is free. On a full
    disk a file is removed without being kept, with a warning.
    """

    trash: bool | None = option(boolean, default=None, help="off: keep nothing; on unless brick-path is set")
    trash_dir: str = option(text, default=".trashcan", help="the name of the trash directory in the root")
    keep: float = option(duration(low=1), default=30 * 86400.0, help="how long items are kept")
    max_size: Share = option(share, default=Share(percent=10), help="the space that all items may take")
    trash_max_filesize: int | None = option(size(), default=None, help="larger files are never kept")
    max_copy_size: int = option(size(), default=64 << 20, help="larger files are not copied before an overwrite")
    copy_interval: float = option(duration(low=0), default=600.0, help="the least time between copies of one file")
    exclude: tuple[str, ...] = option(
        words(),
        default=("*-journal", "*-wal", "*-shm", "*.lock", "*.swp", ".nfs*", "/.Trash*"),
        help="globs of what is not kept: file names, or with a slash, paths and everything below them",
    )
    trash_eliminate_path: tuple[str, ...] = option(words(), default=(), help="more globs, in addition to exclude")
    brick_path: str | None = option(text, default=None, help="as in GlusterFS; makes trash default to off")

    ignored_options: ClassVar[frozenset[str]] = frozenset(("trash-internal-op",))
    changed_contracts: ClassVar[Mapping[str, str]] = {
        "unlink_takes_the_name_away": "a removed file keeps its gfid in the trash",
        "an_unlinked_file_is_reached_by_its_gfid_as_long_as_somebody_has_it_open": "it is also reached afterwards",
    }

    _batches: dict[int, _Batch] = attrs.field(init=False, factory=dict, repr=False)
    _copied: dict[Gfid, float] = attrs.field(init=False, factory=dict, repr=False)
    """When each file was last copied, in monotonic time, oldest first."""
    _last_name_us: int = attrs.field(init=False, default=0, repr=False)
    _unchecked_bytes: int = attrs.field(init=False, default=0, repr=False)
    """How much may still be written before the free space is checked."""
    _as_root: Files = attrs.field(init=False, repr=False)

    @property
    def active(self) -> bool:
        """Whether the node keeps anything. GlusterFS puts it on every brick, and means it to be off."""
        return self.brick_path is None if self.trash is None else self.trash

    @property
    def _name(self) -> bytes:
        return os.fsencode(self.trash_dir.strip("/"))

    def problems(self) -> Sequence[tuple[str | None, str, str]]:
        found: list[tuple[str | None, str, str]] = []
        name = self._name
        if name in (b"", b".", b"..", b".glusterfs") or b"/" in name or b"\0" in name or len(name) > 255:
            found.append(
                ("trash-dir", f"'{self.trash_dir}' cannot be the trash directory", "write one name: .trashcan")
            )
        if not isinstance(self.max_size, Share):
            found.append(("max-size", f"{self.max_size!r} is not a share", "write it as text: '10%' or '50GB'"))
        return found

    def placement(self) -> Placement:
        return Placement(assumes={Assumption.WHOLE_VOLUME, Assumption.WHOLE_FILES}) if self.active else Placement()

    async def start(self) -> None:
        if self.active:
            self._as_root = Files(self.child, ROOT)
            if not self.graph.options.dry_run:
                self.tasks.start_daemon(self._expire_periodically())

    def features(self, inherited: Features) -> Features:
        return super().features(inherited) if self.active else inherited

    def wrap_fops(self, fops: FopTable) -> FopTable:
        if not self.active:
            return {name: getattr(self.child, name) for name in FOPS}
        retrying = {name: partial(self._allocating, name, fops[name]) for name in ALLOCATING_FOPS}
        return {**retrying, **super().wrap_fops({**fops, **retrying})}

    # --- the trash directory ------------------------------------------------------------------------------------------

    def getxattr(self, call: Call, loc: Loc, name: str | None) -> Awaitable[Xattrs]:
        if name == DIRECTORY_KEY and loc.gfid == ROOT_GFID:
            return ReadyReply(Xattrs({name: self._name}))
        return self.child.getxattr(call, loc, name)

    def readdir(self, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]:
        return self._list(self.child.readdir, call, fd, size, offset)

    def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]:
        return self._list(self.child.readdirp, call, fd, size, offset)

    async def _list(
        self, fop: Callable[..., Awaitable[Entries]], call: Call, fd: Fd, size: int, offset: int
    ) -> Entries:
        page = await fop(call, fd, size, offset)
        if fd.gfid != ROOT_GFID:
            return page
        shown = [entry for entry in page.entries if entry.name != self._name]
        if page.entries and not shown and not page.end:  # an empty page would end the listing
            return await fop(call, fd, size, page.entries[-1].offset)
        return Entries(shown, page.end, page.xdata)

    # --- what is kept -------------------------------------------------------------------------------------------------
    # An fd has a slot once its changes need no more copies: it has created the file, or overwritten it before.

    async def create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Made:
        made = await super().create(call, loc, flags, mode, umask, fd)
        if not made.iatt.size:
            fd.slots[self] = True
        return made

    def watches(self, fop: str, target: Loc | Fd) -> bool:
        if fop in ("unlink", "rmdir", "rename"):
            return True
        if fop in ("mknod", "fallocate"):
            return False
        if isinstance(target, Fd) and (self in target.slots or (fop == "writev" and target.flags & os.O_APPEND)):
            return False
        return not self._was_copied_lately(target.gfid)

    def _was_copied_lately(self, gfid: Gfid) -> bool:
        horizon = self.seams.clock.monotonic() - self.copy_interval
        while self._copied and self._copied[oldest := next(iter(self._copied))] <= horizon:
            del self._copied[oldest]
        return gfid in self._copied

    def _is_excluded(self, path: str) -> bool:
        name, prefixes = os.path.basename(path), _prefixes(path)
        return self._is_in_trash(path) or any(
            any(fnmatchcase(prefix[1:], glob.strip("/")) for prefix in prefixes)
            if "/" in glob
            else fnmatchcase(name, glob)
            for glob in (*self.exclude, *self.trash_eliminate_path)
        )

    def _is_in_trash(self, path: str | None) -> bool:
        return path is not None and os.fsencode(path).split(b"/")[1] == self._name

    def _is_wanted(self, change: Change, old: Iatt, path: str) -> bool:
        if change.call.pid < 0:  # a heal or a migration above
            return False
        if self._is_in_trash(change.source):  # a restore must not lose what it replaces
            return change.removes and not old.is_dir and not self._is_in_trash(path)
        if self._is_excluded(path) or (self.trash_max_filesize is not None and old.size > self.trash_max_filesize):
            return False
        if change.size is None:
            return change.removes and (change.fop == "rmdir") == old.is_dir
        is_due = self.watches(change.fop, change.target) and not self._was_copied_lately(old.gfid)
        return change.overwrites and old.is_file and old.size <= self.max_copy_size and is_due

    async def around(self, change: Change, apply: Callable[[], Awaitable[R]]) -> R:
        old = change.old
        if old is None:
            return await self._without_keeping(change, apply, "it cannot be read")
        path = change.path or f"{UNKNOWN_PATHS}/{old.gfid.text}"
        if not self._is_wanted(change, old, path):
            reply = await apply()
        elif old.is_dir:
            reply = await apply()
            await self._record_directory(change.call, old, path)
        else:
            try:
                reply = await self._keep_and_apply(change, old, path, apply)
            except _CannotKeep as reason:
                reply = await self._without_keeping(change, apply, str(reason))
        if isinstance(change.target, Fd) and (change.overwrites or not old.size):
            change.target.slots[self] = True
        return reply

    async def _without_keeping(self, change: Change, apply: Callable[[], Awaitable[R]], reason: str) -> R:
        reply = await apply()
        if not self._is_in_trash(change.path):
            log.warning("%s: %r was not kept in the trash: %s", self.name, change.path or change.target, reason)
        return reply

    # --- how it is kept -----------------------------------------------------------------------------------------------
    # A removed file is moved or linked into the trash, and so keeps its gfid. A mirror heals that as a rename: whatever
    # an offline replica has written to the file meanwhile would follow it into the trash, and expire there. Such an
    # edit must survive a removal. So while a replica is offline, the trash takes a copy and the removal is a real one.

    def _is_degraded(self) -> bool:
        clusters = [node for node in children_first(self.child) if len(node.children) > 1]
        return any(not member.active for node in clusters for member in members_of(node).values())

    async def _keep_and_apply(self, change: Change, old: Iatt, path: str, apply: Callable[[], Awaitable[R]]) -> R:
        """Raise `_CannotKeep` only before anything is changed. Any other failure to keep the file refuses the fop."""
        call, target = change.call.with_xdata(None), change.target
        await self._require_permitted(change, old)
        by_copy = change.size is not None or (old.is_file and (change.from_mirror or self._is_degraded()))
        if change.fop == "unlink" and not by_copy and not change.from_mirror:
            assert isinstance(target, Loc)
            source = Loc(old.gfid if target.gfid == NULL_GFID else target.gfid, target.parent, target.name)
            item, moved = await self._store(call, path, lambda _, place: self.child.rename(call, source, place))
            reply = cast("R", Removed(moved.pre_old_parent, moved.post_old_parent))
        else:
            item, kept = await self._store(call, path, partial(self._copy if by_copy else self._link, old))
            try:
                reply = await apply()
            except OSError as error:
                if not is_outcome_unknown(error) and (change.size is None or error.errno in REFUSED):
                    await self._withdraw(Loc(kept, item.parent, item.name), old)
                raise
        self._copied.pop(old.gfid, None)
        if change.size is not None:
            self._copied[old.gfid] = self.seams.clock.monotonic()
        elif not by_copy and old.is_file and self._is_degraded():  # a replica has gone offline during the removal
            await self._replace_by_copy(self._batches[call.uid].home, old, item)
        return reply

    async def _require_permitted(self, change: Change, old: Iatt) -> None:
        """Fail before anything is stored for a change that the child would refuse."""
        if change.call.uid and isinstance(change.target, Loc):
            changed = change.target.parent if change.size is None else old.gfid
            await self.child.access(change.call.with_xdata(None), Loc(changed), os.W_OK)
        try:  # a mirror refuses to remove a file that is in conflict, but would move it
            await self.child.stat(ROOT, Loc(old.gfid))
        except OSError as error:
            if is_outcome_unknown(error) or error.errno in GONE:
                raise
            raise _CannotKeep("it cannot be read") from error

    async def _withdraw(self, item: Loc, old: Iatt) -> None:
        """Remove the item of a refused change, unless it has become the file's last link."""
        with suppress(OSError):
            if item.gfid != old.gfid or (await self.child.stat(ROOT, Loc(old.gfid))).iatt.nlink > 1:
                await self.child.unlink(ROOT, item)

    async def _replace_by_copy(self, home: Gfid, old: Iatt, item: Loc) -> None:
        try:
            await self._copy(old, home, item)
        except (OSError, _CannotKeep) as error:
            log.warning("%s: edits of %r on an offline replica will go to the trash: %s", self.name, item.name, error)

    async def _link(self, old: Iatt, home: Gfid, place: Loc) -> Gfid:
        try:
            return (await self.child.link(ROOT, Loc(old.gfid), place)).iatt.gfid
        except OSError as error:
            if error.errno not in NO_HARD_LINK:
                raise
        if not old.is_file:
            raise _CannotKeep("it cannot be linked")
        return await self._copy(old, home, place)

    async def _copy(self, old: Iatt, home: Gfid, place: Loc) -> Gfid:
        """Copy a file with its attributes. The copy is made in `home`, and appears at `place` only when durable."""
        space = await self.child.statfs(ROOT, ROOT_LOC)
        if space.blocks and min(old.size, old.blocks * 512) > space.room:
            raise fail(errno.ENOSPC, self.name)
        temporary, fd = Loc(parent=home, name=f"{self._new_name()}.partial".encode()), Fd(flags=os.O_WRONLY)
        async with self._reading(old.gfid) as source:
            made = await self.child.create(self._making(), temporary, fd.flags | os.O_CREAT | os.O_EXCL, 0o600, 0, fd)
            fd.gfid = temporary.gfid = made.iatt.gfid
            try:
                await self._fill(source, fd, old)
                await self.child.rename(ROOT, temporary, place)
            except (OSError, _CannotKeep):
                with suppress(OSError):
                    await self.child.unlink(ROOT, temporary)
                raise
            finally:
                self.child.release(fd)
        with suppress(OSError):  # a pool with an offline disk cannot sync directories
            await self._sync_directory(place.parent)
        return fd.gfid

    async def _sync_directory(self, gfid: Gfid) -> None:
        fd = Fd(gfid, os.O_RDONLY | os.O_DIRECTORY, is_dir=True)
        await self.child.opendir(ROOT, Loc(gfid), fd)
        try:
            await self.child.fsyncdir(ROOT, fd)
        finally:
            self.child.release(fd)

    @asynccontextmanager
    async def _reading(self, gfid: Gfid) -> AsyncIterator[Fd]:
        fd = Fd(gfid, os.O_RDONLY)
        try:
            await self.child.open(ROOT, Loc(gfid), fd.flags, fd)
        except PermissionError as error:  # a brick that does not run as root
            raise _CannotKeep("it cannot be read") from error
        try:
            yield fd
        finally:
            self.child.release(fd)

    async def _fill(self, source: Fd, copy: Fd, old: Iatt) -> None:
        for offset in range(0, old.size, COPY_BYTES):
            try:
                data = await read_in_full(self.child, ROOT, source, min(COPY_BYTES, old.size - offset), offset)
            except OSError as error:
                if error.errno not in (errno.EIO, errno.EBADMSG, errno.EUCLEAN):
                    raise
                raise _CannotKeep("it cannot be read") from error
            if offset + COPY_BYTES >= old.size or data != bytes(len(data)):  # other zeros become holes
                await write_in_full(self.child, ROOT, copy, data, offset)
            await self.seams.clock.sleep(0)  # local bricks never yield to other tasks
        xattrs = (await self.child.fgetxattr(ROOT, source, None)).values
        if copied := {key: value for key, value in xattrs.items() if key.startswith(COPIED_XATTRS)}:
            await self.child.fsetxattr(ROOT, copy, copied)
        mode = mode_bits.S_IMODE(old.mode) if await self._chown(copy.gfid, old.uid, old.gid) else old.mode & 0o777
        await self.child.fsetattr(ROOT, copy, NewAttributes(mode, atime_ns=old.atime_ns, mtime_ns=old.mtime_ns))
        await self.child.fsync(ROOT, copy)
        await self.child.flush(ROOT, copy)

    async def _record_directory(self, call: Call, old: Iatt, path: str) -> None:
        """Record a directory that was removed. It was empty, so a failure loses no file."""
        value = {REMOVED_DIRECTORY_KEY: b"%o %d %d" % (mode_bits.S_IMODE(old.mode), old.uid, old.gid)}
        with suppress(OSError, _CannotKeep):
            await self._store(call, path, lambda _, place: self.child.setxattr(ROOT, place, value), is_dir=True)

    # --- batches ------------------------------------------------------------------------------------------------------

    async def _store(
        self, call: Call, path: str, put: Callable[[Gfid, Loc], Awaitable[R]], is_dir: bool = False
    ) -> tuple[Loc, R]:
        """Call `put` with the caller's directory and the place for `path` in it. Return the place and the result.

        Try once more if the disk was full, or if the batch has been removed or rearranged.
        """

        async def attempt() -> tuple[Loc, R]:
            home, place = await self._reserve(call, path, is_dir)
            return place, await put(home, place)

        try:
            return await attempt()
        except OSError as error:
            if is_outcome_unknown(error) or error.errno not in (*FULL, *GONE):
                raise
            if error.errno in FULL:
                await self._free_space()
            if (batch := self._batches.get(call.uid)) is not None:
                batch.ends = float("-inf")
        try:
            return await attempt()
        except OSError as error:
            if is_outcome_unknown(error) or error.errno not in FULL:
                raise
            raise _CannotKeep("the volume is full") from error

    async def _reserve(self, call: Call, path: str, is_dir: bool) -> tuple[Gfid, Loc]:
        """Return the caller's directory, and a free entry for `path` in a batch. For a directory, return that one."""
        parent = path if is_dir else path.rpartition("/")[0]
        async with self.locked(f"user {call.uid}"):
            batch = self._batches.get(call.uid)
            if batch is None or self.seams.clock.monotonic() >= batch.ends or not batch.has_place_for(path, is_dir):
                batch = await self._begin_batch(call)
            for each in _prefixes(parent):
                if each not in batch.directories:
                    above, _, name = each.rpartition("/")
                    batch.directories[each] = await self._mkdir(call, batch.directories[above], name)
            if not is_dir:
                batch.files.add(path)
        directory = batch.directories[parent]
        try:  # the user may have restored this directory with `mv`
            is_in_place = (await self._as_root.iatt(batch.path + parent)).gfid == directory
        except NotADirectoryError:
            is_in_place = False
        if not is_in_place:
            raise fail(errno.ESTALE, batch.path + parent)
        return batch.home, Loc(directory) if is_dir else Loc(parent=directory, name=os.fsencode(os.path.basename(path)))

    async def _begin_batch(self, call: Call) -> _Batch:
        if not self._batches:  # a short-lived process never reaches the periodic expiry
            self.tasks.start(self._expire(by_size=False))
        root = (await self.child.lookup(ROOT, ROOT_LOC)).iatt
        top = await self._own_directory(ROOT_GFID, self._name, 0o755, root.uid, root.gid)
        home = await self._own_directory(top, b"%d" % call.uid, 0o700, call.uid, call.gid)
        name, ends = self._new_name(), self.seams.clock.monotonic() + BATCH_SECONDS
        path = f"/{os.fsdecode(self._name)}/{call.uid}/{name}"
        batch = self._batches[call.uid] = _Batch(path, home, ends, {"": await self._mkdir(call, home, name)})
        return batch

    def _new_name(self) -> str:
        """Return a name that sorts after all earlier ones of this node, and differs from those of other clients."""
        self._last_name_us = max(self.seams.clock.time_ns() // 1000, self._last_name_us + 1)
        time = _EPOCH + timedelta(microseconds=self._last_name_us)
        return f"{time.strftime(_TIME_FORMAT)}-{self.seams.random.getrandbits(32):08x}"

    async def _own_directory(self, parent: Gfid, name: bytes, mode: int, uid: int, gid: int) -> Gfid:
        """Find or create a directory, and correct its owner, who could otherwise read another user's items."""
        loc = Loc(parent=parent, name=name)
        try:
            found = (await self.child.lookup(self._making(), loc)).iatt
        except FileNotFoundError:
            try:
                found = (await self.child.mkdir(self._making(), loc, mode, 0)).iatt
            except FileExistsError:
                found = (await self.child.lookup(self._making(), loc)).iatt
        if not found.is_dir:
            raise OSError(errno.ENOTDIR, f"the trash needs the name {os.fsdecode(name)} for a directory: rename it")
        if found.uid != uid and await self._chown(found.gfid, uid, gid):
            await self.child.setattr(ROOT, Loc(found.gfid), NewAttributes(mode))
        return found.gfid

    async def _mkdir(self, call: Call, parent: Gfid, name: str) -> Gfid:
        made = await self.child.mkdir(self._making(call), Loc(parent=parent, name=os.fsencode(name)), 0o700, 0)
        return made.iatt.gfid

    async def _chown(self, gfid: Gfid, uid: int, gid: int) -> bool:
        """Return False if the brick does not run as root. Its own user then owns everything."""
        try:
            await self.child.setattr(ROOT, Loc(gfid), NewAttributes(uid=uid, gid=gid))
        except PermissionError:
            return False
        return True

    def _making(self, call: Call = ROOT) -> Call:
        return call.with_xdata({"gfid-req": self.seams.new_gfid()})

    # --- expiry -------------------------------------------------------------------------------------------------------
    # It runs as root in directories that users own, so it goes by gfids: a path could lead through a symlink.

    async def _allocating(self, name: str, fop: Callable[..., Awaitable[R]], /, *args: Any, **kwargs: Any) -> R:
        """Run a fop that needs space. The trash gives way shortly before the volume is full, or else after ENOSPC.

        The error alone would come too late: a mirror reports none if only one replica is full, and degrades instead.
        Only `mkdir` waits for the error, because a restore creates directories and must not expire its own items.
        """
        data = args[2] if len(args) > 2 else None
        needed = len(data) if isinstance(data, bytes | bytearray | memoryview) else ENTRY_BYTES
        self._unchecked_bytes -= needed
        if self._unchecked_bytes < 0 and name != "mkdir":
            await self._check_space(needed)
        try:
            return await fop(*args, **kwargs)
        except OSError as error:
            if error.errno != errno.ENOSPC or is_outcome_unknown(error):
                raise
        await self._free_space()
        return await fop(*args, **kwargs)

    async def _check_space(self, needed: int) -> None:
        with suppress(OSError):
            space = await self.child.statfs(ROOT, ROOT_LOC)
            spare = space.room - needed - min(space.blocks * space.frsize // 100, CHECK_BYTES)
            self._unchecked_bytes = min(spare, CHECK_BYTES) if space.blocks else CHECK_BYTES
            if self._unchecked_bytes < 0:
                await self._free_space()

    async def _free_space(self) -> None:
        """Remove the oldest batches, however recent, until `FREE_SHARE` is free."""
        with suppress(OSError):
            async with self.locked("expiry"):
                space = await self.child.statfs(ROOT, ROOT_LOC)
                lacking = max(FREE_SHARE.of(space.blocks * space.frsize), FREE_BYTES) - space.room
                for batch in await self._stored_batches() if lacking > 0 else ():
                    lacking -= await self._remove(batch)
                    if lacking <= 0:
                        return

    async def _expire_periodically(self) -> None:
        await self.seams.clock.sleep(BATCH_SECONDS)
        while True:
            await self._expire(by_size=True)
            await self.seams.clock.sleep(max(BATCH_SECONDS, min(self.keep, EXPIRY_SECONDS)))

    async def _expire(self, by_size: bool) -> None:
        """Remove the batches that are older than `keep`. With `by_size`, then the oldest that take too much space."""
        try:
            async with self.locked("expiry"):
                now, left = self.seams.clock.time_ns() / 1e9, list[_StoredBatch]()
                for batch in await self._stored_batches():
                    if batch.time + BATCH_SECONDS + self.keep <= now:
                        await self._remove(batch)
                    else:
                        left.append(batch)
            excess = await self._excess(left) if by_size and left else 0
            for batch in left:
                if excess <= 0 or batch.time + EXPIRY_SECONDS > now:
                    return
                excess -= await self._remove(batch)
        except OSError as error:
            log.log(logging.DEBUG if error.errno == errno.ENOTCONN else logging.WARNING, "%s: %s", self.name, error)

    async def _excess(self, batches: Sequence[_StoredBatch]) -> int:
        """Return the number of bytes to remove in order to meet `max-size` and `FREE_SHARE`."""
        used = sum([iatt.blocks * 512 for batch in batches async for _, iatt in self._tree(batch)])
        space = await self.child.statfs(ROOT, ROOT_LOC)
        total = space.blocks * space.frsize
        if not total and self.max_size.bytes is None:  # the backend reports no size
            return 0
        return max(used - self.max_size.of(total), FREE_SHARE.of(total) - space.room)

    async def _stored_batches(self) -> list[_StoredBatch]:
        """Return the batches of all users, oldest first."""
        try:
            top = (await self.child.lookup(ROOT, Loc(parent=ROOT_GFID, name=self._name))).iatt
        except FileNotFoundError:
            return []
        found = [
            _StoredBatch(time, Loc(iatt.gfid, home.gfid, name), iatt)
            for uid, home in (await self._entries_of(top)).items()
            if uid.isdigit()
            for name, iatt in (await self._entries_of(home)).items()
            if (time := batch_time(os.fsdecode(name))) is not None
        ]
        return sorted(found, key=lambda batch: batch.time)

    async def _tree(self, batch: _StoredBatch) -> AsyncIterator[tuple[Loc, Iatt]]:
        """Yield every object of a batch, each directory after its entries."""
        todo = [(batch.loc, batch.iatt, False)]
        while todo:
            loc, iatt, is_listed = todo.pop()
            if is_listed or not iatt.is_dir:
                await self.seams.clock.sleep(0)
                yield loc, iatt
            else:
                todo.append((loc, iatt, True))
                entries = await self._entries_of(iatt)
                todo += [(Loc(each.gfid, iatt.gfid, name), each, False) for name, each in entries.items()]

    async def _entries_of(self, directory: Iatt) -> dict[bytes, Iatt]:
        """List a directory. Another client may have removed it, and a brick that is not root may not enter it."""
        try:
            return await listing(self.child, ROOT, directory.gfid) if directory.is_dir else {}
        except OSError as error:
            if error.errno not in (*GONE, errno.EACCES):
                raise
            return {}

    async def _remove(self, batch: _StoredBatch) -> int:
        """Remove as much of a batch as possible. Return the number of bytes freed."""
        freed = 0
        async for loc, iatt in self._tree(batch):
            try:
                await (self.child.rmdir if iatt.is_dir else self.child.unlink)(ROOT, loc)
                freed += iatt.blocks * 512
            except OSError as error:
                if error.errno == errno.ENOTCONN:
                    raise
                if error.errno not in (*GONE, errno.ENOTEMPTY):
                    log.warning("%s: cannot expire %r in %s: %s", self.name, loc.name, batch.loc.name.decode(), error)
        return freed
