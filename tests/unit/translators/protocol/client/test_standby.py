"""`remote-host` as a list: a client moves to a standby server that exports the same volume."""

from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import pytest

import volgraph
from tests.support.protocol.simulated import fails
from tests.support.protocol.trees import Site, client, new_site
from tests.support.rules import blame_mirror
from volgraph.admin.health import Health
from volgraph.graph.host import EBADFD
from volgraph.testing import SimNetwork, run
from volgraph.translators import Memory
from volgraph.translators.protocol.client.connection import Endpoint, parse_endpoints

LEAVES = ("one", "two")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("nas", [Endpoint("nas")]),
        ("a, b:7", [Endpoint("a"), Endpoint("b", 7)]),
        ("::1,fe80::1%eth0", [Endpoint("::1"), Endpoint("fe80::1%eth0")]),
        ("[::1]:7,[::2]", [Endpoint("::1", 7), Endpoint("::2")]),
        ("/run/a:b", [Endpoint("/run/a:b")]),
    ],
)
def test_endpoint_list_parses_and_round_trips(text: str, expected: list[Endpoint]) -> None:
    assert parse_endpoints(text) == expected
    assert parse_endpoints(",".join(map(str, expected))) == expected


@pytest.mark.parametrize("text", ["a,", "a,,b", "a:", ":7", "a:0", "a:65536", "a:b", "[::1]:x"])
def test_invalid_endpoint_is_spec_error(text: str) -> None:
    spec = f"volume c\ntype protocol/client\noption remote-host {text}\noption remote-subvolume b\nend-volume\n"
    with pytest.raises(volgraph.SpecError, match="option 'remote-host'"):
        volgraph.link(volgraph.parse(spec))


def test_remote_host_list_is_stored_as_string() -> None:
    assert client("v", "nas").remote_host == "nas"
    listed = client("v", ["a", "b:7"])
    assert listed.remote_host == "a,b:7"
    assert (listed.server, listed.standbys) == ("a:24007", ["b:7"])
    with pytest.raises(ValueError, match="not a host name"):
        client("v", iter(()))


def with_standby(test: Callable[[Site], Awaitable[None]], network: SimNetwork | None = None) -> None:
    """Run a test in which the hosts `first` and `second` both export `east`, a mirror of the same two leaves."""

    async def main() -> None:
        async with new_site(network) as site:
            for name in (*LEAVES, "west"):
                await site.serve(Memory(name))
            for host in ("first", "second"):
                await site.serve(blame_mirror("east", [client(leaf) for leaf in LEAVES]), host)
                await anyio.sleep(5)
            with anyio.fail_after(600):
                await test(site)

    run(main, seed=1)


def east(**options: Any) -> Any:
    return client("east", "first,second", **options)


def kill(site: Site) -> None:
    site.network.die("first")


def freeze(site: Site) -> None:
    for peer in ("client", *LEAVES):
        site.network.partition("first", peer)


def isolate_from_leaves(site: Site) -> None:
    for leaf in LEAVES:
        site.network.partition("first", leaf)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [kill, freeze, isolate_from_leaves])
@pytest.mark.expires_leases
def test_standby_takes_over_open_file(fault: Callable[[Site], None]) -> None:
    async def test(site: Site) -> None:
        async with site.open(blame_mirror("top", [east(), client("west")])) as vol:
            async with await vol.open("/log", "w") as file:
                await file.write(b"before ")
                fault(site)
                await file.write(b"during ")
                await anyio.sleep(60)
                await file.write(b"after")
            await anyio.sleep(30)
            assert (await vol.heal()).clean
            health = await vol.health()
            assert health.sentence == "healthy"
            assert "up, via second:24007 (standby: first:24007)" in str(Health.from_json(health.as_json()))
            site.network.mend()  # the first server now receives the write that the client gave up on
            await anyio.sleep(30)
        for leaf in LEAVES:
            async with site.open(client(leaf)) as alone:
                assert await alone.read_bytes("/log") == b"before during after"

    with_standby(test, SimNetwork(1, patience=10_000))  # the kernel of a frozen process keeps its connections


@pytest.mark.parametrize("fault", [kill, freeze, isolate_from_leaves])
def test_client_starts_on_standby_without_waiting_for_primary(fault: Callable[[Site], None]) -> None:
    async def test(site: Site) -> None:
        fault(site)
        await anyio.sleep(120)
        began = anyio.current_time()
        async with site.open(east()) as vol:
            assert anyio.current_time() - began < 2
            assert vol.status().server == "second:24007"

    with_standby(test)


def test_slow_primary_is_still_used() -> None:
    async def test(site: Site) -> None:
        await anyio.sleep(60)
        async with site.open(east()) as vol:
            assert vol.status().server == "first:24007"

    with_standby(test, SimNetwork(1, delay=(0.6, 0.6)))


def test_failover_loses_locks() -> None:
    async def test(site: Site) -> None:
        async with site.open(east()) as vol:
            locked, plain = await vol.open("/locked", "w"), await vol.open("/plain", "w")
            await locked.lock().__aenter__()
            kill(site)
            await anyio.sleep(1)
            await plain.write(b"x")
            with fails(EBADFD):
                await locked.write(b"x")

    with_standby(test)


def test_connection_error_names_every_host() -> None:
    async def test(site: Site) -> None:
        site.network.die("first")
        site.network.die("second")
        with pytest.raises(OSError, match=r"first:24007: Connection refused.*; second:24007: Connection refused"):
            async with site.open(east()):
                pass

    with_standby(test)


def test_responsive_inner_server_keeps_its_locks_while_another_client_waits() -> None:
    async def test(site: Site) -> None:
        async with site.open(east()) as holder, site.open(client("east", "second")) as waiter:
            held, wanted = await holder.open("/f", "w"), await waiter.open("/f", "r+")
            async with held.lock():
                with anyio.move_on_after(120) as waited:
                    async with wanted.lock():
                        pass
                assert waited.cancelled_caught
                await held.write(b"still mine")

    with_standby(test)
