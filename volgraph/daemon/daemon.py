"""The daemon tasks of an open graph: healing, state events, systemd notifications and idle shutdown.

`kept` runs the tasks that a `Plan` selects. Mounts also use the state events.
"""

from __future__ import annotations

import logging
import math
import os
import socket
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress

import attrs

from volgraph.graph import Graph, State, Translator
from volgraph.graph._attrs import frozen
from volgraph.graph.admin import Listening, Membership, SelfHealing, find_all, members_of
from volgraph.graph.status import Code, Problem, Remedy, one_line
from volgraph.graph.status.diagnosis import causes, down_reason, quarantines, remedies_in
from volgraph.graph.translator import exporting_server, implementation_of

from ..admin.report import unhealable
from ..sharing.successor import is_wanted
from ..text import SpecWords
from .events import EventHook, HealReporter, events_sent_to, log_event
from .schedule import ScrubSchedule, healers_of

# --- state events: volume down or up, replica quarantined -------------------------------------------------------------

ACCEPTING_SECONDS = 1.0
"""The delay before reporting a quarantine. A new disk is quarantined briefly during `heal --accept`."""


async def log_state_changes(graph: Graph, spec: SpecWords, changed: Callable[[], object] = lambda: None) -> None:
    """Log state changes for as long as the graph runs. Call `changed` after each one."""
    down, quarantined = dict[Translator, set[Remedy]](), dict[Translator, set[str]]()
    lost = dict[Translator, set[str]]()
    while True:
        mirrors = list(healers_of(graph))  # when a cluster changes, its mirrors are replaced
        for mirror in mirrors:
            before = quarantined.get(mirror, set())
            if quarantines(mirror).keys() - before:
                await graph.seams.clock.sleep(ACCEPTING_SECONDS)
            problems = quarantines(mirror)
            quarantined[mirror] = set(problems)
            for name in sorted(problems.keys() - before):
                _log_quarantine(mirror, problems[name], spec)
        for mirror in mirrors:
            if not ((membership := implementation_of(mirror, Membership)) and membership.logs_outages):
                _log_outages(mirror, lost.setdefault(mirror, set()))
        for node in dict.fromkeys([*mirrors, graph.top]):
            remedies = _ways_back(node) if node.state is State.DOWN else ()
            if node.state is State.DOWN and not (node in down and down[node].issuperset(remedies)):
                down.setdefault(node, set()).update(remedies)  # log again for a new one, as after a wrong password
                reason = one_line(node.down_reason or "down", remedies, spec)
                log_event(logging.WARNING, f"{node.name} is down: {reason}", "down", volume=node.name, reason=reason)
            elif node.state is State.UP and node in down:
                del down[node]
                log_event(logging.WARNING, f"{node.name} is up again", "up", volume=node.name)
        changed()
        await graph.next_change()


def _log_outages(mirror: Translator, lost: set[str]) -> None:
    """Log the replicas that have gone offline or come back. `lost` has those that were last logged as offline."""
    members = members_of(mirror)
    for child in mirror.children:
        replica, facts = f"{mirror.name}: replica {child.name}", {"mirror": mirror.name, "copy": child.name}
        if child.state is not State.UP and child.name not in lost:
            lost.add(child.name)
            reason = down_reason(child) or "down"
            log_event(logging.WARNING, f"{replica} is offline: {reason}", "lost", **facts, reason=reason)
        elif child.state is State.UP and members[child.name].active and child.name in lost:
            lost.remove(child.name)
            log_event(logging.WARNING, f"{replica} is back online", "back", **facts)


def _log_quarantine(mirror: Translator, problem: Problem, spec: SpecWords) -> None:
    """Log a quarantine with its remedies, since only the operator can end it."""
    host = "" if exporting_server(mirror) is None else os.uname().nodename
    remedies = [attrs.evolve(remedy, host=remedy.host or host) for remedy in problem.remedies]
    # The event names the decision, such as `heal --accept b`, and not a plain `heal` or `status` that precedes it.
    commands = sorted((each.argv for each in remedies if each.argv), key=lambda argv: problem.node not in argv)
    log_event(
        logging.WARNING,
        one_line(f"{mirror.name} has quarantined {problem.node}: {problem.message}", remedies, spec),
        "kept-out",
        mirror=mirror.name,
        copy=problem.node,
        reason=spec.fill(problem.message),
        command=spec.line(commands[0]) if commands else "",
    )


def _ways_back(top: Translator) -> tuple[Remedy, ...]:
    """Return the remedies for the offline servers and bricks below a node."""
    problems = causes(top)
    needs_restart = any(problem.code == Code.MISCONFIGURED for problem in problems)
    return (*remedies_in(problems), *[Remedy("then restart this process")] * needs_restart)


# --- service manager notifications; see sd_notify(3) ------------------------------------------------------------------


class ServiceManager:
    """Sends notifications to the socket named by NOTIFY_SOCKET, if that is set."""

    def __init__(self) -> None:
        self._address = os.environ.get("NOTIFY_SOCKET", "")
        self._status = ""

    def ready(self) -> None:
        self._send("READY=1")

    def stopping(self) -> None:
        self._send("STOPPING=1")

    def status(self, text: str) -> None:
        """Set the line shown by `systemctl status`, if it has changed."""
        if text != self._status:
            self._status = text
            self._send(f"STATUS={text}")

    def _send(self, message: str) -> None:
        if not self._address:
            return
        address = f"\0{self._address[1:]}" if self._address.startswith("@") else self._address
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender, suppress(OSError):  # best effort
            sender.setblocking(False)
            sender.sendto(message.encode(errors="replace"), address)


# --- running the tasks ------------------------------------------------------------------------------------------------

log = logging.getLogger("volgraph")


@frozen
class Plan:
    """The daemon's settings."""

    spec: SpecWords
    wait: float
    """How long to wait for bricks and servers to come up."""
    on_event: Sequence[str] = ()
    """The argv of the command to run for each event."""
    verify_every: float | None = None
    """Seconds from the end of one scrub to the start of the next."""
    rate: float = math.inf
    """The maximum read rate of a scrub, in bytes per second."""
    http: tuple[str, int] | None = None
    """The host and port of the status page."""


@asynccontextmanager
async def kept(graph: Graph, plan: Plan) -> AsyncIterator[str]:
    """Run the daemon tasks for a graph, and yield the URL of the status page, or "".

    Enter this right after the graph, with no `await` in between, or the first heals go unreported.
    """
    manager, healers, on_event = ServiceManager(), healers_of(graph), EventHook(plan.on_event, plan.spec.name)
    heals = HealReporter(graph, plan.spec, healers)
    with events_sent_to(on_event):
        async with _shown(graph, plan, heals) as url:
            for daemon in (heals.run(), on_event.run(), _keep(graph, plan, manager, healers, heals)):
                graph.tasks.start_daemon(daemon)
            try:
                yield url
            finally:
                manager.stopping()
                heals.log_remaining()
                await on_event.rest()


@asynccontextmanager
async def _shown(graph: Graph, plan: Plan, heals: HealReporter) -> AsyncIterator[str]:
    """Serve the status page if the plan asks for it."""
    if plan.http is None:
        yield ""
        return
    from .web import HealthPage, HttpServer

    page = HealthPage(graph, plan.spec, heals)
    server = HttpServer(graph, *plan.http, page.pages)
    with events_sent_to(page):
        await server.start()
        try:
            yield server.url
        finally:
            server.stop()


async def _keep(
    graph: Graph, plan: Plan, manager: ServiceManager, healers: Mapping[Translator, SelfHealing], heals: HealReporter
) -> None:
    for healer in healers.values():
        graph.tasks.start_daemon(healer.watch())
    await graph.heard_from_all(plan.wait)
    manager.ready()
    for cluster in find_all(graph.nodes, Membership).values():
        cluster.log_missing()
    for item in unhealable(graph):
        log.warning("%s", item.reason)
    for node, healer in healers.items():
        if not healer.auto_heal:
            log.warning("%s does not heal automatically: its option self-heal-daemon is off", node.name)
        if plan.verify_every is not None:
            graph.tasks.start_daemon(ScrubSchedule(node, healer, plan.verify_every, plan.rate).run())
    await heals.log_conflict_copies()
    await log_state_changes(graph, plan.spec, lambda: manager.status(_status(graph, healers)))


def _status(graph: Graph, mirrors: Iterable[Translator]) -> str:
    """Return a one-line status, such as `photos is up, without b`."""
    members = [member for node in mirrors for member in members_of(node).values()]
    missing = [member.name for member in members if member.configured and not member.active]
    return f"{graph.top.name} is {graph.top.state.value}" + (f", without {', '.join(missing)}" if missing else "")


# --- idle shutdown of a process that was started only to serve clients ------------------------------------------------

IDLE_CHECKS = 10
"""The number of checks for clients per idle period."""


async def until_idle(graph: Graph, seconds: float) -> None:
    """Return once there has been no client for `seconds`, or another process wants the bricks."""
    clock, accepted = graph.seams.clock, -1
    used_at = clock.monotonic()
    while clock.monotonic() - used_at < seconds and not is_wanted(graph):
        nodes = [*graph.nodes, *graph.top.parents]  # a server may have been put above the volume
        servers = find_all(nodes, Listening).values()
        before, accepted = accepted, sum(server.accepted for server in servers)
        if accepted != before or any(server.clients for server in servers):
            used_at = clock.monotonic()
        await clock.sleep(seconds / IDLE_CHECKS)
