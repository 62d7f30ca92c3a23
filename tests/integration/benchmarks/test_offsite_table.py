"""The table of the off-site copy has every row."""

from tests.support.benchmarks import quick_run


def test_the_writer_the_catching_up_and_the_requests_are_measured(tmp_path):
    _, tables = quick_run(tmp_path, "offsite")
    rows = list(tables["offsite"].values())

    assert [bool(row["ours"]) for row in rows] == [True, True, True, False, False, False]
    assert rows[3]["not_run"]
    assert [row["met"] for row in rows[4:]] == [True, True]
