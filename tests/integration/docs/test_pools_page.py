"""The examples in docs/guide/unify.md do what the page shows."""

from pathlib import Path
from random import Random
from typing import Any

from tests.support.commands import shell
from tests.support.docs import code_blocks
from volgraph.translators.cluster.unify.scheduler import Capacity

BLOCKS = code_blocks("docs/guide/unify.md")


def test_pool_guide_commands_print_documented_output(tmp_path: Path) -> None:
    [spec] = [text for _, text in BLOCKS if text.startswith("# pool.vol")]
    (tmp_path / "pool.vol").write_text(spec)
    examples = [(text, BLOCKS[at + 1][1]) for at, (kind, text) in enumerate(BLOCKS) if kind == "sh"]

    assert examples
    for script, output in examples:
        assert shell(script, tmp_path) == output


def test_example_placement_policy_prefers_smallest_child() -> None:
    names: dict[str, Any] = {}
    exec(dict(BLOCKS)["python"], names)
    large, small = Capacity("large", total=2), Capacity("small", total=1)

    assert names["smallest"]([large, small], b"file", bytes(16), Random()) == [small, large]
