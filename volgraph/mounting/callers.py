"""The credentials of a request, which are those of the process that the kernel names."""

from __future__ import annotations

from collections.abc import Callable

from volgraph.graph import Call
from volgraph.graph.lazy_attrs import define, field

GROUPS_SECONDS = 1.0
"""How long a process's groups are cached. Processes rarely change them."""
CALLERS_MAX = 4096


@define(eq=False)
class Caller:
    """A caller's credentials. `full` requests attributes in replies, and `brief` does not."""

    full: Call
    brief: Call
    until: float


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
        uid, gid, pid = who
        if len(self._known) >= CALLERS_MAX:
            self._known.clear()
        full = Call(uid, gid, groups_of(pid) if uid else (), pid, self.owner, self.client)
        brief = full.with_xdata(None)
        brief.attributes = False
        known = self._known[who] = Caller(full, brief, self.now() + GROUPS_SECONDS)
        return known


def groups_of(pid: int) -> tuple[int, ...]:
    """Return a process's supplementary groups, which a FUSE request does not include.

    The result is empty if the process has exited or is in a container that is not visible from here.
    """
    try:
        with open(f"/proc/{pid}/status", "rb") as status:
            for line in status:
                if line.startswith(b"Groups:"):
                    return tuple(map(int, line.split()[1:]))
    except OSError:
        pass
    return ()
