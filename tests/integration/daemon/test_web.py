"""The page that shows how a volume is, in a real browser and for programs. Nothing of a foreign page may read it."""

from __future__ import annotations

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

from tests.support.cluster.bench import Gate, Switch
from tests.support.daemon.browser import CHROMIUM, browser
from tests.support.daemon.scene import PLAN
from tests.support.waiting import HANG_SECONDS
from volgraph import Graph, Volume
from volgraph.daemon.daemon import kept
from volgraph.daemon.web import CONNECTION_SECONDS, CONNECTIONS_MAX, HEAD_BYTES_MAX
from volgraph.graph import ROOT_GFID, Call, Fd, Loc
from volgraph.graph.runtime.seams import Clock
from volgraph.graph.xdata import OUT_OF_BAND
from volgraph.testing import SimNetwork, run, simulated
from volgraph.translators import Afr, Memory

pytestmark = pytest.mark.anyio
SHOWN_AT_80 = attrs.evolve(PLAN, http=("host", 80))
SHOWN = attrs.evolve(PLAN, http=("127.0.0.1", 0))


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@attrs.define
class Shown:
    volume: Volume
    a: Switch
    b: Switch
    url: str

    async def ask(self, path: str, method: str = "GET", **headers: str) -> tuple[int, str, dict[str, str]]:
        return await run_sync(self._ask, path, method, headers)

    def _ask(self, path: str, method: str, headers: dict[str, str]) -> tuple[int, str, dict[str, str]]:
        connection = http.client.HTTPConnection(urlsplit(self.url).netloc, timeout=30)
        connection.request(method, path, headers=headers)
        answer = connection.getresponse()
        text = answer.read().decode()
        connection.close()
        return answer.status, text, dict(answer.getheaders())


@asynccontextmanager
async def shown(**options: Any) -> AsyncIterator[Shown]:
    a, b = (Switch(name, (Memory(f"{name}-disk"),)) for name in "ab")
    async with Graph(Afr("photos", (a, b), **options)) as graph, kept(graph, SHOWN) as url:
        await graph.heard_from_all(HANG_SECONDS)
        yield Shown(Volume(graph), a, b, url)


async def edit_by_hand(copy: Switch, *names: bytes) -> None:
    """Write a file on one copy alone."""
    gfid = ROOT_GFID
    for name in names:
        gfid = (await copy.child.lookup(Call(), Loc(parent=gfid, name=name))).iatt.gfid
    await copy.child.writev(Call(client=OUT_OF_BAND), Fd(gfid), b"by hand", 0)


@pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium: apt install chromium")
async def test_a_browser_shows_a_copy_that_goes_and_is_healed_and_names_stay_text(tmp_path: Path) -> None:
    async with shown() as here:
        await here.volume.mkdir("/<b>x<")  # so that a path looks like HTML

        def sentence(text: str) -> str:
            return f"document.querySelector('h1').textContent.includes({json.dumps(text)})"

        with browser(tmp_path / "profile") as tab:

            async def see(what: Callable[..., Any], *args: object) -> Any:
                return await run_sync(partial(what, *args))

            await see(tab.open, here.url)
            await see(tab.wait_for, sentence("photos: healthy"))
            here.b.turn(False)
            await here.volume.write_bytes("/<b>x</b>", b"new")
            await see(tab.wait_for, sentence("replica b is offline"))
            of_b = "[...document.querySelectorAll('svg g')].find(box => box.querySelector('.name').textContent === 'b')"
            assert await see(tab.evaluate, f"{of_b}.className.baseVal.trim()") == "down"
            gate = Gate(here.b, "writev")
            here.b.turn(True)
            await see(tab.wait_for, r"/^\s*\d+ of \d+ healed/.test(document.querySelector('#progress').innerText)")
            gate.open()
            await see(tab.wait_for, "document.querySelector('#events').innerText.includes('/<b>x</b> on b')")
            await see(tab.wait_for, sentence("photos: healthy"))
            assert await see(tab.evaluate, "document.querySelectorAll('b').length") == 0
            await edit_by_hand(here.b, b"<b>x<", b"b>")
            assert not (await here.volume.heal(verify=True)).clean
            await see(tab.wait_for, sentence("1 conflict"))
            commands = "[...document.querySelectorAll('#decisions code')].map(each => each.textContent)"
            assert await see(tab.evaluate, commands) == [
                f"volgraph resolve 'm.vol:/<b>x</b>' source={copy}" for copy in "ab"
            ]
            await here.volume.heal("/<b>x</b>", resolve="source=a")
            await see(tab.wait_for, "document.querySelector('#decisions').hidden")
            loaded = "performance.getEntriesByType('resource').every(each => each.name.startsWith(location.origin))"
            assert await see(tab.evaluate, loaded)


async def test_programs_read_the_same() -> None:
    async with shown() as here:
        here.b.turn(False)
        await here.volume.write_bytes("/f", b"new")
        status, text, headers = await here.ask("/health.json")
        health = json.loads(text)

        assert (status, headers["Content-Type"]) == (200, "application/json")
        assert (health["verdict"], health["children"][1]["state"]) == ("degraded", "down")
        assert health["events"][0]["text"] == "photos: replica b went offline: switched off"
        _, metrics, _ = await here.ask("/metrics")
        assert 'volgraph_up{node="b",type="' in metrics
        assert 'volgraph_verdict{verdict="degraded"} 1\n' in metrics


async def test_the_first_look_after_a_change_shows_it() -> None:
    async with shown() as here:

        async def look() -> tuple[str, bool]:
            _, text, _ = await here.ask("/metrics")
            health = json.loads((await here.ask("/health.json"))[1])
            return health["verdict"], re.search(r'volgraph_up\{node="b",.*\} 1\n', text) is not None

        assert await look() == ("healthy", True)
        here.b.turn(False)
        assert await look() == ("degraded", False)
        here.b.turn(True)
        assert await look() == ("healthy", True)


@pytest.mark.both_loops
async def test_a_look_does_not_wait_for_a_server_that_hangs() -> None:
    async with shown() as here:
        await here.ask("/health.json")
        gate = Gate(here.b, "lookup", "getxattr", "xattrop")
        here.a.turn(False)  # an event: new answers are wanted
        with anyio.fail_after(HANG_SECONDS):
            health = json.loads((await here.ask("/health.json"))[1])
        assert gate.count
        assert [child["state"] for child in health["children"]] == ["down", "up"]
        gate.open()


@pytest.mark.parametrize("by_itself", [True, False])
async def test_a_heal_is_offered_only_if_the_mirror_does_not_heal_by_itself(by_itself: bool) -> None:
    async with shown(self_heal_daemon=by_itself) as here:
        here.b.turn(False)
        await here.volume.write_bytes("/f", b"new")
        health = json.loads((await here.ask("/health.json"))[1])

        assert health["verdict"] == "degraded"
        assert [each["line"] for each in health["commands"]] == ([] if by_itself else ["volgraph heal m.vol"])


@pytest.mark.parametrize(
    ("path", "method", "host", "status"),
    [
        ("/", "GET", "127.0.0.1:1", 200),
        ("/", "GET", "[::1]", 200),
        ("/?x", "HEAD", "LocalHost:80", 200),
        ("/", "GET", "localhost.evil.example", 421),
        ("/health.json", "GET", "evil.example:80", 421),
        ("/metrics", "GET", "127.0.0.1.evil.example", 421),
        ("/", "GET", "", 421),
        ("/", "POST", "localhost", 405),
        ("/../keep.py", "GET", "localhost", 404),
    ],
)
async def test_only_a_request_to_this_machine_by_its_own_name_is_answered(
    path: str, method: str, host: str, status: int
) -> None:
    async with shown() as here:
        found, text, headers = await here.ask(path, method, Host=host)

        assert found == status
        assert headers["Content-Security-Policy"].startswith("default-src 'none'; script-src 'self';")
        assert "Access-Control-Allow-Origin" not in headers
        assert bool(text) == (method != "HEAD")


@pytest.mark.both_loops
@pytest.mark.parametrize(
    ("sent", "answer"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", b"HTTP/1.1 400 "),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\nHost: evil.example\r\n\r\n", b"HTTP/1.1 400 "),
        (b"\x16\x03\x01\r\n\r\n", b"HTTP/1.1 400 "),
        (b"GET /" + b"x" * HEAD_BYTES_MAX, b"HTTP/1.1 431 "),
    ],
)
async def test_a_bad_request_gets_an_answer_and_the_next_one_too(sent: bytes, answer: bytes) -> None:
    async with shown() as here:
        place = urlsplit(here.url)
        async with await anyio.connect_tcp(str(place.hostname), place.port or 0) as stream:
            await stream.send(sent)
            assert (await stream.receive()).startswith(answer)
        assert (await here.ask("/"))[0] == 200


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
        (b"GET /metrics HTTP/1.0\r\nHost: evil.example", 421),
        (b"GET http://localhost:80/metrics?x HTTP/1.1\r\nHost: other.example", 200),
        (b"GET HTTP://[::1] HTTP/1.0", 200),
        (b"GET http://evil.example/metrics HTTP/1.1\r\nHost: localhost", 421),
        (b"GET http://[/ HTTP/1.0", 400),
        (b"GET metrics HTTP/1.0", 400),
        (b"DELETE / HTTP/1.0", 405),
        (b"HEAD /none HTTP/1.1\r\nHost: localhost", 404),
        (b"HEAD / HTTP/1.1", 400),
    ],
)
async def test_requests_of_simple_clients(sent: bytes, status: int) -> None:
    async with shown() as here:
        head, body = await exchange(here.url, sent + b"\r\n\r\n")

    assert int(head.split()[1]) == status
    assert b"Allow: GET, HEAD" in head.split(b"\r\n")
    assert bool(body) != sent.startswith(b"HEAD")


async def test_silent_connections_do_not_block_a_scrape() -> None:
    async with shown() as here, AsyncExitStack() as silent:
        for _ in range(CONNECTIONS_MAX):
            await silent.enter_async_context(await anyio.connect_tcp("127.0.0.1", urlsplit(here.url).port or 0))

        assert (await here.ask("/metrics"))[0] == 200


async def test_metrics_escape_a_name_that_is_not_utf8() -> None:
    async with Graph(Afr("m", (Memory("caf\udce9"), Memory("b")))) as graph, kept(graph, SHOWN) as url:
        _, body = await exchange(url, b"GET /metrics HTTP/1.0\r\n\r\n")

    assert r'volgraph_up{node="caf\\xe9",' in body.decode()
    assert "\nvolgraph_good_replicas 2\n" in body.decode()


async def test_a_port_that_is_taken_is_an_error_with_a_hint() -> None:
    async with shown() as first:
        plan = attrs.evolve(PLAN, http=("127.0.0.1", urlsplit(first.url).port))
        with pytest.raises(OSError, match="--http") as caught:
            async with Graph(Memory("m")) as graph, kept(graph, plan):
                pass
        assert caught.value.errno == errno.EADDRINUSE


def test_a_visitor_who_says_nothing_is_shown_out() -> None:
    class Silent:
        ended_at = 0.0

        def received(self, data: object) -> None:
            raise AssertionError("nothing was asked")

        def drained(self) -> None:
            pass

        def lost(self, error: OSError | None) -> None:
            self.ended_at = Clock().monotonic()

    async def main() -> None:
        network, visitors = SimNetwork(seed=1), [Silent() for _ in range(CONNECTIONS_MAX + 1)]
        async with Graph(Memory("m"), simulated(1, "host", network)) as graph, kept(graph, SHOWN_AT_80):
            for visitor in visitors:
                await network.at("visitor").connect("host", 80, visitor)
            await anyio.sleep(100)
        early, *others = sorted(visitors, key=lambda visitor: visitor.ended_at)
        assert early is visitors[0]  # there were too many, and it was the oldest
        assert early.ended_at < CONNECTION_SECONDS
        assert all(CONNECTION_SECONDS <= visitor.ended_at < 40 for visitor in others)

    run(main, seed=1)
