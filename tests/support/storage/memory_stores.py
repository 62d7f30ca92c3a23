"""The disks of bricks in memory: opened, and copied."""

import pickle
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TypeVar

from volgraph.graph import Graph
from volgraph.testing.conformance.harness import FopBench
from volgraph.translators.storage.memory import Memory, MemoryStore

T = TypeVar("T")


def copied(stores: T) -> T:
    """As `copy.deepcopy`, in a third of the time."""
    copies: T = pickle.loads(pickle.dumps(stores))
    return copies


@asynccontextmanager
async def opened(store: MemoryStore) -> AsyncIterator[tuple[Memory, FopBench]]:
    memory = Memory("brick", store=store)
    async with Graph(memory):
        yield memory, FopBench(memory)
