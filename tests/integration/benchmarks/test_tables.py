"""`python -m benchmarks` prints every table with every row. Only counts have bounds."""

from pathlib import Path

import pytest

from benchmarks.__main__ import SIMULATED, main
from benchmarks.deployed.maintenance import maintenance
from benchmarks.deployed.turns import deployed
from benchmarks.inodes import as_row, by_name, synthetic_target
from benchmarks.jobs import jobs
from benchmarks.measure import FULL, QUICK
from benchmarks.paths import LABELS
from benchmarks.strict import recommended_mirror
from benchmarks.tables import Row, Table
from tests.support.benchmarks import quick_run

LOCAL_ROWS = {
    "io-mode": ["create + 4 KiB write + close", "stat", "4 KiB write", "4 KiB read"],
    "profile": [f"{where}: {label}" for where in ("local", "served") for label in LABELS.values()],
    "trees": [
        "copy_in of 5 files",
        "copy_in of 5 files, against cp",
        "heal of 13 files",
        "heal with sidecars (unprivileged)",
    ],
    "sharing": [
        "4 KiB write, with a control socket",
        "4 KiB write, through the owner",
        "stat, through the owner",
        "create + close, through the owner",
        "4 KiB write during a heal of 3 files",
    ],
}
CURVES = ["lookup", "stat", "readdirp", "Volume.stat"]


@pytest.mark.nightly
def test_local_tables_have_all_rows_with_figure_and_baseline(tmp_path: Path) -> None:
    printed, tables = quick_run(tmp_path, *LOCAL_ROWS)

    assert {table: list(rows) for table, rows in tables.items()} == LOCAL_ROWS
    for table, rows in tables.items():
        assert f"\n{table}: " in printed
        for name, row in rows.items():
            assert f"  {name} " in printed
            assert row["ours"]["cpu"], name
            assert row["ratio"] or row["not_run"], name


@pytest.mark.nightly
def test_unify_table_has_a_ratio_in_every_row(tmp_path):
    _, tables = quick_run(tmp_path, "cluster/unify")

    assert min(row["ratio"] for row in tables["cluster/unify"].values()) > 0


@pytest.mark.parametrize(("met", "status"), [(True, 0), (False, 1)])
def test_missed_bound_fails_the_command(monkeypatch, capsys, met, status):
    table = Table("counts", "", "wall", [Row("stat", figure="2", bound="<= 1", met=met)])
    monkeypatch.setitem(SIMULATED, "counts", lambda scale: table)
    monkeypatch.setattr("logging.disable", lambda level: None)

    assert main(["--only", "counts"]) == status
    assert ("MISSED in counts: stat" in capsys.readouterr().out) is not met


@pytest.mark.nightly
def test_inode_table_reports_memory_curves_within_bound(tmp_path: Path) -> None:
    printed, tables = quick_run(tmp_path, "inodes")

    assert list(tables["inodes"]) == CURVES
    for name, row in tables["inodes"].items():
        assert [point.partition(":")[0] for point in row["figure"].split("  ")] == ["100", "200"]
        assert f"  {name} " in printed
        assert row["met"] is True, "this few objects need almost no memory"


@pytest.mark.anyio
async def test_synthetic_brick_passes_the_periodic_health_check(tmp_path: Path) -> None:
    async with synthetic_target(str(tmp_path), by_name) as graph:
        await graph.top.check_health()
        await by_name(graph, 0, 3)


def test_linear_memory_growth_misses_its_bound() -> None:
    sizes = [100, 200, 300, 400]
    assert as_row("bounded", sizes, [5 << 20, 6 << 20, 6 << 20, 7 << 20]).met is True
    assert as_row("growing", sizes, [10 << 20, 20 << 20, 30 << 20, 40 << 20]).met is False


@pytest.mark.nightly
def test_tree_trades_round_trips_for_client_bandwidth(tmp_path: Path) -> None:
    _, tables = quick_run(tmp_path, "tiers")
    rows = {name: [float(cell) for cell in row["figure"].split()] for name, row in tables["tiers"].items()}
    uplink = 125e6 / 2**20

    assert rows["replicas"] == [2, 4]
    assert rows["MiB sent by the client for 1 MiB, flat"] == [2, 4]
    assert rows["MiB sent by the client for 1 MiB, tree"] == [2, 2]
    assert rows["round trips, stat, flat"] == [1, 1]
    assert rows["round trips, stat, tree"] == [1, 2]
    assert 0 < rows["fops per leaf, create 4 KiB, flat"][1] < rows["fops per leaf, create 4 KiB, tree"][1]
    flat, tree = (rows[f"MiB/s at 1 Gbit/s per host, 8 writers, {shape}"] for shape in ("flat", "tree"))
    assert flat == pytest.approx([uplink / 2, uplink / 4], rel=0.02)
    assert flat[1] < tree[1] < uplink / 2


@pytest.mark.nightly
def test_jobs_table_has_every_job_with_its_bound(tmp_path):
    _, tables = quick_run(tmp_path, "jobs")

    assert {name: row["bound"] for name, row in tables["jobs"].items() if float(row["figure"]) > 0} == {
        "heal the source tree, seconds": "<= 9",
        "scrub the source tree, seconds": "<= 18",
        "copy in the source tree, seconds": "<= 2.5",
        "copy out the source tree, seconds": "",
        "remove the source tree, seconds": "",
        "copy a large file into a tree of 4, MiB/s": ">= 45",
        "heal a nested local mirror, calls per file": "<= 7500",
        "heal a flat local mirror, calls per file": "",
    }


@pytest.mark.soak
def test_jobs_meet_their_bounds_at_full_size():
    assert [row for row in jobs(FULL).rows if row.met is False] == []


@pytest.mark.nightly
def test_served_heal_is_measured_without_its_peers(tmp_path):
    _, tables = quick_run(tmp_path, "served heal", path=str(tmp_path))
    rows = tables["served heal"]

    assert [name for name, row in rows.items() if row["not_run"]] == ["against rsync -a", "against GlusterFS"]
    assert rows["CPU of client + servers"]["ours"]["cpu"][0] > 0


@pytest.mark.nightly
def test_write_behind_and_read_ahead_raise_slow_link_utilization(tmp_path):
    _, tables = quick_run(tmp_path, "slow link")
    shares = {name: int(row["figure"].rstrip("%")) for name, row in tables["slow link"].items()}

    for name in ("write, a server", "read, a server", "write, a local brick and a server"):
        assert 0 < shares[f"{name}, off"] < shares[f"{name}, active"] < 100


@pytest.mark.parametrize("tables", [deployed, maintenance])
def test_deployed_table_names_the_missing_program(tmp_path, monkeypatch, tables):
    monkeypatch.setenv("PATH", str(tmp_path))
    (table,) = tables(QUICK)

    assert [(row.not_run.split()[0], row.met) for row in table.rows] == [("ip", None)]


def test_baseline_must_be_a_checkout(tmp_path):
    with pytest.raises(SystemExit, match="2"):
        main(["--baseline", str(tmp_path)])


def test_cipher_table_has_row_for_each_direction(tmp_path):
    _, tables = quick_run(tmp_path, "features/cipher")

    assert list(tables["features/cipher"]) == ["1 MiB writes", "1 MiB reads"]


def test_recommended_mirror_table_compares_every_call_on_servers_and_counts_syncs():
    table = recommended_mirror(QUICK)

    *calls, create_syncs, mkdir_syncs, wait = table.rows
    assert len({row.name for row in calls}) == 11 + 2
    assert max(float(create_syncs.figure), float(mkdir_syncs.figure)) < 1
    assert all(table.ratio(row) > 0 for row in calls)
    assert float(wait.figure) > 0
