"""heal and cp --copy: how conflicts are printed, and the commands that are printed with them."""

import errno
import json
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

import volgraph
from tests.support.commands import Runner, run_printed, runner
from tests.support.mirror_kinds import on_both_kinds, on_recommended
from tests.support.paths import ROOT
from tests.support.status import printed_commands
from volgraph import HealItem, HealReport, Volume
from volgraph.cli.common import PeriodicProgress, when
from volgraph.cli.heal import SHOWN
from volgraph.cli.heal_output import ProgressLine
from volgraph.graph import ROOT_GFID
from volgraph.graph.healing import HealProgress


@pytest.fixture
def run(mirror_directory: Path, capsys: pytest.CaptureFixture[str]) -> Runner:
    return runner(capsys, "--set", f"dir={mirror_directory}")


def put(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def state(directory: Path) -> dict[str, tuple[int, int]]:
    """Return the inode number and ctime of every entry on both replicas."""
    found = {}
    for copy in "ab":
        for path in (directory / copy).rglob("*"):
            if ".glusterfs" not in path.parts:
                st = path.lstat()
                found[str(path.relative_to(directory))] = (st.st_ino, st.st_ctime_ns)
    return found


def test_heal_info_lists_problems_without_changing_bricks(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"text": "first", "a/d/x": "on a", "b/d/x": "another on b", "a/e/x": "a file", "b/e/x/y": "not one"})
    assert run("scrub", "m.vol")[0] == 1
    (tmp_path / "b").rename(tmp_path / "away")
    assert run("cp", "text", "m.vol:/missed")[0] == 0
    (tmp_path / "away").rename(tmp_path / "b")
    put(tmp_path, {"a/by-hand": "nobody has looked at it", "b/by-hand": "nor at this", "b/d/x": "edited once more"})
    before = state(tmp_path)
    status, out, error = run("heal", "--info", "m.vol")

    assert (status, error) == (1, ""), "heals are pending"
    assert re.search(r"^pending +/missed +on b$", out, re.MULTILINE)
    assert re.search(r"^conflict +/d/x  \(the versions differ\)$", out, re.MULTILINE)
    assert re.search(r"^conflict +/e/x  \(the copies have different objects\)$", out, re.MULTILINE)
    assert state(tmp_path) == before
    assert "b/missed" not in before


@pytest.mark.parametrize("name", ['it\'s $HOME; "x"', "two\nlines \\ `id`", "ümlaut", "-r"])
def test_printed_resolve_commands_quote_special_file_names(run: Runner, tmp_path: Path, name: str) -> None:
    put(tmp_path, {f"a/photos/{name}": "on a", f"b/photos/{name}": "another on b"})
    _, out, _ = run("scrub", "m.vol")
    (keep_a, keep_b) = re.findall(r"^    [ab] .*?(volgraph resolve .*)$", out, re.MULTILINE)
    (read_a,) = printed_commands(out)
    run_printed(read_a)
    run_printed(keep_b)

    assert (tmp_path / f"{name}.a").read_text() == "on a"
    assert (tmp_path / "a/photos" / name).read_text() == "another on b"
    assert "source=a" in keep_a


def test_identical_metadata_conflicts_are_grouped_by_directory(run: Runner, tmp_path: Path) -> None:
    """A file-versus-directory conflict in the same directory hides none of them."""
    put(tmp_path, {f"{copy}/photos/{number}": "equal" for copy in "ab" for number in range(3)})
    put(tmp_path, {"a/photos/x": "a file", "b/photos/x/y": "in a directory", "a/z/one": "equal", "b/z/one": "equal"})
    for path in [*(tmp_path / "a/photos").glob("?"), tmp_path / "a/z/one"]:
        path.chmod(0o600)
    for path in [*(tmp_path / "b/photos").glob("[0-9]"), tmp_path / "b/z/one"]:
        path.chmod(0o644)
    verified = run("scrub", "m.vol")[1]
    _, out, _ = run("heal", "--info", "m.vol")
    conflicts = [line.split(maxsplit=1)[1] for line in out.splitlines() if line.startswith("conflict")]

    assert conflicts == [
        "/photos: 3 files (its mode is 600 on a, 644 on b)",
        "/photos/x  (the copies have different objects)",
        "/z/one  (its mode is 600 on a, 644 on b)",
    ]
    assert [line for line in out.splitlines()[:-1] if line not in verified] == []
    assert out.splitlines()[-1] == "0 healed, 0 pending, 5 in conflict, 0 failed"
    assert run("resolve", "m.vol:/photos/x", "source=b")[0] == 0
    assert (tmp_path / "a/photos/x/y").read_text() == "in a directory"


def test_printed_command_resolves_xattr_and_root_mode_conflicts(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"d/x": "equal"})
    run("cp", "-r", "d", "m.vol:/")
    os.setxattr(tmp_path / "a/d/x", "user.colour", b"red")
    (tmp_path / "a").chmod(0o700)
    (tmp_path / "b").chmod(0o755)
    verified = run("scrub", "m.vol")[1]
    assert "conflict     /  (its mode is 700 on a, 755 on b)\n" in verified
    assert "conflict     /d/x  (user.colour differ on a and b)\n" in verified
    assert run("heal", "--info", "m.vol")[1] == verified
    assert "2 conflicts" in run("status", "m.vol")[1]

    for path in ("/d/x", "/"):
        assert f"volgraph resolve --set dir={tmp_path} m.vol:{path} source=a\n" in verified
        assert run("resolve", f"m.vol:{path}", "source=a")[0] == 0
    assert run("scrub", "m.vol")[:2] == (0, "0 healed, 0 pending, 0 in conflict, 0 failed\n")
    assert os.getxattr(tmp_path / "b/d/x", "user.colour") == b"red"


def test_scrub_lists_every_conflicting_path(run: Runner, tmp_path: Path) -> None:
    names = [f"/photos/{number}" for number in range(7)]
    put(tmp_path, {f"{copy}{name}": f"on {copy}" for copy in "ab" for name in names})
    _, out, _ = run("scrub", "m.vol")

    assert [line.strip() for line in out.splitlines() if line.startswith("    /photos/")] == names


def test_heal_lists_the_entries_it_removes(run: Runner, tmp_path: Path) -> None:
    """Only the blame rules forecast and list removals."""
    put(tmp_path, {"2020/01/x": "x", "2020/01/y": "y", "new": "new"})
    assert run("cp", "-r", "2020", "new", "m.vol:/")[0] == 0
    (tmp_path / "b").rename(tmp_path / "away")
    run("rm", "-r", "m.vol:/2020/01")
    run("rm", "m.vol:/new")
    run("cp", "new", "m.vol:/")
    (tmp_path / "away").rename(tmp_path / "b")
    assert "remove 1 " in run("status", "m.vol")[1]
    _, out, _ = run("heal", "m.vol")

    removed = [line.split(maxsplit=1)[1] for line in out.splitlines() if line.startswith("removed")]
    assert removed == ["/2020/01  on b", "/2020/01/x  on b", "/2020/01/y  on b"]
    assert out.endswith(" 0 failed, 3 removed\n")


def test_accept_lists_entries_resurrected_by_restored_disk(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"trip/x": "x", "y": "y", "z": "z"})
    run("cp", "-r", "trip", "y", "m.vol:/")
    subprocess.run(["cp", "-a", "b", "backup"], cwd=tmp_path, check=True)
    for path in ("trip", "y"):
        run("rm", "-r", f"m.vol:/{path}")
    run("cp", "z", "m.vol:/")
    shutil.rmtree(tmp_path / "b")
    (tmp_path / "backup").rename(tmp_path / "b")
    _, out, _ = run("accept", "m.vol", "b")

    back = [line.removeprefix("came back").strip() for line in out.splitlines() if line.startswith("came back")]
    assert back == ["/trip  from b", "/trip/x  from b", "/y  from b"]


def test_many_resurrected_entries_are_summarized_by_directory(run: Runner, tmp_path: Path) -> None:
    names = [f"{number:02}" for number in range(23)]
    put(tmp_path, {f"trip/{name}": name for name in names})
    run("cp", "-r", "trip", "m.vol:/")
    subprocess.run(["cp", "-a", "b", "backup"], cwd=tmp_path, check=True)
    run("rm", *(f"m.vol:/trip/{name}" for name in names))
    shutil.rmtree(tmp_path / "b")
    (tmp_path / "backup").rename(tmp_path / "b")
    _, out, _ = run("accept", "m.vol", "b")

    back = [line.removeprefix("came back").strip() for line in out.splitlines() if line.startswith("came back")]
    assert back == [*(f"/trip/{name}  from b" for name in names[:20]), "3 more in /trip  from b"]
    assert out.endswith(" 0 failed, 23 came back\n")


def test_versions_lists_conflict_copies_with_working_hints(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"tree/x.txt": "old", "tree/x": "old", "tree/x.conflict-of-interest.txt": "a name like any other"})
    assert run("cp", "-r", "tree", "m.vol:/")[0] == 0
    (tmp_path / "b").rename(tmp_path / "away")
    put(tmp_path, {"tree/x.txt": "today's", "tree/x": "today's"})
    assert run("cp", "-r", "tree", "m.vol:/")[0] == 0
    (tmp_path / "away").rename(tmp_path / "b")
    put(tmp_path, {"b/tree/x.txt": "by a person", "b/tree/x": "by a person"})
    day = "[0-9]{4}-[0-9]{2}-[0-9]{2}"

    status, out, _ = run("heal", "m.vol")
    assert status == 0
    assert ["versions" in command for command in printed_commands(out)] == [True]
    assert run("versions", "m.vol:/tree/x")[1].splitlines()[1] == "1 kept"
    status, out, _ = run("versions", "m.vol:/tree")
    one, two, count, *_ = out.splitlines()
    fetch_one, remove_one, remove_all = printed_commands(out)
    assert (status, count) == (0, "2 kept")
    assert re.fullmatch(f"kept         /tree/x.conflict-b-{day}  11 bytes, newer than its file  .*", one)
    assert re.fullmatch(f"kept         /tree/x.txt.conflict-b-{day}  11 bytes, newer than its file  .*", two)
    run_printed(fetch_one)
    assert (tmp_path / "x.other").read_text() == "by a person"
    assert (tmp_path / "a/tree/x").read_text() == "today's"
    assert run_printed(remove_one) == ""
    assert "2 of them newer than the file" in out
    assert "1 discarded" in run_printed(remove_all)
    assert run("versions", "m.vol")[1] == "0 kept\n"
    assert sorted(os.listdir(tmp_path / "a/tree")) == ["x", "x.conflict-of-interest.txt", "x.txt"]


@on_recommended
def test_versions_warns_when_conflict_copy_has_no_original(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"x.conflict-b-2025-12-31": "work"})
    assert run("cp", "x.conflict-b-2025-12-31", "m.vol:/")[0] == 0
    only = "there is no file /x, so this may be the only copy"

    listed = run("versions", "m.vol")[1]
    assert f"4 bytes, {only}  " in listed
    assert "1 of them without a file" in listed
    assert "newer" not in listed
    warning, discarded, _ = run("versions", "--discard", "m.vol")[1].splitlines()
    assert warning == f"discarding   /x.conflict-b-2025-12-31  {only}"
    assert discarded.startswith("discarded    /x.conflict-b-2025-12-31  4 bytes")


def test_versions_reports_conflicted_original_as_unreadable_not_missing(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {f"{copy}/x.conflict-b-2025-12-31": "work" for copy in "ab"} | {"a/x": "a file", "b/x/y": "not one"})
    run("scrub", "m.vol")

    assert "4 bytes, its file cannot be read (Input/output error)  " in run("versions", "m.vol")[1]


def test_conflict_group_at_root_has_no_scope_warning(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"a/f": "same", "b/f": "same"})
    run("scrub", "m.vol")
    for path in ("a", "a/f", "b", "b/f"):
        os.setxattr(tmp_path / path, "user.colour", path[0].encode())
    _, out, _ = run("scrub", "m.vol")

    assert re.search(r"^conflict +/: 2 ", out, re.MULTILINE)
    assert "more below" not in out


def test_resolve_hint_warns_when_it_covers_further_conflicts(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {f"{copy}/photos/{number}": f"on {copy}" for copy in "ab" for number in range(6)})
    put(tmp_path, {f"{copy}/photos/old/x": f"on {copy}" for copy in "ab"})
    _, out, _ = run("scrub", "m.vol")
    (warning,) = [line.strip() for line in out.splitlines() if "warning:" in line]

    assert re.search(r"^conflict +/photos: 6 files \(the versions differ\)", out, re.MULTILINE)
    assert warning.endswith("1 more below /photos")
    assert run("resolve", "m.vol:/photos", "source=a")[0] == 0
    assert (tmp_path / "b/photos/old/x").read_text() == "on a"


def test_invalid_rule_error_names_the_valid_ones(run: Runner) -> None:
    status, out, error = run("resolve", "m.vol", "b")

    assert status in (1, 2)
    assert (out, error.count("\n"), "source=CHILD" in error) == ("", 1, True)


@on_recommended
def test_heal_of_missing_path_fails(run: Runner) -> None:
    for given in ((), ("--info",)):
        assert run("heal", *given, "m.vol:/none") == (1, "", "volgraph: m.vol:/none: No such file or directory\n")


def test_terminal_shows_progress_of_heal(
    run: Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("volgraph.cli.common.watched", lambda: True)
    monkeypatch.setenv("FORCE_COLOR", "1")
    put(tmp_path, {"a/x": "text"})
    status, _, error = run("scrub", "m.vol")

    assert status == 0
    assert "m.vol:/: comparing all replicas: 2 healed" in error


def test_each_healed_object_is_printed_once(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"a/x": "text", "a/d/y": "text"})
    status, out, _ = run("scrub", "m.vol")
    *healed, counts = out.splitlines()

    assert status == 0
    assert sorted(line.split()[1] for line in healed) == ["/", "/d", "/d/y", "/x"]
    assert counts == "4 healed, 0 pending, 0 in conflict, 0 failed"


# --- cp --copy -------------------------------------------------------------------------------------------------------


def test_cp_from_one_replica_reads_conflicted_files(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"a/x": "on a", "b/x": "another on b", "a/y": "a file", "b/y/z": "in a directory"})
    run("scrub", "m.vol")
    refused = run("cp", "m.vol:/x", "whole")
    for copy in "ab":
        assert run(
            "cp", "-r", "--copy", copy, "m.vol:/x", "m.vol:/y", str(make_directory(tmp_path / f"from-{copy}"))
        ) == (
            0,
            "",
            "",
        )

    assert refused[0] == 1
    assert "Input/output error" in refused[2]
    assert [(tmp_path / f"from-{copy}/x").read_text() for copy in "ab"] == ["on a", "another on b"]
    assert (tmp_path / "from-a/y").read_text() == "a file"
    assert (tmp_path / "from-b/y/z").read_text() == "in a directory"


def make_directory(directory: Path) -> Path:
    directory.mkdir()
    return directory


def test_invalid_single_replica_cp_is_refused_in_one_line(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"a/x": "text", "local": "text"})
    for places, expected in (
        (
            ("--copy", "c", "m.vol:/x", "there"),
            "m.vol has no replica 'c' (it has: a, b)",
        ),
        (("--copy", "a", "local", "m.vol:/x"), "local: --copy reads one replica of a volume"),
        (
            ("--copy", "a", "m.vol:/x", "m.vol:/y"),
            "m.vol:/y: --copy cannot write to the same volume",
        ),
    ):
        status, out, error = run("cp", *places)
        assert (status, out, error.count("\n") - error.count("\nhint: ")) == (2, "", 1)
        assert error.startswith(f"volgraph: {expected}")
    shutil.rmtree(tmp_path / "b")
    status, out, error = run("cp", "--copy", "b", "m.vol:/x", "there")
    assert (status, out, error.count("\n") - error.count("\nhint: ")) == (1, "", 1)
    assert error.startswith(f"volgraph: {tmp_path}/b")


def test_forgetting_dead_replica_clears_its_pending_heals(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"text": "first"})
    assert run("cp", "text", "m.vol:/x")[0] == 0
    (tmp_path / "b").rename(tmp_path / "dead")
    assert run("cp", "text", "m.vol:/y")[0] == 0
    assert "/y  on b" in run("heal", "--info", "m.vol")[1]
    status, out, error = run("forget", "m.vol", "b")
    newest = when(int(max((tmp_path / "a" / name).stat().st_mtime for name in "xy")))
    assert (status, error) == (0, "")
    assert newest in out
    assert [bool(re.search("accept .* b$", command)) for command in printed_commands(out)] == [True]
    assert run("heal", "--info", "m.vol")[1] == "0 healed, 0 pending, 0 in conflict, 0 failed\n"
    assert "it was forgotten" in run("status", "m.vol")[1]


@on_recommended
def test_cp_of_directory_contents_completes_partial_copy(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"src/one": "1", "src/d/two": "2"})
    assert run("mkdir", "m.vol:/src")[0] == 0
    assert run("cp", "src/one", "m.vol:/src/one")[0] == 0
    assert run("cp", "-r", "src/.", "m.vol:/src")[0] == 0
    assert sorted(run("ls", "m.vol:/src")[1].split()) == ["d", "one"]


def test_forget_refuses_the_only_replica_with_files(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"a/beach.jpg": "beach"})
    assert run("df", "m.vol")[0] == 0  # initializes the mirror, without listing it
    assert "b is empty" in run("status", "m.vol")[1]
    (tmp_path / "a").rename(tmp_path / "away")
    status, out, error = run("forget", "m.vol", "a")

    assert (status, out) == (1, "")
    assert re.search("accept .* b$", printed_commands(error)[0])
    (tmp_path / "away").rename(tmp_path / "a")
    assert run("accept", "m.vol", "b")[0] == 0
    assert (tmp_path / "b/beach.jpg").read_text() == "beach"


def test_forget_lists_incomplete_files_and_requires_anyway(run: Runner, tmp_path: Path) -> None:
    """A full disk holds only part of a file, like a disk whose heal was interrupted."""
    put(tmp_path, {"text": "first", "longer": "the second"})
    (tmp_path / "text").chmod(0o1644)  # so that its copy is overwritten in place
    for name in ("whole", "part"):
        assert run("cp", "text", f"m.vol:/{name}")[0] == 0
    spec = (tmp_path / "m.vol").read_text()
    (tmp_path / "full.vol").write_text(spec.replace("${dir}/b\n", "${dir}/b\n  option reserve 100\n"))
    assert run("cp", "longer", "full.vol:/part")[0] == 0
    (tmp_path / "a").rename(tmp_path / "dead")
    status, out, error = run("forget", "m.vol", "a")

    assert (status, out.split()) == (1, ["incomplete", "/part"])
    assert "b is incomplete" in error
    assert re.search("forget .*--anyway m.vol a$", error)
    status, out, _ = run("forget", "--anyway", "m.vol", "a")
    assert (status, "a is forgotten" in out, "incomplete   /part\n" in out) == (0, True, True)


def test_forget_refuses_online_or_unknown_replica(run: Runner, tmp_path: Path) -> None:
    for name, why in (("b", "b is online"), ("c", "'c'")):
        status, out, error = run("forget", "m.vol", name)
        assert (status, out) == (1, "")
        assert why in error


def test_forget_hint_for_offline_replica_shows_newest_remaining_mtime(run: Runner, tmp_path: Path) -> None:
    """Following the hint could abandon newer files, so the refusal shows the age of the remaining ones."""
    put(tmp_path, {"text": "first"})
    (tmp_path / "c").mkdir()
    spec = (tmp_path / "m.vol").read_text().replace("subvolumes a b", "subvolumes a b c")
    spec = spec.replace("quorum-type none", "quorum-type auto")
    brick = "volume c\n  type storage/posix\n  option directory ${dir}/c\nend-volume\n"
    (tmp_path / "m.vol").write_text(brick + spec)
    assert run("cp", "text", "m.vol:/x")[0] == 0
    (tmp_path / "a").rename(tmp_path / "away")
    shutil.rmtree(tmp_path / "c")
    (tmp_path / "c").mkdir()
    status, _, error = run("accept", "m.vol", "c")

    assert status == 1
    assert re.search("forget .* a$", printed_commands(error)[-1])
    assert when(int((tmp_path / "b/x").stat().st_mtime)) in error


@on_recommended
def test_heal_lists_and_counts_every_healed_object(run: Runner, tmp_path: Path) -> None:
    """No background healer may repair them first."""
    names = [f"{number:02}" for number in range(SHOWN + 5)]
    put(tmp_path, {f"tree/{name}": name for name in names})
    (tmp_path / "b").rename(tmp_path / "away")
    (tmp_path / "b").mkdir()
    assert run("cp", "-r", "tree", "m.vol:/")[0] == 0
    shutil.rmtree(tmp_path / "b")

    def healed(name: str, *arguments: str) -> set[str]:
        status, out, _ = run(name, "m.vol", *arguments)
        *lines, counts = out.splitlines()
        paths = {line.split()[1] for line in lines if line.startswith("healed ")}
        assert (status, counts) == (0, f"{len(lines)} healed, 0 pending, 0 in conflict, 0 failed")
        return paths

    everything = {f"/tree/{name}" for name in names}
    (tmp_path / "b").mkdir()
    assert everything <= healed("accept", "b", "--list")
    (tmp_path / "b").rename(tmp_path / "gone")
    for name in names:
        (tmp_path / "tree" / name).write_text("new")
    assert run("cp", "-r", "tree", "m.vol:/")[0] == 0
    (tmp_path / "gone").rename(tmp_path / "b")
    assert everything <= healed("heal")


@pytest.mark.parametrize(("full", "named"), [("b", "b"), ("a", "a"), ("b", "")])
def test_heal_on_enospc_names_the_full_replica(
    run: Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, full: str, named: str
) -> None:
    async def heal_with_enospc(*arguments: Any, **options: Any) -> HealReport:
        return HealReport(failed=[HealItem(ROOT_GFID, ("b",), ("a",), path=b"/x", errors=((named, errno.ENOSPC),))])

    monkeypatch.setattr(Volume, "heal", heal_with_enospc)
    status, out, _ = run("heal", "m.vol")

    assert status == 1
    assert f"{full} is full" in out.splitlines()
    assert [command.split()[1] for command in printed_commands(out)] == ["rm"]


# --- rate, progress and JSON -----------------------------------------------------------------------------------------


def test_scrub_obeys_rate_limit(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"a/long": "x" * (3 << 20)})
    began = time.monotonic()
    status, _, _ = run("scrub", "--rate", "2MB", "m.vol")
    took = time.monotonic() - began

    assert status == 0
    assert (tmp_path / "b/long").stat().st_size == 3 << 20
    assert took > 1.0  # 3 MiB at 2 MiB/s, less the allowed burst
    assert run("heal", "--rate", "fast", "m.vol")[0] == 2
    assert run("heal", "--rate", "0", "m.vol")[0] == 2


def test_scrub_and_heal_info_report_as_json(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"a/x": "text", "a/y": "one", "b/y": "two"})
    status, out, _ = run("scrub", "--format", "json", "m.vol")
    report = json.loads(out)

    assert status == 1
    assert sorted(item["path"] for item in report["healed"]) == ["/", "/x"]
    assert [item["path"] for item in report["conflicts"]] == ["/y"]
    assert [each["copy"] for each in report["conflicts"][0]["conflicts"][0]["versions"]] == ["a", "b"]
    assert (report["pending"], report["failed"], report["kept_out"]) == ([], [], {})
    assert json.loads(run("heal", "--info", "--format", "json", "m.vol")[1])["conflicts"]


def test_progress_prints_once_a_minute_without_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    clock = iter([0.0, 1.0, 60.0, 60.0, 61.0, 119.0])
    line = PeriodicProgress("m.vol:/: healing", lambda: next(clock))
    for count in range(4):
        line.set_text(f"{count} healed")

    assert capsys.readouterr().err == "volgraph: m.vol:/: healing: 1 healed\n"


@on_both_kinds
def test_progress_is_shown_while_another_process_owns_the_bricks(mirror_directory: Path) -> None:
    script = "import volgraph.cli.common as o, volgraph.cli.main as c; o.LINE_SECONDS = 0; c.main()"
    heal = [sys.executable, "-c", script, "scrub", "--rate=100KB", f"--set=dir={mirror_directory}", "m.vol"]
    with volgraph.open_sync("m.vol", params={"dir": str(mirror_directory)}) as owner:
        for number in range(64):  # a strict scrub holds a file's lock, so it pauses only between files
            owner.write_bytes(f"/{number}", b"x" * (256 << 10))
        with subprocess.Popen(heal, stderr=subprocess.PIPE, text=True) as process:
            try:
                assert any("B/s" in line for line in process.stderr or ())
            finally:
                process.terminate()


def test_progress_line_shows_speed_and_remaining_time() -> None:
    lines, clock = list[str](), iter((0.0, 10.0))
    line = ProgressLine(lines.append, lambda: next(clock))
    line.healed(2)
    line.progressed(HealProgress(1000, 4000, bytes=0))
    line.progressed(HealProgress(2000, 4000, 170.0, bytes=20 << 20))

    assert lines == [
        "2 healed",
        "2 healed, 25 %, 1,000 of 4,000, 0 B/s",
        "2 healed, 50 %, 2,000 of 4,000, 2.0 MiB/s, 3 min left",
    ]


@pytest.mark.parametrize(("kind", "status"), [("afr", 0), ("distribute", 1)])
def test_heal_reports_offline_children(run: Runner, tmp_path: Path, kind: str, status: int) -> None:
    names = ("one", "two", "three")
    bricks = "".join(
        f"volume {name}\n type storage/posix\n option directory {tmp_path / name}\nend-volume\n" for name in names
    )
    (tmp_path / "v.vol").write_text(
        f"{bricks}volume all\n type cluster/{kind}\n subvolumes {' '.join(names)}\nend-volume\n"
    )
    for name in names:
        (tmp_path / name).mkdir()
    assert run("mkdir", "v.vol:/d")[0] == 0
    (tmp_path / "two").rename(tmp_path / "elsewhere")

    healed = run("heal", "v.vol")
    assert healed[0] == status
    assert re.search(f"^offline .*two .*{re.escape(str(tmp_path / 'two'))}", healed[1], re.MULTILINE)
    assert json.loads(run("heal", "--format", "json", "v.vol")[1])["away"].keys() == {"two"}


BUGGY_HEALER = """
import sys
from volgraph.cli.main import main
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.blame.heal import inode as one_object

async def fails(*args):
    raise KeyError(0)

one_object.HEALERS[Kind.DATA] = fails
sys.exit(main(sys.argv[1:]))
"""


def test_healer_exception_is_reported_without_traceback(run: Runner, mirror_directory: Path) -> None:
    run("mkdir", "m.vol:/d")
    (mirror_directory / "b").rename(mirror_directory / "away")
    (mirror_directory / "text").write_text("x" * 100_000)
    assert run("cp", "text", "m.vol:/d/f")[0] == 0
    (mirror_directory / "away").rename(mirror_directory / "b")
    words = [sys.executable, "-c", BUGGY_HEALER, "heal", "--set", f"dir={mirror_directory}", "m.vol"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(words, env=environment, capture_output=True, text=True)
    assert done.returncode == 1
    assert re.search(r"^failed +/d/f  on b  \(internal error: KeyError at .*\)$", done.stdout, re.MULTILINE)
    assert ": internal error: KeyError" in done.stderr
    assert "Traceback" not in done.stderr
    assert run("heal", "m.vol")[0] == 0


def test_status_counts_file_versus_directory_as_conflict(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"a/d/f": "a file", "b/d/f/inside": "a folder"})
    assert "1 in conflict" in run("scrub", "m.vol")[1]
    assert run("status", "m.vol")[1].startswith("1 conflict\n")


def test_versions_suggests_renaming_directory_conflict_copy(run: Runner, tmp_path: Path) -> None:
    put(tmp_path, {"a/trip/old": "old", "b/trip/old": "old", "a/trip.conflict-b-2025-12-31/new": "only here"})
    assert run("scrub", "m.vol")[0] == 0

    out = run("versions", "m.vol")[1]
    keep, _, _ = printed_commands(out)
    run_printed(keep)

    assert "directories too" in out
    assert (tmp_path / "b/trip-2/new").read_text() == "only here"


@pytest.mark.parametrize(("name", "own"), [("trip", "trip-3"), ("_city=Oslo", "_city=Oslo-3")])
def test_suggested_directory_name_is_unused_and_keeps_underscore_prefix(
    run: Runner, tmp_path: Path, name: str, own: str
) -> None:
    put(tmp_path, {f"a/{name}-2/other": "other", f"a/{name}.conflict-b-2025-12-31/new": "only here"})
    assert run("scrub", "m.vol")[0] == 0

    keep, _, _ = printed_commands(run("versions", "m.vol")[1])
    run_printed(keep)

    assert (tmp_path / "b" / own / "new").read_text() == "only here"
