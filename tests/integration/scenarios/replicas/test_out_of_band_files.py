"""Files that were put on the bricks, or changed there, out of band."""

import errno
import os
import struct
import subprocess

import anyio
import pytest

import volgraph
from tests.support.mirrors import disk_mirror
from tests.support.scenarios.file_clock import advance_file_clock
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.blame.heal.sources import END_BYTES
from volgraph.translators.common.missed_changes import ALIKE_NS, CLOCKS_DIFFER_NS


@pytest.mark.parametrize(
    ("change", "left"),
    [
        (lambda vol: vol.unlink("/only-a"), ["dir-a", "only-b"]),
        (lambda vol: vol.rename("/only-a", "/moved"), ["dir-a", "moved", "only-b"]),
        (lambda vol: vol.rmdir("/dir-a"), ["only-a", "only-b"]),
    ],
    ids=["unlink", "rename", "rmdir"],
)
def test_entry_only_on_blamed_replica_can_be_changed(a, b, change, left):
    (a / "only-a").write_text("a")
    (a / "dir-a").mkdir()
    (b / "only-b").write_text("b")

    async def main():
        async with volgraph.open(disk_mirror(a, b)) as vol:
            await vol.read_bytes("/only-b")
            await change(vol)
            assert sorted(await vol.listdir("/")) == left
            assert (await vol.heal(verify=True)).clean
            assert sorted(await vol.listdir("/")) == left

    anyio.run(main)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may set capabilities")
def test_file_renamed_on_one_brick_keeps_its_capability(a, b):
    with volgraph.open_sync(disk_mirror(a, b)) as vol:
        vol.write_bytes("/ping", b"program")
        vol.setxattr("/ping", "security.capability", struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0))
    (b / "ping").rename(b / "ping.old")
    with volgraph.open_sync(disk_mirror(a, b)) as vol:
        assert vol.heal(verify=True).clean
    files = [brick / name for brick in (a, b) for name in ("ping", "ping.old")]
    assert [file for file in files if "security.capability" not in os.listxattr(file)] == []


def put_images(a, b, middles):
    """Put files of one name, size and mtime on the bricks of a mirror, and let a first process look at them."""
    with volgraph.open_sync(disk_mirror(a, b)) as vol:
        vol.write_bytes("/other", b"text")
    for brick, middle in zip((a, b), middles, strict=True):
        (brick / "image").write_bytes(bytes(END_BYTES) + middle + bytes(END_BYTES))
        os.utime(brick / "image", (1e9, 1e9))
    with volgraph.open_sync(disk_mirror(a, b, self_heal_daemon=False)) as vol:
        assert vol.stat("/image").st_size == 2 * END_BYTES + 1
        assert vol.health().verdict == "healthy"


def append(vol):
    with vol.open("/image", "ab") as file:
        file.write(b"more")


USES = {
    "read": lambda vol: vol.read_bytes("/image"),
    "append": append,
    "overwrite": lambda vol: vol.write_bytes("/image", b"new"),
    "truncate": lambda vol: vol.truncate("/image", 1),
    "unlink": lambda vol: vol.unlink("/image"),
    "replace": lambda vol: vol.rename("/other", "/image"),
}


@pytest.mark.parametrize("use", USES)
def test_files_differing_only_in_middle_conflict_on_first_use(a, b, use):
    put_images(a, b, (b"a", b"b"))
    with volgraph.open_sync(disk_mirror(a, b, self_heal_daemon=False)) as vol:
        with pytest.raises(OSError) as refused:
            USES[use](vol)
        assert refused.value.errno == errno.EIO
        assert len(vol.heal().split_brain) == 1
    assert [(brick / "image").read_bytes()[END_BYTES:][:1] for brick in (a, b)] == [b"a", b"b"]


def test_plain_heal_finds_files_differing_only_in_middle(a, b):
    put_images(a, b, (b"a", b"b"))
    with volgraph.open_sync(disk_mirror(a, b, self_heal_daemon=False)) as vol:
        assert [item.path for item in vol.heal().split_brain] == [b"/image"]


@pytest.mark.parametrize("use", [*USES, "heal"])
def test_first_use_clears_unverified_flag_of_equal_files(a, b, use):
    put_images(a, b, (b"=", b"="))
    with volgraph.open_sync(disk_mirror(a, b, self_heal_daemon=False)) as vol:
        USES.get(use, lambda vol: vol.heal())(vol)
        assert vol.health().verdict == "healthy"
    for file in [*a.glob("image*"), *b.glob("image*")]:
        assert not any(any(os.getxattr(file, key)) for key in os.listxattr(file) if "unverified" in key)


def test_edit_on_restored_disk_survives_later_directory_change(a, b, tmp_path):
    with volgraph.open_sync(disk_mirror(a, b)) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/edited", b"v1")
        vol.write_bytes("/d/untouched", b"v1")
    subprocess.run(["cp", "-a", b, tmp_path / "backup"], check=True)
    with volgraph.open_sync(disk_mirror(a, b)) as vol:
        write_in_place(vol, "/d/edited", b"v2")
        write_in_place(vol, "/d/untouched", b"v2")
    b.rename(tmp_path / "broken")
    subprocess.run(["cp", "-a", tmp_path / "backup", b], check=True)
    advance_file_clock(CLOCKS_DIFFER_NS + 2 * ALIKE_NS)
    (b / "d/edited").write_bytes(b"my only copy")
    os.utime(b / "d/edited", (1.6e9, 1.6e9))
    advance_file_clock()
    (b / "d/other").touch()
    with volgraph.open_sync(disk_mirror(a, b)) as vol:
        vol.heal(accept="b")
    assert b"my only copy" in [file.read_bytes() for file in (a / "d").iterdir()]
    assert (b / "d/untouched").read_bytes() == b"v2"
