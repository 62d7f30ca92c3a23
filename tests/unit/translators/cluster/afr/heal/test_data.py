"""Healing the bytes of a file: holes, what a write takes away, and what a disk says that cannot take them."""

from __future__ import annotations

import errno
import os
import struct
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

import volgraph
from tests.support.cluster.bench import Bench, afr_of, healed, mirror
from volgraph import VolumeSync
from volgraph.graph import Call, Written, fail
from volgraph.translators import Afr, Posix
from volgraph.translators.cluster.afr.heal.history import ScrubCursor

pytestmark = pytest.mark.anyio

MEBI = 1 << 20
PAGE = 4096
CAPABILITY = "security.capability"
MAY_BIND = bytes.fromhex("0100000200040000000000000000000000000000")
"""cap_net_bind_service, as setcap stores it."""


async def write_sparse(bench: Bench, count: int, begin: int = 0) -> None:
    """One page in every MiB, over whatever is there."""
    await bench.write("f", b"")
    fd = await bench.open("f")
    for number in range(begin, count):
        await bench.top.writev(bench.call, fd, b"p" * PAGE, number * MEBI)
    await bench.top.flush(bench.call, fd)
    bench.top.release(fd)


def pages(bench: Bench) -> list[int]:
    """How many are in use on each brick."""
    return [brick.store.pages for brick in bench.bricks]


@pytest.mark.parametrize("held", [0, 3 * MEBI + 5])
async def test_holes_are_neither_read_nor_filled(held: int) -> None:
    """The copy that was away may have held bytes where there are holes now."""
    async with mirror() as bench:
        await bench.write("f", b"x" * held)
        with bench.without(1):
            await write_sparse(bench, 10, begin=1)
        moment = bench.moment()
        await healed(bench)

        assert pages(bench) == [9, 9]
        tried = int(held > 0)  # can the source be read, before the other copy loses what it held?
        assert bench.asked_since(moment)[0].count("readv") == 9 + tried


@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.ENOSYS])
@pytest.mark.parametrize("child", [0, 1])
async def test_disks_that_know_nothing_of_holes_are_healed_all_the_same(child: int, code: int) -> None:
    async with mirror() as bench:
        await bench.write("f", b"x" * (3 * MEBI + 5))
        with bench.without(1):
            await write_sparse(bench, 6, begin=1)
        bench.switches[child].refuse = lambda name, args: fail(code) if name in ("seek", "discard") else None
        await healed(bench)


async def test_a_disk_that_is_full_is_named_as_full() -> None:
    async with mirror() as bench:
        await bench.write("f", b"old")
        with bench.without(1):
            await bench.write("f", b"new")
        bench.switches[1].refuse = lambda name, args: fail(errno.ENOSPC) if name == "writev" else None
        report = await afr_of(bench).heal()

        assert [item.reason for item in report.failed] == [f"not healed on b1: {os.strerror(errno.ENOSPC)}"]


async def test_a_disk_that_takes_only_a_part_is_asked_why(monkeypatch: pytest.MonkeyPatch) -> None:
    """As the kernel does it when the last block is given away."""
    async with mirror() as bench:
        await bench.write("f", b"old")
        with bench.without(1):
            await bench.write("f", b"new and longer")
        brick = bench.bricks[1]

        async def full_behind_five(call: object, fd: object, data: bytes, offset: int, flags: int = 0) -> Written:
            if offset >= 5:
                raise fail(errno.ENOSPC)
            return Written(len(data[: 5 - offset]))

        with monkeypatch.context() as patch:
            patch.setattr(type(brick), "writev", lambda self, *args: full_behind_five(*args))
            report = await afr_of(bench).heal()

        assert "b1: No space left on device" in report.failed[0].reason


def mirror_of(folders: list[Path]) -> AbstractContextManager[VolumeSync]:
    return volgraph.open_sync(
        Afr("mirror", [Posix(folder.name, directory=str(folder)) for folder in folders], self_heal_daemon=False)
    )


@pytest.mark.skipif(os.geteuid() != 0, reason="capabilities are for root")
@pytest.mark.parametrize("missed", [(1, 0, 0), (0, 1, 0), (1, 1, 0)], ids=["bytes", "attributes", "both"])
def test_a_program_keeps_its_powers_when_it_is_healed(tmp_path: Path, missed: tuple[int, int, int]) -> None:
    """Whatever the copy has missed: a write takes them away, and so does a new owner."""
    folders = [tmp_path / name for name in "ab"]
    for folder in folders:
        folder.mkdir()
    with mirror_of(folders) as vol:
        vol.write_bytes("/tool", b"program")
        vol.chown("/tool", 12, 34)
        vol.chmod("/tool", 0o6755)
        vol.setxattr("/tool", CAPABILITY, MAY_BIND)
    os.setxattr(folders[0] / "tool", "trusted.afr.b", struct.pack(">3I", *missed))
    with mirror_of(folders) as vol:
        report = vol.heal("/tool")

    assert len(report.healed) == 1
    assert report.clean
    for folder in folders:
        assert os.getxattr(folder / "tool", CAPABILITY) == MAY_BIND
        assert (folder / "tool").stat().st_mode & 0o7777 == 0o6755


async def test_a_comparison_goes_on_where_the_last_one_was_broken_off() -> None:
    """And then with what that one had seen: it sees everything, too."""
    async with mirror() as bench:
        for number in range(4):
            await bench.write(f"f{number}", b"text")
        gfids = sorted([(await bench.find(f"f{number}")).gfid for number in range(4)])
        afr = afr_of(bench)
        await afr.replicas.root(0).store(scrub_cursor=gfids[1])
        assert (await ScrubCursor(afr, Call()).in_turn(gfids)) == [*gfids[2:], *gfids[:2]]
        assert (await afr.heal(full=True)).clean
        assert (await ScrubCursor(afr, Call()).in_turn(gfids)) == gfids


async def test_whoever_writes_is_not_kept_waiting_while_copies_are_compared() -> None:
    async with mirror() as bench:
        await bench.write("f", b"text")
        for switch in bench.switches:
            switch.seen.clear()
        assert (await afr_of(bench).heal(full=True)).clean
        assert [name for switch in bench.switches for name in switch.seen if name == "rchecksum"]
        assert not [name for switch in bench.switches for name in switch.seen if name == "inodelk"]
