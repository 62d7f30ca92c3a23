"""Files that were put on the bricks, or changed there, out of band."""

import os
import struct

import anyio
import pytest

import volgraph
from volgraph.translators import Afr, Posix


def mirror(a, b, **options):
    return Afr("m", [Posix("a", directory=str(a)), Posix("b", directory=str(b))], **options)


@pytest.mark.parametrize(
    ("change", "left"),
    [
        (lambda vol: vol.unlink("/only-a"), ["dir-a", "only-b"]),
        (lambda vol: vol.rename("/only-a", "/moved"), ["dir-a", "moved", "only-b"]),
        (lambda vol: vol.rmdir("/dir-a"), ["only-a", "only-b"]),
    ],
    ids=["unlink", "rename", "rmdir"],
)
def test_an_entry_that_only_a_blamed_replica_has_can_be_changed(a, b, change, left):
    (a / "only-a").write_text("a")
    (a / "dir-a").mkdir()
    (b / "only-b").write_text("b")

    async def main():
        async with volgraph.open(mirror(a, b)) as vol:
            await vol.read_bytes("/only-b")
            await change(vol)
            assert sorted(await vol.listdir("/")) == left
            assert (await vol.heal(verify=True)).clean
            assert sorted(await vol.listdir("/")) == left

    anyio.run(main)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may set capabilities")
def test_a_file_that_was_renamed_on_one_brick_keeps_its_capability(a, b):
    with volgraph.open_sync(mirror(a, b)) as vol:
        vol.write_bytes("/ping", b"program")
        vol.setxattr("/ping", "security.capability", struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0))
    (b / "ping").rename(b / "ping.old")
    with volgraph.open_sync(mirror(a, b)) as vol:
        assert vol.heal(verify=True).clean
    files = [brick / name for brick in (a, b) for name in ("ping", "ping.old")]
    assert [file for file in files if "security.capability" not in os.listxattr(file)] == []
