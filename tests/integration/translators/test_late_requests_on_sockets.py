"""A write that waits in a wrapper is not sent over the next TCP connection."""

from contextlib import AsyncExitStack

import anyio
import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import State, Translator, host
from volgraph.translators import Afr, Client, Posix, Server

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("mirror", [Afr.recommended, blame_mirror], ids=["recommended", "blame"])
async def test_delayed_write_is_refused_after_a_reconnect(mirror, tmp_path):
    errnos, servers, links = [], [], []

    class Delay(Translator):
        async def writev(self, call, fd, data, offset, flags=0):
            if not call.internal and data == b"new":
                for session in list(servers[0]._sessions):
                    session.end("reset by the test")
                for state in State.DOWN, State.UP:
                    while self.child.state is not state:
                        await self.graph.next_change()
            try:
                return await self.child.writev(call, fd, data, offset, flags)
            except OSError as error:
                errnos.append(error.errno)
                raise

    async with AsyncExitStack() as stack:
        stack.enter_context(anyio.fail_after(60))
        for name in "abc":
            (tmp_path / name).mkdir()
            brick = Posix(name, directory=str(tmp_path / name))
            servers.append(Server("server", [brick], bind_address="127.0.0.1", listen_port=0, auth={name: "127.0.0.1"}))
            await stack.enter_async_context(volgraph.Graph(servers[-1]))
            address = f"127.0.0.1:{servers[-1].port}"
            links.append(Client(name, remote_host=address, remote_subvolume=name, reconnect_interval=0.05))
        top = mirror("mirror", [Delay("delay", links[:1]), *links[1:]], self_heal_daemon=False)
        volume = await stack.enter_async_context(volgraph.open(top))
        async with volume.open("/f", "wb") as file:
            await file.pwrite(b"old", 0)
            await file.pwrite(b"new", 0)
        assert errnos == [host.EBADFD]
        await volume.heal()
        assert [(tmp_path / name / "f").read_bytes() for name in "abc"] == [b"new"] * 3
