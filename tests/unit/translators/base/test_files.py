"""`Files`: paths on a node below the top of a graph."""

import errno

import pytest

import volgraph
from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Loc
from volgraph.translators import Memory, ReadOnly
from volgraph.translators.base.files import Files

pytestmark = pytest.mark.anyio


async def test_files_bypasses_translators_above_its_node():
    top = ReadOnly("top", [Memory("brick")])
    async with volgraph.open(top) as vol:
        files = Files(top.child)
        await files.makedirs("/a/b")
        await files.write_bytes("/a/b/f", b"below")

        assert await vol.read_bytes("/a/b/f") == b"below"


async def test_files_uses_credentials_of_given_caller():
    brick = Memory("brick")
    async with volgraph.open(brick):
        root, user = Files(brick, Call(), umask=0), Files(brick, Call(1234, 55, pid=1))
        await root.mkdir("/open", 0o777)
        await root.mkdir("/closed", 0o700)
        await user.write_bytes("/open/f", b"")

        made = await root.iatt("/open/f")
        assert (made.uid, made.gid, made.mode & 0o777) == (1234, 55, 0o644)
        with pytest.raises(PermissionError):
            await user.listdir("/closed")


async def test_locate_returns_a_loc_for_fops():
    brick = Memory("brick")
    async with volgraph.open(brick):
        files = Files(brick)
        await files.symlink("nowhere", "/link")

        assert await files.locate("/free") == Loc(NULL_GFID, ROOT_GFID, b"free")
        assert await files.locate("/link") == Loc((await files.iatt("/link")).gfid, ROOT_GFID, b"link")
        with pytest.raises(FileNotFoundError) as caught:
            await files.locate("/missing/name")
        assert (caught.value.errno, caught.value.filename) == (errno.ENOENT, "/missing/name")
