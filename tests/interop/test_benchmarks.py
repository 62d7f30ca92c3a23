"""With a real GlusterFS installed, every benchmark row that compares with it has a ratio."""

from pathlib import Path

import pytest

from tests.support.benchmarks import quick_run


def test_beside_a_real_glusterfs_every_row_has_its_peer(tmp_path: Path) -> None:
    others = ["names", "afr beside GlusterFS", "paths", "served paths"]
    _, tables = quick_run(tmp_path, "wire", *others)

    for row in (row for table in ("protocol/client", "protocol/server", *others) for row in tables[table].values()):
        if any(program in row["not_run"] for program in ("glusterfsd", "libgfapi")):
            pytest.skip(f"NOT RUN: {row['not_run']}")
        assert row["ratio"] > 0


@pytest.mark.parametrize(("table", "count"), [("cluster paths", 11), ("cluster listings", 2)])
def test_a_volume_of_a_cluster_is_measured_by_both(tmp_path: Path, table: str, count: int) -> None:
    _, tables = quick_run(tmp_path, table)

    for row in (rows := tables[table]).values():
        if row["not_run"]:
            pytest.skip(f"NOT RUN: {row['not_run']}")
        assert row["ratio"] > 0
    assert len(rows) == count
