"""Clients of a server that stops, or whose volume is still coming up. In virtual time."""

import errno

import anyio
import attrs
import pytest

import volgraph
from tests.support.protocol.simulated import (
    CALL,
    PORT,
    ServedBrick,
    both_backends,
    client_of,
    create_file,
    fails,
    run_with_server,
    serving,
)
from volgraph.graph import (
    ROOT_LOC,
    Buffer,
    Call,
    ChildDown,
    ChildUp,
    Event,
    Fd,
    Flock,
    Graph,
    LockCommand,
    LockType,
    ParentUp,
    State,
)
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Client, Memory, PassThrough

pytestmark = both_backends


@attrs.define(eq=False)
class StartingBrick(Memory):
    """A brick that is neither up nor down until the test sends the event."""

    def notify(self, event: Event) -> None:
        if not isinstance(event, ParentUp):
            super().notify(event)


def client_for(volume: str) -> Client:
    return Client("client", remote_host="server", remote_port=PORT, remote_subvolume=volume)


@pytest.mark.parametrize("comes", [True, False])
def test_open_waits_for_served_volume_to_start(backend: str, comes: bool) -> None:
    async def main() -> str:
        network, brick = SimNetwork(1), StartingBrick("brick")
        found = ""

        async def report_state() -> None:
            await anyio.sleep(5)
            brick.rise(ChildUp(brick) if comes else ChildDown(brick, "no disk"))

        async with serving(network, brick), anyio.create_task_group() as group:
            group.start_soon(report_state)
            try:
                async with volgraph.open(client_for("brick"), wait=10, seams=simulated(1, "client", network)) as vol:
                    found = str(await vol.listdir("/"))
            except OSError as error:
                found = str(error)
        return found

    ended = run(main, 1, backend)
    assert 5 < ended.seconds < 6 if comes else ended.seconds == 10  # a volume that is down may still come up
    assert ended.value == "[]" if comes else "brick is down on the server" in ended.value


def test_open_timeout_reports_that_volume_is_starting(backend: str) -> None:
    async def main() -> None:
        network = SimNetwork(1)
        async with serving(network, StartingBrick("brick")):
            with fails(errno.ENOTCONN) as caught:
                async with volgraph.open(client_for("brick"), wait=10, seams=simulated(1, "client", network)):
                    pass
            assert "brick is still starting" in str(caught.value)

    assert 10 <= run(main, 1, backend).seconds < 11


def test_client_of_nested_export_follows_its_state(backend: str) -> None:
    """The node above that volume may stay up. Then the server gets no event from its child."""

    async def main() -> None:
        network, brick = SimNetwork(1), Memory("brick")

        class Steady(PassThrough):
            def notify(self, event: Event) -> None:
                if not event.rises or self.state is State.UNKNOWN:
                    super().notify(event)

        async with (
            serving(network, Steady("top", [brick]), auth={"brick": "*"}),
            Graph(client_for("brick"), simulated(1, "client", network)) as graph,
        ):
            assert await graph.up(10)
            brick.rise(ChildDown(brick, "its disk is gone"))
            await anyio.sleep(1)
            assert graph.top.state is State.DOWN
            brick.rise(ChildUp(brick))
            assert await graph.up(1)

    run(main, 1, backend)


def test_stopping_server_completes_calls_in_flight(backend: str) -> None:
    async def main() -> None:
        network, brick = SimNetwork(1), Memory("brick")
        real = brick.writev

        async def slow(call: Call, fd: Fd, data: Buffer, offset: int, flags: int = 0) -> object:
            await anyio.sleep(2)
            return await real(call, fd, data, offset, flags)

        async with Graph(client_for("brick"), simulated(1, "client", network)) as graph:
            client = client_of(graph)
            async with serving(network, brick):
                assert await graph.up(10)
                fd = await create_file(client)
                brick.__dict__["writev"] = slow
                other = CALL.owned_by(b"other")
                whole = Flock(LockType.WRITE)
                await client.inodelk(CALL, "domain", ROOT_LOC, LockCommand.SET, whole)
                waits = client.inodelk(other, "domain", ROOT_LOC, LockCommand.WAIT, whole)
                writes = [client.writev(CALL, fd, b"appended", 8 * number) for number in range(1, 4)]
                await anyio.sleep(1)
            for write in writes:
                assert (await write).count == 8
            with fails(errno.ENOTCONN):  # the server cannot know when it would be granted
                await waits
            assert client.state is State.DOWN

    assert run(main, 1, backend).seconds < 10


def test_waiting_lock_request_does_not_delay_shutdown(backend: str) -> None:
    async def test(world: ServedBrick) -> None:
        async with world.connected() as (_, client):
            whole = Flock(LockType.WRITE)
            await client.inodelk(CALL, "domain", ROOT_LOC, LockCommand.SET, whole)
            client.inodelk(CALL.owned_by(b"other"), "domain", ROOT_LOC, LockCommand.WAIT, whole)
            await anyio.sleep(1)
            await world.server.stop()
            await anyio.sleep(1)
            assert client.state is State.DOWN

    assert run_with_server(test, backend) < 4
