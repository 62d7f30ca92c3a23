"""A real GlusterFS client on a mirror in which one replica of each file is an arbiter."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import volgraph
from tests.support.gluster.our_server import OurServer, our_server
from tests.support.gluster.real_gluster import Gluster
from tests.support.gluster.volfiles import replicate_volfile
from volgraph.translators import Afr, Client

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[list[OurServer]]:
    with ExitStack() as running:
        yield [running.enter_context(our_server(tmp_path, f"b{number}")) for number in range(3)]


def our_mirror(servers: list[OurServer]) -> Afr:
    clients = [
        Client(f"mirror-client-{number}", remote_host="127.0.0.1", remote_port=server.port, remote_subvolume="brick")
        for number, server in enumerate(servers)
    ]
    return Afr("mirror", clients, replicate="*:2", self_heal_daemon=False)


async def test_glusterfs_client_uses_data_replicas_instead_of_arbiter(
    servers: list[OurServer], gluster: Gluster
) -> None:
    files = {f"{number}": f"text {number}" * 100 for number in range(20)}
    async with volgraph.open(our_mirror(servers)) as vol:
        for name, text in files.items():
            await vol.write_bytes(f"/{name}", text.encode())
    assert not any((servers[2].directory / name).stat().st_size for name in files)

    mount = gluster.mount("mnt", replicate_volfile([server.remote for server in servers]))
    assert {name: (mount.path / name).read_text() for name in files} == files
    with (mount.path / "3").open("r+") as file:
        file.write("TEXT")
    files["3"] = "TEXT" + files["3"][4:]
    mount.stop()

    async with volgraph.open(our_mirror(servers)) as vol:
        assert {name: (await vol.read_bytes(f"/{name}")).decode() for name in files} == files
        assert (await vol.heal(verify=True)).clean
        assert {name: (await vol.read_bytes(f"/{name}")).decode() for name in files} == files
