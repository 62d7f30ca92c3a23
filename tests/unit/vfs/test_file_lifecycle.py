"""Open files are released on close, garbage collection and cancellation. Also allocation and holes."""

import asyncio
import errno
import gc
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import anyio
import anyio.lowlevel
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.clock import virtual_asyncio
from tests.support.rules import blame_mirror
from volgraph import Graph, Seams, Translator, Volume
from volgraph.graph import Call, Loc, host
from volgraph.testing.runtime.network import SimNetwork
from volgraph.translators import Afr, Client, Memory, Server, Unify
from volgraph.vfs.file import File

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

OPEN_COUNT = "glusterfs.open-fd-count"
TURNS_MAX = 500
"""More turns of the event loop than any call in these tests takes."""

# --- closed ----------------------------------------------------------------------------------------------------------

USES: dict[str, Callable[[File], Awaitable[Any]]] = {
    "read": lambda file: file.read(),
    "readinto": lambda file: file.readinto(bytearray(4)),
    "pread": lambda file: file.pread(1, 0),
    "write": lambda file: file.write(b"x"),
    "pwrite": lambda file: file.pwrite(b"x", 0),
    "seek": lambda file: file.seek(0),
    "tell": lambda file: file.tell(),
    "truncate": lambda file: file.truncate(),
    "allocate": lambda file: file.allocate(0, 1),
    "stat": lambda file: file.stat(),
    "flush": lambda file: file.flush(),
    "fsync": lambda file: file.fsync(),
    "lock": lambda file: _locked(file),
    "async with": lambda file: file.__aenter__(),
}


async def _locked(file: File) -> None:
    async with file.lock():
        pass


@pytest.mark.parametrize("use", USES)
async def test_every_operation_on_closed_file_raises_value_error(scratch: Volume, use: str) -> None:
    file = await scratch.open("/f", "w+b")
    await file.close()
    await file.close()  # closing twice is no error

    with pytest.raises(ValueError, match="closed file"):
        await USES[use](file)


async def test_closed_file_cases_cover_every_file_method() -> None:
    public = {name for name in dir(File) if not name.startswith("_")}
    inner = {"drop", "pread_buffer", "set_attributes", "set_xattrs", "xattrs"}

    assert public - inner == {"aclose", "close", "closed", "version", *USES} - {"async with"}


# --- forgotten -------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.both_loops
async def test_garbage_collected_file_warns_and_releases_fd_and_locks(vol: Volume) -> None:
    file = await vol.open("/f", "wb")
    gfid = (await vol._find("/f", True)).gfid
    held = file.lock()
    await held.__aenter__()
    with pytest.warns(ResourceWarning, match="unclosed <open File '/f'>"):
        file = held = None  # type: ignore[assignment]
    gc.collect()
    async with vol.open("/f", "r+b") as other:
        with anyio.fail_after(10):
            async with other.lock():
                pass
        assert await open_fd_count(vol, gfid) == 1
    assert await open_fd_count(vol, gfid) == 0


async def open_fd_count(vol: Volume, gfid: volgraph.Gfid) -> int:
    """How many fds of an object are open at the leaves."""
    call = Call(xdata={OPEN_COUNT: 0})
    reply = await vol.graph.top.lookup(call, Loc(gfid))
    return int((reply.xdata or {}).get(OPEN_COUNT, 0))


# --- cancelled -------------------------------------------------------------------------------------------------------


def bricks(top: Translator) -> list[Memory]:
    return [node for node in volgraph.graph.children_first(top) if isinstance(node, Memory)]


@asynccontextmanager
async def cluster(kind: str) -> AsyncIterator[tuple[Volume, list[Memory]]]:
    """Yield a volume of the given kind, and its memory bricks."""
    far = [Memory(name) for name in ("xyz" if kind == "recommended" else "xy")]
    network = SimNetwork(seed=1, delay=(0.0, 0.0))
    server = Server("server", far, listen_port=24007, auth={brick.name: "*" for brick in far})
    tops: dict[str, Callable[[], Translator]] = {
        "memory": lambda: Memory("m"),
        "mirror": lambda: Afr("mirror", (Memory("a"), Memory("b"))),
        "unify": lambda: Unify("all", (Memory("a"), Memory("b")), namespace=Memory("names")),
        "remote mirror": lambda: blame_mirror("mirror", [_client(brick.name) for brick in far]),
        "recommended": lambda: Afr.recommended("mirror", [_client(brick.name) for brick in far]),
        "remote tree": lambda: blame_mirror(
            "top", [blame_mirror(f"only-{brick.name}", [_client(brick.name)]) for brick in far]
        ),
    }
    async with Graph(server, Seams(network=network.at("server"))):
        top = tops[kind]()
        async with volgraph.open(top, seams=Seams(network=network.at("client"))) as vol:
            yield vol, bricks(top) or far


def _client(brick: str) -> Client:
    return Client(f"to-{brick}", remote_host="server", remote_port=24007, remote_subvolume=brick)


async def cancelled_after(turns: int, work: Awaitable[object]) -> bool:
    """Run `work`, and cancel it after `turns` loop iterations. Return whether it was still running."""
    ended = False

    async def run() -> None:
        nonlocal ended
        await work
        ended = True

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run)
        for _ in range(turns):
            await anyio.lowlevel.checkpoint()
        tasks.cancel_scope.cancel()
    return not ended


async def cancel_at_every_turn(use: Callable[[int], Awaitable[object]], vol: Volume, nodes: list[Memory]) -> None:
    """Cancel `use` one iteration later each time, until it completes. No run may leak an fd or a lock."""
    for turn in range(TURNS_MAX):
        cancelled = await cancelled_after(turn, use(turn))
        await until_released(vol, nodes)
        if not cancelled:
            return
    pytest.fail(f"not over after {TURNS_MAX} turns")


async def until_released(vol: Volume, nodes: list[Memory]) -> None:
    """Wait until the work that follows a cancellation is done: no fd, no lock and no waiting request is left."""
    with anyio.fail_after(10):
        for afr in reversed(vol.graph.find(Afr)):  # an upper afr keeps locks on the lower ones, for later changes
            await afr.rest()
        while any(_resources_held(node) for node in nodes):  # noqa: ASYNC110
            await anyio.sleep(0.01)


def _resources_held(node: Memory) -> int:
    """Count the fds and locks of a brick, except the lease and the journal that an open unify holds."""
    unifies = [above for above in node.parents if isinstance(above, Unify)]
    leases = sum(node is not unify.namespace for unify in unifies)
    journals = sum(node is unify.namespace and unify.members.journal.is_open for unify in unifies)
    return node.locks.held - leases + node.locks.waiting + len(node._open) - journals


KINDS = ["memory", "mirror", "unify", "recommended", nightly("remote mirror"), "remote tree"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("mode", ["rb", "xb"])
async def test_cancelled_open_leaves_nothing_open(kind: str, mode: str, anyio_backend: str) -> None:
    async with cluster(kind) as (vol, nodes):
        await vol.write_bytes("/old", b"text")

        async def use(path: str) -> None:
            async with vol.open(path, mode):
                pass

        await cancel_at_every_turn(lambda turn: use("/old" if mode == "rb" else f"/new{turn}"), vol, nodes)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_cancelled_lock_is_neither_held_nor_waited_for(kind: str, anyio_backend: str) -> None:
    async with cluster(kind) as (vol, nodes):
        await vol.write_bytes("/f", b"text")

        async def use() -> None:
            async with vol.open("/f", "r+b") as file, file.lock(0, 10), file.lock(5, 10):
                await file.pwrite(b"x", 0)

        await cancel_at_every_turn(lambda turn: use(), vol, nodes)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_cancelled_close_releases_locks(kind: str, anyio_backend: str) -> None:
    async with cluster(kind) as (vol, nodes):
        await vol.write_bytes("/f", b"text")

        async def use() -> None:
            async with vol.open("/f", "r+b") as file, file.lock(0, 10):
                await file.close()

        await cancel_at_every_turn(lambda turn: use(), vol, nodes)


@pytest.mark.both_loops
async def test_cancelled_request_overlapping_own_lock_is_withdrawn(anyio_backend: str) -> None:
    async with cluster("memory") as (vol, nodes):
        await vol.write_bytes("/f", b"text")
        async with vol.open("/f", "r+b") as one, vol.open("/f", "r+b") as two, one.lock(15, 5), two.lock(0, 10):
            with anyio.move_on_after(0.02):
                async with two.lock(5, 15):
                    pytest.fail("both hold it")
            with anyio.fail_after(10):
                while nodes[0].locks.waiting:
                    await anyio.lowlevel.checkpoint()
        await until_released(vol, nodes)


@pytest.mark.slow
@pytest.mark.both_loops
@pytest.mark.parametrize("kind", KINDS)
async def test_cancelled_lock_request_is_not_granted_later(kind: str, anyio_backend: str) -> None:
    async with cluster(kind) as (vol, nodes):
        await vol.write_bytes("/f", b"text")
        async with vol.open("/f", "r+b") as holder, vol.open("/f", "r+b") as waiter:
            async with holder.lock(0, 10):
                with anyio.move_on_after(0.02) as scope:
                    async with waiter.lock(0, 10):
                        pytest.fail("both hold it")
                assert scope.cancelled_caught
            with anyio.fail_after(10):  # the lock of the cancelled task may be released only now
                async with vol.open("/f", "r+b") as third, third.lock(0, 10):
                    pass
        await until_released(vol, nodes)


@virtual_asyncio
async def test_asyncio_timeout_withdraws_lock_request() -> None:
    async with cluster("remote mirror") as (vol, nodes):
        await vol.write_bytes("/f", b"text")
        async with vol.open("/f", "r+b") as holder, holder.lock():

            async def wait() -> None:
                async with vol.open("/f", "r+b") as waiter, waiter.lock():
                    pytest.fail("both hold it")

            with pytest.raises(TimeoutError):
                await asyncio.wait_for(wait(), 0.02)
        await until_released(vol, nodes)


async def test_failed_unlock_does_not_mask_original_exception(scratch: Volume) -> None:
    async def gone(*args: object) -> None:
        raise OSError(errno.ENOTCONN, "gone")

    async with scratch.open("/f", "wb") as file, scratch.open("/g", "wb") as other:
        with pytest.raises(KeyError):
            async with file.lock():
                scratch.graph.top.lk = gone  # type: ignore[method-assign, assignment]
                raise KeyError("mine")
        del scratch.graph.top.lk
        with pytest.raises(OSError, match="gone"):
            async with other.lock():
                scratch.graph.top.lk = gone  # type: ignore[method-assign, assignment]


async def test_flush_keeps_locks(vol: Volume) -> None:
    await vol.write_bytes("/f", b"")
    async with vol.open("/f", "r+b") as mine, vol.open("/f", "r+b") as other, mine.lock():
        await mine.flush()
        with pytest.raises(OSError) as caught:
            async with other.lock(wait=False):
                pytest.fail("both hold it")
        assert caught.value.errno == errno.EAGAIN


# --- space -----------------------------------------------------------------------------------------------------------


async def test_allocate_extends_with_zeros_unless_keep_size(vol: Volume) -> None:
    async with vol.open("/f", "w+b") as file:
        await file.write(b"text")
        await file.allocate(0, 10)
        assert await file.pread(20, 0) == b"text" + bytes(6)
        await file.allocate(0, 100_000, keep_size=True)
        st = await file.stat()
        assert st.st_size == 10
        for offset, length in ((-1, 5), (0, -1), (0, 0)):
            with pytest.raises(OSError) as caught:
                await file.allocate(offset, length)
            assert (caught.value.errno, caught.value.filename) == (errno.EINVAL, "/f")
    async with vol.open("/f", "rb") as file:
        with pytest.raises(OSError) as caught:
            await file.allocate(0, 10)
        assert caught.value.errno == errno.EBADF


async def test_seek_finds_data_and_holes(vol: Volume) -> None:
    size = 1 << 20
    async with vol.open("/f", "w+b") as file:
        await file.pwrite(b"x" * 4096, size)
        await file.truncate(3 * size)
        assert await file.seek(0, host.SEEK_DATA) == size
        assert await file.tell() == size
        assert await file.seek(size, host.SEEK_HOLE) == size + 4096
        assert await file.seek(0, host.SEEK_HOLE) == 0
        for offset in (size + 4096, 3 * size):
            with pytest.raises(OSError) as caught:
                await file.seek(offset, host.SEEK_DATA)
            assert (caught.value.errno, caught.value.filename) == (errno.ENXIO, "/f")
