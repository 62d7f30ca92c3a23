"""The changes in the `with` block of a lock that is known to be lost."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import anyio
import pytest

import volgraph
from tests.support.rules import blame_mirror
from tests.support.waiting import wait_until
from volgraph.graph import State, host
from volgraph.translators import Afr, Memory, Trash

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

STACKS = {
    "recommended": lambda: Afr.recommended("mirror", [Memory(name) for name in "abc"]),
    "blame": lambda: blame_mirror("mirror", [Memory(name) for name in "ab"]),
    "brick": lambda: Memory("disk"),
}


@contextmanager
def lost():
    with pytest.raises(OSError) as caught:
        yield caught
    assert caught.value.errno == host.EBADFD


def restart(bricks):
    for brick in bricks:
        brick.crash()
    for brick in bricks:
        brick.restart()


@pytest.mark.slow
@pytest.mark.both_loops
@pytest.mark.parametrize("stack", STACKS)
async def test_changes_by_path_fail_until_the_block_ends(stack):
    async with volgraph.open(Trash("trash", [STACKS[stack]()])) as vol:
        await vol.write_bytes("/doc", b"old")
        await vol.write_bytes("/doc", b"old")  # the trash keeps the first version
        guard, log = await vol.open("/lock", "a"), await vol.open("/log", "a")
        await (lock := guard.lock()).__aenter__()
        inside = await vol.open("/doc", "r+")
        restart(vol.graph.find(Memory))
        await anyio.sleep(5)
        for change in (
            lambda: vol.write_bytes("/doc", b"new"),
            lambda: vol.write_bytes("/new", b"new"),
            lambda: vol.rename("/log", "/doc"),
            lambda: vol.rmtree("/"),
            lambda: vol.empty_trash(),
            lambda: vol.restore_trash("/doc"),
            lambda: inside.write(b"new"),
        ):
            with lost() as caught:
                await change()
            assert volgraph.nothing_changed(caught.value)
        assert await vol.read_bytes("/doc") == b"old"
        await log.write(b"opened before the lock")
        with lost():
            await lock.__aexit__(None, None, None)
        await inside.write(b"new")
        await vol.rename("/doc", "/new")


async def test_lock_that_survives_an_outage_costs_one_query():
    async with volgraph.open(STACKS["recommended"]()) as vol, vol.open("/lock", "a") as guard, guard.lock():
        with vol.profile() as profile:
            await vol.unlink("/lock")
            vol.graph.node("a").crash()
            await anyio.sleep(5)
            for name in "123":
                await vol.mkdir(name)
        assert profile.snapshot()["mirror"]["lk"].calls == 1


def test_blocking_api_refuses_only_the_thread_in_the_block():
    with volgraph.open_sync(STACKS["recommended"]()) as vol, ThreadPoolExecutor(1) as other:
        other.submit(vol.mkdir, "/before").result()
        with lost(), vol.open("/lock", "a") as guard, guard.lock():
            vol._portal.call(restart, vol.graph.find(Memory))
            wait_until(lambda: vol.graph.top.state is State.UP)
            other.submit(vol.mkdir, "/other").result()
            vol.mkdir("/inside")
        vol.mkdir("/after")
        assert sorted(vol.listdir("/")) == ["after", "before", "lock", "other"]
