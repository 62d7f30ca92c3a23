"""ls, cat, stat, cp, rm, mkdir, mv through `main`, on a mirror of directories."""

import errno
import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import Runner, runner
from tests.support.mirror_kinds import on_recommended
from volgraph.cli.common import NOT_MADE_ABOVE
from volgraph.cli.main import main


@pytest.fixture
def workdir(mirror_directory: Path) -> Path:
    return mirror_directory


@pytest.fixture
def run(workdir: Path, capfd: pytest.CaptureFixture[str]) -> Runner:
    return runner(capfd, "--set", f"dir={workdir}")


@on_recommended
def test_file_round_trips_through_cp_ls_and_cat(run: Runner, workdir: Path) -> None:
    (workdir / "text").write_text("some text\n")

    assert run("cp", "text", "m.vol:/")[:2] == (0, "")
    assert run("ls", "m.vol") == (0, "text\n", "")
    assert run("ls", "m.vol:/text") == (0, "/text\n", "")
    assert run("cat", "m.vol:/text") == (0, "some text\n", "")
    assert run("cp", "m.vol:/text", "back") == (0, "", "")
    assert (workdir / "back").read_text() == (workdir / "a/text").read_text() == "some text\n"


def test_cp_of_directory_requires_recursive_flag(run: Runner, workdir: Path) -> None:
    (workdir / "t/d").mkdir(parents=True)
    (workdir / "t/d/f").write_text("x")
    status, _, error = run("cp", "t", "m.vol:/")

    assert (status, error.splitlines()[-1]) == (1, "volgraph: t: Is a directory (use cp -r)")
    assert run("cp", "-r", "t", "m.vol:/") == (0, "", "")
    assert run("cp", "-r", "m.vol:/t/d", "out") == (0, "", "")
    assert (workdir / "out/f").read_text() == "x"


@on_recommended
def test_cp_copies_within_a_volume(run: Runner, workdir: Path) -> None:
    (workdir / "text").write_text("x")
    run("cp", "text", "m.vol:/one")

    assert run("cp", "m.vol:/one", "m.vol:/two") == (0, "", "")
    assert run("cat", "m.vol:/two")[1] == "x"


@on_recommended
def test_cp_refuses_to_copy_onto_or_into_itself(run: Runner, workdir: Path) -> None:
    (workdir / "t/d").mkdir(parents=True)
    (workdir / "t/f").write_text("x")
    run("cp", "-r", "t", "m.vol:/t")

    for source, target in (("/t/f", "/t/f"), ("/t", "/t/d/again"), ("/t", "/t/d")):
        status, _, error = run("cp", "-r", f"m.vol:{source}", f"m.vol:{target}")
        assert (status, error) == (1, f"volgraph: m.vol:{source}: Cannot be copied onto or into itself\n")
    assert run("cat", "m.vol:/t/f")[1] == "x"


@on_recommended
def test_mkdir_mv_and_rm_manage_directories(run: Runner) -> None:
    assert run("mkdir", "m.vol:/d") == (0, "", "")
    assert run("mkdir", "m.vol:/d") == (1, "", "volgraph: m.vol:/d: File exists\n")
    assert run("mkdir", "-p", "m.vol:/d/e/f") == (0, "", "")
    assert run("mkdir", "-p", "m.vol:/d/e/f") == (0, "", "")
    assert run("mv", "m.vol:/d/e", "m.vol:/moved") == (0, "", "")
    assert run("mv", "m.vol:/moved", "m.vol:/d") == (0, "", "")
    assert run("ls", "m.vol:/d") == (0, "moved\n", "")
    assert run("rm", "m.vol:/d") == (1, "", "volgraph: m.vol:/d: Is a directory (use rm -r)\n")
    assert run("rm", "-r", "m.vol:/d") == (0, "", "")
    assert run("rm", "-f", "m.vol:/d") == (0, "", "")
    assert run("ls", "m.vol:/") == (0, "", "")


def test_rm_of_volume_root_requires_everything_flag(run: Runner, workdir: Path) -> None:
    run("mkdir", "-p", "m.vol:/d/e", "m.vol:/f")

    for root in ("/", "//"):
        message = f"volgraph: m.vol:{root}: refusing to remove the volume root\nhint: pass --everything to confirm\n"
        for flags in (["-r"], ["-r", "-f"], ["-r", "-f", "--wait", "5"]):
            assert run("rm", *flags, f"m.vol:{root}") == (1, "", message)
    assert run("rm", "--everything", "m.vol:/")[0] == 1  # a directory still needs -r
    assert run("ls", "m.vol") == (0, "d\nf\n", "")
    assert run("rm", "-r", "--everything", "m.vol:/") == (0, "", "")
    assert run("ls", "m.vol") == (0, "", "")
    assert run("mkdir", "m.vol:/d") == (0, "", "")


@pytest.mark.parametrize("path", ["/.", "/d/.", "/d/..", "/d/e/../"])
def test_rm_of_dot_or_dot_dot_removes_nothing(run: Runner, workdir: Path, path: str) -> None:
    run("mkdir", "-p", "m.vol:/d/e", "m.vol:/d/f")

    for flags in (["-r"], ["-r", "-f", "--everything"]):
        assert run("rm", *flags, f"m.vol:{path}") == (
            1,
            "",
            f"volgraph: m.vol:{path}: refusing to remove '.' or '..'\n",
        )
    assert run("ls", "m.vol:/d") == (0, "e\nf\n", "")


@on_recommended
def test_long_listing_and_stat_show_attributes(run: Runner, workdir: Path) -> None:
    (workdir / "text").write_text("12345")
    os.chmod(workdir / "text", 0o640)
    os.utime(workdir / "text", ns=(0, 1_000_000_007))
    run("cp", "text", "m.vol:/text")
    status, out, _ = run("stat", "m.vol:/text")
    _, long, _ = run("ls", "-l", "m.vol:/")

    assert status == 0
    assert stat.filemode(stat.S_IFREG | 0o640) in out
    assert "size   5 bytes" in out
    assert ".000000007" in out
    assert long.startswith("-rw-r-----")
    assert long.endswith(" text\n")


@on_recommended
def test_ls_prints_undecodable_name_as_raw_bytes(workdir: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    Path(os.fsdecode(b"odd\xff")).write_text("x")
    main(["mkdir", "--set", f"dir={workdir}", "m.vol:/d"])
    main(["cp", "--set", f"dir={workdir}", os.fsdecode(b"odd\xff"), "m.vol:/d"])
    main(["ls", "--set", f"dir={workdir}", "m.vol:/d"])

    assert capfdbinary.readouterr() == (b"odd\xff\n", b"")


ODD_NAMES = {
    b"plain-1.txt": "plain-1.txt",
    b"two words": "'two words'",
    b"it's": '"it\'s"',
    b"it's $5": "'it'\\''s $5'",
    b"two\nlines": "'two'$'\\n''lines'",
    b"red\x1b[31m": "'red'$'\\033''[31m'",
    b"\t\rend": "''$'\\t\\r''end'",
    b"no\xfftext": "'no'$'\\377''text'",
    "süß".encode(): "süß",
}
"""Names, and how GNU ls prints them on a terminal: as a shell would read them."""
RTL_OVERRIDE = "a\u202eb".encode()
"""A character that makes a terminal show the rest from right to left. GNU ls prints it as it is."""


def test_ls_quotes_names_only_on_a_terminal(
    workdir: Path, capfdbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    def ls(*flags: str) -> bytes:
        assert main(["ls", "--set", f"dir={workdir}", *flags, "m.vol:/t"]) == 0
        return capfdbinary.readouterr().out

    (workdir / "t").mkdir()
    for name in (*ODD_NAMES, RTL_OVERRIDE):
        (workdir / "t" / os.fsdecode(name)).touch()
    os.symlink("some where", workdir / "t/link")
    assert main(["cp", "--set", f"dir={workdir}", "-r", "t", "m.vol:/t"]) == 0
    shown = {**ODD_NAMES, RTL_OVERRIDE: "'a'$'\\342\\200\\256''b'", b"link": "link"}
    names = sorted(shown, key=os.fsdecode)
    raw = b"".join(name + b"\n" for name in names)

    assert ls() == raw
    assert b" link -> some where\n" in ls("-l")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert ls().decode().splitlines() == [shown[name] for name in names]
    assert b" link -> 'some where'\n" in ls("-l")
    assert ls("-N") == raw
    assert b" link -> some where\n" in ls("-lN")


@pytest.mark.skipif(shutil.which("ls") is None, reason="NOT RUN: there is no ls to compare with")
def test_expected_quoting_matches_gnu_ls(tmp_path: Path) -> None:
    for name in ODD_NAMES:
        (tmp_path / os.fsdecode(name)).touch()
    listing = subprocess.run(
        ["ls", "--quoting-style=shell-escape", "-1"],
        cwd=tmp_path,
        env={"PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8"},
        capture_output=True,
        check=False,
    )
    if listing.returncode:
        pytest.skip("NOT RUN: ls is not that of the GNU tools")

    assert sorted(listing.stdout.decode().splitlines()) == sorted(ODD_NAMES.values())


@on_recommended
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("cat", "m.vol:/no"), "m.vol:/no: No such file or directory"),
        (("cat", "m.vol:/"), "m.vol:/: Is a directory"),
        (("ls", "m.vol:/no/where"), "m.vol:/no/where: No such file or directory"),
        (("rm", "m.vol:/no"), "m.vol:/no: No such file or directory"),
        (("mv", "m.vol:/no", "m.vol:/new"), "m.vol:/no -> m.vol:/new: No such file or directory"),
        (("cat", "m.vol:/two\nlines\x1b[31m"), "m.vol:/two?lines?[31m: No such file or directory"),
        (("cp", "m.vol:/no", "here"), "m.vol:/no: No such file or directory"),
        (("cp", "not-here", "m.vol:/"), "not-here: No such file or directory"),
        (
            ("cp", "m.vol", "m.vol:/no/where"),
            "m.vol:/no/where: The parent directory does not exist (create it with mkdir -p)",
        ),
        (("cp", "m.vol", "m.vol:/no/"), "m.vol:/no/: No such directory (create it with mkdir)"),
        (("cp", "m.vol:/here", "no/where"), "no/where: The parent directory does not exist (create it with mkdir -p)"),
        (("mv", "m.vol:/here", "m.vol:/no/x"), f"m.vol:/here -> m.vol:/no/x: {NOT_MADE_ABOVE}"),
        (("mv", "m.vol:/here", "m.vol:/no/"), "m.vol:/here -> m.vol:/no/: No such directory (create it with mkdir)"),
        (("cat", "m.vol:/hree"), "m.vol:/hree: No such file or directory (did you mean m.vol:/here?)"),
        (("rm", "m.vol:/HERE"), "m.vol:/HERE: No such file or directory (did you mean m.vol:/here?)"),
        (("cp", "m.vol:/cafe/x", "."), "m.vol:/cafe/x: No such file or directory (did you mean m.vol:/café/x?)"),
        (("ls", "m.vol:/cafe\u0301"), "m.vol:/cafe\u0301: No such file or directory (did you mean m.vol:/café?)"),
        (
            ("ls", "m.vol:/*.jpg"),
            "m.vol:/*.jpg: No such file or directory (the shell does not expand wildcards in a volume: name each"
            " file, or mount it)",
        ),
        (("ls", "no.vol:/"), "no.vol: No such spec"),
        (("df", "nas:/photos"), "nas: No such spec (is gluster://nas/photos meant?)"),
        (("cat", "nas:/photos/a/b"), "nas: No such spec (is gluster://nas/photos:/a/b meant?)"),
        (("cp", "m.vol", "nas:/photos/"), "nas: No such spec (is gluster://nas/photos:/ meant?)"),
        (("ls", "m.vol:a/b"), "m.vol:a/b: No such file or directory (did you mean m.vol:/a/b?)"),
        (("mkdir", "m.vol:/no/d"), "m.vol:/no/d: The parent directory does not exist (create it with mkdir -p)"),
        (("ls", "gluster://host"), "gluster://host: Not the address of a spec: write gluster://HOST[:PORT]/ID"),
    ],
)
def test_failed_file_command_names_path_in_one_line(run: Runner, arguments: tuple[str, ...], message: str) -> None:
    with volgraph.open_sync("m.vol", params={"dir": os.getcwd()}) as vol:
        vol.mkdir("/café")
        for path in ("/here", "/café/x"):
            vol.write_text(path, "text")
    assert run(*arguments) == (1, "", f"volgraph: {message}\n")


@pytest.mark.parametrize(
    ("query", "arguments"), [("listdir", ("cat", "m.vol:/absent")), ("exists", ("mv", "m.vol:/absent", "m.vol:/new"))]
)
def test_failed_search_for_a_hint_keeps_the_error(run: Runner, monkeypatch, query, arguments) -> None:
    real = getattr(volgraph.Volume, query)

    async def refuse_root(volume, path):
        if path == "/":
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        return await real(volume, path)

    monkeypatch.setattr(volgraph.Volume, query, refuse_root)
    status, _, error = run(*arguments)
    assert (status, error.endswith(f": {os.strerror(errno.ENOENT)}\n")) == (1, True), error


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("cat", "m.vol"), "m.vol is not a path in a volume\nhint: write m.vol:/path"),
        (("cp", "one", "two"), "both are local paths\nhint: write one of them as SPEC:/path"),
        (("mv", "m.vol:/a", "n.vol:/a"), "mv works within one volume"),
        (("mv", "m.vol:/a"), "SPEC:/new"),
        (("ls", "--plugin", "nowhere:Nothing", "m.vol"), "cannot load nowhere:Nothing"),
        (("ls", "--set", "dir", "m.vol"), "write NAME=VALUE"),
        (("ls", "--wait", "soon", "m.vol"), "argument --wait: 'soon' is not a number of seconds"),
        (("ls", "--wait", "nan", "m.vol"), "argument --wait: 'nan' is not a number of seconds"),
        (("ls", "--wait", "-1", "m.vol"), "argument --wait: '-1' is not a number of seconds: write 0 or more"),
        (("ls",), "the following arguments are required"),
    ],
)
def test_usage_error_exits_2_with_the_reason(run: Runner, arguments: tuple[str, ...], message: str) -> None:
    status, out, error = run(*arguments)

    assert (status, out) == (2, "")
    assert message in error
    assert "Traceback" not in error


@on_recommended
def test_command_continues_after_one_path_fails(run: Runner) -> None:
    run("mkdir", "m.vol:/a", "m.vol:/b", "m.vol:/b/c")

    assert run("ls", "m.vol:/a", "m.vol:/no", "m.vol:/b") == (
        1,
        "m.vol:/a:\nm.vol:/b:\nc\n",
        "volgraph: m.vol:/no: No such file or directory\n",
    )
    assert run("rm", "-r", "m.vol:/no", "m.vol:/b")[0] == 1
    assert run("ls", "m.vol:/") == (0, "a\n", "")


def test_volume_is_opened_once_for_all_path_arguments(run: Runner, workdir: Path) -> None:
    (workdir / "once.vol").write_text("volume m\n  type storage/memory\nend-volume\n")

    assert run("mkdir", "once.vol:/a", "once.vol:/a/b") == (0, "", "")


@on_recommended
def test_ls_and_stat_show_symlink_targets(run: Runner, workdir: Path) -> None:
    os.symlink("some where", workdir / "link")
    os.mkdir(workdir / "t")
    os.rename(workdir / "link", workdir / "t/link")
    run("cp", "-r", "t", "m.vol:/t")

    assert run("ls", "-l", "m.vol:/t")[1].endswith(" link -> some where\n")
    assert run("stat", "m.vol:/t/link")[1].startswith("m.vol:/t/link -> some where\n")


def test_cp_to_full_device_reports_enospc_with_path(run: Runner, workdir: Path) -> None:
    (workdir / "text").write_text("x")
    run("cp", "text", "m.vol:/text")

    assert run("cp", "m.vol:/text", "/dev/full") == (1, "", "volgraph: /dev/full: No space left on device\n")


@on_recommended
def test_down_volume_error_has_reason_followed_by_hints(run: Runner, workdir: Path) -> None:
    for name in ("a", "b"):
        (workdir / name).rmdir()
    status, out, error = run("ls", "m.vol:/")

    assert (status, out) == (1, "")
    assert error.startswith("volgraph: mirror is not up: a: ")
    assert all(line.startswith("hint: ") for line in error.splitlines()[1:])
