"""storage/posix at startup: exclusive ownership, the metadata mode, and missing directories."""

import errno
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.storage.bricks import MODES, in_both_modes, running
from volgraph.graph import ROOT_GFID, Call, Graph, Loc, Seams, State, Translator
from volgraph.graph.runtime.seams import Pool
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.status import Code
from volgraph.translators.storage.posix import Posix

pytestmark = pytest.mark.anyio

HOLD = """
import sys, anyio
from volgraph.graph import Graph
from volgraph.translators.storage.posix import Posix

async def main():
    async with Graph(Posix("brick", directory=sys.argv[1])):
        print("held", flush=True)
        await anyio.sleep_forever()

anyio.run(main)
"""


def holder(directory: Path) -> subprocess.Popen[str]:
    """Start another process, and wait until it owns the brick."""
    process = subprocess.Popen([sys.executable, "-c", HOLD, str(directory)], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "held\n"
    return process


def kill(process: subprocess.Popen[str]) -> None:
    process.kill()
    process.wait()
    assert process.stdout is not None
    process.stdout.close()


class RebootedDisk(Disk):
    """A disk as seen after a reboot."""

    def boot_id(self) -> str:
        return "another-boot"


def after_reboot() -> Seams:
    seams = Seams()
    assert isinstance(seams.blocking, Pool)
    seams.blocking.disk = RebootedDisk()
    return seams


@pytest.mark.slow
async def test_brick_in_use_is_refused_naming_the_owner_pid(tmp_path: Path) -> None:
    process = holder(tmp_path)
    try:
        with pytest.raises(OSError) as caught:
            async with running(tmp_path):
                pass
    finally:
        kill(process)
    assert caught.value.errno == errno.EBUSY
    assert f"pid {process.pid}" in str(caught.value)
    async with running(tmp_path) as bench:
        assert not bench.brick.suspect, "the process was killed, but the machine did not reboot"


async def test_brick_can_be_opened_after_its_owner_stops(tmp_path: Path) -> None:
    async with running(tmp_path) as bench:
        with pytest.raises(OSError) as caught:
            async with running(tmp_path):
                pass
        assert caught.value.errno == errno.EBUSY
        assert str(os.getpid()) in str(caught.value)
        await bench.file(b"f")
    async with running(tmp_path) as bench:
        assert await bench.names() == [b"f"]


async def test_brick_in_use_fails_startup_of_whole_cluster(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    async with running(tmp_path / "b"):
        with pytest.raises(OSError) as caught:
            async with Graph(Cluster("c", [posix("a", tmp_path), posix("b", tmp_path)])):
                pass
    assert caught.value.errno == errno.EBUSY
    async with running(tmp_path / "a"):
        pass


async def test_forked_child_does_not_hold_brick_lock(tmp_path: Path) -> None:
    ready, resume = os.pipe(), os.pipe()
    async with running(tmp_path):
        child = os.fork()
        if child == 0:
            os.write(ready[1], b"x")
            os.read(resume[0], 1)
            os._exit(0)
        os.read(ready[0], 1)
    try:
        async with running(tmp_path):
            pass
    finally:
        os.write(resume[1], b"x")
        os.waitpid(child, 0)
        for fd in (*ready, *resume):
            os.close(fd)


async def test_subprocess_does_not_inherit_brick_lock(tmp_path: Path) -> None:
    async with running(tmp_path):
        process = subprocess.Popen(["sleep", "60"], close_fds=False)
    try:
        async with running(tmp_path):
            pass
    finally:
        process.send_signal(signal.SIGKILL)
        process.wait()


@in_both_modes
async def test_reboot_after_unclean_shutdown_makes_brick_suspect(tmp_path: Path, mode: str) -> None:
    record = tmp_path / ".glusterfs" / "volgraph.owner"
    async with running(tmp_path, mode) as bench:
        held = record.read_bytes()
        assert f"pid {os.getpid()}\n".encode() in held
        assert not bench.brick.suspect
    async with running(tmp_path, mode, after_reboot()) as bench:
        assert not bench.brick.suspect, "it stopped cleanly"

    record.write_bytes(held)
    async with running(tmp_path, mode, after_reboot()) as bench:
        assert bench.brick.suspect
        for call in (Call(), Call(xdata={"list-xattr": 1})):
            assert (await bench.brick.lookup(call, Loc(ROOT_GFID))).xdata == {"volgraph.suspect": 1}
        file = await bench.file(b"f")
        assert (await bench.brick.lookup(Call(), Loc(file))).xdata is None
        held = record.read_bytes()

    record.write_bytes(held)
    async with running(tmp_path, mode, after_reboot()) as bench:
        assert bench.brick.suspect, "killed again before any clean shutdown"
    async with running(tmp_path, mode, after_reboot()) as bench:
        assert bench.brick.suspect, "stopped cleanly, but not healed"


async def test_forked_childs_exit_does_not_mark_brick_clean(tmp_path: Path) -> None:
    async with running(tmp_path):
        child = os.fork()
        if child == 0:
            os._exit(0)
        os.waitpid(child, 0)
        assert b"clean 0" in (tmp_path / ".glusterfs" / "volgraph.owner").read_bytes()


@pytest.mark.skipif(len(MODES) < 2, reason="needs root, for trusted.* attributes")
@pytest.mark.parametrize(("first", "second"), [("xattr", "sidecar"), ("sidecar", "xattr")])
async def test_wrong_metadata_mode_is_refused_with_conversion_hint(tmp_path: Path, first: str, second: str) -> None:
    async with running(tmp_path, first):
        pass
    with pytest.raises(OSError, match="to convert it") as caught:
        async with running(tmp_path, second):
            pass
    assert caught.value.errno == errno.EINVAL
    async with running(tmp_path, "auto") as bench:
        await bench.file(b"f")
        assert bench.brick.brick.metadata.apart == (first == "sidecar")


async def test_without_trusted_xattrs_auto_picks_sidecar_and_xattr_mode_fails(tmp_path: Path) -> None:
    class NoXattrsDisk(Disk):
        def setxattr(self, *args: object, **more: object) -> None:
            raise PermissionError(errno.EPERM, "no")

    def seams() -> Seams:
        made = Seams()
        assert isinstance(made.blocking, Pool)
        made.blocking.disk = NoXattrsDisk()
        return made

    with pytest.raises(OSError, match="xattrs cannot be set"):
        async with running(tmp_path, "xattr", seams()):
            pass
    async with running(tmp_path, "auto", seams()) as bench:
        gfid = await bench.file(b"f")
    async with running(tmp_path, "sidecar") as bench:
        assert await bench.find(b"f") == gfid


@pytest.mark.skipif(len(MODES) < 2, reason="needs root, for trusted.* attributes")
async def test_directory_inside_another_brick_is_refused(tmp_path: Path) -> None:
    async with running(tmp_path, "xattr") as bench:
        await bench.dir(b"d")
    with pytest.raises(OSError, match="inside another brick"):
        async with running(tmp_path / "d", "xattr"):
            pass


VOLUME = "0a1b2c3d-0000-4000-8000-00000000000f"


@pytest.mark.skipif(len(MODES) < 2, reason="needs root, for trusted.* attributes")
async def test_brick_with_mismatched_volume_id_is_refused(tmp_path: Path) -> None:
    os.setxattr(tmp_path, "trusted.glusterfs.volume-id", bytes.fromhex(VOLUME.replace("-", "")))
    async with running(tmp_path, volume_id=VOLUME.upper()) as bench:
        await bench.file(b"f", b"x")
    async with running(tmp_path) as bench:
        assert await bench.names() == [b"f"]
    another = VOLUME.replace("f", "e")
    with pytest.raises(OSError, match=f"belongs to volume {VOLUME}, not to {another}") as caught:
        async with running(tmp_path, volume_id=another):
            pass
    assert caught.value.errno == errno.EINVAL


@in_both_modes
async def test_directory_lacking_required_volume_id_is_refused_untouched(tmp_path: Path, mode: str) -> None:
    with pytest.raises(OSError, match=r"trusted\.glusterfs\.volume-id") as caught:
        async with running(tmp_path, mode, volume_id=VOLUME):
            pass
    assert caught.value.errno == errno.ENODATA
    assert os.listdir(tmp_path) == []


async def test_unmounted_disk_below_cluster_is_reported_down(tmp_path: Path) -> None:
    (tmp_path / "there").mkdir()
    (tmp_path / "empty").mkdir()
    present = posix("there", tmp_path)
    empty = Posix("empty", directory=str(tmp_path / "empty"), volume_id=VOLUME)
    async with Graph(Cluster("c", [present, empty])):
        assert present.state is State.UP
        assert empty.state is State.DOWN
        assert [problem.code for problem in empty.diagnose()] == [Code.UNMOUNTED]


@pytest.mark.parametrize(
    ("given", "expected"),
    [("1", "1%"), ("100", "100%"), ("2.5%", "2.5%"), ("0", "0%"), ("101", "101"), ("1GB", str(1 << 30)), (5, "5%")],
)
def test_reserve_option_parses_sizes_and_percentages(given: str | int, expected: str) -> None:
    assert str(Posix("p", directory="/d", reserve=given).reserve) == expected  # type: ignore[arg-type]


@pytest.mark.parametrize("given", ["101%", "-1", "much", ""])
def test_invalid_reserve_option_raises_value_error(given: str) -> None:
    with pytest.raises(ValueError, match="not a"):
        Posix("p", directory="/d", reserve=given)  # type: ignore[arg-type]


class Cluster(Translator):
    """A cluster of two or more children, which is up once all have reported their state."""

    children_allowed = (2, None)


def posix(name: str, directory: Path) -> Posix:
    return Posix(name, directory=str(directory / name))


async def test_lone_brick_with_missing_directory_fails_to_start(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        async with running(tmp_path / "none"):
            pass
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(NotADirectoryError):
        async with running(tmp_path / "file"):
            pass


async def test_missing_directory_below_cluster_is_reported_down(tmp_path: Path) -> None:
    (tmp_path / "there").mkdir()
    present, missing = posix("there", tmp_path), posix("missing", tmp_path)
    async with Graph(Cluster("c", [present, Layer("layer", [missing])])):
        assert present.state is State.UP
        assert missing.state is State.DOWN
        assert "missing" in missing.down_reason
        with pytest.raises(OSError) as caught:
            missing.lookup(Call(), Loc(ROOT_GFID))
        assert caught.value.errno == errno.ENOTCONN


class Layer(Translator):
    """Forwards every fop."""


async def test_stopped_brick_refuses_fops(tmp_path: Path) -> None:
    async with running(tmp_path) as bench:
        gfid = await bench.file(b"f", b"x")
        fd = await bench.opened(gfid)
    for fop in (
        lambda: bench.brick.lookup(Call(), Loc(ROOT_GFID)),
        lambda: bench.brick.readv(Call(), fd, 1, 0),
        lambda: bench.brick.fstat(Call(), fd),
    ):
        with pytest.raises(OSError) as caught:
            fop()
        assert caught.value.errno in (errno.ENOTCONN, errno.EBADF)
    bench.brick.release(fd)


async def test_stopped_brick_leaks_no_descriptor(tmp_path: Path) -> None:
    before = sorted(os.listdir("/proc/self/fd"))
    async with running(tmp_path) as bench:
        directory = await bench.dir(b"d")
        gfid = await bench.file(b"f", b"x", parent=directory)
        await bench.opened(gfid)
        await bench.names(directory)
    assert sorted(os.listdir("/proc/self/fd")) == before


class ReadOnlyDisk(Disk):
    """A file system that the kernel has made read-only, as it does after an error."""

    def open(
        self,
        path: str | bytes | os.PathLike[str] | os.PathLike[bytes],
        flags: int,
        mode: int = 0o777,
        *,
        dir_fd: int | None = None,
    ) -> int:
        if flags & os.O_CREAT:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)
        return super().open(path, flags, mode, dir_fd=dir_fd)


def read_only() -> Seams:
    seams = Seams()
    assert isinstance(seams.blocking, Pool)
    seams.blocking.disk = ReadOnlyDisk()
    return seams


async def test_startup_error_names_the_unwritable_brick(tmp_path: Path) -> None:
    (tmp_path / "brick").mkdir()
    with pytest.raises(OSError, match=re.escape(f"{tmp_path}/brick")) as caught:
        async with Graph(posix("brick", tmp_path), read_only()):
            pass
    assert caught.value.errno == errno.EROFS


async def test_unwritable_brick_below_cluster_is_reported_down(tmp_path: Path) -> None:
    (tmp_path / "brick").mkdir()
    brick, missing = posix("brick", tmp_path), posix("missing", tmp_path)
    async with Graph(Cluster("c", [brick, missing]), read_only()):
        assert brick.state is State.DOWN
        assert "Read-only file system" in brick.down_reason
