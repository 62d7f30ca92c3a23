"""Support for offline children: file location records, the backlog of missed operations, and its replay.

A location record is an xattr on a file's namespace entry that records the file's disk, size and mtime. It lets the file
be listed, renamed and removed while its disk is offline.

The backlog records the operations that a child missed, and `replay_backlog` replays them when the child returns. A
backlog entry is written before the name changes in the namespace. It only says where to look, and the namespace decides
what is done. So an entry is harmless if the operation failed, and replay is idempotent.
"""

import errno
import math
import stat
import struct
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import lru_cache, partial

import attrs
from attrs import define, field, frozen

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    Acknowledged,
    Call,
    Fd,
    Gfid,
    Iatt,
    Loc,
    LookedUp,
    Made,
    NewAttributes,
    Outcome,
    Translator,
    fail,
    fan_out,
    host,
)
from volgraph.graph.helpers import NO_FILES, entries_of
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.replies import DIRECTORY
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.transparency import look_through
from volgraph.graph.xdata import DISPLACED_KEY
from volgraph.translators.common.cluster import is_durable_at, with_tag
from volgraph.translators.common.missed_changes import CLOCKS_DIFFER_NS

from .access import join_access
from .attrs import LACKING, merged
from .intents import locked, only_for
from .members import Members
from .ondisk import BACKLOG_DIR

log = get_logger("unify")


MOVED_KEY = "trusted.volgraph.moved"
"""The xattr that flags the old copy of a migrated file. Only an fd opened before the migration can still see it."""

_LOCATION = struct.Struct(">B16sQq")
_VERSION = 1
PREFIX_BYTES = 17
_TIME_MAX = (1 << 63) - 1


@define
class LocationRecord:
    """The contents of a location record.

    `disk` is the data child's disk id in hexadecimal. Size and mtime are as of the last flush or fsync after a write,
    or the last call that set them.
    """

    disk: str
    size: int = 0
    mtime_ns: int = 0

    def encode(self) -> bytes:
        return _encoded(self.disk, self.size, self.mtime_ns)

    @classmethod
    def of(cls, members: Members, entry: LookedUp) -> LocationRecord | None:
        """Return the record on a namespace entry, or None if it has none or a later version of volgraph wrote it."""
        raw = bytes((entry.xdata or {}).get(members.keys.location) or b"")
        if len(raw) != _LOCATION.size or raw[0] != _VERSION:
            return None
        _, disk, size, mtime_ns = _LOCATION.unpack(raw)
        return cls(disk.hex(), size, mtime_ns)

    def outdates(self, file: Iatt, data_child: Translator, its_disk: str) -> bool:
        """Return whether the volume has had a later version than `file`.

        If the location record names another disk, `file` was left behind by a migration, and any difference in size or
        mtime counts. Otherwise, and on a mirror or a server, only an earlier mtime counts, as the replicas of a mirror
        record slightly different times for one write.
        """
        brick = look_through(data_child)
        if its_disk != self.disk and self.mtime_ns and file.is_file and not (brick.below or brick.remote):
            return (self.size, self.mtime_ns) != (file.size, file.mtime_ns)
        return self.mtime_ns - file.mtime_ns > (0 if file.size != self.size else CLOCKS_DIFFER_NS)

    def on(self, entry: Iatt) -> Iatt:
        """Return the namespace attributes `entry` with the size and mtime of the location record.

        A file that was never written keeps the times of its entry. A cleanup job would take an mtime of 1970 at face
        value.
        """
        if not self.size and not self.mtime_ns:
            return entry
        return entry.replaced(
            size=self.size, blocks=-(-self.size // 512), mtime_ns=self.mtime_ns, ctime_ns=self.mtime_ns
        )


def _encoded(disk: str, size: int, mtime_ns: int) -> bytes:
    if not -_TIME_MAX <= mtime_ns <= _TIME_MAX:  # file systems also accept times after the year 2262
        mtime_ns = _TIME_MAX if mtime_ns > 0 else -_TIME_MAX
    return _LOCATION.pack(_VERSION, bytes.fromhex(disk), size, mtime_ns)


def location_prefix(disk: str) -> bytes:
    """Return the first `PREFIX_BYTES` of every record that names `disk`. Listings match this to avoid decoding."""
    return LocationRecord(disk).encode()[:PREFIX_BYTES]


@lru_cache(maxsize=1024)
def new_file_location(disk: str) -> bytes:
    return LocationRecord(disk).encode()


def set_location(members: Members, gfid: Gfid, data_child: Translator, iatt: Iatt) -> Awaitable[Acknowledged]:
    """Write a location record from the data child's attributes. The data child must have a disk id."""
    members.change.resolve(None)
    location = _encoded(members.disk_of(data_child), iatt.st.st_size, iatt.st.st_mtime_ns)
    return members.namespace.setxattr(members.bare_call, Loc(gfid), {members.keys.location: location})


async def write_location(members: Members, gfid: Gfid, data_child: Translator, iatt: Iatt) -> None:
    """Best-effort `set_location`. If it fails, the next flush or `volgraph heal` writes the location record."""
    if members.disk_of(data_child):
        with best_effort(log):
            await set_location(members, gfid, data_child, iatt)


async def location_of(members: Members, gfid: Gfid) -> LocationRecord | None:
    """Read a file's current location record. Raise ENOENT or ESTALE if the file is not in the namespace."""
    return LocationRecord.of(
        members, await members.namespace.lookup(members.own_call({members.keys.location: 0}), Loc(gfid))
    )


async def record_written(members: Members, fd: Fd, data_child: Translator) -> None:
    """Update the location record after a flush of a file that was written."""
    with best_effort(log):
        await record_filled(members, fd.gfid, data_child, (await data_child.fstat(members.bare_call, fd)).iatt)


async def record_filled(members: Members, gfid: Gfid, data_child: Translator, iatt: Iatt) -> None:
    """Count a newly written file against its data child's free space, and update its location record."""
    members.count_filled(data_child, iatt.size)
    await write_location(members, gfid, data_child, iatt)


# --- backlog entries --------------------------------------------------------------------------------------------------
# A backlog entry is an empty file in a hidden directory of the namespace. Its xattr identifies an object that the child
# may still have under an old name, and where the object belongs.

NO_NAME = Loc()

type StepHook = Callable[[], Awaitable[None]]
"""Called between two entries to let other tasks run. It raises to stop the job."""

ATTEMPTS_MAX = 5
"""Maximum attempts to write an entry. Another client that has just emptied the backlog may remove its directory."""

_ENTRY = struct.Struct(">B16s16s16s16sB")


@frozen
class BacklogEntry:
    """One backlog entry.

    `disk` is the id of the offline disk, or "" if any offline disk may have the object. `at` is the old location on
    that disk; its name is empty if only mode and owner changed. `to` is where the object belongs, or None if nowhere.
    """

    gfid: Gfid
    disk: str
    at: Loc = NO_NAME
    to: Loc | None = None
    written_ns: int = field(default=0, eq=False)
    """When the entry was written: the mtime of its file."""

    def encode(self) -> bytes:
        at, to, disk = self.at, self.to or NO_NAME, bytes.fromhex(self.disk) or NULL_GFID
        return _ENTRY.pack(_VERSION, self.gfid, disk, at.parent, to.parent, len(at.name)) + at.name + to.name

    @classmethod
    def decode(cls, raw: bytes) -> BacklogEntry | None:
        """Decode an entry. Return None for one that a later version of volgraph wrote; it is left untouched."""
        if len(raw) < _ENTRY.size or raw[0] != _VERSION:
            return None
        _, gfid, disk, at, to, length = _ENTRY.unpack_from(raw)
        old, new = raw[_ENTRY.size : _ENTRY.size + length], raw[_ENTRY.size + length :]
        target = Loc(parent=Gfid(to), name=new) if new else None
        return cls(Gfid(gfid), "" if disk == NULL_GFID else disk.hex(), Loc(parent=Gfid(at), name=old), target)

    @property
    def names(self) -> tuple[Loc, ...]:
        return tuple(loc for loc in (self.at, self.to) if loc is not None and loc.name)


async def add_to_backlog(members: Members, missed_op: BacklogEntry) -> None:
    """Write a backlog entry. The caller holds the entry locks of the names, and has not changed the names yet."""
    for _ in range(ATTEMPTS_MAX):
        name = f"{missed_op.gfid.hex()}.{members.unify.seams.new_gfid().hex()}".encode()
        call = members.own_call(
            {"gfid-req": members.unify.seams.new_gfid(), members.keys.backlog_entry: missed_op.encode()}
        )
        try:
            directory = await _ensure_directory(members)
            await members.namespace.mknod(call, Loc(parent=directory, name=name), stat.S_IFREG | 0o600, 0, 0)
            return
        except OSError as error:
            if error.errno not in LACKING:
                raise
    raise fail(errno.EBUSY, f"{members.name}: other clients keep replaying the backlog")


async def _ensure_directory(members: Members) -> Gfid:
    """Return the gfid of the backlog directory, creating the directory if necessary."""
    call = members.own_call({"gfid-req": members.unify.seams.new_gfid()})
    with suppress(FileExistsError):
        return (await members.namespace.mkdir(call, BACKLOG_DIR, 0o700, 0)).iatt.gfid
    return (await members.namespace.lookup(members.own_call(), BACKLOG_DIR)).iatt.gfid


async def add_for_children(
    members: Members, gfid: Gfid, offline: Sequence[Translator], at: Loc = NO_NAME, to: Loc | None = None
) -> None:
    """Write one backlog entry for each child in `offline`."""
    for child in offline:
        await add_to_backlog(
            members, BacklogEntry(gfid, members.disk_of(child), Loc(parent=at.parent, name=at.name), to)
        )


async def follow(members: Members, gfid: Gfid, to: Loc) -> None:
    """Duplicate an object's backlog entries with `to` as the old location, before it is renamed on one child only.

    Otherwise replay would look for the object under a name that it no longer has, and it would be left as an orphan.
    """
    try:
        backlog = await read_backlog(members, await backlog_directory(members), gfid)
    except OSError as error:
        if error.errno not in LACKING:
            raise
        return  # the backlog is empty
    for missed_op in backlog.values():
        await add_to_backlog(members, BacklogEntry(gfid, missed_op.disk, to, missed_op.to))


async def backlog_directory(members: Members) -> Gfid:
    """Return the gfid of the backlog directory. Raise FileNotFoundError if there is no backlog."""
    return (await members.namespace.lookup(members.own_call(), BACKLOG_DIR)).iatt.gfid


async def read_backlog(
    members: Members, directory: Gfid, gfid: Gfid | None = None, step: StepHook = checkpoint
) -> dict[bytes, BacklogEntry]:
    """Return the backlog entries by file name: all of them, or only those for `gfid`."""
    found: dict[bytes, BacklogEntry] = {}
    try:
        entries = await entries_of(members.namespace, members.own_call(), directory)
    except OSError as error:
        if error.errno not in LACKING:
            raise
        return found  # a concurrent replay has finished
    for entry in entries:
        if gfid is not None and not entry.name.startswith(gfid.hex().encode()):
            continue
        await step()
        call, loc = members.own_call({members.keys.backlog_entry: 0}), Loc(parent=directory, name=entry.name)
        (outcome,) = await fan_out((members.namespace,), Translator.lookup, call, loc)
        if outcome.errno not in LACKING:
            reply = outcome.reply
            missed_op = BacklogEntry.decode(bytes((reply.xdata or {}).get(members.keys.backlog_entry) or b""))
            if missed_op is not None:
                found[entry.name] = attrs.evolve(missed_op, written_ns=reply.iatt.mtime_ns)
    return found


# --- orphans that block a name ----------------------------------------------------------------------------------------
# An orphan is an object on a child that the namespace does not list. It was created out of band, or resurrected by a
# power failure. If a new object needs its name, the orphan is renamed; nothing is overwritten.


def is_lost_and_found(loc: Loc) -> bool:
    """Return whether `loc` is `lost+found`, which belongs to the disk's file system and is not an orphan."""
    return loc.parent == ROOT_GFID and loc.name in NO_FILES


async def displacing_orphan[R](
    members: Members, child: Translator, loc: Loc, gfid: Gfid, work: Callable[[], Awaitable[R]]
) -> R:
    """Run `work`, which puts the object `gfid` at `loc` on `child`. If an orphan is there, rename it and retry."""
    try:
        return await work()
    except FileExistsError:
        await rename_aside(members, child, loc, (gfid,))
    return await work()


async def free_names(
    members: Members, children: Sequence[Translator], loc: Loc, ours: Collection[Gfid] = ()
) -> list[Loc]:
    """Rename aside the object at `loc` on each child, unless its gfid is in `ours`. Return the new locations.

    A rename to `loc` would otherwise replace the object.
    """
    found: list[Loc | None] = []
    for outcome in await fan_out(children, Translator.lookup, members.own_call(), loc):
        if outcome.errno == errno.ENODATA or (outcome.value is not None and outcome.value.iatt.gfid not in ours):
            found.append(await rename_aside(members, outcome.child, loc, ours))
    return [each for each in found if each is not None]


async def rename_aside(members: Members, child: Translator, loc: Loc, ours: Collection[Gfid]) -> Loc | None:
    """Free a name on `child` by renaming its object, as from `film.mkv` to `film.mkv.from-b`. Return the new loc.

    An empty directory, or the old copy of a migrated file, is removed instead, and None is returned.

    Raise ESTALE if the namespace has the object there, unless it is one of `ours`. It is then no orphan: the caller has
    lost its lock, and another client has taken the name.
    """
    call = members.own_call()
    await _with_gfid(members, child, loc, members.unify.seams.new_gfid())
    there = await _at(members, child, loc)
    gfid = NULL_GFID if there is None else there.gfid  # a full disk cannot assign one
    if gfid not in ours and await is_at(members, members.namespace, gfid, loc):
        raise fail(errno.ESTALE, loc.name)
    try:
        await child.rmdir(only_for(members, gfid), loc)
        await members.decisions.repair(child, loc, "removed", "this empty directory blocked the name")
        return None
    except FileNotFoundError:
        return None
    except OSError as error:
        log_ignored(log, error)
    with best_effort(log):
        if MOVED_KEY in ((await child.lookup(members.own_call({MOVED_KEY: 0}), loc)).xdata or {}):
            await child.unlink(only_for(members, gfid), loc)
            rule = "this old copy of a migrated file blocked the name"
            await members.decisions.repair(child, loc, "removed", rule)
            return None
    if there is None:
        raise fail(errno.ENODATA, loc.name)
    taken = {entry.name for entry in await entries_of(child, call, loc.parent)}
    taken |= {entry.name for entry in await entries_of(members.namespace, call, loc.parent)}
    aside = Loc(parent=loc.parent, name=free_name(loc.name, child.name, taken))
    await follow(members, gfid, aside)
    await child.rename(only_for(members, NULL_GFID, gfid, members.own_call({DISPLACED_KEY: 1})), loc, aside)
    rule = f"the namespace has another object there; it is now {host.fsdecode(aside.name)}"
    await members.decisions.repair(child, loc, "renamed", rule)
    return aside


def free_name(name: bytes, child: str, taken: set[bytes]) -> bytes:
    """Return a variant of `name` that identifies the child and is not in `taken`."""
    number = 1
    while True:
        candidate = with_tag(name, f".from-{child}{'' if number == 1 else f'-{number}'}")
        if candidate not in taken:
            return candidate
        number += 1


async def put_directory(members: Members, refused: Outcome[Made], call: Call, loc: Loc, mode: int, umask: int) -> None:
    """Retry a mkdir that failed with EEXIST on a child, and update the outcome `refused`.

    A directory that was created out of band becomes the volume's directory, with all its contents, and narrows its
    permissions. Any other object is renamed aside.
    """
    child, gfid = refused.child, call.asked("gfid-req")
    assert isinstance(gfid, bytes)
    try:
        if not await _take_over_directory(members, child, loc, Gfid(gfid)):
            mkdir = partial(child.mkdir, call, loc, mode, umask)
            refused.value = await displacing_orphan(members, child, loc, Gfid(gfid), mkdir)
        refused.error = None
    except OSError as error:
        refused.error = error


async def _take_over_directory(members: Members, child: Translator, loc: Loc, gfid: Gfid) -> bool:
    """Assign `gfid` to a directory that was created out of band and has none. Return False for any other object.

    Also return True if the object already has this gfid.
    """
    call = members.own_call()
    try:
        return (await child.lookup(call, loc)).iatt.gfid == gfid
    except OSError as error:
        if error.errno != errno.ENODATA:
            log_ignored(log, error)
            return False
    kinds = {entry.name: entry.kind for entry in await entries_of(child, call, loc.parent)}
    if kinds.get(loc.name) != DIRECTORY:
        return False
    await _with_gfid(members, child, loc, gfid)
    await join_access(members, child, loc, gfid)
    return True


async def _with_gfid(members: Members, child: Translator, loc: Loc, gfid: Gfid) -> None:
    """Assign the object a gfid if it has none."""
    with best_effort(log):
        await child.lookup(Call(pid=members.own_call().pid, xdata={"gfid-req": gfid}), loc)


# --- backlog replay ---------------------------------------------------------------------------------------------------
# | state of the object on the child | action |
# |---|---|
# | at the old name, where the namespace has it as well | set its mode and owner |
# | a directory that the child lacks | create it |
# | at the old name; the namespace has it at the recorded new name | rename it |
# | at the old name; not in the namespace, or the child has another link to it | remove the old name |
# | at the old name; its data has migrated to another child | remove the old name |
#
# A file that was modified out of band after the backlog entry was written is never removed. `volgraph heal` reports it.


TICK_NS = 20_000_000
"""The timestamps of two files on one machine may be out of order by this much."""
CLOSING_SECONDS = 2.0
"""How long a replay may delay the closing of the graph. The next start or heal replays the rest."""


def _until_closing(members: Members) -> StepHook:
    """Return a step that raises ENOTCONN once the graph has been closing for `CLOSING_SECONDS`."""
    deadline = math.inf

    async def step() -> None:
        nonlocal deadline
        if members.tasks.closing:
            now = members.clock.monotonic()
            deadline = min(deadline, now + CLOSING_SECONDS)
            if now >= deadline:
                raise fail(errno.ENOTCONN, "the graph is closing")
        await checkpoint()

    return step


async def replay_backlog(members: Members, step: StepHook | None = None) -> int:
    """Replay the backlog of every online child. Return the number of entries that remain.

    This takes several passes: a directory can be removed only after the files in it, and a file can be moved into a
    directory only once that exists.
    """
    try:
        directory = await backlog_directory(members)
    except FileNotFoundError:
        return 0
    step = step or _until_closing(members)
    before, last = -1, False
    while backlog := await read_backlog(members, directory, step=step):
        if last:
            break
        last, before = len(backlog) == before, len(backlog)
        due = {
            missed_op.gfid
            for missed_op in backlog.values()
            if not (missed_op.disk and members.is_offline(missed_op.disk))
        }
        if not due:  # stop early: the drain of a failing disk leaves one entry per file
            break
        for gfid, names in _by_object(backlog).items():
            if gfid not in due:
                continue
            await step()
            try:
                await _replay_object(members, directory, gfid, {name: backlog[name] for name in names})
            except OSError as error:
                log_ignored(log, error)
                if last and error.errno == errno.ENOTEMPTY:  # a removed directory contains orphans
                    await _remove_backlog_entries(members, directory, names)
    if not backlog:
        with best_effort(log):  # ENOTEMPTY: another client has added an entry
            await members.namespace.rmdir(members.own_call(), BACKLOG_DIR)
    return len(backlog)


async def _remove_backlog_entries(members: Members, directory: Gfid, names: Collection[bytes]) -> None:
    for name in names:
        with best_effort(log):
            await members.namespace.unlink(members.own_call(), Loc(parent=directory, name=name))


def _by_object(backlog: dict[bytes, BacklogEntry]) -> dict[Gfid, list[bytes]]:
    names: dict[Gfid, list[bytes]] = defaultdict(list)
    for name, missed_op in backlog.items():
        names[missed_op.gfid].append(name)
    return names


async def _replay_object(members: Members, directory: Gfid, gfid: Gfid, backlog: dict[bytes, BacklogEntry]) -> None:
    """Replay all backlog entries for one object."""
    names = [loc for missed_op in backlog.values() for loc in missed_op.names]
    known = {parent for parent in {loc.parent for loc in names} if await _at(members, members.namespace, Loc(parent))}
    targets = [missed_op.to for missed_op in backlog.values() if missed_op.to is not None]
    latest_ns = max(missed_op.written_ns for missed_op in backlog.values())
    async with locked(members, tuple(loc for loc in names if loc.parent in known)):
        await _sync_replacements(members, gfid, names)
        entry = await _at(members, members.namespace, Loc(gfid))
        for name, missed_op in sorted(backlog.items(), key=lambda each: each[1].to is None):  # renames first
            for child in members.children_up:
                if entry is not None and entry.is_dir:
                    await _make_directory(members, child, entry, targets)
                    entry = await _at(members, members.namespace, Loc(gfid))  # that may have narrowed it
                if missed_op.at.name:
                    await _fix_old_name(members, child, missed_op, targets, latest_ns)
                if entry is not None and (held := await _at(members, child, Loc(gfid))) is not None:
                    await _replay_permissions(members, child, entry, held)
            if not members.is_offline(missed_op.disk):
                members.change.resolve(None)
                await members.namespace.unlink(members.own_call(), Loc(parent=directory, name=name))


async def _sync_replacements(members: Members, gfid: Gfid, names: Collection[Loc]) -> None:
    """Sync each name that another object has taken in the namespace, since its client may have crashed before that."""
    for parent, name in dict.fromkeys((loc.parent, loc.name) for loc in names):
        loc = Loc(parent=parent, name=name)
        successor = await _at(members, members.namespace, loc)
        if successor is None or successor.gfid == gfid:
            continue
        if not await is_durable_at(members.namespace, members.own_call(), successor.gfid, loc):
            raise fail(errno.EAGAIN, f"{members.name}: the namespace has lost a rename")


async def _replay_permissions(members: Members, child: Translator, entry: Iatt, held: Iatt) -> None:
    loc, wanted = Loc(entry.gfid), mode_and_owner(entry if entry.is_dir else merged(entry, held))
    await child.setattr(members.own_call(), loc, wanted)
    if wanted != mode_and_owner(held):
        await members.decisions.repair(child, loc, "set the mode and owner of", "the disk missed their change")


async def _make_directory(members: Members, child: Translator, entry: Iatt, targets: Collection[Loc]) -> None:
    """Create a directory if this child lacks it."""
    if await _at(members, child, Loc(entry.gfid)) is not None:
        return
    call = members.own_call({"gfid-req": entry.gfid})
    for target in targets:
        if await is_at(members, members.namespace, entry.gfid, target):
            mode = stat.S_IMODE(entry.mode)
            (made,) = await fan_out((child,), Translator.mkdir, call, target, mode, 0)
            if made.errno == errno.EEXIST:
                await put_directory(members, made, call, target, mode, 0)
            if made.error is not None:
                raise made.error
            return


async def _fix_old_name(
    members: Members, child: Translator, missed_op: BacklogEntry, targets: Collection[Loc], recorded_ns: int
) -> None:
    """Rename or remove an object that this child has under an old name.

    An object that occupies the new name is renamed aside. It may itself be renamed or removed in the next pass.
    """
    gfid, at = missed_op.gfid, missed_op.at
    there = await _at(members, child, at)
    if there is None or there.gfid != gfid:
        return
    slack_ns = TICK_NS if members.is_exclusive else CLOCKS_DIFFER_NS
    is_edited = there.is_file and min(there.mtime_ns, there.ctime_ns) > recorded_ns + slack_ns
    if missed_op.to is None and await _has_migrated(members, child, gfid):
        if is_edited:
            _warn_of_edit(members, child, at)
        else:
            await drop_old_copy(members, child, gfid, at)
        return
    if await is_at(members, members.namespace, gfid, at):
        return
    for target in targets:
        if await is_at(members, members.namespace, gfid, target) and not await is_at(members, child, gfid, target):
            await free_names(members, (child,), target)
            await child.rename(only_for(members, NULL_GFID, gfid), at, target)
            rule = f"the disk missed its rename to {host.fsdecode(target.name)}"
            await members.decisions.repair(child, at, "renamed", rule)
            return
    is_needless = there.nlink > 1 and not there.is_dir
    if is_needless or await _at(members, members.namespace, Loc(gfid)) is None:
        if is_edited and not is_needless:
            _warn_of_edit(members, child, at)
        else:
            await (child.rmdir if there.is_dir else child.unlink)(only_for(members, gfid), at)
            await members.decisions.repair(child, at, "removed", "the disk missed its removal")


def _warn_of_edit(members: Members, child: Translator, at: Loc) -> None:
    name = host.fsdecode(at.name)
    log.warning("%s: keeping the old %r on %s, which was edited out of band", members.name, name, child.name)


async def drop_old_copy(members: Members, child: Translator, gfid: Gfid, loc: Loc) -> None:
    """Remove a name of the old copy of a migrated file. Set `MOVED_KEY` first, for fds that are still open on it."""
    await child.setxattr(members.own_call(), Loc(gfid), {MOVED_KEY: b"1"})
    await child.unlink(only_for(members, gfid), loc)
    rule = "after a migration, the location record names another disk"
    await members.decisions.repair(child, loc, "removed", rule)


async def _has_migrated(members: Members, child: Translator, gfid: Gfid) -> bool:
    """Return whether the file is recorded on another child, and is there. Raise ENOTCONN if that child is offline."""
    try:
        location = await location_of(members, gfid)
    except OSError as error:
        if error.errno in LACKING:
            return False
        raise
    data_child = None if location is None else members.child_with(location.disk)
    if data_child is None or data_child is child:
        return False
    members.require_up(data_child)
    return await _at(members, data_child, Loc(gfid)) is not None


async def _at(members: Members, node: Translator, loc: Loc) -> Iatt | None:
    """Return the attributes of the object at `loc` on this node, or None if there is none."""
    try:
        return (await node.lookup(members.own_call(), loc)).iatt
    except OSError as error:
        if error.errno in LACKING or error.errno == errno.ENODATA:
            return None
        raise


async def is_at(members: Members, node: Translator, gfid: Gfid, loc: Loc) -> bool:
    there = await _at(members, node, loc)
    return there is not None and there.gfid == gfid


def mode_and_owner(iatt: Iatt) -> NewAttributes:
    return NewAttributes(mode=stat.S_IMODE(iatt.mode), uid=iatt.uid, gid=iatt.gid)
