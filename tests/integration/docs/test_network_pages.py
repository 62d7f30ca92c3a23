"""The examples of the pages on stacks, specs, servers, failover, trees and reloads run as printed."""

import re
import shutil

import pytest

import volgraph
from benchmarks import tiers
from tests.support.cases import nightly, soak
from tests.support.docs import FENCE, code_blocks, section
from tests.support.paths import ROOT
from tests.support.reader import Reader
from tests.support.reloading import Writer, edit, follow_recipe
from tests.support.waiting import HANG_SECONDS
from volgraph.translators import Afr, Memory

PAIRS = "guide/two-servers.md"
TREES = "guide/trees.md"
MIRROR_TREES = "reference/blame-rules/trees.md"
LEAVES = ("east1", "east2", "west1", "west2", "north1", "north2")
FIRST_WRITE = re.compile(r"first write: ([\d.]+) s")
PAIR = """
volume east1
  type protocol/client
  option remote-host 127.0.0.1:24111
  option remote-subvolume east1
end-volume
volume east2
  type protocol/client
  option remote-host 127.0.0.1:24112
  option remote-subvolume east2
end-volume
volume east
  type cluster/afr
  subvolumes east1 east2
end-volume
"""


def test_spec_reference_examples_run_as_documented(reader: Reader) -> None:
    reader.follow(section("reference/specs.md"))

    assert volgraph.load(reader.directory / "disk.vol") == volgraph.load(reader.directory / "disk.yaml")


def test_spec_reference_quotes_the_warning_about_an_unused_option(caplog) -> None:
    with volgraph.open_sync(Afr("mirror", [Memory("a"), Memory("b")], quorum_count=2)):
        assert dict(code_blocks("docs/reference/specs.md"))["text"].strip() in caplog.text


def test_saved_spec_opens_the_same_volume_as_the_stack(reader: Reader) -> None:
    reader.follow(section("guide/stacks.md"))

    assert reader.contents("hello", "a", "b", "c") == {"hello\n"}
    saved = volgraph.load(reader.directory / "data.vol").volumes["mirror"]
    assert saved.option_map == {}
    assert reader.run("volgraph status data.vol").startswith("healthy")


def test_server_is_added_and_another_is_removed(reader: Reader) -> None:
    reader.follow(section("guide/servers.md"))
    reader.follow(section("reference/deployments.md", "Without a deployment"), edits="data.vol")
    assert reader.contents("hello", *"abcd") == {"hello\n"}

    reader.kill(next(job for job in reader.jobs if "serve data.a.vol" in job.args))
    reader.run("volgraph forget data.vol a")
    edit(reader.directory / "data.vol", "subvolumes a b c d", "subvolumes b c d")
    assert reader.run("volgraph status data.vol").startswith("healthy")


@pytest.mark.nightly
def test_failover_walkthrough_stalls_only_for_a_frozen_server(reader: Reader) -> None:
    """A busy machine takes longer, so the times on the page are only checked as lower bounds."""
    text = section("guide/failover.md")
    (_, start_first), *_ = FENCE.findall(text)
    reader.follow(
        section("guide/servers.md", "Start three servers").replace("$ volgraph serve data.a.vol &\n", start_first)
    )
    output = reader.follow(re.sub(r"(?<=write: )[\d.]+ s", "\n...", text.partition("\n## ")[2]))

    for shown, measured in zip(FIRST_WRITE.findall(text), FIRST_WRITE.findall(output), strict=True):
        assert float(measured) >= float(shown) // 2
    assert reader.contents("log", *"abc") == {"still here\n" * 4}


def test_pair_fails_over_and_its_stale_replica_waits(reader: Reader) -> None:
    reader.follow(section(PAIRS))

    assert reader.contents("balance", "a", "b") == {"200\n"}
    assert re.search(r"(?m)^ticket: \S+@", reader.run("volgraph status data.vol"))


@pytest.mark.nightly
def test_forced_replica_of_a_pair_prevails_and_its_peer_keeps_its_files_until_accepted(reader: Reader) -> None:
    before, _, after = section(PAIRS).partition("Bring the other replica back.")
    reader.follow(before)
    assert "it waits for b" in reader.run("volgraph cat data.vol:/balance", fails=True)

    reader.run(re.search(r"`(volgraph accept --anyway .*?)`", after)[1])
    assert reader.run("volgraph cat data.vol:/balance") == "100\n"

    reader.run("volgraph serve data.b.vol &")
    assert "replica b is quarantined" in reader.run("volgraph status data.vol")
    assert reader.contents("balance", "b") == {"200\n"}

    reader.run("volgraph accept data.vol b")
    assert reader.contents("balance", "a", "b") == {"100\n"}


@pytest.mark.nightly
def test_strict_tree_walkthrough_heals_a_leaf_behind_its_site(reader: Reader) -> None:
    reader.follow(section(TREES, "Create a tree") + section(TREES, "Operate a tree"))

    assert reader.contents("hello", *LEAVES) == {"hello\n"}


def test_python_example_builds_a_strict_tree(reader: Reader) -> None:
    reader.follow(section(TREES, "Build one in Python"))

    assert reader.contents("hello", *LEAVES) == {"hello\n"}


@pytest.mark.nightly
def test_pair_grows_into_a_tree_that_survives_the_documented_failures(reader: Reader) -> None:
    shutil.copytree(ROOT / "examples/tree", reader.directory, dirs_exist_ok=True)
    for path in reader.directory.iterdir():
        reader.save(path.name, path.read_text())
    reader.save("pair.vol", PAIR)
    reader.save("first", "hello\n")
    reader.run("./start.sh east1 east2 &")
    pair = reader.jobs[-1]
    reader.run("volgraph heal --until-healthy 60 --wait 60 pair.vol && volgraph cp first pair.vol:/")
    options = "option strict-writes off\n  option quorum-type auto"
    edit(reader.directory / "pair.vol", "type cluster/afr", f"type cluster/afr\n  {options}")
    reader.run("volgraph convert pair.vol")
    reader.run("kill $(cat east1.pid east2.pid)")
    pair.wait(HANG_SECONDS)

    reader.follow(section(MIRROR_TREES, "Grow a pair into a tree"))
    reader.follow(section(MIRROR_TREES, "Restart an inner server"))

    reader.run("kill -KILL $(cat west2.pid) && rm -r west2 && mkdir west2")  # replace a leaf
    reader.run("volgraph init --set name=west2 --set port=24122 --new-disk leaf.vol west2")
    reader.run("./start.sh west2 &")
    west = "--set name=west --set port=24120 --set first=127.0.0.1:24121 --set second=127.0.0.1:24122"
    reader.run(f"volgraph accept inner.vol west2 {west}")

    reader.follow(section(MIRROR_TREES, "Bypass the inner servers"))
    reader.run("rm east.pid west.pid north.pid")  # the reference has killed the inner servers
    reader.run("kill -KILL $(cat *.pid)")  # a power loss
    reader.run("./start.sh &")

    assert reader.run("volgraph ls --wait 60 top.vol:/").split() == ["first", "second", "third"]
    for name in ("first", "second", "third"):
        assert reader.contents(name, *LEAVES) == {"hello\n"}

    reader.follow(section(MIRROR_TREES, "Move to a strict tree"))

    assert reader.run("volgraph ls data.vol:/").split() == ["first", "second", "third"]


def test_reload_guide_runs_from_top_to_bottom(reader: Reader, monkeypatch, capfd) -> None:
    monkeypatch.chdir(reader.directory)
    reader.follow(section("guide/reload.md").partition("\n## ")[0])
    reader.run("true")  # waits for the keeper
    with volgraph.open_sync("photos.vol") as vol, vol.open("/log", "a") as log, Writer(log.write) as writer:
        follow_recipe("Change an option", reader.directory, writer, capfd)
    exec(dict(code_blocks("docs/guide/reload.md"))["python"], {})

    assert reader.contents("log", "a", "b", "c") == {writer.data.decode() + "before\nafter\n"}


@pytest.mark.parametrize("replicas", [2, nightly(4), soak(8), soak(16)])
@pytest.mark.parametrize("shape", tiers.SHAPES)
def test_documented_tree_figures_match_the_benchmark(shape: str, replicas: int) -> None:
    lines = (ROOT / "benchmarks/README.md").read_text().splitlines()
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines if " / " in line]
    header, *rows = [row for row in rows if len(row) == 3]
    column, index = 1 + tiers.SHAPES.index(shape), re.findall(r"\d+", header[1]).index(str(replicas))
    printed = {row[0]: float(row[column].split(" / ")[index]) for row in rows}

    assert printed == pytest.approx(tiers.measure(shape, replicas), rel=0.05)
