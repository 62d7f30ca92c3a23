"""Replay the RPCs of a create and an unlink directly to the bricks of a GlusterFS cluster.

Replies are not examined and failures are not handled, so the time is a lower bound that excludes afr, distribute and
the Volume API.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Any

import attrs

import volgraph
from benchmarks.gfapi_turn import DIRECTORY
from benchmarks.stacks import BLOCK
from volgraph.graph import ROOT_GFID, Call, EntryLockCommand, Fd, Flock, Gfid, Loc, LockCommand, LockType, XattropKind
from volgraph.translators import Afr, Distribute
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.lock_types import InodeLock
from volgraph.translators.cluster.distribute.locks import LAYOUT_DOMAIN, NAME_DOMAIN
from volgraph.translators.cluster.distribute.lookup import hashed_child
from volgraph.translators.cluster.distribute.members import OF_ANY

CALLERS_PER_LOOKUP = 4
"""Sixteen concurrent callers share lookups of the parent directory, so about one in four sends one."""


async def round_trip(*sent: Sequence[Awaitable[Any]]) -> None:
    """Await the replies to concurrent requests."""
    for reply in (reply for batch in sent for reply in batch):
        with suppress(FileNotFoundError):
            await reply


def broadcast(mirror: Afr, fop: str, *args: Any) -> list[Awaitable[Any]]:
    return [getattr(brick, fop)(*args) for brick in mirror.children]


@attrs.define
class Messages:
    """The RPC sequences for the files of `paths.by_volume`, in a volume of two replica sets."""

    top: Distribute
    directory: Loc

    @classmethod
    async def of(cls, vol: volgraph.Volume) -> Messages:
        reply = await vol.graph.top.lookup(Call(), Loc(parent=ROOT_GFID, name=DIRECTORY[1:].encode()))
        return cls(vol.graph.find(Distribute)[0], Loc(reply.iatt.gfid))

    async def create(self, number: int) -> None:
        """Create, write and close."""
        loc, mirror = await self._locate(f"file-{number}")
        call, fd = self._new_call(), Fd(Gfid(os.urandom(16)), os.O_WRONLY)
        directory = () if number % CALLERS_PER_LOOKUP else self._look_up_directory(mirror)
        await round_trip(directory, self._look_up(loc, *self.top.children))
        create_call = call.with_xdata({"gfid-req": fd.gfid})
        await self._entry_transaction(
            mirror, call, "create", create_call, loc, fd.flags | os.O_CREAT | os.O_EXCL, 0o644, 0, fd
        )
        keys, flock = mirror.replicas.keys, InodeLock.for_data(fd).flock
        for fop, *args in (
            ("finodelk", mirror.name, fd, LockCommand.SET, flock),
            ("fxattrop", fd, XattropKind.ADD_ARRAY, keys.pre_op(Kind.DATA, False)),
            ("writev", fd, BLOCK, 0, 0),
            ("fxattrop", fd, XattropKind.ADD_ARRAY, keys.post_op(Kind.DATA)),
            ("finodelk", mirror.name, fd, LockCommand.SET, attrs.evolve(flock, type=LockType.UNLOCK)),
        ):
            await round_trip(broadcast(mirror, fop, call, *args))
        for brick in mirror.children:
            brick.release(fd)

    async def unlink(self, number: int) -> None:
        """Unlink a renamed file. If its new name hashes to the other set, it has a link file there."""
        (loc, hashed), (_, cached) = await self._locate(f"moved-{number}"), await self._locate(f"file-{number}")
        call, others = self._new_call(), [each for each in self.top.children if each is not hashed]
        await round_trip(self._look_up_directory(hashed), self._look_up(loc, hashed))
        await round_trip(self._look_up(loc, *others))
        if hashed is cached:
            await self._entry_transaction(cached, call, "unlink", call, loc, 0)
            return
        await self._lock_entry(hashed, call, loc, LockType.READ, EntryLockCommand.TRY)
        await round_trip(self._look_up(loc, *self.top.children))
        for mirror in (cached, hashed):
            await self._entry_transaction(mirror, call, "unlink", call, loc, 0)
        await self._lock_entry(hashed, call, loc, LockType.UNLOCK, EntryLockCommand.UNLOCK)

    async def _locate(self, name: str) -> tuple[Loc, Any]:
        """Return the entry's loc and the replica set that it hashes to."""
        loc = Loc(parent=self.directory.gfid, name=name.encode())
        return loc, await hashed_child(self.top.dht, loc.parent, loc.name)

    def _new_call(self) -> Call:
        return Call(lk_owner=os.urandom(8), attributes=False)

    def _look_up_directory(self, mirror: Afr) -> list[Awaitable[Any]]:
        return broadcast(mirror, "lookup", Call(attributes=False), Loc(parent=ROOT_GFID, name=DIRECTORY[1:].encode()))

    def _look_up(self, loc: Loc, *sets: Any) -> list[Awaitable[Any]]:
        calls = [(mirror, Call(xdata={**OF_ANY, **mirror.replicas.keys.asked}, attributes=False)) for mirror in sets]
        return [reply for mirror, call in calls for reply in broadcast(mirror, "lookup", call, loc)]

    async def _lock_entry(self, mirror: Afr, call: Call, loc: Loc, layout: LockType, name: EntryLockCommand) -> None:
        """Take or release distribute's layout and entry locks."""
        await round_trip(
            broadcast(mirror, "inodelk", call, LAYOUT_DOMAIN, self.directory, LockCommand.SET, Flock(layout)),
            broadcast(mirror, "entrylk", call, NAME_DOMAIN, self.directory, loc.name, name, LockType.WRITE),
        )

    async def _entry_transaction(self, mirror: Afr, call: Call, fop: str, caller: Call, loc: Loc, *args: Any) -> None:
        """Run an entry fop in an afr transaction."""
        keys, lock = mirror.replicas.keys, ("entrylk", call, mirror.name, self.directory, loc.name)
        for step in (
            (*lock, EntryLockCommand.TRY, LockType.WRITE),
            ("xattrop", call, self.directory, XattropKind.ADD_ARRAY, keys.pre_op(Kind.ENTRY, False)),
            (fop, caller, loc, *args),
            ("xattrop", call, self.directory, XattropKind.ADD_ARRAY, keys.post_op(Kind.ENTRY)),
            (*lock, EntryLockCommand.UNLOCK, LockType.WRITE),
        ):
            await round_trip(broadcast(mirror, *step))
