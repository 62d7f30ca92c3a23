"""The interop harness itself, using only GlusterFS's own programs."""

import os
from pathlib import Path

import pytest

from tests.support.gluster.real_gluster import Brick, Gluster, Mount, free_port, is_mount_point, run_command
from tests.support.gluster.volfiles import client_volume, replicate_volfile
from tests.support.waiting import wait_until


def heal_queue(brick: Brick) -> list[str]:
    """Return the gfids in the brick's heal index."""
    names = os.listdir(brick.directory / ".glusterfs/indices/xattrop")
    return [name for name in names if not name.startswith("xattrop-")]


def mirror_of_two(gluster: Gluster) -> tuple[list[Brick], Mount]:
    bricks = [gluster.brick("b0"), gluster.brick("b1")]
    return bricks, gluster.mount("mnt", replicate_volfile([brick.remote for brick in bricks]))


def test_harness_mount_lists_copies_renames_and_deletes(gluster: Gluster, tmp_path: Path) -> None:
    brick = gluster.brick("b0")
    mount = gluster.mount("mnt", client_volume("client", *brick.remote))
    source = tmp_path / "source"
    source.write_bytes(os.urandom(300_000))

    run_command("mkdir", mount.path / "d")
    run_command("cp", source, mount.path / "d/copy")
    assert run_command("ls", mount.path / "d") == "copy\n"
    assert (brick.directory / "d/copy").read_bytes() == source.read_bytes()

    run_command("mv", mount.path / "d/copy", mount.path / "moved")
    run_command("cmp", source, mount.path / "moved")
    assert run_command("ls", mount.path).split() == ["d", "moved"]

    run_command("rm", "-r", mount.path / "d", mount.path / "moved")
    assert sorted(os.listdir(brick.directory)) == [".glusterfs"]


def test_glusterfs_mirror_survives_loss_of_one_brick(gluster: Gluster) -> None:
    bricks, mount = mirror_of_two(gluster)
    run_command("sh", "-c", f"echo before > {mount.path}/old")
    assert [(brick.directory / "old").read_text() for brick in bricks] == ["before\n", "before\n"]

    bricks[1].kill()
    run_command("sh", "-c", f"echo after > {mount.path}/new")

    assert run_command("cat", mount.path / "old", mount.path / "new") == "before\nafter\n"
    assert not (bricks[1].directory / "new").exists()
    assert os.getxattr(bricks[0].directory / "new", "trusted.afr.mirror-client-1") != bytes(12)
    assert heal_queue(bricks[0])


def test_restarted_brick_receives_writes_again(gluster: Gluster) -> None:
    bricks, mount = mirror_of_two(gluster)
    bricks[1].kill()
    bricks[1].start()

    def reaches_the_returned_brick() -> bool:
        run_command("mkdir", mount.path / "both")
        if (bricks[1].directory / "both").is_dir():
            return True
        run_command("rmdir", mount.path / "both")
        return False

    wait_until(reaches_the_returned_brick, "the client is connected to the returned brick again")
    assert (bricks[0].directory / "both").is_dir()


def test_harness_stops_processes_and_mounts_after_failure(tmp_path: Path) -> None:
    class Failure(Exception):
        pass

    pids: list[int] = []
    mounts: list[Mount] = []
    with pytest.raises(Failure), Gluster(tmp_path) as gluster:
        bricks, mount = mirror_of_two(gluster)
        pids += [bricks[0].pid, bricks[1].pid, mount.pid]
        mounts.append(mount)
        assert is_mount_point(mount.path)
        raise Failure

    assert not is_mount_point(mounts[0].path)
    for pid in pids:
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)


def test_killing_client_leaves_no_dead_mount(gluster: Gluster) -> None:
    brick = gluster.brick("b0")
    mount = gluster.mount("mnt", client_volume("client", *brick.remote))

    mount.kill()

    assert not is_mount_point(mount.path)
    assert os.listdir(mount.path) == []


def test_brick_startup_failure_reports_cause(tmp_path: Path, gluster: Gluster) -> None:
    del gluster  # only for its check that there is a GlusterFS
    brick = Brick("broken", tmp_path, tmp_path / "directory")
    brick.volfile.write_text("volume x\n    type storage/none-such\nend-volume\n")

    brick.run("glusterfsd")
    with pytest.raises(RuntimeError, match="none-such"):
        wait_until(brick.listens, "the broken brick listens")
    brick.stop()


def test_free_ports_are_unique_and_in_range() -> None:
    ports = [free_port() for _ in range(20)]

    assert len(set(ports)) == 20
    assert all(20000 <= port < 30000 for port in ports)
