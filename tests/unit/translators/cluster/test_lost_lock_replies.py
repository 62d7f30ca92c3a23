"""A brick grants a lock, but the reply is lost while the connection stays up, as after a frame timeout."""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import anyio
import pytest

from tests.support.cluster import pool_admin
from tests.support.cluster.distribute_bench import distributed
from tests.support.cluster.unify_bench import Bench, Disks, FaultPlan, FaultyBrick, error_of, unified
from volgraph.testing.runtime.loop import run
from volgraph.translators.cluster.unify.generation import FIRST_SECONDS
from volgraph.translators.storage.memory import Memory


class LockPlan(FaultPlan):
    """A plan that counts only lock fops."""

    def is_due(self, node: str, fop: str) -> bool:
        return fop in ("inodelk", "entrylk") and super().is_due(node, fop)


def locks_held(*children: FaultyBrick) -> list[int]:
    return [child.child.locks.held for child in children if isinstance(child.child, Memory)]


def lose_each_reply(scenario: Callable[[FaultPlan], Coroutine[Any, Any, None]], shared: bool = False) -> int:
    """Run `scenario` once for each of its lock fops, and lose the reply to that fop. Return the number of fops."""
    at = 0
    while True:
        plan = LockPlan(at, "lose", shared=shared)
        run(partial(scenario, plan), seed=1)
        if len(plan.seen) <= at:
            return at
        at += 1


async def take_every_kind_of_lock(bench: Bench) -> list[int | None]:
    """Take the locks for names, migration, a file without a lease, and the membership. Return the errnos."""
    errors = [
        await error_of(bench.write("a", b"A")),
        await error_of(bench.rename("a", "b")),
        await error_of(pool_admin.drain(bench.top, "c0")),
        await error_of(pool_admin.undo_drain(bench.top, "c0")),
        await error_of(pool_admin.drain(bench.top, "c1")),
        await error_of(bench.read("b")),
        await error_of(pool_admin.undo_drain(bench.top, "c1")),
    ]
    await anyio.sleep(FIRST_SECONDS + 1)  # the generation number advances
    return errors


@pytest.mark.slow
@pytest.mark.parametrize("shared", [False, True])
def test_unify_releases_lock_whose_reply_is_lost(shared: bool) -> None:
    async def scenario(plan: FaultPlan) -> None:
        with anyio.fail_after(600):  # virtual time
            async with unified(disks=Disks.blank(2), plan=plan) as bench:
                await take_every_kind_of_lock(bench)
                plan.armed = False
                leases = [int(bench.top.members.leases.has(child)) for child in bench.children]
                assert locks_held(bench.namespace, *bench.children) == [0, *leases], plan.at
                await pool_admin.undo_drain(bench.top, "c1")  # in case that was the step that failed
                assert not any(await take_every_kind_of_lock(bench)), plan.at

    assert lose_each_reply(scenario, shared) > 20


def test_distribute_releases_lock_whose_reply_is_lost() -> None:
    async def scenario(plan: FaultPlan) -> None:
        async with distributed(2, plan=plan) as bench:
            await error_of(bench.mkdir("d"))
            await error_of(bench.write("a", b"A"))
            await error_of(bench.rename("a", "d/b"))
            assert locks_held(*bench.children) == [0, 0], plan.at

    assert lose_each_reply(scenario) > 10
