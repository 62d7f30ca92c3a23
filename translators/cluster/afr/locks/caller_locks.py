"""Locks that callers above an afr take through it. Each is held on every child that is up, or on none."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from volgraph.graph import (
    Acknowledged,
    Answers,
    Call,
    EntryLockCommand,
    LockCommand,
    LockType,
    Outcome,
    ReplyFuture,
    fail,
)
from volgraph.graph.lazy_attrs import define, field
from volgraph.translators.storage.lock_table import WITHDRAW_KEY

from ..copies import Copies
from ..replica_set import ReplicaSet
from ..verdict import combined_error
from .child_locks import EntryLock, FcntlLock, InodeLock, Lock
from .held import give, given


@define
class Granted:
    """A lock that is held, and the reply of the first child."""

    reply: Any
    children: list[int]
    """The children that have granted it."""
    since: dict[int, int]
    """How often each child had gone when it was asked (`Copies.departures`). One that has gone since has given the lock
    back."""

    def on(self, copies: Copies) -> frozenset[int]:
        """The children that have granted the lock, and have not gone since."""
        return frozenset(child for child in self.children if copies.departures[child] == self.since[child])


@define(eq=False)
class Waiter:
    """A caller whose lock is being taken on one child after the other. The caller gives up by unlocking before it has
    the lock, or by being cancelled."""

    gave_up: bool = False
    waits_on: int | None = None
    """The child on which it waits now."""
    kept: Granted = field(factory=lambda: Granted(None, [], {}))
    """What the other children had granted when this wait began."""
    after_wait: Callable[[], Awaitable[object]] | None = None
    """Awaited after each wait, before another child is asked."""
    since: dict[int, int] = field(factory=dict)
    """As in `Granted`."""
    giving_back: ReplyFuture[Any] | None = None
    """After a cancellation: settled when everything is given back."""
    holds: list[int] = field(factory=list)
    """Once the whole lock is granted: the children that have granted it, and fenced ones that may still do so."""


class Waiters:
    """The callers that wait for a lock, by the lock."""

    def __init__(self) -> None:
        self._waiters: dict[tuple[object, ...], list[Waiter]] = {}

    @contextmanager
    def waiting(self, waiter: Waiter, call: Call, lock: Lock, domain: str) -> Iterator[None]:
        """While the context lasts, `give_up` and `gone` reach this waiter."""
        key = _key(call, lock, domain)
        self._waiters.setdefault(key, []).append(waiter)
        try:
            yield
        finally:
            self._waiters[key].remove(waiter)
            if not self._waiters[key]:
                del self._waiters[key]

    def give_up(self, call: Call, lock: Lock, domain: str) -> None:
        """The caller unlocks what it waits for. If it waits several times for the same, only the last one gives up, as
        on a child."""
        for waiter in self._waiters.get(_key(call, lock, domain), ())[-1:]:
            waiter.gave_up = True

    def gone(self, client: str) -> None:
        """A client is gone. What it waits for on one child it must not get on the next."""
        for key, waiters in self._waiters.items():
            if key[0] == client:
                for waiter in waiters:
                    waiter.gave_up = True


def _key(call: Call, lock: Lock, domain: str) -> tuple[object, ...]:
    """What identifies a request: the same for a lock and for its unlock."""
    return (call.client, call.lk_owner, domain, *lock.covers)


TURNS_MAX = 64
"""How often `wait_in_turn` begins again, before it waits in the order that all clients keep."""


@define(eq=False)
class Asking:
    """One caller's lock, while it is being taken on the children that are up."""

    afr: ReplicaSet
    call: Call
    lock: Lock
    domain: str
    waiter: Waiter
    outcomes: dict[int, Outcome[Any]] = field(factory=dict)

    @property
    def granted(self) -> Granted:
        children = [child for child, outcome in sorted(self.outcomes.items()) if outcome.ok]
        return Granted(None, children, self.waiter.since)

    @property
    def busy(self) -> list[int]:
        """The children on which another client holds the lock."""
        return sorted(child for child, outcome in self.outcomes.items() if outcome.errno == errno.EAGAIN)

    @property
    def asked(self) -> list[int]:
        """The children that have granted the lock, and fenced ones that may still do so."""
        fenced = self.afr.laggards.fenced
        return [child for child, outcome in self.outcomes.items() if outcome.ok or child in fenced]

    async def give(self) -> None:
        """Give the lock back on all of these, and wait for the answers."""
        await given(self.afr, give(self.afr, self.asked, self.call, self.lock, self.domain))
        self.outcomes = {}

    async def everywhere(self) -> None:
        """Try all children that are up at once."""
        await self._take(sorted(self.afr.copies.up), wait=False)

    async def wait_in_order(self) -> None:
        """Wait for one child after the other. All clients keep the same order, so no two of them wait for each
        other."""
        await self.give()
        for child in sorted(self.afr.copies.up):
            await self._wait_on(child)

    async def wait_in_turn(self) -> None:
        """Wait without holding the lock on any child before the first busy one:

        - Wait for the first busy child.
        - Try the children before it. If one of them is busy, begin again there.
        - Wait for the children behind it, one after the other.

        A child that was down has forgotten its locks. When it comes back, the client that holds the lock on the others
        takes it there once more. If a waiting client held it there, the holder would lose its lock.
        """
        for _ in range(TURNS_MAX):
            first = self.busy[0]
            await self.give()
            await self._wait_on(first)
            await self._take([child for child in self.afr.copies.up if child < first], wait=False)
            if not self.busy:
                for child in sorted(child for child in self.afr.copies.up if child > first):
                    await self._wait_on(child)
                # Some children have come meanwhile, or gone and come back.
                await self._take(list(self.afr.copies.up - self.granted.on(self.afr.copies)), wait=False)
            if self.waiter.gave_up or (not self.busy and self._decided):
                return
            if not self.busy:
                await self.give()
                await self.everywhere()
                if not self.busy:
                    return
        await self.wait_in_order()

    @property
    def _decided(self) -> bool:
        """False if it is worth trying again: no child refused the lock and a quorum is up, but some have gone and come
        back during the waits, so that too few hold the lock."""
        quorum = self.afr.copies.quorum
        gone = {child for child, outcome in self.outcomes.items() if outcome.errno == errno.ENOTCONN}
        refused = self.outcomes.keys() - gone - set(self.granted.children)
        return quorum.met(self.granted.on(self.afr.copies)) or bool(refused) or not quorum.met(self.afr.copies.up)

    async def _wait_on(self, child: int) -> None:
        """Wait for the lock on one child. EDEADLK is raised at once. The next child could not find the deadlock,
        because the clients that wait for this one do so here."""
        if not self.waiter.gave_up:
            self.waiter.kept, self.waiter.waits_on = self.granted, child
            await self._take([child], wait=True)
            self.waiter.waits_on = None
            await self._run_after_wait()
            outcome = self.outcomes.get(child)
            if outcome is not None and outcome.error is not None and outcome.errno == errno.EDEADLK:
                await self.give()
                raise outcome.error

    async def _run_after_wait(self) -> None:
        try:
            if self.waiter.after_wait is not None:
                await self.waiter.after_wait()
        except OSError:
            await self.give()
            raise

    async def _take(self, children: Sequence[int], wait: bool) -> None:
        """Ask these children for the lock, and take in their answers."""
        afr, answers = self.afr, Answers[Any]()
        for child in sorted(set(children) - afr.laggards.fenced):
            self.waiter.since[child] = afr.copies.departures[child]
            self.lock.take(answers, (afr.children[child],), self.call, self.domain, wait)
        # A child that lets the caller wait is not late. The wait ends if the child is fenced for something else.
        withdrawal = partial(withdraw, afr, self.waiter, self.call, self.lock, self.domain) if wait else None
        try:
            outcomes = await afr.laggards.gather(answers, frozenset(afr.copies.up), (), withdrawal)
        except Exception:  # a bug in a child, which may have granted the lock as the others have
            unsure = {afr.copies.index[each.child] for each in answers.outcomes if each.errno in (0, errno.EIO)}
            with suppress(Exception):
                await given(afr, give(afr, sorted(unsure.union(self.asked)), self.call, self.lock, self.domain))
            raise
        self.outcomes |= {afr.copies.index[outcome.child]: outcome for outcome in outcomes}


def withdraw(afr: ReplicaSet, waiter: Waiter, call: Call, lock: Lock, domain: str) -> None:
    """Stop waiting on the child on which the waiter waits now. Only once: a second unlock could take away what the
    caller held before."""
    child, waiter.waits_on = waiter.waits_on, None
    if child is not None:
        withdrawing = call.with_xdata({**(call.xdata or {}), WITHDRAW_KEY: 1})
        lock.give(Answers(), (afr.children[child],), withdrawing, domain)


class CallerLocks:
    """The locks that callers of one afr take on all its children, and the callers that wait for one."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr = afr
        self.waiters = Waiters()

    async def hold(self, call: Call, lock: Lock, domain: str, wait: bool, waiter: Waiter | None = None) -> Granted:
        """Take a caller's lock on every child that is up, or on none.

        All children are tried at once. If another client holds the lock on one, there are two cases:

        - The caller will `wait`: one child after the other is waited for.
        - Else the result is EAGAIN, and the lock is given back on the others.

        ENOTCONN: too few children are up. ECANCELED: the caller has given up waiting. If the caller is cancelled, a
        task of the graph gives back what was granted, and what still will be.
        """
        afr, waiter = self._afr, waiter or Waiter()
        work = afr.tasks.start(self._hold(call, lock, domain, wait, waiter))
        try:
            return await work
        except Exception:
            raise
        except BaseException:
            waiter.gave_up = True
            withdraw(afr, waiter, call, lock, domain)
            waiter.giving_back = work
            if work.settled:
                waiter.giving_back = afr.tasks.start(given(afr, give(afr, waiter.holds, call, lock, domain)))
            raise

    async def _hold(self, call: Call, lock: Lock, domain: str, wait: bool, waiter: Waiter) -> Granted:
        copies = self._afr.copies
        if not copies.quorum.met(copies.up):
            raise fail(errno.ENOTCONN, f"{copies.name}: too few children are up")
        asking = Asking(self._afr, call, lock, domain, waiter)
        with self.waiters.waiting(waiter, call, lock, domain):
            await asking.everywhere()
            if asking.busy:
                refused = asking.outcomes[asking.busy[0]].error
                assert refused is not None
                if not wait:
                    await asking.give()
                    raise refused
                await (asking.wait_in_turn() if isinstance(lock, FcntlLock) else asking.wait_in_order())
        if waiter.gave_up:
            await asking.give()
            raise fail(errno.ECANCELED, copies.name)
        granted = asking.granted
        if not copies.quorum.met(granted.on(copies)):
            error = combined_error([outcome for outcome in asking.outcomes.values() if not outcome.ok])
            await asking.give()
            raise error
        waiter.holds = asking.asked
        granted.reply = asking.outcomes[granted.children[0]].value
        return granted

    async def give_back(self, call: Call, lock: Lock, domain: str) -> Any:
        """Unlock on all children, and withdraw what waits. Fails only if no child held the lock.

        Children that are down are asked, too. One that is a cluster may have children that are up, and these still hold
        the lock.
        """
        self.waiters.give_up(call, lock, domain)
        outcomes = await given(self._afr, give(self._afr, range(len(self._afr.children)), call, lock, domain))
        for outcome in outcomes:
            if outcome.ok:
                return outcome.value
        raise combined_error(outcomes)

    async def lock_range(self, call: Call, domain: str, lock: InodeLock, command: LockCommand) -> Acknowledged:
        """inodelk and finodelk."""
        unlocks, waits = lock.flock.type == LockType.UNLOCK, command == LockCommand.WAIT
        return await self._answer(call, domain, lock, unlocks, waits)

    async def lock_names(self, call: Call, domain: str, lock: EntryLock, command: EntryLockCommand) -> Acknowledged:
        """entrylk and fentrylk."""
        unlocks, waits = command == EntryLockCommand.UNLOCK, command == EntryLockCommand.LOCK
        return await self._answer(call, domain, lock, unlocks, waits)

    async def _answer(self, call: Call, domain: str, lock: Lock, unlocks: bool, waits: bool) -> Acknowledged:
        """Lock or unlock. EINVAL if the domain is one in which this afr locks itself. A caller above could hold a lock
        there that its own change needs down here, and would wait for itself."""
        if domain in (self._afr.name, self._afr.healing_domain):
            error = fail(errno.EINVAL, domain)
            error.add_note(f"an afr above {self._afr.name} needs another name: both would lock in the same domain")
            raise error
        reply: Acknowledged
        if unlocks:
            reply = await self.give_back(call, lock, domain)
        else:
            reply = (await self.hold(call, lock, domain, waits)).reply
        return reply
