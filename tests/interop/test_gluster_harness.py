"""The interop harness itself, using only GlusterFS's own programs."""

import os
from pathlib import Path

import pytest

from tests.support.gluster.real_gluster import Brick, Gluster, Mount, free_port, is_mount_point
from tests.support.gluster.volfiles import client_volume, replicate_volfile
from tests.support.waiting import wait_until


def mirror_of_two(gluster: Gluster) -> tuple[list[Brick], Mount]:
    bricks = [gluster.brick("b0"), gluster.brick("b1")]
    return bricks, gluster.mount("mnt", replicate_volfile([brick.remote for brick in bricks]))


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
