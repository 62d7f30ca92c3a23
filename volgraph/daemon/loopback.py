"""Named sockets among the processes of one user, for hosts without Linux's abstract sockets and peer credentials.

A listener binds a loopback port. It publishes the port and two secrets in a marker, which only its user can read and
which ends with the process. Any local user can reach the port, so each side first sends one of the secrets.
"""

import asyncio
import errno
import re
import secrets
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import anyio

from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.local_files import create_marker, read_marker, remove_marker, runtime_dir, runtime_path

log = get_logger()

HOST = "127.0.0.1"
HANDSHAKE_SECONDS = 15.0
ADDRESS = re.compile(rb"(\d{1,5}) ([0-9a-f]{32}) ([0-9a-f]{32})")
"""The contents of a marker: the port, the client's secret and the listener's."""


async def listen(
    name: str, serve: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
) -> ExitStack:
    """Call `serve` for each connection of this user, until the result is closed."""
    theirs, ours = (secrets.token_hex(16).encode() for _ in range(2))

    async def admit(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), best_effort(log):
            if await _receives(reader, theirs):
                writer.write(ours)
                await serve(reader, writer)

    def withdraw() -> None:
        with best_effort(log):  # a marker that is not held does not count
            remove_marker(path, marker)

    path = Path(runtime_dir(), name)
    with ExitStack() as stack:
        server = stack.enter_context(closing(await asyncio.start_server(admit, HOST, 0)))
        marker = create_marker(path, b"%d %b %b" % (server.sockets[0].getsockname()[1], theirs, ours))
        stack.callback(withdraw)
        return stack.pop_all()


def listeners(pattern: str) -> Iterator[tuple[re.Match[str], bytes]]:
    """Yield the name and the address of each listener whose name matches a regular expression."""
    try:
        paths = sorted(Path(runtime_path()).iterdir())
    except FileNotFoundError:
        return
    for path in paths:
        with suppress(FileNotFoundError):  # it has just stopped
            if (name := re.fullmatch(pattern, path.name)) and ADDRESS.fullmatch(address := read_marker(path) or b""):
                yield name, address


async def connect(address: bytes, limit: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to a listener. Raise EPROTO if it does not reply, or another process has taken over its port."""
    port, ours, theirs = address.split()
    reader, writer = await asyncio.open_connection(HOST, int(port), limit=limit)
    with ExitStack() as on_error:
        on_error.callback(writer.close)
        writer.write(ours)
        if not await _receives(reader, theirs):
            raise OSError(errno.EPROTO, "the process has exited, or does not reply")
        on_error.pop_all()
    return reader, writer


async def _receives(reader: asyncio.StreamReader, secret: bytes) -> bool:
    with anyio.move_on_after(HANDSHAKE_SECONDS), suppress(asyncio.IncompleteReadError):
        return secrets.compare_digest(await reader.readexactly(len(secret)), secret)
    return False
