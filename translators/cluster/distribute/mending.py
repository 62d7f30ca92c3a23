"""Heal a directory: a copy is missing or stale because its child was offline, or the layout has a gap.

As in GlusterFS, the client that looks up the directory does this.
"""

from __future__ import annotations

from collections.abc import Mapping

from volgraph.graph import NULL_GFID, Gfid, Iatt, Loc, NewAttributes, State, Translator, XattropKind

from .children import MDS_KEY, Children
from .copies import NO_CHANGE_MISSED, Copies, ask_for_copies, changes_missed, rights
from .half_renamed import finish_rename, gfid_at
from .layouts import LAYOUT_KEY, NO_RANGE, REPAIRED, child_for, is_complete, new_layout
from .locking import layout_lock, locked, name_locks
from .name_hash import hash_of

ON_ALL_COPIES = ("user.", "security.", "system.posix_acl_")
"""Prefixes of the xattrs that are kept equal on all copies."""
QUOTA_LIMITS = ("trusted.glusterfs.quota.limit-set", "trusted.glusterfs.quota.limit-objects")
"""A new copy of a directory also gets these. Without them its brick would let every client exceed the quota."""


async def mend(children: Children, loc: Loc, copies: Copies, *, wait: bool) -> None:
    """Heal a directory. This takes locks, so it must run in the graph's tasks.

    Unless `wait` is true, raise EAGAIN if another client holds one of the locks.
    """
    if copies.missing:
        await finish_rename(children, loc, copies, wait=wait)
        await _make_missing(children, loc, copies, wait)
    counts = copies.counts
    if counts is None:
        return
    right = copies.replies[counts].iatt
    for child, reply in copies.replies.items():
        if rights(reply.iatt) != rights(right):
            await _give_rights(children, child, right)
    if copies.everyone_answered:
        if copies.lack_xattrs:
            await _copy_xattrs(children, copies, counts)
        if not is_complete(copies.layout):
            await settle_layout(children, copies.gfid, REPAIRED, counts, wait=wait)


def _place(loc: Loc) -> Loc:
    """Return `loc` without its expected gfid."""
    return Loc(parent=loc.parent, name=loc.name)


def _hashed(children: Children, loc: Loc) -> Translator | None:
    """Return the hashed child of a name, or None if the layout of its parent is not cached."""
    above = children.known.known(loc.parent)
    if above is None or above.layout is None:
        return None
    return child_for(above.layout, children.hash_of(loc.name))


async def _make_missing(children: Children, loc: Loc, copies: Copies, wait: bool) -> None:
    """Create a directory where it is missing, unless another client is removing it. Its name must be known."""
    gfid, known = copies.gfid, children.known[copies.gfid]
    place = _place(loc) if loc.named else Loc(parent=known.parent or NULL_GFID, name=known.name)
    hashed = _hashed(children, place)
    if hashed is None or hashed.state is not State.UP:
        return
    async with locked(children, *name_locks(hashed, place.parent, place.name), wait=wait):
        now = await ask_for_copies(children, children.own_call(), place, {})
        if now.gfid != gfid:
            return
        source = now.counts or next(iter(now.replies))
        right, xattrs = now.replies[source].iatt, await _xattrs(children, source, gfid)
        limits = await _quota_limits(children, source, gfid)
        for child in now.missing:
            if await gfid_at(children, child, Loc(gfid)) == gfid:
                continue  # it has another name there; a GlusterFS brick would create a second one, hiding the files
            await child.mkdir(children.own_call({"gfid-req": gfid}), place, right.mode & 0o7777, 0)
            await _give_rights(children, child, right)
            await child.setxattr(children.own_call(), Loc(gfid), {**xattrs, LAYOUT_KEY: NO_RANGE.pack()})
            for key, limit in limits.items():
                await child.setxattr(children.own_call(), Loc(gfid), {key: limit})
        if now.everyone_answered and not now.are_marked:  # the missing copy was the MDS copy
            await source.setxattr(children.own_call(), Loc(gfid), {MDS_KEY: NO_CHANGE_MISSED})


async def _give_rights(children: Children, child: Translator, right: Iatt) -> None:
    """Set a copy's mode, owner and times. Without the times, a new copy would show a change that never happened."""
    new = NewAttributes(right.mode & 0o7777, right.uid, right.gid, None, right.atime_ns, right.mtime_ns)
    await child.setattr(children.own_call(), Loc(right.gfid), new)


async def _xattrs(children: Children, child: Translator, gfid: Gfid) -> Mapping[str, bytes]:
    values = (await child.getxattr(children.own_call(), Loc(gfid), None)).values
    return {key: value for key, value in values.items() if key.startswith(ON_ALL_COPIES)}


async def _quota_limits(children: Children, child: Translator, gfid: Gfid) -> Mapping[str, bytes]:
    """Return a directory's quota limits. A brick reports them only if they are requested by name."""
    told = (await child.lookup(children.own_call(dict.fromkeys(QUOTA_LIMITS, 0)), Loc(gfid))).xdata or {}
    return {key: bytes(told[key]) for key in QUOTA_LIMITS if key in told}


async def _copy_xattrs(children: Children, copies: Copies, source: Translator) -> None:
    gfid = copies.gfid
    wanted = await _xattrs(children, source, gfid)
    for child in copies.replies:
        if child is source:
            continue
        present = await _xattrs(children, child, gfid)
        for key in present.keys() - wanted.keys():
            await child.removexattr(children.own_call(), Loc(gfid), key)
        if wanted != present:
            await child.setxattr(children.own_call(), Loc(gfid), wanted)
    await count_missed(children, source, gfid, -changes_missed(copies.replies[source]))


async def count_missed(children: Children, counts: Translator, directory: Gfid, change: int) -> None:
    """Add `change` to the `MDS_KEY` counter, which is zero if all copies have the same xattrs."""
    added = {MDS_KEY: (change % (1 << 32)).to_bytes(4, "big")}
    await counts.xattrop(children.own_call(), Loc(directory), XattropKind.ADD_ARRAY, added)


async def settle_layout(
    children: Children, directory: Gfid, number: int, counts: Translator, *, wait: bool = True
) -> None:
    """Write a new layout for a directory, unless it has a complete one. An offline child gets no range."""
    async with locked(children, layout_lock(counts, directory), wait=wait):
        copies = await ask_for_copies(children, children.own_call(), Loc(directory), {})
        layout = copies.layout
        if not is_complete(layout):
            await children.room.ask(children.own_call())
            taking = [child for child in copies.replies if child not in children.leaving] or [*copies.replies]
            taking = [child for child in taking if not children.room.is_full(child)] or taking
            sizes = {child: children.room.size(child) for child in taking}
            layout = new_layout(sizes, hash_of(directory) % len(taking), number)
            for child in copies.replies:
                part = layout.get(child, NO_RANGE)
                await child.setxattr(children.own_call(), Loc(directory), {LAYOUT_KEY: part.pack()})
        children.known[directory].layout = layout
