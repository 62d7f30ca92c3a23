"""A lease by `put`, in async workers that take turns at a device. The file holds its owner and its expiry time."""

import asyncio
import json
import time
from contextlib import suppress
from itertools import pairwise

from . import supervise

LEASE_SECONDS = 10
TURN_SECONDS = 4
TURNS = 3


def record(owner, expires):
    return json.dumps({"owner": owner, "expires": expires}).encode()


async def acquire(vol, owner):
    """Wait for the lease. Return its version and its expiry time."""
    while True:
        with suppress(OSError):  # includes a conflict; if the put has happened after all, the lease expires
            async with vol.open("/lease") as file:
                lease = json.loads(await file.read())
            if lease["expires"] <= time.time():
                expires = time.time() + LEASE_SECONDS
                return await claim(vol, record(owner, expires), file.version), expires
        await asyncio.sleep(1)


async def claim(vol, lease, version):
    return await vol.put("/lease", lease, if_version=version)


async def claim_unconditionally(vol, lease, version):
    """The bug: another worker may have found the lease free too."""
    return await vol.put("/lease", lease)


async def release(vol, version):
    await vol.put("/lease", record(None, 0), if_version=version)


async def release_unconditionally(vol, version):
    """A rarer bug: the lease may have expired, and belong to another worker."""
    await vol.put("/lease", record(None, 0))


async def take_turns(vol, owner, turns):
    """Use the device `TURNS` times. `turns` is the device's own log."""
    while sum(user == owner for _, user in turns) < TURNS:
        version, expires = await acquire(vol, owner)
        if time.time() + TURN_SECONDS < expires:
            turns.append((time.time(), owner))
            await asyncio.sleep(TURN_SECONDS)
        with suppress(OSError):  # it expires anyway
            await release(vol, version)
        await asyncio.sleep(1)


async def scenario(cluster):
    one, two = cluster.volumes
    turns = []
    await one.put("/lease", record(None, 0))

    async with cluster.faults():
        await asyncio.gather(
            supervise(cluster, take_turns, one, "one", turns), supervise(cluster, take_turns, two, "two", turns)
        )

    for (start, first), (following, second) in pairwise(turns):
        assert following >= start + TURN_SECONDS, f"{first} and {second} held the lease together"
