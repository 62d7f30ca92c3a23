"""The arguments and help of scrub, resolve, adopt, accept, forget, versions and lost."""

import re
import shutil
from pathlib import Path

import pytest

from tests.support.commands import command
from volgraph.cli import GROUPS, heal
from volgraph.cli.common import VolumePath
from volgraph.cli.completion import parsers

REPAIR_COMMANDS = ["scrub", "accept", "forget", "resolve", "adopt", "versions", "lost"]


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(line):
    return command(*line.split())


# --- arguments --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "job"),
    [
        ("scrub v.vol:/f", {"verify": True}),
        ("scrub v.vol", {"verify": True}),
        ("adopt v.vol", {"adopt": True}),
        ("resolve v.vol:/f keep=a", {"keep": "a"}),
        ("resolve v.vol:/f --discard newest", {"resolve": "newest", "discard": True}),
        ("accept --join v.vol b", {"accept": "b", "join": True}),
        ("accept v.vol b --anyway", {"accept": "b", "anyway": True}),
    ],
)
def test_command_runs_its_job(line, job, monkeypatch):
    async def record(args, job):
        jobs.append(job)

    jobs, path = [], "/f" if ":/f" in line else "/"
    monkeypatch.setattr(heal, "_run_job", record)

    assert run(line).returncode == 0
    assert jobs == [heal.HealJob(VolumePath("v.vol", path), **job)]


def test_versions_lists_and_discards_conflict_copies():
    for disk in "ab":
        Path(disk).mkdir()
        Path(disk, "f").write_text(disk)
    run("init --merge v.vol a b")
    assert run("resolve v.vol:/f source=a").returncode == 0
    (saved,) = Path("a").glob("f.conflict-*")

    assert saved.name in run("versions v.vol").stdout
    assert saved.read_text() == "b"
    assert run("versions --discard v.vol").returncode == 0
    assert not saved.exists()


def test_forget_forgets_a_replica():
    run("init v.vol a b")
    shutil.rmtree("b")

    assert run("forget --anyway v.vol b").returncode == 0
    assert "forgotten" in run("status v.vol").stdout


@pytest.mark.parametrize(
    "line",
    [
        "accept b v.vol",
        "accept v.vol",
        "forget v.vol:/f b",
        "resolve newest v.vol:/f",
        "resolve v.vol keep=a",
        "resolve v.vol:/f keep=",
        "scrub --discard v.vol",
    ],
)
def test_misuse_is_refused_before_the_spec_is_read(line):
    Path("v.vol").write_text("not a spec")

    assert run(line).returncode == 2


# --- help -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", REPAIR_COMMANDS)
def test_help_has_a_valid_example(name):
    (example,) = re.findall(f"Example: `volgraph {name} (.*)`", run(f"{name} --help").stdout)

    assert ".vol" in parsers()[name].parse_args(example.split()).spec


def test_main_help_groups_the_commands():
    sections = dict(re.findall(r"^(\w.*):\n((?:  .*\n)+)", run("--help").stdout, re.MULTILINE))

    for task, group in GROUPS.items():
        assert re.findall(r"^  (\w+)", sections[task], re.MULTILINE) == list(group)
