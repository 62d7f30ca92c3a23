"""Reads that meet another client's hold."""

import pytest

from tests.support.cluster.shared_mirror import shared_mirror
from volgraph.testing import OK

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def test_read_that_waits_for_a_writer_sets_no_dirty_flag():
    """Otherwise, the reads of several clients would keep sending each other to the lock."""
    sent = set()

    def record(moment):
        sent.add(moment.fop)
        return OK

    async with shared_mirror(strict_writes=True) as shared:
        writer, reader = shared.clients
        async with writer.vol.open("/f", "w") as file:
            await file.write(b"new")
            for link in reader.links.values():
                link.watch(record)

            assert await reader.vol.read_bytes("/f") == b"new"
            assert "inodelk" in sent
            assert "xattrop" not in sent
