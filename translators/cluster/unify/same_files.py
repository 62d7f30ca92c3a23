"""Compare files across children. Users often copy a directory to a second disk and later pool both disks."""

from __future__ import annotations

from volgraph.graph import Fd, Gfid, Iatt, Loc, Translator
from volgraph.graph.in_full import read_in_full

from .holders import find
from .intents import Unsettled
from .members import Members
from .paying import mode_and_owner

PIECE_BYTES = 1 << 20


async def have_same_bytes(members: Members, one: Translator, gfid: Gfid, other: Translator, its_gfid: Gfid) -> bool:
    """Return whether a file on one child has the same contents as a file on another."""
    call, offset = members.own_call(), 0
    while True:
        data = bytes(await read_in_full(one, call, Fd(gfid), PIECE_BYTES, offset))
        if data != bytes(await read_in_full(other, call, Fd(its_gfid), PIECE_BYTES, offset)):
            return False
        if not data:
            return True
        offset += len(data)


async def difference(members: Members, gfid: Gfid, one: Translator, other: Translator) -> str:
    """Describe how the copies of a file on two children differ. Return "" if at most their timestamps do."""
    call, loc = members.own_call(), Loc(gfid)
    first, second = [(await child.lookup(call, loc)).iatt for child in (one, other)]
    if first.is_file and not await have_same_bytes(members, one, gfid, other, gfid):
        return "bytes"
    if mode_and_owner(first) != mode_and_owner(second):
        return "mode or owner"
    ours, theirs = [await _xattrs_of_users(members, child, loc) for child in (one, other)]
    return "extended attributes" if ours != theirs else ""


async def _xattrs_of_users(members: Members, child: Translator, loc: Loc) -> dict[str, bytes]:
    values = (await child.getxattr(members.own_call(), loc, None)).values
    return {key: value for key, value in values.items() if key.startswith(("user.", "system."))}


async def beside_known_file(members: Members, child: Translator, loc: Loc, stray: Iatt) -> str:
    """Describe how an orphan compares with the volume's file of the same name. Return "" if that is unknown."""
    try:
        known = await find(members, members.own_call(), loc)
        if known.holder is None or not (known.iatt.is_file and stray.is_file):
            return ""
        is_as_long = known.iatt.size == stray.size
        if is_as_long and await have_same_bytes(members, known.holder, known.gfid, child, stray.gfid):
            return "with the same bytes"
    except (OSError, Unsettled):
        return ""
    if stray.mtime_ns == known.iatt.mtime_ns:
        return "with other bytes"
    return f"{'newer' if stray.mtime_ns > known.iatt.mtime_ns else 'older'} than the file that keeps the name"
