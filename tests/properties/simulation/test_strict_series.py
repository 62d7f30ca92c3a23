"""Series of syncs and of changes that keep a hold (rules 72 and 73). All durations are in virtual time."""

import anyio
import pytest

from tests.support.simulation import series
from tests.support.simulation.silence import servers
from volgraph.translators.cluster.afr.strict.holds import Hold

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.mark.parametrize(
    "scenario",
    [
        series.only_a_series_of_syncs_keeps_the_hold,
        series.series_of_syncs_survives_a_power_loss,
        series.turn_is_limited,
        series.turn_ends_with_its_series,
    ],
)
async def test_pair_follows_the_rules(scenario):
    """The planted bugs run the same scenarios on three replicas."""
    await scenario("ab")


@pytest.mark.both_loops
async def test_clients_that_fill_one_directory_take_turns_and_none_starves(monkeypatch):
    async def fill(number, volume):
        for each in range(24):
            began = anyio.current_time()
            await volume.write_bytes(f"/{number}-{each}", b"x")
            waits.append(anyio.current_time() - began)

    def counted(hold):
        holds.append(hold)
        return acquire(hold)

    waits, holds, acquire = [], [], Hold.acquire
    async with servers(delay=series.DELAY) as cluster:
        volumes = await cluster.clients("wxyz")
        monkeypatch.setattr(Hold, "acquire", counted)
        async with anyio.create_task_group() as group:
            for number, volume in enumerate(volumes):
                group.start_soon(fill, number, volume)
        assert len(holds) <= len(waits) / 5
        assert max(waits) < 0.4
        assert len(await volumes[0].listdir("/")) == 96
        assert cluster.term("/") == 0


async def test_turn_is_shorter_than_a_short_laggard_timeout():
    assert await series.wait_beside_a_series("abc", 60, laggard_timeout=0.1) < 0.025 + series.HANDOVER
