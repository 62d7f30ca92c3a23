"""A diverged database behind servers: with several clients, in nested mirrors, and with an interrupted resolution."""

import errno
import itertools

import anyio
import pytest

from tests.support.protocol.simulated import fails
from tests.support.simulation.database_scenarios import VERSIONS, contents, diverged_database
from volgraph.testing.runtime.loop import run


def live(files):
    return {name: data for name, data in files.items() if ".conflict-" not in name}


@pytest.mark.parametrize(("nested", "winner"), [(False, 0), (False, 1), (True, 0)])
def test_background_heals_leave_conflict_and_second_client_sees_resolution(nested, winner):
    async def main():
        async with diverged_database(nested) as connect, connect("one", nested) as one, connect("two", nested) as two:
            await anyio.sleep(10)
            for path in ("/db", "/db-wal"):
                with fails(errno.EIO):
                    await two.read_bytes(path)
            assert (await one.heal("/db-wal", resolve=f"source={one.graph.top.children[winner].name}")).clean
            files = await contents(two)
            assert live(files) == VERSIONS[winner]
            assert len(files) == 3

    run(main, 1)


@pytest.mark.parametrize("winner", [0, 1])
@pytest.mark.parametrize("step", [0.15, pytest.param(0.01, marks=pytest.mark.soak)])
def test_interrupted_resolution_neither_combines_nor_loses_versions(winner, step):
    finished = []

    async def main(seconds):
        async with diverged_database() as connect:
            async with connect("one", self_heal_daemon=False) as vol:
                with anyio.move_on_after(seconds):
                    finished.append(await vol.heal(resolve=f"source=s{winner}"))
            async with connect("two", self_heal_daemon=False) as vol:
                if not (await vol.heal()).clean:
                    assert (await vol.heal(resolve=f"source=s{winner}")).clean
                files = await contents(vol)
        assert live(files) == VERSIONS[winner]
        assert set(VERSIONS[1 - winner].values()) <= set(files.values())

    for number in itertools.takewhile(lambda _: not finished, itertools.count(1)):
        run(lambda seconds=number * step: main(seconds), 1)
    assert number > 1
