"""Building the status tree of a running graph.

`probe` and `backlogs` do the I/O. `status_of` combines their results, which may be cached, with the present states and
problems of the nodes. All of them know a node only by the protocols of `volgraph.graph.admin`.
"""

import errno
import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence

import anyio
import attrs
from attrs import frozen

from ..admin import (
    Checkable,
    Diagnosable,
    Following,
    Healable,
    LocalDisk,
    Membership,
    Rebalancing,
    Remote,
    find,
    members_of,
    mirrors_in,
)
from ..errors import fail
from ..features import features_of
from ..graph import children_first, own_nodes, sites_of
from ..healing import Backlog, HealHistory
from ..linking.placement import placement_of
from ..logs import best_effort, get_logger, ignoring
from ..replies import Space
from ..translator import State, Translator, implementation_of
from ..types import ROOT_LOC, Call
from ..xdata import STATUS_KEY, SUSPECT_KEY
from . import diagnosis
from .diagnosis import checked
from .problems import FLAGS, STALE_READS, Code, Impact, Problem, Remedy
from .text import advice, counted, missed, one_line
from .tree import NodeStatus, exclusion, node_from_json

log = get_logger("status")

UNSUPPORTED = (errno.ENOSYS, errno.EOPNOTSUPP)


@frozen
class Probe:
    """The parts of one node's status that need I/O to obtain, apart from the backlog of a mirror."""

    problems: tuple[Problem, ...] = ()
    latency: float | None = None
    """For a leaf: the duration of one lookup of the root, in seconds."""
    size: int | None = None
    free: int | None = None
    """The bytes that an unprivileged user may take."""
    behind: NodeStatus | None = None
    history: HealHistory | None = None
    conflict_copies: int = 0
    out_of_inodes: bool = False


async def query(top: Translator) -> NodeStatus:
    """Probe a node and everything below it, and return their status.

    A node that comes up meanwhile is unchecked, because the queries may have skipped it.
    """
    nodes = children_first(top)
    offline = [node for node in nodes if node.state is not State.UP]
    counts, probes = await backlogs(nodes), await probe(nodes)
    return status_of(top, counts, probes | unprobed(node for node in offline if node.state is State.UP))


async def backlogs(nodes: Iterable[Translator]) -> dict[str, Backlog]:
    """Count the pending heals of each mirror that is up, by name. Large counts may be estimates."""
    found = {}
    for node, mirror in mirrors_in(nodes).items():
        if node.state is State.UP:
            try:
                found[node.name] = await diagnosis.retried(mirror.backlog)
            except OSError as error:
                found[node.name] = Backlog(failure=str(error.strerror or error))
    return found


async def probe(nodes: Iterable[Translator]) -> dict[str, Probe]:
    """Probe all nodes concurrently. Return the results by node name, with a problem for each that is late or failed."""
    found = dict[str, Probe]()

    async def ask(node: Translator) -> None:
        found.update(unprobed([node]))
        problems = list(await diagnosis.investigate(node))
        found[node.name] = Probe((*problems, *diagnosis.no_reply(node)))
        probed = Probe()
        if (healer := implementation_of(node, Healable)) is not None:
            probed = await _probe_healer(node, healer, problems)
        elif node.state is State.UP and not node.below:
            probed = await _probe_leaf(node, problems)
        found[node.name] = attrs.evolve(probed, problems=tuple(problems))

    with anyio.move_on_after(diagnosis.PROBE_SECONDS):
        async with anyio.create_task_group() as tasks:
            for node in nodes:
                tasks.start_soon(ask, node)
    return found


def unprobed(nodes: Iterable[Translator]) -> dict[str, Probe]:
    """Return what stands for the result of `probe` until that is known."""
    return {node.name: Probe(diagnosis.no_reply(node)) for node in nodes}


async def _probe_healer(node: Translator, healer: Healable, problems: list[Problem]) -> Probe:
    """Return what a cluster has stored about its heals. Add what is unknown to `problems`."""
    history = await checked(node, f"read the heal history of {node.name}", healer.history, problems)
    copies = await checked(node, f"count the conflict copies of {node.name}", healer.conflict_copies, problems)
    return Probe(history=history, conflict_copies=copies or 0)


async def _probe_leaf(leaf: Translator, problems: list[Problem]) -> Probe:
    """Measure a leaf, and fetch the status behind it. Add what is wrong or unknown to `problems`."""
    name, clock = leaf.name, leaf.seams.clock
    began = clock.time_ns()  # not monotonic(): a loop's clock may be frozen within one iteration
    reply = await checked(leaf, f"read the root of {name}", lambda: leaf.lookup(Call(), ROOT_LOC), problems)
    if reply is None:
        return Probe(behind=await _status_behind_unreadable(leaf))
    latency = max(0, clock.time_ns() - began) / 1e9
    if (reply.xdata or {}).get(SUSPECT_KEY):
        problems.append(Problem(Code.SUSPECT, name, f"{name} was in use when it lost power or was copied"))
    behind = None
    if features_of(leaf).native_server:
        behind = await checked(leaf, f"get the status from the server of {name}", lambda: status_behind(leaf), problems)
    space = await checked(leaf, f"read the free space of {name}", lambda: _space(leaf), problems)
    if space is None:
        return Probe((), latency, behind=behind)
    return Probe((), latency, space.blocks * space.frsize, space.room, behind, out_of_inodes=space.out_of_inodes)


async def _status_behind_unreadable(leaf: Translator) -> NodeStatus | None:
    """Return the status of a served volume that is up but cannot read its root, as a mirror without a majority."""
    behind = None
    if features_of(leaf).native_server and leaf.state is State.UP:
        with best_effort(log):  # the leaf is already reported as unchecked
            behind = await status_behind(leaf)
    return behind if behind is not None and behind.is_up else None


async def _space(leaf: Translator) -> Space | None:
    """Return the size and the free space of a leaf, or None if it does not implement statfs."""
    with ignoring(log, *UNSUPPORTED):
        return await leaf.statfs(Call(), ROOT_LOC)
    return None


async def status_behind(client: Translator) -> NodeStatus | None:
    """Return the status of a served volume, or None if the server offers none, as GlusterFS does.

    Raise OSError if the request fails, and EPROTO if the reply is malformed.
    """
    values: Mapping[str, bytes] = {}
    with ignoring(log, errno.ENODATA, *UNSUPPORTED):
        values = (await client.getxattr(Call(), ROOT_LOC, STATUS_KEY)).values
    try:
        return node_from_json(json.loads(values[STATUS_KEY])) if STATUS_KEY in values else None
    except ValueError, RecursionError:
        raise fail(errno.EPROTO) from None


def status_of(top: Translator, backlogs: Mapping[str, Backlog], probes: Mapping[str, Probe]) -> NodeStatus:
    """Build the status tree, without I/O, from backlogs and probes by node name.

    A node with two parents has one status object, which appears below both.
    """
    nodes = children_first(top)
    misses, lacks, removes = Counter[str](), Counter[str](), Counter[str]()
    damaged = dict[str, Sequence[str]]()
    for each in backlogs.values():
        damaged.update(each.damaged)
        misses.update(each.missed)
        lacks.update(each.lacks)
        removes.update(each.removes)
    since = {name: member.offline_since for node in nodes for name, member in members_of(node).items()}
    problems = _problems_by_node(nodes, probes)
    made, own = dict[Translator, NodeStatus](), set(own_nodes(top))
    for node in nodes:
        name, is_up = node.name, node.state is State.UP
        probed = probes.get(name) or Probe()
        backlog = _checked_backlog(name, backlogs.get(name), problems[name])
        history, counts = probed.history or HealHistory(), backlog or Backlog()
        status = NodeStatus(
            name=name,
            type=node.type_name,
            state=node.state.value,
            reason=diagnosis.down_reason(node),
            pending=None if backlog is None else backlog.pending,
            latency=probed.latency,
            size=probed.size,
            free=probed.free,
            out_of_inodes=probed.out_of_inodes,
            children=tuple(made[child] for child in node.below),
            conflicts=counts.conflicts,
            unfinished=counts.unfinished,
            parked=counts.parked,
            misses=misses[name],
            lacks=lacks[name],
            removes=removes[name],
            damaged=tuple(damaged.get(name, ())),
            away_since=None if is_up else since.get(name),
            healed_at=history.healed_at,
            compared_at=history.compared_at,
            last_change=history.last_change,
            versions=probed.conflict_copies,
            behind=probed.behind,
            placement=placement_of(node) if node in own else None,
        )
        if (remote := implementation_of(node, Remote)) is not None:
            status = _with_server(status, remote, probes)
            # A mirror behind a server that heals may lack a replica. The server may have connected since the probe.
            is_silent = name in probes and probed.behind is None and remote.server_heals
            if is_silent and not any(each.code == Code.UNCHECKED for each in problems[name]):
                problems[name] += diagnosis.no_reply(node)
        made[node] = with_problems(_with_roles(status, node), problems[name])
    return made[top]


def _checked_backlog(name: str, backlog: Backlog | None, problems: list[Problem]) -> Backlog | None:
    """Add a backlog's problems to `problems`. Return it, or None if it could not be counted."""
    if backlog is None:
        return None
    if backlog.failure:
        problems.append(diagnosis.unchecked(name, f"cannot count the pending heals of {name}: {backlog.failure}"))
        return None
    if backlog.partial:
        problems.append(_only_partial(name, backlog))
    return backlog


def _with_server(status: NodeStatus, remote: Remote, probes: Mapping[str, Probe]) -> NodeStatus:
    """Add the fields that only the client of a server has."""
    leaves = {name: count for each in probes.values() if each.history for name, count in each.history.leaves}
    standbys = tuple(map(str, remote.standbys))
    return attrs.evolve(status, leaves=leaves.get(status.name, 0), server=remote.server, standbys=standbys)


def _with_roles(status: NodeStatus, node: Translator) -> NodeStatus:
    """Add the fields that only a disk, a follower, a healer or a pool has."""
    if (disk := implementation_of(node, LocalDisk)) is not None:
        status = attrs.evolve(status, uid=disk.process_uid, keeps_owners=disk.keeps_owners)
    if (follower := implementation_of(node, Following)) is not None:
        status = attrs.evolve(status, progress=follower.progress(), lag=follower.lag())
    if (healer := implementation_of(node, Healable)) is not None:
        status = attrs.evolve(status, is_mirror=healer.is_mirror, progress=healer.progress(), scanned=healer.scanned())
    if sites := sites_of(node)[::-1]:
        replicas = [
            attrs.evolve(replica, sites=tuple(site.name for site in sites if child in children_first(site)))
            for child, replica in zip(node.children, status.children, strict=True)
        ]
        status = attrs.evolve(status, children=tuple(replicas))
    if status.is_mirror and status.is_up:
        status = attrs.evolve(status, required=_required_replicas(node))
    if (membership := implementation_of(node, Membership)) is not None:
        status = attrs.evolve(status, ticket_holder=membership._ticket_holder())
    if implementation_of(node, Rebalancing) is not None:
        namespace = next((each.name for each in node.below if each not in node.children), "")
        status = attrs.evolve(status, is_pool=True, namespace=namespace)
    return status


def _required_replicas(mirror: Translator) -> tuple[str, ...] | None:
    """Return `NodeStatus.required`."""
    if (membership := implementation_of(mirror, Membership)) is None:
        return None
    by_server = defaultdict[object, list[str]](list)
    for child in mirror.children:
        remote = find(child, Remote)
        by_server[child if remote is None or remote.standbys else remote.server].append(child.name)
    spared = {name: membership.can_spare(names) for names in by_server.values() for name in names}
    return None if None in spared.values() else tuple(name for name in spared if not spared[name])


def _only_partial(mirror: str, backlog: Backlog) -> Problem:
    """Such objects become conflicts, which have their own hint to list them, once all replicas are online."""
    remedies, condition = list[Remedy](), ""
    if not backlog.conflicts:
        remedies.append(Remedy.run("bring the offline replicas back; to list the objects", "heal", "--info"))
        condition = "only if those are lost for good, "
    for name in sorted(backlog._salvageable):
        purpose = f"{condition}for each file of which heal --info reports that {name} has every acknowledged write"
        remedies.append(Remedy.run(purpose, "resolve", f"source={name}", path="/PATH"))
    if not backlog.conflicts and sum(backlog._salvageable.values()) < backlog.partial:
        remedies.append(Remedy.run(f"{condition}to choose a copy", "resolve", "source=CHILD", path="/PATH"))
    fact = f"{mirror} has only partial copies of the newest version of {counted(backlog.partial, 'object')}"
    return Problem("partial-copies", mirror, fact, (*remedies,))


def _problems_by_node(nodes: Sequence[Translator], probes: Mapping[str, Probe]) -> Mapping[str, list[Problem]]:
    """Group all problems by the node that they concern: its own first, then those of the clusters above it.

    A problem of a member that is not in the graph stays with the cluster that reports it.
    """
    found = defaultdict[str, list[Problem]](list)
    for node in nodes:  # children first
        found[node.name] += _unchecked(node)
        for problem in (*diagnosis.diagnose(node), *(probes[node.name].problems if node.name in probes else ())):
            known = found[problem.node if problem.node in found else node.name]
            if not any(_is_same(each, problem) for each in known):
                known.append(problem)
    return found


def _is_same(one: Problem, other: Problem) -> bool:
    """Return whether two problems are equal, or the same flag, which both a brick and its probe may report."""
    return one == other or (one.code in FLAGS and (one.code, one.impact) == (other.code, other.impact))


def _unchecked(node: Translator) -> list[Problem]:
    """Return a notice for a cluster that has no way to report that its children disagree."""
    speaks = any(implementation_of(node, protocol) is not None for protocol in (Diagnosable, Healable, Checkable))
    if speaks or len(node.children) < 2 or node.listens:
        return []
    message = f"volgraph cannot check or heal {node.name}: {node.type_name} does not implement Healable"
    return [Problem(Code.UNCHECKED, node.name, message, impact=Impact.NOTICE)]


def with_problems(node: NodeStatus, problems: Iterable[Problem]) -> NodeStatus:
    """Return a status with these problems, and with the text fields that derive from them."""
    kept = [each for each in problems if not (each.code == Code.NOT_IN_USE and node.misses)]  # it needs a heal first
    node = attrs.evolve(node, problems=tuple(kept))
    warnings = [each for each in node.problems_of(Impact.DEGRADED) if each.code not in STALE_READS]
    health = [str(each.code) if each.code in FLAGS else one_line(each.message, each.remedies) for each in warnings]
    if node.is_mirror:
        health += [
            f"{each.name} {exclusion(each)}: {each.kept_out}" for each in node.children if each.is_up and each.kept_out
        ]
    blocking = [*node.problems_of(Impact.OFFLINE), *(each for each in warnings if each.code == Code.READ_ONLY)]
    return attrs.evolve(
        node,
        health=tuple(filter(None, (*health, missed(node.misses)))),
        may_be_newer=node.may_be_newer or any(each.code in STALE_READS and each.node == node.name for each in kept),
        way_back="; ".join(map(advice, diagnosis.remedies_in(blocking))),
        kept_out="; ".join(one_line(each.message, each.remedies) for each in node.problems_of(Impact.QUARANTINED)),
    )
