"""The log of long-running commands: replica states, heal decisions and `--log-level`."""

import fcntl
import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.commands import VOLGRAPH, command
from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph import open_sync
from volgraph.cli import JOBS, SERVICES
from volgraph.daemon import events
from volgraph.graph.logs import get_logger, warn_lines

HOSTILE_NAME = "/old\nINFO forged\x1b[2J"


@pytest.fixture(params=[("--glusterfs-rules",), ()], ids=["blame", "strict"])
def stale_replica(request, tmp_path, monkeypatch):
    """A mirror whose replica c has missed a write, a removal and a creation."""
    monkeypatch.chdir(tmp_path)
    assert command("init", *request.param, "m.vol", "a", "b", "c").returncode == 0
    with open_sync("m.vol") as volume:
        volume.mkdir("/notes")
        volume.write_bytes("/notes/plan.txt", b"confidential draft")
        volume.write_bytes(HOSTILE_NAME, b"confidential")
    Path("c").rename("unplugged")
    with open_sync("m.vol") as volume:
        with volume.open("/notes/plan.txt", "r+b") as file:
            file.write(b"confidential final")
        volume.unlink(HOSTILE_NAME)
        volume.write_bytes("/created", b"confidential")
    Path("unplugged").rename("c")


@pytest.mark.usefixtures("stale_replica")
@pytest.mark.parametrize("level", ["warning", "INFO", "debug"])
def test_heal_logs_overwrites_at_info_and_creations_at_debug(level):
    result = command("heal", "--log-level", level, "m.vol")
    assert result.returncode == 0
    assert bool(re.search(r"INFO .*overwriting .*/notes/plan.txt on c from [ab].*: ", result.stderr)) == (
        level != "warning"
    )
    assert (r"removing /old\nINFO forged\x1b[2J on c" in result.stderr) == (level != "warning")
    assert ("/created" in result.stderr) == (level == "debug")
    assert "confidential" not in result.stderr


@pytest.mark.usefixtures("stale_replica")
def test_keeper_logs_replica_states_and_overwrites_by_default(request):
    log = Path("keep.log")
    Path("c").rename("unplugged")
    with (
        log.open("w") as output,
        subprocess.Popen([*VOLGRAPH, "keep", "m.vol"], stdout=output, stderr=output) as keeper,
    ):
        try:
            wait_until(lambda: "keeping" in log.read_text(), "the keeper starts")
            Path("unplugged").rename("c")
            wait_until(lambda: re.search("overwriting .*plan.txt on c", log.read_text()), "the heal is logged")
        finally:
            keeper.terminate()
    assert keeper.wait(HANG_SECONDS) == 0
    states = re.findall(r"INFO mirror: replica (\w): \w+ -> (\w+): \w", log.read_text())
    assert states == [("c", "down"), ("c", "probing"), ("c", "standby"), ("c", "online")]
    if request.node.callspec.id == "recommended":
        examples = re.findall(
            r"^[\d :,-]+(INFO .*)", (ROOT / "docs/guide/troubleshooting.md").read_text(), re.MULTILINE
        )
        assert examples, log.read_text()
        assert [line for line in examples if line not in log.read_text()] == []


@pytest.fixture
def full_pipe():
    source, sink = os.pipe()
    os.write(sink, bytes(fcntl.fcntl(sink, fcntl.F_GETPIPE_SZ)))
    with open(source, "rb", buffering=0) as reader, open(sink, "w") as writer:
        yield reader, writer


@pytest.mark.parametrize("stale_replica", [("--glusterfs-rules",)], indirect=True, ids=["blame"])
def test_keeper_heals_and_stops_although_stderr_is_full(stale_replica, full_pipe):
    with subprocess.Popen([*VOLGRAPH, "keep", "m.vol"], stdout=subprocess.DEVNULL, stderr=full_pipe[1]) as keeper:
        try:
            wait_until(lambda: Path("c/notes/plan.txt").read_text().endswith("final"), "the file is healed")
            keeper.terminate()
            assert keeper.wait(HANG_SECONDS) == 0
        finally:
            keeper.kill()


def test_dropped_lines_are_counted_when_stderr_drains(full_pipe, monkeypatch):
    reader, writer = full_pipe
    monkeypatch.setattr(events, "STALL_SECONDS", 0)
    monkeypatch.setattr("sys.stderr", writer)
    with events.logging_to_stderr(may_block=False):
        get_logger().info("first")
        get_logger().info("second")
        reader.read(1 << 20)
        get_logger().info("third")
        get_logger().info("fourth")
    assert re.fullmatch(rb".*dropped.*: 2\n.*third\n.*fourth\n", reader.read(1000))


def test_hint_joins_its_line_while_names_stay_escaped(capsys):
    with events.logging_to_stderr(may_block=False):
        warn_lines(get_logger(), ["a\nb is offline", "hint: mount it"])
    assert capsys.readouterr().err.endswith("WARNING a\\nb is offline; hint: mount it\n")


@pytest.mark.parametrize("stale_replica", [("--recommended",)], indirect=True, ids=["recommended"])
def test_strict_scrub_logs_path_and_location_of_outvoted_copy(stale_replica):
    assert command("heal", "m.vol").returncode == 0
    Path("b/notes/plan.txt").write_text("edited")
    log = command("scrub", "--log-level", "warning", "m.vol").stderr
    (saved,) = Path("b").absolute().glob(".glusterfs/volgraph.set-aside/*/*")
    assert any("/notes/plan.txt" in line and str(saved) in line for line in log.splitlines())


@pytest.mark.parametrize("name", [*SERVICES, *JOBS])
def test_unknown_log_level_is_refused_with_the_choices(name):
    result = command(name, "--log-level", "loud")
    assert result.returncode == 2
    assert "debug" in result.stderr
