"""The commands that replaced flags of `heal`: both spellings work, and hints and the manual use only the commands."""

import re
import shutil
from pathlib import Path

import pytest

from tests.support.commands import command
from tests.support.paths import ROOT
from volgraph.admin.health import remedies_on_servers
from volgraph.cli import GROUPS, heal
from volgraph.cli.common import VolumePath
from volgraph.cli.completion import parsers
from volgraph.graph.status import SPEC, Problem, Remedy
from volgraph.graph.status.compat import CLI_VERSION
from volgraph.graph.status.tree import NodeStatus

NEW_COMMANDS = ["scrub", "accept", "forget", "resolve", "adopt", "versions", "lost"]
HIDDEN = "verify full resolve=newest keep=a adopt accept=b forget=b versions lost discard join anyway"
VISIBLE = "info until-healthy=1 rate=1MB list format=json set=a=b plugin=m:C dialect=1.3 top=t wait=1"


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(line):
    return command(*line.split())


# --- released flags ---------------------------------------------------------------------------------------------------


def test_every_unambiguous_prefix_of_a_released_flag_is_accepted():
    parser = parsers()["heal"]
    flags = [word.partition("=") for word in f"{HIDDEN} {VISIBLE}".split()]
    for name, equals, value in flags:
        expected = parser.parse_args([f"--{name}{equals}{value}", "v.vol"])
        for prefix in (name[:length] for length in range(1, len(name))):
            if sum(other.startswith(prefix) for other, _, _ in flags) == 1:
                assert parser.parse_args([f"--{prefix}{equals}{value}", "v.vol"]) == expected


@pytest.mark.parametrize(
    ("flags", "line", "job"),
    [
        ("--verify", "scrub v.vol:/f", {"verify": True}),
        ("--full", "scrub v.vol", {"verify": True}),
        ("--adopt", "adopt v.vol", {"adopt": True}),
        ("--keep a", "resolve v.vol:/f keep=a", {"keep": "a"}),
        ("--resolve newest --discard", "resolve v.vol:/f --discard newest", {"resolve": "newest", "discard": True}),
        ("--accept b --join", "accept --join v.vol b", {"accept": "b", "join": True}),
        ("--accept b --anyway", "accept v.vol b --anyway", {"accept": "b", "anyway": True}),
        ("--verify --resolve newest", "", {"verify": True, "resolve": "newest"}),
        ("--accept b --adopt --resolve largest", "", {"accept": "b", "adopt": True, "resolve": "largest"}),
    ],
)
def test_flags_and_command_run_the_same_job(flags, line, job, monkeypatch):
    async def record(args, job):
        jobs.append(job)

    jobs, path = [], "/f" if ":/f" in line else "/"
    monkeypatch.setattr(heal, "_run_job", record)
    lines = list(filter(None, [f"heal {flags} v.vol:{path}", line]))

    assert [run(each).returncode for each in lines] == [0] * len(lines)
    assert jobs == [heal.HealJob(VolumePath("v.vol", path), **job)] * len(lines)


@pytest.mark.parametrize("spelling", ["heal --", ""])
def test_versions_lists_and_discards_conflict_copies(spelling):
    for disk in "ab":
        Path(disk).mkdir()
        Path(disk, "f").write_text(disk)
    run("init --merge v.vol a b")
    assert run("resolve v.vol:/f source=a").returncode == 0
    (saved,) = Path("a").glob("f.conflict-*")

    assert saved.name in run(f"{spelling}versions v.vol").stdout
    assert saved.read_text() == "b"
    assert run(f"{spelling}versions --discard v.vol").returncode == 0
    assert not saved.exists()


def test_forget_flag_forgets_a_replica():
    run("init v.vol a b")
    shutil.rmtree("b")

    assert run("heal --forget b --anyway v.vol").returncode == 0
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


def test_heal_help_lists_released_flags_only_in_last_line():
    *body, last = run("heal --help").stdout.splitlines()
    hidden = {word.partition("=")[0] for word in HIDDEN.split()}

    assert hidden <= set(re.findall(r"--(\w+)", last))
    assert hidden.isdisjoint(re.findall(r"--(\w+)", "\n".join(body)))


@pytest.mark.parametrize("name", NEW_COMMANDS)
def test_help_has_a_valid_example(name):
    (example,) = re.findall(f"Example: `volgraph {name} (.*)`", run(f"{name} --help").stdout)

    assert ".vol" in parsers()[name].parse_args(example.split()).spec


def test_main_help_groups_the_commands():
    sections = dict(re.findall(r"^(\w.*):\n((?:  .*\n)+)", run("--help").stdout, re.MULTILINE))

    for task, group in GROUPS.items():
        assert re.findall(r"^  (\w+)", sections[task], re.MULTILINE) == list(group)


# --- hints and the manual ---------------------------------------------------------------------------------------------

OLD_FLAG = re.compile(r"--(verify|full|resolve|keep|adopt|accept|forget|versions|lost)(?![\w-])")
ABOUT_OLD_FLAGS = {
    "volgraph/cli/heal.py": r'(?s)# --- flags of heal.*|\{"forget", "--forget"\}',
    "graph/status/compat.py": r"HEAL_FLAGS = .*",
    "volgraph/cli/parser.py": r'"heal": \{.*',
    "docs/reference/commands/heal.md": r"(?s)still accepted:.*?\n\n",
    "CHANGELOG.md": r"- Flags of `heal`.*",
}
"""The passages that implement or describe the released flags."""


def test_no_hint_or_page_uses_a_released_flag():
    paths = [*ROOT.glob("*.md"), ROOT / "tests/integration/cli/wording.txt"]
    for directory in ("docs", "examples", "graph", "translators", "volgraph"):
        paths += [path for path in (ROOT / directory).rglob("*") if path.is_file() and path.suffix != ".pyc"]
    found = []
    for path in paths:
        name = str(path.resolve().relative_to(ROOT))
        text = re.sub(ABOUT_OLD_FLAGS.get(name, r"\A"), "", path.read_text(errors="replace"))
        found += [f"{name}: {line}" for line in text.splitlines() if OLD_FLAG.search(line)]

    assert found == []


@pytest.mark.parametrize(
    ("version", "remedy", "expected"),
    [
        (CLI_VERSION, Remedy.run("", "accept", "b", "--join"), ["accept --join s.vol b"]),
        (0, Remedy.run("", "accept", "b", "--join"), ["heal --accept b --join s.vol"]),
        (0, Remedy("", ("volgraph", "heal", "--forget", "b", SPEC)), ["heal --forget b s.vol"]),
        (0, Remedy("", ("volgraph", "heal", "--verify", SPEC)), []),  # a scrub goes through the client
    ],
)
def test_hint_for_a_server_is_spelled_for_its_release(version, remedy, expected):
    problems = (Problem("odd", "inner", "inner is odd", (remedy,)),)
    served = NodeStatus("inner", "cluster/afr", "up", spec=("s.vol",), problems=problems, cli_version=version)
    client = NodeStatus("far", "protocol/client", "up", server="nas:24007", behind=served)

    assert [" ".join(each.argv[1:]) for each in remedies_on_servers(client)] == expected
