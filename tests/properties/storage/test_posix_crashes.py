"""storage/posix: a process that is killed, what the sweep after it finds, and what a sync brings to the disk."""

import errno
import os
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import anyio
import anyio.lowlevel
import pytest

from tests.proofs.power_loss.killed import kill_rounds
from tests.proofs.power_loss.session import Session, gfid_of, opened
from tests.proofs.power_loss.states import scratch_folder
from tests.support.cases import soak
from tests.support.storage.bricks import Hand, fails, in_both_modes, running
from tests.support.storage.crashes import Watched, killed, seams_on
from tests.support.storage.ordinary_user import IN_MEMORY, in_a_process_of_its_own, users_folder
from tests.support.waiting import until
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Loc, Xdata
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.xdata import SYNC_DIR_ONLY_KEY
from volgraph.translators.storage.changelog import XATTROP_INDEX_GFID
from volgraph.translators.storage.posix.disk import handles
from volgraph.translators.storage.posix.disk.handles import UnsyncedHandles
from volgraph.translators.storage.posix.disk.recovery import sweep

ONE = b"\0\0\0\1" * 3


# --- killed for real --------------------------------------------------------------------------------------------------


@pytest.fixture
def scratch() -> Iterator[str]:
    with tempfile.TemporaryDirectory(dir=scratch_folder()) as folder:
        yield folder


@in_both_modes
@pytest.mark.parametrize(("kills", "seed"), [(20, 1), soak(500, None)])
def test_a_process_that_is_killed_leaves_each_fop_done_or_undone(
    mode: str, kills: int, seed: int | None, scratch: str, record_property: Callable[[str, object], None]
) -> None:
    seed = seed or int.from_bytes(os.urandom(4), "big")
    report = kill_rounds(mode, scratch, seed, kills)
    record_property("killed bricks", f"{mode}, seed {seed}: {report}")
    assert not report.violations, "\n".join(map(str, report.violations))


# --- the sweep --------------------------------------------------------------------------------------------------------


async def with_orphans(hand: Hand) -> list[Gfid]:
    """What a crash may leave: a handle whose file has no name, and one whose directory is missing."""
    file, folder = await hand.file(b"f", b"x"), await hand.dir(b"d")
    os.unlink(hand.directory / "f")
    os.rmdir(hand.directory / "d")
    return [file, folder]


@pytest.mark.anyio
@in_both_modes
@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_after_a_crash_handles_without_a_name_are_removed_while_the_brick_works(
    tmp_path: Path, mode: str, io_mode: str
) -> None:
    async with running(tmp_path, mode) as hand:
        orphans = await with_orphans(hand)
        kept = await hand.file(b"kept", b"y")
    killed(tmp_path)
    async with running(tmp_path, mode, io_mode=io_mode) as hand:
        assert await hand.read(kept) == b"y"
        await until(lambda: hand.brick.brick.owner.swept)
        assert [os.path.lexists(hand.handle(gfid)) for gfid in (*orphans, kept)] == [False, False, True]
    with opened(str(tmp_path), mode, Disk()) as brick:
        assert brick.brick.metadata.gfids(Gfid(), 10) == ([kept] if mode == "sidecar" else [])


@pytest.mark.anyio
@in_both_modes
async def test_a_sweep_that_the_end_of_the_brick_cuts_off_is_made_at_the_next_start(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as hand:
        orphans = await with_orphans(hand)
    killed(tmp_path)
    with opened(str(tmp_path), mode, Disk()) as brick:  # here nothing runs beside the fops
        assert not brick.brick.owner.swept
    async with running(tmp_path, mode) as hand:
        await until(lambda: hand.brick.brick.owner.swept)
        assert not any(os.path.lexists(hand.handle(gfid)) for gfid in orphans)


@pytest.mark.both_loops
@pytest.mark.anyio
async def test_a_start_after_a_clean_end_looks_at_no_handle(tmp_path: Path) -> None:
    async with running(tmp_path) as hand:
        await hand.file(b"f", b"x")
    disk = Watched()
    async with running(tmp_path, seams=seams_on(disk)) as hand:
        assert hand.brick.brick.owner.swept
        await anyio.lowlevel.checkpoint()
    assert "scandir" not in disk.calls


@pytest.mark.anyio
@in_both_modes
async def test_a_sweep_leaves_alone_what_is_open_and_has_no_name(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as hand:
        open_file, removed = await hand.file(b"f", b"x"), await hand.file(b"g", b"y")
        fd, other = await hand.opened(open_file), await hand.opened(removed)
        os.unlink(tmp_path / "f")  # behind the brick's back
        await hand.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"g"))
        for _ in sweep(hand.brick.brick):
            pass
        assert bytes((await hand.brick.readv(Call(), fd, 10, 0)).data) == b"x"
        assert bytes((await hand.brick.readv(Call(), Fd(removed), 10, 0)).data) == b"y"
        hand.brick.release(fd)
        hand.brick.release(other)


def test_a_sweep_keeps_what_an_ordinary_user_may_not_look_at() -> None:
    def kept() -> str:
        with opened(str(folder), "sidecar", Disk()) as brick:
            session = Session(brick)
            session.mkdir("d", "d")
            session.mkdir("d/k", "k")
            session.create("d/f", "f")
        os.chmod(folder / "d", 0)
        killed(folder)
        with opened(str(folder), "sidecar", Disk()) as brick:
            for _ in sweep(brick.brick):
                pass
            assert brick.brick.owner.swept
        os.chmod(folder / "d", 0o755)
        with opened(str(folder), "sidecar", Disk()) as brick:
            for name in "dkf":
                brick.brick.find(gfid_of(name))
        return "kept"

    with users_folder(IN_MEMORY) as folder:
        assert in_a_process_of_its_own(kept) == "kept"


@pytest.mark.anyio
@in_both_modes
async def test_an_object_with_marks_whose_entry_in_the_heal_index_is_lost_is_listed_again(
    tmp_path: Path, mode: str
) -> None:
    async with running(tmp_path, mode) as hand:
        blamed = [await hand.file(b"f"), await hand.dir(b"d")]
        for gfid in blamed:
            await hand.brick.setxattr(Call(), Loc(gfid), {"trusted.afr.x": ONE})
            os.unlink(tmp_path / ".glusterfs" / "indices" / "xattrop" / gfid.text)
    killed(tmp_path)
    async with running(tmp_path, mode) as hand:
        await until(lambda: hand.brick.brick.owner.swept)
        assert {entry.name for entry in await hand.entries(XATTROP_INDEX_GFID)} == {g.text.encode() for g in blamed}


@pytest.mark.anyio
@in_both_modes
async def test_an_entry_in_the_heal_index_that_has_outlived_its_marks_goes(tmp_path: Path, mode: str) -> None:
    """No heal would remove it, and each would look at the object."""
    async with running(tmp_path, mode) as hand:
        healed, blamed = [await hand.file(b"f"), await hand.dir(b"d")], await hand.file(b"g")
        await hand.brick.setxattr(Call(), Loc(blamed), {"trusted.afr.x": ONE})
    indices = tmp_path / ".glusterfs" / "indices"
    for gfid in (*healed, blamed):
        (indices / "xattrop" / gfid.text).touch()
        (indices / "dirty" / gfid.text).touch()
    killed(tmp_path)
    async with running(tmp_path, mode) as hand:
        await until(lambda: hand.brick.brick.owner.swept)
        assert [entry.name for entry in await hand.entries(XATTROP_INDEX_GFID)] == [blamed.text.encode()]
    assert list(indices.glob("*/????????-*")) == [indices / "xattrop" / blamed.text]


@pytest.mark.anyio
@in_both_modes
async def test_an_object_with_marks_that_lost_its_handle_too_is_listed_when_its_name_is_looked_up(
    tmp_path: Path, mode: str
) -> None:
    async with running(tmp_path, mode) as hand:
        gfid = await hand.file(b"f")
        await hand.brick.setxattr(Call(), Loc(gfid), {"trusted.afr.x": ONE})
        os.unlink(tmp_path / ".glusterfs" / "indices" / "xattrop" / gfid.text)
        os.unlink(hand.handle(gfid))
    async with running(tmp_path, mode) as hand:
        assert await hand.entries(XATTROP_INDEX_GFID) == []
        assert await hand.find(b"f") == gfid
        assert [entry.name for entry in await hand.entries(XATTROP_INDEX_GFID)] == [gfid.text.encode()]


@pytest.mark.anyio
@in_both_modes
async def test_a_directory_that_was_not_put_in_its_place_goes_with_what_the_disk_kept_in_it(
    tmp_path: Path, mode: str
) -> None:
    async with running(tmp_path, mode) as hand:
        gfid = await hand.dir(b"d")
        inner = await hand.file(b"f", b"x", parent=gfid)
    os.rename(tmp_path / "d", tmp_path / ".glusterfs" / "volgraph.new" / gfid.text)
    async with running(tmp_path, mode) as hand:
        assert await hand.names() == []
        assert not any(os.path.lexists(hand.handle(gone)) for gone in (gfid, inner))


# --- the end ----------------------------------------------------------------------------------------------------------


@pytest.mark.anyio
async def test_a_brick_that_could_not_be_synced_at_its_end_did_not_end_cleanly(tmp_path: Path) -> None:
    disk = Watched()
    async with running(tmp_path, seams=seams_on(disk)) as hand:
        await hand.file(b"f", b"x")
        disk.refused = "syncfs"
    assert b"clean 0" in (tmp_path / ".glusterfs" / "volgraph.owner").read_bytes()
    async with running(tmp_path) as hand:
        await until(lambda: hand.brick.brick.owner.swept)
    assert b"clean 1" in (tmp_path / ".glusterfs" / "volgraph.owner").read_bytes()


@pytest.mark.anyio
async def test_a_torn_record_of_the_owner_is_none_of_a_clean_end(tmp_path: Path) -> None:
    async with running(tmp_path):
        pass
    record = tmp_path / ".glusterfs" / "volgraph.owner"
    record.write_bytes(bytes(record.stat().st_size))
    async with running(tmp_path) as hand:
        assert hand.brick.suspect


# --- what is synced ---------------------------------------------------------------------------------------------------


@pytest.mark.anyio
@in_both_modes
async def test_making_moving_and_removing_files_waits_for_no_disk(tmp_path: Path, mode: str) -> None:
    disk = Watched()
    async with running(tmp_path, mode, seams_on(disk)) as hand:
        disk.calls.clear()
        file = await hand.file(b"f", b"x")
        await hand.dir(b"d")
        await hand.symlink(b"s", b"target")
        await hand.brick.link(Call(), Loc(file), Loc(parent=ROOT_GFID, name=b"l"))
        await hand.brick.rename(Call(), Loc(parent=ROOT_GFID, name=b"f"), Loc(parent=ROOT_GFID, name=b"g"))
        await hand.brick.setxattr(Call(), Loc(file), {"trusted.afr.x": ONE})
        await hand.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"g"))
        await hand.brick.rmdir(Call(), Loc(parent=ROOT_GFID, name=b"d"))
        assert not {"fsync", "fdatasync", "syncfs"} & set(disk.calls)


@pytest.mark.anyio
async def test_fsyncdir_syncs_the_handles_of_what_was_named_since_the_last_one(tmp_path: Path) -> None:
    disk = Watched()
    async with running(tmp_path, "auto", seams_on(disk)) as hand:
        folder = await hand.dir(b"d")

        async def syncs(gfid: Gfid, xdata: Xdata | None = None) -> int:
            disk.calls.clear()
            await hand.brick.fsyncdir(Call(xdata=xdata), Fd(gfid))
            return disk.calls.count("fsync")

        beside = 1 if hand.brick.brick.metadata.apart else 0
        assert await syncs(ROOT_GFID, {SYNC_DIR_ONLY_KEY: 1}) == 1 + beside
        assert await syncs(ROOT_GFID) == 4 + beside  # itself, and the three folders above a handle
        assert await syncs(ROOT_GFID) == 1 + beside
        await hand.file(b"f", parent=folder)
        assert await syncs(ROOT_GFID) == 1 + beside
        assert await syncs(folder) == 4 + beside


@pytest.mark.anyio
async def test_what_an_fsyncdir_that_failed_was_to_sync_is_synced_by_the_next(tmp_path: Path) -> None:
    disk = Watched()
    async with running(tmp_path, "auto", seams_on(disk)) as hand:
        await hand.dir(b"d")
        disk.refused = "fsync"
        with fails(errno.EIO):
            await hand.brick.fsyncdir(Call(), Fd(ROOT_GFID))
        disk.refused = ""
        disk.calls.clear()
        await hand.brick.fsyncdir(Call(), Fd(ROOT_GFID))
        assert disk.calls.count("fsync") >= 4


def gfid(number: int) -> Gfid:
    return Gfid(number.to_bytes(16, "big"))


def test_what_is_named_while_a_sync_is_under_way_is_left_to_the_next() -> None:
    unsynced = UnsyncedHandles()
    unsynced.named(ROOT_GFID, gfid(1))
    unsynced.named(ROOT_GFID, gfid(2))
    to_sync = unsynced.of(ROOT_GFID)
    assert to_sync is not None
    unsynced.named(ROOT_GFID, gfid(2))
    to_sync.synced = True
    unsynced.synced(to_sync)
    left = unsynced.of(ROOT_GFID)
    assert left is not None
    assert list(left.named) == [gfid(2)]


def test_beyond_the_limit_nothing_is_remembered_and_everything_is_synced_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handles, "UNSYNCED_MAX", 10)
    disk, unsynced = Watched(), UnsyncedHandles()
    for number in range(1, 12):
        unsynced.named(gfid(number % 2 + 1), gfid(number))
    to_sync = unsynced.of(gfid(9))  # of any directory: it is not known which were named in
    assert to_sync is not None
    to_sync.sync(disk, -1)
    assert disk.calls == ["syncfs"]
    unsynced.synced(to_sync)
    assert unsynced.of(gfid(9)) is None
    unsynced.named(gfid(1), gfid(5))
    again = unsynced.of(gfid(1))
    assert again is not None
    assert (list(again.named), again.all) == ([gfid(5)], 0)
