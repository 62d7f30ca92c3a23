"""The table `recovery` measures its events on real servers, and leaves nothing behind."""

import tempfile
from unittest.mock import Mock

import pytest

from benchmarks import chart
from benchmarks.deployed import recovery
from benchmarks.measure import QUICK


@pytest.fixture(autouse=True)
def workdir(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def skip_unless_runnable():
    if obstacle := recovery._obstacle(files=1):
        pytest.skip(f"NOT RUN: {obstacle}")


def test_command_prints_chosen_event_and_removes_its_volume(tmp_path, capsys):
    skip_unless_runnable()
    recovery.main(["--quick", "--files", "20", "--layout", "one", "--events", "power-cut"])

    *_, undisturbed, event = capsys.readouterr().out.splitlines()
    assert undisturbed.startswith("20 in 1: no fault ")
    name, _, _, syncs, *_ = event.removeprefix("20 in 1: ").split()
    assert name == "power-cut"
    assert int(syncs.replace(",", "")) > 0
    assert not any(tmp_path.iterdir())


@pytest.mark.nightly
def test_table_has_every_event():
    skip_unless_runnable()
    (table,) = recovery.recovery(QUICK)

    assert [row.name.partition(": ")[2] for row in table.rows if row.figure] == ["event", "no fault", *recovery.EVENTS]


def test_json_has_the_growth_from_the_smallest_volume(tmp_path, monkeypatch):
    def cost(site, puts=1):
        return recovery.Cost(1, 1, 1, 1, puts, 1, seconds=site.files + 40_000)

    monkeypatch.setattr(recovery, "Site", lambda stack, checkout, files, directories: Mock(files=files))
    monkeypatch.setattr(recovery, "EVENTS", dict.fromkeys(recovery.EVENTS, cost))
    monkeypatch.setattr(recovery, "_undisturbed", cost)
    monkeypatch.setattr(recovery, "_obstacle", lambda files: "")
    recovery.main(["--json", str(tmp_path / "recovery.json")])

    ratios = chart.read_ratios(tmp_path / "recovery.json")
    rows = [f"200,000 against 20,000 in many: {event}" for event in ("restart", "power-cut", "new-disk")]
    assert [ratios[recovery.RECOVERY, row] for row in rows] == [4, 4, 4]


def test_table_names_missing_privilege(monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    (table,) = recovery.recovery(QUICK)

    assert [row.not_run.partition(",")[0] for row in table.rows] == ["", "needs root"]


@pytest.mark.parametrize("arguments", [["--events", "crash,flood"], ["--layout", "few"], ["--files", "0"]])
def test_command_refuses_bad_selection(arguments):
    with pytest.raises(SystemExit, match="2"):
        recovery.main(arguments)
