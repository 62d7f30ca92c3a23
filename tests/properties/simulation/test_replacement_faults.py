"""`write_bytes` leaves the old version or the new one, whichever fop an outage or a power loss interrupts."""

import errno
from contextlib import suppress
from itertools import count
from random import Random

import anyio
import pytest

import volgraph
from tests.support.cases import soak_except
from tests.support.rules import blame_mirror
from tests.support.trash import trashed_files
from volgraph import nothing_changed, testing
from volgraph.graph import FOPS
from volgraph.graph.features import INLINE_BYTES_MAX
from volgraph.translators import Afr, Distribute, Memory, Trash, Unify
from volgraph.translators.storage.memory import MemoryStore
from volgraph.vfs.put import OVERWRITE, Upload

OLD = b"old"
NEW = {"small": b"new contents", "large": b"n" * (INLINE_BYTES_MAX + 1)}
STACKS = {
    "pair": ("ab", lambda bricks: Afr("mirror", bricks)),
    "three": ("abc", lambda bricks: Afr("mirror", bricks)),
    "blame": ("abc", lambda bricks: blame_mirror("mirror", bricks)),
    "trash": ("abc", lambda bricks: Trash("trash", [Afr("mirror", bricks)])),
    "pool": ("nab", lambda bricks: Unify("pool", bricks[1:], namespace=bricks[0])),
    "distribute": ("ab", lambda bricks: Distribute("spread", bricks)),
}
FAULTS = {"outage": "all", "power-loss": "synced", "partial-power-loss": "subset"}
"""What each fault keeps of the unsynced changes."""
CASES = [f"{stack} {fault} {size}" for stack in STACKS for fault in FAULTS for size in NEW]
IN_CI = ("pair partial-power-loss small", "pool outage large", "pool partial-power-loss small")


def counting(bricks, before_each_fop):
    def wrap(fop):
        def wrapped(*args, **kwargs):
            before_each_fop()
            return fop(*args, **kwargs)

        return wrapped

    for brick in bricks:
        for name in FOPS:
            setattr(brick, name, wrap(getattr(brick, name)))


async def interrupted_at(step, stack, keep, data):
    """Crash all bricks before their fop number `step`, or after the call. Return whether it was interrupted."""
    names, build = STACKS[stack]
    bricks = [Memory(name, store=MemoryStore(journal=True)) for name in names]
    fops, crashed, failure = count(), anyio.Event(), None

    def crash():
        crashed.set()
        for number, brick in enumerate(bricks):
            brick.crash(keep, Random(step * len(bricks) + number))

    def before_each_fop():
        if next(fops) == step and not crashed.is_set():
            crash()
            raise volgraph.fail(errno.ENOTCONN)

    async def restart():
        await crashed.wait()
        await anyio.sleep(2)
        for brick in bricks:
            brick.restart()

    async with volgraph.open(build(bricks), seams=testing.simulated(step)) as vol:
        await vol.mkdir("/d")
        await vol.put("/d/f", OLD)
        await anyio.sleep(5)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(restart)
            counting(bricks, before_each_fop)
            try:
                await vol.write_bytes("/d/f", data)
            except OSError as error:
                failure = error
            if not (was_interrupted := crashed.is_set()):
                crash()
        await anyio.sleep(12)
        with suppress(OSError):  # the read decides
            await vol.heal()
        found = await vol.read_bytes("/d/f")
        if stack == "trash" and found != OLD:
            assert ("/d/f", OLD) in await trashed_files(vol), f"step {step}: the old version is lost"

    allowed = {OLD, data}
    if failure is None and keep == "all":
        allowed = {data}
    elif failure is not None and "outcome is unknown" not in str(failure):
        allowed = {OLD}
    assert found in allowed, f"step {step}: {found[:20]} after {failure!r}"
    if failure is not None:
        assert failure.errno in (errno.ENOTCONN, errno.EIO, errno.ESTALE), f"step {step}: {failure!r}"
        assert found == OLD or not nothing_changed(failure)
    return was_interrupted


@pytest.mark.parametrize("case", soak_except(CASES, ci=IN_CI, nightly=[each for each in CASES if "trash" not in each]))
def test_fault_at_any_fop_leaves_old_or_new_version(case):
    stack, fault, size = case.split()
    step = 0
    while testing.run(lambda step=step: interrupted_at(step, stack, FAULTS[fault], NEW[size]), step).value:
        step += 1
    assert step > 4, "the bricks' fops were not counted"


def test_new_file_in_a_pool_is_whole_if_only_the_namespace_is_synced():
    async def main():
        names, disk = Memory("names"), Memory("disk")
        async with volgraph.open(Unify("pool", [disk], namespace=names), seams=testing.simulated(0)) as vol:
            await Upload(vol, "/f", policy=OVERWRITE).store_bytes(b"new")
            disk.crash("synced")
            disk.restart()
            await anyio.sleep(5)
            assert await vol.read_bytes("/f") == b"new"

    testing.run(main, 0)
