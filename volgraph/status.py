"""What `Volume.status` returns: the state of each node of the graph."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING

from volgraph.graph import State, Translator, children_first
from volgraph.graph.lazy_attrs import frozen

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.afr.healing.waiting import Waiting


@frozen
class HealProgress:
    """How far a heal has come that is at work now, in objects: files, directories and the like."""

    done: int
    total: int
    """All that is known so far. More may be found on the way."""
    seconds_left: float | None = None
    """None: too early to say."""
    begun: float = 0.0
    """What is done of the long files that are healed now: 0.5 is half a file."""
    bytes: int = 0
    """What was copied and compared so far."""
    fills: bool = False
    """A new copy is being filled. Most objects are found on the way then: `total` and `percent` say little."""

    @property
    def percent(self) -> int:
        """100 only when nothing is left."""
        return min(100, int(100 * (self.done + self.begun) / self.total)) if self.total else 100


@frozen
class NodeStatus:
    """One node of a graph.

    - `state`: up, down or unknown. `reason`: why the node is not up.
    - `way_back`: what a person does about a node that is down or read-only, such as `start the server on nas`.
    - `health`: warnings. A copy that is behind `misses` so many objects. A brick that is up may be suspect (its machine
      went down while the brick was in use), full or read-only. An afr, up or down, names the children that are kept
      out, or empty beside full ones, and what to do; and those that a running program does not count on yet.
    - `pending`: how many objects are to be healed. None: not asked yet, or the node does not replicate.
    - `latency` in seconds, `size` and `free` in bytes: the last answer of a leaf. None: not asked yet, or no answer.
    - `is_mirror`: its children are copies of each other.
    - `conflicts`: how many of those `pending` wait for a person's decision. `unfinished`: how many were being changed
      when a program was killed, or a copy went away.
    - `misses`: how many objects are to be healed on this copy. `lacks`: how many bytes that takes. `removes`: at
      least so many names there were removed from the volume, and a heal removes them. `damaged`: paths that its disk
      cannot read, as its file system is damaged. `kept_out`: why it takes no part though it is up, and what to do; or
      that it was forgotten, and is away.
    - `away_since`: when it went away, if that was seen. All times are in seconds since 1970.
    - `may_be_newer`: this copy is away, or only its mount point is here, and it may have taken changes without those
      that are up: they cannot know.
    - `progress` of the heal that an afr has at work. `healed_at`, `compared_at`: when its last heal ended, and its last
      comparison of all files.
    - `last_change`: of a mirror without one of its copies: when the others took a change, or were compared with all.
    - `versions`: how many other versions of files a mirror has kept beside them, until a person removes these.
    - `behind`: for a client, the volume at the server, if that told it.
    - `server`: for a client, the server in use, as HOST:PORT. `standbys`: the other entries of its `remote-host`.
    - `spec`: for a volume behind a server, the path of its spec on that machine, then the options that read it.
    """

    name: str
    type: str
    state: str
    reason: str = ""
    health: tuple[str, ...] = ()
    pending: int | None = None
    latency: float | None = None
    size: int | None = None
    free: int | None = None
    children: tuple[NodeStatus, ...] = ()
    way_back: str = ""
    is_mirror: bool = False
    conflicts: int = 0
    unfinished: int = 0
    misses: int = 0
    lacks: int = 0
    removes: int = 0
    damaged: tuple[str, ...] = ()
    kept_out: str = ""
    away_since: float | None = None
    may_be_newer: bool = False
    progress: HealProgress | None = None
    healed_at: float | None = None
    compared_at: float | None = None
    last_change: float | None = None
    versions: int = 0
    behind: NodeStatus | None = None
    server: str = ""
    standbys: tuple[str, ...] = ()
    spec: tuple[str, ...] = ()

    def __repr__(self) -> str:
        """Short, as people see it in a notebook: `<mirror up: a up, b down>`."""
        return f"<{self._in_short(': {}')}>"

    def __str__(self) -> str:
        """The tree that `volgraph status` prints."""
        from volgraph.graph.render import Strokes

        from .commands.health_lines import tree_of

        return tree_of(self, Strokes())

    def _in_short(self, below: str = " ({})") -> str:
        children = ", ".join(child._in_short() for child in self.children)
        return f"{self.name} {self.state}{below.format(children) if children else ''}"


@frozen
class Probe:
    """The answers of one node that do not stand in its memory.

    - A leaf: `latency`, in seconds, of one lookup of the root, and `size` and `free`, in bytes: the space that an
      ordinary user may take. A client: the volume `behind` its server.
    - An afr: `advice`, what a person should do about its children, or ""; when its last heal and comparison ended;
      without one of its copies, when the others took the `last_change`; how many `versions` were kept; and the copies
      that are here, and `unused` by a running program.
    - A volume of a cluster: `advice`, if it is read-only.
    """

    latency: float | None = None
    suspect: bool = False
    size: int | None = None
    free: int | None = None
    behind: NodeStatus | None = None
    advice: str = ""
    healed_at: float | None = None
    compared_at: float | None = None
    last_change: float | None = None
    versions: int = 0
    unused: tuple[str, ...] = ()


NOT_ASKED = Probe()
READ_ONLY = "read-only"
"""The word in `NodeStatus.health` of a brick that is up and cannot be written."""
UNIFY = ("cluster/unify", "Unify")
"""Its types: that of a node is the name of its class if the graph was built in Python."""
NOT_USED_YET = "a running program does not count on"
"""So begins the warning of a mirror about a copy that is back and misses nothing, of which a program does not know."""


def status_of(top: Translator, waiting: Mapping[str, Waiting], probes: Mapping[str, Probe]) -> NodeStatus:
    """`waiting`: what is to be healed. `probes`: the answers of the leaves and afrs. Both are by the name of the node.

    A node with two parents has one status, which stands below both.
    """
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.afr.children.identities import UNKNOWN
    from volgraph.translators.protocol.client import Client

    nodes = children_first(top)
    missed_by, lacked_by, removed_by = Counter[str](), Counter[str](), Counter[str]()
    for each in waiting.values():
        missed_by.update(each.missed)
        lacked_by.update(each.lacks)
        removed_by.update(each.removes)
    mirrors = [node for node in nodes if isinstance(node, Afr) and hasattr(node, "known")]  # those that have started
    damaged = {copy: tuple(paths) for each in waiting.values() for copy, paths in each.damaged.items()}
    kept_out = {name: why for node in nodes for name, why in node.kept_out.items()}
    for mirror in mirrors:
        forgotten = filter(mirror.known.is_forgotten, range(len(mirror.children)))
        kept_out |= {mirror.children[child].name: FORGOTTEN for child in forgotten}
    went_at = {mirror.children[child].name: at for mirror in mirrors for child, at in mirror.copies.went_at.items()}
    alone = {child.name for mirror in mirrors if not mirror.copies.quorum.overlaps for child in mirror.children}
    made: dict[Translator, NodeStatus] = {}
    for node in nodes:
        told, probe = waiting.get(node.name), probes.get(node.name, NOT_ASKED)
        is_away = node.state is State.DOWN or kept_out.get(node.name, "").startswith(UNKNOWN)
        health = _health(node, probe)
        health += tuple(f"{NOT_USED_YET} {copy} yet" for copy in probe.unused if not missed_by[copy])
        can_be_mended = node.state is not State.UP or (READ_ONLY in health and not node.remote)
        made[node] = NodeStatus(
            name=node.name,
            type=node.type_name,
            state=node.state.value,
            reason=_reason(node),
            way_back=node.way_back if can_be_mended else "",
            health=(*health, *filter(None, [missed(missed_by[node.name])])),
            pending=None if told is None else told.pending,
            latency=probe.latency,
            size=probe.size,
            free=probe.free,
            children=tuple(made[child] for child in node.below),
            is_mirror=isinstance(node, Afr),
            conflicts=0 if told is None else told.conflicts,
            unfinished=0 if told is None else told.unfinished,
            misses=missed_by[node.name],
            lacks=lacked_by[node.name],
            removes=removed_by[node.name],
            damaged=damaged.get(node.name, ()),
            kept_out=kept_out.get(node.name, ""),
            away_since=went_at[node.name] / 1e9 if node.name in went_at and node.state is not State.UP else None,
            may_be_newer=node.name in alone - went_at.keys() and is_away and not missed_by[node.name],
            progress=_progress(node) if node in mirrors else None,
            healed_at=probe.healed_at,
            compared_at=probe.compared_at,
            last_change=probe.last_change,
            versions=probe.versions,
            behind=probe.behind,
            server=node.server if isinstance(node, Client) else "",
            standbys=tuple(map(str, node.standbys)) if isinstance(node, Client) else (),
        )
    return made[top]


FORGOTTEN = "it was forgotten"
"""Why a copy will take no part that is away."""


def _progress(mirror: Afr) -> HealProgress | None:
    at_work = mirror.crawler.at_work
    if at_work is None:
        return None
    fills = bool(mirror.copies.unfilled)
    left = None if fills else at_work.seconds_left
    return HealProgress(at_work.done, at_work.total, left, at_work.begun, at_work.pace.bytes, fills)


def _reason(node: Translator) -> str:
    """Why a node is not up; "" if it is up."""
    if node.down_reason or node.state is not State.UNKNOWN:
        return node.down_reason
    silent = [child.name for child in node.below if child.state is State.UNKNOWN]
    return f"no word yet from {', '.join(silent)}" if silent else "no answer yet"


def missed(count: int) -> str:
    """How the `health` of a copy that is behind tells it; "" if it is not."""
    return f"misses {count}" if count else ""


def _health(node: Translator, probe: Probe) -> tuple[str, ...]:
    """A local brick tells its health as an attribute; a brick behind a server tells it in the reply to a probe."""
    if node.state is not State.UP:
        return (probe.advice,) if probe.advice else ()
    said: str = getattr(node, "health", "")
    words = [word.strip() for word in said.split(",")[1:]]  # the first word is the state
    if probe.suspect and "suspect" not in words:
        words.append("suspect")
    if probe.advice:
        words.append(probe.advice)
    return tuple(words)
