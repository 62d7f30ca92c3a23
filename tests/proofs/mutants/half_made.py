"""Planted bugs in what a client does with a change of names in which another one has died."""

from contextlib import suppress
from functools import partial
from unittest import mock

from tests.proofs.mutants.hunts import Mutant, by_scenario, must
from tests.proofs.mutants.stage import stage
from volgraph.graph import ROOT_GFID, Call
from volgraph.translators.cluster.afr.changelog import Kind, packed
from volgraph.translators.cluster.afr.heal.repairs import CallerRepairs
from volgraph.translators.cluster.afr.txn.transaction import Transaction


async def a_rename_after_half_a_rename(looks_first):
    """Only the first copy has made the rename of the dead client."""
    async with stage(2, quorum_type="none") as (one,):
        await one.make(b"tmp", b"published")
        for child in (0, 1):
            await one.mark(child, ROOT_GFID, {"trusted.afr.dirty": packed(Kind.ENTRY, 1)})
        await one.bricks[0].rename(Call(), one.at(b"tmp"), one.at(b"new"))
        with suppress(FileNotFoundError):
            if looks_first:
                await one.find(b"new")
            await one.rename(b"new", b"done")
        report = await one.afr.heal()
        must(report.clean and one.alike, "heal-converges", f"it is not healed: {report}")
        names = sorted(one.bricks[0].store.image().keys() - {"/"})
        must(len(names) == 1, "atomic-entries", f"the file has these names: {names}")


HALF_MADE = (
    Mutant(
        "L63",
        "a change of names goes ahead though a dead client has left its mark",
        partial(mock.patch.object, Transaction, "in_doubt", False),
        by_scenario(partial(a_rename_after_half_a_rename, looks_first=False)),
    ),
    Mutant(
        "L64",
        "a half-made rename is voted on, and left to the next heal",
        partial(mock.patch.object, CallerRepairs, "settle_in_doubt", mock.AsyncMock()),
        by_scenario(partial(a_rename_after_half_a_rename, looks_first=True)),
    ),
)
