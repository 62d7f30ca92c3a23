"""The daemon's work while another process, such as a mount, owns the bricks and heals them.

A standby polls the owner's status, as `volgraph status` does, and derives the events from its changes. That works with
an owner of any kind, but misses whatever begins and ends between two polls.
"""

import errno
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any

import anyio
from attrs import define, field

from volgraph.graph import Graph
from volgraph.graph.graph import exported_volume
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.status import Impact, Problem, SpecWords, one_line
from volgraph.graph.status.diagnosis import remedies_in
from volgraph.graph.status.text import counted
from volgraph.graph.status.tree import NodeStatus, node_from_json, nodes_of, same_state

from ..admin.encoding import decoded
from ..admin.health import Health, judge, missing_majority
from ..sharing.fingerprint import Description, described, difference
from ..sharing.remote_admin import RemoteAdmin
from ..sharing.rpc import ask
from ..vfs.bricks import bricks_of
from .events import (
    HealReporter,
    OpenConflict,
    log_back,
    log_down,
    log_event,
    log_failing,
    log_lost,
    log_quarantine,
    log_up,
)
from .schedule import SCRUB_RETRY_SECONDS, log_failed_scrub, log_scrub

log = get_logger()

POLL_SECONDS = 2.0
SHARE = 10
"""Polling takes at most 1/SHARE of the owner's time, unless the pause would exceed `SILENT_SECONDS`."""
SILENT_SECONDS = 30.0
"""An owner that does not reply for this long counts as down."""
STUCK_SECONDS = 120.0
"""A heal counts as failing if an active replica has been stale for this long, and nothing is healing it."""


@define(eq=False)
class Standby:
    """Watches the owner of the bricks of `graph`, which has not been started."""

    graph: Graph
    spec: SpecWords
    tree: NodeStatus = field(init=False)
    """The result of the last poll."""
    _events: StatusEvents = field(init=False)
    _polled: anyio.Event = field(init=False, factory=anyio.Event)
    _conflicts_listed: int = field(init=False, default=0)
    _scrubbed_at: float = field(init=False, default=0.0)
    """When the last scrub ended, for bricks that do not store it."""

    def __attrs_post_init__(self) -> None:
        self.tree = self._unreachable("no reply yet from the owner of the bricks")
        self._events = StatusEvents(
            self.spec, HealReporter(self.graph, self.spec, {}), self.graph.seams.clock.monotonic
        )

    # --- the source of the status page -------------------------------------------------------------------------------

    async def health(self) -> Health:
        await self._polled.wait()
        return judge(self.tree, self.spec)

    @property
    def conflicts(self) -> Collection[OpenConflict]:
        return self._events.heals.conflicts.values()

    @property
    def heals_itself(self) -> bool:
        return False  # that depends on the owner

    def expire(self) -> None:
        """Do nothing, as every event comes from a poll."""

    # --- polling -----------------------------------------------------------------------------------------------------

    async def watch(self, relink: Callable[[], Awaitable[Graph | None]]) -> None:
        """Poll and log events. Return when the owner has reloaded its spec, and `graph` has been replaced to match.

        `relink` reads the spec again.
        """
        clock = self.graph.seams.clock
        replied_at = clock.monotonic()
        while True:
            began, why, fingerprint = clock.monotonic(), "it does not reply", None
            with anyio.move_on_after(SILENT_SECONDS):
                try:
                    fingerprint = await self._poll()
                    replied_at = clock.monotonic()
                except OSError as error:  # usually it has just exited
                    why = str(error.strerror)
            if clock.monotonic() - replied_at >= SILENT_SECONDS:
                self._update(self._unreachable(f"the owner of the bricks cannot be queried: {why}"))
            if fingerprint is not None and not _is_whole_volume(self.graph, fingerprint):
                graph = await relink()
                if graph is not None and _matches(graph, fingerprint) and _described(graph) != _described(self.graph):
                    self.graph = graph
                    return
            await clock.sleep(min(max(POLL_SECONDS, SHARE * (clock.monotonic() - began)), SILENT_SECONDS))

    async def _poll(self) -> Any:
        """Fetch the status and log what has changed. Return the owner's fingerprint."""
        fingerprint = await self._ask("volume")
        top = decoded(lambda nodes: str(nodes[-1]["name"]), fingerprint)
        self._update(decoded(node_from_json, await self._ask("status", {"volume": top})))
        mirrors = [node for node in nodes_of(self.tree) if node.is_mirror]
        count = sum(mirror.conflicts for mirror in mirrors)
        is_counted = self.tree.is_up and not any(mirror.is_unchecked for mirror in mirrors)
        if is_counted and count != self._conflicts_listed:  # listing them is costly
            conflicts = (await self._admin.pending()).split_brain if count else []
            self._events.heals.log_conflicts(max(mirrors, key=lambda each: each.conflicts).name, conflicts)
            self._conflicts_listed = count
        return fingerprint

    def _update(self, tree: NodeStatus) -> None:
        self.tree = tree
        self._events.update(tree)
        self._polled.set()

    def _unreachable(self, reason: str) -> NodeStatus:
        top = exported_volume(self.graph.top)
        return NodeStatus(top.name, top.type_name, "down", reason)

    async def _ask(self, request: str, arguments: Mapping[str, Any] | None = None, progress: Any = None) -> Any:
        return await ask(self.graph.seams, list(bricks_of(self.graph).values()), request, arguments, progress)

    @property
    def _admin(self) -> RemoteAdmin:
        return RemoteAdmin(self.graph.top, self._ask)

    # --- scrubs ------------------------------------------------------------------------------------------------------

    async def scrub(self, every: float, rate: float) -> None:
        """Have the owner compare all files at this interval, while all replicas are active."""
        clock = self.graph.seams.clock
        while True:
            health = await self.health()
            mirrors = [node for node in nodes_of(health.tree) if node.is_mirror]
            is_due = max(health.compared_at or 0.0, self._scrubbed_at) + every <= clock.time_ns() / 1e9
            if is_due and mirrors and all(node.is_active for node in nodes_of(health.tree)):
                try:
                    report = await self._admin.heal(verify=True, rate=rate if rate < math.inf else None)
                    if report.uncompared:
                        raise OSError(errno.ENOTCONN, f"it could not compare {', '.join(report.uncompared)}")
                    log_scrub(mirrors[0].name, report)
                    self._scrubbed_at = clock.time_ns() / 1e9
                except OSError as error:
                    log_failed_scrub(mirrors[0].name, error)
            await clock.sleep(min(max(every, POLL_SECONDS), SCRUB_RETRY_SECONDS))


def _described(graph: Graph) -> Description:
    return described(exported_volume(graph.top))


def _matches(graph: Graph, fingerprint: Any) -> bool:
    """Return whether a graph is the owner's volume or a subvolume of it."""
    with ignoring(log, errno.EPROTO):  # the fingerprint is malformed
        return not difference(_described(graph), fingerprint)
    return False


def _is_whole_volume(graph: Graph, fingerprint: Any) -> bool:
    """A graph becomes a mere subvolume when a reload adds a translator on top, such as a trash."""
    return _matches(graph, fingerprint) and fingerprint[-1]["name"] == exported_volume(graph.top).name


@define(eq=False)
class StatusEvents:
    """Logs the events that lie between successive status trees."""

    spec: SpecWords
    heals: HealReporter
    now: Callable[[], float]
    _down: set[str] = field(init=False, factory=set)
    _lost: set[str] = field(init=False, factory=set)
    _quarantined: Counter[str] = field(init=False, factory=Counter)
    """The number of successive polls that have found each replica quarantined."""
    _misses: dict[str, int] = field(init=False, factory=dict)
    """The largest backlog of each replica since it became stale."""
    _stuck_at: dict[str, float] = field(init=False, factory=dict)
    """When to report each stale replica as failing."""

    def update(self, tree: NodeStatus) -> None:
        mirrors = [node for node in reversed(nodes_of(tree)) if node.is_mirror]
        for mirror in mirrors:
            is_counted = mirror.is_up and not mirror.is_unchecked
            for replica in mirror.children:
                self._log_membership(mirror.name, replica)
                if is_counted:
                    self._log_heals(mirror, replica)
            if is_counted:
                self.heals.log_versions(mirror.name, mirror.versions)
        for node in [*mirrors, same_state(tree)[-1]]:
            self._log_availability(node)

    def _log_availability(self, node: NodeStatus) -> None:
        outage = missing_majority(node)
        is_down = not node.is_up or outage is not None
        if is_down and node.name not in self._down:
            self._down.add(node.name)
            reason, causes = (node.reason, _causes(node)) if outage is None else (outage.message, [outage])
            log_down(node.name, one_line(reason, remedies_in(causes), self.spec))
        elif not is_down and node.name in self._down:
            self._down.remove(node.name)
            log_up(node.name)

    def _log_membership(self, mirror: str, replica: NodeStatus) -> None:
        name = replica.name
        if not replica.is_up and name not in self._lost:
            self._lost.add(name)
            log_lost(mirror, name, replica.reason)
        elif replica.is_active and name in self._lost:
            self._lost.remove(name)
            log_back(mirror, name)
        self._quarantined[name] = self._quarantined[name] + 1 if replica.is_up and replica.is_quarantined else 0
        if self._quarantined[name] == 2:  # a new disk is quarantined briefly during `accept`
            log_quarantine(mirror, replica.problems_of(Impact.QUARANTINED)[0], self.spec)

    def _log_heals(self, mirror: NodeStatus, replica: NodeStatus) -> None:
        name = replica.name
        if replica.misses:
            self._misses[name] = max(replica.misses, self._misses.get(name, 0))
        elif replica.is_active and (count := self._misses.pop(name, 0)):
            text = f"{mirror.name} has healed {counted(count, 'object')} on {name}"
            log_event(logging.INFO, text, "healed", mirror=mirror.name, copies=name, count=str(count), paths="")
        if not replica.is_active or replica.misses <= mirror.conflicts:
            self._stuck_at.pop(name, None)
        elif self.now() >= self._stuck_at.setdefault(name, self.now() + STUCK_SECONDS) and mirror.progress is None:
            self._stuck_at[name] = math.inf
            log_failing(mirror.name, "/", f"{name} still misses {counted(replica.misses, 'object')}")


def _causes(top: NodeStatus) -> list[Problem]:
    return [problem for node in reversed(nodes_of(top)) for problem in node.problems_of(Impact.OFFLINE)]
