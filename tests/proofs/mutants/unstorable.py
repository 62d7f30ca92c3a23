"""Planted bugs in the rules of strict-writes for entries that a replica cannot store (62 to 64)."""

from functools import partial
from unittest import mock

from tests.proofs.mutants.detectors import Mutant, by_scenario, fails, require
from tests.proofs.mutants.strict import returning, wrapping
from tests.support.cluster.name_limits import ADDITIONS, LONG, limited_volume
from tests.support.cluster.strict_healing import new_stores, populate
from volgraph.translators.cluster.afr.strict import unstorable
from volgraph.translators.cluster.afr.strict.holds import Hold
from volgraph.translators.cluster.afr.strict.transaction import Sent, Transaction


async def names_are_refused():
    async with limited_volume(new_stores(), "c") as s:
        await populate(s.vol)
        before = s.tree("a")
        for addition in "move", "mkdir":
            await fails(ADDITIONS[addition](s.vol))
            require(s.tree("a") == s.tree("c") == before, "heal-converges", f"c can never get the {addition}")


async def name_is_added_in_an_outage():
    async with limited_volume(new_stores(), "c") as s:
        await s.cut("c")
        await s.vol.mkdir(f"/{LONG}")
        await s.cut("")
        await s.vol.heal()
        require("unstorable" in await s.codes(), "differences-recorded", "status does not name the entry")


async def send_despite_veto(real, transaction, sent, replicas, holds):
    if is_vetoed := await real(transaction, sent, replicas, holds):
        for replica in replicas - sent.outcomes.keys():
            await getattr(transaction.afr.children[replica], sent.fop)(*sent.args)
    return is_vetoed


UNSTORABLE_ENTRIES = (
    Mutant(
        "N01",
        "a majority outvotes a replica that cannot store an entry",
        partial(mock.patch.object, Sent, "vetoes", {}),
        by_scenario(names_are_refused),
    ),
    Mutant(
        "N02",
        "the recovery after a veto may choose a copy that has the entry",
        wrapping(Hold, "request_receipts", lambda real, hold, _: real(hold, frozenset())),
        by_scenario(names_are_refused),
    ),
    Mutant(
        "N03",
        "an entry goes to the other replicas although the first has refused it",
        wrapping(Transaction, "_send", send_despite_veto),
        by_scenario(names_are_refused),
    ),
    Mutant(
        "N04",
        "a heal does not note the entries that a sink refuses",
        returning(unstorable, "pack_note", unstorable.NOTE_VERSION),
        by_scenario(name_is_added_in_an_outage),
    ),
)
