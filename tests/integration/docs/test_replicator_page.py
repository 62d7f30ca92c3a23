"""The code of docs/guide/replicator.md runs, and produces the picture that the page shows."""

import re
import sys
from ast import literal_eval
from types import ModuleType

import pytest

from tests.support.cases import nightly
from tests.support.docs import code_blocks
from tests.support.kit.shrinking import no_shrinking as no_shrinking
from tests.support.paths import ROOT
from tests.support.whole_seconds import whole_seconds
from volgraph.testing import CheckFailed, check_replicator
from volgraph.testing.replicator_check import STAGES
from volgraph.translators import Afr

pytestmark = pytest.mark.usefixtures("no_shrinking")
STACK, FAILURE, *TUTORIAL = (text for _, text in code_blocks("docs/guide/replicator.md"))
STORE = TUTORIAL[0].rpartition("print(")[0]


def test_stack_with_the_example_plugin_passes_every_stage(monkeypatch, capsys):
    (cache,) = (text for _, text in code_blocks("docs/guide/testing-kit.md") if text.startswith("# cached.py"))
    monkeypatch.setitem(sys.modules, "cached", ModuleType("cached"))
    exec(cache, vars(sys.modules["cached"]))
    exec(STACK, {"__name__": "page"})

    assert re.findall(r"^([\w-]+): ", capsys.readouterr().out, re.MULTILINE) == list(STAGES)


def pair(bricks):
    return Afr("mirror", bricks, quorum_type="none")


def test_documented_failure_of_a_pair_replays():
    replay = literal_eval(FAILURE.rpartition("replay=")[2].rstrip().removesuffix(")"))
    with pytest.raises(CheckFailed) as caught:
        check_replicator(pair, copies=2, replay=replay)

    assert whole_seconds(f"{caught.value}\n") == whole_seconds(FAILURE)


def store_from(source):
    exec(source, names := {})
    return names["Majority"]


@pytest.mark.parametrize("seed", [nightly(0), nightly(1)])
def test_store_passes_the_full_search(seed):
    assert "consistency" in check_replicator(store=store_from(STORE), seed=seed).passed


def test_store_needs_the_write_in_its_get():
    with pytest.raises(CheckFailed):
        check_replicator(store=store_from(STORE.replace("await self.on_majority(write, key, record)", "")))


def test_tutorial_finds_draws_and_replays_its_bug(tmp_path, monkeypatch, capsys):
    monkeypatch.syspath_prepend(ROOT / "examples")
    monkeypatch.chdir(tmp_path)
    names = {"__name__": "tutorial"}
    for text in TUTORIAL:
        exec(text, names)

    drawn, shown = tmp_path / "replicator.svg", ROOT / "docs/guide/replicator.svg"
    assert whole_seconds(drawn.read_text()) == whole_seconds(shown.read_text()), f"outdated: cp {drawn} {shown}"
    assert "replay: check_replicator(..., replay='consistency: " in capsys.readouterr().out
    assert check_replicator(lambda bricks: names["Quorum"]("quorum", bricks), replay=names["scene"]).passed
