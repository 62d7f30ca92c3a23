"""Planted bugs in `put`: the simpler designs that seem to work."""

from functools import partial

import anyio
import anyio.lowlevel

from tests.proofs.mutants.detectors import Mutant
from tests.proofs.mutants.fencing import by_assertion
from tests.proofs.mutants.strict import returning, wrapping
from tests.support import put_scenes
from tests.support.cluster import replacing_renames
from volgraph.graph.xdata import PRE_IMAGE_KEY
from volgraph.translators.cluster.afr.strict.fops import StrictFops
from volgraph.translators.cluster.unify import backlog, entry_ops, transaction
from volgraph.vfs.put import Inline, Upload, sync_directories


async def rename_unchecked(real, upload):
    await upload._caller.top.rename(upload._caller.call, upload._staged.loc, upload._staged.target.loc)


async def rename_with_pre_images(real, upload):
    call = upload._caller.call.with_xdata({PRE_IMAGE_KEY: upload._staged.target.loc.gfid + upload._staged.loc.gfid})
    await upload._caller.top.rename(call, upload._staged.loc, upload._staged.target.loc)


async def judge_by_target(real, upload):
    try:
        await upload._send_rename()
    except OSError:
        if (await upload._staged.look_up(upload._staged.target.loc)).loc.gfid != upload._staged.loc.gfid:
            raise upload._conflict() from None
    await trust_sync(real, upload)


async def trust_sync(real, upload):
    await sync_directories(upload._caller, [upload._staged.target.parent], upload._staged.loc.gfid)
    return True


async def skip_unless_new(real, upload):
    if upload._staged.target.iatt is None:
        await real(upload)


async def never(real, upload):
    return False


def skip_if_another_waits(real, fops, call, fd):
    return anyio.lowlevel.checkpoint() if fops._unsent_syncs else real(fops, call, fd)


def by_scene(events):
    return by_assertion("acked-writes-kept", partial(put_scenes.check, events))


PUT = (
    Mutant(
        "U1", "put compares, then renames", wrapping(Upload, "_send_rename", rename_unchecked), by_scene("rival rename")
    ),
    Mutant(
        "U2",
        "a condition accepts an absent target, as pre-images do",
        wrapping(Upload, "_send_rename", rename_with_pre_images),
        by_scene("removal rename"),
    ),
    Mutant(
        "U3",
        "a lost reply is resolved by the gfid of the target",
        wrapping(Upload, "_publish", judge_by_target),
        by_scene("rename rival lost_reply"),
    ),
    Mutant(
        "U4",
        "put trusts the sync of the directory",
        wrapping(Upload, "_is_durable", trust_sync),
        by_scene("rename power_loss other_sync"),
    ),
    Mutant(
        "U5",
        "the temporary name is not synced",
        wrapping(Upload, "_sync_staged_name", skip_unless_new),
        by_scene("rename power_loss other_sync rival"),
    ),
    Mutant(
        "U6",
        "a pair under the blame rules accepts a condition",
        returning(Upload, "_require_support"),
        by_assertion("acked-writes-kept", put_scenes.partitioned_pair_acknowledges_at_most_one_writer),
    ),
    Mutant(
        "U7",
        "a temporary file that a scrub has removed counts as renamed",
        wrapping(Upload, "_may_be_scrubbed", never),
        by_scene("scrub_next_day rival lost_reply"),
    ),
    Mutant(
        "U8",
        "a pool removes the replaced file before its namespace is synced",
        returning(entry_ops, "may_follow", True),
        by_assertion("acked-writes-kept", replacing_renames.during_rename),
    ),
    Mutant(
        "U9",
        "a pool completes an interrupted rename without a sync",
        returning(transaction, "may_follow", True),
        by_assertion("acked-writes-kept", replacing_renames.after_recovery),
    ),
    Mutant(
        "U10",
        "a pool replays the removal of a replaced file without a sync",
        returning(backlog, "_sync_replacements"),
        by_assertion("acked-writes-kept", partial(replacing_renames.after_replay, shared=True)),
    ),
    Mutant(
        "U11",
        "a put that finds a sync of its directory queued does not wait for it",
        wrapping(StrictFops, "_sync_together", skip_if_another_waits),
        by_assertion("acked-writes-kept", put_scenes.concurrent_puts_survive_power_loss),
    ),
    Mutant(
        "U12",
        "a put joins a sync of its directory that was sent before its change",
        returning(StrictFops, "_close_to_joiners"),
        by_assertion("acked-writes-kept", put_scenes.concurrent_puts_survive_power_loss),
    ),
    Mutant(
        "U13",
        "a small put trusts the sync of its file after a reload",
        returning(Inline, "may_be_forgotten", False),
        by_assertion("acked-writes-kept", partial(put_scenes.forgotten_and_lost_before_the_sync, "reload")),
    ),
)
