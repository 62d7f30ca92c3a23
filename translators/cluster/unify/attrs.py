"""Object attributes: merging the replies of the namespace and the children, and keeping their ACLs equal.

The functions that merge replies are pure. In them, `entry` is always the namespace's reply for an object, and `held`
the reply of the file's data child.
"""

import errno
import stat
from collections.abc import Awaitable, Iterable, Mapping, Sequence

from volgraph.graph import Acknowledged, Call, Gfid, Iatt, Loc, LookedUp, Outcome, Translator, Xdata, fail, fan_out
from volgraph.graph.errors import ABSENT, DAMAGED
from volgraph.graph.status.text import prose_list
from volgraph.translators.storage.permissions import ACCESS, DEFAULT

from .members import Members

LACKING = frozenset((*ABSENT, errno.ENOTDIR))
"""The errors of a node that lacks an object. ENOTDIR: the node has a file in place of the parent directory."""

NOT_OURS = LACKING | {errno.ENODATA}
"""Adds ENODATA: the node has an object without a gfid under this name, which was created out of band."""

NO_SPACE = frozenset((errno.ENOSPC, errno.EDQUOT))
"""The errors of a full disk.

Every directory is on all disks. A full disk must not make a mkdir fail on the others, so it gets the directory later.
"""

SET_ID = stat.S_ISUID | stat.S_ISGID
"""A write clears these bits on the data child only. So they count only if the namespace and that child have them."""

CORRUPT_ENTRY = "the file system reports it as corrupt; unmount the disk, run fsck, and mount it again"

PARENT_LOCKS = "glusterfs.parent-entrylk"


# --- merging attributes -----------------------------------------------------------------------------------------------


def merged(entry: Iatt, held: Iatt) -> Iatt:
    """Return the attributes of a file: mode and owner from the namespace, the rest from the data child."""
    one, other = entry.st, held.st  # hot path: runs for every file in a listing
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
    """Like `merged`, for replies that may omit attributes."""
    return held if entry is None or held is None else merged(entry, held)


def merged_xdata(entry: Xdata | None, held: Xdata | None) -> Xdata | None:
    """Return the xdata for the lookup of a file: the data child's, with the entry locks reported by the namespace."""
    if entry is not None and PARENT_LOCKS in entry:
        return {**(held or {}), PARENT_LOCKS: entry[PARENT_LOCKS]}
    return held


# --- identifying the data child ---------------------------------------------------------------------------------------


def only_data_child(gfid: Gfid, outcomes: Sequence[Outcome[LookedUp]]) -> Outcome[LookedUp] | None:
    """Return the only outcome that has this gfid, or None if every child certainly lacks the object.

    Raise EIO if two children have the object. Raise ENOTCONN or EIO if only a child that is down or failing may have
    it.
    """
    data_children = [outcome for outcome in outcomes if outcome.value is not None and outcome.value.iatt.gfid == gfid]
    if len(data_children) > 1:
        names = prose_list(data_child.child.name for data_child in data_children)
        raise fail(errno.EIO, f"{gfid.text} is duplicated on {names}")
    if data_children:
        return data_children[0]
    require_conclusive(outcomes)
    return None


def require_conclusive(outcomes: Iterable[Outcome[LookedUp]]) -> None:
    """Raise if a child's reply is inconclusive: ENOTCONN if the child is down, EIO if it failed."""
    unsure = [outcome for outcome in outcomes if outcome.errno not in NOT_OURS and not outcome.ok]
    down = [outcome.child.name for outcome in unsure if outcome.errno == errno.ENOTCONN]
    if down:
        raise fail(errno.ENOTCONN, f"the object may be on an offline child: {', '.join(down)}")
    for outcome in unsure:
        why = CORRUPT_ENTRY if outcome.errno in DAMAGED else outcome.error
        raise fail(errno.EIO, f"{outcome.child.name}: {why}") from outcome.error


def of_same_type(entry: Iatt, data_child: Outcome[LookedUp]) -> LookedUp:
    """Return the data child's reply. Raise EIO if the file type differs from that in the namespace."""
    assert data_child.value is not None
    if data_child.value.iatt.kind != entry.kind:
        raise differing_type(entry, data_child.child.name)
    return data_child.value


def differing_type(entry: Iatt, child: str) -> OSError:
    return fail(errno.EIO, f"{entry.gfid.text} has a different type on {child} than in the namespace")


# --- POSIX ACLs -------------------------------------------------------------------------------------------------------
# An ACL is evaluated together with mode and owner, so it is stored wherever they are. A file's ACL is on its data child
# and in the namespace. A directory's ACLs are in the namespace and on all children, where new files inherit the default
# ACL.

KEYS = frozenset((ACCESS, DEFAULT))
type Lists = Mapping[str, bytes | None]
"""ACL values by xattr key; None for an ACL that is absent."""


async def set_everywhere(
    members: Members, call: Call, place: Translator, gfid: Gfid, at_place: Awaitable[Acknowledged], lists: Lists
) -> Acknowledged:
    """Await `at_place`, which changes the ACLs on `place`, then apply `lists` to the other members that store them."""
    reply = await at_place
    not_quarantined = [child for child in members.children if child.name not in members.quarantined]
    others = not_quarantined if place is members.namespace else [members.namespace]
    outcomes = await _follow(others, call.with_xdata(None), gfid, lists)
    failed = [each.error for each in outcomes if each.error is not None and each.errno not in LACKING]
    if failed and place is not members.namespace:
        raise failed[0]
    if failed:
        members.inodes[gfid].compared = -1  # the next lookup repairs it
    return reply


async def _follow(nodes: Sequence[Translator], call: Call, gfid: Gfid, lists: Lists) -> list[Outcome[Acknowledged]]:
    values = {key: value for key, value in lists.items() if value is not None}
    found = await fan_out(nodes, Translator.setxattr, call, Loc(gfid), values) if values else []
    for key in lists.keys() - values.keys():
        found += [
            each
            for each in await fan_out(nodes, Translator.removexattr, call, Loc(gfid), key)
            if each.errno != errno.ENODATA
        ]
    return found


async def heal(members: Members, entry: LookedUp, outcomes: Iterable[Outcome[LookedUp]]) -> None:
    """Copy a directory's ACLs from the namespace to each child on which they differ.

    `entry` and `outcomes` are the replies of the namespace and the children to a lookup that requested `KEYS`.
    """
    wanted = acls_in(entry.xdata)
    for outcome in outcomes:
        if outcome.value is not None and acls_in(outcome.value.xdata) != wanted:
            await _follow([outcome.child], members.own_call(), entry.iatt.gfid, wanted)


def acls_in(xdata: Mapping[str, object] | None) -> Lists:
    found = xdata or {}
    return {key: value if isinstance(value := found.get(key), bytes) else None for key in KEYS}
