"""A run that has no time left skips further cases of long tests, names them, and still runs every test."""

import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
CASES = """
import pytest

@pytest.mark.parametrize("case", range(6))
def test_cases(case):
    pass
"""


@pytest.mark.parametrize(("seconds_left", "long_cases"), [(1000, "041523"), (-1, "04")])
def test_only_further_cases_wait_for_the_time_that_is_left(tmp_path, seconds_left, long_cases):
    for name in ("test_edits.py", "test_short.py"):
        (tmp_path / name).write_text(CASES)
    words = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-o", "markers=rest", "-v", "-rs"]
    words += [f"--further-cases-until={time.time() + seconds_left}", f"--rootdir={tmp_path}", tmp_path]
    ended = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=100)

    assert ended.returncode == 0, ended.stdout + ended.stderr
    long = [("edits", case) for case in long_cases]
    passed = re.findall(r"test_(\w+)\.py::test_cases\[(\d)\] PASSED", ended.stdout)
    assert passed == [*long[:2], *(("short", case) for case in "012345"), *long[2:]]
    named = re.findall(r"SKIPPED \[(\d)\].* NOT RUN.* (\S+)$", ended.stdout, re.MULTILINE)
    assert named == ([] if seconds_left > 0 else [("4", "test_edits.py")])
