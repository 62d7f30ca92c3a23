"""Planted bugs in features/trash: omitted syncs, and a removal that trusts its lookup."""

from functools import partial

from tests.proofs.mutants.detectors import Mutant
from tests.proofs.mutants.fencing import by_assertion
from tests.proofs.mutants.strict import returning, wrapping
from tests.support.trash_scenes import (
    power_loss_keeps_old_versions,
    removal_beside_rival_loses_no_version,
    removal_of_last_two_links_keeps_the_file,
)
from volgraph.translators import Trash
from volgraph.translators.base import Change


async def sync_last_directory(real, trash, batch, path, item):
    await trash._sync_directory(batch.directories[path.rpartition("/")[0]], item)


async def remember_unsynced(real, trash, batch, path, item):
    await real(trash, batch, path, item)
    trash._durable |= dict.fromkeys([batch.top, batch.home, *batch.directories.values()])


def by_power_loss(loss, **options):
    return by_assertion("acked-writes-kept", partial(power_loss_keeps_old_versions, loss, **options))


TRASH = (
    Mutant("T1", "a link in the trash is not synced", returning(Trash, "_sync_item"), by_power_loss("put")),
    Mutant("T2", "a copy in the trash is not synced", returning(Trash, "_sync_item"), by_power_loss("truncate")),
    Mutant(
        "T3",
        "the directories above an item are not synced",
        wrapping(Trash, "_sync_item", sync_last_directory),
        by_power_loss("rewrite"),
    ),
    Mutant(
        "T4",
        "a directory of the trash counts as durable although its sync was refused",
        wrapping(Trash, "_sync_item", remember_unsynced),
        by_power_loss("rewrite", first_syncs_fail=True),
    ),
    Mutant(
        "T5",
        "an unlink removes whichever file has the name by then",
        wrapping(Change, "call_for_unlink", lambda real, change: change.call),
        by_assertion("acked-writes-kept", partial(removal_beside_rival_loses_no_version, "replace", leads=[-10, -8])),
    ),
    Mutant(
        "T6",
        "a file is not kept if another client has removed its other link meanwhile",
        returning(Trash, "_keep_unlinked"),
        by_assertion("acked-writes-kept", partial(removal_of_last_two_links_keeps_the_file, "unlink", leads=[0])),
    ),
)
