"""Operating a plain tree of two pairs: a new one, which runs flattened, and a stored one, which restores its sites."""

import errno
import json
import logging
import shutil
from contextlib import ExitStack
from pathlib import Path

import anyio
import attrs
import fsspec
import pytest

import volgraph
from tests.support.commands import command
from tests.support.daemon.kept_mirror import PLAN
from tests.support.daemon.profiles import fetch, page_url, samples, top_frames
from tests.support.gluster.volfiles import volume
from tests.support.reloading import edit, service
from tests.support.rules import BLAME
from tests.support.scenarios.serving import ServerProcess, client
from tests.support.sharing.client_processes import client_process
from tests.support.status import findings, status
from volgraph.daemon.daemon import kept
from volgraph.daemon.events import event_fields
from volgraph.testing import FaultInjector, run, simulated
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Memory

SITES = {"left": "ab", "right": "cd"}
SPEC = "tree.vol"

on_new_tree = pytest.mark.parametrize("is_stored", [False], ids=["new"])
on_stored_tree = pytest.mark.parametrize("is_stored", [True], ids=["stored"])


def tree_volfile(options=frozendict()):
    bricks = [volume(name, "storage/posix", {"directory": name}) for name in "abcd"]
    sites = [volume(site, "cluster/afr", options, *leaves) for site, leaves in SITES.items()]
    return "".join([*bricks, *sites, volume("top", "cluster/afr", options, *SITES)])


@pytest.fixture(params=[False, True], ids=["new", "stored"])
def is_stored(request):
    return request.param


@pytest.fixture
def spec(is_stored, tmp_path, monkeypatch):
    """The plain spec of a tree that has the file `/f`, in the current directory."""
    monkeypatch.chdir(tmp_path)
    for name in "abcd":
        Path(name).mkdir()
    path = tmp_path / SPEC
    path.write_text(tree_volfile(BLAME if is_stored else {}))
    with volgraph.open_sync(path) as vol:
        write_in_place(vol, "/f", b"old")
    path.write_text(tree_volfile())
    return path


@pytest.fixture(params=["alone", "attached"])
def owner(request, spec):
    """Run the test both without and with another process that owns the bricks."""
    with ExitStack() as stack:
        if request.param == "attached":
            stack.enter_context(client_process(str(spec)))
        yield


def succeeds(*argv):
    done = command(*argv)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def fails(*argv):
    done = command(*argv)
    assert done.returncode != 0, done.stdout + done.stderr
    return done.stderr


def write_without(leaf, data):
    Path(leaf).rename("unplugged")
    with volgraph.open_sync(SPEC) as vol:
        write_in_place(vol, "/f", data)
    Path("unplugged").rename(leaf)


def replicas():
    return {Path(leaf, "f").read_bytes() for leaf in "abcd"}


def mirrors(is_stored):
    return {"top", *SITES} if is_stored else {"top"}


# --- commands ---------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("owner")
def test_status_shows_sites_and_reports_stored_tree_once(is_stored):
    assert findings(status(SPEC)) == ([("weaker-rules", "top")] if is_stored else [])
    assert f"left ({'cluster/afr' if is_stored else 'site'}) up" in succeeds("status", SPEC)
    succeeds("scrub", SPEC)


def test_heal_updates_stale_leaf(spec):
    write_without("d", b"new")
    assert "/f" in command("heal", "--info", SPEC).stdout
    assert replicas() == {b"old", b"new"}
    succeeds("heal", SPEC)
    assert replicas() == {b"new"}


def test_accept_fills_blank_leaf(spec):
    shutil.rmtree("d")
    Path("d").mkdir()
    assert f"volgraph accept {SPEC} d" in [each.line for each in status(SPEC).commands]
    succeeds("accept", SPEC, "d")
    assert replicas() == {b"old"}


def test_forgotten_leaf_can_leave_the_spec(spec):
    shutil.rmtree("d")
    succeeds("forget", SPEC, "d")
    edit(spec, volume("d", "storage/posix", {"directory": "d"}), "")
    edit(spec, "subvolumes c d", "subvolumes c")
    succeeds("heal", SPEC)
    assert succeeds("cat", f"{SPEC}:/f") == "old"


def test_ejected_leaf_stays_out_until_undone(spec):
    with client_process(str(spec)) as process:
        succeeds("eject", SPEC, "d")
        process.evaluate("vol.write_bytes('/f', b'new')")
        assert Path("d/f").read_bytes() == b"old"
        succeeds("eject", "--undo", SPEC, "d")
        succeeds("heal", SPEC)
    assert replicas() == {b"new"}


@on_new_tree
@pytest.mark.usefixtures("owner")
def test_commands_refuse_site_and_name_its_leaves():
    for name, argument in (("accept", "right"), ("forget", "right"), ("eject", "right"), ("resolve", "source=right")):
        error = fails(name, SPEC, argument)
        assert "'right' is a site of top" in error
        assert "leaves: c, d" in error


@on_stored_tree
@pytest.mark.usefixtures("owner")
def test_commands_take_site_of_stored_tree():
    succeeds("resolve", SPEC, "source=right")
    assert succeeds("cat", "--top", "right", f"{SPEC}:/f") == "old"
    succeeds("cp", "--copy", "right", f"{SPEC}:/f", "local")
    assert Path("local").read_bytes() == b"old"


@on_new_tree
@pytest.mark.usefixtures("owner")
def test_site_of_flattened_tree_does_not_open_by_itself():
    assert "is a site of top" in fails("cp", "--copy", "right", f"{SPEC}:/f", "local")
    assert "is a site of top" in fails("mkdir", "--top", "right", f"{SPEC}:/dir")
    assert not Path("c/dir").exists()
    succeeds("cp", "--copy", "d", f"{SPEC}:/f", "local")
    assert findings(status(SPEC)) == []


@on_stored_tree
def test_cp_from_one_leaf_warns_about_partial_file(spec, monkeypatch):
    def full(*args):
        raise OSError(errno.ENOSPC, "full")

    with volgraph.open_sync(spec) as vol, vol.open("/f", "ab", buffering=0) as file:
        monkeypatch.setattr(vol.graph.node("d"), "writev", full)
        file.write(b"new")
        vol.heal()
    assert "d may have only a part of this file" in command("cp", "--copy", "d", f"{SPEC}:/f", "local").stderr


# --- other front ends -------------------------------------------------------------------------------------------------


def test_attached_client_takes_over_from_killed_owner(spec):
    with client_process(str(spec)) as process, volgraph.open_sync(spec) as vol:
        assert vol.read_bytes("/hello") == b"hello"
        process.kill()
        write_in_place(vol, "/f", b"new")
    assert replicas() == {b"new"}


def test_fsspec_shares_tree_with_connection(spec):
    fs = fsspec.filesystem("volgraph", spec=str(spec), skip_instance_cache=True)
    with volgraph.connect_sync(spec) as vol:
        fs.pipe_file("/f", b"new")
        assert vol.read_bytes("/f") == b"new"
    fs.close()


def test_server_exports_tree(spec, is_stored):
    options = {"bind-address": "127.0.0.1", "listen-port": "{port}", "auth.addr.top.allow": "127.0.0.1"}
    text = spec.read_text() + volume("server", "protocol/server", options, "top")
    with ServerProcess(spec.parent, "server", text) as server:
        volgraph.to_spec(client("far", server, "top")).save("far.vol")
        with volgraph.open_sync("far.vol") as vol, vol.open("/f", "wb") as file:
            edit(Path("server.vol"), "subvolumes left right", "option quorum-wait 60\nsubvolumes left right")
            succeeds("reload", "server.vol")
            file.write(b"new")
        assert [code for code, _ in findings(status("far.vol"))] == (["weaker-rules"] if is_stored else [])
        succeeds("scrub", "far.vol")
    assert replicas() == {b"new"}


def test_keeper_profiles_the_mirrors_that_run(spec, is_stored):
    with service("keep", "--http", "127.0.0.1:0", SPEC, cwd=spec.parent) as keeper:
        url = page_url(keeper.line)
        assert succeeds("cat", f"{SPEC}:/f") == "old"
        (frame,) = top_frames(SPEC)
        assert {node["name"] for node in frame["nodes"]} == {*"abcd", *mirrors(is_stored)}
        assert {node["name"] for node in json.loads(fetch(f"{url}profile.json"))["nodes"]} >= mirrors(is_stored)
        assert any(name.startswith("volgraph_slow{") and '"d"' in name for name in samples(fetch(f"{url}metrics")))
        assert "left" in fetch(f"{url}health.json")


# --- reloads ----------------------------------------------------------------------------------------------------------


def test_reload_keeps_open_file_and_shape(spec, is_stored):
    plain = spec.read_text()
    changed = plain.replace("subvolumes left right", "option read-subvolume right\nsubvolumes left right")
    with volgraph.open_sync(spec, reloadable=True) as vol, vol.open("/f", "ab", buffering=0) as file:
        for text in (plain, changed, plain + volume("trash", "features/trash", {}, "top")):
            spec.write_text(text)
            vol.reconfigure(volgraph.load(spec))
            file.write(b"+")
            assert {node.name for node in vol.graph.find(Afr)} == mirrors(is_stored)
        assert vol.graph.top.name == "trash"
    assert replicas() == {b"old+++"}


@on_stored_tree
def test_reload_adds_and_removes_opt_out_of_stored_tree(spec):
    with volgraph.open_sync(spec, reloadable=True) as vol, vol.open("/f", "ab") as file:
        for options in (BLAME, {}):
            spec.write_text(tree_volfile(options))
            vol.reconfigure(volgraph.load(spec))
            file.write(b"+")
            assert vol.graph.top.mode.is_guarded == (not options)
    assert replicas() == {b"old++"}


@on_new_tree
@pytest.mark.parametrize("children", ["left right", "a b"])
def test_reload_refuses_opt_out_of_flattened_tree(spec, children):
    with volgraph.open_sync(spec, reloadable=True) as vol:
        edit(spec, f"subvolumes {children}", f"option strict-writes off\nsubvolumes {children}")
        with pytest.raises(OSError, match="cannot change between the strict protocol and the blame rules"):
            vol.reconfigure(volgraph.load(spec))
        assert vol.read_bytes("/f") == b"old"


# --- bricks that come up after the start ------------------------------------------------------------------------------


@pytest.mark.parametrize("is_late", [False, True], ids=["on-time", "late"])
def test_keeper_heals_and_scrubs_restored_sites(caplog, is_late):
    stores = {name: Memory(name).store for name in "abcd"}

    def tree(**options):
        links = {name: FaultInjector(name, [Memory(f"{name}-disk", store=store)]) for name, store in stores.items()}
        sites = [Afr(site, [links[name] for name in leaves], **options) for site, leaves in SITES.items()]
        return volgraph.Graph(Afr("top", sites, **options), simulated(1, "host")), links

    async def main():
        graph, links = tree(strict_writes=False, self_heal_daemon=False)
        async with graph:
            await graph.heard_from_all(10)
            await write_in_place(volgraph.Volume(graph), "/f", b"old")
            links["d"].go_down()
            await write_in_place(volgraph.Volume(graph), "/f", b"new")
            await anyio.sleep(10)
        caplog.clear()
        graph, links = tree()
        for link in links.values():
            link.reachable = not is_late
        async with graph, kept(graph, attrs.evolve(PLAN, verify_every=3600)):
            if is_late:
                await anyio.sleep(60)
                assert graph.top.is_strict
                for link in links.values():
                    link.come_up()
            await anyio.sleep(120)

    with caplog.at_level(logging.INFO, "volgraph"):
        run(main, seed=1)
    events = {(each["event"], each.get("mirror")) for each in filter(None, map(event_fields, caplog.records))}
    assert events >= {("healed", "right"), ("verified", "left"), ("verified", "right"), ("verified", "top")}
