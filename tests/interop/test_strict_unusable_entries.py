"""With strict-writes, an entry that a brick cannot use concerns only its name, and never counts as missing."""

import errno
import os
import shutil
import subprocess
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from unittest import mock

import pytest

import volgraph
from tests.support.cluster.strict_healing import StrictVolume
from tests.support.storage.file_systems import file_system, mounted
from volgraph.graph import Call, Gfid, Loc
from volgraph.testing import FaultInjector
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Posix
from volgraph.translators.cluster.afr.strict import copying
from volgraph.translators.storage.posix.disk.recovery import sweep

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root"),
    pytest.mark.usefixtures("on_tmpfs"),
]


@pytest.fixture(autouse=True)
def _on_new_file_system(request, tmp_path, monkeypatch):
    with file_system(str(tmp_path / "disk"), "btrfs" if "subvolume" in request.node.name else "ext4"):
        monkeypatch.chdir(tmp_path / "disk")
        for name in "abc":
            os.mkdir(name)
        yield


@asynccontextmanager
async def volume(**options):
    bricks = {name: Posix(f"disk-{name}", directory=os.path.abspath(name), **options) for name in "abc"}
    links = {name: FaultInjector(name, [brick]) for name, brick in bricks.items()}
    afr = Afr("mirror", [*links.values()], strict_writes=True, self_heal_daemon=False, read_subvolume="a")
    async with volgraph.open(afr) as vol:
        yield StrictVolume(vol, afr, links, bricks)


async def cut(s, names):
    await s.cut(names)
    await s.afr.monitor.quiet()


@contextmanager
def unusable(kind, bricks, name):
    with ExitStack() as stack:
        for path in [os.path.abspath(f"{brick}/{name}") for brick in bricks]:
            if kind == "mount":
                stack.enter_context(file_system(path, "tmpfs"))
            elif kind == "bind":
                Path("../outside").touch()
                stack.enter_context(mounted(path, "--bind", "../outside"))
            elif kind == "subvolume":
                subprocess.run(["btrfs", "-q", "subvolume", "create", path], check=True)
            else:
                Path(path).touch()
                subprocess.run(["chattr", "+i", path], check=True)
        yield


@pytest.mark.parametrize("bricks", ["abc", "a", "c"])
@pytest.mark.parametrize("kind", ["mount", "subvolume", "immutable"])
async def test_directory_with_a_foreign_entry_heals_and_stays_usable(kind, bricks):
    async with volume() as s:
        await s.vol.write_bytes("/old", b"old")
        with unusable(kind, bricks, ".snapshots"):
            assert (await s.vol.heal(verify=True)).clean
            await cut(s, "c")
            await s.vol.write_bytes("/new", b"new")
            await s.vol.unlink("/old")
            await cut(s, "b")
            for change in s.vol.rmdir, s.vol.unlink, s.vol.mkdir:
                with pytest.raises(OSError):
                    await change("/.snapshots")
                await write_in_place(s.vol, "/newer", b"newer")
            await cut(s, "")

            assert (await s.vol.heal(verify=True)).clean
            assert {*await s.vol.listdir("/")} - {".snapshots"} == {"new", "newer"}
            health = await s.vol.health()
            assert (health.tree.pending, health.tree.parked) == (0, 0)
            assert [name for name in "abc" if os.path.exists(f"{name}/.snapshots")] == [*bricks]


async def heal_from_covered_source(kind="mount", name="d", **options):
    """Cover an entry that c has missed on both other replicas. Return whether c has it in the end."""
    async with volume(**options) as s:
        await cut(s, "c")
        await s.vol.makedirs("/d/e")
        for path in "/f", "/d/e/f":
            await write_in_place(s.vol, path, b"data")
    with unusable(kind, "ab", name):
        async with volume(**options) as s:
            assert not (await s.vol.heal()).split_brain
            await cut(s, "b")
            await s.vol.write_bytes("/other", b"other")
            is_listed = name in os.listdir("c")
    async with volume(**options) as s:
        is_clean = (await s.vol.heal()).clean
    return (
        is_listed
        and is_clean
        and all(Path(each, path).read_bytes() == b"data" for each in "abc" for path in ("f", "d/e/f"))
    )


@pytest.mark.parametrize(
    ("kind", "name", "metadata"), [("mount", "d", "xattr"), ("mount", "d", "sidecar"), ("bind", "f", "xattr")]
)
async def test_entry_that_only_the_source_has_below_a_mount_is_replicated(kind, name, metadata):
    assert await heal_from_covered_source(kind, name, metadata=metadata)


async def test_planted_bug_that_takes_a_covered_entry_for_missing_is_found():
    with mock.patch.object(copying, "_covered_object", return_value=None):
        assert not await heal_from_covered_source()


async def test_brick_that_ignores_the_query_for_covered_objects_is_not_a_source(monkeypatch):
    monkeypatch.setattr(copying, "COVERED_KEY", "volgraph-unknown")
    async with volume() as s:
        await cut(s, "c")
        await s.vol.mkdir("/d")
        with unusable("mount", "a", "d"):
            await cut(s, "")
            assert not (await s.vol.heal()).clean
            assert os.path.isdir("c/d")


async def test_name_that_was_foreign_is_searched_again_once_the_volume_uses_it():
    async with volume() as s:
        with unusable("mount", "a", "d"):
            await s.vol.heal(verify=True)
        os.rmdir("a/d")
        await cut(s, "c")
        await s.vol.mkdir("/d")
        with unusable("mount", "a", "d"):
            await cut(s, "b")
            await s.vol.write_bytes("/f", b"data")
            assert os.path.isdir("c/d")


async def test_covered_tree_is_read_from_other_replicas_and_is_not_absent():
    async with volume() as s:
        await s.vol.makedirs("/d/e")
        await s.vol.write_bytes("/d/e/f", b"data")
        gfid = Gfid(os.getxattr("a/d/e", "trusted.gfid"))
    with unusable("mount", "a", "d"):
        async with volume() as s:
            assert await s.vol.read_bytes("/d/e/f") == b"data"
            list(sweep(s.bricks["a"].brick))
            with pytest.raises(OSError) as caught:
                await s.bricks["a"].lookup(Call(), Loc(gfid))
            assert caught.value.errno == errno.EXDEV


async def test_subvolumes_in_place_of_a_directory_do_not_outvote_its_last_copy():
    async with volume() as s:
        await s.vol.mkdir("/d")
        await s.vol.write_bytes("/d/f", b"data")
    for name in "ab":
        shutil.rmtree(f"{name}/d")
    with unusable("subvolume", "ab", "d"):
        async with volume() as s:
            assert not (await s.vol.heal(verify=True)).clean
            await write_in_place(s.vol, "/other", b"other")
    assert Path("c/d/f").read_bytes() == b"data"


async def test_mount_at_a_name_that_must_change_is_reported_until_it_is_gone():
    async with volume() as s:
        await s.vol.mkdir("/photos")
        await cut(s, "c")
        await s.vol.rmdir("/photos")
        with unusable("mount", "c", "photos"):
            await cut(s, "")
            assert any("photos" in item.reason for item in (await s.vol.heal()).failed)
            assert await s.vol.listdir("/") == []
        assert (await s.vol.heal()).clean
        assert not os.path.exists("c/photos")


async def test_subvolume_in_a_removed_directory_does_not_stop_the_sweep():
    async with volume() as s:
        await s.vol.mkdir("/d")
        await s.vol.write_bytes("/f", b"data")
        with unusable("subvolume", "c", "d/.snapshots"):
            await s.vol.rmdir("/d")
            await s.vol.unlink("/f")
            assert (await s.vol.heal()).clean
            assert (await s.vol.health()).tree.parked == 1


async def test_new_disk_with_a_subvolume_is_accepted():
    async with volume() as s:
        await s.vol.write_bytes("/f", b"data")
    shutil.rmtree("c")
    os.mkdir("c")
    with unusable("subvolume", "c", ".snapshots"):
        async with volume() as s:
            await s.vol.admin.accept("c")
            assert (await s.vol.heal()).clean
    assert Path("c/f").read_bytes() == b"data"
