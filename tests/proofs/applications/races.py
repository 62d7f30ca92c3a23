"""Small applications with one narrow race each. The clients start seconds apart, so no ordinary run has the race.

Each function takes the cluster and `is_correct`.
"""

import asyncio
import time
from contextlib import nullcontext, suppress

from volgraph import VersionConflictError


async def staggered(cluster, first, second):
    """Run two blocking functions, the second one three seconds later."""
    one, two = cluster.volumes
    async with cluster.faults():
        await asyncio.gather(
            cluster.blocking(first, one), cluster.blocking(lambda vol: time.sleep(3) or second(vol), two)
        )


async def read_then_put(cluster, is_correct):
    """Async clients increment a counter."""

    async def increment(vol, delay):
        await asyncio.sleep(delay)
        while True:
            async with vol.open("/count") as file:
                count = int(await file.read())
            with suppress(VersionConflictError):
                return await vol.put("/count", b"%d" % (count + 1), if_version=file.version if is_correct else ...)

    await cluster.volumes[0].put("/count", b"0")
    async with cluster.faults():
        await asyncio.gather(*map(increment, cluster.volumes, (0, 3), strict=True))
    assert await cluster.volumes[0].read_bytes("/count") == b"2", "an update was lost"


async def read_then_lock(cluster, is_correct):
    """The bug takes the lock only for the write. Without it, a client waits for the held one."""

    def increment(vol):
        count = int(vol.read_bytes("/count"))
        with vol.open("/lock", "ab") as file, file.lock():
            count = int(vol.read_bytes("/count")) if is_correct else count
            vol.put("/count", b"%d" % (count + 1))

    await cluster.volumes[0].put("/count", b"0")
    await staggered(cluster, increment, increment)
    assert await cluster.volumes[0].read_bytes("/count") == b"2", "an update was lost"


async def list_then_rename(cluster, is_correct):
    """A listed job may be gone when it is claimed."""

    def claim(vol):
        for entry in list(vol.scandir("/todo")):
            with suppress(FileNotFoundError) if is_correct else nullcontext():
                vol.rename(entry.path, f"/{entry.name}")

    await cluster.volumes[0].mkdir("/todo")
    await cluster.volumes[0].put("/todo/job", b"")
    await staggered(cluster, claim, claim)


async def exists_then_create(cluster, is_correct):
    """A lock file, for which clients poll. The race needs two holds: both clients must be past the check."""

    def increment(vol):
        while True:
            with suppress(FileExistsError):
                if not vol.exists("/lock"):
                    vol.open("/lock", "xb" if is_correct else "wb").close()
                    break
            time.sleep(0.01)
        vol.put("/count", b"%d" % (int(vol.read_bytes("/count")) + 1))
        with suppress(FileNotFoundError):
            vol.unlink("/lock")

    await cluster.volumes[0].put("/count", b"0")
    await staggered(cluster, increment, increment)
    assert await cluster.volumes[0].read_bytes("/count") == b"2", "an update was lost"


async def collect_before_commit(cluster, is_correct):
    """With fsspec, a collector removes a blob that is not in the index yet. Usually it is done before the write."""

    def collect(vol):
        fs = cluster.filesystem(vol)
        for blob in fs.ls("/blobs", detail=False):
            if blob.encode() not in fs.cat("/index"):
                fs.rm_file(blob)

    def write(vol):
        fs, changes = cluster.filesystem(vol), [("/blobs/new", b"data"), ("/index", b"/blobs/new")]
        for path, data in reversed(changes) if is_correct else changes:
            fs.pipe(path, data)

    await cluster.volumes[0].mkdir("/blobs")
    await cluster.volumes[0].put("/index", b"")
    await staggered(cluster, collect, write)
    assert await cluster.volumes[0].exists("/blobs/new"), "a blob was lost"


async def total_of_a_queue(cluster, is_correct):
    """The late client usually finds no job, so the first run does not show that the total is shared."""

    def drain(vol):
        for job in vol.listdir("/todo"):
            with suppress(FileNotFoundError):
                vol.rename(f"/todo/{job}", f"/{job}")
                with vol.open("/lock", "ab") as file, file.lock() if is_correct else nullcontext():
                    vol.put("/count", b"%d" % (int(vol.read_bytes("/count")) + 1))

    await cluster.volumes[0].put("/count", b"0")
    for path in ("/todo/a", "/todo/b"):
        await cluster.volumes[0].makedirs(path)
    await staggered(cluster, drain, drain)
    assert await cluster.volumes[0].read_bytes("/count") == b"2", "an update was lost"


RACES = (read_then_put, read_then_lock, list_then_rename, exists_then_create, collect_before_commit, total_of_a_queue)
