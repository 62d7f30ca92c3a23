"""A heal that overwrites an old version does not end in the midst of the file, if the program can help it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import anyio
import pytest

from tests.support.cluster.bench import Bench, Gate, afr_of, healed, locks_left, mirror
from volgraph import HealReport
from volgraph.graph import Fd
from volgraph.testing import run
from volgraph.translators.cluster.afr.heal import data
from volgraph.translators.cluster.afr.heal.compare import BLOCK_BYTES
from volgraph.translators.cluster.afr.heal.data import SLOW_BYTES

pytestmark = pytest.mark.virtual_time

OLD, NEW = b"o" * 3 * BLOCK_BYTES, b"n" * 3 * BLOCK_BYTES


@asynccontextmanager
async def behind() -> AsyncIterator[Bench]:
    """A mirror of which copy 1 has an old version of a file."""
    async with mirror() as bench:
        await bench.write("f", OLD)
        with bench.without(1):
            await bench.write("f", NEW)
        yield bench


async def held(bench: Bench, name: str = "f") -> bytes:
    """What copy 1 has."""
    return bytes((await bench.bricks[1].readv(bench.call, Fd((await bench.find(name)).gfid), len(NEW), 0)).data)


@pytest.mark.both_loops
@pytest.mark.anyio
async def test_a_cancelled_heal_ends_the_file_that_it_has_begun() -> None:
    async with behind() as bench:
        gate = Gate(bench.switches[1], "writev")
        async with anyio.create_task_group() as group:
            group.start_soon(afr_of(bench).heal)
            await gate.arrival()
            group.cancel_scope.cancel()
            gate.open()

        assert await held(bench) == NEW
        assert not any(bench.marks())
        assert not locks_left(bench)


@pytest.mark.both_loops
@pytest.mark.anyio
async def test_a_cancelled_heal_is_broken_off_if_the_file_would_take_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data, "EXIT_DELAY_SECONDS", len(NEW) / SLOW_BYTES / 2)
    async with behind() as bench:
        gate = Gate(bench.switches[1], "writev")
        async with anyio.create_task_group() as group:
            group.start_soon(afr_of(bench).heal)
            await gate.arrival()
            group.cancel_scope.cancel()
        gate.open()

        assert await held(bench) not in (OLD, NEW)
        assert not locks_left(bench)
        await healed(bench)


def test_a_heal_that_takes_long_itself_overwrites_long_files_at_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """It does not leave them to another one, which might have to compare everything again."""
    monkeypatch.setattr(data, "LONG_BYTES", len(NEW) - 1)

    async def look() -> tuple[int, bytes]:
        async with behind() as bench:
            reports = list[HealReport]()
            afr_of(bench).crawler.listeners.append(lambda gfid, everything, report: reports.append(report))
            afr_of(bench).self_heal_daemon = True
            relay = bench.switches[1].relay

            def slow(fop: Any, *args: Any, **kwargs: Any) -> Any:
                return later(fop, *args) if fop.__name__ == "mkdir" else relay(fop, *args, **kwargs)

            async def later(fop: Any, *args: Any) -> Any:
                await anyio.sleep(data.STAYS_SECONDS)
                return await relay(fop, *args)

            with bench.without(1):
                await bench.mkdir("d")
            bench.switches[1].relay = slow  # type: ignore[method-assign]
            await anyio.sleep(2 * data.STAYS_SECONDS)
            return len(reports), await held(bench)

    assert run(look, seed=0).value == (1, NEW)


@pytest.mark.parametrize("brief", [False, True], ids=["a program that stays", "a command"])
def test_a_long_file_is_not_overwritten_before_the_program_has_stayed(
    monkeypatch: pytest.MonkeyPatch, brief: bool
) -> None:
    monkeypatch.setattr(data, "LONG_BYTES", len(NEW) - 1)

    async def look() -> list[bytes]:
        async with behind() as bench:
            bench.graph.options.one_shot = brief
            await bench.write("short", b"old")
            afr_of(bench).self_heal_daemon = True
            with bench.without(1):
                await bench.write("short", b"new")
            found = list[bytes]()
            for _ in range(2):
                await anyio.sleep(data.STAYS_SECONDS - 5)
                found.append(await held(bench))
                assert await held(bench, "short") == b"new"
            return found

    assert run(look, seed=0).value == [OLD, OLD if brief else NEW]
