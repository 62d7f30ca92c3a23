"""The status page, its JSON and its metrics, also in a real browser. No other origin may read them."""

import errno
import http.client
import json
import re
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import anyio
import attrs
import pytest
from anyio.to_thread import run_sync

from tests.support.cluster.bench import FaultyLink, ReplyGate
from tests.support.daemon.browser import CHROMIUM, browser
from tests.support.daemon.kept_mirror import PLAN
from tests.support.mirror_kinds import PAIR, RECOMMENDED, MirrorKind
from tests.support.waiting import HANG_SECONDS
from volgraph import Graph, Volume
from volgraph.daemon.daemon import kept
from volgraph.daemon.httpd import CONNECTION_SECONDS, CONNECTIONS_MAX, HEAD_BYTES_MAX
from volgraph.graph import ROOT_GFID, Call, Fd, Loc
from volgraph.graph.runtime.seams import Clock
from volgraph.graph.xdata import OUT_OF_BAND
from volgraph.testing import SimNetwork, run, simulated
from volgraph.translators import Afr, Memory

pytestmark = pytest.mark.anyio
PORT_80_PLAN = attrs.evolve(PLAN, http=("host", 80))
HTTP_PLAN = attrs.evolve(PLAN, http=("127.0.0.1", 0))


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@attrs.define
class StatusPage:
    volume: Volume
    a: FaultyLink
    b: FaultyLink
    url: str

    async def request(self, path: str, method: str = "GET", **headers: str) -> tuple[int, str, dict[str, str]]:
        return await run_sync(self._request, path, method, headers)

    def _request(self, path: str, method: str, headers: dict[str, str]) -> tuple[int, str, dict[str, str]]:
        connection = http.client.HTTPConnection(urlsplit(self.url).netloc, timeout=30)
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        text = response.read().decode()
        connection.close()
        return response.status, text, dict(response.getheaders())


@asynccontextmanager
async def status_page(kind: MirrorKind = PAIR, **options: Any) -> AsyncIterator[StatusPage]:
    links = [FaultyLink(name, (Memory(f"{name}-disk"),)) for name in kind.replicas]
    async with Graph(kind.of(links, "photos", **options)) as graph, kept(graph, HTTP_PLAN) as url:
        await graph.heard_from_all(HANG_SECONDS)
        yield StatusPage(Volume(graph), *links[:2], url)


async def edit_out_of_band(replica: FaultyLink, *names: bytes) -> None:
    """Write a file on one replica only."""
    gfid = ROOT_GFID
    for name in names:
        gfid = (await replica.child.lookup(Call(), Loc(parent=gfid, name=name))).iatt.gfid
    await replica.child.writev(Call(client=OUT_OF_BAND), Fd(gfid), b"by hand", 0)


@pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium: apt install chromium")
async def test_browser_shows_outage_heal_and_conflict_with_escaped_names(tmp_path: Path) -> None:
    async with status_page() as page:
        await page.volume.mkdir("/<b>x<")  # so that a path looks like HTML

        def sentence(text: str) -> str:
            return f"document.querySelector('h1').textContent.includes({json.dumps(text)})"

        with browser(tmp_path / "profile") as tab:

            async def in_thread(what: Callable[..., Any], *args: object) -> Any:
                return await run_sync(partial(what, *args))

            await in_thread(tab.open, page.url)
            await in_thread(tab.wait_for, sentence("photos: healthy"))
            page.b.go_down()
            await page.volume.write_bytes("/<b>x</b>", b"new")
            await in_thread(tab.wait_for, sentence("replica b is offline"))
            of_b = "[...document.querySelectorAll('svg g')].find(box => box.querySelector('.name').textContent === 'b')"
            assert await in_thread(tab.evaluate, f"{of_b}.className.baseVal.trim()") == "down"
            gate = ReplyGate(page.b, "writev")
            page.b.come_up()
            await in_thread(
                tab.wait_for, r"/^\s*\d+ of \d+ healed/.test(document.querySelector('#progress').innerText)"
            )
            gate.open()
            await in_thread(tab.wait_for, "document.querySelector('#events').innerText.includes('/<b>x</b> on b')")
            await in_thread(tab.wait_for, sentence("photos: healthy"))
            assert await in_thread(tab.evaluate, "document.querySelectorAll('b').length") == 0
            await edit_out_of_band(page.b, b"<b>x<", b"b>")
            assert not (await page.volume.heal(verify=True)).clean
            await in_thread(tab.wait_for, sentence("1 conflict"))
            commands = "[...document.querySelectorAll('#decisions code')].map(each => each.textContent)"
            assert await in_thread(tab.evaluate, commands) == [
                f"volgraph resolve 'm.vol:/<b>x</b>' source={replica}" for replica in "ab"
            ]
            await page.volume.heal("/<b>x</b>", resolve="source=a")
            await in_thread(tab.wait_for, "document.querySelector('#decisions').hidden")
            loaded = "performance.getEntriesByType('resource').every(each => each.name.startsWith(location.origin))"
            assert await in_thread(tab.evaluate, loaded)


async def test_json_and_metrics_report_degraded_mirror() -> None:
    async with status_page(RECOMMENDED) as page:
        page.b.go_down()
        await page.volume.write_bytes("/f", b"new")
        status, text, headers = await page.request("/health.json")
        health = json.loads(text)

        assert (status, headers["Content-Type"]) == (200, "application/json")
        assert (health["verdict"], health["children"][1]["state"]) == ("degraded", "down")
        assert health["events"][0]["text"] == "photos: replica b went offline: switched off"
        _, metrics, _ = await page.request("/metrics")
        assert 'volgraph_up{node="b",type="' in metrics
        assert 'volgraph_verdict{verdict="degraded"} 1\n' in metrics


async def test_first_request_after_state_change_reflects_it() -> None:
    async with status_page(RECOMMENDED) as page:

        async def poll() -> tuple[str, bool]:
            _, text, _ = await page.request("/metrics")
            health = json.loads((await page.request("/health.json"))[1])
            return health["verdict"], re.search(r'volgraph_up\{node="b",.*\} 1\n', text) is not None

        assert await poll() == ("healthy", True)
        page.b.go_down()
        assert await poll() == ("degraded", False)
        page.b.come_up()
        assert await poll() == ("healthy", True)


@pytest.mark.both_loops
async def test_health_request_does_not_wait_for_hung_replica() -> None:
    async with status_page() as page:
        await page.request("/health.json")
        gate = ReplyGate(page.b, "lookup", "getxattr", "xattrop")
        page.a.go_down()  # this event triggers a new probe
        with anyio.fail_after(HANG_SECONDS):
            health = json.loads((await page.request("/health.json"))[1])
        assert gate.count
        assert [child["state"] for child in health["children"]] == ["down", "up"]
        gate.open()


@pytest.mark.parametrize("self_heals", [True, False])
async def test_page_suggests_heal_only_without_self_heal_daemon(self_heals: bool) -> None:
    async with status_page(self_heal_daemon=self_heals) as page:
        page.b.go_down()
        await page.volume.write_bytes("/f", b"new")
        health = json.loads((await page.request("/health.json"))[1])

        assert health["verdict"] == "degraded"
        assert [each["line"] for each in health["commands"]] == ([] if self_heals else ["volgraph heal m.vol"])


@pytest.mark.parametrize(
    ("path", "method", "host", "status"),
    [
        ("/", "GET", "127.0.0.1:1", 200),
        ("/", "GET", "[::1]", 200),
        ("/?x", "HEAD", "LocalHost:80", 200),
        ("/", "GET", "localhost.evil.example", 421),
        ("/health.json", "GET", "evil.example:80", 421),
        ("/profile.json", "GET", "127.0.0.1.evil.example", 421),
        ("/metrics", "GET", "storage1:9100", 200),
        ("/metrics/../health.json", "GET", "storage1", 421),
        ("/", "GET", "", 421),
        ("/", "POST", "localhost", 405),
        ("/../keep.py", "GET", "localhost", 404),
    ],
)
async def test_server_validates_host_header_method_and_path(path: str, method: str, host: str, status: int) -> None:
    async with status_page() as page:
        found, text, headers = await page.request(path, method, Host=host)

        assert found == status
        assert headers["Content-Security-Policy"].startswith("default-src 'none'; script-src 'self';")
        assert "Access-Control-Allow-Origin" not in headers
        assert bool(text) == (method != "HEAD")


@pytest.mark.both_loops
@pytest.mark.parametrize(
    ("sent", "response"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", b"HTTP/1.1 400 "),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\nHost: evil.example\r\n\r\n", b"HTTP/1.1 400 "),
        (b"\x16\x03\x01\r\n\r\n", b"HTTP/1.1 400 "),
        (b"GET /" + b"x" * HEAD_BYTES_MAX, b"HTTP/1.1 431 "),
    ],
)
async def test_malformed_request_gets_error_and_server_continues(sent: bytes, response: bytes) -> None:
    async with status_page() as page:
        place = urlsplit(page.url)
        async with await anyio.connect_tcp(str(place.hostname), place.port or 0) as stream:
            await stream.send(sent)
            assert (await stream.receive()).startswith(response)
        assert (await page.request("/"))[0] == 200


async def exchange(url: str, request: bytes) -> tuple[bytes, bytes]:
    """Send a request and close the sending side, as `nc -N` does. Return the head and the body of the response."""
    place = urlsplit(url)
    async with await anyio.connect_tcp(str(place.hostname), place.port or 0) as stream:
        await stream.send(request)
        await stream.send_eof()
        head, _, body = b"".join([data async for data in stream]).partition(b"\r\n\r\n")
    return head, body


@pytest.mark.both_loops
@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"GET /metrics HTTP/1.1\r\nHost: localhost", 200),
        (b"GET /metrics HTTP/1.0", 200),
        (b"GET /health.json HTTP/1.0\r\nHost: evil.example", 421),
        (b"GET http://localhost:80/health.json?x HTTP/1.1\r\nHost: other.example", 200),
        (b"GET HTTP://[::1] HTTP/1.0", 200),
        (b"GET http://evil.example/health.json HTTP/1.1\r\nHost: localhost", 421),
        (b"GET http://[/ HTTP/1.0", 400),
        (b"GET metrics HTTP/1.0", 400),
        (b"DELETE / HTTP/1.0", 405),
        (b"HEAD /none HTTP/1.1\r\nHost: localhost", 404),
        (b"HEAD / HTTP/1.1", 400),
    ],
)
async def test_minimal_http_requests_get_expected_status(sent: bytes, status: int) -> None:
    async with status_page(RECOMMENDED) as page:
        head, body = await exchange(page.url, sent + b"\r\n\r\n")

    assert int(head.split()[1]) == status
    assert b"Allow: GET, HEAD" in head.split(b"\r\n")
    assert bool(body) != sent.startswith(b"HEAD")


async def test_silent_connections_do_not_block_a_scrape() -> None:
    async with status_page() as page, AsyncExitStack() as silent:
        for _ in range(CONNECTIONS_MAX):
            await silent.enter_async_context(await anyio.connect_tcp("127.0.0.1", urlsplit(page.url).port or 0))

        assert (await page.request("/metrics"))[0] == 200


async def test_metrics_escape_a_name_that_is_not_utf8() -> None:
    async with Graph(Afr("m", (Memory("caf\udce9"), Memory("b")))) as graph, kept(graph, HTTP_PLAN) as url:
        _, body = await exchange(url, b"GET /metrics HTTP/1.0\r\n\r\n")

    assert r'volgraph_up{node="caf\\xe9",' in body.decode()
    assert "\nvolgraph_good_replicas 2\n" in body.decode()


async def test_busy_http_port_raises_error_with_hint() -> None:
    async with status_page() as first:
        plan = attrs.evolve(PLAN, http=("127.0.0.1", urlsplit(first.url).port))
        with pytest.raises(OSError, match="--http") as caught:
            async with Graph(Memory("m")) as graph, kept(graph, plan):
                pass
        assert caught.value.errno == errno.EADDRINUSE


def test_server_closes_idle_and_excess_connections() -> None:
    class IdleClient:
        closed_at = 0.0

        def received(self, data: object) -> None:
            raise AssertionError("no request was sent")

        def drained(self) -> None:
            pass

        def lost(self, error: OSError | None) -> None:
            self.closed_at = Clock().monotonic()

    async def main() -> None:
        network, clients = SimNetwork(seed=1), [IdleClient() for _ in range(CONNECTIONS_MAX + 1)]
        async with Graph(Memory("m"), simulated(1, "host", network)) as graph, kept(graph, PORT_80_PLAN):
            for client in clients:
                await network.at("visitor").connect("host", 80, client)
            await anyio.sleep(100)
        early, *others = sorted(clients, key=lambda client: client.closed_at)
        assert early is clients[0]  # there were too many, and it was the oldest
        assert early.closed_at < CONNECTION_SECONDS
        assert all(CONNECTION_SECONDS <= client.closed_at < 40 for client in others)

    run(main, seed=1)
