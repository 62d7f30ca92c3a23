"""The daemon tasks of an open graph: healing, state events, systemd notifications and idle shutdown.

`monitored` and `kept` run the tasks that a `Plan` selects. A mount runs fewer of them, with `start_mount_tasks`.
"""

import math
import os
import socket
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, nullcontext

from attrs import frozen

from volgraph.graph import Graph, Seams, State, Translator
from volgraph.graph.admin import Listening, Membership, SelfHealing, find_all, members_of, mirrors_in
from volgraph.graph.host import IS_WINDOWS
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.tasks import Tasks
from volgraph.graph.status import Code, Impact, Problem, Remedy, one_line
from volgraph.graph.status.diagnosis import causes, diagnose, down_reason, quarantines, remedies_in
from volgraph.graph.translator import exporting_server, implementation_of
from volgraph.graph.transparency import look_through

from ..admin.report import unhealable
from ..sharing.successor import is_wanted
from ..text import SpecWords
from ..vfs.attr_ops import VolumeAttributes
from ..vfs.expiry import describe_leftovers, remove_abandoned
from .events import EventHook, HealReporter, events_sent_to, log_back, log_down, log_lost, log_quarantine, log_up
from .schedule import ScrubSchedule, once_running, start_heal_triggers
lazy from .httpd import HttpServer
lazy from .web import GraphSource, HealthPage

# --- state events: volume down or up, replica quarantined -------------------------------------------------------------

ACCEPTING_SECONDS = 1.0
"""The delay before reporting a quarantine. A new disk is quarantined briefly during `accept`."""


async def log_state_changes(graph: Graph, spec: SpecWords, changed: Callable[[], object] = lambda: None) -> None:
    """Log state changes for as long as the graph runs. Call `changed` after each one."""
    down, quarantined = dict[Translator, set[Remedy]](), dict[Translator, set[str]]()
    lost = dict[Translator, set[str]]()
    while True:
        mirrors = list(mirrors_in(graph.nodes))  # when a cluster changes, its mirrors are replaced
        for mirror in mirrors:
            before = quarantined.get(mirror, set())
            if quarantines(mirror).keys() - before:
                await graph.seams.clock.sleep(ACCEPTING_SECONDS)
            problems = quarantines(mirror)
            quarantined[mirror] = set(problems)
            for name in sorted(problems.keys() - before):
                # A command for a named host is quoted for sh.
                host = "" if IS_WINDOWS or exporting_server(mirror) is None else socket.gethostname()
                log_quarantine(mirror.name, problems[name], spec, host)
        for mirror in mirrors:
            if not ((membership := implementation_of(mirror, Membership)) and membership.logs_outages):
                _log_outages(mirror, lost.setdefault(mirror, set()))
        for node in dict.fromkeys([*mirrors, look_through(graph.top)]):
            if (outage := _outage(node)) is None:
                if node.state is State.UP and node in down:
                    del down[node]
                    log_up(node.name)
            elif node not in down or not down[node].issuperset(outage.remedies):
                # A new remedy is logged again, as after a wrong password.
                down.setdefault(node, set()).update(outage.remedies)
                log_down(node.name, one_line(outage.message, outage.remedies, spec))
        changed()
        await graph.next_change()


def _outage(node: Translator) -> Problem | None:
    """Return why a node is unavailable. A mirror without a majority of filled replicas is, although it is up."""
    if node.state is State.DOWN:
        return Problem(Code.OFFLINE, node.name, node.down_reason or "down", _ways_back(node), Impact.OFFLINE)
    problems = diagnose(look_through(node, fops=())) if node.state is State.UP else ()
    return next((problem for problem in problems if problem.code == Code.NO_MAJORITY), None)


def _log_outages(mirror: Translator, lost: set[str]) -> None:
    """Log the replicas that have gone offline or come back. `lost` has those that were last logged as offline."""
    members = members_of(mirror)
    for child in mirror.children:
        if child.state is not State.UP and child.name not in lost:
            lost.add(child.name)
            log_lost(mirror.name, child.name, down_reason(child) or "down")
        elif child.state is State.UP and members[child.name].active and child.name in lost:
            lost.remove(child.name)
            log_back(mirror.name, child.name)


def _ways_back(top: Translator) -> tuple[Remedy, ...]:
    """Return the remedies for the offline servers and bricks below a node."""
    problems = causes(top)
    needs_restart = any(problem.code == Code.MISCONFIGURED for problem in problems)
    remedies = tuple(remedies_in(problems))
    return (*remedies, Remedy("then restart this process")) if needs_restart else remedies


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
        if not self._address or not hasattr(socket, "AF_UNIX"):
            return
        address = f"\0{self._address[1:]}" if self._address.startswith("@") else self._address
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender, best_effort(log):
            sender.setblocking(False)
            sender.sendto(message.encode(errors="replace"), address)


# --- running the tasks ------------------------------------------------------------------------------------------------

log = get_logger()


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


type OptionalPage = HealthPage | None  # an alias is not evaluated with the class, so the import stays lazy


@frozen
class Monitor:
    """The status page of a running daemon. The fields are empty if the plan has none."""

    url: str = ""
    page: OptionalPage = None

    def profiling(self, graph: Graph) -> AbstractContextManager[None]:
        """Return a context in which a running graph is profiled, if there is a page to show that."""
        return nullcontext() if self.page is None else self.page.profiling(graph)


@asynccontextmanager
async def monitored(plan: Plan, seams: Seams) -> AsyncIterator[Monitor]:
    """Run the event hook and serve the status page. They need no graph, and continue while its owner changes."""
    hook = EventHook(plan.on_event, plan.spec.name)
    async with Tasks() as tasks, AsyncExitStack() as stack:
        stack.push_async_callback(tasks.finish)
        stack.enter_context(events_sent_to(hook))
        tasks.start_daemon(hook.run())
        stack.push_async_callback(hook.rest)
        if plan.http is None:
            yield Monitor()
            return
        page = HealthPage(plan.spec)
        server = HttpServer(seams, tasks, *plan.http, page.pages, any_host=("/metrics",))
        stack.enter_context(events_sent_to(page))
        await server.start()
        stack.callback(server.stop)
        yield Monitor(server.url, page)


@asynccontextmanager
async def kept(graph: Graph, plan: Plan, monitor: Monitor | None = None) -> AsyncIterator[str]:
    """Run the daemon tasks for a graph, and yield the URL of the status page, or "".

    Enter this right after the graph, with no `await` in between, or the first heals go unreported. Starting a status
    page awaits too, so pass a `monitor` that is already running.
    """
    manager, heals = ServiceManager(), list[HealReporter]()

    def start(current: Graph) -> None:
        if heals:
            heals.pop().log_remaining()
        heals.append(_start_tasks(current, plan, manager, running))

    async with AsyncExitStack() as stack:
        running = await stack.enter_async_context(monitored(plan, graph.seams)) if monitor is None else monitor
        stack.enter_context(running.profiling(graph))
        graph.each_generation(start)
        try:
            yield running.url
        finally:
            manager.stopping()
            heals[0].log_remaining()


def _start_tasks(graph: Graph, plan: Plan, manager: ServiceManager, monitor: Monitor) -> HealReporter:
    """Start the tasks that belong to the nodes of a graph."""
    healers = start_heal_triggers(graph)
    heals = _start_reports(graph, plan.spec, healers, monitor)
    graph.tasks.start_daemon(_keep(graph, plan, manager, healers, heals))
    return heals


def start_mount_tasks(spec: SpecWords, monitor: Monitor, graph: Graph) -> None:
    """Start the tasks that belong to the nodes of a mounted graph. Heals are reported only for a status page."""
    healers = start_heal_triggers(graph)
    if monitor.page is not None:
        _start_reports(graph, spec, healers, monitor)
    graph.tasks.start_daemon(log_state_changes(graph, spec))


def _start_reports(
    graph: Graph, spec: SpecWords, healers: Mapping[Translator, SelfHealing], monitor: Monitor
) -> HealReporter:
    """Log the heals of a graph as events, and show it on the status page."""
    heals = HealReporter(graph, spec, healers)
    graph.tasks.start_daemon(heals.run())
    if monitor.page is not None:
        monitor.page.source = GraphSource(graph, spec, heals)
    return heals


async def _keep(
    graph: Graph, plan: Plan, manager: ServiceManager, healers: Mapping[Translator, SelfHealing], heals: HealReporter
) -> None:
    async def clean_up() -> None:
        if leftovers := await remove_abandoned(VolumeAttributes(graph)):
            log.warning("%s", describe_leftovers(leftovers))

    await graph.heard_from_all(plan.wait)
    manager.ready()
    for cluster in find_all(graph.nodes, Membership).values():
        cluster.log_missing()
    for item in unhealable(graph):
        log.warning("%s", item.reason)
    for node, healer in healers.items():
        if not healer.auto_heal and node in graph.nodes:
            log.warning("%s does not heal automatically: its option self-heal-daemon is off", node.name)
        if plan.verify_every is not None:
            afterwards = clean_up if node is [*healers][-1] else None  # it covers the whole volume
            schedule = ScrubSchedule(node, healer, plan.verify_every, plan.rate, afterwards)
            graph.tasks.start_daemon(once_running(graph, node, schedule.run))
    await heals.log_conflict_copies()
    await log_state_changes(graph, plan.spec, lambda: manager.status(_status(graph, healers)))


def _status(graph: Graph, mirrors: Iterable[Translator]) -> str:
    """Return a one-line status, such as `photos is up, without b`."""
    members = [member for node in mirrors for member in members_of(node).values()]
    missing = [member.name for member in members if member.configured and not member.active]
    state = State.DOWN if _outage(graph.top) else graph.top.state
    return f"{graph.top.name} is {state.value}" + (f", without {', '.join(missing)}" if missing else "")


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
