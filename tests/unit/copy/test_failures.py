"""A copy reports each failure and continues, writes nothing outside its target, and never copies into itself."""

import errno
import os
import posixpath
import stat
from collections.abc import Awaitable
from contextlib import suppress
from pathlib import Path

import anyio
import attrs
import pytest

import volgraph
from volgraph import Call, Fd, Gfid, Loc, Translator, Volume, fail
from volgraph.copy import Copy, VolumeTree
from volgraph.graph import NULL_GFID, ROOT_GFID, Data, Entries, Made, Xattrs
from volgraph.translators import Memory, Posix

pytestmark = pytest.mark.anyio

MEBI = 1 << 20


@attrs.define(eq=False)
class FailsChosenFiles(Translator):
    """Fails to create `bad` and `bad-directory`, and to read the gfids in `unreadable`."""

    unreadable: set[Gfid] = attrs.field(factory=set, kw_only=True)

    def create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Awaitable[Made]:
        if loc.name == b"bad":
            raise fail(errno.ENOSPC, loc.name)
        return self.child.create(call, loc, flags, mode, umask, fd)

    def mkdir(self, call: Call, loc: Loc, mode: int, umask: int) -> Awaitable[Made]:
        if loc.name == b"bad-directory":
            raise fail(errno.ENOSPC, loc.name)
        return self.child.mkdir(call, loc, mode, umask)

    def readv(self, call: Call, fd: Fd, size: int, offset: int, flags: int = 0) -> Awaitable[Data]:
        if fd.gfid in self.unreadable:
            raise fail(errno.EIO, "the disk")
        return self.child.readv(call, fd, size, offset, flags)


@attrs.define(eq=False)
class FailsMidFile(Translator):
    """Fails reads past the first 2 MiB of the file named `broken`."""

    broken: Gfid = attrs.field(init=False, default=NULL_GFID)

    async def create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Made:
        made = await self.child.create(call, loc, flags, mode, umask, fd)
        if loc.name == b"broken":
            self.broken = made.iatt.gfid
        return made

    def readv(self, call: Call, fd: Fd, size: int, offset: int, flags: int = 0) -> Awaitable[Data]:
        if fd.gfid == self.broken and offset >= 2 * MEBI:
            raise fail(errno.EIO, "the disk")
        return self.child.readv(call, fd, size, offset, flags)


def summarize(errors: list[OSError]) -> list[tuple[int | None, object]]:
    return sorted((error.errno, error.filename) for error in errors)


async def test_copy_reports_create_errors_and_continues(tmp_path: Path, anyio_backend: str) -> None:
    for name in ("a/bad-directory", "d"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("bad", "a/bad", "a/bad-directory/lost", "a/good", "good"):
        (tmp_path / name).write_bytes(b"text")
    errors: list[OSError] = []
    async with volgraph.open(FailsChosenFiles("bad", (Memory("m"),))) as vol:
        count = await vol.copy_in(tmp_path, "/t", on_error=errors.append)
        made = sorted(
            [posixpath.join(parent, name) async for parent, directories, files in vol.walk("/") for name in files]
        )

    assert summarize(errors) == [(errno.ENOSPC, f"/t/{name}") for name in ("a/bad", "a/bad-directory", "bad")]
    assert made == ["/t/a/good", "/t/good"]
    assert (count.failed, count.files) == (3, 2)


async def test_copy_reports_read_errors_and_continues(tmp_path: Path, anyio_backend: str) -> None:
    top = FailsChosenFiles("bad", (Memory("m"),))
    errors: list[OSError] = []
    async with volgraph.open(top) as vol:
        await vol.mkdir("/t")
        for name in ("a", "b", "c"):
            await vol.write_bytes(f"/t/{name}", b"text")
        top.unreadable.add((await vol._find("/t/b", False)).gfid)
        count = await vol.copy_out("/t", tmp_path / "out", on_error=errors.append)

    assert summarize(errors) == [(errno.EIO, "/t/b")]
    assert errors[0].__notes__ == ["from the disk"]
    assert sorted(os.listdir(tmp_path / "out")) == ["a", "c"]
    assert (tmp_path / "out/c").read_bytes() == b"text"
    assert (count.failed, count.files) == (1, 2)


async def test_first_failure_aborts_copy_without_error_handler(tmp_path: Path, anyio_backend: str) -> None:
    for name in ("bad", "good"):
        (tmp_path / name).write_bytes(b"text")
    async with volgraph.open(FailsChosenFiles("bad", (Memory("m"),))) as vol:
        with pytest.raises(OSError) as caught:
            await vol.copy_in(tmp_path, "/t")
        assert await vol.listdir("/t") == []

    assert (caught.value.errno, caught.value.filename) == (errno.ENOSPC, "/t/bad")


@pytest.mark.parametrize("existed", [False, True], ids=["new", "existing"])
async def test_partial_file_is_removed_only_if_copy_created_it(
    tmp_path: Path, anyio_backend: str, existed: bool
) -> None:
    """A partial file would look complete. Covers a failing source (copy out) and a full volume (copy in)."""
    top = FailsMidFile("breaking", (Memory("m", size_limit=8 * MEBI),))
    (tmp_path / "in").mkdir()
    for name, size in (("long", 9), ("brief", 1)):
        (tmp_path / "in" / name).write_bytes(bytes(size * MEBI))
    errors: list[OSError] = []
    async with volgraph.open(top) as vol:
        await vol.mkdir("/t")
        if existed:
            (tmp_path / "out").mkdir()
            (tmp_path / "out/broken").write_bytes(b"old")
            await vol.write_bytes("/t/long", b"old")
        await vol.copy_in(tmp_path / "in", "/t", on_error=errors.append)
        assert sorted(await vol.listdir("/t")) == ["brief", *["long"] * existed]
        if existed:
            await vol.unlink("/t/long")
        await vol.write_bytes("/t/broken", bytes(4 * MEBI))
        await vol.copy_out("/t", tmp_path / "out", on_error=errors.append)
        assert sorted(os.listdir(tmp_path / "out")) == ["brief", *["broken"] * existed]

    assert [error.errno for error in errors] == [errno.ENOSPC, errno.EIO]


@pytest.mark.slow
@pytest.mark.both_loops
async def test_cancelled_copy_leaves_no_partial_file(tmp_path: Path, anyio_backend: str) -> None:
    (tmp_path / "f").write_bytes(bytes(64 * MEBI))
    async with volgraph.open(Memory("m")) as vol:
        with anyio.CancelScope() as scope:
            await vol.copy_in(tmp_path / "f", "/f", progress=lambda path, size: scope.cancel())
        left = await vol.listdir("/")

    assert scope.cancelled_caught
    assert left == []


@pytest.mark.linux
async def test_failed_copy_keeps_destination_symlink_and_its_target(tmp_path: Path, anyio_backend: str) -> None:
    (tmp_path / "behind").write_bytes(b"old")
    (tmp_path / "link").symlink_to("behind")
    async with volgraph.open(FailsMidFile("breaking", (Memory("m"),))) as vol:
        await vol.write_bytes("/broken", bytes(4 * MEBI))
        with pytest.raises(OSError) as caught:
            await vol.copy_out("/broken", tmp_path / "link")

    assert caught.value.errno == errno.EIO
    assert os.readlink(tmp_path / "link") == "behind"
    assert (tmp_path / "behind").read_bytes() == b"old"


async def test_large_file_progress_counts_each_byte_once(scratch: Volume, tmp_path: Path) -> None:
    (tmp_path / "t").mkdir()
    (tmp_path / "t/long").write_bytes(bytes(40 * MEBI))
    (tmp_path / "t/short").write_bytes(b"12345")
    steps: list[tuple[str, int]] = []
    await scratch.copy_in(tmp_path / "t", "/t", progress=lambda *step: steps.append(step))

    assert steps == [("/t", 0), *[("/t/long", size * MEBI) for size in (16, 16, 8)], ("/t/short", 5)]


@attrs.define(eq=False)
class FailsListings(Translator):
    """No directory but the root can be listed, and the attributes of none can be read."""

    def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]:
        if fd.gfid != ROOT_GFID:
            raise fail(errno.EIO, "the disk")
        return self.child.readdirp(call, fd, size, offset)

    def getxattr(self, call: Call, loc: Loc, name: str | None) -> Awaitable[Xattrs]:
        raise fail(errno.EIO, "the disk")


@pytest.mark.linux
async def test_partly_copied_directory_gets_its_mode_and_times(tmp_path: Path, anyio_backend: str) -> None:
    """A directory is private to its owner while it is filled, and must not stay so."""
    async with volgraph.open(FailsListings("unlisted", (Memory("m"),))) as vol:
        await vol.mkdir("/d")
        await vol.chmod("/d", 0o2751)
        await vol.utime("/d", ns=(11, 22_000_000_033))
        await vol.copy_out("/", tmp_path / "out", on_error=lambda error: None)
    seen = (tmp_path / "out/d").stat()

    assert (stat.S_IMODE(seen.st_mode), seen.st_mtime_ns) == (0o2751, 22_000_000_033)


@pytest.mark.both_loops
@pytest.mark.parametrize("how", ["an error", "a cancellation"])
async def test_aborted_copy_still_sets_directory_modes_and_times(tmp_path: Path, anyio_backend: str, how: str) -> None:
    (tmp_path / "t/deep").mkdir(parents=True)
    (tmp_path / "t/deep" / ("bad" if how == "an error" else "long")).write_bytes(bytes(8 * MEBI))
    for path in ("t/deep", "t"):
        os.chmod(tmp_path / path, 0o755)
        os.utime(tmp_path / path, ns=(1100, 2200))
    scope = anyio.CancelScope()

    def progress(path: str, size: int) -> None:
        if path == "/t/deep" and how == "a cancellation":
            scope.cancel()

    async with volgraph.open(FailsChosenFiles("bad", (Memory("m"),))) as vol:
        with scope, suppress(OSError):
            await vol.copy_in(tmp_path / "t", "/t", progress=progress)
        found = [await vol.stat(path) for path in ("/t", "/t/deep")]

    assert scope.cancelled_caught == (how == "a cancellation")
    assert [(stat.S_IMODE(each.st_mode), each.st_mtime_ns) for each in found] == [(0o755, 2200)] * 2


# --- bounds ----------------------------------------------------------------------------------------------------------


@pytest.mark.linux
async def test_symlink_swapped_in_for_source_file_is_not_followed(scratch: Volume, tmp_path: Path) -> None:
    (tmp_path / "t").mkdir()
    (tmp_path / "secret").write_bytes(b"secret")
    (tmp_path / "t/f").write_bytes(b"plain")

    def swap(path: str) -> bool:
        os.unlink(path)
        os.symlink(tmp_path / "secret", path)
        return True

    with pytest.raises(OSError) as caught:
        await scratch.copy_in(tmp_path / "t", "/t", choose=swap)

    assert (caught.value.errno, caught.value.filename) == (errno.ELOOP, f"{tmp_path}/t/f")
    assert await scratch.listdir("/t") == []


@pytest.mark.linux
async def test_fifo_swapped_in_for_source_file_does_not_block(scratch: Volume, tmp_path: Path) -> None:
    (tmp_path / "t").mkdir()
    (tmp_path / "t/f").write_bytes(b"plain")

    def swap(path: str) -> bool:
        os.unlink(path)
        os.mkfifo(path)
        return True

    with pytest.raises(OSError) as caught:
        await scratch.copy_in(tmp_path / "t", "/t", choose=swap)

    assert (caught.value.errno, caught.value.filename) == (errno.ESTALE, f"{tmp_path}/t/f")


async def test_copy_in_does_not_write_through_existing_symlink(vol: Volume, tmp_path: Path) -> None:
    (tmp_path / "t").mkdir()
    (tmp_path / "t/f").write_bytes(b"new")
    await vol.mkdir("/t")
    await vol.write_bytes("/precious", b"old")
    await vol.symlink("/precious", "/t/f")
    with pytest.raises(OSError) as caught:
        await vol.copy_in(tmp_path / "t", "/t")

    assert (caught.value.errno, caught.value.filename) == (errno.ELOOP, "/t/f")
    assert await vol.read_bytes("/precious") == b"old"


@pytest.mark.linux
async def test_symlink_named_as_destination_is_followed(vol: Volume, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"new")
    await vol.write_bytes("/behind", b"old")
    await vol.symlink("behind", "/link")
    await vol.copy_in(tmp_path / "f", "/link")
    os.symlink("there", tmp_path / "link")
    await vol.copy_out("/link", tmp_path / "link")

    assert await vol.read_bytes("/behind") == b"new"
    assert (tmp_path / "there").read_bytes() == b"new"


@pytest.mark.linux
async def test_copy_to_device_keeps_its_type_and_mode(scratch: Volume, tmp_path: Path) -> None:
    device = "/dev/null"
    if os.geteuid() == 0:  # only root could change it, if this did not work
        device = str(tmp_path / "null")
        os.mknod(device, stat.S_IFCHR | 0o622, os.makedev(1, 3))
    before = os.stat(device).st_mode
    await scratch.write_bytes("/f", b"text")
    await scratch.chmod("/f", 0o640)
    await scratch.copy_out("/f", device)

    assert os.stat(device).st_mode == before


# --- copies onto itself----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("source", "destination"),
    [
        ("/t", "/t"),
        ("/t", "/t/"),
        ("/t", "/t/new"),
        ("/t", "/t/d"),
        ("/t", "/t/d/new"),
        ("/t", "/link/new"),
        ("/t", "/link/d/.."),
        ("/link", "/t/new"),
        ("/", "/new"),
        ("/t/f", "/t/f"),
        ("/t/f", "/hard"),
        ("/t/f", "/soft"),
    ],
)
async def test_nothing_is_copied_onto_or_into_itself(scratch: Volume, source: str, destination: str) -> None:
    vol = scratch
    await vol.makedirs("/t/d")
    await vol.write_bytes("/t/f", b"text")
    await vol.link("/t/f", "/hard")
    await vol.symlink("t", "/link")
    await vol.symlink("t/f", "/soft")
    with pytest.raises(OSError) as caught:
        await Copy(VolumeTree(vol), VolumeTree(vol)).run(source, destination)

    assert (caught.value.errno, caught.value.filename) == (errno.EINVAL, source)
    assert [parent async for parent, _, _ in vol.walk("/")] == ["/", "/t", "/t/d"]
    assert await vol.read_bytes("/t/f") == b"text"


async def test_copy_onto_hard_link_of_source_is_refused(vol: Volume) -> None:
    for name in ("/t", "/u"):
        await vol.mkdir(name)
    await vol.write_bytes("/t/f", b"text")
    await vol.link("/t/f", "/u/f")
    with pytest.raises(OSError) as caught:
        await Copy(VolumeTree(vol), VolumeTree(vol)).run("/t", "/u")

    assert (caught.value.errno, caught.value.filename) == (errno.EINVAL, "/t/f")
    assert await vol.read_bytes("/t/f") == b"text"


async def test_copy_between_volume_and_own_brick_is_refused(tmp_path: Path, anyio_backend: str) -> None:
    (tmp_path / "brick/d").mkdir(parents=True)
    (tmp_path / "brick/d/f").write_bytes(b"text")
    (tmp_path / "brick.txt").write_bytes(b"beside it")
    errors: list[OSError] = []
    async with volgraph.open(Posix("p", directory=str(tmp_path / "brick"))) as vol:
        for refused in (
            vol.copy_in(tmp_path / "brick", "/new"),
            vol.copy_in(tmp_path / "brick/d/f", "/d/f"),
            vol.copy_out("/d", tmp_path / "brick/d/new"),
            vol.copy_out("/d/f", tmp_path / "brick/d/f"),
        ):
            with pytest.raises(OSError, match="brick of the volume") as caught:
                await refused
            assert caught.value.errno == errno.EINVAL
        await vol.copy_in(tmp_path, "/whole", on_error=errors.append)

        assert await vol.listdir("/whole") == ["brick.txt"]
        assert await vol.read_bytes("/d/f") == b"text"
    assert summarize(errors) == [(errno.EINVAL, f"{tmp_path}/brick")]
