"""A thread that outlives the main thread can still connect, although Python's executors are shut down."""

import subprocess
import sys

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

def work():
    threading.main_thread().join()
    asyncio.run(main())

threading.Thread(target=work).start()
"""


def test_host_names_and_blocking_calls_work_after_main_thread_has_ended(tmp_path):
    command = [sys.executable, "-c", PROGRAM, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)
    assert done.stdout == "done\n", done.stderr
