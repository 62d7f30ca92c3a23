"""The anonymous-inode directory that GlusterFS's healer keeps on each brick."""

import pytest

import volgraph
from tests.support.cluster.bench import FaultyLink
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Loc
from volgraph.translators import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

NAME = ".glusterfs-anonymous-inode-5f0c3a52-9a0b-4d7e-8e64-0a1b2c3d4e5f"


async def test_anonymous_inode_directory_is_hidden_protected_and_not_healed(anyio_backend: str) -> None:
    a, b = (FaultyLink(name, [Memory(f"{name}-brick")]) for name in "ab")
    async with volgraph.open(blame_mirror("mirror", [a, b], self_heal_daemon=False)) as volume:
        await volume.mkdir("/d")
        own = Loc(parent=ROOT_GFID, name=NAME.encode())
        await a.mkdir(Call(xdata={"gfid-req": a.seams.new_gfid()}), own, 0o700, 0)

        assert await volume.listdir("/") == ["d"]
        for change in (volume.stat, volume.rmdir, volume.mkdir):
            with pytest.raises(PermissionError):
                await change(f"/{NAME}")
        with pytest.raises(PermissionError):
            await volume.rename("/d", f"/{NAME}")
        await volume.rmtree("/")
        await volume.heal(full=True)

        assert (await a.lookup(Call(), own)).iatt.is_dir
        with pytest.raises(FileNotFoundError):
            await b.lookup(Call(), own)
