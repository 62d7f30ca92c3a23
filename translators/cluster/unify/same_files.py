"""Do two children have the same file? People copy a folder to a second disk, and later join both in one volume."""

from __future__ import annotations

from volgraph.graph import Fd, Gfid, Iatt, Loc, Translator

from .copies_kept import copies_kept
from .holders import find
from .members import Members

PIECE_BYTES = 1 << 20


async def have_same_bytes(members: Members, one: Translator, gfid: Gfid, other: Translator, its_gfid: Gfid) -> bool:
    """Whether a file on one child has the same contents as a file on another one."""
    call, offset = members.own_call(), 0
    while True:
        data = bytes((await one.readv(call, Fd(gfid), PIECE_BYTES, offset)).data)
        if data != bytes((await other.readv(call, Fd(its_gfid), PIECE_BYTES, offset)).data):
            return False
        if not data:
            return True
        offset += len(data)


async def is_there_already(members: Members, child: Translator, loc: Loc, stray: Iatt) -> bool:
    """Does the volume have a file at this name with the same contents as the stray of the child, with the same labels
    of people (`user.` attributes), and in at least as many copies?"""
    call = members.own_call()
    try:
        known = await find(members, call, loc)
    except FileNotFoundError:
        return False
    holder = known.holder
    alike = known.trouble is None and known.iatt.is_file and stray.is_file and known.iatt.size == stray.size
    if not alike or holder is None or holder is child or stray.nlink > 1 or copies_kept(holder) < copies_kept(child):
        return False
    if await _labels(members, holder, known.gfid) != await _labels(members, child, stray.gfid):
        return False
    return await have_same_bytes(members, holder, known.gfid, child, stray.gfid)


async def _labels(members: Members, child: Translator, gfid: Gfid) -> dict[str, bytes]:
    values = (await child.getxattr(members.own_call(), Loc(gfid), None)).values
    return {key: bytes(value) for key, value in values.items() if key.startswith("user.")}
