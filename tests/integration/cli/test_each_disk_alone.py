"""A mirror is used with each of its disks alone. What was replaced on one and changed on the other is a conflict.
Nobody reads the version that may be the old one, and a person gets either of them whole."""

import errno
import logging
import os
import re
import shlex
from contextlib import contextmanager

import pytest

import volgraph
from tests.support.sharing.scene import write_mirror_spec
from tests.support.status import printed_commands
from volgraph.admin import admin_of
from volgraph.command import main
from volgraph.graph import ROOT_GFID, Call, Loc
from volgraph.translators.cluster.afr.heal import conflict_copies


@pytest.fixture
def spec(tmp_path):
    spec = write_mirror_spec(tmp_path)
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/file", b"start")
        vol.makedirs("/table/part")
        vol.write_bytes("/table/part/0", b"start")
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


def held(path):
    if path.is_file():
        return path.read_bytes()
    return {str(each.relative_to(path)): each.read_bytes() for each in path.rglob("*") if each.is_file()}


def replace_file(vol, day):
    vol.write_bytes("/new", day)
    vol.rename("/new", "/file")


def write_file(vol, day):
    vol.write_bytes("/file", day)


def replace_table(vol, day):
    vol.rmtree("/table")
    vol.mkdir("/table")
    vol.write_bytes("/table/all", day)


def write_part(vol, day):
    vol.write_bytes("/table/part/0", day)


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
def test_a_person_decides_and_gets_the_whole_version(
    spec, alone, tmp_path, capsys, name, on_a, on_b, other_names, winner
):
    with alone("a") as vol:
        on_a(vol, b"monday")
    with alone("b") as vol:
        on_b(vol, b"tuesday")
        if other_names:
            vol.write_bytes("/other", b"other")
    versions = {disk: held(tmp_path / disk / name) for disk in "ab"}
    capsys.readouterr()

    assert main(["heal", "--info", spec]) == 1
    told = capsys.readouterr().out
    assert f"conflict     /{name} " in told
    with volgraph.open_sync(spec) as vol:
        assert name in vol.listdir("/")
        with pytest.raises(OSError, match="the copies differ") as refused:
            vol.stat(f"/{name}")
    assert refused.value.errno == errno.EIO
    assert (main(["heal", spec]), main(["heal", spec]), main(["status", "--check", spec])) == (1, 1, 1)
    assert {disk: held(tmp_path / disk / name) for disk in "ab"} == versions

    *to_read, _ = shlex.split(told.partition("to read a version first, run: volgraph ")[2].splitlines()[0])
    assert main([*to_read, str(tmp_path / "read")]) == 0
    assert held(tmp_path / "read") == versions["a"]

    assert main(["resolve", f"{spec}:/{name}", f"source={winner}"]) == 0
    assert main(["heal", spec]) == 0
    lost = b"tuesday" if winner == "a" else b"monday"
    for disk in "ab":
        assert held(tmp_path / disk / name) == versions[winner]
        (beside,) = map(held, (tmp_path / disk).glob(f"{name}.conflict-*"))
        assert lost == beside or lost in beside.values()


def test_the_newest_file_is_chosen_though_the_other_one_has_replaced_it(spec, alone, tmp_path):
    with alone("a") as vol:
        replace_file(vol, b"monday")
        vol.utime("/file", (1e9, 1e9))
    with alone("b") as vol:
        write_file(vol, b"tuesday")

    assert main(["resolve", "--discard", f"{spec}:/file", "newest"]) == 0

    assert [held(each) for disk in "ab" for each in (tmp_path / disk).glob("file*")] == [b"tuesday"] * 2


@pytest.mark.parametrize(
    ("name", "changed", "now"), [("file", "/file", "/old"), ("table", "/table/part/0", "/old/part/0")]
)
def test_a_change_follows_what_was_only_moved_away(spec, alone, name, changed, now):
    with alone("a") as vol:
        vol.rename(f"/{name}", "/old")
        vol.write_bytes(f"/{name}", b"monday")
    with alone("b") as vol:
        vol.write_bytes(changed, b"tuesday")

    with volgraph.open_sync(spec) as vol:
        assert vol.read_bytes(f"/{name}") == b"monday"
    assert main(["heal", spec]) == 0
    with volgraph.open_sync(spec) as vol:
        assert (vol.read_bytes(f"/{name}"), vol.read_bytes(now)) == (b"monday", b"tuesday")


def test_a_change_elsewhere_is_no_conflict(spec, alone, tmp_path):
    with alone("a") as vol:
        replace_table(vol, b"monday")
    with alone("b") as vol:
        write_file(vol, b"tuesday")

    assert main(["cp", "-r", f"{spec}:/table", str(tmp_path / "read")]) == main(["heal", spec]) == 0

    assert held(tmp_path / "read") == held(tmp_path / "b" / "table") == {"all": b"monday"}


def test_the_old_tree_of_a_disk_that_was_only_away_is_not_read_by_a_lookup(spec, alone, tmp_path, monkeypatch):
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


def test_an_edit_of_the_disk_itself_is_kept_beside_and_the_program_says_so(spec, alone, tmp_path, caplog):
    with alone("a") as vol:
        replace_file(vol, b"monday")
    (tmp_path / "b" / "file").write_bytes(b"by hand")

    with caplog.at_level(logging.WARNING), volgraph.open_sync(spec) as vol:
        vol._portal.call(vol.graph.top.heal)
        assert vol.read_bytes("/file") == b"monday"

    assert "b had another version of 'file', saved as 'file.conflict-b-" in caplog.text


def files_of(spec):
    with volgraph.open_sync(spec) as vol:
        paths = [os.path.join(folder, name) for folder, _, names in vol.walk("/") for name in names]
        return {path: vol.read_bytes(path) for path in paths}


def test_a_folder_wins_whole_against_one_that_was_moved_to_its_name(spec, alone):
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


@pytest.mark.parametrize("at_once", [[], ["--discard"]])
def test_a_file_of_the_winner_is_not_discarded_with_the_folder_into_which_it_was_moved(spec, alone, at_once):
    with alone("a") as vol:
        replace_table(vol, b"monday")
        write_file(vol, b"monday")
    with alone("b") as vol:
        vol.rename("/file", "/table/part/file")

    assert (main(["heal", spec]), main(["versions", spec])) == (1, 0)
    assert main(["heal", "--resolve", "source=a", *at_once, f"{spec}:/table"]) == 0
    assert main(["versions", "--discard", spec]) == 0

    assert files_of(spec) == {"/file": b"monday", "/table/all": b"monday"}


def test_each_printed_command_works_though_its_path_waits_for_another_decision(spec, alone, capsys):
    with volgraph.open_sync(spec) as vol:
        vol.mkdir("/notes")
        vol.write_bytes("/notes/one", b"start")
    with alone("a") as vol:
        vol.write_bytes("/notes/one", b"monday")
        replace_table(vol, b"monday")
    with alone("b") as vol:
        vol.write_bytes("/notes/one", b"tuesday")
        vol.rename("/notes", "/table/notes")
    main(["heal", spec])
    commands = re.findall(r"volgraph (resolve .* source=a)", capsys.readouterr().out)

    assert [main(shlex.split(command)) for command in commands] == [0, 0]

    assert files_of(spec)["/notes/one"] == b"monday"


def is_used_alone(alone, disk, tmp_path):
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
def test_neither_disk_is_used_alone_once_it_is_seen_that_each_misses_changes(spec, alone, tmp_path, change, conflict):
    """Until the heal. A conflict that is left then keeps no disk out."""
    with alone("a") as vol:
        change(vol, b"monday")
        conflict and conflict(vol, b"monday")
    with alone("b") as vol:
        vol.write_bytes("/other", b"tuesday")
        conflict and conflict(vol, b"tuesday")

    assert main(["status", "--check", spec]) == 1
    main(["heal", "--info", spec])  # unlike status, any other command records what it has seen
    assert [is_used_alone(alone, disk, tmp_path) for disk in "ab"] == [False, False]

    assert main(["heal", spec]) == main(["status", "--check", spec]) == (conflict is not None)
    assert [is_used_alone(alone, disk, tmp_path) for disk in "ab"] == [True, True]


@pytest.mark.parametrize("first", ["log", "file", "table"])
def test_a_decision_is_about_its_path_and_no_neighbour(spec, alone, capsys, first):
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/log", b"start")
    for disk, day in (("a", b"monday"), ("b", b"tuesday")):
        with alone(disk) as vol:
            vol.write_bytes("/log", day)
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
def test_eject_names_the_conflict_that_no_heal_ends(spec, alone, change):
    for disk, day in (("a", b"monday"), ("b", b"tuesday")):
        with alone(disk) as vol:
            change(vol, day)

    with volgraph.open_sync(spec) as vol:
        assert vol.heal().split_brain
        with pytest.raises(OSError, match="a has a version of a file that is in conflict"):
            vol._portal.call(admin_of(vol.graph).eject, "a")


def test_a_decision_that_finds_no_room_names_the_disk_and_is_typed_again(spec, alone, capsys, monkeypatch):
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


class TestBelowAUnify:
    """The names are on a third disk, which is always there."""

    @pytest.fixture
    def spec(self, tmp_path):
        spec = write_mirror_spec(tmp_path)
        (tmp_path / "names").mkdir()
        with open(spec, "a") as file:
            file.write("volume names\n type storage/posix\n option directory names\nend-volume\n")
            file.write("volume pool\n type cluster/unify\n option namespace names\n subvolumes mirror\nend-volume\n")
        with volgraph.open_sync(spec) as vol:
            vol.write_bytes("/file", b"start")
            vol.mkdir("/table")
        return spec

    @pytest.mark.parametrize("flags", [[], ["--discard"], ["--verify"]])
    @pytest.mark.parametrize(("winner", "loser"), ["ab", "ba"])
    def test_the_file_that_is_chosen_is_the_one_that_is_read(self, spec, alone, winner, loser, flags):
        for disk in "ab":
            with alone(disk) as vol:
                replace_file(vol, disk.encode())

        assert main(["heal", spec]) == 1
        assert main(["heal", "--resolve", f"source={winner}", *flags, f"{spec}:/file"]) == 0
        assert main(["heal", spec]) == 0

        files = files_of(spec)
        assert files.pop("/file") == winner.encode()
        assert list(files.values()) == ([] if "--discard" in flags else [loser.encode()])

    def test_of_two_folders_the_one_that_was_made_last_has_the_name(self, spec, alone, capsys):
        for disk in "ab":
            with alone(disk) as vol:
                replace_table(vol, disk.encode())

        main(["heal", spec])

        assert "0 in conflict" in capsys.readouterr().out
        assert files_of(spec)["/table/all"] == b"b"
