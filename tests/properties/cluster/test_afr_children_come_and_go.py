"""A child that comes or goes at any moment of a heal: nothing is lost, and the healer meets no fault."""

from __future__ import annotations

import errno
import itertools
from contextlib import suppress
from functools import partial
from typing import Any

import anyio
import pytest

from tests.support.clock import virtual_asyncio
from tests.support.cluster.bench import Bench, afr_of, healed
from tests.support.cluster.identity_bench import disks, mirror_of_stores
from tests.support.storage.memory_stores import copied
from volgraph.graph import NewAttributes, fail
from volgraph.translators.cluster.afr.heal import batch, data
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

PIECE = 64
"""Here a heal copies so many bytes at once, and longer files are healed one by one."""
EVERY = 23
"""Of so many fops, one is tried as the moment."""


@pytest.fixture(autouse=True)
def short_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data, "BLOCK_BYTES", PIECE)
    monkeypatch.setattr(data, "LOCKED_SECONDS", -1.0)
    for module in (batch, batch):
        monkeypatch.setattr(module, "BYTES_MAX", PIECE)


async def change(bench: Bench, text: bytes) -> None:
    for name in ("short", "long", f"new {text.decode()}"):
        await bench.write(name, text * (40 if name == "long" else 2))
    await bench.top.setattr(bench.call, await bench.loc("d"), NewAttributes(mode=0o700 + len(text)))


async def behind() -> list[MemoryStore]:
    """Three disks. The last one has missed most, and the first one something."""
    stores = disks(3)
    async with mirror_of_stores(stores) as bench:
        await bench.mkdir("d")
        await bench.mkdir("e")
        await bench.write("d/moved", b"moved")
        await change(bench, b"first")
        with bench.without(2):
            await change(bench, b"later on")
            await bench.rename("d/moved", "e/moved")
        with bench.without(0):
            await change(bench, b"last")
    return stores


async def heal_while_one_turns(bench: Bench, child: int, comes: bool, full: bool, moment: int) -> bool:
    """The child comes or goes when so many fops have been asked for. False: the heal had fewer."""
    fops = itertools.count()

    def turn(asked: int, fop: str, args: tuple[Any, ...]) -> OSError | None:
        if next(fops) == moment:
            bench.switches[child].turn(comes)
        return None if bench.switches[asked].on else fail(errno.ENOTCONN)

    if comes:
        bench.switches[child].turn(False)
    for number, switch in enumerate(bench.switches):
        switch.refuse = partial(turn, number)
    with anyio.move_on_after(60) as limit, suppress(OSError):
        await afr_of(bench).heal(full=full)
    assert not limit.cancelled_caught, moment
    for switch in bench.switches:
        switch.refuse = lambda fop, args: None
    bench.all_on()
    return next(fops) > moment


@virtual_asyncio
@pytest.mark.parametrize(
    ("child", "comes", "full"), [(0, True, False), (1, False, True), (2, False, False), (2, True, True)]
)
async def test_a_child_comes_or_goes_at_any_fop_of_a_heal(child: int, comes: bool, full: bool) -> None:
    before, moment, reached = await behind(), 0, True
    while reached:
        async with mirror_of_stores(copied(before)) as bench:
            reached = await heal_while_one_turns(bench, child, comes, full, moment)
            await healed(bench)
            assert await bench.read("long") == b"last" * 40, moment
        moment += EVERY
    assert moment > 10 * EVERY
