"""The operator's guides: each example runs after the event that its section describes, and prints what is shown."""

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import attrs
import pytest

from tests.support.commands import shell_environment
from tests.support.docs import FENCE, code_blocks
from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS
from volgraph.command import main

SECTION = re.compile(r"^## (.*?)\n(.*?)(?=^## |\Z)", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^\$ (.*?)\n(.*?)(?=^\$ |\Z)", re.MULTILINE | re.DOTALL)
VARIABLE = re.compile(r"\d{4}-\d\d-\d\d( \d\d:\d\d:\d\d)?|<?[\d.]+ ms|[\d,.]+ [KMGTP]iB")
"""Dates, latencies and disk sizes."""

SESSIONS = {
    title: blocks
    for page in ("operations", "command-line")
    for title, text in SECTION.findall((ROOT / f"docs/guide/{page}.md").read_text())
    if (blocks := [block for language, block in FENCE.findall(text) if language == "console"])
}
"""The console blocks, by section."""


def spec_in(page: str, name: str) -> str:
    (text,) = (text for _, text in code_blocks(f"docs/guide/{page}.md") if text.startswith(f"# {name}\n"))
    return text


@attrs.frozen
class Scenario:
    before: str
    """Shell lines to run before the first block. `/mnt` stands for the test's directory, as in the page."""
    between: str = ""
    """The same before each further block."""
    failing: tuple[str, ...] = ()
    """The commands that exit with 1. All others exit with 0."""
    equal: bool = True
    """Whether all replicas exist and have the same files at the end."""


A, B = "/mnt/a/photos", "/mnt/b/photos"
NEW = "echo new > new.jpg\nvolgraph cp new.jpg photos.vol:/"
OFFLINE = f"mv {B} offline\n{NEW}"
HEAL_INFO = "volgraph heal --info photos.vol"

SCENARIOS = {
    "Volumes and paths": Scenario("", failing=("volgraph cat photos.vol:/missing",)),
    "Check health": Scenario(OFFLINE, failing=(HEAL_INFO,), equal=False),
    "Replace a failed disk": Scenario(OFFLINE),
    "Heal a replica": Scenario(f"{OFFLINE}\nmv offline {B}"),
    "Scrub": Scenario(f"sed -i 's/suspect 0/suspect 1/' {B}/.glusterfs/volgraph.owner"),
    "Unplug a disk": Scenario(""),
    "Add a replica": Scenario("mkdir -p /mnt/c/photos"),
    "Remove a replica": Scenario(OFFLINE, equal=False),
    "Restore a disk from a backup": Scenario(
        f"volgraph cp trip/beach.jpg photos.vol:/trip/removed.jpg\ncp -a {B} backup\n{NEW}\n"
        f"volgraph rm photos.vol:/trip/removed.jpg\nrm -r {B}; mv backup {B}; echo edited > {B}/trip/beach.jpg"
    ),
    "Unmounted disks": Scenario(
        f"mv {A} disk; mv {B} lost; mkdir {A} {B}\n{NEW}\nrm -r {A}; mv disk {A}",
        failing=("volgraph status photos.vol",),
    ),
    "Resolve conflicts": Scenario(
        f"echo at noon > {B}/trip/beach.jpg\n! volgraph scrub photos.vol", failing=(HEAL_INFO,)
    ),
    "Review conflict copies": Scenario(
        f"mv {B} offline\necho of the volume > trip/beach.jpg\nvolgraph cp trip/beach.jpg photos.vol:/trip/\n"
        f"mv offline {B}; echo edited on b > {B}/trip/beach.jpg\nvolgraph heal photos.vol"
    ),
    "Out-of-band edits": Scenario(
        f"volgraph scrub photos.vol\necho new > {B}/added.jpg; rm {A}/trip/sunset.jpg; echo edited > {B}/trip/beach.jpg"
    ),
    "Recover a deleted file": Scenario(f"mv {B} offline\nvolgraph rm photos.vol:/trip/beach.jpg\nmv offline {B}"),
    "Recover from an interrupted rebuild": Scenario(
        f"rm -r {B}; mkdir {B}; cd /mnt; mv {A} old; mv {B} new\n"
        f"cd /mnt; ! PYTHONPATH={ROOT} {sys.executable} -m tests.support.scenarios.killed_healer old new auto 3\n"
        f"mv /mnt/new {B}\n! volgraph ls photos.vol\n! volgraph forget photos.vol a",
        between="sed -i 's/subvolumes a b/subvolumes b/; /^volume a/,/^end-volume/d' photos.vol",
        equal=False,
    ),
    "Stop using volgraph": Scenario(""),
}

Run = Callable[[str], tuple[int, str]]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Run:
    """Create the page's mirror with two files. Return a function that runs a line and returns its status and output."""
    monkeypatch.chdir(tmp_path)

    def run(line: str) -> tuple[int, str]:
        line = line.replace("/mnt", str(tmp_path))
        program, *arguments = shlex.split(line)
        status = main(arguments) if program == "volgraph" else subprocess.run(["sh", "-ec", line]).returncode
        return status, "".join(capfd.readouterr()).replace(str(tmp_path), "/mnt")

    spec = spec_in("operations", "photos.vol")
    third = "volume c\n type storage/posix\n option directory /mnt/c/photos\nend-volume\n"
    for name, text in {"photos": spec, "three": third + spec.replace("subvolumes a b", "subvolumes c a b")}.items():
        (tmp_path / f"{name}.vol").write_text(text.replace("/mnt", str(tmp_path)))
    files = "printf beach > trip/beach.jpg; printf sunset > trip/sunset.jpg"
    prepare(run, f"mkdir -p {A} {B} trip; {files}\nvolgraph cp -r trip photos.vol:/")
    return run


def prepare(run: Run, lines: str) -> None:
    """Run lines that must succeed, or exit with 1 if they start with `!`."""
    for line in lines.splitlines():
        status, output = run(line.removeprefix("! "))
        assert status == int(line.startswith("! ")), f"{line}\n{output}"


def normalized(text: str) -> list[str]:
    return [VARIABLE.sub("*", line) for line in text.splitlines() if line]


def matches(shown: str, output: str) -> bool:
    """Return whether `shown` is the whole output. A line `...` stands for any number of lines."""
    pattern = "".join(r"(?:.*\n)*" if line == "..." else re.escape(line) + "\n" for line in normalized(shown))
    return bool(re.fullmatch(pattern, "".join(line + "\n" for line in normalized(output))))


def contents(brick: Path) -> dict[str, bytes]:
    files = (path for path in brick.rglob("*") if path.is_file() and ".glusterfs" not in path.parts)
    return {str(path.relative_to(brick)): path.read_bytes() for path in files}


def test_every_console_example_has_a_scenario() -> None:
    assert SESSIONS.keys() == SCENARIOS.keys()


@pytest.mark.parametrize("title", SCENARIOS)
def test_console_example_has_documented_output_and_exit_status(title: str, run: Run, tmp_path: Path) -> None:
    scenario = SCENARIOS[title]
    for number, block in enumerate(SESSIONS[title]):
        prepare(run, scenario.between if number else scenario.before)
        for command, shown in COMMAND.findall(block):
            status, output = run(command)
            assert matches(shown, output), f"$ {command}\n{output}"
            assert status == int(command in scenario.failing), f"$ {command}\n{output}"
    first, *others = map(contents, tmp_path.glob("[abc]/photos"))
    assert (bool(others) and all(each == first for each in others)) == scenario.equal


def test_working_replica_can_be_forgotten_after_removal_from_spec(run: Run) -> None:
    prepare(run, "! volgraph forget photos.vol b\nsed -i 's/subvolumes a b/subvolumes a/' photos.vol")
    prepare(run, "! volgraph status --check photos.vol\nvolgraph forget photos.vol b")
    assert run("volgraph status --check photos.vol") == (0, "")


def test_two_server_guide_example_runs_as_documented(tmp_path: Path) -> None:
    script = next(text for language, text in code_blocks("docs/guide/servers.md") if language == "sh")
    client = spec_in("servers", "client.vol")
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as two:
        for shown, free in {"24101": one, "24102": two}.items():
            script, client = (text.replace(shown, str(free.getsockname()[1])) for text in (script, client))
    (tmp_path / "server.vol").write_text(spec_in("servers", "server.vol"))
    (tmp_path / "client.vol").write_text(client)
    with subprocess.Popen(
        ["sh", "-ec", script],
        cwd=tmp_path,
        env=shell_environment(),
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as shell:
        try:
            output, _ = shell.communicate(timeout=2 * HANG_SECONDS)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    assert shell.returncode == 0
    assert output.endswith("hello\nhello\n")
