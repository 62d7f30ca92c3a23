"""A read-only fop that fails during a heal may delay the result, but must not change it."""

import errno
import itertools
from contextlib import asynccontextmanager, suppress

import anyio
import pytest

from tests.support.cases import nightly
from tests.support.cluster.bench import Bench, afr_of, mirror
from volgraph.graph import FOPS, FopKind, fail
from volgraph.testing.runtime.network import simulated

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

QUERIES = {"lookup", "open", "opendir"} | {fop for fop, kind in FOPS.items() if kind in (FopKind.READ, FopKind.LIST)}


@asynccontextmanager
async def alone(bench, child):
    """Use one replica while the other is offline."""
    afr_of(bench).outdated.abandon(1 - child)
    with bench.offline(1 - child):
        await anyio.sleep(10)
        yield
        await afr_of(bench).rest()


def brick(bench, child):
    """Return a bench for out-of-band changes."""
    return Bench(bench.graph, bench.bricks[child], [], [])


async def renames_and_removals(bench):
    async with alone(bench, 0):
        await bench.rename("d/f", "e/f")
        await bench.unlink("d/s/g")
        await bench.rmdir("d/s")
        await bench.rename("e", "d/e")


async def removal_in_archived_directory(bench):
    async with alone(bench, 0):
        await bench.rename("d", "archive")
        await bench.mkdir("d")
    async with alone(bench, 1):
        await bench.unlink("d/f")


async def write_in_archived_directory(bench):
    async with alone(bench, 0):
        await bench.rename("d", "archive")
        await bench.mkdir("d")
    async with alone(bench, 1):
        await bench.write("d/f", b"new")


async def rename_cycle(bench):
    async with alone(bench, 0):
        await bench.rename("d", "e/d")
    async with alone(bench, 1):
        await bench.rename("e", "d/e")


async def out_of_band_backup(bench):
    async with alone(bench, 0):
        await brick(bench, 1).rename("d/f", "d/f.old")
        await bench.write("d/f", b"new")


async def out_of_band_directory_move(bench):
    async with alone(bench, 0):
        await brick(bench, 1).rename("d/s", "e/s")
        await bench.write("d/new", b"new")


async def out_of_band_edit(bench):
    await anyio.sleep(10)
    await afr_of(bench).heal(full=True)
    await anyio.sleep(10)
    await brick(bench, 1).write("d/f", b"edit")
    await anyio.sleep(10)


async def out_of_band_private_file(bench):
    async with alone(bench, 0):
        await bench.write("d/s/new", b"new")
        await brick(bench, 1).chmod("d", 0o700)
        await brick(bench, 1).write("d/s/secret", b"secret")


async def outcome(scenario, code=0, failing=-1):
    """Heal while one query fails, and then without faults. Return the result, and the number of queries."""
    async with mirror(seams=simulated(0), quorum_type="none") as bench:
        for directory in ("d", "d/s", "e"):
            await bench.mkdir(directory)
        await bench.write("d/f", b"first")
        await bench.write("d/s/g", b"second")
        await afr_of(bench).rest()
        await scenario(bench)
        afr, numbers, full = afr_of(bench), itertools.count(), scenario is out_of_band_edit
        for link in bench.links:
            link.refuse = lambda fop, args: fail(code, fop) if fop in QUERIES and next(numbers) == failing else None
        with suppress(OSError):
            await afr.heal(full=full)
        count, failing = next(numbers), -1
        is_clean = (await afr.heal(full=full)).clean
        trees = [{path: (item.mode, item.content) for path, item in each.image().items()} for each in bench.bricks]
        return (is_clean, trees), count


SHORT = [out_of_band_backup, out_of_band_private_file]
LONG = [
    renames_and_removals,
    write_in_archived_directory,
    removal_in_archived_directory,
    rename_cycle,
    out_of_band_directory_move,
    out_of_band_edit,
]


@pytest.mark.parametrize("code", [errno.EIO, nightly(errno.ENOTCONN)], ids=errno.errorcode.get)
@pytest.mark.parametrize("scenario", [*SHORT, *(pytest.param(each, marks=pytest.mark.soak) for each in LONG)])
async def test_failed_query_does_not_change_result_of_heal(scenario, code):
    expected, count = await outcome(scenario)
    assert count
    for number in range(count):
        assert (await outcome(scenario, code, number))[0] == expected, f"query {number} of {count} failed"
