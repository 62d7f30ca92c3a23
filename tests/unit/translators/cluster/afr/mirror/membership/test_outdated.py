"""Two replicas are online in turn. A client that has seen the newer state never reads the outdated replica."""

import errno

import anyio
import pytest

from tests.support.cluster.bench import Bench, afr_of, clients, heal_and_check, mirror
from tests.support.cluster.lock_clients import in_virtual_time
from volgraph.graph import State, fail

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def change_without(bench: Bench, child: int) -> None:
    with bench.offline(child):
        await bench.write("doc", b"new")


async def test_lone_outdated_replica_refuses_reads_and_names_newer_peer() -> None:
    async with mirror(self_heal_daemon=True) as bench:
        await bench.write("doc", b"old")
        bench.links[1].go_down()
        await bench.write("doc", b"new")
        bench.links[0].go_down()
        bench.links[1].come_up()

        with pytest.raises(OSError) as refused:
            await bench.read("doc")
        assert refused.value.errno == errno.ENOTCONN
        assert "b1: it lacks changes that b0 has" in bench.top.down_reason

        bench.links[0].come_up()
        assert await bench.read("doc") == b"new"


async def test_outdated_replica_serves_after_newer_peer_is_forgotten() -> None:
    async with mirror(self_heal_daemon=True) as bench:
        await bench.write("doc", b"old")
        bench.links[1].go_down()
        await bench.write("doc", b"new")
        bench.links[0].go_down()
        bench.links[1].come_up()
        await afr_of(bench).take_out("b0")

        assert await bench.read("doc") == b"old"


async def test_healed_replica_may_serve_alone() -> None:
    async with mirror(self_heal_daemon=True) as bench:
        await bench.write("doc", b"old")
        await change_without(bench, 1)
        await heal_and_check(bench)
        bench.links[0].go_down()

        assert bench.top.state is State.UP
        assert await bench.read("doc") == b"new"


@pytest.mark.both_loops
@in_virtual_time
async def test_replica_healed_by_another_client_may_serve_alone() -> None:
    """This client never heals it, because the other client does so first."""
    async with clients(self_heal_daemon=True) as (one, other):
        await anyio.sleep(5)
        afr_of(one).self_heal_daemon = afr_of(other).self_heal_daemon = False  # from now on
        await one.write("doc", b"old")
        await change_without(one, 1)
        await anyio.sleep(5)
        one.links[0].go_down()
        assert one.top.state is State.DOWN
        one.links[0].come_up()

        assert (await afr_of(other).heal()).clean
        await anyio.sleep(5)
        one.links[0].go_down()
        assert one.top.state is State.UP
        assert await one.read("doc") == b"new"


@pytest.mark.parametrize("fop", ["finodelk", "fxattrop", "writev"])
async def test_online_replica_that_failed_a_write_does_not_serve_alone(fop: str) -> None:
    """It makes no difference whether the lock, the pre-op or the write failed."""
    async with mirror(self_heal_daemon=True) as bench:
        fd = await bench.create("doc")
        await bench.top.writev(bench.call, fd, b"old", 0)
        await bench.top.flush(bench.call, fd)
        await afr_of(bench).rest()
        bench.links[1].refuse = lambda name, args: fail(errno.EIO) if name == fop else None
        await bench.top.writev(bench.call, fd, b"new", 0)
        bench.links[1].refuse = lambda name, args: None
        bench.links[0].go_down()

        with pytest.raises(OSError, match=r"quorum is not met|too few children are up|is partial"):
            await bench.read("doc")
        with pytest.raises(OSError, match=r"quorum is not met|too few children are up|is partial"):
            await bench.top.writev(bench.call, fd, b"!", 0)

        bench.links[0].come_up()
        assert await bench.read("doc") == b"new"


async def test_replica_with_one_partial_file_serves_other_files_alone() -> None:
    """After ENOSPC the replica also misses the later writes, and records that its own copy is partial."""
    async with mirror(self_heal_daemon=True) as bench:
        await bench.write("doc", b"whole")
        fd = await bench.create("video")
        bench.links[1].refuse = lambda name, args: fail(errno.ENOSPC) if name == "writev" else None
        for offset in range(3):
            await bench.top.writev(bench.call, fd, b"x", offset)
        await bench.top.flush(bench.call, fd)
        await afr_of(bench).rest()
        bench.links[0].go_down()

        assert await bench.read("doc") == b"whole"
        with pytest.raises(OSError, match="is partial"):
            await bench.read("video")
