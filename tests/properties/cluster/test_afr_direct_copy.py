"""Small files that a local disk lacks are copied from brick to brick. The disks end as after a heal by fops, whatever
fails or changes meanwhile."""

import errno
import os
import shutil
import subprocess
from itertools import count

import anyio
import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import SHORT, FailingDisk, SickDisk
from tests.support.cluster.bench import Switch
from tests.support.storage.bricks import MODES
from tests.support.storage.ordinary_user import in_a_process_of_its_own, users_folder
from volgraph.graph import ROOT_GFID, Call, Flock, Loc, LockCommand, LockType, Seams
from volgraph.graph.runtime.seams import Pool
from volgraph.graph.xdata import BATCH_FSYNC_KEY, XATTR_BARRIER_KEY
from volgraph.translators import Afr, Posix
from volgraph.translators.cluster.afr.heal import batch
from volgraph.translators.cluster.afr.heal.batch import DirectCopy
from volgraph.translators.storage.posix.direct_copy import PosixCopySession

pytestmark = pytest.mark.anyio
each_mode = pytest.mark.parametrize("mode", MODES)

FILES = {"f": b"first", "g": b"second" * 999}
CHANGING = {"open", "link", "unlink", "pwrite", "setxattr", "utime", "fsync", "syncfs"}


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture(autouse=True)
def named(monkeypatch):
    """The names that were made from brick to brick. However few they are, that way is taken."""
    names, publish = [], PosixCopySession.publish

    def publishing(session, gfid):
        place, _ = session._staged[gfid]
        publish(session, gfid)
        names.append(place.name)

    monkeypatch.setattr(batch, "SYNCED_MIN", 1)
    monkeypatch.setattr(PosixCopySession, "publish", publishing)
    return names


class Unsynced(FailingDisk):
    """No power is lost here, and hundreds of real syncs would slow down the tests beside these."""

    def fsync(self, fd):
        pass

    syncfs = fdatasync = fsync


def opened(folder, mode, names="ab", disk=None):
    bricks = [Posix(name, directory=str(folder / name), metadata=mode, reserve=0) for name in names]
    afr = Afr("mirror", bricks, self_heal_daemon=False, quorum_type="none")
    return volgraph.open(afr, seams=Seams(blocking=Pool(disk=disk or Unsynced())))


async def two_files(vol):
    for name, data in FILES.items():
        await vol.write_bytes(f"/d/{name}", data)


async def missed(folder, mode, work=two_files, names="ab", away="b"):
    for name in names:
        (folder / name).mkdir(parents=True)
    async with opened(folder, mode, names) as vol:
        await vol.mkdir("/d")
    for name in away:
        (folder / name).rename(folder / f"{name}-away")
    async with opened(folder, mode, names) as vol:
        await work(vol)
    for name in away:
        (folder / f"{name}-away").rename(folder / name)


def on_disk(brick):
    def told(path):
        st, xattrs = path.stat(), {key: os.getxattr(path, key) for key in os.listxattr(path) if key.startswith("user.")}
        return path.read_bytes(), st.st_mode, st.st_uid, st.st_gid, st.st_nlink, xattrs

    return {path.name: told(path) for path in (brick / "d").iterdir()}


async def heals_to(vol, folder, files):
    """Nothing else is left either: no lock, no entry of an index or a record, no file without a name."""
    assert (await vol.heal()).clean
    assert (await vol.pending()).clean
    assert not (await vol.heal(verify=True)).healed
    for node in vol.graph.find(Posix):
        found = on_disk(folder / node.name)
        assert found == on_disk(folder / "a")
        assert {name: told[0] for name, told in found.items()} == files
        assert (node.locks.held, node.brick.marks.unchanged, node.brick.missed.files()) == (0, {}, [])
    assert not without_name(folder)


def without_name(folder):
    return [path for path in folder.glob("?/.glusterfs/??/??/*") if not path.is_symlink() and path.stat().st_nlink < 2]


async def files_of_all_kinds(vol):
    for name in ("plain", "open to all", "read-only", "tagged", "given away", "set-id", "linked"):
        await vol.write_bytes(f"/d/{name}", name.encode())
    await vol.chmod("/d/open to all", 0o666)
    await vol.chmod("/d/read-only", 0o444)
    await vol.chmod("/d/set-id", 0o4755)
    await vol.setxattr("/d/tagged", "user.tag", b"blue")
    if not os.geteuid():
        await vol.chown("/d/given away", 1234, 5678)
    await vol.link("/d/linked", "/d/linked, too")
    await vol.write_bytes("/d/long", b"x" * 70_000)
    for name, size in (("empty", 0), ("holes", 50_000)):
        await vol.write_bytes(f"/d/{name}", b"")
        await vol.truncate(f"/d/{name}", size)
    for name in await vol.listdir("/d"):
        await vol.utime(f"/d/{name}", ns=(10**18, 10**18 + 123))


@each_mode
@pytest.mark.parametrize(("names", "away"), [("ab", "b"), ("abc", "b"), ("abc", "bc")])
async def test_disks_and_report_are_those_of_a_heal_by_fops(tmp_path, monkeypatch, named, mode, names, away):
    async def healed(folder):
        await missed(folder, mode, files_of_all_kinds, names, away)
        files = {name: told[0] for name, told in on_disk(folder / "a").items()}
        async with opened(folder, mode, names) as vol:
            report = await vol.heal()
            assert (await vol.pending()).clean
            assert {path.stat().st_mtime_ns for path in (folder / "b" / "d").iterdir()} == {10**18 + 123}
            found = on_disk(folder / "b")
            await heals_to(vol, folder, files)
        return found, sorted((item.blamed, item.sources) for item in report.healed)

    quick = await healed(tmp_path / "quick")
    assert set(named) == {b"plain", b"open to all", b"read-only", b"tagged", b"given away", b"empty"}
    monkeypatch.setattr(Posix, "copy_session", lambda *_: None)
    assert quick == await healed(tmp_path / "by fops")


async def test_a_translator_above_a_brick_sees_the_files_that_are_copied(tmp_path, named):
    await missed(tmp_path, "sidecar")
    a, b = (Posix(name, directory=str(tmp_path / name[0]), metadata="sidecar", reserve=0) for name in ("a", "b-disk"))
    afr = Afr("mirror", [a, switch := Switch("b", [b])], self_heal_daemon=False, quorum_type="none")
    async with volgraph.open(afr, seams=Seams(blocking=Pool(disk=Unsynced()))) as vol:
        assert (await vol.heal()).clean
    assert on_disk(tmp_path / "a") == on_disk(tmp_path / "b")
    assert (named, switch.seen.count("mknod")) == ([], len(FILES))


def test_an_ordinary_user_heals_files_that_are_closed_to_their_owner(named, tmp_path):
    async def work(vol):
        await files_of_all_kinds(vol)
        await vol.chmod("/d/tagged", 0o444)
        await vol.chmod("/d/plain", 0)

    async def main(folder):
        await missed(folder, "sidecar", work)
        async with opened(folder, "sidecar") as vol:
            assert (await vol.heal()).clean
            await vol.chmod("/d/plain", 0o600)
        return on_disk(folder / "a") == on_disk(folder / "b") and b"read-only" in named

    anyio.run(main, tmp_path)  # loads modules that the ordinary user may not be able to read
    named.clear()
    with users_folder() as folder:
        assert in_a_process_of_its_own(lambda: str(anyio.run(main, folder))) == "True"


def within_the_batch(monkeypatch, begins, ends):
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
    """Counts only the calls of one name. Those of a milestone come between the others at any time, so a count of all
    calls would pass some by."""

    def __init__(self, kind):
        super().__init__()
        self.kind, self.kinds = kind, set()

    def called(self, name, call, args, more):
        if self._left >= 0:
            self.kinds.add(name)
        if name == self.kind:
            return super().called(name, call, args, more)
        return self._made(name, call(*args, **more), args)


@each_mode
@pytest.mark.parametrize(("code", "done"), [(errno.ENOSPC, False), (errno.EIO, True), (SHORT, False)])
async def test_each_system_call_may_fail(tmp_path, monkeypatch, mode, code, done):
    async def healed(kind, number):
        folder, disk, once = tmp_path / f"{kind}-{number}", FailingOneKind(kind), [number]
        await missed(folder, mode)
        async with opened(folder, mode, disk=disk) as vol:
            with monkeypatch.context() as patch:
                within_the_batch(patch, lambda: once and disk.arm(once.pop(), code, done), disk.disarm)
                await vol.heal()
            disk.disarm()
            await heals_to(vol, folder, FILES)
        assert not disk.open_now
        return disk

    failed = set()
    for kind in sorted((await healed("none", 0)).kinds):
        for number in count():
            if not (await healed(kind, number)).failed:
                break
            failed.add(kind)
    assert failed >= ({"pread", "pwrite"} if code == SHORT else {"open", "pwrite", "link", "syncfs", "unlink"})


class Noting(Unsynced):
    before = None

    def called(self, name, call, args, more):
        if self.before is not None and name in CHANGING:
            self.before(name, args)
        return SickDisk.called(self, name, call, args, more)


async def heal_with(folder, mode, monkeypatch, before):
    """`before` is called ahead of each system call of the batch that may change a disk."""
    disk = Noting()
    with monkeypatch.context() as patch:
        within_the_batch(patch, lambda: setattr(disk, "before", before), lambda: setattr(disk, "before", None))
        async with opened(folder, mode, disk=disk) as vol:
            await vol.heal()


@each_mode
async def test_the_healer_may_be_killed_before_each_system_call(tmp_path, monkeypatch, mode):
    folder, states = tmp_path / "disks", []

    def keep_state(name, args):
        states.append(tmp_path / str(len(states)))
        subprocess.run(["cp", "-a", folder, states[-1]], check=True)

    await missed(folder, mode)
    await heal_with(folder, mode, monkeypatch, keep_state)
    assert len(states) > 20
    for state in states:
        assert all(told[0] == FILES[name] for name, told in on_disk(state / "b").items())
        shutil.rmtree(folder)
        state.rename(folder)
        async with opened(folder, mode) as vol:
            await heals_to(vol, folder, FILES)


@each_mode
async def test_the_mark_is_safe_before_the_name_and_the_bytes_before_the_blame_goes(tmp_path, monkeypatch, mode):
    steps = []

    def note(name, args):
        if name in ("fsync", "syncfs"):
            steps.append(f"{name} {os.path.relpath(os.readlink(f'/proc/self/fd/{args[0]}'), tmp_path)}")
        elif name == "setxattr" and args[1].endswith("incomplete") and any(args[2]):
            steps.append("mark")
        elif name == "link" and args[1] in (b"f", b"g"):
            steps.append("name")
        elif name == "unlink":
            steps.append("absolve")

    await missed(tmp_path, mode)
    await heal_with(tmp_path, mode, monkeypatch, note)
    mark = "mark" if mode == "xattr" else "fsync b/.glusterfs/volgraph.sidecar-wal"
    steps = [step for step in steps if step not in ("fsync a", "fsync b")]  # a milestone syncs the roots at any time
    assert [*dict.fromkeys(steps)][:5] == [mark, "name", "syncfs b/.glusterfs", "absolve", "syncfs a/.glusterfs"]
    assert "absolve" in steps[steps.index("syncfs a/.glusterfs") :]  # the new copies lose their flags last


def during_the_sync(monkeypatch, key, work):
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
async def test_a_write_during_a_sync_is_kept_and_no_old_bytes_are_read(tmp_path, monkeypatch, mode, key, is_refused):
    def refuse(*args):
        raise OSError(errno.ENOSPC, "full")

    async def write():
        with monkeypatch.context() as patch:
            if is_refused:
                patch.setitem(vars(vol.graph.top.children[1]), "writev", refuse)
            await file.pwrite(b"FIRST", 0)
            await file.close()

    await missed(tmp_path, mode)
    async with opened(tmp_path, mode) as vol:
        vol.graph.top.children[1].go_down("away")  # else the lookup would heal the file
        file = await vol.open("/d/f", "r+b")
        vol.graph.top.children[1].check_passed()
        await vol.graph.heard_from_all(10)
        during_the_sync(monkeypatch, key, write)
        await vol.heal()
        assert file.closed
        assert (tmp_path / "b/d/f").read_bytes() == b"FIRST" or not (await vol.pending()).clean
        await heals_to(vol, tmp_path, {**FILES, "f": b"FIRST"})


@each_mode
async def test_a_file_that_is_removed_during_the_sync_gets_no_marks(tmp_path, monkeypatch, mode):
    """A sidecar would keep them for ever."""

    async def remove():
        gfids.append(gfid_at(bricks[0], b"f"))
        for node in bricks:
            folder = node.lookup(Call(), Loc(parent=ROOT_GFID, name=b"d")).value.iatt.gfid
            await node.unlink(Call(), Loc(parent=folder, name=b"f"))

    await missed(tmp_path, mode)
    async with opened(tmp_path, mode) as vol:
        bricks, gfids = vol.graph.top.children, []
        during_the_sync(monkeypatch, BATCH_FSYNC_KEY, remove)
        await heals_to(vol, tmp_path, {"g": FILES["g"]})
        if mode == "sidecar":
            assert [node.brick.metadata.counters(*gfids, b"") for node in bricks] == [{}, {}]


@each_mode
async def test_another_healer_waits_for_a_file_until_the_batch_ends(tmp_path, monkeypatch, mode):
    def lock(kind):
        a, domain = vol.graph.top.children[0], vol.graph.top.healing_domain
        return a.inodelk(Call(lk_owner=b"other"), domain, Loc(gfid_at(a, b"f")), LockCommand.WAIT, Flock(kind))

    async def ask():
        asked.append(lock(LockType.WRITE))
        assert not asked[0].settled

    await missed(tmp_path, mode)
    async with opened(tmp_path, mode) as vol:
        asked = []
        during_the_sync(monkeypatch, BATCH_FSYNC_KEY, ask)
        assert (await vol.heal()).clean
        assert asked[0].settled
        await asked[0]
        lock(LockType.UNLOCK)
        await heals_to(vol, tmp_path, FILES)


@each_sync
async def test_a_disk_that_was_away_during_a_sync_is_not_believed(tmp_path, monkeypatch, mode, key):
    async def lose_the_bytes():
        vol.graph.top.children[1].go_down("away")
        for path in tmp_path.glob("b/.glusterfs/??/??/*"):
            if not path.is_symlink():
                st = path.stat()
                path.write_bytes(bytes(st.st_size))
                os.utime(path, ns=(st.st_atime_ns, st.st_mtime_ns))
        vol.graph.top.children[1].check_passed()
        await vol.graph.heard_from_all(10)

    await missed(tmp_path, mode)
    async with opened(tmp_path, mode) as vol:
        during_the_sync(monkeypatch, key, lose_the_bytes)
        await vol.heal()
        await heals_to(vol, tmp_path, FILES)


@pytest.mark.both_loops
@each_sync
async def test_a_cancelled_heal_leaves_no_lock(tmp_path, monkeypatch, mode, key):
    async def cancel():
        scope.cancel()
        await anyio.sleep(60)

    await missed(tmp_path, mode)
    async with opened(tmp_path, mode) as vol:
        during_the_sync(monkeypatch, key, cancel)
        with anyio.CancelScope() as scope:
            await vol.heal()
        assert scope.cancelled_caught
        assert not without_name(tmp_path)
        await heals_to(vol, tmp_path, FILES)


async def test_a_file_that_a_person_puts_at_the_name_meanwhile_is_not_lost(tmp_path, monkeypatch):
    async def by_hand():
        (tmp_path / "b/d/f").write_bytes(b"by hand")

    await missed(tmp_path, "sidecar")
    async with opened(tmp_path, "sidecar") as vol:
        during_the_sync(monkeypatch, XATTR_BARRIER_KEY, by_hand)
        await vol.heal()
    assert {path.read_bytes() for path in tmp_path.glob("?/d/*")} == {b"by hand", *FILES.values()}


def gfid_at(node, name):
    folder = node.lookup(Call(), Loc(parent=ROOT_GFID, name=b"d")).value.iatt.gfid
    return node.lookup(Call(), Loc(parent=folder, name=name)).value.iatt.gfid


async def test_what_another_healer_has_made_of_the_gfid_meanwhile_gets_no_name_here(tmp_path, monkeypatch, named):
    async def make_it_empty():
        a, b = vol.graph.top.children
        await b.mknod(Call(xdata={"gfid-req": gfid_at(a, b"f")}), Loc(parent=ROOT_GFID, name=b"x"), 0o100644, 0, 0)

    await missed(tmp_path, "sidecar")
    async with opened(tmp_path, "sidecar") as vol:
        during_the_sync(monkeypatch, XATTR_BARRIER_KEY, make_it_empty)
        await vol.heal()
    assert named == [b"g"]


@each_mode
async def test_a_file_that_a_client_has_locked_is_left_out(tmp_path, monkeypatch, named, mode):
    def lock(kind):
        a = vol.graph.top.children[0]
        a.inodelk(Call(lk_owner=b"client"), "mirror", Loc(gfid_at(a, b"f")), LockCommand.SET, Flock(kind))

    await missed(tmp_path, mode)
    async with opened(tmp_path, mode) as vol:
        within_the_batch(monkeypatch, lambda: lock(LockType.WRITE), lambda: lock(LockType.UNLOCK))
        await heals_to(vol, tmp_path, FILES)
    assert named == [b"g"]


@each_mode
async def test_a_file_is_not_copied_from_a_disk_that_has_missed_a_write(tmp_path, named, mode):
    async def work(vol):
        await two_files(vol)
        await vol.fsync("/d")
        async with vol.open("/d/f", "r+b") as file:
            vol.graph.top.children[0].go_down("away")
            await file.write(b"FIRST")
        vol.graph.top.children[0].check_passed()

    await missed(tmp_path, mode, work, "abc")
    async with opened(tmp_path, mode, "abc") as vol:
        await heals_to(vol, tmp_path, {**FILES, "f": b"FIRST"})
    assert named == [b"g"]
