"""Direct copy of small files between local bricks.

The result equals that of a heal through fops, despite failures and concurrent changes.
"""

import errno
import os
import shutil
import subprocess
from itertools import count

import anyio
import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import MAY_BE_SHORT, SHORT, FailingDisk, InterceptingDisk
from tests.support.cases import nightly, nightly_except, soak
from tests.support.cluster.bench import FaultyLink
from tests.support.rules import blame_mirror
from tests.support.storage.bricks import MODES
from tests.support.storage.unprivileged import run_unprivileged, user_directory
from volgraph.graph import ROOT_GFID, Call, Flock, Loc, LockCommand, LockType, Seams
from volgraph.graph.runtime.seams import Pool
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.xdata import BATCH_FSYNC_KEY, XATTR_BARRIER_KEY
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Posix
from volgraph.translators.cluster.afr.blame.heal import batch
from volgraph.translators.cluster.afr.blame.heal.batch import DirectCopy
from volgraph.translators.storage.posix.direct_copy import PosixCopySession

pytestmark = pytest.mark.anyio
each_mode = pytest.mark.parametrize("mode", MODES)

FILES = {"f": b"first", "g": b"second" * 999}
CHANGING = {"open", "link", "unlink", "pwrite", "setxattr", "utime", "fsync", "syncfs"}


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture(autouse=True)
def published(monkeypatch):
    """Record the entries that direct copy publishes, and enable it for batches of any size."""
    names, publish = [], PosixCopySession.publish

    def publishing(session, gfid):
        place, _ = session._staged[gfid]
        publish(session, gfid)
        names.append(place.name)

    monkeypatch.setattr(batch, "SYNCED_MIN", 1)
    monkeypatch.setattr(PosixCopySession, "publish", publishing)
    return names


class Unsynced(FailingDisk):
    """Skips syncs: these tests lose no power, and hundreds of real syncs would slow down parallel tests."""

    def fsync(self, fd):
        pass

    syncfs = fdatasync = fsync


def opened(directory, mode, names="ab", disk=None):
    bricks = [Posix(name, directory=str(directory / name), metadata=mode, reserve=0) for name in names]
    afr = blame_mirror("mirror", bricks, self_heal_daemon=False, quorum_type="none")
    return volgraph.open(afr, seams=Seams(blocking=Pool(disk=disk or Unsynced())))


async def two_files(vol):
    for name, data in FILES.items():
        await write_in_place(vol, f"/d/{name}", data)


async def make_stale(directory, mode, work=two_files, names="ab", offline="b"):
    for name in names:
        (directory / name).mkdir(parents=True)
    async with opened(directory, mode, names) as vol:
        await vol.mkdir("/d")
    for name in offline:
        (directory / name).rename(directory / f"{name}-offline")
    async with opened(directory, mode, names) as vol:
        await work(vol)
    for name in offline:
        (directory / f"{name}-offline").rename(directory / name)


def on_disk(brick):
    def describe(path):
        st, xattrs = path.stat(), {key: os.getxattr(path, key) for key in os.listxattr(path) if key.startswith("user.")}
        return path.read_bytes(), st.st_mode, st.st_uid, st.st_gid, st.st_nlink, xattrs

    return {path.name: describe(path) for path in (brick / "d").iterdir()}


async def assert_heals_to(vol, directory, files):
    """Assert that a heal yields `files`, and leaves no lock, index entry, journal record or orphaned handle."""
    assert (await vol.heal()).clean
    assert (await vol.pending()).clean
    assert not (await vol.heal(verify=True)).healed
    for node in vol.graph.find(Posix):
        found = on_disk(directory / node.name)
        assert found == on_disk(directory / "a")
        assert {name: details[0] for name, details in found.items()} == files
        assert (node.locks.held, node.brick.marks.unchanged, node.brick.missed.files()) == (0, {}, [])
    assert not orphaned_handles(directory)


def orphaned_handles(directory):
    return [
        path for path in directory.glob("?/.glusterfs/??/??/*") if not path.is_symlink() and path.stat().st_nlink < 2
    ]


async def files_of_all_kinds(vol):
    for name in ("plain", "open to all", "read-only", "tagged", "given away", "set-id", "linked"):
        await write_in_place(vol, f"/d/{name}", name.encode())
    await vol.chmod("/d/open to all", 0o666)
    await vol.chmod("/d/read-only", 0o444)
    await vol.chmod("/d/set-id", 0o4755)
    await vol.setxattr("/d/tagged", "user.tag", b"blue")
    if not os.geteuid():
        await vol.chown("/d/given away", 1234, 5678)
    await vol.link("/d/linked", "/d/linked, too")
    await vol.write_bytes("/d/long", b"x" * 70_000)
    for name, size in (("empty", 0), ("holes", 50_000)):
        await write_in_place(vol, f"/d/{name}", b"")
        await vol.truncate(f"/d/{name}", size)
    for name in await vol.listdir("/d"):
        await vol.utime(f"/d/{name}", ns=(10**18, 10**18 + 123))


@each_mode
@pytest.mark.parametrize(("names", "offline"), [("ab", "b"), nightly("abc", "b"), ("abc", "bc")])
async def test_direct_copy_gives_same_result_as_heal_through_fops(
    tmp_path, monkeypatch, published, mode, names, offline
):
    async def healed(directory):
        await make_stale(directory, mode, files_of_all_kinds, names, offline)
        files = {name: details[0] for name, details in on_disk(directory / "a").items()}
        async with opened(directory, mode, names) as vol:
            report = await vol.heal()
            assert (await vol.pending()).clean
            assert {path.stat().st_mtime_ns for path in (directory / "b" / "d").iterdir()} == {10**18 + 123}
            found = on_disk(directory / "b")
            await assert_heals_to(vol, directory, files)
        return found, sorted((item.blamed, item.sources) for item in report.healed)

    direct = await healed(tmp_path / "quick")
    assert set(published) == {b"plain", b"open to all", b"read-only", b"tagged", b"given away", b"empty"}
    monkeypatch.setattr(Posix, "copy_session", lambda *_: None)
    assert direct == await healed(tmp_path / "by fops")


async def test_translator_above_brick_disables_direct_copy(tmp_path, published):
    await make_stale(tmp_path, "sidecar")
    a, b = (Posix(name, directory=str(tmp_path / name[0]), metadata="sidecar", reserve=0) for name in ("a", "b-disk"))
    afr = blame_mirror("mirror", [a, link := FaultyLink("b", [b])], self_heal_daemon=False, quorum_type="none")
    async with volgraph.open(afr, seams=Seams(blocking=Pool(disk=Unsynced()))) as vol:
        assert (await vol.heal()).clean
    assert on_disk(tmp_path / "a") == on_disk(tmp_path / "b")
    assert (published, link.received.count("mknod")) == ([], len(FILES))


def test_unprivileged_user_heals_files_without_owner_permissions(published, tmp_path):
    async def work(vol):
        await files_of_all_kinds(vol)
        await vol.chmod("/d/tagged", 0o444)
        await vol.chmod("/d/plain", 0)

    async def main(directory):
        await make_stale(directory, "sidecar", work)
        async with opened(directory, "sidecar") as vol:
            assert (await vol.heal()).clean
            await vol.chmod("/d/plain", 0o600)
        return on_disk(directory / "a") == on_disk(directory / "b") and b"read-only" in published

    anyio.run(main, tmp_path)  # loads modules that the ordinary user may not be able to read
    published.clear()
    with user_directory() as directory:
        assert run_unprivileged(lambda: str(anyio.run(main, directory))) == "True"


def hook_batch(monkeypatch, begins, ends):
    make, end = DirectCopy._make, DirectCopy.end

    async def making(self, *args):
        begins()
        return await make(self, *args)

    async def ending(self):
        await end(self)
        ends()

    monkeypatch.setattr(DirectCopy, "_make", making)
    monkeypatch.setattr(DirectCopy, "end", ending)


class FailingOneKind(Unsynced):
    """Counts only one kind of system call.

    Generation number updates interleave at any time, so a count of all calls would skip some.
    """

    def __init__(self, kind):
        super().__init__()
        self.kind, self.kinds = kind, set()

    def intercept(self, name, call, args, kwargs):
        if self._remaining >= 0:
            self.kinds.add(name)
        if name == self.kind:
            return super().intercept(name, call, args, kwargs)
        return self._track_fds(name, call(*args, **kwargs), args)


@each_mode
@pytest.mark.parametrize(("code", "done"), [soak(errno.ENOSPC, False), nightly(errno.EIO, True), (SHORT, False)])
async def test_direct_copy_recovers_from_failure_of_any_system_call(tmp_path, monkeypatch, mode, code, done):
    async def healed(kind, number):
        directory, disk, once = tmp_path / f"{kind}-{number}", FailingOneKind(kind), [number]
        await make_stale(directory, mode)
        async with opened(directory, mode, disk=disk) as vol:
            with monkeypatch.context() as patch:
                hook_batch(patch, lambda: once and disk.arm(once.pop(), code, done), disk.disarm)
                await vol.heal()
            disk.disarm()
            await assert_heals_to(vol, directory, FILES)
        assert not disk.open_fds
        return disk

    failed, kinds = set(), (await healed("none", 0)).kinds
    for kind in sorted(kinds & MAY_BE_SHORT if code == SHORT else kinds):
        for number in count():
            if not (await healed(kind, number)).failed:
                break
            failed.add(kind)
    assert failed >= ({"pread", "pwrite"} if code == SHORT else {"open", "pwrite", "link", "syncfs", "unlink"})


class HookedDisk(Unsynced):
    before = None

    def intercept(self, name, call, args, kwargs):
        if self.before is not None and name in CHANGING:
            self.before(name, args)
        return InterceptingDisk.intercept(self, name, call, args, kwargs)


async def heal_with(directory, mode, monkeypatch, before):
    """`before` is called ahead of each system call of the batch that may change a disk."""
    disk = HookedDisk()
    with monkeypatch.context() as patch:
        hook_batch(patch, lambda: setattr(disk, "before", before), lambda: setattr(disk, "before", None))
        async with opened(directory, mode, disk=disk) as vol:
            await vol.heal()


@pytest.mark.parametrize("mode", nightly_except(MODES, ci=["sidecar"]))
async def test_direct_copy_recovers_from_kill_before_any_system_call(tmp_path, monkeypatch, mode):
    directory, states = tmp_path / "disks", []
    monkeypatch.setattr(Disk, "file_id", lambda *_: "")  # each copy stands for the killed process's own directory

    def keep_state(name, args):
        states.append(tmp_path / str(len(states)))
        subprocess.run(["cp", "-a", directory, states[-1]], check=True)

    await make_stale(directory, mode)
    await heal_with(directory, mode, monkeypatch, keep_state)
    assert len(states) > 20
    for state in states:
        assert all(details[0] == FILES[name] for name, details in on_disk(state / "b").items())
        shutil.rmtree(directory)
        state.rename(directory)
        async with opened(directory, mode) as vol:
            await assert_heals_to(vol, directory, FILES)


@each_mode
async def test_flag_is_durable_before_link_and_data_before_clearing_blame(tmp_path, monkeypatch, mode):
    steps = []

    def note(name, args):
        if name in ("fsync", "syncfs"):
            steps.append(f"{name} {os.path.relpath(os.readlink(f'/proc/self/fd/{args[0]}'), tmp_path)}")
        elif name == "setxattr" and args[1].endswith("incomplete") and any(args[2]):
            steps.append("mark")
        elif name == "link" and args[1] in (b"f", b"g"):
            steps.append("name")
        elif name == "unlink":
            steps.append("clear blame")

    await make_stale(tmp_path, mode)
    await heal_with(tmp_path, mode, monkeypatch, note)
    mark = "mark" if mode == "xattr" else "fsync b/.glusterfs/volgraph.sidecar-wal"
    steps = [step for step in steps if step not in ("fsync a", "fsync b")]  # from generation number updates
    assert [*dict.fromkeys(steps)][:5] == [mark, "name", "syncfs b/.glusterfs", "clear blame", "syncfs a/.glusterfs"]
    assert "clear blame" in steps[steps.index("syncfs a/.glusterfs") :]  # the new copies lose their flags last


def hook_sync(monkeypatch, key, work):
    synced, once = DirectCopy._synced, [work]

    async def syncing(self, children, asked):
        if children and asked == key and once:
            await once.pop()()
        return await synced(self, children, asked)

    monkeypatch.setattr(DirectCopy, "_synced", syncing)


each_sync = pytest.mark.parametrize(
    ("mode", "key"), [("sidecar", XATTR_BARRIER_KEY), *((mode, BATCH_FSYNC_KEY) for mode in MODES)]
)


@each_sync
@pytest.mark.parametrize("is_refused", [False, True])
async def test_write_during_sync_is_kept_and_staleness_is_recorded(tmp_path, monkeypatch, mode, key, is_refused):
    def refuse(*args):
        raise OSError(errno.ENOSPC, "full")

    async def write():
        with monkeypatch.context() as patch:
            if is_refused:
                patch.setitem(vars(vol.graph.top.children[1]), "writev", refuse)
            await file.pwrite(b"FIRST", 0)
            await file.close()

    await make_stale(tmp_path, mode)
    async with opened(tmp_path, mode) as vol:
        vol.graph.top.children[1].go_down("offline")  # else the lookup would heal the file
        file = await vol.open("/d/f", "r+b")
        vol.graph.top.children[1].check_passed()
        await vol.graph.heard_from_all(10)
        hook_sync(monkeypatch, key, write)
        await vol.heal()
        assert file.closed
        assert (tmp_path / "b/d/f").read_bytes() == b"FIRST" or not (await vol.pending()).clean
        await assert_heals_to(vol, tmp_path, {**FILES, "f": b"FIRST"})


@each_mode
async def test_file_removed_during_sync_gets_no_pending_counters(tmp_path, monkeypatch, mode):
    """A sidecar database would never delete them."""

    async def remove():
        gfids.append(gfid_at(bricks[0], b"f"))
        for node in bricks:
            directory = node.lookup(Call(), Loc(parent=ROOT_GFID, name=b"d")).value.iatt.gfid
            await node.unlink(Call(), Loc(parent=directory, name=b"f"))

    await make_stale(tmp_path, mode)
    async with opened(tmp_path, mode) as vol:
        bricks, gfids = vol.graph.top.children, []
        hook_sync(monkeypatch, BATCH_FSYNC_KEY, remove)
        await assert_heals_to(vol, tmp_path, {"g": FILES["g"]})
        if mode == "sidecar":
            assert [node.brick.metadata.counters(*gfids, b"") for node in bricks] == [{}, {}]


@each_mode
async def test_second_healer_waits_for_lock_until_batch_ends(tmp_path, monkeypatch, mode):
    def lock(kind):
        a, domain = vol.graph.top.children[0], vol.graph.top.healing_domain
        return a.inodelk(Call(lk_owner=b"other"), domain, Loc(gfid_at(a, b"f")), LockCommand.WAIT, Flock(kind))

    async def request_lock():
        asked.append(lock(LockType.WRITE))
        assert not asked[0].settled

    await make_stale(tmp_path, mode)
    async with opened(tmp_path, mode) as vol:
        asked = []
        hook_sync(monkeypatch, BATCH_FSYNC_KEY, request_lock)
        assert (await vol.heal()).clean
        assert asked[0].settled
        await asked[0]
        lock(LockType.UNLOCK)
        await assert_heals_to(vol, tmp_path, FILES)


@each_sync
async def test_brick_that_went_offline_during_sync_is_healed_again(tmp_path, monkeypatch, mode, key):
    async def lose_the_bytes():
        vol.graph.top.children[1].go_down("offline")
        for path in tmp_path.glob("b/.glusterfs/??/??/*"):
            if not path.is_symlink():
                st = path.stat()
                path.write_bytes(bytes(st.st_size))
                os.utime(path, ns=(st.st_atime_ns, st.st_mtime_ns))
        vol.graph.top.children[1].check_passed()
        await vol.graph.heard_from_all(10)

    await make_stale(tmp_path, mode)
    async with opened(tmp_path, mode) as vol:
        hook_sync(monkeypatch, key, lose_the_bytes)
        await vol.heal()
        await assert_heals_to(vol, tmp_path, FILES)


@pytest.mark.both_loops
@each_sync
async def test_cancelled_direct_copy_leaves_no_lock_or_orphan(tmp_path, monkeypatch, mode, key):
    async def cancel():
        scope.cancel()
        await anyio.sleep(60)

    await make_stale(tmp_path, mode)
    async with opened(tmp_path, mode) as vol:
        hook_sync(monkeypatch, key, cancel)
        with anyio.CancelScope() as scope:
            await vol.heal()
        assert scope.cancelled_caught
        assert not orphaned_handles(tmp_path)
        await assert_heals_to(vol, tmp_path, FILES)


async def test_concurrent_out_of_band_file_is_not_overwritten(tmp_path, monkeypatch):
    async def write_out_of_band():
        (tmp_path / "b/d/f").write_bytes(b"by hand")

    await make_stale(tmp_path, "sidecar")
    async with opened(tmp_path, "sidecar") as vol:
        hook_sync(monkeypatch, XATTR_BARRIER_KEY, write_out_of_band)
        await vol.heal()
    assert {path.read_bytes() for path in tmp_path.glob("?/d/*")} == {b"by hand", *FILES.values()}


def gfid_at(node, name):
    directory = node.lookup(Call(), Loc(parent=ROOT_GFID, name=b"d")).value.iatt.gfid
    return node.lookup(Call(), Loc(parent=directory, name=name)).value.iatt.gfid


async def test_direct_copy_skips_gfid_created_by_another_healer(tmp_path, monkeypatch, published):
    async def make_it_empty():
        a, b = vol.graph.top.children
        await b.mknod(Call(xdata={"gfid-req": gfid_at(a, b"f")}), Loc(parent=ROOT_GFID, name=b"x"), 0o100644, 0, 0)

    await make_stale(tmp_path, "sidecar")
    async with opened(tmp_path, "sidecar") as vol:
        hook_sync(monkeypatch, XATTR_BARRIER_KEY, make_it_empty)
        await vol.heal()
    assert published == [b"g"]


@each_mode
async def test_direct_copy_skips_file_locked_by_client(tmp_path, monkeypatch, published, mode):
    def lock(kind):
        a = vol.graph.top.children[0]
        a.inodelk(Call(lk_owner=b"client"), "mirror", Loc(gfid_at(a, b"f")), LockCommand.SET, Flock(kind))

    await make_stale(tmp_path, mode)
    async with opened(tmp_path, mode) as vol:
        hook_batch(monkeypatch, lambda: lock(LockType.WRITE), lambda: lock(LockType.UNLOCK))
        await assert_heals_to(vol, tmp_path, FILES)
    assert published == [b"g"]


@each_mode
async def test_direct_copy_skips_file_with_stale_source(tmp_path, published, mode):
    async def work(vol):
        await two_files(vol)
        await vol.fsync("/d")
        async with vol.open("/d/f", "r+b") as file:
            vol.graph.top.children[0].go_down("offline")
            await file.write(b"FIRST")
        vol.graph.top.children[0].check_passed()

    await make_stale(tmp_path, mode, work, "abc")
    async with opened(tmp_path, mode, "abc") as vol:
        await assert_heals_to(vol, tmp_path, {**FILES, "f": b"FIRST"})
    assert published == [b"g"]
