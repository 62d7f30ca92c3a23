"""A bug in the healer is reported, and stops neither the heal of other objects nor the process."""

import errno
import logging
from collections.abc import Callable
from typing import Any

import anyio
import pytest

from tests.support.cluster.bench import afr_of, heal_and_check, mirror
from tests.support.status import messages
from volgraph.graph import Gfid, State
from volgraph.translators.cluster.afr.blame.heal import inode, runner
from volgraph.translators.cluster.afr.blame.heal.context import HealContext
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.heal import service

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

LINE = "internal error: KeyError at test_faults.py:"


class BuggyDataHeal:
    """A data heal step that raises for one file."""

    def __init__(self) -> None:
        self.gfid: Gfid | None = None

    async def __call__(self, healing: HealContext, found: Callable[[Gfid], None]) -> bool:
        if healing.gfid == self.gfid:
            return bool({}[0])  # type: ignore[index]
        return await inode.heal_data(healing, found)


@pytest.fixture
def faulty(monkeypatch: pytest.MonkeyPatch) -> BuggyDataHeal:
    step = BuggyDataHeal()
    monkeypatch.setitem(inode.HEALERS, Kind.DATA, step)
    return step


@pytest.mark.both_loops
async def test_background_healer_continues_after_internal_error_and_retries(
    faulty: BuggyDataHeal, internal_errors: list[logging.LogRecord]
) -> None:
    async with mirror(self_heal_daemon=True) as bench:
        afr = afr_of(bench)
        afr.healer.pause = 0.05
        for name in "fg":
            await bench.write(name, b"old" * 30_000)
        faulty.gfid = (await bench.find("f")).gfid
        with bench.offline(1):
            for name in "fg":
                await bench.write(name, b"new" * 30_000)
        with anyio.fail_after(10):
            while not afr.healer.trouble:
                await bench.graph.next_change()
        assert f"the healer failed: {LINE}" in str(messages(afr))
        assert bench.bricks[1].image()["/g"].content == b"new" * 30_000
        assert await bench.read("f") == b"new" * 30_000
        assert afr.state is State.UP
        faulty.gfid = None
        with anyio.fail_after(10):
            while afr.healer.trouble:
                await bench.graph.next_change()
        await heal_and_check(bench)
    assert sum(record.exc_info is not None for record in internal_errors) == 1  # the traceback is logged once
    internal_errors.clear()


async def test_explicit_heal_reports_object_with_internal_error_as_failed(
    faulty: BuggyDataHeal, internal_errors: list[logging.LogRecord]
) -> None:
    async with mirror() as bench:
        await bench.write("f", b"old" * 30_000)
        faulty.gfid = (await bench.find("f")).gfid
        with bench.offline(1):
            await bench.write("f", b"new" * 30_000)
        report = await afr_of(bench).heal()
        assert [(item.gfid, item.reason.startswith(LINE)) for item in report.failed] == [(faulty.gfid, True)]
        faulty.gfid = None
        await heal_and_check(bench)
    internal_errors.clear()


async def test_batch_with_internal_error_falls_back_to_individual_heals(
    monkeypatch: pytest.MonkeyPatch, internal_errors: list[logging.LogRecord]
) -> None:
    async def fails(afr: object, run: object, waiting: dict[Gfid, None]) -> None:
        waiting.clear()
        raise KeyError(0)

    monkeypatch.setattr(runner, "heal_batch", fails)
    async with mirror() as bench:
        with bench.offline(1):
            for name in "fgh":
                await bench.write(name, b"new")
        await heal_and_check(bench)
    assert internal_errors
    internal_errors.clear()


async def test_internal_error_outside_any_object_fails_heal_with_eio(
    monkeypatch: pytest.MonkeyPatch, internal_errors: list[logging.LogRecord]
) -> None:
    async def fails(*args: Any) -> None:
        raise KeyError(0)

    async with mirror() as bench:
        with monkeypatch.context() as planted:
            planted.setattr(service, "index_of", fails)
            with pytest.raises(OSError, match=LINE) as caught:
                await afr_of(bench).heal()
            assert caught.value.errno == errno.EIO
            assert LINE in str(messages(afr_of(bench)))
        await heal_and_check(bench)
        assert LINE not in str(messages(afr_of(bench)))
    internal_errors.clear()
