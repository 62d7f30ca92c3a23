"""A creation may be retried with the same gfid, on other replicas than its first attempt."""

import errno

import pytest

from tests.support.cluster.strict_healing import strict_volume
from volgraph.testing import OK, failing

pytestmark = pytest.mark.anyio


def refuse_first_creation(link):
    results = iter([failing(errno.ENOSPC)])
    link.watch(lambda moment: next(results, OK) if moment.fop in ("create", "mknod") else OK)


async def test_copy_from_first_attempt_is_stale_after_missing_a_write():
    async with strict_volume(read_subvolume="c") as s:
        await s.vol.write_bytes("/parked", b"")
        await s.vol.unlink("/parked")
        for name in "ab":
            refuse_first_creation(s.links[name])
        await s.vol.write_bytes("/f", b"old")
        await s.vol.heal()
        await s.cut("c")
        await s.vol.write_bytes("/f", b"acknowledged")
        await s.cut("a")
        assert await s.vol.read_bytes("/f") == b"acknowledged"
