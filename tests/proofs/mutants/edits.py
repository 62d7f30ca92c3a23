"""Planted bugs in how an edit on one disk is told from what only looks like one."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest import mock

import anyio

from tests.proofs.mutants.hunts import Mutant, by_scenario, must
from tests.proofs.mutants.stage import Person, stage
from volgraph.graph import Call, Fd, Loc, NewAttributes
from volgraph.translators.cluster.afr.heal.run import MANY, EditLimit
from volgraph.translators.cluster.afr.reconcile import inode


async def edited(one: Person, child: int, fd: Fd, data: bytes) -> None:
    """On the disk itself."""
    await one.bricks[child].truncate(Call(), Loc(fd.gfid), 0)
    await one.bricks[child].writev(Call(), Fd(fd.gfid), data, 0)


def no_number_of_edits_is_too_many() -> AbstractContextManager[object]:
    return mock.patch.object(EditLimit, "are_too_many", return_value=False)


async def a_folder_is_encrypted_on_one_disk() -> None:
    async with stage(2, quorum_type="none") as (one,):
        files = [await one.make(b"f%d" % number, b"work") for number in range(MANY + 1)]
        await one.afr.heal(full=True)
        await anyio.sleep(5)
        for fd in files:
            await edited(one, 1, fd, b"encrypted")
        await anyio.sleep(5)
        await one.afr.heal(full=True)
        must(one.on_disk(0, b"f0") == b"work", "no-lost-versions", "what has befallen one disk is copied to the other")


def whatever_a_brick_remembers_counts() -> AbstractContextManager[object]:
    def rows(states: dict[int, inode.BaselineState]) -> dict[int, inode.Baseline]:
        return {child: state.last for child, state in states.items() if state.last is not None}

    return mock.patch.object(inode, "_common_baselines", rows)


async def a_disk_is_put_back_together_with_what_it_remembers() -> None:
    """The file had this content when the backup began, another one when it was copied, and has the first one again."""
    async with stage(2, quorum_type="none") as (one,):
        fd, brick = await one.make(b"f", b"first"), one.bricks[1]
        await one.afr.heal(full=True)
        remembered = dict(brick.store.last_equal._rows)
        for data in (b"other", b"first"):
            await anyio.sleep(5)
            await one.write_and_flush(fd, data)
            await one.afr.rest()
            if data == b"other":
                copied = (await brick.lookup(Call(), Loc(fd.gfid))).iatt
        await anyio.sleep(5)
        await one.afr.heal(full=True)
        await edited(one, 1, fd, b"other")
        await brick.setattr(Call(), Loc(fd.gfid), NewAttributes(mtime_ns=copied.mtime_ns))
        brick.store.last_equal._rows = remembered
        await one.afr.heal(full=True)
        must(one.on_disk(0, b"f") == b"first", "no-lost-versions", "an older state has replaced the present one")


def nobody_writes_for_long() -> AbstractContextManager[object]:
    return mock.patch.object(inode, "_wait_until_quiet", mock.AsyncMock(return_value=True))


async def a_file_is_copied_to_one_disk_for_a_while() -> None:
    async with stage(2, quorum_type="none") as (one,):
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
            must(one.on_disk(0, b"f") == b"old", "no-lost-versions", "half a file has replaced a whole one")


EDITS = (
    Mutant(
        "L51",
        "all files of a disk were edited, and all are copied",
        no_number_of_edits_is_too_many,
        by_scenario(a_folder_is_encrypted_on_one_disk),
    ),
    Mutant(
        "L52",
        "a restored disk is asked what it remembers",
        whatever_a_brick_remembers_counts,
        by_scenario(a_disk_is_put_back_together_with_what_it_remembers),
    ),
    Mutant(
        "L53",
        "an edit is copied while it is being written",
        nobody_writes_for_long,
        by_scenario(a_file_is_copied_to_one_disk_for_a_while),
    ),
)
