"""Sharded files on a real cluster of two mirrors. volgraph and a GlusterFS mount read each other's files."""

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import volgraph
from tests.support.gluster.cluster_volumes import mounted
from tests.support.gluster.glusterd import Cluster, Volume
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("on_tmpfs")

MIB = 1 << 20
BLOCK = 4 * MIB


@pytest.fixture(scope="module")
def images(cluster: Cluster) -> Volume:
    return cluster.volume("images", "replica", "2", bricks=4, features_shard="on", features_shard_block_size="4MB")


def blocks(volume: Volume) -> set[str]:
    """The names of all blocks that any brick has."""
    return {path.name for brick in volume.bricks for path in brick.glob(".shard/*") if path.name != ".remove_me"}


def markers(volume: Volume) -> list[str]:
    return [path.name for brick in volume.bricks for path in brick.glob(".shard/.remove_me/*")]


def test_glusterfs_reads_small_file_on_fresh_sharded_volume(images: Volume) -> None:
    assert not any((brick / ".shard").exists() for brick in images.bricks), "this test needs the volume new"
    with mounted(images) as mount, volgraph.open_sync(images.url) as vol:
        vol.write_bytes("/short", b"hello world")
        assert (mount.path / "short").read_bytes() == b"hello world"
        vol.unlink("/short")


def test_volgraph_and_glusterfs_read_each_others_shards(images: Volume) -> None:
    data = os.urandom(40 * MIB)
    with mounted(images) as mount, volgraph.open_sync(images.url) as vol:
        vol.write_bytes("/ours", data)
        assert (mount.path / "ours").read_bytes() == data
        (mount.path / "theirs").write_bytes(data)
        assert vol.read_bytes("/theirs") == data

        one, two = (mount.path / name for name in ("ours", "theirs"))
        assert one.stat().st_blocks == vol.stat("/ours").st_blocks == 40 * MIB // 512
        # GlusterFS counts blocks as it writes, and the disk may not have allocated all of them by then.
        assert two.stat().st_blocks == vol.stat("/theirs").st_blocks
        assert sorted(vol.listdir("/")) == sorted(os.listdir(mount.path)) == ["ours", "theirs"]
        with pytest.raises(PermissionError):
            vol.stat("/.shard")
        for name in ("ours", "theirs"):
            brick = next(brick for brick in images.bricks if (brick / name).exists())
            gfid = os.getxattr(brick / name, "trusted.gfid").hex()
            assert len([block for block in blocks(images) if block.replace("-", "").startswith(gfid)]) == 9


def test_both_clients_see_truncation_and_overwrite_of_shards(images: Volume) -> None:
    """The kernel keeps the contents until the file has a new time, whichever block was changed."""
    data = os.urandom(13 * MIB)
    with mounted(images, "contents") as mount, volgraph.open_sync(images.url) as vol:
        file = mount.path / "changed"
        vol.write_bytes("/changed", data)
        assert file.read_bytes() == data
        vol.truncate("/changed", 9 * MIB)
        expected = bytearray(data[: 9 * MIB])
        wait_until(lambda: file.read_bytes() == expected, "the mount shows the shorter file")
        for offset in (BLOCK - 2, BLOCK + 100):
            with vol.open("/changed", "r+") as ours:
                ours.pwrite(b"ours", offset)
            expected[offset : offset + 4] = b"ours"
            wait_until(lambda: file.read_bytes() == expected, f"the mount shows the write at {offset}")

        with open(file, "r+b") as theirs:
            theirs.seek(2 * BLOCK - 3)
            theirs.write(b"theirs")
            theirs.truncate(20 * MIB)
        expected += bytes(11 * MIB)
        expected[2 * BLOCK - 3 : 2 * BLOCK + 3] = b"theirs"
        assert vol.read_bytes("/changed") == expected
        os.truncate(file, 5)
        assert vol.read_bytes("/changed") == expected[:5]


@pytest.mark.nightly
def test_sparse_files_allocate_only_written_shards(images: Volume) -> None:
    before = blocks(images)
    with mounted(images) as mount, volgraph.open_sync(images.url) as vol:
        with vol.open("/ours-far", "w") as ours:
            ours.pwrite(b"end", 90 * MIB)
        with open(mount.path / "theirs-far", "wb") as theirs:
            theirs.seek(90 * MIB)
            theirs.write(b"end")
        expected = bytes(90 * MIB) + b"end"
        assert vol.read_bytes("/ours-far") == vol.read_bytes("/theirs-far") == expected
        assert len(blocks(images) - before) == 2
        assert (mount.path / "ours-far").read_bytes() == expected


def test_two_appenders_lose_no_line(images: Volume) -> None:
    with volgraph.open_sync(images.url) as one, volgraph.open_sync(images.url) as two:
        one.write_bytes("/log", bytes(BLOCK - 1000))
        with one.open("/log", "a") as first, two.open("/log", "a") as second:
            for number in range(20):
                (first, second)[number % 2].write(b"%099d\n" % number)
        assert one.read_bytes("/log")[BLOCK - 1000 :] == b"".join(b"%099d\n" % number for number in range(20))


def test_concurrent_appends_with_glusterfs_in_first_shard_lose_nothing(images: Volume) -> None:
    lines = [b"%09d\n" % number for number in range(80)]
    with mounted(images) as mount, volgraph.open_sync(images.url) as vol, ThreadPoolExecutor(1) as pool:
        vol.write_bytes("/shared", b"")

        def append(opened: Callable[[], Any], lines: list[bytes]) -> None:
            for line in lines:
                with opened() as file:
                    file.write(line)

        theirs = pool.submit(append, lambda: open(mount.path / "shared", "ab"), lines[::2])  # noqa: SIM115
        append(lambda: vol.open("/shared", "a"), lines[1::2])
        theirs.result()
        assert sorted(vol.read_bytes("/shared").splitlines(True)) == lines


def test_shards_are_deleted_only_after_last_close(images: Volume) -> None:
    with mounted(images) as mount, volgraph.open_sync(images.url) as vol:
        for path in vol.listdir("/"):
            vol.unlink(f"/{path}")
        data = os.urandom(13 * MIB)
        vol.write_bytes("/theirs", data)
        vol.write_bytes("/ours", data)
        with open(mount.path / "theirs", "r+b") as theirs:
            theirs.write(data[:1])
            theirs.flush()
            os.fsync(theirs.fileno())
            with vol.open("/ours") as ours:
                vol.unlink("/theirs")
                (mount.path / "ours").unlink()
                time.sleep(1)  # time for a wrong deletion to happen; the test does not depend on it
                assert ours.pread(9, 9 * MIB) == os.pread(theirs.fileno(), 9, 9 * MIB) == data[9 * MIB : 9 * MIB + 9]
        vol.write_bytes("/last", data)
        vol.unlink("/last")
        last = mount.path / "any"
        last.write_bytes(data)
        last.unlink()  # a real client then looks for markers
        wait_until(lambda: not blocks(images) and not markers(images), "the blocks are gone")
