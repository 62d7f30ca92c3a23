"""Bricks on real file systems that go back in time: a snapshot of the block device, and a btrfs that aborts."""

import os
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.scenarios.serving import ServerProcess
from tests.support.storage.disk_faults import wait_for_state
from tests.support.storage.file_systems import file_system, mounted
from tests.support.waiting import HANG_SECONDS
from volgraph.graph import State
from volgraph.graph.runtime.syscalls import Disk, syncfs
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Client, Posix
from volgraph.translators.cluster.afr.mirror.membership import generations

pytestmark = [pytest.mark.anyio, pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")]
OLD = dict.fromkeys(("removed", "overwritten", "replaced", "idle"), b"old")
NEW = {"overwritten": b"new", "replaced": b"new", "added": b"new", "idle": b"old"}


@pytest.fixture
def stack(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield stack


def run(*words, check=True):
    subprocess.run(words, check=check, capture_output=True)


def made(directory):
    os.makedirs(directory)
    return Path(directory).absolute()


def stored(directory):
    return {path.name: path.read_bytes() for path in Path(directory).iterdir() if path.is_file()}


async def contents(vol):
    return {name: await vol.read_bytes(name) for name in await vol.listdir("/")}


async def fill(opening):
    async with opening as vol:
        for name, data in OLD.items():
            await vol.put(name, data)


async def change(vol):
    await vol.unlink("removed")
    await vol.write_bytes("overwritten", b"new")
    await vol.put("replaced", b"new")
    await vol.put("added", b"new")
    await vol.graph.top.rest()


async def heal_until_healthy(vol):
    with anyio.fail_after(HANG_SECONDS):
        while True:
            if (await vol.heal()).clean and (await vol.health()).verdict == "healthy":
                return
            await anyio.sleep(0.1)


@pytest.mark.parametrize(
    ("kind", "names"),
    [("ext4", "abc"), ("xfs", "ab"), ("btrfs", "abc"), nightly("ext4", "ab"), nightly("xfs", "abc")],
)
async def test_disk_from_a_recent_snapshot_is_healed_before_it_is_read(stack, monkeypatch, kind, names):
    stack.enter_context(file_system("disk", kind))
    directories = [made("disk/a"), *map(made, names[1:])]
    servers = [stack.enter_context(ServerProcess.brick(each)) for each in directories]

    def opening():
        links = [
            Client(it.name, remote_host="127.0.0.1", remote_port=it.port, remote_subvolume="brick") for it in servers
        ]
        return volgraph.open(Afr("mirror", links, read_subvolume="a"), wait=HANG_SECONDS)

    await fill(opening())
    for server in servers:  # a clean stop drops the marks
        server.stop()
        server.start()
    for delay in "FIRST_SECONDS", "BACK_SECONDS":  # no generation number reveals the snapshot
        monkeypatch.setattr(generations, delay, 3600)
    async with opening() as vol:
        await heal_until_healthy(vol)
        run("fsfreeze", "--freeze", "disk")
        try:
            run("cp", "--sparse=always", "disk.img", "snapshot.img")
        finally:
            run("fsfreeze", "--unfreeze", "disk")
        await change(vol)
        servers[0].kill()
        await wait_for_state(vol.graph.node("a"), State.DOWN)
        run("umount", "disk")
        run("mount", "-o", "loop", "snapshot.img", "disk")
        assert stored("disk/a") == OLD
        servers[0].start()
        async with opening() as second:
            assert await contents(second) == NEW
        assert await contents(vol) == NEW
        await heal_until_healthy(vol)

    assert [stored(each) for each in directories] == [NEW] * len(names)


async def test_btrfs_that_went_read_only_is_healed_after_a_remount(stack, monkeypatch):
    for name, call in ("fsync", os.fsync), ("fdatasync", os.fdatasync), ("syncfs", syncfs):  # tests skip them
        monkeypatch.setattr(Disk, name, staticmethod(call))
    stack.enter_context(mounted("backing", "-t", "tmpfs", "-o", "size=200M", "tmpfs"))
    stack.enter_context(file_system("backing/disk", "btrfs"))
    directories = [made("backing/disk/a"), made("b"), made("c")]

    def opening():
        bricks = [Posix(each.name, directory=each) for each in directories]
        return volgraph.open(Afr("mirror", bricks, read_subvolume="a"))

    await fill(opening())
    with suppress(OSError):  # the disk fails the last sync
        async with opening() as vol:
            for name in OLD:
                await write_in_place(vol, name, b"new")
            await vol.graph.top.rest()
            run("mount", "-o", f"remount,size={os.stat('backing/disk.img').st_blocks * 512}", "backing")
            run("sync", "-f", "backing/disk", check=False)
    run("umount", "backing/disk")
    run("mount", "-o", "remount,size=200M", "backing")
    run("mount", "-o", "loop", "backing/disk.img", "backing/disk")
    expected = dict.fromkeys(OLD, b"new")
    assert stored(directories[0]) != expected

    async with opening() as vol:
        assert await contents(vol) == expected
        await heal_until_healthy(vol)
    assert [stored(each) for each in directories] == [expected] * 3
