"""storage/posix: the on-disk format of the journal of missed changes."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.proofs.power_loss.failing_disk import InterceptingDisk
from tests.support.storage.bricks import PosixBench, in_both_modes, running
from tests.support.storage.crashes import mark_unclean
from tests.support.storage.disk_faults import seams_with
from tests.support.waiting import until
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Loc, XattropKind
from volgraph.graph.xdata import MISSED_KEY
from volgraph.translators.common.missed_changes import (
    ALL_REPLICAS,
    NOTHING,
    UNKNOWN,
    MissedChange,
    PreImage,
    pack,
    page_of,
    part_of,
    replica_tag,
    unpack,
)

pytestmark = pytest.mark.anyio


KEY_B, KEY_C = "trusted.afr.mirror-b", "trusted.afr.mirror-c"
B, C = replica_tag(KEY_B), replica_tag(KEY_C)
UP = b"\0\0\0\1" + bytes(8)
OLD = PreImage(ROOT_GFID, (1 << 28) - 1, 1_800_000_000_000_000_000)
NEW = PreImage(ROOT_GFID, 6, 8_000_000)
NAMES = ".glusterfs/indices/entry-changes"


async def blame(bench: PosixBench, key: str, *missed: MissedChange) -> None:
    await bench.brick.xattrop(Call(xdata={MISSED_KEY: pack(missed)}), ROOT_LOC, XattropKind.ADD_ARRAY, {key: UP})


async def read_journal(bench: PosixBench) -> list[MissedChange]:
    call = Call(xdata={MISSED_KEY: page_of(ROOT_GFID)})
    return list(unpack((await bench.brick.getxattr(call, ROOT_LOC, MISSED_KEY)).values[MISSED_KEY]))


def texts(directory: Path) -> dict[str, str]:
    journal = directory / NAMES / ROOT_GFID.text
    return {name: os.readlink(journal / name) for name in os.listdir(journal)}


@in_both_modes
async def test_journal_entry_is_symlink_short_enough_for_ext4_inode(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as bench:
        file = await bench.file(b"f")
        await blame(bench, KEY_B, MissedChange(b"x", B, OLD), MissedChange(b"y", B, NOTHING))
        assert texts(tmp_path) == {"x": f"{B}:{OLD.text}", "y": f"{B}:-"}
        await blame(bench, KEY_C, MissedChange(b"x", C, OLD), MissedChange(b"y", C, NEW))
        assert texts(tmp_path) == {"x": f"{B}{C}:{OLD.text}", "y": f"{B}:-,{C}:{NEW.text}"}
        assert max(map(len, texts(tmp_path).values())) < 60

        call = Call(xdata={MISSED_KEY: pack([MissedChange(b"", B, OLD)])})
        await bench.brick.xattrop(call, Loc(file), XattropKind.ADD_ARRAY, {KEY_B: UP})
        contents = tmp_path / ".glusterfs/indices/volgraph-contents"
        assert os.readlink(contents / file.text) == f"{B}:{OLD.text}"

        await bench.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"f"))
        await bench.brick.removexattr(Call(xdata={MISSED_KEY: part_of(ROOT_GFID, B)}), ROOT_LOC, MISSED_KEY)
        await bench.brick.removexattr(Call(xdata={MISSED_KEY: part_of(ROOT_GFID, C)}), ROOT_LOC, MISSED_KEY)
        assert os.listdir(contents) == os.listdir(tmp_path / NAMES) == []


async def test_glusterfs_entry_index_reads_as_missed_by_all_replicas(tmp_path: Path) -> None:
    async with running(tmp_path) as bench:
        await blame(bench, KEY_B)
    journal = tmp_path / NAMES / ROOT_GFID.text
    journal.mkdir(parents=True)
    empty = tmp_path / NAMES / "entry-changes-5e0c7cd9-9b6d-4d11-8a0b-2f6d7a9c5b01"
    empty.touch()
    for name in (b"a", b"\n", b"n" * 255, b"\xff\xfe"):
        os.link(empty, os.fsencode(journal) + b"/" + name)

    async with running(tmp_path) as bench:
        listed = [MissedChange(name, ALL_REPLICAS, UNKNOWN) for name in (b"\n", b"a", b"n" * 255, b"\xff\xfe")]
        assert await read_journal(bench) == listed
        await blame(bench, KEY_B, MissedChange(b"a", B, OLD))
        assert await read_journal(bench) == listed
        await bench.brick.removexattr(Call(xdata={MISSED_KEY: part_of(ROOT_GFID)}), ROOT_LOC, MISSED_KEY)
        assert os.listdir(tmp_path / NAMES) == [empty.name]


@in_both_modes
async def test_sweep_after_crash_removes_orphaned_journal_entries(tmp_path: Path, mode: str) -> None:
    contents = tmp_path / ".glusterfs/indices/volgraph-contents"
    async with running(tmp_path, mode) as bench:
        files = [await bench.file(b"stays"), await bench.file(b"goes")]
        for file in files:
            call = Call(xdata={MISSED_KEY: pack([MissedChange(b"", B, OLD)])})
            await bench.brick.xattrop(call, Loc(file), XattropKind.ADD_ARRAY, {KEY_B: UP})
        text = os.readlink(contents / files[1].text)
        await bench.brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"goes"))
    os.symlink(text, contents / files[1].text)
    os.symlink(text, tmp_path / ".glusterfs/volgraph.new/missed")
    mark_unclean(tmp_path)
    async with running(tmp_path, mode) as bench:
        await until(lambda: bench.brick.brick.owner.swept)
        assert len(os.listdir(contents)) == 2  # the stale replica may have the file under an old name
        await bench.brick.removexattr(Call(), Loc(files[0]), KEY_B)
    mark_unclean(tmp_path)
    async with running(tmp_path, mode) as bench:
        await until(lambda: bench.brick.brick.owner.swept)
        assert os.listdir(contents) == [files[0].text]
        assert os.listdir(tmp_path / ".glusterfs/volgraph.new") == []


class FullDisk(InterceptingDisk):
    """Fails symlink and mkdir while `code` is set."""

    code = 0

    def intercept[R](self, name: str, call: Callable[..., R], args: tuple[Any, ...], kwargs: dict[str, Any]) -> R:
        if self.code and name in ("symlink", "mkdir"):
            raise OSError(self.code, os.strerror(self.code))
        return super().intercept(name, call, args, kwargs)


@pytest.mark.parametrize("code", [errno.EROFS, errno.EPERM])
async def test_blame_is_counted_even_without_space_for_journal_entry(tmp_path: Path, code: int) -> None:
    disk = FullDisk()
    async with running(tmp_path, seams=seams_with(disk)) as bench:
        disk.code = code
        await blame(bench, KEY_B, MissedChange(b"x", B, OLD))
        assert await read_journal(bench) == []
        disk.code = 0
        await blame(bench, KEY_B, MissedChange(b"x", B, OLD), MissedChange(b"y", B, NOTHING))
        disk.code = code
        await blame(bench, KEY_C, MissedChange(b"x", C, OLD), MissedChange(b"y", B, OLD), MissedChange(b"z", B, OLD))
        assert await read_journal(bench) == [MissedChange(b"x", B, OLD)], (
            "an entry that cannot be updated must be dropped"
        )
        disk.code = 0
        for key, times in {KEY_B: 2, KEY_C: 1}.items():
            assert (await bench.brick.getxattr(Call(), ROOT_LOC, key)).values[key][3] == times


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
async def test_entries_that_do_not_fit_as_symlinks_survive_restarts(tmp_path: Path, code: int) -> None:
    disk, overflow = FullDisk(), tmp_path / ".glusterfs/volgraph.journal-overflow.1"
    for_b = [MissedChange(b"x", B, OLD), MissedChange(b"y \n", B, NOTHING)]
    for_c = [MissedChange(b"x", C, NEW), MissedChange(b"z", C, OLD)]
    async with running(tmp_path, seams=seams_with(disk)) as bench:
        await blame(bench, KEY_B, for_b[0])
        disk.code = code
        await blame(bench, KEY_B, for_b[1])
        await blame(bench, KEY_C, *for_c)
        disk.code = 0
    with overflow.open("a") as file:
        file.write(f"\n+{ROOT_GFID.hex()} 61 {B}:")  # an interrupted append
    for tag, expected in (B, for_b + for_c), (C, for_c), (C, []):
        async with running(tmp_path) as bench:
            assert await read_journal(bench) == sorted(expected, key=lambda each: (each.name, each.copy))
            await bench.brick.removexattr(Call(xdata={MISSED_KEY: part_of(ROOT_GFID, tag)}), ROOT_LOC, MISSED_KEY)
    assert overflow.read_bytes() == b""


async def test_eio_on_journal_write_fails_the_xattrop(tmp_path: Path) -> None:
    disk = FullDisk()
    async with running(tmp_path, seams=seams_with(disk)) as bench:
        disk.code = errno.EIO
        with pytest.raises(OSError):
            await blame(bench, KEY_B, MissedChange(b"x", B, OLD))
        disk.code = 0
        with pytest.raises(OSError):
            await bench.brick.getxattr(Call(), ROOT_LOC, KEY_B)
