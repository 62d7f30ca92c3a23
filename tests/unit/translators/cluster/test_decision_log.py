"""What unify and distribute log about their children's states and their repairs."""

import logging

import pytest

from tests.support.cluster.distribute_bench import distributed
from tests.support.cluster.unify_bench import Disks, populate_disks, unified
from volgraph.graph import ROOT_GFID, Call, Fd, Loc, NewAttributes
from volgraph.graph.admin import Checkable, find
from volgraph.translators.cluster.unify import membership
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.fixture
def logged(caplog):
    """Return a function that counts the INFO messages containing all of its arguments."""
    caplog.set_level(logging.INFO, "volgraph")
    return lambda *parts: sum(all(part in message for part in parts) for message in caplog.messages)


@pytest.fixture
async def disks():
    await populate_disks(disks := Disks.blank(2))
    return disks


async def test_unify_logs_outage_and_replayed_removal_with_escaped_path(disks, logged):
    async with unified(disks=disks) as bench:
        await bench.rename("d/on1", "d/two\nlines")
        bench.children[1].go_down()
        await bench.unlink("d/two\nlines")
        bench.children[1].come_up()
        await bench.refresh_members()
    assert logged("offline") == logged("c1", "offline") == logged("c1", "online") == 1
    assert logged("removed") == logged("removed", "/d/two\\nlines", "c1", "missed") == 1


async def test_unify_logs_start_and_end_of_quarantine_once(disks, logged):
    disks.children[1] = MemoryStore()
    async with unified(disks=disks) as bench:
        await membership.identify_children(bench.top.members)
        await membership.identify_children(bench.top.members)
        await membership.accept(bench.top.members, "c1")
        await membership.verify_members(bench.top.members)
    assert logged("c1", "quarantined", "replaced") == logged("c1", "accepted") == logged("c1", "left quarantine") == 1


async def test_unify_logs_removed_duplicate_without_its_contents(disks, logged):
    async with unified(disks=disks) as bench:
        gfid = (await bench.find("on0")).gfid
        await bench.children[1].mknod(
            Call(xdata={"gfid-req": gfid}), Loc(parent=ROOT_GFID, name=b"on0"), 0o100600, 0, 0
        )
        await bench.children[1].writev(Call(), Fd(gfid), b"secret", 0)
        await find(bench.top, Checkable).check(keep="c0")
    assert logged("removed /on0 on c1", "operator", "c0") == 1
    assert not logged("secret")


async def test_distribute_logs_outage_and_overwritten_directory_mode(logged):
    async with distributed() as bench:
        name = next(await bench.names_for(0))
        await bench.mkdir(name, 0o700)
        gfid = (await bench.find(name)).gfid
        assert not logged(name, "layout")
        await bench.children[2].setattr(Call(), Loc(gfid), NewAttributes(0o777))
        await bench.find(name)
        bench.children[2].go_down()
    assert logged("mode", f"/{name} on c2", "c0") == logged("c2", "offline") == 1
