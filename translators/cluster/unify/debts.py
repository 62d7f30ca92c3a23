"""The backlog: operations that a child missed while it was offline, to be replayed when it returns (see `pay`).

A backlog entry is an empty file in a hidden directory of the namespace. Its xattr identifies an object that the child
may still have under an old name, and where the object belongs. The entry is written before the name changes in the
namespace. It only says where to look, and the namespace decides what is done. So an entry is harmless if the operation
failed, and replay is idempotent.
"""

from __future__ import annotations

import errno
import stat
import struct
from collections.abc import Sequence
from contextlib import suppress

import attrs

from volgraph.graph import NULL_GFID, Gfid, Loc, Translator, fail
from volgraph.graph.lazy_attrs import field, frozen
from volgraph.graph.whole_listing import entries_of

from .hidden import DEBTS
from .members import Members
from .verdict import ABSENT

NO_NAME = Loc()

ATTEMPTS_MAX = 5
"""Maximum attempts to write an entry. Another client that has just emptied the backlog may remove its directory."""

_DEBT = struct.Struct(">B16s16s16s16sB")
_VERSION = 1


@frozen
class Debt:
    """One backlog entry.

    `disk` is the id of the offline disk, or "" if any offline disk may have the object. `at` is the old location on
    that disk; its name is empty if only mode and owner changed. `to` is where the object belongs, or None if nowhere.
    """

    gfid: Gfid
    disk: str
    at: Loc = NO_NAME
    to: Loc | None = None
    written_ns: int = field(default=0, eq=False)
    """When the entry was written: the mtime of its file."""

    def encode(self) -> bytes:
        at, to, disk = self.at, self.to or NO_NAME, bytes.fromhex(self.disk) or NULL_GFID
        return _DEBT.pack(_VERSION, self.gfid, disk, at.parent, to.parent, len(at.name)) + at.name + to.name

    @classmethod
    def decode(cls, raw: bytes) -> Debt | None:
        """Decode an entry. Return None for one that a later version of volgraph wrote; it is left untouched."""
        if len(raw) < _DEBT.size or raw[0] != _VERSION:
            return None
        _, gfid, disk, at, to, length = _DEBT.unpack_from(raw)
        old, new = raw[_DEBT.size : _DEBT.size + length], raw[_DEBT.size + length :]
        target = Loc(parent=Gfid(to), name=new) if new else None
        return cls(Gfid(gfid), "" if disk == NULL_GFID else disk.hex(), Loc(parent=Gfid(at), name=old), target)

    @property
    def names(self) -> tuple[Loc, ...]:
        return tuple(loc for loc in (self.at, self.to) if loc is not None and loc.name)


async def owe(members: Members, debt: Debt) -> None:
    """Write a backlog entry. The caller holds the entry locks of the names, and has not changed the names yet."""
    for _ in range(ATTEMPTS_MAX):
        name = f"{debt.gfid.hex()}.{members.unify.seams.new_gfid().hex()}".encode()
        call = members.own_call({"gfid-req": members.unify.seams.new_gfid(), members.keys.debt: debt.encode()})
        try:
            folder = await _folder(members)
            await members.namespace.mknod(call, Loc(parent=folder, name=name), stat.S_IFREG | 0o600, 0, 0)
            return
        except OSError as error:
            if error.errno not in ABSENT:
                raise
    raise fail(errno.EBUSY, f"{members.name}: other clients keep paying debts; try again")


async def _folder(members: Members) -> Gfid:
    """Return the gfid of the backlog directory, creating the directory if necessary."""
    call = members.own_call({"gfid-req": members.unify.seams.new_gfid()})
    with suppress(FileExistsError):
        return (await members.namespace.mkdir(call, DEBTS, 0o700, 0)).iatt.gfid
    return (await members.namespace.lookup(members.own_call(), DEBTS)).iatt.gfid


async def owe_for(
    members: Members, gfid: Gfid, away: Sequence[Translator], at: Loc = NO_NAME, to: Loc | None = None
) -> None:
    """Write one backlog entry for each child in `away`."""
    for child in away:
        await owe(members, Debt(gfid, members.disk_of(child), Loc(parent=at.parent, name=at.name), to))


async def follow(members: Members, gfid: Gfid, to: Loc) -> None:
    """Duplicate an object's backlog entries with `to` as the old location, before it is renamed on one child only.

    Otherwise replay would look for the object under a name that it no longer has, and it would be left as an orphan.
    """
    try:
        debts = await read_debts(members, await folder_of_debts(members), gfid)
    except OSError as error:
        if error.errno not in ABSENT:
            raise
        return  # the backlog is empty
    for debt in debts.values():
        await owe(members, Debt(gfid, debt.disk, to, debt.to))


async def folder_of_debts(members: Members) -> Gfid:
    """Return the gfid of the backlog directory. Raise FileNotFoundError if there is no backlog."""
    return (await members.namespace.lookup(members.own_call(), DEBTS)).iatt.gfid


async def read_debts(members: Members, folder: Gfid, gfid: Gfid | None = None) -> dict[bytes, Debt]:
    """Return the backlog entries by file name: all of them, or only those for `gfid`."""
    found: dict[bytes, Debt] = {}
    for entry in await entries_of(members.namespace, members.own_call(), folder):
        if gfid is not None and not entry.name.startswith(gfid.hex().encode()):
            continue
        with suppress(FileNotFoundError):
            call = members.own_call({members.keys.debt: 0})
            reply = await members.namespace.lookup(call, Loc(parent=folder, name=entry.name))
            debt = Debt.decode(bytes((reply.xdata or {}).get(members.keys.debt) or b""))
            if debt is not None:
                found[entry.name] = attrs.evolve(debt, written_ns=reply.iatt.mtime_ns)
    return found
