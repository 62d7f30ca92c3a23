"""The pytest plugin, run in a separate pytest process."""

import os
import shlex
import subprocess
import sys
from importlib.metadata import entry_points

import pytest

TESTS = """
import sys
from pathlib import Path

import pytest


def test_kit_is_not_imported_at_startup():
    loaded = {name for name in sys.modules if name.partition(".")[0] == "volgraph"}
    assert loaded <= {"volgraph", "volgraph.testing", "volgraph.testing.plugin", "volgraph.testing._options"}


def test_command_line_options_reach_the_check():
    from volgraph.testing import _options as asked, survives

    found = []
    survives(lambda top: (top / "a").write_text("1"), lambda top, _: found.append((top / "a").read_text()))
    assert found == ["1"]
    assert (asked.seed, asked.examples) == (3, 7)


def test_volume_fixture_is_empty_and_writable(volume):
    assert volume.listdir("/") == []
    volume.write_text("/notes", "buy milk")
    assert volume.read_text("/notes") == "buy milk"


def test_mirror_fixture_disconnects_and_reconnects_replicas(mirror):
    mirror.write_text("/notes", "buy milk")
    mirror.lose("a")
    mirror.write_text("/notes", "buy bread")
    assert mirror.read_text("/notes") == "buy bread"
    mirror.find("a")
    mirror.heal()
    mirror.lose("b")
    assert mirror.read_text("/notes") == "buy bread"
    mirror.lose("a")
    with pytest.raises(OSError):
        mirror.read_text("/notes")
    with pytest.raises(ValueError, match="no disk 'c', but a and b"):
        mirror.lose("c")
    mirror.close()
"""


BROKEN = """
from volgraph.testing import survives


class TestNotes:
    def test_keeps(self):
        survives(lambda directory: (directory / "a").write_text("1"), self.check)

    def check(self, directory, promised):
        assert not promised or (directory / "a").read_text() == "1"
"""


FOUND = """
from contextlib import suppress

from volgraph import Translator
from volgraph.testing import WRITEV, play, sweep
from volgraph.translators import Afr


class Pair(Translator):
    async def relay(self, fop, *args):
        answers = []
        for disk in self.children:
            with suppress(OSError):
                answers.append(await getattr(disk, fop.__name__)(*args))
        return answers[0]


def split(disks):
    return Afr("mirror", disks, quorum_type="none")


def test_scene():
    scene = "0 one put x; 10 one loses b; 10 two loses a; 20 one put x; 20 two put x; 30 one finds b; 30 two finds a"
    assert not play(scene, split).wrong


def test_sweep():
    report = sweep(lambda disks: Pair("pair", disks), WRITEV, faults_max=1)
    assert not report.violations, report


def test_another():
    raise ValueError
"""


TWO_SEARCHES = """
from volgraph.testing import survives


def test_first():
    survives(lambda directory: (directory / "a").mkdir(), lambda directory, promised: None)


def test_both():
    test_first()
    survives(write, check)


def write(directory):
    (directory / "a").mkdir()
    (directory / "a/b").write_text("1")


def check(directory, promised):
    assert not promised or (directory / "a/b").read_text() == "1"
"""


def run_pytest(directory, *arguments):
    (plugin,) = entry_points(group="pytest11", name="volgraph")
    command = [sys.executable, "-m", "pytest", "-q", "-p", plugin.value, *arguments]
    env = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}  # others take seconds to load
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True).stdout


def test_plugin_imports_lazily_and_provides_options_and_fixtures(tmp_path):
    (tmp_path / "test_it.py").write_text(TESTS)

    output = run_pytest(tmp_path, "test_it.py", "--volgraph-replay=kill 2", "--volgraph-seed=3", "--volgraph-scenes=7")

    assert "4 passed" in output, output


def test_printed_command_replays_second_check_of_a_test(tmp_path):
    (tmp_path / "test_it.py").write_text(TWO_SEARCHES)

    output = run_pytest(tmp_path)
    story, _, command = output.partition("to replay it, run:\n")
    _, test, replay = shlex.split(command.splitlines()[0])

    assert replay.startswith("--volgraph-replay=search 2: power ")
    assert story[story.index("when ") :] in run_pytest(tmp_path, test, replay)


def test_play_and_sweep_reports_follow_failed_assert(tmp_path):
    (tmp_path / "test_it.py").write_text(FOUND)

    scene, report, another = run_pytest(tmp_path).split("\n___")[1:]

    assert "seconds  one         two         last" in scene
    assert "\n    replay: sweep(..., given=[" in report
    assert "volgraph report" not in another.partition("short test summary")[0]


def test_case_limit_warns_and_zero_is_rejected(tmp_path):
    (tmp_path / "test_it.py").write_text(BROKEN)

    short = run_pytest(tmp_path, "--volgraph-scenes=1")

    assert "1 passed, 1 warning" in short
    assert "the command line limits this check to 1 cases" in short
    assert "passed" not in run_pytest(tmp_path, "--volgraph-scenes=0")


@pytest.mark.parametrize(("start", "path"), [("", "tests/test_it.py"), ("tests", "test_it.py")])
def test_replay_command_is_relative_to_invocation_directory(tmp_path, start, path):
    (tmp_path / "pyproject.toml").write_text("[tool.pytest.ini_options]\n")
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_it.py").write_text(BROKEN)

    output = run_pytest(tmp_path / start, path)

    assert f"\npytest {path}::TestNotes::test_keeps --volgraph-replay='power " in output, output
