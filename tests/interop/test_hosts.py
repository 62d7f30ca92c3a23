"""Mirrors on real hosts: the limit on open files, a reverted snapshot, and a frozen disk."""

import os
import resource
import socket
import subprocess
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import mock

import anyio
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.gluster.volfiles import volume
from tests.support.mirrors import disk_mirror
from tests.support.rules import blame_mirror
from tests.support.scenarios import serving
from tests.support.scenarios.serving import ServerProcess
from tests.support.storage.descriptors import low_limit, until_refused
from tests.support.storage.disk_faults import wait_for_state
from tests.support.storage.file_systems import file_system
from tests.support.waiting import HANG_SECONDS
from volgraph.graph import State
from volgraph.sharing.control_socket import ControlSockets
from volgraph.sharing.rpc import ask
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Client, Posix
from volgraph.translators.cluster.afr.mirror.membership import generations

pytestmark = pytest.mark.anyio

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")
both_protocols = pytest.mark.parametrize("strict", [False, True], ids=["blame", "strict"])
strict_in_ci = pytest.mark.parametrize("strict", [nightly(False), True], ids=["blame", "strict"])


@pytest.fixture
def stack(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield stack


def made(directory):
    os.makedirs(directory, exist_ok=True)
    return Path(directory).absolute()


def serve(stack, directory):
    return stack.enter_context(ServerProcess.brick(made(directory)))


def client(server):
    return Client(server.name, remote_host="127.0.0.1", remote_port=server.port, remote_subvolume="brick")


def opened(replicas, strict, **options):
    return volgraph.open(blame_mirror("mirror", replicas, strict_writes=strict, **options), wait=HANG_SECONDS)


def run(*words):
    subprocess.run(words, check=True, capture_output=True)


def contents(directory):
    return {path.name: path.read_bytes() for path in Path(directory).iterdir() if path.is_file()}


async def heal_until_healthy(vol, **options):
    with anyio.fail_after(HANG_SECONDS):
        while True:
            if (await vol.heal(**options)).clean and (await vol.health()).verdict == "healthy":
                return
            await anyio.sleep(0.1)


# --- the limit on open files ------------------------------------------------------------------------------------------


async def use_and_close(vol, files):
    """Make every kind of call that needs no new open."""
    assert files
    for file in files:
        await file.pwrite(b"data", 0)
    async with anyio.create_task_group() as tasks:
        for file in files:
            tasks.start_soon(file.fsync)
    await vol.mkdir("/d")
    await vol.rename("/0", "/d/0")
    assert (await vol.stat("/d/0")).st_size == 4
    await vol.unlink("/d/0")
    await vol.rmdir("/d")
    await heal_until_healthy(vol)
    for file in files:
        await file.close()


@strict_in_ci
async def test_servers_at_descriptor_limit_refuse_only_new_opens(stack, strict):
    with low_limit(), mock.patch.object(serving, "start_python", subprocess.Popen):  # so that they inherit the limit
        servers = [serve(stack, name) for name in "abc"]
    for server, limit in zip(servers, (96, 100, 104), strict=True):
        soft, hard = resource.prlimit(server.process.pid, resource.RLIMIT_NOFILE, (limit, limit))
        assert soft == hard
    async with opened(map(client, servers), strict) as vol:
        await heal_until_healthy(vol)
        async with vol.open("/locked", "w") as locked, locked.lock(), opened(map(client, servers), strict) as greedy:
            files = await until_refused(lambda number: greedy.open(f"/{number}", "w"))
            async with opened(map(client, servers), strict) as late:
                assert await late.exists("/locked")
            await locked.write(b"still mine")
            await use_and_close(greedy, files)
        await heal_until_healthy(vol)
    assert contents("a") == contents("b") == contents("c")
    assert contents("a")["locked"] == b"still mine"


async def test_server_refuses_connections_before_its_last_descriptors(stack):
    server = serve(stack, "a")
    resource.prlimit(server.process.pid, resource.RLIMIT_NOFILE, (64, 64))
    async with volgraph.open(client(server), wait=HANG_SECONDS) as vol:
        await vol.write_bytes("/f", b"data")
        files = await until_refused(lambda _: vol.open("/f", "r+"))
        for _ in range(32):
            last = stack.enter_context(socket.create_connection(("127.0.0.1", server.port), HANG_SECONDS))
        assert last.recv(1) == b""
        await vol.truncate("/f", 1)
        for file in files:
            await file.close()
    assert contents("a") == {"f": b"d"}


@both_protocols
async def test_local_mirror_at_descriptor_limit_refuses_only_new_opens(stack, strict):
    with low_limit():
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        async with volgraph.open(disk_mirror(*map(made, "abc"), strict_writes=strict)) as vol:
            await use_and_close(vol, await until_refused(lambda number: vol.open(f"/{number}", "w")))
            assert resource.getrlimit(resource.RLIMIT_NOFILE) == limits
    assert contents("a") == contents("b") == contents("c")


# --- a reverted snapshot ----------------------------------------------------------------------------------------------


@needs_root
@both_protocols
async def test_reverted_btrfs_snapshot_is_neither_read_nor_merged(stack, strict, monkeypatch):
    for delay in ("FIRST_SECONDS", "BACK_SECONDS"):  # no generation number reveals the rollback
        monkeypatch.setattr(generations, delay, generations.PAUSE_SECONDS)
    stack.enter_context(file_system("disk", "btrfs"))
    run("btrfs", "subvolume", "create", "disk/a")
    servers = [serve(stack, directory) for directory in ("disk/a", "b", "c")]
    expected = {"overwritten": b"new", "new name": b"old"}
    async with opened(map(client, servers), strict, read_subvolume="a") as vol:
        await heal_until_healthy(vol)
        for name in ("removed", "overwritten", "old name"):
            await write_in_place(vol, name, b"old")
        await vol.graph.top.rest()
        run("btrfs", "subvolume", "snapshot", "disk/a", "disk/snapshot")
        await vol.unlink("removed")
        await vol.write_bytes("overwritten", b"new")
        await vol.fsync("overwritten")
        await vol.rename("old name", "new name")
        await vol.graph.top.rest()

        servers[0].kill()
        await wait_for_state(vol.graph.node("a"), State.DOWN)
        run("btrfs", "subvolume", "delete", "disk/a")
        run("btrfs", "subvolume", "snapshot", "disk/snapshot", "disk/a")
        servers[0].start()
        await wait_for_state(vol.graph.node("a"), State.UP)
        async with opened(map(client, servers), strict, read_subvolume="a") as second:
            for each in (vol, second):
                assert {name: await each.read_bytes(name) for name in await each.listdir("/")} == expected
            await heal_until_healthy(vol, full=True)
    assert contents("disk/a") == contents("b") == contents("c") == expected


# --- a frozen disk ----------------------------------------------------------------------------------------------------


@contextmanager
def frozen(point):
    """Freeze a file system. If that blocks the event loop, thaw it from a thread and fail."""
    rescue = threading.Timer(HANG_SECONDS, run, ("fsfreeze", "--unfreeze", point))
    run("fsfreeze", "--freeze", point)
    rescue.start()
    try:
        yield
    finally:
        rescue.cancel()
        run("fsfreeze", "--unfreeze", point)  # fails if it is no longer frozen


@needs_root
@strict_in_ci
async def test_mirror_with_server_stays_available_while_local_disk_is_frozen(stack, strict):
    stack.enter_context(file_system("disk", "ext4"))
    servers = [serve(stack, name) for name in ("bc" if strict else "b")]
    near = Posix("a", directory=made("disk/a"), io_timeout=3)
    async with opened([near, *map(client, servers)], strict) as vol:
        await vol.write_bytes("f", b"old")
        await heal_until_healthy(vol)
        with frozen("disk"):
            await write_in_place(vol, "f", b"new")
            await vol.write_bytes("g", b"more")
            await wait_for_state(near, State.DOWN)
            assert await vol.read_bytes("f") == b"new"
            assert (await vol.health()).verdict == "degraded"
        await heal_until_healthy(vol)
    assert contents("disk/a") == contents("b") == {"f": b"new", "g": b"more"}


@pytest.mark.nightly
@needs_root
async def test_disk_that_freezes_during_startup_recovery_gets_its_control_socket_later(stack, monkeypatch):
    stack.enter_context(file_system("disk", "ext4"))
    near, recovered = Posix("a", directory=made("disk/a"), io_timeout=3), anyio.Event()
    monkeypatch.setattr("volgraph.sharing.control_socket.HEAL_SECONDS", HANG_SECONDS)
    monkeypatch.setattr(ControlSockets, "_finish_interrupted", lambda _: recovered.wait())
    async with opened([near, client(serve(stack, "b"))], strict=False) as vol:
        await heal_until_healthy(vol)
        with frozen("disk"):
            recovered.set()
            await wait_for_state(near, State.DOWN)
            await vol.write_bytes("f", b"data")
        await heal_until_healthy(vol)
        assert await ask(vol.graph.seams, [near.directory], "volume")
    assert contents("disk/a") == contents("b") == {"f": b"data"}


@pytest.mark.nightly
@needs_root
async def test_reload_leaves_frozen_disk_offline_until_it_thaws(stack):
    stack.enter_context(file_system("disk", "ext4"))
    remote = {"remote-host": "127.0.0.1", "remote-port": serve(stack, "b").port, "remote-subvolume": "brick"}

    def spec(seconds):
        near = volume("a", "storage/posix", {"directory": made("disk/a"), "io-timeout": seconds})
        return volgraph.parse(near + volume("b", "protocol/client", remote) + volume("m", "cluster/afr", {}, *"ab"))

    old, new = spec(4), spec(3)
    async with volgraph.open(old, wait=HANG_SECONDS, reloadable=True) as vol:
        await heal_until_healthy(vol)
        with frozen("disk"):
            await vol.write_bytes("f", b"old")
            await wait_for_state(vol.graph.node("a"), State.DOWN)
            await vol.reconfigure(new)
            await write_in_place(vol, "f", b"new")
        await heal_until_healthy(vol)
    assert contents("disk/a") == contents("b") == {"f": b"new"}
