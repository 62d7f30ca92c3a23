"""The credentials of the process that the kernel names in a request.

The kernel checks permissions first, and the bricks check them again, because the kernel's attributes may be stale. A
fop cannot carry capabilities, so a request that the bricks refuse is repeated as root if the process has any. The
kernel has then decided that they suffice.
"""

from collections.abc import Callable

import attrs
from attrs import define, field

from volgraph.graph import (
    Call,
)

from .processes import groups_of, has_file_capabilities

GROUPS_SECONDS = 1.0
"""How long a process's groups are cached. Processes rarely change them."""
CALLERS_MAX = 4096
GROUPS_THAT_FIT = 32
"""A credential on the wire has room for this many groups, even beside a long lock owner."""


@define(eq=False)
class Caller:
    """A caller's credentials. `full` requests attributes in replies, and `brief` does not."""

    full: Call
    brief: Call
    until: float
    acts_for: int = 0
    """If root acts for a process, that process's uid, which must own any new object."""
    lacks_groups: bool = False
    """True if the process's groups are unknown, or may not all reach the bricks."""
    is_vouched_for: bool = False
    """True if the credentials may exceed the process's own. They are valid only for what the kernel has checked."""


@define(eq=False)
class Callers:
    """A cache of callers. `client` identifies the mount, so that bricks can release all its locks together."""

    client: str
    owner: bytes
    now: Callable[[], float]
    _known: dict[tuple[int, int, int], Caller] = field(init=False, factory=dict)

    def of(self, who: tuple[int, int, int]) -> Caller:
        """Return the caller for `(uid, gid, pid)`."""
        known = self._known.get(who)
        if known is not None and (not who[0] or known.until > self.now()):
            return known
        return self.remember(who, groups_of(who[2]) if who[0] else ())

    def remember(self, who: tuple[int, int, int], groups: tuple[int, ...] | None) -> Caller:
        """Cache and return the caller for `(uid, gid, pid)` with these groups, which are None if unknown."""
        uid, gid, pid = who
        if len(self._known) >= CALLERS_MAX:
            self._known.clear()
        full = Call(uid, gid, groups or (), pid, self.owner, self.client)
        brief = full.with_xdata(None)
        brief.attributes = False
        known = self._known[who] = Caller(full, brief, self.now() + GROUPS_SECONDS)
        known.lacks_groups = groups is None or len(groups) > GROUPS_THAT_FIT
        return known

    def presuming(self, caller: Caller, groups: tuple[int, ...]) -> Caller:
        """Return a caller with groups that it is presumed to have, for one request."""
        full, brief = (attrs.evolve(call, groups=groups) for call in (caller.full, caller.brief))
        return Caller(full, brief, caller.until, is_vouched_for=True)

    def root_for(self, caller: Caller) -> Caller:
        """Return root, acting for a caller."""
        root = self.of((0, caller.full.gid, caller.full.pid))
        return Caller(root.full, root.brief, root.until, caller.full.uid, is_vouched_for=True)

    def privileged(self, caller: Caller) -> Caller | None:
        """Return root acting for a caller that is not root but has capabilities, or else None."""
        return self.root_for(caller) if caller.full.uid and has_file_capabilities(caller.full.pid) else None
