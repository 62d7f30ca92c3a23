"""Read and write the journal of missed changes on each kind of brick."""

import itertools
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import attrs

from tests.support.protocol.wired import wired
from tests.support.storage.bricks import MODES
from volgraph.graph import ROOT_LOC, Call, Gfid, Graph, Loc, Translator, XattropKind
from volgraph.graph.xdata import MISSED_KEY
from volgraph.testing.conformance.harness import FopBench
from volgraph.translators import Memory, Posix, Unify
from volgraph.translators.common.missed_changes import (
    MissedChange,
    PreImage,
    pack,
    page_of,
    part_of,
    replica_tag,
    unpack,
)
from volgraph.translators.storage.memory import MemoryStore

KINDS = ["memory", *MODES, "served", "unify"]
KEY_B, KEY_C = "trusted.afr.mirror-b", "trusted.afr.mirror-c"
B, C = replica_tag(KEY_B), replica_tag(KEY_C)
"""The tags of the replicas that miss changes. B sorts first in a journal."""
UP, DOWN, ZERO = b"\0\0\0\1" + bytes(8), b"\xff\xff\xff\xff" + bytes(8), bytes(12)
OLD, NEW = PreImage(Gfid(b"o" * 16), 5, 7_000_000), PreImage(Gfid(b"n" * 16), 6, 8_000_000)


@attrs.define(eq=False)
class Disk:
    """The storage of one kind of brick, which persists across restarts."""

    kind: str
    directory: Path
    stores: list[MemoryStore] = attrs.field(factory=lambda: [MemoryStore() for _ in range(3)])

    def node(self) -> Translator:
        if self.kind in MODES:
            return Posix("brick", directory=str(self.directory), metadata=self.kind)
        first, second, names = (Memory(f"brick{at}", store=store) for at, store in enumerate(self.stores))
        if self.kind == "unify":
            return Unify("all", [first, second], namespace=names)
        return wired(first) if self.kind == "served" else first

    @asynccontextmanager
    async def brick(self) -> AsyncIterator[JournalBench]:
        node = self.node()
        async with Graph(node) as graph:
            assert await graph.up(10)
            yield JournalBench(node)


class JournalBench(FopBench):
    """A brick, with the calls that afr uses for its journal."""

    async def count(self, gfid: Gfid, values: Mapping[str, bytes], *missed: MissedChange, uid: int = 0) -> None:
        call = Call(uid=uid, xdata={MISSED_KEY: pack(missed)} if missed else None)
        await self.top.xattrop(call, Loc(gfid), XattropKind.ADD_ARRAY, values)

    async def pages(self, gfid: Gfid) -> list[bytes]:
        pages: list[bytes] = []
        last = None
        while True:
            call = Call(xdata={MISSED_KEY: page_of(gfid, last)})
            page = (await self.top.getxattr(call, ROOT_LOC, MISSED_KEY)).values[MISSED_KEY]
            if not page:
                return pages
            pages.append(page)
            *_, last = unpack(page)

    async def record(self, gfid: Gfid) -> list[MissedChange]:
        return [entry for page in await self.pages(gfid) for entry in unpack(page)]

    async def forget(self, gfid: Gfid, *replica: str) -> int:
        """Remove journal entries, and return the number of calls that this took."""
        for calls in itertools.count(1):
            with suppress(BlockingIOError):  # some entries are left
                await self.top.removexattr(Call(xdata={MISSED_KEY: part_of(gfid, *replica)}), ROOT_LOC, MISSED_KEY)
                return calls
        raise AssertionError
