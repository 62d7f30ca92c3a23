"""The trash translator: which changes are kept, and how they get into a batch."""

import errno
import logging
import os
import posixpath
import stat as mode_bits
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from fnmatch import fnmatchcase
from functools import partial
from itertools import pairwise
from typing import Any, ClassVar, cast

import anyio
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
    Renamed,
    Share,
    State,
    Xattrs,
    children_first,
    fail,
    features_of,
    host,
    is_outcome_unknown,
    option,
)
from volgraph.graph.admin import members_of, mirrors_in
from volgraph.graph.errors import ABSENT
from volgraph.graph.helpers import copy_attributes
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.options import Converted, boolean, duration, retention, share, size, text, unless, words
from volgraph.graph.sparse import SparseReader, write_sparse
from volgraph.graph.xdata import ANNOUNCED_SIZE_KEY, CONTENTS_KEY, SYNC_FOR_KEY
from volgraph.translators.base import Change, ChangeHook, Files

from .clock import reading_interval, record_reading
from .expiry import EXPIRY_SECONDS, RESERVE_BYTES, Expiry, VersionIndex, spare_bytes
from .layout import (
    ACL_KEYS,
    BATCH_SECONDS,
    DIRECTORY_KEY,
    KEPT_XATTRS,
    OVERWRITTEN_KEY,
    ROOT,
    UNKNOWN_PATHS,
    VERSION,
    Record,
    RecordKind,
    batch_name,
    prefixes,
    remove_xattrs,
    write_record,
)

log = get_logger("trash")

type Process = tuple[str, int]
type FileKey = Gfid | tuple[Gfid, bytes]
"""A file that changes in place, or the directory entry of one that is rewritten through staged files."""
type FopTable = Mapping[str, Callable[..., Awaitable[Any]]]

ENTRY_BYTES = 256 << 10
"""The space that a new directory entry is assumed to take, as a file with inline contents may."""
SCRATCH_MAX = 256
"""The number of directories in which new names are remembered, and of names in each."""
CLEANED_MAX = 16  # per directory; they must fit into its record

FULL = (errno.ENOSPC, errno.EDQUOT)
REFUSED = (errno.EACCES, errno.EPERM, errno.EBADF, errno.EROFS)
"""The errors after which a file's contents are certainly unchanged."""
CANNOT_SYNC = (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, *FULL, *REFUSED)
"""The errors of a child that cannot sync a directory at all. An outage is none: the change could outlast it."""
NO_HARD_LINK = (errno.EPERM, errno.EOPNOTSUPP, errno.EXDEV)
ALLOCATING_FOPS = ("create", "mknod", "mkdir", "symlink", "link", "writev", "fallocate", "zerofill", "copy_file_range")
TRUNCATING_FOPS = ("open", "create", "truncate", "ftruncate", "setattr", "fsetattr")
LINKING = Call(attributes=False)
"""Root, without the attributes that would cost a mirror another lookup."""


@attrs.define(eq=False)
class _Batch:
    """The batch that receives one user's items."""

    path: str
    top: Gfid
    """The trash directory."""
    home: Gfid
    """The user's directory."""
    ends: float
    """In monotonic time."""
    directories: dict[str, Gfid]
    """By original path. That of the batch itself is empty."""
    items: set[str] = attrs.field(factory=set)
    """The paths of its files and records. Nothing is added at or below them."""
    overwritten: dict[str, bool] = attrs.field(factory=dict)
    """By directory, whether its files were overwritten or removed."""

    def has_place_for(self, path: str, is_dir: bool, overwritten: bool) -> bool:
        is_like_siblings = self.overwritten.get(path.rpartition("/")[0], overwritten) == overwritten
        return self.items.isdisjoint(prefixes(path)) and (is_dir or (is_like_siblings and path not in self.directories))


@attrs.frozen
class _Copy:
    batch: _Batch
    path: str
    loc: Loc


@attrs.define
class _Interval:
    """The `copy-interval` of one file, which starts with its first copy."""

    start: float
    """In monotonic time."""
    latest: _Copy | None = None
    """The latest copy, unless that is the first."""


@attrs.define
class _Writer:
    """The slot of an fd whose writes need no more copies: it has created the file, or overwritten it before."""

    announced: int = 0
    """The size that the new file is to reach, if that is known."""
    may_expire: bool | None = None
    """Whether that size can be reached, so that items may expire for it. None until that matters."""


def _remember[K, R](table: dict[K, R], key: K, value: R, limit: int = SCRATCH_MAX) -> R:
    """Make an entry the newest of a table, and drop the oldest beyond `limit`. Return the value."""
    table.pop(key, None)
    table[key] = value
    if len(table) > limit:
        del table[next(iter(table))]
    return value


def _process(call: Call) -> Process:
    return call.client, call.pid


@attrs.define
class _ScratchFiles:
    """Recognizes a process that cleans up after itself, as git and SQLite do.

    Such a process removes a name that it has created, without listing the directory in between. A recursive removal
    lists each directory first, so it never looks like that. Forgetting an entry only keeps or restores one item more.
    """

    _created: dict[tuple[Process, Gfid], dict[bytes, Gfid]] = attrs.field(factory=dict)
    """By process and directory, the names created since the last listing."""
    _linked: dict[Process, Gfid] = attrs.field(factory=dict)
    """The file that each process has just linked."""
    _cleaned: dict[Gfid, dict[Gfid, Process]] = attrs.field(factory=dict)
    """By directory, the kept files that their creators have removed."""

    def created(self, call: Call, loc: Loc, made: Made) -> Made:
        key = _process(call), loc.parent
        _remember(_remember(self._created, key, self._created.get(key, {})), loc.name, made.iatt.gfid)
        return made

    def linked(self, call: Call, gfid: Gfid) -> None:
        _remember(self._linked, _process(call), gfid)

    def listed(self, call: Call, directory: Gfid) -> None:
        self._created.pop((_process(call), directory), None)
        self._linked.pop(_process(call), None)

    def kept(self, call: Call, loc: Loc, gfid: Gfid) -> None:
        cleaned = self._cleaned.get(loc.parent, {})
        cleaned.pop(gfid, None)
        if self.is_own(call, loc, gfid):
            _remember(_remember(self._cleaned, loc.parent, cleaned), gfid, _process(call), CLEANED_MAX)

    def is_own(self, call: Call, loc: Loc, gfid: Gfid) -> bool:
        return self._created.get((_process(call), loc.parent), {}).get(loc.name) == gfid

    def completes_move(self, call: Call, gfid: Gfid) -> bool:
        """Return whether an unlink follows a link of the same file, which is how `mv` renames on a mount."""
        return self._linked.pop(_process(call), None) == gfid

    def cleaned_by_others(self, call: Call, directory: Gfid) -> tuple[Gfid, ...]:
        return tuple(gfid for gfid, process in self._cleaned.pop(directory, {}).items() if process != _process(call))


def _matches(path: str, globs: Sequence[str]) -> bool:
    name, ancestry = posixpath.basename(path), prefixes(path)
    return any(
        any(fnmatchcase(each[1:], glob.strip("/")) for each in ancestry) if "/" in glob else fnmatchcase(name, glob)
        for glob in globs
    )


def _allocation(fop: str, args: Sequence[Any]) -> tuple[Fd | None, int]:
    """Return the file that an allocating fop writes to, if any, and the number of bytes that it needs."""
    match fop, args:
        case "writev", (_, fd, data, *_):
            return fd, len(data)
        case ("fallocate", (_, fd, _, _, length)) | ("zerofill", (_, fd, _, length)):
            return fd, length
        case "copy_file_range", (_, _, _, fd, *_):  # callers ask for far more than the source has
            return fd, ENTRY_BYTES
    return None, ENTRY_BYTES


def _announced_size(call: Call) -> int:
    """Return the size that the file of a `create` or `mknod` is to have, or 0 if that is unknown."""
    contents, size = call.asked(CONTENTS_KEY), call.asked(ANNOUNCED_SIZE_KEY)
    if isinstance(contents, bytes):
        return len(contents)
    return max(size, 0) if isinstance(size, int) else 0


def _is_of_staged_file(change: Change) -> bool:
    """Return whether a change destroys a staged file, which has never been visible under its final name."""
    return change.from_put and change.fop != "rename"


class _CannotKeep(Exception):
    """An object cannot be kept, and its change must go ahead all the same. The argument is the reason."""


_UNLESS_ON = unless("trash is on", lambda trash: trash.active)
_UNLESS_ON_OR_STOCK = unless("trash is on", lambda trash: trash.active or trash.brick_path is not None)
"""For the options that glusterd writes for a brick whose trash is off."""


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
    out of listings of the root but can be entered, and removals in it are final. Users see only their own items.

    Items expire after `keep`. They go sooner if less than 5 % of the volume is free, replaced versions first. On a full
    disk a file is removed without being kept, with a warning.
    """

    trash: bool | None = option(boolean, default=None, help="off: keep nothing; on unless brick-path is set")
    trash_dir: str = option(
        text, default=".trashcan", help="the name of the trash directory in the root", no_effect=_UNLESS_ON_OR_STOCK
    )
    keep: Converted[float] = option(
        retention(low=1), default=30 * 86400.0, help="how long items are kept, with a unit", no_effect=_UNLESS_ON
    )
    max_size: Converted[Share | None] = option(
        share, default=None, help="the space that all items may take; no limit by default", no_effect=_UNLESS_ON
    )
    trash_max_filesize: Converted[int | None] = option(
        size(), default=None, help="larger files are never kept", no_effect=_UNLESS_ON_OR_STOCK
    )
    max_copy_size: Converted[int] = option(
        size(), default=64 << 20, help="larger files are not copied before an overwrite", no_effect=_UNLESS_ON
    )
    copy_interval: Converted[float] = option(
        duration(low=0),
        default=600.0,
        help="the least time between copies of one file, except before it is rewritten whole",
        no_effect=_UNLESS_ON,
    )
    exclude: Converted[tuple[str, ...]] = option(
        words(),
        default=(".nfs*", "/.Trash*"),
        help="globs of what is not kept: file names, or with a slash, paths and everything below them",
        no_effect=_UNLESS_ON,
    )
    temporary: Converted[tuple[str, ...]] = option(
        words(),
        default=("*-journal", "*-wal", "*-shm", "*.lock", "*.swp"),
        help="globs of files that are not kept when overwritten in place, or when their creator cleans them up",
        no_effect=_UNLESS_ON,
    )
    trash_eliminate_path: Converted[tuple[str, ...]] = option(
        words(), default=(), help="more globs, in addition to exclude", no_effect=_UNLESS_ON_OR_STOCK
    )
    brick_path: str | None = option(text, default=None, help="as in GlusterFS; makes trash default to off")

    ignored_options: ClassVar[frozenset[str]] = frozenset(("trash-internal-op",))
    changed_contracts: ClassVar[Mapping[str, str]] = {
        "unlink_of_last_link_removes_entry_and_object": "a removed file keeps its gfid in the trash",
        "unlinked_file_is_readable_by_gfid_until_closed": "it is also reached afterwards",
    }

    _batches: dict[int, _Batch] = attrs.field(init=False, factory=dict, repr=False)
    _copied: dict[FileKey, _Interval] = attrs.field(init=False, factory=dict, repr=False)
    """The running intervals, oldest first."""
    _scratch: _ScratchFiles = attrs.field(init=False, factory=_ScratchFiles, repr=False)
    _unrecorded: dict[str, tuple[Call, Record]] = attrs.field(init=False, factory=dict, repr=False)
    """By path, the records that could not be stored. They are retried when a directory above them is removed."""
    _unfinished: dict[Gfid, Fd] = attrs.field(init=False, factory=dict, repr=False)
    """The new files that have run out of space before their announced size, until another fd writes to them."""
    _durable: dict[Gfid, None] = attrs.field(init=False, factory=dict, repr=False)
    """The latest directories of the trash whose own entries are known to be synced."""
    _last_name_us: int = attrs.field(init=False, default=0, repr=False)
    _unchecked_bytes: int = attrs.field(init=False, default=0, repr=False)
    """How much may still be written before the free space is checked."""
    _expiries: int = attrs.field(init=False, default=0, repr=False)
    """How often items have expired for a full disk. A fop is retried after ENOSPC as long as this grows."""
    _versions: VersionIndex = attrs.field(init=False, factory=VersionIndex, repr=False)
    _clock_read_at: float = attrs.field(init=False, default=float("-inf"), repr=False)
    """The wall time at which a new batch last recorded a reading."""
    _as_root: Files = attrs.field(init=False, repr=False)

    @property
    def active(self) -> bool:
        """Whether the node keeps anything. GlusterFS puts it on every brick, and means it to be off."""
        return self.brick_path is None if self.trash is None else self.trash

    @property
    def _name(self) -> bytes:
        return host.fsencode(self.trash_dir.strip("/"))

    @property
    def _expiry(self) -> Expiry:
        return Expiry(self, self._name, self._versions)

    def problems(self) -> Sequence[tuple[str | None, str, str]]:
        found: list[tuple[str | None, str, str]] = []
        name = self._name
        if name in (b"", b".", b"..", b".glusterfs") or b"/" in name or b"\0" in name or len(name) > 255:
            found.append(
                ("trash-dir", f"'{self.trash_dir}' cannot be the trash directory", "write one name: .trashcan")
            )
        if not isinstance(self.max_size, Share | None):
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
        self._scratch.listed(call, fd.gfid)
        page = await fop(call, fd, size, offset)
        if fd.gfid != ROOT_GFID:
            return page
        shown = [entry for entry in page.entries if entry.name != self._name]
        if page.entries and not shown and not page.end:  # an empty page would end the listing
            return await fop(call, fd, size, page.entries[-1].offset)
        return Entries(shown, page.end, page.xdata)

    # --- what is kept -------------------------------------------------------------------------------------------------

    async def create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Made:
        made = await super().create(call, loc, flags, mode, umask, fd)
        if not made.iatt.size:
            fd.slots[self] = _Writer(_announced_size(call))
            self._scratch.created(call, loc, made)
        return made

    async def mknod(self, call: Call, loc: Loc, mode: int, rdev: int, umask: int) -> Made:
        return self._scratch.created(call, loc, await self.child.mknod(call, loc, mode, rdev, umask))

    async def symlink(self, call: Call, target: bytes, loc: Loc, umask: int) -> Made:
        return self._scratch.created(call, loc, await self.child.symlink(call, target, loc, umask))

    async def link(self, call: Call, old: Loc, new: Loc) -> Made:
        made = await self.child.link(call, old, new)
        if not self._is_in_trash(await self.path_of(new)):  # a restore
            self._scratch.linked(call, made.iatt.gfid)
        return made

    def rename(self, call: Call, old: Loc, new: Loc) -> Awaitable[Renamed]:
        self._end_interval(old)
        return super().rename(call, old, new)

    def _end_interval(self, entry: Loc) -> None:
        """Note that a file leaves its name. The next one there is not a version of it, and must not be superseded."""
        self._copied.pop((entry.parent, entry.name), None)

    def watches(self, fop: str, target: Loc | Fd) -> bool:
        if fop in ("unlink", "rmdir", "rename", *TRUNCATING_FOPS):
            return True
        is_append = fop == "writev" and isinstance(target, Fd) and target.flags & os.O_APPEND
        return fop != "fallocate" and not is_append and self._is_copy_due(target, target.gfid)

    def _has_written(self, target: Loc | Fd) -> bool:
        return isinstance(target, Fd) and self in target.slots

    def _is_copy_due(self, target: Loc | Fd, gfid: Gfid) -> bool:
        return not self._has_written(target) and self._interval_of(gfid) is None

    def _interval_of(self, file: FileKey) -> _Interval | None:
        horizon = self.seams.clock.monotonic() - self.copy_interval
        while self._copied and self._copied[oldest := next(iter(self._copied))].start <= horizon:
            del self._copied[oldest]
        return self._copied.get(file)

    def _is_excluded(self, path: str) -> bool:
        return self._is_in_trash(path) or _matches(path, (*self.exclude, *self.trash_eliminate_path))

    def _is_in_trash(self, path: str | None) -> bool:
        return path is not None and host.fsencode(path).split(b"/")[1] == self._name

    def _is_wanted(self, change: Change, old: Iatt, path: str) -> bool:
        if change.call.internal:  # a heal or a migration above
            return False
        if self._is_in_trash(change.source):  # a restore must not lose what it replaces
            return not old.is_dir and not self._is_in_trash(path)
        if self._is_excluded(path) or _is_of_staged_file(change):
            return False
        if change.from_put and old.is_file and not old.size:  # as in a truncation, no contents are lost
            return False
        target, is_temporary = change.target, _matches(path, self.temporary)
        if change.fop == "unlink" and self._is_cleanup(change, old, is_temporary):
            return False
        if change.size is None:
            return (change.fop == "rmdir") == old.is_dir
        if not change.overwrites or not old.is_file or not old.nlink:
            return False
        if change.size == 0:  # SQLite can end each transaction by truncating the journal that it has written
            return not (is_temporary and self._has_written(target))
        return not is_temporary and self._is_copy_due(target, old.gfid)

    def _is_cleanup(self, change: Change, old: Iatt, is_temporary: bool) -> bool:
        """Return whether an unlink completes a move, or removes the caller's own temporary or partial file."""
        assert isinstance(change.target, Loc)
        if self._scratch.completes_move(change.call, old.gfid) and not change.removes:
            return True
        is_scratch = is_temporary or old.gfid in self._unfinished
        return is_scratch and self._scratch.is_own(change.call, change.target, old.gfid)

    def _exceeded_limit(self, change: Change, old: Iatt) -> str | None:
        """Return the option by which a file is too large to keep."""
        if self._is_in_trash(change.source):
            return None
        if self.trash_max_filesize is not None and old.size > self.trash_max_filesize:
            return "trash-max-filesize"
        return "max-copy-size" if change.size is not None and old.size > self.max_copy_size else None

    async def around[R](self, change: Change, apply: Callable[[], Awaitable[R]]) -> R:
        old = change.old
        if change.size is None and not change.from_put and isinstance(change.target, Loc):
            self._end_interval(change.target)
        if old is None:
            return await self._without_keeping(change, apply, "it cannot be read")
        path = change.path or f"{UNKNOWN_PATHS}/{old.gfid.text}"
        if change.fop == "unlink" and self._is_shared() and features_of(self.child).conditional_rename:
            # Another client may replace the file meanwhile, and that one would not be kept.
            unlink = partial(self.child.unlink, change.call_for_unlink(), cast("Loc", change.target))
            apply = cast("Callable[[], Awaitable[R]]", unlink)
        if not self._is_wanted(change, old, path):
            reply = await apply()
        elif old.is_dir:
            reply = await self._remove_directory(change.call, old, path, apply)
        elif change.size is None and not change.removes and not change.from_put:
            reply = await self._remove_link(change, old, path, apply)
        elif limit := self._exceeded_limit(change, old):
            reply = await self._without_keeping(change, apply, f"it is larger than {limit}")
            self._copied.setdefault(old.gfid, _Interval(self.seams.clock.monotonic()))  # limits the warnings
        else:
            try:
                reply = await self._keep_and_apply(change, old, path, apply)
            except _CannotKeep as reason:
                reply = await self._without_keeping(change, apply, str(reason))
        if isinstance(change.target, Fd) and (change.overwrites or not old.size):
            change.target.slots.setdefault(self, _Writer())
        return reply

    def _is_shared(self) -> bool:
        """Return whether other clients can change the volume without passing through this node."""
        return any(node.remote for node in children_first(self.child))

    async def _without_keeping[R](self, change: Change, apply: Callable[[], Awaitable[R]], reason: str) -> R:
        reply = await apply()
        if _is_of_staged_file(change):
            return reply
        if not self._is_in_trash(change.path):
            log.warning("%s: %r was not kept in the trash: %s", self.name, change.path or change.target, reason)
        if change.fop == "unlink" and change.path and not change.call.internal and not self._is_excluded(change.path):
            record = Record(RecordKind.LOST, self.seams.clock.time_ns(), NULL_GFID, mode_bits.S_IFREG, 0, 0)
            await self._add_record(change.call, change.path, record)
        return reply

    # --- how it is kept -----------------------------------------------------------------------------------------------
    # A removed file is moved or linked into the trash, and so keeps its gfid. A mirror heals that as a rename: whatever
    # an offline replica has written to the file meanwhile would follow it into the trash, and expire there. Such an
    # edit must survive a removal. So while a replica is offline, the trash takes a copy and the removal is a real one.

    def _is_degraded(self) -> bool:
        clusters = [node for node in children_first(self.child) if len(node.children) > 1]
        return any(not member.active for node in clusters for member in members_of(node).values())

    def _needs_copy(self, change: Change, old: Iatt) -> bool:
        """Return whether a link would not do. A `put` may see one that a rival's trash is about to withdraw."""
        return change.size is not None or (old.is_file and (change.from_mirror or old.nlink > 1 or self._is_degraded()))

    async def _keep_and_apply[R](self, change: Change, old: Iatt, path: str, apply: Callable[[], Awaitable[R]]) -> R:
        """Raise `_CannotKeep` only before anything is changed. Any other failure to keep the file refuses the fop."""
        call, target = change.call.with_xdata(None), change.target
        await self._require_permitted(change, old)
        by_copy = self._needs_copy(change, old)
        reply: R | None = None

        async def put(place: Loc) -> Gfid:
            nonlocal reply
            if by_copy or change.fop != "unlink" or change.from_mirror:
                return await (self._copy if by_copy else self._link)(old, place)
            assert isinstance(target, Loc)
            source = Loc(old.gfid, target.parent, target.name)
            reply = cast("R | None", await self._link_or_move(change, source, place))
            return old.gfid

        needed = min(old.blocks * 512, self.max_copy_size) if by_copy else 0
        try:
            batch, item, kept = await self._store(call, path, put, needed=needed, overwritten=change.fop != "unlink")
        except OSError as error:
            if error.errno == errno.EIO and not is_outcome_unknown(error) and await self.is_lost(old.gfid):
                raise _CannotKeep("no disk has its data") from error
            raise
        stored = _Copy(batch, path, Loc(kept, item.parent, item.name))
        if reply is None:
            try:
                await self._sync_before_change(stored, old)
                reply = await apply()
            except OSError as error:
                if not is_outcome_unknown(error) and (change.size is None or error.errno in REFUSED):
                    await self._withdraw(stored.loc, old)
                raise
        if change.size is None:
            await self._finish_removal(change, old, stored, by_copy)
        else:
            await self._supersede(old.gfid, stored)
        return reply

    async def _sync_before_change(self, item: _Copy, old: Iatt) -> None:
        """Make an item durable, since a mirror or a pool syncs only the change. A cancellation withdraws the item."""

        async def withdraw() -> None:
            async with self.locked(old.gfid):  # another removal could take the file's other link meanwhile
                await self._withdraw(item.loc, old)

        try:
            await self._sync_item(item.batch, item.path, item.loc.gfid)
        except anyio.get_cancelled_exc_class():
            self.tasks.start(withdraw(), eager=True)
            raise

    async def _finish_removal(self, change: Change, old: Iatt, item: _Copy, by_copy: bool) -> None:
        """Do the bookkeeping for an object that has lost its name, and is now `item`."""
        call, target = change.call.with_xdata(None), change.target
        self._copied.pop(old.gfid, None)
        if not by_copy and old.is_file and self._is_degraded():  # a replica has gone offline during the removal
            place = Loc(parent=item.loc.parent, name=item.loc.name)
            copy = await self._replace_by_copy(old, place)
            item = attrs.evolve(item, loc=Loc(copy, place.parent, place.name))
        if change.fop == "unlink" and isinstance(target, Loc):
            self._scratch.kept(call, target, old.gfid)
        is_first = True
        if change.from_put and isinstance(target, Loc):
            is_first = await self._supersede((target.parent, target.name), item)
        if item.loc.gfid != old.gfid and is_first:  # the record of a superseded version would outlast it
            record = attrs.evolve(self._new_record(RecordKind.COPY, old), gfid=item.loc.gfid)
            await self._add_record(call, f"{UNKNOWN_PATHS}/{old.gfid.text}", record)

    async def _supersede(self, file: FileKey, copy: _Copy) -> bool:
        """Note a new copy of a file, and return whether it starts an interval. Only its first and latest copy stay."""
        interval = self._interval_of(file)
        if interval is None:
            self._copied[file] = _Interval(self.seams.clock.monotonic())
            return True
        previous, interval.latest = interval.latest, copy
        if previous is not None:
            await self._remove_superseded(previous)
        return False

    async def _remove_superseded(self, previous: _Copy) -> None:
        batch = previous.batch
        with best_effort(log):  # it has been restored or has expired, or its directory holds other items
            if (await self._as_root.iatt(batch.path + previous.path)).gfid != previous.loc.gfid:
                return
            await self.child.unlink(ROOT, previous.loc)
            log.debug("%s: removed a copy of %r: superseded within copy-interval", self.name, previous.path)
            for path in reversed(["", *prefixes(previous.path)[:-1]]):
                if path in batch.items:
                    return
                parent = batch.directories[path.rpartition("/")[0]] if path else batch.home
                name = host.fsencode(posixpath.basename(batch.path + path))
                await self.child.rmdir(ROOT, Loc(batch.directories[path], parent, name))

    async def _require_permitted(self, change: Change, old: Iatt) -> None:
        """Fail before anything is stored for a change that the child would refuse."""
        if change.call.uid and isinstance(change.target, Loc):
            changed = change.target.parent if change.size is None else old.gfid
            await self.child.access(change.call.with_xdata(None), Loc(changed), os.W_OK)
        try:  # a mirror refuses to remove a file that is in conflict, but would move it
            await self.child.stat(ROOT, Loc(old.gfid))
        except OSError as error:
            if is_outcome_unknown(error) or error.errno in ABSENT:
                raise
            raise _CannotKeep("it cannot be read") from error

    async def _withdraw(self, item: Loc, old: Iatt) -> None:
        """Remove the item of a change that has not happened, unless it has become the file's last link."""
        with best_effort(log):
            if item.gfid != old.gfid or (await self.child.stat(ROOT, Loc(old.gfid))).iatt.nlink > 1:
                await self.child.unlink(ROOT, item)

    async def _replace_by_copy(self, old: Iatt, item: Loc) -> Gfid:
        try:
            copy = await self._copy(old, item)
        except (OSError, _CannotKeep) as error:
            log.warning("%s: edits of %r on an offline replica will go to the trash: %s", self.name, item.name, error)
            return old.gfid
        with best_effort(log):  # a power loss would only bring back the item
            await self._sync_directory(item.parent, copy)
        return copy

    async def _link_or_move(self, change: Change, source: Loc, place: Loc) -> Removed | None:
        """Give an object a name in the trash. Return the reply for its removal, or None if it still has the old name.

        A move is one step, and needs no sync. But a full replica that refuses it would keep the name, and with it the
        file's space, until a heal. So a mirror gets a link and an unlink, unless another client of a server could
        replace the file between the two. A pool cannot link a file whose disk is offline.
        """
        nodes = children_first(self.child)
        if mirrors_in(nodes) and not self._is_shared() and all(node.state is State.UP for node in nodes):
            try:
                await self.child.link(LINKING, Loc(source.gfid), place)
                return None
            except OSError as error:
                if is_outcome_unknown(error) or error.errno not in (*NO_HARD_LINK, *FULL):
                    raise
        moved = await self.child.rename(change.call_for_move(), source, place)
        return Removed(moved.pre_old_parent, moved.post_old_parent)

    async def _link(self, old: Iatt, place: Loc) -> Gfid:
        with ignoring(log, *NO_HARD_LINK):
            await self.child.link(LINKING, Loc(old.gfid), place)
            return old.gfid
        if not old.is_file:
            raise _CannotKeep("it cannot be linked")
        return await self._copy(old, place)

    async def _copy(self, old: Iatt, place: Loc) -> Gfid:
        async with self._reading(old.gfid) as source:
            return await self._copy_from(source, old, place)

    async def _copy_from(self, source: Fd, old: Iatt, place: Loc) -> Gfid:
        """Copy a file with its attributes. It appears at `place` once its data is durable. The caller syncs the entry.

        The copy is staged beside `place`, because a move from another directory would cost a mirror several syncs.
        """
        space = await self.child.statfs(ROOT, ROOT_LOC)
        if space.blocks and min(old.size, old.blocks * 512) > space.room:
            raise fail(errno.ENOSPC, self.name)
        temporary, fd = self.temporary_beside(place), Fd(flags=os.O_WRONLY)
        made = await self.child.create(self._making(), temporary, fd.flags | os.O_CREAT | os.O_EXCL, 0o600, 0, fd)
        fd.gfid = temporary.gfid = made.iatt.gfid
        try:
            await self._fill(source, fd, old)
            await self.child.rename(ROOT, temporary, place)
        except OSError, _CannotKeep:
            with best_effort(log):
                await self.child.unlink(ROOT, temporary)
            raise
        finally:
            self.child.release(fd)
        return fd.gfid

    async def _sync_item(self, batch: _Batch, path: str, item: Gfid) -> None:
        """Make the path to an item durable: sync its directory, and the parent of each one that is not durable yet."""
        trail = [ROOT_GFID, batch.top, batch.home, *(batch.directories[each] for each in ("", *prefixes(path)[:-1]))]
        parents = [parent for parent, child in pairwise(trail) if child not in self._durable]
        was_degraded = bool(parents) and self._is_degraded()  # a pool's offline disk gets the directories later
        synced = set[Gfid]()

        async def sync(directory: Gfid) -> None:
            with ignoring(log, *CANNOT_SYNC):
                await self._sync_directory(directory, item)
                synced.add(directory)

        for running in [self.tasks.start(sync(directory), eager=True) for directory in (*parents, trail[-1])]:
            await running
        if parents and synced.issuperset(parents) and not was_degraded and not self._is_degraded():
            for directory in trail:
                _remember(self._durable, directory, None)

    async def _sync_directory(self, gfid: Gfid, item: Gfid) -> None:
        """A pool needs only the disk with the item. The call is internal, so no earlier loss fails this change."""
        call = Call(pid=-1, xdata={SYNC_FOR_KEY: bytes(item)})
        await self.child.fsyncdir(call, Fd(gfid, os.O_RDONLY | host.O_DIRECTORY, is_dir=True))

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
        await self.child.ftruncate(ROOT, copy, old.size)
        reader = SparseReader(self.child, ROOT, source, old.size)
        while True:
            try:
                offset, data = await anext(reader)
            except StopAsyncIteration:
                break
            except OSError as error:
                if error.errno not in (errno.EIO, errno.EBADMSG, host.EUCLEAN):
                    raise
                raise _CannotKeep("it cannot be read") from error
            await write_sparse(self.child, ROOT, copy, data, offset)
        await remove_xattrs(self.child, ROOT, copy.gfid, ACL_KEYS)  # inherited from the trash directory
        xattrs = (await self.child.fgetxattr(ROOT, source, None)).values
        copied = {key: value for key, value in xattrs.items() if key.startswith(KEPT_XATTRS)}
        mode = mode_bits.S_IMODE(old.mode)
        if not await self._chown(copy.gfid, old.uid, old.gid):
            mode &= 0o777 if await self._chown(copy.gfid, None, old.gid) else 0o700
        new = NewAttributes(mode, atime_ns=old.atime_ns, mtime_ns=old.mtime_ns)
        await copy_attributes(self.child, ROOT, Loc(copy.gfid), new, copied)
        await self.child.fsync(ROOT, copy)
        await self.child.flush(ROOT, copy)

    async def _remove_link[R](self, change: Change, old: Iatt, path: str, apply: Callable[[], Awaitable[R]]) -> R:
        """Remove one of several names, and only record it: a link in the trash would count in st_nlink.

        Another client may do the same to the other names. So the file is held open, and copied if it has none left.
        """
        async with AsyncExitStack() as stack:
            held = None
            if old.is_file and self._is_shared() and not self._exceeded_limit(change, old):
                with best_effort(log), suppress(_CannotKeep):  # a file that cannot be read can still be removed
                    held = await stack.enter_async_context(self._reading(old.gfid))
            reply = await apply()
            try:
                if held is not None and not (await self.child.fstat(ROOT, held)).iatt.nlink:
                    await self._keep_unlinked(change, old, path, held)
                    return reply
            except (OSError, _CannotKeep) as error:  # the removal has succeeded
                log.warning("%s: %r may have lost its last link without being kept: %s", self.name, path, error)
        await self._add_record(change.call, path, self._new_record(RecordKind.LINK, old), change.fop != "unlink")
        return reply

    async def _keep_unlinked(self, change: Change, old: Iatt, path: str, held: Fd) -> None:
        call, put = change.call.with_xdata(None), partial(self._copy_from, held, old)
        batch, place, copy = await self._store(call, path, put, overwritten=change.fop != "unlink")
        await self._finish_removal(change, old, _Copy(batch, path, Loc(copy, place.parent, place.name)), by_copy=True)
        await self._sync_item(batch, path, copy)

    async def _remove_directory[R](self, call: Call, old: Iatt, path: str, apply: Callable[[], Awaitable[R]]) -> R:
        xattrs: Mapping[str, bytes] | None
        try:
            xattrs = (await self.child.getxattr(ROOT, Loc(old.gfid), None)).values
        except OSError as error:
            xattrs = {} if error.errno == errno.EOPNOTSUPP else None
        reply = await apply()
        scratch = self._scratch.cleaned_by_others(call, old.gfid)
        record = attrs.evolve(self._new_record(RecordKind.DIRECTORY, old), scratch=scratch).with_xattrs(xattrs)
        if xattrs is None or any(key.startswith(KEPT_XATTRS) for key in xattrs.keys() - record.xattrs.keys()):
            log.warning("%s: xattrs of %r were not kept in the trash: too large or unreadable", self.name, path)
        await self._retry_records(path)
        await self._add_record(call, path, record)
        return reply

    def _new_record(self, kind: RecordKind, old: Iatt) -> Record:
        return Record.of(kind, self.seams.clock.time_ns(), old)

    async def _add_record(self, call: Call, path: str, record: Record, overwritten: bool = False) -> None:
        """Record a removal that has succeeded. It has destroyed no contents, so a failure here is only logged."""

        def put(place: Loc) -> Awaitable[None]:
            return write_record(self.child, ROOT, place, record, call.uid, path)

        try:
            await self._store(call, path, put, record.kind, overwritten=overwritten)
        except (OSError, _CannotKeep) as error:
            log.warning("%s: the removal of %r was not recorded in the trash: %s", self.name, path, error)
            if not overwritten:
                _remember(self._unrecorded, path, (call, record))

    async def _retry_records(self, directory: str) -> None:
        """Store the failed records below a directory, whose removal may have freed the space for them."""
        for path in [each for each in self._unrecorded if each.startswith(f"{directory}/")]:
            if pending := self._unrecorded.pop(path, None):
                call, record = pending
                await self._add_record(call, path, record)
            if path in self._unrecorded:
                return

    # --- batches ------------------------------------------------------------------------------------------------------

    async def _store[R](
        self,
        call: Call,
        path: str,
        put: Callable[[Loc], Awaitable[R]],
        kind: RecordKind | None = None,
        needed: int = 0,
        overwritten: bool = False,
    ) -> tuple[_Batch, Loc, R]:
        """Call `put` with the place for `path`. Return the batch, place and result.

        Try once more if the batch has been removed or rearranged, or after freeing `needed` bytes on a full disk.
        """

        async def attempt() -> tuple[_Batch, Loc, R]:
            batch, place = await self._reserve(call, path, kind, overwritten)
            result = await put(place)
            if overwritten:
                self._versions.invalidate(batch.directories[""])
            return batch, place, result

        try:
            return await attempt()
        except OSError as error:
            if is_outcome_unknown(error) or error.errno not in (*FULL, *ABSENT):
                raise
            if error.errno in FULL:
                await self._make_space(None, needed + ENTRY_BYTES)
            if (batch := self._batches.get(call.uid)) is not None:
                batch.ends = float("-inf")
        try:
            return await attempt()
        except OSError as error:
            if is_outcome_unknown(error) or error.errno not in FULL:
                raise
            raise _CannotKeep("the volume is full") from error

    async def _reserve(self, call: Call, path: str, kind: RecordKind | None, overwritten: bool) -> tuple[_Batch, Loc]:
        """Return a batch and a free entry for `path` in it. For a record, create a directory there and return that."""
        parent, is_dir = path if kind else path.rpartition("/")[0], kind is RecordKind.DIRECTORY
        async with self.locked(f"user {call.uid}"):
            batch = self._batches.get(call.uid)
            if (
                batch is None
                or self.seams.clock.monotonic() >= batch.ends
                or not batch.has_place_for(path, is_dir, overwritten)
            ):
                batch = await self._begin_batch(call)
            try:
                for each in prefixes(parent):
                    if each not in batch.directories:
                        above, _, name = each.rpartition("/")
                        batch.directories[each] = await self._mkdir(call, batch.directories[above], name)
                if not is_dir:
                    await self._classify(batch, path.rpartition("/")[0], overwritten)
            except BaseException:  # as after a cancellation, the step may have taken effect without the batch knowing
                batch.ends = float("-inf")
                raise
            batch.items.add(path)
        directory = batch.directories[parent]
        try:  # the user may have restored this directory with `mv`
            is_in_place = (await self._as_root.iatt(batch.path + parent)).gfid == directory
        except NotADirectoryError:
            is_in_place = False
        if not is_in_place:
            raise fail(errno.ESTALE, batch.path + parent)
        return batch, Loc(directory) if kind else Loc(parent=directory, name=host.fsencode(posixpath.basename(path)))

    async def _classify(self, batch: _Batch, directory: str, overwritten: bool) -> None:
        """Dedicate a directory of a batch to overwritten files, or to removed ones."""
        if overwritten and directory not in batch.overwritten:
            try:
                await self.child.setxattr(ROOT, Loc(batch.directories[directory]), {OVERWRITTEN_KEY: b"%d" % VERSION})
            except OSError as error:
                if error.errno != errno.EOPNOTSUPP:
                    raise
        batch.overwritten[directory] = overwritten

    async def _begin_batch(self, call: Call) -> _Batch:
        root = (await self.child.lookup(ROOT, ROOT_LOC)).iatt
        top = await self._own_directory(ROOT_GFID, self._name, 0o755, root.uid, root.gid)
        await self._record_clock(top)
        if not self._batches:  # a short-lived process never reaches the periodic expiry
            self.tasks.start(self._expire(by_size=False))
        home = await self._own_directory(top, b"%d" % call.uid, 0o700, call.uid, call.gid)
        name, ends = self._new_name(), self.seams.clock.monotonic() + BATCH_SECONDS
        path = f"/{host.fsdecode(self._name)}/{call.uid}/{name}"
        batch = self._batches[call.uid] = _Batch(path, top, home, ends, {"": await self._mkdir(call, home, name)})
        return batch

    async def _record_clock(self, top: Gfid) -> None:
        """Record the clock that is about to name a batch. If it is behind, that batch would otherwise look old."""
        now, interval = self.seams.clock.time_ns() / 1e9, reading_interval(self.keep)
        if not self._clock_read_at <= now < self._clock_read_at + interval:
            with best_effort(log):  # the change must go ahead, and the bricks' times still protect the batch
                await record_reading(self, top, interval)
                self._clock_read_at = now

    def _new_name(self) -> str:
        """Return a name that sorts after all earlier ones of this node, and differs from those of other clients."""
        self._last_name_us = max(self.seams.clock.time_ns() // 1000, self._last_name_us + 1)
        return batch_name(self._last_name_us, self.seams.random)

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
            raise OSError(errno.ENOTDIR, f"the trash needs the name {host.fsdecode(name)} for a directory: rename it")
        if found.uid != uid and await self._chown(found.gfid, uid, gid):
            await self.child.setattr(ROOT, Loc(found.gfid), NewAttributes(mode))
        return found.gfid

    async def _mkdir(self, call: Call, parent: Gfid, name: str) -> Gfid:
        made = await self.child.mkdir(self._making(call), Loc(parent=parent, name=host.fsencode(name)), 0o700, 0)
        return made.iatt.gfid

    async def _chown(self, gfid: Gfid, uid: int | None, gid: int) -> bool:
        """Return False if the brick does not run as root. Its own user then owns everything."""
        try:
            await self.child.setattr(ROOT, Loc(gfid), NewAttributes(uid=uid, gid=gid))
        except PermissionError:
            return False
        return True

    def _making(self, call: Call = ROOT) -> Call:
        return call.with_xdata({"gfid-req": self.seams.new_gfid()})

    # --- expiry -------------------------------------------------------------------------------------------------------

    async def _allocating[R](self, name: str, fop: Callable[..., Awaitable[R]], /, *args: Any, **kwargs: Any) -> R:
        """Run a fop that needs space. The trash gives way shortly before the volume is full, or else after ENOSPC.

        The error alone would come too late: a mirror reports none if only one replica is full, and degrades instead.
        Only `mkdir` and `link` wait for the error, because a restore uses them and must not expire its own items.
        """
        fd, needed = _allocation(name, args)
        certain = needed if name == "writev" else ENTRY_BYTES  # a range may be allocated already
        announced = _announced_size(args[0]) if name in ("create", "mknod") else 0
        if fd is not None and self._unfinished.get(fd.gfid, fd) is not fd:
            del self._unfinished[fd.gfid]
        self._unchecked_bytes -= max(needed, 0)
        if self._unchecked_bytes < announced and name not in ("mkdir", "link"):
            await self._check_space(fd, certain, announced)
        while True:
            expiries = self._expiries
            try:
                return await fop(*args, **kwargs)
            except OSError as error:
                if error.errno != errno.ENOSPC or is_outcome_unknown(error):
                    raise
                if announced:  # another client may have filled the volume since the last check
                    await self._check_space(fd, certain, announced)
                await self._make_space(fd, needed, expiries)
                if self._expiries == expiries:
                    if name == "writev":  # a copy continues after a failed preallocation
                        self._note_unfinished(args[1])
                    raise

    def _note_unfinished(self, fd: Fd) -> None:
        """Let a failed copy remove its partial file for good. As the newest item, it would push out all others."""
        writer: _Writer | None = fd.slots.get(self)
        if writer is not None and writer.may_expire is False:
            _remember(self._unfinished, fd.gfid, fd)

    async def _check_space(self, fd: Fd | None, needed: int, announced: int) -> None:
        """Expire items if the volume is nearly full. Refuse a new file that would push them all out, and yet fail."""
        is_futile = False
        with best_effort(log):
            space = await self.child.statfs(ROOT, ROOT_LOC)
            self._unchecked_bytes = min(spare_bytes(space) - needed, RESERVE_BYTES) if space.blocks else RESERVE_BYTES
            is_futile = announced > space.room and await self._expiry.is_futile(announced)
            if self._unchecked_bytes < 0 and not is_futile and await self._may_expire_for(fd):
                async with self.locked("expiry"):
                    self._expiries += await self._expiry.for_space(needed)
        if is_futile:
            raise OSError(errno.ENOSPC, f"{announced} bytes would not fit, even if the trash were empty")

    async def _may_expire_for(self, fd: Fd | None) -> bool:
        """Return False if a file cannot reach its announced size. In a pool, that shows only once it has a disk."""
        writer: _Writer | None = None if fd is None else fd.slots.get(self)
        if fd is None or writer is None or not writer.announced:
            return True
        if writer.may_expire is None:
            writer.may_expire = not await self._expiry.is_futile(writer.announced, fd.gfid)
        return writer.may_expire

    async def _make_space(self, fd: Fd | None, needed: int, expiries: int | None = None) -> None:
        """Expire items after ENOSPC, unless another task has done so since `_expiries` had the given value."""
        with best_effort(log):
            async with self.locked("expiry"):
                if expiries not in (None, self._expiries) or not await self._may_expire_for(fd):
                    return
                if await self._expiry.for_space(needed, ROOT_GFID if fd is None else fd.gfid, failed=fd is not None):
                    self._expiries += 1
                    return
                if fd is not None:  # a pool can move the file to another disk
                    needed += (await self.child.fstat(ROOT, fd)).iatt.blocks * 512
                self._expiries += await self._expiry.on_any_disk(needed)

    async def _expire_periodically(self) -> None:
        await self.seams.clock.sleep(BATCH_SECONDS)
        while True:
            await self._expire(by_size=True)
            await self.seams.clock.sleep(max(BATCH_SECONDS, min(reading_interval(self.keep), EXPIRY_SECONDS)))

    async def _expire(self, by_size: bool) -> None:
        """Remove the batches that are older than `keep`. With `by_size`, then the items that take too much space."""
        try:
            async with self.locked("expiry"):
                with ignoring(log, *FULL):  # there is no space for a first reading, so the next step is needed
                    await self._expiry.by_age(self.keep)
            expiries = self._expiries
            if by_size and (excess := await self._expiry.excess(self.max_size)) > 0:
                async with self.locked("expiry"):
                    if self._expiries == expiries:  # otherwise the measurement is outdated
                        await self._expiry.by_size(excess)
        except OSError as error:
            is_expected = error.errno in (errno.ENOTCONN, errno.EROFS)
            log.log(logging.DEBUG if is_expected else logging.WARNING, "%s: %s", self.name, error)
