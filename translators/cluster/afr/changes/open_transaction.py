"""An open transaction (eager lock) on one object, shared by several changes and serializing those that overlap."""

from __future__ import annotations

import errno
from collections import deque
from typing import Protocol

from volgraph.graph import Gfid, ReplyFuture, fail
from volgraph.graph.lazy_attrs import define, field

from .transaction import Transaction


class Claim(Protocol):
    """The byte range or directory entries that a change touches. Changes with overlapping claims are serialized."""

    def overlaps(self, other: Claim, /) -> bool: ...


@define(eq=False, repr=False)
class OpenTransaction(Transaction):
    """A transaction shared by several changes. Overlapping ones run in turn, so all replicas see the same order."""

    single: bool = field(kw_only=True, default=False)
    """Whether it serves only one change, whose caller waits for the transaction to end."""
    newborn: bool = field(kw_only=True, default=False)
    """Whether the file is still being created and has no fd yet."""
    closing: bool = field(init=False, default=False)
    """Whether further changes are barred from joining."""
    opened_at: int = field(init=False, default=0)
    """The value of `Copies.moment` after the pre-op; 0 before it."""
    opened: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    """Settled when changes may join, or when the transaction has failed to begin."""
    over: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    """Settled when the last phase is done."""
    users: int = field(init=False, default=0)
    """The number of changes that have joined and not yet left."""
    used: bool = field(init=False, default=False)
    """Whether a change has joined since the last sweep."""
    renewals: int = field(init=False, default=0)
    """How many sweeps found the transaction in use and kept it open."""
    _busy: list[Claim] = field(init=False, factory=list)
    """The claims of the running changes."""
    _waiting: deque[tuple[Claim, ReplyFuture[None]]] = field(init=False, factory=deque)
    """The claims of the waiting changes in arrival order, each with the future that starts it."""

    @property
    def gfid(self) -> Gfid:
        return self.gfids[0]

    def is_plain(self) -> bool:
        """Return whether it `holds_good_copies`, is idle, and involves no server."""
        return not self.users and not self.afr.servers and self.holds_good_copies()

    def holds_good_copies(self) -> bool:
        """Return whether the transaction is open and every replica is participating and good."""
        if self.closing or not self.opened_at:
            return False
        return len(self.live) == len(self.good_in_all) == len(self.afr.copies.keys.pending)

    def enter_at_once(self, claim: Claim) -> bool:
        """Acquire a claim without waiting. Return False, doing nothing, if it overlaps an earlier one."""
        if (self._busy or self._waiting) and self._in_the_way(claim):
            return False
        self._busy.append(claim)
        return True

    async def enter(self, claim: Claim) -> None:
        """Acquire a claim, waiting for earlier overlapping ones."""
        if self.enter_at_once(claim):
            return
        place = (claim, ReplyFuture[None]())
        self._waiting.append(place)
        try:
            await place[1]
        except BaseException:  # cancelled, or the graph closed: let the changes queued behind this one proceed
            if place in self._waiting:
                self._waiting.remove(place)
                self._let_in()
            else:
                self.leave(claim)
            raise

    def leave(self, claim: Claim) -> None:
        """Release a claim, and start the changes that it was blocking."""
        self._busy.remove(claim)
        if self._waiting:
            self._let_in()

    def _in_the_way(self, claim: Claim) -> bool:
        return any(map(claim.overlaps, self._busy)) or any(claim.overlaps(other) for other, _ in self._waiting)

    def _let_in(self) -> None:
        """Start each waiting change that overlaps no earlier one."""
        waiting, self._waiting = self._waiting, deque()
        for claim, turn in waiting:
            if self._in_the_way(claim):
                self._waiting.append((claim, turn))
            else:
                self._busy.append(claim)
                turn.resolve(None)

    def break_off(self, name: str) -> None:
        """Fail with ENOTCONN all callers waiting for a claim or for the transaction, because the graph has closed."""
        for waits in (self.opened, self.over, *(turn for _, turn in self._waiting)):
            waits.reject(fail(errno.ENOTCONN, f"{name}: the graph was closed"))
