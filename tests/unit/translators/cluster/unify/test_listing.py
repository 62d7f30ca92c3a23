"""How unify's readdirp collects the attributes of many files."""

import stat

import pytest

from tests.support.cluster.unify_bench import Bench, FaultPlan, unified
from volgraph.graph import ROOT_GFID, Fd, Gfid, Loc
from volgraph.translators.cluster.unify.intents import Intent, intent_on
from volgraph.translators.cluster.unify.problems import Cause, Quarantine

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

CHILDREN = 3
FILES = 30
SIZES = {f"f{number:02}": number for number in range(FILES)}
"""The sizes of the files by name. The first child has f00, f03 and so on."""


async def fill(bench: Bench, known: bool) -> None:
    """Create the files. Unless `known`, clear the cache of their locations."""
    for name, size in SIZES.items():
        await bench.write(name, b"x" * size)
    await bench.mkdir("d")
    if not known:
        bench.top.members.inodes.clear()
    bench.plan.seen.clear()


async def sizes(bench: Bench) -> dict[str, int | None]:
    entries = await bench.entries()
    assert (found := entries.pop("d")) is not None
    assert found.is_dir
    return {name: None if iatt is None else iatt.size for name, iatt in entries.items()}


@pytest.mark.parametrize("known", [True, False], ids=["known", "unknown"])
async def test_listing_shared_disks_costs_one_readdirp_per_child(known: bool) -> None:
    async with unified(CHILDREN, plan=FaultPlan(shared=True)) as bench:
        await fill(bench, known)
        assert await sizes(bench) == SIZES
        queried = [node for node, fop in bench.plan.seen if fop in ("lookup", "readdirp")]
        assert sorted(queried) == ["c0", "c1", "c2", "names"]


@pytest.mark.parametrize("known", [True, False], ids=["known", "unknown"])
async def test_listing_exclusive_disks_stats_each_file(known: bool) -> None:
    """That is cheaper than listing each child."""
    async with unified(CHILDREN) as bench:
        await fill(bench, known)
        assert await sizes(bench) == SIZES
        assert [fop for node, fop in bench.plan.seen if node != "names"] == ["stat"] * FILES


@pytest.mark.parametrize("shared", [False, True], ids=["alone", "shared"])
async def test_paged_listing_costs_one_child_fop_per_file(shared: bool) -> None:
    async with unified(CHILDREN, plan=FaultPlan(shared=shared)) as bench:
        await fill(bench, known=False)
        for _ in range(3):
            fd, offset, found = Fd(ROOT_GFID, is_dir=True), 0, {}
            await bench.top.opendir(bench.call, Loc(ROOT_GFID), fd)
            bench.plan.seen.clear()
            while entries := (await bench.top.readdirp(bench.call, fd, 1000, offset)).entries:
                assert len(entries) < FILES
                assert not any(entry.xdata for entry in entries)
                found |= {entry.name.decode(): entry.iatt.size for entry in entries if entry.iatt.is_file}
                offset = entries[-1].offset
            assert len([fop for node, fop in bench.plan.seen if node != "names"]) == FILES
            bench.top.release(fd)
            assert found == SIZES


async def test_listing_does_not_cache_file_with_intent_as_settled() -> None:
    async with unified(CHILDREN) as bench:
        await fill(bench, known=True)
        members, gfids = bench.top.members, [(await bench.find(name)).gfid for name in ("f01", "f02")]
        intent = Intent(ROOT_GFID, b"f01").encode()
        await members.namespace.setxattr(bench.call, Loc(gfids[0]), {members.keys.intent: intent})
        members.inodes.clear()
        assert await sizes(bench) == SIZES
        assert [members.settled_place(gfid) for gfid in gfids] == [None, None]
        assert await bench.read("f01") == b"x"
        assert await intent_on(members, gfids[0]) is None


@pytest.mark.parametrize("known", [True, False], ids=["known", "unknown"])
async def test_files_on_offline_child_are_listed_without_attributes(known: bool) -> None:
    async with unified(CHILDREN) as bench:
        await fill(bench, known)
        bench.children[0].go_down()
        assert await sizes(bench) == {name: size if size % CHILDREN else None for name, size in SIZES.items()}


@pytest.mark.parametrize("has_record", [True, False], ids=["location record", "no location record"])
@pytest.mark.parametrize("same", [True, False], ids=["the same file", "another file"])
async def test_listing_resolves_duplicate_name_by_location_record(same: bool, has_record: bool) -> None:
    async with unified(CHILDREN) as bench:
        await fill(bench, known=False)
        members, own = bench.top.members, (await bench.find("f03")).gfid
        gfid = own if same else Gfid(b"stray file".ljust(16))
        if not has_record:
            await members.namespace.removexattr(bench.call, Loc(own), members.keys.location)
        bench.top.members.inodes.clear()
        loc = Loc(parent=ROOT_GFID, name=b"f03")
        await bench.children[1].mknod(bench.call.with_xdata({"gfid-req": gfid}), loc, stat.S_IFREG | 0o644, 0, 0)
        assert await sizes(bench) == {**SIZES, "f03": None if same and not has_record else 3}


async def test_listing_sends_no_fop_to_quarantined_disk() -> None:
    async with unified(CHILDREN) as bench:
        await fill(bench, known=False)
        bench.top.members.set_quarantined({"c0": Quarantine(Cause.REPLACED)})
        assert await sizes(bench) == {name: size if size % CHILDREN else None for name, size in SIZES.items()}
        assert "c0" not in {node for node, _ in bench.plan.seen}
