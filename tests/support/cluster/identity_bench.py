"""Mirrors over memory stores that outlive their clients, for tests of replica identities."""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Any

from tests.support.cluster.bench import Bench, FaultyLink, afr_of
from tests.support.rules import blame_mirror
from volgraph.graph import (
    ROOT_GFID,
    Graph,
)
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.mirror.members import Reject
from volgraph.translators.cluster.afr.mirror.superblock import Identity
from volgraph.translators.storage.memory import Memory, MemoryStore

KEY = "trusted.afr.mirror.volgraph-id"
NAMES = ("b0", "b1", "b2")


@asynccontextmanager
async def mirror_of_stores(
    stores: Iterable[MemoryStore], offline: Iterable[int] = (), **options: Any
) -> AsyncIterator[Bench]:
    """Open a new client over existing stores. Some replicas may be offline from the start."""
    options.setdefault("self_heal_daemon", False)
    bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
    links = [FaultyLink(f"b{number}", (brick,), reachable=number not in offline) for number, brick in enumerate(bricks)]
    top = blame_mirror("mirror", links, **options)
    async with Graph(top) as graph:
        yield Bench(graph, top, links, bricks)


def blank_stores(count: int) -> list[MemoryStore]:
    return [MemoryStore() for _ in range(count)]


async def populated_stores(count: int) -> list[MemoryStore]:
    """Return the stores of a mirror that holds the file `d/f`."""
    stores = blank_stores(count)
    async with mirror_of_stores(stores) as bench:
        await bench.mkdir("d")
        await bench.write("d/f", b"precious")
    return stores


def identity(store: MemoryStore, key: str = KEY) -> Identity | None:
    value = store.inodes[ROOT_GFID].xattrs.get(key)
    return Identity.decode(value) if value else None


def rejected(afr: Afr) -> dict[str, Reject]:
    """Map the name of each rejected replica to the reason."""
    return {member.name: member.rejection.reason for member in afr.replicas.members if member.rejection is not None}


async def accept_and_heal(bench: Bench, name: str) -> None:
    """Accept a replica, heal, and assert that all replicas are online and equal."""
    await afr_of(bench).accept(name)
    report = await afr_of(bench).heal(full=True)

    assert report.clean, report
    assert afr_of(bench).replicas.up == set(range(len(bench.bricks)))
    assert bench.images_equal()
    assert not any(bench.pending_counters())
    assert await bench.read("d/f") == b"precious"
