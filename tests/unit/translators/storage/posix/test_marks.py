"""After a power loss, a posix brick of a strict mirror reports only the copies that it has marked as unverified."""

import errno
import os
import shutil
from collections import Counter
from contextlib import asynccontextmanager

import anyio
import attrs
import pytest

from tests.proofs.power_loss.failing_disk import HangingDisk, InterceptingDisk
from tests.support.clock import jump
from tests.support.cluster.marks import kill, lose_power_on_disk, release, unverified
from tests.support.storage.bricks import in_both_modes
from tests.support.storage.disk_faults import seams_with, until, wait_until_hung
from volgraph import Volume
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Gfid, Graph, Loc, fail
from volgraph.graph.runtime import seams
from volgraph.graph.xdata import AWAITED_KEY, MARKS_KEY, RELEASE_KEY, SEAL_KEY, SUSPECT_KEY
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Memory, Posix
from volgraph.translators.storage.memory import MemoryStore
from volgraph.translators.storage.posix.disk import open as opening
from volgraph.translators.storage.posix.disk.marks import BYTES, FILE_NAME, decode, encode
from volgraph.translators.storage.posix.disk.recovery import sweep
from volgraph.translators.storage.strict import marks
from volgraph.translators.storage.strict.marks import EVERY_PEER, Handover, pack_disks
from volgraph.translators.storage.strict.mode import Mode, ModeMarker

pytestmark = [pytest.mark.anyio, pytest.mark.linux]
HEALER = Call(pid=-1)
NAMES = "old", "quiet", "other"


class MarksDisk(InterceptingDisk):
    """Counts the system calls on the file of marks, and fails those in `failing`."""

    def __init__(self):
        self.calls, self.listed, self.failing = Counter(), 0, {}

    def intercept(self, name, call, args, kwargs):
        self.listed += name == "scandir"
        if args and isinstance(args[0], int) and os.readlink(b"/proc/self/fd/%d" % args[0]).endswith(FILE_NAME):
            self.calls[name] += 1
            if name in self.failing:
                raise fail(self.failing[name])
        return call(*args, **kwargs)


@attrs.define
class Site:
    """A strict mirror of two memory bricks and a posix brick, whose files have passed a clean stop."""

    directory: object
    disk: InterceptingDisk = attrs.Factory(MarksDisk)
    options: dict = attrs.Factory(dict)
    stores: list = attrs.Factory(lambda: [MemoryStore(), MemoryStore()])
    gfids: dict = attrs.Factory(lambda: {"/": ROOT_GFID})

    def posix(self):
        return Posix("c", directory=self.directory, reserve="0", health_check_interval=0, **self.options)

    @asynccontextmanager
    async def opened(self):
        bricks = [Memory(name, store=store) for name, store in zip("ab", self.stores, strict=True)]
        mirror = Afr.recommended("m", [*bricks, brick := self.posix()], self_heal_daemon=False)
        async with Graph(mirror, seams_with(self.disk)) as graph:
            await graph.heard_from_all(5)
            yield Volume(graph), brick

    @asynccontextmanager
    async def until_power_loss(self):
        async with self.opened() as (vol, brick):
            yield vol, brick
            await vol.graph.top.rest()
            kill(brick)
        lose_power_on_disk(self.directory)

    async def fill(self, names=NAMES):
        async with self.opened() as (vol, _):
            for name in names:
                await self.write(vol, name)
        return self

    async def write(self, vol, name):
        await write_in_place(vol, f"/{name}", b"data")
        self.gfids[name] = (await vol.graph.top.lookup(Call(), Loc(parent=ROOT_GFID, name=name.encode()))).iatt.gfid

    async def unverified(self):
        async with Graph(brick := self.posix(), seams_with(self.disk)):
            found = await unverified(brick)
        return {name for name, gfid in self.gfids.items() if gfid in found}

    async def awaited(self):
        async with Graph(brick := self.posix()):
            return await ask(brick, AWAITED_KEY)


ALL = {"/", *NAMES}


@pytest.fixture(autouse=True)
def distinct_words(monkeypatch):
    """Give each new gfid a word of its own."""
    words, new_gfid = iter(range(1, 1 << 16)), seams.Seams.new_gfid
    monkeypatch.setattr(seams.Seams, "new_gfid", lambda self: Gfid(next(words).to_bytes(2, "big") + new_gfid(self)[2:]))


@pytest.fixture
def site(tmp_path):
    (tmp_path / "c").mkdir()
    return Site(tmp_path / "c")


async def checkpoints(vol, brick):
    await vol.graph.top.rest()
    release(brick.brick.recent)
    await brick._checkpoint()
    await brick._checkpoint()


async def ask(brick, key, value=1, call=HEALER):
    return ((await brick.lookup(call.with_xdata({key: value}), ROOT_LOC)).xdata or {}).get(key)


# --- what is marked ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
@in_both_modes
@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_only_changed_copies_are_unverified(site, mode, io_mode):
    site.options = {"metadata": mode, "io_mode": io_mode}
    await site.fill()
    async with site.until_power_loss() as (vol, brick):
        await site.write(vol, "quiet")
        await checkpoints(vol, brick)
        await site.write(vol, "old")
        await site.write(vol, "new")

    assert await site.unverified() == {"/", "old", "new"}


async def test_repair_without_dirty_flag_marks_its_copy(site):
    await site.fill()
    async with site.until_power_loss() as (_, brick):
        await brick.writev(HEALER, Fd(site.gfids["old"]), b"data", 0)

    assert await site.unverified() == {"/", "old"}


async def test_sidecar_marks_what_the_sweep_destroys_with_one_sync(site):
    site.options = {"metadata": "sidecar"}
    await site.fill()
    async with site.until_power_loss() as (vol, _):
        for name in "old", "other":
            await vol.unlink(f"/{name}")
        await vol.heal()
    marks = decode((site.directory / ".glusterfs" / FILE_NAME.decode()).read_bytes())

    assert marks.keys() == {int.from_bytes(site.gfids[name][:2], "big") for name in ("old", "other")}
    assert site.disk.calls["fdatasync"] == 1


async def test_scrub_marks_nothing(site):
    await site.fill()
    async with site.until_power_loss() as (vol, _):
        await vol.heal(verify=True)

    assert await site.unverified() == {"/"}


async def test_marks_outlast_restarts_and_checkpoints_until_the_brick_is_trusted(site):
    await site.fill()
    async with site.until_power_loss() as (vol, _):
        await site.write(vol, "old")
    async with site.until_power_loss() as (vol, brick):
        await checkpoints(vol, brick)
    assert await site.unverified() == await site.unverified() == {"/", "old"}

    async with site.until_power_loss() as (vol, brick):
        await vol.heal()
        await checkpoints(vol, brick)
    assert await site.unverified() == {"/"}


async def test_listing_and_sweep_of_marked_copies_skip_other_handles(site):
    await site.fill([*NAMES, *map(str, range(30))])
    async with site.until_power_loss() as (vol, _):
        await site.write(vol, "old")
    async with Graph(brick := site.posix(), seams_with(site.disk)):
        await until(lambda: brick.brick.owner.swept)
        site.disk.listed, brick.brick.recent.are_swept = 0, False
        assert await unverified(brick) == {ROOT_GFID, site.gfids["old"]}
        next(_ for _ in sweep(brick.brick) if brick.brick.recent.are_swept)

    assert site.disk.listed < 10


def test_stored_format_is_stable():
    data = encode({0x0102: 1 << 3})

    assert (len(data), data[0x0102 * 8 :][:8].hex(), data.count(0xFF)) == (512 << 10, "ff" * 7 + "f7", BYTES - 1)
    assert decode(data) == {0x0102: 1 << 3}
    assert decode(data[:-1]) is None


# --- checkpoints ------------------------------------------------------------------------------------------------------


@pytest.mark.virtual_time(autojump=False)
async def test_checkpoint_runs_once_a_minute_if_it_can_unmark(site):
    await site.fill()
    async with site.opened() as (vol, brick):
        await site.write(vol, "old")
        await vol.graph.top.rest()
        syncs = []
        for _ in range(8):
            jump(marks.CHECKPOINT_SECONDS / 2)
            await anyio.wait_all_tasks_blocked()
            await brick._checkpoints.idle()
            await anyio.wait_all_tasks_blocked()
            syncs.append(site.disk.calls["syncfs"])

    assert syncs == [0, 0, 0, 1, 1, 1, 1, 1]


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_calls_continue_and_keep_their_marks_while_a_checkpoint_syncs(site, io_mode):
    site.disk, site.options = HangingDisk(site.directory), {"io_mode": io_mode}
    await site.fill()
    async with site.until_power_loss() as (vol, brick), anyio.create_task_group() as tasks:
        for name in "old", "quiet":
            await site.write(vol, name)
        with site.disk.hanging("syncfs"):
            tasks.start_soon(checkpoints, vol, brick)
            await wait_until_hung(site.disk)
            for name in "old", "new":
                await site.write(vol, name)

    assert await site.unverified() == {"/", "old", "new"}


# --- falling back to a full comparison --------------------------------------------------------------------------------


@pytest.mark.parametrize(("call", "code"), [("pwrite", errno.ENOSPC), ("fdatasync", errno.EIO)])
async def test_change_succeeds_if_its_mark_fails(site, call, code):
    await site.fill()
    async with site.until_power_loss() as (vol, _):
        site.disk.failing = {call: code}
        await write_in_place(vol, "/old", b"newer")

    assert (site.directory / "old").read_bytes() == b"newer"
    assert await site.unverified() == ALL


async def test_marks_resume_once_the_disk_has_space(site):
    await site.fill()
    async with site.until_power_loss() as (vol, brick):
        site.disk.failing = {"pwrite": errno.ENOSPC}
        await site.write(vol, "quiet")
        await checkpoints(vol, brick)
        site.disk.failing = {}
        await checkpoints(vol, brick)
        await site.write(vol, "old")

    assert await site.unverified() == {"/", "old"}


async def test_copy_is_not_changed_if_the_marks_cannot_be_voided_either(site):
    await site.fill()
    async with site.opened() as (vol, _):
        site.disk.failing = dict.fromkeys(("pwrite", "ftruncate"), errno.EIO)
        await write_in_place(vol, "/old", b"newer")

    assert (site.directory / "old").read_bytes() == b"data"


async def test_failed_checkpoint_marks_everything_until_the_next_start(site):
    await site.fill()
    async with site.until_power_loss() as (vol, brick):
        await site.write(vol, "old")
        site.disk.failing = {"syncfs": errno.EIO}
        await checkpoints(vol, brick)
        site.disk.failing = {}
        await checkpoints(vol, brick)

    assert await site.unverified() == ALL


def without_line(site, monkeypatch):
    record = site.directory / ".glusterfs/volgraph.owner"
    record.write_text(record.read_text().replace("recent-2 1\n", ""))


def without_file(site, monkeypatch):
    (site.directory / ".glusterfs" / FILE_NAME.decode()).unlink()


def copied(site, monkeypatch):
    record = site.directory / ".glusterfs/volgraph.owner"
    shutil.copy(record, record.with_suffix(".copy")).replace(record)


def rolled_back(site, monkeypatch):
    (site.directory / ".glusterfs/health_check").unlink()


def with_option(site, monkeypatch):
    site.options["compare_after_crash"] = "all"


def without_handles(site, monkeypatch):
    monkeypatch.setattr(opening, "_links_work", lambda *_: False)


def over_fuse(site, monkeypatch):
    monkeypatch.setattr("volgraph.translators.storage.posix.lifecycle.may_hang", lambda *_: True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "cause", [without_line, without_file, copied, rolled_back, with_option, without_handles, over_fuse]
)
async def test_marks_are_not_believed(site, cause, monkeypatch):
    site.options = {"metadata": "sidecar"}
    await site.fill()
    async with site.until_power_loss() as (_, brick):
        await brick.check_health()
    cause(site, monkeypatch)

    assert await site.unverified() == ALL
    monkeypatch.undo()
    site.options = {}
    assert await site.unverified() == ALL


async def test_conversion_ends_the_marks(site):
    await site.fill()
    async with site.until_power_loss() as (vol, brick):
        await brick.setxattr(HEALER, ROOT_LOC, ModeMarker(Mode.CONVERTING, "m").xattrs)
        await checkpoints(vol, brick)
        await brick.setxattr(HEALER, ROOT_LOC, ModeMarker(Mode.STRICT, "m").xattrs)

    assert await site.unverified() == ALL


# --- the marks that peers need ----------------------------------------------------------------------------------------

ONE, OTHER = b"1" * 16, b"2" * 16


def marks_for(gfid):
    return gfid[:2] + (1 << gfid[15] % 64).to_bytes(8)


async def test_marks_outlast_checkpoints_and_restarts_until_they_are_released(site):
    await site.fill()
    async with Graph(brick := site.posix()):
        await brick.writev(HEALER, Fd(site.gfids["old"]), b"data", 0)
        await ask(brick, SEAL_KEY, b"first")
        await brick._checkpoint()
        await brick._checkpoint()
    async with Graph(brick := site.posix()):
        await ask(brick, RELEASE_KEY, b"first")
        assert await ask(brick, MARKS_KEY) == marks_for(site.gfids["old"])

        await ask(brick, SEAL_KEY, b"second")
        await brick.writev(HEALER, Fd(site.gfids["quiet"]), b"data", 0)
        await ask(brick, RELEASE_KEY, b"second")
        assert await ask(brick, MARKS_KEY) == marks_for(site.gfids["quiet"])


async def test_trusted_brick_awaits_a_peer_until_its_marks_are_compared(site):
    await site.fill()
    async with site.until_power_loss():
        pass
    assert await site.awaited() == pack_disks(EVERY_PEER)
    async with Graph(brick := site.posix()):
        await ask(brick, AWAITED_KEY, Handover(frozenset([OTHER]), b"").pack())
        await brick.setxattr(HEALER, ROOT_LOC, {SUSPECT_KEY: b"0" + OTHER})
    async with Graph(brick := site.posix()):
        assert (brick.suspect, await ask(brick, AWAITED_KEY)) == (False, OTHER)
        assert await ask(brick, AWAITED_KEY, Handover(frozenset([ONE]), marks_for(site.gfids["old"])).pack()) is None
        assert await unverified(brick) == {site.gfids["old"]}
        with pytest.raises(BlockingIOError):
            await brick.setxattr(HEALER, ROOT_LOC, {SUSPECT_KEY: b"0" + OTHER})
        kill(brick)

    assert await site.awaited() == OTHER


@pytest.mark.parametrize("marks", [None, b"torn"])
async def test_peer_without_valid_marks_makes_everything_unverified(site, marks):
    await site.fill()
    async with site.until_power_loss():
        pass
    async with Graph(brick := site.posix()):
        await ask(brick, AWAITED_KEY, Handover(frozenset(), marks).pack())

        assert await unverified(brick) == set(site.gfids.values())


async def test_application_cannot_read_or_change_the_marks(site):
    await site.fill()
    async with site.until_power_loss():
        pass
    async with Graph(brick := site.posix()):
        assert await ask(brick, MARKS_KEY, call=Call()) is None
        await ask(brick, AWAITED_KEY, Handover(frozenset(), b"").pack(), Call())

        assert await ask(brick, AWAITED_KEY) == pack_disks(EVERY_PEER)


async def test_probe_does_not_trust_a_brick_that_is_suspect_from_its_next_start(site):
    await site.fill()
    async with site.opened() as (vol, brick):
        brick.brick.owner.distrust()
        vol.graph.top.monitor.probe(2)
        await vol.heal()
    async with Graph(brick := site.posix()):
        assert brick.suspect
