"""A mirror over a real glusterfsd and a volgraph server. Only the latter accepts chains of fops in one message."""

from pathlib import Path

import pytest

import volgraph
from tests.support.gluster.our_server import our_server
from tests.support.gluster.real_gluster import Gluster
from volgraph.graph.features import features_of
from volgraph.translators import Afr, Client

pytestmark = pytest.mark.anyio


def client_of(remote: tuple[int, str], name: str) -> Client:
    port, volume = remote
    return Client(name, remote_host="127.0.0.1", remote_port=port, remote_subvolume=volume)


def tree(directory: Path) -> dict[str, bytes | None]:
    return {
        str(path.relative_to(directory)): path.read_bytes() if path.is_file() else None
        for path in sorted(directory.rglob("*"))
        if ".glusterfs" not in path.parts
    }


async def test_glusterfsd_and_volgraph_replicas_receive_every_change(gluster: Gluster, tmp_path: Path) -> None:
    theirs = gluster.brick("theirs")
    with our_server(tmp_path) as ours:
        copies = [client_of(theirs.remote, "theirs"), client_of(ours.remote, "ours")]
        async with volgraph.open(Afr("mirror", copies, self_heal_daemon=False)) as vol:
            assert [features_of(copy).native_server for copy in copies] == [False, True]
            await vol.mkdir("/folder")
            for number in range(10):
                await vol.write_bytes(f"/folder/{number}", b"text")
                await vol.rename(f"/folder/{number}", f"/{number}")
            for number in range(5):
                await vol.unlink(f"/{number}")
            assert (await vol.heal()).clean
        assert tree(theirs.directory) == tree(ours.directory)
        assert len(tree(ours.directory)) == 6
