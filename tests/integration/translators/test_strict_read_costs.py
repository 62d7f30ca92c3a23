"""Reads of a strict mirror over servers: their requests, and what plugins see of them."""

from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import anyio
import attrs
import pytest

import volgraph
from benchmarks.counts import ROUND_TRIP_SECONDS, CountingNetwork
from volgraph import Translator
from volgraph.graph import ROOT_GFID, Call, Fd, Loc
from volgraph.testing import simulated
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Client, Memory, Server, Trash

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

PATH, SETTLE_SECONDS = "/srv/data/file", 5


def unwrapped(node):
    return node


def trash(node):
    return Trash("trash", [node], trash=True)


def overriding(fop, calls=None, **members):
    """Return a function that wraps a node in a plugin, which counts the calls of one fop."""

    def method(self, call, *args):
        if calls is not None and not call.internal:
            calls[fop] += 1
        return getattr(self.child, fop)(call, *args)

    plugin = type("Plugin", (Translator,), {fop: method, "__module__": __name__, **members})
    return lambda node: plugin(f"{node.name}-plugin", [node])


@attrs.define
class Cluster:
    network: CountingNetwork
    reader: volgraph.Volume
    writer: volgraph.Volume

    async def cost(self, awaitable):
        """Return the result of a call, its round trips and its requests."""
        self.network.fops.clear()
        began = anyio.current_time()
        result = await awaitable
        return result, round((anyio.current_time() - began) / ROUND_TRIP_SECONDS), Counter(self.network.fops)

    async def reach(self, **servers):
        self.network.partition_matrix(servers, "abc")
        await anyio.sleep(70)


@asynccontextmanager
async def cluster(above=unwrapped, below=unwrapped, served=unwrapped):
    network, volumes, exported = CountingNetwork(), [], {}
    async with AsyncExitStack() as stack:
        for host in "abc":
            exported[host] = (brick := served(Memory(host))).name
            server = Server("server", [brick], listen_port=24007, auth={brick.name: "*"})
            await stack.enter_async_context(volgraph.Graph(server, simulated(1, host, network)))
        for client in ("reader", "writer"):
            replicas = [
                below(Client(host, remote_host=host, remote_port=24007, remote_subvolume=name))
                for host, name in exported.items()
            ]
            top = above(Afr.recommended("mirror", replicas, self_heal_daemon=False))
            volumes.append(await stack.enter_async_context(volgraph.open(top, seams=simulated(1, client, network))))
        both = Cluster(network, *volumes)
        await both.writer.makedirs("/srv/data")
        await both.writer.write_bytes(PATH, b"old")
        await anyio.sleep(SETTLE_SECONDS)
        await both.reader.stat(PATH)
        yield both
        network.mend()


async def sizes(vol):
    return {entry.name: entry.stat().st_size async for entry in vol.scandir("/srv/data")}


STACKS = {
    "plain": {},
    "trash": {"above": trash},
    "plugin on unlink": {"above": overriding("unlink")},
    "plugin on lookup": {"above": overriding("lookup")},
    "plugin on open": {"above": overriding("open")},
    "plugin on each replica": {"below": overriding("lookup")},
    "plugin in each server": {"served": overriding("lookup")},
}


@pytest.mark.parametrize("stack", STACKS)
async def test_silent_writer_in_every_ancestor_delays_no_read(stack):
    async with cluster(**STACKS[stack]) as c:
        for directory in ("", "/srv", "/srv/data"):
            await c.writer.write_bytes(f"{directory}/other", b"x")
        c.network.partition_matrix({"reader": "abc", "writer": ""}, "abc")

        st, round_trips, _ = await c.cost(c.reader.stat(PATH))
        assert (st.st_size, round_trips) == (3, 1)
        data, round_trips, requests = await c.cost(c.reader.read_bytes(PATH))
        assert data == b"old"
        assert round_trips <= (1 if stack in ("plain", "trash", "plugin on unlink") else 4)
        assert not requests.keys() & {"chain", "inodelk"}


async def test_file_and_directory_of_a_silent_writer_can_be_read():
    async with cluster() as c:
        await c.writer.write_bytes("/srv/data/other", b"x")
        written = await c.writer.open(PATH, "r+b")
        await written.write(b"newer")
        c.network.partition_matrix({"reader": "abc", "writer": ""}, "abc")

        with anyio.fail_after(20 * ROUND_TRIP_SECONDS):
            async with c.reader.open(PATH) as file:
                assert await file.read(100) == b"newer"
            assert await sizes(c.reader) == {"file": 5, "other": 1}
        written.drop()


@pytest.mark.parametrize("place", ["above", "below", "served"])
@pytest.mark.parametrize("fop", ["lookup", "open", "readv", "flush", "opendir", "readdirp", "fstat"])
async def test_plugin_sees_each_fop_that_it_overrides(fop, place):
    calls = Counter()
    async with cluster(**{place: overriding(fop, calls)}) as c, c.reader.open(PATH) as file:
        calls.clear()
        if fop == "fstat":
            await file.stat()
        elif fop == "flush":
            await c.reader.write_bytes("/new", b"x")
        else:
            await (c.reader.listdir("/srv") if "dir" in fop else c.reader.read_bytes(PATH))

        assert calls[fop]


async def test_plugin_that_keeps_all_features_still_sees_listings():
    calls = Counter()
    async with cluster(overriding("readdirp", calls, features=lambda self, inherited: inherited)) as c:
        await c.reader.listdir("/srv")

        assert calls["readdirp"]


@pytest.mark.parametrize("state", ["clean", "dirty", "outage"])
async def test_listing_costs_requests_per_page(state, monkeypatch):
    monkeypatch.setattr("volgraph.translators.storage.memory.entry_ops.LISTING_BYTES_MAX", 8192)  # four pages
    async with cluster() as c:
        if state == "outage":
            await c.reach(reader="ab", writer="ab")
        for number in range(150):
            await c.writer.mkdir(f"/srv/data/{number}")
        if state != "dirty":
            await anyio.sleep(SETTLE_SECONDS)

        found, _, requests = await c.cost(sizes(c.reader))

        assert len(found) == 151
        assert requests.total() < 60


async def listed_file(c):
    """Return a function that reads a file which the reader knows only from a listing."""
    await c.writer.mkdir("/cold")
    await c.writer.write_bytes("/cold/file", b"old")
    await anyio.sleep(SETTLE_SECONDS)
    top = c.reader.graph.top
    directory = (await top.lookup(Call(), Loc(parent=ROOT_GFID, name=b"cold"))).iatt
    (file,) = (await top.readdirp(Call(), Fd(directory.gfid, is_dir=True), 4096, 0)).entries
    return lambda: c.cost(top.readv(Call(), Fd(file.iatt.gfid), 100, 0))


async def test_first_read_of_a_listed_file_asks_a_bare_majority():
    async with cluster() as c:
        read = await listed_file(c)

        reply, round_trips, requests = await read()

        assert (reply.data, round_trips, requests["readv"], requests["lookup"]) == (b"old", 1, 1, 1)


@pytest.mark.parametrize("stale", "abc")
async def test_listed_copy_is_not_read_once_it_has_missed_a_write(stale):
    async with cluster() as c:
        read = await listed_file(c)
        await c.reach(reader="abc", writer="abc".replace(stale, ""))
        await write_in_place(c.writer, "/cold/file", b"new")

        assert (await read())[0].data == b"new"


async def test_stat_takes_one_round_trip_during_an_outage_and_after_it():
    async with cluster() as c:
        for servers in ("ab", "abc"):
            await c.reach(reader=servers, writer=servers)
            await c.writer.write_bytes(f"/srv/{servers}", b"")
            await write_in_place(c.writer, PATH, servers.encode())
            await c.reader.stat(PATH)  # it learns the new terms

            st, round_trips, _ = await c.cost(c.reader.stat(PATH))
            assert (st.st_size, round_trips) == (len(servers), 1)


async def test_readers_with_different_majorities_begin_no_term():
    async with cluster() as c:
        await c.reach(reader="ab", writer="bc")
        await c.writer.write_bytes("/srv/data/other", b"x")
        for vol in [c.reader, c.writer] * 3:  # the first read waits for the writer's lock
            data, _, requests = await c.cost(vol.read_bytes(PATH))
            assert (data, requests["xattrop"]) == (b"old", 0)
