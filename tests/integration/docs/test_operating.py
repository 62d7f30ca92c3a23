"""docs/operating.md: run every command as it is printed there, after the event that the page describes."""

import re
import shlex
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import attrs
import pytest

from tests.support.paths import ROOT
from volgraph.command import main

PAGE = (ROOT / "docs/operating.md").read_text()
SECTION = re.compile(r"^## (.*?)\n(.*?)(?=^## |\Z)", re.MULTILINE | re.DOTALL)
FENCE = re.compile(r"^```sh\n(.*?)^```$", re.MULTILINE | re.DOTALL)
COMMANDS = {title: "".join(FENCE.findall(text)).splitlines() for title, text in SECTION.findall(PAGE)}

SPEC = """
volume a
  type storage/posix
  option directory {folder}/a
end-volume
volume b
  type storage/posix
  option directory {folder}/b
  option reserve {reserve}
end-volume
volume c
  type storage/posix
  option directory {folder}/c
end-volume
volume mirror
  type cluster/afr
  subvolumes {copies}
end-volume
"""
NEW = "echo new > new.jpg\nvolgraph cp new.jpg photos.vol:/"
KILLED_HEALER = "tests.support.scenarios.killed_healer"
AWAY = f"mv b away\n{NEW}"


@attrs.frozen
class Happened:
    """The event of a section as shell lines, whether the replicas end up equal, and the commands that exit with 1."""

    before: str
    equal: bool = True
    failing: tuple[str, ...] = ()


HAPPENED = {
    "What is wrong": Happened(AWAY, equal=False, failing=("volgraph heal --info photos.vol",)),
    "A disk is back": Happened(f"{AWAY}\nmv away b"),
    "Take a disk out": Happened("true"),
    "A file was deleted by mistake": Happened("mv b away\nvolgraph rm photos.vol:/trip/beach.jpg\nmv away b"),
    "A disk is full": Happened("echo new > new.jpg\nvolgraph cp new.jpg full.vol:/"),
    "The disks were not mounted": Happened(
        f"mv a disk; mv b away; mkdir a b\n{NEW}\nrm -r a; mv disk a", failing=("volgraph status photos.vol",)
    ),
    "A disk was replaced": Happened("rm -r b; mkdir b"),
    "A disk is dead": Happened(AWAY, equal=False),
    "A disk died before its successor was full": Happened(
        f"rm -r b; mkdir b; PYTHONPATH={ROOT} {sys.executable} -m {KILLED_HEALER} a b auto 3 || true\nmv a away",
        equal=False,
        failing=("volgraph ls photos.vol", "volgraph heal --forget a photos.vol"),
    ),
    "One more disk": Happened("mkdir c"),
    "One disk less": Happened(NEW),
    "Back to plain folders": Happened("true"),
    "A disk was restored from a backup": Happened(
        f"volgraph cp trip/beach.jpg photos.vol:/trip/removed.jpg\ncp -a b backup\n{NEW}"
        "\nvolgraph rm photos.vol:/trip/removed.jpg\nrm -r b; mv backup b"
        "; echo edited > b/trip/beach.jpg"
    ),
    "A machine lost its power": Happened("sed -i 's/suspect 0/suspect 1/' b/.glusterfs/volgraph.owner"),
    "Files were changed on a disk directly": Happened(
        "volgraph heal --verify photos.vol\n"
        "echo new > b/by-hand.jpg; rm a/trip/sunset.jpg; echo edited > b/trip/beach.jpg"
    ),
    "Two versions of a file": Happened(
        "mv b away\necho of the volume > trip/beach.jpg\nvolgraph cp trip/beach.jpg photos.vol:/trip/"
        "\nmv away b; echo edited on b > b/trip/beach.jpg\nvolgraph heal photos.vol"
    ),
    "The directories were in use before": Happened(
        "rm -r a b; cp -r trip new-a; cp -r trip new-b; mkdir a b; mv new-a a/trip; mv new-b b/trip"
        "; echo b > b/trip/only-in-b.jpg; echo a > a/only-in-a.jpg"
    ),
    "A copy was left out of the spec": Happened("echo new > new.jpg\nvolgraph cp new.jpg alone.vol:/"),
    "ENOTCONN": Happened("mv b away", equal=False),
    "Only a part of a file": Happened(
        "echo new > new.jpg\nvolgraph cp new.jpg full.vol:/trip/beach.jpg\nmv a away",
        equal=False,
        failing=("volgraph cat photos.vol:/trip/beach.jpg", "volgraph heal --info left.vol"),
    ),
    "EIO": Happened(
        "echo at noon > b/trip/beach.jpg; echo b > b/trip/sunset.jpg\nvolgraph heal --verify photos.vol",
        failing=("volgraph heal --info photos.vol",),
    ),
}


Type = Callable[[str], tuple[int, str]]


@pytest.fixture
def type_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Type:
    """Runs one line; gives its status, and all that it says, with single spaces."""
    monkeypatch.chdir(tmp_path)

    def run(line: str) -> tuple[int, str]:
        program, *arguments = shlex.split(line, comments=True)
        status = main(arguments) if program == "volgraph" else subprocess.run(["sh", "-ec", line]).returncode
        return status, " ".join("".join(capfd.readouterr()).split())

    return run


@pytest.fixture
def mirror(tmp_path: Path, type_in: Type) -> Path:
    for name in ("a", "b", "trip"):
        (tmp_path / name).mkdir()
    for name in ("beach", "sunset"):
        (tmp_path / f"trip/{name}.jpg").write_text(name)
    specs = {"photos": "a b", "full": "a b", "alone": "a", "left": "b", "three": "c a b"}
    for name, copies in specs.items():
        reserve = 100 if name == "full" else 1
        (tmp_path / f"{name}.vol").write_text(SPEC.format(folder=tmp_path, copies=copies, reserve=reserve))
    assert type_in("volgraph cp -r trip photos.vol:/")[0] == 0
    return tmp_path


def contents(brick: Path) -> dict[str, bytes]:
    files = (path for path in brick.rglob("*") if path.is_file() and ".glusterfs" not in path.parts)
    return {str(path.relative_to(brick)): path.read_bytes() for path in files}


def test_every_section_with_a_command_is_tried() -> None:
    assert {title for title, lines in COMMANDS.items() if lines} == HAPPENED.keys()


@pytest.mark.parametrize("title", HAPPENED)
def test_each_command_says_what_stands_behind_it(title: str, mirror: Path, type_in: Type) -> None:
    happened = HAPPENED[title]
    for line in happened.before.splitlines():
        status, said = type_in(line)
        assert status == (1 if re.search(r"\b[1-9]\d* in conflict", said) else 0), said
    for line in COMMANDS[title]:
        told = line.partition("#")[2].strip()
        status, said = type_in(line)
        assert told in said, line
        assert status == (1 if line.partition("#")[0].strip() in happened.failing else 0), said
    copies = [contents(mirror / name) for name in "abc" if (mirror / name).is_dir()]
    assert (len(copies) > 1 and all(copy == copies[0] for copy in copies)) == happened.equal
