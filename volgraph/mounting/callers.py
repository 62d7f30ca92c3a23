"""Whose rights a request has: those of the program that the kernel names."""

from __future__ import annotations

from collections.abc import Callable

from volgraph.graph import Call
from volgraph.graph.lazy_attrs import define, field

GROUPS_SECONDS = 1.0
"""How long the groups of a process are remembered. Programs seldom change theirs."""
CALLERS_MAX = 4096


@define(eq=False)
class Caller:
    """`full`: the replies need attributes. `brief`: they need none."""

    full: Call
    brief: Call
    until: float


@define(eq=False)
class Callers:
    """`client` names the mount: bricks release its locks together."""

    client: str
    owner: bytes
    now: Callable[[], float]
    _known: dict[tuple[int, int, int], Caller] = field(init=False, factory=dict)

    def of(self, who: tuple[int, int, int]) -> Caller:
        """`who`: uid, gid and pid."""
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
    """The further groups of a process. A request does not name them. Empty if the process is gone, or in a container
    that this one cannot see into."""
    try:
        with open(f"/proc/{pid}/status", "rb") as status:
            for line in status:
                if line.startswith(b"Groups:"):
                    return tuple(map(int, line.split()[1:]))
    except OSError:
        pass
    return ()
