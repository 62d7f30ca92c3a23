"""The examples of docs/guide/state-machine.md run, and fail as the page shows."""

import pytest

from tests.support.docs import code_blocks
from volgraph.testing import CheckFailed

EXAMPLE, UNSAFE, REPORT = (text for _, text in code_blocks("docs/guide/state-machine.md"))


@pytest.mark.parametrize("arguments", ["Mirror, examples=5", pytest.param("Mirror", marks=pytest.mark.soak)])
def test_state_machine_example_passes(arguments):
    names = {"__name__": "test_stack"}
    exec(EXAMPLE.replace("check_stack(Mirror)", f"check_stack({arguments})"), names)

    names["test_mirror"]()
    assert len(EXAMPLE.splitlines()) <= 30


def test_state_machine_failure_report_matches_guide_and_replays():
    names = {"__name__": "test_stack"}
    for program in (EXAMPLE + UNSAFE, REPORT.partition("replay: ")[2]):
        with pytest.raises(CheckFailed) as caught:
            exec(program, names)
        assert str(caught.value) == REPORT.rstrip()
