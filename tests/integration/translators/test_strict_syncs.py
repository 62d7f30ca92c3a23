"""The number of syncs that `strict-writes` costs on one brick."""

import os

import pytest

import volgraph
from tests.support.strict_stacks import set_offline, strict_mirror
from volgraph.graph import ROOT_GFID, Call, Loc
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.xdata import fresh_gfid_xdata
from volgraph.translators import Posix

pytestmark = pytest.mark.anyio


@pytest.fixture
def syncs(monkeypatch, tmp_path):
    """The synced paths below the root of brick a. The root itself also stores the mirror's membership."""
    paths, root = [], f"{tmp_path.resolve()}/a/"

    def record(*args):
        if (path := os.readlink(f"/proc/self/fd/{args[-1]}")).startswith(root) and ".glusterfs/volgraph" not in path:
            paths.append(path.removeprefix(root))

    for name in "fsync", "fdatasync":
        monkeypatch.setattr(Disk, name, staticmethod(record))
    return paths


@pytest.fixture
async def vol(tmp_path, syncs):
    for name in "abc":
        (tmp_path / name).mkdir()
    async with volgraph.open(strict_mirror([Posix(name, directory=tmp_path / name) for name in "abc"])) as vol:
        for path in "/d", "/e":
            await vol.mkdir(path)
        await vol.write_bytes("/d/f", b"data")
        await vol.rename("/d/f", "/e/f")
        yield vol


async def begin_outage(vol, syncs):
    await set_offline(vol.graph.top, 2)
    await vol.mkdir("/d/first")
    await vol.graph.top.rest()
    syncs.clear()


async def test_first_move_syncs_both_intents_and_then_the_new_directory(vol, syncs):
    syncs.clear()
    await vol.rename("/e/f", "/d/f")
    assert sorted(path for path in syncs if path != ".glusterfs") == [*"dde"]


async def test_new_files_and_directories_need_no_sync_in_an_outage(vol, syncs):
    await begin_outage(vol, syncs)
    await vol.makedirs("/d/x/y")
    async with vol.open("/d/x/y/f", "w") as file:
        await file.write(b"data")
    assert [path for path in syncs if path != ".glusterfs"] == []


async def test_gfid_is_fresh_only_in_its_first_creation(vol, syncs):
    await begin_outage(vol, syncs)
    top = vol.graph.top
    parent = (await top.lookup(Call(), Loc(parent=ROOT_GFID, name=b"d"))).iatt.gfid
    call = Call(xdata=fresh_gfid_xdata(top.seams.new_gfid()))
    with pytest.raises(FileExistsError):
        await top.mkdir(call, Loc(parent=parent, name=b"first"), 0o755, 0)
    assert "d" not in syncs
    await top.mkdir(call, Loc(parent=parent, name=b"second"), 0o755, 0)
    assert "d" in syncs
