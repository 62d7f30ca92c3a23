"""Three clients share a log and a locked counter while links break at random moments, on virtual time."""

import itertools
import random
from contextlib import suppress

import anyio
import pytest

from tests.support.cases import nightly_except, soak_except
from tests.support.cluster.shared_mirror import STACKS, shared_mirror

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

FAULTS, CALLS = 6, 4


class Workload:
    def __init__(self, rng):
        self.rng, self.numbers = rng, itertools.count()
        self.tried, self.appended, self.counted = [], [], []

    async def append(self, client):
        with suppress(OSError):
            async with await client.vol.open("/log", "a") as file:
                for _ in range(CALLS):
                    record = b"<%d%s>\n" % (next(self.numbers), b"." * self.rng.randrange(20))
                    self.tried.append(record)
                    await file.write(record)
                    self.appended.append(record)

    async def count(self, client):
        with suppress(OSError):
            async with await client.vol.open("/counter", "r+") as file:
                for _ in range(CALLS):
                    async with file.lock():
                        value = int(await file.pread(8, 0)) + 1
                        await file.pwrite(b"%8d" % value, 0)
                        self.counted.append(value)


@pytest.mark.parametrize("seed", soak_except(range(40), ci=[0]))
@pytest.mark.parametrize("stack", nightly_except(STACKS, ci=["flat"]))
async def test_shared_log_and_counter_stay_correct_under_link_failures(stack, seed):
    rng = random.Random(seed)
    work = Workload(rng)
    async with shared_mirror(stack, clients=3, strict_reads=bool(seed % 2)) as shared:
        vol = shared.clients[0].vol
        await vol.write_bytes("/log", b""), await vol.write_bytes("/counter", b"%8d" % 0)
        for _ in range(FAULTS):
            victim = rng.choice(shared.clients)
            for name in rng.sample(sorted(victim.links), rng.randint(1, len(victim.links))):
                victim.links[name].break_at(rng.randrange(3), rng.choice(["writev", "writev", "fxattrop", "lk"]))
            async with anyio.create_task_group() as group:
                for client in shared.clients:
                    group.start_soon(work.append, client)
                    group.start_soon(work.count, client)
            victim.apply_only_on(victim.links)
            await anyio.sleep(5)
            await victim.cut("")
            assert (await vol.heal()).clean

        records = (await vol.read_bytes("/log")).splitlines(keepends=True)
        assert set(work.appended) <= set(records) <= set(work.tried)
        assert len(records) == len(set(records))
        assert work.counted == sorted(set(work.counted))
        assert min(len(work.appended), len(work.counted)) >= 2 * FAULTS * CALLS  # the other clients never failed
        assert len(shared.versions("/log")) == len(shared.versions("/counter")) == 1
