"""The examples of docs/reference/simulations.md run, and print the timeline that the page shows."""

import pytest

from tests.support.cases import nightly
from tests.support.docs import code_blocks
from tests.support.whole_seconds import whole_seconds
from volgraph.testing import CheckFailed, check_consistency
from volgraph.translators import Afr

BLOCKS = [text for _, text in code_blocks("docs/reference/simulations.md")]
SEARCH, SCENE, STORY, SIMULATION, LINEARIZABLE, PROGRESS, HOST_FAULTS = BLOCKS


def test_scene_example_prints_the_documented_timeline(capsys):
    names = {"__name__": "page"}
    exec(SEARCH, names)
    capsys.readouterr()
    exec(SCENE, names)

    assert whole_seconds(capsys.readouterr().out) == whole_seconds(STORY)


def test_search_finds_a_short_scene_for_a_pair_without_quorum():
    with pytest.raises(CheckFailed, match="violation: ") as caught:
        check_consistency(lambda bricks: Afr("mirror", bricks, quorum_type="none"))

    assert len(caught.value.replay.split(";")) < 10


@pytest.mark.parametrize(
    "argument", ["tree, examples=", "linearizable=", nightly("progress="), nightly("host_faults=")]
)
def test_simulation_example_passes(argument):
    (example,) = (text for text in (SIMULATION, LINEARIZABLE, PROGRESS, HOST_FAULTS) if argument in text)
    names = {"__name__": "page"}
    exec(SIMULATION.rpartition("testing.check")[0], names)
    setup, _, call = example.rstrip().rpartition("\n")
    exec(setup, names)

    assert eval(call, names).acknowledged
