"""Mirrors whose heal takes batches, and a sweep that stops a batch at each request and cuts the power."""

import itertools
import random
from collections import Counter
from contextlib import contextmanager, suppress
from copy import deepcopy
from unittest import mock

from tests.support.cluster.strict_healing import strict_volume
from tests.support.simulation.batches import small_batches
from volgraph.testing import OK, REQUEST_LOST
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.strict.batches import Batch
from volgraph.translators.storage.memory import MemoryStore

CONTENTS = {"/small": b"s" * 9, "/large": b"l" * 20000}
STARTS = "new disk", "outage", "power cut"
VICTIMS = "", "c", "ac", "ab", "abc"


@contextmanager
def recording_batches():
    """Yield a list that gets each batch when it has ended."""
    ended, run = [], Batch.run

    async def recorded(batch):
        try:
            await run(batch)
        finally:
            ended.append(batch)

    with mock.patch.object(Batch, "run", recorded):
        yield ended


def healed_in(batches):
    return sum(len(batch.healed) for batch in batches)


async def stores_after(start):
    """Return bricks with the durable `CONTENTS`, which a batch must fill, overwrite, or only stamp."""
    stores = {name: MemoryStore(journal=True) for name in "abc"}
    async with strict_volume(stores) as s:
        for path in CONTENTS:
            await s.vol.put(path, b"old" * 10)
        await s.cut("c" if start == "outage" else "")
        for path, data in CONTENTS.items():
            await write_in_place(s.vol, path, data)
            await s.vol.fsync(path)
        for brick in s.bricks.values() if start == "power cut" else ():
            brick.crash("synced")
    return stores | ({"c": MemoryStore(journal=True)} if start == "new disk" else {})


async def stop_batch(stores, start, requests, victims, rng):
    """Heal until a batch has sent that many requests, and cut the victims' power. Return whether it had more."""
    sent, begin_terms = [], Batch._begin_terms

    def decide(moment):
        sent.append(moment)
        return OK if len(sent) <= requests else REQUEST_LOST

    async def watched(batch):
        for link in s.links.values():
            link.watch(decide)
        await begin_terms(batch)

    async def stop_after(batch):
        try:
            await run(batch)
        finally:
            for link in s.links.values() if sent else ():
                link.watch(lambda _: REQUEST_LOST)

    run = Batch.run
    async with strict_volume(stores) as s:
        with small_batches(), mock.patch.multiple(Batch, _begin_terms=watched, run=stop_after), suppress(OSError):
            await s.vol.heal(accept="c" if start == "new disk" else None)
        assert sent, "no batch has run"
        for name in victims:
            s.bricks[name].crash("subset", rng)
    return len(sent) > requests


async def check_reads(stores, counts):
    """Read from the healed replica if possible. Then heal, and compare the bricks."""
    async with strict_volume(stores, read_subvolume="c") as s:
        for offline in "b", "":
            await s.cut(offline)
            for path, data in CONTENTS.items():
                try:
                    counts["right" if await s.vol.read_bytes(path) == data else "wrong"] += 1
                except OSError:
                    counts["no quorum" if offline else "failed"] += 1
        counts["unhealed"] += not (await s.vol.heal()).clean
        counts["wrong"] += any({path: s.tree(name)[path] for path in CONTENTS} != CONTENTS for name in stores)


async def sweep_interruptions(start, victims=VICTIMS, stride=1):
    """Return the outcomes of the reads after each `stride`-th interruption. None may be wrong, failed or unhealed."""
    initial, counts = await stores_after(start), Counter()
    for requests in itertools.count(0, stride):
        for names in victims:
            stores, rng = deepcopy(initial), random.Random(f"{requests}/{names}")
            has_more = await stop_batch(stores, start, requests, names, rng)
            await check_reads(stores, counts)
            counts["runs"] += 1
        if not has_more:
            break
    return +counts
