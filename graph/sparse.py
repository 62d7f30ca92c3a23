"""Copy file contents so that holes stay holes, in a time that depends on the data and not on the apparent size.

`copy_sparse` copies between two files. Its halves, `SparseReader` and `write_sparse`, serve where the other side is a
stream. A file without zeros costs no fop beyond its reads and writes.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable
from itertools import groupby

from .helpers import read_in_full, write_in_full
from .runtime.tasks import checkpoint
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


class SparseReader:
    """An async iterator of `(offset, data)` over a file from `offset` up to `size`. The gaps are holes.

    The last byte is always read, because `seek` does not distinguish a final hole from a truncation. So after the
    iteration, `offset` equals `size` unless the file is shorter.
    """

    def __init__(self, node: Translator, call: Call, fd: Fd, size: int, offset: int = 0) -> None:
        self._file, self._size = (node, call, fd), size
        self._may_be_in_hole = False
        self.offset = offset
        """The end of the last piece."""

    def __aiter__(self) -> SparseReader:
        return self

    async def __anext__(self) -> tuple[int, bytes]:
        start = self.offset
        if start >= self._size:
            raise StopAsyncIteration
        await checkpoint()  # bricks that never suspend would starve other tasks
        if self._may_be_in_hole:
            start = await next_data([self._file], start, self._size - 1)
        data = bytes(await read_in_full(*self._file, min(PIECE_BYTES, self._size - start), start))
        if not data:
            raise StopAsyncIteration
        self.offset, self._may_be_in_hole = start + len(data), data.endswith(ZERO_PAGE)
        return start, data


async def write_sparse(node: Translator, call: Call, fd: Fd, data: Buffer, offset: int, old: bytes = b"") -> None:
    """Write the pages of `data` that differ from `old`, the range's present contents, which default to zeros.

    The caller sets the size of the file, since it may end in a hole.
    """
    for at in range(0, len(data), PIECE_BYTES):
        piece = bytes(data[at : at + PIECE_BYTES])
        present = old[at : at + len(piece)].ljust(len(piece), b"\0")
        for run in _differing_runs(piece, present, offset + at):
            await write_in_full(node, call, fd, piece[run], offset + at + run.start)


def _differing_runs(new: bytes, old: bytes, offset: int) -> list[slice]:
    """Return the runs of pages that differ. Pages are aligned in the file, where both buffers start at `offset`."""
    if new == old:
        return []
    pages = (slice(max(at, 0), at + PAGE_BYTES) for at in range(-(offset % PAGE_BYTES), len(new), PAGE_BYTES))
    runs = (list(run) for differs, run in groupby(pages, lambda page: new[page] != old[page]) if differs)
    return [slice(run[0].start, run[-1].stop) for run in runs]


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

    `progress` receives the length of each step, including holes.
    """
    await target.ftruncate(call, target_fd, size)
    done = 0
    async for offset, data in SparseReader(source, call, source_fd, size):
        await write_sparse(target, call, target_fd, data, offset)
        progress(offset + len(data) - done)
        done = offset + len(data)
    return done == size
