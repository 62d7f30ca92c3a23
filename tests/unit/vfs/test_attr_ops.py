"""stat, utime, chown and extended attributes, beyond what the comparison with `os` shows."""

import errno
import os
import stat
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from volgraph import Volume
from volgraph.graph import host

pytestmark = pytest.mark.anyio


async def test_stat_returns_stat_result_with_inode_shared_by_links(vol: Volume) -> None:
    await vol.write_bytes("/f", b"12345")
    await vol.link("/f", "/g")
    st = await vol.stat("/f")

    assert isinstance(st, tuple if host.IS_WINDOWS else os.stat_result)
    assert stat.S_ISREG(st.st_mode)
    assert (st.st_size, st.st_nlink, st.st_uid) == (5, 2, host.geteuid())
    assert st.st_ino == (await vol.stat("/g")).st_ino != (await vol.stat("/")).st_ino
    assert st.st_mtime == pytest.approx(st.st_mtime_ns / 1e9)
    assert abs(st.st_mtime_ns - st.st_ctime_ns) < 10**9


async def test_utime_sets_nanoseconds_or_current_time(vol: Volume) -> None:
    await vol.write_bytes("/f", b"")
    await vol.symlink("f", "/l")
    await vol.utime("/f", ns=(1, 2_000_000_003))
    await vol.utime("/l", ns=(4, 5), follow_symlinks=False)
    of_link, of_file = await vol.lstat("/l"), await vol.stat("/l")  # in this order: following a link sets its atime

    assert (of_file.st_atime_ns, of_file.st_mtime_ns) == (1, 2_000_000_003)
    assert (of_link.st_atime_ns, of_link.st_mtime_ns) == (4, 5)
    await vol.utime("/f")
    assert (await vol.stat("/f")).st_mtime > 1_000_000_000
    with pytest.raises(ValueError, match="not both"):
        await vol.utime("/f", (1, 2), ns=(1, 2))


async def test_utime_stores_minus_one_nanosecond_literally(vol: Volume) -> None:
    await vol.write_bytes("/f", b"")
    await vol.utime("/f", ns=(-1, -1))
    st = await vol.stat("/f")

    assert (st.st_atime_ns, st.st_mtime_ns) == (-1, -1)


@pytest.mark.parametrize("seconds", [1 << 63, -(1 << 63) - 1, 1 << 70])
async def test_utime_rejects_seconds_beyond_64_bits(vol: Volume, seconds: int) -> None:
    """`os.utime` does the same. A file system may still clamp smaller values to its own range."""
    await vol.write_bytes("/f", b"")
    await vol.utime("/f", ns=(1, 2))
    for ns in ((seconds * 10**9, 0), (0, seconds * 10**9)):
        with pytest.raises(OSError) as caught:
            await vol.utime("/f", ns=ns)
        assert (caught.value.errno, caught.value.filename) == (errno.EINVAL, "/f")

    assert (await vol.stat("/f")).st_mtime_ns == 2


@pytest.mark.parametrize("mode", [1 << 31, 1 << 32, -(1 << 31) - 1])
async def test_mode_beyond_c_int_is_rejected(vol: Volume, mode: int) -> None:
    await vol.write_bytes("/f", b"")
    await vol.chmod("/f", 0o640)
    for refuse in (partial(vol.chmod, "/f"), partial(vol.mkdir, "/d")):
        with pytest.raises(OSError) as caught:
            await refuse(mode)
        assert caught.value.errno == errno.EINVAL

    assert stat.S_IMODE((await vol.stat("/f")).st_mode) == 0o640
    assert await vol.listdir("/") == ["f"]


@pytest.mark.parametrize("number", [-2, 1 << 32, 1 << 64])
async def test_out_of_range_owner_or_device_is_rejected(vol: Volume, number: int) -> None:
    await vol.write_bytes("/f", b"")
    calls: list[Callable[[], Awaitable[None]]] = [
        lambda: vol.chown("/f", number, -1),
        lambda: vol.chown("/f", -1, number),
        lambda: vol.mknod("/n", stat.S_IFCHR | 0o600, number),
    ]
    for refuse in calls:
        with pytest.raises(OSError) as caught:
            await refuse()
        assert caught.value.errno in (errno.EINVAL, errno.EPERM)

    assert (await vol.stat("/f")).st_uid == host.geteuid()
    assert await vol.listdir("/") == ["f"]


@pytest.mark.parametrize("size", [1 << 63, 1 << 64, -1])
async def test_truncate_rejects_out_of_range_size(vol: Volume, size: int) -> None:
    await vol.write_bytes("/f", b"text")
    with pytest.raises(OSError) as caught:
        await vol.truncate("/f", size)

    assert caught.value.errno in (errno.EINVAL, errno.EFBIG)
    assert await vol.read_bytes("/f") == b"text"


@pytest.mark.parametrize("number", [1.5, "1", None, b"1"])
async def test_non_integer_argument_raises_type_error_without_effect(vol: Volume, number: Any) -> None:
    """`os` does the same. A brick that stored the value would differ from the other replicas permanently."""
    await vol.write_bytes("/f", b"text")
    before = await vol.stat("/f")
    async with vol.open("/f", "r+b") as file:
        calls: list[Callable[[], Awaitable[object]]] = [
            lambda: vol.chown("/f", number, 0),
            lambda: vol.chown("/f", 0, number),
            lambda: vol.chmod("/f", number),
            lambda: vol.mkdir("/d", number),
            lambda: vol.mknod("/n", number),
            lambda: vol.mknod("/n", stat.S_IFIFO | 0o600, number),
            lambda: vol.utime("/f", ns=(number, 0)),
            lambda: vol.utime("/f", ns=(0, number)),
            lambda: vol.truncate("/f", number),
            lambda: vol.setxattr("/f", "user.a", b"", number),
            lambda: file.pread(1, number),
            lambda: file.pwrite(b"x", number),
            lambda: file.pwrite(b"", number),
            lambda: file.seek(number),
            lambda: file.seek(number, host.SEEK_DATA),
            lambda: file.allocate(number, 1),
            lambda: file.allocate(0, number),
        ]
        if number is not None:
            calls += [lambda: file.truncate(number), lambda: file.pread(number, 0)]
        for refuse in calls:
            with pytest.raises(TypeError):
                await refuse()

        assert await file.tell() == 0
    after = await vol.stat("/f")
    assert (after, after.st_mtime_ns, after.st_ctime_ns) == (before, before.st_mtime_ns, before.st_ctime_ns)
    assert await vol.listdir("/") == ["f"]
    assert await vol.read_bytes("/f") == b"text"


@pytest.mark.parametrize("name", ["trusted.gfid", "trusted.glusterfs.volume-id", "trusted.afr.dirty"])
async def test_internal_xattrs_cannot_be_set_or_removed(vol: Volume, name: str) -> None:
    await vol.write_bytes("/f", b"")
    calls: list[Callable[[], Awaitable[object]]] = [
        lambda: vol.setxattr("/f", name, bytes(16)),
        lambda: vol.removexattr("/f", name),
    ]
    for refuse in calls:
        with pytest.raises(PermissionError):
            await refuse()


async def test_chown_with_minus_one_keeps_owner(vol: Volume) -> None:
    await vol.write_bytes("/f", b"")
    await vol.chown("/f", -1, -1)
    await vol.chown("/f", host.geteuid(), -1)

    assert (await vol.stat("/f")).st_uid == host.geteuid()


async def test_statvfs_returns_plausible_statvfs_result(vol: Volume) -> None:
    space = await vol.statvfs("/")

    assert isinstance(space, os.statvfs_result)
    assert space.f_bsize > 0
    assert space.f_blocks >= space.f_bavail
    assert space.f_namemax == 255


async def test_extended_attributes_are_set_listed_read_and_removed(vol: Volume) -> None:
    await vol.write_bytes("/f", b"")
    await vol.setxattr("/f", "user.one", b"1")
    await vol.setxattr("/f", b"user.two", b"")

    assert {"user.one", "user.two"} <= set(await vol.listxattr("/f"))
    assert await vol.getxattr("/f", "user.one") == b"1"
    assert await vol.getxattr("/f", "user.two") == b""
    await vol.removexattr("/f", "user.one")
    for lacking in (vol.getxattr("/f", "user.one"), vol.removexattr("/f", "user.one")):
        with pytest.raises(OSError) as caught:
            await lacking
        assert (caught.value.errno, caught.value.filename) == (errno.ENODATA, "/f")


async def test_setxattr_rejects_non_bytes_value(vol: Volume) -> None:
    await vol.write_bytes("/f", b"")
    with pytest.raises(TypeError):
        await vol.setxattr("/f", "user.k", 5)  # type: ignore[arg-type]

    assert await vol.listxattr("/f") == []


async def test_flags_of_setxattr_are_obeyed(vol: Volume) -> None:
    await vol.write_bytes("/f", b"")
    with pytest.raises(OSError) as replaced:
        await vol.setxattr("/f", "user.x", b"", host.XATTR_REPLACE)
    await vol.setxattr("/f", "user.x", b"", host.XATTR_CREATE)
    with pytest.raises(OSError) as created:
        await vol.setxattr("/f", "user.x", b"", host.XATTR_CREATE)

    assert (replaced.value.errno, created.value.errno) == (errno.ENODATA, errno.EEXIST)


async def test_afr_xattrs_are_hidden_and_protected(vol: Volume) -> None:
    await vol.write_bytes("/f", b"")
    for refused in (vol.setxattr("/f", "trusted.afr.x", b"\0" * 12), vol.removexattr("/f", "trusted.afr.dirty")):
        with pytest.raises(PermissionError):
            await refused
    with pytest.raises(OSError) as caught:
        await vol.getxattr("/f", "trusted.afr.dirty")

    assert caught.value.errno == errno.ENODATA
    assert not [name for name in await vol.listxattr("/") if name.startswith("trusted.afr.")]
