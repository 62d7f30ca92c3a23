"""A file or lock block that is left by cancellation waits for no replica. All durations are in virtual time."""

import asyncio
import errno
import itertools
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.cases import soak, soak_except
from tests.support.clock import backend_options
from tests.support.layered_mirror import LayeredMirror, Stall
from volgraph.copy.trees import CLEAN_UP_SECONDS
from volgraph.fsspec.files import StreamedFile
from volgraph.testing import FaultInjector, Where, failing
from volgraph.testing.in_place import write_in_place
from volgraph.translators import DelayGen, Memory, WriteBehind
from volgraph.vfs.portal import OtherLoop

pytestmark = pytest.mark.anyio

LAYERS = ["none", "write-behind", "server", "nested", "shard", "cipher", "trash", "unify"]
protocols = pytest.mark.parametrize("strict", [False, True])
timeouts = pytest.mark.parametrize("library", ["asyncio", "anyio", "trio"])


@asynccontextmanager
async def anyio_timeout(seconds):
    with anyio.fail_after(seconds):
        yield


@pytest.fixture
def anyio_backend(library):
    backend = "trio" if library == "trio" else "asyncio"
    return backend, backend_options(backend)


async def times_out(library, work, within=1.1):
    """Run `work` with a timeout of one second. Return whether that expired."""
    start = anyio.current_time()
    try:
        with anyio.move_on_after(within):
            async with asyncio.timeout(1) if library == "asyncio" else anyio_timeout(1):
                await work
    except TimeoutError:
        return True
    finally:
        assert anyio.current_time() - start < within
    return False


async def upload(vol):
    async with vol.open("/f", "wb") as file:
        for _ in range(2):
            await file.write(b"new")


async def locked_update(vol):
    async with await vol.open("/f", "r+b") as file, file.lock():
        for _ in range(2):
            await file.write(b"new")


CALLS = {
    "upload": upload,
    "locked": locked_update,
    "write_bytes": lambda vol: vol.write_bytes("/f", b"new"),
    "read_bytes": lambda vol: vol.read_bytes("/f"),
    "fsync": lambda vol: vol.fsync("/f"),
}


@timeouts
@protocols
@pytest.mark.parametrize("call", soak_except(CALLS, ci=["locked", "write_bytes", "fsync"]))
@pytest.mark.parametrize("layer", soak_except(LAYERS, ci=["none", "write-behind"]))
async def test_timeout_holds_wherever_a_replica_falls_silent(library, strict, layer, call, tmp_path):
    stack, expired = LayeredMirror(strict), 0

    async def held():
        await anyio.sleep(5)
        return [(brick.locks.held, brick.locks.waiting, len(brick._open)) for brick in stack.bricks]

    async with stack.opened(layer, tmp_path) as vol:
        await write_in_place(vol, "/f", b"old")
        idle = await held()
        for answered in itertools.count():
            fops = itertools.count()
            stack.stall.stalls = lambda _: next(fops) >= answered  # noqa: B023
            expired += await times_out(library, CALLS[call](vol))
            stack.stall.resume()
            assert await held() == idle
            if next(fops) <= answered:
                break
        assert expired
        assert (await vol.pending()).clean


GUARDED = {
    "writev": lambda vol, file: file.write(b"new"),
    "rename": lambda vol, file: vol.rename("/g", "/h"),
    "truncate": lambda vol, file: vol.truncate("/g", 0),
}


@timeouts
@protocols
@pytest.mark.parametrize("fop", GUARDED)
@pytest.mark.parametrize("layer", ["none", "write-behind", soak("server"), soak("nested")])
async def test_lock_is_released_only_after_its_changes_have_ended(library, strict, layer, fop, tmp_path):
    stack = LayeredMirror(strict)
    async with stack.opened(layer, tmp_path) as vol, volgraph.Volume(vol.graph).open("/f", "w+b") as other:
        await vol.write_bytes("/g", b"old")
        sent = []

        async def update():
            async with vol.open("/f", "r+b") as file, file.lock():
                await file.write(b"first")
                stack.stall.stalls = lambda name: sent.append(name) or name == fop
                await GUARDED[fop](vol, file)
                await anyio.sleep_forever()

        assert await times_out(library, update())
        await anyio.sleep(2)
        assert set(sent) & {fop, "lk", "flush"} == {fop}
        stack.stall.resume()
        with anyio.fail_after(5):
            async with other.lock():
                assert await other.read() == (b"firstnew" if fop == "writev" else b"first")


@timeouts
async def test_background_unlock_does_not_release_the_next_lock(library):
    stall = Stall("stall", [Memory("disk")])
    async with volgraph.open(stall) as vol, vol.open("/f", "wb") as file, vol.open("/f", "wb") as other:

        async def hold():
            async with file.lock():
                stall.stalls = lambda _: True
                await anyio.sleep_forever()

        assert await times_out(library, hold())
        await anyio.sleep(1)
        stall.stalls = None
        vol.graph.tasks.start(anyio.sleep(1)).when_settled(stall.resume)
        async with file.lock():
            await anyio.sleep(2)
            with pytest.raises(BlockingIOError):
                await other.lock(wait=False).__aenter__()


@timeouts
@protocols
@pytest.mark.parametrize("layer", ["none", "write-behind", "server"])
async def test_closing_the_volume_waits_for_the_cleanup(library, strict, layer, tmp_path, caplog):
    stack = LayeredMirror(strict)
    async with stack.opened(layer, tmp_path) as vol:
        writes = itertools.count()
        stack.stall.stalls = lambda name: name == "writev" and next(writes)
        assert await times_out(library, upload(vol))
        stack.stall.tasks.start(anyio.sleep(3)).when_settled(stack.stall.resume)
    assert {brick.image()["/f"].content for brick in stack.bricks} == {b"newnew"}
    assert "/f" not in caplog.text


@timeouts
async def test_error_of_background_flush_is_logged(library, caplog):
    link = FaultInjector("link", [Memory("disk")], {Where("writev", 1): failing(errno.ENOSPC)})
    async with volgraph.open(WriteBehind("top", [link], active=True)) as vol:

        async def write():
            async with vol.open("/upload", "wb") as file:
                await file.write(b"stored")
                await file.write(b"lost")
                await anyio.sleep_forever()

        assert await times_out(library, write())
    assert "/upload" in caplog.text


@pytest.mark.parametrize("library", ["asyncio"])
async def test_fsspec_stream_does_not_wait(library):
    stall = Stall("stall", [Memory("disk")])
    async with volgraph.open(stall) as vol:

        async def write():
            async with StreamedFile(None, await vol.open("/f", "wb"), OtherLoop(asyncio.get_running_loop())) as file:
                stall.stalls = lambda _: True
                await file.write(b"new")

        assert await times_out(library, write())
        stall.resume()


@timeouts
async def test_copy_waits_only_to_remove_its_partial_file(library, tmp_path):
    (tmp_path / "source").write_bytes(b"data")
    stack, sent = LayeredMirror(False), set()
    async with stack.opened("none", tmp_path) as vol:
        stack.stall.stalls = lambda name: sent.add(name) or "writev" in sent
        assert await times_out(library, vol.copy_in(tmp_path / "source", "/f"), 1.1 + CLEAN_UP_SECONDS)
        stack.stall.resume()


@timeouts
@pytest.mark.parametrize("relocks", [False, True])
async def test_next_change_or_lock_follows_the_cleanup(library, relocks):
    slow = DelayGen("slow", [Memory("a")], enable="writev", delay_percentage=100, delay_duration=3_000_000)
    async with volgraph.open(slow) as vol:

        async def write():
            async with vol.open("/f", "wb") as file, file.lock():
                await file.write(b"old")

        assert await times_out(library, write())
        if relocks:
            async with vol.open("/f", "r+b") as other, other.lock(wait=False):
                assert await other.read() == b"old"
        await vol.truncate("/f", 0)
        await anyio.sleep(10)
        assert await vol.read_bytes("/f") == b""
