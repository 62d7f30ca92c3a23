"""The table `sweep` times every interface, checks the work, and fails if a row does."""

import json
from random import Random

import pytest

from benchmarks.__main__ import main
from benchmarks.sweep import inputs, table
from benchmarks.sweep.processes import Usage
from benchmarks.sweep.worker import Sample
from benchmarks.sweep.workloads import WORKLOADS
from tests.support.cases import nightly, soak
from tests.support.paths import ROOT

BROKEN = """
from volgraph.sync.volume import VolumeSync
VolumeSync.utime = lambda volume, path, times: None
"""


@pytest.fixture
def sweep(tmp_path, monkeypatch):
    """Return a function that runs the table, and returns its exit status and its rows by name."""
    monkeypatch.setattr("logging.disable", lambda level: None)

    def run(*arguments):
        (bricks := tmp_path / "bricks").mkdir()
        status = main(["--quick", "--only=sweep", f"--directory={bricks}", f"--json={tmp_path}/rows", *arguments])
        assert not any(bricks.iterdir())
        (only,) = json.loads((tmp_path / "rows").read_text())
        return status, {row["name"]: row for row in only["rows"]}

    return run


@pytest.mark.parametrize(
    ("layout", "pattern"),
    [
        ("served-2", "async: put|file: readline$|fsspec: du|path: rglob$|command: tree|trash: list"),
        nightly("local-3", "."),
        soak("local-2", "."),
        soak("served-3", "."),
        soak("served-2", "."),
    ],
)
def test_rows_pass_their_checks_and_count_syncs_and_messages(sweep, layout, pattern):
    status, rows = sweep(f"--layout={layout}", f"--rows={pattern}")

    assert status == 0
    assert all(row["not_run"] or row["ours"]["cpu"][0] > 0 for row in rows.values())
    put = rows["async: put"]["columns"]
    assert put["syncs"] >= 2
    assert bool(put["messages"]) == layout.startswith("served")


def test_work_that_was_not_done_fails_the_row_and_the_command(sweep, tmp_path, capsys):
    (tmp_path / "volgraph").symlink_to(ROOT / "volgraph")
    (tmp_path / "sitecustomize.py").write_text(BROKEN)
    status, rows = sweep("--layout=local-2", "--rows=blocking: (stat$|utime)", f"--baseline={tmp_path}")

    assert status == 1
    assert "FAILED in sweep, local-2: blocking: utime: the baseline's plain mirror" in capsys.readouterr().out
    assert "3 entries differ" in rows["blocking: utime"]["failure"]
    assert rows["blocking: stat"]["columns"]["/ plain"] > 0


def test_turns_alternate_and_ratios_divide_by_each_contender(sweep, tmp_path, monkeypatch):
    order = []

    def measure(checkout, request, seconds):
        order.append(name := "ours" if checkout._path == ROOT else request.mirror)
        cpu = {"ours": request.count, "plain": 10, "recommended": 40}[name]
        return Sample(Usage(1, cpu, 0, 0), Usage(1, 2, 0, 0), "")

    monkeypatch.setattr(table.Checkout, "measure", measure)
    (tmp_path / "volgraph").symlink_to(ROOT / "volgraph")
    _, rows = sweep("--layout=local-3", "--rows=async: put", "--items=2,20", "--turns=2", f"--baseline={tmp_path}")

    assert " ".join(order) == "ours plain ours recommended recommended ours plain ours"
    ratios = {"/ floor": 10, "growth": 10, "/ plain": 2, "/ recommended": 0.5}
    assert ratios.items() < rows["async: put"]["columns"].items()


@pytest.mark.parametrize("generate", dict.fromkeys(each.generate for each in WORKLOADS.values()))
def test_inputs_depend_only_on_the_seed(generate):
    assert generate(Random(1), 3) == generate(Random(1), 3) != generate(Random(2), 3)


def test_every_move_leaves_its_directory():
    entries = inputs.tree(Random(1), 100).entries

    assert not any(entry.path == entry.target for entry in entries)
