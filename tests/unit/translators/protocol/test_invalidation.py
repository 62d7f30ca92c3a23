"""A client that caches hears of what others change. In virtual time."""

from uuid import UUID

import anyio
import pytest

from tests.support.protocol.simulated import CALL, World, both_backends, client_of, in_a_world, made
from volgraph.graph import ROOT_GFID, Flock, Loc, LockCommand, LockType, NewAttributes, ObjectsChanged
from volgraph.graph.helpers import subscribe_changes
from volgraph.translators.protocol.server import extensions
from volgraph.translators.protocol.wire import handshake
from volgraph.translators.protocol.wire.xdr import Reader, opaque

pytestmark = both_backends


def test_it_hears_what_another_client_changes_and_not_what_it_changes_itself(backend: str) -> None:
    async def test(world: World) -> None:
        async with world.connected() as (_, client), world.connected("other") as (_, other):
            heard: list[ObjectsChanged] = []
            subscribe_changes(client, heard.append)
            await anyio.sleep(1)
            heard.clear()
            fd = await made(client)
            await anyio.sleep(1)
            assert {event.client for event in heard} == {CALL.client}  # told in this process, not by the server
            heard.clear()
            await other.setattr(CALL, Loc(fd.gfid), NewAttributes(mode=0o600))
            await other.rename(CALL, Loc(fd.gfid, ROOT_GFID, b"f"), Loc(parent=ROOT_GFID, name=b"g"))
            await anyio.sleep(1)
            told = {each for event in heard for each in event.objects}
            assert told == {(fd.gfid, b""), (ROOT_GFID, b"f"), (ROOT_GFID, b"g")}

    in_a_world(test, backend)


def test_after_a_cut_anything_may_have_changed(backend: str) -> None:
    async def test(world: World) -> None:
        async with world.connected() as (graph, client), world.connected("other") as (_, other):
            heard: list[ObjectsChanged] = []
            subscribe_changes(client, heard.append)
            await anyio.sleep(1)
            heard.clear()
            world.cut()
            await anyio.sleep(1)
            assert [event.objects for event in heard] == [()]
            heard.clear()
            assert await graph.up(100)
            assert [event.objects for event in heard] == [()]
            fd = await made(other)
            await anyio.sleep(1)
            assert (fd.gfid, b"") in heard[-1].objects

    in_a_world(test, backend)


def test_many_changes_are_told_in_few_messages_and_too_many_as_any(backend: str) -> None:
    async def test(world: World) -> None:
        async with world.connected() as (_, client), world.connected("other") as (_, other):
            heard: list[ObjectsChanged] = []
            fd = await made(other)
            subscribe_changes(client, heard.append)
            await anyio.sleep(1)
            heard.clear()
            for _ in range(100):
                world.brick.rise(ObjectsChanged(world.brick, ((fd.gfid, b""),)))
            await anyio.sleep(1)
            assert [event.objects for event in heard] == [((fd.gfid, b""),)]
            heard.clear()
            names = [b"%d" % number for number in range(extensions.OBJECTS_MAX + 1)]
            world.brick.rise(ObjectsChanged(world.brick, tuple((ROOT_GFID, name) for name in names)))
            await anyio.sleep(1)
            assert [event.objects for event in heard] == [()]

    in_a_world(test, backend)


def test_news_does_not_wait_when_a_lock_is_granted(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extensions, "PAUSE_SECONDS", 100.0)

    async def test(world: World) -> None:
        async with world.connected() as (_, client), world.connected("other") as (_, other):
            heard: list[ObjectsChanged] = []
            fd = await made(client)
            subscribe_changes(client, heard.append)
            await anyio.sleep(1)
            for mode in (0o600, 0o640):
                heard.clear()
                await other.setattr(CALL, Loc(fd.gfid), NewAttributes(mode=mode))
                await anyio.sleep(1)
            assert not heard
            await client.lk(CALL, fd, LockCommand.SET, Flock(LockType.WRITE))
            assert [event.objects for event in heard] == [((fd.gfid, b""),)]

    in_a_world(test, backend)


def test_a_dead_server_is_noticed_though_no_call_is_on_its_way(backend: str) -> None:
    async def test(world: World) -> None:
        async with world.client(ping_timeout=10.0) as graph:
            assert await graph.up(10)
            heard: list[ObjectsChanged] = []
            subscribe_changes(client_of(graph), heard.append)
            await anyio.sleep(1)
            heard.clear()
            world.network.black_hole("client", "server")
            await anyio.sleep(16)
            assert [event.objects for event in heard] == [()]

    in_a_world(test, backend)


def test_what_a_brick_of_glusterfs_tells(backend: str) -> None:
    text = b"00112233-4455-6677-8899-aabbccddeeff"
    told = opaque(text) + bytes(40)
    changed = handshake.read_changed(handshake.CACHE_INVALIDATION, Reader(told))
    assert changed == ((UUID(text.decode()).bytes, b""),)
