"""Combine the children's lookup replies for a directory, of which each child has a copy."""

from __future__ import annotations

import errno
from collections.abc import Mapping, Sequence

from volgraph.graph import (
    ROOT_GFID,
    Call,
    Gfid,
    Iatt,
    Loc,
    LookedUp,
    Outcome,
    Translator,
    fail,
    fan_out,
)
from volgraph.graph.lazy_attrs import define

from .children import MDS_KEY, Children, asking, without_own
from .layouts import LAYOUT_KEY, Layout, Range, is_complete

ABSENT = frozenset((errno.ENOENT, errno.ESTALE))
"""The errors of a child that lacks an object or its parent directory."""

LOOKS_MAX = 4
"""Number of lookups before differing gfids are reported as an error."""

Answers = Mapping[Translator, Outcome[LookedUp]]

NO_CHANGE_MISSED = bytes(4)


@define
class Copies:
    """The children's replies for one directory."""

    children: Children
    replies: Mapping[Translator, LookedUp]
    """The reply for each copy, in the order of the children."""
    missing: Sequence[Translator]
    """The children that certainly lack the directory."""

    @property
    def gfid(self) -> Gfid:
        return next(iter(self.replies.values())).iatt.gfid

    @property
    def everyone_answered(self) -> bool:
        return len(self.replies) + len(self.missing) == len(self.children.all)

    @property
    def layout(self) -> Layout:
        found = {child: Range.unpack((reply.xdata or {}).get(LAYOUT_KEY)) for child, reply in self.replies.items()}
        return {child: part for child, part in found.items() if part is not None}

    @property
    def are_marked(self) -> bool:
        """Whether any copy carries `MDS_KEY`."""
        return any(MDS_KEY in (reply.xdata or {}) for reply in self.replies.values())

    @property
    def counts(self) -> Translator | None:
        """The MDS child, or None if it is offline and so cannot be identified.

        It is included in every change of the directory's attributes, so its copy is right if the copies differ.
        """
        marked = [child for child, reply in self.replies.items() if MDS_KEY in (reply.xdata or {})]
        if marked:
            return marked[0]
        first = self.children.all[0]
        return first if first in self.replies and (self.everyone_answered or self.gfid == ROOT_GFID) else None

    @property
    def are_alike(self) -> bool:
        """Whether all copies have the same mode and owner. Also true if the MDS child is unknown."""
        if self.counts is None:
            return True
        right = rights(self.replies[self.counts].iatt)
        return all(rights(reply.iatt) == right for reply in self.replies.values())

    @property
    def lack_xattrs(self) -> bool:
        """Whether an xattr change has not reached all copies."""
        return any(map(changes_missed, self.replies.values()))

    @property
    def are_whole(self) -> bool:
        """Whether there is nothing that could be healed now."""
        if self.missing or not self.are_alike:
            return False
        return not self.everyone_answered or (is_complete(self.layout) and not self.lack_xattrs)

    @property
    def joined(self) -> LookedUp:
        """The merged reply that callers see."""
        first = self.replies[self.counts or next(iter(self.replies))]
        xdata = {key: value for reply in self.replies.values() for key, value in (reply.xdata or {}).items()}
        iatt = joined(first.iatt, [reply.iatt for reply in self.replies.values()])
        return LookedUp(iatt, first.postparent, without_own({**xdata, **(first.xdata or {})}))


def changes_missed(reply: LookedUp) -> int:
    """Return the counter in `MDS_KEY`, which is negative while other copies may have missed xattr changes."""
    told = (reply.xdata or {}).get(MDS_KEY)
    return int.from_bytes(told, "big", signed=True) if isinstance(told, bytes) and len(told) == 4 else 0


def rights(iatt: Iatt) -> tuple[int, int, int]:
    """Return the attributes that must be equal on all copies: mode, owner and group."""
    return iatt.mode, iatt.uid, iatt.gid


def joined(first: Iatt, copies: Sequence[Iatt]) -> Iatt:
    """Return the attributes `first`, with each timestamp set to the latest among `copies`."""
    latest = {name: max(getattr(iatt, name) for iatt in copies) for name in ("atime_ns", "mtime_ns", "ctime_ns")}
    if all(getattr(first, name) == time for name, time in latest.items()):
        return first
    return first.replaced(**latest)


async def ask_for_copies(children: Children, call: Call, loc: Loc, answers: Answers) -> Copies:
    """Look up a directory on every child that is up. `answers` has the replies that were already received.

    Raise ENOENT, ESTALE or ENOTDIR as a lookup does, ENOTCONN if an offline child may have the directory, and EIO if
    the children have different directories.
    """
    for _ in range(LOOKS_MAX):
        copies = await _ask_once(children, call, loc, answers)
        if all(reply.iatt.gfid == copies.gfid for reply in copies.replies.values()):
            return copies
        answers = {}  # another client may have replaced the directory between two replies
    names = " and ".join(child.name for child in copies.replies)
    raise fail(errno.EIO, f"{children.name}: {names} have different directories called {loc.name!r}")


async def _ask_once(children: Children, call: Call, loc: Loc, answers: Answers) -> Copies:
    more = await fan_out([child for child in children.up if child not in answers], Translator.lookup, asking(call), loc)
    by_child = {**answers, **{outcome.child: outcome for outcome in more}}
    found = [by_child[child] for child in children.all if child in by_child]
    replies = {outcome.child: outcome.value for outcome in found if outcome.value is not None}
    folders = {child: reply for child, reply in replies.items() if reply.iatt.is_dir}
    if not folders:
        raise fail(errno.ENOTDIR, loc.name or loc.gfid.text) if replies else _why_none(children, loc, found)
    return Copies(children, folders, [outcome.child for outcome in found if outcome.errno in ABSENT])


def _why_none(children: Children, loc: Loc, found: Sequence[Outcome[LookedUp]]) -> OSError:
    errors = [outcome.error for outcome in found if outcome.error is not None]
    for error in errors:
        if error.errno not in ABSENT:
            return error
    if away := children.away:
        names = ", ".join(child.name for child in away)
        return fail(errno.ENOTCONN, f"{children.name}: {names} down, and may have the directory")
    return errors[0] if errors else fail(errno.ESTALE, loc.gfid.text)
