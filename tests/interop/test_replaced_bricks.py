"""A cluster brick is replaced, and another failure occurs before its resync completes."""

import errno
import os
import signal

import pytest

import volgraph
from tests.support.scenarios.disk_mirrors import common_files
from tests.support.waiting import wait_until
from volgraph.cli.main import main
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr

pytestmark = pytest.mark.usefixtures("on_tmpfs")


def without_healer(cluster, name, *kind, bricks, **options):
    return cluster.volume(name, *kind, bricks=bricks, cluster_self_heal_daemon="off", **options)


def replace(volume, number):
    host, old = volume.cluster.host, volume.bricks[number]
    new = volume.bricks[number] = old.with_suffix(".new")
    volume.cluster.gluster("volume", "replace-brick", volume.name, f"{host}:{old}", f"{host}:{new}", "commit", "force")
    volume.start()


def wait_for_all(vol):
    (afr,) = vol.graph.find(Afr)
    wait_until(lambda: len(afr.replicas.up) == len(afr.children), "all bricks are active")


def test_changes_on_empty_replacement_brick_destroy_no_old_data(cluster):
    volume = without_healer(cluster, "pair", "replica", "2", bricks=2, cluster_quorum_type="none")
    old = {path: path.encode() for path in ("log", "photos/same", "photos/2025/a", "tried/b")}
    with volgraph.open_sync(volume.url) as vol:
        wait_for_all(vol)
        for path, data in old.items():
            vol.makedirs(os.path.dirname(f"/{path}"), exist_ok=True)
            write_in_place(vol, path, data)
    replace(volume, 0)
    volume.kill_brick(1)
    with volgraph.open_sync(volume.url) as vol:
        vol.mkdir("photos")
        vol.mkdir("tried")
        vol.rmdir("tried")
        for path in ("log", "photos/same"):
            write_in_place(vol, path, b"new")
    volume.start()
    with volgraph.open_sync(volume.url) as vol:
        wait_for_all(vol)
        assert vol.heal().clean
    found = common_files(*volume.bricks)
    assert sorted(filter(None, found.values())) == sorted([*old.values(), b"new", b"new"])
    assert found["photos/2025/a"] == b"photos/2025/a"


def test_replica_blamed_by_arbiter_needs_explicit_resolution(cluster):
    volume = without_healer(cluster, "judged", "replica", "3", "arbiter", "1", bricks=3)
    with volgraph.open_sync(volume.url) as vol:
        wait_for_all(vol)
        vol.write_bytes("/f", b"old")
        vol.fsync("/")  # or the close would blame the first brick for the root, and GlusterFS replace no other
        volume.kill_brick(0)
        write_in_place(vol, "/f", b"newer")
    volume.start()
    replace(volume, 1)
    with volgraph.open_sync(volume.url) as vol:
        wait_for_all(vol)
        (conflict,) = vol.heal().split_brain
        assert "according to the arbiter" in conflict.reason
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            vol.read_bytes("/f")
        assert vol.heal(resolve="source=judged-client-0").clean
        assert vol.read_bytes("/f") == b"old"


@pytest.mark.nightly
def test_hung_or_lost_brick_gets_gluster_command_hint(cluster, capsys):
    volume = without_healer(cluster, "advised", "replica", "3", bricks=3)
    pid = volume.pids()[volume.bricks[0]]
    os.kill(pid, signal.SIGSTOP)
    try:
        main(["status", volume.url])
        output = capsys.readouterr().out
        assert "volgraph serve" not in output
        assert ": gluster volume status advised detail\n" in output
        assert str(pid) in cluster.gluster("volume", "status", "advised", "detail")
    finally:
        os.kill(pid, signal.SIGCONT)
    volume.kill_brick(0)
    assert main(["forget", volume.url, "advised-client-0"]) == 1
    assert f"gluster volume replace-brick advised {cluster.host}:{volume.bricks[0]} " in capsys.readouterr().err
