"""File operations give the same results on a mount as in a plain directory."""

import fcntl
import mmap
import os
import socket
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path

import pytest

from tests.support.cases import soak_except
from tests.support.gluster.mounts import (
    STACKS,
    Mounted,
    errno_of,
    open_to_all,
    python,
    shell,
    stack_cases,
    stack_mounted,
)
from tests.support.waiting import wait_until
from volgraph.graph.runtime import syscalls
from volgraph.translators.storage import permissions

YEAR_1950 = -631152000


@pytest.fixture(
    scope="module", params=stack_cases("disks", "a unify of mirrors", "recommended disks", "recommended servers")
)
def mount(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    with stack_mounted(request.param, open_to_all(tmp_path_factory.mktemp("mount")), "--allow-other") as running:
        yield running


def unlinked_open_file(where: Path) -> object:
    with open(where / "f", "w+b", buffering=0) as file:
        file.write(b"before")
        os.unlink(where / "f")
        file.write(b" and after")
        os.fchmod(file.fileno(), 0o640)
        os.ftruncate(file.fileno(), 12)
        found = os.fstat(file.fileno())
        with open(f"/proc/self/fd/{file.fileno()}", "rb") as again:
            return found.st_size, found.st_mode, found.st_nlink, again.read(), os.listdir(where)


def truncate_unlinked_file(where: Path) -> object:
    with open(where / "f", "w+b", buffering=0) as file:
        file.write(b"contents")
        os.unlink(where / "f")
        os.truncate(f"/proc/self/fd/{file.fileno()}", 3)
        return os.pread(file.fileno(), 9, 0), os.fstat(file.fileno()).st_size


def rename_over_an_open_file(where: Path) -> object:
    (where / "f").write_bytes(b"old")
    with open(where / "f", "r+b", buffering=0) as old:
        (where / "f.new").write_bytes(b"new!")
        os.rename(where / "f.new", where / "f")
        old.write(b"still")
        return os.pread(old.fileno(), 9, 0), (where / "f").read_bytes(), os.fstat(old.fileno()).st_nlink


def shared_memory(where: Path) -> object:
    with open(where / "f", "w+b") as file:
        file.write(bytes(10000))
        file.flush()
        with mmap.mmap(file.fileno(), 10000) as one, mmap.mmap(file.fileno(), 10000) as other:
            one[5000:5005] = b"hello"
            seen = other[4999:5006]
            one.flush()
        return seen, os.pread(file.fileno(), 7, 4999), (where / "f").read_bytes().count(0)


def mapped_and_appended(where: Path) -> object:
    """Pages that were changed through mmap keep their place, though the file was opened for appending."""
    with open(where / "f", "wb") as file:
        file.write(b"x" * 5000)
    with open(where / "f", "a+b", buffering=0) as file:
        with mmap.mmap(file.fileno(), 5000) as memory:
            memory[0:5] = b"begin"
            file.write(b"end")
            memory.flush()
        return (where / "f").read_bytes()


def append_switched_on_later(where: Path) -> object:
    (where / "f").write_bytes(b"one")
    fd = os.open(where / "f", os.O_RDWR)
    fcntl.fcntl(fd, fcntl.F_SETFL, os.O_APPEND)
    os.lseek(fd, 0, os.SEEK_SET)
    os.write(fd, b" two")
    fcntl.fcntl(fd, fcntl.F_SETFL, 0)
    os.pwrite(fd, b"O", 0)
    os.close(fd)
    return (where / "f").read_bytes()


def concurrent_appends(where: Path) -> object:
    program = (
        "import os, sys\nfor n in range(50): os.write(int(sys.argv[1]), b'%s %03d\\n' % (sys.argv[2].encode(), n))"
    )
    (where / "log").touch()
    fds = [os.open(where / "log", os.O_WRONLY | os.O_APPEND) for _ in range(4)]
    running = [
        subprocess.Popen([sys.executable, "-I", "-c", program, str(fd), name], pass_fds=[fd])
        for fd, name in zip(fds, "abcd", strict=True)
    ]
    codes = [each.wait() for each in running]
    for fd in fds:
        os.close(fd)
    return codes, sorted((where / "log").read_bytes().splitlines())


def holes(where: Path) -> object:
    with open(where / "f", "w+b", buffering=0) as file:
        fd = file.fileno()
        os.pwrite(fd, b"a" * 65536, 0)
        os.pwrite(fd, b"b" * 65536, 1 << 20)
        os.ftruncate(fd, 2 << 20)
    with open(where / "f", "rb", buffering=0) as file:
        fd = file.fileno()
        wait_until(lambda: os.lseek(fd, 0, os.SEEK_HOLE) < 2 << 20, "the release of the writer")
        places = [os.lseek(fd, 0, os.SEEK_HOLE), os.lseek(fd, 65536, os.SEEK_DATA)]
        return places, errno_of(lambda: os.lseek(fd, 3 << 19, os.SEEK_DATA)), os.fstat(fd).st_size


def fallocate_modes(where: Path) -> object:
    def fallocate(mode: str, *more: str) -> int:
        return subprocess.run(["fallocate", *more, mode, "-o", "4096", "-l", "8192", where / "f"]).returncode

    (where / "f").write_bytes(b"x" * 10000)
    found = []
    for mode, more in (("--punch-hole", ()), ("--zero-range", ()), ("--zero-range", ("-n",)), ("--posix", ())):
        code = fallocate(mode, *more)
        found.append((code, os.stat(where / "f").st_size, (where / "f").read_bytes().count(b"x")))
    return found


def times_before_epoch(where: Path) -> object:
    (where / "f").touch()
    os.utime(where / "f", ns=(YEAR_1950 * 10**9 + 7, YEAR_1950 * 10**9 - 7))
    found = os.stat(where / "f")
    return found.st_atime_ns, found.st_mtime_ns


def file_types(where: Path) -> object:
    (where / "f").write_bytes(b"file")
    os.link(where / "f", where / "hard")
    os.symlink("nowhere", where / "soft")
    os.mkfifo(where / "fifo", 0o600)
    os.mknod(where / "null", stat.S_IFCHR | 0o600, os.makedev(1, 3))
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as client:
        here = os.open(where, os.O_RDONLY)
        server.bind(f"/proc/self/fd/{here}/socket")
        server.listen()
        client.connect(f"/proc/self/fd/{here}/socket")
        os.close(here)
    found = {name: os.lstat(where / name) for name in os.listdir(where)}
    same = found["f"].st_ino == found["hard"].st_ino
    return (
        same,
        {name: (st.st_mode, st.st_nlink, st.st_rdev) for name, st in found.items()},
        os.readlink(where / "soft"),
    )


def xattrs(where: Path) -> object:
    (where / "f").touch()
    os.setxattr(where / "f", "user.colour", b"blue")
    os.setxattr(where / "f", "user.empty", b"")
    again = errno_of(os.setxattr, where / "f", "user.colour", b"red", os.XATTR_CREATE)
    os.removexattr(where / "f", "user.empty")
    missing = errno_of(os.getxattr, where / "f", "user.empty")
    return os.listxattr(where / "f"), os.getxattr(where / "f", "user.colour"), again, missing


def acls(where: Path) -> object:
    """A file's ACL is enforced, and is still visible after a listing. A directory's default ACL is inherited."""

    def read_as_other_user(path: Path) -> str:
        return shell("cat $1", path, user=65534).stdout

    def xattrs_of(path: Path) -> list[tuple[str, bytes]]:
        return [(name, os.getxattr(path, name)) for name in sorted(os.listxattr(path))]

    where.chmod(0o755)
    path, directory = where / "f", where / "d"
    path.write_text("text")
    path.chmod(0o600)
    found: list[object] = [read_as_other_user(path), errno_of(os.getxattr, path, permissions.ACCESS)]
    entries = [
        (permissions.USER_OBJ, 6),
        (permissions.USER, 4, 65534),
        (permissions.GROUP_OBJ, 0),
        (permissions.MASK, 4),
        (permissions.OTHER, 0),
    ]
    value = permissions.packed([permissions.AclEntry(*each) for each in entries])
    os.setxattr(path, permissions.ACCESS, value)
    found += [
        read_as_other_user(path),
        path.stat().st_mode,
        subprocess.run(["ls", "-l", where]).returncode,
        xattrs_of(path),
    ]
    directory.mkdir()
    os.setxattr(directory, permissions.DEFAULT, value)
    (directory / "new").write_text("text")
    (directory / "sub").mkdir()
    found += [xattrs_of(directory / each) for each in (".", "new", "sub")]
    found += [(directory / each).stat().st_mode for each in ("new", "sub")]
    path.chmod(0o640)
    os.removexattr(path, permissions.ACCESS)
    return found, xattrs_of(path), path.stat().st_mode, read_as_other_user(path)


def capabilities(where: Path) -> object:
    """A write clears file capabilities."""
    (where / "f").write_text("x")
    status = subprocess.run(["setcap", "cap_net_raw+ep", where / "f"]).returncode
    before = os.listxattr(where / "f")
    with open(where / "f", "a") as file:
        file.write("y")
    return status, before, os.listxattr(where / "f")


def invalid_calls(where: Path) -> object:
    (where / "d/e").mkdir(parents=True)
    (where / "f").touch()
    return [
        errno_of(os.rmdir, where / "d"),
        errno_of(os.unlink, where / "d"),
        errno_of(os.rmdir, where / "f"),
        errno_of(os.mkdir, where / "f"),
        errno_of(os.rename, where / "d", where / "d/e/d"),
        errno_of(os.rename, where / "f", where / "d"),
        errno_of(os.open, where / "f", os.O_CREAT | os.O_EXCL),
        errno_of(os.open, where / ("n" * 256), os.O_CREAT),
        errno_of(os.link, where / "d", where / "link"),
        errno_of(os.stat, where / "f/x"),
        errno_of(os.lseek, os.open(where / "f", os.O_RDONLY), 0, os.SEEK_DATA),
    ]


def rename_noreplace(where: Path) -> object:
    program = """
import ctypes, os, sys
def move(old, new, flags):
    done = ctypes.CDLL(None, use_errno=True).renameat2(-100, old.encode(), -100, new.encode(), flags)
    return ctypes.get_errno() if done else 0
os.chdir(sys.argv[1])
os.makedirs("d/e"); os.mkdir("other")
for name in "fg": open(name, "w").write(name)
print(move("f", "g", 1), move("f", "h", 1), move("d", "other", 1), move("d", "moved", 1), move("g", "h", 0))
print(sorted(os.listdir()), open("h").read(), os.stat("h").st_nlink)
"""
    done = python(program, where)
    return done.stdout, done.stderr


def removed_while_listed(where: Path) -> object:
    """With such long names, the listing takes four calls of getdents, which return 32 KiB each."""
    for number in range(400):
        (where / f"{number:0255}").touch()
    seen = []
    with os.scandir(where) as entries:
        for entry in entries:
            seen.append(entry.name)
            os.unlink(entry.path)
    return len(seen), len(set(seen)), os.listdir(where)


def changed_while_listed(where: Path) -> object:
    """Unchanged entries are listed exactly once, whatever happens to the others."""
    for number in range(400):
        (where / f"{'moved' if number % 2 else 'stays'}-{number:05}").touch()
    seen = []
    with os.scandir(where) as entries:
        for number, entry in enumerate(entries):
            seen.append(entry.name)
            if number < 100:
                (where / f"a-new-{number}").touch()
                os.rename(where / f"moved-{2 * number + 1:05}", where / f"z-{number}")
    return sorted(name for name in seen if name.startswith("stays")), len(os.listdir(where))


def copy_file_range(where: Path) -> object:
    data = os.urandom(300_000)
    (where / "f").write_bytes(data)
    source, target = os.open(where / "f", os.O_RDONLY), os.open(where / "g", os.O_WRONLY | os.O_CREAT)
    count = syscalls.copy_file_range(source, target, len(data), 100, 0)
    os.close(source)
    os.close(target)
    return count, (where / "g").read_bytes() == data[100:]


def locks_by_access_mode(where: Path) -> object:
    """flock(2) takes either lock through any open file, fcntl(2) does not."""
    (where / "f").touch()
    results = []
    for access in (os.O_RDONLY, os.O_WRONLY):
        for how in (fcntl.LOCK_EX, fcntl.LOCK_SH):
            for lock in (fcntl.flock, fcntl.lockf):
                file = os.open(where / "f", access)
                results.append(errno_of(lock, file, how | fcntl.LOCK_NB))
                lock(file, fcntl.LOCK_UN)
                os.close(file)
    return results


def temporary_files(where: Path) -> object:
    import tempfile

    with tempfile.TemporaryFile(dir=where) as file:
        file.write(b"x" * 70000)
        file.seek(0)
        return len(file.read()), os.listdir(where)


PROGRAMS = (
    unlinked_open_file,
    truncate_unlinked_file,
    rename_over_an_open_file,
    shared_memory,
    mapped_and_appended,
    append_switched_on_later,
    concurrent_appends,
    holes,
    fallocate_modes,
    times_before_epoch,
    file_types,
    xattrs,
    acls,
    capabilities,
    invalid_calls,
    rename_noreplace,
    copy_file_range,
    locks_by_access_mode,
    temporary_files,
)


@pytest.mark.parametrize("program", PROGRAMS)
def test_operations_on_mount_match_plain_directory(mount: Mounted, program: Callable[[Path], object]) -> None:
    compare(mount, program)


LISTINGS = soak_except(
    product(STACKS, [removed_while_listed, changed_while_listed]),
    ci=[("disks", removed_while_listed), ("recommended disks", changed_while_listed)],
    nightly=[("a unify of mirrors", changed_while_listed)],
)


@pytest.mark.parametrize(("mount", "program"), LISTINGS, indirect=["mount"])
def test_listing_during_changes_matches_plain_directory(mount: Mounted, program: Callable[[Path], object]) -> None:
    compare(mount, program)


def compare(mount: Mounted, program: Callable[[Path], object]) -> None:
    results = []
    for root in (mount.plain, mount.path):
        (root / program.__name__).mkdir()
        results.append(program(root / program.__name__))
    assert results[1] == results[0]
