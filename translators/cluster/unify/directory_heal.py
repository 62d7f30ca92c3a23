"""Recreate on lookup the directories that a child lacks, for example after its disk was replaced.

Every directory exists on all children. Only directories are created, never files, and only those that the namespace
has. So nothing that a client removed is resurrected.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Sequence
from contextlib import suppress

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Gfid,
    Iatt,
    Loc,
    LookedUp,
    NewAttributes,
    Outcome,
    Translator,
    fail,
    fan_out,
)

from . import access_lists
from .holders import entry_at
from .members import Members
from .paying import is_at
from .schedulers import LEAST_FREE
from .strays import put_directory
from .transaction import change_names
from .verdict import ABSENT, differing_type


async def compare(members: Members, loc: Loc, entry: Iatt) -> None:
    """Make sure that all children have this directory, with the mode and owner that it has in the namespace.

    This runs once per epoch, as a child can miss changes only while it is down. If the heal fails, the next lookup
    retries.
    """
    state, generation = members.inodes[entry.gfid], members.generation
    if state.compared == generation:
        return
    up, asked = members.children_up, members.own_call(dict.fromkeys(access_lists.KEYS, 0))
    outcomes = await fan_out(up, Translator.lookup, asked, Loc(entry.gfid))
    missing, differing = _missing(entry, outcomes), _differing(entry, outcomes)
    if (missing and loc.named) or differing:
        await members.tasks.start(_heal(members, loc, entry, missing, differing))
        outcomes = await fan_out(up, Translator.lookup, asked, Loc(entry.gfid))
    await access_lists.heal(members, entry.gfid, outcomes)
    if all(outcome.ok for outcome in outcomes):
        state.compared = generation


async def explained(members: Members, child: Translator, directory: Gfid, error: OSError) -> OSError:
    """Return the error to report for a child that failed to create an entry in `directory`.

    A full disk gets a new directory only once it has free space again. Until then it returns ESTALE, which means
    nothing to a user, so ENOSPC is returned instead.
    """
    if error.errno not in ABSENT:
        return error
    with suppress(OSError):
        (there,) = await fan_out((child,), Translator.lookup, members.own_call(), Loc(directory))
        is_lacking = there.errno in ABSENT and await is_at(members, members.namespace, directory, Loc(directory))
        if is_lacking and await _is_full(members, child):
            return fail(errno.ENOSPC, f"{child.name} has no room for the directory (balance makes some)")
    return error


async def _is_full(members: Members, child: Translator) -> bool:
    space = await child.statfs(members.own_call(), ROOT_LOC)
    return space.room <= space.blocks * space.frsize * LEAST_FREE


def _missing(entry: Iatt, outcomes: Sequence[Outcome[LookedUp]]) -> list[Translator]:
    """Return the children that lack the directory. Raise EIO if a child has a file with the directory's gfid."""
    for outcome in outcomes:
        if outcome.value is not None and not outcome.value.iatt.is_dir:
            raise differing_type(entry, outcome.child.name)
    return [outcome.child for outcome in outcomes if outcome.errno in ABSENT]


def _differing(entry: Iatt, outcomes: Sequence[Outcome[LookedUp]]) -> list[Translator]:
    """Return the children on which the directory has a different mode or owner.

    The root is exempt: its mode and owner are up to the administrator of each brick.
    """
    if entry.gfid == ROOT_GFID:
        return []
    return [
        outcome.child
        for outcome in outcomes
        if outcome.value is not None and _mode_and_owner(outcome.value.iatt) != _mode_and_owner(entry)
    ]


def _mode_and_owner(iatt: Iatt) -> NewAttributes:
    return NewAttributes(mode=stat.S_IMODE(iatt.mode), uid=iatt.uid, gid=iatt.gid)


async def _heal(
    members: Members, loc: Loc, entry: Iatt, missing: list[Translator], differing: list[Translator]
) -> None:
    await fan_out(differing, Translator.setattr, members.own_call(), Loc(entry.gfid), _mode_and_owner(entry))
    if missing and loc.named:
        await change_names(members, (loc,), lambda: heal_missing(members, loc, entry))


async def heal_missing(members: Members, loc: Loc, entry: Iatt) -> None:
    """Create a directory on the children that lack it, if the namespace still has it under this name.

    The caller holds the entry lock.
    """
    here = Loc(parent=loc.parent, name=loc.name)
    if (await entry_at(members, members.own_call(), here)).iatt.gfid != entry.gfid:
        return
    outcomes = await members.ask_children(Translator.lookup, members.own_call(), Loc(entry.gfid))
    missing = _missing(entry, outcomes)
    call = members.own_call({"gfid-req": entry.gfid})
    for outcome in await fan_out(missing, Translator.mkdir, call, here, stat.S_IMODE(entry.mode), 0):
        if outcome.errno == errno.EEXIST:
            await put_directory(members, outcome, call, here, stat.S_IMODE(entry.mode), 0)
    await fan_out(missing, Translator.setattr, members.own_call(), Loc(entry.gfid), _mode_and_owner(entry))
