"""A copy whose lookup fails is unknown, and is never taken for absent."""

import errno
import os

import pytest

from tests.support.cluster.strict_healing import leave_only_partial_copies, new_stores, strict_volume
from volgraph.graph import ROOT_GFID, Call, Fd, Loc
from volgraph.graph.admin import Membership, SelfHealing, find
from volgraph.graph.healing import HealRequest
from volgraph.testing import OK, failing
from volgraph.testing.in_place import write_in_place
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


def raises(code=errno.EIO):
    return pytest.raises(OSError, check=lambda error: error.errno == code)


def gfid_of(s, path):
    return s.bricks["b"].image()[path].gfid


def hide(monkeypatch, s, names, path):
    """Fail the lookups of one object in the root, by its gfid or its name."""
    gfid, bricks, real = gfid_of(s, path), [s.bricks[name] for name in names], type(s.bricks["a"]).lookup
    name = path.removeprefix("/").encode() or None

    def lookup(brick, call, loc):
        if brick in bricks and (loc.gfid == gfid or loc.name == name):
            raise OSError(errno.EIO, "injected")
        return real(brick, call, loc)

    monkeypatch.setattr(type(s.bricks["a"]), "lookup", lookup)


async def edit(s, names, data):
    await s.afr.rest()
    for name in names:
        await s.bricks[name].writev(Call(), Fd(gfid_of(s, "/f"), os.O_RDWR), data, 0)


async def make_c_stale(s):
    await s.vol.write_bytes("/f", b"old")
    await s.cut("c")
    await write_in_place(s.vol, "/f", b"newer")
    await s.cut("")


@pytest.mark.parametrize("name", "abc")
async def test_only_complete_copy_is_not_ejected_while_a_copy_is_unknown(name, monkeypatch):
    async with strict_volume() as s:
        await leave_only_partial_copies(s)
        await s.cut("")
        hide(monkeypatch, s, name, "/f")
        with raises():
            await find(s.afr, Membership).prepare_eject("a")


async def test_unknown_copy_fails_backlog_and_is_no_conflict(monkeypatch):
    async with strict_volume() as s:
        await leave_only_partial_copies(s)
        await s.cut("")
        hide(monkeypatch, s, "a", "/f")
        with raises():
            await find(s.afr, SelfHealing).backlog()
        report = await s.afr.pending()
        assert [item.errors for item in report.failed] == [(("a", errno.EIO),)]
        assert not report.split_brain


async def test_pending_names_no_source_without_a_majority(monkeypatch):
    async with strict_volume() as s:
        await make_c_stale(s)
        hide(monkeypatch, s, "ab", "/f")
        assert [item.sources for item in (await s.afr.pending()).failed] == [()]


@pytest.mark.parametrize("fops", [{"lookup"}, {"lookup", "getxattr", "opendir", "readdir", "readdirp"}])
async def test_majority_heals_beside_a_failing_disk(fops):
    async with strict_volume() as s:
        await make_c_stale(s)
        s.links["a"].watch(lambda moment: failing(errno.EIO) if moment.fop in fops else OK)
        assert (await s.afr.heal()).failed
        assert s.tree("c")["/f"] == b"newer"


async def test_unreadable_history_is_not_reported_clean(monkeypatch):
    async with strict_volume() as s:
        hide(monkeypatch, s, "a", "/")
        for report in await s.afr.pending(), await s.afr.heal():
            assert [(item.gfid, item.errors) for item in report.failed] == [(ROOT_GFID, (("a", errno.EIO),))]


async def test_failed_scrub_keeps_recorded_conflict():
    async with strict_volume() as s:
        await s.vol.write_bytes("/f", b"old")
        await edit(s, "a", b"one")
        await edit(s, "b", b"two")
        assert (await s.vol.heal(verify=True)).split_brain
        for name in "abc":
            s.refuse(name, "rchecksum")
        assert (await s.vol.heal(verify=True)).failed
        assert "conflicts" in await s.codes()


async def test_unknown_copies_are_not_outvoted():
    async with strict_volume(new_stores("abcde")) as s:
        await s.vol.write_bytes("/f", b"old")
        await edit(s, "ab", b"rot")
        for name in "de":
            s.refuse(name, "rchecksum")
        assert (await s.vol.heal("/f", verify=True)).split_brain
        assert s.tree("c")["/f"] == b"old"


async def test_copy_that_a_scrub_could_not_read_is_not_overwritten_with_rot():
    async with strict_volume() as s:
        await s.vol.write_bytes("/f", b"old")
        await edit(s, "a", b"rot")
        s.refuse("b", "rchecksum")
        await s.vol.heal(verify=True)
        s.links["b"].watch(None)
        s.afr.self_heal_daemon = True
        s.afr.healer.wake()
        await s.afr.healer.rest()
        assert (await s.vol.heal()).split_brain
        assert [s.tree(name)["/f"] for name in "abc"] == [b"rot", b"old", b"old"]


async def test_conflict_is_not_resolved_while_a_version_cannot_be_saved():
    async with strict_volume() as s:
        await s.vol.write_bytes("/f", b"old")
        await edit(s, "a", b"one")
        await edit(s, "b", b"two")
        s.refuse("c", "rchecksum")
        assert (await s.vol.heal("/f", verify=True, resolve="source=a")).failed
        assert [s.tree(name)["/f"] for name in "abc"] == [b"one", b"two", b"old"]


async def test_heal_of_an_entry_fails_without_a_majority_of_replies(monkeypatch):
    async with strict_volume() as s:
        await s.cut("c")
        await s.vol.write_bytes("/f", b"data")
        await s.cut("")
        hide(monkeypatch, s, "ab", "/f")
        with raises():
            await find(s.afr, SelfHealing).heal(HealRequest(scope={ROOT_GFID: b"f"}))


async def test_link_count_of_a_stale_minority_is_not_reported(monkeypatch):
    async with strict_volume(read_subvolume="c") as s:
        await s.vol.write_bytes("/f", b"data")
        await s.cut("c")
        await s.vol.link("/f", "/g")
        await s.cut("")
        loc = Loc(gfid_of(s, "/f"))
        await s.afr.getxattr(Call(), loc, None)  # caches that the copy on c is current
        hide(monkeypatch, s, "ab", "/f")
        with raises():
            await s.afr.stat(Call(), loc)


async def test_accept_is_refused_while_another_disk_may_be_lost():
    stores = new_stores("abcde")
    async with strict_volume(stores) as s:
        await s.vol.write_bytes("/f", b"data")
        for name in "abc":
            s.links[name].go_down()
            s.bricks[name].store = MemoryStore()
        s.refuse("c", "lookup")
        await s.cut("")
        with raises(errno.ENOTCONN):
            await find(s.afr, Membership).check_accept("a")
