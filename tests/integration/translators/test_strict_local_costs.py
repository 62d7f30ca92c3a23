"""A strict mirror on local directories: Python calls per read and change, and syncs per `put`."""

import asyncio
import os
from collections import Counter
from contextlib import asynccontextmanager

import pytest

import volgraph
from tests.support.rules import blame_mirror
from tests.support.simulation.steady import counting_shortcuts, python_calls
from volgraph.testing import simulated
from volgraph.translators import Afr, Posix

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

BLOCK, CALLS, DEEP = b"x" * 4096, 32, "/srv/app/data"


@asynccontextmanager
async def mirror(directory, build=Afr.recommended):
    """Yield a volume on three directories, and the list of the paths that its bricks sync."""
    for name in "abc":
        (directory / name).mkdir(parents=True, exist_ok=True)
    seams, synced = simulated(0), []
    disk = seams.blocking.disk
    disk.fsync = disk.fdatasync = disk.syncfs = lambda fd: synced.append(os.readlink(f"/proc/self/fd/{fd}"))
    bricks = [Posix(name, directory=directory / name) for name in "abc"]
    async with volgraph.open(build("mirror", bricks), seams=seams) as vol:
        if not await vol.exists(DEEP):
            await vol.makedirs(DEEP)
            for number in range(CALLS):
                await vol.put(f"{DEEP}/{number}", BLOCK)
        synced.clear()
        yield vol, synced


async def calls_of(directory, build, operation):
    """Return the Python calls of an operation on files that this process has seen before."""
    async with mirror(directory, build) as (vol, _), vol.open(f"{DEEP}/0") as file:
        for _ in range(3):
            await asyncio.sleep(3)
            with python_calls() as counts:
                for number in range(CALLS):
                    await operation(vol, file, f"{DEEP}/{number}")
    return counts["call"] / CALLS


READS = {
    "stat": (lambda vol, file, path: vol.stat(path), 2),
    "read_bytes": (lambda vol, file, path: vol.read_bytes(path), 2),
    "pread": (lambda vol, file, path: file.pread(len(BLOCK), 0), 3),
}


@pytest.mark.parametrize("name", READS)
async def test_read_costs_about_as_much_as_under_the_blame_rules(tmp_path, name):
    operation, factor = READS[name]
    for owner in ("the one that created the files", "the next one"):
        strict = await calls_of(tmp_path / "strict", Afr.recommended, operation)
        assert strict <= factor * await calls_of(tmp_path / "blame", blame_mirror, operation), owner


async def test_first_read_of_a_new_file_checks_no_terms(tmp_path):
    async with mirror(tmp_path) as (vol, _):
        await asyncio.sleep(3)
        for number in range(CALLS):
            await vol.write_bytes(f"{DEEP}/new{number}", BLOCK)
            await asyncio.sleep(0)
        with counting_shortcuts(counts := Counter()):
            for number in range(CALLS):
                assert await vol.read_bytes(f"{DEEP}/new{number}") == BLOCK
    assert counts == {"steady stats": CALLS, "steady reads": CALLS}


@pytest.mark.parametrize(("callers", "syncs_max", "of_directory_max"), [(1, 4.5, 2), (16, 2, 0.75)])
async def test_puts_sync_only_what_has_changed_and_share_their_directory(
    tmp_path, callers, syncs_max, of_directory_max
):
    async def caller(first):
        for number in range(first, CALLS, callers):
            await vol.put(f"{DEEP}/{number}", b"new")

    async with mirror(tmp_path) as (vol, synced):
        await asyncio.gather(*map(caller, range(callers)))
        on_a = [path for path in synced if path.startswith(f"{tmp_path}/a/")]
    assert 1 < len(on_a) / CALLS <= syncs_max
    assert 0 < sum(path.endswith(DEEP) for path in on_a) / CALLS <= of_directory_max


async def write_and_sync(vol, file, path):
    await file.write(b"line")
    await file.fsync()


async def chmod_and_release(vol, file, path):
    await vol.chmod(path, 0o600)
    await vol.graph.top.eager_locks.close_all()


@pytest.mark.parametrize(
    ("operation", "calls_max"),
    [(chmod_and_release, 1400), (lambda vol, file, path: file.write(b"line"), 265), (write_and_sync, 620)],
    ids=["chmod", "write", "write and fsync"],
)
async def test_change_makes_few_python_calls(tmp_path, operation, calls_max):
    async with mirror(tmp_path) as (vol, synced), vol.open(f"{DEEP}/0", "r+b") as file:
        await asyncio.sleep(3)
        synced.clear()
        with python_calls() as counts:
            for number in range(CALLS):
                await operation(vol, file, f"{DEEP}/{number}")
        syncs = len(synced) / 3 / CALLS
    assert 0 <= syncs - (operation is write_and_sync) < 0.2, "the files share the syncs of their marks"
    assert counts["call"] / CALLS <= calls_max


async def test_makedirs_costs_the_same_for_each_level(tmp_path):
    calls = {}
    async with mirror(tmp_path) as (vol, _):
        for depth in (4, 40):
            with python_calls() as counts:
                await vol.makedirs(f"/{depth}" * depth)
            calls[depth] = counts["call"] / depth
        assert await vol.listdir("/40" * 39) == ["40"]
    assert calls[40] < 1.3 * calls[4]
