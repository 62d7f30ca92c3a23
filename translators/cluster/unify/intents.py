"""Intents and entry locks, which protect operations that take several steps on several members.

An intent is a write-ahead record that lists the names that an operation affects. It is an xattr on the object's
namespace entry, written before the first step and removed after the last. If the client crashes in between, the intent
remains, and the next client completes or rolls back the operation (see `finish`). So no file is left half-created or
lost, and no removed file is resurrected.

Entry locks on the namespace serialize entry operations. A lock on a server can be lost at any time, so each step also
names the objects that it may remove or move (see `only_for`).

A process with exclusive access writes its intents to a single file instead (see `Journal`). It keeps its entry locks in
memory, where they cost no fop.
"""

import errno
import struct
from collections.abc import AsyncIterator, Awaitable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial

from attrs import define

from volgraph.graph import NULL_GFID, ROOT_LOC, Call, EntryLockCommand, Gfid, Loc, LockType, fail, host
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.types import NAME_BYTES_MAX
from volgraph.graph.xdata import CHECK_ONLY_KEY, PRE_IMAGE_KEY
from volgraph.translators.common.missed_changes import expecting, is_from_mirror

from .attrs import LACKING
from .leases import acquire, unlock_with_retry
from .members import Members, Name

log = get_logger("unify")

_HEADER = struct.Struct(">B16s16s16sB")
_NAMES, _BYTES = 1, 2
"""The kinds of intent: entry operation and migration."""


@define
class Intent:
    """A name that is being created, linked or removed. With `old_name`, the destination of a rename."""

    parent: Gfid
    name: bytes
    old_parent: Gfid = NULL_GFID
    old_name: bytes = b""
    replaced: Gfid = NULL_GFID
    """For a rename: the object that had the new name before."""
    disks: tuple[str, ...] = ()
    """For a migration, which keeps the name: the ids of the source and target disks."""

    @classmethod
    def of(cls, loc: Loc) -> Intent:
        return cls(loc.parent, loc.name)

    @classmethod
    def move(cls, old: Loc, new: Loc, replaced: Gfid) -> Intent:
        return cls(new.parent, new.name, old.parent, old.name, replaced)

    @property
    def loc(self) -> Loc:
        return Loc(parent=self.parent, name=self.name)

    @property
    def old_loc(self) -> Loc:
        return Loc(parent=self.old_parent, name=self.old_name)

    @property
    def is_move(self) -> bool:
        return bool(self.old_name)

    @property
    def locs(self) -> tuple[Loc, ...]:
        """The names that the operation affects."""
        return (self.loc, self.old_loc) if self.is_move else (self.loc,)

    def encode(self) -> bytes:
        """Serialize the intent. Raise ENAMETOOLONG for a name that no brick would accept."""
        if max(len(self.name), len(self.old_name)) > NAME_BYTES_MAX:
            raise fail(errno.ENAMETOOLONG, self.name)
        if self.disks:
            header = _HEADER.pack(_BYTES, self.parent, *map(bytes.fromhex, self.disks), len(self.name))
        else:
            header = _HEADER.pack(_NAMES, self.parent, self.old_parent, self.replaced, len(self.name))
        return header + self.name + self.old_name

    @classmethod
    def decode(cls, raw: bytes) -> Intent:
        """Parse an intent. Raise EIO if it is invalid: corrupt, or written by a later version."""
        raw = bytes(raw)
        if len(raw) < _HEADER.size:
            raise _damaged()
        version, parent, old_parent, replaced, length = _HEADER.unpack_from(raw)
        name, old_name = raw[_HEADER.size : _HEADER.size + length], raw[_HEADER.size + length :]
        if version not in (_NAMES, _BYTES) or not name or len(name) != length or len(old_name) > NAME_BYTES_MAX:
            raise _damaged()
        if version == _BYTES:
            return cls(Gfid(parent), name, disks=(old_parent.hex(), replaced.hex()))
        return cls(Gfid(parent), name, Gfid(old_parent), old_name, Gfid(replaced))


def create_intent(loc: Loc) -> bytes:
    """Return `Intent.of(loc).encode()`, but faster: every create needs it."""
    if len(loc.name) > NAME_BYTES_MAX:
        raise fail(errno.ENAMETOOLONG, loc.name)
    return _HEADER.pack(_NAMES, loc.parent, NULL_GFID, NULL_GFID, len(loc.name)) + loc.name


def _damaged() -> OSError:
    return fail(errno.EIO, "an intent in the namespace is corrupt, or was written by a later version of volgraph")


class IntentPending(Exception):
    """The object has an intent: an operation on it is in progress or was interrupted."""

    def __init__(self, gfid: Gfid, intent: Intent) -> None:
        super().__init__(gfid.text)
        self.gfid = gfid
        self.intent = intent


async def write_intent(members: Members, gfid: Gfid, intent: Intent) -> None:
    """Write an intent to the namespace entry or the journal. Raise `IntentPending` if the object already has one."""
    raw, state = intent.encode(), members.inodes[gfid]
    if (known := members.journal.in_progress.get(gfid)) is not None:
        raise IntentPending(gfid, Intent.decode(known))
    # A migration intent is never journaled: calls on a migrating file look for it on the namespace entry.
    for_journal = members.is_exclusive and not state.has_intent and not intent.disks
    state.has_intent = True
    if for_journal and await members.journal.add(gfid, raw):
        return
    try:
        await members.namespace.setxattr(members.own_call(), Loc(gfid), {members.keys.intent: raw}, host.XATTR_CREATE)
    except FileExistsError:
        raise IntentPending(gfid, await intent_on(members, gfid) or intent) from None


async def remove_intent(members: Members, gfid: Gfid) -> bool:
    """Remove the intent of a completed operation. Return False if that failed, or another client has resolved it.

    A failure is harmless: the next client that sees the intent finds nothing left to do, and removes it.
    """
    if gfid in members.journal.in_progress:
        await members.journal.remove(gfid)
    else:
        try:
            await members.namespace.removexattr(members.own_call(), Loc(gfid), members.keys.intent)
        except OSError:
            return False
    members.inodes[gfid].has_intent = False
    return True


async def intent_on(members: Members, gfid: Gfid) -> Intent | None:
    """Return an object's intent, or None if it has none or does not exist."""
    try:
        entry = await members.namespace.lookup(members.own_call({members.keys.intent: 0}), Loc(gfid))
    except OSError as error:
        if error.errno in LACKING:
            return None
        raise
    raw = members.journal.in_progress.get(gfid) or (entry.xdata or {}).get(members.keys.intent)
    return Intent.decode(raw) if raw else None


async def recover_journal(members: Members) -> None:
    """Move the intents in an earlier process's journal to their namespace entries, where all clients see them."""
    left = await members.journal.left()
    if left is None:
        return
    for gfid, raw in left:
        try:
            if _is_whole(raw):
                values = {members.keys.intent: raw}
                await members.namespace.setxattr(members.own_call(), Loc(gfid), values, host.XATTR_CREATE)
        except OSError as error:
            if error.errno == errno.EROFS:  # nothing can be recovered on a read-only namespace
                return
            if error.errno not in LACKING | {errno.EEXIST}:
                raise
    await members.journal.discard()


def _is_whole(raw: bytes) -> bool:
    """Return False for a record that was torn by a power failure."""
    try:
        Intent.decode(raw)
    except OSError:
        return False
    return True


# --- steps that may outlast their lock --------------------------------------------------------------------------------


def only_for(members: Members, gone: Gfid, moved: Gfid | None = None, call: Call | None = None) -> Call:
    """Return the call for a step that may remove only the object `gone` and, in a rename, move only `moved`.

    The brick fails it with ESTALE if a client that has since got the lock has put another object at a name. `gone` is
    null for a rename to a free name. `call` is the caller's, and by default an internal one.
    """
    call = call or members.own_call()
    if members.is_exclusive:  # its locks cannot be lost
        return call
    purpose = {} if is_from_mirror(call) else {CHECK_ONLY_KEY: 1}
    return call.with_xdata({**(call.xdata or {}), PRE_IMAGE_KEY: expecting(gone, moved), **purpose})


def is_overtaken(members: Members, code: int | None) -> bool:
    """Return whether the errno of a step may mean that another client has got the lock, and has changed the name."""
    return code in LACKING and not members.is_exclusive


# --- entry locks ------------------------------------------------------------------------------------------------------


def locked(members: Members, locs: tuple[Loc, ...]) -> AbstractAsyncContextManager[None]:
    """Return a context manager that locks these names. They are locked in sorted order to avoid deadlock."""
    names = [(loc.parent, loc.name) for loc in locs]
    in_order = names if len(names) == 1 else sorted(set(names))
    return (_LocalLockGuard if members.is_exclusive else _NamespaceLockGuard)(members, in_order)


# These are classes because every entry operation uses them, and a generator-based context manager costs twice as much.


class _NamespaceLockGuard:
    """Entry locks on the namespace. The domain is the unify's name, so all clients must use the same name for it."""

    __slots__ = ("_call", "_held", "_members", "_names")

    def __init__(self, members: Members, names: Iterable[Name]) -> None:
        self._members, self._names, self._call = members, names, members.own_call()
        self._held: list[Name] = []

    async def __aenter__(self) -> None:
        try:
            for name in self._names:
                entrylk = partial(self._entrylk, name)
                lock, unlock = partial(entrylk, EntryLockCommand.LOCK), partial(entrylk, EntryLockCommand.UNLOCK)
                await acquire(self._members.unify, lock, unlock)
                self._held.append(name)
        except BaseException:
            await self._unlock()
            raise

    async def __aexit__(self, *_: object) -> None:
        await self._unlock()

    async def _unlock(self) -> None:
        for name in reversed(self._held):
            await unlock_with_retry(self._members.unify, partial(self._entrylk, name, EntryLockCommand.UNLOCK))

    def _entrylk(self, name: Name, command: EntryLockCommand) -> Awaitable[object]:
        members = self._members
        return members.namespace.entrylk(self._call, members.name, Loc(name[0]), name[1], command, LockType.WRITE)


class _LocalLockGuard:
    __slots__ = ("_held", "_locks", "_names")

    def __init__(self, members: Members, names: Iterable[Name]) -> None:
        self._locks, self._names = members.own_locks, names
        self._held: list[Name] = []

    async def __aenter__(self) -> None:
        try:
            for name in self._names:
                if not self._locks.take_if_free(name):
                    await self._locks.wait_for(name)
                self._held.append(name)
        except BaseException:
            self._unlock()
            raise

    async def __aexit__(self, *_: object) -> None:
        self._unlock()

    def _unlock(self) -> None:
        for name in self._held:
            self._locks.release(name)


@asynccontextmanager
async def membership_locked(members: Members) -> AsyncIterator[None]:
    """Lock the membership data on the root of the namespace against changes by other clients."""
    call, domain = members.own_call(), f"{members.name}:disks"

    async def entrylk(command: EntryLockCommand) -> None:
        await members.namespace.entrylk(call, domain, ROOT_LOC, None, command, LockType.WRITE)

    await acquire(members.unify, partial(entrylk, EntryLockCommand.LOCK), partial(entrylk, EntryLockCommand.UNLOCK))
    try:
        yield
    finally:
        with best_effort(log):  # a namespace that went down has dropped its locks
            await entrylk(EntryLockCommand.UNLOCK)
