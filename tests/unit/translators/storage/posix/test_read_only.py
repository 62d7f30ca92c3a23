"""A brick that can be read but not written is opened as it is, and every change is EROFS."""

import errno
import logging
import os
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.proofs.power_loss.failing_disk import FailingDisk, InterceptingDisk
from tests.support.rules import blame_mirror
from tests.support.storage.bricks import AS_ROOT, condition, fails, in_both_modes, running
from tests.support.storage.disk_faults import seams_with
from tests.support.storage.posix_cases import CASES, PopulatedBrick, at
from tests.support.storage.unprivileged import as_user, user_directory
from tests.support.waiting import until
from volgraph.graph import ROOT_GFID, Call, Fd, Graph, Loc, Seams, State
from volgraph.graph.status import Code
from volgraph.translators import Locks, Memory, Posix
from volgraph.translators.storage.posix.disk.diagnose import CHANGING_CALLS, CHANGING_FLAGS

pytestmark = pytest.mark.anyio

LOG = "volgraph.posix"


class MountedReadOnly(InterceptingDisk):
    """Fails every modifying call with EROFS, like a read-only mount."""

    def intercept(self, name: str, call: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if name in CHANGING_CALLS or (name == "open" and args[1] & CHANGING_FLAGS):
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        return call(*args, **kwargs)


def read_only() -> Seams:
    return seams_with(MountedReadOnly())


def snapshot(directory: Path) -> dict[str, object]:
    """Return the state of every file in a brick, including its metadata. Even reading may touch an SQLite database."""
    found: dict[str, object] = {}
    for path in [directory, *directory.rglob("*")]:
        st = path.lstat()
        contents = path.read_bytes() if stat.S_ISREG(st.st_mode) else os.readlink(path) if path.is_symlink() else None
        found[str(path)] = (st.st_mode, st.st_ino, st.st_nlink, st.st_mtime_ns, st.st_ctime_ns, contents)
    return found


async def populate(directory: Path, mode: str) -> PopulatedBrick:
    async with running(directory, mode, io_mode="inline", health_check_interval=0) as bench:
        w = PopulatedBrick(bench.brick, directory, FailingDisk())
        await w.fill()
    return w


@in_both_modes
async def test_read_only_brick_serves_reads_and_refuses_every_change(tmp_path: Path, mode: str) -> None:
    before = await populate(tmp_path, mode)
    original = snapshot(tmp_path)
    async with running(tmp_path, "auto", read_only(), io_mode="inline") as bench:
        w = PopulatedBrick(bench.brick, tmp_path, FailingDisk())
        w.d, w.f, w.new = before.d, before.f, w.gfid()
        w.fd, w.dir_fd = await w.opened(w.f, os.O_RDONLY), Fd(w.d)
        await w.brick.opendir(Call(), Loc(w.d), w.dir_fd)

        assert await w.names() == [b"d", b"empty", b"s", b"second", b"tree"]
        assert await w.find(b"f", w.d) == w.f
        assert await w.read(w.f) == b"data" * 2000
        for name, one in CASES.items():
            if one.effect is None and name != "open":  # which opens for writing
                await one.act(w)
            else:
                with pytest.raises(OSError) as caught:
                    await one.act(w)
                refused = (errno.EROFS, errno.EBADF)  # the latter through a file that is open for reading
                assert caught.value.errno in refused, f"{name}: {caught.value}"
        with fails(errno.EROFS):
            w.brick.access(Call(), Loc(w.f), os.W_OK)
        for fd in (w.fd, w.dir_fd):
            w.brick.release(fd)

    assert snapshot(tmp_path) == original


@in_both_modes
async def test_read_only_brick_becomes_writable_after_remount(tmp_path: Path, mode: str) -> None:
    class Remounted(MountedReadOnly):
        writable = False

        def intercept(self, name: str, call: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
            return call(*args, **kwargs) if self.writable else super().intercept(name, call, args, kwargs)

    await populate(tmp_path, mode)
    disk = Remounted()
    for io_mode in ("inline", "worker"):
        disk.writable = False
        async with running(tmp_path, "auto", seams_with(disk), io_mode=io_mode, health_check_interval=0.02) as bench:
            with fails(errno.EROFS):
                await bench.file(b"refused")
            (problem,) = bench.brick.diagnose()
            assert (problem.code, problem.remedies[0].argv[:3]) == (Code.READ_ONLY, ("mount", "-o", "remount,rw"))
            disk.writable = True
            await until(lambda: condition(bench.brick) == ["up"])
            await bench.file(io_mode.encode())
            assert io_mode.encode() in await bench.names()


async def test_read_only_brick_logs_once_and_shows_in_status(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    await populate(tmp_path, "auto")
    with caplog.at_level(logging.WARNING, LOG):
        async with running(tmp_path, "auto", read_only(), health_check_interval=0.01) as bench:
            await bench.brick.check_health()
            assert condition(bench.brick) == ["up", "read-only"]
    (line,) = [record.getMessage() for record in caplog.records if record.name == LOG]
    assert line.startswith(f"brick: {tmp_path} is read-only")
    async with running(tmp_path) as bench:
        assert condition(bench.brick) == ["up"]


async def test_read_only_brick_below_cluster_is_down(tmp_path: Path) -> None:
    """The mirror continues without the replica, and heals it once it is writable again."""
    await populate(tmp_path, "auto")
    brick = Posix("brick", directory=str(tmp_path))
    async with Graph(blame_mirror("mirror", [brick, Memory("other")]), read_only()):
        assert brick.state is State.DOWN
        assert "Read-only file system" in brick.down_reason
    async with Graph(Locks("locks", [Posix("brick", directory=str(tmp_path))]), read_only()) as alone:
        assert alone.top.state is State.UP


async def test_read_only_directory_cannot_become_new_brick(tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"data")
    with pytest.raises(OSError, match="is not a brick yet") as caught:
        async with running(tmp_path, "auto", read_only()):
            pass
    assert caught.value.errno == errno.EROFS
    assert str(tmp_path) in str(caught.value)
    assert os.listdir(tmp_path) == ["f"]


@in_both_modes
async def test_read_only_openers_share_brick_but_exclude_writer(tmp_path: Path, mode: str) -> None:
    async with running(tmp_path, mode) as writer:
        gfid = await writer.file(b"f", b"data")
        with fails(errno.EBUSY):
            async with running(tmp_path, "auto", read_only()):
                pass
    async with running(tmp_path, "auto", read_only()) as one, running(tmp_path, "auto", read_only()) as other:
        assert await one.read(gfid) == await other.read(gfid) == b"data"
        with fails(errno.EBUSY):
            async with running(tmp_path, mode):
                pass


@in_both_modes
async def test_read_only_brick_in_other_metadata_mode_is_refused(tmp_path: Path, mode: str) -> None:
    await populate(tmp_path, mode)
    with pytest.raises(OSError, match="to convert it") as caught:
        async with running(tmp_path, "sidecar" if mode == "xattr" else "xattr", read_only()):
            pass
    assert caught.value.errno == errno.EINVAL


async def test_read_only_sidecar_includes_uncheckpointed_wal(tmp_path: Path) -> None:
    """After a kill, the latest changes are only in the write-ahead log."""
    async with running(tmp_path, "sidecar") as bench:
        gfid = await bench.file(b"f")
    database = tmp_path / ".glusterfs" / "volgraph.sidecar"
    killed = (
        "import os, sqlite3, sys; database = sqlite3.connect(sys.argv[1], isolation_level=None);"
        "database.execute('INSERT INTO xattrs VALUES (?, ?, ?)', (bytes.fromhex(sys.argv[2]), b'trusted.mine', b'1'));"
        "os._exit(0)"
    )
    subprocess.run([sys.executable, "-c", killed, str(database), gfid.hex()], check=True)
    assert os.path.getsize(f"{database}-wal") > 0
    async with running(tmp_path, "auto", read_only()) as bench:
        assert (await bench.brick.getxattr(Call(), Loc(gfid), "trusted.mine")).values == {"trusted.mine": b"1"}
        with fails(errno.EROFS):
            bench.brick.setxattr(Call(), Loc(gfid), {"trusted.mine": b"2"})


@pytest.fixture
def owned_directory() -> Iterator[Path]:
    with user_directory() as path:
        yield path


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_brick_without_write_permission_opens_read_only(owned_directory: Path, backend: str) -> None:
    async def scenario(directory: Path) -> None:
        async with running(directory) as bench:
            subdirectory = await bench.dir(b"d")
            gfid = await bench.file(b"f", b"data", subdirectory)
        paths = [directory, *directory.rglob("*")]
        modes = {path: stat.S_IMODE(path.lstat().st_mode) for path in paths if not path.is_symlink()}
        for path, mode in modes.items():
            path.chmod(mode & 0o555)
        async with running(directory) as bench:
            assert condition(bench.brick) == ["up", "read-only"]
            assert await bench.names(subdirectory) == [b"f"]
            assert await bench.read(gfid) == b"data"
            for parent in (ROOT_GFID, subdirectory):
                with fails(errno.EROFS):
                    await bench.dir(b"new", parent)
        for path, mode in modes.items():
            path.chmod(mode)
        async with running(directory) as bench:
            await bench.brick.unlink(Call(), at(subdirectory, b"f"))

    as_user(backend, scenario, owned_directory)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_brick_with_unwritable_sidecar_opens_read_only(owned_directory: Path, backend: str) -> None:
    async def scenario(directory: Path) -> None:
        async with running(directory, "sidecar") as bench:
            gfid = await bench.file(b"f", b"data")
        (directory / ".glusterfs" / "volgraph.sidecar").chmod(0o444)
        async with running(directory, "sidecar") as bench:
            assert condition(bench.brick) == ["up", "read-only"]
            assert await bench.read(gfid) == b"data"
        (directory / ".glusterfs" / "volgraph.sidecar").chmod(0o644)
        async with running(directory, "sidecar") as bench:
            assert condition(bench.brick) == ["up"]

    as_user(backend, scenario, owned_directory)


@pytest.mark.slow
@pytest.mark.skipif(not AS_ROOT or shutil.which("unshare") is None, reason="NOT RUN: needs root, and unshare")
async def test_cli_lists_read_only_mount_and_reports_it_degraded(tmp_path: Path) -> None:
    brick = tmp_path / "brick"
    brick.mkdir()
    await populate(brick, "auto")
    spec = tmp_path / "p.vol"
    spec.write_text(f"volume p\n  type storage/posix\n  option directory {brick}\nend-volume\n")
    mount = f"mount --bind {brick} {brick} && mount -o remount,bind,ro {brick} || exit 77"
    volgraph = f"{sys.executable} -m volgraph"
    lines = [f"{volgraph} {command}" for command in (f"ls {spec}", f"mkdir {spec}:/new", f"status {spec}")]
    result = subprocess.run(["unshare", "-m", "sh", "-c", "; ".join([mount, *lines])], capture_output=True, text=True)
    if result.returncode == 77 or "unshare" in result.stderr:
        pytest.skip("NOT RUN: cannot create a mount namespace")

    *names, verdict, status = [line for line in result.stdout.splitlines() if line and "hint: " not in line][:7]
    assert names == ["d", "empty", "s", "second", "tree"]
    assert verdict == "degraded: p is read-only"
    assert "run: mount -o remount,rw " in result.stdout
    assert status.startswith("p (storage/posix) up, read-only, ")
    assert f"volgraph: {spec}:/new: Read-only file system\n" in result.stderr
