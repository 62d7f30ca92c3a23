"""Scenarios for the series that keep a hold (rules 72 and 73). They also catch planted bugs."""

from contextlib import suppress

import anyio

import volgraph
from tests.support.simulation.silence import servers
from volgraph.translators import Afr, Memory
from volgraph.translators.cluster.afr.strict.series import PAUSE_SECONDS_MAX, TURN_PAUSES
from volgraph.translators.storage.memory import MemoryStore

ROUND_TRIP = 0.004
DELAY = (ROUND_TRIP / 2,) * 2
HANDOVER = 8 * ROUND_TRIP
"""The most that a creation takes if the holder releases the directory immediately."""


def local_mirror(names):
    bricks = [Memory(name, store=MemoryStore(journal=True)) for name in names]
    return Afr("mirror", bricks), bricks


async def only_a_series_of_syncs_keeps_the_hold(names="abc"):
    mirror, _ = local_mirror(names)
    async with volgraph.open(mirror) as vol, vol.open("/log", "w") as file:
        await anyio.sleep(3)
        is_locked = []
        for pause in (0, 0, 0, 0.02, 0):
            await anyio.sleep(pause)
            await file.write(b"line")
            await file.fsync()
            is_locked.append(mirror.eager_locks.any_open)
        assert is_locked == [False, True, True, False, True], f"held after each sync: {is_locked}"


async def series_of_syncs_survives_a_power_loss(names="abc"):
    mirror, bricks = local_mirror(names)
    with suppress(OSError):  # of closing
        async with volgraph.open(mirror) as vol, vol.open("/log", "w") as file:
            await vol.fsync("/")
            for _ in range(4):
                await file.write(b"-")
                await file.fsync()
            for brick in bricks:
                brick.crash("synced")
    async with volgraph.open(Afr("mirror", [Memory(brick.name, store=brick.store) for brick in bricks])) as vol:
        assert await vol.read_bytes("/log") == b"----", "synced writes are lost"


async def wait_beside_a_series(names, files, **options):
    """Return how long a creation takes that begins just before the end of another client's first six."""
    async with servers(names, delay=DELAY) as cluster:
        busy, other = await cluster.clients("xy", **options)
        begun = anyio.Event()

        async def fill():
            for number in range(files):
                if number == 5:
                    begun.set()
                await busy.write_bytes(f"/{number}", b"x")

        async with anyio.create_task_group() as group:
            group.start_soon(fill)
            await begun.wait()
            start = anyio.current_time()
            await other.write_bytes("/other", b"x")
            waited = anyio.current_time() - start
        assert cluster.term("/") == 0, "a replica was left out"
        return waited


async def turn_is_limited(names="abc"):
    waited = await wait_beside_a_series(names, 60)
    assert HANDOVER < waited < TURN_PAUSES * PAUSE_SECONDS_MAX + HANDOVER, f"a client has waited {waited:.3f} s"


async def turn_ends_with_its_series(names="abc"):
    waited = await wait_beside_a_series(names, 7)
    assert waited < PAUSE_SECONDS_MAX + HANDOVER, f"a client has waited {waited:.3f} s for an idle one"
