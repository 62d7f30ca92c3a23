"""Planted bugs in the handling of an entry operation that a crashed client left incomplete."""

from contextlib import suppress
from functools import partial
from unittest import mock

from tests.proofs.mutants.clients import mirror_clients
from tests.proofs.mutants.detectors import Mutant, by_scenario, require
from volgraph.graph import ROOT_GFID, Call
from volgraph.translators.cluster.afr.blame.heal.repairs import CallerRepairs
from volgraph.translators.cluster.afr.blame.txn.transaction import Transaction
from volgraph.translators.cluster.afr.mirror.changelog import Kind, packed


async def rename_after_partial_rename(lookup_first):
    """The crashed client's rename reached only the first replica."""
    async with mirror_clients(2, quorum_type="none") as (one,):
        await one.make(b"tmp", b"published")
        for child in (0, 1):
            await one.mark(child, ROOT_GFID, {"trusted.afr.dirty": packed(Kind.ENTRY, 1)})
        await one.bricks[0].rename(Call(), one.at(b"tmp"), one.at(b"new"))
        with suppress(FileNotFoundError):
            if lookup_first:
                await one.find(b"new")
            await one.rename(b"new", b"done")
        report = await one.afr.heal()
        require(report.clean and one.alike, "heal-converges", f"the heal did not converge: {report}")
        names = sorted(one.bricks[0].store.image().keys() - {"/"})
        require(len(names) == 1, "atomic-entries", f"the file has these names: {names}")


CLIENT_CRASHES = (
    Mutant(
        "L63",
        "an entry operation ignores a crashed client's dirty flag",
        partial(mock.patch.object, Transaction, "in_doubt", False),
        by_scenario(partial(rename_after_partial_rename, lookup_first=False)),
    ),
    Mutant(
        "L64",
        "a lookup votes on a partial rename and leaves it to the next heal",
        partial(mock.patch.object, CallerRepairs, "settle_in_doubt", mock.AsyncMock()),
        by_scenario(partial(rename_after_partial_rename, lookup_first=True)),
    ),
)
