"""An SQLite database and its log are one conflict if the replicas were used separately."""

import errno
import os
import shlex
import sqlite3
import tempfile
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

import volgraph
from tests.support.rules import blame_mirror
from tests.support.scenarios.disk_mirrors import (
    common_files,
    files,
    healed_files,
    open_disk_mirror,
    unmounted,
    write_replicated,
)
from volgraph.admin.encoding import report_as_json, report_from_json
from volgraph.cli.main import main
from volgraph.testing.in_place import write_in_place
from volgraph.testing.sweeps.injection import OK, FaultInjector, failing
from volgraph.translators import Posix
from volgraph.translators.common.cluster import database_of


def download(vol, name: str, local: Path) -> dict[str, bytes]:
    found = {
        each: vol.read_bytes(f"/{each}") for each in vol.listdir("/") if database_of(each.encode()) == name.encode()
    }
    for each, data in found.items():
        (local / each).write_bytes(data)
    return found


def commit(vol, row: str | None, killed: bool = False, mode: str = "wal") -> None:
    """Run SQLite on a local copy, and apply its changes to the volume. If `killed`, its log stays behind."""
    with tempfile.TemporaryDirectory() as directory:
        local = Path(directory)
        before = download(vol, "app.db", local)
        with closing(sqlite3.connect(local / "app.db", isolation_level=None)) as db:
            db.executescript(f"pragma synchronous=off; pragma journal_mode={mode}; create table if not exists t(who)")
            if row:
                db.execute("insert into t values(?)", (row,))
            if killed and mode == "delete":  # a transaction that has spilled into the database
                db.executescript("pragma cache_size=1; begin; insert into t values(zeroblob(100000))")
            running = files(local)
        after = running if killed else files(local)
    for name, data in (running | after).items():
        if before.get(name) != data:
            vol.write_bytes(f"/{name}", data)
    for name in (before | running).keys() - after.keys():
        vol.unlink(f"/{name}")


def rows(vol, name: str = "app.db") -> set[str]:
    with tempfile.TemporaryDirectory() as directory:
        download(vol, name, Path(directory))
        return local_rows(Path(directory, name))


def local_rows(path: Path) -> set[str]:
    with closing(sqlite3.connect(path)) as db:
        assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
        return {who for (who,) in db.execute("select who from t")}


def printed_versions(a: Path, b: Path, tmp_path: Path, capsys) -> list[set[str]]:
    """Run each `cp` command that `heal --info` prints, and return the rows that it yields."""
    bricks = [f"volume {each.name}\ntype storage/posix\noption directory {each}\nend-volume\n" for each in (a, b)]
    (spec := tmp_path / "m.vol").write_text(
        "".join(bricks) + "volume mirror\ntype cluster/afr\nsubvolumes a b\nend-volume"
    )
    assert main(["heal", "--info", f"{spec}:/app.db"])
    found = []
    for line in capsys.readouterr().out.splitlines():
        if words := shlex.split(line.partition("volgraph cp ")[2]):
            directory = tempfile.mkdtemp(dir=tmp_path)
            assert main(["cp", *words[:-1], directory]) == 0
            found.append(local_rows(Path(directory, "app.db")))
    return found


def diverge(a: Path, b: Path, killed: str, mode: str = "wal") -> None:
    """Commit a row on both replicas, and then on each. `killed` names the commits that leave their log."""
    with open_disk_mirror(a, b) as vol:
        commit(vol, "both", "both" in killed.split(), mode)
    for row, offline in (("a", b), ("b", a)):
        with unmounted(offline), open_disk_mirror(a, b) as vol:
            commit(vol, row, row in killed.split(), mode)


def directly(disk: Path) -> SimpleNamespace:
    """Return a brick's directory for `commit`. Its writes are dated a minute ahead, in place of a wait."""

    def write_bytes(path: str, data: bytes) -> None:
        (disk / path[1:]).write_bytes(data)
        os.utime(disk / path[1:], (time.time() + 60,) * 2)

    return SimpleNamespace(
        listdir=lambda _: os.listdir(disk),
        read_bytes=lambda path: (disk / path[1:]).read_bytes(),
        write_bytes=write_bytes,
        unlink=lambda path: (disk / path[1:]).unlink(),
    )


def use_b_directly(a: Path, b: Path, killed: str, mode: str = "wal") -> None:
    """Like `diverge`, but the commit on b bypasses the volume."""
    with open_disk_mirror(a, b) as vol:
        commit(vol, "both", "both" in killed.split(), mode)
    with unmounted(b), open_disk_mirror(a, b) as vol:
        commit(vol, "a", "a" in killed.split(), mode)
    commit(directly(b), "b", "b" in killed.split(), mode)


def conflict_names(report) -> list[str]:
    return [os.fsdecode(conflict.name) for item in report.split_brain for conflict in item.conflicts]


@pytest.mark.parametrize(("winner", "loser"), ["ab", "ba"])
@pytest.mark.parametrize(
    ("killed", "mode"), [("a", "wal"), ("a b", "wal"), ("both a", "wal"), ("both a b", "wal"), ("a", "delete")]
)
def test_diverged_database_is_one_conflict_and_both_versions_survive(a, b, killed, mode, winner, loser) -> None:
    diverge(a, b, killed, mode)
    before = files(a), files(b)
    with open_disk_mirror(a, b) as vol:
        for full in (False, True):
            with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO):
                rows(vol)
            assert len(conflict_names(vol.pending())) == 1
            assert len(conflict_names(vol.heal(full=full))) == 1
            assert (files(a), files(b)) == before
        assert vol.status().conflicts == 1
        assert vol.heal("/app.db", resolve=f"source={winner}").clean
        (saved,) = [name for name in vol.listdir("/") if ".db.conflict-" in name and name[-1].isdigit()]
        assert (rows(vol), rows(vol, saved)) == ({"both", winner}, {"both", loser})
        assert not list(vol.pending().items)
    kept = {
        name: data
        for name, data in common_files(a, b).items()
        if name.startswith("app.db") and ".conflict-" not in name
    }
    assert kept == before["ab".index(winner)]


@pytest.mark.parametrize("killed", ["a", "b", "both a b"])
def test_newest_with_discard_keeps_one_whole_version(a, b, killed) -> None:
    diverge(a, b, killed)
    newest = files(b)
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(resolve="newest", discard=True).clean
    assert common_files(a, b) == newest


@pytest.mark.parametrize(("killed", "mode"), [("a", "wal"), ("both a b", "wal"), ("a", "delete")])
def test_printed_commands_copy_whole_versions(a, b, killed, mode, tmp_path, capsys) -> None:
    diverge(a, b, killed, mode)
    assert printed_versions(a, b, tmp_path, capsys) == [{"both", "a"}, {"both", "b"}]


@pytest.mark.parametrize(("winner", "loser"), ["ab", "ba"])
@pytest.mark.parametrize(
    ("killed", "mode"), [("a", "wal"), ("b", "wal"), ("a b", "wal"), ("both b", "wal"), ("b", "delete")]
)
def test_database_that_was_used_directly_on_a_brick_is_one_conflict(a, b, killed, mode, winner, loser) -> None:
    use_b_directly(a, b, killed, mode)
    with open_disk_mirror(a, b) as vol:
        assert len(conflict_names(vol.heal())) == 1
        assert vol.heal("/app.db", resolve=f"source={winner}").clean
        (saved,) = [name for name in vol.listdir("/") if ".db.conflict-" in name and name[-1].isdigit()]
        assert (rows(vol), rows(vol, saved)) == ({"both", winner}, {"both", loser})
    assert healed_files(a, b, full=True)


def test_printed_command_includes_a_log_without_gfid(a, b, tmp_path, capsys) -> None:
    use_b_directly(a, b, "a")
    commit(directly(b), "later", killed=True)
    assert printed_versions(a, b, tmp_path, capsys) == [{"both", "a"}, {"both", "b", "later"}]


def test_log_does_not_come_back_beside_a_database_that_was_checkpointed_directly(a, b) -> None:
    with open_disk_mirror(a, b) as vol:
        commit(vol, "both", killed=True)
    commit(directly(b), "b")
    with open_disk_mirror(a, b) as vol:
        assert conflict_names(vol.heal(full=True)) == ["app.db"]
        assert vol.heal(resolve="source=b").clean
        assert rows(vol) == {"both", "b"}


def test_database_that_was_added_directly_with_its_log_is_no_conflict(a, b) -> None:
    write_replicated(a, b)
    commit(directly(b), "b", killed=True)
    added = files(b)
    assert healed_files(a, b, full=True) == added


def test_outdated_stamps_alone_make_no_conflict(a, b) -> None:
    write_replicated(a, b, x=b"old", y=b"old")
    for path in (a / "x", a / "y", b / "x", b / "y"):
        os.utime(path, (10**9, 10**9))
    with unmounted(b):
        write_replicated(a, b, **{"x": b"newer", "x-wal": b"log", "y-wal": b"log"})
    current = files(a)
    assert healed_files(a, b) == current


def test_files_of_a_conflict_reach_another_process(a, b) -> None:
    diverge(a, b, "a")
    with open_disk_mirror(a, b) as vol:
        (item,) = report_from_json(report_as_json(vol.pending())).split_brain
    assert item.conflicts[0].files == {"a": (b"app.db", b"app.db-wal"), "b": (b"app.db",)}


def test_favorite_child_policy_resolves_whole_database(a, b) -> None:
    diverge(a, b, "b")
    with open_disk_mirror(a, b, favorite_child_policy="mtime") as vol:
        assert vol.heal().clean
        assert rows(vol) == {"both", "b"}


@pytest.mark.parametrize("change", ["remove", "rename", "replace"])
def test_log_keeps_its_database_if_other_replica_changed_the_entry(a, b, change) -> None:
    with open_disk_mirror(a, b) as vol:
        commit(vol, "both")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        commit(vol, "a", killed=True)
    with unmounted(a), open_disk_mirror(a, b) as vol:
        commit(vol, "b")
        vol.unlink("/app.db") if change == "remove" else vol.rename("/app.db", "/old.db")
        if change == "replace":
            commit(vol, "new")
    with open_disk_mirror(a, b) as vol:
        assert conflict_names(vol.heal()) == ["app.db"]
        assert vol.heal(resolve="source=a").clean
        assert rows(vol) == {"both", "a"}
        assert change == "remove" or {"both", "b"} in [
            rows(vol, name) for name in vol.listdir("/") if name.startswith("old")
        ]
    assert healed_files(a, b, full=True)


def test_database_moved_to_another_directory_is_not_overwritten_beside_its_log(a, b) -> None:
    with open_disk_mirror(a, b) as vol:
        for name in ("/one", "/two"):
            vol.mkdir(name)
            vol.write_bytes(f"{name}/db", b"old")
    with unmounted(b):
        write_replicated(a, b, **{"one/db-wal": b"log", "two/db-wal": b"log"})
    with unmounted(a), open_disk_mirror(a, b) as vol:
        for old, new in (("/one/db", "/two/moved"), ("/two/db", "/one/moved")):
            vol.write_bytes(old, b"newer")
            vol.rename(old, new)
    with open_disk_mirror(a, b) as vol:
        vol.heal("/one")
        assert conflict_names(vol.heal(full=True)).count("db") == 2
    assert files(a)["one/db"] == files(a)["two/db"] == b"old"


@pytest.mark.parametrize("fop", ["create", "writev"])
def test_one_history_of_which_each_replica_missed_a_part_is_no_conflict(a, b, fop) -> None:
    write_replicated(a, b, db=b"old", **({} if fop == "create" else {"db-wal": b"old"}))
    with unmounted(b):
        write_replicated(a, b, db=b"newer")
    full = FaultInjector("a", [Posix("disk", directory=a)])
    with volgraph.open_sync(blame_mirror("mirror", [full, Posix("b", directory=b)], self_heal_daemon=False)) as vol:
        full.decide = lambda moment: failing(errno.ENOSPC) if moment.fop == fop else OK
        vol.write_bytes("/db-wal", b"its log")
        full.decide = lambda moment: OK
        assert files(a).get("db-wal") != b"its log"
        assert (vol.read_bytes("/db"), vol.read_bytes("/db-wal")) == (b"newer", b"its log")
    assert healed_files(a, b) == {"db": b"newer", "db-wal": b"its log"}


def test_log_is_refused_if_only_a_stale_replica_can_create_it(a, b) -> None:
    write_replicated(a, b, db=b"old")
    with unmounted(b):
        write_replicated(a, b, db=b"newer")
    full = FaultInjector("a", [Posix("disk", directory=a)])
    with volgraph.open_sync(blame_mirror("mirror", [full, Posix("b", directory=b)], self_heal_daemon=False)) as vol:
        full.decide = lambda moment: failing(errno.ENOSPC) if moment.fop in ("create", "inodelk") else OK
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO):
            vol.write_bytes("/db-wal", b"its log")
    assert healed_files(a, b) == {"db": b"newer"}


@pytest.mark.parametrize("is_renamed", [False, True])
def test_source_may_be_the_replica_that_removed_or_renamed_the_database(a, b, is_renamed) -> None:
    write_replicated(a, b, **{"x": b"old", "x-wal": b"old log"})
    with unmounted(b), open_disk_mirror(a, b) as vol:
        write_in_place(vol, "/x", b"newer")
        for suffix in ("", "-wal"):
            vol.rename(f"/x{suffix}", f"/y{suffix}") if is_renamed else vol.unlink(f"/x{suffix}")
    with unmounted(a):
        write_replicated(a, b, **{"x-wal": b"log of b"})
    winner = files(a)
    with open_disk_mirror(a, b) as vol:
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO):
            vol.read_bytes("/y-wal" if is_renamed else "/x-wal")
        assert vol.heal(resolve="source=a").clean
    assert common_files(a, b) == {**winner, "x.conflict-b": b"old", "x.conflict-b-wal": b"log of b"}


def test_database_that_other_replica_only_read_is_no_conflict(a, b) -> None:
    with open_disk_mirror(a, b) as vol:
        commit(vol, "both")
    with unmounted(b), open_disk_mirror(a, b) as vol:
        commit(vol, "a", killed=True)
    with unmounted(a), open_disk_mirror(a, b) as vol:
        commit(vol, None)
    with open_disk_mirror(a, b) as vol:
        assert rows(vol) == {"both", "a"}
        assert vol.heal().clean
        assert rows(vol) == {"both", "a"}


def test_names_that_only_resemble_logs_are_merged(a, b) -> None:
    changes = {"travel-journal": b"text", "-wal": b"text", "..-wal": b"text", "x" * 255: b"text"}
    write_replicated(a, b, **{"x" * 255: b"old"})
    with unmounted(b):
        write_replicated(a, b, **changes)
    with unmounted(a):
        write_replicated(a, b, other=b"other")
    assert healed_files(a, b) == {**changes, "other": b"other"}


@pytest.mark.parametrize(
    ("on_a", "on_b", "remarks"),
    [("new", "other", 1), ("x", "y", 1), ("x", "new", 1), ("new", "d/new", 0), ("x", "d/x", 0)],
)
def test_heal_reports_directory_with_changes_from_both_replicas(a, b, on_a, on_b, remarks) -> None:
    with open_disk_mirror(a, b) as vol:
        vol.mkdir("/d")
    write_replicated(a, b, **dict.fromkeys(["x", "y", "d/x"], b"old"))
    for name, offline in ((on_a, b), (on_b, a)):
        with unmounted(offline):
            write_replicated(a, b, **{name: b"changed"})
    with open_disk_mirror(a, b) as vol:
        report = vol.heal()
    assert report.clean
    assert len([item for item in report.healed if item.reason]) == remarks
