"""A change of names takes several steps on several nodes. The intent says which names the change is about.

The intent is an xattr of the object in the namespace, written before the first step and removed after the last one. If
the client dies between two steps, the intent stays, and tells the next client to complete or undo the change (see
finishing.py). So neither half a file nor a lost one is left, and no removed file comes back.

A program that has the disks to itself writes its intents into one file in place of the objects (see journal.py).
"""

from __future__ import annotations

import errno
import os
import struct

from volgraph.graph import NULL_GFID, Gfid, Loc, fail
from volgraph.graph.lazy_attrs import define
from volgraph.graph.types import NAME_BYTES_MAX

from .members import Members
from .verdict import ABSENT

_HEADER = struct.Struct(">B16s16s16sB")
_NAMES, _BYTES = 1, 2
"""What the intent is about. The first release knows only names."""


@define
class Intent:
    """A name that is made, linked or removed. With `old_name`, a move: the name to which an object moves."""

    parent: Gfid
    name: bytes
    old_parent: Gfid = NULL_GFID
    old_name: bytes = b""
    replaced: Gfid = NULL_GFID
    """Of a move: the object that stood at the new name."""
    disks: tuple[str, ...] = ()
    """The name stays, and the bytes move: the ids of the old and the new disk."""

    @classmethod
    def of(cls, loc: Loc) -> Intent:
        return cls(loc.parent, loc.name)

    @classmethod
    def move(cls, old: Loc, new: Loc, replaced: Gfid) -> Intent:
        return cls(new.parent, new.name, old.parent, old.name, replaced)

    @property
    def loc(self) -> Loc:
        return Loc(parent=self.parent, name=self.name)

    @property
    def old_loc(self) -> Loc:
        return Loc(parent=self.old_parent, name=self.old_name)

    @property
    def is_move(self) -> bool:
        return bool(self.old_name)

    @property
    def locs(self) -> tuple[Loc, ...]:
        """The names that the change is about."""
        return (self.loc, self.old_loc) if self.is_move else (self.loc,)

    def encode(self) -> bytes:
        """ENAMETOOLONG, as from every brick."""
        if max(len(self.name), len(self.old_name)) > NAME_BYTES_MAX:
            raise fail(errno.ENAMETOOLONG, self.name)
        if self.disks:
            header = _HEADER.pack(_BYTES, self.parent, *map(bytes.fromhex, self.disks), len(self.name))
        else:
            header = _HEADER.pack(_NAMES, self.parent, self.old_parent, self.replaced, len(self.name))
        return header + self.name + self.old_name

    @classmethod
    def decode(cls, raw: bytes) -> Intent:
        """EIO if these bytes are no intent: the namespace is damaged, or a later version has written them."""
        raw = bytes(raw)
        if len(raw) < _HEADER.size:
            raise _damaged()
        version, parent, old_parent, replaced, length = _HEADER.unpack_from(raw)
        name, old_name = raw[_HEADER.size : _HEADER.size + length], raw[_HEADER.size + length :]
        if version not in (_NAMES, _BYTES) or not name or len(name) != length or len(old_name) > NAME_BYTES_MAX:
            raise _damaged()
        if version == _BYTES:
            return cls(Gfid(parent), name, disks=(old_parent.hex(), replaced.hex()))
        return cls(Gfid(parent), name, Gfid(old_parent), old_name, Gfid(replaced))


def intent_to_make(loc: Loc) -> bytes:
    """`Intent.of(loc).encode()` in one step: each new file needs it."""
    if len(loc.name) > NAME_BYTES_MAX:
        raise fail(errno.ENAMETOOLONG, loc.name)
    return _HEADER.pack(_NAMES, loc.parent, NULL_GFID, NULL_GFID, len(loc.name)) + loc.name


def _damaged() -> OSError:
    return fail(errno.EIO, "an intent in the namespace is damaged, or a later version of volgraph has written it")


class Unsettled(Exception):
    """The object has an intent: a change of its names is under way, or was left in the middle."""

    def __init__(self, gfid: Gfid, intent: Intent) -> None:
        super().__init__(gfid.text)
        self.gfid = gfid
        self.intent = intent


async def declare(members: Members, gfid: Gfid, intent: Intent) -> None:
    """Write an intent on an object, or into the journal. Raise `Unsettled` if the object has one already."""
    raw, state = intent.encode(), members.inodes[gfid]
    if (known := members.journal.under_way.get(gfid)) is not None:
        raise Unsettled(gfid, Intent.decode(known))
    # While a file moves to another disk, each call on it looks for the intent on the object.
    for_journal = members.is_alone and not state.has_intent and not intent.disks
    state.has_intent = True
    if for_journal and await members.journal.add(gfid, raw):
        return
    try:
        await members.namespace.setxattr(members.own_call(), Loc(gfid), {members.keys.intent: raw}, os.XATTR_CREATE)
    except FileExistsError:
        raise Unsettled(gfid, await intent_on(members, gfid) or intent) from None


async def withdraw(members: Members, gfid: Gfid) -> None:
    """Remove the intent of a change that is complete. Where that fails, the next client that meets the intent finds
    nothing left to do and removes it."""
    if gfid in members.journal.under_way:
        await members.journal.remove(gfid)
    else:
        try:
            await members.namespace.removexattr(members.own_call(), Loc(gfid), members.keys.intent)
        except OSError:
            return
    members.inodes[gfid].has_intent = False


async def intent_on(members: Members, gfid: Gfid) -> Intent | None:
    """The intent on an object; None if there is no intent, or no such object."""
    try:
        entry = await members.namespace.lookup(members.own_call({members.keys.intent: 0}), Loc(gfid))
    except OSError as error:
        if error.errno in ABSENT:
            return None
        raise
    raw = members.journal.under_way.get(gfid) or (entry.xdata or {}).get(members.keys.intent)
    return Intent.decode(raw) if raw else None


async def hand_over(members: Members) -> None:
    """Write the intents that a program has left in its journal onto their objects, where every client meets them."""
    left = await members.journal.left()
    if left is None:
        return
    for gfid, raw in left:
        try:
            if _is_whole(raw):
                values = {members.keys.intent: raw}
                await members.namespace.setxattr(members.own_call(), Loc(gfid), values, os.XATTR_CREATE)
        except OSError as error:
            if error.errno == errno.EROFS:  # nothing can be completed now
                return
            if error.errno not in ABSENT | {errno.EEXIST}:
                raise
    await members.journal.discard()


def _is_whole(raw: bytes) -> bool:
    """False for a record of which a loss of power has left a part."""
    try:
        Intent.decode(raw)
    except OSError:
        return False
    return True
