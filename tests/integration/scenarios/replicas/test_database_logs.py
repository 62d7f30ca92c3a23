"""A heal warns if it puts an SQLite log beside a database that was changed on the other replica."""

from pathlib import Path

import pytest

from tests.support.scenarios.disk_mirrors import healed_files, open_disk_mirror, unmounted, write_replicated


def warnings_about(name: str, caplog: pytest.LogCaptureFixture) -> int:
    return sum(record.levelname == "WARNING" and name in record.getMessage() for record in caplog.records)


@pytest.mark.parametrize(("log", "full"), [("db-wal", False), ("db-journal", True)])
@pytest.mark.parametrize("change", ["transaction", "overwrite", "replacement"])
def test_heal_warns_of_log_from_other_replica(a: Path, b: Path, caplog, log: str, full: bool, change: str) -> None:
    write_replicated(a, b, db=b"old")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        if change == "replacement":
            vol.unlink("/db")
        elif change == "transaction":
            vol.write_bytes(f"/{log}", b"log of a")
            vol.unlink(f"/{log}")
        vol.write_bytes("/db", b"newer")
    with unmounted(a):
        write_replicated(a, b, **{log: b"log of b"})
    assert healed_files(a, b, full=full) == {"db": b"newer", log: b"log of b"}
    assert warnings_about(f"/{log}", caplog) == 1


def test_heal_copies_matching_log_without_warning(a: Path, b: Path, caplog) -> None:
    changes = {"db": b"newer", "db-wal": b"log", "travel-journal": b"text", "-wal": b"text"}
    write_replicated(a, b, db=b"old")
    with unmounted(b):
        write_replicated(a, b, **changes)
    with unmounted(a):
        write_replicated(a, b, other=b"other")
    assert healed_files(a, b) == {**changes, "other": b"other"}
    assert warnings_about("-wal", caplog) == warnings_about("-journal", caplog) == 0
