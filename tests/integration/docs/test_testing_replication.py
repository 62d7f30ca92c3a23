"""The examples of docs/guide/testing-replication.md run, and print the timelines that the page shows."""

import pytest

from tests.support.docs import code_blocks
from tests.support.whole_seconds import whole_seconds
from volgraph.testing import CheckFailed

SEARCH, PAIR, FAILURE, SCENE, STORY, SIMULATION = (text for _, text in code_blocks("docs/guide/testing-replication.md"))


def test_replication_examples_print_the_documented_timelines(capsys):
    names = {"__name__": "page"}
    exec(SEARCH, names)
    replay = "testing." + FAILURE.rpartition("replay: ")[2].replace("...", "pair", 1)
    with pytest.raises(CheckFailed, match="violation: ") as caught:
        exec(PAIR, names)
    assert len(caught.value.replay.split(";")) < 10
    with pytest.raises(CheckFailed) as caught:
        exec(replay, names)
    assert whole_seconds(f"{caught.value}\n") == whole_seconds(FAILURE)

    capsys.readouterr()
    exec(SCENE, names)
    assert whole_seconds(capsys.readouterr().out) == whole_seconds(STORY)
    exec(SIMULATION, names)
