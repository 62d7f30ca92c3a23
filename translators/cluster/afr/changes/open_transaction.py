"""A transaction that stays open for several changes of one object. Changes that touch the same take turns in it."""

from __future__ import annotations

import errno
from collections import deque
from typing import Protocol

from volgraph.graph import Gfid, ReplyFuture, fail
from volgraph.graph.lazy_attrs import define, field

from .transaction import Transaction


class Claim(Protocol):
    """What a change touches: bytes of a file, or names of a directory. Changes whose claims overlap take turns."""

    def overlaps(self, other: Claim, /) -> bool: ...


@define(eq=False, repr=False)
class OpenTransaction(Transaction):
    """Changes that overlap take turns, so that all copies see them in the same order."""

    single: bool = field(kw_only=True, default=False)
    """It serves one change only, whose caller waits for the end of the transaction."""
    newborn: bool = field(kw_only=True, default=False)
    """The file is still being made, and has no fd yet."""
    closing: bool = field(init=False, default=False)
    """No further change may join."""
    opened_at: int = field(init=False, default=0)
    """The value of `Copies.moment` after the pre-op; 0 before."""
    opened: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    """Settled when changes may join, or when the transaction has failed to begin."""
    over: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    """Settled when the last phase is done."""
    users: int = field(init=False, default=0)
    """How many changes have joined and not left yet."""
    used: bool = field(init=False, default=False)
    """A change has joined since the sweep last looked."""
    renewals: int = field(init=False, default=0)
    """How often the sweep found the transaction in use, and left it open."""
    _busy: list[Claim] = field(init=False, factory=list)
    """The claims of the changes whose turn it is."""
    _waiting: deque[tuple[Claim, ReplyFuture[None]]] = field(init=False, factory=deque)
    """The claims of the changes that wait, in the order in which they came, and the future that gives each its turn."""

    @property
    def gfid(self) -> Gfid:
        return self.gfids[0]

    def is_plain(self) -> bool:
        """True if it `holds_good_copies`, is not in use, and needs no server."""
        return not self.users and not self.afr.servers and self.holds_good_copies()

    def holds_good_copies(self) -> bool:
        """True if the transaction is open, and every copy takes part and is good."""
        if self.closing or not self.opened_at:
            return False
        return len(self.live) == len(self.good_in_all) == len(self.afr.copies.keys.pending)

    def enter_at_once(self, claim: Claim) -> bool:
        """Begin a turn. False if an earlier change touches the same: then nothing has happened."""
        if (self._busy or self._waiting) and self._in_the_way(claim):
            return False
        self._busy.append(claim)
        return True

    async def enter(self, claim: Claim) -> None:
        """Wait for a turn, and begin it."""
        if self.enter_at_once(claim):
            return
        place = (claim, ReplyFuture[None]())
        self._waiting.append(place)
        try:
            await place[1]
        except BaseException:  # the caller was cancelled, or the graph closed: the changes behind this one move up
            if place in self._waiting:
                self._waiting.remove(place)
                self._let_in()
            else:
                self.leave(claim)
            raise

    def leave(self, claim: Claim) -> None:
        """End a turn, and begin the turns for which the way is free now."""
        self._busy.remove(claim)
        if self._waiting:
            self._let_in()

    def _in_the_way(self, claim: Claim) -> bool:
        return any(map(claim.overlaps, self._busy)) or any(claim.overlaps(other) for other, _ in self._waiting)

    def _let_in(self) -> None:
        """Begin the turn of each waiting change that overlaps no earlier one."""
        waiting, self._waiting = self._waiting, deque()
        for claim, turn in waiting:
            if self._in_the_way(claim):
                self._waiting.append((claim, turn))
            else:
                self._busy.append(claim)
                turn.resolve(None)

    def break_off(self, name: str) -> None:
        """The graph was closed. Callers that wait for a turn, or for the beginning or the end of the transaction, get
        ENOTCONN."""
        for waits in (self.opened, self.over, *(turn for _, turn in self._waiting)):
            waits.reject(fail(errno.ENOTCONN, f"{name}: the graph was closed"))
