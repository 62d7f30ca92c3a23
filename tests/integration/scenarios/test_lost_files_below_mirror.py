"""Recovering and discarding the files that a pool has lost, when the pool is a replica of a mirror."""

import errno
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path

import pytest

import volgraph
from tests.support.cases import soak_except
from tests.support.rules import blame_mirror
from volgraph.cli.main import main
from volgraph.graph import ROOT_GFID, Call, Loc, fail
from volgraph.graph.xdata import LOST_KEY
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Client, Posix, Server, Unify
from volgraph.translators.cluster.unify import entry_ops


def brick(name):
    return Posix(name, directory=os.path.abspath(name))


class Site:
    """A mirror of a pool and the bricks `others`. All of the pool's files are on `disk`."""

    def __init__(self, layout, others=("near",)):
        self.layout, self.others = layout, others
        for name in (*others, "disk", "names", "outer-names"):
            os.mkdir(name)
        volgraph.to_spec(self.pool()).save("pool.vol")

    def pool(self):
        pool = Unify("pool", [brick("disk")], namespace=brick("names"))
        return Unify("outer", [pool], namespace=brick("outer-names")) if "nested" in self.layout else pool

    @contextmanager
    def spec(self):
        with ExitStack() as stack:
            node = self.pool()
            if "served" in self.layout:
                server = Server("s", [node], bind_address="127.0.0.1", listen_port=0, auth={node.name: "127.0.0.1"})
                stack.enter_context(volgraph.open_sync(server))
                node = Client("far", remote_host=f"127.0.0.1:{server.port}", remote_subvolume=node.name)
            mirror = blame_mirror("mirror", [node, *map(brick, self.others)], self_heal_daemon=False)
            Path("mirror.vol").write_text(volgraph.to_spec(mirror).to_vol())
            yield "mirror.vol"

    @contextmanager
    def open(self):
        with self.spec() as spec, volgraph.open_sync(spec) as vol:
            yield vol

    def run(self, name, *argv, path=""):
        with self.spec() as spec:
            return main([name, f"{spec}:{path}" if path else spec, *argv])

    def lose_disk(self):
        shutil.rmtree("disk")
        os.mkdir("disk")
        assert main(["accept", "pool.vol", "disk"]) == 1

    def assert_heals_to(self, expected):
        assert self.run("heal") == 0
        assert files_in("near") == files_in("disk") == expected
        assert self.run("status", "--check") == 0


LAYOUTS = "local", "served", "nested", "served-nested"


@pytest.fixture(params=soak_except(LAYOUTS, ci=["local", "served-nested"]))
def site(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    site = Site(request.param)
    with site.open() as vol:
        vol.mkdir("/d")
        vol.write_text("/d/f", "f")
        vol.write_text("/g", "g")
    return site


@contextmanager
def near_offline():
    os.rename("near", "offline")
    yield
    os.rename("offline", "near")


def files_in(disk):
    files = {str(path.relative_to(disk)): path for path in Path(disk).rglob("*")}
    return {name: path.read_text() for name, path in files.items() if not name.startswith(".") and path.is_file()}


MISSED = {
    "nothing": ([], {"d/f": "f", "g": "g"}),
    "rename": (["rename /g /h"], {"d/f": "f", "h": "g"}),
    "there and back": (["rename /g /h", "rename /h /g"], {"d/f": "f", "g": "g"}),
    "swap": (["rename /g /h", "rename /d/f /g", "rename /h /d/f"], {"d/f": "g", "g": "f"}),
    "new directory": (["mkdir /e", "rename /d/f /e/f", "rmdir /d"], {"e/f": "f", "g": "g"}),
    "overwrite": (["rename /d/f /g"], {"g": "f"}),
    "link": (["link /g /d/h"], {"d/f": "f", "d/h": "g", "g": "g"}),
}


@pytest.mark.parametrize(
    ("site", "missed"),
    soak_except(
        product(LAYOUTS, MISSED),
        ci=[*product(["local"], MISSED), ("served-nested", "swap")],
        nightly=product(["served-nested"], MISSED),
    ),
    indirect=["site"],
)
def test_heal_recovers_lost_files_despite_missed_entry_changes(site, missed):
    steps, expected = MISSED[missed]
    with near_offline(), site.open() as vol:
        for method, *paths in map(str.split, steps):
            getattr(vol, method)(*paths)
    site.lose_disk()
    site.assert_heals_to(expected)
    if missed == "link":
        assert all(os.path.samefile(f"{disk}/g", f"{disk}/d/h") for disk in ("disk", "near"))


@pytest.mark.parametrize("layout", ["local", "served"])
@pytest.mark.parametrize("returns", [True, False])
def test_recovery_waits_for_offline_replica_with_newer_version(layout, returns, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    site = Site(layout, others=("near", "third"))
    with site.open() as vol:
        write_in_place(vol, "/g", b"old")
    with near_offline(), site.open() as vol:
        write_in_place(vol, "/g", b"newer")
    site.lose_disk()
    os.rename("third", "offline")
    assert site.run("heal") == 1
    assert "third is offline and may have a newer version" in caplog.text
    if returns:
        os.rename("offline", "third")
    else:
        assert site.run("forget", "third") == 0
        site.others = ("near",)
    site.assert_heals_to({"g": "newer" if returns else "old"})


def test_discard_without_the_mirror_is_refused_and_not_suggested(site, capsys):
    site.lose_disk()
    output = capsys.readouterr().out
    assert output.count("the mirror's other replicas") == 1
    assert "--discard pool.vol" not in output
    assert main(["lost", "--discard", "pool.vol"]) == 1
    assert "the mirror's other replicas" in capsys.readouterr().err
    site.assert_heals_to({"d/f": "f", "g": "g"})


def test_former_replica_discards_with_anyway(site):
    site.lose_disk()
    with volgraph.open_sync("pool.vol") as vol:  # the command goes through this owner's control socket
        argv = [sys.executable, "-m", "volgraph", "lost", "--discard", "--anyway", "pool.vol"]
        subprocess.run(argv, check=True)
        assert vol.listdir("/") == ["d"]


def test_discard_gives_up_only_what_no_replica_has(site, capsys, caplog):
    with near_offline(), site.open() as vol:
        vol.rename("/d/f", "/moved")
        vol.write_text("/new", "new")
        vol.write_text("/g.tmp", "newer")
        vol.rename("/g.tmp", "/g")
    site.lose_disk()
    assert site.run("heal") == 1
    assert "volgraph lost --discard mirror.vol" in capsys.readouterr().out
    assert site.run("lost", "--discard", path="/d") == 0
    assert os.path.exists("names/new")
    assert site.run("lost", "--discard") == 0
    assert "/g is rolled back" in caplog.text
    site.assert_heals_to({"moved": "f", "g": "g"})


def test_discard_waits_for_an_offline_replica(site, capsys):
    with near_offline():
        with site.open() as vol:
            vol.rename("/g", "/h")
        site.lose_disk()
        assert site.run("lost", "--discard") == 1
        assert "near is offline and may have the file" in capsys.readouterr().out
    site.assert_heals_to({"d/f": "f", "h": "g"})


def test_discard_proceeds_once_the_offline_replica_is_forgotten(site):
    site.lose_disk()
    with near_offline():
        assert site.run("forget", "near") == 0
        site.run("lost", "--discard")
    assert files_in("names") == {}


@pytest.mark.parametrize(("owner", "step"), [(entry_ops.Mknod, "put"), (entry_ops, "write_location")])
def test_failed_recovery_discards_nothing_and_is_resumed(site, monkeypatch, owner, step):
    async def full(*args):
        raise fail(errno.ENOSPC)

    with near_offline(), site.open() as vol:
        vol.rename("/g", "/h")
    site.lose_disk()
    with monkeypatch.context() as patch:
        patch.setattr(owner, step, full)
        site.run("lost", "--discard")
    assert os.path.exists("names/h")
    site.assert_heals_to({"d/f": "f", "h": "g"})


@pytest.mark.anyio
async def test_pool_refuses_to_recreate_a_file_that_is_not_lost(site):
    top, entry = site.pool(), Loc(parent=ROOT_GFID, name=b"g")
    async with volgraph.open(top) as vol:
        iatt = (await top.lookup(Call(), entry)).iatt
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EBUSY):
            await top.mknod(Call(xdata={LOST_KEY: iatt.gfid, "gfid-req": iatt.gfid}), entry, iatt.mode, 0, 0)
        assert await vol.read_text("/g") == "g"
