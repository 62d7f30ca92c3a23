"""The bytes of one file move from one child to another. Its names stay, and programs go on using it.

| step | a client that dies after it leaves |
|---|---|
| 1. copy the file to a hidden folder of the new child | a needless copy, which the next mover removes |
| 2. lock its names and the file; copy what has changed since | the same |
| 3. write the intent on the entry in the namespace | the file on the old child |
| 4. give the copy its names | the same; the next client that meets the intent removes the copy |
| 5. **the label names the new child**: from now on its copy counts | the file on the new child |
| 6. remove the old copy and the intent | the same; the next client that meets the intent removes the old copy |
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
"""How long a mover waits for the leases of other clients."""
ASK_AGAIN_SECONDS = 6.0
"""After this time it asks again: the clients are told of each request once."""

PATIENCE_SECONDS = (1.0, 5.0, 30.0)
"""A file that programs write all the time is copied so many times. The last part is copied while they wait: not longer
than so many seconds, as far as the copy before tells."""

LONG_BYTES = 64 << 20
REST_SECONDS = 2.0
"""If a file has rested for so long before it is copied, its times tell of every later write: those of some file systems
are as coarse as that. Then it is not compared again while programs wait. Longer files are given the time to rest."""

MIRROR_SECONDS = 3.0
"""How long a mover waits for the lock of a mirror above. Not for ever: the mirror may itself wait for a name that is
locked for the move."""


class Stays(Exception):
    """The file stays where it is, for the reason that the text gives."""


@define(eq=False)
class Alone:
    """A mover has the lock of a child's root alone. So every client asks where a file is, before each call."""

    members: Members
    source: Translator
    losses: int

    @property
    def holds(self) -> bool:
        """False if the lock may be gone, because the child or a part of it came or went."""
        return self.members.leases.losses[self.source] == self.losses


@asynccontextmanager
async def alone(members: Members, source: Translator) -> AsyncIterator[Alone]:
    """ETIMEDOUT if a client does not give back its lease."""
    call, leases = members.own_call(), members.leases
    try:
        yield Alone(members, source, await _locked_alone(members, source, call))
    finally:
        with anyio.CancelScope(shield=True):  # this also withdraws a request that still waits
            await surely_unlock(members.unify, lambda: leases.lock(call, source, LockCommand.SET, LockType.UNLOCK))


async def _locked_alone(members: Members, source: Translator, call: Call) -> int:
    """Returns how often the child's locks were lost before."""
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
    """One mover at a time works on a volume. EBUSY."""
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
    """One file on its way to another child."""

    mover: Alone
    gfid: Gfid
    names: Sequence[Loc]
    """All names of the file."""
    target: Translator
    copied: Callable[[int], object] = lambda count: None
    """Told of each piece that is copied for the first time."""

    @property
    def members(self) -> Members:
        return self.mover.members

    @property
    def source(self) -> Translator:
        return self.mover.source

    async def run(self) -> None:
        """`Stays`; the errors of the target; ENOTCONN; EAGAIN if the lock of the child was lost."""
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
        """The caller holds the locks of the names. The file gets a label if it has none: from now on two children have
        it, and the label tells which one counts."""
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
            if not await is_at(members, self.source, self.gfid, loc):  # a person has saved it anew on the disk
                raise Stays(CHANGED)
        label = Label.of(members, entry)
        if label is not None and label.disk != members.disk_of(self.source):
            raise Stays("another disk has it, too: heal tells")
        if label is None:
            held = (await self.source.lookup(members.own_call(), Loc(self.gfid))).iatt
            await set_label(members, self.gfid, self.source, held)

    async def _switch(self, copy: Copy, known: Iatt | None, quick: bool) -> bool:
        """Make the copy the file. False if too much has changed since it was made. `known`: the attributes that the
        file had then, if they tell whether it has changed."""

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
        """Have the file alone. `Stays` if a program has locked a part of it. A mirror above changes files under locks
        of its own: these come first, as it needs ours to complete a change."""
        members, call, held = self.members, self.members.own_call(), list[str]()

        async def lock(domain: str, command: LockCommand, type: LockType) -> None:
            await self.source.inodelk(call, domain, Loc(self.gfid), command, Flock(type))

        try:
            for domain in domains_above(members.unify):
                held.append(domain)  # an unlock also withdraws a request that still waits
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
        """Steps 3 to 6."""
        members, disks = self.members, (self.members.disk_of(self.source), self.members.disk_of(self.target))
        first, *others = self.names
        for loc in others:  # an intent has room for one name only
            for disk in disks:
                await owe(members, Debt(self.gfid, disk, Loc(parent=loc.parent, name=loc.name)))
        intent = Intent(first.parent, first.name, disks=disks)
        await declare(members, self.gfid, intent)
        try:
            # A link locks only its new name. It may have been made just before the intent.
            if (await members.namespace.lookup(members.own_call(), Loc(self.gfid))).iatt.nlink != len(self.names):
                raise Stays(CHANGED)
            for loc in self.names:
                await in_free_place(members, self.target, loc, lambda loc=loc: self._name_copy(copy, loc))  # type: ignore[misc]
            await self.target.unlink(copy.call, copy.staged)
            await copy.sync()
            # Had the child dropped the lock, a client could have written after the last copy. This call shows that the
            # way to the child is still the same.
            await copy.state()
            if not self.mover.holds:
                raise fail(errno.EAGAIN, f"{self.source.name} was away for a moment")
            await set_label(members, self.gfid, self.target, iatt)
            if iatt.is_file:  # a loss of power may not take the label back once the old copy is gone
                await members.namespace.fsync(members.own_call(), Fd(self.gfid, os.O_RDWR), 0)
        finally:
            await finish(members, self.gfid, intent)

    async def _name_copy(self, copy: Copy, loc: Loc) -> object:
        return await self.target.link(copy.call, Loc(self.gfid), loc)


CHANGED = "a program has changed its names meanwhile"


def _same(one: Iatt, other: Iatt) -> bool:
    return (one.size, one.mtime_ns, one.ctime_ns) == (other.size, other.mtime_ns, other.ctime_ns)


def domains_above(node: Translator) -> list[str]:
    """The lock domains of the mirrors above: for changes, and for heals."""
    from volgraph.translators.cluster.afr import Afr  # here: many volumes have none

    found: list[str] = []
    for parent in node.parents:
        if isinstance(parent, Afr):
            found += [parent.name, f"{parent.name}:self-heal"]
        found += domains_above(parent)
    return found


async def _paid(members: Members) -> None:
    with suppress(OSError):  # the next start pays
        await pay(members)
