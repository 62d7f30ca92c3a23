"""Concurrent clients on the same disks, and cancelled callers."""

import errno
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import anyio
import pytest

from tests.support.cases import nightly_except
from tests.support.cluster.unify_bench import Bench, Disks, clients, error_of, placement_violations, unified
from tests.support.waiting import HANG_SECONDS

pytestmark = pytest.mark.anyio


@asynccontextmanager
async def concurrent_clients(count: int, seed: int, disks: Disks) -> AsyncIterator[list[Bench]]:
    """Yield `count` clients. For odd seeds they are all the same client, with exclusive access."""
    async with clients(1 if seed % 2 else count, seed, disks) as found:
        yield (found * count)[:count]


async def concurrently(*attempts: Awaitable[object]) -> list[int | None]:
    """Run the attempts concurrently, and return the errno of each."""
    results: list[int | None] = [None] * len(attempts)

    async def run(number: int, attempt: Awaitable[object]) -> None:
        results[number] = await error_of(attempt)

    with anyio.fail_after(HANG_SECONDS):
        async with anyio.create_task_group() as group:
            for number, attempt in enumerate(attempts):
                group.start_soon(run, number, attempt)
    return results


SEEDS = range(30)


async def test_exactly_one_concurrent_exclusive_create_succeeds() -> None:
    for seed in SEEDS:
        disks = Disks.blank(3)
        async with concurrent_clients(3, seed, disks) as benches:
            results = await concurrently(*(each.create("f") for each in benches))
            assert sorted(results, key=bool) == [None, errno.EEXIST, errno.EEXIST]
            assert placement_violations(disks) == []


async def test_concurrent_nonexclusive_creates_share_one_file() -> None:
    for seed in SEEDS:
        disks = Disks.blank(3)
        async with concurrent_clients(3, seed, disks) as benches:
            assert await concurrently(*(each.create("f", os.O_RDWR) for each in benches)) == [None] * 3
            assert placement_violations(disks) == []


async def test_lookup_racing_create_or_unlink_sees_no_partial_state() -> None:
    for seed in SEEDS:
        disks = Disks.blank(2)
        async with concurrent_clients(2, seed, disks) as (first, second):
            results = await concurrently(first.write("f", b""), second.find("f"), second.find("f"))
            assert results[0] is None
            assert set(results[1:]) <= {None, errno.ENOENT}
            results = await concurrently(first.unlink("f"), second.find("f"), second.find("f"))
            assert results[0] is None
            assert set(results[1:]) <= {None, errno.ENOENT}
            assert placement_violations(disks) == []


async def test_opposing_renames_do_not_deadlock_or_lose_both_files() -> None:
    for seed in SEEDS:
        disks = Disks.blank(2)
        async with concurrent_clients(2, seed, disks) as (first, second):
            await first.write("a", b"A")
            await first.write("b", b"B")
            results = await concurrently(first.rename("a", "b"), second.rename("b", "a"))
            tree = await first.tree()
            assert results == [None, None]
            assert tree in ({"a": b"A"}, {"b": b"B"}, {"b": b"A"}, {"a": b"B"})
            assert len(tree) == 1
            assert placement_violations(disks) == []


async def test_concurrent_changes_to_hard_links_leave_consistent_entries() -> None:
    for seed in SEEDS:
        disks = Disks.blank(2)
        async with concurrent_clients(3, seed, disks) as (first, second, third):
            await first.write("a", b"A")
            await first.link("a", "b")
            results = await concurrently(first.unlink("a"), second.rename("b", "c"), third.link("b", "d"))
            assert results[:2] == [None, None]
            assert results[2] in (None, errno.ENOENT)
            wanted = {"c": b"A", "d": b"A"} if results[2] is None else {"c": b"A"}
            assert await third.tree() == wanted
            assert placement_violations(disks) == []


async def test_create_racing_rmdir_leaves_file_only_if_it_succeeded() -> None:
    for seed in SEEDS:
        disks = Disks.blank(2)
        async with concurrent_clients(2, seed, disks) as (first, second):
            await first.mkdir("d")
            loc = await second.loc("d/f")
            call = second.call_with_gfid()
            results = await concurrently(first.rmdir("d"), second.top.mknod(call, loc, 0o100644, 0, 0))
            tree = await first.tree()
            assert results[0] in (None, errno.ENOTEMPTY)
            assert (results[1] is None) == ("d/f" in tree)
            assert placement_violations(disks) == []


async def test_concurrent_lookups_repair_directory_missing_on_one_child() -> None:
    for seed in SEEDS:
        disks = Disks.blank(2)
        async with unified(disks=disks) as bench:
            await bench.mkdir("d")
            await bench.mkdir("d/in")
        disks.children[1].remove_entry(disks.children[1].root.names[b"d"], b"in", 0)
        async with concurrent_clients(3, seed, disks) as benches:
            assert await concurrently(*(each.find("d/in") for each in benches)) == [None] * 3
            assert placement_violations(disks) == []


# --- cancelled callers ---------------------------------------------------------------------------------------------


CHANGES: dict[str, Callable[[Bench], Awaitable[object]]] = {
    "create": lambda bench: bench.create("new"),
    "mkdir": lambda bench: bench.mkdir("new"),
    "unlink": lambda bench: bench.unlink("a"),
    "rmdir": lambda bench: bench.rmdir("d"),
    "rename": lambda bench: bench.rename("a", "b"),
    "link": lambda bench: bench.link("a", "new"),
    "chmod": lambda bench: bench.chmod("a", 0o600),
}


@pytest.mark.both_loops
@pytest.mark.parametrize("what", nightly_except(CHANGES, ci=["rename"]))
async def test_change_completes_after_its_caller_is_cancelled(what: str) -> None:
    completed_in_background = 0
    for seed in range(50):
        disks, turns = Disks.blank(2), seed // 2
        async with clients(1, seed, disks) as (bench,):
            await bench.write("a", b"A")
            await bench.write("b", b"B")
            await bench.mkdir("d")
            before = _modes(disks)
            replies: list[object] = []

            async def caller(bench: Bench = bench, replies: list[object] = replies) -> None:
                replies.append(await CHANGES[what](bench))

            async with anyio.create_task_group() as group:
                group.start_soon(caller)
                for _ in range(turns):
                    await anyio.lowlevel.checkpoint()
                group.cancel_scope.cancel()
        assert placement_violations(disks) == [], turns
        completed_in_background += not replies and _modes(disks) != before
    assert completed_in_background > 3


def _modes(disks: Disks) -> dict[str, tuple[int, bytes]]:
    return {path: (item.mode, item.gfid) for path, item in disks.namespace.image().items()}
