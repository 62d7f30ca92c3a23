"""Directory lookup and heal: recover interrupted renames, and repair copies and layouts.

As in GlusterFS, the client that looks up a directory heals it.

If a client crashes, its directory rename may have reached only some children. The hashed child of a name is the first
to gain that name and the first to lose it, so it shows which name is right. A lookup of either name completes or rolls
back the rename.
"""

import errno
from collections.abc import Mapping

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    Call,
    Gfid,
    Iatt,
    Loc,
    LookedUp,
    NewAttributes,
    State,
    Translator,
    XattropKind,
    fail,
    host,
)
from volgraph.graph.errors import ABSENT
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.xattr_names import HOST_XATTRS
from volgraph.graph.xdata import PATH_KEY

from .layout import LAYOUT_KEY, NO_RANGE, REPAIRED, Layout, child_for, hash_of, is_complete, new_layout
from .locks import holds_locks, layout_lock, locked, name_locks
from .members import (
    MDS_KEY,
    NO_CHANGE_MISSED,
    Answers,
    Children,
    Copies,
    changes_missed,
    lookup_copies,
    permissions,
)

log = get_logger("distribute")

NO_PATH = (errno.ENODATA, errno.EOPNOTSUPP, errno.EINVAL, errno.EPERM, errno.EACCES)
"""The errors of a child that does not report paths to this client."""


async def finish_rename(children: Children, loc: Loc, replicas: Copies, *, wait: bool) -> None:
    """Give a directory a single name again, if the children that lack it at `loc` have it elsewhere.

    Unless `wait` is true, raise EAGAIN if another client holds one of the locks.
    """
    if not loc.named:
        return
    one, gfid = Loc(parent=loc.parent, name=loc.name), replicas.gfid
    places = [await _place_on(children, child, gfid) for child in replicas.missing]
    other = next((place for place in places if place not in (None, one)), None)
    if other is None:
        return
    hashed = [(place, await _look_up_hashed(children, place)) for place in (one, other)]
    locks = [lock for place, child in hashed if child for lock in name_locks(child, place.parent, place.name)]
    async with locked(children, *locks, wait=wait):
        at_one, at_other = [
            [child for child in children.up if await gfid_at(children, child, place) == gfid] for place in (one, other)
        ]
        if not at_one or not at_other:
            return  # the rename was still in progress in another client
        right, wrong, to_move = (one, other, at_other) if hashed[0][1] in at_one else (other, one, at_one)
        for child in to_move:
            await _rename_on(children, child, wrong, right)
            rule = f"recovery of an interrupted rename; it is now {host.fsdecode(right.name)}"
            await children.decisions.repair(child, wrong, "renamed", rule)


async def _rename_on(children: Children, child: Translator, wrong: Loc, right: Loc) -> None:
    """Rename a directory on one child.

    A GlusterFS client may have created an empty directory under one of the names, taking it to be missing there. That
    one is replaced, whichever name it has.
    """
    try:
        await child.rename(children.own_call(), wrong, right)
    except OSError as error:
        if error.errno not in {errno.ENOTEMPTY, errno.EEXIST}:
            raise
        await child.rename(children.own_call(), right, wrong)
        await child.rename(children.own_call(), wrong, right)


async def gfid_at(children: Children, child: Translator, loc: Loc) -> Gfid | None:
    """Return the gfid at `loc` on a child, or None if there is nothing."""
    try:
        return (await child.lookup(children.own_call(), loc)).iatt.gfid
    except OSError as error:
        if error.errno in ABSENT:
            return None
        raise


async def _place_on(children: Children, child: Translator, gfid: Gfid) -> Loc | None:
    """Return the location of a directory on a child, or None if the child lacks it or does not report its path."""
    path = await path_on(children, child, gfid)
    if path is None:
        return None
    *above, name = path.split(b"/")[1:]
    parent: Gfid | None = ROOT_GFID
    for each in above:
        parent = parent and await gfid_at(children, child, Loc(parent=parent, name=each))
    return None if parent is None else Loc(parent=parent, name=name)


async def path_on(children: Children, child: Translator, gfid: Gfid) -> bytes | None:
    """Return the path of a directory on a child, or None if the child lacks it or reports no paths."""
    path = b""
    with ignoring(log, *ABSENT, *NO_PATH):
        path = (await child.getxattr(children.own_call(), Loc(gfid), PATH_KEY)).values[PATH_KEY]
    return path.rstrip(b"\0") if path.startswith(b"/") else None


async def _look_up_hashed(children: Children, loc: Loc) -> Translator | None:
    """Return the hashed child of a name."""
    above = children.known[loc.parent]
    if above.layout is None:
        above.layout = (await lookup_copies(children, children.own_call(), Loc(loc.parent), {})).layout
    return child_for(above.layout, children.hash_of(loc.name))


# --- healing copies and layouts ---------------------------------------------------------------------------------------
# A directory needs a heal if a copy is missing or stale because its child was offline, or if the layout has a gap.

ON_ALL_COPIES = ("user.", "security.", "system.posix_acl_")
"""Prefixes of the xattrs that are kept equal on all copies."""
QUOTA_LIMITS = ("trusted.glusterfs.quota.limit-set", "trusted.glusterfs.quota.limit-objects")
"""A new copy of a directory also gets these. Without them its brick would let every client exceed the quota."""


async def repair(children: Children, loc: Loc, replicas: Copies, *, wait: bool) -> None:
    """Heal a directory. This takes locks, so it must run in the graph's tasks.

    Unless `wait` is true, raise EAGAIN if another client holds one of the locks.
    """
    if replicas.missing:
        await finish_rename(children, loc, replicas, wait=wait)
        await _make_missing(children, loc, replicas, wait)
    mds = replicas.mds
    if mds is None:
        return
    right = replicas.replies[mds].iatt
    for child, reply in replicas.replies.items():
        if permissions(reply.iatt) != permissions(right):
            await _set_permissions(children, child, right)
            await children.decisions.repair(child, loc, "set the mode and owner of", _differs_from(mds))
    if replicas.all_replied:
        if replicas.lack_xattrs:
            await _copy_xattrs(children, replicas, mds)
        if not is_complete(replicas.layout):
            await settle_layout(children, replicas.gfid, REPAIRED, mds, wait=wait)


def _differs_from(mds: Translator) -> str:
    return f"they differed from the authoritative copy on {mds.name}"


def _place(loc: Loc) -> Loc:
    """Return `loc` without its expected gfid."""
    return Loc(parent=loc.parent, name=loc.name)


def _hashed(children: Children, loc: Loc) -> Translator | None:
    """Return the hashed child of a name, or None if the layout of its parent is not cached."""
    above = children.known.known(loc.parent)
    if above is None or above.layout is None:
        return None
    return child_for(above.layout, children.hash_of(loc.name))


async def _make_missing(children: Children, loc: Loc, replicas: Copies, wait: bool) -> None:
    """Create a directory where it is missing, unless another client is removing it. Its name must be known."""
    gfid, known = replicas.gfid, children.known[replicas.gfid]
    place = _place(loc) if loc.named else Loc(parent=known.parent or NULL_GFID, name=known.name)
    hashed = _hashed(children, place)
    if hashed is None or hashed.state is not State.UP:
        return
    async with locked(children, *name_locks(hashed, place.parent, place.name), wait=wait):
        now = await lookup_copies(children, children.own_call(), place, {})
        if now.gfid != gfid:
            return
        source = now.mds or next(iter(now.replies))
        right, xattrs = now.replies[source].iatt, await _xattrs(children, source, gfid)
        limits = await _quota_limits(children, source, gfid)
        for child in now.missing:
            if await gfid_at(children, child, Loc(gfid)) == gfid:
                continue  # it has another name there; a GlusterFS brick would create a second one, hiding the files
            await child.mkdir(children.own_call({"gfid-req": gfid}), place, right.mode & 0o7777, 0)
            await _set_permissions(children, child, right)
            await child.setxattr(children.own_call(), Loc(gfid), {**xattrs, LAYOUT_KEY: NO_RANGE.pack()})
            for key, limit in limits.items():
                await child.setxattr(children.own_call(), Loc(gfid), {key: limit})
        if now.all_replied and not now.are_marked:  # the missing copy was the MDS copy
            await source.setxattr(children.own_call(), Loc(gfid), {MDS_KEY: NO_CHANGE_MISSED})


async def _set_permissions(children: Children, child: Translator, right: Iatt) -> None:
    """Set a copy's mode, owner and times. Without the times, a new copy would show a change that never happened."""
    new = NewAttributes(right.mode & 0o7777, right.uid, right.gid, None, right.atime_ns, right.mtime_ns)
    await child.setattr(children.own_call(), Loc(right.gfid), new)


async def _xattrs(children: Children, child: Translator, gfid: Gfid) -> Mapping[str, bytes]:
    values = (await child.getxattr(children.own_call(), Loc(gfid), None)).values
    return {key: value for key, value in values.items() if key.startswith(ON_ALL_COPIES) and key not in HOST_XATTRS}


async def _quota_limits(children: Children, child: Translator, gfid: Gfid) -> Mapping[str, bytes]:
    """Return a directory's quota limits. A brick reports them only if they are requested by name."""
    reported = (await child.lookup(children.own_call(dict.fromkeys(QUOTA_LIMITS, 0)), Loc(gfid))).xdata or {}
    return {key: bytes(reported[key]) for key in QUOTA_LIMITS if key in reported}


async def _copy_xattrs(children: Children, replicas: Copies, source: Translator) -> None:
    gfid = replicas.gfid
    wanted = await _xattrs(children, source, gfid)
    for child in replicas.replies:
        if child is source:
            continue
        present = await _xattrs(children, child, gfid)
        for key in present.keys() - wanted.keys():
            await child.removexattr(children.own_call(), Loc(gfid), key)
        if wanted != present:
            await child.setxattr(children.own_call(), Loc(gfid), wanted)
            await children.decisions.repair(child, Loc(gfid), "replaced the xattrs of", _differs_from(source))
    await count_missed(children, source, gfid, -changes_missed(replicas.replies[source]))


async def count_missed(children: Children, mds: Translator, directory: Gfid, change: int) -> None:
    """Add `change` to the `MDS_KEY` counter, which is zero if all copies have the same xattrs."""
    added = {MDS_KEY: (change % (1 << 32)).to_bytes(4, "big")}
    await mds.xattrop(children.own_call(), Loc(directory), XattropKind.ADD_ARRAY, added)


async def settle_layout(
    children: Children, directory: Gfid, number: int, mds: Translator, *, wait: bool = True
) -> None:
    """Write a new layout for a directory, unless it has a complete one. An offline child gets no range."""
    async with locked(children, layout_lock(mds, directory), wait=wait):
        copies = await lookup_copies(children, children.own_call(), Loc(directory), {})
        layout = copies.layout
        if not is_complete(layout):
            await children.free_space.ask(children.own_call())
            taking = [child for child in copies.replies if child not in children.leaving] or [*copies.replies]
            taking = [child for child in taking if not children.free_space.is_full(child)] or taking
            sizes = {child: children.free_space.size(child) for child in taking}
            layout = new_layout(sizes, hash_of(directory) % len(taking), number)
            for child in copies.replies:
                part = layout.get(child, NO_RANGE)
                await child.setxattr(children.own_call(), Loc(directory), {LAYOUT_KEY: part.pack()})
                if number == REPAIRED:
                    await children.decisions.repair(child, Loc(directory), "rewrote the layout of", "it was incomplete")
        children.known[directory].layout = layout


# --- directory lookup -------------------------------------------------------------------------------------------------
# Look up and cache a directory's attributes, layout and MDS child.


async def lookup_directory(children: Children, call: Call, loc: Loc, answers: Answers | None = None) -> LookedUp:
    """Look up a directory, healing its copies first if necessary.

    `answers` has the replies that were already received. Raises the same errors as `lookup_copies`.
    """
    copies = await lookup_copies(children, call, loc, answers or {})
    if not copies.are_healthy:
        with best_effort(log):  # a problem on one child must not hide the directory
            await children.tasks.start(repair(children, loc, copies, wait=not holds_locks.get()))
        copies = await lookup_copies(children, call, loc, {})
    known = children.known[copies.gfid]
    known.layout, known.mds = copies.layout, copies.mds
    if loc.named:
        known.parent, known.name = loc.parent, loc.name
    return copies.joined


async def layout_of(children: Children, directory: Gfid) -> Layout:
    """Return the cached layout, or read it if there is none. May raise ESTALE, ENOTDIR or EINVAL."""
    known = children.known.known(directory)
    if known is not None and known.layout is not None:
        return known.layout
    return await read_layout(children, directory)


async def read_layout(children: Children, directory: Gfid) -> Layout:
    """Read the current layout from the children."""
    try:
        await lookup_directory(children, children.own_call(), Loc(directory))
    except FileNotFoundError as error:
        raise fail(errno.ESTALE, directory.text) from error
    return children.known[directory].layout or {}


async def mds_child(children: Children, directory: Gfid) -> Translator:
    """Return the MDS child of a directory, or raise ENOTCONN if it is offline.

    That child has the directory's locks, and is included in every change of its attributes.
    """
    known = children.known.known(directory)
    if known is None or known.mds is None:
        await lookup_directory(children, children.own_call(), Loc(directory))
        known = children.known[directory]
    if known.mds is None:
        children.require(children.all, "may have the authoritative copy of the directory")
        raise fail(errno.EIO, f"{children.name}: not all children replied to the lookup of {directory.text}")
    children.require([known.mds], "has the authoritative copy of the directory")
    return known.mds
