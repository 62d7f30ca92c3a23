"""The libgfapi side of the benchmarks. Each turn runs in a child process, so this module imports little."""

import contextlib
import os
import threading
import time
from collections.abc import Callable

from tests.support.gluster.gfapi import Gfapi

BLOCK_BYTES, CHUNK_BYTES = 4 << 10, 1 << 20
DIRECTORY = "/folder"


def paths_turn(client: Gfapi, files: int, callers: int) -> dict[str, tuple[float, float]]:
    """Return the wall and CPU seconds per call of operations on files in a subdirectory."""
    block, chunk = bytes(BLOCK_BYTES), bytes(CHUNK_BYTES)
    with contextlib.suppress(FileExistsError):
        client.mkdir(DIRECTORY)

    def create(number: int) -> None:
        fd = client.creat(f"{DIRECTORY}/file-{number}", os.O_RDWR | os.O_EXCL)
        client.pwrite(fd, block, 0)
        client.close(fd)

    def read(number: int) -> None:
        fd = client.open(f"{DIRECTORY}/file-{number}")
        client.pread(fd, BLOCK_BYTES, 0)
        client.close(fd)

    steps: dict[str, Callable[[int], object]] = {
        "create": create,
        "stat": lambda number: client.stat(f"{DIRECTORY}/file-{number}"),
        "read": read,
        "rename": lambda number: client.rename(f"{DIRECTORY}/file-{number}", f"{DIRECTORY}/moved-{number}"),
        "unlink": lambda number: client.unlink(f"{DIRECTORY}/moved-{number}"),
    }
    results = {key: _time_batch(_split_among_callers(step, files, callers), files) for key, step in steps.items()}
    if callers == 1:
        fd = client.creat(f"{DIRECTORY}/large", os.O_RDWR)
        client.pwrite(fd, chunk, 0)
        results["large"] = _time_loop(lambda number: client.pread(fd, CHUNK_BYTES, 0), files)
        client.close(fd)
        client.unlink(f"{DIRECTORY}/large")
    return results


def _split_among_callers(step: Callable[[int], object], count: int, callers: int) -> Callable[[], None]:
    def work(first: int) -> None:
        for number in range(first, count, callers):
            step(number)

    def run_threads() -> None:
        threads = [threading.Thread(target=work, args=(first,)) for first in range(callers)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    return run_threads if callers > 1 else lambda: work(0)


def _time_batch(work: Callable[[], None], calls: int) -> tuple[float, float]:
    """Run `work`, which makes `calls` calls. Return the wall and CPU seconds per call."""
    wall, cpu = time.perf_counter(), time.process_time()
    work()
    return (time.perf_counter() - wall) / calls, (time.process_time() - cpu) / calls


def _time_loop(call: Callable[[int], object], count: int) -> tuple[float, float]:
    wall, cpu = time.perf_counter(), time.process_time()
    for number in range(count):
        call(number)
    return (time.perf_counter() - wall) / count, (time.process_time() - cpu) / count
