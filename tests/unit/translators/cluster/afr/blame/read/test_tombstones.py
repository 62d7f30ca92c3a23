"""A removed object does not exist by gfid, although a replica that missed the removal still has it."""

import errno

import anyio
import pytest

import volgraph
from tests.support.cluster.served_tree import empty_tree
from tests.support.rules import blame_mirror
from tests.support.simulation import removal_scenarios as scenarios
from tests.support.simulation.removal_scenarios import (
    DIRECTORY_FOPS,
    FILE_FOPS,
    gfid_of,
    names_after_heal,
    offline,
    site,
    unexpected_results,
)
from tests.support.simulation.tiered_scenarios import edit_out_of_band
from volgraph.graph import ROOT_GFID, Call, EntryLockCommand, Fd, Flock, Loc, LockCommand, LockType, fail
from volgraph.testing import run, simulated
from volgraph.translators import Afr, Memory, Posix
from volgraph.translators.storage.strict.parking import NAMED_ONLY_KEY, Request


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "options"),
    [
        (2, {}),
        (3, {}),
        (3, {"quorum_type": "none"}),
        (3, {"strict_reads": True}),
        (3, {"strict_writes": True}),
        (3, {"strict_writes": True, "outage_seconds": 15}),
    ],
    ids=str,
)
def test_every_fop_on_a_removed_tree_fails_with_estale(count, options):
    scenarios.removed_tree_is_stale_by_gfid(count, **options)


@pytest.mark.slow
@pytest.mark.parametrize("missed", ["write", "rename", "symlink rename"])
@pytest.mark.parametrize("strict", [False, True])
def test_upper_heal_does_not_restore_removed_object(missed, strict):
    scenarios.upper_heal_does_not_restore_removed_object(missed, 3 if strict else 2, strict_writes=strict)


def test_xattrop_of_zeros_blames_no_replica():
    scenarios.xattrop_of_zeros_blames_no_replica()


@pytest.mark.slow
@pytest.mark.parametrize("fop", ["lookup", "setxattr", "inodelk", "open", "truncate", "link", "writev", "mkdir"])
def test_second_client_that_saw_no_outage_gets_estale(fop):
    async def main():
        async with empty_tree() as tree:
            for name in "n0", "n1":
                await tree.serve(Memory(name))
            first, second = (
                blame_mirror("n", [tree.client("n0"), tree.client("n1")], self_heal_daemon=False) for _ in "12"
            )
            await tree.open(second, "other")
            await tree.open(first)
            await (tree.vol.mkdir("/x") if fop == "mkdir" else tree.vol.write_bytes("/x", b"one"))
            await anyio.sleep(5)
            gfid = await gfid_of(second, "/x")
            async with tree.offline("n1"):
                await (tree.vol.rmdir("/x") if fop == "mkdir" else tree.vol.unlink("/x"))
            assert await unexpected_results(second, gfid, {fop: (FILE_FOPS | DIRECTORY_FOPS)[fop]}) == {}
            assert await names_after_heal(tree.vol) == []

    run(main, seed=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fop", "is_file"), [(fop, True) for fop in FILE_FOPS] + [(fop, False) for fop in DIRECTORY_FOPS]
)
def test_parked_object_is_stale_for_a_second_client(fop, is_file):
    async def main():
        async with empty_tree() as tree:
            names = ["n0", "n1", "n2"]
            for name in names:
                await tree.serve(Memory(name))
            first, second = (
                Afr("n", [*map(tree.client, names)], strict_writes=True, self_heal_daemon=False) for _ in "12"
            )
            await tree.open(second, "other")
            await tree.open(first)
            await (tree.vol.write_bytes("/x", b"one") if is_file else tree.vol.mkdir("/x"))
            await anyio.sleep(5)
            gfid = await gfid_of(second, "/x")
            await (tree.vol.unlink("/x") if is_file else tree.vol.rmdir("/x"))
            assert gfid in await first.protocol.sweeper.parked()
            code = errno.ENOENT if "lookup" in fop else errno.ESTALE  # as on a brick, since no replica missed it
            with pytest.raises(OSError, check=lambda error: error.errno == code):
                await (FILE_FOPS | DIRECTORY_FOPS)[fop](second, Loc(gfid))

    run(main, seed=1)


@pytest.mark.anyio
@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_posix_brick_refuses_parked_objects_on_request(tmp_path, io_mode):
    brick = Posix("a", directory=tmp_path, io_mode=io_mode)
    async with volgraph.open(brick) as vol:
        await vol.mkdir("/d")
        loc, call = Loc(await gfid_of(brick, "/d")), Call(lk_owner=b"x", xdata={NAMED_ONLY_KEY: 1})
        await brick.rmdir(Call(xdata=Request.PLAIN.xdata), Loc(parent=ROOT_GFID, name=b"d"))
        await brick.stat(Call(), loc)
        fops = {
            "open": lambda *_: brick.open(call, loc, 0, Fd(loc.gfid)),
            "opendir": lambda *_: brick.opendir(call, loc, Fd(loc.gfid, is_dir=True)),
            "inodelk": lambda *_: brick.inodelk(call, "upper", loc, LockCommand.SET, Flock()),
            "entrylk": lambda *_: brick.entrylk(call, "upper", loc, None, EntryLockCommand.LOCK, LockType.WRITE),
        }
        assert await unexpected_results(brick, loc.gfid, fops) == {}


@pytest.mark.anyio
async def test_tombstone_survives_restart_and_is_deleted_after_heal(tmp_path):
    def mirror():
        return blame_mirror("m", [Posix(name, directory=str(tmp_path / name)) for name in "ab"], self_heal_daemon=False)

    def journal():
        return [path for path in (tmp_path / "a/.glusterfs/indices").rglob("*") if path.is_symlink()]

    for name in "ab":
        (tmp_path / name).mkdir()
    async with volgraph.open(top := mirror()) as vol:
        await vol.write_bytes("/f", b"one")
        gfid = await gfid_of(top, "/f")
    (tmp_path / "b").rename(tmp_path / "unplugged")
    async with volgraph.open(mirror()) as vol:
        await vol.unlink("/f")
    (tmp_path / "unplugged").rename(tmp_path / "b")
    async with volgraph.open(top := mirror()) as vol:
        assert await unexpected_results(top, gfid, FILE_FOPS) == {}
        assert journal()
        assert (await vol.heal()).clean
        assert await vol.listdir("/") == []
    assert not journal()


def on_mirror(test, strict=False):
    """Run `test(vol, mirror, nodes, gfid)` on a mirror of two, or a strict one of three, that has the file `/f`."""

    async def main():
        mirror = site("a", nodes := {}, 3 if strict else 2, strict_writes=strict)
        async with volgraph.open(mirror, seams=simulated(1)) as vol:
            await vol.write_bytes("/f", b"one")
            await test(vol, mirror, nodes, await gfid_of(mirror, "/f"))

    run(main, seed=1)


def failing(*_):
    raise fail(errno.EIO)


@pytest.mark.parametrize("strict", [False, True])
def test_other_link_and_open_file_keep_working(strict):
    async def test(vol, mirror, nodes, gfid):
        await vol.link("/f", "/g")
        async with offline(nodes["a2"]):
            await vol.unlink("/f")
        assert (await mirror.stat(Call(), Loc(gfid))).iatt.nlink == 1
        async with await vol.open("/g", "r+b") as file:
            async with offline(nodes["a2"]):
                await vol.unlink("/g")
            assert await unexpected_results(mirror, gfid, {"lookup": FILE_FOPS["lookup"]}) == {}
            await file.write(b"other")
            await file.seek(0)
            assert await file.read() == b"other"
            assert (await FILE_FOPS["readv"](mirror, Loc(gfid))).data == b"other"
        assert await names_after_heal(vol) == []

    on_mirror(test, strict)


def test_removal_that_fails_on_an_online_replica_is_stale(monkeypatch):
    async def test(vol, mirror, nodes, gfid):
        monkeypatch.setattr(nodes["a2"], "unlink", failing)
        await vol.unlink("/f")
        assert await gfid_of(nodes["a2"], "/f") == gfid
        assert await unexpected_results(mirror, gfid, dict(reversed(FILE_FOPS.items()))) == {}

    on_mirror(test)


def test_removal_that_a_power_loss_undid_is_stale():
    async def test(vol, mirror, nodes, gfid):
        await anyio.sleep(3)
        brick = nodes["a2"].children[0]
        await brick.fsync(Call(), Fd(gfid))
        await brick.fsyncdir(Call(), Fd(ROOT_GFID, is_dir=True))
        await vol.unlink("/f")
        async with offline(nodes["a2"]):
            brick.crash("synced")
            brick.restart()
        assert await gfid_of(brick, "/f") == gfid
        assert await unexpected_results(mirror, gfid, FILE_FOPS) == {}

    on_mirror(test)


@pytest.mark.parametrize(("fop", "code"), [("lookup", errno.ESTALE), ("getxattr", errno.EIO)])
def test_failed_query_does_not_hide_tombstone(fop, code, monkeypatch):
    async def test(vol, mirror, nodes, gfid):
        async with offline(nodes["a2"]):
            await vol.unlink("/f")
        monkeypatch.setattr(nodes["a1"], fop, failing)
        with pytest.raises(OSError, check=lambda error: error.errno == code):
            await mirror.lookup(Call(), Loc(gfid))

    on_mirror(test)


@pytest.mark.parametrize("change", ["edit", "rename"])
def test_removed_file_that_was_changed_out_of_band_stays_readable(change):
    async def test(vol, mirror, nodes, gfid):
        brick = nodes["a2"].children[0]
        async with offline(nodes["a2"]):
            await vol.unlink("/f")
            if change == "edit":
                await edit_out_of_band(brick, b"f")
            else:
                await brick.rename(Call(), Loc(parent=ROOT_GFID, name=b"f"), Loc(parent=ROOT_GFID, name=b"g"))
        name, contents = ("f", b"edited on the brick") if change == "edit" else ("g", b"one")
        assert await vol.read_bytes(f"/{name}") == contents
        assert (await mirror.lookup(Call(), Loc(gfid))).iatt.size == len(contents)
        assert await names_after_heal(vol) == [name]

    on_mirror(test)


def test_file_that_is_parked_where_a_link_was_missed_can_be_opened_and_locked():
    async def test(vol, mirror, nodes, gfid):
        await vol.mkdir("/d")
        async with offline(nodes["a2"]):
            await vol.link("/f", "/d/g")
        await mirror.unlink(Call(), Loc(parent=ROOT_GFID, name=b"f"))  # a lookup would heal the link count
        assert (await mirror.protocol.sweeper.parked())[gfid].keys() == {1}
        await mirror.open(Call(), Loc(gfid), 0, fd := Fd(gfid))
        nodes["a1"].go_down()
        await anyio.sleep(0.1)
        await FILE_FOPS["inodelk"](mirror, Loc(gfid))
        assert (await mirror.readv(Call(), fd, 10, 0)).data == b"one"
        mirror.release(fd)

    on_mirror(test, strict=True)
