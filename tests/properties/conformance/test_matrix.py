"""Every order of the built-in translators behaves like a plain directory, or is reported as misplaced.

Together, CI and `make nightly` run the triples that have failed before, and each pair alone or within one of them.
`make soak` runs all.
"""

import itertools
from random import Random

import anyio
import pytest

from tests.support.cases import soak_except
from tests.support.stack_matrix import CLUSTERS, FILE_BYTES, KINDS, Model, Stack, assert_heals
from volgraph.graph import misplaced_nodes
from volgraph.graph.admin import Following, find_all
from volgraph.graph.status import Code

pytestmark = pytest.mark.anyio

PAIRS, TRIPLES = (["/".join(kinds) for kinds in itertools.product(KINDS, repeat=depth)] for depth in (2, 3))
REGRESSIONS = [
    "afr/unify/read-ahead",
    "trash/distribute/afr",
    "afr/server/unify",
    "afr/cipher/unify",
    "afr/server/shard",
    "shard/distribute/afr",
]
WITHIN_REGRESSIONS = {
    "afr/unify",
    "afr/server",
    "afr/cipher",
    "distribute/afr",
    "trash/afr",
    "shard/afr",
    "afr/read-ahead",
}
NIGHTLY = [pair for pair in PAIRS if pair not in WITHIN_REGRESSIONS] + REGRESSIONS
LAYOUTS = ("unify", "distribute", "shard", "cipher")
"""The translators that change where or how the data is stored."""
IN_CI = [
    *map("/".join, itertools.product((*LAYOUTS, "trash"), LAYOUTS)),
    *("follow/cipher", "write-behind/server", "read-ahead/shard", "server/trash"),
    *("afr/trash", "afr/follow", "afr/server/shard"),  # misplaced
    "trash/trash",  # a restore once left out the files of a removed directory
    "afr/cipher/unify",
]

MISPLACED_BELOW = {
    "afr": {"distribute", "shard", "trash", "follow"},
    "unify": {"trash", "follow"},
    "distribute": {"distribute", "trash", "follow"},
    "shard": {"shard", "trash", "follow"},
    "cipher": {"cipher"},
}
"""The expected reports, so that a declaration cannot exempt further stacks unnoticed."""


@pytest.mark.parametrize("order", soak_except(PAIRS + TRIPLES, ci=IN_CI, nightly=NIGHTLY))
async def test_translator_stack_works_or_is_reported_as_misplaced(order, tmp_path):
    stack = Stack(order, tmp_path)
    pairs = itertools.combinations(stack.kinds, 2)
    with anyio.fail_after(300):
        if any(lower in MISPLACED_BELOW.get(upper, ()) for upper, lower in pairs):
            await check_reported(stack)
            return
        model = Model(stack, Random(order))
        await check_operations(model)
        if "afr" in stack.kinds:
            await check_mirror_outages(model)
            await check_disk_replacement(model)
        elif set(CLUSTERS) & set(stack.kinds):
            await check_pool_outage(model)
        if "trash" in stack.kinds:
            await check_trash_restore(stack)
        if "follow" in stack.kinds:
            await check_offsite_restore(stack)


async def check_reported(stack):
    async with stack.opened() as vol:
        health = await vol.health()
        reported = {finding.message for finding in health.findings if finding.code == Code.MISPLACED}
        assert health.verdict == "degraded"
        assert reported
        assert reported == {problem.message for problem in misplaced_nodes(vol.graph.top)}


async def check_operations(model):
    for verify in (False, True):
        async with model.opened() as vol:
            await model.change()
            await assert_heals(vol, verify)


async def check_mirror_outages(model):
    """Each outage also shows that the heal after the previous one was complete."""
    stack = model.stack
    for disks in (stack.replica(0), stack.replica(1), stack.replica(0)[:1]):
        with stack.offline(disks):
            async with model.opened() as vol:
                await model.change()
                assert (await vol.health()).verdict == "degraded"
        async with model.opened() as vol:
            await assert_heals(vol)


async def check_disk_replacement(model):
    stack = model.stack
    stack.erase(stack.replica(0)[:1])
    async with stack.opened() as vol:
        for each in stack.volumes:
            remedies = [remedy for finding in (await each.health()).findings for remedy in finding.remedies]
            if commands := [remedy.argv for remedy in remedies if "accept" in remedy.argv and not remedy.host]:
                await each.heal(accept=commands[0][-1])
        await assert_heals(vol)
    with stack.offline(stack.replica(1)):
        async with model.opened():
            pass


async def check_pool_outage(model):
    stack = model.stack
    with stack.offline(stack.disks[:1]):
        async with stack.opened() as vol:
            assert (await vol.health()).verdict == "degraded"
    async with model.opened() as vol:
        await assert_heals(vol)


async def write_project(vol, directory):
    """Create a small tree, and return the contents of its files by path."""
    files = {f"{directory}/large": Random(0).randbytes(FILE_BYTES), f"{directory}/sub/small": b"text"}
    await vol.makedirs(f"{directory}/sub")
    for path, data in files.items():
        await vol.write_bytes(path, data)
    return files


async def check_trash_restore(stack):
    async with stack.opened() as vol:
        files = await write_project(vol, "/trashed")
    async with stack.opened() as vol:
        await vol.write_bytes("/trashed/large", b"overwritten")
        await vol.unlink("/trashed/sub/small")
        await vol.rmdir("/trashed/sub")
    async with stack.opened() as vol:
        await vol.restore_trash("/trashed/large")
        await vol.restore_trash("/trashed/sub")
        assert [path for path, data in files.items() if await vol.read_bytes(path) != data] == []


async def check_offsite_restore(stack):
    async with stack.opened() as vol:
        await write_project(vol, "/copied")
        await assert_heals(vol)
        before = await regular_files(vol, b"/")
    stack.erase(stack.disks)
    async with stack.opened():
        followers = [(each, node) for each in stack.volumes for node in find_all(each.graph.nodes, Following)]
        vol, node = followers[0]
        assert not (await vol.admin.restore(source=node.name)).missed
    async with stack.opened() as vol:
        assert await regular_files(vol, b"/") == before


async def regular_files(vol, directory):
    """Return a hash of each regular file below a directory, by path."""
    found = {}
    async for entry in vol.scandir(directory):
        if entry.is_dir():
            found |= await regular_files(vol, entry.path)
        elif entry.is_file():
            found[entry.path] = hash(await vol.read_bytes(entry.path))
    return found
