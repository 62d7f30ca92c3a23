"""Planted bugs in the recovery and heal of a large directory (rules 49 to 52). The model refutes the same versions."""

from contextlib import asynccontextmanager
from unittest import mock

from tests.proofs.mutants.detectors import Mutant, by_scenario, require
from tests.proofs.mutants.strict import returning, wrapping
from tests.support.cluster.strict_healing import strict_volume
from tests.support.simulation.name_slices import small_name_slices
from volgraph.graph import Call
from volgraph.translators.base import Files
from volgraph.translators.cluster.afr.strict import name_slices, rules
from volgraph.translators.cluster.afr.strict.holds import Hold
from volgraph.translators.cluster.afr.strict.name_slices import NameSlices
from volgraph.translators.storage.strict.terms import DIRTY_KEY
from volgraph.translators.storage.strict.watch_table import NameWatches
from volgraph.translators.storage.strict.watches import Names


@asynccontextmanager
async def converging():
    """Yield a volume with the directory /d. Then require that a heal without a scrub makes its copies equal."""
    with small_name_slices(), mock.patch.object(name_slices, "PAGE_BYTES", 400):
        async with strict_volume() as s:
            await s.vol.mkdir("/d")
            for name in "0123":
                await s.vol.put(f"/d/{name}", b"x")
            await s.afr.rest()
            yield s
            await s.vol.heal()
            trees = [sorted(s.tree(name)) for name in "abc"]
            require(trees == [trees[0]] * 3, "heal-converges", f"the bricks have {trees}")


async def killed_in_a_creation():
    """Only b and c have the new entry, and all copies stay dirty."""
    async with converging() as s:
        with returning(Hold, "commit")(), mock.patch.object(Hold, "_post_op", return_value=[]):
            s.refuse("a", "mknod")
            await s.vol.mknod("/d/torn", 0o100644)
            await s.afr.rest()
        s.links["a"].watch(None)
        await s.vol.mknod("/d/next", 0o100644)


async def stale_copy_is_needed():
    async with converging() as s:
        await s.cut("c")
        await s.vol.unlink("/d/0")
        await s.cut("b")
        await s.vol.mknod("/d/next", 0o100644)
        require("/d/0" not in s.tree("c"), "no-resurrection", "a removed name is on a current copy")
        await s.cut("")


def during_heal(event, is_listing):
    """Run `event` after the first page of the listing, or after the first name has been copied."""

    async def scenario():
        async def pause_with_event(real, heal, turn):
            listing = heal.work.listing
            if events and (listing and listing.offsets.get(0) if is_listing else heal.work.done):
                await events.pop()(s)
            await real(heal, turn)

        events = [event]
        async with converging() as s:
            await s.cut("c")
            for name in "4567":
                await s.vol.put(f"/d/{name}", b"x")
            await s.cut("")
            with wrapping(NameSlices, "between_slices", pause_with_event)():
                await s.afr.healer.recovery.heal(s.bricks["a"].image()["/d"].gfid)
            assert not events, "the heal was not sliced"

    return by_scenario(scenario)


async def remove_first(s):
    await s.vol.unlink("/d/0")


async def sink_loses_a_name(s):
    await Files(s.bricks["c"], Call(pid=-1)).unlink("/d/0")


async def sink_restarts_without_a_name(s):
    await sink_loses_a_name(s)
    s.bricks["c"].store.watches.clear()


def polling(change):
    """Replace what a heal's polls return by `change(heal, hold, replica, names)`."""

    async def poll(real, heal, hold):
        return {each: change(heal, hold, each, names) for each, names in (await real(heal, hold)).items()}

    return wrapping(NameSlices, "poll", poll)


async def only_first_watch(real, hold, replicas, *args):
    changes = await real(hold, replicas, *args)
    return dict.fromkeys(changes, changes[min(changes)])


def watch_from_each_flag(real, table, gfid, added, result, is_unverified):
    real(table, gfid, added, {**result, **added} if any(result.get(DIRTY_KEY, b"")) else result, is_unverified)


NAME_SLICES = (
    Mutant(
        "S140",
        "each dirty flag begins the watch of a directory again",
        wrapping(NameWatches, "counted", watch_from_each_flag),
        by_scenario(killed_in_a_creation),
    ),
    Mutant(
        "S141",
        "a recovery asks only one copy which names have changed",
        wrapping(name_slices, "poll_copies", only_first_watch),
        by_scenario(killed_in_a_creation),
    ),
    Mutant(
        "S142",
        "the changed names also serve copies of different terms",
        lambda: mock.patch.object(rules, "differ_only_in_changes", return_value=True),
        by_scenario(stale_copy_is_needed),
    ),
    Mutant(
        "S143",
        "the names of current copies are not watched",
        polling(lambda heal, hold, each, names: Names() if each in hold.current else names),
        during_heal(remove_first, is_listing=False),
    ),
    Mutant(
        "S144",
        "the names of a sink are not watched",
        polling(lambda heal, hold, each, names: names if each in hold.current else Names()),
        during_heal(sink_loses_a_name, is_listing=False),
    ),
    Mutant(
        "S145",
        "a watch of names that a restart has ended reports no change",
        polling(lambda heal, hold, each, names: Names(names.listed)),
        during_heal(sink_restarts_without_a_name, is_listing=False),
    ),
    Mutant(
        "S146",
        "a poll is discarded while the listing continues",
        polling(lambda heal, hold, each, names: Names() if heal.work.listing else names),
        during_heal(remove_first, is_listing=True),
    ),
)
