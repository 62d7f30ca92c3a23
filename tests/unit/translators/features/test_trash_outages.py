"""features/trash and a mirror with an offline replica: no edit may end up in the trash unseen."""

import posixpath
import shutil
from contextlib import asynccontextmanager

import attrs
import pytest

import volgraph
from tests.support.mirrors import disk_mirror
from tests.support.rules import blame_mirror
from tests.support.trash import LOSSES, replace, trashed_files
from tests.support.waiting import until
from volgraph import Translator, testing
from volgraph.graph.admin import members_of
from volgraph.graph.errors import ReplicasDiffer
from volgraph.translators import Memory, Trash
from volgraph.translators.base import Files

pytestmark = pytest.mark.anyio


@asynccontextmanager
async def disks(directory, with_trash, without=""):
    """Open the mirror of `a` and `b`, while the disk `without` is unplugged."""
    if without:
        (directory / without).rename(directory / "unplugged")
    mirror = disk_mirror(directory / "a", directory / "b", self_heal_daemon=False)
    async with volgraph.open(Trash("trash", [mirror]) if with_trash else mirror) as vol:
        yield vol
    if without:
        (directory / "unplugged").rename(directory / without)


async def until_all_active(vol):
    await until(lambda: all(member.active for member in members_of(vol.graph.node("mirror")).values()))


async def outcome(vol):
    """Heal, and return the paths in conflict and the other files. The names of conflict copies lose their dates."""
    await vol.heal(verify=True)
    conflicts, files = [], {}
    async for parent, _, names in vol.walk("/"):
        for path in (posixpath.join(parent, name) for name in names):
            try:
                files[path.split("-")[0]] = await vol.read_bytes(path)
            except ReplicasDiffer:
                conflicts.append(path)
    return conflicts, files


REMOVALS = {**LOSSES, "rmtree": lambda vol, path: vol.rmtree(posixpath.dirname(path))}


@pytest.mark.slow
@pytest.mark.parametrize("edit", ["none", "through the volume", "out of band"])
@pytest.mark.parametrize("loss", ["unlink", "rename", "rmtree", "rewrite"])
async def test_trash_does_not_hide_edit_on_offline_replica(tmp_path, loss, edit):
    outcomes = []
    for with_trash in (False, True):
        for name in "ab":
            shutil.rmtree(tmp_path / name, ignore_errors=True)
            (tmp_path / name).mkdir()
        async with disks(tmp_path, with_trash) as vol:
            await vol.mkdir("/d")
            await vol.write_bytes("/d/f", b"old")
        async with disks(tmp_path, with_trash, without="a") as vol:
            await REMOVALS[loss](vol, "/d/f")
        if edit == "out of band":
            (tmp_path / "a/d/f").write_bytes(b"edited on a")
        elif edit != "none":
            async with disks(tmp_path, with_trash, without="b") as vol, vol.open("/d/f", "ab") as file:
                await file.write(b", edited on a")
        async with disks(tmp_path, with_trash) as vol:
            outcomes.append(await outcome(vol))
            if with_trash:
                assert await trashed_files(vol) == [("/d/f", b"old")]

    conflicts, files = outcomes[1]
    assert outcomes[1] == outcomes[0]
    assert (bool(conflicts) or any(b"edited" in each for each in files.values())) == (edit != "none")


@attrs.define(eq=False)
class DisconnectsAtFop(Translator):
    """Takes its child offline when it receives the fop `at`."""

    at: str = attrs.field(default="", kw_only=True)

    def relay(self, fop, *args):
        if fop.__name__ == self.at:
            self.at = ""
            self.child.go_down()
        return super().relay(fop, *args)


@pytest.mark.slow
@pytest.mark.parametrize(("loss", "at"), [("unlink", "rename"), ("rename", "link"), ("rename", "rename")])
async def test_edit_survives_on_replica_disconnected_during_removal(tmp_path, loss, at):
    for name in "ab":
        (tmp_path / name).mkdir()
    a, b = disk_mirror(tmp_path / "a", tmp_path / "b").children
    cable = DisconnectsAtFop("cable", [testing.FaultInjector("link", [a])])
    async with volgraph.open(Trash("trash", [blame_mirror("mirror", [b, cable], self_heal_daemon=False)])) as vol:
        await vol.write_bytes("/f", b"old")
        cable.at = at
        await LOSSES[loss](vol, "/f")
        (tmp_path / "a/f").write_bytes(b"edited on a")
        cable.child.come_up()
        await until_all_active(vol)

        conflicts, files = await outcome(vol)
        assert conflicts or b"edited on a" in files.values()
        assert ("/f", b"old") in await trashed_files(vol)


@pytest.mark.slow
async def test_trashes_of_replicas_that_were_used_separately_are_merged(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
    async with disks(tmp_path, True) as vol:
        for name in ("a", "b", "both", "later"):
            await vol.write_bytes(name, name.encode())
    for name in "ab":
        async with disks(tmp_path, True, without=name) as vol:
            await vol.unlink(name)
            await vol.unlink("both")
    async with disks(tmp_path, True) as vol:
        await vol.unlink("later")

        assert await outcome(vol) == ([], {})
        assert [contents for _, contents in await trashed_files(vol)] == [b"a", b"both", b"b", b"both", b"later"]


async def test_file_in_conflict_is_not_removed(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
    async with disks(tmp_path, True) as vol:
        await vol.write_bytes("/f", b"old")
    for name in "ab":
        async with disks(tmp_path, True, without=name) as vol, vol.open("/f", "ab") as file:
            await file.write(name.encode())
    async with disks(tmp_path, True) as vol:
        for loss in ("unlink", "rename"):
            with pytest.raises(OSError, match="Input/output"):
                await LOSSES[loss](vol, "/f")

        assert await vol.list_trash() == []


async def test_trash_below_mirror_does_not_resurrect_removed_file():
    cable = DisconnectsAtFop("cable", [testing.FaultInjector("link", [Memory("a")])])
    async with volgraph.open(blame_mirror("mirror", [Trash("trash", [Memory("b")]), cable])) as vol:
        for name in "fg":
            await vol.write_bytes(name, b"old")
        cable.at = "unlink"
        await vol.unlink("/f")
        await replace(vol, "/g")
        cable.child.come_up()
        await until_all_active(vol)

        assert await outcome(vol) == ([], {"/g": b"new"})
        assert await Files(cable).listdir("/") == ["g"]
