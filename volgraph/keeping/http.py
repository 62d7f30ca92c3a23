"""A minimal HTTP server for read-only pages. It supports GET and HEAD, with one request per connection.

To prevent DNS rebinding, the Host header must be an IP address, `localhost` or the name configured for this server. Any
client that reaches the port may read, but another site's page must not. Such a site could point its own name at this
machine and read through a visitor's browser, which would send that name as the host.
"""

from __future__ import annotations

import errno
import ipaddress
import logging
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import TypeAlias

from volgraph.graph import Buffer, Graph
from volgraph.graph.lazy_attrs import frozen
from volgraph.graph.network import Connection, Listener

log = logging.getLogger("volgraph")

HEAD_BYTES_MAX = 8192
CONNECTIONS_MAX = 64
CONNECTION_SECONDS = 30.0
"""The maximum lifetime of a connection, active or not."""
CHECK_SECONDS = 5.0
HEADERS = {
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
    def __init__(self, graph: Graph, host: str, port: int, pages: Pages) -> None:
        self.graph, self.pages = graph, pages
        self.visits: dict[Visit, None] = {}
        self._host, self._port = host, port
        self._listener: Listener | None = None

    async def start(self) -> None:
        """Start listening. Raise EADDRINUSE or another network error on failure."""
        try:
            self._listener = await self.graph.seams.network.listen(self._host, self._port, self._accept)
        except OSError as error:
            why = "another program has the port" if error.errno == errno.EADDRINUSE else error.strerror
            raise OSError(error.errno, f"{why}: choose another one with --http", f"{self._host}:{self._port}") from None
        self.graph.tasks.start_daemon(self._close_old())

    def stop(self) -> None:
        if self._listener is not None:
            self._listener.close()
        for visit in list(self.visits):
            visit.connection.close()

    @property
    def url(self) -> str:
        assert self._listener is not None
        host = f"[{self._host}]" if ":" in self._host else self._host
        return f"http://{host}:{self._listener.port}/"

    def require_own(self, host: str) -> None:
        """Reject a Host header that could be another site's name."""
        name = host[1:].partition("]")[0] if host.startswith("[") else host.rpartition(":")[0] or host
        if name.lower() in ("localhost", self._host.lower()):
            return
        try:
            ipaddress.ip_address(name)
        except ValueError:
            advice = f"open {self.url}, or start volgraph with --http and the name that you want to use"
            raise Refusal(HTTPStatus.MISDIRECTED_REQUEST, advice) from None

    def _accept(self, connection: Connection) -> Visit:
        visit = Visit(self, connection, self.graph.seams.clock.monotonic())
        self.visits[visit] = None
        if len(self.visits) > CONNECTIONS_MAX:
            connection.close()
        return visit

    async def _close_old(self) -> None:
        clock = self.graph.seams.clock
        while True:
            await clock.sleep(CHECK_SECONDS)
            for visit in list(self.visits):
                if clock.monotonic() - visit.began_at > CONNECTION_SECONDS:
                    visit.connection.close()


class Visit:
    """The `Receiver` for one connection."""

    def __init__(self, server: HttpServer, connection: Connection, began_at: float) -> None:
        self.connection, self.began_at = connection, began_at
        self._server = server
        self._head = bytearray()
        self._answered = False

    def received(self, data: Buffer) -> None:
        if self._answered:
            return
        self._head += data
        end = self._head.find(b"\r\n\r\n")
        if 0 <= end <= HEAD_BYTES_MAX:
            self._answered = True
            self._server.graph.tasks.start_daemon(self._answer(self._head[:end].decode("latin-1")))
        elif len(self._head) > HEAD_BYTES_MAX:
            self._answered = True
            self._refuse(Refusal(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE))

    def drained(self) -> None:
        pass

    def lost(self, error: OSError | None) -> None:
        self._server.visits.pop(self, None)

    async def _answer(self, head: str) -> None:
        try:
            method, path, host = _read(head)
            self._server.require_own(host)
            if path not in self._server.pages:
                raise Refusal(HTTPStatus.NOT_FOUND, f"there are {', '.join(self._server.pages)}")
            self._send(HTTPStatus.OK, await self._server.pages[path](), method == "HEAD")
        except Refusal as refusal:
            self._refuse(refusal)
        except Exception:  # a failing page must not stop the volume
            log.exception("the page %s cannot be made", head.partition("\r\n")[0])
            self._refuse(Refusal(HTTPStatus.INTERNAL_SERVER_ERROR, "the log of volgraph tells more"))

    def _refuse(self, refusal: Refusal) -> None:
        text = f"{refusal.status.phrase}{f': {refusal.advice}' if refusal.advice else ''}\n"
        self._send(refusal.status, Page("text/plain; charset=utf-8", text.encode()))

    def _send(self, status: HTTPStatus, page: Page, without_content: bool = False) -> None:
        headers = {**HEADERS, "Content-Type": page.kind, "Content-Length": str(len(page.content))}
        lines = [f"HTTP/1.1 {status.value} {status.phrase}", *(f"{key}: {value}" for key, value in headers.items())]
        head = "\r\n".join([*lines, "", ""]).encode("latin-1")
        self.connection.send([head] if without_content else [head, page.content])
        self.connection.finish()


def _read(head: str) -> tuple[str, str, str]:
    """Parse a request head into method, path without query, and host."""
    first, *lines = head.split("\r\n")
    words = first.split(" ")
    if len(words) != 3 or not words[2].startswith("HTTP/1."):
        raise Refusal(HTTPStatus.BAD_REQUEST)
    if words[0] not in ("GET", "HEAD"):
        raise Refusal(HTTPStatus.METHOD_NOT_ALLOWED, "these pages can only be read")
    hosts = [value.strip() for name, _, value in (line.partition(":") for line in lines) if name.lower() == "host"]
    if len(hosts) != 1:
        raise Refusal(HTTPStatus.BAD_REQUEST, "exactly one Host is needed")
    return words[0], words[1].partition("?")[0], hosts[0]
