"""Check that the inode caches of a brick and a Volume use bounded memory.

The disk is synthetic: its files take no memory, so all growth is volgraph's. Each curve measures the resident memory of
a separate process.
"""

import ctypes
import gc
import json
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

import anyio
import attrs

import volgraph
from benchmarks.measure import Scale
from benchmarks.tables import Row, Table
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Graph, Loc, Seams
from volgraph.graph.runtime.seams import Pool
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators import Posix

ROOT = Path(__file__).parents[1]
GROWTH_MAX = 8 << 20
"""The maximum growth in bytes over the second half of a curve."""
LISTING_BYTES = 1 << 17
NAME_FORMAT = b"%08x"
_GFID_PREFIX = bytes.fromhex("feedfeedfeed4eed8eed") + bytes(2)
_HANDLE_DIRECTORY = b"fe/ed/"


@attrs.define(eq=False)
class SyntheticDisk(Disk):
    """The real disk plus `count` synthetic files in the brick root. Names, handles and gfids derive from an index."""

    count: int = 0
    template: os.stat_result = attrs.field(factory=lambda: os.stat("/"))

    def stat(self, name: Any, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> os.stat_result:
        name = os.fsencode(name)
        if name.startswith(_HANDLE_DIRECTORY):
            return self._stat_of(int(name[-8:], 16))
        if len(name) == 8 and name.startswith(b"000"):
            return self._stat_of(int(name, 16))
        return os.stat(name, dir_fd=dir_fd, follow_symlinks=follow_symlinks)

    def getxattr(self, path: Any, attribute: Any, *, follow_symlinks: bool = True) -> bytes:
        number = path[-8:] if isinstance(path, bytes) else b""
        if number.startswith(b"000") and attribute == "trusted.gfid":
            return gfid_of(int(number, 16))
        return os.getxattr(path, attribute, follow_symlinks=follow_symlinks)

    def scandir(self, fd: int) -> AbstractContextManager[Iterator[os.DirEntry[str]]]:
        @contextmanager
        def entries() -> Iterator[Iterator[Any]]:
            yield (SyntheticEntry((NAME_FORMAT % number).decode()) for number in range(self.count))

        return cast(AbstractContextManager[Iterator["os.DirEntry[str]"]], entries())

    def _stat_of(self, number: int) -> os.stat_result:
        return os.stat_result(
            (*self.template[:1], 1 << 40 | number, self.template.st_dev, 2, *self.template[4:]), TIMES
        )


TIMES = {"st_atime_ns": 1, "st_mtime_ns": 1, "st_ctime_ns": 1, "st_blksize": 4096, "st_blocks": 8, "st_rdev": 0}


@attrs.define
class SyntheticEntry:
    name: str

    def is_file(self, *, follow_symlinks: bool) -> bool:
        return True


def gfid_of(number: int) -> Gfid:
    return Gfid(_GFID_PREFIX + number.to_bytes(4, "big"))


# --- the curves ------------------------------------------------------------------------------------------------------


async def by_name(graph: Graph, first: int, end: int) -> None:
    call = Call(client="benchmark")
    for number in range(first, end):
        await graph.top.lookup(call, Loc(parent=ROOT_GFID, name=NAME_FORMAT % number))


async def by_gfid(graph: Graph, first: int, end: int) -> None:
    call = Call(client="benchmark")
    for number in range(first, end):
        await graph.top.stat(call, Loc(gfid_of(number)))


async def by_listing(graph: Graph, first: int, end: int) -> None:
    """Grow the directory to `end` files, and list all of it."""
    disk = graph.seams.blocking.disk
    assert isinstance(disk, SyntheticDisk)
    disk.count = end
    call, fd, offset = Call(client="benchmark"), Fd(ROOT_GFID, is_dir=True), 0
    await graph.top.opendir(call, Loc(ROOT_GFID), fd)
    while True:
        page = await graph.top.readdirp(call, fd, LISTING_BYTES, offset)
        if page.end:
            break
        offset = page.entries[-1].offset
    graph.top.release(fd)


type Access = Callable[[Any, int, int], Awaitable[None]]


async def by_path(vol: volgraph.Volume, first: int, end: int) -> None:
    for number in range(first, end):
        await vol.stat("/" + (NAME_FORMAT % number).decode())


CURVES: dict[str, Access] = {"lookup": by_name, "stat": by_gfid, "readdirp": by_listing, "Volume.stat": by_path}


@asynccontextmanager
async def synthetic_target(workdir: str, access: Access) -> AsyncIterator[Any]:
    """Yield the target of `access`: a one-brick graph, or a volume over it."""
    probe = Path(workdir, "like-this")
    probe.touch()
    pool = Pool()
    pool.disk = SyntheticDisk(template=probe.lstat())
    brick, seams = Posix("brick", directory=workdir), Seams(blocking=pool)
    if access is by_path:
        async with volgraph.open(brick, seams=seams) as vol:
            yield vol
    else:
        async with Graph(brick, seams) as graph:
            yield graph


async def curve(name: str, sizes: list[int]) -> list[int]:
    """Return the growth of resident memory, in bytes, after accessing each number of inodes."""
    results, first, access = [], 0, CURVES[name]
    with TemporaryDirectory(prefix="volgraph-bench-") as workdir:
        async with synthetic_target(workdir, access) as target:
            await access(target, 0, 1000)
            start = resident_bytes()
            for size in sizes:
                await access(target, first, size)
                first = size
                results.append(resident_bytes() - start)
    return results


def resident_bytes() -> int:
    """Return the resident memory in bytes, after the C library has released its freed memory."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


async def inodes(scale: Scale) -> Table:
    sizes = list(scale.inodes)
    rows = []
    for name in CURVES:
        command = [sys.executable, "-m", "benchmarks.inodes", name, *map(str, sizes)]
        child = await anyio.run_process(command, cwd=ROOT, stderr=None)
        results = json.loads(child.stdout)
        rows.append(as_row(name, sizes, results))
    return Table("inodes", "growth of resident memory, by the number of inodes accessed", "wall", rows)


def as_row(name: str, sizes: list[int], results: list[int]) -> Row:
    figure = "  ".join(f"{size:,}: {growth / (1 << 20):.1f} MiB" for size, growth in zip(sizes, results, strict=True))
    grown = results[-1] - results[len(results) // 2 - 1]
    met = grown <= GROWTH_MAX
    return Row(name, figure=figure, bound=f"second half <= {GROWTH_MAX >> 20} MiB", met=met)


if __name__ == "__main__":
    print(json.dumps(anyio.run(curve, sys.argv[1], [int(size) for size in sys.argv[2:]])))
