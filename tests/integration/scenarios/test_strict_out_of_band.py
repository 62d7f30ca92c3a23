"""With strict-writes, a change made directly on one brick is undone, and what it has added is set aside."""

import errno
import os
import subprocess
import tempfile
from contextlib import asynccontextmanager
from itertools import product
from pathlib import Path

import pytest

import volgraph
from tests.proofs.power_loss.states import scratch_directory
from tests.support.cases import nightly_except
from tests.support.cluster.strict_healing import StrictVolume
from tests.support.storage.bricks import MODES
from volgraph.testing import FaultInjector
from volgraph.translators import Afr, Posix
from volgraph.translators.cluster.afr.strict import holds

pytestmark = pytest.mark.anyio

TREE = {"d/f": b"f", "d/sub/g": b"g", "e/h": b"h"}
BEST_MODE = "xattr" if "xattr" in MODES else "sidecar"
MISTAKES = {
    "rm d/f": [],
    "rm -r d/sub": [],
    "mv d/f d/x": [],
    "mv d/f e/": [],
    "mv d/sub e/": [],
    "mv d/f e/h": [],
    "printf new > d/new": [b"new"],
    "printf new > d/tmp; mv d/tmp d/f": [b"new"],
    "mkdir d/new; mv d/f d/new/": [b"f"],
}
"""Commands on a brick, and the contents that must be set aside."""


class PosixVolume(StrictVolume):
    def run(self, name, command):
        subprocess.run(["sh", "-ec", command], cwd=self.bricks[name].directory, check=True)

    def tree(self, name):
        root = Path(self.bricks[name].directory)
        files = [path for path in root.rglob("*") if ".glusterfs" not in path.parts and path.is_file()]
        return {str(path.relative_to(root)): path.read_bytes() for path in files}

    def set_aside(self, name):
        root = Path(self.bricks[name].directory, ".glusterfs/volgraph.set-aside")
        return sorted(path.read_bytes() for path in root.rglob("*") if path.is_file())

    def edit(self, name, path):
        self.run(name, f"printf edited > {path}; touch -d tomorrow {path}")


@asynccontextmanager
async def posix_volume(names, metadata):
    with tempfile.TemporaryDirectory(dir=scratch_directory()) as scratch:
        bricks = {
            name: Posix(f"disk-{name}", directory=tempfile.mkdtemp(dir=scratch), metadata=metadata) for name in names
        }
        links = {name: FaultInjector(name, [brick]) for name, brick in bricks.items()}
        afr = Afr("mirror", [*links.values()], strict_writes=True, self_heal_daemon=False, read_subvolume="a")
        async with volgraph.open(afr) as vol:
            for path, contents in TREE.items():
                await vol.makedirs(os.path.dirname(f"/{path}"), exist_ok=True)
                await vol.write_bytes(f"/{path}", contents)
            await afr.rest()
            yield PosixVolume(vol, afr, links, bricks)


@pytest.fixture(params=MODES)
async def s(request):
    async with posix_volume("abc", request.param) as volume:
        yield volume


@pytest.fixture(params=MODES)
async def pair(request):
    async with posix_volume("ab", request.param) as volume:
        yield volume


@pytest.mark.parametrize("command", MISTAKES)
@pytest.mark.parametrize(
    ("s", "stale"),
    nightly_except(product(MODES, ["", "a", "c"]), ci=[(BEST_MODE, ""), ("sidecar", "a"), (BEST_MODE, "c")]),
    indirect=["s"],
)
async def test_heal_undoes_out_of_band_change_on_one_brick(s, command, stale):
    """The change is made on `a`, which is a sink if it is stale, and a source if `c` is."""
    await s.cut(stale)
    for path in "/d/later", "/e/later":
        await s.vol.write_bytes(path, b"later")
    await s.afr.rest()
    s.run("a", f"sleep 0.02; {command}")  # ctimes have the resolution of a clock tick
    await s.cut("")
    assert (await s.vol.heal(full=not stale)).clean
    assert s.tree("a") == TREE | {"d/later": b"later", "e/later": b"later"}
    assert set(s.set_aside("a")) >= set(MISTAKES[command])
    await s.assert_converged()
    assert Path(s.bricks["a"].directory, "d/f").stat().st_nlink == 2  # the name and the handle


async def test_lookup_repairs_removed_file_that_is_open(s):
    async with await s.vol.open("/d/f", "rb"):
        s.run("a", "rm d/f")
        assert await s.vol.read_bytes("/d/f") == b"f"
        assert s.tree("a") == TREE


@pytest.mark.parametrize("stale", "ac", ids=["on sink", "on source"])
async def test_edit_is_set_aside_and_reported(s, stale, caplog):
    await s.cut(stale)
    await s.vol.write_bytes("/d/f", b"newer")
    await s.afr.rest()
    s.edit("a", "d/f")
    await s.cut("")
    await s.vol.heal()
    await s.assert_converged()
    assert (s.tree("a")["d/f"], s.set_aside("a"), s.set_aside("c")) == (b"newer", [b"edited"], [])
    assert "volgraph.set-aside" in caplog.text
    assert "set-aside" in await s.codes()
    s.run("a", "rm -r .glusterfs/volgraph.set-aside")
    assert "set-aside" not in await s.codes()


async def test_sweep_sets_aside_edits_and_additions_in_removed_directory(s):
    await s.cut("a")
    await s.vol.unlink("/d/sub/g")
    await s.vol.rmdir("/d/sub")
    s.edit("a", "d/sub/g")
    s.run("a", "printf new > d/sub/new")
    await s.cut("")
    await s.vol.heal()
    await s.assert_converged()
    assert s.set_aside("a") == [b"edited", b"new"]


@pytest.mark.parametrize("command", ["rm d/f", "rm -r d/sub"])
async def test_removal_on_only_online_source_waits_for_other_replica(s, command):
    await s.cut("c")
    await s.vol.write_bytes("/d/later", b"later")
    await s.cut("b")
    s.run("a", command)
    assert any("removed directly" in item.reason for item in (await s.vol.heal()).failed)
    assert s.tree("c") == TREE
    await s.cut("")
    await s.vol.heal()
    await s.assert_converged()
    assert s.tree("a") == TREE | {"d/later": b"later"}


async def test_removal_through_volume_spreads_from_only_online_source(s):
    await s.cut("c")
    await s.vol.rmtree("/d/sub")
    await s.vol.unlink("/d/f")
    await s.vol.heal()
    await s.cut("b")
    assert not (await s.vol.heal()).failed
    assert s.tree("c") == {"e/h": b"h"}


async def test_new_file_removed_from_only_online_source_is_set_aside(s):
    await s.cut("c")
    await s.vol.write_bytes("/d/later", b"later")
    await s.cut("b")
    s.run("a", "rm d/later")
    await s.vol.heal()
    await s.cut("")
    await s.vol.heal()
    assert s.set_aside("a") == [b"later"]


async def test_heal_leaves_lost_and_found_alone(s):
    s.run("a", "mkdir lost+found; printf inode > lost+found/12")
    assert (await s.vol.heal(full=True)).clean
    assert s.tree("a") == TREE | {"lost+found/12": b"inode"}


# --- a pair has no majority (rule 43) ---------------------------------------------------------------------------------


async def assert_conflict(pair, path):
    for call in pair.vol.read_bytes, pair.vol.exists, pair.vol.unlink:
        with pytest.raises(OSError, match="heal --info") as caught:
            await call(path)
        assert caught.value.errno == errno.EIO
    assert [item.path for item in (await pair.vol.heal()).split_brain] == ["/d"]


@pytest.mark.parametrize("name", "ab")
@pytest.mark.parametrize("command", ["rm d/f", "rm -r d", "printf new > d/tmp; mv d/tmp d/f"])
async def test_pair_restores_what_one_brick_has_lost(pair, name, command):
    pair.run(name, command)
    await pair.cut(name)  # clears what the client has cached
    await pair.cut("")
    assert await pair.vol.read_bytes("/d/f") == b"f"
    assert (await pair.vol.heal()).clean
    assert (pair.tree("a"), pair.tree("b"), pair.set_aside(name)) == (TREE, TREE, MISTAKES.get(command, []))


@pytest.mark.parametrize("is_large", [False, True])
async def test_pair_restores_removed_entries_in_a_scrub(pair, is_large, monkeypatch):
    if is_large:
        monkeypatch.setattr(holds, "SMALL_DIRECTORY_BYTES", -1)
    pair.run("a", "rm -r d/f d/sub")
    assert (await pair.vol.heal(full=True)).clean
    assert pair.tree("a") == TREE


@pytest.mark.parametrize("is_large", [False, True])
async def test_pair_keeps_both_entries_if_each_brick_has_lost_one(pair, is_large, monkeypatch):
    if is_large:
        monkeypatch.setattr(holds, "SMALL_DIRECTORY_BYTES", -1)
    pair.run("a", "rm d/f")
    pair.run("b", "rm -r d/sub")
    await pair.vol.heal(full=True)
    await assert_conflict(pair, "/d/f")
    for name in "ab":
        (failed,) = (await pair.vol.heal("/d", resolve=f"source={name}")).failed
        assert "would be removed" in failed.reason
    assert pair.tree("a") | pair.tree("b") == TREE


async def test_pair_refuses_a_name_that_was_renamed_on_one_brick_until_it_is_resolved(pair):
    pair.run("a", "mv d/f d/x")
    await pair.vol.heal(full=True)
    await assert_conflict(pair, "/d/f")
    assert await pair.vol.read_bytes("/d/sub/g") == b"g"
    assert (await pair.vol.heal("/d", resolve="source=b")).clean
    assert (await pair.vol.read_bytes("/d/f"), pair.tree("a")) == (b"f", TREE)


@pytest.mark.skipif("xattr" not in MODES, reason="a sidecar forgets the gfid of a removed file")
async def test_pair_does_not_revive_a_removed_file_that_is_restored_on_one_brick():
    async with posix_volume("ab", "xattr") as pair:
        pair.run("b", "ln d/f ../backup")
        await pair.vol.unlink("/d/f")
        await pair.vol.heal()
        pair.run("b", "mv ../backup d/f")
        await pair.vol.heal(full=True)
        await assert_conflict(pair, "/d/f")
        assert "d/f" not in pair.tree("a")
