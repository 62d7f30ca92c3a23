"""Building the status tree of a running graph.

`probe` and `backlogs` do the I/O. `status_of` combines their results, which may be cached, with the present states and
problems of the nodes. All of them know a node only by the protocols of `volgraph.graph.admin`.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

import anyio
import attrs

from .._attrs import frozen
from ..admin import Checkable, Diagnosable, Following, Healable, Rebalancing, Remote, members_of, mirrors_in
from ..features import features_of
from ..graph import children_first, own_nodes
from ..healing import Backlog, HealHistory
from ..placement import placement_of
from ..translator import State, Translator, implementation_of, is_server
from ..types import ROOT_LOC, Call
from ..xdata import STATUS_KEY, SUSPECT_KEY
from . import diagnosis
from .problems import FLAGS, STALE_READS, Code, Impact, Problem, Remedy
from .text import advice, counted, missed, one_line
from .tree import NodeStatus, node_from_json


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


async def query(top: Translator) -> NodeStatus:
    """Probe a node and everything below it, and return their status."""
    nodes = children_first(top)
    return status_of(top, await backlogs(nodes), await probe(nodes))


async def backlogs(nodes: Iterable[Translator]) -> dict[str, Backlog]:
    """Count the pending heals of each mirror that is up, by name. Large counts may be estimates."""
    found = {}
    for node, mirror in mirrors_in(nodes).items():
        if node.state is State.UP:
            try:
                found[node.name] = await mirror.backlog()
            except OSError as error:
                found[node.name] = Backlog(failure=str(error.strerror or error))
    return found


async def probe(nodes: Iterable[Translator]) -> dict[str, Probe]:
    """Probe all nodes concurrently. Return the results by node name, with a notice for each that is late or failed."""
    found = dict[str, Probe]()

    async def ask(node: Translator) -> None:
        found[node.name] = Probe(_no_reply(node))
        problems = tuple(await diagnosis.investigate(node))
        found[node.name] = Probe(problems if node.below else problems + _no_reply(node))
        with suppress(OSError):
            if (healer := implementation_of(node, Healable)) is not None:
                history, copies = await healer.history(), await healer.conflict_copies()
                found[node.name] = Probe(problems, history=history, conflict_copies=copies)
            elif node.state is State.UP and not node.below:
                found[node.name] = await _probe_leaf(node, problems)

    with anyio.move_on_after(diagnosis.PROBE_SECONDS):
        async with anyio.create_task_group() as tasks:
            for node in nodes:
                tasks.start_soon(ask, node)
    return found


def _no_reply(node: Translator) -> tuple[Problem, ...]:
    """Return the notice for a node that is up, and may have problems that it has not reported."""
    notice = Problem(Code.UNCHECKED, node.name, f"{node.name} has not reported its status", impact=Impact.NOTICE)
    return (notice,) if node.state is State.UP else ()


async def _probe_leaf(leaf: Translator, problems: tuple[Problem, ...]) -> Probe:
    clock = leaf.seams.clock
    began = clock.time_ns()  # not monotonic(): a loop's clock may be frozen within one iteration
    reply = await leaf.lookup(Call(), ROOT_LOC)
    latency = max(0, clock.time_ns() - began) / 1e9
    if (reply.xdata or {}).get(SUSPECT_KEY):
        problems += (Problem(Code.SUSPECT, leaf.name, f"{leaf.name} was in use when its machine went down"),)
    behind = await status_behind(leaf) if features_of(leaf).native_server else None
    try:
        space = await leaf.statfs(Call(), ROOT_LOC)
    except OSError:
        return Probe(problems, latency, behind=behind)
    return Probe(problems, latency, space.blocks * space.frsize, space.room, behind)


async def status_behind(client: Translator) -> NodeStatus | None:
    """Return the status of a served volume, or None if it is malformed or unavailable, as with GlusterFS."""
    with suppress(OSError, ValueError, RecursionError):
        values: Mapping[str, bytes] = (await client.getxattr(Call(), ROOT_LOC, STATUS_KEY)).values
        return node_from_json(json.loads(values.get(STATUS_KEY, b"")))
    return None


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
            if is_up and name in probes and probed.behind is None and remote.server_heals:
                problems[name][:] = _with_unchecked_server(node, problems[name])
        made[node] = with_problems(_with_roles(status, node), problems[name])
    return made[top]


def _checked_backlog(name: str, backlog: Backlog | None, problems: list[Problem]) -> Backlog | None:
    """Add a backlog's problems to `problems`. Return it, or None if it could not be counted."""
    if backlog is None:
        return None
    if backlog.failure:
        problems.append(Problem(Code.UNCHECKED, name, f"cannot count the pending heals of {name}: {backlog.failure}"))
        return None
    if backlog.partial:
        problems.append(_only_partial(name, backlog))
    return backlog


def _with_server(status: NodeStatus, remote: Remote, probes: Mapping[str, Probe]) -> NodeStatus:
    """Add the fields that only the client of a server has."""
    leaves = {name: count for each in probes.values() if each.history for name, count in each.history.leaves}
    standbys = tuple(map(str, remote.standbys))
    return attrs.evolve(status, leaves=leaves.get(status.name, 0), server=remote.server, standbys=standbys)


def _with_unchecked_server(node: Translator, problems: Sequence[Problem]) -> list[Problem]:
    """Mark a server that heals but has not reported its status as degraded: a mirror behind it may lack a replica.

    That includes one that has connected since the probe.
    """
    (notice,) = _no_reply(node)
    return [*(each for each in problems if each != notice), attrs.evolve(notice, impact=Impact.DEGRADED)]


def _with_roles(status: NodeStatus, node: Translator) -> NodeStatus:
    """Add the fields that only a follower, a healer or a pool has."""
    if (follower := implementation_of(node, Following)) is not None:
        status = attrs.evolve(status, progress=follower.progress(), lag=follower.lag())
    if (healer := implementation_of(node, Healable)) is not None:
        status = attrs.evolve(status, is_mirror=healer.is_mirror, progress=healer.progress(), scanned=healer.scanned())
    if implementation_of(node, Rebalancing) is not None:
        namespace = next((each.name for each in node.below if each not in node.children), "")
        status = attrs.evolve(status, is_pool=True, namespace=namespace)
    return status


def _only_partial(mirror: str, backlog: Backlog) -> Problem:
    """Such objects become conflicts, which have their own hints, once all replicas are online."""
    remedies = (
        Remedy.run("bring the offline replicas back; to list the objects", "heal", "--info"),
        Remedy.run("only if those are lost for good, to choose a copy", "resolve", "source=CHILD", path="/PATH"),
    )
    fact = f"{mirror} has only partial copies of the newest version of {counted(backlog.partial, 'object')}"
    return Problem("partial-copies", mirror, fact, () if backlog.conflicts else remedies)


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
    if speaks or len(node.children) < 2 or is_server(node):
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
            f"{each.name} quarantined: {each.kept_out}" for each in node.children if each.is_up and each.kept_out
        ]
    blocking = [*node.problems_of(Impact.OFFLINE), *(each for each in warnings if each.code == Code.READ_ONLY)]
    return attrs.evolve(
        node,
        health=tuple(filter(None, (*health, missed(node.misses)))),
        may_be_newer=node.may_be_newer or any(each.code in STALE_READS and each.node == node.name for each in kept),
        way_back="; ".join(map(advice, diagnosis.remedies_in(blocking))),
        kept_out="; ".join(one_line(each.message, each.remedies) for each in node.problems_of(Impact.QUARANTINED)),
    )
