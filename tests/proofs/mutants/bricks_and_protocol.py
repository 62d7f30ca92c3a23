"""Planted bugs below cluster/afr: a brick's listings and locks, and a client's ping timeout."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any
from unittest import mock

import anyio

from tests.proofs.mutants.detectors import Mutant, by_scenario, require
from tests.proofs.mutants.hosts import HOSTS
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Entries, Fd, Flock, Graph, Loc, LockCommand, LockType, ReadyReply
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators.protocol.client.client import Client
from volgraph.translators.protocol.client.connection import Calls
from volgraph.translators.protocol.server.server import Server
from volgraph.translators.storage.base import RESERVED_IN_ROOT, Leaf
from volgraph.translators.storage.memory import Memory
from volgraph.translators.storage.posix import Posix
from volgraph.translators.storage.posix.fops.readdir import ListingFops

PORT = 24007
PING_SECONDS = 10


@contextmanager
def hidden_entries_fill_page() -> Iterator[None]:
    """Filter out the brick's internal directory after the page is full, without refilling the page."""
    named, readdir = ListingFops._named, ListingFops.readdir

    def with_hidden(self: ListingFops, slot: Any) -> Iterator[tuple[bytes, int]]:
        yield from named(self, slot)
        yield RESERVED_IN_ROOT, 4

    def hiding(self: ListingFops, call: Call, fd: Fd, size: int, offset: int) -> ReadyReply[Entries]:
        reply: Entries = readdir(self, call, fd, size, offset).value
        return ReadyReply(Entries([entry for entry in reply.entries if entry.name != RESERVED_IN_ROOT], reply.end))

    with mock.patch.object(ListingFops, "_named", with_hidden), mock.patch.object(ListingFops, "readdir", hiding):
        yield


async def list_with_smallest_pages() -> None:
    with tempfile.TemporaryDirectory() as directory:
        brick = Posix("brick", directory=directory)
        async with Graph(brick, simulated(0)) as graph:
            await graph.up(30)
            for number in (1, 2, 3):
                call = Call(xdata={"gfid-req": graph.seams.new_gfid()})
                await brick.mkdir(call, Loc(parent=ROOT_GFID, name=b"%d" % number), 0o755, 0)
            fd, names, offset = Fd(ROOT_GFID, is_dir=True), [], 0
            await brick.opendir(Call(), ROOT_LOC, fd)
            while entries := (await brick.readdir(Call(), fd, 1, offset)).entries:
                names += [entry.name for entry in entries]
                offset = entries[-1].offset
            brick.release(fd)
        require(sorted(names) == [b"1", b"2", b"3"], "posix-semantics", f"expected three entries, got: {names}")


@contextmanager
def sending_resets_ping_timer() -> Iterator[None]:
    fop = Calls.fop

    def mutated(self: Calls, *args: Any) -> Any:
        self._heard_at = self._now()
        return fop(self, *args)

    with mock.patch.object(Calls, "fop", mutated):
        yield


async def unresponsive_server() -> None:
    """The ping must time out before TCP does."""
    network = SimNetwork(0, patience=1e9)
    server = Server("server", [Memory("brick")], listen_port=PORT, bind_address="0.0.0.0", auth={"brick": "*"})
    client = Client("client", remote_host="s", remote_port=PORT, remote_subvolume="brick", ping_timeout=PING_SECONDS)
    ended: list[float] = []

    async def look_up() -> None:
        with suppress(OSError):
            await client.lookup(Call(), ROOT_LOC)
        ended.append(anyio.current_time())

    async with Graph(server, simulated(0, "s", network)), Graph(client, simulated(0, "c", network)) as graph:
        await graph.up(5)
        cut_at = anyio.current_time()
        network.black_hole("c", "s")
        async with anyio.create_task_group() as group:
            for _ in range(3 * PING_SECONDS):
                group.start_soon(look_up)
                await anyio.sleep(1)
            require(bool(ended), "bounded-time", f"a server that was silent for {3 * PING_SECONDS} s was not noticed")
        require(
            ended[0] - cut_at <= PING_SECONDS + 1,
            "bounded-time",
            f"the timeout took {ended[0] - cut_at:.0f} s",
        )


def drops_locks_silently() -> AbstractContextManager[object]:
    def forget(self: Leaf) -> None:
        self.locks = self._new_locks()

    return mock.patch.object(Leaf, "_reset_locks", forget)


async def write_after_brick_restart() -> None:
    brick, flock = Memory("brick"), Flock(LockType.WRITE)
    async with Graph(brick, simulated(0)) as graph:
        fd = Fd(graph.seams.new_gfid(), os.O_RDWR)
        call = Call(lk_owner=b"one", xdata={"gfid-req": fd.gfid})
        await brick.create(call, Loc(parent=ROOT_GFID, name=b"f"), os.O_RDWR | os.O_CREAT, 0o644, 0, fd)
        await brick.lk(call, fd, LockCommand.SET, flock)
        brick.crash()
        brick.restart()
        await brick.lk(Call(lk_owner=b"another"), Fd(fd.gfid), LockCommand.SET, flock)
        try:
            await brick.writev(call, fd, b"x", 0)
        except OSError:
            return
        require(False, "sound-locks", "a client wrote after losing its lock")


BRICKS_AND_PROTOCOL = (
    *HOSTS,
    Mutant(
        "L14",
        "a restarted brick drops its locks without invalidating their fds",
        drops_locks_silently,
        by_scenario(write_after_brick_restart),
    ),
    Mutant(
        "F57",
        "hidden entries count towards the size of a readdir page",
        hidden_entries_fill_page,
        by_scenario(list_with_smallest_pages),
    ),
    Mutant(
        "F76",
        "each request resets the ping timer, so an unresponsive server never times out",
        sending_resets_ping_timer,
        by_scenario(unresponsive_server),
    ),
)
