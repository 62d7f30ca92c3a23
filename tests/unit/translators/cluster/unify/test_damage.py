"""Inconsistent disks: one was replaced or modified out of band, or the namespace was lost."""

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random

import anyio
import pytest

import volgraph
from tests.support.cluster.replacing_renames import TARGET, copy_of, synced_pool
from tests.support.cluster.unify_bench import (
    Bench,
    Disks,
    FaultPlan,
    FaultyBrick,
    error_of,
    placement_violations,
    replace_disk,
    unified,
)
from tests.support.put_scenes import ACL
from tests.support.storage.memory_stores import write_back
from volgraph import Volume
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Gfid, Loc, NewAttributes, Translator, fail, host
from volgraph.graph.status import Code
from volgraph.translators import Memory, Trash, Unify
from volgraph.translators.storage.memory import MemoryStore
from volgraph.translators.storage.permissions import ACCESS

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def populate(bench: Bench) -> None:
    await bench.mkdir("d", 0o750)
    await bench.mkdir("d/in")
    for path in ("a", "b", "d/c", "d/in/e"):
        await bench.write(path, path.encode())


async def put(bench: Bench, node: Translator, name: str, gfid: Gfid | None = None, fifo: bool = False) -> None:
    """Create a file in the root of a brick, out of band."""
    call = bench.call.with_xdata({"gfid-req": gfid or bench.graph.seams.new_gfid()})
    await node.mknod(call, Loc(parent=ROOT_GFID, name=name.encode()), 0o010644 if fifo else 0o100644, 0, 0)


# --- a disk was replaced by an empty one ---------------------------------------------------------------------------


async def test_lookup_recreates_directories_on_replaced_disk() -> None:
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        await populate(bench)
    await replace_disk(disks, 1)
    async with unified(disks=disks) as bench:
        await bench.find("d/in")
        assert sorted(disks.children[1].image()) == ["/", "/d", "/d/in"]
        assert disks.children[1].image()["/d"] == disks.children[0].image()["/d"]
        assert disks.children[1].image()["/d"].mode == 0o750


async def test_directory_heal_skips_offline_child_and_obeys_self_heal_off() -> None:
    disks = Disks.blank(3)
    async with unified(3, disks=disks) as bench:
        await populate(bench)
    await replace_disk(disks, 1)
    async with unified(3, disks=disks, self_heal="off") as bench:
        await bench.find("d")
    async with unified(3, disks=disks, offline=[0]) as bench:
        assert sorted(disks.children[1].image()) == ["/"]
        bench.children[1].go_down()
        await bench.find("d")
        assert sorted(disks.children[1].image()) == ["/"]
        bench.children[1].come_up()
        await bench.find("d")
        assert sorted(disks.children[1].image()) == ["/", "/d"]


async def test_lost_files_stay_listed_and_fail_with_eio() -> None:
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        await populate(bench)
        gfids = {path: (await bench.find(path)).gfid for path in ("a", "b", "d/c", "d/in/e")}
    await replace_disk(disks, 1)
    async with unified(disks=disks) as bench:
        gone = [path for path in gfids if not bench.holders(path)]
        assert len(gone) == 2
        for path in gone:
            assert (await bench.find(path)).gfid == gfids[path]
            assert (await bench.top.stat(bench.call, Loc(gfids[path]))).iatt.is_file
            assert await error_of(bench.read(path)) == errno.EIO
            assert await error_of(bench.create(path, 2)) == errno.EIO
            above, _, name = path.rpartition("/")
            assert (await bench.entries(above))[name] is None
            mirror_above = bench.call.with_xdata({"trusted.afr.dirty": 12})
            assert await error_of(bench.top.lookup(mirror_above, Loc(gfids[path]))) == errno.EIO


async def test_lost_file_can_be_unlinked_renamed_or_replaced() -> None:
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        for name in ("keep", "lost", "other", "lost too", "skip", "lost and moved"):
            await bench.write(name, name.encode())
    await replace_disk(disks, 1)
    async with unified(disks=disks) as bench:
        assert bench.holders("lost") == []
        await bench.unlink("lost")
        await bench.rename("other", "lost too")
        await bench.rename("lost and moved", "skip")
        assert await error_of(bench.read("skip")) == errno.EIO
        await bench.unlink("skip")
        assert await bench.tree() == {"keep": b"keep", "lost too": b"other"}
        assert placement_violations(disks) == []


async def test_file_on_offline_child_is_not_treated_as_lost() -> None:
    async with unified() as bench:
        await bench.write("a", b"x")
        bench.children[0].go_down()
        assert await error_of(bench.read("a")) == errno.ENOTCONN
        bench.children[0].come_up()
        assert await bench.read("a") == b"x"


# --- a power loss undid half of an unlink ----------------------------------------------------------------------------

local_and_shared = pytest.mark.parametrize("shared", [False, True], ids=["local", "shared"])


async def half_unlinked() -> Disks:
    """Return disks on which the namespace has `TARGET`, with an ACL, and no child does."""
    disks = await synced_pool()
    async with unified(disks=disks) as bench:
        owner = NewAttributes(uid=host.geteuid(), gid=host.getegid())  # a `Volume` acts as the process's user
        for gfid in ROOT_GFID, (await bench.find("d")).gfid, (await bench.find(TARGET)).gfid:
            await bench.graph.top.setattr(Call(), Loc(gfid), owner)
        await Volume(bench.graph).setxattr(TARGET, ACCESS, ACL)
    async with unified(disks=disks) as bench:
        await bench.find(TARGET)
        write_back([disks.namespace, *disks.children])
        await bench.unlink(TARGET)
        left = copy_of(disks)
    left.namespace.lose("synced", Random(0))
    return left


async def reports_loss(vol: Volume) -> bool:
    is_healthy = (await vol.health()).verdict == "healthy"
    assert not (is_healthy and vol.status().has(Code.LOST_FILES))
    return vol.status().has(Code.LOST_FILES)


@pytest.mark.slow
@local_and_shared
@pytest.mark.parametrize("call", ["stat", "exists", "read_bytes"])
async def test_missing_file_is_reported_from_the_call_that_meets_it_until_a_heal(call: str, shared: bool) -> None:
    disks = await half_unlinked()
    async with unified(disks=disks, plan=FaultPlan(shared=shared)) as bench:
        vol = Volume(bench.graph)
        assert not await reports_loss(vol)
        await error_of(getattr(vol, call)(TARGET))
        assert await reports_loss(vol)
    async with unified(disks=disks, plan=FaultPlan(shared=shared)) as bench:
        vol = Volume(bench.graph)
        await vol.admin.check()
        assert await reports_loss(vol)
        await vol.unlink(TARGET)
        await vol.admin.check()
        assert not await reports_loss(vol)


@local_and_shared
async def test_missing_file_is_reported_although_namespace_cannot_record_it(shared: bool, monkeypatch) -> None:
    def refuse(*args: object) -> None:
        raise fail(errno.EROFS)

    monkeypatch.setattr(FaultyBrick, "setxattr", refuse)
    with monkeypatch.context() as writable:
        writable.setattr(FaultyBrick, "setxattr", Translator.setxattr)
        disks = await half_unlinked()
    async with unified(disks=disks, plan=FaultPlan(shared=shared)) as bench:
        assert await error_of(bench.read(TARGET)) == errno.EIO
        assert await reports_loss(Volume(bench.graph))


@local_and_shared
async def test_put_replaces_missing_file_and_keeps_its_acl(shared: bool) -> None:
    async with unified(disks=await half_unlinked(), plan=FaultPlan(shared=shared)) as bench:
        vol = Volume(bench.graph)
        await vol.put(TARGET, b"again")
        assert (await vol.read_bytes(TARGET), await vol.getxattr(TARGET, ACCESS)) == (b"again", ACL)


@pytest.mark.parametrize("call", ["put", "unlink"])
async def test_trash_lets_missing_file_be_replaced_or_removed(call: str) -> None:
    disks = await half_unlinked()
    children = [Memory(f"c{number}", store=store) for number, store in enumerate(disks.children)]
    pool = Unify("one", children, namespace=Memory("names", store=disks.namespace))
    async with volgraph.open(Trash("trash", [pool])) as vol:
        await (vol.put(TARGET, b"again") if call == "put" else vol.unlink(TARGET))
        assert await vol.exists(TARGET) == (call == "put")
        assert call == "unlink" or await vol.read_bytes(TARGET) == b"again"


@local_and_shared
async def test_file_that_may_be_on_an_offline_child_is_not_reported_as_lost(shared: bool) -> None:
    async with unified(disks=await half_unlinked(), plan=FaultPlan(shared=shared), offline=[1]) as bench:
        assert await error_of(bench.read(TARGET)) == errno.ENOTCONN
        assert not await reports_loss(Volume(bench.graph))


# --- a brick was written to directly -------------------------------------------------------------------------------


async def test_duplicate_file_is_read_from_recorded_location() -> None:
    async with unified() as bench:
        await bench.write("a", b"x")
        await put(bench, bench.children[1], "a", (await bench.find("a")).gfid)
        bench.top.members.inodes.clear()
        assert await bench.read("a") == b"x"


async def test_duplicate_without_location_record_is_unreadable_but_removable() -> None:
    async with unified() as bench:
        await bench.write("a", b"x")
        await put(bench, bench.children[1], "a", (await bench.find("a")).gfid)
        await bench.namespace.removexattr(
            bench.call, Loc((await bench.find("a")).gfid), bench.top.members.keys.location
        )
        bench.top.members.inodes.clear()
        assert (await bench.find("a")).is_file
        with pytest.raises(OSError, match="c0 and c1") as caught:
            await bench.read("a")
        assert caught.value.errno == errno.EIO
        assert (await bench.entries())["a"] is None
        await bench.unlink("a")
        assert bench.holders("a") == []


async def test_file_type_mismatch_with_namespace_gives_eio() -> None:
    async with unified() as bench:
        gfid = bench.graph.seams.new_gfid()
        await put(bench, bench.namespace, "a", gfid)
        await put(bench, bench.children[0], "a", gfid, fifo=True)
        assert (await bench.find("a")).is_file
        assert await error_of(bench.read("a")) == errno.EIO
        assert (await bench.entries())["a"] is None


async def test_stray_file_on_child_does_not_hide_directory() -> None:
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        gfid = await bench.mkdir("d")
    await replace_disk(disks, 1)
    async with unified(disks=disks) as bench:
        await put(bench, bench.children[1], "d", gfid)
        assert (await bench.find("d")).is_dir
    await replace_disk(disks, 1)
    async with unified(disks=disks) as bench:
        await put(bench, bench.children[1], "d")
        assert (await bench.find("d")).is_dir
        assert {path: item.kind for path, item in disks.children[1].image().items()} == {
            "/": "directory",
            "/d": "directory",
            "/d.from-c1": "file",
        }


async def test_stray_file_is_hidden_and_create_uses_another_child() -> None:
    async with unified() as bench:
        await bench.mkdir("d")
        await put(bench, bench.children[0], "stray")
        assert await error_of(bench.find("stray")) == errno.ENOENT
        assert list(await bench.entries()) == ["d"]
        await bench.write("stray", b"new")
        assert await bench.tree() == {"d": None, "stray": b"new"}
        assert bench.disks.children[0].image()["/stray"].content == b""
        assert bench.disks.children[1].image()["/stray"].content == b"new"


BLOCKED: dict[str, Callable[[Bench], Awaitable[object]]] = {
    "create": lambda bench: bench.create("stray"),
    "mkdir": lambda bench: bench.mkdir("stray"),
    "symlink": lambda bench: bench.symlink("t", "stray"),
    "link": lambda bench: bench.link("f", "stray"),
    "rename": lambda bench: bench.rename("f", "stray"),
    "rename of a directory": lambda bench: bench.rename("d", "stray"),
}


@pytest.mark.parametrize("operation", BLOCKED)
async def test_stray_blocking_new_entry_is_renamed_not_overwritten(operation: str) -> None:
    async with unified() as bench:
        await bench.mkdir("d")
        await bench.write("f", b"F")
        strays = []
        for child in bench.children:
            await put(bench, child, "stray")
            strays.append(await child.lookup(bench.call, Loc(parent=ROOT_GFID, name=b"stray")))
        await BLOCKED[operation](bench)
        assert "stray" in await bench.tree()
        for number, (stray, store) in enumerate(zip(strays, bench.disks.children, strict=True)):
            paths = [path for path, item in store.image().items() if item.gfid == stray.iatt.gfid]
            assert paths in (["/stray"], [f"/stray.from-c{number}"])
        assert [
            text for text in placement_violations(bench.disks) if "stray.from" not in text and "/stray:" not in text
        ] == []


async def test_stray_file_makes_rmdir_fail_on_all_children() -> None:
    async with unified() as bench:
        gfid = await bench.mkdir("d")
        call = bench.call_with_gfid()
        await bench.children[1].mknod(call, Loc(parent=gfid, name=b"stray"), 0o100644, 0, 0)
        assert await error_of(bench.rmdir("d")) == errno.ENOTEMPTY
        assert bench.holders("d") == [0, 1]
        assert await bench.tree() == {"d": None}


async def test_stray_with_same_name_does_not_hide_real_file() -> None:
    async with unified() as bench:
        await bench.write("a", b"real")
        await put(bench, bench.children[1], "a")
        bench.top.members.inodes.clear()
        assert await bench.read("a") == b"real"
        await bench.unlink("a")
        assert await error_of(bench.find("a")) == errno.ENOENT
        assert bench.holders("a") == [1]


# --- the namespace is lost -----------------------------------------------------------------------------------------


async def test_empty_namespace_over_populated_children_is_refused() -> None:
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        await populate(bench)
    disks.namespace = MemoryStore()
    before = [store.image() for store in disks.children]
    steps: tuple[Callable[[Bench], Awaitable[object]], ...] = (
        lambda bench: bench.top.lookup(bench.call, ROOT_LOC),
        lambda bench: bench.find("a"),
        lambda bench: bench.entries(),
        lambda bench: bench.create("new"),
        lambda bench: bench.mkdir("new"),
    )
    for step in steps:
        async with unified(disks=disks, self_heal="off", offline=[1]) as bench:
            with pytest.raises(OSError, match="but c0 has files") as caught:
                await step(bench)
            assert caught.value.errno == errno.EIO
    assert sorted(disks.namespace.image()) == ["/"]
    assert [store.image() for store in disks.children] == before


async def test_lost_namespace_is_detected_when_populated_child_connects_late() -> None:
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        await bench.write("a", b"x")
    disks.namespace = MemoryStore()
    async with unified(disks=disks, offline=[0]) as bench:
        assert await bench.entries() == {}
        bench.children[0].come_up()
        assert await error_of(bench.entries()) == errno.EIO


@pytest.mark.parametrize("turns", range(0, 24, 2))
async def test_adoption_succeeds_while_another_call_finds_the_namespace_lost(turns: int) -> None:
    async def look() -> None:
        with suppress(OSError):  # it is refused if it comes first
            await bench.top.lookup(bench.call, ROOT_LOC)

    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        await bench.write("a", b"x")
    disks.namespace = MemoryStore()
    async with unified(disks=disks, self_heal="off") as bench, anyio.create_task_group() as tasks:
        for child in bench.children:
            child.jitter = Random(0)
        tasks.start_soon(look)
        for _ in range(turns):
            await anyio.lowlevel.checkpoint()
        await Volume(bench.graph).admin.check(adopt=True)

        assert list(await bench.entries()) == ["a"]


async def test_empty_volume_is_not_mistaken_for_lost_namespace() -> None:
    async with unified() as bench:
        assert (await bench.top.lookup(bench.call, ROOT_LOC)).iatt.is_dir
        await bench.write("a", b"")
        await bench.unlink("a")
        assert (await bench.top.lookup(bench.call, ROOT_LOC)).iatt.is_dir


async def test_lookup_with_corrupt_intent_fails_with_eio() -> None:
    async with unified() as bench:
        await bench.write("a", b"x")
        gfid = (await bench.find("a")).gfid
        await bench.namespace.setxattr(bench.call, Loc(gfid), {bench.top.members.keys.intent: b"nonsense"})
        assert await error_of(bench.find("a")) == errno.EIO
