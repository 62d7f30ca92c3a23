"""Files move from one child to another while programs use them (see relocating.py). Leases keep that safe and cheap.

**In calm times** each client holds one shared lock on the root of each child: its *lease*. While it holds the lease, no
file leaves that child. So a client that has found a file need not ask again where it is.

**A mover** wants the lock of the root for itself. Each client hears of that, waits until its calls under way are
answered, and gives the lease back. From then on the client takes a shared lock of the file for each call, and asks the
namespace where the file is (see using.py). The mover has the lock of one file alone while it moves that file.

Both locks are on the child that has the bytes. So a client that loses its connection loses its locks together with the
way to the bytes, and cannot write to an old place.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any, TypeVar

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Call,
    Contention,
    Flock,
    LockCommand,
    LockType,
    ReadyReply,
    ReplyFuture,
    State,
    Translator,
)
from volgraph.graph.lazy_attrs import define
from volgraph.graph.tasks import discard

R = TypeVar("R")

ASK_AGAIN_SECONDS = 1.0
"""How often a client asks for a lease that a mover has."""


GIVE_BACK_SECONDS = (0.0, 1.0, 5.0)
"""How long after each other a lock is given back that a child fails to take."""


async def surely_unlock(node: Translator, unlock: Callable[[], Awaitable[Any]]) -> None:
    """Give a lock back, again if the child fails to take it. A lock that stayed would make others wait for ever."""
    for pause in GIVE_BACK_SECONDS:
        try:
            await unlock()
        except OSError as error:
            if error.errno in (errno.ENOTCONN, errno.EINVAL):  # the child has gone, and the lock with it
                return
            await node.seams.clock.sleep(pause)
        else:
            return


@define(eq=False)
class Lease:
    """Facts that a client has found hold as long as the lease under which it found them. `place`: the child; or the
    namespace, where nothing ever moves away."""

    place: Translator
    held: bool = True
    number: int = 0
    """Later leases have higher numbers."""
    call: Call | None = None
    """The owner of the lock."""
    under_way: int = 0
    """Calls on files of the child that are not answered yet."""
    idle: ReplyFuture[None] | None = None
    """Someone waits until no call is under way."""

    def counted(self, answer: Awaitable[R], otherwise: Callable[[], Awaitable[R]]) -> Awaitable[R]:
        """The same answer, counted while it is under way. A coroutine has not begun yet. If the lease is gone when it
        begins, `otherwise` is run in its place."""
        if isinstance(answer, ReadyReply):
            return answer
        if isinstance(answer, ReplyFuture):
            self.under_way += 1
            answer.when_settled(self._answered)
            return answer
        return self._run(answer, otherwise)

    async def _run(self, answer: Awaitable[R], otherwise: Callable[[], Awaitable[R]]) -> R:
        if not self.held:
            if isinstance(answer, Coroutine):
                discard(answer)
            return await otherwise()
        self.under_way += 1
        try:
            return await answer
        finally:
            self._answered()

    def _answered(self) -> None:
        self.under_way -= 1
        if not self.under_way and self.idle is not None:
            self.idle.resolve(None)


class Leases:
    """The leases of one client."""

    def __init__(self, unify: Translator, namespace: Translator, own_call: Callable[[], Call]) -> None:
        self._unify = unify
        self._namespace = namespace
        self._own_call = own_call
        self.domain = f"{unify.name}:moves"
        """The lock domain in which movers and clients exclude each other."""
        self.number = 0
        """That of the newest lease."""
        self._held = {namespace: Lease(namespace)}
        self._ask_again: dict[Translator, float] = {}
        self.losses = Counter[Translator]()
        """How often the locks of a child may have been lost, because it or a part of it came or went."""
        self._disturbed = 0
        """Grows each time that a lock which is just being taken may be gone, or wanted by a mover."""

    def known_since(self, place: Translator | None, number: int) -> Lease | None:
        """The lease for what was found at this place, if it was held already when the newest lease was `number`: that
        is, before the search began."""
        lease = None if place is None else self._held.get(place)
        return lease if lease is not None and lease.number <= number else None

    def has(self, child: Translator) -> bool:
        return child in self._held

    @property
    def has_all(self) -> bool:
        return len(self._held) == len(self._unify.children) + 1  # the namespace, too

    async def take(self, child: Translator) -> bool:
        """Take the lease of a child, unless a mover has or wants it. True if it is held now."""
        now = self._unify.seams.clock.monotonic()
        if child in self._held:
            return True
        if now < self._ask_again.get(child, 0.0) or child.state is not State.UP:
            return False
        self._ask_again[child] = now + ASK_AGAIN_SECONDS
        call, disturbed = self._own_call(), self._disturbed
        with suppress(OSError):
            await self.lock(call, child, LockCommand.SET, LockType.READ)
            if disturbed != self._disturbed:
                await self.lock(call, child, LockCommand.SET, LockType.UNLOCK)
                return False
            self.number += 1
            self._held[child] = Lease(child, number=self.number, call=call)
        return child in self._held

    async def take_all(self, children: Iterable[Translator]) -> None:
        for answer in [self._unify.tasks.start(self.take(child)) for child in children]:
            await answer

    def lose(self, child: Translator) -> None:
        """The child went or came, or something below it did: the lock may be gone."""
        if child is self._namespace:
            return
        self._disturbed += 1
        self.losses[child] += 1
        self._ask_again.pop(child, None)
        if (lease := self._held.pop(child, None)) is not None:
            lease.held = False
            if child.state is State.UP:
                self._unify.tasks.start(self._give_back(lease))

    def heard(self, event: Contention) -> bool:
        """A mover wants the lock of a child's root. False for all other locks."""
        if event.domain != self.domain:
            return False
        if event.gfid != ROOT_GFID:
            return True
        self._disturbed += 1
        if (lease := self._held.pop(event.source, None)) is not None:
            lease.held = False
            self._ask_again[lease.place] = self._unify.seams.clock.monotonic() + ASK_AGAIN_SECONDS
            self._unify.tasks.start(self._give_back(lease))
        return True

    async def _give_back(self, lease: Lease) -> None:
        if lease.under_way:
            lease.idle = ReplyFuture()
            await lease.idle
        assert lease.call is not None
        call = lease.call
        await surely_unlock(self._unify, lambda: self.lock(call, lease.place, LockCommand.SET, LockType.UNLOCK))

    def lock(self, call: Call, child: Translator, command: LockCommand, type: LockType) -> Awaitable[Any]:
        """Lock or unlock the root of a child."""
        return child.inodelk(call, self.domain, ROOT_LOC, command, Flock(type))
