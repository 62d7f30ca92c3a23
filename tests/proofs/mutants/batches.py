"""Planted bugs in heals of small files in batches (rules 57 and 58).

The model of batches refutes these wrong versions and some more. Here they are planted in the real code.
"""

import errno
import math
import random
from collections import Counter
from contextlib import asynccontextmanager, suppress
from copy import deepcopy
from functools import partial
from unittest import mock

from tests.proofs.mutants.detectors import Mutant, by_scenario, require
from tests.proofs.mutants.strict import returning, wrapping
from tests.support.cluster.batches import check_reads, stop_batch, stores_after
from tests.support.cluster.strict_healing import strict_volume
from tests.support.models.strict_batches import stamp_together
from tests.support.simulation.batches import small_batches
from volgraph.graph import fail
from volgraph.testing import REQUEST_LOST
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.cluster.afr.strict.batches import Batch
from volgraph.translators.cluster.afr.strict.rules import Action

# --- scenarios --------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def stale_file():
    """Replica c, which reads prefer, has missed a write to /f."""
    with small_batches():
        async with strict_volume(read_subvolume="c") as s:
            await write_in_place(s.vol, "/f", b"first")
            await s.cut("c")
            await write_in_place(s.vol, "/f", b"second")
            await s.cut("")
            yield s


async def write_without_c_and_read_without_b(s):
    await s.cut("c")
    await write_in_place(s.vol, "/f", b"third")
    await s.cut("b")
    require((found := await s.vol.read_bytes("/f")) == b"third", "no-stale-reads", f"a read returns {found}")


async def write_after_batch():
    async with stale_file() as s:
        await s.vol.heal()
        await write_without_c_and_read_without_b(s)


async def current_copies_miss_their_stamps():
    async def lose_stamps(real, batch, action, copies):
        for name in "ab" if action is Action.STAMP else ():
            s.links[name].watch(lambda _: REQUEST_LOST)
        await real(batch, action, copies)

    async with stale_file() as s:
        with wrapping(Batch, "_run_step", lose_stamps)(), suppress(OSError):
            await s.vol.heal()
        for link in s.links.values():
            link.watch(None)
        await write_without_c_and_read_without_b(s)


async def power_cut_during_refill():
    async def lose_last_sync(real, batch, action, copies):
        await real(batch, action, copies)
        if action is Action.STAMP and any(replica in file.sinks for file, replica in copies):
            raise fail(errno.ENOTCONN)

    initial, counts = await stores_after("new disk"), Counter()
    for seed in range(8):
        with wrapping(Batch, "_run_step", lose_last_sync)():
            await stop_batch(stores := deepcopy(initial), "new disk", math.inf, "abc", random.Random(seed))
        await check_reads(stores, counts)
    require(not counts["wrong"], "acked-writes-kept", f"the reads were {dict(counts)}")


async def source_has_rotted():
    async with stale_file() as s:
        dict(s.bricks["a"].store.walk())["/f"].contents.write(0, b"rotten")
        await s.vol.heal()
        await s.vol.heal(verify=True)
        require(s.tree("b")["/f"] == b"second", "acked-writes-kept", "the rotten copy has outvoted a good one")


# --- planted bugs -----------------------------------------------------------------------------------------------------


def keep_present_term(real, batch, file):
    qualifies = real(batch, file)
    if qualifies:
        file.stamp = file.seen[file.source].copy.record
    return qualifies


async def omit_sync_of_data(real, batch, replicas):
    batch.syncs = getattr(batch, "syncs", 0) + 1
    if batch.syncs != 2:
        await real(batch, replicas)


BATCHES = (
    Mutant(
        "SB1",
        "a batch fills a sink in the present term",
        wrapping(Batch, "_qualifies", keep_present_term),
        by_scenario(write_after_batch),
    ),
    Mutant(
        "SB2",
        "a batch stamps all copies together",
        partial(mock.patch.object, rules, "plan_batch", stamp_together),
        by_scenario(current_copies_miss_their_stamps),
    ),
    Mutant(
        "SB3",
        "a batch stamps a sink before its data is synced",
        wrapping(Batch, "_sync_files", omit_sync_of_data),
        by_scenario(power_cut_during_refill),
    ),
    Mutant(
        "SB4",
        "a batch completes a sink although the current copies differ",
        returning(rules, "may_overwrite_together", True),
        by_scenario(source_has_rotted),
    ),
)
