"""Healers of GlusterFS give some fops a meaning of their own. Here these become fops that every translator knows."""

from __future__ import annotations

import errno
import struct
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from volgraph.graph import Acknowledged, Call, Gfid, Loc, Translator, XattropKind

Special = Callable[[Translator, Call, Sequence[Any]], Awaitable[Any] | None]

INTERNAL = "glusterfs-internal-fop"
AFR = "trusted.afr."
OURS = ".volgraph-"
"""Part of the keys that only volgraph uses."""
COUNTERS = struct.Struct(">3i")
"""What an xattrop adds to the counters for data, metadata and entries of one copy."""


def _removexattr(volume: Translator, call: Call, args: Sequence[Any]) -> Awaitable[Any] | None:
    return None if args[1] else _remove_all(volume.removexattr, call, args[0])


def _fremovexattr(volume: Translator, call: Call, args: Sequence[Any]) -> Awaitable[Any] | None:
    return None if args[1] else _remove_all(volume.fremovexattr, call, args[0])


async def _remove_all(remove: Callable[..., Awaitable[Any]], call: Call, target: Any) -> Acknowledged:
    """A removexattr without a name removes the attributes that xdata names. One that is gone already is no error."""
    for name in call.xdata or ():
        try:
            await remove(call.with_xdata(None), target, name)
        except OSError as error:
            if error.errno != errno.ENODATA:
                raise
    return Acknowledged()


def _mknod(volume: Translator, call: Call, args: Sequence[Any]) -> Awaitable[Any] | None:
    return _make_or_link(volume, call, args[0], args) if call.asked(INTERNAL) is not None else None


async def _make_or_link(volume: Translator, call: Call, loc: Loc, args: Sequence[Any]) -> Any:
    """Make an object. If it exists, give it one more name: a healer may see the new name of a renamed object first."""
    try:
        return await volume.mknod(call, *args)
    except FileExistsError:
        gfid = call.asked("gfid-req")
        if not isinstance(gfid, bytes) or len(gfid) != 16:
            raise
        return await volume.link(call.with_xdata(None), Loc(Gfid(gfid)), loc)


def _xattrop(volume: Translator, call: Call, args: Sequence[Any]) -> Awaitable[Any] | None:
    """Blame for some names becomes blame for all names of the directory.

    For some names, healers of GlusterFS look only at those that the brick lists (granular entry heal). A brick of
    volgraph shows them no such list, so they would heal none.
    """
    loc, kind, values = args
    if kind != XattropKind.ADD_ARRAY or not any(key.startswith(AFR) for key in values):
        return None
    return volume.xattrop(call, loc, kind, {key: _blame_all_names(key, value) for key, value in values.items()})


def blames(key: str, value: bytes) -> bool:
    """Does this key count what a copy has missed?"""
    return key.startswith(AFR) and not key.endswith("dirty") and OURS not in key and len(value) == COUNTERS.size


def _blame_all_names(key: str, value: bytes) -> bytes:
    if not any(value) or not blames(key, value):
        return value
    data, metadata, entry = COUNTERS.unpack(value)
    return value if data or entry <= 0 else COUNTERS.pack(entry, metadata, entry)


HEALER_FOPS: dict[str, Special] = {
    "removexattr": _removexattr,
    "fremovexattr": _fremovexattr,
    "mknod": _mknod,
    "xattrop": _xattrop,
}
"""By fop. Each function returns None where the call is an ordinary one."""
