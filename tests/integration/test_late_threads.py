"""A thread that outlives the main thread can still connect, although Python's executors are shut down."""

import subprocess
import sys

import pytest

from tests.support.waiting import HANG_SECONDS

PROGRAM = """
import asyncio, concurrent.futures.thread, socket, sys, threading
import volgraph
from volgraph.translators import Client, Posix, Server

resolve = socket.getaddrinfo
socket.getaddrinfo = lambda host, *args, **kwargs: resolve("127.0.0.1", *args, **kwargs)

async def main():
    brick = Posix("brick", directory=sys.argv[1])
    server = Server("server", [brick], bind_address="localhost", listen_port=0, auth={"brick": "localhost"})
    async with volgraph.open(server):
        client = Client("far", remote_host=f"localhost:{server.port}", remote_subvolume="brick")
        async with volgraph.open(client) as vol, vol.open("/late", "wb") as file:
            await file.write(b"data")
            await file.fsync()
    print("done")

def refuse(thread):
    raise RuntimeError("can't create new thread at interpreter shutdown")

def work():
    threading.main_thread().join()
    if sys.argv[2] == "refused":  # as in Python 3.12.1
        threading.Thread.start = refuse
    asyncio.run(main())

threading.Thread(target=work).start()
"""


@pytest.mark.parametrize("new_threads", ["allowed", "refused"])
def test_host_names_and_blocking_calls_work_after_main_thread_has_ended(tmp_path, new_threads):
    command = [sys.executable, "-c", PROGRAM, tmp_path, new_threads]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)
    assert done.stdout == "done\n", done.stderr
