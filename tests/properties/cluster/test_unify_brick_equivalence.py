"""Unify behaves like a single brick. With children offline, a call may instead fail with ENOTCONN and no effect."""

import errno
import os
from random import Random

import anyio
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.cluster.path_fops import PathFops
from tests.support.cluster.unify_bench import Bench, RemoteFaultyBrick, error_of, placement_violations, unified
from tests.support.rules import blame_mirror
from volgraph.graph import Graph, Loc
from volgraph.graph.admin import Checkable, find
from volgraph.translators import Afr, Distribute, Shard, Unify
from volgraph.translators.storage.memory import Memory

NAMES = ("a", "b", "c", "a/x", "a/y", "b/x", "a/x/z")
paths = st.sampled_from(NAMES)
one_path = st.sampled_from(("create", "open or create", "mkdir", "unlink", "rmdir", "mkfifo", "read", "find", "list"))
operations = st.one_of(
    st.tuples(one_path, paths),
    st.tuples(st.sampled_from(("rename", "link")), paths, paths),
    st.tuples(st.just("write"), paths, st.binary(max_size=3)),
    st.tuples(st.just("symlink"), paths),
    st.tuples(st.just("chmod"), paths, st.sampled_from((0o600, 0o755))),
    st.tuples(st.just("truncate"), paths, st.integers(0, 5)),
)
switches = st.tuples(st.just("turn"), st.integers(0, 3))


async def do(bench: PathFops, what: str, *arguments: object) -> object:
    """Run one operation, and return its result in a comparable form."""
    path = str(arguments[0])
    if what == "create":
        bench.top.release(await bench.create(path))
    elif what == "open or create":
        bench.top.release(await bench.create(path, os.O_RDWR))
    elif what == "find":
        iatt = await bench.find(path)
        return iatt.mode, iatt.nlink, iatt.size if iatt.is_file else None
    elif what == "list":
        return sorted(await bench.entries(path))
    elif what == "symlink":
        await bench.symlink("target", path)
    elif what == "truncate":
        await bench.top.truncate(bench.call, Loc((await bench.find(path)).gfid), int(str(arguments[1])))
    elif what == "read":
        return await bench.read(path)
    else:
        await getattr(bench, what)(*arguments)
    return None


async def outcome(bench: PathFops, *operation: object) -> tuple[object, int | None]:
    found: list[object] = []

    async def attempt() -> None:
        found.append(await do(bench, *operation))  # type: ignore[arg-type]

    code = await error_of(attempt())
    return (found[0] if found else None), code


def toggle(bench: Bench, number: int) -> None:
    child = (*bench.children, bench.namespace)[number]
    child.set_reachable(not child.reachable)


async def compare(history: list[tuple[object, ...]]) -> None:
    reference = Memory("alone")
    async with unified(3) as bench, Graph(reference) as graph:
        alone = PathFops(graph, reference)
        for operation in history:
            if operation[0] == "turn":
                toggle(bench, operation[1])  # type: ignore[arg-type]
                continue
            found = await outcome(bench, *operation)
            if found[1] == errno.ENOTCONN and not all(child.reachable for child in (*bench.children, bench.namespace)):
                continue
            assert found == await outcome(alone, *operation), operation
        for child in (*bench.children, bench.namespace):
            if not child.reachable:
                child.come_up()
        await bench.refresh_members()
        assert await bench.tree() == await alone.tree()
        assert placement_violations(bench.disks) == []


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@given(history=st.lists(operations, max_size=30))
def test_unify_matches_single_brick(backend: str, history: list[tuple[object, ...]]) -> None:
    anyio.run(compare, history, backend=backend)


@given(history=st.lists(st.one_of(operations, operations, operations, switches), max_size=40))
def test_unify_matches_single_brick_or_gives_enotconn_during_outages(history: list[tuple[object, ...]]) -> None:
    anyio.run(compare, history)


MEMBERS = {
    "blame mirror": lambda name: blame_mirror(name, [Memory(name + each) for each in "ab"]),
    "recommended mirror": lambda name: Afr.recommended(name, [Memory(name + each) for each in "abc"]),
    "distribute": lambda name: Distribute(name, [Memory(name + each) for each in "abc"]),
    "shard": lambda name: Shard(name, [Memory(name + "a")]),
    "unify": lambda name: Unify(name, [Memory(name + each) for each in "ab"], namespace=Memory(name + "n")),
}


@pytest.mark.anyio
@pytest.mark.virtual_time
@pytest.mark.parametrize("kind", MEMBERS)
async def test_shared_pool_of_clusters_matches_single_brick(kind: str) -> None:
    """The steps of a shared pool carry expected gfids, which a member must not apply to its own entries."""
    names, *children = [RemoteFaultyBrick(f"to-{name}", [MEMBERS[kind](name)]) for name in "nxy"]
    top, reference, rng = Unify("pool", children, namespace=names, scheduler="rr"), Memory("alone"), Random(0)
    async with Graph(top) as graph, Graph(reference) as other:
        await graph.up(10)
        pool, alone = PathFops(graph, top), PathFops(other, reference)
        for number in range(600):
            verb = rng.choice(("write", "mkdir", "unlink", "rmdir", "rename", "rename", "link"))
            old, new = rng.sample(NAMES, 2)
            operation = (verb, old, *{"write": [b"%d" % number], "rename": [new], "link": [new]}.get(verb, ()))
            errors = [(await outcome(each, *operation))[1] for each in (pool, alone)]
            assert all(errors) or not any(errors), operation  # of two reasons to refuse, either may be given
        assert await pool.tree() == await alone.tree()
        assert [each for each in await find(top, Checkable).check() if each.needs_attention] == []
