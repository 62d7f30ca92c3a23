"""Recoveries, heals and scrubs of a large directory beside its writer, on real bricks and over simulated servers."""

import errno
import os
from contextlib import asynccontextmanager, suppress
from itertools import count

import anyio
import anyio.lowlevel
import pytest

import volgraph
from tests.support.cluster.strict_healing import strict_volume
from tests.support.simulation.name_slices import counting_name_slices, small_name_slices
from tests.support.simulation.silence import servers
from volgraph.graph import Call, Loc, Translator, helpers, walk
from volgraph.testing import OK
from volgraph.translators import Afr, Memory, Posix
from volgraph.translators.base import Files
from volgraph.translators.cluster.afr.mirror import listing
from volgraph.translators.cluster.afr.strict import copying, name_slices, slices, transaction
from volgraph.translators.cluster.afr.strict.holds import Hold
from volgraph.translators.storage.memory.inode import Inode

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

FILES = 150
NAMES = [f"{number:040}" for number in range(FILES)]


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(name_slices, "SLICE_NAMES", 8)
    monkeypatch.setattr(name_slices, "PAGE_BYTES", 4096)


@pytest.fixture
def examined(monkeypatch):
    """The number of names in each copy of a large directory that is read under its lock."""
    sizes, own_entries = [], copying.own_entries

    async def counted(hold, replica, scope=None):
        found = await own_entries(hold, replica, scope)
        if hold.is_large_directory:
            sizes.append(len(found[0] if scope is None else scope))
        return found

    monkeypatch.setattr(copying, "own_entries", counted)
    return sizes


async def fill(vol, names=NAMES, directory="/d"):
    await vol.makedirs(directory, exist_ok=True)
    for name in names:
        await vol.write_bytes(f"{directory}/{name}", b"x")


def heal_directory(afr, brick, verify=False):
    """Heal /d and the placeholders that this creates, without the walk that a path would cause."""
    return afr.healer.heal(brick.image()["/d"].gfid, verify)


async def interrupt_creation(s, name):
    """Leave /d dirty everywhere, as a killed client does, with a new entry on all but b."""
    await s.afr.rest()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Hold, "_post_op", lambda *_: [])
        patch.setattr(Hold, "commit", lambda hold: anyio.lowlevel.checkpoint())
        s.refuse("b", "mknod")
        await s.vol.mknod(f"/d/{name}", 0o100644)
        await s.afr.rest()
    s.links["b"].watch(None)


# --- after an interrupted change --------------------------------------------------------------------------------------


async def test_recovery_after_an_interrupted_change_looks_up_only_its_names(examined):
    async with strict_volume() as s:
        await fill(s.vol)
        await interrupt_creation(s, "torn")
        await s.vol.put("/d/next", b"x")
        assert examined == [1, 1, 1]
        await s.vol.heal()
        await s.assert_converged()


async def test_recovery_lists_the_directory_if_a_brick_has_lost_its_watch(examined):
    async with strict_volume() as s:
        await fill(s.vol)
        await interrupt_creation(s, "torn")
        s.bricks["b"].store.watches.clear()
        await s.vol.heal()
        assert min(examined) >= FILES
        await s.assert_converged()


async def test_scrub_of_an_interrupted_directory_compares_all_names():
    async with strict_volume() as s:
        await fill(s.vol)
        await Files(s.bricks["c"], Call(pid=-1)).unlink(f"/d/{NAMES[7]}")
        await interrupt_creation(s, "torn")
        assert (await s.vol.heal("/d", verify=True)).clean
        assert f"/d/{NAMES[7]}" in s.tree("c")


async def test_interrupted_directory_is_settled_before_a_stale_copy_is_healed(examined):
    async with strict_volume() as s:
        await fill(s.vol)
        await s.cut("c")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Hold, "_post_op", lambda *_: [])
            await s.vol.mknod("/d/missed", 0o100644)
            await s.afr.rest()
        await s.cut("")
        assert (await s.vol.heal()).clean
        assert max(examined) == 1
        await s.assert_converged()


@pytest.mark.parametrize("source", ["a", "b"])
async def test_interrupted_move_out_of_a_large_directory_leaves_one_name(examined, source):
    async with strict_volume(read_subvolume=source) as s:
        await fill(s.vol)
        await s.vol.mkdir("/e")
        await s.afr.rest()
        for name in "bc":
            s.refuse(name, "rename")
        with suppress(OSError):
            await s.vol.rename(f"/d/{NAMES[0]}", "/e/moved")
        for name in "bc":
            s.links[name].watch(None)
        await s.vol.heal()
        assert (f"/d/{NAMES[0]}" in s.tree("a")) != ("/e/moved" in s.tree("a"))
        assert max(examined) == 1
        await s.assert_converged()


async def test_busy_writer_releases_a_large_directory_so_that_its_watch_stays_short(monkeypatch):
    monkeypatch.setattr(transaction, "DIRECTORY_TRANSACTIONS_MAX", 10)
    async with strict_volume() as s:
        await fill(s.vol)
        await s.afr.rest()
        longest, watched = 0, s.bricks["a"].store.watches.names.directories
        for number in range(200):
            await s.vol.mknod(f"/d/new-{number}", 0o100644)
            await anyio.sleep(0.05)
            longest = max([longest, *(len(watch.names) for each in watched.values() for watch in each.values())])
        assert 10 < longest <= 41


# --- heals and scrubs -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("verify", [False, True])
async def test_heal_copies_new_and_removed_names_in_slices(examined, verify):
    async with strict_volume() as s:
        await fill(s.vol)
        await s.cut("c")
        await fill(s.vol, [f"new-{number}" for number in range(30)])
        for name in NAMES[:20]:
            await s.vol.unlink(f"/d/{name}")
        await s.cut("")
        report = await s.vol.heal(verify=verify)
        assert report.clean
        assert len(report.healed) == 31
        assert max(examined) == 8
        await s.assert_converged()


async def test_slices_move_subdirectories_without_listing_again(monkeypatch):
    listings, begin = [], name_slices.ListingDiff.__init__
    monkeypatch.setattr(name_slices.ListingDiff, "__init__", lambda *args: listings.append(begin(*args)))
    async with strict_volume() as s:
        await fill(s.vol)
        for number in range(12):
            await fill(s.vol, ["file"], f"/from-{number}/sub")
        await s.cut("c")
        for number in range(12):
            await s.vol.rename(f"/from-{number}/sub", f"/d/sub-{number}")
        await s.cut("")
        assert (await s.vol.heal("/d")).clean
        assert len(listings) == 1
        await s.vol.heal()
        await s.assert_converged()


async def test_scrub_restores_a_directory_that_was_emptied_on_one_brick_in_slices(examined):
    async with strict_volume() as s:
        await fill(s.vol)
        for name in NAMES:
            await Files(s.bricks["a"], Call(pid=-1)).unlink(f"/d/{name}")
        assert (await s.vol.heal(verify=True)).clean
        assert max(examined) == 8
        assert len(s.tree("a")) == FILES + 2
        await s.assert_converged()


async def test_copy_that_an_interrupted_scrub_has_outvoted_is_not_stamped_without_a_listing():
    async with strict_volume() as s:
        await fill(s.vol)
        await Files(s.bricks["b"], Call(pid=-1)).unlink(f"/d/{NAMES[3]}")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(name_slices, "Restart", OSError(errno.EIO, "the scrub dies"))
            assert (await heal_directory(s.afr, s.bricks["a"], verify=True)).failed
        await s.cut("a")
        await fill(s.vol, ["new"])
        assert s.tree("b").keys() == s.tree("c").keys() > {f"/d/{NAMES[3]}"}


async def test_move_between_directories_that_are_stale_on_different_replicas_recovers_the_small_one(examined):
    async with strict_volume() as s:
        await fill(s.vol)
        await fill(s.vol, ["moved"], "/e")
        for offline, directory in ("c", "/d"), ("a", "/e"):
            await s.cut(offline)
            await s.vol.mknod(f"{directory}/missed", 0o100644)
            await s.cut("")
        examined.clear()
        await s.vol.rename("/e/moved", "/d/moved")
        assert not examined
        await s.vol.heal()
        await s.assert_converged()


async def test_scrub_leaves_three_versions_of_a_directory_to_the_operator():
    async with strict_volume() as s:
        await fill(s.vol)
        for replica, name in zip("ab", NAMES, strict=False):
            await Files(s.bricks[replica], Call(pid=-1)).unlink(f"/d/{name}")
        assert len((await s.vol.heal(verify=True)).split_brain) == 1
        assert [len(s.tree(name)) - FILES for name in "abc"] == [1, 1, 2]
        await s.vol.heal("/d", resolve="source=c")
        await s.vol.heal()
        assert len(s.tree("a")) == FILES + 2
        await s.assert_converged()


@pytest.mark.parametrize(("fop", "code"), [("readdirp", errno.EIO), ("mknod", errno.ENOSPC)])
async def test_sink_that_fails_is_reported_and_healed_later(fop, code):
    async with strict_volume() as s:
        await s.vol.mkdir("/d")
        await s.cut("c")
        await fill(s.vol)
        await s.cut("")
        s.refuse("c", fop, code)
        report = await heal_directory(s.afr, s.bricks["a"])
        assert [item.errors for item in report.failed] == [(("c", code),)]
        s.links["c"].watch(None)
        assert (await s.vol.heal()).clean
        await s.assert_converged()


async def test_scrub_is_not_clean_if_a_current_copy_cannot_be_listed():
    async with strict_volume() as s:
        await fill(s.vol)
        s.refuse("b", "readdirp")
        report = await heal_directory(s.afr, s.bricks["a"], verify=True)
        assert [item.errors for item in report.failed] == [(("b", errno.EIO),)]


async def test_heal_gives_up_if_a_brick_keeps_dropping_its_watch(monkeypatch):
    monkeypatch.setattr(slices, "SETBACKS_MAX", 3)
    async with strict_volume() as s:
        await fill(s.vol)
        s.links["a"].watch(lambda moment: (moment.fop == "readdirp" and s.bricks["a"].store.watches.clear()) or OK)
        [item] = (await heal_directory(s.afr, s.bricks["a"], verify=True)).failed
        assert item.reason == "its heal was interrupted too often"


async def test_name_that_the_file_system_rejects_does_not_fail_the_recovery(monkeypatch):
    def child(inode, name, real=Inode.child):
        if name == b"long":
            raise OSError(errno.ENAMETOOLONG, "planted")
        return real(inode, name)

    monkeypatch.setattr(Inode, "child", child)
    async with strict_volume() as s:
        await fill(s.vol)
        await interrupt_creation(s, "torn")
        directory = s.bricks["a"].image()["/d"].gfid
        s.bricks["a"].store.watches.names.changing(Loc(parent=directory, name=b"long"))
        assert (await s.vol.heal()).clean
        await s.assert_converged()


async def test_layer_that_overrides_lookup_gets_no_poll(examined):
    class Renaming(Translator):
        async def lookup(self, call, loc):
            return await self.child.lookup(call, loc)

    replicas = [Renaming("a", [Memory("disk")]), Memory("b"), Memory("c")]
    async with volgraph.open(Afr.recommended("mirror", replicas)) as vol:
        await fill(vol)
        assert (await vol.heal(verify=True)).clean
    assert examined == [FILES] * 3


async def test_scrub_keeps_no_attributes_of_a_whole_directory(monkeypatch):
    kept, entries_of = [], helpers.entries_of

    async def counted(*args, **options):
        kept.append(len(entries := await entries_of(*args, **options)))
        return entries

    for module in copying, listing, walk:
        monkeypatch.setattr(module, "entries_of", counted)
    async with strict_volume() as s:
        await fill(s.vol)
        await s.cut("c")
        await fill(s.vol, ["missed"])
        await s.cut("")
        kept.clear()
        assert {item.path for item in (await s.vol.heal(verify=True)).healed} == {b"/d", b"/d/missed"}
    assert max(kept) == 1


# --- beside a writer, over servers ------------------------------------------------------------------------------------


@asynccontextmanager
async def writing(vol, tasks, pause):
    """Yield the durations of the creations."""
    durations, numbers, is_over = [], count(), anyio.Event()

    async def write():
        while not is_over.is_set():
            began = anyio.current_time()
            await vol.mknod(f"/d/new-{next(numbers)}", 0o100644)
            durations.append(anyio.current_time() - began)
            await anyio.sleep(pause)

    async with anyio.create_task_group() as group:
        for _ in range(tasks):
            group.start_soon(write)
        yield durations
        is_over.set()


@pytest.mark.parametrize(("tasks", "pause"), [(1, 0.01), (12, 0)])
async def test_heal_of_a_directory_ends_beside_any_writer(monkeypatch, tasks, pause):
    monkeypatch.setattr(slices, "SLICE_SECONDS", 0.005)
    monkeypatch.setattr(name_slices, "SCAN_SECONDS", 0.005)
    async with servers("abc") as cluster:
        writer, healer = await cluster.clients(["writer", "healer"], self_heal_daemon=False)
        await writer.mkdir("/d")
        cluster.network.cut("writer", "c")
        cluster.network.partition_matrix({"writer": "ab"}, "abc")
        await fill(writer)
        cluster.network.mend()
        await anyio.sleep(10)
        async with writing(writer, tasks, pause) as durations:
            healed = await cluster.mirrors["healer"].healer.recovery.heal(cluster.bricks["a"].image()["/d"].gfid)
        assert (healed.sinks, healed.stale) == ({2}, set())
        assert len(durations) > 16
        await healer.heal()
        await anyio.sleep(5)
        assert len({frozenset(brick.image()) for brick in cluster.bricks.values()}) == 1
        assert not any(brick.store.watches.names.directories for brick in cluster.bricks.values())


async def test_scrub_of_a_directory_ends_beside_a_writer_that_takes_turns():
    async with servers("abc", delay=(0.002, 0.002)) as cluster:
        writer, healer = await cluster.clients(["writer", "healer"], self_heal_daemon=False)
        await fill(writer)
        async with writing(writer, 2, 0) as durations:
            with anyio.fail_after(3):
                healed = await healer.graph.top.healer.recovery.heal(cluster.bricks["a"].image()["/d"].gfid, True)
        assert (healed.sinks, healed.stale) == (set(), set())
        assert len(durations) > 16


async def test_heal_cancelled_at_any_moment_stamps_no_stale_copy():
    """Each attempt is cancelled half a round trip later than the last, until the directory counts as healed."""
    with small_name_slices(), counting_name_slices() as counts:
        async with servers("abc", delay=(0.001, 0.001)) as cluster:
            writer, _ = await cluster.clients(["writer", "healer"], self_heal_daemon=False)
            await fill(writer, NAMES[:12])
            await anyio.sleep(3)
            cluster.network.cut("writer", "c")
            cluster.network.partition_matrix({"writer": "ab"}, "abc")
            await writer.unlink(f"/d/{NAMES[0]}")
            await anyio.sleep(3)
            directory, service = cluster.bricks["a"].image()["/d"].gfid, cluster.mirrors["healer"].healer
            for milliseconds in count(0.5):
                with anyio.move_on_after(milliseconds / 1000):
                    await service.recovery.heal(directory)
                await anyio.sleep(0.1)
                if not await service.unhealed([directory]):
                    break
            assert f"/d/{NAMES[0]}" not in cluster.bricks["c"].image()
    assert counts["listing slices"] > 2


# --- on disks ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_scrub_in_slices_repairs_changes_on_a_disk(tmp_path, examined, anyio_backend):
    for name in "abc":
        (tmp_path / name).mkdir()
    names = [name * 2 for name in NAMES] + [str(number) for number in range(100)]
    bricks = [Posix(name, directory=tmp_path / name) for name in "abc"]
    async with volgraph.open(Afr.recommended("mirror", bricks, self_heal_daemon=False)) as vol:
        await fill(vol, names, "/")
        (tmp_path / "a/lost+found").mkdir()
        (tmp_path / "b/added").write_text("kept")
        (tmp_path / "c" / names[0]).unlink()
        assert (await vol.heal(verify=True)).clean
    assert max(examined) <= 2
    assert [set(os.listdir(tmp_path / name)) ^ {*names, ".glusterfs"} for name in "abc"] == [
        {"lost+found"},
        set(),
        set(),
    ]
    assert [path.read_text() for path in (tmp_path / "b/.glusterfs").rglob("added*") if path.is_file()] == ["kept"]
