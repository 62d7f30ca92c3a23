"""DuckDB reads `*.csv` in a mount while another client's `put` replaces one of the files."""

import duckdb
import pytest

import volgraph
from tests.support.csv_table import check_queries_beside_put
from tests.support.gluster.mounts import stack_mounted

pytestmark = pytest.mark.usefixtures("on_tmpfs")


@pytest.mark.parametrize("stack", ["recommended disks", "recommended servers"])
def test_query_beside_put_counts_each_row_once(tmp_path, stack):
    with stack_mounted(stack, tmp_path) as mount, volgraph.open_sync(mount.spec) as vol, duckdb.connect() as db:
        check_queries_beside_put(vol, db, mount.path / "table")
