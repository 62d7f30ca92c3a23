"""One script covers the whole Volume API, and gives the same results on asyncio, on trio and synchronously."""

import errno
import io
import os
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path, PurePosixPath
from typing import Any

import anyio
import pytest

import volgraph
from volgraph import NodeStatus, Volume
from volgraph.graph import host
from volgraph.sync.volume import FileSync, VolumeSync
from volgraph.translators import Afr, Memory, Posix
from volgraph.vfs.file import File

type Do = Callable[..., Awaitable[Any]]
"""Calls a method of a volume or a file: `await do(vol.stat, path)`."""

INNER = {"close", "aclose", "graph", "drop", "pread_buffer", "set_attributes", "set_xattrs", "xattrs", "closed", "name"}
INNER |= {"mounted"}  # it needs /dev/fuse: tests/interop/test_mount_lifecycle.py
INNER |= {"list_trash", "restore_trash", "empty_trash"}  # they need a trash: tests/integration/cli/test_trash.py
INNER |= {"list_offsite", "restore_offsite", "check_offsite"}  # tests/integration/cli/test_restore.py
INNER |= {"version"}  # a property: tests/unit/vfs/test_put.py
INNER |= {"watch"}  # tests/integration/test_watch.py
INNER |= {"profile"}  # tests/integration/test_profile.py
INNER |= {"admin"}  # the commands are built on it: tests/integration/cli
INNER |= {"reconfigure"}  # it needs a reloadable volume: tests/integration/reloading


OF_IO = set(dir(io.RawIOBase)) - set(dir(File)) | {"mode", "size"}
"""The members that `FileSync` has as a Python file, in addition to those of `File`."""


def public(cls: type) -> set[str]:
    return {name for name in dir(cls) if not name.startswith("_")} - INNER


class Called:
    """Which methods the script has called."""

    def __init__(self) -> None:
        self.names: set[str] = set()

    def add(self, method: Any) -> None:
        self.names.add(method.__name__)


async def names(do: Do, vol: Any) -> list[Any]:
    return [
        await do(vol.mkdir, "/d", 0o750),
        await do(vol.makedirs, b"/d/e/f"),
        await do(vol.write_bytes, PurePosixPath("/d/text"), b"some text"),
        await do(vol.read_bytes, "/d/text"),
        await do(vol.write_text, "/d/text", "some ä"),
        await do(vol.read_text, "/d/text"),
        await do(vol.write_bytes, "/d/text", b"some text"),
        type(await do(vol.put, "/d/text", b"some text")),
        await do(vol.fsync, "/d/text"),
        await do(vol.fsync, "/d"),
        await do(vol.exists, "/d/text"),
        await do(vol.exists, "/d/none"),
        await do(vol.isdir, "/d"),
        await do(vol.isdir, "/d/text"),
        await do(vol.isfile, "/d/text"),
        await do(vol.isfile, "/d/none"),
        await do(vol.access, "/d/text", os.R_OK | os.W_OK),
        await do(vol.access, "/d/text/below", os.F_OK),
        await do(vol.rename, "/d/text", "/d/renamed"),
        await do(vol.write_bytes, "/d/moved", b"replaced"),
        await do(vol.replace, "/d/renamed", "/d/moved"),
        await do(vol.link, "/d/moved", "/d/twin"),
        await do(vol.symlink, "moved", "/d/soft"),
        await do(vol.readlink, "/d/soft"),
        await do(vol.readlink, b"/d/soft"),
        await do(vol.mknod, "/d/fifo", stat.S_IFIFO | 0o600),
        sorted(await do(vol.listdir, "/d")),
        sorted(await do(vol.listdir, b"/d/e")),
        sorted((entry.name, entry.is_dir(), entry.is_symlink()) for entry in await do(vol.scandir, "/d")),
        [(parent, sorted(directories), sorted(files)) for parent, directories, files in await do(vol.walk, "/d")],
        await do(vol.unlink, "/d/twin"),
        await do(vol.remove, "/d/fifo"),
        await do(vol.rmdir, "/d/e/f"),
        await do(vol.makedirs, "/d/e/f/g"),
        await do(vol.removedirs, "/d/e/f/g"),
        await do(vol.exists, "/d/e"),
        await do(vol.mkdir, "/d/e"),
        await do(vol.rmtree, "/d/e"),
        sorted(await do(vol.listdir, "/d")),
    ]


async def attributes(do: Do, vol: Any) -> list[Any]:
    await do(vol.write_bytes, "/f", b"0123456789")
    await do(vol.symlink, "f", "/soft")
    await do(vol.chmod, "/f", 0o604)
    await do(vol.utime, "/f", ns=(5, 7))
    await do(vol.chown, "/f", -1, -1)
    await do(vol.truncate, "/f", 4)
    await do(vol.setxattr, "/f", "user.k", b"v")
    st, link = await do(vol.stat, "/soft"), await do(vol.lstat, "/soft")
    results = [
        (stat.S_IMODE(st.st_mode), st.st_size, st.st_atime_ns),
        stat.S_ISLNK(link.st_mode),
        await do(vol.listxattr, "/f"),
        await do(vol.getxattr, "/f", "user.k"),
        await do(vol.removexattr, "/f", "user.k"),
        await do(vol.listxattr, "/f"),
        (await do(vol.statvfs, "/")).f_namemax,
    ]
    for missing in (vol.stat, vol.listdir, vol.readlink, vol.unlink, vol.read_bytes):
        try:
            await do(missing, "/none")
        except OSError as error:
            results.append((error.errno, error.filename))
    return results


async def contents(do: Do, vol: Any, file: Any, hold: Callable[..., Awaitable[Any]]) -> list[Any]:
    buffer = bytearray(4)
    results = [
        await do(file.write, b"0123456789"),
        await do(file.tell),
        await do(file.seek, 2),
        await do(file.read, 3),
        await do(file.readinto, buffer),
        bytes(buffer),
        await do(file.pwrite, b"ab", 1),
        await do(file.pread, 4, 0),
        await do(file.seek, 1, host.SEEK_DATA),
        await do(file.seek, 1, host.SEEK_HOLE),
        await do(file.truncate, 6),
        await do(file.allocate, 0, 8),
        (await do(file.stat)).st_size,
        await do(file.flush),
        await do(file.fsync),
        await hold(file, 0, 100, shared=False, wait=True),
        await do(file.close),
        file.closed,
        await do(vol.read_bytes, "/file"),
    ]
    for refused in (file.read, file.tell, file.stat):
        with pytest.raises(ValueError, match="closed file"):
            await do(refused)
    return results


async def trees(do: Do, vol: Any, directory: Path) -> list[Any]:
    (directory / "t/d").mkdir(parents=True)
    (directory / "t/d/f").write_bytes(b"copied")
    into = await do(vol.copy_in, directory / "t", "/t")
    out = await do(vol.copy_out, "/t", directory / "back")
    report, pending, probed = await do(vol.heal), await do(vol.pending), await do(vol.probe)
    assert (await do(vol.scrub)).clean
    health = await do(vol.health)
    same = (directory / "back/d/f").read_bytes()
    return [
        into,
        out,
        same,
        health.verdict,
        report.clean,
        pending.clean,
        probed.state,
        [each.latency >= 0 for each in probed.children],
    ]


def make_mirror(kind: str, directory: Path) -> Any:
    if kind == "memory":
        return Afr.recommended("mirror", map(Memory, "abc"))
    for name in "ab":
        (directory / name).mkdir(parents=True)
    return Afr("mirror", [Posix(name, directory=str(directory / name)) for name in "ab"])


async def run_async(kind: str, directory: Path, called: Called) -> list[Any]:
    async def do(method: Any, *args: Any, **kwargs: Any) -> Any:
        called.add(method)
        result = method(*args, **kwargs)
        return await result if hasattr(result, "__await__") else [each async for each in result]

    async def hold(file: File, *args: Any, **kwargs: Any) -> str:
        called.add(file.lock)
        async with file.lock(*args, **kwargs):
            return await try_lock(do, vol)

    async with volgraph.open(make_mirror(kind, directory)) as vol:
        called.names |= {"open", "status"}
        return await script(do, hold, vol, await vol.open("/file", "w+b"), directory)


def run_sync(kind: str, directory: Path, called: Called) -> list[Any]:
    async def do(method: Any, *args: Any, **kwargs: Any) -> Any:
        called.add(method)
        result = method(*args, **kwargs)
        return list(result) if hasattr(result, "__next__") else result

    async def hold(file: FileSync, *args: Any, **kwargs: Any) -> str:
        called.add(file.lock)
        with file.lock(*args, **kwargs):
            return await try_lock(do, vol)

    with volgraph.open_sync(make_mirror(kind, directory)) as vol:
        called.names |= {"open", "status"}
        running = script(do, hold, vol, vol.open("/file", "w+b"), directory)
        try:
            running.send(None)  # nothing in it waits
        except StopIteration as end:
            return list(end.value)
    raise AssertionError("it waited")


async def try_lock(do: Do, vol: Any) -> str:
    """Try to take the lock through another open file, and return the errno name."""
    other = vol.open("/file", "r+b")
    other = await other if hasattr(other, "__await__") else other
    try:
        lock = other.lock(0, 1, wait=False)
        await lock.__aenter__() if hasattr(lock, "__aenter__") else lock.__enter__()
    except BlockingIOError as error:
        return host.errorcode[error.errno or 0]
    finally:
        await do(other.close)
    return "both hold it"


async def script(do: Do, hold: Any, vol: Any, file: Any, directory: Path) -> list[Any]:
    status: NodeStatus = vol.status()
    return [
        [status.state, *(child.name for child in status.children)],
        *await names(do, vol),
        *await attributes(do, vol),
        *await contents(do, vol, file, hold),
        *await trees(do, vol, directory),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["memory", "posix"])
def test_every_volume_method_agrees_across_asyncio_trio_and_sync(kind: str, tmp_path: Path) -> None:
    called = Called()
    by_asyncio = anyio.run(run_async, kind, tmp_path / "1", called, backend="asyncio")
    by_trio = anyio.run(run_async, kind, tmp_path / "2", called, backend="trio")
    assert called.names - {"close"} == public(Volume) | public(File)
    called = Called()
    by_sync = run_sync(kind, tmp_path / "3", called)
    assert called.names - {"close"} == public(VolumeSync) | public(FileSync) - OF_IO

    assert by_asyncio == by_trio == by_sync
    for result in (b"some text", "EAGAIN", (errno.ENOENT, "/none"), b"0ab345\0\0", b"copied"):
        assert result in by_sync
