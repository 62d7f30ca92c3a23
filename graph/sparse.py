"""Copy file contents so that holes stay holes, in a time that depends on the data and not on the apparent size.

`copy_sparse` copies between two files. `SparseReader` and `write_sparse` serve where the other side is a stream.
A file without zeros costs no fop beyond its reads and writes.
"""

import errno
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import groupby

from .graph import children_first
from .in_full import read_in_full, write_in_full
from .runtime.concurrency import CONCURRENCY, Budget, open_window, run_concurrently
from .translator import Translator
from .types import SEEK_DATA, Buffer, Call, Fd

PIECE_BYTES = 1 << 20
"""The largest read or write."""
PAGE_BYTES = 4096
"""The smallest hole."""
ZERO_PAGE = bytes(PAGE_BYTES)
CANNOT_SEEK = (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL)


async def next_data(files: Iterable[tuple[Translator, Call, Fd]], offset: int, limit: int) -> int:
    """Advance `offset` over what all `files` report as a hole, but not beyond `limit`."""
    for node, call, fd in files:
        if limit <= offset:
            break
        try:
            limit = min(limit, (await node.seek(call, fd, offset, SEEK_DATA)).offset)
        except OSError as error:
            if error.errno in CANNOT_SEEK:
                return offset
            if error.errno != errno.ENXIO:
                raise
    return max(offset, limit)


def _has_server(node: Translator) -> bool:
    return any(below.remote for below in children_first(node))


class SparseReader:
    """An async iterator of `(offset, data)` over a file from `offset` up to `size`. The gaps are holes.

    The last byte is always read, because `seek` does not distinguish a final hole from a truncation. So after the
    iteration, `offset` equals `size` unless the file is shorter.

    From a server, pieces are read ahead concurrently, within a `Budget`. A step that has failed may be repeated.
    """

    def __init__(self, node: Translator, call: Call, fd: Fd, size: int, offset: int = 0) -> None:
        self._file, self._size = (node, call, fd), size
        self._may_be_in_hole = False
        self._ahead: deque[tuple[int, bytes]] = deque()
        self._budget = Budget()
        self.offset = offset
        """The end of the last piece."""

    def __aiter__(self) -> SparseReader:
        return self

    async def __anext__(self) -> tuple[int, bytes]:
        if not self._ahead and self.offset < self._size:
            await self._read_ahead()
        if not self._ahead:
            raise StopAsyncIteration
        start, data = self._ahead.popleft()
        self.offset, self._may_be_in_hole = start + len(data), data.endswith(ZERO_PAGE)
        return start, data

    async def _read_ahead(self) -> None:
        start, length, pieces = self.offset, PIECE_BYTES, dict[int, bytes]()
        if self._may_be_in_hole:
            start = await next_data([self._file], start, self._size - 1)
        elif start and _has_server(self._file[0]):  # the first piece shows whether the file begins with a hole
            length = self._budget.max_bytes() // PIECE_BYTES * PIECE_BYTES

        async def read(offset: int) -> None:
            pieces[offset] = bytes(await read_in_full(*self._file, min(PIECE_BYTES, self._size - offset), offset))

        await run_concurrently(read, range(start, min(start + length, self._size), PIECE_BYTES))
        while data := pieces.get(start):  # a short read ends the sequence
            self._ahead.append((start, data))
            self._budget.record(len(data))
            start += len(data)


async def write_sparse(node: Translator, call: Call, fd: Fd, data: Buffer, offset: int, old: bytes = b"") -> int:
    """Write the pages of `data` that differ from `old`, the range's present contents, which default to zeros.

    Return the number of bytes written. The caller sets the size of the file, since it may end in a hole.
    """
    written = 0
    for at in range(0, len(data), PIECE_BYTES):
        piece = bytes(data[at : at + PIECE_BYTES])
        present = old[at : at + len(piece)].ljust(len(piece), b"\0")
        for run in _differing_runs(piece, present, offset + at):
            await write_in_full(node, call, fd, piece[run], offset + at + run.start)
            written += min(run.stop, len(piece)) - run.start
    return written


def _differing_runs(new: bytes, old: bytes, offset: int) -> list[slice]:
    """Return the runs of pages that differ. Pages are aligned in the file, where both buffers start at `offset`."""
    if new == old:
        return []
    pages = (slice(max(at, 0), at + PAGE_BYTES) for at in range(-(offset % PAGE_BYTES), len(new), PAGE_BYTES))
    runs = (list(run) for differs, run in groupby(pages, lambda page: new[page] != old[page]) if differs)
    return [slice(run[0].start, run[-1].stop) for run in runs]


async def for_each_piece(
    files: Sequence[tuple[Translator, Call, Fd]],
    size: int,
    work: Callable[[int, int], Awaitable[bool]],
    nodes: Iterable[Translator],
    progress: Callable[[int], object] = lambda length: None,
) -> None:
    """Call `work` with the offset and length of each piece up to `size`. It returns whether a hole may follow.

    What all `files` then report as a hole is skipped, except for the last byte, which reveals a truncation. Elsewhere
    the pieces overlap if one of the `nodes` involves a server. `progress` receives each step's length, including holes.
    """
    overlaps = size > PIECE_BYTES and any(map(_has_server, nodes))
    offset, may_be_in_hole, budget = 0, False, Budget()

    async def step(start: int, length: int, skipped: int) -> None:
        nonlocal may_be_in_hole
        may_be_in_hole = await work(start, length)
        budget.record(0 if may_be_in_hole else length)  # zeros are not sent
        progress(skipped + length)

    async with open_window(CONCURRENCY if overlaps else 1) as window:
        while offset < size:
            start = await next_data(files, offset, size - 1) if may_be_in_hole else offset
            length = min(PIECE_BYTES, size - start)
            window.max_bytes = budget.max_bytes()
            await window.start(partial(step, start, length, start - offset), length)
            await window.wait_until(lambda: not may_be_in_hole)
            offset = start + length


async def copy_sparse(
    source: Translator,
    target: Translator,
    call: Call,
    source_fd: Fd,
    target_fd: Fd,
    size: int,
    progress: Callable[[int], object] = lambda length: None,
) -> bool:
    """Copy `size` bytes to an empty file. Return False if the source is shorter; the rest of the copy is then zeros.

    The target has its full size from the start, so it must stay hidden until this returns. `progress` receives the
    length of each step, including holes.
    """
    is_whole = True

    async def copy_piece(offset: int, length: int) -> bool:
        nonlocal is_whole
        data = b""
        while len(data) < length:  # a child may report the end of the file too early
            more = await read_in_full(source, call, source_fd, length - len(data), offset + len(data))
            if not more:
                break
            data += more
        is_whole &= len(data) == length
        await write_sparse(target, call, target_fd, data, offset)
        return len(data) < length or data.endswith(ZERO_PAGE)

    await target.ftruncate(call, target_fd, size)
    await for_each_piece([(source, call, source_fd)], size, copy_piece, (source, target), progress)
    return is_whole
