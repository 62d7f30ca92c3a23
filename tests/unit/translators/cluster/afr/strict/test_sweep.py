"""A change can use the space of the files that its client has removed, although they stay parked until the sweep."""

import errno

import anyio
import pytest

import volgraph
from volgraph.translators import Afr, Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.mark.parametrize("seconds", [0, 5], ids=["before the sweep", "after the sweep"])
async def test_change_is_repeated_whenever_its_refusal_arrives(seconds, monkeypatch):
    real, refused = Memory.symlink, set()

    async def refuse_once(brick, *args):
        if brick.name in refused:
            return await real(brick, *args)
        refused.add(brick.name)
        await anyio.sleep(seconds)
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(Memory, "symlink", refuse_once)
    async with volgraph.open(Afr("mirror", map(Memory, "abc"))) as vol:
        await vol.mkdir("/other")
        await vol.write_bytes("/old", b"data")
        await vol.unlink("/old")

        await vol.symlink("target", "/other/new")

        assert (await vol.readlink("/other/new"), len(refused)) == ("target", 3)
