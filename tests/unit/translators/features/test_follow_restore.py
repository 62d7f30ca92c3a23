"""Restores from an off-site copy: earlier states, checks, damaged targets, unreadable files and permissions."""

import errno
import stat
import struct
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import anyio
import attrs
import pytest

import volgraph
from tests.support.follow import Site, contents_of, new_disks, populate, tree_of
from tests.support.rules import blame_mirror
from volgraph import Translator
from volgraph.graph import ROOT_LOC, Call, Loc, NewAttributes, ParentUp, fail
from volgraph.testing.in_place import write_in_place
from volgraph.testing.runtime.network import simulated
from volgraph.translators import Memory, Shard, Unify
from volgraph.translators.common.encryption import new_key_file
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"
ACL_ENTRIES = [(1, 7, -1), (2, 7, 1003), (4, 0, -1), (16, 7, -1), (32, 0, -1)]
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in ACL_ENTRIES)
"""Grants everything to the owner and to user 1003, and nothing to the group."""


@pytest.fixture
def key_file(tmp_path):
    (tmp_path / "key").write_bytes(new_key_file())
    return str(tmp_path / "key")


async def send(volume, **files):
    """Write files, or remove those given as None, and run a round. Return a time at which the copy has the result."""
    await anyio.sleep(5)
    for name, data in files.items():
        await (volume.unlink(name) if data is None else volume.write_bytes(name, data))
    assert (await volume.heal()).clean
    await anyio.sleep(1)
    return volume.graph.seams.clock.time_ns() / 1e9


async def files_of(volume):
    return contents_of(await tree_of(volume))


async def mode_of(volume, path):
    return stat.S_IMODE((await volume.stat(path)).st_mode)


def notes_of(report):
    return [(note.outcome, note.path.decode()) for note in report.notes]


@asynccontextmanager
async def losing_new_segments(site):
    before = set(site.bucket.objects)
    yield
    for key in site.bucket.objects.keys() - before:
        if key.startswith(".volgraph/meta/"):
            del site.bucket.objects[key]


# --- earlier states ---------------------------------------------------------------------------------------------------


async def test_listed_version_is_restored_into_a_private_directory():
    async with Site().open() as volume:
        await volume.mkdir("/d")
        for data in (b"1", b"22", None):
            await send(volume, **{"/d/f": data})
        first, second = await volume.list_offsite("/d/f")
        assert (first.bytes, first.until, second.bytes) == (1, second.time, 2)

        await volume.restore_offsite("/d/f", as_of=first.time, to="/old/1")
        await volume.restore_offsite("/d", as_of=datetime.fromtimestamp(second.time, UTC), to="/old/2")

        assert await files_of(volume) == {"/old/1/f": b"1", "/old/2/d/f": b"22"}
        assert await mode_of(volume, "/old/1") == 0o700
        with pytest.raises(FileNotFoundError):
            await volume.restore_offsite("/d/f", as_of=first.time - 1)
        with pytest.raises(NotADirectoryError):
            await volume.restore_offsite(to="/old/1/f")


async def test_directories_created_for_a_restore_belong_to_the_restoring_user(monkeypatch):
    monkeypatch.setattr("volgraph.opening.chosen_user", lambda uid, gid: (1234, 5678))  # Linux refuses `uid=`
    async with Site().open_over(Memory("disk")) as volume:
        await send(volume, f=b"1")
        await volume.restore_offsite("/f", to="/old/1")

        for path in ("/old", "/old/1"):
            st = await volume.stat(path)
            assert (st.st_uid, st.st_gid, stat.S_IMODE(st.st_mode)) == (1234, 5678, 0o700)
        assert await volume.read_bytes("/old/1/f") == b"1"


async def test_listing_counts_the_files_and_changes_of_each_state():
    async with Site().open() as volume:
        await send(volume, a=b"1", b=b"22")
        await send(volume, a=b"333")
        await send(volume, a=None, b=None)

        points = [each for each in await volume.list_offsite() if not each.pending]

    assert [(each.files, each.bytes, each.changed) for each in points] == [(2, 3, 2), (2, 5, 1), (0, 0, 0)]


async def test_restore_to_a_directory_leaves_the_target_unchanged():
    site = Site()
    async with site.open() as volume:
        await send(volume, f=b"1")
    before = await site.objects()

    async with site.open(new_disks()) as volume:
        report = await volume.restore_offsite(to="/old", anyway=True)
        assert await files_of(volume) == {"/old/f": b"1"}

    assert (report.is_whole, report.took_over) == (True, False)
    assert await site.objects() == before


@pytest.mark.slow
@pytest.mark.parametrize("on_new_disks", [False, True])
async def test_restore_of_an_earlier_state_keeps_the_later_one(on_new_disks):
    site = Site()
    async with site.open() as volume:
        earlier = await send(volume, f=b"1")
        later = await send(volume, f=b"2", g=b"3")

    async with site.open(new_disks() if on_new_disks else None) as volume:
        assert (await volume.restore_offsite(as_of=earlier, overwrite=True)).is_owner
        assert await volume.read_bytes("/f") == b"1"
        await send(volume)
        await anyio.sleep(86400)
        await send(volume)

    assert contents_of((await site.restored(as_of=later))[0]) == {"/f": b"2", "/g": b"3"}


async def test_restore_of_incomplete_state_names_last_complete_one():
    site = Site(rate=1000)
    async with site.open() as volume:
        await send(volume, monday=b"1", other=b"2")
        await send(volume, monday=None, tuesday=b"3" * 30_000)
        complete, incomplete, *_ = await volume.list_offsite()

    _, report = await site.restored(as_of=incomplete.time)

    assert (report.is_whole, report.missed, report.last_complete) == (False, 0, complete.time)
    assert report.pending == incomplete.pending > 0
    _, single = await site.restored(path="/other", as_of=incomplete.time)
    assert (single.is_whole, single.pending) == (True, incomplete.pending)
    with pytest.raises(FileNotFoundError, match="pending"):
        await site.restored(path="/tuesday", as_of=incomplete.time)
    async with site.open(new_disks()) as volume:
        for anyway in (False, True):
            assert (await volume.restore_offsite(as_of=incomplete.time, anyway=anyway)).took_over == anyway


@pytest.mark.slow
@pytest.mark.parametrize(("keep", "log"), [("1d", {"/log": b"1"}), ("2h", {})])
async def test_thinned_version_is_reported_and_other_files_are_restored(keep, log):
    site = Site(keep=keep)
    async with site.open() as volume:
        await anyio.sleep(3600 - await send(volume) % 3600)
        await send(volume, log=b"1")
        time = await send(volume, log=b"22", doc=b"precious")
        await anyio.sleep(300)
        await send(volume, log=b"333", doc=None)
        for seconds in (3600, 3400):  # a round that thins, and one that may expire the first version
            await anyio.sleep(seconds)
            await send(volume)

    tree, report = await site.restored(as_of=time)

    assert (contents_of(tree), notes_of(report)) == ({"/doc": b"precious", **log}, [("failed", "/log")])
    assert not report.is_whole
    async with site.open(new_disks()) as volume:
        assert not (await volume.restore_offsite(as_of=time)).took_over


# --- what the volume already has --------------------------------------------------------------------------------------


async def test_overwrite_saves_only_what_the_target_lacks():
    async with Site().open() as volume:
        await volume.mkdir("/was-dir")
        before = await send(volume, sent=b"1", unsent=b"2", dir=b"3", link=b"4")
        expected = await files_of(volume)
        await send(volume, sent=b"in the history", dir=None, link=None)
        await volume.rmdir("/was-dir")
        await volume.mkdir("/dir")
        await volume.symlink("elsewhere", "/link")
        for path in ("/unsent", "/dir/f", "/was-dir"):
            await volume.write_bytes(path, path.encode())

        report = await volume.restore_offsite(as_of=before, overwrite=True)
        files = await files_of(volume)

    saved = {files.pop(path) for path in list(files) if ".conflict-local-" in path}
    assert (report.is_whole, report.saved) == (True, 4)
    assert (files, saved) == (expected, {b"/unsent", b"/dir/f", b"/was-dir"})


async def test_full_volume_error_points_to_the_trash():
    site = Site()
    async with site.open() as volume:
        await send(volume, f=b"1" * 200_000)

    async with site.open_over(Memory("small", size_limit=100_000)) as volume:
        with pytest.raises(OSError, match=r"(?s)the volume is full.*volgraph trash list"):
            await volume.restore_offsite()


# --- damaged targets --------------------------------------------------------------------------------------------------


async def test_check_reads_shared_objects_once_and_writes_nothing(key_file):
    site = Site(key_file=key_file)
    async with site.open() as volume:
        await send(volume, f=b"1")
        await volume.link("/f", "/link")
        await send(volume)
        await volume.unlink("/link")
        await send(volume, f=b"22")
    site.link.restore()

    async with site.open(new_disks()) as volume:
        report = await volume.check_offsite()
        assert await volume.listdir("/") == []

    assert (report.is_whole, report.checked, report.bytes) == (True, 2, 3)
    assert site.link.requests.keys() == {"list", "get"}


@pytest.mark.parametrize("is_moved", [False, True])
async def test_check_does_not_blame_current_object_for_missing_version(is_moved):
    site = Site()
    async with site.open() as volume:
        await send(volume, f=b"1")
        await send(volume, f=b"22")
        del site.bucket.objects[next(key for key in site.bucket.objects if key.startswith(".volgraph/old/"))]
        if is_moved:
            site.bucket._etag = lambda key: "another provider's"

        [note] = (await volume.check_offsite()).notes

    assert note.reason.startswith("an earlier version is missing")


@pytest.mark.parametrize("fields", [(), ("size", "seen")], ids=["current", "earlier-release"])
async def test_truncated_object_fails_and_prevents_the_takeover(fields):
    site = Site()
    async with site.open() as volume:
        await send(volume, f=b"contents", g=b"2")
        await volume.utime("/f", (1e9, 1e9))  # the object's metadata now has a later mtime than its row
        await send(volume)
    metadata = site.bucket.objects["f"][1]
    site.bucket.objects["f"] = b"con", {name: value for name, value in metadata.items() if name not in fields}

    async with site.open(new_disks()) as volume:
        report = await volume.restore_offsite()
        assert await files_of(volume) == {"/g": b"2"}

    assert (notes_of(report), report.took_over) == ([("failed", "/f")], False)


async def test_unindexed_plain_upload_is_unverified_unless_truncated():
    site = Site()
    async with site.open() as volume:
        await send(volume, edited=b"1")
        async with losing_new_segments(site):
            await send(volume, edited=b"22", new=b"333")

    tree, report = await site.restored()
    assert contents_of(tree) == {"/edited": b"22", "/new": b"333"}
    assert (report.is_whole, sorted(notes_of(report))) == (True, [("unverified", "/edited"), ("unverified", "/new")])
    assert stat.S_IMODE(tree["/new"]["mode"]) == 0o600

    site.bucket.write("new", b"3")
    assert ("failed", "/new") in notes_of((await site.restored())[1])


async def test_takeover_with_unidentified_encrypted_objects_must_be_forced(key_file):
    site = Site(key_file=key_file)
    async with site.open() as volume:
        earlier = await send(volume, first=b"1")
        await send(volume, second=b"2")
        async with losing_new_segments(site):
            await send(volume, third=b"3")

    assert (await site.restored(as_of=earlier))[1].is_whole
    async with site.open(new_disks()) as volume:
        for as_of in (earlier, None):
            report = await volume.restore_offsite(as_of=as_of)
            assert (report.is_whole, report.took_over) == (False, False)
        assert await files_of(volume) == {"/first": b"1", "/second": b"2"}
        assert (await volume.restore_offsite(anyway=True)).took_over


async def test_moved_target_restores_hard_links():
    site = Site()
    async with site.open() as volume:
        await populate(volume)
        await send(volume)
        expected = await tree_of(volume)
    site.bucket._etag = lambda key: "another provider's"

    tree, report = await site.restored()

    assert (tree, report.notes) == (expected, [])


async def test_shard_above_the_follower_is_reported():
    site = Site()
    top = Shard("shard", [site.follow(Memory("m"))], shard_block_size=4 << 20)
    async with volgraph.open(top, seams=simulated(99)) as volume:
        await volume.write_bytes("/small", b"1")
        async with volume.open("/large", "wb") as file:
            await file.pwrite(b"end", 5 << 20)
        await volume.heal()
        async with volume.open("/large", "r+b") as file:
            await file.pwrite(b"edit", 0)

        assert ("failed", "/") in notes_of(await volume.restore_offsite(overwrite=True))
        assert (await volume.read_bytes("/large")).endswith(b"end")

    tree, report = await site.restored()  # by a spec without the shard
    assert (notes_of(report), tree["/small"]["data"]) == ([("failed", "/large")], b"1")


# --- files that the volume cannot read --------------------------------------------------------------------------------

POOL_FILES = {"/a": b"", "/b": b"", "/c": b"3", "/d": b"4"}


def pool_over(stores):
    *bricks, names = (Memory(name, store=store) for name, store in stores.items())
    return Unify("pool", bricks, namespace=names, scheduler="rr")


async def test_lost_pool_files_are_restored_without_overwrite():
    site, stores = Site(), {name: MemoryStore() for name in ("a", "b", "names")}
    async with site.open_over(pool_over(stores)) as volume:
        await send(volume, **POOL_FILES)

    async with site.open_over(pool_over({**stores, "b": MemoryStore()})) as volume:
        assert (await volume.restore_offsite(overwrite=True)).restored == 0  # b may only be unmounted
        await volume.heal(accept="b")

        report = await volume.restore_offsite()

        assert (report.is_whole, report.restored) == (True, 2)
        assert (await files_of(volume), await volume.admin.check()) == (POOL_FILES, [])


async def test_file_on_an_offline_disk_is_never_replaced():
    async with Site().open_over(pool_over({name: MemoryStore() for name in ("a", "b", "names")})) as volume:
        await send(volume, **POOL_FILES)
        for path in POOL_FILES:
            await volume.write_bytes(path, b"later")
        volume.graph.node("b").crash()

        report = await volume.restore_offsite(overwrite=True)
        volume.graph.node("b").restart()
        await anyio.sleep(5)

        kept = [path for path, data in (await files_of(volume)).items() if data == b"later" and path in POOL_FILES]

    assert (report.restored, len(kept)) == (2, 2)
    assert all(("failed", path) in notes_of(report) for path in kept)


@attrs.define(eq=False)
class FailsChosenValues(Translator):
    """Cannot read the files whose data is b"bad", and refuses to set what `refused` names."""

    refused: str = attrs.field(kw_only=True, default="")

    async def readv(self, call, fd, size, offset, flags=0):
        if (await self.child.readv(call, fd, 3, 0)).data == b"bad":
            raise fail(errno.EIO)
        return await self.child.readv(call, fd, size, offset, flags)

    async def setxattr(self, call, loc, values, flags=0):
        if self.refused in values:
            raise fail(errno.EOPNOTSUPP)
        return await self.child.setxattr(call, loc, values, flags)

    async def setattr(self, call, loc, attributes):
        if self.refused == "owner" and attributes.gid is not None:
            raise fail(errno.EPERM)
        return await self.child.setattr(call, loc, attributes)


async def test_replacing_damaged_file_needs_overwrite_and_all_replicas():
    bricks = [FailsChosenValues(name, [Memory(f"disk-{name}")]) for name in "ab"]
    async with Site().open_over(blame_mirror("mirror", bricks)) as volume:
        await send(volume, f=b"good")
        await volume.write_bytes("/f", b"bad")
        assert notes_of(await volume.restore_offsite("/f")) == [("exists", "/f")]

        volume.graph.node("disk-b").crash()
        assert notes_of(await volume.restore_offsite("/f", overwrite=True)) == [("failed", "/f")]

        volume.graph.node("disk-b").restart()
        await anyio.sleep(5)
        assert (await volume.restore_offsite("/f", overwrite=True)).is_whole
        assert await files_of(volume) == {"/f": b"good"}


@attrs.define(eq=False)
class OfflineBrick(Memory):
    def notify(self, event):
        if isinstance(event, ParentUp):
            self.crash()


@pytest.mark.slow
@pytest.mark.parametrize("in_pool", [False, True])
@pytest.mark.parametrize("is_recreated", [False, True], ids=["contents", "entry"])
async def test_conflicting_versions_become_conflict_copies(is_recreated, in_pool):
    site, names = Site(), MemoryStore()

    def stack(offline=""):
        bricks = [Memory(name, store=store) for name, store in zip("ab", site.disks, strict=True)]
        mirror = blame_mirror("mirror", [OfflineBrick(each.name) if each.name == offline else each for each in bricks])
        return Unify("pool", [mirror], namespace=Memory("names", store=names)) if in_pool else mirror

    async with site.open_over(stack()) as volume:
        await send(volume, f=b"sent")
    for online, offline in ("ab", "ba"):
        async with volgraph.open(stack(offline), seams=simulated(ord(online))) as volume:
            if is_recreated:
                await volume.unlink("/f")
            await write_in_place(volume, "/f", online.encode())

    async with site.open_over(stack()) as volume:
        assert notes_of(await volume.restore_offsite()) == [("exists", "/f")]
        assert (await volume.restore_offsite(overwrite=True)).notes == []
        assert (await volume.heal()).clean
        await volume.admin.check()
        files = await files_of(volume)

    assert files.pop("/f") == b"sent"
    assert {path[:13]: data for path, data in files.items()} == {"/f.conflict-a": b"a", "/f.conflict-b": b"b"}


# --- permissions ------------------------------------------------------------------------------------------------------


async def test_inherited_acls_are_removed_and_recorded_ones_restored():
    async with Site().open() as volume:
        await volume.makedirs("/shared/d")
        for path in ("/shared/d/secret", "/shared/d/open"):
            await volume.write_bytes(path, b"1")
        await volume.setxattr("/shared/d/open", ACCESS, ACL)
        await volume.setxattr("/shared", DEFAULT, ACL)
        await send(volume)
        await volume.rmtree("/shared/d")

        await volume.restore_offsite("/shared/d")

        assert await volume.listxattr("/shared/d") == await volume.listxattr("/shared/d/secret") == []
        assert await volume.getxattr("/shared/d/open", ACCESS) == ACL


@pytest.mark.parametrize("refused", [ACCESS, "owner"])
async def test_file_is_private_if_its_permissions_cannot_be_set(refused):
    site = Site()
    async with site.open() as volume:
        await volume.write_bytes("/f", b"1")
        await volume.setxattr("/f", ACCESS, ACL)
        file = (await volume.graph.top.lookup(Call(), Loc(parent=ROOT_LOC.gfid, name=b"f"))).iatt
        await volume.graph.top.setattr(Call(), Loc(file.gfid), NewAttributes(uid=0))  # for any test user
        await send(volume)

    async with site.open_over(FailsChosenValues("new", [Memory("m")], refused=refused)) as volume:
        for _ in range(2):
            assert notes_of(await volume.restore_offsite("/f")) == [("partial", "/f")]
            assert await mode_of(volume, "/f") == 0o700


@pytest.mark.slow
@pytest.mark.parametrize(
    "change", [("chmod", 0o777), ("chmod", 0o700), ("setxattr", ACCESS, ACL)], ids=["777", "700", "acl"]
)
async def test_changed_permissions_are_reported_and_restored_with_overwrite(change):
    async with Site().open() as volume:
        await volume.mkdir("/d")
        await volume.write_bytes("/d/f", b"1")
        for path in ("/d", "/d/f"):
            await volume.chmod(path, 0o770)  # the ACL implies the same mode
        before, expected = await send(volume), await tree_of(volume)
        for path in ("/d", "/d/f"):
            await getattr(volume, change[0])(path, *change[1:])

        report = await volume.restore_offsite(as_of=before)
        assert (notes_of(report), report.unchanged) == ([("exists", "/d/f"), ("exists", "/d")], 0)

        await volume.restore_offsite(as_of=before, overwrite=True)
        assert (await tree_of(volume), (await volume.restore_offsite()).notes) == (expected, [])
