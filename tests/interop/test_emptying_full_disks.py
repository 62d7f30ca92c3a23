"""A volume can be emptied after its disks have run out of blocks or inodes, also through another process."""

import errno
import itertools
import os
import subprocess
from contextlib import ExitStack, contextmanager, suppress

import anyio
import pytest

import volgraph
from tests.support.cases import nightly_except
from tests.support.storage.file_systems import file_system, mounted
from tests.support.storage.unprivileged import IN_MEMORY, USER, user_directory
from volgraph.admin import LocalAdmin
from volgraph.imports import resolve_lazy_imports
from volgraph.translators import Afr, Posix, Unify

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")

BIG = 1 << 20


def disk(point, kind):
    if kind == "tmpfs":
        return mounted(point, "-t", "tmpfs", "-o", "size=24m,nr_inodes=600", "tmpfs")
    if not kind.startswith("ext4"):
        return file_system(point, kind)
    for_root = "5" if kind == "ext4-reserved" else "0"
    options = ["-q", "-b", "4096", "-I", "256", "-N", "400", "-m", for_root]
    subprocess.run(["mkfs.ext4", *options, f"{point}.img", "48M"], check=True, capture_output=True)
    return mounted(point, "-o", "loop", f"{point}.img")


@contextmanager
def acting_as(uid):
    before = os.geteuid()
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(before)


def use_all_blocks(point):
    with open(f"{point}/filler", "ab", buffering=0) as filler:
        for size in 16 << 20, 1 << 20, 1 << 16, 4096, 4096:
            with suppress(OSError):
                while True:
                    os.posix_fallocate(filler.fileno(), filler.seek(0, os.SEEK_END), size)
            os.fsync(filler.fileno())


def use_all_inodes(point):
    with suppress(OSError):
        for number in itertools.count():
            os.mknod(f"{point}/filler{number}")
    assert os.statvfs(point).f_ffree == 0


def remove_fillers(points):
    with acting_as(0):
        for point in points:
            os.unlink(f"{point}/filler")


def stack(shape, points):
    bricks = [Posix(name, directory=f"{point}/brick") for name, point in zip("abc", points, strict=False)]
    if shape == "pool":
        return Unify("pool", bricks[:2], namespace=bricks[2])
    return bricks[0] if shape == "brick" else Afr("mirror", bricks)


@contextmanager
def disks(kind, shape, uid):
    """Yield the mount points of a volume's disks, and act as `uid`."""
    resolve_lazy_imports()
    with user_directory(IN_MEMORY) as top, ExitStack() as mounts:
        points = [f"{top}/{name}" for name in {"brick": "a", "pair": "ab"}.get(shape, "abc")]
        for point in points:
            mounts.enter_context(disk(point, kind))
            os.mkdir(f"{point}/brick")
            os.chown(f"{point}/brick", uid, -1)
        with acting_as(uid):
            yield points


def populate(vol):
    vol.makedirs("/d/empty")
    for number in range(30):
        vol.write_bytes(f"/d/small{number}", b"small")
    vol.write_bytes("/big", bytes(BIG))


def assert_can_be_emptied(vol, kind="", free_reserve=None):
    assert vol.read_bytes("/d/small0") == b"small"
    if kind == "ext4-reserved":  # released blocks go to root, and parking a directory needs one
        for name in {*vol.listdir("/d")} - {"empty"}:
            vol.unlink(f"/d/{name}")
        vol.unlink("/big")
        free_reserve()
        vol.rmtree("/d")
    else:
        vol.rmdir("/d/empty")
        vol.rmtree("/d")
        vol.unlink("/big")
    assert vol.listdir("/") == []
    assert vol.heal().clean


FILLS = {"blocks": use_all_blocks, "inodes": use_all_inodes}
USERS = {"root": 0, "user": USER.pw_uid}
EXHAUSTED = [
    *((kind, "blocks") for kind in ("ext4", "ext4-reserved", "xfs", "btrfs", "tmpfs")),
    *((kind, "inodes") for kind in ("ext4", "tmpfs")),
]
BY_OTHERS = [
    (*disk, *rest) for disk in EXHAUSTED for rest in itertools.product(("mirror", "pool"), USERS, (False, True))
]
BY_OTHERS_IN_CI = [
    ("ext4", "blocks", "mirror", "root", False),
    ("ext4", "blocks", "pool", "user", False),
    ("ext4", "inodes", "mirror", "root", True),
    ("ext4", "inodes", "mirror", "user", False),
    ("ext4-reserved", "blocks", "mirror", "user", False),
    ("xfs", "blocks", "mirror", "root", False),
    ("xfs", "blocks", "pool", "user", False),
    ("btrfs", "blocks", "mirror", "user", False),
    ("btrfs", "blocks", "pool", "root", True),
]
BY_ITSELF = [
    (*disk, *rest)
    for disk in (("ext4", 5), ("ext4", BIG), ("tmpfs", 5))
    for rest in itertools.product(("pair", "mirror", "pool"), USERS)
]
BY_ITSELF_IN_CI = [("ext4", 5, "mirror", "root"), ("ext4", BIG, "pair", "user"), ("ext4", BIG, "pool", "user")]


@pytest.mark.parametrize(("kind", "lacks", "shape", "who", "is_open"), nightly_except(BY_OTHERS, ci=BY_OTHERS_IN_CI))
def test_volume_can_be_emptied_after_another_program_has_filled_its_disks(kind, lacks, shape, who, is_open):
    with disks(kind, shape, USERS[who]) as points, ExitStack() as opened:
        vol = opened.enter_context(volgraph.open_sync(stack(shape, points)))
        populate(vol)
        if not is_open:
            opened.close()
        with acting_as(0):
            for point in points:
                FILLS[lacks](point)
        if not is_open:
            vol = opened.enter_context(volgraph.open_sync(stack(shape, points)))
        assert_can_be_emptied(vol, kind, lambda: remove_fillers(points))
        opened.close()
        assert [os.listdir(f"{point}/brick") for point in points] == [[".glusterfs"]] * len(points)


@pytest.mark.parametrize(("kind", "size", "shape", "who"), nightly_except(BY_ITSELF, ci=BY_ITSELF_IN_CI))
def test_volume_that_has_filled_its_own_disks_can_be_emptied_and_used_again(kind, size, shape, who):
    with disks(kind, shape, USERS[who]) as points:
        with volgraph.open_sync(stack(shape, points)) as vol:
            populate(vol)
            with pytest.raises(OSError) as caught:
                for number in itertools.count():
                    vol.write_bytes(f"/d/more{number}", bytes(size))
            assert caught.value.errno == errno.ENOSPC
        with volgraph.open_sync(stack(shape, points)) as vol:
            assert_can_be_emptied(vol)
            populate(vol)


def test_ordinary_user_can_balance_a_pool_with_one_full_disk():
    with disks("ext4", "pool", USER.pw_uid) as points:
        with volgraph.open_sync(stack("pool", points)) as vol:
            for number in range(20):
                vol.write_bytes(f"/film{number}", bytes(BIG))
        with acting_as(0):
            use_all_blocks(points[0])
        before = len(os.listdir(f"{points[0]}/brick"))
        anyio.run(balance, stack("pool", points))
        assert len(os.listdir(f"{points[0]}/brick")) < before


async def balance(pool):
    async with volgraph.open(pool) as vol:
        await LocalAdmin(vol.graph).balance()


@pytest.mark.anyio
async def test_health_check_passes_when_its_file_cannot_get_an_inode():
    with disks("ext4", "brick", 0) as points:
        async with volgraph.open(brick := stack("brick", points)):
            use_all_inodes(points[0])
            await brick.check_health()
            assert brick.space.f_ffree == 0
