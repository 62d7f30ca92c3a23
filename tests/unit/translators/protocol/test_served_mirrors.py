"""Mirrors over served mirrors, with default options, and the same names everywhere. In virtual time."""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import anyio
import attrs
import pytest

import volgraph
from tests.support.protocol.simulated import PORT, both_backends
from tests.support.rules import blame_mirror
from tests.support.status import health_of
from volgraph import Volume
from volgraph.graph import Call, Entries, Entry, Graph, Xattrs
from volgraph.testing.in_place import write_in_place
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Afr, Client, Memory, Server
from volgraph.translators.protocol.gluster_compat import NestedKeyMap

pytestmark = both_backends


@attrs.define(eq=False)
class Site:
    """A host that serves a mirror of two bricks."""

    name: str
    bricks: list[Memory]


@asynccontextmanager
async def two_sites(network: SimNetwork) -> AsyncIterator[list[Site]]:
    sites = [Site(name, [Memory("a"), Memory("b")]) for name in ("here", "there")]

    def served(site: Site) -> Graph:
        server = Server("server", [blame_mirror("mirror", site.bricks)], listen_port=PORT, auth={"mirror": "*"})
        return Graph(server, simulated(1, site.name, network))

    async with served(sites[0]), served(sites[1]):
        yield sites


def over_both(host: str, network: SimNetwork) -> AbstractAsyncContextManager[Volume]:
    replicas = [
        Client(name, remote_host=site, remote_port=PORT, remote_subvolume="mirror")
        for name, site in (("a", "here"), ("b", "there"))
    ]
    return volgraph.open(blame_mirror("mirror", replicas), seams=simulated(1, host, network))


@pytest.mark.slow
def test_mirror_of_served_mirrors_heals_after_partition(backend: str) -> None:
    async def main() -> None:
        network = SimNetwork(1)
        async with (
            two_sites(network) as (here, there),
            over_both("one", network) as one,
            over_both("two", network) as two,
        ):
            await one.write_bytes("/x", b"one")
            await one.write_bytes("/removed", b"known to both")
            await write_in_place(two, "/x", b"two")  # the first client must give up the lock that it keeps
            network.partition("one", "there")
            network.cut("one", "there")
            await anyio.sleep(1)
            await write_in_place(one, "/x", b"missed there")
            await one.write_bytes("/y", b"missed, too")
            await one.unlink("/removed")
            network.mend()
            assert await one.graph.up(10)
            await anyio.sleep(10)
            assert (await one.heal()).clean
            assert await two.read_bytes("/x") == b"missed there"
            await anyio.sleep(10)
            images = [brick.store.image() for site in (here, there) for brick in site.bricks]
            assert [sorted(image) for image in images] == [["/", "/x", "/y"]] * 4
            assert [image["/x"].content for image in images] == [b"missed there"] * 4

    run(main, 1, backend)


def test_nested_xattr_keys_and_lock_domains_round_trip(backend: str) -> None:
    own = {"trusted.afr.dirty", "trusted.afr.a"}
    names = NestedKeyMap(own.__contains__, {"mirror"}.__contains__)
    keys = [
        *("trusted.afr.dirty", "trusted.afr.above.dirty", "trusted.afr.above.above.dirty", "trusted.afr.a"),
        *("trusted.afr.above.other", "trusted.afr.other", "user.above.dirty", "above.mirror"),
    ]
    values = {name: b"%d" % number for number, name in enumerate(keys)}
    call, args = Call(xdata=dict(values)), [dict(values), "trusted.afr.dirty", b"a name"]
    names.rename_request(call, args, locks=False)
    below = args[0]
    assert isinstance(below, dict)
    assert len(below) == len(keys)
    assert not own & below.keys()
    assert {"trusted.afr.other", "trusted.afr.above.other", "user.above.dirty", "above.mirror"} <= below.keys()
    assert args[1:] == ["trusted.afr.above.dirty", b"a name"]
    assert call.xdata == below

    xattrs, listing = Xattrs(dict(below), xdata=dict(below)), Entries([Entry(b"f", 1, xdata=dict(below))])
    names.rename_answer(xattrs)
    names.rename_answer(listing)
    assert xattrs.values == xattrs.xdata == listing.entries[0].xdata == values

    domains = ["mirror", "above.mirror", "other"]
    renamed = list(domains)
    names.rename_request(call, renamed, locks=True)
    assert renamed == ["above.mirror", "above.above.mirror", "other"]
    assert [names.client_domain(name) for name in renamed] == domains


def test_swapped_exports_are_reported_with_hint_about_servers(backend: str) -> None:
    async def main() -> None:
        network, bricks = SimNetwork(1), [Memory(name) for name in "abc"]
        server = Server("server", bricks, listen_port=PORT, auth=dict.fromkeys("abc", "*"))

        def mirror_of_exports(*served: str) -> Afr:
            where = {"remote_host": "server", "remote_port": PORT}
            return blame_mirror(
                "m", [Client(f"srv-{n}", remote_subvolume=each, **where) for n, each in enumerate(served)]
            )

        async with Graph(server, simulated(1, "server", network)):
            async with volgraph.open(mirror_of_exports("a", "b", "c"), seams=simulated(1, "first", network)) as volume:
                await volume.mkdir("/d")
            async with Graph(mirror_of_exports("a", "c", "b"), simulated(1, "second", network)) as graph:
                await graph.heard_from_all(10)
                health = await health_of(graph, "firm.vol")
        misplaced = [each for each in health.findings if each.code == "misplaced"]
        assert [each.node for each in misplaced] == ["srv-1", "srv-2"]
        assert "servers" in misplaced[0].remedies[0].purpose
        assert "volgraph status firm.vol" in [command.line for command in health.commands]

    run(main, 1, backend)
