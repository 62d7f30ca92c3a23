"""Scenarios in which a pool loses power while a rename replaces a file. One version of the file must remain."""

import asyncio
from itertools import count
from random import Random

import attrs

from tests.support.cluster.unify_bench import Disks, FaultPlan, error_of, unified
from tests.support.storage.memory_stores import copied, write_back
from volgraph import Translator, testing
from volgraph.translators import Afr, Unify

SOURCES = {"same disk": "d/same", "other disk": "d/other", "other directory": "e/other"}
TARGET = "d/file"


async def synced_pool() -> Disks:
    """Return disks with `TARGET` on the first child, and the `SOURCES`. All of it is durable."""
    disks = Disks.blank(2)
    async with unified(disks=disks) as bench:
        for directory in "de":
            await bench.mkdir(directory)
        for path in (TARGET, "d/other", "d/same", "e/other"):
            await bench.write(path, b"old" if path == TARGET else b"new")
        assert [bench.holders(path) for path in (TARGET, *SOURCES.values())] == [[0], [0], [1], [1]]
    write_back([disks.namespace, *disks.children])
    return disks


def copy_of(disks: Disks) -> Disks:
    namespace, *children = copied([disks.namespace, *disks.children])
    return Disks(namespace, children)


async def crash_states(source: str, shared: bool, offline: tuple[int, ...] = ()) -> list[Disks]:
    """Return the disks after the client of a rename dies before each of its fops, and after the last."""
    initial, states = await synced_pool(), []
    for step in count():
        disks, plan = copy_of(initial), FaultPlan(step, "die", armed=False, shared=shared)
        async with unified(disks=disks, plan=plan, offline=offline) as bench:
            old, new = await bench.loc(source), await bench.loc(TARGET)
            plan.armed = True
            await error_of(bench.top.rename(bench.call, old, new))
            plan.armed = False
            states.append(copy_of(disks))  # before the shutdown, which syncs
        if not plan.dead:
            break
    return states


async def read_after_power_loss(disks: Disks) -> bytes | OSError:
    """The children have written everything back, and the namespace only what was synced."""
    disks = copy_of(disks)
    disks.namespace.lose("synced", Random(0))
    async with unified(disks=disks) as bench:
        try:
            return await bench.read(TARGET)
        except OSError as error:
            return error


async def assert_old_or_new(states: list[Disks]) -> None:
    results = [await read_after_power_loss(disks) for disks in states]
    assert set(results) == {b"old", b"new"}, results


async def during_rename(source: str = "d/same", shared: bool = False) -> None:
    await assert_old_or_new(await crash_states(source, shared))


async def after_recovery(source: str = "d/same", shared: bool = False) -> None:
    states = []
    for disks in await crash_states(source, shared):
        async with unified(disks=disks, plan=FaultPlan(shared=shared)) as bench:
            await bench.read(TARGET)
            states.append(copy_of(disks))
    await assert_old_or_new(states)


async def after_replay(source: str = "d/other", shared: bool = False) -> None:
    """The disk of the replaced file misses the rename. The next client replays the backlog, and reads nothing."""
    states = []
    for disks in await crash_states(source, shared, offline=(0,)):
        async with unified(disks=disks, plan=FaultPlan(shared=shared)) as bench:
            await bench.refresh_members()
            states.append(copy_of(disks))
    assert f"/{TARGET}" not in states[-1].children[0].image()
    await assert_old_or_new(states)


@attrs.define(eq=False)
class PausedRename(Translator):
    """Once `is_armed`, holds the reply to a rename."""

    is_armed: bool = False
    reached: asyncio.Event = attrs.field(factory=asyncio.Event)
    resume: asyncio.Event = attrs.field(factory=asyncio.Event)

    async def rename(self, *args):
        reply = await self.child.rename(*args)
        if self.is_armed:
            self.reached.set()
            await self.resume.wait()
        return reply


def during_put_on_served_mirrors() -> None:
    """The writer stops after its rename on the data mirror, and the servers of the namespace lose power."""
    pauses = []

    def pool(disks):
        pauses.append(PausedRename("data", [Afr.recommended("first", disks[:3])]))
        return Unify("pool", pauses[-1:], namespace=Afr.recommended("names", disks[3:]))

    async def scenario(cluster):
        (writer, reader), pause = cluster.volumes, pauses[-2]
        await writer.put("/file", b"old")
        pause.is_armed = True
        async with cluster.faults():
            saving = asyncio.create_task(writer.put("/file", b"new"))
            await asyncio.wait_for(pause.reached.wait(), 10)
        try:
            assert await reader.read_bytes("/file") == b"new"
        finally:
            pause.resume.set()
            await asyncio.gather(saving, return_exceptions=True)

    testing.check_application(scenario, pool, copies=6, replay="seed 0; one@999999 power def 1s")
