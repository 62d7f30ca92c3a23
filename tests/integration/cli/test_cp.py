"""cp of directories and of several sources: where each copy goes, errors, and the progress bar."""

import errno
import os
import pty
import re
import subprocess
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import VOLGRAPH, Runner, runner
from volgraph.unsynced import UnsyncedChanges

MEMORY = "volume m\n  type storage/posix\n  option directory {directory}\nend-volume\n"
MEBI = 1 << 20


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Runner:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "brick").mkdir()
    (tmp_path / "m.vol").write_text(MEMORY.format(directory=tmp_path / "brick"))
    return runner(capsys)


def on_a_terminal(*words: str) -> bytes:
    terminal, theirs = pty.openpty()
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": "100"}
    copying = subprocess.Popen([*VOLGRAPH, *words], stdout=theirs, stderr=theirs, env=environment)
    os.close(theirs)
    shown = b""
    try:
        while piece := os.read(terminal, 65536):
            shown += piece
    except OSError:  # a terminal ends with EIO
        pass
    os.close(terminal)
    assert copying.wait(30) == 0
    return shown


def test_cp_of_several_sources_requires_a_target_directory(run: Runner, tmp_path: Path) -> None:
    for name in ("one", "two"):
        (tmp_path / name).write_text(name)
    os.mkdir("out")

    assert run("mkdir", "m.vol:/d") == (0, "", "")
    assert run("cp", "one", "two", "m.vol:/d") == (0, "", "")
    assert run("ls", "m.vol:/d") == (0, "one\ntwo\n", "")
    assert run("cp", "m.vol:/d/one", "m.vol:/d/two", "out") == (0, "", "")
    assert sorted(os.listdir("out")) == ["one", "two"]
    assert run("cp", "one", "two", "m.vol:/no") == (
        1,
        "",
        "volgraph: m.vol:/no: No such directory (create it with mkdir)\n",
    )
    assert run("cp", "m.vol:/d/one", "m.vol:/d/two", "one") == (1, "", "volgraph: one: Not a directory\n")


def test_cp_reports_failed_paths_and_copies_the_rest(run: Runner, tmp_path: Path) -> None:
    for name in ("a", "b", "c"):
        (tmp_path / "t" / name).mkdir(parents=True)
        (tmp_path / "t" / name / "f").write_text(name)
    run("mkdir", "-p", "m.vol:/t", "m.vol:/t/b/f")
    status, out, error = run("cp", "-r", "t", "absent", "m.vol:/")

    assert (status, out) == (1, "")
    assert error == "volgraph: m.vol:/t/b/f: Is a directory\nvolgraph: absent: No such file or directory\n"
    assert run("cat", "m.vol:/t/a/f", "m.vol:/t/c/f") == (0, "ac", "")


def test_cp_of_fifo_requires_recursive_flag(run: Runner) -> None:
    os.mkfifo("fifo")

    assert run("cp", "fifo", "m.vol:/") == (1, "", "volgraph: fifo: Not a file (use cp -r)\n")
    assert run("cp", "-r", "fifo", "m.vol:/") == (0, "", "")
    assert run("ls", "-l", "m.vol:/")[1].startswith("prw")


def test_cp_between_volume_and_its_own_brick_is_refused(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "brick/d").mkdir()
    complaint = ": Is a brick of the volume, or is inside one\n"

    assert run("cp", "-r", "brick", "m.vol:/") == (1, "", f"volgraph: brick{complaint}")
    assert run("cp", "-r", "m.vol:/d", "brick/new") == (1, "", f"volgraph: brick/new{complaint}")


def test_progress_is_shown_on_a_terminal_only(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "long").write_bytes(bytes(40 * MEBI))
    shown = on_a_terminal("cp", "long", "m.vol:/")

    assert re.search(rb"long -> m\.vol:/long", shown)
    assert b"41.9" in shown
    assert run("cp", "long", "m.vol:/again") == (0, "", "")


def test_cp_prints_total_size_and_summary(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "t/d").mkdir(parents=True)
    (tmp_path / "t/one").write_bytes(b"1" * 3000)
    (tmp_path / "t/d/two").write_bytes(b"2" * 4000)
    os.link("t/one", "t/d/link")
    shown = on_a_terminal("cp", "-r", "t", "m.vol:/")

    assert b"7.0/7.0 kB" in shown
    assert b"copied 3 files and 2 directories, 6.8 KiB in " in shown
    status, out, error = run("cp", "--summary", "t/one", "absent", "m.vol:/")
    assert (status, out) == (1, "")
    assert re.search(r"\ncopied 1 file, .*; 1 failed\n$", error)


def test_spec_with_bare_colon_means_the_volume_root(run: Runner) -> None:
    Path("letter").write_text("text")

    assert run("cp", "letter", "m.vol:") == (0, "", "")
    assert run("ls", "m.vol:") == run("ls", "./m.vol:") == (0, "letter\n", "")
    assert run("rm", "-r", "m.vol:")[0] == 1
    os.mkdir("m.vol:")
    assert run("cp", "m.vol:/letter", "m.vol:") == (0, "", "")
    assert os.listdir("m.vol:") == ["letter"]


def test_recursive_cp_preserves_hard_links(run: Runner, tmp_path: Path) -> None:
    (tmp_path / "t").mkdir()
    (tmp_path / "t/f").write_text("x")
    os.link(tmp_path / "t/f", tmp_path / "t/g")
    run("cp", "-r", "t", "m.vol:/")
    with volgraph.open_sync("m.vol") as vol:
        assert vol.stat("/t/f").st_ino == vol.stat("/t/g").st_ino


LINKS = {"cover": "trip/1.jpg", "dangling": "nowhere", "latest": "trip", "loop": "loop"}


@pytest.fixture
def links(run: Runner, tmp_path: Path) -> None:
    """A directory, and symlinks of each kind: here, and in the volume."""
    (tmp_path / "trip").mkdir()
    (tmp_path / "trip/1.jpg").write_text("one")
    for name, target in LINKS.items():
        (tmp_path / name).symlink_to(target)
    assert run("cp", "-r", "trip", *LINKS, "m.vol:/") == (0, "", "")


@pytest.mark.usefixtures("links")
def test_recursive_cp_copies_symlink_arguments_as_symlinks_repeatably(run: Runner) -> None:
    os.mkdir("out")
    assert run("cp", "-r", *LINKS, "m.vol:/") == (0, "", "")
    assert run("cp", "-r", *(f"m.vol:/{name}" for name in LINKS), "out") == (0, "", "")
    assert {name: os.readlink(f"out/{name}") for name in LINKS} == LINKS


@pytest.mark.usefixtures("links")
@pytest.mark.parametrize("end", ["/", "/."])
def test_cp_follows_symlink_with_trailing_slash(run: Runner, end: str) -> None:
    assert run("cp", "-r", f"latest{end}", "m.vol:/in") == (0, "", "")
    assert run("cp", "-r", f"m.vol:/latest{end}", "out") == (0, "", "")
    assert not os.path.islink("brick/in")
    assert not os.path.islink("out")
    assert os.listdir("brick/in") == os.listdir("out") == ["1.jpg"]


@pytest.mark.usefixtures("links")
def test_plain_cp_follows_symlinks_unless_reading_one_replica(run: Runner) -> None:
    assert run("cp", "m.vol:/cover", "file") == (0, "", "")
    assert not os.path.islink("file")
    refused = "volgraph: m.vol:/dangling: Is a dangling symlink (use cp -r)\n"
    assert run("cp", "m.vol:/dangling", "none") == (1, "", refused)
    for name in ("dangling", "latest", "loop"):
        assert run("cp", "--copy", "m", f"m.vol:/{name}", "version") == (0, "", "")
        assert os.readlink("version") == LINKS[name]
        os.unlink("version")


@pytest.mark.usefixtures("links")
@pytest.mark.parametrize("goal", ["/", "/trip/1.jpg"])
def test_cp_refuses_symlink_onto_itself_or_its_target(run: Runner, goal: str) -> None:
    refused = "volgraph: m.vol:/cover: Cannot be copied onto or into itself\n"
    assert run("cp", "-r", "m.vol:/cover", f"m.vol:{goal}") == (1, "", refused)
    assert run("cat", "m.vol:/cover") == (0, "one", "")


def write(**files: str) -> None:
    """Create local files. An underscore in a name separates directories."""
    for name, text in files.items():
        path = Path(*name.split("_"))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


@pytest.mark.parametrize("end", ["..", "../"])
def test_cp_of_parent_directory_stays_inside_destination(run: Runner, end: str) -> None:
    write(project_notes="new", project_build_out="out", notes="old", here_notes="old", here_backup_older="")
    run("cp", "-r", "here/.", "m.vol:/")

    assert run("cp", "-r", f"project/build/{end}", "m.vol:/backup") == (0, "", "")
    assert run("cat", "m.vol:/notes", "m.vol:/backup/notes") == (0, "oldnew", "")
    assert run("cp", "-r", f"m.vol:/backup/build/{end}", "here/backup") == (0, "", "")
    assert (Path("here/notes").read_text(), Path("here/backup/notes").read_text()) == ("old", "new")


@pytest.mark.parametrize(
    ("sources", "copy"), [(("a/d/f", "b/d/f"), "f"), (("a/d", "b/d"), "d/f"), (("a/.", "b/d"), "d/f")]
)
def test_cp_does_not_overwrite_what_it_has_just_written(run: Runner, sources: tuple[str, str], copy: str) -> None:
    write(a_d_f="beach", b_d_f="hills", other="other")
    status, _, error = run("cp", "-r", *sources, "other", "m.vol:/")

    assert (status, error.count("\n")) == (1, 1)
    assert f"b/d/f -> m.vol:/{copy}" in error
    assert run("cat", f"m.vol:/{copy}", "m.vol:/other") == (0, "beachother", "")


def test_cp_accepts_one_source_twice(run: Runner) -> None:
    write(d_f="text")

    assert run("cp", "-r", "d/f", "d/.", "./d/f", "m.vol:/") == (0, "", "")


@pytest.mark.parametrize("source", ["file", "directory"])
def test_cp_follows_no_symlink_that_is_named_after_a_source(run: Runner, source: str) -> None:
    write(file="new", directory_f="new", old_file="old", old_directory_f="old")
    os.mkdir("old/into")
    os.symlink(f"../{source}", f"old/into/{source}")
    run("cp", "-r", "old/.", "m.vol:/")

    assert run("cp", "-r", source, "m.vol:/into")[0] == 1
    assert run("cat", "m.vol:/file", "m.vol:/directory/f") == (0, "oldold", "")


def test_cp_fails_if_its_copies_cannot_be_synced(run: Runner, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(changes: UnsyncedChanges) -> None:
        raise OSError(errno.EIO, "not synced")

    write(f="text")
    monkeypatch.setattr(UnsyncedChanges, "sync", fail)

    assert run("cp", "--summary", "f", "m.vol:/") == (1, "", "volgraph: not synced\n")
