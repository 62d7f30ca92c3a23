"""storage/posix and GlusterFS's own storage take over each other's bricks, with all that is in them."""

import os
import stat
from pathlib import Path

import pytest

from tests.support.gluster.real_gluster import Gluster, run_command
from tests.support.gluster.volfiles import client_volume
from tests.support.storage.bricks import PosixBench, running
from volgraph.graph import ROOT_GFID, Call, Gfid, Loc, NewAttributes

pytestmark = pytest.mark.anyio


async def check_handles(bench: PosixBench, gfid: Gfid = ROOT_GFID, path: Path | None = None) -> int:
    """Assert that every object below has its handle, and return the number of entries."""
    path = path or bench.directory
    count = 0
    for entry in await bench.entries(gfid):
        inside = path / os.fsdecode(entry.name)
        assert entry.gfid is not None, inside
        assert bench.handle(entry.gfid).stat(follow_symlinks=entry.kind == 4).st_ino == inside.lstat().st_ino
        count += 1
        if entry.kind == 4:
            count += await check_handles(bench, entry.gfid, inside)
    return count


def handle_count(directory: Path) -> int:
    return len(list((directory / ".glusterfs").glob("[0-9a-f][0-9a-f]/[0-9a-f][0-9a-f]/*"))) - 1  # the root's


async def test_glusterfs_serves_and_modifies_posix_brick(tmp_path: Path) -> None:
    directory = tmp_path / "b0"
    directory.mkdir()
    async with running(directory, "xattr") as bench:
        dir_gfid = await bench.dir(b"d")
        await bench.dir(b"inner", parent=dir_gfid)
        file = await bench.file(b"f", b"filled here", parent=dir_gfid, mode=0o640)
        await bench.brick.link(Call(), Loc(file), Loc(parent=ROOT_GFID, name=b"hard"))
        await bench.symlink(b"l", b"d/f")
        await bench.brick.mknod(bench.call(), Loc(parent=ROOT_GFID, name=b"p"), stat.S_IFIFO | 0o600, 0, 0)
        await bench.brick.setattr(Call(), Loc(file), NewAttributes(uid=12, gid=34, mtime_ns=10**18))
        await bench.brick.setxattr(Call(), Loc(file), {"user.mine": b"value"})
        await bench.brick.rename(Call(), Loc(parent=dir_gfid, name=b"inner"), Loc(parent=ROOT_GFID, name=b"moved"))

    with Gluster(tmp_path) as gluster:
        brick = gluster.brick("b0", directory)
        mount = gluster.mount("mnt", client_volume("client", *brick.remote)).path
        assert run_command("ls", mount).split() == ["d", "hard", "l", "moved", "p"]
        assert run_command("cat", mount / "l") == "filled here"
        assert run_command("stat", "-c", "%h %u %g %a %Y", mount / "hard").split() == [
            "2",
            "12",
            "34",
            "640",
            "1000000000",
        ]
        assert run_command("stat", "-c", "%F", mount / "p") == "fifo\n"
        assert "value" in run_command("getfattr", "-n", "user.mine", mount / "d/f")
        run_command("sh", "-c", f"echo more >> {mount}/hard; mkdir -p {mount}/moved/a/b; touch {mount}/moved/a/b/c")
        run_command("mv", mount / "moved", mount / "d/back")
        run_command("rm", mount / "l", mount / "p")

    async with running(directory) as bench:
        assert await bench.names() == [b"d", b"hard"]
        assert await bench.read(file) == b"filled heremore\n"
        assert await check_handles(bench) == 7
        assert handle_count(directory) == 6, "two names share one"


async def test_posix_serves_and_modifies_glusterfs_brick(tmp_path: Path) -> None:
    with Gluster(tmp_path) as gluster:
        brick = gluster.brick("b0")
        mount = gluster.mount("mnt", client_volume("client", *brick.remote)).path
        run_command("sh", "-c", f"cd {mount}; mkdir -p d/e; echo filled > d/f; ln d/f hard; ln -s d/f l; mkfifo d/e/p")
        run_command("setfattr", "-n", "user.mine", "-v", "value", mount / "d/f")
        directory = brick.directory

    async with running(directory) as bench:
        assert await bench.names() == [b"d", b"hard", b"l"]
        dir_gfid, file = await bench.find(b"d"), await bench.find(b"hard")
        assert await bench.read(file) == b"filled\n"
        assert await bench.find(b"f", dir_gfid) == file
        assert (await bench.brick.stat(Call(), Loc(file))).iatt.nlink == 2
        assert (await bench.brick.getxattr(Call(), Loc(file), None)).values == {"user.mine": b"value"}
        assert await check_handles(bench) == 6
        await bench.brick.rename(Call(), Loc(parent=dir_gfid, name=b"e"), Loc(parent=ROOT_GFID, name=b"e"))
        await bench.brick.rename(Call(), Loc(parent=dir_gfid, name=b"f"), Loc(parent=ROOT_GFID, name=b"g"))
        await bench.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"l"))
        paths = {key: os.getxattr(directory / "g", key) for key in os.listxattr(directory / "g") if "gfid2path" in key}
        root = ROOT_GFID.text.encode()
        assert sorted(paths.values()) == [root + b"/g", root + b"/hard"]

    with Gluster(tmp_path) as gluster:
        brick = gluster.brick("b0", directory)
        mount = gluster.mount("mnt", client_volume("client", *brick.remote)).path
        assert run_command("sh", "-c", f"cd {mount}; find . | sort").split() == [
            ".",
            "./d",
            "./e",
            "./e/p",
            "./g",
            "./hard",
        ]
        run_command("sh", "-c", f"cd {mount}; rm -r *")
        assert run_command("ls", mount) == ""
    assert handle_count(directory) == 0
