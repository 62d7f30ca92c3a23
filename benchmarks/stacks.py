"""Benchmark fixtures: blocks of data, a directory for bricks, and a running graph with one open file."""

import errno
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from tempfile import TemporaryDirectory

import attrs

from volgraph.graph import ROOT_GFID, Call, Fd, Graph, Loc, Translator
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.storage.posix.disk.metadata import trusted_allowed

BLOCK = bytes(range(256)) * 16
"""4 KiB."""
CHUNK = bytes(1 << 20)
"""1 MiB, for sequential I/O."""
START_SECONDS = 20.0
TMPFS = "/dev/shm"


def tmpfs_directory() -> str | None:
    """Return a tmpfs directory that supports bricks, or None for the default temporary directory."""
    if not os.access(TMPFS, os.W_OK):
        return None
    with TemporaryDirectory(prefix="volgraph-bench-", dir=TMPFS) as probe:
        return TMPFS if trusted_allowed(Disk(), os.fsencode(probe)) else None


@attrs.define(eq=False)
class Stack:
    """A running graph. `fd` is open on the one-block file `name` in the root."""

    top: Translator
    graph: Graph
    call: Call = attrs.field(factory=lambda: Call(client="benchmark", lk_owner=b"benchmark"))
    name: bytes = b"file"
    fd: Fd = attrs.field(factory=Fd, init=False)

    @property
    def by_name(self) -> Loc:
        return Loc(parent=ROOT_GFID, name=self.name)

    async def create(self, name: bytes) -> Fd:
        """Create a file in the root and return its open fd."""
        fd = Fd(flags=os.O_RDWR)
        call = self.call.with_xdata({"gfid-req": self.graph.seams.new_gfid()})
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
        created = await self.top.create(call, Loc(parent=ROOT_GFID, name=name), flags, 0o644, 0, fd)
        fd.gfid = created.iatt.gfid
        return fd

    async def open_file(self) -> None:
        """Create the file, or open it if an earlier stack created it."""
        try:
            self.fd = await self.create(self.name)
        except FileExistsError:
            reply = await self.top.lookup(self.call, self.by_name)
            self.fd = Fd(reply.iatt.gfid, os.O_RDWR)
            await self.top.open(self.call, Loc(reply.iatt.gfid), os.O_RDWR, self.fd)
        await self.top.writev(self.call, self.fd, BLOCK, 0)


@asynccontextmanager
async def running(top: Translator) -> AsyncIterator[Stack]:
    """Start the graph below `top` and open its file."""
    async with Graph(top) as graph:
        if not await graph.up(START_SECONDS):
            raise OSError(errno.ENOTCONN, f"{top.name} is not up: {top.down_reason}")
        stack = Stack(top, graph)
        await stack.open_file()
        try:
            yield stack
        finally:
            top.release(stack.fd)
