"""`status` names a mount or a btrfs subvolume inside a brick, and a scrub leaves its mount point in place."""

import os
import subprocess
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

import volgraph
from tests.support.storage.file_systems import file_system
from volgraph.translators import Afr, Client, Posix, Server, Unify
from volgraph.translators.protocol.server import extensions
from volgraph.translators.storage.posix.disk.nested import subvolumes_below

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root"),
    pytest.mark.usefixtures("on_tmpfs"),
]


@pytest.fixture(autouse=True)
def _on_new_file_system(request, tmp_path, monkeypatch):
    monkeypatch.setattr(extensions, "FRESH_SECONDS", -1)  # a server caches its status
    with file_system(str(tmp_path / "a disk"), "btrfs" if "subvolume" in request.node.name else "ext4"):
        monkeypatch.chdir(tmp_path / "a disk")
        for name in "abc":
            os.mkdir(name)
        yield


@asynccontextmanager
async def volume(shape):
    a, b, c = (Posix(name, directory=os.path.abspath(name)) for name in "abc")
    async with AsyncExitStack() as stack:
        if shape == "served":
            server = Server("server", [a], bind_address="127.0.0.1", listen_port=0, auth={"a": "127.0.0.1"})
            await stack.enter_async_context(volgraph.open(server))
            a = Client("a", remote_host="127.0.0.1", remote_port=server.port, remote_subvolume="a")
        if shape == "pool":
            top = Unify("pool", [a, b], namespace=c)
        else:
            replicas = [a, b] if shape == "pair" else [a, b, c]
            top = Afr("mirror", replicas, strict_writes=shape != "blame", self_heal_daemon=False)
        yield await stack.enter_async_context(volgraph.open(top))


async def assert_named(vol, path):
    health = await vol.health()
    assert (health.verdict, health.findings[0].code) == ("degraded", "nested-mount"), str(health)
    assert os.path.abspath(path) in health.findings[0].message


async def assert_healthy(vol):
    health = await vol.health()
    assert health.verdict == "healthy", str(health)


def create_subvolumes(*paths):
    for path in paths:
        subprocess.run(["btrfs", "-q", "subvolume", "create", path], check=True)


@pytest.mark.parametrize("shape", ["three", "pair", "served", "blame", "pool"])
async def test_mount_that_hides_a_directory_is_named_while_it_lasts(shape):
    async with volume(shape) as vol:
        await vol.makedirs("/d/e")
        for name in "fg":
            await vol.write_bytes(f"/d/e/{name}", b"data")
        with file_system(os.path.abspath("a/d/e"), "tmpfs"):
            await assert_named(vol, "a/d/e")
        await assert_healthy(vol)


@pytest.mark.parametrize("shape", ["three", "pair", "served"])
@pytest.mark.parametrize("path", ["a/videos", "a/d/videos"])
@pytest.mark.parametrize("seen_by", ["status", "scrub"])
async def test_scrub_leaves_an_unmounted_mount_point_in_place(shape, path, seen_by):
    async with volume(shape) as vol:
        await vol.mkdir("/d")
        with file_system(os.path.abspath(path), "tmpfs"):
            await (assert_named(vol, path) if seen_by == "status" else vol.heal(verify=True))
    async with volume(shape) as vol:
        assert (await vol.heal(verify=True)).clean
        assert os.path.isdir(path)
        health = await vol.health()
        assert (health.verdict, [each.code for each in health.findings]) == ("healthy", ["vacant-mount-point"])
        subprocess.run(health.findings[0].remedies[0].argv, check=True)
        assert not (await vol.health()).findings


async def test_file_on_a_bare_mount_point_is_set_aside():
    async with volume("three") as vol:
        with file_system(os.path.abspath("a/videos"), "tmpfs"):
            await assert_named(vol, "a/videos")
        Path("a/videos/stray").touch()
        assert (await vol.heal(verify=True)).clean
        assert "set-aside" in [each.code for each in (await vol.health()).findings]


@pytest.mark.parametrize("shape", ["three", "served", "blame", "pool"])
async def test_subvolume_is_named_while_it_lasts(shape):
    create_subvolumes("beside")
    async with volume(shape) as vol:
        await vol.mkdir("/d")
        await assert_healthy(vol)
        os.makedirs("a/d", exist_ok=True)
        create_subvolumes("a/d/videos")
        await assert_named(vol, "a/d/videos")
        os.rename("a/d/videos", "videos")
        await assert_healthy(vol)


def test_subvolumes_are_listed_in_several_replies_and_without_privileges():
    names = sorted(f"{number}" for number in range(260))
    create_subvolumes("b/other", *(f"a/{name}" for name in names))
    fd = os.open("a", os.O_RDONLY)
    os.seteuid(65534)
    try:
        assert sorted(map(os.fsdecode, subvolumes_below(fd))) == names
    finally:
        os.seteuid(0)
        os.close(fd)
