"""The example of docs/reference/crash-testing.md fails as shown, and passes with the corrected function."""

from tests.support.commands import shell
from tests.support.docs import code_blocks, contains_excerpt

PROGRAM, REPORT, CORRECTION = (text for _, text in code_blocks("docs/reference/crash-testing.md"))


def test_crash_testing_example_fails_as_documented(tmp_path):
    (tmp_path / "test_notes.py").write_text(PROGRAM)
    without_others = "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 pytest -p volgraph.testing.plugin"  # they take seconds to load

    assert contains_excerpt(REPORT, shell(f"{without_others} test_notes.py || true", tmp_path))


def test_corrected_crash_testing_example_passes():
    names = {"__name__": "test_notes"}
    exec(PROGRAM + CORRECTION, names)

    assert names["check_crash_safety"](names["work"], names["check"]).losses > 0
