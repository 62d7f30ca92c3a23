"""Shared state for the children of a distribute: which are up, and what is cached about their objects."""

from __future__ import annotations

import errno
import itertools
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import attrs

from volgraph.graph import Call, Gfid, Inodes, Loc, State, Translator, Xdata, fail
from volgraph.graph.lazy_attrs import define
from volgraph.graph.tasks import Tasks

from .layouts import LAYOUT_KEY, Layout
from .link_files import LINKTO_KEY
from .name_hash import hash_of, hashed_part, hashes_of
from .room import Room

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
    counts: Translator | None = None
    """For a directory: the MDS child, whose attributes win if the copies differ."""
    parent: Gfid | None = None
    name: bytes = b""
    """With `parent`: where a directory was last found."""


class Children:
    """The state of a distribute that all modules of this package share."""

    def __init__(
        self, node: Translator, patterns: Iterable[re.Pattern[bytes]], leaving: Collection[str], room: Room
    ) -> None:
        self.node = node
        """The translator. It is the key in `Fd.slots` for every fd that is opened through it."""
        self.name = node.name
        self.all = node.children
        self.leaving = [child for child in node.children if child.name in leaving]
        """The children that are being decommissioned."""
        self.room = room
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
    def away(self) -> list[Translator]:
        return [child for child in self.all if child.state is not State.UP]

    def some_up(self) -> list[Translator]:
        """Return the children that are up, or raise ENOTCONN if there are none."""
        if up := self.up:
            return up
        raise fail(errno.ENOTCONN, f"{self.name}: {', '.join(child.name for child in self.all)} down")

    def require(self, children: Sequence[Translator], why: str) -> None:
        """Raise ENOTCONN unless all these children are up."""
        if away := [child.name for child in children if child.state is not State.UP]:
            raise fail(errno.ENOTCONN, f"{self.name}: {', '.join(away)} down, and {why}")

    def called(self, name: str) -> Translator | None:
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


def by_system(call: Call) -> Call:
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
