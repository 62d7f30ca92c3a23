"""Buffers in a client neither hide the previous lock holder's writes nor keep writes past an unlock."""

import anyio
import pytest

import volgraph
from volgraph.graph import Flock, Graph, LockCommand, LockType, ReplyFuture, Translator
from volgraph.testing.conformance.harness import FopBench
from volgraph.translators import Memory
from volgraph.translators.performance.write_behind import WriteBehind


@pytest.fixture
def vol():
    with volgraph.open_sync(Memory("brick")) as vol:
        vol.write_bytes("/f", b"one\nold\n")
        yield vol


def lock(file):
    return getattr(file, "buffer", file).raw.lock()


@pytest.mark.parametrize("mode", ["rb", "r+b", "rt", "r+t"])
def test_lock_discards_read_buffer_and_keeps_position(vol, mode):
    with vol.open("/f", mode, buffering=-1) as file:
        file.readline()
        vol.write_bytes("/f", b"one\nnew\n")
        with lock(file):
            assert file.readline() == ("new\n" if "t" in mode else b"new\n")


@pytest.mark.parametrize("mode", ["wb", "r+b", "ab", "wt", "r+t", "a+t"])
def test_unlock_writes_buffer(vol, mode):
    with vol.open("/f", mode, buffering=-1) as file:
        with lock(file):
            file.write("new" if "t" in mode else b"new")
        assert b"new" in vol.read_bytes("/f")


def test_lock_during_iteration_skips_no_line(vol):
    with vol.open("/f", "r+t") as file:
        assert next(file) == "one\n"
        for _ in range(2):
            with lock(file):
                pass
        assert list(file) == ["old\n"]


def test_close_under_lock_writes_buffer(vol):
    with vol.open("/f", "wt") as file, lock(file):
        file.write("new")
        file.close()
    assert vol.read_bytes("/f") == b"new"


class SlowWrites(Translator):
    async def writev(self, call, fd, data, offset, flags=0):
        if data == b"slow":
            await self.resume
        return await self.child.writev(call, fd, data, offset, flags)


@pytest.mark.anyio
@pytest.mark.parametrize("release", ["unlock", "flush", "release"])
@pytest.mark.parametrize("same_file", [True, False])
async def test_write_behind_keeps_lock_until_writes_of_other_fds_are_done(release, same_file):
    brick = Memory("brick")
    slow = SlowWrites("slow", [brick])
    slow.resume, top = ReplyFuture(), WriteBehind("top", [slow], active=True)
    async with Graph(top):
        bench = FopBench(top)
        call, locked = bench.call(), await bench.opened(await bench.file())
        written = await bench.opened(locked.gfid if same_file else await bench.file(b"other"))
        await top.lk(call, locked, LockCommand.SET, Flock(LockType.WRITE))
        for data in (b"fast", b"slow"):
            await top.writev(call, written, data, 0)
        if release == "unlock":
            bench.start(top.lk(call, locked, LockCommand.SET, Flock(LockType.UNLOCK)))
        elif release == "flush":
            bench.start(top.flush(call, locked))
        else:
            top.release(locked)
        await anyio.wait_all_tasks_blocked()
        held = brick.locks.held
        slow.resume.resolve(None)
        await anyio.wait_all_tasks_blocked()
        assert (held, brick.locks.held) == (1, 0)
