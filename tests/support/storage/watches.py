"""A watched file, and every way to change its contents."""

import itertools
import os
from contextlib import asynccontextmanager

from tests.support.storage.disk_faults import wait_for_state
from volgraph.graph import ROOT_GFID, Call, Fd, Graph, Loc, NewAttributes, Seams, State
from volgraph.testing.conformance.harness import FopBench
from volgraph.translators import Memory, Posix
from volgraph.translators.base import BlockTransform
from volgraph.translators.storage.strict.watches import END, NO_TOKEN, changes_in, watch_request

EVERYTHING = [(0, END)]
SIZE = 100
NAME = Loc(parent=ROOT_GFID, name=b"file")
HEALER, WRITER = Call(pid=-6, client="healer"), Call(client="writer")
_tokens = (number.to_bytes(16) for number in itertools.count(1))


class Watch:
    def __init__(self, node, gfid, call=HEALER):
        self.node, self.fd, self.call, self.token = node, Fd(gfid, os.O_RDWR), call, NO_TOKEN

    async def poll(self, new=None):
        """Return the changed ranges as a list, or None without an answer."""
        old, self.token = self.token, new or next(_tokens)
        reply = await self.node.fstat(self.call.with_xdata(watch_request(old, self.token)), self.fd)
        changes = changes_in(reply.xdata)
        return None if changes is None else list(changes)

    async def another(self, call=HEALER):
        watch = Watch(self.node, self.fd.gfid, call)
        await watch.poll()
        return watch

    async def write(self, offset, length=1):
        await self.node.writev(WRITER, self.fd, b"w" * length, offset)


@asynccontextmanager
async def watching(node, seams=None):
    """Start a graph, and watch a new file of `SIZE` bytes."""
    async with Graph(node, seams or Seams()):
        await wait_for_state(node, State.UP)
        gfid = await FopBench(node).file(name=NAME.name, data=bytes(range(1, SIZE + 1)))
        yield await Watch(node, gfid).another()


def brick_of(kind, directory):
    return Memory("brick") if kind == "memory" else Posix("brick", directory=str(directory), io_mode=kind)


class Framed(BlockTransform):
    block_size, overhead, header_size = 16, 3, 5

    def new_header(self):
        return b"h" * self.header_size

    def encode(self, header, index, data):
        return b"f" * self.overhead + data

    def decode(self, header, index, stored):
        return stored[self.overhead :]


async def _open(node, fd, at, data):
    await node.open(WRITER, Loc(fd.gfid), os.O_RDWR | os.O_TRUNC, opened := Fd(fd.gfid, os.O_RDWR))
    node.release(opened)


async def _create(node, fd, at, data):
    call, opened = WRITER.with_xdata({"gfid-req": fd.gfid}), Fd(fd.gfid, os.O_RDWR)
    await node.create(call, NAME, os.O_RDWR | os.O_TRUNC, 0o644, 0, opened)
    node.release(opened)


CHANGES = {
    "writev": lambda node, fd, at, data: node.writev(WRITER, fd, data, at),
    "append": lambda node, fd, at, data: node.writev(WRITER, fd, data, 1 << 30, os.O_APPEND),
    "truncate": lambda node, fd, at, data: node.truncate(WRITER, Loc(fd.gfid), at),
    "ftruncate": lambda node, fd, at, data: node.ftruncate(WRITER, fd, at),
    "setattr": lambda node, fd, at, data: node.setattr(WRITER, Loc(fd.gfid), NewAttributes(size=at, mtime_ns=7)),
    "fsetattr": lambda node, fd, at, data: node.fsetattr(WRITER, fd, NewAttributes(size=at, mtime_ns=9)),
    "fallocate": lambda node, fd, at, data: node.fallocate(WRITER, fd, 0, at, len(data)),
    "keep size": lambda node, fd, at, data: node.fallocate(WRITER, fd, 1, at, len(data)),
    "discard": lambda node, fd, at, data: node.discard(WRITER, fd, at, len(data)),
    "zerofill": lambda node, fd, at, data: node.zerofill(WRITER, fd, at, len(data)),
    "copy_file_range": lambda node, fd, at, data: node.copy_file_range(WRITER, fd, 0, fd, at, min(at, len(data))),
    "open": _open,
    "create": _create,
}
