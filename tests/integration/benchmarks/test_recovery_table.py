"""The table `recovery` measures its events on real servers, and leaves nothing behind."""

import tempfile

import pytest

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


def test_table_names_missing_privilege(monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    (table,) = recovery.recovery(QUICK)

    assert [row.not_run.partition(",")[0] for row in table.rows] == ["", "needs root"]


@pytest.mark.parametrize("arguments", [["--events", "crash,flood"], ["--layout", "few"], ["--files", "0"]])
def test_command_refuses_bad_selection(arguments):
    with pytest.raises(SystemExit, match="2"):
        recovery.main(arguments)
