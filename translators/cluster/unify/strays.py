"""A stray is on a child, and the namespace does not know it: a person has put it there, or a power loss has brought it
back. It must not block a name. Where a new object needs its name, the stray is renamed, and nothing is overwritten."""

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
    """`lost+found` belongs to the file system of a disk. It is no stray."""
    return loc.parent == ROOT_GFID and loc.name in NO_FILES


async def in_free_place(members: Members, child: Translator, loc: Loc, work: Callable[[], Awaitable[R]]) -> R:
    """Run a step that makes something at a name of this child. A stray that stands there is renamed."""
    try:
        return await work()
    except FileExistsError:
        await make_way(members, child, loc)
    return await work()


async def free_names(
    members: Members, children: Sequence[Translator], loc: Loc, ours: Collection[Gfid] = ()
) -> list[Loc]:
    """Rename what stands at this name on these children, unless it is one of `ours`. A rename would replace it. Returns
    the new names."""
    found: list[Loc | None] = []
    for outcome in await fan_out(children, Translator.lookup, members.own_call(), loc):
        if outcome.errno == errno.ENODATA or (outcome.value is not None and outcome.value.iatt.gfid not in ours):
            found.append(await make_way(members, outcome.child, loc))
    return [each for each in found if each is not None]


async def make_way(members: Members, child: Translator, loc: Loc) -> Loc | None:
    """Rename what stands at a name of this child: `film.mkv` becomes `film.from-b.mkv`. Returns the new name. An empty
    directory is removed, and so is the old copy of a file that has moved to another child."""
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
    """A name that tells where the object is from, and is not taken."""
    number = 1
    while True:
        candidate = with_tag(name, f".from-{child}{'' if number == 1 else f'-{number}'}")
        if candidate not in taken:
            return candidate
        number += 1


async def put_directory(members: Members, refused: Outcome[Made], call: Call, loc: Loc, mode: int, umask: int) -> None:
    """Make a directory on a child that has answered EEXIST, and change its outcome. A directory that a person has made
    there becomes the volume's, with all that is in it. Anything else is renamed."""
    child, gfid = refused.child, call.asked("gfid-req")
    assert isinstance(gfid, bytes)
    try:
        if not await _taken_over(members, child, loc, Gfid(gfid)):
            refused.value = await in_free_place(members, child, loc, lambda: child.mkdir(call, loc, mode, umask))
        refused.error = None
    except OSError as error:
        refused.error = error


async def _taken_over(members: Members, child: Translator, loc: Loc, gfid: Gfid) -> bool:
    """If a directory has no gfid, as a person has made it, it gets this one. False if something else stands there."""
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
    """Give the object a gfid if it has none."""
    with suppress(OSError):
        await child.lookup(Call(pid=members.own_call().pid, xdata={"gfid-req": gfid}), loc)
