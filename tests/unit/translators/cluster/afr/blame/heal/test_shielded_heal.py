"""A heal that overwrites an old version avoids stopping in the middle of the file."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import anyio
import pytest

from tests.support.cluster.bench import Bench, ReplyGate, afr_of, heal_and_check, lock_count, mirror
from volgraph import HealReport
from volgraph.graph import Fd
from volgraph.testing import run
from volgraph.translators.cluster.afr.blame.heal import data
from volgraph.translators.cluster.afr.blame.heal.compare import BLOCK_BYTES
from volgraph.translators.cluster.afr.blame.heal.data import SLOW_BYTES
from volgraph.translators.cluster.afr.mirror.heal.service import STAYS_SECONDS

pytestmark = pytest.mark.virtual_time

OLD, NEW = b"o" * 3 * BLOCK_BYTES, b"n" * 3 * BLOCK_BYTES


@asynccontextmanager
async def stale_mirror() -> AsyncIterator[Bench]:
    """Yield a mirror whose replica 1 has an old version of a file."""
    async with mirror() as bench:
        await bench.write("f", OLD)
        with bench.offline(1):
            await bench.write("f", NEW)
        yield bench


async def sink_contents(bench: Bench, name: str = "f") -> bytes:
    """Return the file's contents on replica 1."""
    return bytes((await bench.bricks[1].readv(bench.call, Fd((await bench.find(name)).gfid), len(NEW), 0)).data)


@pytest.mark.both_loops
@pytest.mark.anyio
async def test_cancelled_heal_finishes_current_file() -> None:
    async with stale_mirror() as bench:
        gate = ReplyGate(bench.links[1], "writev")
        async with anyio.create_task_group() as group:
            group.start_soon(afr_of(bench).heal)
            await gate.wait_for_reply()
            group.cancel_scope.cancel()
            gate.open()

        assert await sink_contents(bench) == NEW
        assert not any(bench.pending_counters())
        assert not lock_count(bench)


@pytest.mark.both_loops
@pytest.mark.anyio
async def test_cancelled_heal_aborts_file_that_would_take_too_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data, "EXIT_DELAY_SECONDS", len(NEW) / SLOW_BYTES / 2)
    async with stale_mirror() as bench:
        gate = ReplyGate(bench.links[1], "writev")
        async with anyio.create_task_group() as group:
            group.start_soon(afr_of(bench).heal)
            await gate.wait_for_reply()
            group.cancel_scope.cancel()
        gate.open()

        assert await sink_contents(bench) not in (OLD, NEW)
        assert not lock_count(bench)
        await heal_and_check(bench)


def test_long_running_heal_overwrites_large_files_in_same_sweep(monkeypatch: pytest.MonkeyPatch) -> None:
    """A later sweep might have to compare everything again."""
    monkeypatch.setattr(data, "LONG_BYTES", len(NEW) - 1)

    async def main() -> tuple[int, bytes]:
        async with stale_mirror() as bench:
            reports = list[HealReport]()
            afr_of(bench).heal_listeners.append(lambda gfid, everything, report: reports.append(report))
            afr_of(bench).self_heal_daemon = True
            relay = bench.links[1].relay

            def slow(fop: Any, *args: Any, **kwargs: Any) -> Any:
                return later(fop, *args) if fop.__name__ == "mkdir" else relay(fop, *args, **kwargs)

            async def later(fop: Any, *args: Any) -> Any:
                await anyio.sleep(STAYS_SECONDS)
                return await relay(fop, *args)

            with bench.offline(1):
                await bench.mkdir("d")
            bench.links[1].relay = slow  # type: ignore[method-assign]
            await anyio.sleep(2 * STAYS_SECONDS)
            return len(reports), await sink_contents(bench)

    assert run(main, seed=0).value == (1, NEW)


@pytest.mark.parametrize("one_shot", [False, True], ids=["long-lived client", "one-shot command"])
def test_background_heal_defers_large_files_until_client_is_long_lived(
    monkeypatch: pytest.MonkeyPatch, one_shot: bool
) -> None:
    monkeypatch.setattr(data, "LONG_BYTES", len(NEW) - 1)

    async def main() -> list[bytes]:
        async with stale_mirror() as bench:
            bench.graph.options.one_shot = one_shot
            await bench.write("short", b"old")
            afr_of(bench).self_heal_daemon = True
            with bench.offline(1):
                await bench.write("short", b"new")
            found = list[bytes]()
            for _ in range(2):
                await anyio.sleep(STAYS_SECONDS - 5)
                found.append(await sink_contents(bench))
                assert await sink_contents(bench, "short") == b"new"
            return found

    assert run(main, seed=0).value == [OLD, OLD if one_shot else NEW]
