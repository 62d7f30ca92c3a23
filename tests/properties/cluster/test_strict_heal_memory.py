"""A heal or scrub of a strict mirror takes at most 50 bytes for each file, beyond its caches and its report."""

import pytest

from tests.support.cases import nightly_except
from tests.support.cluster.heal_memory import EVENTS, bytes_per_file
from tests.support.storage.bricks import needs_xattrs

pytestmark = [pytest.mark.anyio, needs_xattrs]


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("event", nightly_except(EVENTS, ci=["new disk"]))
async def test_peak_memory_grows_by_at_most_50_bytes_for_each_file(event, anyio_backend, tmp_path):
    assert await bytes_per_file(tmp_path, event, 400, 2400) <= 50
