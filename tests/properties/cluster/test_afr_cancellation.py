"""A cancelled caller leaves no partial change and no lock: a background task or the healer completes its work."""

import asyncio
import functools
import random
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import anyio
import pytest

from tests.support.cases import nightly, soak
from tests.support.cluster.bench import Bench, FaultyLink, ReplyGate, afr_of, lock_count, mirror
from tests.support.rules import blame_mirror
from tests.support.waiting import HANG_SECONDS
from volgraph.graph import Graph, Loc, NewAttributes, ReplyFuture, Translator
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.storage.memory import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.both_loops]


@pytest.mark.parametrize("phase", range(5))
async def test_write_cancelled_in_any_phase_leaves_replicas_in_sync(phase: int) -> None:
    async with mirror() as bench:
        await bench.write("f", b"old")
        fd = await bench.open("f")
        gate = ReplyGate(bench.links[1], "finodelk", "fxattrop", "writev")

        async with anyio.create_task_group() as group:

            async def write() -> None:
                await bench.top.writev(bench.call, fd, b"new", 0)
                await bench.top.flush(bench.call, fd)

            group.start_soon(write)
            for _ in range(phase):
                await gate.wait_for_reply()
                gate.release_held()
            await gate.wait_for_reply()
            group.cancel_scope.cancel()
        while gate.busy:
            gate.release_held()
            for _ in range(5):
                await anyio.lowlevel.checkpoint()
        gate.open()
        await bench.top.flush(bench.call, fd)

        assert bench.images_equal()
        assert bench.pending_counters() == [{}, {}]
        await bench.write("f", b"and it is unlocked")


def inject_bug(link: FaultyLink, fop: str) -> None:
    """Make one fop of the child raise an exception that is not an OSError."""
    bug: Any = ZeroDivisionError("the bug")
    link.refuse = lambda name, args: bug if name == fop else None


async def test_child_bug_in_background_post_op_propagates_from_graph() -> None:
    with pytest.raises(ExceptionGroup) as caught:
        async with mirror() as bench:
            fd = await bench.create("f")
            await bench.top.writev(bench.call, fd, b"text", 0)
            inject_bug(bench.links[1], "fxattrop")
            afr_of(bench).protocol.transactions.close_soon(fd.gfid)
            with anyio.fail_after(HANG_SECONDS):
                await anyio.sleep_forever()

    assert caught.group_contains(ZeroDivisionError, match="the bug")
    assert bench.bricks[0].locks.held == bench.bricks[1].locks.held == 0


@pytest.mark.parametrize("fop", ["finodelk", "fxattrop", "writev"])
async def test_child_bug_reaches_waiting_caller_and_leaks_no_lock(fop: str) -> None:
    async with mirror() as bench:
        fd = await bench.create("f")
        inject_bug(bench.links[1], fop)
        with pytest.raises(ZeroDivisionError, match="the bug"):
            await bench.top.writev(bench.call, fd, b"text", 0)
        bench.links[1].refuse = lambda name, args: None
        await bench.top.flush(bench.call, fd)

        assert lock_count(bench) == 0
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()
        assert bench.pending_counters() == [{}, {}]


async def test_child_bug_after_caller_cancellation_propagates_from_graph() -> None:
    with pytest.raises(ExceptionGroup) as caught:
        async with mirror() as bench:
            fd = await bench.create("f")
            gate = ReplyGate(bench.links[1], "writev")
            async with gate.holding(bench.top.writev, bench.call, fd, b"text", 0) as group:
                group.cancel_scope.cancel()
            bug: Any = ZeroDivisionError("the bug")
            gate.fail(0, bug)
            with anyio.fail_after(HANG_SECONDS):
                await anyio.sleep_forever()

    assert caught.group_contains(ZeroDivisionError, match="the bug")


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("cancel_all", [False, True], ids=["main task", "all tasks"])
async def test_write_completes_despite_repeated_cancellation(cancel_all: bool, anyio_backend: str) -> None:
    """The graph waits for the interrupted write. Later cancellations hit the waiter, and possibly the task that
    completes the write, even before its first step.
    """
    benches: list[Bench] = []
    gates: list[ReplyGate] = []

    async def application() -> None:
        async with mirror() as bench:
            fd = await bench.create("f")
            benches.append(bench)
            gates.append(ReplyGate(bench.links[1], "fxattrop", "writev"))
            await bench.top.writev(bench.call, fd, b"text", 0)

    others = asyncio.all_tasks()
    task = asyncio.ensure_future(application())
    await anyio.wait_all_tasks_blocked()
    for turns in (20, 0, 1, 3, 20):
        for each in asyncio.all_tasks() - others if cancel_all else {task}:
            each.cancel()
        for _ in range(turns):
            await asyncio.sleep(0)
    assert not task.done()
    gates[0].open()
    with pytest.raises(asyncio.CancelledError):
        await task

    assert lock_count(benches[0]) == 0
    assert benches[0].images_equal()
    assert benches[0].pending_counters() == [{}, {}]


# --- native asyncio cancellation at every await -----------------------------------------------------------------------


def add_latency(link: FaultyLink) -> None:
    """Execute each fop in the next loop iteration and reply in the one after, in order, like a connection."""
    loop = asyncio.get_running_loop()

    def relay(fop: Any, *args: Any, **kwargs: Any) -> Any:
        future: ReplyFuture[Any] = ReplyFuture()

        def settle(result: Any) -> None:
            try:
                future.resolve(result.result() if isinstance(result, ReplyFuture) else result.value)
            except OSError as error:
                future.reject(error)

        def act() -> None:
            try:
                result = Translator.relay(link, fop, *args, **kwargs)
            except OSError as error:
                loop.call_soon(future.reject, error)
                return
            if isinstance(result, ReplyFuture):
                result.when_settled(lambda: settle(result))
            else:
                loop.call_soon(settle, result)

        loop.call_soon(act)
        return future

    link.relay = relay  # type: ignore[method-assign]


plain = functools.partial(mirror, post_op_delay=0)


@asynccontextmanager
async def nested() -> AsyncIterator[Bench]:
    """Yield the mirror top(left(b0, b1), b2)."""
    bricks = [Memory(f"m{number}") for number in range(3)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    left = blame_mirror("left", links[:2], self_heal_daemon=False, post_op_delay=0, known_children=False)
    top = blame_mirror("top", [left, links[2]], self_heal_daemon=False, post_op_delay=0, known_children=False)
    async with Graph(top) as graph:
        yield Bench(graph, top, links, bricks)


async def heal(bench: Bench) -> None:
    for afr in bench.graph.find(Afr):
        await afr.heal()


async def prepare(bench: Bench) -> None:
    await bench.mkdir("d")
    await bench.mkdir("e")
    await bench.write("d/f", b"old")
    await bench.write("d/g", b"other")


async def miss_changes(bench: Bench) -> None:
    """Make one replica miss every kind of change."""
    bench.links[1].go_down()
    await bench.write("d/f", b"newer")
    await bench.rename("d/f", "e/h")
    await bench.rename("d/g", "d/f")
    await bench.mkdir("d/new")
    await bench.write("d/new/file", b"x")
    await bench.rename("e", "d/moved")
    await bench.top.setattr(bench.call, Loc((await bench.find("d/f")).gfid), NewAttributes(mode=0o600))
    bench.links[1].come_up()


async def cancel_after(turns: int, work: Awaitable[object]) -> int:
    """Cancel a task natively after `turns` turns of the loop, unless it ends before. Return the turns that it ran."""
    task, ran = asyncio.ensure_future(work), 0
    while ran < turns and not task.done():
        await asyncio.sleep(0)
        ran += 1
    ended = task.done()
    task.cancel()
    await asyncio.wait([task])
    if ended:
        await task
    return ran


CLEANUP_TURNS = 300
"""More loop iterations than the background cleanup for a cancelled caller needs."""

type Work = Callable[[Bench], Awaitable[object]]


async def check_cancelled(stack: Any, work: Work, missing: bool, turns: int) -> int:
    async with stack() as bench:
        await prepare(bench)
        if missing:
            await miss_changes(bench)
        for link in bench.links:
            add_latency(link)
        ran = await cancel_after(turns, work(bench))
        for _ in range(CLEANUP_TURNS):
            await asyncio.sleep(0)
        for link in bench.links:
            del link.__dict__["relay"]

        assert lock_count(bench) == 0, turns
        assert bench.images_equal() or any(bench.pending_counters()), turns
        await heal(bench)
        assert bench.images_equal(), turns
        assert not any(bench.pending_counters()), turns
    return ran


async def check_at_every(stack: Any, work: Work, missing: bool, drawn: int | None) -> None:
    """Cancel `work` in each turn of the loop, or in `drawn` turns that are chosen with a fixed seed."""
    every = range(await check_cancelled(stack, work, missing, sys.maxsize))
    for turns in every if drawn is None else random.Random(1).sample(every, drawn):
        await check_cancelled(stack, work, missing, turns)


CHANGES: dict[str, Work] = {
    "write": lambda bench: bench.write("d/f", b"new"),
    "create": lambda bench: bench.create("d/new"),
    "rename over another": lambda bench: bench.rename("d/f", "d/g"),
    "rename of a directory": lambda bench: bench.rename("e", "d/e"),
    "rmdir": lambda bench: bench.rmdir("e"),
}


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize(
    ("stack", "drawn"),
    [(plain, None), nightly(nested, 10), soak(nested, None)],
    ids=["plain", "nested, drawn", "nested"],
)
async def test_cancelled_change_leaves_no_lock_or_unrecorded_difference(
    stack: Any, change: str, drawn: int | None, anyio_backend: str
) -> None:
    await check_at_every(stack, CHANGES[change], False, drawn)


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("drawn", [20, soak(None)])
@pytest.mark.parametrize("stack", [plain, nightly(nested)], ids=["plain", "nested"])
async def test_cancelled_heal_leaks_no_lock_and_next_heal_converges(
    stack: Any, drawn: int | None, anyio_backend: str
) -> None:
    await check_at_every(stack, heal, True, drawn)
