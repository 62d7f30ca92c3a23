"""The wording of the commands' output. To accept a change, run `python -m tests.support.wording`."""

import pytest

from tests.support.wording import SITUATIONS, pinned, transcript


@pytest.mark.parametrize("title", SITUATIONS)
def test_output_matches_the_golden_file(title, tmp_path):
    assert transcript(title, tmp_path) == pinned()[title], "if intended, run: python -m tests.support.wording"


def test_golden_file_has_no_other_situations():
    assert list(pinned()) == list(SITUATIONS)
