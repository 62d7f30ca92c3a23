"""A disk from a separately used copy of a volume never outvotes the volume's own."""

import shutil
import subprocess

import anyio
import pytest

import volgraph
from tests.support.cluster.marks import snapshot
from tests.support.commands import command
from tests.support.gluster.volfiles import volume
from tests.support.simulation.silence import servers
from volgraph.testing import run
from volgraph.translators.cluster.afr.mirror.superblock import OWN_TAGS_MAX

pytestmark = pytest.mark.linux
LONG = OWN_TAGS_MAX + 3


def write(directory, data, times=1):
    for _ in range(times):
        with volgraph.open_sync(directory / "m.vol") as vol:
            vol.put("/ledger", data)


def read(directory):
    with volgraph.open_sync(directory / "m.vol") as vol:
        return vol.read_bytes("/ledger")


def copy(source, target):
    subprocess.run(["cp", "-a", source, target], check=True)


def mirror(directory, names):
    for name in names:
        (directory / name).mkdir(parents=True)
    bricks = "".join(volume(name, "storage/posix", {"directory": name}) for name in names)
    (directory / "m.vol").write_text(bricks + volume("m", "cluster/afr", {}, *names))
    write(directory, b"real")
    return directory


def with_disk_of_copy(tmp_path, names, live_uses, staging_uses):
    """Return a volume whose last disk is from a copy. Its own is at `tmp_path / "own"`."""
    live, staging = mirror(tmp_path / "live", names), tmp_path / "staging"
    copy(live, staging)
    write(live, b"real", live_uses)
    write(staging, b"test", staging_uses)
    (live / names[-1]).rename(tmp_path / "own")
    copy(staging / names[-1], live / names[-1])
    return live


def put_back(live, name):
    shutil.rmtree(live / name)
    (live.parent / "own").rename(live / name)


@pytest.mark.parametrize("uses", [(1, 3), (2, 2), (3, 1)], ids=str)
def test_forked_disk_is_quarantined_and_the_others_serve(tmp_path, uses):
    live = with_disk_of_copy(tmp_path, "abc", *uses)

    assert read(live) == read(live) == b"real"
    assert command("status", str(live / "m.vol")).stdout.startswith("degraded")
    assert (live / "c/ledger").read_bytes() == b"test"
    assert command("accept", str(live / "m.vol"), "c").returncode == 0
    assert [(live / name / "ledger").read_bytes() for name in "abc"] == [b"real"] * 3
    assert command("status", str(live / "m.vol")).stdout.startswith("healthy")


@pytest.mark.parametrize(
    ("names", "uses"), [("abc", (0, 2)), ("abc", (1, LONG)), ("ab", (1, 3)), ("ab", (2, 2)), ("ab", (1, LONG))], ids=str
)
def test_undecided_disks_stop_the_mirror_only_until_the_wrong_one_is_removed(tmp_path, names, uses):
    live = with_disk_of_copy(tmp_path, names, *uses)

    with pytest.raises(OSError, match=r"quorum|down"):
        read(live)
    status = command("status", str(live / "m.vol"))
    assert status.returncode
    assert "copy of the volume" in status.stdout + status.stderr
    put_back(live, names[-1])
    assert read(live) == b"real"
    assert command("heal", str(live / "m.vol")).returncode == 0


def test_pair_continues_without_a_disk_from_a_recent_backup(tmp_path):
    live = mirror(tmp_path / "live", "ab")
    copy(live / "a", tmp_path / "backup")
    write(live, b"new", 2)
    shutil.rmtree(live / "a")
    copy(tmp_path / "backup", live / "a")

    assert read(live) == b"new"


def test_pair_with_a_disk_from_an_old_backup_is_repaired_by_accept(tmp_path):
    live = mirror(tmp_path / "live", "ab")
    copy(live / "a", tmp_path / "backup")
    write(live, b"new", LONG)
    shutil.rmtree(live / "a")
    copy(tmp_path / "backup", live / "a")

    accepted = command("accept", "--anyway", str(live / "m.vol"), "a")
    assert accepted.returncode == 0, accepted.stderr
    assert [(live / name / "ledger").read_bytes() for name in "ab"] == [b"new"] * 2
    assert command("status", str(live / "m.vol")).stdout.startswith("healthy")


def test_slow_server_does_not_get_the_own_disks_quarantined_one_by_one():
    def insert(brick, store):
        brick.crash()
        brick.store = store
        brick.restart()

    async def use(cluster, host, data):
        async with cluster.opening(host) as vol:
            await anyio.sleep(1)
            await vol.put("/ledger", data)

    async def main():
        async with servers() as cluster:
            await use(cluster, "live", b"real")
            own = {brick: snapshot(brick) for brick in cluster.bricks.values()}
            await use(cluster, "staging", b"test")
            a, b, c = own
            for brick in a, b:
                insert(brick, own[brick])
            for host, slow in ("x", "b"), ("y", "a"):
                cluster.network.set_latency(host, slow, 0.1)
                with pytest.raises(OSError, match="quarantined"):
                    await use(cluster, host, b"wrong")
            insert(c, own[c])
            assert await (await cluster.client("z")).read_bytes("/ledger") == b"real"

    run(main, 1)
