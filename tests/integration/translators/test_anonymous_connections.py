"""Connections without a login neither exhaust a server process nor keep out its clients."""

from contextlib import AsyncExitStack

import anyio
import pytest

import volgraph
from tests.support.protocol import crowds
from tests.support.protocol.authority import Authority
from tests.support.waiting import HANG_SECONDS
from volgraph.graph import Graph

COUNT = 100
IN_CI = {
    *((loop, False, "silent") for loop in crowds.LOOPS),
    ("asyncio", False, "most of a large record"),
    ("uvloop", True, "hello"),
    # trio costs the most
    *(("trio", True, name) for name in ("long hello", "most of a handshake", "most of a TLS record")),
}
CASES = [
    pytest.param(loop, uses_tls, name, marks=() if (loop, uses_tls, name) in IN_CI else pytest.mark.nightly)
    for loop in crowds.LOOPS
    for uses_tls in (False, True)
    for name in (crowds.TLS if uses_tls else crowds.PLAIN)
]


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    options = Authority(tmp_path_factory.mktemp("certificates")).issue("host", "IP:127.0.0.1")
    return options["own-cert"], options["private-key"], options["ca-list"]


@pytest.mark.parametrize(("loop", "uses_tls", "name"), CASES)
def test_connection_costs_less_than_64_kib_or_80_with_tls(files, loop, uses_tls, name):
    with crowds.crowded_server(loop, files if uses_tls else None) as server:
        server.crowd(25, crowds.TLS[name])
        before = server.resident_bytes()
        server.crowd(COUNT, crowds.TLS[name])

        assert (server.resident_bytes() - before) // COUNT < (80 if uses_tls else 64) * 1024


def test_reply_that_was_sent_is_not_kept_on_trio(tmp_path):
    (tmp_path / "large.vol").write_text("volume a\n type storage/memory\nend-volume\n".ljust(100_000, "#"))
    with crowds.crowded_server("trio", volume_filename=str(tmp_path / "large.vol")) as server:
        server.crowd(25, crowds.fetch_the_spec)
        before = server.resident_bytes()
        server.crowd(COUNT, crowds.fetch_the_spec)

        assert (server.resident_bytes() - before) // COUNT < 64 * 1024


@pytest.mark.anyio
@pytest.mark.parametrize(("loop", "uses_tls"), [("asyncio", False), ("uvloop", True), ("trio", True)])
async def test_burst_of_clients_gets_past_idle_connections(files, loop, uses_tls):
    with crowds.crowded_server(loop, files if uses_tls else None, files_max=256) as server:
        server.crowd(300, crowds.stay_silent)
        async with AsyncExitStack() as stack:
            graphs = [await stack.enter_async_context(Graph(server.client())) for _ in range(80)]
            assert all([await graph.up(HANG_SECONDS) for graph in graphs])


@pytest.mark.anyio
@pytest.mark.both_loops
@pytest.mark.parametrize(("loop", "uses_tls"), [("asyncio", True), ("uvloop", False), ("trio", False), ("trio", True)])
async def test_concurrent_clients_get_only_their_own_data(files, loop, uses_tls):
    """On both sides, the connections share a receive buffer."""

    async def write_and_read(number):
        data = bytes([number]) * 3_000_000
        async with volgraph.open(server.client(), wait=HANG_SECONDS) as vol:
            await vol.write_bytes(f"/{number}", data)
            assert await vol.read_bytes(f"/{number}") == data

    with crowds.crowded_server(loop, files if uses_tls else None) as server:
        async with anyio.create_task_group() as tasks:
            for number in range(4):
                tasks.start_soon(write_and_read, number)
