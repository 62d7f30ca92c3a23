"""A paced application: `writer.py SPEC PATH [--put]`.

It writes 4 KiB at random offsets of a file, or creates files of that size in a directory, optionally with `put`. A line
of input starts it, and the next stops it. It then prints the wall and CPU seconds of each call. It also runs with the
volgraph of another checkout, so it uses only the public API.
"""

import json
import os
import random
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait

import volgraph

PAUSE_SECONDS = 0.1
PUT_PAUSE_SECONDS = 0.25
BYTES = 4096


def serve(call: Callable[[], object], pause: float = PAUSE_SECONDS) -> None:
    def timed() -> tuple[float, float]:
        wall, cpu = time.perf_counter(), time.process_time()
        call()
        return time.perf_counter() - wall, time.process_time() - cpu

    print("connected", flush=True)
    reader = ThreadPoolExecutor(1)
    while sys.stdin.readline():
        samples, stop = [timed()], reader.submit(sys.stdin.readline)
        print("started", flush=True)
        while not wait([stop], pause).done:
            samples.append(timed())
        print(json.dumps(samples), flush=True)


def main(spec: str, path: str, *flags: str) -> None:
    with volgraph.open_sync(spec) as volume:
        if "--put" in flags:
            serve(lambda: volume.put(f"{path}/new-{time.time_ns()}", os.urandom(BYTES)), PUT_PAUSE_SECONDS)
        elif volume.isdir(path):
            serve(lambda: volume.write_bytes(f"{path}/{time.time_ns()}", os.urandom(BYTES)))
        else:
            offsets = range(0, volume.stat(path).st_size, BYTES)
            with volume.open(path, "r+b", buffering=0) as file:
                serve(lambda: (file.seek(random.choice(offsets)), file.write(os.urandom(BYTES))))


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except Exception:
        sys.excepthook(*sys.exc_info())
        os._exit(1)  # the reader thread would keep the process alive
