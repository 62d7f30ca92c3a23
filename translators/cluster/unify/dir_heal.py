"""Directory heal: recreate missing directories, move misplaced ones, and find objects in `lost+found`.

Every directory exists on all children. A lookup recreates those that a child lacks, for example after its disk was
replaced. Only directories are created, never files, and only those that the namespace has. So nothing that a client
removed is resurrected.
"""

import errno
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from attrs import define, field

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    ROOT_LOC,
    Call,
    Gfid,
    Iatt,
    Loc,
    LookedUp,
    NewAttributes,
    Outcome,
    Translator,
    fan_out,
)
from volgraph.graph.errors import DAMAGED, UNUSABLE
from volgraph.graph.helpers import entries_of
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.status import refusal
from volgraph.translators.cluster.access import Access

from . import attrs, problems
from .access import is_foreign_group, is_incomplete, join_access, keeping_mtime, lookup_access
from .attrs import CORRUPT_ENTRY, LACKING, differing_type
from .backlog import free_names, is_at, put_directory
from .intents import locked, only_for
from .locate import entry_at
from .members import Members
from .membership import read_flags
from .mirrors import staleness
from .ondisk import LOST_AND_FOUND, is_empty
from .scheduler import LEAST_FREE
from .transaction import change_names

log = get_logger("unify")


async def compare(members: Members, loc: Loc, entry: Iatt) -> None:
    """Make sure that all children have this directory, with the mode and owner that it has in the namespace.

    This runs once per epoch, as a child can miss changes only while it is down. If the heal fails, the next lookup
    retries. The mode and owner of the root are up to the administrator of each brick.
    """
    state, epoch = members.inodes[entry.gfid], members.epoch
    if state.compared == epoch:
        return
    up, asked = members.children_up, members.own_call(dict.fromkeys(attrs.KEYS, 0))
    outcomes = await fan_out(up, Translator.lookup, asked, Loc(entry.gfid))
    missing, own = _missing(entry, outcomes), await lookup_access(members, members.namespace, entry.gfid)
    unjoined = await _unjoined(members, own, outcomes)
    if entry.gfid == ROOT_GFID:  # only an adoption joins the roots
        outcomes = [each for each in outcomes if each.child not in unjoined]
    elif unjoined or (missing and loc.named) or _differing(own.iatt, outcomes):
        await members.tasks.start(_heal(members, loc, own.iatt, missing, unjoined, outcomes))
        outcomes = await fan_out(up, Translator.lookup, asked, Loc(entry.gfid))
        own = await lookup_access(members, members.namespace, entry.gfid)
    await attrs.heal(members, own, outcomes)
    if len(outcomes) == len(up) and all(outcome.ok for outcome in outcomes):
        state.compared = epoch


async def _unjoined(members: Members, own: LookedUp, outcomes: Sequence[Outcome[LookedUp]]) -> list[Translator]:
    """Return the children whose permissions for a directory await adoption, and so must not be overwritten."""
    if is_incomplete(members, own):
        members.require_up(*members.children)  # only one of them has the permissions
        return [each.child for each in outcomes if each.errno not in LACKING]
    others = [each.child for each in outcomes if each.value is not None and Access.of(each.value) != Access.of(own)]
    if others:
        await read_flags(members)
    unadopted = filter(members.is_unadopted, others)
    return [child for child in unadopted if not await is_empty(child, members.own_call(), own.iatt.gfid)]


async def explained(members: Members, child: Translator, directory: Gfid, error: OSError) -> OSError:
    """Return the error to report for a child that failed to create an entry in `directory`.

    A full disk gets a new directory only once it has free space again. Until then it returns ESTALE, which means
    nothing to a user, so ENOSPC is returned instead.
    """
    if error.errno not in LACKING:
        return error
    with best_effort(log):
        (there,) = await fan_out((child,), Translator.lookup, members.own_call(), Loc(directory))
        is_lacking = there.errno in LACKING and await is_at(members, members.namespace, directory, Loc(directory))
        if is_lacking and await _is_full(members, child):
            balance = problems.run("to free space on it", "balance")
            return refusal(errno.ENOSPC, f"{child.name} has no space for the directory", balance)
    return error


async def _is_full(members: Members, child: Translator) -> bool:
    space = await child.statfs(members.own_call(), ROOT_LOC)
    return space.room <= space.blocks * space.frsize * LEAST_FREE


def _missing(entry: Iatt, outcomes: Sequence[Outcome[LookedUp]]) -> list[Translator]:
    """Return the children that lack the directory. Raise EIO if a child has a file with the directory's gfid."""
    for outcome in outcomes:
        if outcome.value is not None and not outcome.value.iatt.is_dir:
            raise differing_type(entry, outcome.child.name)
    return [outcome.child for outcome in outcomes if outcome.errno in LACKING]


def _differing(entry: Iatt, outcomes: Sequence[Outcome[LookedUp]]) -> dict[Translator, NewAttributes]:
    """Return the children on which the directory has the wrong mode or owner, each with the right ones."""
    held = {outcome.child: outcome.value.iatt for outcome in outcomes if outcome.value is not None}
    wanted = {child: _wanted(entry, child, iatt) for child, iatt in held.items()}
    return {child: new for child, new in wanted.items() if new != _mode_and_owner(held[child])}


def _mode_and_owner(iatt: Iatt) -> NewAttributes:
    return NewAttributes(mode=stat.S_IMODE(iatt.mode), uid=iatt.uid, gid=iatt.gid)


def _wanted(entry: Iatt, child: Translator, held: Iatt) -> NewAttributes:
    """Return the mode and owner that a child's directory should have.

    It keeps a group that this process is not in. The namespace cannot record that group (see `access`), and the process
    could not give it back.
    """
    keeps_group = is_foreign_group(child, held.gid)
    return NewAttributes(mode=stat.S_IMODE(entry.mode), uid=entry.uid, gid=held.gid if keeps_group else entry.gid)


async def _heal(
    members: Members,
    loc: Loc,
    entry: Iatt,
    missing: Sequence[Translator],
    unjoined: Sequence[Translator],
    outcomes: Sequence[Outcome[LookedUp]],
) -> None:
    for child in unjoined:
        await join_access(members, child, loc, entry.gfid)
    if missing and loc.named:
        await change_names(members, (loc,), lambda: heal_missing(members, loc, entry))
    joined = (await members.namespace.lookup(members.own_call(), Loc(entry.gfid))).iatt
    for child, wanted in _differing(joined, outcomes).items():
        with best_effort(log):
            await child.setattr(members.own_call(), Loc(entry.gfid), wanted)
            rule = "they differed from the namespace"
            await members.decisions.repair(child, loc, "set the mode and owner of", rule)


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
    async with keeping_mtime(members, missing if members.adoption_unfinished else (), loc.parent):
        made = await fan_out(missing, Translator.mkdir, call, here, stat.S_IMODE(entry.mode), 0)
    for outcome in made:
        if outcome.errno == errno.EEXIST:
            await put_directory(members, outcome, call, here, stat.S_IMODE(entry.mode), 0)
            entry = (await members.namespace.lookup(members.own_call(), Loc(entry.gfid))).iatt
    wanted = NewAttributes(mode=stat.S_IMODE(entry.mode), uid=entry.uid, gid=entry.gid, mtime_ns=entry.mtime_ns)
    await fan_out(
        [each.child for each in made if each.ok], Translator.setattr, members.own_call(), Loc(entry.gfid), wanted
    )


# --- misplaced directories --------------------------------------------------------------------------------------------
# Move directories that a child has at an old path, for example after it was restored from a backup.
#
# Files are found by the gfid of their directory, so they are readable in the meantime. But the old parent directory
# cannot be removed, and the child cannot be drained.


class MissingDirectory(NamedTuple):
    """A directory that a child lacks at its place in the namespace."""

    child: Translator
    gfid: Gfid
    loc: Loc
    path: bytes


@define
class MisplacedDirectories:
    """The misplaced directories seen during one walk."""

    members: Members
    found: dict[tuple[Translator, Gfid], Loc] = field(factory=dict)
    """The actual location of each directory that a child has in another place than the namespace."""
    wanted: list[MissingDirectory] = field(factory=list)
    """Parents come first, so no directory is moved into itself."""

    async def move(self, failed: Callable[[bytes, Translator, OSError], object]) -> bool:
        """Move the misplaced directories, and return whether there were any.

        If so, another walk may find more, and it recreates the empty directories that were removed to free a name.
        """
        misplaced = [
            each for each in self.wanted if (each.child, each.gfid) in self.found and not staleness(each.child)
        ]
        for child, gfid, new, path in misplaced:
            self.members.inodes[gfid].compared = -1
            try:
                await self._move(child, gfid, new)
            except OSError as error:
                failed(path, child, await explained(self.members, child, new.parent, error))
        return bool(misplaced)

    async def _move(self, child: Translator, gfid: Gfid, new: Loc) -> None:
        members, old = self.members, self.found[child, gfid]
        async with locked(members, (old, new)):
            if await is_at(members, members.namespace, gfid, new) and await is_at(members, child, gfid, old):
                for aside in await free_names(members, (child,), new, (gfid,)):  # it may be misplaced as well
                    other = (await child.lookup(members.own_call(), aside)).iatt.gfid
                    self.found[child, other] = aside
                await child.rename(only_for(members, NULL_GFID, gfid), self.found[child, gfid], new)
                await members.decisions.repair(child, new, "moved a directory to", "the namespace has it there")


# --- objects in lost+found --------------------------------------------------------------------------------------------
# Find objects that fsck has moved to the `lost+found` of a disk.
#
# Such an object has lost its name on the disk, but not its gfid. The namespace still has the name, so a heal moves the
# object back. Until then the files in such a directory remain readable, and a drain that overlooked them would report
# the disk as empty.

UNREADABLE = dict(UNUSABLE) | dict.fromkeys(DAMAGED, CORRUPT_ENTRY)
"""The lookup errors that concern a single entry, each with its explanation."""
NOT_OURS = frozenset((errno.ENODATA, errno.EACCES))
"""The lookup errors for a disk's own `lost+found`: it has no gfid, or only root can read it."""


async def unreadable_errno(members: Members, child: Translator, loc: Loc) -> int | None:
    """Return the key in `UNREADABLE` if a child's entry is corrupt or unusable, or None if it is neither."""
    (there,) = await fan_out((child,), Translator.lookup, members.own_call(), loc)
    return there.errno if there.errno in UNREADABLE else None


async def lost_and_found_objects(members: Members, child: Translator) -> list[tuple[Loc, Iatt]]:
    """Return the objects in the child's `lost+found` that belong to the volume; none if access is denied."""
    found, call = list[tuple[Loc, Iatt]](), members.own_call()
    # Listing the directory needs a gfid. Do not assign one on a full disk: storing it would fail, and so would later
    # listings of the root.
    has_space = (await child.statfs(call, ROOT_LOC)).room
    asking = Call(pid=call.pid, xdata={"gfid-req": members.unify.seams.new_gfid()} if has_space else None)
    (there,) = await fan_out((child,), Translator.lookup, asking, LOST_AND_FOUND)
    if there.errno in (errno.ENOENT, errno.ENODATA):
        return found
    with suppress(NotADirectoryError, PermissionError):
        directory = there.reply.iatt.gfid
        if not await is_at(
            members, members.namespace, directory, Loc(directory)
        ):  # otherwise it is an ordinary directory
            for entry in await entries_of(child, call, directory, True):
                if (iatt := entry.iatt) and await is_at(members, members.namespace, iatt.gfid, Loc(iatt.gfid)):
                    found.append((Loc(parent=directory, name=entry.name), iatt))
    return found
