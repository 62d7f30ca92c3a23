"""The messages of a create and of an unlink in a GlusterFS cluster, sent to the bricks by a script. It judges no
answer and bears no failure. So this is what is left of the time if afr, distribute and the Volume API cost nothing."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Any

import attrs

import volgraph
from benchmarks.gfapi_turn import FOLDER
from benchmarks.stacks import BLOCK
from volgraph.graph import ROOT_GFID, Call, EntryLockCommand, Fd, Flock, Gfid, Loc, LockCommand, LockType, XattropKind
from volgraph.translators import Afr, Distribute
from volgraph.translators.cluster.afr.changelog import Kind
from volgraph.translators.cluster.afr.locks.internal import InodeLock
from volgraph.translators.cluster.distribute.locks import LAYOUT_DOMAIN, NAME_DOMAIN
from volgraph.translators.cluster.distribute.lookup import hashed_child
from volgraph.translators.cluster.distribute.members import OF_ANY

SHARING_A_LOOKUP = 4
"""Sixteen callers share the lookup of the folder: about one in four sends it."""


async def answered(*sent: Sequence[Awaitable[Any]]) -> None:
    """One round."""
    for answer in (answer for some in sent for answer in some):
        with suppress(FileNotFoundError):
            await answer


def to_each(copies: Afr, fop: str, *args: Any) -> list[Awaitable[Any]]:
    return [getattr(brick, fop)(*args) for brick in copies.children]


@attrs.define
class Messages:
    """For the files of `paths.by_volume`, in a volume of two sets of copies."""

    top: Distribute
    folder: Loc

    @classmethod
    async def of(cls, vol: volgraph.Volume) -> Messages:
        found = await vol.graph.top.lookup(Call(), Loc(parent=ROOT_GFID, name=FOLDER[1:].encode()))
        return cls(vol.graph.find(Distribute)[0], Loc(found.iatt.gfid))

    async def create(self, number: int) -> None:
        """Create, write and close."""
        loc, copies = await self._place(f"file-{number}")
        call, fd = self._own_call(), Fd(Gfid(os.urandom(16)), os.O_WRONLY)
        folder = () if number % SHARING_A_LOOKUP else self._look_up_folder(copies)
        await answered(folder, self._look_up(loc, *self.top.children))
        making = call.with_xdata({"gfid-req": fd.gfid})
        await self._change(copies, call, "create", making, loc, fd.flags | os.O_CREAT | os.O_EXCL, 0o644, 0, fd)
        keys, flock = copies.replicas.keys, InodeLock.for_data(fd).flock
        for fop, *args in (
            ("finodelk", copies.name, fd, LockCommand.SET, flock),
            ("fxattrop", fd, XattropKind.ADD_ARRAY, keys.pre_op(Kind.DATA, False)),
            ("writev", fd, BLOCK, 0, 0),
            ("fxattrop", fd, XattropKind.ADD_ARRAY, keys.post_op(Kind.DATA)),
            ("finodelk", copies.name, fd, LockCommand.SET, attrs.evolve(flock, type=LockType.UNLOCK)),
        ):
            await answered(to_each(copies, fop, call, *args))
        for brick in copies.children:
            brick.release(fd)

    async def unlink(self, number: int) -> None:
        """Of a file that was renamed. If its new name is hashed to the other set, it has a link file there."""
        (loc, hashed), (_, place) = await self._place(f"moved-{number}"), await self._place(f"file-{number}")
        call, others = self._own_call(), [each for each in self.top.children if each is not hashed]
        await answered(self._look_up_folder(hashed), self._look_up(loc, hashed))
        await answered(self._look_up(loc, *others))
        if hashed is place:
            await self._change(place, call, "unlink", call, loc, 0)
            return
        await self._lock_name(hashed, call, loc, LockType.READ, EntryLockCommand.TRY)
        await answered(self._look_up(loc, *self.top.children))
        for copies in (place, hashed):
            await self._change(copies, call, "unlink", call, loc, 0)
        await self._lock_name(hashed, call, loc, LockType.UNLOCK, EntryLockCommand.UNLOCK)

    async def _place(self, name: str) -> tuple[Loc, Any]:
        """The name, and the set to which it is hashed."""
        loc = Loc(parent=self.folder.gfid, name=name.encode())
        return loc, await hashed_child(self.top.dht, loc.parent, loc.name)

    def _own_call(self) -> Call:
        return Call(lk_owner=os.urandom(8), attributes=False)

    def _look_up_folder(self, copies: Afr) -> list[Awaitable[Any]]:
        return to_each(copies, "lookup", Call(attributes=False), Loc(parent=ROOT_GFID, name=FOLDER[1:].encode()))

    def _look_up(self, loc: Loc, *sets: Any) -> list[Awaitable[Any]]:
        calls = [(copies, Call(xdata={**OF_ANY, **copies.replicas.keys.asked}, attributes=False)) for copies in sets]
        return [answer for copies, call in calls for answer in to_each(copies, "lookup", call, loc)]

    async def _lock_name(self, copies: Afr, call: Call, loc: Loc, layout: LockType, name: EntryLockCommand) -> None:
        """The locks of the distribute."""
        await answered(
            to_each(copies, "inodelk", call, LAYOUT_DOMAIN, self.folder, LockCommand.SET, Flock(layout)),
            to_each(copies, "entrylk", call, NAME_DOMAIN, self.folder, loc.name, name, LockType.WRITE),
        )

    async def _change(self, copies: Afr, call: Call, fop: str, caller: Call, loc: Loc, *args: Any) -> None:
        """A change of a name, in its transaction."""
        keys, lock = copies.replicas.keys, ("entrylk", call, copies.name, self.folder, loc.name)
        for step in (
            (*lock, EntryLockCommand.TRY, LockType.WRITE),
            ("xattrop", call, self.folder, XattropKind.ADD_ARRAY, keys.pre_op(Kind.ENTRY, False)),
            (fop, caller, loc, *args),
            ("xattrop", call, self.folder, XattropKind.ADD_ARRAY, keys.post_op(Kind.ENTRY)),
            (*lock, EntryLockCommand.UNLOCK, LockType.WRITE),
        ):
            await answered(to_each(copies, *step))
