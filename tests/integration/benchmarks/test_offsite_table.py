"""The table of the off-site copy has every row."""

import pytest

from tests.support.benchmarks import quick_run


@pytest.mark.nightly
def test_offsite_table_measures_writer_catch_up_and_requests(tmp_path):
    _, tables = quick_run(tmp_path, "offsite")
    rows = list(tables["offsite"].values())

    assert [bool(row["ours"]) for row in rows] == [True, True, True, False, False, False]
    assert rows[3]["not_run"]
    assert [row["met"] for row in rows[4:]] == [True, True]
