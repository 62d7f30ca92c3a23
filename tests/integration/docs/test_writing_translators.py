"""The examples of docs/guide/writing-translators.md run, and print what the page shows."""

import shlex
import sys
from types import ModuleType

import anyio
import pytest

import volgraph
from examples import quota
from tests.support.commands import command
from tests.support.docs import code_blocks
from tests.support.paths import ROOT
from volgraph import testing
from volgraph.graph import ROOT_GFID, ROOT_LOC, Assumption, Call, Graph, Loc, State
from volgraph.graph.features import MASKED_BY
from volgraph.translators import Client, Memory, Server

PAGE = ROOT / "docs/guide/writing-translators.md"


def blocks(language):
    return [text for kind, text in code_blocks(PAGE) if kind == language]


def program(containing):
    (found,) = (text for text in blocks("python") if containing in text)
    return found


@pytest.fixture
def meter(tmp_path, monkeypatch):
    """Make the page's module importable, and work in an empty directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())  # --plugin extends it
    monkeypatch.setitem(sys.modules, "meter", ModuleType("meter"))
    exec(program("class Meter"), vars(sys.modules["meter"]))


@pytest.mark.parametrize("name", ["meter.py", "test_meter.py", "pyproject.toml"])
def test_guide_matches_files_of_example_plugin_package(name):
    """The packaging tests install that package and run its tests."""
    assert (ROOT / "examples/plugin" / name).read_text() in [text for _, text in code_blocks(PAGE)]


def test_meter_example_prints_documented_counts(meter, capsys):
    exec(program("from meter import Meter\nfrom volgraph.translators"), {})

    assert capsys.readouterr().out in blocks("text")


def test_quota_listing_matches_example_and_refuses_a_write(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "quota", quota)
    exec(program("from quota import"), {})

    assert program("class Quota") == (ROOT / "examples/quota.py").read_text()
    assert capsys.readouterr().out in blocks("text")


def test_meter_spec_check_prints_documented_output(meter, tmp_path):
    (spec,), (line,) = blocks("vol"), (text for text in blocks("sh") if "--plugin" in text)
    (tmp_path / "meter.vol").write_text(spec)

    assert command(*shlex.split(line)[1:]).stdout in blocks("text")


def test_group_example_is_up_only_while_all_children_are():
    names = {}
    exec(program("class Group"), names)
    a, b = (testing.FaultInjector(name, [Memory(f"{name}-disk")]) for name in "ab")
    group = names["Group"]("group", [a, b])

    async def main():
        async with Graph(group) as graph:
            assert await graph.up(1)
            assert (await group.statfs(Call(), ROOT_LOC)).bavail > 0
            for change, state in [
                (a.go_down, State.DOWN),
                (b.go_down, State.DOWN),
                (a.come_up, State.DOWN),
                (b.come_up, State.UP),
            ]:
                change()
                await anyio.sleep(1)
                assert group.state is state

    testing.run(main, seed=0)


@pytest.mark.parametrize("feature", [each for each in MASKED_BY if each != "compound"])
def test_feature_table_lists_the_masking_fops(feature):
    (row,) = (line for line in PAGE.read_text().splitlines() if line.startswith("| `") and f"`{feature}`" in line)

    assert row.endswith(f"| {', '.join(f'`{fop}`' for fop in MASKED_BY[feature])} |")


def test_placement_example_is_reported_and_every_assumption_is_listed(capsys):
    exec(program("class NoCase"), {})

    assert capsys.readouterr().out in blocks("text")
    assert [each.name for each in Assumption if f"| `{each.name}` |" not in PAGE.read_text()] == []


def test_cache_example_drops_only_what_another_client_changed():
    names = {}
    exec(program("class Cache"), names)
    first, second = (Client(name, remote_host="server", remote_port=1, remote_subvolume="brick") for name in "ab")
    server = Server("server", [Memory("brick")], listen_port=1, auth={"brick": "*"})
    cache = names["Cache"]("cache", [first])

    async def main():
        network = testing.SimNetwork(0)
        async with (
            Graph(server, testing.simulated(0, "server", network)),
            volgraph.open(cache, seams=testing.simulated(0, "reader", network)) as reader,
            volgraph.open(second, seams=testing.simulated(0, "writer", network)) as writer,
        ):
            for name in b"changed", b"unchanged":
                await reader.write_bytes(name, b"old")
                cache.cached[(await cache.lookup(Call(), Loc(parent=ROOT_GFID, name=name))).iatt.gfid] = name
            await writer.write_bytes("/changed", b"new")
            await anyio.sleep(1)
            assert list(cache.cached.values()) == [b"unchanged"]

    testing.run(main, seed=0)


def test_audit_log_names_the_paths_of_every_change(caplog):
    names = {"__name__": "audit"}
    exec(program("class AuditLog"), names)
    caplog.set_level("INFO", "audit")
    with volgraph.open_sync(names["AuditLog"]("audit", [Memory("brick")])) as vol:
        for change, *args in [
            (vol.mkdir, "/d"),
            (vol.write_bytes, "/d/a", b"x"),
            (vol.write_bytes, "/d/a", b""),
            (vol.write_bytes, "/d/empty", b""),
            (vol.write_bytes, "/d/big", bytes(3 << 20)),
            (vol.truncate, "/d/big", 1),
            (vol.chmod, "/d/a", 0o777),
            (vol.setxattr, "/d/a", "user.k", b"v"),
            (vol.rename, "/d/a", "/d/b"),
            (vol.rename, "/d/big", "/d/b"),
            (vol.symlink, "b", "/d/s"),
            (vol.link, "/d/b", "/d/h"),
            (vol.rename, "/d", "/e"),
            (vol.unlink, "/e/h"),
            (vol.mkdir, "/z"),
            (vol.rmdir, "/z"),
        ]:
            change(*args)
            logged = {path for record in caplog.records for path in record.args[2]}
            assert logged == {arg for arg in args if isinstance(arg, str) and arg.startswith("/")}
            caplog.clear()
        vol.read_bytes("/e/b")
        assert not caplog.records
