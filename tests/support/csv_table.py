"""Checks that DuckDB reads each row of a table of CSV files once, while `put` replaces one of them."""

from concurrent.futures import ThreadPoolExecutor

ROWS = 20_000
PADDING = b"x" * 60  # a file is larger than the buffer of a put, so its temporary file has rows too
REPLACEMENTS = 5


def rows(day, edition):
    """All editions have one size: through fsspec, DuckDB asks for the size by path after it has opened the file."""
    return b"day,edition,padding\n" + b"%s,%3d,%s\n" % (day.encode(), edition, PADDING) * ROWS


def check_queries_beside_put(vol, db, directory):
    """Create `/table` in a sync volume, and query it in the DuckDB connection `db`, which knows it as `directory`."""

    def query():
        return db.sql(f"select day, edition, count(*) from '{directory}/*.csv' group by all order by all").fetchall()

    def table(edition):
        return [("monday", 0, ROWS), ("tuesday", edition, ROWS)]

    def source_that_queries():
        yield rows("tuesday", 1)
        assert query() == table(0)

    vol.mkdir("/table")
    for day in ("monday", "tuesday"):
        vol.put(f"/table/{day}.csv", rows(day, 0))
    vol.put("/table/tuesday.csv", source_that_queries())
    assert query() == table(1)

    # One put at a time: the kernel repeats an open only once, so a mount gives ESTALE if two puts overtake it.
    with ThreadPoolExecutor(1) as thread:
        for edition in range(2, REPLACEMENTS + 1):
            put = thread.submit(vol.put, "/table/tuesday.csv", rows("tuesday", edition))
            while not put.done():
                assert query() in (table(edition - 1), table(edition))
            put.result()
            assert query() == table(edition)
