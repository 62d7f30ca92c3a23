"""Shared state for the children of a distribute, and the merging of their replies for a directory.

`Children` tracks which children are up and what is cached about their objects. Every child has a copy of each
directory, and `Copies` combines the lookup replies for them.
"""

import errno
import itertools
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import attrs
from attrs import define

from volgraph.graph import (
    ROOT_GFID,
    Call,
    Gfid,
    Iatt,
    Inodes,
    Loc,
    LookedUp,
    Outcome,
    State,
    Translator,
    Xdata,
    fail,
    fan_out,
)
from volgraph.graph.errors import ABSENT
from volgraph.graph.logs import get_logger
from volgraph.graph.runtime.tasks import Tasks
from volgraph.graph.status.text import prose_list
from volgraph.translators.common.cluster import DecisionLog

from .layout import LAYOUT_KEY, LINKTO_KEY, FreeSpace, Layout, Range, hash_of, hashed_part, hashes_of, is_complete

log = get_logger("distribute")


MDS_KEY = "trusted.glusterfs.dht.mds"
"""The xattr that marks the authoritative (MDS) copy of a directory.

Its value is a counter that is nonzero while the other copies may have different xattrs.
"""

OWN_PREFIX = LAYOUT_KEY
"""The prefix of all internal xattrs of a distribute. Callers can neither read nor change them."""

OF_FILES = {LINKTO_KEY: 256}
OF_ANY = {LAYOUT_KEY: 16, **OF_FILES, MDS_KEY: 4}
"""The xattrs to request, with their sizes, to locate a file (`OF_FILES`) or any object (`OF_ANY`)."""

OWN_PID = -4
"""The pid of a distribute's internal calls. Bricks refuse nothing to a negative pid."""

FREE_SECONDS = 1.0
"""How long a negative lookup result is cached."""
FREE_MAX = 1024

NOT_FOR_ONE_CHILD = frozenset(("gfid-req", "link-count"))
"""Lookup xdata keys that are not forwarded, because no single child can answer them."""


@define
class Known:
    """Cached facts about one object. Other clients may have made them stale."""

    place: Translator | None = None
    """The child that has the file."""
    layout: Layout | None = None
    """The layout of a directory."""
    mds: Translator | None = None
    """For a directory: the MDS child, whose attributes win if the copies differ."""
    parent: Gfid | None = None
    name: bytes = b""
    """With `parent`: where a directory was last found."""


class Children:
    """The state of a distribute that all modules of this package share."""

    def __init__(
        self, node: Translator, patterns: Iterable[re.Pattern[bytes]], leaving: Collection[str], free_space: FreeSpace
    ) -> None:
        self.node = node
        """The translator. It is the key in `Fd.slots` for every fd that is opened through it."""
        self.name = node.name
        self.all = node.children
        self.decisions = DecisionLog(log, node)
        self.leaving = [child for child in node.children if child.name in leaving]
        """The children that are being decommissioned."""
        self.free_space = free_space
        self.known: Inodes[Known] = Inodes(Known)
        self.owner_salt = b""
        """Random, so that the lock owners of two clients differ."""
        self._by_name = {child.name: child for child in self.all}
        self._patterns = tuple(patterns)
        self._owners = itertools.count(1)
        self._free: dict[tuple[Gfid, bytes], float] = {}

    @property
    def tasks(self) -> Tasks:
        return self.node.tasks

    # --- child state --------------------------------------------------------------------------------------------------

    @property
    def up(self) -> list[Translator]:
        return [child for child in self.all if child.state is State.UP]

    @property
    def offline(self) -> list[Translator]:
        return [child for child in self.all if child.state is not State.UP]

    def require_any_up(self) -> list[Translator]:
        """Return the children that are up, or raise ENOTCONN if there are none."""
        if up := self.up:
            return up
        raise fail(errno.ENOTCONN, f"{self.name}: {are_offline(self.all)}")

    def require(self, children: Sequence[Translator], why: str) -> None:
        """Raise ENOTCONN unless all these children are up. `why` completes "b is offline and ..."."""
        if offline := [child for child in children if child.state is not State.UP]:
            raise fail(errno.ENOTCONN, f"{self.name}: {are_offline(offline)} and {why}")

    def named(self, name: str) -> Translator | None:
        """Return the child with this name, as given in a link file, or None."""
        return self._by_name.get(name)

    # --- names -------------------------------------------------------------------------------------------------------

    def found_free(self, loc: Loc) -> None:
        """Record that no child has this name."""
        if len(self._free) >= FREE_MAX:
            self._free.clear()
        self._free[loc.parent, loc.name] = self.node.seams.clock.monotonic()

    def was_free(self, loc: Loc) -> bool:
        """Return whether the name was just found to be free, and consume that result.

        If so, a create need not query all children again: should another client have created the name since, the hashed
        child reports it.
        """
        found = self._free.pop((loc.parent, loc.name), None)
        return found is not None and self.node.seams.clock.monotonic() - found < FREE_SECONDS

    def hash_of(self, name: bytes) -> int:
        return hash_of(hashed_part(name, *self._patterns))

    def hashes_of(self, names: Iterable[bytes]) -> dict[bytes, int]:
        parts = {name: hashed_part(name, *self._patterns) for name in names}
        hashes = hashes_of([*parts.values()])
        return {name: hashes[part] for name, part in parts.items()}

    # --- calls -------------------------------------------------------------------------------------------------------

    def own_call(self, xdata: Mapping[str, Any] | None = None) -> Call:
        """Return a call for an internal fop, as root and with a unique lock owner."""
        return Call(pid=OWN_PID, lk_owner=self.owner_salt + next(self._owners).to_bytes(8, "big"), xdata=xdata)


def are_offline(children: Sequence[Translator]) -> str:
    """Return `b is are_offline` or `a, b are are_offline`."""
    return f"{', '.join(child.name for child in children)} {'is' if len(children) == 1 else 'are'} offline"


def as_root(call: Call) -> Call:
    """Return `call` as root, for a step of an operation that the caller may not be permitted to take on its own.

    The caller's timestamp is kept.
    """
    return attrs.evolve(call, uid=0, gid=0, groups=(), pid=OWN_PID, xdata=None)


def asking(call: Call, keys: Xdata = OF_ANY) -> Call:
    """Return `call` with added requests for the xattrs that locate the object."""
    xdata = {key: value for key, value in (call.xdata or {}).items() if key not in NOT_FOR_ONE_CHILD}
    return call.with_xdata({**xdata, **keys})


def without_own(xdata: Xdata | None) -> Xdata | None:
    """Return the xdata of a reply without the distribute's internal xattrs."""
    if not xdata or not any(key.startswith(OWN_PREFIX) for key in xdata):
        return xdata
    return {key: value for key, value in xdata.items() if not key.startswith(OWN_PREFIX)} or None


# --- copies of a directory --------------------------------------------------------------------------------------------

LOOKUPS_MAX = 4
"""Number of lookups before differing gfids are reported as an error."""

type Answers = Mapping[Translator, Outcome[LookedUp]]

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
    def all_replied(self) -> bool:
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
    def mds(self) -> Translator | None:
        """The MDS child, or None if it is offline and so cannot be identified.

        It is included in every change of the directory's attributes, so its copy is right if the copies differ.
        """
        marked = [child for child, reply in self.replies.items() if MDS_KEY in (reply.xdata or {})]
        if marked:
            return marked[0]
        first = self.children.all[0]
        return first if first in self.replies and (self.all_replied or self.gfid == ROOT_GFID) else None

    @property
    def attrs_match(self) -> bool:
        """Whether all copies have the same mode and owner. Also true if the MDS child is unknown."""
        if self.mds is None:
            return True
        right = permissions(self.replies[self.mds].iatt)
        return all(permissions(reply.iatt) == right for reply in self.replies.values())

    @property
    def lack_xattrs(self) -> bool:
        """Whether an xattr change has not reached all copies."""
        return any(map(changes_missed, self.replies.values()))

    @property
    def are_healthy(self) -> bool:
        """Whether there is nothing that could be healed now."""
        if self.missing or not self.attrs_match:
            return False
        return not self.all_replied or (is_complete(self.layout) and not self.lack_xattrs)

    @property
    def joined(self) -> LookedUp:
        """The merged reply that callers see."""
        first = self.replies[self.mds or next(iter(self.replies))]
        xdata = {key: value for reply in self.replies.values() for key, value in (reply.xdata or {}).items()}
        iatt = joined(first.iatt, [reply.iatt for reply in self.replies.values()])
        return LookedUp(iatt, first.postparent, without_own({**xdata, **(first.xdata or {})}))


def changes_missed(reply: LookedUp) -> int:
    """Return the counter in `MDS_KEY`, which is negative while other copies may have missed xattr changes."""
    reported = (reply.xdata or {}).get(MDS_KEY)
    return int.from_bytes(reported, "big", signed=True) if isinstance(reported, bytes) and len(reported) == 4 else 0


def permissions(iatt: Iatt) -> tuple[int, int, int]:
    """Return the attributes that must be equal on all copies: mode, owner and group."""
    return iatt.mode, iatt.uid, iatt.gid


def joined(first: Iatt, copies: Sequence[Iatt]) -> Iatt:
    """Return the attributes `first`, with each timestamp set to the latest among `copies`."""
    latest = {name: max(getattr(iatt, name) for iatt in copies) for name in ("atime_ns", "mtime_ns", "ctime_ns")}
    if all(getattr(first, name) == time for name, time in latest.items()):
        return first
    return first.replaced(**latest)


async def lookup_copies(children: Children, call: Call, loc: Loc, answers: Answers) -> Copies:
    """Look up a directory on every child that is up. `answers` has the replies that were already received.

    Raise ENOENT, ESTALE or ENOTDIR as a lookup does, ENOTCONN if an offline child may have the directory, and EIO if
    the children have different directories.
    """
    for _ in range(LOOKUPS_MAX):
        copies = await _ask_once(children, call, loc, answers)
        if all(reply.iatt.gfid == copies.gfid for reply in copies.replies.values()):
            return copies
        answers = {}  # another client may have replaced the directory between two replies
    names = prose_list(child.name for child in copies.replies)
    raise fail(errno.EIO, f"{children.name}: {names} have different directories named {loc.name!r}")


async def _ask_once(children: Children, call: Call, loc: Loc, answers: Answers) -> Copies:
    more = await fan_out([child for child in children.up if child not in answers], Translator.lookup, asking(call), loc)
    by_child = {**answers, **{outcome.child: outcome for outcome in more}}
    found = [by_child[child] for child in children.all if child in by_child]
    replies = {outcome.child: outcome.value for outcome in found if outcome.value is not None}
    directories = {child: reply for child, reply in replies.items() if reply.iatt.is_dir}
    if not directories:
        raise fail(errno.ENOTDIR, loc.name or loc.gfid.text) if replies else _why_none(children, loc, found)
    return Copies(children, directories, [outcome.child for outcome in found if outcome.errno in ABSENT])


def _why_none(children: Children, loc: Loc, found: Sequence[Outcome[LookedUp]]) -> OSError:
    errors = [outcome.error for outcome in found if outcome.error is not None]
    for error in errors:
        if error.errno not in ABSENT:
            return error
    if offline := children.offline:
        return fail(errno.ENOTCONN, f"{children.name}: {are_offline(offline)} and may have the directory")
    return errors[0] if errors else fail(errno.ESTALE, loc.gfid.text)
