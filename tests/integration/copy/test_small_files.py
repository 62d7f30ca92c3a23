"""A small file is copied out of a volume without an open, and with all that an open would have found."""

import os

import attrs
import pytest

import volgraph
from benchmarks.simulation import simulate
from tests.support.protocol.counted_mirror import counted_mirror
from volgraph import Translator
from volgraph.graph.features import INLINE_BYTES_MAX
from volgraph.translators import Afr, Memory, Posix, Trash
from volgraph.vfs.resolver import LOOKUP_CONTENTS_MAX

pytestmark = pytest.mark.anyio

XATTRS = {"user.empty": b"", "user.binary": b"\0value\xff", "user.number": b"12\0"}
SIZES = (1, LOOKUP_CONTENTS_MAX, LOOKUP_CONTENTS_MAX + 1, INLINE_BYTES_MAX)


def disks(directory, names):
    for name in names:
        (directory / name).mkdir(exist_ok=True)
    return [Posix(name, directory=directory / name) for name in names]


STACKS = {
    "brick": lambda directory: disks(directory, "a")[0],
    "pair": lambda directory: Afr("mirror", disks(directory, "ab")),
    "three": lambda directory: Afr("mirror", disks(directory, "abc")),
    "trash": lambda directory: Trash("trash", [Afr("mirror", disks(directory, "abc"))]),
}


async def store(vol):
    await vol.mkdir("/d")
    for size in SIZES:
        await vol.write_bytes(f"/d/{size}", b"x" * size)
        for name, value in XATTRS.items():
            await vol.setxattr(f"/d/{size}", name, value)


def xattrs_of(path):
    return {name: os.getxattr(path, name) for name in os.listxattr(path) if not name.startswith("security.")}


def assert_copied(directory):
    copies = {each.name: (each.read_bytes(), xattrs_of(each)) for each in directory.iterdir()}
    assert copies == {str(size): (b"x" * size, XATTRS) for size in SIZES}


@pytest.mark.parametrize("stack", STACKS)
async def test_local_file_keeps_its_xattrs_and_is_not_opened(stack, tmp_path):
    async with volgraph.open(STACKS[stack](tmp_path)) as vol:
        await store(vol)
    async with volgraph.open(STACKS[stack](tmp_path)) as vol:
        with vol.profile() as profile:
            await vol.copy_out("/d", tmp_path / "out")
    assert_copied(tmp_path / "out")
    assert {"open", "fstat", "fgetxattr"}.isdisjoint(profile.snapshot()["a"])


def test_served_file_keeps_its_xattrs_while_another_client_holds_it(tmp_path):
    async def main():
        async with counted_mirror() as mirror:
            writer, reader = await mirror.connect(), await mirror.connect()
            await store(writer)
            await reader.copy_out("/d", tmp_path / "held")
            await mirror.measure(reader.copy_out("/d", tmp_path / "idle"))
            async with writer.open("/d/1", "r+b") as file:
                await file.write(b"new")
                await reader.copy_out("/d/1", tmp_path / "new")

    simulate(main())
    assert_copied(tmp_path / "held")
    assert_copied(tmp_path / "idle")
    assert ((tmp_path / "new").read_bytes(), xattrs_of(tmp_path / "new")) == (b"new", XATTRS)


def test_served_file_costs_one_lookup_per_replica(tmp_path):
    async def main():
        async with counted_mirror() as mirror:
            writer, reader = await mirror.connect(), await mirror.connect()
            await writer.mkdir("/d")
            for number in range(32):
                await writer.write_bytes(f"/d/{number}", b"data")
            _, _, messages = await mirror.measure(reader.copy_out("/d", tmp_path / "out"))
            assert messages.total() <= 32 * 3 + 32

    simulate(main())
    assert [each.read_bytes() for each in (tmp_path / "out").iterdir()] == [b"data"] * 32


async def test_small_sparse_file_keeps_its_hole(tmp_path):
    async with volgraph.open(STACKS["three"](tmp_path)) as vol:
        async with vol.open("/f", "wb") as file:
            await file.pwrite(b"end", 200_000)
        count = await vol.copy_out("/f", tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == bytes(200_000) + b"end"
    assert max(count.bytes, (tmp_path / "out").stat().st_blocks * 512) < 100_000


@pytest.mark.parametrize("mode", [0o200, 0o044])
async def test_owner_without_read_permission_gets_no_copy(mode, tmp_path):
    """The bricks would serve the data without an open, but hide the xattrs."""
    async with volgraph.open(Memory("brick")) as vol:
        await vol.chmod("/", 0o777)
        vol._caller.call = attrs.evolve(vol._caller.call, uid=1000, gid=1000, groups=())
        await store(vol)
        await vol.chmod("/d/1", mode)
        with pytest.raises(PermissionError):
            await vol.copy_out("/d/1", tmp_path / "out")
        with pytest.raises(PermissionError):
            await vol.read_bytes("/d/1")
    assert not (tmp_path / "out").exists()


async def test_plugin_that_changes_xattrs_is_not_bypassed(tmp_path):
    class Labelling(Translator):
        features = Translator.features

        async def fgetxattr(self, call, fd, name):
            return attrs.evolve(await self.child.fgetxattr(call, fd, name), values={"user.label": b"added"})

    async with volgraph.open(Labelling("top", [Memory("brick")])) as vol:
        await vol.write_bytes("/f", b"data")
        await vol.copy_out("/f", tmp_path / "out")
    assert xattrs_of(tmp_path / "out") == {"user.label": b"added"}


async def test_named_symlink_is_followed(tmp_path):
    async with volgraph.open(STACKS["three"](tmp_path)) as vol:
        await store(vol)
        await vol.symlink("d/1", "/link")
        await vol.copy_out("/link", tmp_path / "out")
    assert ((tmp_path / "out").read_bytes(), xattrs_of(tmp_path / "out")) == (b"x", XATTRS)
