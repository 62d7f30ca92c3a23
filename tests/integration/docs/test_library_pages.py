"""The examples of the quickstart and of the pages on stacks, specs, Python and fsspec run as printed."""

import re
import shutil

import pytest

import volgraph
from benchmarks import tiers
from tests.support.cases import soak
from tests.support.commands import command as run_command
from tests.support.docs import code_blocks
from tests.support.gluster.mounts import require_fuse
from tests.support.paths import ROOT
from tests.support.reader import Reader

BUILDING, FAILURES = (ROOT / "docs/guide/stacks.md").read_text().split("\n## Failures in a tree\n")
LOCAL, TREE = BUILDING.split("\n## A tiered tree\n")
IN_PYTHON, AS_SPECS = TREE.split("\n### As specs\n")
QUICKSTART_SPEC = dict(code_blocks("docs/guide/quickstart.md"))[""]
FOUR_LEAVES = ("east1", "east2", "west1", "west2")
SIX_LEAVES = (*FOUR_LEAVES, "north1", "north2")


def test_quickstart_runs_as_documented(reader: Reader) -> None:
    require_fuse()
    page = (ROOT / "docs/guide/quickstart.md").read_text()
    try:
        reader.follow(page)
    finally:
        run_command("unmount", "--force", str(reader.directory / "files"))

    assert volgraph.parse(QUICKSTART_SPEC).to_vol() in volgraph.load(reader.directory / "mirror.vol").to_vol()
    assert reader.contents("three.txt", "left", "right") == {"one\n"}


def test_spec_reference_examples_run_as_documented(reader: Reader) -> None:
    reader.follow((ROOT / "docs/reference/specs.md").read_text())

    assert volgraph.load(reader.directory / "disk.vol") == volgraph.load(reader.directory / "disk.yaml")


def test_nested_and_remote_stack_examples_write_to_their_bricks(reader: Reader) -> None:
    reader.follow(LOCAL)
    reader.run("python nested.py && python remote.py")

    assert reader.contents("hello", "a", "b", "c") == {"hello\n"}
    assert [path.read_text() for path in reader.directory.glob("[de]/hello")] == ["hello\n"]


def test_tiered_tree_example_is_equivalent_in_python_and_specs(reader: Reader) -> None:
    """The specs open the bricks that the program wrote, so both describe the same tree."""
    reader.follow(IN_PYTHON)
    assert reader.contents("hello", *FOUR_LEAVES) == {"hello\n"}

    reader.follow(AS_SPECS)
    assert reader.contents("copy", *FOUR_LEAVES) == {(reader.directory / "top.vol").read_text()}
    with volgraph.open_sync(reader.directory / "top.vol", wait=60) as vol:
        assert vol.read_text("/hello") == "hello\n"


def test_tree_failure_walkthrough_leaves_all_replicas_equal(reader: Reader) -> None:
    shutil.copytree(ROOT / "examples/tree", reader.directory, dirs_exist_ok=True)
    for path in reader.directory.iterdir():
        reader.save(path.name, path.read_text())

    reader.follow(FAILURES)

    for name in ("hello", "second", "third"):
        assert reader.contents(name, *SIX_LEAVES) == {"hello\n"}


@pytest.mark.parametrize("replicas", [2, 4, soak(8), soak(16)])
@pytest.mark.parametrize("shape", tiers.SHAPES)
def test_documented_tree_figures_match_the_benchmark(shape: str, replicas: int) -> None:
    lines = (ROOT / "benchmarks/README.md").read_text().splitlines()
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines if " / " in line]
    header, *rows = [row for row in rows if len(row) == 3]
    column, index = 1 + tiers.SHAPES.index(shape), re.findall(r"\d+", header[1]).index(str(replicas))
    printed = {row[0]: float(row[column].split(" / ")[index]) for row in rows}

    assert printed == pytest.approx(tiers.measure(shape, replicas), rel=0.05)
