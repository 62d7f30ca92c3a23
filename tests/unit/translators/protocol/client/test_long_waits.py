"""A client's long waits: for a contended lock, and for a silent server at shutdown. In virtual time."""

import anyio
import pytest

from tests.support.protocol.simulated import CALL, ServedBrick, both_backends, create_file, run_with_server
from volgraph.graph import ROOT_LOC, Call, EntryLockCommand, Flock, LockCommand, LockType
from volgraph.translators import Client

pytestmark = both_backends


@pytest.mark.parametrize(("seconds", "warnings"), [(2, 0), (4, 1), (200, 1)])
def test_long_wait_for_internal_lock_is_logged_once(
    backend: str, caplog: pytest.LogCaptureFixture, seconds: int, warnings: int
) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected("one") as (_, one), world.connected("two") as (_, two):
            await one.entrylk(CALL, "d", ROOT_LOC, b"log", EntryLockCommand.LOCK, LockType.WRITE)
            granted = two.entrylk(CALL, "d", ROOT_LOC, b"log", EntryLockCommand.LOCK, LockType.WRITE)
            await anyio.sleep(seconds)
            await one.entrylk(CALL, "d", ROOT_LOC, b"log", EntryLockCommand.UNLOCK, LockType.WRITE)
            await granted
            await anyio.sleep(100)

    run_with_server(test, backend)
    assert len(caplog.messages) == warnings
    assert all("locked the name 'log' on two (server:24007)" in text for text in caplog.messages)
    assert "suspended" not in caplog.text


@pytest.mark.parametrize(("last_turn", "warnings"), [(1, 0), (4, 1)])
def test_lock_queue_is_logged_only_once_it_stands_still(
    backend: str, caplog: pytest.LogCaptureFixture, last_turn: int, warnings: int
) -> None:
    def entrylk(client: Client, owner: int, command: EntryLockCommand):
        return client.entrylk(Call(lk_owner=b"%d" % owner), "d", ROOT_LOC, b"log", command, LockType.WRITE)

    async def test(world: ServedBrick) -> None:
        async with world.connected() as (_, client):
            turns = [1] * 6 + [last_turn, 0]
            requests = [entrylk(client, owner, EntryLockCommand.LOCK) for owner in range(len(turns))]
            for owner, seconds in enumerate(turns):
                await requests[owner]
                await anyio.sleep(seconds)
                await entrylk(client, owner, EntryLockCommand.UNLOCK)

    run_with_server(test, backend)
    assert len(caplog.messages) == warnings


def test_wait_for_application_lock_is_not_logged(backend: str, caplog: pytest.LogCaptureFixture) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (_, client):
            fd = await create_file(client)
            await client.lk(CALL, fd, LockCommand.WAIT, Flock())
            with anyio.move_on_after(10) as waited:
                await client.lk(Call(lk_owner=b"other"), fd, LockCommand.WAIT, Flock())
            assert waited.cancelled_caught

    run_with_server(test, backend)
    assert not caplog.messages


def test_shutdown_abandons_silent_server_after_ping_timeout(backend: str) -> None:
    async def ask(client: Client) -> None:
        await client.stat(CALL, ROOT_LOC)

    async def test(world: ServedBrick) -> None:
        async with world.connected(ping_timeout=5.0) as (graph, client):
            world.network.black_hole("client", "server")
            work, began = graph.tasks.start(ask(client)), anyio.current_time()
        assert anyio.current_time() - began < 6
        with pytest.raises(OSError, match="no reply for 5 s"):
            await work

    run_with_server(test, backend)
