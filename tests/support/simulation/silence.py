"""A strict mirror with `laggard-timeout` on a simulated network, and the scenarios that also catch planted bugs."""

from contextlib import AsyncExitStack, asynccontextmanager, suppress

import anyio

import volgraph
from tests.proofs.mutants.clients import mirror_clients
from tests.support.status import messages
from volgraph import testing
from volgraph.graph import ROOT_GFID, Call, Loc
from volgraph.translators import Afr, Client, Memory, Server
from volgraph.translators.cluster.afr.strict.holds import Hold
from volgraph.translators.cluster.afr.strict.rules import Record
from volgraph.translators.storage.memory import MemoryStore
from volgraph.translators.storage.strict.parking import RECORD_KEY

TIMEOUT = 0.5
BRIEFLY = 2 * TIMEOUT
"""A bound in virtual time. Without a fence, a call would wait for `ping-timeout`, which is 10 s."""


class Cluster:
    def __init__(self, stack, names, seed, journal=False, **network):
        self._stack, self._seed, self.network = stack, seed, testing.SimNetwork(seed, **network)
        self.bricks, self.mirrors = {name: Memory(name, store=MemoryStore(journal=journal)) for name in names}, {}

    def mirror(self, host, link_options=(), **options):
        links = [
            Client(name, remote_host=name, remote_port=24007, remote_subvolume=name, **dict(link_options))
            for name in self.bricks
        ]
        options = {"strict_writes": True, "laggard_timeout": TIMEOUT, **options}
        self.mirrors[host] = Afr("mirror", links, **options)
        return self.mirrors[host]

    def opening(self, host, **options):
        return volgraph.open(
            self.mirror(host, **options), wait=60, seams=testing.simulated(self._seed, host, self.network)
        )

    async def client(self, host="x", **options):
        return (await self.clients([host], **options))[0]

    async def clients(self, hosts, **options):
        volumes = [await self._stack.enter_async_context(self.opening(host, **options)) for host in hosts]
        await anyio.sleep(6)
        return volumes

    async def holds(self, hosts):
        """Connect a client on each host, and return a hold on the root for each, not yet acquired."""
        await self.clients(hosts, self_heal_daemon=False)
        return [Hold(self.mirrors[host], ROOT_GFID) for host in hosts]

    def disconnect(self, server):
        self.network.refuse(server)
        for host in self.mirrors:
            self.network.cut(host, server)

    def term(self, path):
        inodes = [inode for brick in self.bricks.values() for each, inode in brick.store.walk() if each == path]
        return max(Record.unpack(inode.xattrs.get(RECORD_KEY)).term for inode in inodes)

    async def converge(self):
        """End all faults, and check that the bricks become equal and keep no lock."""
        self.network.mend()
        await anyio.sleep(30)
        for mirror in self.mirrors.values():
            assert mirror.replicas.all_online, messages(mirror)
            assert (await mirror.heal()).clean, "the heal is incomplete"
        await anyio.sleep(5)
        first, *others = ({path: each.content for path, each in one.image().items()} for one in self.bricks.values())
        assert all(each == first for each in others), "the bricks differ"
        assert not any(brick.locks.held for brick in self.bricks.values()), "a lock is left"


@asynccontextmanager
async def servers(names="abc", seed=1, journal=False, **network):
    async with AsyncExitStack() as stack:
        cluster = Cluster(stack, names, seed, journal, **network)
        for name, brick in cluster.bricks.items():
            server = Server("server", [brick], listen_port=24007, auth={name: "*"})
            await stack.enter_async_context(volgraph.Graph(server, testing.simulated(seed, name, cluster.network)))
        await anyio.sleep(1)
        yield cluster


async def briefly(call, seconds=BRIEFLY):
    start = anyio.current_time()
    result = await call
    assert anyio.current_time() - start < seconds, f"a call took {anyio.current_time() - start:.2f} s"
    return result


async def distant_replica_causes_no_term(distant="c", hosts="x"):
    async def append(volume):
        async with volume.open("/f", "a") as file:
            for _ in range(4):
                await file.write(b"-")
                await anyio.sleep(0.3)

    async with servers() as cluster:
        for host in hosts:
            cluster.network.set_latency(host, distant, 0.4)
        volumes = [await cluster.client(host) for host in hosts]
        await volumes[0].write_bytes("/f", b"")
        async with anyio.create_task_group() as group:
            for volume in volumes:
                group.start_soon(append, volume)
        assert cluster.term("/") == cluster.term("/f") == 0, "a distant replica was left out"
        assert await volumes[0].read_bytes("/f") == b"----" * len(hosts)


async def kept_lock_is_bypassed(silent="a", names="abc"):
    async with servers(names) as cluster:
        x, y = await cluster.client("x"), await cluster.client("y")
        async with x.open("/f", "a") as ours, y.open("/f", "a") as theirs:
            await ours.write(b"1")
            for server in silent:
                cluster.network.partition("x", server)
            await briefly(ours.write(b"2"))
            await briefly(theirs.write(b"3"))
            await theirs.fsync()
            await briefly(theirs.write(b"4"), TIMEOUT / 2)  # a new hold, which does not wait again
            await briefly(ours.write(b"5"))
        await cluster.converge()
        assert await y.read_bytes("/f") == b"12345"


async def removed_directory_is_not_read_beside_kept_lock():
    """The reader reaches a clean copy that has missed the removal, and a dirty one that is still locked."""
    async with servers() as cluster:
        x, y = await cluster.clients("xy", self_heal_daemon=False)
        await y.makedirs("/d/e")
        loc, found = Loc(cluster.bricks["a"].image()["/d/e"].gfid), None
        await anyio.sleep(5)
        for host, server in "xb", "ya":
            cluster.network.cut(host, server)
            cluster.network.partition(host, server)
        await anyio.sleep(1)
        await x.rmdir("/d/e")
        hold = Hold(cluster.mirrors["x"], loc.gfid)
        await hold.acquire()
        with anyio.move_on_after(1), suppress(OSError):
            found = await cluster.mirrors["y"].stat(Call(), loc)
        await hold.release()
        assert found is None, "a removed directory was read"


async def take_turns(holds, seconds, lag=0.0):
    """Queue up in order. Each hold keeps its locks for `seconds`, and that on the first replica for `lag` longer."""

    async def turn(hold):
        await hold.acquire()
        await anyio.sleep(seconds)
        if lag:
            await hold._unlock([1, 2])
            await anyio.sleep(lag)
        await hold.release()

    async with anyio.create_task_group() as group:
        for hold in holds:
            group.start_soon(turn, hold)
            await anyio.sleep(0.02)


async def moving_queue_is_not_bypassed():
    """The later replicas are free most of the time, as they are when a busy client takes over the lock."""
    async with servers() as cluster:
        holds = await cluster.holds("uvwxyz")
        await take_turns(holds, 0, lag=0.4 * TIMEOUT)
        assert not any(hold.bypassed for hold in holds), "a healthy replica was bypassed"


async def overloaded_server_is_not_bypassed():
    """After a long hold, the first server is late with the unlock, but not late enough to be fenced."""
    async with servers() as cluster:
        await cluster.holds("xy")
        for phase in range(8):
            first, second = (Hold(cluster.mirrors[host], ROOT_GFID) for host in "xy")
            await first.acquire()
            waiting = second.afr.tasks.start(second.acquire())
            await anyio.sleep((2 + phase / 16) * TIMEOUT)
            cluster.network.freeze("a", 0.45 * TIMEOUT)
            await first.release()
            await waiting
            await second.release()
            assert not second.errors, "a healthy replica was left out"


async def late_write_runs_under_its_lock():
    """The link reorders requests, so an early unlock would let another client heal the copy before the write."""
    async with mirror_clients(3, clients=2, strict_writes=True, laggard_timeout=TIMEOUT) as (one, two):
        fd = await one.make(b"f", b"-----")
        one.connections[2].before.update(writev=5, stat=2)
        await briefly(one.write_and_flush(fd, b"late!"))
        await briefly(one.write_and_flush(fd, b"newer"))
        await anyio.sleep(3)  # the probe has its reply
        one.connections[2].before.clear()
        await two.afr.heal()
        await anyio.sleep(10)
        await two.afr.heal()
        assert two.on_disk(2, b"f") == b"newer", "a late write has damaged a current copy"
        assert two.locks == 0, "a lock is left"
