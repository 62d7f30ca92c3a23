"""The children of a distribute: which are up, and what is known of the objects on them."""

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
"""On one copy of a directory, the one that counts: a number that is not zero while other copies may have other extended
attributes."""

OWN_PREFIX = LAYOUT_KEY
"""All extended attributes of a distribute begin so. Callers neither see nor change them."""

OF_FILES = {LINKTO_KEY: 256}
OF_ANY = {LAYOUT_KEY: 16, **OF_FILES, MDS_KEY: 4}
"""The attributes that tell where a file is, and where any object is, with their sizes."""

OWN_PID = -4
"""The pid of calls that a distribute makes by itself. Bricks refuse nothing to a pid below zero."""

FREE_SECONDS = 1.0
"""How long a name counts as free after no child had it."""
FREE_MAX = 1024

NOT_FOR_ONE_CHILD = frozenset(("gfid-req", "link-count"))
"""Keys of a lookup's xdata that no single child may answer."""


@define
class Known:
    """What is known of one object. Other clients may have changed it since."""

    place: Translator | None = None
    """The child that has the file."""
    layout: Layout | None = None
    """Of a directory."""
    counts: Translator | None = None
    """Of a directory: the child whose attributes count, where copies differ."""
    parent: Gfid | None = None
    name: bytes = b""
    """Where a directory was found last."""


class Children:
    """What all files of this folder use of the node."""

    def __init__(
        self, node: Translator, patterns: Iterable[re.Pattern[bytes]], leaving: Collection[str], room: Room
    ) -> None:
        self.node = node
        """Each fd that is opened through the node has its state in this node's slot."""
        self.name = node.name
        self.all = node.children
        self.leaving = [child for child in node.children if child.name in leaving]
        """Those that are about to be taken out of the volume."""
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

    # --- which are up ------------------------------------------------------------------------------------------------

    @property
    def up(self) -> list[Translator]:
        return [child for child in self.all if child.state is State.UP]

    @property
    def away(self) -> list[Translator]:
        return [child for child in self.all if child.state is not State.UP]

    def some_up(self) -> list[Translator]:
        """Those that are up, for a fop that needs at least one. ENOTCONN."""
        if up := self.up:
            return up
        raise fail(errno.ENOTCONN, f"{self.name}: {', '.join(child.name for child in self.all)} down")

    def require(self, children: Sequence[Translator], why: str) -> None:
        """ENOTCONN unless all of these are up."""
        if away := [child.name for child in children if child.state is not State.UP]:
            raise fail(errno.ENOTCONN, f"{self.name}: {', '.join(away)} down, and {why}")

    def called(self, name: str) -> Translator | None:
        """The child of that name, as a link file has it."""
        return self._by_name.get(name)

    # --- names -------------------------------------------------------------------------------------------------------

    def found_free(self, loc: Loc) -> None:
        """No child has the name."""
        if len(self._free) >= FREE_MAX:
            self._free.clear()
        self._free[loc.parent, loc.name] = self.node.seams.clock.monotonic()

    def was_free(self, loc: Loc) -> bool:
        """Was a name found free just now? Then who makes it need not ask all children again: if another client has made
        it since, the child to which it is hashed says so. Each such answer counts once."""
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
        """A call of the node's own, as root. Each has another lock owner."""
        return Call(pid=OWN_PID, lk_owner=self.owner_salt + next(self._owners).to_bytes(8, "big"), xdata=xdata)


def by_system(call: Call) -> Call:
    """A step of a caller's change, which the caller need not be allowed to take alone. It bears the caller's time."""
    return attrs.evolve(call, uid=0, gid=0, groups=(), pid=OWN_PID, xdata=None)


def asking(call: Call, keys: Xdata = OF_ANY) -> Call:
    """The same call, which also asks where the object is."""
    xdata = {key: value for key, value in (call.xdata or {}).items() if key not in NOT_FOR_ONE_CHILD}
    return call.with_xdata({**xdata, **keys})


def without_own(xdata: Xdata | None) -> Xdata | None:
    """Extended attributes, as a reply has them, without those of the distribute itself."""
    if not xdata or not any(key.startswith(OWN_PREFIX) for key in xdata):
        return xdata
    return {key: value for key, value in xdata.items() if not key.startswith(OWN_PREFIX)} or None
