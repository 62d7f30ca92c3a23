"""Open and copy the stores of memory bricks."""

import pickle
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from volgraph.graph import Graph
from volgraph.testing.conformance.harness import FopBench
from volgraph.translators.storage.memory import Memory, MemoryStore


def copied[T](stores: T) -> T:
    """Like `copy.deepcopy`, but three times as fast."""
    copies: T = pickle.loads(pickle.dumps(stores))
    return copies


def write_back(stores: list[MemoryStore]) -> None:
    """Make everything on the stores durable."""
    for store in stores:
        for _, inode in store.walk():
            inode.pin()


@asynccontextmanager
async def opened(store: MemoryStore) -> AsyncIterator[tuple[Memory, FopBench]]:
    memory = Memory("brick", store=store)
    async with Graph(memory):
        yield memory, FopBench(memory)
