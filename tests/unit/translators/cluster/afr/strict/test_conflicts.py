"""Scrubs of a strict mirror, and the cases in which its terms select no source."""

import errno
import os

import pytest

from tests.support.cluster.strict_healing import leave_only_partial_copies, new_stores, populate, strict_volume
from volgraph.graph import ROOT_GFID, Call, Fd, Loc, host
from volgraph.graph.admin import Membership, find
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.strict.rules import Record
from volgraph.translators.storage.strict.parking import RECORD_KEY

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

FILE = Loc(parent=ROOT_GFID, name=b"f")


async def edit(s, name, data):
    await s.afr.rest()
    found = await s.bricks[name].lookup(Call(), FILE)
    await s.bricks[name].writev(Call(), Fd(found.iatt.gfid, os.O_RDWR), data, 0)


def saved(s):
    return sorted(bytes(data) for path, data in s.tree("b").items() if ".conflict-" in path)


async def test_scrub_of_equal_copies_begins_no_term():
    async with strict_volume() as s:
        await populate(s.vol)
        assert not (await s.vol.heal(verify=True)).items
        assert not ((await s.bricks["a"].lookup(Call(xdata={RECORD_KEY: 0}), FILE)).xdata or {}).get(RECORD_KEY)
        assert (await s.vol.health()).compared_at


async def test_scrub_without_a_replica_is_not_recorded_as_complete():
    async with strict_volume() as s:
        await populate(s.vol)
        await s.cut("c")
        await s.vol.heal(verify=True)
        assert (await s.vol.health()).compared_at is None


@pytest.mark.parametrize("name", "abc")
async def test_scrub_outvotes_edited_copy_and_sets_it_aside(name):
    async with strict_volume() as s:
        await populate(s.vol)
        await edit(s, name, b"rot")
        report = await s.vol.heal(verify=True)
        assert [(item.path, item.blamed) for item in report.items] == [("/f", (name,))]
        assert (s.tree(name)["/f"], saved(s), await s.codes()) == (b"old", [], {"set-aside"})
        assert s.set_aside(name) == [b"rot"]
        await s.assert_converged()


@pytest.mark.parametrize("name", "abc")
async def test_scrub_restores_file_removed_from_a_brick(name):
    async with strict_volume() as s:
        await populate(s.vol)
        await s.bricks[name].unlink(Call(), FILE)
        assert (await s.vol.heal(verify=True)).clean
        assert s.tree(name)["/f"] == b"old"
        await s.assert_converged()


async def test_scrub_reports_unreadable_copy():
    async with strict_volume() as s:
        await s.vol.write_bytes("/f", b"data")
        s.refuse("a", "rchecksum", host.EUCLEAN)
        (item,) = (await s.vol.heal(verify=True)).failed
        assert (item.path, item.damaged) == ("/f", ("a",))


async def test_three_versions_stay_a_conflict_until_resolved():
    async with strict_volume() as s:
        await populate(s.vol)
        await edit(s, "a", b"one")
        await edit(s, "b", b"two")
        for report in await s.vol.heal(verify=True), await s.vol.pending(), await s.vol.heal():
            assert [item.path for item in report.split_brain] == ["/f"]
        assert await s.codes() == {"conflicts"}
        assert (await s.vol.heal("/f", resolve="source=c")).clean
        assert (s.tree("a")["/f"], saved(s)) == (b"old", [b"one", b"two"])
        await s.assert_converged()


async def test_resolve_removes_entries_only_with_discard():
    async with strict_volume() as s:
        await populate(s.vol)
        await s.bricks["a"].unlink(Call(), FILE)
        await s.bricks["b"].unlink(Call(), Loc(parent=ROOT_GFID, name=b"link"))
        assert (await s.vol.heal(verify=True)).split_brain
        assert (await s.vol.heal(resolve="source=a")).failed
        assert "/f" in s.tree("c")
        assert (await s.vol.heal(resolve="source=a", discard=True)).clean
        assert "/f" not in s.tree("c")
        await s.assert_converged()


async def test_partial_copies_wait_for_the_complete_one():
    async with strict_volume() as s:
        await leave_only_partial_copies(s)
        await s.cut("a")
        assert "partial-copies" in await s.codes()
        report = await s.vol.heal()
        assert ([item.path for item in report.pending], report.split_brain) == (["/f"], [])
        await s.cut("")
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EBUSY):
            await find(s.afr, Membership).prepare_eject("a")
        assert (await s.vol.heal()).clean
        assert s.tree("c")["/f"] == b"interrupted!"


async def flag_as_partial(s, name, path):
    await s.afr.rest()
    xattrs = dict(s.bricks[name].store.walk())[path].xattrs
    xattrs[RECORD_KEY] = Record.unpack(xattrs[RECORD_KEY])._replace(partial=True).pack()


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize("data", [b"acknowledged", b""])
async def test_status_recommends_the_partial_copy_of_the_newest_term(data, is_replaced):
    stores = new_stores()
    async with strict_volume(stores) as s:
        await s.vol.write_bytes("/f", b"old")
        await s.cut("c")
        await write_in_place(s.vol, "/f", data)
        await flag_as_partial(s, "b", "/f")
    async with strict_volume({**stores, **new_stores("a" if is_replaced else "")}) as s:
        await (s.vol.heal(accept="a") if is_replaced else s.cut("a"))
        assert await s.recommended() == ["source=b"]
        report = await s.vol.pending()
        (item,) = [item for item in (*report.pending, *report.split_brain) if item.path == "/f"]
        assert item.reason.endswith("b has every acknowledged write")
        assert all("b" in [version.copy for version in each.versions] for each in item.conflicts)
        await s.vol.heal("/f", resolve="source=b")
        assert (await s.vol.read_bytes("/f"), saved(s)) == (data, [b"old"])


async def test_status_recommends_no_partial_directory():
    async with strict_volume() as s:
        await s.vol.mkdir("/d")
        await s.cut("c")
        await s.vol.write_bytes("/d/f", b"new")
        await flag_as_partial(s, "b", "/d")
        await s.cut("a")
        assert await s.recommended() == ["source=CHILD"]


async def test_status_recommends_no_copy_after_the_loss_of_a_majority():
    stores = new_stores()
    async with strict_volume(stores) as s:
        await leave_only_partial_copies(s)
    async with strict_volume({**stores, **new_stores("a")}) as s:
        await s.vol.admin.accept("a")
        stores["a"] = s.bricks["a"].store
    async with strict_volume({**stores, **new_stores("c")}) as s:
        await s.vol.heal(accept="c")
        assert "partial-copies" in await s.codes()
        assert await s.recommended() == []


@pytest.mark.parametrize(
    ("source", "discard", "kept", "others"),
    [("b", False, b"acknowledged", [b"old"]), ("c", False, b"old", [b"acknowledged"]), ("c", True, b"old", [])],
)
async def test_operator_chooses_among_partial_and_old_copies(source, discard, kept, others):
    async with strict_volume() as s:
        await leave_only_partial_copies(s)
        await s.cut("a")
        assert (await s.vol.heal("/f", resolve="newest")).failed
        await s.vol.heal("/f", resolve=f"source={source}", discard=discard)
        assert (await s.vol.read_bytes("/f"), saved(s)) == (kept, others)
        assert "partial-copies" not in await s.codes()
