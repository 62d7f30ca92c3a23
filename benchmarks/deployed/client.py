"""A client process: `client.py volgraph|gfapi SPEC`. It reads one `Request` per line, and prints the seconds of each.

It also runs with the volgraph of another checkout, so it uses only the public API.
"""

from __future__ import annotations

import asyncio
import ctypes
import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

SMALL, LARGE = os.urandom(4096), os.urandom(1 << 20)
FILE_MODES = {"commit": "wb", "write stream": "wb", "read stream": "rb"}
"""The operations on one open file. Their time includes closing it, which waits for GlusterFS's write-behind."""


class Request(NamedTuple):
    """`path` is that of an open file or a directory. For other operations, each call appends its number."""

    operation: str
    path: str
    calls: int = 1
    callers: int = 1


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

    operations = {
        "makedirs": lambda _: volume.makedirs(path, exist_ok=True),
        "listdir": lambda _: volume.listdir(path),
        "write": lambda number: volume.write_bytes(f"{path}{number}", SMALL),
        "stat": lambda number: volume.stat(f"{path}{number}"),
        "unlink": lambda number: volume.unlink(f"{path}{number}"),
        "read": read,
        "replace": replace,
        "commit": commit,
        "write stream": lambda _: file.write(LARGE),
        "read stream": read_block,
    }

    async def caller(first: int) -> None:
        for number in range(first, calls, callers):
            await operations[operation](number)

    async with volgraph.open(spec) as volume:
        while line := await asyncio.to_thread(sys.stdin.readline):
            operation, path, calls, callers = json.loads(line)
            file = await volume.open(path, FILE_MODES[operation]) if operation in FILE_MODES else None
            began = time.perf_counter()
            await asyncio.gather(*map(caller, range(callers)))
            if file is not None:
                await file.close()
            print(time.perf_counter() - began, flush=True)


def run_gfapi(spec: Path) -> None:
    from tests.support.gluster.gfapi import Gfapi

    api, block = Gfapi(spec, spec.with_suffix(".log")), ctypes.create_string_buffer(len(LARGE))

    def open_file(name: str, mode: str) -> int:
        return api.open(name) if mode == "rb" else api.creat(name, os.O_WRONLY | os.O_TRUNC)

    def makedirs(number: int) -> None:
        for directory in [*reversed(Path(path).parents), path][1:]:
            with suppress(FileExistsError):
                api.mkdir(str(directory))

    def write(suffix: int | str) -> None:
        api.pwrite(fd := open_file(f"{path}{suffix}", "wb"), SMALL, 0)
        api.close(fd)

    def read(number: int) -> None:
        fd = api.open(f"{path}{number}")
        assert len(api.pread(fd, len(SMALL), 0)) == len(SMALL)
        api.close(fd)

    def replace(number: int) -> None:
        write(f"{number}.new")
        api.rename(f"{path}{number}.new", f"{path}{number}")

    def commit(number: int) -> None:
        api.pwrite(file, SMALL, number * len(SMALL))
        api.fsync(file)

    def read_block(number: int) -> None:
        assert api.pread_into(file, block, number * len(LARGE)) == len(LARGE)

    operations = {
        "makedirs": makedirs,
        "listdir": lambda _: api.count_entries(path),
        "write": write,
        "stat": lambda number: api.stat(f"{path}{number}"),
        "unlink": lambda number: api.unlink(f"{path}{number}"),
        "read": read,
        "replace": replace,
        "commit": commit,
        "write stream": lambda number: api.pwrite(file, LARGE, number * len(LARGE)),
        "read stream": read_block,
    }

    def caller(first: int) -> None:
        for number in range(first, calls, callers):
            operations[operation](number)

    with ThreadPoolExecutor(64) as threads:
        for line in sys.stdin:
            operation, path, calls, callers = json.loads(line)
            file = open_file(path, FILE_MODES[operation]) if operation in FILE_MODES else None
            began = time.perf_counter()
            list(threads.map(caller, range(callers)))
            if file is not None:
                api.close(file)
            print(time.perf_counter() - began, flush=True)
    os._exit(0)  # libgfapi leaves threads behind


if __name__ == "__main__":
    if sys.argv[1] == "gfapi":
        run_gfapi(Path(sys.argv[2]))
    else:
        import anyio

        anyio.run(run_volgraph, Path(sys.argv[2]), backend_options={"use_uvloop": bool(find_spec("uvloop"))})
