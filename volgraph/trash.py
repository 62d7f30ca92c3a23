"""Listing, restoring and emptying the trash of a volume.

These use ordinary fops, wherever the `features/trash` node runs. Users control what is in their own trash, so root
restores their items with their credentials, addresses objects by gfid, and believes only sealed records.
"""

import errno
import heapq
import os
import posixpath
import stat as mode_bits
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime

import attrs
from attrs import define, field, frozen

from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Gfid, Iatt, Loc, NewAttributes, Translator, fail, host
from volgraph.graph.errors import ABSENT
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.status import SPEC, Remedy
from volgraph.graph.status.text import quoted, with_remedies
from volgraph.translators.features.trash import (
    ACL_KEYS,
    BATCH_SECONDS,
    DIRECTORY_KEY,
    RECORD_KEY,
    REMOVED_DIRECTORY_KEY,
    Record,
    RecordKind,
    batch_name,
    batch_time,
    expired_time,
    holds_overwritten,
    is_sealed,
    prefixes,
    remove_xattrs,
    write_record,
)

from .errors import StrPath, at_path
from .vfs.client import Caller
from .vfs.dirs import with_attributes
from .vfs.file_ops import VolumeFiles

log = get_logger()

PAUSE_SECONDS = 60.0
"""A longer pause before a batch separates the removal of a directory from earlier removals in it."""
JOURNAL_SUFFIXES = ("journal", "wal", "shm")
"""SQLite applies `NAME-SUFFIX` to the database `NAME`, even if it belongs to another version."""

type Time = datetime | float
"""A `datetime`, which is local time unless it has a zone, or seconds since the epoch."""


@frozen
class TrashItem:
    """One version of a file in the trash, a removed directory, or a removed hard link."""

    path: str
    """The path that it had."""
    time: float
    """When it was removed or overwritten, in seconds since the epoch. After a heal this may be off by a minute."""
    location: str
    """Its path in the trash, where a file can be read."""
    mode: int
    """The file type and permission bits."""
    uid: int
    gid: int
    size: int
    mtime: float
    """When its contents were last modified."""
    removed_by: int = 0
    """The uid of the user whose trash holds it."""
    is_link: bool = False
    """Whether it was one of several names of a file. The trash then has only a record of size 0, not the contents."""

    @property
    def is_dir(self) -> bool:
        return mode_bits.S_ISDIR(self.mode)


class RestoredItems(list[TrashItem]):
    """The list of items that a restore brought back, with what it did not."""

    left_out: Sequence[TrashItem] = ()
    """Items that stay in the trash: those not removed together with their directory, and outdated database journals."""
    occupied: Sequence[TrashItem] = ()
    """Removed items that stay in the trash because another file has their path."""
    inexact: Sequence[str] = ()
    """The new directories whose former permissions are unknown or could not be set. They give others no more access."""


async def list_items(
    volume: VolumeFiles, path: StrPath, since: Time | None, user: int | None = None, links: bool = False
) -> list[TrashItem]:
    """Implement `Volume.list_trash`."""
    entries = _since((await _scan(volume, path, user)).entries, since)
    return [entry.item for entry in entries if not entry.is_lost and (links or not entry.item.is_link)]


async def restore(
    volume: VolumeFiles,
    path: StrPath,
    as_of: Time | None,
    to: StrPath | None,
    on_error: Callable[[OSError], object] | None,
    user: int | None = None,
) -> RestoredItems:
    """Implement `Volume.restore_trash`."""
    for operand in (path,) if to is None else (path, to):
        _refuse_parent(volume, operand)
    scan = await _scan(volume, path, user)
    if not scan.entries:
        missing, backup = OSError(errno.ENOENT, "Not in the trash", volume._caller.named(scan.top)), f"{scan.top}~"
        with best_effort(log):  # the name may be too long
            if await list_items(volume, backup, None, user):  # vim renames a file before it removes it
                argv = "volgraph", "trash", "restore", SPEC, backup
                with_remedies(missing, [Remedy("to restore an editor's backup of it", argv)])
        raise missing
    plan = _plan(scan, None if as_of is None else _seconds(as_of))
    return await _Restorer(volume, scan, plan, None if to is None else _normal(to), on_error).run()


async def empty(volume: VolumeFiles, path: StrPath, older_than: float | None) -> list[TrashItem]:
    """Implement `Volume.empty_trash`."""
    caller, now = volume._caller, volume.graph.seams.clock.time_ns() / 1e9
    _refuse_parent(volume, path)
    text = host.fsdecode(path)
    if not text or posixpath.basename(text.rstrip("/")) == ".":  # as for `rmtree`; a name may come from elsewhere
        raise OSError(errno.EINVAL, "Refusing to empty the trash for '.' or an empty path", caller.named(path))
    scan = await _scan(volume, path, caller.call.uid)
    entries = [entry for entry in scan.entries if older_than is None or entry.item.time <= now - older_than]
    for entry in entries:
        if entry.record is None:
            with suppress(FileNotFoundError):  # it has just expired
                await caller.wind(caller.changing(Translator.unlink), caller.call, await scan.locate(entry))
    await scan.drop(entries)
    return [entry.item for entry in entries if not entry.is_lost]


def _refuse_parent(volume: VolumeFiles, path: StrPath) -> None:
    """Raise EINVAL for `..`. Removed directories cannot resolve it, and it would select the items of other paths."""
    if ".." in host.fsdecode(path).split("/"):
        raise OSError(errno.EINVAL, "A path for the trash must not contain '..'", volume._caller.named(path))


def _normal(path: StrPath) -> str:
    return posixpath.normpath("/" + host.fsdecode(path).lstrip("/"))


def _seconds(time: Time) -> float:
    return time.timestamp() if isinstance(time, datetime) else time


def _since(entries: list[_Entry], time: Time | None) -> list[_Entry]:
    return entries if time is None else [entry for entry in entries if entry.item.time >= _seconds(time)]


# --- reading the trash ------------------------------------------------------------------------------------------------


@frozen
class _Batch:
    name: str
    start: float
    location: str
    user: int
    home: Gfid
    call: Call
    """The credentials with which its items are restored."""


@define(eq=False)
class _Entry:
    """An item, with how it is stored."""

    item: TrashItem
    batch: _Batch
    loc: Loc
    ctime: float
    record: Record | None
    """None for a file."""
    is_trusted: bool
    """Whether it is the caller's own, or a sealed record."""
    is_overwritten: bool
    """Whether a newer version took its place. Always false in layout 1."""

    @property
    def is_lost(self) -> bool:
        """Whether it only records that a file was not kept."""
        return self.record is not None and self.record.kind is RecordKind.LOST

    @property
    def order(self) -> tuple[float, str]:
        return self.item.time, self.batch.name


@define
class _Scan:
    """The items at or below `top`."""

    volume: VolumeFiles
    top: str
    entries: list[_Entry] = field(factory=list)
    """Oldest batch first."""
    removed: dict[str, list[_Entry]] = field(factory=dict)
    """By path, the removed directories among the entries and above `top`."""
    copies: dict[str, Gfid] = field(factory=dict)
    """The trusted `COPY` records: from a removed file's gfid, as text, to that of its copy."""
    expired: float = float("-inf")
    """The start of the latest batch from which items below `top` have expired."""
    _directories: dict[str, Loc] = field(factory=dict)
    """By location."""
    _records: set[str] = field(factory=set)
    """The locations of the directories that hold a record."""
    _overwritten: set[Gfid] = field(factory=set)
    """The directories that hold overwritten files."""

    async def listing(self, directory: Gfid) -> list[tuple[bytes, Iatt]]:
        return sorted((await with_attributes(self.volume._caller, directory)).whole(), key=lambda entry: entry[0])

    async def add_batch(self, batch: _Batch, iatt: Iatt) -> None:
        """Descend to `top` and walk the tree there."""
        descent = host.fsencode(self.top.rstrip("/")).split(b"/")[1:]
        todo = [("", Loc(iatt.gfid, batch.home, batch.name.encode()), iatt)]
        while todo:
            path, loc, iatt = todo.pop()
            ahead = descent[path.count("/") :]
            try:
                if (entry := await self._read(batch, path, loc, iatt)) and not ahead:
                    self.entries.append(entry)
                if not iatt.is_dir:
                    continue
                self._directories[batch.location + path] = loc
                if ahead:
                    below = [(ahead[0], (await self.volume._paths.child(iatt.gfid, ahead[0])).found)]
                else:
                    below = await self.listing(iatt.gfid)
            except OSError as error:
                if error.errno in ABSENT:  # the batch lacks the path, or it has just expired
                    continue
                caller = self.volume._caller
                at_path(caller.explained(error), caller.named(batch.location + path))
                raise
            for name, each in reversed(below):
                todo.append((f"{path}/{host.fsdecode(name)}", Loc(each.gfid, iatt.gfid, name), each))

    async def _read(self, batch: _Batch, path: str, loc: Loc, iatt: Iatt) -> _Entry | None:
        """Return the entry at a path in a batch, or None for a directory that is no item."""
        location, is_trusted = batch.location + path, batch.call.uid == self.volume._caller.call.uid
        ctime = iatt.ctime_ns / 1e9
        time = min(max(ctime, batch.start), batch.start + BATCH_SECONDS)
        is_overwritten = loc.parent in self._overwritten
        if path and not iatt.is_dir:
            mtime = iatt.mtime_ns / 1e9
            item = TrashItem(path, time, location, iatt.mode, iatt.uid, iatt.gid, iatt.size, mtime, batch.user)
            return _Entry(item, batch, loc, ctime, None, is_trusted, is_overwritten)
        xattrs = await self.xattrs(iatt.gfid) if iatt.is_dir else {}
        if holds_overwritten(xattrs):
            self._overwritten.add(iatt.gfid)
        if path == self.top and (expired := expired_time(xattrs)) is not None:
            self.expired = max(self.expired, expired)
        if not path or (record := Record.read(xattrs)) is None:
            return None
        self._records.add(location)
        is_trusted = is_trusted or is_sealed(record, batch.user, path, xattrs)
        if record.kind is RecordKind.COPY:
            if is_trusted:
                self.copies[posixpath.basename(path)] = record.gfid
            return None
        time, is_link = max(record.time_ns / 1e9 or time, batch.start), record.kind is RecordKind.LINK
        mtime = record.mtime_ns / 1e9 if is_link else time
        item = TrashItem(path, time, location, record.mode, record.uid, record.gid, 0, mtime, batch.user, is_link)
        entry = _Entry(item, batch, loc, time, record, is_trusted, is_overwritten and not item.is_dir)
        if item.is_dir:
            self.removed.setdefault(path, []).append(entry)
        return entry

    async def xattrs(self, gfid: Gfid) -> Mapping[str, bytes]:
        caller = self.volume._caller
        try:
            return (await caller.wind(caller.top.getxattr, caller.call, Loc(gfid), None)).values
        except OSError as error:
            if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
                raise
            return {}

    def removal_of(self, directory: str, entry: _Entry) -> _Entry | None:
        """Return the removal of the directory that contained an entry: the first at that path after the entry's own."""
        batch = entry.batch
        removals = [
            each for each in self.removed.get(directory, ()) if each.is_trusted or each.batch.user == batch.user
        ]
        later = [each for each in removals if each.batch is batch] or [
            each
            for each in removals
            if each.order >= entry.order or (each.batch.user == batch.user and each.batch.name > batch.name)
        ]
        return min(later, key=lambda each: each.order, default=None)

    async def locate(self, entry: _Entry) -> Loc:
        """Check that a file is still in the trash. The lookup also shows its path to the trash node."""
        if (await self.volume._find(entry.item.location, False)).gfid != entry.loc.gfid:
            raise fail(errno.ENOENT)
        return entry.loc

    async def drop(self, entries: Iterable[_Entry]) -> None:
        """Clean up after items that have left the trash: their records, and directories left empty."""
        caller, parents = self.volume._caller, dict[str, Call]()
        for entry in entries:
            location, call = entry.item.location, entry.batch.call
            if location in self._records:
                self._records.remove(location)
                try:
                    await caller.wind(
                        remove_xattrs, caller.top, call, entry.loc.gfid, (REMOVED_DIRECTORY_KEY, RECORD_KEY)
                    )
                except OSError as error:
                    if error.errno not in ABSENT:
                        raise
            parents |= {each: call for each in prefixes(location) if each in self._directories}
        for location in sorted(parents.keys() - self._records, reverse=True):
            with best_effort(log):  # it holds other items
                await caller.wind(caller.changing(Translator.rmdir), parents[location], self._directories[location])


async def _scan(volume: VolumeFiles, path: StrPath, user: int | None) -> _Scan:
    """Read the items of `user`. The default is the caller, or every user if that is root."""
    scan, trash, own = _Scan(volume, _normal(path)), f"/{await _directory_name(volume)}", volume._caller.call
    users = [own.uid if user is None else user]
    if user is None and own.uid == 0:
        with suppress(FileNotFoundError):
            users = sorted({int(name) for name in await volume.listdir(trash) if name.isascii() and name.isdigit()})
    batches, calls = list[tuple[_Batch, Iatt]](), {own.uid: own}
    for uid in users:
        with suppress(FileNotFoundError):
            home = await volume._find(f"{trash}/{uid}", False)
            if home.is_dir:
                for each in [each async for each in volume.scandir(f"{trash}/{uid}")]:
                    if (start := batch_time(each.name)) is not None:
                        # Root acts as the user who can have written to the batch.
                        writer = home if home.uid else each.iatt
                        actor = own.uid or writer.uid
                        if actor not in calls:
                            calls[actor] = _credentials(own, actor, writer.gid)
                        batches.append((_Batch(each.name, start, each.path, uid, home.gfid, calls[actor]), each.iatt))
    for batch, iatt in sorted(batches, key=lambda pair: pair[0].name):
        await scan.add_batch(batch, iatt)
    return scan


def _credentials(own: Call, uid: int, gid: int) -> Call:
    """Return a call as a user with their present groups, or with only `gid` if this machine does not know the user."""
    account = host.account(uid)
    if account is None or not hasattr(os, "getgrouplist"):
        return attrs.evolve(own, uid=uid, gid=gid, groups=())
    groups = tuple(os.getgrouplist(account.pw_name, account.pw_gid))
    return attrs.evolve(own, uid=uid, gid=account.pw_gid, groups=groups)


async def _directory_name(volume: VolumeFiles) -> str:
    try:
        return host.fsdecode(await volume.getxattr("/", DIRECTORY_KEY))
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
            raise
    missing = OSError(errno.EOPNOTSUPP, "The volume has no trash", volume._caller.volume_name)
    with_remedies(missing, [Remedy("put a volume of type features/trash at the top of the spec")])
    raise missing


# --- choosing what to restore -----------------------------------------------------------------------------------------


@define
class _Plan:
    as_of: float | None
    chosen: dict[str, _Entry]
    """One version of each path."""
    left_out: list[_Entry] = field(factory=list)
    lost: list[_Entry] = field(factory=list)
    """The files that would have been chosen if the trash had kept them."""
    removal: _Entry | None = None
    """The removal of the directory `top`, if the restore undoes that."""
    is_incomplete: bool = False
    """Whether part of that removal has expired."""


def _plan(scan: _Scan, as_of: float | None) -> _Plan:
    versions = defaultdict[str, dict[int, list[_Entry]]](dict)
    for entry in _since(scan.entries, as_of):
        versions[entry.item.path].setdefault(entry.batch.user, []).append(entry)
    histories = dict[str, list[_Entry]]()
    for path, by_user in sorted(versions.items()):
        # A heal changes times, so they decide only between users, whose batches overlap.
        history = list(heapq.merge(*by_user.values(), key=lambda entry: entry.order))
        if all(entry.record and entry.record.time_ns for entry in history):  # these times are exact
            history.sort(key=lambda entry: entry.order)
        histories[path] = history[::-1] if as_of is None else history  # the preferred version is first
    plan = _Plan(as_of, {path: history[0] for path, history in histories.items()})
    removal = plan.chosen.get(scan.top)
    if as_of is None and removal is not None and removal.item.is_dir:
        _limit_to_removal(plan, scan, removal, histories)
    plan.lost = [entry for entry in plan.chosen.values() if entry.is_lost]
    for path in [entry.item.path for entry in plan.lost]:
        kept = [entry for entry in histories[path] if not entry.is_lost]
        if kept and plan.removal is None:
            plan.chosen[path] = kept[0]
        else:
            del plan.chosen[path]
    return plan


def _limit_to_removal(plan: _Plan, scan: _Scan, removal: _Entry, histories: Mapping[str, list[_Entry]]) -> None:
    """Choose the tree as it was when it was removed, even where a path has been used again since."""
    for path, history in histories.items():
        removed = (each for each in history if not each.is_overwritten and scan.removal_of(scan.top, each))
        plan.chosen[path] = next(removed, history[0])
    later = [history[0] for path, history in histories.items() if history[0] is not plan.chosen[path]]
    start = _start_of(removal, plan.chosen.values())
    plan.removal, plan.is_incomplete = removal, scan.expired + BATCH_SECONDS >= start
    scratch = {gfid for entry in plan.chosen.values() if entry.record for gfid in entry.record.scratch}
    unrelated = [
        entry
        for entry in plan.chosen.values()
        if entry.is_overwritten
        or _end_of(entry, removal) < start
        or entry.loc.gfid in scratch
        or _is_orphan(entry, scan, plan)
    ]
    for entry in unrelated:
        del plan.chosen[entry.item.path]
    plan.left_out = [entry for entry in (*unrelated, *later) if not entry.is_lost]


def _end_of(entry: _Entry, removal: _Entry) -> float:
    """Return when an entry was stored. A large copy can finish long after its batch has ended."""
    return max(entry.item.time, entry.ctime) if entry.ctime <= removal.item.time else entry.item.time


def _start_of(removal: _Entry, entries: Iterable[_Entry]) -> float:
    """Return a time in the last pause before a directory was removed, however long it took to empty it."""
    start = removal.batch.start - PAUSE_SECONDS
    for entry in sorted(entries, key=lambda entry: -_end_of(entry, removal)):
        if _end_of(entry, removal) >= start:
            start = min(start, entry.batch.start - PAUSE_SECONDS)
    return start


def _is_orphan(entry: _Entry, scan: _Scan, plan: _Plan) -> bool:
    """Return whether an entry was in an earlier directory than the object that is restored at that path."""
    ancestors = [plan.chosen[path] for path in prefixes(entry.item.path)[:-1] if path in plan.chosen]
    return any(
        not each.item.is_dir or _identity(scan.removal_of(each.item.path, entry) or each) != _identity(each)
        for each in ancestors
    )


def _identity(removal: _Entry) -> Gfid:
    """Identify a removed directory. It has two records if both a client and its server have a trash."""
    assert removal.record is not None
    return removal.loc.gfid if removal.record.gfid == NULL_GFID else removal.record.gfid


def _permissions(removal: _Entry | None) -> object:
    if removal is None or (record := removal.record) is None:
        return None
    return record.mode, record.uid, record.gid, *map(record.xattrs.get, ACL_KEYS)


def _admits_more(present: Iatt, acl: bytes | None, former: Record, user: int) -> bool:
    """Return whether a directory may give anyone but root and `user` access that the removed one denied."""
    if present.mode & ~former.mode & 0o077:
        return True
    former_acl = former.xattrs.get(ACL_KEYS[0])
    if former_acl is None and former.mode & 0o055 == 0o055 and not present.mode & 0o020:  # everyone could read it
        return False
    has_other_members = bool(present.mode & 0o077) and (present.gid, acl) != (former.gid, former_acl)
    return has_other_members or present.uid not in (0, user, former.uid)


class _WouldExpose(Exception):
    """A recreated directory is less private than the one that held an item. The argument is its original path."""


# --- restoring --------------------------------------------------------------------------------------------------------


@define
class _Restorer:
    volume: VolumeFiles
    scan: _Scan
    plan: _Plan
    to: str | None
    on_error: Callable[[OSError], object] | None
    _base: str = field(init=False, default="/")
    """The original path that corresponds to `to`."""
    _base_gfid: Gfid = field(init=False, default=ROOT_GFID)
    _is_base_new: bool = field(init=False, default=False)
    _below: dict[str, list[_Entry]] = field(init=False, factory=dict)
    """The chosen entries at or below each path."""
    _reached: dict[tuple[int, str], Gfid] = field(init=False, factory=dict)
    """By uid and original path, the destination directories that this user has been able to look up."""
    _made: set[Gfid] = field(init=False, factory=set)
    _existing: dict[Gfid, tuple[Iatt, bytes | None]] = field(init=False, factory=dict)
    """The destination directories that this restore has not made, with their access ACLs."""
    _occupied: list[TrashItem] = field(init=False, factory=list)
    _final_modes: list[tuple[Call, Gfid, int]] = field(init=False, factory=list)
    """The modes that deny a directory's owner access, and so are set last."""
    _restored: dict[str, _Entry] = field(init=False, factory=dict)
    _live: set[Gfid] = field(init=False, factory=set)
    """The files that have been restored."""
    _inexact: list[str] = field(init=False, factory=list)
    _losses: list[OSError] = field(init=False, factory=list)
    """What no retry can restore. It is reported last, so that it does not stop the rest."""
    _whole_trash: _Scan | None = field(init=False, default=None)
    _trashed_files: dict[Gfid, _Entry] = field(init=False, factory=dict)

    @property
    def _caller(self) -> Caller:
        return self.volume._caller

    @property
    def _top(self) -> Translator:
        return self.volume._caller.top

    @property
    def _own(self) -> Call:
        return self.volume._caller.call

    async def run(self) -> RestoredItems:
        plan, has_failed, exposing = self.plan, False, set[str]()
        await self._prepare()
        try:
            for entry in sorted(plan.chosen.values(), key=lambda entry: entry.item.is_link):
                try:
                    if await self._restore(entry):
                        self._restored[entry.item.path] = entry
                except _WouldExpose as directory:
                    exposing.add(str(directory))
                except OSError as error:
                    has_failed = True
                    self._report(self._explained(error, entry))
        finally:
            for call, gfid, mode in reversed(self._final_modes):
                await self._caller.changing(Translator.setattr)(call, Loc(gfid), NewAttributes(mode))
        done = [entry for entry in self._restored.values() if entry is not plan.removal]
        conflicts = await self._conflicts(exposing)
        if self._restored and not has_failed and not conflicts:  # a retry needs these records for the same result
            done += plan.lost if plan.removal is None else [*plan.lost, plan.removal]
        await self.scan.drop(done)
        if plan.is_incomplete:
            self._add_loss("Part of this directory has expired from the trash", self.scan.top)
        for entry in plan.lost:
            self._add_loss("Removed without being kept in the trash", entry.item.path)
        for problem in (*conflicts, *self._losses):
            self._report(problem)
        items = RestoredItems(self._restored[path].item for path in sorted(self._restored))
        items.left_out, items.inexact = [entry.item for entry in plan.left_out], self._inexact
        items.occupied = self._occupied
        return items

    async def _conflicts(self, exposing: set[str]) -> list[OSError]:
        """Return the errors for the paths that were recreated. The first has a hint for all."""
        found = [
            (errno.EACCES, "Not restored: this directory gives more access than the removed one", path)
            for path in sorted(exposing)
        ]
        if self.plan.removal is not None:
            found += [(errno.EEXIST, "Not restored: another file has this name", item.path) for item in self._occupied]
        errors = [OSError(code, text, self.volume._caller.named(self._destination(path))) for code, text, path in found]
        if errors:
            unused = self._destination(min([self.scan.top, *exposing])) + ".restored"
            while await self.volume.exists(unused):
                unused += "_"
            hint = f"the rest is still in the trash; repeat the command with --to {quoted(unused)}"
            with_remedies(errors[0], [Remedy(hint)])
        return errors

    async def _prepare(self) -> None:
        for path, entry in self.plan.chosen.items():
            for each in prefixes(path):
                self._below.setdefault(each, []).append(entry)
        if self.to is not None:
            if not await self.volume.isdir(self.to):
                await self.volume.makedirs(self.to, 0o700)
                self._is_base_new = True
            self._base, self._base_gfid = (
                posixpath.dirname(self.scan.top),
                (await self.volume._find(self.to, True)).gfid,
            )

    def _explained(self, error: OSError, entry: _Entry) -> OSError:
        if isinstance(error, PermissionError) and (uid := entry.batch.call.uid) != self._own.uid:
            hint = f"this item is restored with the permissions of user {uid}; restore it to a new directory with --to"
            with_remedies(error, [Remedy(hint)])
        caller = self.volume._caller
        return at_path(caller.explained(error), caller.named(self._destination(entry.item.path)))

    def _report(self, error: OSError) -> None:
        if self.on_error is None or error.errno == errno.ENOTCONN:
            raise error
        self.on_error(error)

    def _add_loss(self, message: str, path: str) -> None:
        self._losses.append(OSError(errno.ENOENT, message, self.volume._caller.named(path)))

    def _destination(self, path: str) -> str:
        return posixpath.normpath(posixpath.join(self.to or "/", posixpath.relpath(path, self._base)))

    def _actor(self, entry: _Entry, path: str) -> Call:
        """Return who creates `path` for an entry: its user, unless the caller chose the name or alone can reach it."""
        is_callers = self._is_base_new or (self.to is not None and path == self.scan.top)
        return self._own if is_callers else entry.batch.call

    def _making(self, call: Call) -> Call:
        return call.with_xdata({"gfid-req": self.volume.graph.seams.new_gfid()})

    async def _lookup(self, call: Call, loc: Loc) -> Iatt | None:
        try:
            return (await self.volume._caller.wind(self._top.lookup, self._making(call), loc)).iatt
        except FileNotFoundError:
            return None

    async def _restore(self, entry: _Entry) -> bool:
        """Put an item back. Return False if it stays in the trash."""
        item, call = entry.item, self._actor(entry, entry.item.path)
        with suppress(FileNotFoundError):  # as the caller: the user needs no access to what stays
            if self._yields_to(entry, await self.volume._find(self._destination(item.path), False)):
                return False
        if item.is_dir:
            await self._directory(entry, item.path)
            return True
        if await self._is_outdated_journal(item):
            self.plan.left_out.append(entry)
            return False
        gfid = await self._link_target(entry) if item.is_link else entry.loc.gfid
        if gfid is None:
            self._add_loss("The file that this hard link named no longer exists", item.path)
            return False
        parent, name = posixpath.split(item.path)
        place = Loc(parent=await self._directory(entry, parent), name=host.fsencode(name))
        if (present := await self._lookup(call, place)) is not None:
            if present.gfid == gfid or self._yields_to(entry, present):
                return False
            place.gfid, call = present.gfid, entry.batch.call
        if item.is_link:
            await self._link(entry, gfid, call, place)
        else:
            await self._caller.changing(Translator.rename)(
                call, await self.scan.locate(entry), place
            )  # the trash keeps what this replaces
        self._live.add(gfid)
        return True

    def _yields_to(self, entry: _Entry, present: Iatt) -> bool:
        """Return whether an item stays in the trash because its path exists, and note it if that hides a removal."""
        if self._replaces(entry.item, present):
            return False
        is_back = present.is_dir if entry.item.is_dir else present.gfid == (entry.record or entry.loc).gfid
        if self.plan.as_of is None and not is_back and not entry.is_overwritten:
            self._occupied.append(entry.item)
        return True

    def _replaces(self, item: TrashItem, present: Iatt) -> bool:
        if item.is_dir:
            return False
        if self.plan.as_of is None:
            return item.path == self.scan.top
        is_from_that_time = present.mtime_ns / 1e9 <= self.plan.as_of < item.mtime
        return not is_from_that_time

    async def _is_outdated_journal(self, item: TrashItem) -> bool:
        """Return whether an item would be the journal of a database that it was not removed with."""
        path, _, suffix = item.path.rpartition("-")
        if suffix not in JOURNAL_SUFFIXES or item.path == self.scan.top:
            return False
        destination = self._destination(path)
        if not await self.volume.isfile(destination):
            return False
        if (database := self._restored.get(path)) is None:
            return True
        is_older = max(item.time, item.mtime) < database.item.mtime
        is_newer = self.plan.removal is None and item.mtime > database.item.time + PAUSE_SECONDS
        return is_older or is_newer

    # --- directories --------------------------------------------------------------------------------------------------

    async def _directory(self, entry: _Entry, path: str) -> Gfid:
        """Find or create the destination of a directory and its ancestors, without following symlinks."""
        gfid = self._base_gfid
        for each in prefixes(path)[len(prefixes(self._base)) :]:
            call = self._actor(entry, each)
            if (call.uid, each) not in self._reached:
                loc = Loc(parent=gfid, name=host.fsencode(posixpath.basename(each)))
                found = await self._lookup(call, loc) or await self._make_directory(call, loc, each)
                if not found.is_dir:
                    raise fail(errno.ENOTDIR)
                self._reached[call.uid, each] = found.gfid
                if found.gfid not in self._made:
                    self._existing[found.gfid] = found, (await self.scan.xattrs(found.gfid)).get(ACL_KEYS[0])
            gfid = self._reached[call.uid, each]
            removal = self.scan.removal_of(each, entry) if gfid in self._existing else None
            if removal and removal.record and _admits_more(*self._existing[gfid], removal.record, entry.batch.user):
                raise _WouldExpose(each)
        return gfid

    async def _make_directory(self, call: Call, loc: Loc, path: str) -> Iatt:
        """Create a directory with the permissions that protected all of its items, or else a private one."""
        if call.uid != self._own.uid:
            await self._top.access(call, Loc(loc.parent), os.W_OK | os.X_OK)
        made = (await self._caller.changing(Translator.mkdir)(self._making(self._own), loc, 0o700, 0)).iatt
        await remove_xattrs(self._top, self._own, made.gfid, ACL_KEYS)  # inherited from its parent
        self._made.add(made.gfid)
        entries = self._below[path]
        removals = list(dict.fromkeys(self.scan.removal_of(path, entry) for entry in entries))
        removal = removals[0] if len(set(map(_permissions, removals))) == 1 else None
        user, setter = entries[0].batch.call, self._own
        if removal is None or not removal.is_trusted:
            if any(entry.batch.call.uid != user.uid for entry in entries):
                removal = None
            elif user.uid != self._own.uid:
                await self._chown(self._own, made.gfid, user.uid, user.gid)
                setter = user
        record = None if removal is None else removal.record
        if record is None or not await self._set_permissions(setter, made.gfid, record):
            self._inexact.append(self._destination(path))
        return made

    async def _set_permissions(self, call: Call, gfid: Gfid, record: Record) -> bool:
        """Apply a record to a private directory, and return whether exactly. Without its group it stays private."""
        has_owner = await self._chown(call, gfid, record.uid, record.gid)
        if not has_owner and not await self._chown(call, gfid, None, record.gid):
            return False
        for key in sorted(record.xattrs, reverse=True):  # the access ACL is last: it may deny writing the others
            await self._caller.changing(Translator.setxattr)(call, Loc(gfid), {key: record.xattrs[key]})
        mode = mode_bits.S_IMODE(record.mode)
        await self._caller.changing(Translator.setattr)(call, Loc(gfid), NewAttributes(mode | 0o700))
        if mode & 0o700 != 0o700:
            self._final_modes.append((call, gfid, mode))
        return has_owner and record.exact

    async def _chown(self, call: Call, gfid: Gfid, uid: int | None, gid: int) -> bool:
        try:
            await self._caller.changing(Translator.setattr)(call, Loc(gfid), NewAttributes(uid=uid, gid=gid))
        except PermissionError:
            return False
        return True

    # --- hard links ---------------------------------------------------------------------------------------------------

    async def _link_target(self, entry: _Entry) -> Gfid | None:
        """Return the file that a removed link named, or the copy that the trash made of it. None if both are gone."""
        assert entry.record is not None
        if not entry.is_trusted:
            raise OSError(errno.EINVAL, f"Only user {entry.batch.user} can restore this hard link")
        gfid, seen = entry.record.gfid, {NULL_GFID}
        while gfid not in seen:
            if gfid in self._live:
                return gfid
            seen.add(gfid)
            if self._whole_trash is None:
                self._whole_trash = await _scan(self.volume, "/", None)
                self._trashed_files = {each.loc.gfid: each for each in self._whole_trash.entries if not each.record}
            try:
                if (await self._top.lookup(self._own, Loc(gfid))).iatt.nlink:
                    return gfid
            except OSError as error:
                if error.errno not in ABSENT:
                    raise
            gfid = self._whole_trash.copies.get(gfid.text, NULL_GFID)
        return None

    def _temporary(self, batch: _Batch) -> Loc:
        seams = self.volume.graph.seams
        name = batch_name(seams.clock.time_ns() // 1000, seams.random)
        return Loc(parent=batch.home, name=f"{name}.partial".encode())

    async def _link(self, entry: _Entry, gfid: Gfid, call: Call, place: Loc) -> None:
        """Link a file into the trash, and move it from there like any other item."""
        temporary = self._temporary(entry.batch)
        made = await self._caller.changing(Translator.link)(self._own, Loc(gfid), temporary)
        temporary.gfid = gfid
        try:
            await self._caller.changing(Translator.rename)(call, temporary, place)
        except OSError:
            with best_effort(log):  # otherwise it expires
                await self._caller.changing(Translator.unlink)(self._own, temporary)
            raise
        if (trashed := self._trashed_files.pop(gfid, None)) is not None:
            await self._replace_by_record(trashed, made.iatt)

    async def _replace_by_record(self, entry: _Entry, file: Iatt) -> None:
        """Turn the item of a file that has a name again into the record of a link.

        Otherwise the next removal would not be that of its last name, and the file would expire with this older item.
        """
        batch, temporary = entry.batch, self._temporary(entry.batch)
        record = Record.of(RecordKind.LINK, max(int(entry.item.time * 1e9), 0), file)
        temporary.gfid = (
            await self._caller.changing(Translator.mkdir)(self._making(batch.call), temporary, 0o700, 0)
        ).iatt.gfid
        await write_record(self._top, self._own, Loc(temporary.gfid), record, batch.user, entry.item.path)
        await self._caller.changing(Translator.unlink)(batch.call, await self.scan.locate(entry))
        await self._caller.changing(Translator.rename)(
            batch.call, temporary, Loc(parent=entry.loc.parent, name=entry.loc.name)
        )
