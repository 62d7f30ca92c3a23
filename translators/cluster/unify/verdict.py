"""What the answers of the namespace and the children mean together, as pure functions.

`entry` is always the namespace's answer about an object, `held` the answer of the child that holds the file.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Iterable, Sequence

from volgraph.graph import Gfid, Iatt, LookedUp, Outcome, Xdata, fail
from volgraph.graph.errors import DAMAGED

ABSENT = frozenset((errno.ENOENT, errno.ESTALE, errno.ENOTDIR))
"""The errnos of a node that lacks an object. ENOTDIR: the node has a file in the place of the object's directory."""

NOT_OURS = ABSENT | {errno.ENODATA}
"""ENODATA: at this name the node has an object without a gfid, which another program has made."""

NO_ROOM = frozenset((errno.ENOSPC, errno.EDQUOT))
"""The errnos of a full disk. Each directory is on all disks: a full one must not keep the others from getting a new
one, and gets it later."""

SET_ID = stat.S_ISUID | stat.S_ISGID
"""A write takes these bits from a file, and only its holder sees the write. So a file has them only if both have."""

DAMAGED_THERE = "the disk finds it damaged: unmount the disk, repair it with fsck, and mount it again"

PARENT_LOCKS = "glusterfs.parent-entrylk"


# --- attributes --------------------------------------------------------------------------------------------------


def merged(entry: Iatt, held: Iatt) -> Iatt:
    """The attributes of a file: mode and owner from the namespace, the rest from the holder."""
    one, other = entry.st, held.st  # each file of a listing comes here
    if (
        one.st_mode == other.st_mode
        and one.st_uid == other.st_uid
        and one.st_gid == other.st_gid
        and one.st_nlink - entry.links_hidden <= other.st_nlink - held.links_hidden
    ):
        return held
    mode = entry.mode & ~(SET_ID & ~held.mode)
    return held.replaced(mode=mode, uid=entry.uid, gid=entry.gid, nlink=max(entry.nlink, held.nlink))


def merged_or_none(entry: Iatt | None, held: Iatt | None) -> Iatt | None:
    """The same for replies that may leave attributes out."""
    return held if entry is None or held is None else merged(entry, held)


def merged_xdata(entry: Xdata | None, held: Xdata | None) -> Xdata | None:
    """The xdata of a file's lookup: the holder's, but the locks on the name are the namespace's."""
    if entry is not None and PARENT_LOCKS in entry:
        return {**(held or {}), PARENT_LOCKS: entry[PARENT_LOCKS]}
    return held


# --- which child has an object -----------------------------------------------------------------------------------


def only_holder(gfid: Gfid, outcomes: Sequence[Outcome[LookedUp]]) -> Outcome[LookedUp] | None:
    """The one answer that is about this gfid; None if every child is sure to lack the object.

    EIO if two children have the object. ENOTCONN or EIO if only a child that is down or fails may have it.
    """
    holders = [outcome for outcome in outcomes if outcome.value is not None and outcome.value.iatt.gfid == gfid]
    if len(holders) > 1:
        names = " and ".join(holder.child.name for holder in holders)
        raise fail(errno.EIO, f"{gfid.text} is on {names}: a file belongs on one child")
    if holders:
        return holders[0]
    require_sure(outcomes)
    return None


def require_sure(outcomes: Iterable[Outcome[LookedUp]]) -> None:
    """Raise if a child may have an object without saying so: ENOTCONN for one that is down, EIO for one that fails."""
    unsure = [outcome for outcome in outcomes if outcome.errno not in NOT_OURS and not outcome.ok]
    down = [outcome.child.name for outcome in unsure if outcome.errno == errno.ENOTCONN]
    if down:
        raise fail(errno.ENOTCONN, f"down, and may have the object: {', '.join(down)}")
    for outcome in unsure:
        why = DAMAGED_THERE if outcome.errno in DAMAGED else outcome.error
        raise fail(errno.EIO, f"{outcome.child.name}: {why}") from outcome.error


def of_same_type(entry: Iatt, holder: Outcome[LookedUp]) -> LookedUp:
    """The holder's answer. EIO if the file has another type there than in the namespace."""
    assert holder.value is not None
    if holder.value.iatt.kind != entry.kind:
        raise differing_type(entry, holder.child.name)
    return holder.value


def differing_type(entry: Iatt, child: str) -> OSError:
    return fail(errno.EIO, f"{entry.gfid.text} has another type on {child} than in the namespace")
