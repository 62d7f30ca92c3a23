"""Off-site rounds and restores overlap their round trips, within the usual limit on open files."""

import errno
import resource
from contextlib import asynccontextmanager

import attrs
import pytest

import volgraph
from tests.support.follow import NEVER
from tests.support.protocol import fixed_latency
from tests.support.protocol.fixed_latency import FixedLatencyNetwork
from tests.support.protocol.round_trips import count_round_trips
from tests.support.rules import blame_mirror
from volgraph import Graph, Translator
from volgraph.graph import fail
from volgraph.testing.runtime.network import simulated
from volgraph.translators import Client, Follow, Memory, Posix, Server
from volgraph.translators.features.follow.target import PIECE_BYTES

pytestmark = pytest.mark.anyio

PIECES = [bytes([number]) * PIECE_BYTES for number in range(1, 33)]


@attrs.define(eq=False)
class FailsSecondPiece(Translator):
    async def writev(self, call, fd, data, offset, flags=0):
        if offset == PIECE_BYTES:
            raise fail(errno.EIO)
        return await self.child.writev(call, fd, data, offset, flags)


@asynccontextmanager
async def with_distant_target(export):
    """Open a volume whose target is one second away."""
    near, far = simulated(1), simulated(2)
    near.network = far.network = FixedLatencyNetwork()
    client = Client("far", remote_host="far", remote_port=7000, remote_subvolume=export.name)
    async with (
        Graph(Server("server", [export], listen_port=7000, auth={export.name: "*"}), far),
        volgraph.open(Follow("offsite", [Memory("m")], target=client, delay=NEVER), seams=near) as vol,
    ):
        yield vol


async def write_small_files(vol, count):
    for number in range(count):
        await vol.write_bytes(f"/f{number}", b"%d" % number)


@pytest.mark.virtual_time
async def test_500_small_files_take_few_more_round_trips_than_one():
    trips = {}
    for count in (1, 500):
        async with with_distant_target(Memory("far")) as vol:
            await write_small_files(vol, count)
            trips[count] = await count_round_trips(vol.heal())
    assert trips[500] - trips[1] < 10


@pytest.mark.virtual_time
async def test_pieces_of_a_large_file_overlap(monkeypatch):
    monkeypatch.setattr(fixed_latency, "ONE_WAY_SECONDS", 0.03)  # a second for each piece would mean a slow link
    limit = len(PIECES) / 2 * 0.06
    pieces, received = iter(PIECES), []

    async def source():
        return next(pieces, b"")

    async def sink(piece):
        received.append(piece)

    async with with_distant_target(Memory("far")) as vol:
        target = vol.graph.node("offsite").open_target()
        await target.list("", {}.__setitem__)
        assert await count_round_trips(target.put("f", source, len(PIECES) * PIECE_BYTES, {})) < limit
        assert await count_round_trips(target.get("f", sink)) < limit
    assert received == PIECES


@pytest.mark.virtual_time
async def test_upload_with_one_failed_piece_is_not_published():
    async with with_distant_target(FailsSecondPiece("far", [disk := Memory("disk")])) as vol:
        await vol.write_bytes("/small", b"data")
        await vol.write_bytes("/large", b"".join(PIECES[:4]))
        await vol.heal()
        assert {"/small", "/large"} & disk.image().keys() == {"/small"}


@pytest.mark.nightly
@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_round_to_three_local_replicas_works_within_1024_open_files(tmp_path, io_mode, request):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
    request.addfinalizer(lambda: resource.setrlimit(resource.RLIMIT_NOFILE, limits))
    for name in "abc":
        (tmp_path / name).mkdir()
    target = blame_mirror("far", [Posix(name, directory=tmp_path / name, io_mode=io_mode) for name in "abc"])
    async with volgraph.open(Follow("offsite", [Memory("m")], target=target, delay=NEVER)) as vol:
        await write_small_files(vol, 600)
        await vol.heal()
    assert [len([*(tmp_path / name).glob("f*")]) for name in "abc"] == [600] * 3
