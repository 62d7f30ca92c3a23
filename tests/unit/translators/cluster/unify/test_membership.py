"""Unify identifies its disks by id, so an empty mount point counts as an offline disk."""

import errno
from typing import Any

import pytest

from tests.support.cluster import pool_admin
from tests.support.cluster.unify_bench import Bench, Disks, error_of, placement_violations, unified
from tests.support.status import commands, health_of
from volgraph.graph import ROOT_LOC, State, Translator
from volgraph.translators.cluster.unify.membership import IdComparison, compare_ids
from volgraph.translators.cluster.unify.problems import Cause, Quarantine
from volgraph.translators.common.disk_list import Disk, decoded, encoded
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

BLANK, REPLACED = Quarantine(Cause.BLANK), Quarantine(Cause.REPLACED)


async def populate(disks: Disks) -> None:
    """`on0` is on the first child, `on1` on the second."""
    async with unified(disks=disks) as bench:
        await bench.mkdir("d")
        for name in ("on0", "on1"):
            await bench.write(name, name.encode())


def as_released(disks: Disks) -> Disks:
    """Remove the ids, which the first release did not store."""
    for store in (disks.namespace, *disks.children):
        for key in [key for key in store.root.xattrs if key.startswith("trusted.volgraph.disk")]:
            del store.root.xattrs[key]
    return disks


async def quarantined(bench: Bench) -> dict[str, Quarantine]:
    """Run a first fop, and return the quarantined children with their causes."""
    await bench.entries()
    return bench.top.members.quarantined


async def test_empty_mount_point_is_quarantined_and_never_written() -> None:
    disks = Disks.blank(2)
    await populate(disks)
    real_disk, disks.children[1] = disks.children[1], MemoryStore()
    async with unified(disks=disks) as bench:
        assert await quarantined(bench) == {"c1": BLANK}
        for name in "xyz":
            await bench.write(name, b"")
        await bench.find("d")
        assert await error_of(bench.read("on1")) == errno.ENOTCONN
        assert await error_of(bench.write("on1", b"new")) == errno.ENOTCONN
        assert list(disks.children[1].image()) == ["/"]
        assert bench.top.state is State.UP
        assert "volgraph accept SPEC c1" in commands(await health_of(bench.graph))

    disks.children[1] = real_disk
    async with unified(disks=disks) as bench:
        assert await quarantined(bench) == {}
        assert await bench.read("on1") == b"on1"
        assert placement_violations(disks) == []


async def test_disk_unmounted_during_use_is_treated_as_offline() -> None:
    disks = Disks.blank(2)
    await populate(disks)
    async with unified(disks=disks) as bench:
        assert await bench.read("on1") == b"on1"
        child = bench.children[1]
        child.go_down()
        real_disk, child.child.store = child.child.store, MemoryStore()
        child.come_up()
        assert await error_of(bench.read("on1")) == errno.ENOTCONN
        child.go_down()
        child.child.store = real_disk
        child.come_up()
        assert await bench.read("on1") == b"on1"


async def test_volume_is_down_when_its_only_disk_is_blank() -> None:
    disks = Disks.blank(1)
    async with unified(disks=disks) as bench:
        await bench.mkdir("d")
    disks.children[0] = MemoryStore()
    async with unified(disks=disks) as bench:
        await error_of(bench.find("d"))
        await bench.top._refresh_members()
        assert (bench.top.state, await quarantined(bench)) == (State.DOWN, {"c0": BLANK})


async def test_accepted_blank_disk_gets_directories_and_supersedes_old_one() -> None:
    disks = Disks.blank(2)
    await populate(disks)
    old, disks.children[1] = disks.children[1], MemoryStore()
    async with unified(disks=disks) as bench:
        await pool_admin.accept(bench.top, "c1")
        await bench.find("d")
        assert list(disks.children[1].image()) == ["/", "/d"]
    disks.children[1] = old
    async with unified(disks=disks) as bench:
        assert await quarantined(bench) == {"c1": REPLACED}
        await pool_admin.accept(bench.top, "c1")
        assert await bench.read("on1") == b"on1"


async def test_disk_added_to_spec_gets_files_without_accept() -> None:
    disks = Disks.blank(2)
    await populate(disks)
    disks.children.append(MemoryStore())
    async with unified(disks=disks) as bench:
        assert await quarantined(bench) == {}
        for name in "xyz":
            await bench.write(name, b"")
        assert any(bench.holders(name) == [2] for name in "xyz")
    disks.children[2] = MemoryStore()
    async with unified(disks=disks) as bench:
        assert await quarantined(bench) == {"c2": BLANK}


async def test_disks_may_be_reordered_in_spec() -> None:
    disks = Disks.blank(2)
    await populate(disks)
    disks.children.reverse()
    async with unified(disks=disks) as bench:
        assert await quarantined(bench) == {}
        assert await bench.read("on1") == b"on1"


# --- volumes of the first release ------------------------------------------------------------------------------------


async def test_first_release_volume_gets_ids_once_all_children_online() -> None:
    disks = Disks.blank(2)
    await populate(disks)
    as_released(disks)
    async with unified(disks=disks, offline=[1]) as bench:
        assert await bench.read("on0") == b"on0"
        assert disks.namespace.root.xattrs.get(bench.top.members.keys.disk_list) is None
    async with unified(disks=disks) as bench:
        assert await bench.tree() == {"d": None, "on0": b"on0", "on1": b"on1"}
    disks.children[1] = MemoryStore()
    async with unified(disks=disks) as bench:
        assert await quarantined(bench) == {"c1": BLANK}


async def test_first_release_volume_quarantines_empty_mount_point() -> None:
    disks = Disks.blank(2)
    await populate(disks)
    real_disk, disks.children[1] = as_released(disks).children[1], MemoryStore()
    async with unified(disks=disks) as bench:
        assert await quarantined(bench) == {"c1": BLANK}
        assert list(disks.children[1].image()) == ["/"]
    disks.children[1] = real_disk
    async with unified(disks=disks) as bench:
        assert await quarantined(bench) == {}
        assert await bench.read("on1") == b"on1"


async def test_disk_id_xattrs_are_hidden_and_protected() -> None:
    disks = Disks.blank(2)
    await populate(disks)
    async with unified(disks=disks) as bench:
        await bench.find("d")
        members = bench.top.members
        assert (await bench.top.getxattr(bench.call, ROOT_LOC, None)).values == {}
        listed = await bench.top.lookup(bench.call.with_xdata({"list-xattr": 1}), ROOT_LOC)
        assert members.keys.all.isdisjoint(listed.xdata or {})
        assert await error_of(bench.top.getxattr(bench.call, ROOT_LOC, members.keys.disk_list)) == errno.ENODATA
        with pytest.raises(PermissionError):
            await bench.top.setxattr(bench.call, ROOT_LOC, {members.keys.disk_id: b"x"})
        with pytest.raises(PermissionError):
            await bench.top.removexattr(bench.call, ROOT_LOC, members.keys.disk_list)


# --- comparing ids ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("known", "found", "wanted"),
    [
        ({}, {"a": "", "b": ""}, IdComparison({}, {}, ["a", "b"])),
        ({"1": "a", "2": "b"}, {"a": "1", "b": "2"}, IdComparison({}, {}, [])),
        ({"1": "a", "2": "b"}, {"a": "1", "b": ""}, IdComparison({"b": BLANK}, {}, [])),
        ({"1": "a", "2": "b"}, {"a": "1", "b": "3"}, IdComparison({"b": REPLACED}, {}, [])),
        ({"1": "a", "2": "b"}, {"a": "2", "b": "1"}, IdComparison({}, {"2": "a", "1": "b"}, [])),
        ({"1": "a", "2": "b"}, {"a": "1", "x": "2"}, IdComparison({}, {"2": "x"}, [])),
        ({"1": "a", "2": "b"}, {"a": "1", "c": "1"}, IdComparison({"c": Quarantine(Cause.SAME_DISK, "a")}, {}, [])),
        ({"1": "a"}, {"c": "1", "a": "1"}, IdComparison({"c": Quarantine(Cause.SAME_DISK, "a")}, {}, [])),
        ({"1": "a"}, {"a": "1", "c": ""}, IdComparison({}, {}, ["c"])),
        ({"1": "a"}, {"a": "1", "c": "9"}, IdComparison({}, {}, ["c"])),
        ({"1": "a", "": "b"}, {"a": "1", "b": ""}, IdComparison({}, {}, ["b"])),
        # A new disk at a name whose own disk has another name in the spec.
        ({"1": "a"}, {"b": "1", "a": ""}, IdComparison({}, {"1": "b"}, ["a"])),
    ],
)
def test_compare_ids_classifies_quarantined_renamed_and_new_disks(
    known: dict[str, str], found: dict[str, str], wanted: IdComparison
) -> None:
    assert compare_ids([Disk(id, name) for id, name in known.items()], found) == wanted


def test_disk_list_round_trips_and_corrupt_list_gives_eio() -> None:
    disks = [Disk("0f", "a"), Disk("ff", "é")]
    assert decoded(encoded(disks)) == disks
    assert decoded(b"") is None
    for damaged in (b"x", b"3", b"[1]", b'[{"id": "1"}]', b"\xff"):
        with pytest.raises(OSError, match="corrupt") as caught:
            decoded(damaged)
        assert caught.value.errno == errno.EIO


@pytest.mark.parametrize("new_quarantine", [{}, {"c1": BLANK}])
async def test_outcomes_match_their_children_despite_concurrent_quarantine_change(
    new_quarantine: dict[str, str],
) -> None:
    async with unified(disks=Disks.blank(3)) as bench:
        await bench.entries()
        members = bench.top.members
        members.set_quarantined({"c0": BLANK})
        request = members.ask_children(Translator.lookup, members.own_call(), ROOT_LOC)
        lookup = bench.top.children[2].relay

        def meanwhile(*args: Any) -> Any:
            members.set_quarantined(new_quarantine)
            return lookup(*args)

        bench.top.children[2].relay = meanwhile
        outcomes = await request

        assert [(each.child.name, each.ok) for each in outcomes] == [("c0", False), ("c1", True), ("c2", True)]
