"""The pytest plugin, run in a separate pytest process."""

import shlex
import subprocess
import sys

import pytest

from tests.support.kit.pytest_process import run_pytest

TESTS = """
import sys
from pathlib import Path

import pytest


def test_kit_is_not_imported_at_startup():
    loaded = {name for name in sys.modules if name.partition(".")[0] == "volgraph"}
    assert loaded <= {"volgraph", "volgraph.testing", "volgraph.testing.plugin", "volgraph.testing._options"}


def test_command_line_options_reach_the_check():
    from volgraph.testing import _options, check_crash_safety

    found = []
    check_crash_safety(
        lambda directory: (directory / "a").write_text("1"),
        lambda directory, _: found.append((directory / "a").read_text()),
    )
    assert found == ["1"]
    assert (_options.seed, _options.examples) == (3, 7)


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
from volgraph.testing import check_crash_safety


class TestNotes:
    def test_keeps(self):
        check_crash_safety(lambda directory: (directory / "a").write_text("1"), self.check)

    def check(self, directory, promised):
        assert not promised or (directory / "a").read_text() == "1"
"""


TWO_SEARCHES = """
from volgraph.testing import check_crash_safety


def test_first():
    check_crash_safety(lambda directory: (directory / "a").mkdir(), lambda directory, promised: None)


def test_both():
    test_first()
    check_crash_safety(write, check)


def write(directory):
    (directory / "a").mkdir()
    (directory / "a/b").write_text("1")


def check(directory, promised):
    assert not promised or (directory / "a/b").read_text() == "1"
"""


UNRELATED = """
import sys


class ApiError(Exception):
    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        return self.args[0][name]


def test_error_without_attributes():
    raise ApiError({"code": 404})


def test_failure_has_not_loaded_the_kit():
    assert "volgraph.graph" not in sys.modules


def test_error_like_a_check_failure():
    from volgraph.testing import CheckFailed

    raise ApiError({"report": "its own", "replay": "its own"})
"""


def test_plugin_leaves_the_errors_of_unrelated_tests_alone(tmp_path):
    (tmp_path / "test_it.py").write_text(UNRELATED)

    output = run_pytest(tmp_path)

    assert "2 failed, 1 passed" in output, output
    assert "--volgraph-replay" not in output


def test_plugin_imports_nothing_but_itself_and_the_standard_library():
    script = (
        "import pytest, sys; old = {*sys.modules}; import volgraph.testing.plugin; print(*sys.modules.keys() - old)"
    )

    loaded = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True).stdout.split()

    own = {name for name in loaded if name.partition(".")[0] not in sys.stdlib_module_names}
    assert own == {"volgraph", "volgraph.testing", "volgraph.testing.plugin", "volgraph.testing._options"}


def test_plugin_imports_lazily_and_provides_options_and_fixtures(tmp_path):
    (tmp_path / "test_it.py").write_text(TESTS)

    output = run_pytest(
        tmp_path, "test_it.py", "--volgraph-replay=kill 2", "--volgraph-seed=3", "--volgraph-examples=7"
    )

    assert "4 passed" in output, output


def test_printed_command_replays_second_check_of_a_test(tmp_path):
    (tmp_path / "test_it.py").write_text(TWO_SEARCHES)

    output = run_pytest(tmp_path)
    report, _, command = output.partition("to replay it, run:\n")
    _, test, replay = shlex.split(command.splitlines()[0])

    assert replay.startswith("--volgraph-replay=search 2: power ")
    assert report[report.index("when ") :] in run_pytest(tmp_path, test, replay)


def test_case_limit_warns_and_zero_is_rejected(tmp_path):
    (tmp_path / "test_it.py").write_text(BROKEN)

    short = run_pytest(tmp_path, "--volgraph-examples=1")

    assert "1 passed, 1 warning" in short
    assert "the command line limits this check to 1 case" in short
    assert "passed" not in run_pytest(tmp_path, "--volgraph-examples=0")


@pytest.mark.parametrize(("start", "path"), [("", "tests/test_it.py"), ("tests", "test_it.py")])
def test_replay_command_is_relative_to_invocation_directory(tmp_path, start, path):
    (tmp_path / "pyproject.toml").write_text("[tool.pytest.ini_options]\n")
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_it.py").write_text(BROKEN)

    output = run_pytest(tmp_path / start, path)

    assert f"\npytest {path}::TestNotes::test_keeps --volgraph-replay='power " in output, output
