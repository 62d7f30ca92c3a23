"""A volume as the target of features/follow: holes, interrupted downloads and copies."""

import errno
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.follow import NEVER, Site
from volgraph import Graph
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Client, Follow, Memory, Server
from volgraph.translators.features.follow.target import PIECE_BYTES, KeyRefused, source_of
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

LARGE = b"".join(letter * PIECE_BYTES for letter in (b"a", b"b", b"c"))


@asynccontextmanager
async def target_with(node, objects, network=None):
    async with volgraph.open(node, seams=simulated(1, "client", network)):
        target = node.open_target()
        await target.list("", {}.__setitem__)
        for key, data in objects.items():
            await target.put(key, source_of(data), len(data), {})
        yield target


async def test_holes_are_neither_stored_nor_read():
    site, data, pieces = Site("volume"), bytes(20 * PIECE_BYTES).join([b"start", b"middle", b""]), []

    async def sink(piece):
        pieces.append(piece)

    async with target_with(site.follow(Memory("m")), {"f": data}) as target:
        await target.get("f", sink)

    assert b"".join(pieces) == data
    assert (site.target_store.pages, site.link.requests["readv"]) == (2, 3)


async def test_download_continues_after_the_server_restarts():
    network, store, pieces, stop = SimNetwork(1), MemoryStore(), [], anyio.Event()

    def server():
        node = Server("server", [Memory("far", store=store)], listen_port=24007, auth={"far": "*"})
        return Graph(node, simulated(1, "server", network))

    async def serve(task_status):
        async with server():
            task_status.started()
            await stop.wait()
        await anyio.sleep(60)
        async with server():
            await anyio.sleep(1000)

    async def sink(piece):
        pieces.append(piece)
        stop.set()
        await anyio.sleep(1)

    far = Client("far", remote_host="server", remote_port=24007, remote_subvolume="far")
    async with anyio.create_task_group() as tasks:
        await tasks.start(serve)
        node = Follow("offsite", [Memory("m")], target=far, delay=NEVER)
        async with target_with(node, {"f": LARGE}, network) as target:
            await target.get("f", sink)

    assert b"".join(pieces) == LARGE


async def test_download_fails_if_the_target_stays_offline():
    site = Site("volume")

    async def sink(piece):
        site.link.cut()

    async with target_with(site.follow(Memory("m")), {"f": LARGE}) as target:
        with pytest.raises(OSError) as raised:
            await target.get("f", sink)

    assert raised.value.errno == errno.ENOTCONN


async def test_copy_replaces_an_object_and_leaves_nothing_staged():
    site = Site("volume")
    async with target_with(site.follow(Memory("m")), {"old": b"1", "new": b"2", "dir/f": b"3"}) as target:
        etags = {await target.copy("old", "new", 1) for _ in range(2)}
        with pytest.raises(KeyRefused):
            await target.copy("old", "dir", 1)
        await target.list("", (listed := {}).__setitem__)

    assert etags == {listed["new"]}
    assert await site.objects() == {"old": b"1", "new": b"1", "dir/f": b"3"}
