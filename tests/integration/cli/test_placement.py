"""Misplaced nodes at the command line: the reports, and what following their hints leads to."""

import json
from pathlib import Path
from random import Random

import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import misplaced_nodes
from volgraph.translators import Afr, Follow, Posix, Shard, Unify

LARGE = Random(0).randbytes(200_000)
EXAMPLES = Path(__file__).parents[3] / "examples"


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def brick(name, directory=None):
    path = Path(directory or name).resolve()
    path.mkdir(exist_ok=True)
    return Posix(name, directory=path)


def shard(name, child):
    return Shard(name, [child], shard_block_size=65536)


def create(path, stack):
    volgraph.to_spec(stack).save(path)
    with volgraph.open_sync(path) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/large", LARGE)
        vol.heal()


def assert_healthy_with_files(run, path):
    for command in (("scrub",), ("status", "--check")):
        status, output = run(*command, path)
        assert status == 0, output
    with volgraph.open_sync(path) as vol:
        assert vol.listdir("/") == ["d"]
        assert vol.read_bytes("/d/large") == LARGE


def test_hinted_copy_moves_files_out_of_misplaced_shard(run):
    create("old.vol", blame_mirror("mirror", [shard("left", brick("a")), brick("b")]))
    findings = json.loads(run("status", "--format", "json", "old.vol")[1])["findings"]
    (finding,) = [each for each in findings if each["code"] == "misplaced"]

    assert run("status", "--check", "old.vol")[0] == 1
    status, warnings = run("check", "old.vol")
    assert status == 0
    assert finding["message"] in warnings

    volgraph.to_spec(shard("blocks", Afr("mirror", [brick("c"), brick("d")]))).save("new.vol")
    assert run(*(word.replace("NEW_SPEC", "new.vol") for word in finding["remedies"][0]["argv"][1:]))[0] == 0
    assert_healthy_with_files(run, "new.vol")


ABOVE = {
    "afr": lambda child: blame_mirror("mirror", [child, brick("b")]),
    "unify": lambda child: Unify("pool", [child, brick("b")], namespace=brick("names")),
    "shard": lambda child: shard("blocks", child),
}


@pytest.mark.parametrize("kind", ABOVE)
def test_misplaced_follower_can_be_moved_as_hinted(run, kind):
    create("old.vol", ABOVE[kind](Follow("part", [brick("a")], target=brick("far"))))

    volgraph.to_spec(Follow("offsite", [ABOVE[kind](brick("part", "a"))], target=brick("empty"))).save("new.vol")

    assert_healthy_with_files(run, "new.vol")
    assert Path("empty/d/large").read_bytes() == LARGE


@pytest.mark.parametrize("layout", [(), ("--pool",), ("--tree",), ("--tree", "--glusterfs-rules")], ids=str)
def test_init_writes_no_misplaced_node(run, layout):
    assert run("init", *layout, "--trash", "--offsite", "far", "v.vol", *"abcd")[0] == 0

    assert misplaced_nodes(volgraph.link(volgraph.load("v.vol")).top) == []


def test_examples_have_no_misplaced_node():
    paths = [path for path in EXAMPLES.rglob("*.vol") if "${" not in path.read_text()]

    assert len(paths) > 15
    assert [path.name for path in paths if misplaced_nodes(volgraph.link(volgraph.load(path)).top)] == []
