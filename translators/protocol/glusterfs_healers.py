"""Translation of the fops to which GlusterFS healers give a special meaning into ordinary fops."""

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
"""A substring of the keys that only volgraph uses."""
COUNTERS = struct.Struct(">3i")
"""An xattrop's increments to the data, metadata and entry counters of one replica."""


def _removexattr(volume: Translator, call: Call, args: Sequence[Any]) -> Awaitable[Any] | None:
    return None if args[1] else _remove_all(volume.removexattr, call, args[0])


def _fremovexattr(volume: Translator, call: Call, args: Sequence[Any]) -> Awaitable[Any] | None:
    return None if args[1] else _remove_all(volume.fremovexattr, call, args[0])


async def _remove_all(remove: Callable[..., Awaitable[Any]], call: Call, target: Any) -> Acknowledged:
    """Remove the xattrs that xdata names, as a removexattr without a name requests. Missing ones are ignored."""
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
    """Create an object, or link to it if it exists: a healer may reach the new name of a renamed object first."""
    try:
        return await volume.mknod(call, *args)
    except FileExistsError:
        gfid = call.asked("gfid-req")
        if not isinstance(gfid, bytes) or len(gfid) != 16:
            raise
        return await volume.link(call.with_xdata(None), Loc(Gfid(gfid)), loc)


def _xattrop(volume: Translator, call: Call, args: Sequence[Any]) -> Awaitable[Any] | None:
    """Widen blame for individual entries to blame for the whole directory.

    With blame for individual entries, GlusterFS healers examine only the entries that the brick lists (granular entry
    heal). A volgraph brick exposes no such list, so they would heal nothing.
    """
    loc, kind, values = args
    if kind != XattropKind.ADD_ARRAY or not any(key.startswith(AFR) for key in values):
        return None
    return volume.xattrop(call, loc, kind, {key: _blame_all_names(key, value) for key, value in values.items()})


def blames(key: str, value: bytes) -> bool:
    """Return whether this xattr is a pending counter, which counts the changes that a replica missed."""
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
"""Handlers by fop. Each returns None for an ordinary call."""
