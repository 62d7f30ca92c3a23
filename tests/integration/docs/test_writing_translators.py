"""The examples of the guides and the reference on writing translators run, and print what the pages show."""

import errno
import re
import sys
from functools import partial
from types import ModuleType

import anyio
import pytest

import volgraph
from examples import quota
from tests.support.commands import shell
from tests.support.docs import code_blocks
from tests.support.paths import ROOT
from volgraph import testing
from volgraph.graph import ROOT_GFID, ROOT_LOC, Assumption, Call, Graph, Loc, State
from volgraph.graph.features import MASKED_BY
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Client, Memory, Server, Trash
from volgraph.translators.cluster.afr.mirror.options import no_journal_warning

GUIDE = ROOT / "docs/guide/writing-translators.md"
RECIPES = ROOT / "docs/guide/recipes.md"
RULES = ROOT / "docs/reference/plugins.md"


def blocks(language):
    return [text for page in (GUIDE, RECIPES, RULES) for kind, text in code_blocks(page) if kind == language]


def program(containing):
    (found,) = (text for text in blocks("python") if containing in text)
    return found


def test_first_translator_runs_passes_its_test_and_installs(reader, install, example_stages):
    reader.follow(GUIDE.read_text())
    assert "1 passed" in reader.run(f"pytest --volgraph-examples=1 {example_stages}")

    site = install(reader.directory)
    (reader.directory / "write_log.py").unlink()
    (commands,) = blocks("sh")
    output = shell(f"PYTHONPATH={site}:$PYTHONPATH\n{commands}", reader.directory)

    assert output.startswith("logged.vol: ok, 2 volumes, top log\n")
    assert "the smallest write to report" in output


def test_quota_recipe_matches_example_file():
    """The page has the file's name in place of its docstring."""
    listing = program("class Quota").partition("\n")[2]

    assert listing == (ROOT / "examples/quota.py").read_text().partition("\n\n")[2]


def test_meter_reports_periodically_and_when_it_stops(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "meter", ModuleType("meter"))
    exec((ROOT / "examples/plugin/meter.py").read_text(), vars(sys.modules["meter"]))
    names = {}
    exec((ROOT / "examples/plugin/test_meter.py").read_text(), names)

    names["test_reports_every_minute"](tmp_path)

    assert (tmp_path / "totals").read_text() == "read 0, written 5\n" * 3


def test_name_recipe_refuses_every_way_to_name_a_file():
    names = {}
    exec(program("class NoExe"), names)

    with volgraph.open_sync(names["NoExe"]("no-exe", [Afr("mirror", map(Memory, "abc"))])) as vol:
        vol.write_text("/old", "text")
        ways = {
            "written": lambda path: vol.write_text(path, "text"),
            "opened": lambda path: vol.open(path, "w").close(),
            **{name: partial(getattr(vol, name), "/old") for name in ("symlink", "link", "rename")},
        }
        for name, way in ways.items():
            with pytest.raises(PermissionError):
                way(f"/{name}.EXE")
            way(f"/{name}")

        assert sorted(vol.listdir("/")) == sorted(ways)


def test_quota_example_refuses_a_write_until_space_is_freed():
    with volgraph.open_sync(quota.Quota("quota", [Memory("brick")], limit="1KB")) as vol:
        vol.write_bytes("/a", bytes(1000))
        with pytest.raises(OSError) as refused:
            vol.write_bytes("/b", bytes(1000))
        vol.unlink("/a")
        vol.write_bytes("/b", bytes(1000))

    assert (refused.value.errno, refused.value.filename) == (errno.EDQUOT, "/b")


def test_replica_requirements_quote_the_journal_warning():
    ((_, warning),) = code_blocks("docs/reference/replica-requirements.md")

    assert warning.strip() == no_journal_warning("b")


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
    (row,) = (line for line in RULES.read_text().splitlines() if line.startswith("| `") and f"`{feature}`" in line)

    assert row.endswith(f"| {', '.join(f'`{fop}`' for fop in MASKED_BY[feature])} |")


def test_placement_example_is_reported_and_every_assumption_is_listed(capsys):
    exec(program("class NoCase"), {})

    assert capsys.readouterr().out in blocks("text")
    assert [each.name for each in Assumption if f"| `{each.name}` |" not in RULES.read_text()] == []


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
            await write_in_place(writer, "/changed", b"new")
            await anyio.sleep(1)
            assert list(cache.cached.values()) == [b"unchanged"]

    testing.run(main, seed=0)


def test_hard_link_and_trash_give_the_same_data_another_path(caplog):
    names = {"__name__": "audit"}
    exec(program("class AuditLog"), names)
    caplog.set_level("INFO", "audit")
    with volgraph.open_sync(names["AuditLog"]("audit", [Trash("trash", [Memory("brick")])])) as vol:
        vol.put("/secret", b"old")
        vol.put("/secret", b"new")
        vol.link("/secret", "/public")
        caplog.clear()
        vol.chmod("/public", 0o644)

        assert [record.args[2] for record in caplog.records] == [["/public"]]
        files = [f"{directory}/{name}" for directory, _, names in vol.walk("/.trashcan") for name in names]
        assert b"old" in map(vol.read_bytes, files)


def test_audit_log_names_the_paths_of_every_change(caplog):
    names = {"__name__": "audit"}
    exec(program("class AuditLog"), names)
    caplog.set_level("INFO", "audit")
    with volgraph.open_sync(names["AuditLog"]("audit", [Memory("brick")])) as vol:
        for change, *args in [
            (vol.mkdir, "/d"),
            (vol.write_bytes, "/d/a", b"x"),
            (write_in_place, vol, "/d/a", b""),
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


async def use_open_file(vol):
    async with vol.open("/d/f", "r+") as file:
        await file.write(b"new")
        await file.truncate(2)
        await file.fsync()
        assert (await file.stat()).st_size == len(await file.pread(9, 0)) == 2


CALLS = {
    "`put`": lambda vol: vol.put("/d/f", b"new"),
    "`write_bytes` of a new file": lambda vol: vol.write_bytes("/d/new", b"new"),
    "`read_bytes`": lambda vol: vol.read_bytes("/d/f"),
    "`listdir`": lambda vol: vol.listdir("/d"),
    "`stat`": lambda vol: vol.stat("/d/f"),
    "`mkdir`": lambda vol: vol.mkdir("/d/new"),
    "`rmdir`": lambda vol: vol.rmdir("/d/empty"),
    "`unlink`": lambda vol: vol.unlink("/d/f"),
    "`rename`": lambda vol: vol.rename("/d/f", "/g"),
    "`truncate`": lambda vol: vol.truncate("/d/f", 1),
    "the methods of an open file": use_open_file,
}


@pytest.mark.anyio
@pytest.mark.parametrize("call", CALLS)
async def test_call_sends_the_listed_fops_and_tolerates_the_listed_refusals(call):
    (row,) = (line for line in RULES.read_text().splitlines() if line.startswith(f"| {call} |"))
    needed, optional = (set(re.findall(r"\w+", cell)) for cell in row.split("|")[2:4])
    sent, refused = set(), set()

    class Refusing(volgraph.Translator):
        def relay(self, fop, *args, **kwargs):
            sent.add(fop.__name__)
            if fop.__name__ in refused:
                raise volgraph.fail(errno.EOPNOTSUPP)
            return super().relay(fop, *args, **kwargs)

    async with volgraph.open(Refusing("refusing", [Memory("brick")])) as vol:
        await vol.makedirs("/d/empty")
        await vol.write_bytes("/d/f", b"old")
        sent.clear()
        refused |= optional
        await CALLS[call](vol)

        assert sent == {"lookup", *needed, *optional}
