"""Planted bugs in distinguishing an out-of-band edit from damage, a rollback or an unfinished write."""

from contextlib import AbstractContextManager
from unittest import mock

import anyio

from tests.proofs.mutants.clients import MirrorClient, mirror_clients
from tests.proofs.mutants.detectors import Mutant, by_scenario, require
from tests.support.simulation.clock_scenarios import mtime_shift_by_scrub
from volgraph.graph import Call, Fd, Loc, NewAttributes
from volgraph.translators.cluster.afr.blame.heal import sources as inode
from volgraph.translators.cluster.afr.blame.heal.run import MANY, EditLimit


async def edit_on_brick(one: MirrorClient, child: int, fd: Fd, data: bytes) -> None:
    """Replace the file's contents directly on a brick."""
    await one.bricks[child].truncate(Call(), Loc(fd.gfid), 0)
    await one.bricks[child].writev(Call(), Fd(fd.gfid), data, 0)


def ignores_edit_limit() -> AbstractContextManager[object]:
    return mock.patch.object(EditLimit, "are_too_many", return_value=False)


async def ransomware_on_one_brick() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        files = [await one.make(b"f%d" % number, b"work") for number in range(MANY + 1)]
        await one.afr.heal(full=True)
        await anyio.sleep(5)
        for fd in files:
            await edit_on_brick(one, 1, fd, b"encrypted")
        await anyio.sleep(5)
        await one.afr.heal(full=True)
        require(one.on_disk(0, b"f0") == b"work", "no-lost-versions", "mass damage on one brick spread to the other")


def trusts_any_baseline() -> AbstractContextManager[object]:
    def rows(states: dict[int, inode.BaselineState]) -> dict[int, inode.Baseline]:
        return {child: state.last for child, state in states.items() if state.last is not None}

    return mock.patch.object(inode, "_common_baselines", rows)


async def brick_restored_with_its_baselines() -> None:
    """The backup has the baseline of version 1 and the data of version 2. The file then returns to version 1."""
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd, brick = await one.make(b"f", b"first"), one.bricks[1]
        await one.afr.heal(full=True)
        baselines = dict(brick.store.last_equal._rows)
        for data in (b"other", b"first"):
            await anyio.sleep(5)
            await one.write_and_flush(fd, data)
            await one.afr.rest()
            if data == b"other":
                copied = (await brick.lookup(Call(), Loc(fd.gfid))).iatt
        await anyio.sleep(5)
        await one.afr.heal(full=True)
        await edit_on_brick(one, 1, fd, b"other")
        await brick.setattr(Call(), Loc(fd.gfid), NewAttributes(mtime_ns=copied.mtime_ns))
        brick.store.last_equal._rows = baselines
        await one.afr.heal(full=True)
        require(one.on_disk(0, b"f") == b"first", "no-lost-versions", "an older state has replaced the present one")


def skips_quiet_period() -> AbstractContextManager[object]:
    return mock.patch.object(inode, "_wait_until_quiet", mock.AsyncMock(return_value=True))


async def slow_copy_onto_one_brick() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"old")
        await one.afr.heal(full=True)

        async def copy() -> None:
            for number in range(20):
                await one.bricks[1].writev(Call(), Fd(fd.gfid), b"film", 4 * number)
                await anyio.sleep(0.5)

        await anyio.sleep(5)
        async with anyio.create_task_group() as group:
            group.start_soon(copy)
            await anyio.sleep(1)
            await one.afr.heal(full=True)
            require(one.on_disk(0, b"f") == b"old", "no-lost-versions", "half a file has replaced a whole one")


def ignores_stamps_of_times() -> AbstractContextManager[object]:
    return mock.patch.object(inode, "UNCHANGED", object())


async def scrub_beside_slow_clock() -> None:
    require(not await mtime_shift_by_scrub(), "clock-independent", "a scrub has changed an mtime")


EDITS = (
    Mutant(
        "CL4",
        "a scrub takes the mtime from a slow clock for that of an out-of-band copy",
        ignores_stamps_of_times,
        by_scenario(scrub_beside_slow_clock),
    ),
    Mutant(
        "L51",
        "edits to every file of one brick are propagated",
        ignores_edit_limit,
        by_scenario(ransomware_on_one_brick),
    ),
    Mutant(
        "L52",
        "the baselines of a restored brick are trusted",
        trusts_any_baseline,
        by_scenario(brick_restored_with_its_baselines),
    ),
    Mutant(
        "L53",
        "an edit is copied while it is being written",
        skips_quiet_period,
        by_scenario(slow_copy_onto_one_brick),
    ),
)
