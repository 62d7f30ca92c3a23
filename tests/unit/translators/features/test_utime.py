"""features/utime stamps changes with the client's time, and no other fops."""

import os
import stat
from collections.abc import Mapping
from inspect import signature
from pathlib import Path
from typing import Any

import pytest

from tests.support.rules import blame_mirror
from tests.support.storage.bricks import MODES
from volgraph.graph import FOPS, ROOT_GFID, ROOT_LOC, Call, Fd, Gfid, Graph, Loc, NewAttributes, Seams, Translator
from volgraph.graph.runtime.seams import Clock
from volgraph.translators import Memory, Posix, Utime
from volgraph.translators.storage.posix.fops.times import KEY, Times

pytestmark = pytest.mark.anyio

NOW = 1_700_000_000_123_456_789
SENT_BY_GLUSTERFS = {
    **dict.fromkeys(("mkdir", "create", "mknod", "symlink"), 31),
    **dict.fromkeys(("link", "rename", "unlink"), 25),
    **dict.fromkeys(("writev", "truncate", "ftruncate"), 3),
    **dict.fromkeys(("setattr", "fsetattr", "removexattr", "fremovexattr"), 1),
}
"""Stamp flags recorded from a GlusterFS client."""
MORE = {
    **dict.fromkeys(("fallocate", "discard", "zerofill", "copy_file_range"), 3),
    **dict.fromkeys(("setxattr", "fsetxattr"), 1),
    "rmdir": 24,
}
"""A GlusterFS client stamps these differently or not at all. Its bricks accept these flags, and then update the times
like a local file system.
"""


class FixedClock(Clock):
    def time_ns(self) -> int:
        return NOW


class StampRecorder(Translator):
    """Records the stamp of each fop, and returns no reply."""

    def __init__(self) -> None:
        super().__init__("heard", [Memory("brick")])
        self.stamps: dict[str, tuple[int, int]] = {}

    def relay(self, fop: Any, call: Call, *args: Any, **more: Any) -> Any:
        self.stamps[fop.__name__] = (call.stamp_ns, call.stamp_flags)


ARGUMENTS = {"open": (ROOT_LOC, os.O_RDWR, Fd()), "setattr": (ROOT_LOC, NewAttributes(mode=0o700))}
ARGUMENTS["fsetattr"] = (Fd(), NewAttributes(mtime_ns=5))
"""Arguments of the fops whose stamp depends on them."""


async def stamps_of_all(call: Call, given: Mapping[str, tuple[Any, ...]] = ARGUMENTS, **options: Any) -> Any:
    """The stamps that arrive below the node, by fop."""
    recorder = StampRecorder()
    async with Graph(Utime("times", [recorder], **options), Seams(clock=FixedClock())) as graph:
        for fop in FOPS:
            count = len(signature(getattr(Translator, fop)).parameters) - 2  # without self and call
            getattr(graph.top, fop)(call, *given.get(fop, (None,) * count))
    assert set(recorder.stamps) == set(FOPS)
    return recorder.stamps


async def test_changes_are_stamped_with_client_time() -> None:
    stamps = await stamps_of_all(Call())

    assert {fop: flags for fop, (_, flags) in stamps.items() if flags} == {**SENT_BY_GLUSTERFS, **MORE}
    assert {at for at, flags in stamps.values() if flags} == {NOW}
    assert stamps["readv"] == stamps["open"] == stamps["lookup"] == (0, 0)


async def test_reads_are_stamped_when_noatime_is_off() -> None:
    stamps = await stamps_of_all(Call(), noatime=False)

    assert [stamps[fop][1] for fop in ("open", "opendir", "readv", "stat")] == [4, 4, 4, 0]


@pytest.mark.parametrize("call", [Call(stamp_ns=7, stamp_flags=3), Call(pid=-6)])
async def test_stamped_calls_and_healer_calls_are_not_restamped(call: Call) -> None:
    stamps = await stamps_of_all(call)

    assert set(stamps.values()) == {(call.stamp_ns, call.stamp_flags)}


async def test_truncating_open_and_setattr_stamp_mtime_and_ctime() -> None:
    emptying = {"open": (ROOT_LOC, os.O_RDWR | os.O_TRUNC, Fd()), "setattr": (ROOT_LOC, NewAttributes(size=0))}
    stamps = await stamps_of_all(Call(), {**ARGUMENTS, **emptying})

    assert stamps["open"] == stamps["setattr"] == (NOW, 3)


@pytest.mark.skipif("xattr" not in MODES, reason="NOT RUN: GlusterFS's brick format (needs root)")
async def test_replicas_store_identical_times(tmp_path: Path) -> None:
    bricks = []
    for name in "ab":
        (tmp_path / name).mkdir()
        os.setxattr(tmp_path / name, KEY, Times(1, 1, 1).packed())  # as on a brick of GlusterFS
        bricks.append(Posix(name, directory=tmp_path / name))
    async with Graph(Utime("times", [blame_mirror("mirror", bricks)])) as graph:
        assert await graph.up(10)
        gfid = Gfid(graph.seams.new_gfid())
        call = Call(xdata={"gfid-req": gfid})
        await graph.top.mknod(call, Loc(parent=ROOT_GFID, name=b"f"), stat.S_IFREG | 0o644, 0, 0)
        await graph.top.truncate(Call(), Loc(gfid), 5)

    one, two = (os.getxattr(tmp_path / name / "f", KEY) for name in "ab")
    times = Times.unpacked(one)
    assert one == two
    assert times is not None
    assert times.mtime_ns > times.atime_ns > 0
