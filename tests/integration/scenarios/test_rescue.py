"""A brick sets aside a file that is emptied or unlinked just after it was added out of band."""

import errno
import os
import shutil

import anyio
import pytest

import volgraph
from tests.support.forked.process import forked_command
from tests.support.gluster.mounts import afr_volume, blame_volume, bricks, prepare_workdir, served
from tests.support.gluster.volfiles import volume
from tests.support.rules import blame_mirror
from tests.support.storage.bricks import fails, in_both_modes, running
from volgraph.graph import ROOT_GFID, Call, Loc, NewAttributes
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Posix
from volgraph.translators.storage.posix.disk import rescue

pytestmark = pytest.mark.anyio

RESCUED = ".glusterfs/volgraph.rescued.1"
LARGE = b"large" * 300_000
CHANGES = ["truncate", "setattr", "open", "unlink", "unlink while open"]


def rescued(brick):
    files = [path for path in (brick / RESCUED).rglob("*") if path.is_file()]
    return {"/".join(path.relative_to(brick / RESCUED).parts[1:]): path.read_bytes() for path in files}


async def add(bench, name="x", data=b"data"):
    (bench.directory / name).write_bytes(data)
    found = await bench.brick.lookup(bench.call(), Loc(parent=ROOT_GFID, name=name.encode()))
    return Loc(found.iatt.gfid, ROOT_GFID, name.encode())


async def destroy(bench, loc, change="unlink"):
    if change == "truncate":
        await bench.brick.truncate(Call(), loc, 0)
    elif change == "setattr":
        await bench.brick.setattr(Call(), loc, NewAttributes(size=0))
    elif change == "open":
        await bench.opened(loc.gfid, os.O_WRONLY | os.O_TRUNC)
    elif change == "unlink":
        await bench.brick.unlink(Call(), loc)
    else:
        fd = await bench.opened(loc.gfid)
        await bench.brick.unlink(Call(), loc)
        await bench.brick.ftruncate(Call(), fd, 0)


def skip_time(bench, seconds):
    now = bench.brick.brick.rescue.time_ns()
    bench.brick.brick.rescue.time_ns = lambda: now + seconds * 10**9


@in_both_modes
@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_new_file_is_set_aside_and_reported(tmp_path, mode, io_mode, caplog):
    files = {f"{change}-{len(data)}": data for change in CHANGES for data in (b"small", LARGE)}
    async with running(tmp_path, mode, io_mode=io_mode) as bench:
        for name, data in files.items():
            await destroy(bench, await add(bench, name, data), name.partition("-")[0])
        assert rescued(tmp_path) == files
        assert [path.stat().st_size for path in tmp_path.glob("*-*")] == [0] * 6
        assert caplog.text.count(str(tmp_path / RESCUED)) == len(files)
        assert [problem.code for problem in bench.brick.diagnose()] == ["rescued"]
        shutil.rmtree(tmp_path / RESCUED)
        await bench.brick.investigate()
        assert not bench.brick.diagnose()


@pytest.mark.parametrize("change", CHANGES)
async def test_own_empty_and_old_files_are_not_set_aside(tmp_path, change):
    async with running(tmp_path) as bench:
        old = await add(bench)
        await destroy(bench, Loc(await bench.file(b"own", b"data"), ROOT_GFID, b"own"), change)
        await destroy(bench, await add(bench, "empty", b""), change)
        skip_time(bench, rescue.RECENT_SECONDS + 1)
        await destroy(bench, old, change)
    assert not rescued(tmp_path)


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_protection_and_expiry_survive_restarts(tmp_path, io_mode):
    async with running(tmp_path) as bench:
        loc = await add(bench)
    async with running(tmp_path) as bench:
        await destroy(bench, loc)
    async with running(tmp_path, io_mode=io_mode) as bench:
        assert rescued(tmp_path) == {"x": b"data"}
        skip_time(bench, rescue.KEEP_SECONDS + 1)
        bench.brick.check_passed()
    assert not os.listdir(tmp_path / RESCUED)


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("limit", [("FILES_MAX", 1), ("SPACE_SHARE", 1 << 60)])
async def test_change_is_refused_at_limit(tmp_path, monkeypatch, change, limit):
    monkeypatch.setattr(rescue, *limit)
    async with running(tmp_path) as bench:
        await destroy(bench, await add(bench, "first"))
        loc = await add(bench)
        with fails(errno.ENOSPC):
            await destroy(bench, loc, change)
        assert ((tmp_path / "x").read_bytes(), rescued(tmp_path)) == (b"data", {"first": b"data"})
        shutil.rmtree(tmp_path / RESCUED)
        await destroy(bench, loc, change)
        assert rescued(tmp_path) == {"x": b"data"}


async def test_copy_does_not_use_reserve(tmp_path):
    async with running(tmp_path, reserve="100%") as bench:
        with fails(errno.ENOSPC):
            await destroy(bench, await add(bench, data=LARGE), "truncate")
    assert ((tmp_path / "x").read_bytes(), os.listdir(tmp_path / RESCUED)) == (LARGE, [])


@pytest.mark.parametrize("new", [None, b"", b"short", b"longer than the old"])
async def test_heal_does_not_repeat_refused_change(tmp_path, monkeypatch, new):
    a, b = (Posix(name, directory=prepare_workdir(tmp_path) / name) for name in "ab")
    async with volgraph.open(blame_mirror("mirror", [a, b], self_heal_daemon=False)) as vol:
        (tmp_path / "a/x").write_bytes(b"only copy")
        await vol.heal(verify=True)
        with monkeypatch.context() as patch:
            patch.setattr(rescue, "FILES_MAX", 0)
            await (vol.unlink("/x") if new is None else write_in_place(vol, "/x", new))
            patch.setattr(rescue, "RECENT_SECONDS", -1)
            assert not (await vol.heal()).clean
            assert (tmp_path / "a/x").read_bytes() == b"only copy"
        assert (await vol.heal()).clean
        assert rescued(tmp_path / "a") == {"x": b"only copy"}


def test_status_names_directory_on_local_and_served_brick(tmp_path):
    spec = tmp_path / "client.vol"
    with served(tmp_path, "b") as client:
        spec.write_text(bricks("a").format(workdir=tmp_path) + client + blame_volume("mirror", "ab"))
        with volgraph.open_sync(spec) as vol:
            vol.mkdir("/d")
            for name in "ab":
                (tmp_path / name / "d" / name).write_bytes(LARGE)
                vol.stat(f"/d/{name}")
                write_in_place(vol, f"/d/{name}", b"new")
                assert rescued(tmp_path / name) == {f"d/{name}": LARGE}
        output = forked_command("status", spec).stdout
    assert [str(tmp_path / name / RESCUED) in output for name in "ab"] == [True, True]


@pytest.mark.parametrize("command", ["init", "accept", "adopt"])
def test_files_taken_in_are_exempt(tmp_path, command):
    spec = tmp_path / "client.vol"
    pool = volume("pool", "cluster/unify", {"namespace": "b"}, "a")
    with served(tmp_path, "ab") as clients:
        spec.write_text(clients + (pool if command == "adopt" else afr_volume("mirror", "ab")))
        (tmp_path / "a/x").write_bytes(b"data")
        done = forked_command(command, spec, *{"init": ["--resume"], "accept": ["b"], "adopt": []}[command])
        assert done.returncode == 0, done.stderr
        with volgraph.open_sync(spec) as vol:
            assert vol.read_bytes("/x") == b"data"
            vol.unlink("/x")
    assert not rescued(tmp_path / "a")


async def test_original_files_are_exempt_but_old_files_moved_in_are_not(tmp_path):
    brick = tmp_path / "brick"
    for directory in (brick / "original", tmp_path / "moved"):
        directory.mkdir(parents=True)
        (directory / "x").write_bytes(b"data")
    await anyio.sleep(0.02)  # a tick of the file system's clock
    async with volgraph.open(Posix("brick", directory=brick)) as vol:
        await anyio.sleep(0.02)
        (tmp_path / "moved").rename(brick / "moved")
        await vol.unlink("/original/x")
        await vol.unlink("/moved/x")
    assert rescued(brick) == {"moved/x": b"data"}
