"""What backup tools and file servers need from a mount: capabilities, `security.` xattrs and file handles."""

import ctypes
import errno
import os
import shutil
import signal
import struct
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import volgraph
from tests.support.gluster import mounts
from tests.support.gluster.mounts import (
    TIMEOUT_SECONDS,
    Mounted,
    errno_of,
    mounted,
    open_to_all,
    stack_cases,
    stack_mounted,
)
from tests.support.gluster.volfiles import volume
from tests.support.waiting import until, wait_until
from volgraph.fuse import interrupts
from volgraph.translators import Memory

USER = 65534
LIBC = ctypes.CDLL(None, use_errno=True)


@pytest.fixture(scope="module", params=stack_cases("a disk and a server", "recommended disks"))
def mount(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    with stack_mounted(request.param, open_to_all(tmp_path_factory.mktemp("backups")), "--allow-other") as running:
        yield running


@pytest.fixture
def here(mount: Mounted, request: pytest.FixtureRequest) -> Path:
    """A new directory in the mount."""
    path = mount.path / request.node.name
    path.mkdir()
    return path


# --- permissions ------------------------------------------------------------------------------------------------------


def as_user(script: str, where: Path, *capabilities: str) -> subprocess.CompletedProcess[str]:
    command = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]
    for name in capabilities:
        command += [f"--inh-caps=+{name}", f"--ambient-caps=+{name}"]
    return subprocess.run(
        [*command, "sh", "-ec", script], cwd=where, capture_output=True, text=True, timeout=TIMEOUT_SECONDS
    )


def test_execute_only_program_runs_but_cannot_be_read(here: Path) -> None:
    shutil.copy("/bin/echo", here / "echo")
    (here / "echo").chmod(0o711)
    assert as_user("./echo hello", here).stdout == "hello\n"
    assert "Permission denied" in as_user("cat echo", here).stderr
    (here / "echo").chmod(0o700)
    assert "Permission denied" in as_user("./echo hello", here).stderr


SCRIPTS = {
    "backup": ("dac_read_search", "tar c --xattrs private | tar tvv --xattrs | grep -o 'user.*\\|private.*'"),
    "read-is-not-write": ("dac_read_search", "cat private/f; echo more >> private/f"),
    "create": ("dac_override", "cd private; echo new > g; mkdir d; ln -s f s; mkfifo p; ln f h; mv h i"),
    "write-clears-set-id": ("dac_override", "echo more >> set-id"),
    "move-out": ("dac_override", "mv private/f public/f"),
    "remove": ("dac_override", "rm -r private"),
    "chown": ("chown", "chown 7:8 private"),
    "chown-is-not-read": ("chown", "cat private/f"),
    "chmod": ("fowner", "chmod 755 private; touch -d 2001-02-03 private; date -r private +%F"),
}


@pytest.mark.parametrize(("capability", "script"), SCRIPTS.values(), ids=SCRIPTS)
def test_process_capabilities_work_as_on_local_disk(mount: Mounted, here: Path, capability: str, script: str) -> None:
    results = []
    for where in (mount.plain / here.name, here):
        (where / "private").mkdir(0o700, parents=True)
        (where / "public").mkdir()
        (where / "public").chmod(0o777)
        for name, mode in (("private/f", 0o600), ("set-id", 0o4755)):
            (where / name).write_text("text")
            (where / name).chmod(mode)
        os.setxattr(where / "private/f", "user.note", b"kept")
        done = as_user(script, where, capability)
        found = {str(path.relative_to(where)): path.lstat() for path in where.rglob("*")}
        results.append((done.stdout, done.stderr, {n: (st.st_mode, st.st_uid, st.st_gid) for n, st in found.items()}))
    assert results[1] == results[0]
    assert bool(results[0][1]) == ("-is-not-" in here.name)


def test_security_xattrs_are_stored_and_only_root_sets_them(here: Path) -> None:
    values = {"security.NTACL": b"rights", "security.selinux": b"system_u:object_r:etc_t:s0\0"}
    (here / "f").touch()
    (here / "f").chmod(0o666)
    for name, value in values.items():
        os.setxattr(here / "f", name, value)
    assert os.listdir(here) == ["f"]  # a listing caches the absence of a label
    assert {name: os.getxattr(here / "f", name) for name in os.listxattr(here / "f")} == values
    removal = f"import os; os.setuid({USER}); os.removexattr({str(here / 'f')!r}, 'security.NTACL')"
    assert "Operation not permitted" in mounts.python(removal).stderr
    os.removexattr(here / "f", "security.NTACL")
    assert errno_of(os.getxattr, here / "f", "security.NTACL") == errno.ENODATA


# --- file handles -----------------------------------------------------------------------------------------------------


def handle_of(path: Path) -> ctypes.Array[ctypes.c_char]:
    handle = ctypes.create_string_buffer(struct.pack("I", 128), 136)
    assert LIBC.name_to_handle_at(-100, bytes(path), handle, ctypes.byref(ctypes.c_int()), 0) == 0
    return handle


@contextmanager
def opened(mount: Mounted, handle: ctypes.Array[ctypes.c_char]) -> Iterator[int]:
    top = os.open(mount.path, os.O_RDONLY)
    fd, code = LIBC.open_by_handle_at(top, handle, os.O_RDONLY), ctypes.get_errno()
    os.close(top)
    if fd < 0:
        raise OSError(code, os.strerror(code))
    try:
        yield fd
    finally:
        os.close(fd)


def read(mount: Mounted, handle: ctypes.Array[ctypes.c_char]) -> bytes:
    with opened(mount, handle) as fd:
        return os.read(fd, 100)


def evict(mount: Mounted) -> None:
    """Make the kernel forget the unused inodes of this mount only."""
    os.statvfs(mount.path)  # earlier releases are handled first
    subprocess.run(["mount", "-i", "-o", "remount", mount.path], check=True)


def test_handles_survive_eviction_and_renames(mount: Mounted, here: Path) -> None:
    (here / "a/b").mkdir(parents=True)
    (here / "a/b/f").write_text("text")
    file, directory = handle_of(here / "a/b/f"), handle_of(here / "a/b")
    evict(mount)
    assert read(mount, file) == b"text"
    (here / "a").rename(here / "moved")
    (here / "link").hardlink_to(here / "moved/b/f")
    evict(mount)
    with opened(mount, directory) as fd:
        assert (os.listdir(fd), os.readlink(f"/proc/self/fd/{fd}")) == (["f"], str(here / "moved/b"))
    (here / "moved/b/f").unlink()
    evict(mount)
    assert read(mount, file) == b"text"
    (here / "link").unlink()
    (here / "link").write_text("another file")
    evict(mount)
    assert errno_of(read, mount, file) == errno.ESTALE


@pytest.mark.parametrize("evicted", [True, False])
def test_file_handle_never_reads_stale_replica(tmp_path: Path, evicted: bool) -> None:
    spec = mounts.bricks("ab").replace("/b\n", "/b\n  option health-check-interval 0.2\n")
    spec += volume("mirror", "cluster/afr", {"self-heal-daemon": "off"}, "b", "a")
    with mounted(tmp_path, "--cache", "600", spec=spec) as mount:
        (mount.path / "d").mkdir()
        names = ("written", "removed", "d/removed")
        for name in names:
            (mount.path / name).write_text("old")
        written, *removed = (handle_of(mount.path / name) for name in (*names, "d"))
        mount.lose_b()
        (mount.path / "written").write_text("new")
        assert mounts.volgraph("rm", "-r", f"{mount.spec}:/removed", f"{mount.spec}:/d").returncode == 0
        if evicted:
            evict(mount)
        mount.restore_b()
        assert [(tmp_path / "b" / name).read_text() for name in names] == ["old"] * 3
        assert [errno_of(read, mount, handle) for handle in removed] == [errno.ESTALE] * 3
        assert read(mount, written) == b"new"


# --- listings ---------------------------------------------------------------------------------------------------------


def next_entry(fd: int) -> tuple[bytes, int, int] | None:
    """Return the name, inode number and offset of one entry with a short name."""
    buffer = ctypes.create_string_buffer(24)
    size = LIBC.getdents64(fd, buffer, len(buffer))
    assert size >= 0
    return (buffer.raw[19:].partition(b"\0")[0], *struct.unpack_from("Qq", buffer)) if size else None


@pytest.mark.parametrize("names", ["", "abc"])
def test_listing_reopened_per_entry_includes_both_dot_entries(here: Path, names: str) -> None:
    for name in names:
        (here / name).touch()
    listed, offset = [], 0
    while True:
        fd = os.open(here, os.O_RDONLY)
        os.lseek(fd, offset, os.SEEK_SET)
        entry = next_entry(fd)
        os.close(fd)
        if entry is None:
            break
        listed.append((entry[0].decode(), entry[1]))
        offset = entry[2]
    assert sorted(listed) == [(name, os.stat(f"{here}/{name}").st_ino) for name in (".", "..", *names)]


# --- signals ----------------------------------------------------------------------------------------------------------


class BlocksChanges(volgraph.Translator):
    """Holds back each mkdir and write until `resume` is set."""

    def __attrs_post_init__(self):
        super().__attrs_post_init__()
        self.entered, self.resume = threading.Event(), threading.Event()

    async def _hang(self):
        self.entered.set()
        await until(self.resume.is_set)

    async def mkdir(self, call, loc, mode, umask):
        await self._hang()
        return await self.child.mkdir(call, loc, mode, umask)

    async def writev(self, call, fd, data, offset, flags=0):
        await self._hang()
        return await self.child.writev(call, fd, data, offset, flags)


@contextmanager
def hanging_in(directory: Path, statement: str) -> Iterator[tuple[BlocksChanges, subprocess.Popen[bytes]]]:
    """Yield a process that handles SIGUSR1 and waits for a mount."""
    mounts.require_fuse()
    top = BlocksChanges("hanging", [Memory("brick")])
    program = f"import os, signal; signal.signal(signal.SIGUSR1, lambda *_: None); {statement}"
    with volgraph.open_sync(top) as vol, vol.mounted(directory, cache=600):
        process = subprocess.Popen([mounts.VOLGRAPH[0], "-I", "-c", program], cwd=directory)
        try:
            assert top.entered.wait(TIMEOUT_SECONDS)
            yield top, process
        finally:
            top.resume.set()
            process.wait(TIMEOUT_SECONDS)


@pytest.mark.parametrize("signals", [[signal.SIGKILL], [signal.SIGTERM], [signal.SIGUSR1, signal.SIGKILL]], ids=str)
def test_fatal_signal_ends_wait_and_write_still_completes(tmp_path: Path, signals: list[int]) -> None:
    with hanging_in(tmp_path, "os.write(os.open('f', os.O_WRONLY | os.O_CREAT), b'text')") as (top, process):
        for number in signals:
            process.send_signal(number)
        assert process.wait(TIMEOUT_SECONDS) == -signals[-1]
        assert (tmp_path / "f").stat().st_size == 0
        top.resume.set()
        wait_until(lambda: (tmp_path / "f").stat().st_size == 4, "the kernel to learn of the write")
        assert (tmp_path / "f").read_text() == "text"


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGSTOP])
def test_nonfatal_signal_does_not_interrupt_waiting_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    checks, check = [], interrupts.has_fatal_signal
    monkeypatch.setattr(interrupts, "has_fatal_signal", lambda pid: checks.append(check(pid)) or checks[-1])
    with hanging_in(tmp_path, "os.mkdir('d')") as (top, process):
        process.send_signal(number)
        try:
            wait_until(lambda: len(checks) > 1, "the mount to check the process")
        finally:
            process.send_signal(signal.SIGCONT)
        top.resume.set()
        assert (process.wait(TIMEOUT_SECONDS), os.listdir(tmp_path), any(checks)) == (0, ["d"], False)
