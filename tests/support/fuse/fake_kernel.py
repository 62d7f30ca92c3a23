"""Send FUSE requests to a mount through a socket that replaces `/dev/fuse`."""

import errno
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import attrs

from tests.support.waiting import HANG_SECONDS
from volgraph.fuse import abi
from volgraph.fuse.abi import Request
from volgraph.fuse.channel import Device
from volgraph.fuse.session import Session
from volgraph.graph import Graph, Translator


class Refused(Exception):
    """An error reply. The argument is the name of its errno."""


@attrs.define(eq=False)
class FakeKernel:
    device: Device
    socket: socket.socket
    last_id: int = 0

    async def request(self, kind: Request, body: bytes = b"", node: int = abi.ROOT, uid: int = 0) -> bytes:
        return await self.receive(self.send(kind, body, node, uid))

    def send(self, kind: Request, body: bytes = b"", node: int = abi.ROOT, uid: int = 0) -> int:
        """Send a request without waiting for the reply, and return its id."""
        self.last_id += 1
        length = abi.REQUEST.size + len(body)
        self.socket.send(abi.REQUEST.pack(length, kind, self.last_id, node, uid, uid, 0, 0, 0) + body)
        return self.last_id

    async def receive(self, number: int) -> bytes:
        with anyio.fail_after(HANG_SECONDS):
            await anyio.wait_readable(self.socket)
        message = self.socket.recv(1 << 20)
        length, code, reply_to = abi.ANSWER.unpack_from(message)
        assert (length, reply_to) == (len(message), number)
        if code:
            raise Refused(errno.errorcode[-code])
        return message[abi.ANSWER.size :]

    # --- common requests ---------------------------------------------------------------------------------------------

    async def create(self, name: str) -> tuple[int, int]:
        """Create a file, and return its node id and file handle."""
        header = abi.CREATE.pack(os.O_RDWR, 0o100644, 0, 0)
        reply = await self.request(Request.CREATE, header + name.encode() + b"\0")
        return abi.ENTRY.unpack_from(reply)[0], abi.OPENED.unpack_from(reply, abi.ENTRY.size)[0]

    async def write(self, file: int, data: bytes, offset: int = 0, flags: int = 0) -> int:
        header = abi.IO.pack(file, offset, len(data), 0, 0, flags, 0)
        count, _ = abi.WRITTEN.unpack(await self.request(Request.WRITE, header + data))
        return int(count)

    async def read(self, file: int, size: int, offset: int = 0) -> bytes:
        return await self.request(Request.READ, abi.IO.pack(file, offset, size, 0, 0, 0, 0))


@asynccontextmanager
async def fake_kernel(top: Translator) -> AsyncIterator[FakeKernel]:
    async with Graph(top) as graph, mount_graph(graph) as mount:
        yield mount


@asynccontextmanager
async def mount_graph(graph: Graph) -> AsyncIterator[FakeKernel]:
    """Mount a graph that is already running, and may have other mounts."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        theirs.setblocking(False)
        device = Device(Session(graph, cache=1.0), theirs.fileno())
        device.start()
        try:
            yield FakeKernel(device, ours)
        finally:
            await device.stop()
            device.session.end()
