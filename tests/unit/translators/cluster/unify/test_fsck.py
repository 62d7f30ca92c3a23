"""The consistency check of a unify: what it reports, what it repairs, and what it does only on request."""

import errno
import re
from unittest.mock import Mock

import pytest

from tests.support.cluster import pool_admin
from tests.support.cluster.unify_bench import (
    POPULATED_TREE,
    Bench,
    Disks,
    placement_violations,
    populate_disks,
    tree_except,
    unified,
)
from volgraph.cli.heal_output import found_lines, is_left
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Graph, Loc, NewAttributes, Translator
from volgraph.graph.admin import Checkable, Finding, find
from volgraph.graph.status.diagnosis import diagnose
from volgraph.text import SpecWords
from volgraph.translators.cluster.unify.maintenance.fsck import ConsistencyCheck
from volgraph.translators.cluster.unify.problems import Cause, Quarantine
from volgraph.translators.storage.memory import Memory, MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

CALL = Call(client="a person")


async def write_on(node: Translator, parent: Gfid, name: str, data: bytes, gfid: Gfid) -> None:
    """Create a file directly on a brick."""
    await node.mknod(CALL.with_xdata({"gfid-req": gfid}), Loc(parent=parent, name=name.encode()), 0o100640, 0, 0)
    await node.writev(CALL, Fd(gfid), data, 0)


async def populate_disk(store: MemoryStore, files: dict[str, bytes]) -> None:
    """Give a disk directories and files of its own, before it joins the pool."""
    async with Graph(Memory("m", store=store)) as graph:
        for path, data in files.items():
            parent = ROOT_GFID
            *above, name = path.split("/")
            for each in above:
                loc = Loc(parent=parent, name=each.encode())
                try:
                    parent = (await graph.top.lookup(CALL, loc)).iatt.gfid
                except FileNotFoundError:
                    create_call = CALL.with_xdata({"gfid-req": graph.seams.new_gfid()})
                    parent = (await graph.top.mkdir(create_call, loc, 0o750, 0)).iatt.gfid
            await write_on(graph.top, parent, name, data, graph.seams.new_gfid())


async def run_check(bench: Bench, **options: object) -> list[Finding]:
    return await find(bench.top, Checkable).check(**options)


async def test_check_of_consistent_pool_finds_and_changes_nothing() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    before = [store.image() for store in (disks.namespace, *disks.children)]
    async with unified(disks=disks) as bench:
        assert await run_check(bench) == []
    assert [store.image() for store in (disks.namespace, *disks.children)] == before


async def test_stray_file_is_reported_and_adopted_on_request() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    async with unified(disks=disks) as bench:
        directory = (await bench.find("d")).gfid
        await write_on(bench.children[1], directory, "x", b"film", bench.graph.seams.new_gfid())
        await write_on(bench.children[1], ROOT_GFID, "on0", b"other", bench.graph.seams.new_gfid())
        strays = [
            Finding("stray", b"/on0", ("c1",), "another object has this name"),
            Finding("stray", b"/d/x", ("c1",)),
        ]
        assert await run_check(bench, change=False) == strays
        assert await run_check(bench) == strays
        assert await bench.tree() == POPULATED_TREE
        assert await run_check(bench, adopt=True, below=b"/d") == [Finding("adopted", b"/d/x", ("c1",))]
        assert await run_check(bench, adopt=True) == [
            Finding("adopted", b"/on0", ("c1",), "as on0.from-c1, newer than the file that keeps the name")
        ]
        assert await bench.tree() == POPULATED_TREE | {"d/x": b"film", "on0.from-c1": b"other"}
        assert await run_check(bench) == []
        assert placement_violations(disks) == []


async def test_conflict_copy_on_child_is_adopted_automatically() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    async with unified(disks=disks) as bench:
        name = "on1.conflict-blue-2026-12-23.txt"
        await write_on(bench.children[1], ROOT_GFID, name, b"other", bench.graph.seams.new_gfid())
        assert await run_check(bench, change=False) == [Finding("stray", f"/{name}".encode(), ("c1",))]
        assert await run_check(bench) == [Finding("adopted", f"/{name}".encode(), ("c1",))]
        assert await bench.tree() == POPULATED_TREE | {name: b"other"}
        assert placement_violations(disks) == []


async def test_stray_renamed_on_adoption_keeps_its_extension() -> None:
    disks = Disks.blank(2)
    async with unified(disks=disks, scheduler="most-free") as bench:
        await bench.write("a.jpg", b"1")
        other = 1 - bench.holders("a.jpg")[0]
        await write_on(bench.children[other], ROOT_GFID, "a.jpg", b"2", bench.graph.seams.new_gfid())
        await run_check(bench, adopt=True)
        assert await bench.tree() == {"a.jpg": b"1", f"a.jpg.from-c{other}": b"2"}


async def test_lost_file_is_reported_with_size_until_unlinked() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    disks.children[0].remove_entry(disks.children[0].root, b"on0", 0)
    async with unified(disks=disks) as bench:
        assert await run_check(bench) == [Finding("lost", b"/on0", note="3 bytes")]
        await bench.unlink("on0")
        assert await run_check(bench) == []


@pytest.mark.parametrize(
    ("meanwhile", "expected"), [("a client recreates the file", []), ("its disk goes offline", ["failed"])]
)
async def test_discard_of_lost_file_yields_to_concurrent_recreate_or_outage(
    monkeypatch: pytest.MonkeyPatch, meanwhile: str, expected: list[str]
) -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    disks.children[0].remove_entry(disks.children[0].root, b"on0", 0)
    async with unified(disks=disks) as bench:
        discard = ConsistencyCheck._discard

        async def later(self: ConsistencyCheck, gfid: Gfid, loc: Loc) -> bool:
            if meanwhile == "its disk goes offline":
                bench.children[0].go_down()
            else:
                await bench.unlink("on0")
                await bench.write("on0", b"new")
            return await discard(self, gfid, loc)

        monkeypatch.setattr(ConsistencyCheck, "_discard", later)
        assert [each.kind for each in await run_check(bench, discard=True)] == expected
        assert "on0" in await bench.entries()


async def test_identical_duplicate_is_removed_and_differing_one_is_reported() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    async with unified(disks=disks) as bench:
        for name, data in (("on0", b"on0"), ("d/on0", b"differs")):
            above = (await bench.find("d")).gfid if "/" in name else ROOT_GFID
            await write_on(bench.children[1], above, "on0", data, (file := await bench.find(name)).gfid)
            await bench.children[1].setattr(CALL, Loc(file.gfid), NewAttributes(mode=file.mode & 0o777))
        (double,) = await run_check(bench)
        assert double == Finding("double", b"/d/on0", ("c0", "c1"), double.note)
        assert re.fullmatch(r"reads use the version on c0; c0: 5 bytes of [\d: -]+; c1: 7 bytes of .+", double.note)
        assert bench.holders("on0") == [0]
    async with unified(disks=disks) as bench:
        assert await bench.read("d/on0") == b"d/on0"
        assert [each.code for each in diagnose(bench.top)] == ["duplicate-files"]
        assert await run_check(bench, keep="c1", below=b"/d/on0") == []
        assert await bench.read("d/on0") == b"differs"
        assert await run_check(bench) == []
        assert diagnose(bench.top) == []
        assert placement_violations(disks) == []


async def test_resolving_one_duplicate_leaves_other_duplicates_alone() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    async with unified(disks=disks) as bench:
        for name, above in (("on0", ROOT_GFID), ("d/on0", (await bench.find("d")).gfid)):
            await write_on(bench.children[1], above, "on0", b"differs", (await bench.find(name)).gfid)
        await run_check(bench, keep="other")  # a child that has neither
        assert [bench.holders("on0"), bench.holders("d/on0")] == [[0, 1], [0, 1]]
        await run_check(bench, keep="c1", below=b"/on0")
        assert [bench.holders("on0"), bench.holders("d/on0")] == [[1], [0, 1]]


async def test_check_moves_misplaced_file_to_its_namespace_path() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    async with unified(disks=disks) as bench:
        loc, old = await bench.loc("on1"), await bench.loc("d/strange")
        await bench.children[1].rename(bench.call, loc, old)
        assert await bench.read("on1") == b"on1"
        assert await run_check(bench) == []
        assert placement_violations(disks) == []


async def test_check_recreates_location_records_and_missing_directories() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    for inode in disks.namespace.inodes.values():
        inode.xattrs.pop("trusted.volgraph.one.label", None)
    disks.children[1].remove_entry(disks.children[1].root, b"empty", 0)
    async with unified(disks=disks) as bench:
        assert await run_check(bench) == []
        assert placement_violations(disks) == []
    async with unified(disks=disks, offline=[1]) as bench:
        assert (await bench.find("on1")).size == 3


async def test_namespace_rebuild_requires_all_disks_online() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    disks.namespace = MemoryStore()
    async with unified(disks=disks, offline=[1]) as bench:
        with pytest.raises(OSError, match="adopt"):
            await bench.entries()
        with pytest.raises(OSError, match="c1 is offline"):
            await run_check(bench, adopt=True)
        assert list(disks.namespace.image()) == ["/"]
    async with unified(disks=disks) as bench:
        assert {each.kind for each in await run_check(bench, adopt=True)} == {"adopted"}
        assert await bench.tree() == POPULATED_TREE
        assert placement_violations(disks) == []


async def test_adopt_merges_populated_disks_into_one_tree() -> None:
    disks = Disks.blank(3)
    await populate_disk(disks.children[0], {"films/a": b"A", "both": b"zero"})
    await populate_disk(disks.children[1], {"films/old/b": b"B", "both": b"one"})
    async with unified(disks=disks) as bench:
        await run_check(bench, adopt=True)
        assert await bench.tree() == {
            "films": None,
            "films/a": b"A",
            "films/old": None,
            "films/old/b": b"B",
            "both": b"zero",
            "both.from-c1": b"one",
        }
        assert await run_check(bench) == []
        assert placement_violations(disks) == []


async def test_check_does_not_report_offline_files_as_lost() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    async with unified(disks=disks, offline=[1]) as bench:
        assert await run_check(bench) == []
        assert sorted(await bench.entries()) == ["d", "empty", "on0", "on1"]
    async with unified(disks=disks) as bench:
        assert await bench.tree() == tree_except()


async def test_namespace_rebuild_reports_empty_disks_as_possibly_unmounted() -> None:
    disks = Disks.blank(3)
    await populate_disk(disks.children[0], {"film": b"1"})
    await populate_disk(real_disk := MemoryStore(), {"song": b"2"})
    async with unified(disks=disks) as bench:
        found = await run_check(bench, adopt=True)
        assert [(each.kind, each.children) for each in found] == [("empty", ("c1", "c2")), ("adopted", ("c0",))]
        assert not is_left(found)
        assert await run_check(bench, adopt=True) == []

    disks.children[1] = real_disk  # it was not mounted then
    async with unified(disks=disks) as bench:
        assert await bench.tree() == {"film": b"1"}
        assert bench.top.members.quarantined == {"c1": Quarantine(Cause.BLANK)}
        await pool_admin.accept(bench.top, "c1")
        await run_check(bench, adopt=True)
        assert await bench.tree() == {"film": b"1", "song": b"2"}


async def test_namespace_rebuild_is_refused_while_disk_is_unmounted() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    disks.namespace = MemoryStore()
    real_disk, disks.children[1] = disks.children[1], MemoryStore()
    for _ in range(2):
        async with unified(disks=disks) as bench:
            with pytest.raises(OSError, match="c1 is quarantined"):
                await run_check(bench, adopt=True)
            assert list(disks.children[1].image()) == ["/"]

    disks.children[1] = real_disk
    async with unified(disks=disks) as bench:
        await run_check(bench, adopt=True)
        assert await bench.tree() == POPULATED_TREE
        assert bench.top.members.quarantined == {}


async def test_adopt_adds_all_hard_links_across_directories() -> None:
    disks = Disks.blank(2)
    await populate_disk(disks.children[0], {"a/z/one": b"1"})
    async with Graph(Memory("m", store=disks.children[0])) as graph:
        parent = ROOT_GFID
        for name in (b"a", b"z", b"one"):
            above, parent = parent, (await graph.top.lookup(CALL, Loc(parent=parent, name=name))).iatt.gfid
        await graph.top.link(CALL, Loc(parent), Loc(parent=ROOT_GFID, name=b"two"))
        await graph.top.link(CALL, Loc(parent), Loc(parent=above, name=b"three"))
    async with unified(disks=disks) as bench:
        assert {each.path for each in await run_check(bench, adopt=True) if each.kind == "adopted"} == {
            *(b"/a", b"/a/z", b"/a/z/one", b"/a/z/three", b"/two")
        }
        assert await bench.tree() == {"a": None, "a/z": None, "a/z/one": b"1", "a/z/three": b"1", "two": b"1"}
        assert await run_check(bench) == []
        assert placement_violations(disks) == []


async def test_out_of_band_hard_link_is_reported_as_stray() -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    async with unified(disks=disks) as bench:
        await bench.children[0].link(bench.call, await bench.loc("on0"), await bench.loc("d/again"))
        for change in (False, True):
            assert await run_check(bench, change=change) == [
                Finding("stray", b"/d/again", ("c0",), "a hard link to a file in the volume")
            ]
        assert await run_check(bench, adopt=True) == [Finding("adopted", b"/d/again", ("c0",))]
        assert await bench.read("d/again") == b"on0"
        assert placement_violations(disks) == []


async def test_adopted_directory_is_renamed_if_file_has_its_name() -> None:
    disks = Disks.blank(2)
    await populate_disk(disks.children[0], {"x": b"1"})
    await populate_disk(disks.children[1], {"x/y": b"2"})
    async with unified(disks=disks) as bench:
        assert await run_check(bench, adopt=True) == [
            Finding("adopted", b"/x", ("c0",)),
            Finding("adopted", b"/x", ("c1",), "as x.from-c1"),
            Finding("adopted", b"/x.from-c1/y", ("c1",)),
        ]
        assert await bench.tree() == {"x": b"1", "x.from-c1": None, "x.from-c1/y": b"2"}
        assert placement_violations(disks) == []


def test_findings_beyond_limit_are_summarized_as_count() -> None:
    found = [Finding("adopted", b"/%d" % number, ("a",)) for number in range(1000)]
    assert list(found_lines(found, SpecWords("pool.vol"), limit=2)) == [
        "adopted      /0  on a",
        "adopted      /1  on a",
        "adopted      998 more; --list shows them all",
    ]
    assert len(list(found_lines(found, SpecWords("pool.vol")))) == 1000


@pytest.mark.parametrize(("code", "findings"), [(errno.EIO, [("failed", b"/on0")]), (errno.ENOENT, [])])
async def test_unreadable_duplicate_fails_check_unless_it_was_removed(code: int, findings: list[object]) -> None:
    disks = Disks.blank(2)
    await populate_disks(disks)
    async with unified(disks=disks) as bench:
        await write_on(bench.children[1], ROOT_GFID, "on0", b"new", (await bench.find("on0")).gfid)
        bench.children[1].readv = Mock(side_effect=OSError(code, "injected"))
        assert [(each.kind, each.path) for each in await run_check(bench)] == findings
        assert bench.holders("on0") == [0, 1]
