"""A server ends a silent session only if it holds a lock that another client wants."""

import errno
import os
from contextlib import AsyncExitStack

import anyio
import attrs
import pytest

from tests.support.clock import jump
from tests.support.protocol.simulated import CALL, PORT, RawPeer, create_file, fails
from tests.support.rules import blame_mirror
from tests.support.waiting import until
from volgraph.graph import ROOT_LOC, EntryLockCommand, Fd, Flock, Graph, Loc, LockCommand, ReplyFuture, Translator
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Afr, Client, Memory, Server, Unify
from volgraph.translators.protocol.server import session
from volgraph.translators.protocol.wire import handshake, rpc
from volgraph.translators.protocol.wire.procedures import BY_FOP

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time, pytest.mark.expires_leases]

OWNER = CALL.owned_by(b"owner")
LEASE, GRACE, SLACK = 10, 90, 6
FOREVER = 10_000


def remote(server, volume="brick", **options):
    return Client(f"to-{server}", remote_host=server, remote_port=PORT, remote_subvolume=volume, **options)


class Site(AsyncExitStack):
    """Graphs on the hosts of one simulated network."""

    def __init__(self):
        super().__init__()
        self.network = SimNetwork(1)

    async def run(self, host, top):
        graph = await self.enter_async_context(Graph(top, simulated(1, host, self.network)))
        await graph.heard_from_all(10)
        assert await graph.up(10)
        return top

    async def serve(self, host="server", volume=None, **options):
        volume = volume or Memory("brick")
        return await self.run(host, Server(host, [volume], listen_port=PORT, auth={volume.name: "*"}, **options))

    async def clients(self, *hosts, volume="brick", **options):
        return [await self.run(host, remote("server", volume, **options)) for host in hosts]

    async def stack(self, kind):
        match kind:
            case "brick":
                return Memory("brick")
            case "afr":
                return Afr("mirror", [Memory("a"), Memory("b")])
            case "unify":
                return Unify("pool", [Memory("a"), Memory("b")], namespace=Memory("names"))
            case "two hops":
                await self.serve("far")
                await self.serve("near", remote("far"))
                return remote("near", "to-far")
        for host in "abc":
            await self.serve(host)
        return blame_mirror("mirror", [remote(host) for host in "abc"])

    def freeze(self, host="holder", seconds=FOREVER):
        self.network.freeze(host, seconds)


async def shared_file(first, *others):
    fds = [await create_file(first)]
    for other in others:
        fds.append(Fd(fds[0].gfid, os.O_RDWR))
        await other.open(CALL, Loc(fds[0].gfid), os.O_RDWR, fds[-1])
    return fds


def lock(node, kind="inodelk", fd=None, wait=True, start=0):
    command, flock = LockCommand.WAIT if wait else LockCommand.SET, Flock(start=start, length=1)
    if kind == "fcntl":
        return node.lk(OWNER, fd, command, flock)
    if kind == "entrylk":
        command = EntryLockCommand.LOCK if wait else EntryLockCommand.TRY
        return node.entrylk(OWNER, "test", ROOT_LOC, b"%d" % start, command, flock.type)
    return node.inodelk(OWNER, "test", ROOT_LOC, command, flock)


async def assert_granted_after(seconds, *args, **options):
    """Wait or poll for a lock, and check how much virtual time that takes."""
    began = anyio.current_time()
    with anyio.fail_after(seconds + SLACK):
        while True:
            try:
                await lock(*args, **options)
                break
            except BlockingIOError:
                await anyio.sleep(1)
    assert anyio.current_time() - began >= seconds


@pytest.mark.slow
@pytest.mark.parametrize("wait", [True, False], ids=["waiting", "polling"])
@pytest.mark.parametrize("kind", ["inodelk", "entrylk", "fcntl"])
@pytest.mark.parametrize("stack", ["brick", "afr", "unify", "two hops", "served replicas"])
async def test_only_silent_holder_of_wanted_lock_is_disconnected(stack, kind, wait):
    async with Site() as site:
        server = await site.serve(volume=await site.stack(stack), lock_grace=20)
        clients = holder, bystander, waiter = await site.clients("holder", "other", "waiter", volume=server.child.name)
        fds = await shared_file(*clients)
        await lock(holder, kind, fds[0])
        await lock(bystander, kind, fds[1], start=5)
        site.freeze("holder")
        site.freeze("other")
        await assert_granted_after(20 if kind == "fcntl" else LEASE, waiter, kind, fds[2], wait)
        await anyio.sleep(LEASE)
        assert server.clients == 2


@pytest.mark.slow
@pytest.mark.both_loops
@pytest.mark.parametrize(("kind", "seconds"), [("inodelk", LEASE), ("fcntl", GRACE)])
async def test_lock_waiter_waits_one_lease_for_all_replicas(kind, seconds):
    async with Site() as site:
        holder = await site.run("holder", await site.stack("served replicas"))
        waiter = await site.run("waiter", blame_mirror("mirror", [remote(host) for host in "abc"]))
        fds = await shared_file(holder, waiter)
        await anyio.sleep(30)
        await lock(holder, kind, fds[0])
        site.freeze()
        await assert_granted_after(seconds, waiter, kind, fds[1])


async def test_lease_of_queued_client_runs_before_grant():
    async with Site() as site:
        await site.serve()
        holder, queued, waiter = await site.clients("holder", "queued", "waiter", ping_timeout=0)
        await lock(holder)
        lock(queued)
        await anyio.sleep(0.1)
        site.freeze("holder")
        site.freeze("queued")
        await assert_granted_after(LEASE, waiter)


async def test_silent_holder_behind_proxy_is_disconnected_for_direct_waiter():
    async with Site() as site:
        far = await site.serve("far")
        await site.serve(volume=remote("far"))
        (holder,) = await site.clients("holder", volume="to-far")
        await lock(holder)
        site.freeze()
        await assert_granted_after(LEASE, far.child)
        assert far.accepted == far.clients == 1


@pytest.mark.parametrize(("is_server", "seconds"), [(False, GRACE), (True, LEASE)])
async def test_fcntl_lock_extends_lease_except_for_inner_servers(is_server, seconds):
    async with Site() as site:
        server, holder = await site.serve(), remote("server")
        await (site.serve if is_server else site.run)("holder", holder)
        await lock(holder, "fcntl", await create_file(holder))
        await lock(holder)
        site.freeze()
        await assert_granted_after(seconds, server.child)


@pytest.mark.parametrize("case", ["idle", "pauses", "unlimited grace"])
async def test_holder_within_its_lease_keeps_contended_lock(case):
    async with Site() as site:
        await site.serve(lock_grace=0 if case == "unlimited grace" else 1)
        holder, waiter = await site.clients("holder", "waiter", ping_timeout=0)
        fds = await shared_file(holder, waiter)
        await lock(holder, "fcntl", fds[0])
        request = lock(waiter, "fcntl", fds[1])
        for extra in range(10):
            site.freeze(seconds={"idle": 0, "pauses": LEASE - 0.1, "unlimited grace": FOREVER}[case])
            await anyio.sleep(LEASE + extra / 2)
        assert not request.settled


async def test_stale_attempt_and_own_request_are_not_contention():
    async with Site() as site:
        server = await site.serve()
        holder, other = await site.clients("holder", "other")
        await lock(holder)
        holder.inodelk(CALL.owned_by(b"second"), "test", ROOT_LOC, LockCommand.WAIT, Flock())
        site.freeze()
        with fails(errno.EAGAIN):
            await lock(other, wait=False)
        await anyio.sleep(3 * LEASE)
        assert server.clients == 2
        await assert_granted_after(0, other)


async def test_client_without_locks_is_not_probed():
    async with Site() as site:
        await site.serve()
        (client,) = await site.clients("client")
        fd = await create_file(client)
        await lock(client, "fcntl", fd)
        await client.flush(OWNER, fd)
        before = site.network.bytes_sent.total()
        await anyio.sleep(GRACE)
        assert site.network.bytes_sent.total() == before


async def test_stall_of_both_sides_disconnects_no_client():
    async with Site() as site:
        server = await site.serve()
        holder, waiter = await site.clients("holder", "waiter")
        await lock(holder)
        request = lock(waiter)
        for _ in range(10):
            in_flight = holder.stat(CALL, ROOT_LOC)
            jump(2 * GRACE)
            await in_flight
            await anyio.sleep(0.5)
        assert not request.settled
        assert server.accepted == server.clients == 2


async def test_client_that_keeps_stalling_still_detects_a_dead_server():
    async with Site() as site:
        await site.serve()
        (client,) = await site.clients("client")
        site.freeze("server")
        in_flight = client.stat(CALL, ROOT_LOC)
        for _ in range(3):
            jump(LEASE)
            await anyio.sleep(0.1)
        assert in_flight.error.errno == errno.ENOTCONN


# --- slow links and full buffers --------------------------------------------------------------------------------------


async def raw_holder(site, **options):
    peer = await RawPeer(site.network).connect()
    await peer.attach(**options)
    body = BY_FOP["inodelk"].encode_request(("test", ROOT_LOC, LockCommand.SET, Flock()), None, None)
    peer.send(rpc.fop_call(1, BY_FOP["inodelk"].number, OWNER, b"owner", len(body), False) + body)
    await peer.next_record()
    return peer


async def test_slowly_sent_request_keeps_lease_alive():
    async with Site() as site:
        server = await site.serve()
        peer = await raw_holder(site, volgraph_lock_lease="10")
        request = lock(server.child)
        for byte in rpc.plain_call(2, rpc.DUMP_PROGRAM, rpc.DUMP_VERSION, handshake.PING, b"")[:12]:
            peer.send(bytes([byte]))
            await anyio.sleep(LEASE / 2)
        assert not request.settled


async def test_slowly_received_reply_keeps_lease_alive(monkeypatch):
    async with Site() as site:
        server = await site.serve()
        (holder,) = await site.clients("holder")
        fd = await create_file(holder, contents=bytes(60_000))
        await lock(holder)
        request, began, delays = lock(server.child), anyio.current_time(), iter(range(60))
        monkeypatch.setattr(site.network, "pieces", lambda raw: [raw[i : i + 1000] for i in range(0, len(raw), 1000)])
        monkeypatch.setattr(site.network, "transit_time", lambda _, to: next(delays, 0) if to == "holder" else 0)
        assert len((await holder.readv(CALL, fd, 60_000, 0)).data) == 60_000
        assert anyio.current_time() - began > 5 * LEASE
        assert not request.settled


async def test_frozen_client_with_unread_replies_loses_lease(monkeypatch):
    monkeypatch.setattr(session, "HELD_BYTES_MAX", 1000)
    async with Site() as site:
        server = await site.serve()
        (holder,) = await site.clients("holder", ping_timeout=0)  # a frozen host's timers keep running
        fd = await create_file(holder, contents=bytes(60_000))
        await lock(holder)
        holder.readv(CALL, fd, 60_000, 0)
        site.freeze()
        await assert_granted_after(LEASE, server.child)


# --- other peers ------------------------------------------------------------------------------------------------------


async def test_client_without_a_lease_is_never_disconnected():
    async with Site() as site:
        await site.serve()
        peer = await raw_holder(site)
        request = lock(*await site.clients("waiter"))
        await anyio.sleep(2 * GRACE)
        assert not request.settled
        assert not peer.closed


@pytest.mark.parametrize("body", [b"", b"\xff" * 4, b"\0\0\0\1", bytes(8)])
async def test_malformed_lock_status_request_is_refused(body):
    async with Site() as site:
        await site.serve()
        peer = await raw_holder(site)
        accepted, _ = await peer.call(rpc.HANDSHAKE_PROGRAM, rpc.HANDSHAKE_VERSION, handshake.LOCK_STATUS, body)
        assert accepted == rpc.Accept.GARBAGE_ARGUMENTS


# --- the end of a session ---------------------------------------------------------------------------------------------


@attrs.define(eq=False)
class SlowTruncate(Translator):
    proceed: ReplyFuture = attrs.field(init=False, factory=ReplyFuture)

    async def ftruncate(self, call, fd, size):
        await self.proceed
        return await self.child.ftruncate(call, fd, size)


@pytest.mark.parametrize("kind", ["inodelk", "fcntl"])
@pytest.mark.parametrize("stack", ["brick", "afr", "unify", "served replicas"])
async def test_locks_outlast_the_running_changes_of_an_ended_session(stack, kind):
    async with Site() as site:
        slow = SlowTruncate("slow", [await site.stack(stack)])
        server = await site.serve(volume=slow)
        site.callback(slow.proceed.resolve, None)
        holder, waiter = await site.clients("holder", "waiter", volume="slow")
        locked, written, theirs = await shared_file(holder, holder, waiter)
        await lock(holder, kind, locked)
        holder.ftruncate(OWNER, written, 3)
        site.freeze()
        request = lock(waiter, kind, theirs)
        await anyio.sleep(0.1)
        site.network.cut("holder", "server")
        await until(lambda: server.clients == 1)
        await anyio.sleep(2)
        assert not request.settled
        slow.proceed.resolve(None)
        await request
        assert (await waiter.fstat(CALL, theirs)).iatt.size == 3
