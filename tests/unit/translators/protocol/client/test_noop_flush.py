"""A client sends no flush that would do nothing. In virtual time."""

import errno

import anyio
import pytest

import volgraph
from tests.support.protocol.path_hints import record_messages
from tests.support.protocol.simulated import CALL, create_file, fails, run_with_server
from volgraph import testing
from volgraph.graph import Call, Fd, Flock, Graph, LockCommand, Translator
from volgraph.graph.features import features_of
from volgraph.translators import Afr, Client, Memory, Server


def test_flush_is_sent_only_after_lock_request(monkeypatch):
    async def test(world):
        async with world.connected() as (_, client), world.connected("other") as (_, other):
            fd = await create_file(client)
            sent = record_messages(monkeypatch)
            await client.flush(CALL, fd)
            assert sent == []

            await client.lk(CALL, Fd(fd.gfid), LockCommand.SET, Flock())
            with fails(errno.EAGAIN):
                await other.lk(Call(lk_owner=b"other"), Fd(fd.gfid), LockCommand.SET, Flock())
            await client.flush(CALL, fd)
            await other.lk(Call(lk_owner=b"other"), Fd(fd.gfid), LockCommand.SET, Flock())

    run_with_server(test, "asyncio")


def test_flush_fails_while_server_is_offline():
    async def test(world):
        async with world.connected() as (_, client):
            fd = await create_file(client)
            world.cut()
            await anyio.sleep(1)
            with fails(errno.ENOTCONN):
                await client.flush(CALL, fd)

    run_with_server(test, "asyncio")


class FailingFlush(Translator):
    async def flush(self, call, fd):
        raise OSError(errno.ENOSPC, "written back too late")


class SeesAll(Translator):
    def relay(self, fop, *args, **kwargs):
        return getattr(self.child, fop.__name__)(*args, **kwargs)


class FailingFlushBrick(Memory):
    async def flush(self, call, fd):
        raise OSError(errno.ENOSPC, "written back too late")


class Plain(Translator):
    pass


@pytest.mark.parametrize(
    "volume",
    [lambda: Plain("v", [FailingFlush("w", [Memory("m")])]), lambda: FailingFlushBrick("v")],
    ids=["translator", "brick"],
)
def test_server_flush_error_reaches_close(volume):
    async def main():
        network = testing.SimNetwork(1)
        server = Server("server", [volume()], listen_port=1, auth={"v": "*"})
        client = Client("client", remote_host="server", remote_port=1, remote_subvolume="v")
        async with (
            Graph(server, testing.simulated(1, "server", network)),
            volgraph.open(client, seams=testing.simulated(1, "client", network), wait=100) as vol,
        ):
            file = await vol.open("/f", "xb")
            await file.write(b"x")
            with fails(errno.ENOSPC):
                await file.close()

    testing.run(main, seed=1)


def test_noop_flush_is_masked_by_relay_and_afr():
    assert features_of(Plain("v", [Memory("m")])).noop_flush
    assert not features_of(SeesAll("v", [Memory("m")])).noop_flush
    assert not features_of(Afr("v", [Memory("a"), Memory("b")])).noop_flush
