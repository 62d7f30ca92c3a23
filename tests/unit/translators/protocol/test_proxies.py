"""A server that exports a protocol/client: which sessions it relays, and what the brick knows of the others."""

import errno

import anyio
import pytest

import volgraph
from tests.support.gluster.volfiles import volume
from tests.support.protocol.relays import NEW, OLD, PORT, link, strict_link, timed, tree_of, unless_failed
from tests.support.protocol.simulated import CALL, RawPeer, create_file, fails
from volgraph.graph import ROOT_LOC, ChildDown, Fd, Graph, ProtocolError, State, Translator, fail
from volgraph.graph.xdata import CLIENTS_KEY, KNOWING_KEY, NOT_KNOWING_KEY
from volgraph.translators import Client, Memory
from volgraph.translators.protocol.wire import handshake
from volgraph.translators.protocol.wire.xdr import WORD, Reader
from volgraph.translators.storage.strict.mode import MODE_KEY, BrickKind, Mode, ModeMarker

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

CHAIN = {"outer": {"proxy": ("a",)}}
through = pytest.mark.parametrize("host", ["proxy", "outer"])


def proxy_spec(ping_timeout):
    client = {"remote-host": f"a:{PORT}", "remote-subvolume": "a", "ping-timeout": ping_timeout}
    server = {"listen-port": PORT, "bind-address": "0.0.0.0", "auth.addr.a.allow": "*"}
    return volume("a", "protocol/client", client) + volume("server", "protocol/server", server, "a")


async def count(node, key=CLIENTS_KEY):
    await anyio.sleep(0.1)
    return int((await node.getxattr(CALL, ROOT_LOC, key)).values[key])


# --- clients that follow the blame rules ------------------------------------------------------------------------------


@through
async def test_reload_keeps_fcntl_locks_and_the_count_of_clients(host):
    async with (
        tree_of(CHAIN, without=["proxy"]) as tree,
        volgraph.open(proxy_spec(10), seams=tree.seams("proxy"), reloadable=True) as proxy,
    ):
        await anyio.sleep(5)
        async with (
            volgraph.open(link("a", host), seams=tree.seams("x")) as x,
            volgraph.open(direct := link("a", "a"), seams=tree.seams("y")) as y,
            x.open("/f", "w+b") as ours,
            ours.lock(),
        ):
            await proxy.reconfigure(proxy_spec(20))
            assert await count(direct) == 1
            await ours.pwrite(OLD, 0)
            async with y.open("/f", "r+b") as theirs:
                with fails(errno.EAGAIN):
                    await theirs.lock(wait=False).__aenter__()


async def test_ping_timeout_of_the_proxy_applies():
    async with tree_of({"proxy": ("a",)}, without=["proxy"]) as tree:
        await tree.serve("proxy", link("a", "a", ping_timeout=2))
        async with volgraph.open(link("a", "proxy", ping_timeout=42), seams=tree.seams("x")) as x:
            tree.network.black_hole("proxy", "a")
            assert await timed(unless_failed(x.mkdir("/d"))) < 5


@through
async def test_brick_counts_proxied_clients_and_their_replicas_while_they_are_attached(host):
    async with tree_of(CHAIN) as tree, Graph(direct := strict_link("a", "a"), tree.seams("z")) as graph:
        assert await graph.up(10)
        assert await count(direct) == 0
        async with (
            volgraph.open(one := link("a", host), seams=tree.seams("x")),
            volgraph.open(two := link("a", host), seams=tree.seams("y")),
        ):
            await count(one, NOT_KNOWING_KEY + "p q")
            await count(two, NOT_KNOWING_KEY + "p")
            keys = CLIENTS_KEY, KNOWING_KEY + "p", KNOWING_KEY + "q", NOT_KNOWING_KEY + "p", NOT_KNOWING_KEY + "q"
            assert [await count(direct, key) for key in keys] == [2, 2, 1, 0, 1]
        assert await count(direct) == 0


@pytest.mark.parametrize(("host", "was_strict"), [("proxy", False), ("proxy", True), ("outer", False)])
async def test_proxied_client_does_not_write_to_a_brick_that_has_become_strict(host, was_strict):
    async with tree_of(CHAIN) as tree:
        brick, marker = tree.bricks["a"], ModeMarker(Mode.STRICT, "mirror").xattrs
        fd = await create_file(brick, contents=OLD)
        if was_strict:
            await brick.setxattr(CALL, ROOT_LOC, marker)
            tree.network.cut("proxy", "a")
            await anyio.sleep(10)
            await brick.removexattr(CALL, ROOT_LOC, MODE_KEY)
        async with volgraph.open(node := link("a", host), seams=tree.seams("x")):
            await node.stat(CALL, ROOT_LOC)
            await brick.setxattr(CALL, ROOT_LOC, marker)
            with fails(errno.ENOTCONN):
                await node.writev(CALL, Fd(fd.gfid), NEW, 0)
        assert tree.contents("/f") == OLD


async def test_proxy_learns_of_conversions_and_reports_status_throughout():
    async with tree_of(CHAIN) as tree:
        brick, (node,) = tree.bricks["a"], tree.servers["proxy"].children
        await brick.setxattr(CALL, ROOT_LOC, ModeMarker(Mode.STRICT, "mirror").xattrs)
        await node.statfs(CALL, ROOT_LOC)
        await anyio.sleep(10)
        assert node.brick_kind is BrickKind.STRICT
        await brick.removexattr(CALL, ROOT_LOC, MODE_KEY)
        await anyio.sleep(10)
        assert node.brick_kind is BrickKind.PLAIN


@through
async def test_brick_that_became_strict_beside_an_idle_proxy_admits_clients_by_its_own_rule(host):
    async with tree_of(CHAIN) as tree:
        async with volgraph.open(strict := strict_link("a", host), seams=tree.seams("x")):
            await strict.setxattr(CALL, ROOT_LOC, ModeMarker(Mode.STRICT, "mirror").xattrs)
        await anyio.sleep(0.1)
        async with volgraph.open(node := link("a", host), seams=tree.seams("y")):
            await node.stat(CALL, ROOT_LOC)
        without_mode_check = RawPeer(tree.network, "z")
        await without_mode_check.connect(host)
        assert (await without_mode_check.attach("a"))[:2] == (-1, errno.EPROTONOSUPPORT)


async def test_list_of_proxied_clients_is_bounded():
    many = handshake.PROXIED_CLIENTS_MAX + 1
    for clients in [{"p"}] * many, [{"p" * handshake.PROXIED_BYTES_MAX}]:
        request = handshake.proxied_clients_request(False, handshake.proxied_clients(clients))
        assert handshake.read_proxied_clients_request(Reader(request)) == (False, [set()])
    with pytest.raises(ProtocolError):
        handshake.read_proxied_clients_request(Reader(WORD.pack(0) + WORD.pack(many) + WORD.pack(0)))


# --- strict clients ---------------------------------------------------------------------------------------------------


class NoStat(Translator):
    async def start(self):
        self.stat = self.deny

    async def deny(self, *args):
        raise fail(errno.EPERM)


async def test_layer_of_a_server_is_not_bypassed():
    async with tree_of({"proxy": ("a",)}, without=["proxy"]) as tree:
        await tree.serve(
            "proxy", layer := NoStat("a", [Client("below", remote_host=f"a:{PORT}", remote_subvolume="a")])
        )
        async with volgraph.open(node := strict_link("a", "proxy"), seams=tree.seams("x")):
            assert node.brick_kind is BrickKind.OTHER
            with fails(errno.EPERM):
                await node.stat(CALL, ROOT_LOC)
            layer.rise(ChildDown(layer, "maintenance"))
            await anyio.sleep(1)
            assert node.state is State.DOWN


async def test_client_with_standbys_is_not_relayed():
    async with tree_of({"proxy": ("a",)}, without=["proxy"]) as tree:
        await tree.serve("standby", Memory("a"))
        await tree.serve("proxy", link("a", "a,standby"))
        async with volgraph.open(node := strict_link("a", "proxy"), seams=tree.seams("x")):
            assert node.brick_kind is BrickKind.OTHER


async def test_relay_that_points_at_itself_does_not_recurse():
    async with tree_of({"proxy": ("a",)}, without=["proxy"]) as tree:
        await tree.serve("proxy", link("a", "proxy"))
        async with Graph(strict_link("a", "proxy"), tree.seams("x")) as graph:
            assert not await graph.up(60)
        assert tree.servers["proxy"].accepted == 2


async def test_strict_client_reports_why_the_relay_cannot_reach_the_leaf():
    async with tree_of(CHAIN, without=["a"]) as tree, Graph(node := strict_link("a", "proxy"), tree.seams("x")):
        await anyio.sleep(1)
        reason = tree.servers["proxy"].children[0].down_reason
        assert reason
        assert reason in node.down_reason


async def test_client_that_attaches_before_the_leaf_is_up_is_relayed_afterwards():
    async with tree_of(CHAIN, without=["a"]) as tree, Graph(node := strict_link("a", "outer"), tree.seams("x")):
        await anyio.sleep(1)
        await tree.start("a")
        await anyio.sleep(7)
        assert node.brick_kind is BrickKind.PLAIN
