"""Record on a file's namespace entry that the file blames other replicas of an afr above (see `Remembered`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from volgraph.graph import Gfid, Loc, Translator, Xattrs
from volgraph.translators.storage.heal_index import XATTROP, counts, index_of

from ..remembered import OutOfReach, Remembered
from .holders import Found
from .members import Members

Xattrop = Callable[[], Awaitable[Xattrs]]


def noting_blame(
    members: Members, place: Translator, gfid: Gfid, values: Mapping[str, bytes], wind: Xattrop
) -> Awaitable[Xattrs]:
    """Call `wind`, an xattrop with these `values`, and record any change of blame on the namespace entry."""
    keys = [key for key, value in values.items() if index_of(key) == XATTROP and any(value)]
    return _noted(members, gfid, keys, wind) if keys and place is not members.namespace else wind()


async def _noted(members: Members, gfid: Gfid, keys: list[str], wind: Xattrop) -> Xattrs:
    reply = await wind()
    for key in keys:
        with suppress(OSError):  # the holder's counters are authoritative while it is online
            if counts(bytes(reply.values.get(key, b""))):
                await members.namespace.setxattr(members.brief, Loc(gfid), {members.keys.blames + key: b"1"})
            else:
                await members.namespace.removexattr(members.brief, Loc(gfid), members.keys.blames + key)
    return reply


async def remembered(members: Members, found: Found) -> Remembered | None:
    """Return what the namespace records about an offline or lost file, or None if the file blames no replica."""
    if found.label is None or not (found.is_away or found.is_lost):
        return None
    told = (await members.namespace.getxattr(members.own_call(), Loc(found.gfid), None)).values
    keys = frozenset(name.removeprefix(members.keys.blames) for name in told if name.startswith(members.keys.blames))
    return Remembered(keys, found.label.size, found.label.mtime_ns) if keys else None


async def tell_what_is_remembered(members: Members, found: Found) -> None:
    """Raise `OutOfReach` for an offline or lost file that is recorded as blaming a replica."""
    if found.trouble is not None and (known := await remembered(members, found)) is not None:
        raise OutOfReach(found.trouble, known)
