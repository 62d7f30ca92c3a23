"""Planted bugs in heals of small files in batches (rules 57 and 58), in scrubs without a lock, and in turns (74, 75).

The models of batches and of screening refute these wrong versions and some more. Here they are planted in the code.
"""

import errno
import math
import random
from collections import Counter
from contextlib import asynccontextmanager, suppress
from copy import deepcopy
from functools import partial
from unittest import mock

import anyio

from tests.proofs.mutants.detectors import Mutant, by_scenario, require
from tests.proofs.mutants.strict import by_effect, returning, wrapping
from tests.support.cluster.batches import check_reads, stop_batch, stores_after
from tests.support.cluster.strict_healing import new_stores, populate, strict_volume
from tests.support.models.strict_batches import stamp_together
from tests.support.simulation.batches import small_batches
from volgraph.graph import Loc, XattropKind, fail
from volgraph.testing import REQUEST_LOST
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.mirror.heal.service import TURN_POLL_SECONDS, HealService
from volgraph.translators.cluster.afr.strict import batches, rules, screening
from volgraph.translators.cluster.afr.strict.batches import Batch
from volgraph.translators.cluster.afr.strict.rules import Action
from volgraph.translators.cluster.afr.strict.screening import Screening
from volgraph.translators.storage.strict.parking import RECORD_KEY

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


async def scrub_finds_rot():
    async with strict_volume() as s:
        await s.vol.write_bytes("/f", b"stored")
        await s.afr.rest()
        dict(s.bricks["c"].store.walk())["/f"].contents.write(0, b"rotten")
        await s.vol.heal(verify=True)
        require(s.tree("c")["/f"] == b"stored", "heal-converges", "the scrub has left a rotten copy")


async def scrub_finds_stale_copy_that_no_index_lists():
    async with strict_volume() as s:
        await s.vol.write_bytes("/f", b"")
        await s.afr.rest()
        gfid, placeholder = s.gfid("/f"), {RECORD_KEY: rules.PLACEHOLDER.pack()}
        await s.bricks["c"].xattrop(s.afr.replicas.own_call(), Loc(gfid), XattropKind.GET_AND_SET, placeholder)
        await s.vol.heal(verify=True)
        require(not await s.afr.healer.unhealed([gfid]), "heal-converges", "the scrub has left a partial copy")


async def swap(rename):
    for old, new in ("x", "z"), ("y", "x"), ("z", "y"):
        await rename(old, new)


async def scrub_beside_renames_that_imitate_the_damage():
    """Replica c has two names swapped out of band. It is listed before a client swaps them, and the others after."""

    async def list_in_turn(real, node, steps, check):
        if steps[0][0] == "readdirp" and node.name != "c":
            await swapped.wait()
        outcomes = await real(node, steps, check)
        if steps[0][0] == "readdirp" and node.name == "c" and not swapped.is_set():
            await swap(lambda old, new: s.vol.rename(f"/d/{old}", f"/d/{new}"))
            await s.afr.rest()
            swapped.set()
        return outcomes

    def rename_on_brick(old, new):
        locs = [Loc(parent=directory, name=name.encode()) for name in (old, new)]
        return s.bricks["c"].rename(s.afr.replicas.own_call(), *locs)

    async with strict_volume() as s:
        await s.vol.mkdir("/d")
        for name in "xy":
            await s.vol.write_bytes(f"/d/{name}", name.encode())
        await s.afr.rest()
        directory, swapped = s.gfid("/d"), anyio.Event()
        await swap(rename_on_brick)
        await anyio.sleep(1)
        with wrapping(batches, "_send_all", list_in_turn)():
            await s.vol.heal(verify=True)
        require(s.tree("c") == s.tree("a"), "heal-converges", "the scrub has left the directories different")


async def requested_heal_of_new_disk_is_cancelled():
    async with strict_volume(stores := new_stores()) as s:
        await populate(s.vol)
    async with strict_volume(stores | new_stores("c"), self_heal_daemon=True) as s:
        with anyio.CancelScope() as scope:
            await s.vol.heal(accept="c", progress=lambda _: scope.cancel())
        await anyio.sleep(2 * TURN_POLL_SECONDS)
        require(s.tree("c") == s.tree("a"), "heal-converges", "no heal has filled the new disk")


# --- planted bugs -----------------------------------------------------------------------------------------------------


def keep_present_term(real, batch, file):
    qualifies = real(batch, file)
    if qualifies:
        file.stamp = file.seen[file.source].copy.record
    return qualifies


def take_all_for_current(real, screened, file):
    with mock.patch.object(rules, "current", frozenset):
        return real(screened, file)


async def omit_sync_of_data(real, batch, replicas):
    batch.syncs = getattr(batch, "syncs", 0) + 1
    if batch.syncs != 2:
        await real(batch, replicas)


BATCHES = (
    Mutant(
        "SB1",
        "a batch fills a sink in the present term",
        wrapping(Batch, "_qualifies", keep_present_term),
        by_effect(write_after_batch),
    ),
    Mutant(
        "SB2",
        "a batch stamps all copies together",
        partial(mock.patch.object, rules, "plan_batch", stamp_together),
        by_effect(current_copies_miss_their_stamps),
    ),
    Mutant(
        "SB3",
        "a batch stamps a sink before its data is synced",
        wrapping(Batch, "_sync_files", omit_sync_of_data),
        by_effect(power_cut_during_refill),
    ),
    Mutant(
        "SB4",
        "a batch completes a sink although the current copies differ",
        returning(rules, "may_overwrite_together", True),
        by_effect(source_has_rotted),
    ),
    Mutant(
        "SB5",
        "a screening compares only the attributes of a small file",
        returning(screening, "_has_equal_inline_contents", True),
        by_scenario(scrub_finds_rot),
    ),
    Mutant(
        "SB6",
        "a screening accepts an equal copy that is not current",
        wrapping(Screening, "_looks_healthy", take_all_for_current),
        by_scenario(scrub_finds_stale_copy_that_no_index_lists),
    ),
    Mutant(
        "SB7",
        "a screening trusts the listings of a directory that has changed meanwhile",
        returning(Screening, "_may_hide_difference", False),
        by_scenario(scrub_beside_renames_that_imitate_the_damage),
    ),
    Mutant(
        "SB8",
        "a background heal that has yielded to a requested one never resumes",
        returning(HealService, "_wake_for_turn"),
        by_scenario(requested_heal_of_new_disk_is_cancelled),
    ),
)
