"""Healing mirrors of served bricks. In virtual time."""

import errno
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from copy import deepcopy

import anyio
import pytest

import volgraph
from tests.support.protocol.simulated import PORT, both_backends
from tests.support.rules import blame_mirror
from volgraph import Volume
from volgraph.admin import LocalAdmin, admin_of
from volgraph.admin.heal import add_restored_entries, entries_only_on
from volgraph.graph import Graph
from volgraph.testing.in_place import write_in_place
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Client, Memory, Server
from volgraph.translators.storage.memory import MemoryStore

pytestmark = both_backends

FILES = 40


@asynccontextmanager
async def serving(network: SimNetwork, bricks: list[Memory]) -> AsyncIterator[None]:
    """Each brick on a host of its own."""
    async with AsyncExitStack() as servers:
        for brick in bricks:
            server = Server("server", [brick], listen_port=PORT, auth={brick.name: "*"})
            await servers.enter_async_context(Graph(server, simulated(1, f"host-{brick.name}", network)))
        yield


def client(
    network: SimNetwork, names: str, host: str = "client", self_heal_daemon: bool = False
) -> AbstractAsyncContextManager[Volume]:
    """A mirror of served bricks."""
    replicas = [Client(name, remote_host=f"host-{name}", remote_port=PORT, remote_subvolume=name) for name in names]
    return volgraph.open(
        blame_mirror("mirror", replicas, self_heal_daemon=self_heal_daemon), seams=simulated(1, host, network)
    )


@pytest.mark.slow
def test_many_files_are_healed_over_the_wire(backend: str) -> None:
    async def main() -> None:
        network, bricks = SimNetwork(1), [Memory("a"), Memory("b")]
        async with serving(network, bricks), client(network, "ab") as vol:
            for number in range(FILES):
                await vol.write_bytes(f"/old{number}", b"old")
            network.partition("client", "host-b")
            network.cut("client", "host-b")
            await anyio.sleep(1)
            for number in range(FILES):
                await write_in_place(vol, f"/old{number}", b"missed by b")
                await vol.write_bytes(f"/new{number}", b"missed by b, too")
            network.mend()
            assert await vol.graph.up(10)
            await anyio.sleep(60)
            report = await vol.heal()

            assert report.clean
            assert len(report.healed) == 2 * FILES + 1
            assert bricks[0].image() == bricks[1].image()

    run(main, 1, backend)


@pytest.mark.slow
def test_new_replica_is_refused_while_client_with_old_spec_runs(backend: str) -> None:
    """That client's changes would not be journaled as missed by the new replica, which would serve stale files."""

    async def main() -> None:
        network, bricks = SimNetwork(1), [Memory(name) for name in "abc"]
        async with serving(network, bricks):
            async with client(network, "ab", "old program") as old:
                await old.write_bytes("/f", b"one")
                async with client(network, "abc") as new:
                    with pytest.raises(OSError, match="another client uses a and may not know replica c") as caught:
                        await new.heal(accept="c")
                    assert caught.value.errno == errno.EBUSY
                await write_in_place(old, "/f", b"two")
            async with client(network, "abc") as new:
                assert (await new.heal(accept="c")).clean
                assert bricks[2].image() == bricks[0].image()

    run(main, 1, backend)


@pytest.mark.slow
def test_replica_in_use_by_another_client_cannot_be_forgotten(backend: str) -> None:
    """The replica would be quarantined, together with that client's latest changes."""

    async def main() -> None:
        network, bricks = SimNetwork(1), [Memory(name) for name in "abc"]
        async with serving(network, bricks):
            async with client(network, "abc") as present:
                await present.write_bytes("/f", b"one")
                async with client(network, "ab", "laptop") as old:
                    with pytest.raises(OSError, match=r"replica c is in use") as caught:
                        await admin_of(old.graph).forget("c")
                    assert caught.value.errno == errno.EBUSY
                await write_in_place(present, "/f", b"two")
                assert bricks[2].image() == bricks[0].image()
            async with client(network, "ab", "one") as one, client(network, "ab", "two") as two:
                await admin_of(one.graph).forget("c")
                await write_in_place(two, "/f", b"three")

    run(main, 1, backend)


@pytest.mark.slow
def test_new_server_is_healed_after_dead_one_is_forgotten(backend: str) -> None:
    async def main() -> None:
        network, stores = SimNetwork(1), {name: MemoryStore() for name in "abc"}
        async with (
            serving(network, [Memory(name, store=stores[name]) for name in "abc"]),
            client(network, "abc") as vol,
        ):
            await vol.write_bytes("/f", b"one")
        bricks = [Memory("a"), Memory("c", store=stores["c"])]
        async with serving(network, bricks):
            for step, name in ((LocalAdmin.forget, "b"), (LocalAdmin.accept, "a")):
                where = {"remote_port": PORT}
                top = blame_mirror(
                    "mirror", [Client(c, remote_host=f"host-{c}", remote_subvolume=c, **where) for c in "abc"]
                )
                async with Graph(top, simulated(2, "admin", network)) as graph:
                    await graph.heard_from_all(5)
                    await step(LocalAdmin(graph), name)
            async with client(network, "abc") as vol:
                assert (await vol.heal(full=True)).failed == []
                assert bricks[0].image()["/f"].content == await vol.read_bytes("/f") == b"one"

    run(main, 1, backend)


@pytest.mark.slow
def test_restored_entries_are_reported_even_if_another_client_heals(backend: str) -> None:
    async def main() -> None:
        network, stores = SimNetwork(1), {"a": MemoryStore(), "b": MemoryStore()}

        def served() -> AbstractAsyncContextManager[None]:
            return serving(network, [Memory(name, store=store) for name, store in stores.items()])

        async with served(), client(network, "ab") as vol:
            for directory in ("/d", "/gone"):
                await vol.mkdir(directory)
                for number in range(10):
                    await vol.write_bytes(f"{directory}/{number}", b"old")
        backup = deepcopy(stores["b"])
        async with served(), client(network, "ab") as vol:
            for number in range(1, 10):
                await vol.unlink(f"/d/{number}")
            await vol.rmtree("/gone")
        stores["b"] = backup
        async with served(), client(network, "ab", "healer", self_heal_daemon=True) as other:
            async with client(network, "ab") as vol:
                old = await entries_only_on(vol.graph, "b")
                await admin_of(vol.graph).accept("b")
                await anyio.sleep(30)
                report = await vol.heal()
                assert not report.healed, "the other client healed first"
                await add_restored_entries(vol.graph, old, report)
            back = {f"{item.path}/{each.path.decode()}" for item in report.healed for each in item.came_back}
            assert back == {f"/d/{number}" for number in range(1, 10)} | {f"/gone/{n}" for n in range(10)} | {"//gone"}
            assert sorted(await other.listdir("/d")) == [str(number) for number in range(10)]

    run(main, 1, backend)


@pytest.mark.slow
def test_new_replica_is_accepted_if_running_clients_know_it(backend: str) -> None:
    async def main() -> None:
        network, bricks = SimNetwork(1), [Memory(name) for name in "abc"]
        async with serving(network, bricks):
            async with client(network, "ab") as old:
                await old.write_bytes("/f", b"one")
            async with client(network, "abc", "other program") as other:
                await write_in_place(other, "/f", b"two")
                network.cut("other program", "host-a")  # it registers again when it reconnects
                assert await other.graph.up(10)
                await anyio.sleep(20)
                async with client(network, "abc") as new:
                    assert (await new.heal(accept="c")).clean
                await write_in_place(other, "/f", b"three")
                await other.write_bytes("/g", b"g")
                await anyio.sleep(20)
                assert not other.status().health
                await other.write_bytes("/h", b"h")
            async with client(network, "abc") as new:
                assert (await new.heal()).clean
                assert await new.read_bytes("/f") == b"three"
                assert bricks[2].image() == bricks[0].image()

    run(main, 1, backend)


def with_successor(network: SimNetwork) -> AbstractAsyncContextManager[Volume]:
    """Open the mirror of a and b, with b moved to server c."""
    places = {"a": "a", "b": "c"}
    replicas = [
        Client(name, remote_host=f"host-{at}", remote_port=PORT, remote_subvolume=at) for name, at in places.items()
    ]
    return volgraph.open(blame_mirror("mirror", replicas, self_heal_daemon=False), seams=simulated(1, "other", network))


def reach(network: SimNetwork, names: str) -> None:
    """The first client reaches these servers, and no others."""
    network.mend()
    for name in set("ab") - set(names):
        network.partition("client", f"host-{name}")
        network.cut("client", f"host-{name}")


@pytest.mark.slow
@pytest.mark.parametrize("reachable", ["a", ""], ids=["sees the replacement", "partitioned from all"])
def test_client_with_old_spec_quarantines_returning_replaced_server(backend: str, reachable: str) -> None:
    async def main() -> None:
        network, bricks = SimNetwork(1), [Memory("a"), Memory("b"), Memory("c")]
        async with serving(network, bricks), client(network, "ab") as vol:
            await vol.write_bytes("/f", b"old")
            await anyio.sleep(5)
            reach(network, reachable)
            await anyio.sleep(60)
            async with with_successor(network) as other:
                assert (await other.heal(accept="b")).clean
                await write_in_place(other, "/f", b"new")
            await anyio.sleep(15)

            reach(network, "b")
            await anyio.sleep(60)
            if reachable:
                with pytest.raises(OSError, match="b: its disk has since been replaced"):
                    await vol.read_bytes("/f")
            reach(network, "ab")
            await anyio.sleep(60)

            assert await vol.read_bytes("/f") == b"new"
            await vol.write_bytes("/later", b"seen by all")
            async with with_successor(network) as other:
                assert await other.read_bytes("/later") == b"seen by all"

    run(main, 1, backend)
