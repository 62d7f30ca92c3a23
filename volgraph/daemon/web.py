"""The status page of a volume, its JSON and Prometheus forms, and the minimal HTTP server behind them.

`/` serves `browser/index.html`, whose script polls `/health.json` and renders it. `/metrics` is for Prometheus. The
server is read-only: it supports GET and HEAD, with one request per connection.

To prevent DNS rebinding, the Host header must be an IP address, `localhost` or the name configured for this server. Any
client that reaches the port may read, but another site's page must not. Such a site could point its own name at this
machine and read through a visitor's browser, which would send that name as the host. An HTTP/1.0 client
may send no Host header, since no browser omits it.
"""

from __future__ import annotations

import errno
import ipaddress
import json
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, Generic, Protocol, TypeAlias, TypeVar
from urllib.parse import urlsplit

import anyio
import attrs

from volgraph.graph import Buffer, Graph, ReplyFuture, Seams, State
from volgraph.graph._attrs import define, field, frozen
from volgraph.graph.admin import SelfHealing, find_all
from volgraph.graph.healing import Backlog
from volgraph.graph.logs import get_logger, visible
from volgraph.graph.net.base import Connection, Listener
from volgraph.graph.runtime.tasks import Tasks
from volgraph.graph.status import Remedy, SpecWords
from volgraph.graph.status.probe import Probe, backlogs, probe, status_of, unprobed
from volgraph.graph.status.text import with_remedies
from volgraph.graph.status.tree import NodeStatus, nodes_of

from ..admin.health import VERDICTS, Health, judge
from .events import HealReporter, OpenConflict, event_fields

log = get_logger()

HEAD_BYTES_MAX = 8192
CONNECTIONS_MAX = 64
"""Beyond this, the oldest connection that is not waiting for its response is closed."""
METHODS = ("GET", "HEAD")
CONNECTION_SECONDS = 30.0
"""The maximum lifetime of a connection, active or not."""
CHECK_SECONDS = 5.0
HEADERS = {
    "Allow": ", ".join(METHODS),
    "Cache-Control": "no-store",
    "Connection": "close",
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self';"
    " img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


@frozen
class Page:
    """A response body. `kind` is its media type."""

    kind: str
    content: bytes


Pages: TypeAlias = Mapping[str, Callable[[], Awaitable[Page]]]
"""Maps each path to the function that builds its page."""


@frozen
class Refusal(Exception):
    status: HTTPStatus
    advice: str = ""


class HttpServer:
    def __init__(self, seams: Seams, tasks: Tasks, host: str, port: int, pages: Pages) -> None:
        self.tasks, self.pages, self._seams = tasks, pages, seams
        self.connections: dict[HttpConnection, None] = {}
        self._host, self._port = host, port
        self._listener: Listener | None = None

    async def start(self) -> None:
        """Start listening. Raise EADDRINUSE or another network error on failure."""
        try:
            self._listener = await self._seams.network.listen(self._host, self._port, self._accept)
        except OSError as error:
            why = "the port is in use" if error.errno == errno.EADDRINUSE else error.strerror
            failure = OSError(error.errno, why, f"{self._host}:{self._port}")
            raise with_remedies(failure, [Remedy("choose another address with --http")]) from None
        self.tasks.start_daemon(self._close_old())

    def stop(self) -> None:
        if self._listener is not None:
            self._listener.close()
        for each in list(self.connections):
            each.connection.close()

    @property
    def url(self) -> str:
        assert self._listener is not None
        host = f"[{self._host}]" if ":" in self._host else self._host
        return f"http://{host}:{self._listener.port}/"

    def check_host(self, host: str) -> None:
        """Reject a Host header that could be another site's name."""
        name = host[1:].partition("]")[0] if host.startswith("[") else host.rpartition(":")[0] or host
        if name.lower() in ("localhost", self._host.lower()):
            return
        try:
            ipaddress.ip_address(name)
        except ValueError:
            advice = f"open {self.url}, or start volgraph with --http and the name that you want to use"
            raise Refusal(HTTPStatus.MISDIRECTED_REQUEST, advice) from None

    def _accept(self, connection: Connection) -> HttpConnection:
        accepted = HttpConnection(self, connection, self._seams.clock.monotonic())
        self.connections[accepted] = None
        if len(self.connections) > CONNECTIONS_MAX:
            oldest = next(each for each in self.connections if not each.is_waiting)
            del self.connections[oldest]
            oldest.connection.close()
        return accepted

    async def _close_old(self) -> None:
        clock = self._seams.clock
        while True:
            await clock.sleep(CHECK_SECONDS)
            for each in list(self.connections):
                if clock.monotonic() - each.began_at > CONNECTION_SECONDS:
                    each.connection.close()


class HttpConnection:
    """The `Receiver` for one connection."""

    def __init__(self, server: HttpServer, connection: Connection, began_at: float) -> None:
        self.connection, self.began_at = connection, began_at
        self._server = server
        self._head = bytearray()
        self._is_complete = False
        """Whether the request has been received."""
        self.is_waiting = False
        """Whether the response is being prepared."""

    def received(self, data: Buffer) -> None:
        if self._is_complete:
            return
        self._head += data
        end = self._head.find(b"\r\n\r\n")
        if 0 <= end <= HEAD_BYTES_MAX:
            self._is_complete = self.is_waiting = True
            self.connection.stop_reading()  # the client may close its sending side, which would end the connection
            self._server.tasks.start_daemon(self._answer(self._head[:end].decode("latin-1")))
        elif len(self._head) > HEAD_BYTES_MAX:
            self._is_complete = True
            self._refuse(Refusal(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE))

    def drained(self) -> None:
        pass

    def lost(self, error: OSError | None) -> None:
        self._server.connections.pop(self, None)

    async def _answer(self, head: str) -> None:
        try:
            path, host = _read(head)
            if host is not None:
                self._server.check_host(host)
            if path not in self._server.pages:
                raise Refusal(HTTPStatus.NOT_FOUND, f"the pages are {', '.join(self._server.pages)}")
            self._send(HTTPStatus.OK, await self._server.pages[path]())
        except Refusal as refusal:
            self._refuse(refusal)
        except Exception:  # a failing page must not stop the volume
            log.exception("cannot build the page for %s", head.partition("\r\n")[0])
            self._refuse(Refusal(HTTPStatus.INTERNAL_SERVER_ERROR, "see the log of volgraph"))

    def _refuse(self, refusal: Refusal) -> None:
        text = f"{refusal.status.phrase}{f': {refusal.advice}' if refusal.advice else ''}\n"
        self._send(refusal.status, Page("text/plain; charset=utf-8", text.encode()))

    def _send(self, status: HTTPStatus, page: Page) -> None:
        headers = {**HEADERS, "Content-Type": page.kind, "Content-Length": str(len(page.content))}
        lines = [f"HTTP/1.1 {status.value} {status.phrase}", *(f"{key}: {value}" for key, value in headers.items())]
        head = "\r\n".join([*lines, "", ""]).encode("latin-1")
        self.connection.send([head] if self._head.startswith(b"HEAD ") else [head, page.content])
        self.connection.finish()
        self.is_waiting = False


def _read(head: str) -> tuple[str, str | None]:
    """Parse a request head into the path without its query, and the host if there is one."""
    first, *lines = head.split("\r\n")
    words = first.split(" ")
    if len(words) != 3 or not words[2].startswith("HTTP/1."):
        raise Refusal(HTTPStatus.BAD_REQUEST)
    if words[0] not in METHODS:
        raise Refusal(HTTPStatus.METHOD_NOT_ALLOWED, "these pages are read-only")
    hosts = [value.strip() for name, _, value in (line.partition(":") for line in lines) if name.lower() == "host"]
    if len(hosts) > 1 or not (hosts or words[2] == "HTTP/1.0"):
        raise Refusal(HTTPStatus.BAD_REQUEST, "exactly one Host is needed")
    if words[1].startswith("/"):
        return words[1].partition("?")[0], hosts[0] if hosts else None
    try:  # the host of an absolute URL overrides the header (RFC 9112, section 3.2.2)
        url = urlsplit(words[1])
    except ValueError:
        raise Refusal(HTTPStatus.BAD_REQUEST) from None
    if url.scheme != "http":
        raise Refusal(HTTPStatus.BAD_REQUEST)
    return url.path or "/", url.netloc


# --- a cache for an expensive result that many callers poll -----------------------------------------------------------

R = TypeVar("R")

FRESH_SECONDS = 5.0
SHARE = 10
"""Refreshing takes at most 1/SHARE of the time."""
PATIENCE_SECONDS = 1.0
OVERDUE_SECONDS = 30.0


@define(eq=False)
class CachedResult(Generic[R]):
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


# --- metrics in the Prometheus text format ----------------------------------------------------------------------------

NODE_METRICS: dict[str, tuple[str, Callable[[NodeStatus], float | None]]] = {
    "volgraph_up": (
        "1 if the node is up and not quarantined",
        lambda node: int(node.is_active),
    ),
    "volgraph_pending": ("objects that a mirror has to heal", lambda node: node.pending),
    "volgraph_conflicts": (
        "pending objects that need the operator's decision",
        lambda node: node.conflicts if node.is_mirror else None,
    ),
    "volgraph_versions": (
        "conflict copies that heals have saved",
        lambda node: node.versions if node.is_mirror else None,
    ),
    "volgraph_misses": ("objects that a replica has missed", lambda node: None if node.is_mirror else node.misses),
    "volgraph_latency_seconds": ("duration of one lookup on a brick", lambda node: node.latency),
    "volgraph_size_bytes": ("size of a brick", lambda node: node.size),
    "volgraph_free_bytes": ("free space of a brick", lambda node: node.free),
    "volgraph_healed_timestamp_seconds": ("end of the last heal", lambda node: node.healed_at),
    "volgraph_compared_timestamp_seconds": ("end of the last comparison of all files", lambda node: node.compared_at),
    "volgraph_lag_seconds": (
        "age of the oldest change that an off-site copy lacks",
        lambda node: node.lag.seconds if node.lag else None,
    ),
    "volgraph_lag_bytes": (
        "size of the files that an off-site copy lacks",
        lambda node: node.lag.bytes if node.lag else None,
    ),
    "volgraph_in_sync": (
        "1 if an off-site copy is known to have every change",
        lambda node: int(node.lag.in_sync) if node.lag else None,
    ),
}
"""The help text and getter of each metric. Nodes without a value are omitted."""
SHORTFALLS = (
    "volgraph_conflicts",
    "volgraph_versions",
    "volgraph_misses",
    "volgraph_lag_seconds",
    "volgraph_lag_bytes",
)
"""The metrics for which 0 means that nothing is wrong. That is omitted if the node or its parent is unchecked."""


def metrics(health: Health) -> str:
    return "\n".join([*_lines(health), ""])


def _lines(health: Health) -> Iterator[str]:
    yield "# HELP volgraph_verdict 1 for the verdict on the volume"
    yield "# TYPE volgraph_verdict gauge"
    for verdict in VERDICTS:
        yield f'volgraph_verdict{{verdict="{verdict}"}} {int(verdict == health.verdict)}'
    if health.replicas.good is not None:
        yield "# HELP volgraph_good_replicas replicas that are online and lack nothing"
        yield "# TYPE volgraph_good_replicas gauge"
        yield f"volgraph_good_replicas {health.replicas.good}"
    nodes = nodes_of(health.tree)
    unchecked = {each.name for node in nodes if node.is_unchecked for each in (node, *node.children)}
    for name, (text, value_of) in NODE_METRICS.items():
        samples = [(node, value) for node in nodes if (value := value_of(node)) is not None]
        if name in SHORTFALLS:
            samples = [(node, value) for node, value in samples if value or node.name not in unchecked]
        if samples:
            yield f"# HELP {name} {text}"
            yield f"# TYPE {name} gauge"
        for node, value in samples:
            yield f'{name}{{node="{_escaped(node.name)}",type="{_escaped(node.type)}"}} {value}'


def _escaped(text: str) -> str:
    """Escape a label value. It must be UTF-8, so any other byte of a name becomes text such as `\\xe9`."""
    text = "".join(visible(char) if "\ud800" <= char <= "\udfff" else char for char in text)
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")


# --- the status page --------------------------------------------------------------------------------------------------

Measurements: TypeAlias = tuple[dict[str, Backlog], dict[str, Probe]]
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

    @property
    def pages(self) -> Pages:
        files = {path: partial(_file, *file) for path, file in FILES.items()}
        return {**files, "/health.json": self._as_json, "/metrics": self._metrics}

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

    async def _metrics(self) -> Page:
        return Page("text/plain; version=0.0.4; charset=utf-8", metrics(await self._source.health()).encode())


async def _file(name: str, kind: str) -> Page:
    return Page(kind, (STATIC_DIR / name).read_bytes())
