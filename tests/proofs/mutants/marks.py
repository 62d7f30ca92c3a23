"""Planted bugs in the marks that bound a recovery after a power loss (rules 53 to 56).

The model of marks refutes the same wrong versions. Here they are planted in the real code.
"""

import errno
import random
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from unittest import mock

from tests.proofs.mutants.detectors import Mutant, by_scenario, require
from tests.proofs.mutants.strict import by_effect, returning, wrapping
from tests.proofs.power_loss.marks import DAMAGED_AND_VERIFIED, lose_power
from tests.support.cluster.marks import release, unmark
from tests.support.cluster.strict_healing import strict_volume
from tests.support.simulation import snapshots
from tests.support.simulation.marks import copy_of, small_marks
from volgraph.graph import ROOT_GFID, Call, Fd, Loc
from volgraph.graph.xdata import CONTENTS_KEY
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.mirror.membership import generations, monitor
from volgraph.translators.storage.memory import Memory, MemoryStore
from volgraph.translators.storage.posix.disk import lockfile
from volgraph.translators.storage.posix.disk.marks import DiskRecentChanges
from volgraph.translators.storage.posix.fops.durability import Durability
from volgraph.translators.storage.strict import marks
from volgraph.translators.storage.strict.marks import RecentChanges

# --- one brick that loses power ---------------------------------------------------------------------------------------


@asynccontextmanager
async def until_power_loss(restarts=lambda brick: None):
    """Yield a volume with an unmarked /f, and one of its bricks. That then loses power, and must know what it lost."""
    with small_marks(seconds=3600):
        async with strict_volume({name: MemoryStore(journal=True) for name in "abc"}) as s:
            brick = s.bricks["c"]
            await write_in_place(s.vol, "/f", b"old")
            await s.afr.rest()
            unmark(brick)
            yield s, brick
            brick.store.sync_names(brick.store.root)
            before = {inode: copy_of(inode) for inode in brick.store.inodes.values()}
            brick.crash("synced", random.Random(0))
            restarts(brick)
            damaged = [inode for inode, copy in before.items() if copy_of(inode) != copy]
            require(bool(damaged), "scenario", "the power loss has taken nothing")
            require(all(map(brick.store.is_unverified, damaged)), "no-stale-reads", "a verified copy has lost a change")
            brick.restart()


async def write(restarts=lambda brick: None):
    async with until_power_loss(restarts) as (s, _):
        await write_in_place(s.vol, "/f", b"new")
        await s.afr.rest()


async def creation():
    async with until_power_loss() as (_, brick):
        call = Call(xdata={"gfid-req": brick.seams.new_gfid(), CONTENTS_KEY: b"new"})
        await brick.mknod(call, Loc(parent=ROOT_GFID, name=b"g"), 0o100644, 0, 0)


async def repair():
    async with until_power_loss() as (_, brick):
        await brick.writev(Call(pid=-1), Fd(brick.store.root.names[b"f"].gfid), b"new", 0)


async def writes_under_an_eager_lock():
    async with until_power_loss() as (s, brick):
        file = await s.vol.open("/f", "r+b")
        await file.pwrite(b"one", 0)
        unmark(brick)
        await file.pwrite(b"two", 0)


async def write_during_a_checkpoint():
    async with until_power_loss() as (s, brick):
        store = brick.store
        await write_in_place(s.vol, "/f", b"one")
        await s.afr.rest()
        release(store._recent)
        store._checkpoint()
        kept = store._recent.begin_checkpoint()
        store.sync_all()
        await write_in_place(s.vol, "/f", b"two")
        await s.afr.rest()
        store._recent.end_checkpoint(kept)


async def failed_checkpoint():
    async with until_power_loss() as (s, brick):
        await write_in_place(s.vol, "/f", b"new")
        await s.afr.rest()
        brick.store.writeback_error = errno.EIO
        unmark(brick)
        brick.store.writeback_error, file = 0, brick.store.root.names[b"f"]
        brick.store.failed_syncs.discard(file.gfid)  # the checkpoint of a posix brick records no file
        brick.store.update_index(file)
        unmark(brick)


def checkpoints_and_kill(brick):
    unmark(brick)
    brick.crash()


# --- a posix brick on the recording disk ------------------------------------------------------------------------------


def by_power_losses(situation=nullcontext):
    """Return a detector that uses a sidecar, which needs no privilege."""

    def detect():
        with situation():
            is_found = any(lose_power(seed, moments=8)[DAMAGED_AND_VERIFIED] for seed in (1, 3, 5))
        return "no-stale-reads: a verified copy has lost a change" if is_found else ""

    return detect


def checkpoints_while_a_pre_op_waits(real, durability, are_missing):
    stored, marks = real(durability, are_missing), durability.node.brick.recent
    for _ in range(2 * are_missing):
        release(marks)
        if (kept := marks.begin_checkpoint()) is not None:
            marks.run_checkpoint(kept)
    return stored


def server_without_marks_takes_over(real, marks, kept):
    real(marks, kept)
    marks._owner.sync()
    marks.clear()
    marks._owner.keeps_marks = marks.is_kept = False
    marks._owner.record()


# --- the bugs ---------------------------------------------------------------------------------------------------------


def writes_without_mark(real, *args):
    with returning(MemoryStore, "_mark")():
        return real(*args)


def forgets_marks_made_meanwhile(real, marks, kept):
    marks._used.clear()
    real(marks, kept)


def clears_marks_at_a_restart(real, store):
    if store.suspect:
        store._recent._stored = {}
    real(store)


def ignoring_attribute(name, value):
    def call(real, marks, *args):
        with mock.patch.object(marks, name, value):
            return real(marks, *args)

    return call


def ignores_errors(real, store):
    with suppress(OSError):
        real(store)


def stops_awaiting(real, marks, awaited):
    real(marks, awaited)
    marks.awaited = frozenset()


def releases_in_any_case(real, advancing, child, token, passed, connections):
    members = advancing._members
    return real(advancing, child, token, range(len(members)), {each.index: each.disconnections for each in members})


def without_sync(name):
    def call(real, marks, *args):
        with mock.patch.object(marks._disk, name):
            return real(marks, *args)

    return call


MARKS = (
    Mutant(
        "M1",
        "a creation is not marked",
        wrapping(RecentChanges, "mark", lambda real, marks, gfid, is_new=False: is_new or real(marks, gfid)),
        by_scenario(creation),
    ),
    Mutant("M2", "an xattrop is not marked", returning(RecentChanges, "store"), by_effect(write)),
    Mutant(
        "M3",
        "the repair of a block is not marked",
        wrapping(Memory, "writev", writes_without_mark),
        by_scenario(repair),
    ),
    Mutant(
        "M4",
        "a checkpoint unmarks a dirty copy",
        wrapping(marks, "_marks_of", lambda real, gfids: {}),
        by_effect(writes_under_an_eager_lock),
    ),
    Mutant(
        "M5",
        "a checkpoint unmarks what was marked during its sync",
        wrapping(RecentChanges, "end_checkpoint", forgets_marks_made_meanwhile),
        by_scenario(write_during_a_checkpoint),
    ),
    Mutant(
        "M6",
        "a checkpoint unmarks although its sync has failed",
        wrapping(MemoryStore, "sync_all", ignores_errors),
        by_scenario(failed_checkpoint),
    ),
    Mutant(
        "M7",
        "checkpoints continue after a failed sync",
        returning(RecentChanges, "give_up"),
        by_scenario(failed_checkpoint),
    ),
    Mutant(
        "M8",
        "a checkpoint unmarks an unverified copy",
        wrapping(RecentChanges, "begin_checkpoint", ignoring_attribute("is_suspect", False)),
        by_scenario(partial(write, checkpoints_and_kill)),
    ),
    Mutant(
        "M9",
        "a restart clears the marks of a suspect brick",
        wrapping(MemoryStore, "forget_fds", clears_marks_at_a_restart),
        by_scenario(partial(write, Memory.crash)),
    ),
    Mutant(
        "M10",
        "a mark is not synced",
        wrapping(DiskRecentChanges, "_add_durably", without_sync("fdatasync")),
        by_power_losses(),
    ),
    Mutant(
        "M11",
        "a checkpoint does not sync",
        wrapping(DiskRecentChanges, "run_checkpoint", without_sync("syncfs")),
        by_power_losses(),
    ),
    Mutant(
        "M12",
        "the marks are voided without a sync",
        wrapping(DiskRecentChanges, "void", without_sync("fsync")),
        by_power_losses(returning(DiskRecentChanges, "_add_durably", False)),
    ),
    Mutant(
        "M13",
        "a pre-op checks its mark only before it waits for it",
        wrapping(RecentChanges, "mark", lambda real, marks, gfid, is_new=False: is_new and real(marks, gfid, True)),
        by_power_losses(wrapping(Durability, "store_marks", checkpoints_while_a_pre_op_waits)),
    ),
    Mutant(
        "M14",
        "the marks are believed after a server that has not kept them",
        wrapping(lockfile, "_read", lambda real, *args: (record := real(*args)) and {**record, "recent-2": "1"}),
        by_power_losses(wrapping(DiskRecentChanges, "run_checkpoint", server_without_marks_takes_over)),
    ),
    Mutant(
        "M15",
        "a reverted brick compares only what it has marked itself",
        wrapping(RecentChanges, "absorb", lambda real, marks, given: real(marks, given._replace(marks=b""))),
        by_scenario(snapshots.recent_snapshot, seconds=3600),
    ),
    Mutant(
        "M16",
        "a reverted brick serves before it has absorbed the marks of its peers",
        returning(monitor, "withheld", frozenset()),
        by_scenario(snapshots.slow_handover, seconds=3600),
    ),
    Mutant(
        "M17",
        "a trusted brick no longer awaits an offline peer",
        wrapping(RecentChanges, "trust", stops_awaiting),
        by_scenario(snapshots.late_peer, seconds=3600),
    ),
    Mutant(
        "M18",
        "marks are released while a peer is offline",
        wrapping(generations.Generations, "_release_marks", releases_in_any_case),
        by_scenario(snapshots.long_outage, seconds=3600),
    ),
)
