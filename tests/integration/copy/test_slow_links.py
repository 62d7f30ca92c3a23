"""On a slow link, a transfer queues so little that pings, other requests and its own clean-up still get through."""

import anyio
import pytest

from tests.support.follow import NEVER
from tests.support.mirror_kinds import on_both_kinds
from tests.support.protocol.distant_mirror import MIB, SlowLinks, served, served_mirror, simulate
from volgraph.admin import admin_of
from volgraph.graph import Call
from volgraph.graph.sparse import SparseReader
from volgraph.testing.runtime.network import SimConnection
from volgraph.translators import Follow, Memory, Unify

MEGABIT = 125e3
DATA = b"x" * (8 * MIB)


@pytest.fixture
def large(tmp_path):
    (tmp_path / "large").write_bytes(DATA)
    return tmp_path / "large"


async def seconds_to_cancel(work, after):
    with anyio.move_on_after(after) as scope:
        await work
    assert scope.cancelled_caught
    return anyio.current_time() - scope.deadline


@on_both_kinds
def test_copy_keeps_its_connections_at_500_kbit_per_replica(large, mirror_kind, monkeypatch, caplog):
    monkeypatch.setattr(SimConnection, "unsent", 0)  # a real socket's buffer hides the progress of a whole block

    async def main():
        async with served_mirror(mirror_kind, bytes_per_second=MEGABIT / 2, links=SlowLinks) as volume:
            await volume.copy_in(large, "/f")
            with anyio.fail_after(2 * len(DATA) / (MEGABIT / 2)):  # fencing each replica in turn would never end
                assert await volume.read_bytes("/f") == DATA

    simulate(main)
    assert "offline" not in caplog.text


@on_both_kinds
@pytest.mark.parametrize("after", [0.5, 5, 13])
def test_cancelled_copy_removes_its_file_at_2_mbit_per_replica(large, after, mirror_kind):
    async def main():
        async with served_mirror(mirror_kind, bytes_per_second=2 * MEGABIT * len(mirror_kind.replicas)) as volume:
            await seconds_to_cancel(volume.copy_in(large, "/f"), after)
            assert not await volume.exists("/f")

    simulate(main)


@pytest.mark.parametrize("files", [4, 16])
def test_cancelled_drain_stops_within_seconds_at_10_mbit(files):
    def pool(clients):
        return Unify(
            "pool", [Memory("a", size_limit=900 * MIB), *clients], namespace=Memory("n"), scheduler="most-free"
        )

    async def main():
        async with served([Memory("b", size_limit=100 * MIB)], pool, 10 * MEGABIT) as volume:
            for number in range(files):
                await volume.write_bytes(f"/{number}", DATA[: 32 * MIB // files])
            assert await seconds_to_cancel(admin_of(volume.graph).drain("a"), 10) < 5

    simulate(main)


def test_cancelled_upload_leaves_one_piece_queued_at_4_mbit():
    def follow(clients):
        return Follow("offsite", [Memory("m")], target=clients[0], delay=NEVER)

    async def endless():
        return DATA[:MIB]

    async def main():
        async with served([Memory("far")], follow, 4 * MEGABIT) as volume:
            target = volume.graph.node("offsite").open_target()
            await target.list("", {}.__setitem__)
            await seconds_to_cancel(target.put("f", endless, 100 * MIB, {}), 5)
            with anyio.fail_after(3):
                await target.list("", {}.__setitem__)

    simulate(main)


def test_download_advances_piece_by_piece_at_4_mbit():
    """A lost connection discards what was read ahead, so long steps might never complete."""

    async def main():
        async with served([Memory("a")], lambda clients: clients[0], 4 * MEGABIT) as volume:
            await volume.write_bytes("/f", DATA)
            async with volume.open("/f", "rb") as file:
                reader = SparseReader(volume.graph.top, Call(), file._fd, len(DATA))
                while reader.offset < len(DATA):
                    with anyio.fail_after(3):
                        await anext(reader)

    simulate(main)
