"""A strict brick stores the protocol number of the last release that has opened it for writing."""

import errno
import os

import pytest

from tests.proofs.power_loss.failing_disk import InterceptingDisk
from tests.support.storage.bricks import condition, in_both_modes, running
from tests.support.storage.disk_faults import seams_with
from volgraph.graph import ROOT_LOC, Call, fail
from volgraph.graph.status import remedies_of
from volgraph.translators.common.protocol_number import PROTOCOL
from volgraph.translators.storage.posix.disk.open import STRICT_WORD
from volgraph.translators.storage.strict.mode import BrickKind, Mode, ModeMarker

pytestmark = [pytest.mark.anyio, pytest.mark.linux, in_both_modes]


class FailingDisk(InterceptingDisk):
    """Fails the calls for which `fails(name, args)` is true, with one errno."""

    def __init__(self, code, fails):
        self.code, self.fails = code, fails

    def intercept(self, name, call, args, kwargs):
        if self.fails(name, args):
            raise fail(self.code)
        return call(*args, **kwargs)


@pytest.fixture
async def mode_file(tmp_path, mode):
    """The format file of a strict brick with the file `f`, as protocol 1 left it."""
    async with running(tmp_path, mode) as bench:
        await bench.file(b"f", b"data")
        await bench.brick.setxattr(Call(), ROOT_LOC, ModeMarker(Mode.STRICT, "m").xattrs)
    path = tmp_path / ".glusterfs/volgraph.metadata"
    assert path.read_text() == f"{mode}{STRICT_WORD}\n"
    path.write_text(f"{mode} strict-1\n")
    return path


async def opened(directory, mode, disk=None):
    """Open a strict brick, read its file, and return its condition."""
    async with running(directory, mode, disk and seams_with(disk)) as bench:
        assert bench.brick.brick_kind is BrickKind.STRICT
        assert await bench.read(await bench.find(b"f")) == b"data"
        return condition(bench.brick)


async def test_number_is_raised_without_creating_a_file(tmp_path, mode, mode_file):
    is_full = FailingDisk(errno.ENOSPC, lambda name, args: name == "open" and b"metadata.new" in os.fsencode(args[0]))

    assert await opened(tmp_path, mode, is_full) == ["up"]
    assert mode_file.read_text() == f"{mode}{STRICT_WORD}\n"


async def test_every_torn_step_opens_and_is_completed(tmp_path, mode, mode_file):
    old, new = f"{mode} strict-1\n".encode(), f"{mode}{STRICT_WORD}\n".encode()
    extended = old.ljust(len(new), b"\0")
    for torn in (extended, new[: len(old)], old + new[len(old) :], new[: len(old)] + extended[len(old) :]):
        mode_file.write_bytes(torn)

        assert await opened(tmp_path, mode) == ["up"]
        assert mode_file.read_text().split()[1] == f"strict-{PROTOCOL}"


@pytest.mark.parametrize("failing", ["pwrite", "fsync"])
async def test_brick_stays_closed_until_the_number_is_durable(tmp_path, mode, mode_file, failing):
    def fails(name, args):
        return name == failing and os.readlink(f"/proc/self/fd/{args[0]}") == str(mode_file)

    with pytest.raises(OSError) as caught:
        await opened(tmp_path, mode, FailingDisk(errno.EIO, fails))

    assert caught.value.errno == errno.EIO
    assert "clean 0" in (tmp_path / ".glusterfs/volgraph.owner").read_text(), "the next owner must sync"
    assert await opened(tmp_path, mode) == ["up"]
    assert mode_file.read_text() == f"{mode}{STRICT_WORD}\n"


async def test_read_only_brick_opens_and_keeps_its_number(tmp_path, mode, mode_file):
    def writes(name, args):
        return name in ("mkdir", "pwrite") or (name == "open" and args[1] & (os.O_WRONLY | os.O_RDWR))

    assert await opened(tmp_path, mode, FailingDisk(errno.EROFS, writes)) == ["up", "read-only"]
    assert mode_file.read_text() == f"{mode} strict-1\n"


async def test_later_number_is_refused_with_the_next_step(tmp_path, mode, mode_file):
    mode_file.write_text(text := f"{mode} strict-{PROTOCOL + 1}\n")

    with pytest.raises(OSError) as caught:
        await opened(tmp_path, mode)

    assert caught.value.errno == errno.EPROTONOSUPPORT
    assert ["upgrade volgraph" in remedy.purpose for remedy in remedies_of(caught.value)] == [True]
    assert mode_file.read_text() == text


async def test_brick_of_the_blame_rules_gets_no_number(tmp_path, mode):
    for _ in range(2):
        async with running(tmp_path, mode):
            pass

    assert (tmp_path / ".glusterfs/volgraph.metadata").read_text() == f"{mode}\n"
