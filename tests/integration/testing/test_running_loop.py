"""The kit's blocking entry points work inside a running event loop, as in a notebook, and leave that loop usable."""

import asyncio
from functools import partial

import anyio
import pytest

from tests.support.rules import blame_plan
from volgraph import testing
from volgraph.translators import Afr

mirror = partial(Afr, "mirror")


def same(child):
    return child


class Mirror(testing.StackMachine):
    def stack(self, bricks):
        return mirror(bricks)


def write_file(directory):
    asyncio.run(asyncio.sleep(0))
    (directory / "file").write_text("text")


CHECKS = {
    "run": partial(testing.run, partial(anyio.sleep, 60), 0),
    "run-on-trio": partial(testing.run, partial(anyio.sleep, 60), 0, "trio"),
    "directory": partial(testing.check_against_directory, same, examples=1),
    "faults": partial(testing.check_faults, mirror, faults_max=1, examples=20),
    "heal-faults": partial(testing.check_heal_faults, mirror, examples=3),
    "consistency": partial(testing.check_consistency, mirror, replay="0 one put x"),
    "simulation": partial(testing.check_simulation, blame_plan("mirror", *map(testing.brick, "ab")), examples=1),
    "conformance": partial(testing.check_conformance, same, examples=1),
    "stack": partial(testing.check_stack, Mirror, examples=1),
    "crash": partial(testing.check_crash_safety, write_file, lambda *_: None),
}


@pytest.mark.parametrize(
    ("backend", "name"), [*(("asyncio", name) for name in CHECKS), *(("trio", name) for name in list(CHECKS)[:4])]
)
def test_check_runs_inside_a_task(backend, name):
    async def cell():
        task, woken = anyio.get_current_task(), anyio.Event()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(woken.wait)
            assert CHECKS[name]() is not None
            await anyio.to_thread.run_sync(anyio.from_thread.run_sync, woken.set)
        assert anyio.get_current_task() == task

    anyio.run(cell, backend=backend)
