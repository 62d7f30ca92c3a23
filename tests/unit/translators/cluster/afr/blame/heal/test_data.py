"""Data heal: holes, full disks, privileges that a write clears, and scrubbing."""

import errno
import os
import struct
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

import volgraph
from tests.support.cluster.bench import Bench, afr_of, heal_and_check, mirror
from tests.support.rules import blame_mirror
from volgraph import VolumeSync
from volgraph.graph import Call, Written, fail, host
from volgraph.translators import Posix
from volgraph.translators.cluster.afr.mirror.heal.history import ScrubCursor

pytestmark = pytest.mark.anyio

MIB = 1 << 20
PAGE = 4096
CAPABILITY = "security.capability"
NET_BIND_SERVICE = bytes.fromhex("0100000200040000000000000000000000000000")
"""cap_net_bind_service, as setcap stores it."""


async def write_sparse(bench: Bench, count: int, begin: int = 0) -> None:
    """Replace the file's contents with one page in every MiB."""
    await bench.write("f", b"")
    fd = await bench.open("f")
    for number in range(begin, count):
        await bench.top.writev(bench.call, fd, b"p" * PAGE, number * MIB)
    await bench.top.flush(bench.call, fd)
    bench.top.release(fd)


def pages(bench: Bench) -> list[int]:
    """Return the number of allocated pages on each brick."""
    return [brick.store.pages for brick in bench.bricks]


@pytest.mark.parametrize("old_size", [0, 3 * MIB + 5])
async def test_heal_neither_reads_nor_fills_holes(old_size: int) -> None:
    """The stale replica may have data where the source now has holes."""
    async with mirror() as bench:
        await bench.write("f", b"x" * old_size)
        with bench.offline(1):
            await write_sparse(bench, 10, begin=1)
        moment = bench.fop_counts()
        await heal_and_check(bench)

        assert pages(bench) == [9, 9]
        probes = int(old_size > 0)  # one read probes the source before the sink's data is discarded
        assert bench.fops_since(moment)[0].count("readv") == 9 + probes


@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.ENOSYS])
@pytest.mark.parametrize("child", [0, 1])
async def test_sparse_file_heals_without_seek_or_discard_support(child: int, code: int) -> None:
    async with mirror() as bench:
        await bench.write("f", b"x" * (3 * MIB + 5))
        with bench.offline(1):
            await write_sparse(bench, 6, begin=1)
        bench.links[child].refuse = lambda name, args: fail(code) if name in ("seek", "discard") else None
        await heal_and_check(bench)


async def test_heal_report_names_the_full_sink() -> None:
    async with mirror() as bench:
        await bench.write("f", b"old")
        with bench.offline(1):
            await bench.write("f", b"new")
        bench.links[1].refuse = lambda name, args: fail(errno.ENOSPC) if name == "writev" else None
        report = await afr_of(bench).heal()

        assert [item.reason for item in report.failed] == [f"not healed on b1: {host.strerror(errno.ENOSPC)}"]


async def test_short_write_on_sink_is_reported_as_enospc(monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel returns a short write when it allocates the last block, and ENOSPC only on the next write."""
    async with mirror() as bench:
        await bench.write("f", b"old")
        with bench.offline(1):
            await bench.write("f", b"new and longer")
        brick = bench.bricks[1]

        async def full_after_five_bytes(call: object, fd: object, data: bytes, offset: int, flags: int = 0) -> Written:
            if offset >= 5:
                raise fail(errno.ENOSPC)
            return Written(len(data[: 5 - offset]))

        with monkeypatch.context() as patch:
            patch.setattr(type(brick), "writev", lambda self, *args: full_after_five_bytes(*args))
            report = await afr_of(bench).heal()

        assert "b1: No space left on device" in report.failed[0].reason


def mirror_of(directories: list[Path]) -> AbstractContextManager[VolumeSync]:
    return volgraph.open_sync(
        blame_mirror(
            "mirror",
            [Posix(directory.name, directory=str(directory)) for directory in directories],
            self_heal_daemon=False,
        )
    )


@pytest.mark.slow
@pytest.mark.skipif(host.geteuid() != 0, reason="capabilities are for root")
@pytest.mark.parametrize("missed", [(1, 0, 0), (0, 1, 0), (1, 1, 0)], ids=["data", "metadata", "both"])
def test_heal_preserves_capabilities_and_setuid_bits(tmp_path: Path, missed: tuple[int, int, int]) -> None:
    """Both a write and a chown clear them, so data heal and metadata heal must restore them."""
    directories = [tmp_path / name for name in "ab"]
    for directory in directories:
        directory.mkdir()
    with mirror_of(directories) as vol:
        vol.write_bytes("/tool", b"program")
        vol.chown("/tool", 12, 34)
        vol.chmod("/tool", 0o6755)
        vol.setxattr("/tool", CAPABILITY, NET_BIND_SERVICE)
    os.setxattr(directories[0] / "tool", "trusted.afr.b", struct.pack(">3I", *missed))
    with mirror_of(directories) as vol:
        report = vol.heal("/tool")

    assert len(report.healed) == 1
    assert report.clean
    for directory in directories:
        assert os.getxattr(directory / "tool", CAPABILITY) == NET_BIND_SERVICE
        assert (directory / "tool").stat().st_mode & 0o7777 == 0o6755


async def test_interrupted_scrub_resumes_at_cursor_and_wraps_around() -> None:
    async with mirror() as bench:
        for number in range(4):
            await bench.write(f"f{number}", b"text")
        gfids = sorted([(await bench.find(f"f{number}")).gfid for number in range(4)])
        afr = afr_of(bench)
        await afr.replicas.root(0).store(scrub_cursor=gfids[1])
        assert [*await ScrubCursor(afr, Call()).in_turn(gfids)] == [*gfids[2:], *gfids[:2]]
        assert (await afr.heal(full=True)).clean
        assert [*await ScrubCursor(afr, Call()).in_turn(gfids)] == gfids


async def test_scrub_compares_checksums_without_taking_inode_locks() -> None:
    async with mirror() as bench:
        await bench.write("f", b"text")
        for link in bench.links:
            link.received.clear()
        assert (await afr_of(bench).heal(full=True)).clean
        assert [name for link in bench.links for name in link.received if name == "rchecksum"]
        assert not [name for link in bench.links for name in link.received if name == "inodelk"]
