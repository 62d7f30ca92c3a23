"""The syncs that a series of changes costs each brick below a trash."""

from unittest import mock

import anyio
import pytest

import volgraph
from tests.support.put_scenes import scene
from tests.support.trash import LOSSES
from tests.support.trash_scenes import DURABLE_LOSSES, under_trash
from volgraph import testing
from volgraph.translators import Memory

PATHS = [f"/srv/app/data/{number}" for number in range(24)]


async def syncs_per_change(vol, brick, change):
    """The first change, which creates the directories of the trash, is not counted."""
    await vol.makedirs("/srv/app/data")
    for path in PATHS:
        await vol.write_bytes(path, b"old")
    await change(vol, PATHS[0])
    await anyio.sleep(3)
    with mock.patch.object(brick.store, "_cannot_be_lost") as synced:
        for path in PATHS[1:]:
            await change(vol, path)
        await anyio.sleep(3)
    assert len(await vol.list_trash()) == len(PATHS)
    return synced.call_count / len(PATHS[1:])


@pytest.mark.parametrize("replicas", ["ab", "abc"], ids=["pair", "three"])
@pytest.mark.parametrize(("loss", "syncs"), [("rewrite", 3), ("put", 5), ("overwrite", 2)])
def test_overwrite_syncs_only_one_directory_of_the_trash(loss, syncs, replicas):
    async def main():
        bricks = [Memory(name) for name in replicas]
        async with volgraph.open(under_trash(bricks), seams=testing.simulated(0)) as vol:
            assert syncs <= await syncs_per_change(vol, bricks[0], DURABLE_LOSSES[loss]) <= syncs + 0.2

    testing.run(main, 0)


def test_removal_on_servers_takes_few_syncs():
    async def main():
        async with scene(under_trash) as made:
            assert await syncs_per_change(made.one, made.disks["a"], LOSSES["unlink"]) <= 3

    testing.run(main, 0)
