"""Migrate the data of one file to another child. Its names do not change, and clients keep using it.

| step | state after a crash following the step |
|---|---|
| 1. copy the file to the target's staging directory | a leftover copy, which the next migration removes |
| 2. lock its names and the file; copy what has changed since | the same |
| 3. write the intent on the namespace entry | the file is on the source |
| 4. link the copy under the file's names | the same; the next client that sees the intent removes the copy |
| 5. **point the label at the target**, which commits the migration | the file is on the target |
| 6. remove the old copy and the intent | the same; the next client that sees the intent removes the old copy |
"""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial

import anyio

from volgraph.graph import (
    ROOT_LOC,
    Call,
    Fd,
    Flock,
    Gfid,
    Iatt,
    Loc,
    LockCommand,
    LockType,
    Translator,
    fail,
)
from volgraph.graph.lazy_attrs import define

from .copying import Copy
from .debts import Debt, owe
from .finishing import finish
from .holders import entry_at
from .intents import Intent, declare
from .labels import Label, set_label
from .leases import surely_unlock
from .members import Members
from .paying import is_at, pay
from .strays import in_free_place
from .transaction import change_names
from .verdict import ABSENT

CLIENTS_SECONDS = 60.0
"""How long a migration waits for other clients to release their leases."""
ASK_AGAIN_SECONDS = 6.0
"""The lock request is repeated after this time, as clients are notified only once per request."""

PATIENCE_SECONDS = (1.0, 5.0, 30.0)
"""One value per copy pass over a file that is written continuously.

The final catch-up blocks clients. It is attempted only if the preceding pass took at most this many seconds.
"""

LONG_BYTES = 64 << 20
REST_SECONDS = 2.0
"""If a file was unmodified for this long before it is copied, its timestamps reveal every later write.

Some file systems have timestamps this coarse. Such a file need not be compared again while clients are blocked. For
files over `LONG_BYTES`, the migration waits this long first.
"""

MIRROR_SECONDS = 3.0
"""How long a migration waits for the lock of a mirror above.

The wait is bounded because the mirror may itself be waiting for an entry lock that the migration holds.
"""


class Stays(Exception):
    """The file cannot be migrated. The message gives the reason."""


@define(eq=False)
class Alone:
    """The exclusive lock on a child's root. While it is held, clients look up a file's location before each call."""

    members: Members
    source: Translator
    losses: int

    @property
    def holds(self) -> bool:
        """False if the lock may have been lost because the child, or a node below it, went up or down."""
        return self.members.leases.losses[self.source] == self.losses


@asynccontextmanager
async def alone(members: Members, source: Translator) -> AsyncIterator[Alone]:
    """Lock the root of `source` exclusively. Raise ETIMEDOUT if a client does not release its lease."""
    call, leases = members.own_call(), members.leases
    try:
        yield Alone(members, source, await _locked_alone(members, source, call))
    finally:
        with anyio.CancelScope(shield=True):  # the unlock also cancels a pending request
            await surely_unlock(members.unify, lambda: leases.lock(call, source, LockCommand.SET, LockType.UNLOCK))


async def _locked_alone(members: Members, source: Translator, call: Call) -> int:
    """Acquire the exclusive lock, and return the child's count in `Leases.losses` from before the request."""
    clock, leases = members.unify.seams.clock, members.leases
    deadline = clock.monotonic() + CLIENTS_SECONDS
    while clock.monotonic() < deadline:
        losses = leases.losses[source]
        request = members.tasks.coming(leases.lock(call, source, LockCommand.WAIT, LockType.WRITE))
        with anyio.move_on_after(ASK_AGAIN_SECONDS):
            await request
            return losses
        with suppress(OSError):
            await leases.lock(call, source, LockCommand.SET, LockType.UNLOCK)
    raise fail(errno.ETIMEDOUT, f"{source.name}: a program that uses the volume does not answer; end it")


@asynccontextmanager
async def only_mover(members: Members) -> AsyncIterator[None]:
    """Hold the lock that allows one migration per volume at a time. Raise EBUSY if it is taken."""
    call, domain = members.own_call(), f"{members.name}:mover"

    async def lock(type: LockType) -> None:
        await members.namespace.inodelk(call, domain, ROOT_LOC, LockCommand.SET, Flock(type))

    try:
        await lock(LockType.WRITE)
    except BlockingIOError:
        text = f"{members.name}: another drain or balance is at work; wait until it has ended"
        raise fail(errno.EBUSY, text) from None
    try:
        yield
    finally:
        with suppress(OSError):
            await members.tasks.start(lock(LockType.UNLOCK))


@define(eq=False)
class Relocation:
    """The migration of one file to another child."""

    mover: Alone
    gfid: Gfid
    names: Sequence[Loc]
    """All names of the file."""
    target: Translator
    copied: Callable[[int], object] = lambda count: None
    """Called with the length of each chunk in the first copy pass."""

    @property
    def members(self) -> Members:
        return self.mover.members

    @property
    def source(self) -> Translator:
        return self.mover.source

    async def run(self) -> None:
        """Migrate the file.

        Raise `Stays`, an error from the target, ENOTCONN, or EAGAIN if the lock on the source was lost.
        """
        members, clock = self.members, self.members.unify.seams.clock
        await members.tasks.start(change_names(members, tuple(self.names), self._check_names))
        copy = await Copy.begin(members, self.gfid, self.source, self.target, self.copied)
        try:
            seen, seen_at = await copy.state(), clock.monotonic()
            if seen.size > LONG_BYTES:
                await clock.sleep(REST_SECONDS)
            for patience in PATIENCE_SECONDS:
                began, before = clock.monotonic(), await copy.state()
                rests = began - seen_at >= REST_SECONDS and _same(seen, before)
                seen, seen_at = before, began
                if before.is_file:
                    await copy.catch_up(before.size)
                quick = clock.monotonic() - began <= patience
                if await members.tasks.start(self._switch(copy, before if rests else None, quick)):
                    if len(self.names) > 1:
                        await members.tasks.start(_paid(members))
                    return
            raise Stays("a program writes it all the time: stop the program, or try again later")
        finally:
            copy.close()
            with anyio.CancelScope(shield=True), suppress(OSError):
                await self.target.unlink(members.own_call(), copy.staged)

    async def _check_names(self) -> None:
        """Raise `Stays` if the file's names or holder have changed. The caller holds the entry locks.

        A file without a label gets one: it is about to be on two children, and the label says which copy is
        authoritative.
        """
        members = self.members
        for loc in self.names:
            try:
                entry = await entry_at(members, members.own_call(), loc)
            except OSError as error:
                if error.errno in ABSENT:
                    raise Stays(CHANGED) from None
                raise
            if entry.iatt.gfid != self.gfid or entry.iatt.nlink != len(self.names):
                raise Stays(CHANGED)
            if not await is_at(members, self.source, self.gfid, loc):  # it was replaced out of band
                raise Stays(CHANGED)
        label = Label.of(members, entry)
        if label is not None and label.disk != members.disk_of(self.source):
            raise Stays("another disk has it, too: heal tells")
        if label is None:
            held = (await self.source.lookup(members.own_call(), Loc(self.gfid))).iatt
            await set_label(members, self.gfid, self.source, held)

    async def _switch(self, copy: Copy, known: Iatt | None, quick: bool) -> bool:
        """Make the copy authoritative. Return False if it needs a catch-up and the last pass was not `quick`.

        `known` has the file's attributes from before that pass, if they can be trusted to reveal a change.
        """

        async def work() -> bool:
            await self._check_names()
            async with self._locked():
                now = await copy.state()
                if now.is_file and (known is None or not _same(known, now) or not copy.is_whole):
                    if not quick:
                        return False
                    await copy.catch_up(now.size)
                    if not copy.is_whole:
                        raise Stays(f"{self.source.name} reads fewer than its {now.size} bytes: check that disk")
                await copy.take_attributes(now)
                await self._commit(copy, now)
            return True

        return await change_names(self.members, tuple(self.names), work)

    @asynccontextmanager
    async def _locked(self) -> AsyncIterator[None]:
        """Lock the file exclusively. Raise `Stays` if an application holds a byte-range lock on it.

        A mirror above changes files under its own locks. Those are taken first, as the mirror needs our lock to
        complete a change.
        """
        members, call, held = self.members, self.members.own_call(), list[str]()

        async def lock(domain: str, command: LockCommand, type: LockType) -> None:
            await self.source.inodelk(call, domain, Loc(self.gfid), command, Flock(type))

        try:
            for domain in domains_above(members.unify):
                held.append(domain)  # added first: an unlock also cancels a pending request
                with anyio.move_on_after(MIRROR_SECONDS) as limit:
                    await members.tasks.start(lock(domain, LockCommand.WAIT, LockType.WRITE))
                if limit.cancelled_caught:
                    raise Stays("the mirror above is changing it: try again later")
            held.append(members.leases.domain)
            await lock(members.leases.domain, LockCommand.WAIT, LockType.WRITE)
            await self._refuse_locked_file(call)
            yield
        finally:
            for domain in reversed(held):
                await surely_unlock(members.unify, partial(lock, domain, LockCommand.SET, LockType.UNLOCK))

    async def _refuse_locked_file(self, call: Call) -> None:
        in_the_way = (await self.source.lk(call, Fd(self.gfid), LockCommand.GET, Flock(LockType.WRITE))).flock
        if in_the_way.type != LockType.UNLOCK:
            raise Stays("a program has locked it: end the program, or try again later")

    async def _commit(self, copy: Copy, iatt: Iatt) -> None:
        """Run steps 3 to 6 of the table above."""
        members, disks = self.members, (self.members.disk_of(self.source), self.members.disk_of(self.target))
        first, *others = self.names
        for loc in others:  # an intent holds only one name, so the backlog covers the others
            for disk in disks:
                await owe(members, Debt(self.gfid, disk, Loc(parent=loc.parent, name=loc.name)))
        intent = Intent(first.parent, first.name, disks=disks)
        await declare(members, self.gfid, intent)
        try:
            # A link locks only its new name, so one may have been created just before the intent.
            if (await members.namespace.lookup(members.own_call(), Loc(self.gfid))).iatt.nlink != len(self.names):
                raise Stays(CHANGED)
            for loc in self.names:
                await in_free_place(members, self.target, loc, lambda loc=loc: self._name_copy(copy, loc))  # type: ignore[misc]
            await self.target.unlink(copy.call, copy.staged)
            await copy.sync()
            # If the child had dropped the lock, a client could have written after the last copy pass. This call proves
            # that the connection to the child is still the same.
            await copy.state()
            if not self.mover.holds:
                raise fail(errno.EAGAIN, f"{self.source.name} was away for a moment")
            await set_label(members, self.gfid, self.target, iatt)
            if iatt.is_file:  # the label must be durable before the old copy is removed
                await members.namespace.fsync(members.own_call(), Fd(self.gfid, os.O_RDWR), 0)
        finally:
            await finish(members, self.gfid, intent)

    async def _name_copy(self, copy: Copy, loc: Loc) -> object:
        return await self.target.link(copy.call, Loc(self.gfid), loc)


CHANGED = "a program has changed its names meanwhile"


def _same(one: Iatt, other: Iatt) -> bool:
    return (one.size, one.mtime_ns, one.ctime_ns) == (other.size, other.mtime_ns, other.ctime_ns)


def domains_above(node: Translator) -> list[str]:
    """Return the lock domains that the mirrors above `node` use for changes and for heals."""
    from volgraph.translators.cluster.afr import Afr  # lazy import: many volumes have no afr

    found: list[str] = []
    for parent in node.parents:
        if isinstance(parent, Afr):
            found += [parent.name, f"{parent.name}:self-heal"]
        found += domains_above(parent)
    return found


async def _paid(members: Members) -> None:
    with suppress(OSError):  # the backlog is also replayed at the next start
        await pay(members)
