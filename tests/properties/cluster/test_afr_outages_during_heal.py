"""A child that goes online or offline at any point of a heal causes no data loss and no healer bug."""

import errno
import itertools
from contextlib import suppress
from functools import partial
from typing import Any

import anyio
import pytest

from tests.support.cases import nightly
from tests.support.clock import virtual_asyncio
from tests.support.cluster.bench import Bench, afr_of, heal_and_check
from tests.support.cluster.identity_bench import blank_stores, mirror_of_stores
from tests.support.storage.memory_stores import copied
from volgraph.graph import NewAttributes, fail
from volgraph.translators.cluster.afr.blame.heal import batch, data
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

BLOCK = 64
"""The heal's block size in these tests. Larger files are not batched."""
STRIDE = 23
"""The state change is tried at every STRIDE-th fop."""


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data, "BLOCK_BYTES", BLOCK)
    monkeypatch.setattr(data, "LOCKED_SECONDS", -1.0)
    for module in (batch, batch):
        monkeypatch.setattr(module, "BYTES_MAX", BLOCK)


async def change(bench: Bench, text: bytes) -> None:
    for name in ("short", "long", f"new {text.decode()}"):
        await bench.write(name, text * (40 if name == "long" else 2))
    await bench.top.setattr(bench.call, await bench.loc("d"), NewAttributes(mode=0o700 + len(text)))


async def stale_stores() -> list[MemoryStore]:
    """Return three stores. The last has missed most changes, and the first a few."""
    stores = blank_stores(3)
    async with mirror_of_stores(stores) as bench:
        await bench.mkdir("d")
        await bench.mkdir("e")
        await bench.write("d/moved", b"moved")
        await change(bench, b"first")
        with bench.offline(2):
            await change(bench, b"later on")
            await bench.rename("d/moved", "e/moved")
        with bench.offline(0):
            await change(bench, b"last")
    return stores


async def heal_with_state_change(bench: Bench, child: int, goes_online: bool, full: bool, moment: int) -> bool:
    """Bring the child online or offline at fop number `moment`. Return False if the heal finished before that."""
    fops = itertools.count()

    def turn(target: int, fop: str, args: tuple[Any, ...]) -> OSError | None:
        if next(fops) == moment:
            bench.links[child].set_reachable(goes_online)
        return None if bench.links[target].reachable else fail(errno.ENOTCONN)

    if goes_online:
        bench.links[child].go_down()
    for number, link in enumerate(bench.links):
        link.refuse = partial(turn, number)
    with anyio.move_on_after(60) as limit, suppress(OSError):
        await afr_of(bench).heal(full=full)
    assert not limit.cancelled_caught, moment
    for link in bench.links:
        link.refuse = lambda fop, args: None
    bench.reconnect_all()
    return next(fops) > moment


@virtual_asyncio
@pytest.mark.parametrize(
    ("child", "goes_online", "full"),
    [(0, True, False), nightly(1, False, True), (2, False, False), nightly(2, True, True)],
)
async def test_child_state_change_during_heal_loses_no_data(child: int, goes_online: bool, full: bool) -> None:
    before, moment, reached = await stale_stores(), 0, True
    while reached:
        async with mirror_of_stores(copied(before)) as bench:
            reached = await heal_with_state_change(bench, child, goes_online, full, moment)
            await heal_and_check(bench)
            assert await bench.read("long") == b"last" * 40, moment
        moment += STRIDE
    assert moment > 10 * STRIDE
