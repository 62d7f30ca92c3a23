"""A strict mirror whose members change, on a simulated network, and the scenarios that also catch planted bugs."""

from contextlib import AsyncExitStack, asynccontextmanager, suppress
from unittest import mock

import anyio
import attrs

import volgraph
from tests.proofs.mutants.detectors import require
from tests.support.simulation.silence import Cluster, servers
from volgraph import testing
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Client
from volgraph.translators.cluster.afr.strict import reconfigure


def spec_text(names):
    client = "volume {0}\n type protocol/client\n option remote-host {0}\n option remote-subvolume {0}\nend-volume\n"
    mirror = f"volume mirror\n type cluster/afr\n option strict-writes on\n subvolumes {' '.join(names)}\nend-volume\n"
    return "".join(map(client.format, names)) + mirror


@attrs.define
class Resizable:
    cluster: Cluster
    stack: AsyncExitStack
    hosts: list[str] = attrs.Factory(list)

    def seams(self, host):
        self.hosts.append(host := host or f"client{len(self.hosts)}")
        return testing.simulated(len(self.hosts), host, self.cluster.network)

    def mirror(self, names, **options):
        links = [Client(name, remote_host=name, remote_port=24007, remote_subvolume=name) for name in names]
        options = {"strict_writes": True, "self_heal_daemon": False, **options}
        return Afr("mirror", links, **options)

    def opening(self, names, host="", **options):
        return volgraph.open(self.mirror(names, **options), wait=20, seams=self.seams(host))

    @asynccontextmanager
    async def entered(self, names):
        """Yield the commands of a mirror that may be down."""
        async with volgraph.Graph(self.mirror(names), self.seams("")) as graph:
            await graph.heard_from_all(20)
            yield volgraph.Volume(graph).admin

    async def client(self, names, host="", **options):
        return await self.stack.enter_async_context(self.opening(names, host, **options))

    async def reloadable(self, names):
        opening = volgraph.open(spec_text(names), reloadable=True, seams=self.seams(""))
        return await self.stack.enter_async_context(opening)

    async def add(self, names, new):
        async with self.opening(names) as operator:
            assert (await operator.heal(accept=new)).clean

    async def forget(self, names, old):
        async with self.opening(names, "operator") as operator:
            await operator.admin.forget(old)

    async def stop(self, *names):
        for name in names:
            self.cluster.network.refuse(name)
            for host in self.hosts:
                self.cluster.network.cut(host, name)
        await anyio.sleep(1)

    async def disconnect(self, host, names):
        for name in names:
            self.cluster.network.cut(host, name)
            self.cluster.network.partition(host, name)
        await anyio.sleep(1)

    async def start(self, *names):
        for name in names:
            self.cluster.network.accept_again(name)
        await anyio.sleep(15)

    async def read(self, names, without=""):
        """Read /f through a new client that cannot reach some replicas."""
        host = f"reader{len(self.hosts)}"
        for name in without:
            self.cluster.network.partition(host, name)
        async with self.opening(names, host) as reader:
            return await reader.read_bytes("/f")


@asynccontextmanager
async def resizable(members, spare=""):
    """Start servers for all names, and a mirror of `members` in which /f is `old`."""
    async with servers(members + spare) as cluster, AsyncExitStack() as stack:
        mirror = Resizable(cluster, stack)
        async with mirror.opening(members) as volume:
            await write_in_place(volume, "/f", b"old")
        yield mirror


async def overwrite(volume, data):
    async with volume.open("/f", "r+b") as file:
        await file.write(data)


# --- scenarios --------------------------------------------------------------------------------------------------------


async def old_spec_connects_during_accept():
    """The client connects after the check of all specs. A file that is born on all replicas stores no holders."""
    async with resizable("abc", "d") as mirror:
        old, check = await mirror.client("abc", "old"), reconfigure.require_known_to_all
        await mirror.disconnect("old", "abc")

        async def check_and_connect(*args):
            await check(*args)
            mirror.cluster.network.mend()
            await anyio.sleep(15)

        with mock.patch.object(reconfigure, "require_known_to_all", check_and_connect), suppress(OSError):
            await mirror.add("abcd", "d")
        async with mirror.opening("abcd", read_subvolume="d") as new:
            await new.remove("/f")
            await write_in_place(new, "/f", b"old")
            await anyio.sleep(1)
            await overwrite(old, b"new")
            require(await new.read_bytes("/f") == b"new", "no-stale-reads", "the new replica has missed a write")


async def removed_replica_returns_during_forget():
    """A client admits the replica again after the check that no client uses it."""
    async with resizable("abcd") as mirror:
        old, check = await mirror.client("abcd", "old", read_subvolume="d"), reconfigure.is_used_by_others
        await mirror.stop("d")

        async def check_and_start(*args):
            is_used = await check(*args)
            mirror.cluster.network.partition("operator", "d")
            await mirror.start("d")
            return is_used

        with mock.patch.object(reconfigure, "is_used_by_others", check_and_start), suppress(OSError):
            await mirror.forget("abcd", "d")
        with suppress(OSError):
            await overwrite(await mirror.client("abc"), b"new")
            require(await old.read_bytes("/f") == b"new", "no-stale-reads", "the removed replica was read")


async def last_holders_are_removed():
    """Of the three replicas that have a write, two are removed and the third then fails."""
    async with resizable("abcde") as mirror:
        async with mirror.opening("abcde") as writer:
            await mirror.stop("b", "c")
            await overwrite(writer, b"new")
        await mirror.start("b", "c")
        await mirror.stop("d", "e")
        for name in "ded":  # the first only begins, because another member is offline
            with suppress(OSError):
                await mirror.forget("abcde", name)
        require(await mirror.read("abc", without="a") == b"new", "acked-writes-kept", "a removal has lost a write")


async def spec_omits_a_member():
    async with resizable("abcde") as mirror:
        async with mirror.opening("abcde") as writer:
            await mirror.stop("b", "c")
            await overwrite(writer, b"new")
        await mirror.start("b", "c")
        with suppress(OSError):
            require(await mirror.read("abc", without="a") == b"new", "no-stale-reads", "a minority was read")
