"""A remote `create` never leaves a lock or a dirty flag behind."""

import errno
import os

import anyio
import pytest

from tests.support.protocol.round_trips import CALL, remote_mirror
from volgraph.graph import ROOT_GFID, Fd, Gfid, Loc
from volgraph.testing.runtime.loop import run
from volgraph.translators import Afr, Memory

AT = Loc(parent=ROOT_GFID, name=b"f")


async def create(mirror: Afr, number: int, flags: int = os.O_RDWR | os.O_CREAT) -> Fd:
    gfid, fd = Gfid(bytes([number] * 16)), Fd(flags=flags)
    made = await mirror.create(CALL.with_xdata({"gfid-req": gfid}), AT, flags, 0o644, 0, fd)
    fd.gfid = made.iatt.gfid
    return fd


def assert_clean(bricks: list[Memory]) -> None:
    assert [brick.store.marks() for brick in bricks] == [{}, {}]
    assert [brick.locks.held for brick in bricks] == [0, 0]
    assert bricks[0].store.image() == bricks[1].store.image()


def test_file_unlinked_before_write_leaves_no_lock_or_dirty_flag() -> None:
    async def main() -> None:
        async with remote_mirror() as (mirror, bricks):
            fd = await create(mirror, 7)
            await mirror.unlink(CALL, Loc(fd.gfid, ROOT_GFID, b"f"))
            await mirror.writev(CALL, fd, b"still there", 0)
            assert bytes((await mirror.readv(CALL, fd, 100, 0)).data) == b"still there"
            await mirror.flush(CALL, fd)
            mirror.release(fd)
            await mirror.rest()
            assert_clean(bricks)

    run(main, 1)


@pytest.mark.parametrize("flags", [os.O_RDWR | os.O_CREAT, os.O_RDWR | os.O_CREAT | os.O_EXCL])
def test_create_of_existing_file_leaves_no_lock_or_dirty_flag(flags: int) -> None:
    async def main() -> None:
        async with remote_mirror() as (mirror, bricks):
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
            assert_clean(bricks)

    run(main, 1)


@pytest.mark.parametrize("after", [0.5, 1.2, 1.5, 2.0])
def test_cancelled_create_leaves_no_lock_or_dirty_flag(after: float) -> None:
    """The file exists on both replicas or on neither."""

    async def main() -> None:
        async with remote_mirror() as (mirror, bricks):
            with anyio.move_on_after(after):
                await create(mirror, 7)
            await anyio.sleep(10)
            assert_clean(bricks)

    run(main, 1)
