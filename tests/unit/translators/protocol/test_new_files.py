"""A file that is made over the wire is locked and marked right behind the `create`. However that ends, neither a
lock nor a mark stays."""

import errno
import os

import anyio
import pytest

from tests.support.protocol.round_trips import CALL, far_mirror
from volgraph.graph import ROOT_GFID, Fd, Gfid, Loc
from volgraph.testing.runtime.loop import run
from volgraph.translators import Afr, Memory

AT = Loc(parent=ROOT_GFID, name=b"f")


async def create(mirror: Afr, number: int, flags: int = os.O_RDWR | os.O_CREAT) -> Fd:
    gfid, fd = Gfid(bytes([number] * 16)), Fd(flags=flags)
    made = await mirror.create(CALL.with_xdata({"gfid-req": gfid}), AT, flags, 0o644, 0, fd)
    fd.gfid = made.iatt.gfid
    return fd


def nothing_left(bricks: list[Memory]) -> None:
    assert [brick.store.marks() for brick in bricks] == [{}, {}]
    assert [brick.locks.held for brick in bricks] == [0, 0]
    assert bricks[0].store.image() == bricks[1].store.image()


def test_a_file_that_is_closed_unwritten() -> None:
    async def main() -> None:
        async with far_mirror() as (mirror, bricks):
            fd = await create(mirror, 7)
            assert fd.gfid in bricks[0].store.marks()
            await mirror.flush(CALL, fd)
            nothing_left(bricks)

    run(main, 1)


def test_a_file_that_loses_its_name_before_it_is_written() -> None:
    async def main() -> None:
        async with far_mirror() as (mirror, bricks):
            fd = await create(mirror, 7)
            await mirror.unlink(CALL, Loc(fd.gfid, ROOT_GFID, b"f"))
            await mirror.writev(CALL, fd, b"still there", 0)
            assert bytes((await mirror.readv(CALL, fd, 100, 0)).data) == b"still there"
            await mirror.flush(CALL, fd)
            mirror.release(fd)
            await mirror.rest()
            nothing_left(bricks)

    run(main, 1)


@pytest.mark.parametrize("flags", [os.O_RDWR | os.O_CREAT, os.O_RDWR | os.O_CREAT | os.O_EXCL])
def test_another_file_that_stands_there_already(flags: int) -> None:
    async def main() -> None:
        async with far_mirror() as (mirror, bricks):
            first = await create(mirror, 7)
            await mirror.flush(CALL, first)
            if flags & os.O_EXCL:
                with pytest.raises(OSError) as refused:
                    await create(mirror, 8, flags)
                assert refused.value.errno == errno.EEXIST
            else:
                second = await create(mirror, 8, flags)
                await mirror.writev(CALL, second, b"into the first", 0)
                assert bytes((await mirror.readv(CALL, first, 100, 0)).data) == b"into the first"
            await mirror.rest()
            nothing_left(bricks)

    run(main, 1)


@pytest.mark.parametrize("after", [0.5, 1.2, 1.5, 2.0])
def test_a_caller_that_is_cancelled(after: float) -> None:
    """The file may be there or not, but on both copies."""

    async def main() -> None:
        async with far_mirror() as (mirror, bricks):
            with anyio.move_on_after(after):
                await create(mirror, 7)
            await anyio.sleep(10)
            nothing_left(bricks)

    run(main, 1)
