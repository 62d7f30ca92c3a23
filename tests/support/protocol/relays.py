"""A strict mirror behind relays on a simulated network, and the scenarios that also catch planted bugs."""

from contextlib import AsyncExitStack, asynccontextmanager, suppress
from unittest import mock

import anyio

import volgraph
from volgraph import testing
from volgraph.graph import Call, Fd
from volgraph.testing._common import innermost_error
from volgraph.translators import Afr, Client, Memory, Server
from volgraph.translators.protocol import payloads
from volgraph.translators.protocol.wire.handshake import STRICT_WRITES_KEY
from volgraph.translators.storage.memory import MemoryStore

PORT = 24007
TIMEOUT = 0.5
"""The `laggard-timeout`."""
FIVE = {"a": ("a1", "a2"), "b": ("b1", "b2"), "c": ("c1",)}
NINE = {site: tuple(site + number for number in "123") for site in "abc"}
OLD, NEW = testing.payload(4096, 1), testing.payload(4096, 2)


def binary_tree(depth, name="n"):
    """Return the sites of a tree with `2 ** depth` leaves."""
    if depth == 1:
        return name + "0", name + "1"
    return {name + side: binary_tree(depth - 1, name + side) for side in "01"}


def leaves_of(sites):
    return [leaf for below in sites.values() for leaf in leaves_of(below)] if isinstance(sites, dict) else [*sites]


def link(leaf, host, **options):
    return Client(leaf, remote_host=host, remote_port=PORT, remote_subvolume=leaf, **options)


class StrictClient(Client):
    """Attaches as if it were below a strict mirror, so that it is relayed."""

    def _attach_options(self):
        return {**super()._attach_options(), STRICT_WRITES_KEY: "1"}


def strict_link(leaf, host):
    return StrictClient(leaf, remote_host=host, remote_port=PORT, remote_subvolume=leaf)


def links(sites, **options):
    """Return a client for each leaf, which goes to the first host on the way there."""
    if not isinstance(sites, dict):
        return [link(leaf, leaf, **options) for leaf in sites]
    return [link(leaf, site, **options) for site, below in sites.items() for leaf in leaves_of(below)]


class Tree:
    """`sites` maps each relay to the names of its leaves, or to its own sites. The `local` leaves have no host."""

    def __init__(self, stack, tasks, sites, local=(), seed=1):
        self._stack, self._tasks, self._seed, self._stops = stack, tasks, seed, {}
        self.sites, self.local, self.network = sites, local, testing.SimNetwork(seed)
        self.bricks = {leaf: Memory(leaf, store=MemoryStore(journal=True)) for leaf in leaves_of(sites)}
        self.servers, self.mirrors, self.relays = {}, {}, {}
        self._find_relays(sites)

    def _find_relays(self, sites):
        if isinstance(sites, dict):
            self.relays |= sites
            for below in sites.values():
                self._find_relays(below)

    def seams(self, host):
        return testing.simulated(self._seed, host, self.network)

    async def start(self, host):
        """Start the server of a leaf or a relay. A brick keeps its store."""
        nodes = links(self.relays.get(host, [host]))
        for at, node in enumerate(nodes):
            if node.name == host or (node.name in self.local and node.remote_host == node.name):
                nodes[at] = self.bricks[node.name] = Memory(node.name, store=self.bricks[node.name].store)
        await self.serve(host, *nodes)

    async def serve(self, host, *nodes, **options):
        auth = {node.name: "*" for node in nodes}
        self.servers[host] = server = Server("server", nodes, listen_port=PORT, auth=auth, **options)
        stopping, stopped = self._stops[host] = anyio.Event(), anyio.Event()

        async def run(task_status):
            async with volgraph.Graph(server, self.seams(host)):
                task_status.started()
                await stopping.wait()
            stopped.set()

        await self._tasks.start(run)

    async def stop(self, host):
        stopping, stopped = self._stops.pop(host)
        stopping.set()
        await stopped.wait()

    async def stop_all(self):
        for host in reversed([*self._stops]):
            await self.stop(host)

    def opening(self, host, flat=False, children=None, **options):
        """Open the mirror through the relays, or with `flat` on the leaves themselves."""
        options = {"strict_writes": True, "laggard_timeout": TIMEOUT, **options}
        self.mirrors[host] = Afr("mirror", children or links([*self.bricks] if flat else self.sites), **options)
        return volgraph.open(self.mirrors[host], wait=60, seams=self.seams(host))

    async def client(self, host="x", **options):
        volume = await self._stack.enter_async_context(self.opening(host, **options))
        await anyio.sleep(6)
        return volume

    def calls(self, host, leaf):
        """Return the client's side of its connection for a leaf."""
        return next(node for node in self.mirrors[host].children if node.name == leaf)._ready

    def separate(self, one, other):
        self.network.partition(one, other)
        self.network.cut(one, other)

    def copies(self, path):
        return {name: getattr(brick.image().get(path), "content", None) for name, brick in self.bricks.items()}

    def contents(self, path):
        """Return what all bricks have at a path."""
        first, *others = self.copies(path).values()
        assert all(each == first for each in others), "the bricks differ"
        return first

    async def converge(self, volume):
        """End all faults, and check that the volume becomes healthy and that no lock is left."""
        self.network.mend()
        await anyio.sleep(30)
        assert (await volume.heal()).clean, "the heal is incomplete"
        await anyio.sleep(5)
        assert (await volume.health()).verdict == "healthy"
        assert not any(brick.locks.held for brick in self.bricks.values()), "a lock is left"


@asynccontextmanager
async def tree_of(sites=FIVE, local=(), without=(), seed=1):
    """Start all servers, except for the hosts in `without`."""
    try:
        async with anyio.create_task_group() as tasks, AsyncExitStack() as stack:
            tree = Tree(stack, tasks, sites, local, seed)
            stack.push_async_callback(tree.stop_all)
            for host in (*tree.bricks, *reversed(tree.relays)):
                if host not in (*local, *without):
                    await tree.start(host)
            await anyio.sleep(1)
            yield tree
    except ExceptionGroup as group:
        raise innermost_error(group) from None


async def timed(call):
    start = anyio.current_time()
    await call
    return anyio.current_time() - start


async def overwrite(volume, path, data):
    async with volume.open(path, "r+b") as file:
        await file.pwrite(data, 0)


async def unless_failed(call):
    with suppress(OSError):
        await call


# --- the transport rules ----------------------------------------------------------------------------------------------


async def session_ends_with_its_link():
    """Rule 1. The relay loses its leaves for a moment, and with them the client's lock."""
    async with tree_of() as tree:
        x, y = await tree.client("x"), await tree.client("y", flat=True)
        await x.write_bytes("/f", OLD)
        ours, theirs = await x.open("/f", "r+b"), await y.open("/f", "r+b")
        await ours.lock().__aenter__()
        connections = [tree.calls("x", leaf) for leaf in tree.bricks]
        for site, leaves in FIVE.items():
            for leaf in leaves:
                tree.network.cut(site, leaf)
        await anyio.sleep(1)
        assert all(each.ended.settled for each in connections), "the client still counts on its locks"
        async with theirs.lock(wait=False):
            await theirs.pwrite(NEW, 0)
            await anyio.sleep(8)
            await unless_failed(ours.pwrite(OLD, 0))
            assert await theirs.pread(len(NEW), 0) == NEW, "a client wrote after its lock was gone"
        await unless_failed(ours.close())
        await theirs.close()


@asynccontextmanager
async def write_without_its_data(tree, x):
    """Leave a write of OLD waiting at the site server for a2, while its carrier for a1 is stuck in the network."""
    async with anyio.create_task_group() as tasks:
        file = await x.open("/f", "w+b")
        await file.pwrite(bytes(len(OLD)), 0)
        carrier = tree.calls("x", "a1").connection.far
        carrier.stop_reading()
        tasks.start_soon(unless_failed, file.pwrite(OLD, 0))
        for node in tree.mirrors["x"].children[:2]:  # as a heal writes: without an fd that the session would close
            node.writev(Call(pid=-1), Fd(tree.bricks["a2"].image()["/f"].gfid), OLD, 0)
        await anyio.sleep(0.05)
        yield carrier
    await unless_failed(file.close())


async def waiting_request_ends_with_its_session(local=("a2",)):
    """Rule 2. The data arrives when another client has had the lock, and has written."""
    with mock.patch.object(payloads, "TICK_SECONDS", 5):
        async with tree_of(local=local) as tree:
            x, y = await tree.client("x", laggard_timeout=0), await tree.client("y")
            async with write_without_its_data(tree, x) as carrier:
                tree.calls("x", "a2").end("reset")
                for site in "bc":
                    tree.network.cut("x", site)
                await anyio.sleep(0.1)
                tree.calls("y", "a1").end("reset")
                await overwrite(y, "/f", NEW)
                carrier.read_on()
                await anyio.sleep(0.1)
                assert tree.copies("/f")["a2"] == NEW, "a write ran after its lock was gone"
            await tree.converge(y)
            assert tree.contents("/f") == NEW


async def data_is_supplied_in_place():
    """Rule 3. The carrier is stuck, and a later write to a2 is too small to be shared."""
    async with tree_of() as tree:
        x = await tree.client("x", laggard_timeout=0)
        file = await x.open("/f", "w+b")
        await file.pwrite(b"-", 0)
        first, second = tree.mirrors["x"].children[:2]
        call, fd = Call(pid=-1), Fd(tree.bricks["a2"].image()["/f"].gfid)
        carrier, calls = tree.calls("x", "a1").connection.far, tree.calls("x", "a2")
        carrier.stop_reading()
        replies = [first.writev(call, fd, OLD, 0), second.writev(call, fd, OLD, 0), second.writev(call, fd, b"new", 0)]
        with anyio.fail_after(1):
            await replies[1]
            await replies[2]
        assert tree.calls("x", "a2") is calls
        assert tree.copies("/f")["a2"] == b"new" + OLD[3:], "a write was overtaken"
        carrier.read_on()
        await replies[0]
        await file.close()


async def each_leaf_replies_for_itself():
    """Rule 4. Two leaves at each of two sites are no majority of nine, although they are one of most sites."""
    async with tree_of(NINE) as tree:
        x = await tree.client("x")
        file = await x.open("/f", "w+b")
        await file.pwrite(NEW, 0)
        for leaf in "a3", "b3", *NINE["c"]:
            tree.network.black_hole(leaf[0], leaf)
            tree.network.partition(leaf[0], leaf)
        is_acknowledged = False
        with suppress(OSError):
            await file.pwrite(OLD, 0)
            is_acknowledged = True
        assert not is_acknowledged, "four of nine leaves have acknowledged a write"
        await unless_failed(file.close())
