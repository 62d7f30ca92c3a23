"""`Leaf`: the base of both bricks, with their lock table, and the rules that both answer by."""

from __future__ import annotations

import errno
import fnmatch
from collections.abc import Mapping
from typing import Any, ClassVar

import attrs

from volgraph.graph import (
    EVERYTHING,
    ROOT_GFID,
    Call,
    Capability,
    Contention,
    Fd,
    Flock,
    Gfid,
    LockCommand,
    Locked,
    LockType,
    ReadyReply,
    ReplyFuture,
    Translator,
    fail,
)
from volgraph.graph.keys import SUSPECT_KEY

from .drift import MirrorClients
from .lock_table import LockTable

DOMAIN_PREFIX = "glusterfs.inodelk-dom-prefix:"
OPEN_COUNT_KEYS = frozenset(("glusterfs.open-fd-count", "glusterfs.open-active-fd-count"))

LISTING_BYTES_MAX = 1 << 20
"""The most that one answer to readdir holds, whatever size the caller grants."""
ENTRY_BYTES = 24
ENTRY_BYTES_WITH_IATT = 192
"""The part of that size that one entry takes, besides its name."""


class Forgotten:
    """Takes the place of the slot of an fd, which it keeps as `was`, when the brick forgets a lock that was taken
    through the fd.

    Every fop through the fd then answers EBADFD until it is closed, as another client may hold the lock by now. Fops
    need no check for this: the error comes from the first attribute of the slot that they read.
    """

    def __init__(self, was: Any = None) -> None:
        self.was = was

    def __getattr__(self, name: str) -> Any:
        raise fail(errno.EBADFD, "what was locked through this fd may be locked by somebody else")


@attrs.define(eq=False)
class Leaf(Translator):
    """A translator without children that answers every fop itself, locks included."""

    locks: LockTable = attrs.field(init=False, repr=False)
    mirrors: MirrorClients = attrs.field(init=False, factory=MirrorClients, repr=False)
    notices: bool = attrs.field(init=False, default=True, repr=False)
    """Is the holder of a lock told that another client wants it?"""
    notice_delay: float = attrs.field(init=False, default=5.0, repr=False)
    """Seconds between two such notices for one lock."""
    _lockers: dict[Fd, set[tuple[str, bytes, Gfid]]] = attrs.field(init=False, factory=dict, repr=False)
    """For each fd through which fcntl locks were taken: client, lk owner and object of the locks."""

    children_allowed: ClassVar[tuple[int, int | None]] = (0, 0)
    leaf_capabilities: ClassVar[frozenset[Capability]] = EVERYTHING

    def __attrs_post_init__(self) -> None:
        self.locks = self._new_locks()

    def _new_locks(self) -> LockTable:
        self._lockers = {}
        return LockTable(self._contended if self.notices else None, now=self._monotonic, notice_delay=self.notice_delay)

    def _monotonic(self) -> float:
        return self.seams.clock.monotonic()

    def set_notices(self, notices: bool, delay: float) -> None:
        """Take over the options of a features/locks above."""
        self.notices, self.notice_delay = notices, delay
        self.locks.on_contention, self.locks.notice_delay = self._contended if notices else None, delay

    def disconnect(self, client: str) -> None:
        self.mirrors.disconnect(client)
        self.locks.disconnect(client)

    def _lk_through(
        self, call: Call, fd: Fd, opened: bool, gfid: Gfid, command: LockCommand, flock: Flock
    ) -> ReadyReply[Locked] | ReplyFuture[Locked]:
        """A lock of a program through an fd. `opened`: was it opened here?

        Any fd may take any lock. fcntl(2) asks for an fd that can write, and the kernel sees to that. flock(2) does
        not, and here both look the same: an exclusive flock of a file that is open for reading would fail.
        """
        answer = self.locks.lk(call, gfid, command, flock)
        if opened and command != LockCommand.GET and flock.type != LockType.UNLOCK:
            self._lockers.setdefault(fd, set()).add((call.client, call.lk_owner, gfid))
        return answer

    def _unlock_through(self, fd: Fd) -> None:
        """The fd is released: give back the locks that were taken through it. Without a flush they are still held."""
        for client, owner, gfid in self._lockers.pop(fd, ()):
            self.locks.abandon(client, owner, gfid)

    def _holders(self) -> dict[Fd, set[tuple[str, bytes, Gfid]]]:
        """The part of `_lockers` whose locks are still held."""
        holds = self.locks.lk_held
        found = {fd: {each for each in whose if holds(*each)} for fd, whose in self._lockers.items()}
        return {fd: whose for fd, whose in found.items() if whose}

    def _forget_locks(self) -> None:
        """The brick went down, and its locks are gone. An fd through which one was held is EBADFD from now on."""
        for fd, whose in self._lockers.items():
            if whose and self in fd.slots:
                fd.slots[self] = Forgotten(fd.slots[self])
        self.locks = self._new_locks()

    def _contended(self, gfid: Gfid, domain: str, name: bytes | None, client: str) -> None:
        self.rise(Contention(self, gfid, domain, name, client))

    def _count(
        self, gfid: Gfid, key: str, value: object, open_fds: int, place: tuple[Gfid, bytes] | None
    ) -> int | None:
        """The answer to a key of xdata that asks for a number of fds or locks. None for any other key. `place` is the
        name by which the object was found."""
        if key in OPEN_COUNT_KEYS:
            return open_fds
        if key == "glusterfs.inodelk-count":
            return self.locks.inodelk_count(gfid)
        if key == "glusterfs.inodelk-dom-count":
            return self.locks.inodelk_count(gfid, str(value))
        if key.startswith(DOMAIN_PREFIX):
            return self.locks.inodelk_count(gfid, key.removeprefix(DOMAIN_PREFIX))
        if key == "glusterfs.posixlk-count":
            return self.locks.lk_count(gfid)
        if key == "glusterfs.entrylk-count":
            return self.locks.entrylk_count(gfid)
        if key == "glusterfs.parent-entrylk" and place is not None:
            return self.locks.entrylk_count(*place)
        return None


def is_pattern(key: str) -> bool:
    """Does a key of xdata ask for all attributes whose names match it?"""
    return any(sign in key for sign in "*?[")


def matching(xattrs: Mapping[str, bytes], pattern: str) -> dict[str, bytes]:
    return {name: value for name, value in xattrs.items() if fnmatch.fnmatchcase(name, pattern)}


def check_trust(call: Call, gfid: Gfid, values: Mapping[str, bytes]) -> None:
    """May this setxattr of `SUSPECT_KEY` tell the brick that it is no longer suspect? EPERM only the system's own calls
    may; EINVAL not the root, or another value than `0`."""
    if call.pid >= 0 or call.uid:
        raise fail(errno.EPERM, SUSPECT_KEY)
    if gfid != ROOT_GFID or dict(values) != {SUSPECT_KEY: b"0"}:
        raise fail(errno.EINVAL, SUSPECT_KEY)
