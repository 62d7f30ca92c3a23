"""With a real GlusterFS installed, every benchmark row that compares with it has a ratio."""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from benchmarks import calls, chart, mount_messages
from benchmarks.deployed.contenders import GlusterVolume
from benchmarks.deployed.maintenance import maintenance
from benchmarks.deployed.network import delayed_network, measure_round_trip
from benchmarks.deployed.turns import deployed
from benchmarks.disks import loop_image
from benchmarks.measure import QUICK
from tests.support.benchmarks import quick_run
from tests.support.gluster.real_gluster import Missing, require_fuse
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("on_tmpfs")


@pytest.mark.nightly
@pytest.mark.parametrize(("table", "count"), [("cluster paths", 7), ("cluster listings", 2)])
def test_cluster_benchmarks_report_ratio_to_glusterfs(tmp_path: Path, table: str, count: int) -> None:
    _, tables = quick_run(tmp_path, table)

    for row in (rows := tables[table]).values():
        if row["not_run"]:
            pytest.skip(f"NOT RUN: {row['not_run']}")
        assert row["ratio"] > 0
    assert len(rows) == count


@pytest.mark.nightly
def test_heal_benchmark_reports_ratio_to_self_heal_daemon(tmp_path):
    _, tables = quick_run(tmp_path, "served heal")
    row = tables["served heal"]["against GlusterFS"]

    if row["not_run"]:
        pytest.skip(f"NOT RUN: {row['not_run']}")
    assert row["ratio"] > 0


@pytest.mark.nightly
def test_mount_benchmark_leaves_the_caches_of_glusterfs_on(tmp_path):
    require_fuse()
    with ExitStack() as stack:
        (peer := GlusterVolume(stack, str(tmp_path))).mount()
        log = (peer.workdir / "mnt.log").read_text()

    (command_line,) = (line for line in log.splitlines() if "--process-name fuse" in line)
    assert "-timeout" not in command_line
    assert all(f"performance/{name}" in log for name in ("write-behind", "open-behind", "quick-read", "md-cache"))


@pytest.mark.soak
def test_message_benchmark_counts_every_replica():
    counts = mount_messages.count_turn("blame", False, files=10, settle=0)

    assert counts["cp -r"].total() >= 2 * 2 * 10, "a create and a write on each replica"
    assert counts["rm -rf"].total() >= 2 * 10


@pytest.mark.soak
def test_message_benchmark_has_every_bound(tmp_path):
    require_fuse()
    _, tables = quick_run(tmp_path, "mount messages")

    assert sum(bool(row["bound"]) for row in tables["mount messages"].values()) == 11


@pytest.mark.nightly
def test_deployed_benchmark_compares_both_checkouts_with_the_same_turns_of_glusterfs():
    namespace = os.readlink("/proc/thread-self/ns/net")
    ours, *baseline = deployed(QUICK, baseline=ROOT)

    if reasons := {row.not_run for row in ours.rows if row.not_run}:
        pytest.skip(f"NOT RUN: {', '.join(reasons)}")
    drawn = {name for bars in chart.HEADLINES.values() for table, name in bars.values() if table == ours.name}
    assert drawn < {row.name for row in ours.rows}
    assert all(table.ratio(row) > 0 for table in (ours, *baseline) for row in table.rows)
    assert baseline[0].rows[0].peer is ours.rows[0].peer
    assert os.readlink("/proc/thread-self/ns/net") == namespace


@pytest.mark.nightly
def test_deployed_benchmark_names_a_missing_peer_and_mount(monkeypatch):
    monkeypatch.setattr("benchmarks.deployed.contenders.require_gfapi", Mock(side_effect=Missing("libgfapi")))
    monkeypatch.setattr("benchmarks.deployed.turns.require_fuse", Mock(side_effect=Missing("/dev/fuse")))
    rows = {row.name: row for row in deployed(QUICK)[0].rows}

    if "all" in rows:
        pytest.skip(f"NOT RUN: {rows['all'].not_run}")
    assert rows["stat"].ours.wall
    assert [rows[name].not_run.split()[0] for name in ("stat", "mount")] == ["libgfapi", "/dev/fuse"]


@pytest.mark.nightly
def test_maintenance_benchmark_times_a_writer_during_each_event():
    (table,) = maintenance(QUICK)

    if reasons := {row.not_run for row in table.rows if row.not_run}:
        pytest.skip(f"NOT RUN: {', '.join(reasons)}")
    assert all(row.ours.best("wall") > 0 for row in table.rows)
    assert len(table.rows) == 8


@pytest.mark.nightly
@pytest.mark.parametrize("tables", [calls.local, calls.put])
def test_call_benchmarks_compare_both_checkouts_with_the_same_turns_of_every_peer(tables):
    ours, baseline = tables(QUICK, baseline=ROOT)

    if reasons := {row.not_run for row in ours.rows if row.not_run}:
        assert not any("did not start" in reason for reason in reasons), reasons
        pytest.skip(f"NOT RUN: {', '.join(reasons)}")
    assert all(table.ratio(row) > 0 < row.ours.best("cpu") for table in (ours, baseline) for row in table.rows)
    assert baseline.rows[0].peer is ours.rows[0].peer
    assert baseline.rows[0].ours is not ours.rows[0].ours


def test_loop_image_is_removed_after_an_interrupt_with_a_file_open(tmp_path, monkeypatch):
    monkeypatch.setattr("benchmarks.disks.IMAGE_SIZE", "32M")
    with pytest.raises(KeyboardInterrupt), loop_image(tmp_path) as mount_point:
        assert os.stat(mount_point).st_dev != tmp_path.stat().st_dev
        fd = os.open(f"{mount_point}/file", os.O_CREAT | os.O_WRONLY)
        raise KeyboardInterrupt
    os.close(fd)

    assert not any(tmp_path.iterdir())
    wait_until(lambda: str(tmp_path) not in subprocess.getoutput("losetup --list"), "the loop device to detach")


def test_benchmark_network_delays_packets_in_both_directions():
    with delayed_network(0.002):
        assert measure_round_trip() >= 0.002
