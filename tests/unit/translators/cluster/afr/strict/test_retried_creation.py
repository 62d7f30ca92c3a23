"""A creation may be retried with the same gfid, on other replicas than its first attempt."""

import errno
import itertools
from unittest import mock

import pytest

import volgraph
from tests.support.cluster.strict_healing import strict_volume
from volgraph.testing import OK, failing
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Posix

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
        await write_in_place(s.vol, "/f", b"acknowledged")
        await s.cut("a")
        assert await s.vol.read_bytes("/f") == b"acknowledged"


@pytest.mark.slow
@pytest.mark.parametrize("metadata", ["sidecar", "auto"])
@pytest.mark.linux
async def test_file_with_contents_is_created_at_the_second_attempt(tmp_path, metadata):
    for name in "abc":
        (tmp_path / name).mkdir()
    bricks = [Posix(name, directory=tmp_path / name, metadata=metadata) for name in "abc"]
    afr = Afr("mirror", bricks)
    async with volgraph.open(afr) as vol:
        await vol.put("/parked", b"")
        await vol.unlink("/parked")
        full_once = itertools.chain([OSError(errno.ENOSPC, "full")] * len(bricks), itertools.repeat(None))
        with mock.patch.object(type(bricks[0].brick.reserve), "check", side_effect=full_once):
            await vol.put("/f", b"small")
        assert [(tmp_path / name / "f").read_bytes() for name in "abc"] == [b"small"] * 3
