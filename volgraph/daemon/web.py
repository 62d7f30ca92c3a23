"""The status page of a volume, and where its data comes from.

`/` serves `browser/index.html`, whose script polls `/health.json` and `/profile.json`. `/metrics` is for Prometheus.
"""

import json
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path
from typing import Any, Protocol

import anyio
import attrs
from attrs import define, field

from volgraph.graph import Graph, ReplyFuture, State
from volgraph.graph.admin import SelfHealing, find_all
from volgraph.graph.healing import Backlog
from volgraph.graph.logs import visible
from volgraph.graph.status import SpecWords
from volgraph.graph.status.probe import Probe, backlogs, probe, status_of, unprobed

from ..admin.health import Health, judge
from .events import HealReporter, OpenConflict, event_fields
from .httpd import CONNECTION_SECONDS, CONNECTIONS_MAX, HEAD_BYTES_MAX, HttpServer, Page, Pages, Refusal
from .metrics import metrics
from .traffic import TrafficHistory, recorded

__all__ = [
    "CONNECTIONS_MAX",
    "CONNECTION_SECONDS",
    "HEAD_BYTES_MAX",
    "GraphSource",
    "HealthPage",
    "HttpServer",
    "metrics",
]

# --- a cache for an expensive result that many callers poll -----------------------------------------------------------


FRESH_SECONDS = 5.0
SHARE = 10
"""Refreshing takes at most 1/SHARE of the time."""
PATIENCE_SECONDS = 1.0
OVERDUE_SECONDS = 30.0


@define(eq=False)
class CachedResult[R]:
    """A cached result of `work`. Await a call to get it.

    If the result is stale, a refresh starts and the caller waits for it. After `PATIENCE_SECONDS` the caller gets the
    stale result instead, so that a hung server does not block monitoring. Once the refresh has taken
    `OVERDUE_SECONDS`, the caller gets `unknown`.
    """

    graph: Graph
    work: Callable[[], Awaitable[R]]
    unknown: R
    """The result to use until `work` has produced one, and while it is overdue."""
    _old: ReplyFuture[R] = field(init=False, factory=ReplyFuture)
    _new: ReplyFuture[R] = field(init=False, factory=ReplyFuture)
    """Unresolved during a refresh."""
    _old_at: float = field(init=False, default=0.0)
    _overdue_at: float = field(init=False, default=math.inf)

    def __attrs_post_init__(self) -> None:
        self._new.resolve(self.unknown)

    async def __call__(self) -> R:
        now = self.graph.seams.clock.monotonic()
        if self._new.settled and now >= self._old_at:
            self._old, self._new, self._overdue_at = self._new, ReplyFuture(), now + OVERDUE_SECONDS
            self.graph.tasks.start_daemon(self._renew())
        with anyio.move_on_after(PATIENCE_SECONDS):
            return await self._new
        return self.unknown if now >= self._overdue_at else await self._old

    def expire(self) -> None:
        """Mark the result as stale, so that the next call refreshes it."""
        self._old_at = 0.0

    async def _renew(self) -> None:
        now = self.graph.seams.clock.monotonic
        began = now()
        self._old_at = math.inf
        try:
            result = await self.work()
        except Exception as error:  # raised in the callers
            self._new.reject(error)
        else:
            self._new.resolve(result)
        self._old_at = min(self._old_at, now() + max(FRESH_SECONDS, SHARE * (now() - began)))


# --- the status page --------------------------------------------------------------------------------------------------

type Measurements = tuple[dict[str, Backlog], dict[str, Probe]]
"""The heal backlog and the probe results, by node name."""

STATIC_DIR = Path(__file__).parent / "browser"
FILES = {
    "/": ("index.html", "text/html; charset=utf-8"),
    "/page.css": ("page.css", "text/css; charset=utf-8"),
    "/page.js": ("page.js", "text/javascript; charset=utf-8"),
}
EVENTS_SHOWN = 20
CONFLICTS_SHOWN = 100


class Source(Protocol):
    """What the pages show: a graph of this process, or the volume of the process that owns the bricks."""

    async def health(self) -> Health: ...

    @property
    def conflicts(self) -> Collection[OpenConflict]: ...

    @property
    def heals_itself(self) -> bool:
        """Whether every mirror is known to have its background healer turned on."""
        ...

    def expire(self) -> None:
        """Discard what is cached, because an event has occurred."""
        ...


class GraphSource:
    """The `Source` for a running graph."""

    def __init__(self, graph: Graph, spec: SpecWords, heals: HealReporter) -> None:
        self._graph, self._spec, self._heals = graph, spec, heals
        self._measurements: CachedResult[Measurements | None] = CachedResult(graph, self._measure, None)

    @property
    def conflicts(self) -> Collection[OpenConflict]:
        return self._heals.conflicts.values()

    @property
    def heals_itself(self) -> bool:
        return all(healer.auto_heal for healer in find_all(self._graph.nodes, SelfHealing).values())

    def expire(self) -> None:
        self._measurements.expire()

    async def health(self) -> Health:
        """Return the volume's health.

        Node states are always current; only probe results may be cached. Those of offline bricks are dropped, so that
        no size is shown for them.
        """
        to_heal, probes = await self._measurements() or ({}, unprobed(self._graph.nodes))
        offline = {node.name for node in self._graph.nodes if not node.below and node.state is not State.UP}
        known = {name: probe for name, probe in probes.items() if name not in offline}
        return judge(status_of(self._graph.top, to_heal, known), self._spec)

    async def _measure(self) -> Measurements:
        """Collect everything that needs I/O to bricks and servers."""
        nodes = self._graph.nodes
        return await backlogs(nodes), await probe(nodes)


class HealthPage(logging.Handler):
    """The status pages, and a log handler that collects recent events for them."""

    def __init__(self, spec: SpecWords) -> None:
        super().__init__()
        self.source: Source | None = None
        self._spec = spec
        self._events: deque[dict[str, Any]] = deque(maxlen=EVENTS_SHOWN)
        self._traffic: TrafficHistory | None = None
        """None while this process runs no graph, as when it waits for the bricks."""

    @contextmanager
    def profiling(self, graph: Graph) -> Iterator[None]:
        try:
            with recorded(graph) as self._traffic:
                yield
        finally:
            self._traffic = None

    @property
    def pages(self) -> Pages:
        files = {path: _file(*file) for path, file in FILES.items()}
        return {**files, "/health.json": self._as_json, "/profile.json": self._profile, "/metrics": self._metrics}

    def emit(self, record: logging.LogRecord) -> None:
        facts = event_fields(record)
        if facts is not None:
            event = {"time": record.created, "event": facts["event"], "text": visible(record.getMessage())}
            self._events.appendleft(event)
            if self.source is not None:
                self.source.expire()

    @property
    def _source(self) -> Source:
        if self.source is None:
            raise Refusal(HTTPStatus.SERVICE_UNAVAILABLE, "the volume is being opened")
        return self.source

    async def _as_json(self) -> Page:
        health, conflicts = await self._source.health(), list(self._source.conflicts)
        content = {
            **self._without_needless_heal(health).as_json(),
            "decisions": [self._decision(each) for each in conflicts[:CONFLICTS_SHOWN]],
            "events": list(self._events),
        }
        return Page("application/json", json.dumps(content).encode())

    def _without_needless_heal(self, health: Health) -> Health:
        """Drop the plain `heal` command, unless a mirror has its background healer turned off."""
        if not self._source.heals_itself:
            return health
        heal = self._spec.command("heal")
        return attrs.evolve(health, commands=tuple(each for each in health.commands if each.line != heal))

    def _decision(self, open: OpenConflict) -> dict[str, Any]:
        """Return a conflict as JSON, with the command that selects each version."""

        def command(copy: str) -> str:
            return self._spec.command("resolve", after=f"source={copy}", path=open.path)

        return {
            "path": visible(open.path),
            "reason": open.conflict.reason,
            "look": self._spec.command("heal", "--info", path=open.path),
            "versions": [
                {
                    "copy": version.copy,
                    "kind": version.kind,
                    "size": version.size,
                    "time": version.mtime_ns / 1e9,
                    "command": command(version.copy),
                }
                for version in open.conflict.versions
            ],
        }

    async def _profile(self) -> Page:
        summary = None if self._traffic is None else self._traffic.recent().summary()
        return Page("application/json", json.dumps(summary).encode())

    async def _metrics(self) -> Page:
        return Page(
            "text/plain; version=0.0.4; charset=utf-8", metrics(await self._source.health(), self._traffic).encode()
        )


def _file(name: str, kind: str) -> Callable[[], Awaitable[Page]]:
    """Read a file now, because the disk on which volgraph is installed may be gone when it is requested."""
    page = Page(kind, (STATIC_DIR / name).read_bytes())

    async def serve() -> Page:
        return page

    return serve
