"""A client process: `client.py SPEC [LOOP]`. It reads one `Request` per line, and prints the seconds of each.

It also runs with the volgraph of another checkout, so it imports nothing else from the repository.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import Iterator
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

SMALL, LARGE = os.urandom(4096), os.urandom(1 << 20)
FILE_MODES = {"commit": "wb", "write stream": "wb", "read stream": "rb"}
"""The operations on one open file. Their time includes closing it, which waits for GlusterFS's write-behind."""
ON_KEPT_FILE = ("pwrite", "pread", "pwrite and fsync")
"""The operations on a file that the first request creates, and that stays open."""
READS = ("stat", "read", "listdir", "pread")
CALLERS = 16
CALLER = "{caller}"
"""In the path of a put, it stands for the number of the caller."""


class Request(NamedTuple):
    """`path` is that of an open file or a directory. For other operations, each call appends its number."""

    operation: str
    path: str
    calls: int = 1
    callers: int = 1
    target: str = ""
    """The new path of a rename, to which each call appends its number too."""
    size: int = len(SMALL)
    """The bytes of a put."""
    settle: bool = False
    """Whether the time includes the work that volgraph defers: unlocks, and the destruction of removed files."""
    existing: int = 0
    """The number of cold files or directories that it needs at `path`."""

    def put_path(self, number: int) -> str:
        return self.path.replace(CALLER, str(number % self.callers)) + str(number)

    def preparation(self) -> Iterator[Request]:
        """Yield the requests that create its directories and its cold files."""
        for path in (*map(self.put_path, range(self.callers)), self.target or "/"):
            yield Request("makedirs", os.path.dirname(path))
        if self.existing:
            operation = {"put": "put", "rmdir": "mkdir"}.get(self.operation, "write")
            yield Request(operation, self.path, self.existing, CALLERS)


@cache
def contents(size: int) -> bytes:
    return SMALL * (size // len(SMALL))


async def run_volgraph(spec: Path) -> None:
    import volgraph

    async def read(number: int) -> None:
        assert len(await volume.read_bytes(f"{path}{number}")) == len(SMALL)

    async def replace(number: int) -> None:
        await volume.write_bytes(f"{path}{number}.new", SMALL)
        await volume.replace(f"{path}{number}.new", f"{path}{number}")

    async def commit(number: int) -> None:
        await file.write(SMALL)
        await file.fsync()

    async def read_block(number: int) -> None:
        assert len(await file.read(len(LARGE))) == len(LARGE)

    async def pread(number: int) -> None:
        assert len(await file.pread(len(SMALL), number * len(SMALL))) == len(SMALL)

    async def pwrite_and_fsync(number: int) -> None:
        await file.pwrite(SMALL, number * len(SMALL))
        await file.fsync()

    operations = {
        "makedirs": lambda _: volume.makedirs(path, exist_ok=True),
        "listdir": lambda _: volume.listdir(path),
        "write": lambda number: volume.write_bytes(f"{path}{number}", SMALL),
        "stat": lambda number: volume.stat(f"{path}{number}"),
        "chmod": lambda number: volume.chmod(f"{path}{number}", 0o600),
        "rename": lambda number: volume.rename(f"{path}{number}", f"{request.target}{number}"),
        "unlink": lambda number: volume.unlink(f"{path}{number}"),
        "mkdir": lambda number: volume.mkdir(f"{path}{number}"),
        "rmdir": lambda number: volume.rmdir(f"{path}{number}"),
        "put": lambda number: volume.put(request.put_path(number), contents(request.size)),
        "pwrite": lambda number: file.pwrite(SMALL, number * len(SMALL)),
        "pread": pread,
        "pwrite and fsync": pwrite_and_fsync,
        "read": read,
        "replace": replace,
        "commit": commit,
        "write stream": lambda _: file.write(LARGE),
        "read stream": read_block,
    }

    async def caller(first: int) -> None:
        for number in range(first, request.calls, request.callers):
            await operations[operation](number)

    async def settle() -> None:
        await volume.graph.top.rest()
        if operation not in READS:  # they leave nothing to sweep, and are so short that another call would show
            await volume.statvfs("/")  # it waits for the sweep

    kept_files = {}
    async with volgraph.open(spec) as volume:
        while line := await asyncio.to_thread(sys.stdin.readline):
            request = Request(*json.loads(line))
            operation, path = request.operation, request.path
            if operation in ON_KEPT_FILE and path not in kept_files:
                kept_files[path] = await volume.open(path, "w+b")
            file = await volume.open(path, FILE_MODES[operation]) if operation in FILE_MODES else kept_files.get(path)
            began = time.perf_counter()
            await asyncio.gather(*map(caller, range(request.callers)))
            if operation in FILE_MODES:
                await file.close()
            if request.settle:
                await settle()
            print(time.perf_counter() - began, flush=True)


if __name__ == "__main__":
    import anyio

    use_uvloop = sys.argv[2:] != ["asyncio"] and bool(find_spec("uvloop"))
    anyio.run(run_volgraph, Path(sys.argv[1]), backend_options={"use_uvloop": use_uvloop})
