"""The kernel's caches and the bricks disagree: dirty pages are newer than the bricks, a cached mode is older."""

import ctypes
import errno
import mmap
import os
import subprocess
import sys
import tarfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.gluster.mounts import TIMEOUT_SECONDS, Mounted, errno_of, open_to_all, stack_cases, stack_mounted
from volgraph.graph.runtime import syscalls

MIB = 1 << 20
USER, OTHER = 65534, 65533


@pytest.fixture(scope="module", params=stack_cases("disks", "recommended servers"))
def mount(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    base, options = open_to_all(tmp_path_factory.mktemp("caches")), ("--allow-other", "--cache", "600")
    with stack_mounted(request.param, base, *options) as running:
        yield running


def run(*words: str | Path) -> None:
    subprocess.run(words, check=True, timeout=TIMEOUT_SECONDS)


# --- dirty pages -----------------------------------------------------------------------------------------------------

SPARSE = bytes(MIB) + b"piece" + bytes(MIB - 5)
MAPS = """
import ctypes, mmap, os, sys
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
fd = os.open(sys.argv[1], os.O_RDWR)
address = libc.mmap(None, ctypes.c_size_t(2 << 20), mmap.PROT_WRITE, mmap.MAP_SHARED, fd, ctypes.c_long(0))
os.close(fd)  # writes pages back, so it comes first; only the mapping keeps the file open
ctypes.memmove(address + (1 << 20), b"piece", 5)
print(flush=True)
sys.stdin.read()
"""


@contextmanager
def dirty(path: Path) -> Iterator[None]:
    """Make `path` read as `SPARSE`, with its only data in a page that another process has dirtied."""
    path.touch()
    os.truncate(path, len(SPARSE))
    path.stat()  # the kernel caches the attributes from before the mapping
    command = [sys.executable, "-IS", "-c", MAPS, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        assert writer.stdout is not None
        assert writer.stdout.readline()
        yield


def cp(path: Path, outside: Path) -> bytes:
    run("cp", path, outside)
    return outside.read_bytes()


def mv(path: Path, outside: Path) -> bytes:
    run("mv", path, outside)
    return outside.read_bytes()


def tar(path: Path, outside: Path) -> bytes:
    run("tar", "-cSf", outside, "-C", path.parent, path.name)
    with tarfile.open(outside) as archive:
        member = archive.extractfile(path.name)
        assert member is not None
        return member.read()


def copy_file_range(path: Path, outside: Path) -> bytes:
    with path.open("rb") as source, path.with_suffix(".copy").open("w+b") as target:
        while syscalls.copy_file_range(source.fileno(), target.fileno(), len(SPARSE)):
            pass
        return os.pread(target.fileno(), len(SPARSE), 0)


def direct_read(path: Path, outside: Path) -> bytes:
    with open(os.open(path, os.O_RDONLY | os.O_DIRECT), "rb", 0) as file, mmap.mmap(-1, len(SPARSE)) as aligned:
        file.readinto(aligned)
        return aligned[:]


@pytest.mark.parametrize("copy", [cp, mv, tar, copy_file_range, direct_read])
def test_copy_includes_dirty_mapped_pages(mount: Mounted, tmp_path: Path, copy: Callable[[Path, Path], bytes]) -> None:
    path = mount.path / copy.__name__
    with dirty(path):
        copied = copy(path, tmp_path / "copy")
    assert (copied.find(b"piece"), len(copied)) == (MIB, len(SPARSE))


def test_seek_reports_no_holes_in_mapped_file(mount: Mounted) -> None:
    path = mount.path / "sought"
    with dirty(path), path.open("rb") as file:
        assert [os.lseek(file.fileno(), 7, whence) for whence in (os.SEEK_DATA, os.SEEK_HOLE)] == [7, len(SPARSE)]
        for whence in (os.SEEK_DATA, os.SEEK_HOLE):
            assert errno_of(os.lseek, file.fileno(), len(SPARSE), whence) == errno.ENXIO
            assert errno_of(os.lseek, file.fileno(), -1, whence) == errno.ENXIO


def fallocate(mode: int) -> Callable[[int], object]:
    return lambda fd: ctypes.CDLL(None).fallocate(fd, mode, ctypes.c_long(MIB + 1), ctypes.c_long(2))


CHANGES: dict[str, tuple[Callable[[int], object], bytes]] = {
    "allocate": (fallocate(0), b"piece"),
    "punch": (fallocate(3), b"p\0\0ce"),
    "zero": (fallocate(16), b"p\0\0ce"),
    "zero-keeping-size": (fallocate(17), b"p\0\0ce"),
    "copy-onto": (lambda fd: syscalls.copy_file_range(fd, fd, 2, 0, MIB + 1), b"p\0\0ce"),
    "write": (lambda fd: os.pwrite(fd, b"ea", MIB + 1), b"peace"),
    "shrink": (lambda fd: os.ftruncate(fd, MIB + 3), b"pie"),
    "extend": (lambda fd: os.ftruncate(fd, 3 * MIB), b"piece"),
}


@pytest.mark.parametrize("name", CHANGES)
def test_change_inside_dirty_page_keeps_rest_of_page(mount: Mounted, name: str) -> None:
    path, (change, expected) = mount.path / name, CHANGES[name]
    with dirty(path), path.open("r+b") as file:
        change(file.fileno())
        assert os.pread(file.fileno(), 5, MIB) == expected
    assert direct_read(path, path)[MIB : MIB + len(expected)] == expected


# --- set-id bits -----------------------------------------------------------------------------------------------------

CALLERS = {
    "owner": (f"--reuid={USER}", f"--regid={USER}", "--clear-groups"),
    "other": (f"--reuid={OTHER}", f"--regid={OTHER}", "--clear-groups"),
    "root": (),
    "root-without-fsetid": ("--bounding-set=-fsetid",),
}
SCRIPTS = {
    "write": "echo y >> $1",
    "truncate": "truncate -s 1 $1",
    "open-truncating": ": > $1",
    "fallocate": "fallocate -l 9000 $1",
    "copy": "cp $1.source $1",
    "chown-to-the-same": "chown '' $1 2> /dev/null || true",
}


@pytest.mark.parametrize(
    ("caller", "mode"), [*((caller, 0o6777) for caller in CALLERS), ("owner", 0o2666), ("other", 0o2666)]
)
def test_set_id_bits_clear_as_on_a_local_disk(mount: Mounted, caller: str, mode: int) -> None:
    def mode_after(directory: Path, name: str) -> str:
        path = directory / f"{name}-{caller}-{mode:o}"
        for each in (path, path.with_suffix(".source")):
            each.write_text("text")
        os.chown(path, USER, USER)
        path.chmod(mode)
        run("setpriv", *CALLERS[caller], "sh", "-c", SCRIPTS[name], "sh", path)
        # Unlike os.stat, this asks only for the mode, which a write does not invalidate in the kernel.
        return subprocess.check_output(["stat", "-c", "%a", path], text=True, timeout=TIMEOUT_SECONDS)

    local, ours = ({name: mode_after(where, name) for name in SCRIPTS} for where in (mount.plain, mount.path))
    assert ours == local
