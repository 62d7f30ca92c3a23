"""What processes learn about each other, from the markers on their host and from their servers, in a simulation."""

import errno
from contextlib import AsyncExitStack, asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.protocol.fixed_latency import FixedLatencyNetwork
from tests.support.rules import blame_mirror
from volgraph import Graph, Seams, Translator
from volgraph.graph import State
from volgraph.graph.runtime import local_files
from volgraph.testing import SimNetwork, simulated
from volgraph.translators import Afr, Client, Memory, Posix, Server
from volgraph.translators.cluster.afr.mirror.membership.clients import require_used_by_none
from volgraph.translators.protocol.client.handshake import NOTED_SECONDS, QUICK_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]
with_layers = pytest.mark.parametrize("is_layered", [False, True], ids=["plain", "layered"])
both_mirrors = pytest.mark.parametrize("mirror", [Afr.recommended, blame_mirror], ids=["strict", "blame"])


@pytest.fixture(autouse=True)
def _no_runtime_directory(monkeypatch):
    monkeypatch.setattr(local_files, "runtime_path", lambda: pytest.fail("a simulation used the temporary directory"))


class Empty(Translator):
    pass


def link(name, server, **options):
    return Client(name, remote_host=server, remote_port=24007, remote_subvolume=server, **options)


class Site:
    def __init__(self, stack, names, mirror, is_layered):
        self.stack, self.names, self.mirror, self.is_layered = stack, names, mirror, is_layered
        self.network, self._seeds = SimNetwork(1), iter(range(100))

    def node(self, make, name, *args, **options):
        if self.is_layered:
            return Empty(name, [make(f"inner-{name}", *args, **options)])
        return make(name, *args, **options)

    def top(self, **options):
        return self.node(self.mirror, "mirror", [self.node(link, name, name, **options) for name in self.names])

    def seams(self, host):
        return simulated(next(self._seeds), host, self.network)

    async def open(self, host, **options):
        volume = await self.stack.enter_async_context(volgraph.open(self.top(**options), seams=self.seams(host)))
        await anyio.sleep(10)
        return volume

    async def comes_up(self, host):
        async with Graph(self.top(), self.seams(host)) as graph:
            await anyio.sleep(5)
            return graph.top.state is State.UP

    async def take_offline(self, server, *clients):
        self.network.refuse(server)
        for client in clients:
            self.network.cut(client, server)
        await anyio.sleep(5)


@asynccontextmanager
async def serving(names, mirror, is_layered):
    async with AsyncExitStack() as stack:
        site = Site(stack, names, mirror, is_layered)
        for name in names:
            server = Server("server", [site.node(Memory, name)], listen_port=24007, auth={name: "*"})
            await stack.enter_async_context(Graph(server, site.seams(name)))
        yield site


async def not_in_use(volume):
    return [problem.node for problem in (await volume.health()).findings if problem.code == "not-in-use"]


@with_layers
@pytest.mark.parametrize("end", ["kill", "heal"])
async def test_stale_marker_protects_new_clients_on_its_host_until_it_ends(is_layered, end):
    async with serving("ab", blame_mirror, is_layered) as site:
        writer = await site.open("x")
        await site.take_offline("b", "x")
        await writer.write_bytes("/f", b"new")
        await site.take_offline("a", "x")
        site.network.accept_again("b")
        assert (await site.comes_up("x"), await site.comes_up("y")) == (False, True)

        if end == "kill":
            site.network.die("x")
            assert not list(site.network._markers["x"]._held)
        else:
            site.network.mend()
            await anyio.sleep(30)
            await writer.heal()
            await site.take_offline("a", "x")
            assert await site.comes_up("x")


@with_layers
@both_mirrors
async def test_status_reports_a_replica_that_a_running_client_does_not_use(mirror, is_layered):
    async with serving("abc", mirror, is_layered) as site:
        operator, _ = await site.open("operator"), await site.open("x")
        await site.take_offline("b", "x")
        assert (await not_in_use(operator), (await operator.health()).verdict) == (["b"], "degraded")
        site.network.mend()
        await anyio.sleep(30)
        assert await not_in_use(operator) == []


@with_layers
@both_mirrors
async def test_status_reports_a_suspended_client_that_has_lost_a_server(mirror, is_layered):
    async with serving("abc", mirror, is_layered) as site:
        operator, _ = await site.open("operator"), await site.open("x", ping_timeout=60)
        site.network.freeze("x", 20)
        await site.take_offline("b", "x")
        assert await not_in_use(operator) == ["b"]


@with_layers
@both_mirrors
async def test_replica_is_not_replaced_while_another_client_uses_it(mirror, is_layered):
    async with serving("abc", mirror, is_layered) as site:
        operator, _ = await site.open("operator"), await site.open("x")
        (afr,) = operator.graph.find(Afr)
        await site.take_offline("b", "operator")
        with pytest.raises(OSError, match="old disk") as refused:
            await require_used_by_none(afr, 1)
        assert refused.value.errno == errno.EBUSY
        await site.take_offline("b", "x")
        await require_used_by_none(afr, 1)


async def test_silence_marker_shortens_the_wait_on_its_host_until_it_expires():
    network = SimNetwork(1)

    async def waits_long(host):
        network.partition(host, "a")
        start = anyio.current_time()
        async with Graph(link("a", "a", ping_timeout=10), Seams(network=network.at(host))) as graph:
            await graph.heard_from_top(100)
            return anyio.current_time() - start > 2 * QUICK_SECONDS

    assert await waits_long("x")
    network.crash("x")
    assert (await waits_long("x"), await waits_long("y")) == (False, True)
    await anyio.sleep(NOTED_SECONDS)
    assert await waits_long("x")


@pytest.mark.parametrize(
    ("is_rolled_back", "host", "is_suspect"), [(False, "x", False), (True, "x", True), (True, "y", False)]
)
async def test_run_marker_outlives_a_kill_and_shows_a_rollback_on_its_host(tmp_path, is_rolled_back, host, is_suspect):
    network, file = SimNetwork(1), tmp_path / ".glusterfs/health_check"
    async with Graph(brick := Posix("a", directory=tmp_path), simulated(1, "x", network)):
        await brick.check_health()
        snapshot = file.read_bytes()
        await anyio.sleep(1)
        await brick.check_health()
        brick.brick.owner.abandon()
        network.crash("x")
    if is_rolled_back:
        file.write_bytes(snapshot)
    async with Graph(brick := Posix("a", directory=tmp_path), simulated(2, host, network)):
        assert brick.suspect == is_suspect


async def test_custom_network_keeps_its_markers_in_memory(tmp_path):
    async with Graph(brick := Posix("a", directory=tmp_path), Seams(network=FixedLatencyNetwork())):
        assert brick.brick.owner.marker is not None
