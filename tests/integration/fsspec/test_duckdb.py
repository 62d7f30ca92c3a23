"""DuckDB reads `*.csv` through fsspec while `put` replaces one of the files."""

from contextlib import closing

import duckdb
import fsspec

import volgraph
from tests.support.csv_table import check_queries_beside_put
from tests.support.mirrors import recommended_lines
from tests.support.partitions.cluster import cluster as cluster
from tests.support.partitions.cluster import mirror_spec


def test_query_beside_put_of_another_client_counts_each_row_once(cluster, tmp_path):
    spec = tmp_path / "data.vol"
    spec.write_text(mirror_spec(cluster.ports, *recommended_lines()))
    fs = fsspec.filesystem("volgraph", spec=str(spec))
    with volgraph.open_sync(spec) as vol, closing(fs), duckdb.connect() as db:
        db.register_filesystem(fs)
        check_queries_beside_put(vol, db, f"volgraph://{spec}:/table")
