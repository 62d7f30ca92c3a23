"""Planted bugs in what follows a failed sync, and in an fsync after a power loss."""

from functools import partial
from unittest import mock

from tests.proofs.mutants.detectors import Mutant, by_scenario, fails, require
from tests.support.cluster.lost_syncs import LARGE, append_and_idle, open_file
from volgraph.translators.cluster.afr.blame.txn import dir_write
from volgraph.translators.cluster.afr.mirror.unsynced import UnsyncedWrites
from volgraph.translators.cluster.afr.strict import rules, transaction
from volgraph.translators.protocol.client import unsynced
from volgraph.translators.protocol.client.unsynced import UnsyncedFiles
from volgraph.translators.storage.strict.failed_syncs import FailedSyncs


async def writeback_fails_on_one_replica(strict: bool) -> None:
    async with open_file(strict) as (hosts, vol, file):
        with hosts.failing_writeback("c"):
            await file.pwrite(LARGE, 0)
            await file.fsync()
        await vol.heal()
        require(hosts.on_disk() == {LARGE}, "acked-writes-kept", "the disk of a healed replica lacks fsynced data")


async def client_outlives_power_loss(**kind) -> None:
    async with open_file(**kind) as (hosts, vol, file):
        await append_and_idle(file)
        await hosts.crash("abc")
        is_truthful = await fails(file.fsync()) or await vol.read_bytes("/f") == b"old.new."
        require(is_truthful, "acked-writes-kept", "fsync succeeded for a lost write")


async def rename_is_lost(**kind) -> None:
    async with open_file(**kind) as (hosts, vol, _):
        await vol.rename("/f", "/g")
        await hosts.crash("abc")
        is_truthful = await fails(vol.fsync("/")) or await vol.listdir("/") == ["g"]
        require(is_truthful, "acked-writes-kept", "the fsync of a directory succeeded for a lost rename")


def ignores_entries(module):
    return partial(mock.patch.object, module, "changed_directories", return_value=())


forgets_failed_syncs = partial(mock.patch.object, FailedSyncs, "add")

LOST_SYNCS = (
    Mutant(
        "D01",
        "a heal compares the page cache of a copy whose sync has failed",
        forgets_failed_syncs,
        by_scenario(partial(writeback_fails_on_one_replica, strict=False)),
    ),
    Mutant(
        "D02",
        "a strict recovery compares the page cache of a copy whose sync has failed",
        forgets_failed_syncs,
        by_scenario(partial(writeback_fails_on_one_replica, strict=True)),
    ),
    Mutant(
        "D03",
        "a replica that has lost power still counts as a holder of unsynced writes",
        partial(mock.patch.object, UnsyncedWrites, "probed"),
        by_scenario(partial(client_outlives_power_loss, strict=False)),
    ),
    Mutant(
        "D04",
        "a recovery from an unverified copy does not end the era",
        partial(mock.patch.object, rules, "term_floor", return_value=0),
        by_scenario(partial(client_outlives_power_loss, strict=True)),
    ),
    Mutant(
        "D05",
        "a client without a mirror ignores the new write verifier of its server",
        partial(mock.patch.object, UnsyncedFiles, "learn"),
        by_scenario(partial(client_outlives_power_loss, via="server")),
    ),
    Mutant(
        "D06",
        "the blame rules do not track unsynced changes to directories",
        ignores_entries(dir_write),
        by_scenario(partial(rename_is_lost, strict=False)),
    ),
    Mutant(
        "D07",
        "a strict mirror does not track unsynced changes to directories",
        ignores_entries(transaction),
        by_scenario(partial(rename_is_lost, strict=True)),
    ),
    Mutant(
        "D08",
        "a client without a mirror does not track unsynced changes to directories",
        ignores_entries(unsynced),
        by_scenario(partial(rename_is_lost, via="server")),
    ),
)
