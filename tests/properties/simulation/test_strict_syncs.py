"""An fsync over servers keeps its hold, so a crash finds the synced copies dirty."""

import errno

import anyio
import pytest

from tests.support.simulation.silence import servers

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


def lose_power(cluster, names):
    for name in names:
        cluster.disconnect(name)
        cluster.bricks[name].crash("synced")
        cluster.bricks[name].restart()
        cluster.network.accept_again(name)


@pytest.mark.parametrize(("crashed", "offline"), [("", "a"), ("abc", ""), ("abc", "a"), ("bc", "a")])
async def test_synced_data_survives_its_writer_and_a_power_loss(crashed, offline):
    async with servers(journal=True) as cluster:
        x, y = await cluster.clients("xy")
        async with x.open("/f", "w") as file:
            await x.fsync("/")
            for data in b"first", b"later":
                await file.pwrite(data, 0)
                await file.fsync()
            assert [brick.locks.held for brick in cluster.bricks.values()] == [2] * 3
            for name in "abc":
                cluster.network.cut("x", name)
                cluster.network.partition("x", name)
            lose_power(cluster, crashed)
            for name in offline:
                cluster.disconnect(name)
            await anyio.sleep(10)
            assert await y.read_bytes("/f") == b"later"
            await cluster.converge()
        assert await x.read_bytes("/f") == b"later"


async def test_write_that_is_lost_after_a_sync_fails_the_next_one():
    async with servers(journal=True) as cluster:
        volume = await cluster.client()
        async with volume.open("/f", "w") as file:
            await volume.fsync("/")
            await file.pwrite(b"first", 0)
            await file.fsync()
            await file.pwrite(b"later", 0)
            lose_power(cluster, "abc")
            await anyio.sleep(10)
            with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO):
                await file.fsync()
        assert await volume.read_bytes("/f") == b"first"
