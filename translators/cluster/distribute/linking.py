"""Create and remove link files."""

from __future__ import annotations

import errno
import stat as mode_bits
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from volgraph.graph import Gfid, Iatt, Loc, LookedUp, NewAttributes, Translator, fail

from .children import Children, asking
from .link_files import LINK_MODE, LINKTO_KEY, is_link, linkto_of

R = TypeVar("R")

ATTEMPTS_MAX = 4


async def with_link(
    children: Children, at: Translator, loc: Loc, file: Iatt, place: Translator, make: Callable[[], Awaitable[R]]
) -> R:
    """Run `make`, which creates a new name on `place`, and create a link file to it on child `at`.

    The link file is created first, as some GlusterFS clients cannot find the file without it. But those clients remove
    a dangling link file if they look the name up at that moment, so it is recreated if it is gone afterwards.
    """
    await make_link(children, at, loc, file, place)
    try:
        made = await make()
    except OSError as error:
        if error.errno != errno.ENOTCONN:  # after ENOTCONN the name may exist anyway
            with suppress(OSError):
                await remove_link(children, at, loc, file.gfid)
        raise
    with suppress(OSError):  # the file can be found without it
        if await _object_at(children, at, loc) is None:
            await make_link(children, at, loc, file, place)
    return made


async def make_link(children: Children, at: Translator, loc: Loc, file: Iatt, place: Translator) -> None:
    """Create a link file on child `at` that points to `place`, replacing one that points elsewhere.

    Raise EEXIST if another object has the name.
    """
    loc = Loc(parent=loc.parent, name=loc.name)
    linkto = f"{place.name}\0".encode()
    making = children.own_call({"gfid-req": file.gfid, LINKTO_KEY: linkto, "glusterfs-internal-fop": "yes"})
    for attempt in range(ATTEMPTS_MAX):
        try:
            await at.mknod(making, loc, mode_bits.S_IFREG | LINK_MODE, 0, 0)
            break
        except FileExistsError:
            if attempt == ATTEMPTS_MAX - 1:
                raise
        stands = await _object_at(children, at, loc)
        if stands is not None:
            if not is_link(stands.iatt, stands.xdata):
                raise fail(errno.EEXIST, f"{at.name} has another file of that name")
            if stands.iatt.gfid == file.gfid and linkto_of(stands.xdata) == place.name:
                return
            await at.unlink(children.own_call(), loc)
        elif await _object_at(children, at, Loc(file.gfid)) is not None:
            # The file has several names, and already has a link file here. volgraph's bricks allow only one inode per
            # gfid, so add a hard link.
            await at.setxattr(children.own_call(), Loc(file.gfid), {LINKTO_KEY: linkto})
            await at.link(children.own_call(), Loc(file.gfid), loc)
            return
    if file.uid or file.gid:
        await at.setattr(children.own_call(), Loc(file.gfid), NewAttributes(uid=file.uid, gid=file.gid))


async def remove_link(children: Children, at: Translator, loc: Loc, gfid: Gfid | None = None) -> bool:
    """Remove a link file, but never anything else. Return False if there is none, or it has another gfid."""
    stands = await _object_at(children, at, loc)
    if stands is None or not is_link(stands.iatt, stands.xdata) or gfid not in (None, stands.iatt.gfid):
        return False
    await at.unlink(children.own_call(), Loc(parent=loc.parent, name=loc.name))
    return True


async def _object_at(children: Children, at: Translator, loc: Loc) -> LookedUp | None:
    try:
        return await at.lookup(asking(children.own_call()), loc)
    except FileNotFoundError:
        return None
