"""Orphans: objects on a child that the namespace does not list.

An orphan was created out of band, or resurrected by a power failure. It must not block a name. If a new object needs
the name, the orphan is renamed; nothing is overwritten.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from typing import TypeVar

from volgraph.graph import ROOT_GFID, Call, Gfid, Loc, Made, Outcome, Translator, fan_out
from volgraph.graph.replies import DIRECTORY
from volgraph.graph.whole_listing import NO_FILES, entries_of

from ..file_names import with_tag
from .debts import follow
from .labels import MOVED_KEY
from .members import Members

R = TypeVar("R")


def is_of_disk(loc: Loc) -> bool:
    """Return whether `loc` is `lost+found`, which belongs to the disk's file system and is not an orphan."""
    return loc.parent == ROOT_GFID and loc.name in NO_FILES


async def in_free_place(members: Members, child: Translator, loc: Loc, work: Callable[[], Awaitable[R]]) -> R:
    """Run `work`, which creates `loc` on `child`. If an orphan has the name, rename the orphan and retry."""
    try:
        return await work()
    except FileExistsError:
        await make_way(members, child, loc)
    return await work()


async def free_names(
    members: Members, children: Sequence[Translator], loc: Loc, ours: Collection[Gfid] = ()
) -> list[Loc]:
    """Rename aside the object at `loc` on each child, unless its gfid is in `ours`. Return the new locations.

    A rename to `loc` would otherwise replace the object.
    """
    found: list[Loc | None] = []
    for outcome in await fan_out(children, Translator.lookup, members.own_call(), loc):
        if outcome.errno == errno.ENODATA or (outcome.value is not None and outcome.value.iatt.gfid not in ours):
            found.append(await make_way(members, outcome.child, loc))
    return [each for each in found if each is not None]


async def make_way(members: Members, child: Translator, loc: Loc) -> Loc | None:
    """Free a name on `child` by renaming its object, as from `film.mkv` to `film.from-b.mkv`. Return the new loc.

    An empty directory, or the old copy of a migrated file, is removed instead, and None is returned.
    """
    call = members.own_call()
    try:
        await child.rmdir(call, loc)
        return None
    except FileNotFoundError:
        return None
    except OSError:
        pass
    with suppress(OSError):
        if MOVED_KEY in ((await child.lookup(members.own_call({MOVED_KEY: 0}), loc)).xdata or {}):
            await child.unlink(call, loc)
            return None
    await _with_gfid(members, child, loc, members.unify.seams.new_gfid())
    taken = {entry.name for entry in await entries_of(child, call, loc.parent)}
    taken |= {entry.name for entry in await entries_of(members.namespace, call, loc.parent)}
    aside = Loc(parent=loc.parent, name=free_name(loc.name, child.name, taken))
    await follow(members, (await child.lookup(call, loc)).iatt.gfid, aside)
    await child.rename(call, loc, aside)
    return aside


def free_name(name: bytes, child: str, taken: set[bytes]) -> bytes:
    """Return a variant of `name` that identifies the child and is not in `taken`."""
    number = 1
    while True:
        candidate = with_tag(name, f".from-{child}{'' if number == 1 else f'-{number}'}")
        if candidate not in taken:
            return candidate
        number += 1


async def put_directory(members: Members, refused: Outcome[Made], call: Call, loc: Loc, mode: int, umask: int) -> None:
    """Retry a mkdir that failed with EEXIST on a child, and update the outcome `refused`.

    A directory that was created out of band becomes the volume's directory, with all its contents. Any other object is
    renamed aside.
    """
    child, gfid = refused.child, call.asked("gfid-req")
    assert isinstance(gfid, bytes)
    try:
        if not await _taken_over(members, child, loc, Gfid(gfid)):
            refused.value = await in_free_place(members, child, loc, lambda: child.mkdir(call, loc, mode, umask))
        refused.error = None
    except OSError as error:
        refused.error = error


async def _taken_over(members: Members, child: Translator, loc: Loc, gfid: Gfid) -> bool:
    """Assign `gfid` to a directory that was created out of band and has none. Return False for any other object.

    Also return True if the object already has this gfid.
    """
    call = members.own_call()
    try:
        return (await child.lookup(call, loc)).iatt.gfid == gfid
    except OSError as error:
        if error.errno != errno.ENODATA:
            return False
    kinds = {entry.name: entry.kind for entry in await entries_of(child, call, loc.parent)}
    if kinds.get(loc.name) != DIRECTORY:
        return False
    await _with_gfid(members, child, loc, gfid)
    return True


async def _with_gfid(members: Members, child: Translator, loc: Loc, gfid: Gfid) -> None:
    """Assign the object a gfid if it has none."""
    with suppress(OSError):
        await child.lookup(Call(pid=members.own_call().pid, xdata={"gfid-req": gfid}), loc)
