"""A caching client is notified of changes by other clients. In virtual time."""

from uuid import UUID

import anyio
import pytest

from tests.support.protocol.simulated import CALL, ServedBrick, both_backends, client_of, create_file, run_with_server
from volgraph.graph import ROOT_GFID, Flock, Loc, LockCommand, LockType, NewAttributes, ObjectsChanged
from volgraph.graph.helpers import subscribe_changes
from volgraph.translators.protocol.server import extensions
from volgraph.translators.protocol.wire import handshake
from volgraph.translators.protocol.wire.xdr import Reader, opaque

pytestmark = both_backends


def test_server_notifies_only_of_other_clients_changes(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (_, client), world.connected("other") as (_, other):
            events: list[ObjectsChanged] = []
            subscribe_changes(client, events.append)
            await anyio.sleep(1)
            events.clear()
            fd = await create_file(client)
            await anyio.sleep(1)
            assert {event.client for event in events} == {CALL.client}  # raised locally, not by the server
            events.clear()
            await other.setattr(CALL, Loc(fd.gfid), NewAttributes(mode=0o600))
            await other.rename(CALL, Loc(fd.gfid, ROOT_GFID, b"f"), Loc(parent=ROOT_GFID, name=b"g"))
            await anyio.sleep(1)
            received = {each for event in events for each in event.objects}
            assert received == {(fd.gfid, b""), (ROOT_GFID, b"f"), (ROOT_GFID, b"g")}

    run_with_server(test, backend)


def test_disconnect_and_reconnect_invalidate_everything(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (graph, client), world.connected("other") as (_, other):
            events: list[ObjectsChanged] = []
            subscribe_changes(client, events.append)
            await anyio.sleep(1)
            events.clear()
            world.cut()
            await anyio.sleep(1)
            assert [event.objects for event in events] == [()]
            events.clear()
            assert await graph.up(100)
            assert [event.objects for event in events] == [(), ()]  # when it attaches, and when it comes up
            fd = await create_file(other)
            await anyio.sleep(1)
            assert (fd.gfid, b"") in events[-1].objects

    run_with_server(test, backend)


def test_invalidations_are_coalesced_and_overflow_invalidates_everything(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (_, client), world.connected("other") as (_, other):
            events: list[ObjectsChanged] = []
            fd = await create_file(other)
            subscribe_changes(client, events.append)
            await anyio.sleep(1)
            events.clear()
            for _ in range(100):
                world.brick.rise(ObjectsChanged(world.brick, ((fd.gfid, b""),)))
            await anyio.sleep(1)
            assert [event.objects for event in events] == [((fd.gfid, b""),)]
            events.clear()
            names = [b"%d" % number for number in range(extensions.OBJECTS_MAX + 1)]
            world.brick.rise(ObjectsChanged(world.brick, tuple((ROOT_GFID, name) for name in names)))
            await anyio.sleep(1)
            assert [event.objects for event in events] == [()]

    run_with_server(test, backend)


def test_lock_grant_flushes_pending_invalidations(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extensions, "PAUSE_SECONDS", 100.0)

    async def test(world: ServedBrick) -> None:
        async with world.connected() as (_, client), world.connected("other") as (_, other):
            events: list[ObjectsChanged] = []
            fd = await create_file(client)
            subscribe_changes(client, events.append)
            await anyio.sleep(1)
            for mode in (0o600, 0o640):
                events.clear()
                await other.setattr(CALL, Loc(fd.gfid), NewAttributes(mode=mode))
                await anyio.sleep(1)
            assert not events
            await client.lk(CALL, fd, LockCommand.SET, Flock(LockType.WRITE))
            assert [event.objects for event in events] == [((fd.gfid, b""),)]

    run_with_server(test, backend)


def test_idle_subscriber_detects_dead_server(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.client(ping_timeout=10.0) as graph:
            assert await graph.up(10)
            events: list[ObjectsChanged] = []
            subscribe_changes(client_of(graph), events.append)
            await anyio.sleep(1)
            events.clear()
            world.network.black_hole("client", "server")
            world.network.partition("client", "server")  # or it would reconnect immediately
            await anyio.sleep(16)
            assert [event.objects for event in events] == [()]

    run_with_server(test, backend)


def test_glusterfs_cache_invalidation_is_decoded(backend: str) -> None:
    text = b"00112233-4455-6677-8899-aabbccddeeff"
    received = opaque(text) + bytes(40)
    changed = handshake.read_changed(handshake.CACHE_INVALIDATION, Reader(received))
    assert changed == ((UUID(text.decode()).bytes, b""),)
