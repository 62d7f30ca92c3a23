"""The shared fixtures fail a test in which a lease expires, unless it is marked `expires_leases`."""

import subprocess
import sys
from xml.etree import ElementTree

from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS

CASES = '''
import sys

import pytest

from tests.support.forked.process import start_python

SILENCE = """
from unittest.mock import Mock
from volgraph.graph import Seams
from volgraph.translators.protocol.server.session import Session
Session(Mock(seams=Seams()), Mock(), 1).expire({})
"""

def test_unmarked():
    exec(SILENCE.format(10))

@pytest.mark.expires_leases
def test_marked():
    exec(SILENCE.format(10))

def test_after_marked(): ...

def test_short_lease_in_real_time():
    exec(SILENCE.format(0.5))

@pytest.mark.anyio
@pytest.mark.virtual_time
async def test_short_lease_in_virtual_time():
    exec(SILENCE.format(0.5))

def test_other_process():
    assert start_python([sys.executable, "-c", SILENCE.format(10)]).wait() == 0
'''


def test_unexpected_expiry_fails_its_own_test(tmp_path):
    (tmp_path / "conftest.py").write_text((ROOT / "tests/conftest.py").read_text())
    (tmp_path / "test_cases.py").write_text(CASES)
    report = tmp_path / "report.xml"
    options = ["-c", ROOT / "pyproject.toml", "--rootdir", tmp_path, "--confcutdir", tmp_path, "--junitxml", report]
    subprocess.run([sys.executable, "-m", "pytest", *options, tmp_path], cwd=tmp_path, timeout=HANG_SECONDS)

    cases = list(ElementTree.parse(report).iter("testcase"))
    failures = {case.get("name"): failure.get("message") for case in cases for failure in case}
    assert len(cases) == 6
    assert failures.keys() == {"test_unmarked", "test_short_lease_in_virtual_time[asyncio]", "test_other_process"}
    assert all("expires_leases" in message for message in failures.values())
