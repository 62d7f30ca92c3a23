"""Fds that are open during a split-brain never switch silently to another version of the file."""

import errno

import pytest

from tests.support.cluster.bench import Bench, afr_of, clients, create_open_file, heal_and_check, mirror
from volgraph.graph import Fd, Flock, LockCommand, LockType
from volgraph.translators.cluster.afr.mirror.policy import Policy

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def open_on_the_second_alone(bench: Bench) -> Fd:
    await bench.write("f", b"old")
    with bench.offline(1):
        await bench.write("f", b"first")
    with bench.offline(0):
        return await create_open_file(bench, b"second")


async def is_refused(bench: Bench, fd: Fd) -> bool:
    """Return whether reads, writes and locks fail with EIO, and assert that they agree."""
    top, call, errors = bench.top, bench.call, set()
    for fop, args in ((top.readv, (9, 0)), (top.writev, (b"!", 0)), (top.lk, (LockCommand.SET, Flock()))):
        try:
            await fop(call, fd, *args)
            errors.add(0)
        except OSError as error:
            errors.add(error.errno)
    await top.lk(call, fd, LockCommand.SET, Flock(type=LockType.UNLOCK))
    await top.flush(call, fd)
    top.release(fd)
    assert errors in ({0}, {errno.EIO})
    return errors == {errno.EIO}


@pytest.mark.slow
@pytest.mark.parametrize("listed_first", [False, True])
@pytest.mark.parametrize(("winner", "refused", "expected"), [("b0", True, b"first"), ("b1", False, b"!econd")])
async def test_open_fd_survives_resolution_only_if_its_version_wins(
    winner: str, refused: bool, expected: bytes, listed_first: bool
) -> None:
    async with mirror() as bench:
        fd = await open_on_the_second_alone(bench)
        if listed_first:
            assert (await afr_of(bench).heal()).split_brain
        assert (await afr_of(bench).heal(policy=Policy(source=winner))).clean

        assert await is_refused(bench, fd) == refused
        assert await bench.read("f") == expected


async def test_losing_fd_fails_after_another_client_resolves_split_brain() -> None:
    async with clients() as (bench, other):
        fd = await open_on_the_second_alone(bench)
        assert (await afr_of(bench).heal()).split_brain
        assert (await afr_of(other).heal(policy=Policy(source="b0"))).clean

        assert await is_refused(bench, fd)
        assert await bench.read("f") == b"first"


async def test_mutual_blame_with_equal_contents_keeps_fd_usable() -> None:
    async with mirror() as bench:
        await bench.write("f", b"old")
        with bench.offline(1):
            await bench.write("f", b"same")
        with bench.offline(0):
            fd = await create_open_file(bench, b"same")
        await heal_and_check(bench)

        assert not await is_refused(bench, fd)
