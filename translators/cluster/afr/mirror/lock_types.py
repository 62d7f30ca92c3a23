"""The lock types that can be taken on a replica: inode ranges, directory entries and applications' fcntl locks."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import attrs
from attrs import define

from volgraph.graph import Answers, Call, EntryLockCommand, Fd, Flock, Loc, LockCommand, LockType, Translator
from volgraph.graph.xdata import WITHDRAW_KEY

METADATA_RANGE_START = 2**63 - 2
"""GlusterFS locks from this offset onwards for metadata changes. No file has data there."""


class Lock(Protocol):
    """A lock that can be held on every replica."""

    @property
    def target(self) -> Loc | Fd:
        """The object that is locked."""
        ...

    @property
    def covers(self) -> tuple[object, ...]:
        """A key for exactly what is locked. An unlock with the same key releases the lock."""
        ...

    @property
    def order(self) -> tuple[bytes, bytes]:
        """The sort key by which all clients order multiple locks, to prevent deadlock."""
        ...

    def take(self, to: Answers[Any], children: Sequence[Translator], call: Call, domain: str, wait: bool) -> None:
        """Send the lock request to these children."""
        ...

    def unlock(self, to: Answers[Any], children: Sequence[Translator], call: Call, domain: str) -> None:
        """Send the unlock to these children."""
        ...


@define
class InodeLock:
    """A lock on a byte range of an object."""

    target: Loc | Fd
    flock: Flock

    @classmethod
    def for_data(cls, target: Loc | Fd) -> InodeLock:
        """Return a lock on every byte that the file can have."""
        return cls(target, Flock(length=METADATA_RANGE_START))

    @classmethod
    def for_metadata(cls, target: Loc | Fd) -> InodeLock:
        """Return a lock on the object's metadata."""
        return cls(target, Flock(start=METADATA_RANGE_START))

    @property
    def covers(self) -> tuple[object, ...]:
        return ("inode", self.target.gfid, self.flock.start, self.flock.length)

    @property
    def order(self) -> tuple[bytes, bytes]:
        return (self.target.gfid, b"")

    def take(self, to: Answers[Any], children: Sequence[Translator], call: Call, domain: str, wait: bool) -> None:
        self._wind(to, children, call, domain, LockCommand.WAIT if wait else LockCommand.SET, self.flock.type)

    def unlock(self, to: Answers[Any], children: Sequence[Translator], call: Call, domain: str) -> None:
        self._wind(to, children, call, domain, LockCommand.SET, LockType.UNLOCK)

    def _wind(
        self, to: Answers[Any], children: Sequence[Translator], call: Call, domain: str, command: LockCommand, type: int
    ) -> None:
        flock = Flock(type, self.flock.start, self.flock.length, self.flock.pid, call.lk_owner, self.flock.whence)
        if isinstance(self.target, Fd):
            to.wind(children, Translator.finodelk, call, domain, self.target, command, flock)
        else:
            to.wind(children, Translator.inodelk, call, domain, self.target, command, flock)


@define
class EntryLock:
    """A lock on one entry of a directory, or on all its entries if `name` is None."""

    target: Loc | Fd
    name: bytes | None
    type: LockType = LockType.WRITE

    @classmethod
    def on(cls, loc: Loc) -> EntryLock:
        """Return a lock on the entry that `loc` names."""
        return cls(Loc(loc.parent), loc.name)

    @property
    def covers(self) -> tuple[object, ...]:
        return ("entry", self.target.gfid, self.name)

    @property
    def order(self) -> tuple[bytes, bytes]:
        return (self.target.gfid, self.name or b"")

    def take(self, to: Answers[Any], children: Sequence[Translator], call: Call, domain: str, wait: bool) -> None:
        self._wind(to, children, call, domain, EntryLockCommand.LOCK if wait else EntryLockCommand.TRY)

    def unlock(self, to: Answers[Any], children: Sequence[Translator], call: Call, domain: str) -> None:
        self._wind(to, children, call, domain, EntryLockCommand.UNLOCK)

    def _wind(
        self, to: Answers[Any], children: Sequence[Translator], call: Call, domain: str, command: EntryLockCommand
    ) -> None:
        if isinstance(self.target, Fd):
            to.wind(children, Translator.fentrylk, call, domain, self.target, self.name, command, self.type)
        else:
            to.wind(children, Translator.entrylk, call, domain, self.target, self.name, command, self.type)


@define
class FcntlLock:
    """An application's fcntl lock, which has no domain.

    `kept` returns what the owner previously held in the range, as pieces that cover it. The new lock replaces those
    pieces, so `unlock` restores them.
    """

    target: Fd
    flock: Flock
    kept: Callable[[], Sequence[Flock]] = tuple

    @property
    def covers(self) -> tuple[object, ...]:
        return ("file", self.target.gfid, self.flock.start, self.flock.length)

    @property
    def order(self) -> tuple[bytes, bytes]:
        return (self.target.gfid, b"")

    def is_covered(self) -> bool:
        """Return whether the owner already holds the whole range, with this lock or a stronger one."""
        pieces = self.kept()
        return bool(pieces) and all(piece.type in (self.flock.type, LockType.WRITE) for piece in pieces)

    def take(self, to: Answers[Any], children: Sequence[Translator], call: Call, domain: str, wait: bool) -> None:
        to.wind(children, Translator.lk, call, self.target, LockCommand.WAIT if wait else LockCommand.SET, self.flock)

    def unlock(self, to: Answers[Any], children: Sequence[Translator], call: Call, domain: str) -> None:
        pieces = self.kept()
        is_withdrawal = call.asked(WITHDRAW_KEY) is not None
        if is_withdrawal or not pieces:
            whole = attrs.evolve(self.flock, type=LockType.UNLOCK)
            to.wind(children, Translator.lk, call, self.target, LockCommand.SET, whole)
        if is_withdrawal:  # if it has crossed the grant, it has unlocked the pieces too
            call = call.with_xdata(None)
        for flock in pieces:
            to.wind(children, Translator.lk, call, self.target, LockCommand.SET, flock)
