"""Wrappers below a mirror are drained before their locks change hands."""

import errno
from contextlib import asynccontextmanager, suppress

import anyio
import pytest

import volgraph
from tests.support.late_wrappers import Delay, Queue, Retry, RetryAnything
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_LOC, Call, ChildUp, ReplyFuture, State, Translator, host
from volgraph.testing import LATE, OK, FaultInjector
from volgraph.translators import Afr, Memory
from volgraph.translators.base import Files

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]
both_mirrors = pytest.mark.parametrize("mirror", [Afr.recommended, blame_mirror], ids=["recommended", "blame"])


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


@pytest.mark.slow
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


@asynccontextmanager
async def after_interrupted_writes(mirror, wrapper, paths=("/f",)):
    """Restart the brick below a wrapper while it holds a write to each path. Yield it once they have returned."""
    node = wrapper("a", [brick := Memory("disk")])
    async with volgraph.open(mirror("mirror", [node, *map(Memory, "bc")], self_heal_daemon=False)) as volume:
        files = [await volume.open(path, "wb") for path in paths]
        writes = [node.tasks.start(file.pwrite(b"old", 0)) for file in files]
        await anyio.sleep(1)
        brick.crash()
        brick.restart()
        with anyio.fail_after(60):
            for file, write in zip(files, writes, strict=True):
                await write
                await file.close()
        await anyio.sleep(5)
        assert node.state is State.DOWN or await Files(brick).read_bytes(paths[0]) != b"old"
        yield node


@both_mirrors
@pytest.mark.both_loops
@pytest.mark.parametrize("is_daemon", [False, True])
async def test_endless_retry_in_the_background_does_not_block_the_mirror(mirror, is_daemon):
    class Stubborn(Delay):
        def writev(self, *args):
            async def retry():
                while True:
                    with suppress(OSError):
                        return reply.resolve(await Delay.writev(self, *args))

            reply, self.seconds = ReplyFuture(), 2
            if not is_daemon:
                return self.tasks.start(retry())
            self.tasks.start_daemon(retry())
            return reply

    async with after_interrupted_writes(mirror, Stubborn) as node:
        assert node.state is (State.DOWN if is_daemon else State.UP)


@both_mirrors
async def test_request_that_sends_a_batch_is_not_taken_for_a_retry(mirror):
    batch = []

    class Batching(Translator):
        async def writev(self, *args):
            batch.append((own := ReplyFuture(), args))
            if len(batch) == 1:
                await anyio.sleep(2)
                while batch:
                    reply, args = batch.pop()
                    try:
                        reply.resolve(await self.child.writev(*args))
                    except OSError as error:
                        reply.reject(error)
            return await own

    async with after_interrupted_writes(mirror, Batching, ["/f", "/g", "/h"]) as node:
        assert node.state is State.UP


@both_mirrors
async def test_own_io_of_a_wrapper_sees_an_ordinary_outage(mirror):
    loads = []

    class Loading(Delay):
        def notify(self, event):
            if isinstance(event, ChildUp):
                loads.append(self.tasks.start(Files(self.child).stat("/")))
            super().notify(event)

    async with after_interrupted_writes(mirror, Loading):
        assert [load.error and load.error.errno for load in loads] == [None, errno.ENOTCONN, None]
