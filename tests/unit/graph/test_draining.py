"""Wrappers below a mirror are drained before their locks change hands."""

import errno

import anyio
import pytest

import volgraph
from tests.support.late_wrappers import Queue, Retry, RetryAnything
from volgraph.graph import ROOT_LOC, Call, State, Translator, host
from volgraph.testing import LATE, OK, FaultInjector
from volgraph.translators import Afr, Memory
from volgraph.translators.base import Files

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]
both_mirrors = pytest.mark.parametrize("mirror", [Afr.recommended, Afr], ids=["recommended", "default"])


async def test_empty_wrapper_adds_no_code_to_a_fop():
    brick = Memory("disk")
    async with volgraph.open(Afr.recommended("mirror", [empty := Translator("a", [brick]), *map(Memory, "bc")])):
        assert empty.writev == brick.writev
        assert "writev" not in vars(brick)


async def test_retry_without_a_mirror_outlasts_an_outage():
    retry = Retry("retry", [brick := Memory("disk")])
    async with volgraph.open(retry):
        brick.crash()
        reply = retry.tasks.start(retry.stat(Call(), ROOT_LOC))
        await anyio.sleep(10)
        brick.restart()
        assert (await reply).iatt.is_dir


@both_mirrors
@pytest.mark.both_loops
async def test_queued_write_does_not_reach_a_restarted_local_brick(mirror):
    queue = Queue("a", [brick := Memory("disk")])
    async with volgraph.open(mirror("mirror", [queue, *map(Memory, "bc")], self_heal_daemon=False)) as volume:
        await volume.write_bytes("/f", b"000")
        async with volume.open("/f", "r+b") as file, anyio.create_task_group() as tasks:
            tasks.start_soon(file.pwrite, b"old", 0)
            await anyio.sleep(1)
            brick.crash()
            brick.restart()
            assert (brick.state, queue.state) == (State.UP, State.DOWN)
        assert queue.state is State.UP
        assert await Files(brick).read_bytes("/f") != b"old"
        await volume.heal()
        assert await Files(brick).read_bytes("/f") == b"old"


@both_mirrors
@pytest.mark.parametrize("wrapper", [Retry, RetryAnything])
async def test_endless_retry_ends_while_the_replica_is_still_offline(mirror, wrapper):
    retry = wrapper("a", [link := FaultInjector("link", [Memory("disk")])])
    async with volgraph.open(mirror("mirror", [retry, *map(Memory, "bc")])) as volume:
        async with volume.open("/f", "wb") as file, anyio.create_task_group() as tasks:
            link.watch(lambda moment: LATE if moment.fop == "writev" else OK)
            tasks.start_soon(file.pwrite, b"data", 0)
            await anyio.sleep(1)
            link.go_down()
        assert retry.errnos[-2:] == [errno.ENOTCONN, host.EBADFD]
        link.watch()
        link.come_up()
        assert retry.state is State.UP
