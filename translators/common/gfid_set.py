"""A set of gfids that takes about 17 bytes for each, where a `set` takes over 100. A heal may have millions."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, MutableSet
from itertools import islice

from volgraph.graph import Gfid
from volgraph.graph.runtime.tasks import checkpoint

GFID_BYTES = 16
CHUNK_BYTES_MAX = 256 * GFID_BYTES
STEP_GFIDS = 4096
"""A few milliseconds of work."""


class GfidSet(MutableSet[Gfid]):
    """Iterates in ascending order, over the members that it had when the iteration began.

    Each chunk has the packed members of one range, in any order. Chunks are immutable, so copies share them.
    """

    __slots__ = ("_chunks", "_length", "_starts")

    def __init__(self, gfids: Iterable[Gfid] = ()) -> None:
        self.clear()
        self.update(gfids)

    def clear(self) -> None:
        self._chunks: list[bytes] = [b""]
        self._starts: list[bytes] = [b""]
        """The lower bound of each chunk's range, in ascending order."""
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def __contains__(self, gfid: object) -> bool:
        return isinstance(gfid, bytes) and len(gfid) == GFID_BYTES and self._locate(gfid)[1] >= 0

    def __iter__(self) -> Iterator[Gfid]:
        chunks = self._chunks[::-1]
        while chunks:
            yield from map(Gfid, _unpacked(chunks.pop()))

    def __repr__(self) -> str:
        return f"GfidSet({[*self]})"

    def add(self, gfid: Gfid) -> None:
        number, offset = self._locate(gfid)
        if offset >= 0:
            return
        self._length += 1
        chunk = self._chunks[number] = self._chunks[number] + gfid
        if len(chunk) > CHUNK_BYTES_MAX:
            members = _unpacked(chunk)
            lower, upper = members[: len(members) // 2], members[len(members) // 2 :]
            self._chunks[number : number + 1] = b"".join(lower), b"".join(upper)
            self._starts.insert(number + 1, upper[0])

    def discard(self, gfid: Gfid) -> None:
        number, offset = self._locate(gfid)
        if offset < 0:
            return
        self._length -= 1
        chunk = self._chunks[number]
        self._chunks[number] = chunk[:offset] + chunk[offset + GFID_BYTES :]
        if not self._chunks[number] and len(self._chunks) > 1:
            del self._chunks[number], self._starts[number]
            self._starts[0] = b""

    def update(self, gfids: Iterable[Gfid]) -> None:
        if isinstance(gfids, GfidSet) and not self:
            self._chunks, self._starts, self._length = [*gfids._chunks], [*gfids._starts], len(gfids)
            return
        for gfid in gfids:
            self.add(gfid)

    def difference_update(self, gfids: Iterable[Gfid]) -> None:
        for gfid in gfids:
            self.discard(gfid)

    def union(self, *others: Iterable[Gfid]) -> GfidSet:
        united = GfidSet(self)
        for other in others:
            united.update(other)
        return united

    def drain(self) -> Iterator[Gfid]:
        """Remove and yield one member at a time, in ascending order, so that the memory is freed on the way."""
        for gfid in self:
            self.discard(gfid)
            yield gfid

    def _locate(self, gfid: bytes) -> tuple[int, int]:
        """Return the number of the chunk whose range has a gfid, and its offset there or -1."""
        number = bisect_right(self._starts, gfid) - 1
        chunk = self._chunks[number]
        offset = chunk.find(gfid)
        while offset > 0 and offset % GFID_BYTES:  # the match spans two members
            offset = chunk.find(gfid, offset + 1)
        return number, offset


async def in_steps(work: Callable[[list[Gfid]], object], gfids: Iterable[Gfid]) -> None:
    """Call `work` with all gfids, in parts between which other tasks run. A healer may share its event loop."""
    left = iter(gfids)
    while part := [*islice(left, STEP_GFIDS)]:
        work(part)
        if len(part) == STEP_GFIDS:
            await checkpoint()


async def selected(gfids: Iterable[Gfid], is_wanted: Callable[[Gfid], bool]) -> GfidSet:
    found = GfidSet()
    await in_steps(lambda part: found.update(filter(is_wanted, part)), gfids)
    return found


def _unpacked(chunk: bytes) -> list[bytes]:
    return sorted([chunk[offset : offset + GFID_BYTES] for offset in range(0, len(chunk), GFID_BYTES)])
