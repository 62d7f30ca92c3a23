"""Under random entry changes, distribute matches a single brick and keeps its on-disk invariants.

A change that a child refuses, or that a client abandons, loses nothing.
"""

import pickle
import re
from collections.abc import Awaitable, Callable
from itertools import product
from pathlib import Path
from random import Random

import pytest

from tests.support.cases import soak_except
from tests.support.cluster.distribute_bench import Bench, distributed, placement_violations, random_change
from tests.support.cluster.path_fops import PathFops
from tests.support.cluster.unify_bench import FaultPlan, error_of
from volgraph.graph import Graph
from volgraph.translators import Distribute, Memory, Posix
from volgraph.translators.storage.memory import MemoryStore

pytestmark = pytest.mark.anyio

STEPS = 150


@pytest.mark.parametrize("seed", range(12))
async def test_random_entry_changes_match_single_brick(seed: int) -> None:
    ours, theirs = Random(seed), Random(seed)
    async with distributed() as bench, Graph(Memory("one")) as single:
        plain = PathFops(single, single.top)
        for number in range(STEPS):
            assert await random_change(ours, bench, number) == await random_change(theirs, plain, number), number
            assert not placement_violations(bench.disks), number
        assert await bench.tree() == await plain.tree()


CHANGES: dict[str, Callable[[Bench, dict[str, str]], Awaitable[object]]] = {
    "create": lambda bench, names: bench.create(names["new0"]),
    "mkdir": lambda bench, names: bench.mkdir("new"),
    "symlink": lambda bench, names: bench.symlink("t", names["new0"]),
    "link": lambda bench, names: bench.link(names["on0"], names["new2"]),
    "unlink": lambda bench, names: bench.unlink(names["on0"]),
    "unlink behind a link": lambda bench, names: bench.unlink(names["moved"]),
    "rmdir": lambda bench, names: bench.rmdir("empty"),
    "rename on one child": lambda bench, names: bench.rename(names["on0"], names["new0"]),
    "rename to another": lambda bench, names: bench.rename(names["on0"], names["new2"]),
    "rename over another": lambda bench, names: bench.rename(names["on0"], names["on1"]),
    "rename behind a link": lambda bench, names: bench.rename(names["moved"], names["new2"]),
    "rename back": lambda bench, names: bench.rename(names["moved"], names["new0"]),
    "rename over a moved one": lambda bench, names: bench.rename(names["on1"], names["moved"]),
    "rename of a directory": lambda bench, names: bench.rename("d", "new"),
    "rename of a directory over another": lambda bench, names: bench.rename("d", "empty"),
    "chmod of a directory": lambda bench, names: bench.chmod("d", 0o700),
}


async def populate(bench: Bench) -> dict[str, str]:
    """Populate the volume, and return file names by their role."""
    on0, on1, on2 = [await bench.names_for(child) for child in range(3)]
    names = {"on0": next(on0), "on1": next(on1), "moved": next(on1), "new0": next(on0), "new2": next(on2)}
    for directory in ("d", "empty"):
        await bench.mkdir(directory)
    original = next(on0)
    for name in (names["on0"], names["on1"], original, "d/f"):
        await bench.write(name, name.encode())
    await bench.rename(original, names["moved"])
    return names


def harmful(found: list[str]) -> list[str]:
    """Drop the harmless violations: a dangling link file, and a replaced file that its child did not remove.

    In the second case, the file on the hashed child is authoritative.
    """
    return [line for line in found if not re.search(r"a file on \[(|\d, \d)\], with link files on", line)]


FATES = ["refuse", "lose", "die"]


IN_CI = {
    "refuse": [
        "create",
        "unlink behind a link",
        "rmdir",
        "rename to another",
        "rename of a directory",
        "chmod of a directory",
    ],
    "lose": ["mkdir", "link", "unlink", "rename on one child", "rename back"],
    "die": [
        "symlink",
        "rename over another",
        "rename behind a link",
        "rename over a moved one",
        "rename of a directory over another",
    ],
}
"""CI runs each change with one fate."""


@pytest.mark.parametrize(
    ("what", "fate"), soak_except(product(CHANGES, FATES), ci=[(what, fate) for fate in IN_CI for what in IN_CI[fate]])
)
async def test_failure_at_any_fop_of_change_loses_no_file(what: str, fate: str) -> None:
    at, problems = 0, []
    disks = [MemoryStore() for _ in range(3)]
    async with distributed(disks=disks) as bench:
        names = await populate(bench)
        old = await bench.tree()
    prepared = pickle.dumps(disks)
    while True:
        disks = pickle.loads(prepared)
        async with distributed(disks=disks, plan=(plan := FaultPlan(at, fate, armed=False))) as bench:
            await bench.tree()
            plan.armed = True
            error = await error_of(CHANGES[what](bench, names))
            plan.armed = False
            reached = len(plan.seen) > at
        async with distributed(disks=disks) as bench:
            new = await bench.tree()
            await bench.tree()
        if not reached:
            assert error is None
            expected = new
            break
        problems.append((at, plan.seen[at], error, new, harmful(placement_violations(disks))))
        at += 1
    for at, fop, error, new, violations in problems:
        assert is_between(old, new, expected), (at, fop, error)
        assert error is not None or new == expected, (at, fop)
        assert not violations, (at, fop, error)


def is_between(old: dict[str, object], new: dict[str, object], expected: dict[str, object]) -> bool:
    """Allow the intermediate states: a renamed file has both names, or a replaced empty directory is gone."""
    both = old.items() | expected.items()
    lost = {path for path, text in (old.items() & expected.items()) - new.items() if text is not None}
    files = {text for text in old.values() if text is not None} & set(expected.values())
    return new.items() <= both and not lost and files <= set(new.values())


async def test_posix_bricks_match_single_brick_across_restart(tmp_path: Path) -> None:
    directories = [tmp_path / f"b{number}" for number in range(3)]
    for directory in directories:
        directory.mkdir()
    ours, theirs = Random(1), Random(1)
    async with Graph(Memory("one")) as single:
        plain = PathFops(single, single.top)
        for _ in range(2):
            bricks = [Posix(directory.name, directory=str(directory)) for directory in directories]
            async with Graph(Distribute("dht", bricks)) as graph:
                spread = PathFops(graph, graph.top)
                for number in range(80):
                    assert await random_change(ours, spread, number) == await random_change(theirs, plain, number), (
                        number
                    )
                assert await spread.tree() == await plain.tree()
