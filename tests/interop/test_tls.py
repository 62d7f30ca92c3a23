"""TLS with a real brick, and with a real mount."""

from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.gluster.real_gluster import Gluster
from tests.support.gluster.volfiles import Option, volume
from tests.support.protocol.authority import Authority
from volgraph.graph import Graph
from volgraph.translators import Memory, Server

pytestmark = pytest.mark.anyio


def tls(authority: Authority, name: str) -> dict[str, Option]:
    return {f"transport.socket.ssl-{key}": value for key, value in authority.options(name).items()}


def client(port: int, remote: str, options: dict[str, Option]) -> str:
    where: dict[str, Option] = {"remote-host": "127.0.0.1", "remote-port": port, "remote-subvolume": remote}
    return volume("far", "protocol/client", {"transport-type": "tcp", **where, **options})


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    authority = Authority(tmp_path)
    authority.issue("server", "IP:127.0.0.1")
    authority.issue("client")
    return authority


def test_client_shares_files_with_glusterfs_brick_over_tls(authority: Authority, tmp_path: Path) -> None:
    with Gluster(tmp_path) as gluster:
        port, remote = gluster.brick("brick", transport=tls(authority, "server")).remote
        spec = client(port, remote, tls(authority, "client"))
        mount = gluster.mount("mount", spec)
        data = bytes(range(256)) * 20_000
        with volgraph.open_sync(spec) as vol:
            vol.write_bytes("/ours", data)
            assert (mount.path / "ours").read_bytes() == data
            (mount.path / "theirs").write_bytes(data)
            assert vol.read_bytes("/theirs") == data
        with pytest.raises(OSError, match="far is not up"), volgraph.open_sync(client(port, remote, {})):
            pass


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_glusterfs_mounts_volgraph_server_over_tls(
    authority: Authority, tmp_path: Path, anyio_backend: str
) -> None:
    own = {f"ssl_{key.replace('-', '_')}": value for key, value in authority.options("server").items()}
    server = Server("server", [Memory("brick")], listen_port=0, auth={"brick": "*"}, **{**own, "ssl_enabled": True})
    async with Graph(server):
        spec = client(server.port, "brick", tls(authority, "client"))

        def use() -> None:
            with Gluster(tmp_path) as gluster:
                mount = gluster.mount("mount", spec)
                (mount.path / "f").write_bytes(b"text" * 100_000)
                assert (mount.path / "f").read_bytes() == b"text" * 100_000

        await anyio.to_thread.run_sync(use)
