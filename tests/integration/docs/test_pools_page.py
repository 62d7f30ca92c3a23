"""The examples in docs/guide/unify.md do what the page shows."""

from pathlib import Path
from random import Random
from typing import Any

from tests.support.docs import code_blocks, section
from tests.support.quick_reader import QuickReader
from volgraph.translators.cluster.unify.scheduler import Capacity

BLOCKS = code_blocks("docs/reference/translators/cluster-unify.md")


def test_pool_guide_commands_print_documented_output(tmp_path: Path) -> None:
    QuickReader(tmp_path).follow(section("guide/unify.md"))

    assert sorted(path.stem for path in tmp_path.glob("a/films/*")) == ["one", "three", "two"]


def test_example_placement_policy_prefers_smallest_child() -> None:
    names: dict[str, Any] = {}
    exec(dict(BLOCKS)["python"], names)
    large, small = Capacity("large", total=2), Capacity("small", total=1)

    assert names["smallest"]([large, small], b"file", bytes(16), Random()) == [small, large]
