"""A minimal, read-only HTTP server: GET and HEAD, with one request per connection.

To prevent DNS rebinding, the Host header must be an IP address, `localhost` or the name configured for this server. Any
client that reaches the port may read, but another site's page must not. Such a site could point its own name at this
machine and read through a visitor's browser, which would send that name as the host. An HTTP/1.0 client
may send no Host header, since no browser omits it. A page that reveals nothing private can be exempted.
"""

import errno
import ipaddress
from collections.abc import Awaitable, Callable, Collection, Mapping
from http import HTTPStatus
from urllib.parse import urlsplit

from attrs import frozen

from volgraph.graph import Buffer, Seams
from volgraph.graph.logs import get_logger
from volgraph.graph.net.base import Connection, Listener
from volgraph.graph.runtime.tasks import Tasks
from volgraph.graph.status import Remedy
from volgraph.graph.status.text import with_remedies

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


type Pages = Mapping[str, Callable[[], Awaitable[Page]]]
"""Maps each path to the function that builds its page."""


@frozen
class Refusal(Exception):
    status: HTTPStatus
    advice: str = ""


class HttpServer:
    """Serves `pages`. The paths in `any_host` are exempt from the check of the Host header."""

    def __init__(
        self, seams: Seams, tasks: Tasks, host: str, port: int, pages: Pages, any_host: Collection[str] = ()
    ) -> None:
        self.tasks, self.pages, self.any_host, self._seams = tasks, pages, any_host, seams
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
            if host is not None and path not in self._server.any_host:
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
