"""`volgraph keep` as a process: startup, notifications and exit."""

import io
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

import pytest

import volgraph
from tests.support.mirror_kinds import on_recommended
from volgraph.cli.main import main
from volgraph.cli.serve import unlogged_warnings
from volgraph.graph import link
from volgraph.volspec import parse

EVENT = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3} [A-Z]+ (.*)")
DECISION = re.compile(r" INFO \S+: ")
"""The lines that test_log.py checks."""
RECORDER = (
    "import os; print({k: v for k, v in os.environ.items() if k.startswith('VOLGRAPH_')}, file=open('events', 'a'))"
)

type Start = Callable[..., "Keep"]


class Keep:
    def __init__(self, directory: Path, *words: str, command: str = "keep", spec: str = "", **environment: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-m", "volgraph", command, f"--set=dir={directory}", *words],
            env={**os.environ, **environment},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        assert self.process.stdin is not None
        self.process.stdin.write(spec)
        self.process.stdin.close()

    def read_until(self, text: str) -> list[str]:
        """The events up to the first with this text."""
        assert self.process.stderr is not None
        found = list[str]()
        for line in self.process.stderr:
            match = EVENT.fullmatch(line.rstrip("\n"))
            assert match, line
            if DECISION.search(line):
                continue
            found.append(match[1])
            if text in line:
                return found
        raise AssertionError(f"no {text!r}, but {found}")

    def stop(self, number: int = signal.SIGTERM) -> int:
        self.process.send_signal(number)
        return self.process.wait(30)


@pytest.fixture
def keep(mirror_directory: Path) -> Iterator[Start]:
    started = list[Keep]()

    def start(*words: str, **options: str) -> Keep:
        started.append(Keep(mirror_directory, *words, **options))
        return started[-1]

    yield start
    for each in started:
        if each.process.poll() is None:
            each.process.kill()
            each.process.wait(30)
        for stream in (each.process.stdout, each.process.stderr):
            assert stream is not None
            stream.close()


def write(directory: Path, name: str, text: str) -> None:
    (directory / "text").write_text(text)
    assert main(["cp", f"--set=dir={directory}", "text", f"m.vol:/{name}"]) == 0


def write_served_spec() -> None:
    server = "volume server\n type protocol/server\n option listen-port 0\n subvolumes mirror\nend-volume\n"
    Path("served.vol").write_text(Path("m.vol").read_text() + server)


def test_keeper_reports_heal_to_log_and_event_command(mirror_directory: Path, keep: Start) -> None:
    odd = "odd\n$(touch hacked)\x1b[2J"
    write(mirror_directory, "first", "old")
    (mirror_directory / "b").rename(mirror_directory / "away")
    write(mirror_directory, odd, "new")
    process = keep("--on-event", f'{sys.executable} -c "{RECORDER}"', "m.vol")
    lost = process.read_until("b is offline")
    (mirror_directory / "away").rename(mirror_directory / "b")
    healed = process.read_until("healed")

    assert process.stop() == 0
    assert [f"{mirror_directory}/b" in line for line in lost] == [True]
    assert healed == ["mirror: replica b is back online", r"mirror has healed /odd\n$(touch hacked)\x1b[2J on b"]
    assert (mirror_directory / "b" / odd).read_text() == "new"
    events = [eval(line) for line in (mirror_directory / "events").read_text().splitlines()]
    assert [each["VOLGRAPH_EVENT"] for each in events] == ["lost", "back", "healed"]
    assert [each["VOLGRAPH_TEXT"] for each in events] == [*lost, *healed]
    assert {each["VOLGRAPH_SPEC"] for each in events} == {"m.vol"}
    assert events[0]["VOLGRAPH_COPY"] == "b"
    assert not (mirror_directory / "hacked").exists()


@on_recommended
def test_serve_heals_the_mirror_it_exports(mirror_directory: Path, keep: Start) -> None:
    write(mirror_directory, "first", "old")
    (mirror_directory / "b").rename(mirror_directory / "away")
    write(mirror_directory, "first", "new")
    write_served_spec()
    process = keep("served.vol", command="serve")
    process.read_until("b is offline")
    (mirror_directory / "away").rename(mirror_directory / "b")

    assert process.read_until("healed") == ["mirror: replica b is back online", "mirror has healed /first on b"]
    assert process.stop() == 0


@on_recommended
def test_keeper_notifies_systemd_of_its_state(mirror_directory: Path, keep: Start) -> None:
    write(mirror_directory, "first", "old")
    (mirror_directory / "b").rename(mirror_directory / "away")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(mirror_directory / "notify"))
        manager.settimeout(30)
        process = keep("m.vol", NOTIFY_SOCKET=str(mirror_directory / "notify"))

        def next_message() -> str:
            return manager.recv(1000).decode()

        assert [next_message(), next_message()] == ["READY=1", "STATUS=mirror is up, without b"]
        process.process.send_signal(signal.SIGINT)
        assert next_message() == "STOPPING=1"
        assert process.process.wait(30) == 0


@on_recommended
def test_keeper_reads_spec_from_stdin_and_exits_when_idle(mirror_directory: Path, keep: Start) -> None:
    began = time.monotonic()
    process = keep("--until-idle", "1", "-", spec=Path("m.vol").read_text())

    assert process.process.wait(30) == 0
    assert time.monotonic() - began > 1
    assert process.process.stdout is not None
    assert process.process.stdout.read() == "keeping mirror\n"


@pytest.mark.parametrize(
    ("words", "spec", "message"),
    [
        (["-"], "", "stdin is empty"),
        (["-"], "volume m\n  type storage/posixx\nend-volume\n", "<stdin>:2:8: unknown type"),
        (["-"], "\ufeffvolumes:\r  m:\r    type: storage/posixx\r", "<stdin>:3:11: unknown type"),
        (["-"], "v\0o\0l\0", "<stdin>:1:1: cannot decode the spec"),
        (["none.vol"], "", "No such spec"),
        (["--on-event", "no-such-program x", "m.vol"], "", "no such program"),
        (["--on-event", "'", "m.vol"], "", "closing quote"),
        (["--until-idle", "soon", "m.vol"], "", "not a time"),
        (["--verify-every", "30", "none.vol"], "", "--verify-every 30 means 30 seconds; 30d means days"),
    ],
)
def test_invalid_keep_arguments_print_the_reason(
    mirror_directory: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    words: list[str],
    spec: str,
    message: str,
) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(spec.encode())))

    assert main(["keep", f"--set=dir={mirror_directory}", *words]) in (1, 2)
    assert message in capsys.readouterr().err


@on_recommended
def test_second_keeper_waits_and_takes_over(mirror_directory: Path, keep: Start) -> None:
    first = keep("m.vol")
    assert first.process.stdout is not None
    assert first.process.stdout.readline() == "keeping mirror\n"
    second, third = keep("m.vol"), keep("m.vol")
    for each in (second, third):
        (message,) = each.read_until("takes over")
        assert f"in use by pid {first.process.pid} (volgraph keep " in message

    assert third.stop() == 0  # it exits while waiting
    assert first.stop() == 0
    assert second.process.stdout is not None
    assert second.process.stdout.readline() == "keeping mirror\n"


def test_serve_names_the_owner_it_waits_for(mirror_directory: Path, keep: Start) -> None:
    write_served_spec()
    first = keep("m.vol")
    assert first.process.stdout is not None
    assert first.process.stdout.readline() == "keeping mirror\n"
    second = keep("served.vol", command="serve")
    (message,) = second.read_until("waiting up to")
    assert f"in use by pid {first.process.pid} (volgraph keep " in message

    assert first.stop() == 0
    assert second.process.stdout is not None
    assert second.process.stdout.readline().startswith("serving mirror on ")


def test_serve_hints_how_to_resume_stopped_owner(mirror_directory: Path, keep: Start) -> None:
    first = keep("m.vol").process
    assert first.stdout is not None
    assert first.stdout.readline() == "keeping mirror\n"
    write_served_spec()
    first.send_signal(signal.SIGSTOP)
    second = keep("served.vol", command="serve").process

    assert second.wait(30) == 1
    assert second.stderr is not None
    assert f"kill -CONT {first.pid}" in second.stderr.read()


def test_serve_repeats_no_warning_that_a_client_has_logged() -> None:
    client = (
        "volume far\n type protocol/client\n option remote-host nas\n option remote-subvolume b\n"
        " option username anna\n option password secret\nend-volume\n"
    )
    server = (
        "volume server\n type protocol/server\n option auth.login.far.allow anna\n option auth.login.anna.password s\n"
        " option transport.socket.bind-address nas\n"
        " subvolumes far\nend-volume\n"
    )
    graph = link(parse(client + server))

    assert any(text.startswith("volume far: the password") for text in graph.warnings)
    assert [text.partition(": the password")[0] for text in unlogged_warnings(graph)] == ["volume server"]


# --- beside another owner of the bricks ------------------------------------------------------------------------------


@on_recommended
def test_standby_serves_page_and_events_before_and_after_takeover(mirror_directory: Path, keep: Start) -> None:
    with volgraph.open_sync("m.vol", params={"dir": str(mirror_directory)}) as owner:
        process = keep("--http", "0", "--on-event", f'{sys.executable} -c "{RECORDER}"', "m.vol")
        assert process.process.stdout is not None
        url = process.process.stdout.readline().split()[-1]

        def health() -> dict[str, Any]:
            with build_opener(ProxyHandler({})).open(f"{url}health.json") as response:
                return json.load(response)

        assert health()["verdict"] == "healthy"
        owner.write_text("/first", "old")
        (mirror_directory / "b").rename(mirror_directory / "away")
        process.read_until("b is offline")
        assert health()["replicas"] == {"good": 2, "total": 3}
        (mirror_directory / "away").rename(mirror_directory / "b")
        process.read_until("b is back online")
    assert process.process.stdout.readline() == "keeping mirror\n"
    (mirror_directory / "a").rename(mirror_directory / "away")
    assert main(["status", "--check", f"--set=dir={mirror_directory}", "m.vol"]) == 1  # the owner checks its disks
    process.read_until("replica a")

    assert [event["event"] for event in health()["events"] if event["event"] != "healed"] == ["lost", "back", "lost"]
    assert process.stop() == 0
    events = [eval(line) for line in (mirror_directory / "events").read_text().splitlines()]
    assert [(each["VOLGRAPH_EVENT"], each["VOLGRAPH_COPY"]) for each in events if "VOLGRAPH_COPY" in each] == [
        ("lost", "b"),
        ("back", "b"),
        ("lost", "a"),
    ]


def test_standby_scrub_reports_conflict(mirror_directory: Path, keep: Start) -> None:
    with volgraph.open_sync("m.vol", params={"dir": str(mirror_directory)}) as owner:
        owner.write_text("/f", "text")
        for name in "ab":
            (mirror_directory / name / "f").write_text(f"edited on {name}")
        process = keep("--verify-every", "30d", "m.vol")

        assert "1 in conflict" in process.read_until("has compared all files")[-1]
        process.read_until("has a conflict at /f")
