"""A mirror without a protocol option follows its bricks: new ones become strict, and the others are guarded."""

import errno
from contextlib import AsyncExitStack, asynccontextmanager
from copy import deepcopy

import anyio
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.protocol.trees import PORT, client
from tests.support.rules import blame_mirror
from volgraph.graph import Graph
from volgraph.graph.status import Code
from volgraph.testing import SimNetwork, simulated
from volgraph.translators import Afr, Memory, Server, Trace, Unify
from volgraph.translators.cluster.afr.mirror.mode import Reason
from volgraph.translators.storage.memory import MemoryStore
from volgraph.translators.storage.strict.mode import MODE_KEY

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


def mirrors(shape, leaves, name="top", **options):
    """Return the mirrors of a shape such as `("ab", "cd")`, in which each letter is a leaf."""
    parts = [leaves[part] if len(part) == 1 else mirrors(part, leaves, letters(part), **options) for part in shape]
    return Afr(name, parts, self_heal_daemon=False, **options)


def letters(shape):
    return shape if isinstance(shape, str) else "".join(map(letters, shape))


class Disks:
    """Memory bricks that outlast their graphs. Those in `served` are each behind a server."""

    def __init__(self, shape, served=""):
        self.shape, self.served, self.network = shape, served, SimNetwork(1)
        self.stores = {name: MemoryStore() for name in letters(shape)}

    def brick(self, name):
        return Memory(name, store=self.stores[name])

    @asynccontextmanager
    async def serving(self, names):
        async with AsyncExitStack() as servers:
            for name in names:
                server = Server("server", [self.brick(name)], listen_port=PORT, auth={name: "*"})
                await servers.enter_async_context(Graph(server, simulated(1, name, self.network)))
            yield

    def stack(self, **options):
        leaves = {name: client(name) if name in self.served else self.brick(name) for name in self.stores}
        return mirrors(self.shape, leaves, **options)

    def opened(self, top, host="client"):
        return volgraph.open(top, seams=simulated(1, host, self.network))

    @asynccontextmanager
    async def open(self, without="", **options):
        """A local brick that is left out is an empty mount point, and a served one is offline."""
        kept = dict(self.stores)
        self.stores |= {name: MemoryStore() for name in without}
        try:
            async with self.serving(set(self.served) - set(without)), self.opened(self.stack(**options)) as vol:
                yield vol
        finally:
            self.stores = kept

    async def store(self):
        """Use the bricks under the blame rules, so that b lacks the last append."""
        for without, record in (("", b"1"), ("b", b"2")):
            async with self.open(without, strict_writes=False) as vol, vol.open("/log", "a") as log:
                await log.write(record)

    @property
    def marked(self):
        return {
            name for name, store in self.stores.items() for each in store.inodes.values() if MODE_KEY in each.xattrs
        }


LARGE = ["abcde", ("ab", "cd", "ef"), ("abc", "def", "ghi"), (("ab", "cd"), ("ef", "gh"))]
each_shape = pytest.mark.parametrize("shape", ["abc", ("ab", "cd"), ("abc", "de"), *map(nightly, LARGE)], ids=str)
each_place = pytest.mark.parametrize("served", ["", "bcdefghi", "abcdefghi"], ids=["local", "mixed", "served"])


def disks_of(shape, served):
    return Disks(shape, "".join(name for name in served if name in letters(shape)))


@each_shape
@each_place
async def test_new_bricks_become_one_strict_mirror(shape, served):
    disks = disks_of(shape, served)
    async with disks.open() as vol:
        await vol.put("/f", b"text", if_version=None)
        assert not vol.status().has(Code.WEAKER_RULES)
    async with disks.open(without="a") as vol:
        assert await vol.read_bytes("/f") == b"text"

    assert disks.marked == disks.stores.keys()


@each_shape
@each_place
async def test_stored_bricks_open_guarded_and_stay_unconverted(shape, served):
    disks = disks_of(shape, served)
    await disks.store()
    for without in (letters(shape)[-1], ""):
        async with disks.open(without) as vol:
            assert await vol.read_bytes("/log") == b"12"
            assert all(mirror.mode.is_guarded for mirror in vol.graph.find(Afr))
    async with disks.open() as vol:
        assert (await vol.heal()).clean
        health = await vol.health()
        with pytest.raises(OSError, match=r"(?s)stored under them.*volgraph convert"):
            await vol.put("/f", b"", if_version=None)

    (notice,) = (each for each in health.findings if each.code == Code.WEAKER_RULES)
    assert (health.verdict, notice.node, notice.remedies[0].argv[1]) == ("healthy", "top", "convert")
    assert not disks.marked


@each_place
async def test_stored_tree_opens_with_fewer_than_half_of_its_leaves(served):
    disks = disks_of(("abc", "def", "ghi"), served)
    await disks.store()
    async with disks.open(without="bfghi") as vol:
        assert await vol.read_bytes("/log") == b"12"


@each_place
async def test_stale_leaf_of_a_stored_tree_does_not_serve_alone(served):
    disks = disks_of(("ab", "cd"), served)
    await disks.store()
    with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOTCONN):
        async with disks.open(without="acd"):
            pass


@pytest.mark.parametrize("shape", ["abc", ("ab", "cd")], ids=str)
@each_place
async def test_files_on_a_new_brick_are_merged_under_the_guarded_rules(shape, served):
    disks = disks_of(shape, served)
    async with volgraph.open(disks.brick("c")) as vol:
        await vol.write_bytes("/old", b"text")
    async with disks.open() as vol:
        assert vol.graph.top.mode.obstacle.reason is Reason.FILES
        assert (await vol.heal(verify=True)).clean

    assert disks.marked == ({*"ab"} if "ab" in {*shape} else set())  # rule M9: the empty site chooses its own mode
    async with volgraph.open(disks.brick("a")) as vol:
        assert await vol.read_bytes("/old") == b"text"

    await volgraph.convert(mirrors(shape, {name: disks.brick(name) for name in disks.stores}))
    async with disks.open(without="c") as vol:
        assert (vol.graph.top.is_strict, await vol.read_bytes("/old")) == (True, b"text")


@pytest.mark.parametrize("shape", ["abc", ("ab", "cd")], ids=str)
@each_place
async def test_one_disk_from_before_the_conversion_does_not_decide(shape, served):
    disks = disks_of(shape, served)
    await disks.store()
    backup = deepcopy(disks.stores["a"])
    await volgraph.convert(mirrors(shape, {name: disks.brick(name) for name in disks.stores}))
    async with disks.open() as vol:
        await vol.write_bytes("/log", b"new")
    disks.stores["a"] = backup

    async with disks.open() as vol:
        assert vol.graph.top.is_strict
        assert await vol.read_bytes("/log") == b"new"


@pytest.mark.parametrize(
    ("shape", "restored"), [("abc", "ab"), ("abcd", "ab"), (("ab", "cd"), "ab"), (("ab", "cd"), "abc")], ids=str
)
@each_place
async def test_disks_from_before_the_conversion_do_not_serve_old_data(shape, restored, served):
    disks = disks_of(shape, served)
    await disks.store()
    backups = deepcopy({name: disks.stores[name] for name in restored})
    await volgraph.convert(mirrors(shape, {name: disks.brick(name) for name in disks.stores}))
    async with disks.open() as vol:
        await vol.write_bytes("/log", b"new")
    disks.stores |= backups

    with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOTCONN):
        async with disks.open():
            pass


@each_place
async def test_disk_of_another_strict_mirror_does_not_stop_a_stored_one(served):
    disks, other = disks_of("abc", served), Disks("abc")
    await disks.store()
    async with other.open() as vol:
        await vol.write_bytes("/log", b"other")
    disks.stores["b"] = other.stores["b"]

    async with disks.open() as vol:
        assert await vol.read_bytes("/log") == b"12"


@pytest.mark.parametrize("shape", ["abc", ("ab", "cd")], ids=str)
async def test_silent_server_delays_the_fallback_only_briefly(shape):
    disks = disks_of(shape, "abcd")
    await disks.store()
    disks.network.black_hole("client", letters(shape)[-1])
    async with disks.serving(disks.served), Graph(disks.stack(), simulated(1, "client", disks.network)) as graph:
        assert await graph.up(5)
        assert await volgraph.Volume(graph).read_bytes("/log") == b"12"


async def test_recommended_mirror_refuses_to_fall_back():
    disks = Disks("abc")
    await disks.store()
    with pytest.raises(OSError, match="not been converted"):
        async with disks.open(strict_writes=True):
            pass


@pytest.mark.parametrize("shape", ["abc", ("ab", "cd")], ids=str)
async def test_mirror_falls_back_when_its_servers_start_later(shape):
    disks = disks_of(shape, "abcd")
    await disks.store()
    async with Graph(top := disks.stack(), simulated(1, "client", disks.network)) as graph:
        await graph.heard_from_all(60)
        assert top.is_strict
        async with disks.serving(disks.served):
            assert await graph.up(60)
            assert top.mode.is_guarded
            assert await volgraph.Volume(graph).read_bytes("/log") == b"12"


@pytest.mark.parametrize("shape", ["abc", ("ab", "cd")], ids=str)
@pytest.mark.parametrize("has_files", [False, True])
async def test_clients_that_start_together_agree(shape, has_files):
    disks, modes = disks_of(shape, "abcd"), set()
    if has_files:
        async with volgraph.open(disks.brick("b")) as vol:
            await vol.write_bytes("/old", b"text")

    async def use(host):
        async with disks.opened(top := disks.stack(), host) as vol:
            await vol.write_bytes(f"/{host}", b"text")
            modes.add(top.is_strict)

    async with disks.serving(disks.served), anyio.create_task_group() as tasks:
        for host in ("one", "two", "three"):
            tasks.start_soon(use, host)

    assert modes == {not has_files}


async def test_layers_between_the_mirror_and_its_clients_survive_the_fallback():
    disks = Disks("abc", "abc")

    def stack(**options):
        return Afr("top", [Trace(f"log-{name}", [client(name)]) for name in "abc"], **options)

    async with disks.serving("abc"):
        async with disks.opened(stack(strict_writes=False)) as vol:
            await vol.write_bytes("/f", b"text")
        async with disks.opened(stack()) as vol:
            assert await vol.read_bytes("/f") == b"text"
            assert (await vol.health()).verdict == "healthy"


async def test_each_mirror_of_a_pool_decides_for_itself():
    disks = Disks("abcdefghi")

    def stack(**options):
        leaves = {name: disks.brick(name) for name in disks.stores}
        data = [mirrors("def", leaves, "def"), mirrors("ghi", leaves, "ghi", **options)]
        return Unify("pool", data, namespace=mirrors("abc", leaves, "abc"))

    async with volgraph.open(stack(strict_writes=False)) as vol:
        await vol.write_bytes("/f", b"text")
    async with volgraph.open(stack()) as vol:
        assert await vol.read_bytes("/f") == b"text"
        assert {each.name for each in vol.graph.find(Afr) if each.is_strict} == {"abc", "def"}


@pytest.mark.parametrize("sites", [("ab", "cd"), ("ab", "cd", "ef")], ids=str)
async def test_tree_of_stored_served_pairs_is_guarded_at_both_levels(sites):
    disks = Disks(sites)
    for site in sites:
        async with volgraph.open(blame_mirror(site, map(disks.brick, site))):
            pass
    pairs = [Afr(site, map(disks.brick, site)) for site in sites]
    async with AsyncExitStack() as servers:
        for pair in pairs:
            server = Server("server", [pair], listen_port=PORT, auth={pair.name: "*"})
            await servers.enter_async_context(Graph(server, simulated(1, pair.name, disks.network)))
        assert not any(pair.mode.is_guarded for pair in pairs)
        async with disks.opened(top := Afr("top", map(client, sites))) as vol:
            await vol.write_bytes("/f", b"text")
            assert all(mirror.mode.is_guarded for mirror in (top, *pairs))

    restarted = Afr("ab", [Memory("a"), disks.brick("b")])  # the disk of a is not mounted
    with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOTCONN):
        async with volgraph.open(restarted):
            pass


async def test_mirror_of_new_served_pairs_is_guarded_over_strict_sites():
    disks = Disks(sites := ("ab", "cd"))
    pairs = [Afr(site, map(disks.brick, site)) for site in sites]
    async with AsyncExitStack() as servers:
        for pair in pairs:
            server = Server("server", [pair], listen_port=PORT, auth={pair.name: "*"})
            await servers.enter_async_context(Graph(server, simulated(1, pair.name, disks.network)))
        async with disks.opened(top := Afr("top", map(client, sites))) as vol:
            pairs[0].children[0].crash()
            await vol.write_bytes("/f", b"text")
            assert await vol.read_bytes("/f") == b"text"

    assert (top.mode.is_guarded, disks.marked) == (True, {*"abcd"})


async def test_pair_remembers_a_served_mirror_that_is_offline():
    disks = Disks("abc")

    def stack():
        return Afr("top", [client("ab"), disks.brick("c")])

    server = Server("server", [Afr("ab", map(disks.brick, "ab"))], listen_port=PORT, auth={"ab": "*"})
    async with Graph(server, simulated(1, "ab", disks.network)), disks.opened(stack()) as vol:
        await vol.write_bytes("/f", b"text")
        await vol.heal()

    with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOTCONN):
        async with disks.opened(stack()):
            pass
