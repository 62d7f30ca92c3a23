"""XFS refuses the target of a symlink above 1,024 bytes, which ext4 accepts."""

import errno
import os
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager

import pytest

import volgraph
from tests.support.storage.file_systems import file_system
from volgraph.translators import Afr, Client, Posix, Server

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root"),
    pytest.mark.usefixtures("on_tmpfs"),
]

TARGET = "x" * 2000


@pytest.fixture(autouse=True)
def _disks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        for name, kind in ("ext4", "ext4"), ("xfs", "xfs"):
            stack.enter_context(file_system(str(tmp_path / name), kind))
        yield


DIRECTORIES = {"a": "ext4/a", "b": "ext4/b", "c": "xfs/c"}


@asynccontextmanager
async def volume(names, is_served, metadata):
    async with AsyncExitStack() as stack:
        replicas = []
        for name in names:
            replica = Posix(name, directory=os.path.abspath(DIRECTORIES[name]), metadata=metadata)
            if is_served:
                server = Server("server", [replica], bind_address="127.0.0.1", listen_port=0, auth={name: "127.0.0.1"})
                await stack.enter_async_context(volgraph.open(server))
                replica = Client(name, remote_host="127.0.0.1", remote_port=server.port, remote_subvolume=name)
            replicas.append(replica)
        yield await stack.enter_async_context(volgraph.open(Afr("mirror", replicas, self_heal_daemon=False)))


@pytest.mark.parametrize(
    ("names", "is_served", "metadata"), [("abc", False, "xattr"), ("abc", True, "sidecar"), ("ac", False, "sidecar")]
)
async def test_long_symlink_fails_and_leaves_nothing_behind(names, is_served, metadata):
    for name in names:
        os.mkdir(DIRECTORIES[name])
    async with volume(names, is_served, metadata) as vol:
        await vol.mkdir("/d")
        for _ in range(2):
            with pytest.raises(OSError) as caught:
                await vol.symlink(TARGET, "/d/link")
            assert caught.value.errno == errno.ENAMETOOLONG
        await vol.write_bytes("/d/f", b"data")
        assert [os.listdir(f"{DIRECTORIES[name]}/d") for name in names] == [["f"]] * len(names)
    async with volume(names, is_served, metadata) as vol:
        health = await vol.health()
        assert (health.verdict, health.tree.parked) == ("healthy", 0), str(health)


@pytest.mark.parametrize(("is_served", "metadata"), [(False, "sidecar"), (True, "xattr")])
async def test_long_symlink_from_an_outage_is_named_until_it_is_removed(is_served, metadata):
    for directory in DIRECTORIES.values():
        os.mkdir(directory)
    async with volume("abc", False, metadata) as vol:
        await vol.mkdir("/d")
    os.rename("xfs/c", "xfs/away")
    async with volume("abc", False, metadata) as vol:
        await vol.symlink(TARGET, "/d/link")
        await vol.write_bytes("/d/f", b"data")
    os.rename("xfs/away", "xfs/c")
    async with volume("abc", is_served, metadata) as vol:
        assert not (await vol.heal()).clean
    assert os.path.getsize("xfs/c/d/f") == 4
    async with volume("abc", is_served, metadata) as vol:
        health = await vol.health()
        assert (health.verdict, health.findings[0].code) == ("degraded", "unstorable")
        assert "/d/link" in health.findings[0].message
        await vol.unlink("/d/link")
        assert (await vol.heal()).clean
        assert (await vol.health()).verdict == "healthy"
