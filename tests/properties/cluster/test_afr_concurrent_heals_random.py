"""Random renames and hard links across new directories, healed over slow links and compared with a plain brick.

A heal may be cancelled, or run beside a second healer or a client that continues to change the tree.
`HEAL_SEEDS=1000:2000` selects the seeds of the soak case.
"""

import os
from collections import defaultdict
from random import Random

import anyio
import pytest

import volgraph
from tests.support.cases import nightly_except
from tests.support.cluster.distant import distant_mirror, simulate
from volgraph import testing
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.blame.heal import entry
from volgraph.translators.cluster.afr.blame.heal.batch import BYTES_MAX

SOAK_SEEDS = range(*map(int, os.environ.get("HEAL_SEEDS", "4:200").split(":")))
OPERATIONS = {"mkdir": 5, "create": 4, "link": 6, "move": 3, "move_dir": 1, "overwrite": 1, "replace": 1, "unlink": 1}
DISTURBANCES = ("none", "cancel", "healer", "client")


class Workload:
    """Applies each random change to the mirror and to a model."""

    def __init__(self, seed, model, brick):
        self.random, self.model, self.brick, self.count = Random(seed), model, brick, 0

    async def change(self, volume, count, operations=OPERATIONS):
        for operation in self.random.choices(list(operations), list(operations.values()), k=count):
            if step := self._step(operation):
                for each in (self.model, volume):
                    await getattr(each, step[0])(*step[1:])

    def _step(self, operation):
        self.count += 1
        choose, image = self.random.choice, self.brick.image()
        directories = sorted(path for path in image if image[path].kind == image["/"].kind)
        files = sorted(image.keys() - directories)
        new = f"{choose(directories).rstrip('/')}/n{self.count}"
        data = self.random.randbytes(choose([0, 10, 10, BYTES_MAX + 1]))
        if operation == "mkdir":
            return "mkdir", new
        if operation == "create" or not files:
            return "write_bytes", new, data
        file, other, directory = choose(files), choose(files), choose(directories[1:])
        return {
            "link": ("link", file, new),
            "move": ("rename", file, new),
            "move_dir": None if new.startswith(f"{directory}/") else ("rename", directory, new),
            "overwrite": ("write_bytes", file, data),
            "replace": None if image[file].gfid == image[other].gfid else ("rename", file, other),
            "unlink": ("unlink", file),
        }[operation]


def objects(brick):
    """Return the kind and the hash of the contents of each object, by the tuple of its paths."""
    image, paths = brick.image(), defaultdict(list)
    for path, item in sorted(image.items()):
        paths[item.gfid].append(path)
    return {tuple(each): (image[each[0]].kind, hash(bytes(image[each[0]].content))) for each in paths.values()}


async def play(seed):
    random, brick, disturbance = Random(seed), Memory("model"), DISTURBANCES[seed % len(DISTURBANCES)]
    network, servers = testing.SimNetwork(seed, delay=(0.005, 0.015)), random.choice(["ab", "ab", "abc"])
    async with (
        distant_mirror(servers, network, seed) as mirror,
        volgraph.open(brick, seams=testing.simulated(seed, "model")) as model,
    ):
        await model.mkdir("/d")
        workload = Workload(seed, model, brick)
        await workload.change(mirror.volume, random.choice([0, 4, 10]))
        await anyio.sleep(5)
        async with mirror.offline(random.choice(servers[1:] if len(servers) == 2 else servers)):
            await workload.change(mirror.volume, 5, {"mkdir": 1})
            await workload.change(mirror.volume, 30)
        async with anyio.create_task_group() as group:
            group.start_soon(mirror.volume.heal)
            await anyio.sleep(random.uniform(0, 3))
            if disturbance == "cancel":
                group.cancel_scope.cancel()
            elif disturbance == "healer":
                await mirror.other.heal()
            elif disturbance == "client":
                await workload.change(mirror.other, 12)
        if disturbance != "none":
            await anyio.sleep(5)
            report = await mirror.volume.heal()
            assert report.clean, report
        await mirror.assert_in_sync()
        assert objects(mirror.bricks["a"]) == objects(brick)


@pytest.mark.parametrize(
    "seed", nightly_except(range(len(DISTURBANCES)), ci=[DISTURBANCES.index("client")]), ids=DISTURBANCES
)
def test_overlapping_heals_match_the_model(seed, monkeypatch):
    apply, running, overlaps = entry.DirectoryHeal.apply, [], []

    async def counted(heal, *args):
        overlaps.append(heal.healing.run in running)
        running.append(heal.healing.run)
        try:
            await apply(heal, *args)
        finally:
            running.remove(heal.healing.run)

    monkeypatch.setattr(entry.DirectoryHeal, "apply", counted)
    simulate(lambda: play(seed), seed)
    assert any(overlaps)


@pytest.mark.soak
@pytest.mark.parametrize("seed", SOAK_SEEDS)
def test_heal_matches_the_model(seed):
    simulate(lambda: play(seed), seed)
