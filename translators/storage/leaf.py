"""The base class of both bricks, with their lock table and the rules that they share."""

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
"""The maximum size of one readdir reply, regardless of the size requested."""
ENTRY_BYTES = 24
ENTRY_BYTES_WITH_IATT = 192
"""The per-entry overhead, excluding the name, that counts against that size."""


class Forgotten:
    """A placeholder for the slot of an fd whose lock the brick has dropped. `was` is the original slot.

    Another client may hold the lock by now, so every fop on the fd fails with EBADFD until it is closed. Fops need no
    explicit check: reading any attribute of the slot raises the error.
    """

    def __init__(self, was: Any = None) -> None:
        self.was = was

    def __getattr__(self, name: str) -> Any:
        raise fail(errno.EBADFD, "what was locked through this fd may be locked by somebody else")


@attrs.define(eq=False)
class Leaf(Translator):
    """A translator without children that implements every fop itself, including locks."""

    locks: LockTable = attrs.field(init=False, repr=False)
    mirrors: MirrorClients = attrs.field(init=False, factory=MirrorClients, repr=False)
    notices: bool = attrs.field(init=False, default=True, repr=False)
    """Whether a lock's holder is notified when another client wants the lock."""
    notice_delay: float = attrs.field(init=False, default=5.0, repr=False)
    """The minimum interval between contention notices for one lock, in seconds."""
    _lockers: dict[Fd, set[tuple[str, bytes, Gfid]]] = attrs.field(init=False, factory=dict, repr=False)
    """The client, lk owner and gfid of the fcntl locks taken through each fd."""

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
        """Apply the options of a features/locks node above this brick."""
        self.notices, self.notice_delay = notices, delay
        self.locks.on_contention, self.locks.notice_delay = self._contended if notices else None, delay

    def disconnect(self, client: str) -> None:
        self.mirrors.disconnect(client)
        self.locks.disconnect(client)

    def _lk_through(
        self, call: Call, fd: Fd, opened: bool, gfid: Gfid, command: LockCommand, flock: Flock
    ) -> ReadyReply[Locked] | ReplyFuture[Locked]:
        """Handle an application's lock request on an fd. `opened` is whether the fd was opened at this node.

        Any fd may take any lock. fcntl(2) requires a writable fd for a write lock, and the kernel enforces that.
        flock(2) does not, and the two are indistinguishable here, so a check would reject an exclusive flock on a file
        that is open for reading.
        """
        answer = self.locks.lk(call, gfid, command, flock)
        if opened and command != LockCommand.GET and flock.type != LockType.UNLOCK:
            self._lockers.setdefault(fd, set()).add((call.client, call.lk_owner, gfid))
        return answer

    def _unlock_through(self, fd: Fd) -> None:
        """Release the locks taken through an fd that is being released. They are still held if there was no flush."""
        for client, owner, gfid in self._lockers.pop(fd, ()):
            self.locks.abandon(client, owner, gfid)

    def _holders(self) -> dict[Fd, set[tuple[str, bytes, Gfid]]]:
        """Return the entries of `_lockers` whose locks are still held."""
        holds = self.locks.lk_held
        found = {fd: {each for each in whose if holds(*each)} for fd, whose in self._lockers.items()}
        return {fd: whose for fd, whose in found.items() if whose}

    def _forget_locks(self) -> None:
        """Reset the lock table after the brick went down. Each fd that held a lock fails with EBADFD from now on."""
        for fd, whose in self._lockers.items():
            if whose and self in fd.slots:
                fd.slots[self] = Forgotten(fd.slots[self])
        self.locks = self._new_locks()

    def _contended(self, gfid: Gfid, domain: str, name: bytes | None, client: str) -> None:
        self.rise(Contention(self, gfid, domain, name, client))

    def _count(
        self, gfid: Gfid, key: str, value: object, open_fds: int, place: tuple[Gfid, bytes] | None
    ) -> int | None:
        """Return the value of an xdata key that requests a count of fds or locks, or None for any other key.

        `place` is the directory entry through which the object was found.
        """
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
    """Return whether an xdata key is a glob pattern, which requests all matching xattrs."""
    return any(sign in key for sign in "*?[")


def matching(xattrs: Mapping[str, bytes], pattern: str) -> dict[str, bytes]:
    return {name: value for name, value in xattrs.items() if fnmatch.fnmatchcase(name, pattern)}


def check_trust(call: Call, gfid: Gfid, values: Mapping[str, bytes]) -> None:
    """Validate a setxattr of `SUSPECT_KEY`, which clears the brick's suspect flag.

    Raises EPERM unless the call is internal, and EINVAL unless it sets only that key, to `0`, on the root.
    """
    if call.pid >= 0 or call.uid:
        raise fail(errno.EPERM, SUSPECT_KEY)
    if gfid != ROOT_GFID or dict(values) != {SUSPECT_KEY: b"0"}:
        raise fail(errno.EINVAL, SUSPECT_KEY)
