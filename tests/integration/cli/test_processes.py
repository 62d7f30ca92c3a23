"""Commands as real processes: signals, broken pipes, healing through a server, the demo."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.cases import nightly
from tests.support.commands import VOLGRAPH
from tests.support.mirror_kinds import on_recommended
from volgraph.cli.main import main

SERVED = """
volume brick
  type storage/posix
  option directory ${dir}/far
end-volume
volume server
  type protocol/server
  option listen-port ${port}
  option auth.addr.brick.allow 127.0.0.1
  subvolumes brick
end-volume
"""
MIRROR = """
volume near
  type storage/posix
  option directory ${dir}/near
end-volume
volume far
  type protocol/client
  option remote-host 127.0.0.1
  option remote-port ${port}
  option remote-subvolume brick
end-volume
volume mirror
  type cluster/afr
  subvolumes near far
end-volume
"""


class Served:
    """A brick served by a subprocess, and the spec of a mirror that uses it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = 0
        self.process: subprocess.Popen[str] | None = None
        for name in ("near", "far"):
            (directory / name).mkdir()
        (directory / "served.vol").write_text(SERVED)
        (directory / "m.vol").write_text(MIRROR)

    def start(self) -> str:
        self.process = subprocess.Popen(
            [*VOLGRAPH, "serve", *self.settings, "served.vol"], cwd=self.directory, stdout=subprocess.PIPE, text=True
        )
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        self.port = int(line.rsplit(":", 1)[1])
        return line

    def stop(self, number: int) -> int:
        assert self.process is not None
        assert self.process.stdout is not None
        self.process.send_signal(number)
        status = self.process.wait(30)
        self.process.stdout.close()
        return status

    @property
    def settings(self) -> list[str]:
        return [f"--set=dir={self.directory}", f"--set=port={self.port}"]


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Served]:
    monkeypatch.chdir(tmp_path)
    served = Served(tmp_path)
    served.start()
    yield served
    assert served.process is not None
    if served.process.poll() is None:
        served.stop(signal.SIGKILL)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_serve_prints_address_and_exits_cleanly_on_signal(tmp_path: Path, number: int) -> None:
    served = Served(tmp_path)
    line = served.start()

    assert re.fullmatch(r"serving brick on 127\.0\.0\.1:\d+\n", line)
    assert served.stop(number) == 0


def test_serve_prints_spec_warnings_once(tmp_path: Path) -> None:
    (tmp_path / "s.vol").write_text(
        "volume m\n  type storage/memory\nend-volume\nvolume server\n  type protocol/server\n  option listen-port 0\n"
        "  option auth.login.m.allow anna\n  option auth.login.ana.password secret\n  subvolumes m\nend-volume\n"
    )
    command = [*VOLGRAPH, "serve", "s.vol"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline().startswith("serving m on ")
        process.terminate()
        _, error = process.communicate(timeout=30)

    assert error.count("anna cannot log in: set auth.login.anna.password") == 1


def test_serve_without_server_volume_is_a_usage_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "m.vol").write_text("volume m\n  type storage/memory\nend-volume\n")
    status = main(["serve", str(tmp_path / "m.vol")])

    assert (status, "nothing to serve" in capsys.readouterr().err) == (2, True)


def test_serve_reports_busy_port_in_one_line(served: Served, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    (tmp_path / "other/far").mkdir()
    again = subprocess.run(
        [*VOLGRAPH, "serve", f"--set=dir={tmp_path}/other", f"--set=port={served.port}", "served.vol"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )

    assert again.returncode == 1
    assert again.stdout == ""
    assert again.stderr.startswith("volgraph: ")
    assert again.stderr.count("\n") == 1


def test_killed_server_is_reported_and_healed_after_restart(
    served: Served, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(command: str, *arguments: str) -> tuple[int, str]:
        status = main([command, *served.settings, *arguments])
        out, error = capsys.readouterr()
        assert not error or "new mirror" in error
        return status, out

    (tmp_path / "text").write_text("first\n")
    run("cp", "text", "m.vol:/text")
    up = run("status", "m.vol")
    served.stop(signal.SIGKILL)
    (tmp_path / "text").write_text("second\n")
    run("cp", "text", "m.vol:/text")
    run("cp", "text", "m.vol:/new")
    _, down = run("status", "m.vol")
    _, info = run("heal", "--info", "m.vol")
    served.start()
    healed = run("heal", "m.vol")

    assert up[0] == 0
    assert up[1].splitlines()[:3] == ["healthy", "", "mirror (cluster/afr) up, 0 to be healed"]
    assert "far (protocol/client) down: " in down
    assert "pending      /new  on far  (waiting for far)\n" in info
    assert healed[0] == 0
    assert healed[1].splitlines()[-1].endswith("0 pending, 0 in conflict, 0 failed")
    for name in ("text", "new"):
        assert (tmp_path / "far" / name).read_text() == "second\n"


def test_conflict_listing_warns_about_offline_server(
    served: Served, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def info(spec: str) -> str:
        assert main(["heal", "--info", *served.settings, spec]) == 1
        return capsys.readouterr().out

    (tmp_path / "third").mkdir()
    third = "volume third\n  type storage/posix\n  option directory ${dir}/third\nend-volume\n"
    (tmp_path / "three.vol").write_text(third + MIRROR.replace("subvolumes near far", "subvolumes near third far"))
    for copy in ("near", "third", "far"):
        (tmp_path / copy / "f").write_text(f"edited on {copy}")
    main(["scrub", *served.settings, "three.vol"])
    capsys.readouterr()
    all_up = info("three.vol")
    served.stop(signal.SIGKILL)
    one_offline = info("three.vol")

    for out in (all_up, one_offline):
        assert "conflict     /f  (the versions differ)\n" in out
    assert "bring back" not in all_up
    assert "warning: far is offline" in one_offline


@pytest.mark.parametrize("closed", [">&-", nightly("2>&-"), nightly("<&-"), "<&- >&- 2>&-"])
def test_commands_tolerate_closed_standard_streams(tmp_path: Path, closed: str) -> None:
    (tmp_path / "brick").mkdir()
    (tmp_path / "brick/f").write_bytes(bytes(100_000))
    (tmp_path / "p.vol").write_text(
        f"volume p\n  type storage/posix\n  option directory {tmp_path}/brick\nend-volume\n"
    )
    for command in ("cat p.vol:/f", "show p.vol"):
        done = subprocess.run(
            ["sh", "-c", f"exec {sys.executable} -m volgraph {command} {closed}"],
            cwd=tmp_path,
            capture_output=True,
        )
        assert (done.returncode, done.stderr) == (0, b"")
    assert (tmp_path / "brick/f").read_bytes() == bytes(100_000)


def test_ls_prints_names_regardless_of_output_encoding(tmp_path: Path) -> None:
    (tmp_path / "brick").mkdir()
    for name in ("é".encode(), b"\xff", b"plain"):
        Path(os.fsdecode(os.fsencode(tmp_path / "brick") + b"/" + name)).touch()
    (tmp_path / "p.vol").write_text(
        f"volume p\n  type storage/posix\n  option directory {tmp_path}/brick\nend-volume\n"
    )
    done = subprocess.run(
        [*VOLGRAPH, "ls", f"{tmp_path}/p.vol"], env={**os.environ, "PYTHONIOENCODING": "ascii"}, capture_output=True
    )

    assert (done.returncode, done.stderr) == (0, b"")
    assert done.stdout == "plain\né\n".encode() + b"\xff\n"


def test_interrupted_full_demo_cleans_up(tmp_path: Path) -> None:
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    demo = subprocess.Popen(
        [*VOLGRAPH, "demo", "--all"], env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    assert demo.stdout is not None
    while not (line := demo.stdout.readline()).startswith(b"   process "):
        assert line
    server = int(line.split()[1].rstrip(b":"))
    demo.send_signal(signal.SIGHUP)
    _, error = demo.communicate(timeout=30)

    assert (demo.returncode, error) == (128 + signal.SIGHUP, b"")
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(ProcessLookupError):
        os.kill(server, 0)


@pytest.mark.nightly
def test_full_demo_passes_its_checks_and_cleans_up(tmp_path: Path) -> None:
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    demo = subprocess.run(
        [*VOLGRAPH, "demo", "--all", "--files", "60"], env=environment, capture_output=True, text=True
    )

    assert demo.returncode == 0, demo.stdout + demo.stderr
    assert demo.stdout.splitlines()[-1].startswith("All checks passed.")
    assert "near (storage/posix) up" in demo.stdout
    assert re.search(r"far \(protocol/client\) down: 127\.0\.0\.1:\d+: ", demo.stdout)
    assert "BROKEN" not in demo.stdout
    assert "(missed by far)" in demo.stdout
    assert " volgraph resolve mirror.vol:/again/" in demo.stdout
    assert "ok     the file is back on both bricks" in demo.stdout
    assert "ok     the damage is found, though size and time are the same" in demo.stdout
    assert list(tmp_path.iterdir()) == []


@contextmanager
def running_demo(directory: Path, *flags: str, command: list[str] = VOLGRAPH) -> Iterator[subprocess.Popen[str]]:
    """Run the demo in a process group of its own. Afterwards, assert that it has left no process, file or ticket."""
    with subprocess.Popen(
        [*command, "demo", *flags, "--files", "50"],
        env={**os.environ, "TMPDIR": str(directory), "XDG_STATE_HOME": str(directory / "state")},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as demo:
        try:
            yield demo
            with pytest.raises(ProcessLookupError):
                os.killpg(demo.pid, 0)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(demo.pid, signal.SIGKILL)
    assert list(directory.iterdir()) == []


def test_default_demo_passes_its_checks_in_under_60_lines(tmp_path: Path) -> None:
    with running_demo(tmp_path) as demo:
        output, errors = demo.communicate()

    assert (demo.returncode, errors) == (0, ""), output
    assert len(output.splitlines()) < 60
    assert "$ volgraph init mirror.vol " in output
    assert "it waits for b, which may have newer data" in output
    verdicts = re.findall(r"^   (volgraph|healthy|ok)\b", output, re.MULTILINE)
    assert verdicts[-5:] == ["volgraph", "ok", "healthy", "ok", "ok"]


@pytest.mark.parametrize(("number", "command"), [(signal.SIGTERM, "serve"), nightly(signal.SIGINT, "cp")])
def test_interrupted_default_demo_cleans_up(tmp_path: Path, number: int, command: str) -> None:
    with running_demo(tmp_path) as demo:
        assert any(line.startswith(f"   $ volgraph {command}") for line in demo.stdout)
        demo.send_signal(number)
        _, errors = demo.communicate()

    assert (demo.returncode, errors) == (128 + number, "")


@pytest.mark.nightly
def test_tree_demo_heals_all_eight_bricks(tmp_path: Path) -> None:
    with running_demo(tmp_path, "--tree") as demo:
        output, errors = demo.communicate()

    assert demo.returncode == 0, output + errors
    assert len(set(re.findall(r"process (\d+): serving", output))) == 15  # one of 14 servers is restarted
    (counts,) = re.findall(r"the client sent ([\d,]+) bytes for ([\d,]+) bytes", output)
    sent, size = (int(count.replace(",", "")) for count in counts)
    assert 2 * size < sent < 3 * size
    assert "bricks that are behind: n211, n212, n221, n222\n" in output
    assert output.count("ok     all 8 bricks are identical") == 2


@pytest.mark.nightly
def test_interrupted_tree_demo_cleans_up(tmp_path: Path) -> None:
    with running_demo(tmp_path, "--tree") as demo:
        assert demo.stdout is not None
        assert any(line.startswith("   process ") for line in demo.stdout)
        demo.send_signal(signal.SIGTERM)
        _, errors = demo.communicate()

    assert (demo.returncode, errors) == (128 + signal.SIGTERM, "")


BROKEN_INNER_NODES = """
import sys
from volgraph.cli.main import main
from volgraph.cli.demo import tree as demo_tree
demo_tree.MIRROR = demo_tree.MIRROR.replace("cluster/afr", "cluster/unknown")
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.nightly
def test_tree_demo_whose_server_fails_to_start_cleans_up(tmp_path: Path) -> None:
    with running_demo(tmp_path, "--tree", command=[sys.executable, "-c", BROKEN_INNER_NODES]) as demo:
        _, errors = demo.communicate()

    assert demo.returncode == 1
    assert "n11.vol" in errors
    assert "the server did not start" in errors
    assert "Traceback" not in errors


@on_recommended
@pytest.mark.parametrize("command", [["cp", "file", "m.vol:/f"], nightly(["ls", "m.vol:/"]), nightly(["df", "m.vol"])])
def test_command_warns_once_about_unavailable_replica(mirror_directory: Path, command: list[str]) -> None:
    """The disk of `b` is unmounted, which leaves an empty mount point."""

    def run(*args: str) -> str:
        done = subprocess.run([*VOLGRAPH, *args, f"--set=dir={mirror_directory}"], capture_output=True, text=True)
        assert done.returncode == 0
        return done.stderr

    (mirror_directory / "file").write_bytes(b"text")
    assert main(["cp", f"--set=dir={mirror_directory}", "file", "m.vol:/first"]) == 0
    (mirror_directory / "b").rename(mirror_directory / "unmounted")
    (mirror_directory / "b").mkdir()

    assert run(*command).count("mirror works without b: ") == 1


INTERRUPTED_AT_IMPORT = """
import signal, sys

def interrupt(event, args):
    if event == "import" and args[0] == sys.argv[1]:
        signal.raise_signal(signal.SIGINT)

signal.signal(signal.SIGINT, signal.default_int_handler)
sys.addaudithook(interrupt)
from volgraph.cli.main import main
sys.exit(main(["status", "m.vol"]))
"""


@pytest.mark.parametrize("module", ["argparse", "volgraph.cli.common", "volgraph.graph.types"])
def test_sigint_during_imports_exits_130_silently(module: str, tmp_path: Path) -> None:
    program = [sys.executable, "-c", INTERRUPTED_AT_IMPORT, module]
    done = subprocess.run(program, cwd=tmp_path, capture_output=True, text=True)

    assert (done.returncode, done.stdout, done.stderr) == (130, "", "")
