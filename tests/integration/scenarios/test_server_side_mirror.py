"""Server-side replication in real processes: each server mirrors its own brick with the other's."""

import errno
import socket
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.scenarios.brick_contents import contents, differences
from tests.support.scenarios.serving import ServerProcess, client
from tests.support.waiting import HANG_SECONDS, until
from volgraph.testing.in_place import write_in_place

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def anyio_backend() -> str:
    """Real sockets: one loop is enough."""
    return "asyncio"


POOL = """\
volume one
  {one}
end-volume
volume two
  {two}
end-volume
volume mirror
  type cluster/afr
  subvolumes one two
end-volume
volume server
  type protocol/server
  option transport.socket.bind-address 127.0.0.1
  option transport.socket.listen-port {port}
  option auth.addr.one.allow 127.0.0.1
  option auth.addr.two.allow 127.0.0.1
  option auth.addr.mirror.allow 127.0.0.1
  subvolumes {own} mirror
end-volume
"""
ELSEWHERE = """type protocol/client
  option remote-host 127.0.0.1
  option remote-port {there}
  option reconnect-interval 0.05
  option remote-subvolume"""


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


def pool(directory: Path, own: str, port: int, other: str, there: int) -> ServerProcess:
    """A server that keeps the brick `own`, mirrors it with that of the other server, and exports both."""
    (directory / own).mkdir()
    volumes = {own: f"type storage/posix\n  option directory {directory / own}"}
    volumes[other] = f"{ELSEWHERE.format(there=there)} {other}"
    return ServerProcess(directory, own, POOL.format(port="{port}", own=own, **volumes), port)


async def wait_for_mirror(server: ServerProcess) -> None:
    """Wait until the server's mirror is up. A new mirror needs both servers to be connected."""
    with anyio.fail_after(HANG_SECONDS):
        while True:
            try:
                async with volgraph.open(client("pool", server, "mirror")):
                    return
            except OSError as error:
                if error.errno != errno.ENOTCONN:
                    raise
            await anyio.sleep(0.05)


async def test_servers_replicate_and_heal_without_client_involvement(tmp_path: Path) -> None:
    ports = free_port(), free_port()
    first, second = pool(tmp_path, "one", ports[0], "two", ports[1]), pool(tmp_path, "two", ports[1], "one", ports[0])
    with first, second:
        await wait_for_mirror(first)
        async with volgraph.open(client("pool", first, "mirror")) as volume:
            await volume.write_bytes("/f", b"before")
            with anyio.fail_after(HANG_SECONDS):
                while (await volume.health()).verdict != "healthy":  # noqa: ASYNC110 (until it has its first ticket)
                    await anyio.sleep(0.05)
            second.kill()
            await write_in_place(volume, "/f", b"while the other server is away")
            await volume.write_bytes("/new", b"new")
            second.start()
            # The servers heal in the background, without notifying clients.
            await until(lambda: not differences(contents(tmp_path / "one"), contents(tmp_path / "two")))
        async with volgraph.open(client("pool", second, "mirror")) as volume:
            assert await volume.read_bytes("/f") == b"while the other server is away"
