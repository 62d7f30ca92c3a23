"""The plugins that pass `check_translator` work on real disks, in a served mirror, through an outage."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest

import volgraph
from tests.support.cases import nightly_except
from tests.support.kit.plugins import CORRECT, NoCase, Store, Stripe, WriteOnce
from tests.support.rules import blame_mirror
from volgraph.graph import Graph
from volgraph.testing import FaultInjector
from volgraph.testing.in_mirror import read_tree
from volgraph.testing.payloads import mixed_payload
from volgraph.translators import Client, Posix, Server

pytestmark = pytest.mark.anyio


def replica(cls, directory):
    def disk(name):
        (directory / name).mkdir(parents=True, exist_ok=True)
        return Posix(name, directory=str(directory / name))

    first = disk("first")
    if cls is Store:
        return Store("plugin", database=str(directory / "db"))
    if cls is NoCase:  # it belongs above the mirror
        return first
    return cls("plugin", [first, disk("second")] if cls is Stripe else [first])


@asynccontextmanager
async def served_mirror(cls, root, offline=""):
    async with AsyncExitStack() as running:
        legs = []
        for name in "ab":
            top = replica(cls, root / name)
            server = Server("server", [top], listen_port=0, bind_address="127.0.0.1", auth={top.name: "127.0.0.1"})
            assert await (await running.enter_async_context(Graph(server))).up(60)
            client = Client(f"to-{name}", remote_host="127.0.0.1", remote_port=server.port, remote_subvolume=top.name)
            legs.append(FaultInjector(name, [client], reachable=name != offline))
        mirror = blame_mirror("mirror", legs, quorum_type="none")
        async with volgraph.open(NoCase("plugin", [mirror]) if cls is NoCase else mirror, wait=60) as volume:
            await volume.graph.heard_from_all(60)
            yield volume


@pytest.mark.parametrize("cls", nightly_except(CORRECT, ci=[Store, Stripe]))
async def test_replica_is_healed_after_an_outage(cls, tmp_path):
    async with served_mirror(cls, tmp_path) as volume:
        for path in "/removed", "/moved", "/appended":
            await volume.write_bytes(path, mixed_payload(300_000))

    async with served_mirror(cls, tmp_path, offline="b") as volume:
        if cls is not WriteOnce:
            await volume.unlink("/REMOVED" if cls is NoCase else "/removed")
        await volume.rename("/moved", "/there")
        async with volume.open("/appended", "ab") as file:
            await file.write(b"more")
        await volume.chmod("/appended", 0o444)
        await volume.write_bytes("/zeros", bytes(400_000))
        expected = await read_tree(volume)

    async with served_mirror(cls, tmp_path) as volume:
        assert (await volume.heal()).clean
        assert (await volume.heal(verify=True)).clean

    async with served_mirror(cls, tmp_path, offline="a") as volume:
        assert await read_tree(volume) == expected
    assert expected["/appended"].data == mixed_payload(300_000) + b"more"
