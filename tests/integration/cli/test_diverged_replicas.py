"""A mirror that was used with each replica while the other was offline.

An object that was replaced on one and modified on the other is a conflict. Clients cannot read the possibly stale
version, and resolving yields one complete version.
"""

import errno
import logging
import os
import re
import shlex
from contextlib import contextmanager

import pytest

import volgraph
from tests.support.mirror_kinds import PAIR
from tests.support.status import printed_commands
from volgraph.admin import admin_of
from volgraph.cli.main import main
from volgraph.graph import ROOT_GFID, Call, Loc
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.blame.heal import conflict_copies


def write_blame_pair(directory):
    PAIR.make_directories(directory)
    (directory / "mirror.vol").write_text(PAIR.disk_volfile())
    return str(directory / "mirror.vol")


@pytest.fixture
def spec(tmp_path):
    spec = write_blame_pair(tmp_path)
    with volgraph.open_sync(spec) as vol:
        write_in_place(vol, "/file", b"start")
        vol.makedirs("/table/part")
        write_in_place(vol, "/table/part/0", b"start")
        vol.write_bytes("/table/1", b"start")
    return spec


@pytest.fixture
def alone(spec, tmp_path):
    @contextmanager
    def opened(disk):
        other = tmp_path / "ab".replace(disk, "")
        other.rename(tmp_path / "away")
        with volgraph.open_sync(spec) as vol:
            yield vol
        (tmp_path / "away").rename(other)

    return opened


def contents(path):
    if path.is_file():
        return path.read_bytes()
    return {str(each.relative_to(path)): each.read_bytes() for each in path.rglob("*") if each.is_file()}


def replace_file(vol, day):
    vol.write_bytes("/new", day)
    vol.rename("/new", "/file")


def write_file(vol, day):
    write_in_place(vol, "/file", day)


def replace_table(vol, day):
    vol.rmtree("/table")
    vol.mkdir("/table")
    vol.write_bytes("/table/all", day)


def write_part(vol, day):
    write_in_place(vol, "/table/part/0", day)


def add_part(vol, day):
    vol.write_bytes("/table/part/2", day)


HISTORIES = [
    ("file", replace_file, write_file),
    ("table", replace_table, write_part),
    ("table", replace_table, add_part),
    ("table", replace_table, replace_table),
]


@pytest.mark.parametrize("winner", "ab")
@pytest.mark.parametrize("other_names", [False, True], ids=["only this", "other names too"])
@pytest.mark.parametrize(("name", "on_a", "on_b"), HISTORIES)
def test_replace_versus_modify_conflict_resolves_to_one_complete_version(
    spec, alone, tmp_path, capsys, name, on_a, on_b, other_names, winner
):
    with alone("a") as vol:
        on_a(vol, b"monday")
    with alone("b") as vol:
        on_b(vol, b"tuesday")
        if other_names:
            vol.write_bytes("/other", b"other")
    versions = {disk: contents(tmp_path / disk / name) for disk in "ab"}
    capsys.readouterr()

    assert main(["heal", "--info", spec]) == 1
    output = capsys.readouterr().out
    assert f"conflict     /{name} " in output
    with volgraph.open_sync(spec) as vol:
        assert name in vol.listdir("/")
        with pytest.raises(OSError, match="the copies differ") as refused:
            vol.stat(f"/{name}")
    assert refused.value.errno == errno.EIO
    assert (main(["heal", spec]), main(["heal", spec]), main(["status", "--check", spec])) == (1, 1, 1)
    assert {disk: contents(tmp_path / disk / name) for disk in "ab"} == versions

    *to_read, _ = shlex.split(output.partition("to read a version first, run: volgraph ")[2].splitlines()[0])
    assert main([*to_read, str(tmp_path / "read")]) == 0
    assert contents(tmp_path / "read") == versions["a"]

    assert main(["resolve", f"{spec}:/{name}", f"source={winner}"]) == 0
    assert main(["heal", spec]) == 0
    lost = b"tuesday" if winner == "a" else b"monday"
    for disk in "ab":
        assert contents(tmp_path / disk / name) == versions[winner]
        (conflict_copy,) = map(contents, (tmp_path / disk).glob(f"{name}.conflict-*"))
        assert lost == conflict_copy or lost in conflict_copy.values()


def test_newest_rule_prefers_modified_file_over_older_replacement(spec, alone, tmp_path):
    with alone("a") as vol:
        replace_file(vol, b"monday")
        vol.utime("/file", (1e9, 1e9))
    with alone("b") as vol:
        write_file(vol, b"tuesday")

    assert main(["resolve", "--discard", f"{spec}:/file", "newest"]) == 0

    assert [contents(each) for disk in "ab" for each in (tmp_path / disk).glob("file*")] == [b"tuesday"] * 2


@pytest.mark.parametrize(
    ("name", "changed", "now"), [("file", "/file", "/old"), ("table", "/table/part/0", "/old/part/0")]
)
def test_modification_follows_object_renamed_on_other_replica(spec, alone, name, changed, now):
    with alone("a") as vol:
        vol.rename(f"/{name}", "/old")
        vol.write_bytes(f"/{name}", b"monday")
    with alone("b") as vol:
        write_in_place(vol, changed, b"tuesday")

    with volgraph.open_sync(spec) as vol:
        assert vol.read_bytes(f"/{name}") == b"monday"
    assert main(["heal", spec]) == 0
    with volgraph.open_sync(spec) as vol:
        assert (vol.read_bytes(f"/{name}"), vol.read_bytes(now)) == (b"monday", b"tuesday")


def test_changes_to_different_paths_merge_without_conflict(spec, alone, tmp_path):
    with alone("a") as vol:
        replace_table(vol, b"monday")
    with alone("b") as vol:
        write_file(vol, b"tuesday")

    assert main(["cp", "-r", f"{spec}:/table", str(tmp_path / "read")]) == main(["heal", spec]) == 0

    assert contents(tmp_path / "read") == contents(tmp_path / "b" / "table") == {"all": b"monday"}


def test_lookup_does_not_scan_replaced_tree_of_stale_replica(spec, alone, tmp_path, monkeypatch):
    with alone("a") as vol:
        old = vol._portal.call(vol.graph.top.lookup, Call(), Loc(parent=ROOT_GFID, name=b"table")).iatt.gfid
        replace_table(vol, b"monday")
    (tmp_path / "quiet.vol").write_text(
        (tmp_path / spec).read_text().replace("  subvolumes", "  option self-heal-daemon off\n  subvolumes")
    )

    with volgraph.open_sync(tmp_path / "quiet.vol") as vol:
        listed, readdirp = [], vol.graph.node("b").readdirp

        def watched(call, fd, *more):
            listed.append(fd.gfid)
            return readdirp(call, fd, *more)

        monkeypatch.setattr(vol.graph.node("b"), "readdirp", watched)
        assert vol.read_bytes("/table/all") == b"monday"
        assert old not in listed
        vol._portal.call(vol.graph.top.heal)
        assert old in listed


def test_out_of_band_edit_is_saved_and_logged_as_conflict(spec, alone, tmp_path, caplog):
    with alone("a") as vol:
        replace_file(vol, b"monday")
    (tmp_path / "b" / "file").write_bytes(b"by hand")

    with caplog.at_level(logging.WARNING), volgraph.open_sync(spec) as vol:
        vol._portal.call(vol.graph.top.heal)
        assert vol.read_bytes("/file") == b"monday"

    assert "b had another version of 'file', saved as 'file.conflict-b-" in caplog.text


def files_of(spec):
    with volgraph.open_sync(spec) as vol:
        paths = [os.path.join(directory, name) for directory, _, names in vol.walk("/") for name in names]
        return {path: vol.read_bytes(path) for path in paths}


def test_winning_directory_stays_complete_against_one_renamed_over_it(spec, alone):
    with volgraph.open_sync(spec) as vol:
        vol.mkdir("/next")
        vol.write_bytes("/next/page", b"next")
    before = files_of(spec)
    with alone("a") as vol:
        vol.rmtree("/table")
        vol.rename("/next", "/table")
    with alone("b") as vol:
        add_part(vol, b"tuesday")

    assert main(["resolve", f"{spec}:/table", "source=b"]) == 0

    assert files_of(spec) == before | {"/table/part/2": b"tuesday"}


@pytest.mark.parametrize("flags", [[], ["--discard"]])
def test_discarding_losing_directory_keeps_file_moved_into_it(spec, alone, flags):
    with alone("a") as vol:
        replace_table(vol, b"monday")
        write_file(vol, b"monday")
    with alone("b") as vol:
        vol.rename("/file", "/table/part/file")

    assert (main(["heal", spec]), main(["versions", spec])) == (1, 0)
    assert main(["resolve", *flags, f"{spec}:/table", "source=a"]) == 0
    assert main(["versions", "--discard", spec]) == 0

    assert files_of(spec) == {"/file": b"monday", "/table/all": b"monday"}


def test_printed_resolve_commands_work_for_nested_conflicts(spec, alone, capsys):
    with volgraph.open_sync(spec) as vol:
        vol.mkdir("/notes")
        vol.write_bytes("/notes/one", b"start")
    with alone("a") as vol:
        write_in_place(vol, "/notes/one", b"monday")
        replace_table(vol, b"monday")
    with alone("b") as vol:
        write_in_place(vol, "/notes/one", b"tuesday")
        vol.rename("/notes", "/table/notes")
    main(["heal", spec])
    commands = re.findall(r"volgraph (resolve .* source=a)", capsys.readouterr().out)

    assert [main(shlex.split(command)) for command in commands] == [0, 0]

    assert files_of(spec)["/notes/one"] == b"monday"


def can_serve_alone(alone, disk, tmp_path):
    try:
        with alone(disk):
            return True
    except OSError as error:
        (tmp_path / "away").rename(tmp_path / "ab".replace(disk, ""))
        if "lacks changes" not in str(error):
            raise
        return False


@pytest.mark.parametrize("change", [write_file, replace_file])
@pytest.mark.parametrize("conflict", [None, add_part, write_part, replace_table])
def test_mutually_stale_replicas_cannot_serve_alone_until_healed(spec, alone, tmp_path, change, conflict):
    """A conflict that remains after the heal quarantines neither replica."""
    with alone("a") as vol:
        change(vol, b"monday")
        conflict and conflict(vol, b"monday")
    with alone("b") as vol:
        vol.write_bytes("/other", b"tuesday")
        conflict and conflict(vol, b"tuesday")

    assert main(["status", "--check", spec]) == 1
    main(["heal", "--info", spec])  # unlike status, any other command records what it has seen
    assert [can_serve_alone(alone, disk, tmp_path) for disk in "ab"] == [False, False]

    assert main(["heal", spec]) == main(["status", "--check", spec]) == (conflict is not None)
    assert [can_serve_alone(alone, disk, tmp_path) for disk in "ab"] == [True, True]


@pytest.mark.parametrize("first", ["log", "file", "table"])
def test_resolve_affects_only_the_given_path(spec, alone, capsys, first):
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/log", b"start")
    for disk, day in (("a", b"monday"), ("b", b"tuesday")):
        with alone(disk) as vol:
            write_in_place(vol, "/log", day)
            replace_file(vol, day)
            replace_table(vol, day)

    assert main(["heal", spec]) == 1
    assert main(["resolve", f"{spec}:/{first}", "source=a"]) == 0
    capsys.readouterr()
    assert main(["heal", "--info", spec]) == 1
    assert set(re.findall(r"conflict +/(\w+)", capsys.readouterr().out)) == {"log", "file", "table"} - {first}

    assert main(["resolve", spec, "source=b"]) == main(["versions", "--discard", spec]) == 0
    paths = {"log": "/log", "file": "/file", "table": "/table/all"}
    assert files_of(spec) == {path: b"monday" if name == first else b"tuesday" for name, path in paths.items()}


@pytest.mark.parametrize("change", [write_file, replace_file])
def test_eject_refuses_replica_with_unresolved_conflict(spec, alone, change):
    for disk, day in (("a", b"monday"), ("b", b"tuesday")):
        with alone(disk) as vol:
            change(vol, day)

    with volgraph.open_sync(spec) as vol:
        assert vol.heal().split_brain
        with pytest.raises(OSError, match="a has a version of a file that is in conflict"):
            vol._portal.call(admin_of(vol.graph).eject, "a")


def test_resolve_on_enospc_names_the_disk_and_can_be_retried(spec, alone, capsys, monkeypatch):
    async def full(*args):
        raise OSError(errno.ENOSPC, "full")

    for disk, day in (("a", b"monday"), ("b", b"tuesday")):
        with alone(disk) as vol:
            write_file(vol, day)
    resolve = ["resolve", f"{spec}:/file", "source=a"]

    with monkeypatch.context() as patch:
        patch.setattr(conflict_copies, "copy_sparse", full)
        assert main(resolve) == 1

    output = capsys.readouterr().out
    assert "b is full" in output.splitlines()
    assert printed_commands(output)[-1] == f"volgraph rm {spec}:/PATH"
    assert output.endswith("repeat this command\n")
    assert main(resolve) == 0


class TestMirrorBelowUnify:
    """The namespace is on a third disk, which stays online."""

    @pytest.fixture
    def spec(self, tmp_path):
        spec = write_blame_pair(tmp_path)
        (tmp_path / "names").mkdir()
        with open(spec, "a") as file:
            file.write("volume names\n type storage/posix\n option directory names\nend-volume\n")
            file.write("volume pool\n type cluster/unify\n option namespace names\n subvolumes mirror\nend-volume\n")
        with volgraph.open_sync(spec) as vol:
            write_in_place(vol, "/file", b"start")
            vol.mkdir("/table")
        return spec

    @pytest.mark.parametrize(("finder", "flags"), [("heal", []), ("heal", ["--discard"]), ("scrub", [])])
    @pytest.mark.parametrize(("winner", "loser"), ["ab", "ba"])
    def test_pool_reads_the_version_chosen_by_resolve(self, spec, alone, winner, loser, finder, flags):
        for disk in "ab":
            with alone(disk) as vol:
                replace_file(vol, disk.encode())

        assert main([finder, spec]) == 1
        assert main(["resolve", *flags, f"{spec}:/file", f"source={winner}"]) == 0
        assert main(["heal", spec]) == 0

        files = files_of(spec)
        assert files.pop("/file") == winner.encode()
        assert list(files.values()) == ([] if "--discard" in flags else [loser.encode()])

    def test_pool_keeps_last_created_directory_without_conflict(self, spec, alone, capsys):
        for disk in "ab":
            with alone(disk) as vol:
                replace_table(vol, disk.encode())

        main(["heal", spec])

        assert "0 in conflict" in capsys.readouterr().out
        assert files_of(spec)["/table/all"] == b"b"
