"""On bad input, every command prints a one-line error or a spec diagnostic.

It exits with 1 or 2, without a traceback and without writing to stdout.
"""

import os
import re
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import VOLGRAPH, Runner
from volgraph.cli.main import main
from volgraph.volspec import parse

POSIX = "volume p\n  type storage/posix\n  option directory {directory}\nend-volume\n"
FAR = "volume p\n  type protocol/client\n  option remote-host 127.0.0.1\n  option remote-port {port}\n"
FAR += "  option remote-subvolume brick\nend-volume\n"
SERVED = POSIX + "volume s\n  type protocol/server\n  option listen-port 0\n  subvolumes p\nend-volume\n"

COMMANDS = {
    "check": ["{spec}"],
    "show": ["{spec}"],
    "rehearse": ["{spec}"],
    "ls": ["{spec}"],
    "tree": ["{spec}"],
    "df": ["{spec}"],
    "status": ["{spec}"],
    "heal": ["{spec}"],
    "scrub": ["{spec}"],
    "resolve": ["{spec}", "newest"],
    "versions": ["{spec}"],
    "lost": ["{spec}"],
    "adopt": ["{spec}"],
    "accept": ["{spec}", "b"],
    "forget": ["{spec}", "b"],
    "drain": ["{spec}", "b"],
    "balance": ["{spec}"],
    "serve": ["{spec}"],
    "mount": ["{spec}", "mnt"],
    "eject": ["{spec}", "brick"],
    "convert": ["{spec}"],
    "stat": ["{spec}:/f"],
    "cat": ["{spec}:/f"],
    "mkdir": ["{spec}:/new"],
    "rm": ["{spec}:/f"],
    "mv": ["{spec}:/f", "{spec}:/g"],
    "cp": ["{spec}:/f", "out"],
}
OPENING = [name for name in COMMANDS if name not in ("check", "show", "rehearse", "convert")]
PATHS = ["ls", "tree", "df", "stat", "cat", "rm", "mv", "cp", "heal", "scrub", "versions"]
OTHERS = {"init", "completion", "keygen", "restore", "explain", "new", "demo", "unmount", "keep", "trash", "reload"}
OTHERS |= {"renew", "top", "watch"}
DIAGNOSIS = re.compile(r"\S+\.vol:\d+:\d+: .*")


@pytest.fixture
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "brick").mkdir()
    (tmp_path / "mnt").mkdir()
    (tmp_path / "good.vol").write_text(SERVED.format(directory=tmp_path / "brick"))
    return tmp_path


@pytest.fixture
def run(workdir: Path, capsys: pytest.CaptureFixture[str]) -> Runner:
    def call(command: str, spec: str, *more: str) -> tuple[int, str, str]:
        status = main([command, *more, *(each.format(spec=spec) for each in COMMANDS[command])])
        return status, *capsys.readouterr()

    return call


def one_line(error: str) -> bool:
    """Return whether the text is one line that states a fact, followed by nothing but hints."""
    return re.fullmatch(r"volgraph.*\n(hint: .*\n)*", error) is not None


def test_error_case_table_covers_every_command(run: Runner, capsys: pytest.CaptureFixture[str]) -> None:
    main(["--help"])

    assert set(re.findall(r"^  ([a-z]+)\s", capsys.readouterr().out, re.MULTILINE)) == {*COMMANDS, *OTHERS}


def test_help_command_matches_help_flag(capsys: pytest.CaptureFixture[str]) -> None:
    for word, option in ((["help"], ["--help"]), (["help", "heal"], ["heal", "--help"])):
        assert main(word) == 0
        usage = capsys.readouterr().out
        assert usage.startswith("usage: volgraph")
        assert main(option) == 0
        assert capsys.readouterr().out == usage
    assert main(["help", "stauts"]) == 2
    assert "did you mean status?" in capsys.readouterr().err


def test_common_typos_get_error_with_suggested_spelling(workdir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def outcome(*words: str) -> tuple[int, str]:
        return main(words), capsys.readouterr().err.removeprefix("volgraph: ")

    assert outcome("stauts", "good.vol") == (
        2,
        "unknown command 'stauts': did you mean status? (see volgraph --help)\n",
    )
    assert outcome("ls", "good.vol/d/e") == (1, "good.vol/d/e: Not a directory (did you mean good.vol:/d/e?)\n")
    assert outcome("cat", "good.vol/f") == (2, "good.vol/f is not a path in a volume\nhint: write good.vol:/f\n")
    assert outcome("cp", "f", "good.vol/d")[1].startswith(
        "both are local paths\nhint: write one of them as good.vol:/d, or"
    )
    assert "as gluster://nas/photos:/f, or" in outcome("cp", "f", "gluster://nas/photos/f")[1]
    assert outcome("cat", "gluster://nas/photos/d/f")[1].endswith("write gluster://nas/photos:/d/f\n")
    assert outcome("umount", "mnt") == (1, "mnt: nothing is mounted here\n")
    assert outcome("cp", "good.vol:/f", "good.vol:d") == (
        2,
        "good.vol:d is ambiguous\nhint: write good.vol:/d for a path in the volume, or ./good.vol:d for a local file\n",
    )
    spec = (workdir / "good.vol").read_bytes()
    assert outcome("cp", "good.vol:/f", "good.vol") == (
        2,
        "good.vol is ambiguous\nhint: write good.vol:/ for a path in the volume, or ./good.vol for a local file\n",
    )
    assert (workdir / "good.vol").read_bytes() == spec
    assert outcome("cp", "f", "good.vol")[1].startswith(
        "both are local paths\nhint: write one of them as good.vol:/, or use"
    )
    assert outcome("mkdir", "good.vol:d") == (2, "good.vol:d is not a path in a volume\nhint: write good.vol:/d\n")
    for command in ("eject", "drain", "mount"):
        assert outcome(command, "b", "good.vol") == (
            2,
            f"{command}: the spec comes first\nhint: run: volgraph {command} good.vol b\n",
        )


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("heal --tpo b good.vol", "unknown option --tpo: did you mean --top?"),
        ("heal -top b good.vol", "unknown option -top: did you mean --top?"),
        ("heal --top good.vol", "--top needs a VOLUME: write --top VOLUME good.vol"),
        ("heal --rate=1MB --alll good.vol", "unknown option --alll"),
        ("heal --inf good.vol", "unknown option --inf: did you mean --info?"),
        ("heal --verify good.vol", "unknown option --verify"),
        ("heal --lost good.vol", "unknown option --lost: did you mean the command volgraph lost?"),
        ("heal good.vol b --info c", "too many arguments: b c"),
        ("heal -- good.vol --info", "too many arguments: --info"),
        ("heal good.vol --wait -1", "argument --wait: '-1' is not a number of seconds: write 0 or more"),
        ("accept --join good.vol", "the following arguments are required: CHILD"),
        ("--vers", "unknown option --vers: did you mean --version?"),
        ("-- ls good.vol", "unknown option --"),
        ("heal good.vol b c", "too many arguments: b c"),
        ("status good.vol --chekc", "unknown option --chekc: did you mean --check?"),
        ("cp -- -x good.vol:/", ""),
        ("cp -x.jpg good.vol:/", "unknown option -x.jpg: if you mean the file, write ./-x.jpg"),
        ("ls -z good.vol", "unknown option -z"),
        ("--versoin", "unknown option --versoin: did you mean --version?"),
    ],
)
def test_usage_error_names_only_the_mistyped_argument(
    workdir: Path, capsys: pytest.CaptureFixture[str], words: str, expected: str
) -> None:
    (workdir / "-x.jpg").write_text("")
    (workdir / "-x").write_text("")
    status, error = main(words.split()), capsys.readouterr().err
    command = "" if words.startswith("--") else f" {words.split()[0]}"

    assert status == (2 if expected else 0)
    assert error == (f"volgraph{command}: {expected} (see volgraph{command} --help)\n" if expected else "")


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_suggests_correction_for_mistyped_option(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([command, "--hlep", "x"]) == 2
    assert capsys.readouterr().err.startswith(f"volgraph {command}: unknown option --hlep: did you mean --help? (")


@contextmanager
def without_root() -> Iterator[None]:
    """Root may read every file, so become another user."""
    if os.geteuid() != 0:
        yield
        return
    os.seteuid(65534)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.mark.parametrize("command", COMMANDS)
def test_unreadable_spec_exits_1_with_the_reason(command: str, run: Runner, workdir: Path) -> None:
    (workdir / "directory").mkdir()
    (workdir / "secret.vol").write_text("")
    (workdir / "secret.vol").chmod(0)

    assert run(command, "absent.vol") == (1, "", "volgraph: absent.vol: No such spec\n")
    assert run(command, "god.vol") == (1, "", "volgraph: god.vol: No such spec (is good.vol meant?)\n")
    status, out, error = run(command, "directory")
    assert (status, out) == (1, "")
    if command == "status":  # it also takes the directory of a mount
        assert error.endswith(": volgraph mount SPEC directory\n")
    else:
        assert error.startswith("volgraph: directory: Is a directory, and a spec is wanted: a text file, such as `")
        assert parse(error.split("`")[1]).top == "disk"
    status, out, error = run(command, "good.vol/x")
    assert (status, out, error.partition(" (did you mean good.vol:/x?)")[0].rstrip()) == (
        *(1, ""),
        "volgraph: good.vol/x: Not a directory",
    )
    with without_root():
        assert run(command, "secret.vol") == (1, "", "volgraph: secret.vol: Permission denied\n")


@pytest.mark.parametrize("command", COMMANDS)
def test_unparsable_spec_exits_1_with_short_diagnostic(command: str, run: Runner, workdir: Path) -> None:
    for name, data in (
        ("binary", bytes(range(256))),
        ("empty", b""),
        ("words", b"not a spec"),
        ("noise", b"\xff" * 99),
    ):
        (workdir / f"{name}.vol").write_bytes(data)
        status, out, error = run(command, f"{name}.vol")

        assert (status, out) == (1, "")
        assert DIAGNOSIS.match(error)
        assert error.count("\n") <= 5


@pytest.mark.parametrize("command", COMMANDS)
def test_invalid_option_exits_2_with_one_line(command: str, run: Runner) -> None:
    for more, expected in (
        (("--no-such-option",), "--no-such-option"),
        (("--set", "dir"), "a --set has no NAME= before its value\nhint: write NAME=VALUE"),
        (("--plugin", "nowhere:Nothing"), "cannot load nowhere:Nothing"),
        (("--dialect", "2"), "--dialect"),
        (("--bad\nname",), "--bad?name"),
    ):
        status, out, error = run(command, "good.vol", *more)

        assert (status, out, one_line(error)) == (2, "", True), error
        assert expected in error


@pytest.mark.parametrize("command", COMMANDS)
def test_unknown_top_volume_is_reported(command: str, run: Runner) -> None:
    status, out, error = run(command, "good.vol", "--top", "nowhere")

    assert (status, out) == (1, "")
    assert "no volume 'nowhere' in this spec" in error


@pytest.mark.parametrize("command", OPENING)
def test_missing_brick_directory_is_reported_with_mkdir_hint(command: str, run: Runner, workdir: Path) -> None:
    (workdir / "brick").rmdir()
    status, out, error = run(command, "good.vol")

    assert (status, out, one_line(error)) == (1, "", True), error
    assert f"{workdir}/brick: No such file or directory (option directory of volume p, line 3 of good.vol)" in error
    assert f"mkdir -p {workdir}/brick" in error


@pytest.mark.parametrize("command", OPENING)
def test_busy_brick_error_names_the_owning_pid(command: str, run: Runner, workdir: Path) -> None:
    with volgraph.open_sync(POSIX.format(directory=workdir / "brick").replace("volume p", "volume other")):
        status, out, error = run(command, "good.vol")

    assert (status, out, one_line(error)) == (1, "", True), error
    assert f"brick {workdir}/brick is in use by pid {os.getpid()} (" in error


@pytest.mark.parametrize("command", PATHS)
def test_missing_volume_path_is_reported_in_one_line(command: str, run: Runner) -> None:
    spec = "good.vol:/no" if COMMANDS[command] == ["{spec}"] else "good.vol"
    status, out, error = run(command, spec, "--top", "p")

    assert (status, out, one_line(error)) == (1, "", True), error
    assert error.startswith("volgraph: good.vol:/")
    assert error.endswith(": No such file or directory\n")


@pytest.mark.parametrize("command", ["cat", "mkdir", "rm", "mv"])
def test_path_without_spec_is_a_usage_error(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    status = main([command, *(["/f", "/g"] if command == "mv" else ["/f"])])
    out, error = capsys.readouterr()

    assert (status, out, error) == (2, "", "volgraph: /f is not a path in a volume\nhint: write SPEC:/path\n")


@pytest.mark.parametrize("command", ["ls", "cat"])
def test_broken_stdout_pipe_exits_1_silently(command: str, workdir: Path) -> None:
    with volgraph.open_sync("good.vol", top="p") as vol:
        vol.write_bytes("/f", bytes(200_000))
        for number in range(100):
            vol.symlink("x" * 1000, f"/link{number}")
    arguments = [each.format(spec="good.vol") for each in COMMANDS.get(command, [])]
    more = [] if command == "explain" else ["--top", "p"]
    reader, writer = os.pipe()
    os.close(reader)
    done = subprocess.run(
        [*VOLGRAPH, command, *more, *arguments],
        cwd=workdir,
        stdout=writer,
        stderr=subprocess.PIPE,
    )
    os.close(writer)

    assert (done.returncode, done.stderr) == (1, b"")


@pytest.mark.parametrize("command", ["cp"])
def test_sigint_while_waiting_for_server_exits_130_silently(command: str, workdir: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        (workdir / "far.vol").write_text(FAR.format(port=silent_server.getsockname()[1]))
        arguments = [each.format(spec="far.vol") for each in COMMANDS[command]]
        process = subprocess.Popen(
            [*VOLGRAPH, command, "--wait", "60", *arguments],
            cwd=workdir,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        caller, _ = silent_server.accept()
        with caller:
            process.send_signal(signal.SIGINT)
            out, error = process.communicate(timeout=30)

    assert (process.returncode, out, error) == (130, b"", b"")
