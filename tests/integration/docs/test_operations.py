"""The operator's guides: each example runs after the event that its section describes, and prints what is shown."""

import re
import shlex
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import attrs
import pytest

from tests.support.docs import FENCE, code_blocks
from tests.support.gluster.real_gluster import free_port
from tests.support.paths import ROOT
from tests.support.reloading import COMMAND, apply_diff, service
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.cli.main import main

SECTION = re.compile(r"^##? (.*?)\n(.*?)(?=^## |\Z)", re.MULTILINE | re.DOTALL)
VARIABLE = re.compile(r"\d{4}-\d\d-\d\d( \d\d:\d\d:\d\d)?|<?[\d.]+ ms|[\d,.]+ [KMGTP]iB")
"""Dates, latencies and disk sizes."""

GUIDES = ("command-line", "blame-rules", "health", "disks", "conflicts", "troubleshooting")
PAGES = [
    *(f"guide/{name}" for name in GUIDES),
    *(f"reference/commands/{name}" for name in ("accept", "cp", "forget", "versions")),
    "reference/blame-rules/repair",
]
BLOCKS = {
    title: FENCE.findall(text)
    for page in PAGES
    for title, text in SECTION.findall((ROOT / f"docs/{page}.md").read_text())
    if FENCE.search(text)
}
"""The code blocks, by section."""
STRICT, PAIR = "Create a volume", "Two replicas"


def script(title: str) -> str:
    return dict(BLOCKS[title])["sh"]


@attrs.frozen
class Scenario:
    before: str
    """Shell lines to run before the first block."""
    between: str = ""
    """The same before each further block."""
    failing: tuple[str, ...] = ()
    """The commands that exit with 1. All others exit with 0."""
    equal: bool = True
    """Whether several replicas are in place, and have the same files at the end."""
    then: tuple[str, ...] = ()
    """The sections that continue this one."""
    kept: tuple[bytes, ...] = (b"beach\n", b"sunset\n")
    """Contents that the volume must have at the end."""
    mirror: str = PAIR
    """The section that creates the volume."""


A, B = "a/photos", "b/photos"
NEW = "echo new > new.jpg\nvolgraph cp new.jpg photos.vol:/"
OFFLINE = f"mv {B} offline\n{NEW}"
HEAL_INFO = "volgraph heal --info photos.vol"

SETUP = (STRICT, PAIR, "Copy files")
CONVERSION = "Convert a mirror"  # see test_mirror_pages.py
BIT_ROT = "\n".join(
    f"echo beac{name} > {name}/photos/trip/beach.jpg; touch -r {A}/trip/beach.jpg {name}/photos/trip/beach.jpg"
    for name in "bc"
)
RESTORE = (
    f"volgraph cp trip/beach.jpg photos.vol:/trip/removed.jpg\ncp -a {B} backup\n{NEW}\n"
    f"volgraph rm photos.vol:/trip/removed.jpg\nrm -r {B}; mv backup {B}; echo edited > {B}/trip/beach.jpg"
)
SCENARIOS = {
    "List, move and remove files": Scenario(
        "", then=("Use commands in a script",), failing=("volgraph cat photos.vol:/missing",), mirror=STRICT
    ),
    "Check health": Scenario("", then=("Heal a replica", "Scrub", "Get alerts"), failing=(HEAL_INFO,), mirror=STRICT),
    "Troubleshooting": Scenario(OFFLINE, mirror=STRICT),
    "Replace a failed disk": Scenario(OFFLINE, kept=(b"beach\n", b"sunset\n", b"new\n"), mirror=STRICT),
    "New disks": Scenario(f"{OFFLINE}\nmkdir {B}", equal=False),
    "Repair a suspect brick": Scenario(f"sed -i 's/suspect 0/suspect 1/' {B}/.glusterfs/volgraph.owner"),
    "Unplug a disk": Scenario("", mirror=STRICT),
    "Add a replica": Scenario("mkdir -p d/photos", then=("Remove a replica",), mirror=STRICT),
    "Change the disks": Scenario("volgraph scrub photos.vol", between="sed -i '/^volume b/,/^end-volume/d' photos.vol"),
    "Forget a dead disk": Scenario(OFFLINE, equal=False),
    "Restore a disk from a backup": Scenario(RESTORE, mirror=STRICT),
    "Merge two mirrors": Scenario(
        f"mv {A} disk; mv {B} lost; mkdir {A} {B}\nvolgraph init --new-disk photos.vol\n{NEW}\nrm -r {A}; mv disk {A}",
        failing=("volgraph status photos.vol",),
    ),
    "Choose a version": Scenario(
        f"{BIT_ROT}\n! volgraph scrub photos.vol",
        then=("Review conflict copies",),
        failing=(HEAL_INFO,),
        kept=(b"beach\n", b"beacb\n", b"beacc\n"),
        mirror=STRICT,
    ),
    "Practise on a split-brain": Scenario(
        script("Practise on a split-brain"), failing=(HEAL_INFO,), kept=(b"Rome\n", b"Lisbon\n")
    ),
    "Discard conflict copies": Scenario(
        f"mv {B} offline\necho of the volume > trip/beach.jpg\nvolgraph cp trip/beach.jpg photos.vol:/trip/\n"
        f"mv offline {B}; echo edited on b > {B}/trip/beach.jpg\nvolgraph heal photos.vol",
        kept=(b"of the volume\n", b"sunset\n"),
    ),
    "Edits made on a brick": Scenario(
        f"volgraph scrub photos.vol\n"
        f"echo new > {B}/added.jpg; rm {A}/trip/sunset.jpg; echo edited > {B}/trip/beach.jpg",
        kept=(b"edited\n", b"sunset\n"),
    ),
    "Recover a deleted file": Scenario(f"mv {B} offline\nvolgraph rm photos.vol:/trip/beach.jpg\nmv offline {B}"),
    "Recover from an interrupted rebuild": Scenario(
        f"rm -r {B}; mkdir {B}; mv {A} old; mv {B} new\n"
        f"(! PYTHONPATH={ROOT} {sys.executable} -m tests.support.scenarios.killed_healer old new auto 3)\n"
        f"mv new {B}\n! volgraph ls photos.vol\n! volgraph forget photos.vol a",
        between="sed -i 's/subvolumes a b/subvolumes b/; /^volume a/,/^end-volume/d' photos.vol",
        equal=False,
        kept=(),
    ),
    "Stop using volgraph": Scenario(""),
}

type Run = Callable[[str], tuple[int, str]]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs a line and returns its status and output."""
    monkeypatch.chdir(tmp_path)

    def run(line: str) -> tuple[int, str]:
        program, *arguments = shlex.split(line)
        status = main(arguments) if program == "volgraph" else subprocess.run(["sh", "-ec", line]).returncode
        return status, "".join(capfd.readouterr()).replace(str(tmp_path), "/tmp/demo")

    return run


def create(run: Run, mirror: str) -> None:
    """Create a page's mirror, with two files."""
    for _, block in BLOCKS[mirror] + BLOCKS["Copy files"]:
        follow(run, block)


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


def follow(run: Run, block: str, failing: tuple[str, ...] = ()) -> None:
    for command, shown in COMMAND.findall(block):
        status, output = run(command)
        assert matches(shown, output), f"$ {command}\n{output}"
        assert status == int(command in failing), f"$ {command}\n{output}"


def test_every_console_example_has_a_scenario() -> None:
    continued = (title for scenario in SCENARIOS.values() for title in scenario.then)
    covered = {*SETUP, CONVERSION, *SCENARIOS, *continued}
    assert {title for title, blocks in BLOCKS.items() if "console" in dict(blocks)} == covered
    total = sum(len(code_blocks(f"docs/{page}.md")) for page in PAGES)
    assert sum(map(len, BLOCKS.values())) == total, "two sections have the same title"


@pytest.mark.parametrize("title", SCENARIOS)
def test_console_example_has_documented_output_and_exit_status(title: str, run: Run, tmp_path: Path) -> None:
    scenario = SCENARIOS[title]
    create(run, scenario.mirror)
    blocks = [block for section in (title, *scenario.then) for block in BLOCKS[section]]
    for number, (language, block) in enumerate(blocks):
        prepare(run, scenario.between if number else scenario.before)
        if language == "diff":
            apply_diff(tmp_path / "photos.vol", block)
        elif language == "console":
            follow(run, block, scenario.failing)
    first, *others = map(contents, sorted(tmp_path.glob("[abc]/photos")))
    assert set(scenario.kept) <= set(first.values())
    assert (bool(others) and all(each == first for each in others)) == scenario.equal


def test_restored_disk_of_a_pair_brings_deleted_files_back(run: Run) -> None:
    create(run, PAIR)
    prepare(run, f"{RESTORE}\nvolgraph accept photos.vol b")
    assert contents(Path(A)) == contents(Path(B))
    assert "trip/removed.jpg" in contents(Path(A))
    assert {b"edited\n", b"sunset\n"} <= set(contents(Path(A)).values())


def test_working_replica_can_be_forgotten_after_removal_from_spec(run: Run) -> None:
    create(run, PAIR)
    prepare(run, "! volgraph forget photos.vol b\nsed -i 's/subvolumes a b/subvolumes a/' photos.vol")
    prepare(run, "! volgraph status --check photos.vol\nvolgraph forget photos.vol b")
    assert run("volgraph status --check photos.vol") == (0, "")


def test_keeper_example_serves_the_metric_to_alert_on(run: Run, tmp_path: Path) -> None:
    create(run, STRICT)
    port = free_port()

    def is_healthy() -> bool:
        with closing(HTTPConnection("127.0.0.1", port, timeout=HANG_SECONDS)) as connection:
            connection.request("GET", "/metrics")
            return b'volgraph_verdict{verdict="healthy"} 1' in connection.getresponse().read()

    with service(*shlex.split(script("Monitor with keep").replace("8080", str(port)))[1:], cwd=tmp_path):
        wait_until(is_healthy, "the metrics report a healthy volume")


def test_event_hook_example_logs_an_outage(run: Run, tmp_path: Path) -> None:
    create(run, STRICT)
    write_hook, keep = script("Get alerts").splitlines()
    prepare(run, f"{write_hook}\ntouch alerts.log")
    with service(*shlex.split(keep)[1:], cwd=tmp_path):
        prepare(run, "volgraph eject photos.vol b")
        wait_until(lambda: "lost: mirror: replica b went offline" in Path("alerts.log").read_text(), "the hook runs")
