"""A database that was used on each of two served replicas. Tests and planted bugs share it."""

from contextlib import asynccontextmanager

import anyio

from tests.support.simulation.clock_scenarios import skewed_servers
from volgraph.testing.in_place import write_in_place

VERSIONS = [{"db": b"old", "db-wal": b"log of the first"}, {"db": b"checkpoint of the second"}]


@asynccontextmanager
async def diverged_database(nested=False):
    """Yield a function that opens a client of two servers, or of two mirrors of servers, which hold `VERSIONS`."""
    sides = [("s0", "s1"), ("s2", "s3")] if nested else [("s0",), ("s1",)]
    async with skewed_servers(*[0] * (4 if nested else 2)) as connect:
        async with connect(nested=nested) as vol:
            await vol.write_bytes("/db", b"old")
        for name, version, offline in zip(("db-wal", "db"), VERSIONS, reversed(sides), strict=True):
            async with connect(name, nested, offline) as vol:
                await write_in_place(vol, f"/{name}", version[name])
            await anyio.sleep(1)
        yield connect


async def contents(vol):
    return {name: await vol.read_bytes(f"/{name}") for name in await vol.listdir("/")}
