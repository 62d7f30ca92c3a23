"""Two nodes that declare themselves `exclusive`, such as two mirrors, cannot share a volume."""

from typing import ClassVar

import pytest

from tests.support.rules import blame_mirror
from volgraph.graph import Translator, link
from volgraph.opening import graph_of
from volgraph.translators import Memory
from volgraph.volspec import SpecError, parse

BRICKS = "".join(f"volume {name}\ntype storage/memory\nend-volume\n" for name in ("a", "shared", "c"))


def spec(*volumes: str) -> str:
    """Each volume is given as `NAME TYPE CHILD...`."""
    parts = [volume.split(maxsplit=2) for volume in volumes]
    return BRICKS + "".join(f"volume {n}\ntype {kind}\nsubvolumes {below}\nend-volume\n" for n, kind, below in parts)


LEFT, RIGHT = "left cluster/afr a shared", "right cluster/afr shared c"


@pytest.mark.parametrize(
    "volumes",
    [
        (LEFT, RIGHT, "top cluster/afr left right"),
        (LEFT, RIGHT, "top protocol/server left right"),
        (LEFT, "top cluster/afr left shared"),
        (LEFT, "traced debug/trace shared", "right cluster/afr traced c", "top cluster/afr left right"),
    ],
)
def test_brick_below_two_mirrors_is_refused(volumes: tuple[str, ...]) -> None:
    text = spec(*volumes)
    with pytest.raises(SpecError, match="'shared' is below both 'left' and") as refused:
        link(parse(text))
    (problem,) = refused.value.problems
    assert problem.position is not None
    assert text.splitlines()[problem.position.line - 1][problem.position.column - 1 :].startswith("shared")
    assert "a volume of its own" in str(problem.hint)


@pytest.mark.parametrize(
    "volumes",
    [(LEFT, RIGHT), (LEFT, "top protocol/server shared left"), (LEFT, "top cluster/afr left c")],
    ids=["unused mirror", "exported and mirrored", "nested"],
)
def test_brick_with_single_mirror_parent_is_accepted(volumes: tuple[str, ...]) -> None:
    assert link(parse(spec(*volumes))).node("shared").parents


def test_exclusive_plugin_cannot_share_child_with_mirror() -> None:
    class Journal(Translator):
        exclusive: ClassVar[bool] = True

    shared = Memory("shared")
    with pytest.raises(SpecError, match="'shared' is below both 'journal' and 'top'"):
        graph_of(blame_mirror("top", [Journal("journal", [shared]), shared]))
