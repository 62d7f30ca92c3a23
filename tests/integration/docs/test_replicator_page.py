"""The code of docs/guide/replicator.md runs, and produces the picture that the page shows."""

import pytest

from tests.support.cases import nightly
from tests.support.docs import code_blocks
from tests.support.kit.shrinking import no_shrinking as no_shrinking
from tests.support.paths import ROOT
from tests.support.whole_seconds import whole_seconds
from volgraph.testing import CheckFailed, check_replicator

pytestmark = pytest.mark.usefixtures("no_shrinking")
BLOCKS = code_blocks("docs/guide/replicator.md")


STORE = BLOCKS[0][1].rpartition("print(")[0]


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
    for _, text in BLOCKS:
        exec(text, names)

    drawn, shown = tmp_path / "replicator.svg", ROOT / "docs/guide/replicator.svg"
    assert whole_seconds(drawn.read_text()) == whole_seconds(shown.read_text()), f"outdated: cp {drawn} {shown}"
    assert "replay: check_replicator(..., replay='consistency: " in capsys.readouterr().out
