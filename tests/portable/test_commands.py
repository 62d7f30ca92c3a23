"""The command line on another system."""

import pytest

from tests.support.command_specs import TOUR, served_specs


@pytest.mark.nightly
def test_every_command_works_or_reports_that_it_requires_linux(other_python, tmp_path):
    with served_specs(tmp_path) as environment:
        done = other_python.run("-P", other_python.path(TOUR), **environment)

    assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr
    if "NOT RUN" in done.stdout:
        pytest.skip("NOT RUN: quoting for cmd, which does not start; all commands have passed")
