"""Replica 3 with an arbiter, created by a real glusterd: the third brick has every entry but no data."""

import errno
import os
from pathlib import Path

import pytest

import volgraph
from tests.support.cases import nightly, soak
from tests.support.gluster.cluster_volumes import brick_differences, mounted
from tests.support.gluster.glusterd import Cluster, Volume
from tests.support.gluster.trees import fill_shallow, in_child, local_snapshot
from tests.support.scenarios.brick_contents import contents, pending_heals, without_links
from tests.support.waiting import wait_until
from volgraph.cli.main import main
from volgraph.testing.in_place import write_in_place

pytestmark = pytest.mark.usefixtures("on_tmpfs")

BRICK, ARBITER = 1, 2


def with_arbiter(cluster: Cluster, name: str, healer: str = "volgraph") -> Volume:
    daemon = "on" if healer == "glustershd" else "off"
    return cluster.volume(name, "replica", "3", "arbiter", "1", bricks=3, cluster_self_heal_daemon=daemon)


def is_healed(volume: Volume) -> bool:
    """Return whether the two data bricks are equal, and the arbiter has the same entries."""
    *full, arbiter = (without_links(contents(brick)) for brick in volume.bricks)
    return (
        not brick_differences(volume.bricks[:2])
        and not pending_heals(volume.bricks[2])
        and arbiter.keys() == full[0].keys()
    )


def bytes_on(brick: Path) -> int:
    return sum(path.stat().st_size for path in brick.rglob("*") if path.is_file() and ".glusterfs" not in path.parts)


@pytest.mark.nightly
def test_volgraph_and_glusterfs_share_files_on_arbiter_volume(cluster: Cluster, tmp_path: Path) -> None:
    volume = with_arbiter(cluster, "photos")
    (plain := tmp_path / "plain").mkdir()
    in_child(fill_shallow, plain)
    expected = local_snapshot(plain)
    with mounted(volume) as mount, volgraph.open_sync(volume.url) as vol:
        links = [mount.path / f".meta/graphs/active/photos-client-{number}/private" for number in range(3)]
        # A mount is ready with a quorum, and would leave heals for the brick that it reaches later.
        wait_until(lambda: all("connected = 1" in link.read_text() for link in links), "the mount to reach all bricks")
        vol.copy_in(plain, "/ours")
        assert in_child(local_snapshot, mount.path / "ours") == expected

        (mount.path / "theirs").mkdir()
        in_child(fill_shallow, mount.path / "theirs")
        vol.copy_out("/theirs", tmp_path / "copy")
        assert local_snapshot(tmp_path / "copy") == expected
        for number in range(40):
            (mount.path / f"{number}").write_bytes(b"x" * (number + 1))
        assert {entry.name: entry.stat().st_size for entry in vol.scandir("/") if entry.is_file()} == {
            f"{number}": number + 1 for number in range(40)
        }
    assert bytes_on(volume.bricks[0]) == bytes_on(volume.bricks[1]) > 0 == bytes_on(volume.bricks[2])
    assert main(["heal", "--info", volume.url]) == 0


@pytest.mark.parametrize(
    ("healer", "killed"),
    [("volgraph", BRICK), nightly("volgraph", ARBITER), nightly("glustershd", BRICK), soak("glustershd", ARBITER)],
)
def test_killed_data_or_arbiter_brick_is_healed(cluster: Cluster, healer: str, killed: int) -> None:
    volume = with_arbiter(cluster, f"by-{healer}-{killed}", healer)
    with volgraph.open_sync(volume.url) as vol:
        vol.mkdir("/d")
        for number in range(20):
            vol.write_bytes(f"/d/{number}", b"first")
            if number == 10:
                volume.kill_brick(killed)
        for number in range(5):
            write_in_place(vol, f"/d/{number}", b"changed")
        vol.rename("/d/7", "/d/moved")
        vol.unlink("/d/8")
        vol.chmod("/d/9", 0o600)
    with mounted(volume) as mount:
        assert (mount.path / "d/3").read_text() == "changed"
        (mount.path / "d/by the mount").write_text("x")
    volume.start()

    if healer == "volgraph":
        assert main(["heal", volume.url]) == 0
    wait_until(lambda: is_healed(volume), f"{healer} heals")
    assert bytes_on(volume.bricks[2]) == 0
    with volgraph.open_sync(volume.url) as vol:
        assert vol.read_bytes("/d/3") == b"changed"


def test_stale_data_is_refused_when_only_arbiter_blames_it(cluster: Cluster) -> None:
    volume = with_arbiter(cluster, "knowing")
    with volgraph.open_sync(volume.url) as vol:
        vol.write_bytes("/f", b"old")
        volume.kill_brick(0)
        write_in_place(vol, "/f", b"newer")
    cluster.gluster("volume", "start", volume.name, "force")
    wait_until(lambda: len(volume.pids()) == 3, "the brick is back")
    volume.kill_brick(1)

    with volgraph.open_sync(volume.url) as vol:
        for call in (vol.read_bytes, vol.stat):
            with pytest.raises(OSError) as caught:
                call("/f")
            assert caught.value.errno == errno.ENOTCONN
        assert vol.listdir("/") == ["f"]
    assert (volume.bricks[0] / "f").read_bytes() == b"old"
    volume.start()
    assert main(["heal", volume.url]) == 0
    assert os.fsdecode((volume.bricks[0] / "f").read_bytes()) == "newer"
