"""A client that is notified of another client's change refreshes its set of readable replicas."""

import pytest

from tests.support.cluster.bench import afr_of, clients
from volgraph.graph.helpers import subscribe_changes

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.mark.parametrize("missed", [0, 1])
async def test_change_notification_stops_reads_from_newly_stale_replica(missed: int) -> None:
    async with clients() as (reader, writer):
        await reader.write("f", b"rent 500")
        await afr_of(reader).rest()
        fd = await reader.open("f")
        assert bytes((await reader.top.readv(reader.call, fd, 9, 0)).data) == b"rent 500"
        for brick in reader.bricks:  # as a server does
            subscribe_changes(brick, lambda event: None)
        writer.links[missed].go_down()
        await writer.write("f", b"rent 900")
        await afr_of(writer).rest()

        assert bytes((await reader.top.readv(reader.call, fd, 9, 0)).data) == b"rent 900"
