"""A client that hears of another one's change asks again which copies are good."""

import pytest

from tests.support.cluster.bench import afr_of, clients
from volgraph.graph.helpers import subscribe_changes

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.mark.parametrize("missed", [0, 1])
async def test_a_copy_that_another_client_has_missed_is_not_read_into_a_cache(missed: int) -> None:
    async with clients() as (reader, writer):
        await reader.write("f", b"rent 500")
        await afr_of(reader).rest()
        fd = await reader.open("f")
        assert bytes((await reader.top.readv(reader.call, fd, 9, 0)).data) == b"rent 500"
        for brick in reader.bricks:  # as a server does
            subscribe_changes(brick, lambda event: None)
        writer.switches[missed].turn(False)
        await writer.write("f", b"rent 900")
        await afr_of(writer).rest()

        assert bytes((await reader.top.readv(reader.call, fd, 9, 0)).data) == b"rent 900"
