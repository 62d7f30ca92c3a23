"""Several users, processes and machines on one mounted mirror."""

import errno
import fcntl
import mmap
import os
import re
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.support.gluster.mounts import (
    RECOMMENDED,
    TIMEOUT_SECONDS,
    UNIFY,
    Mounted,
    abort,
    blame_volume,
    errno_of,
    mounted,
    open_to_all,
    python,
    recommended_volume,
    require_fuse,
    served,
    shell,
    volgraph,
    wait_for_lock_request,
)
from tests.support.gluster.real_gluster import Gluster
from tests.support.gluster.volfiles import replicate_volfile
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("on_tmpfs")

USER, OTHER = 65534, 65533

LOCKS = """
import fcntl, os, sys, time
file = os.open(sys.argv[1], os.O_RDWR)
kind = getattr(fcntl, sys.argv[2])
print("asks", flush=True)
kind(file, fcntl.LOCK_EX)
print("has it", flush=True)
sys.stdin.read()
"""


@pytest.fixture(scope="module")
def mount(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    with mounted(open_to_all(tmp_path_factory.mktemp("sharing")), "--allow-other", spec=RECOMMENDED) as running:
        running.path.chmod(0o777)
        yield running


# --- users -----------------------------------------------------------------------------------------------------------


def test_mount_enforces_permissions_per_user(mount: Mounted) -> None:
    secret, theirs = mount.path / "secret", mount.path / "theirs"
    secret.write_text("x")
    secret.chmod(0o600)
    assert "Permission denied" in shell("cat $1", secret, user=USER).stderr
    assert shell("echo x > $1", theirs, user=USER).stderr == ""
    assert (theirs.stat().st_uid, theirs.stat().st_gid) == (USER, USER)
    assert "Permission denied" in shell("echo x >> $1", theirs, user=OTHER).stderr
    theirs.chmod(0o660)
    assert shell("echo x >> $1", theirs, user=OTHER, groups=[USER]).stderr == ""


CAPABILITY = "security.capability"
MAY_SEND_RAW_PACKETS = bytes.fromhex("0100000200200000000000000000000000000000")


@pytest.mark.parametrize("spec", [RECOMMENDED, UNIFY], ids=["recommended", "unify"])
def test_write_clears_set_id_bits_and_capabilities(spec: str, tmp_path: Path) -> None:
    with mounted(open_to_all(tmp_path), "--allow-other", "--cache", "0", spec=spec) as mount:
        for root in (mount.plain, mount.path):
            program = root / "program"
            program.write_text("x")
            program.chmod(0o6777)
            os.setxattr(program, CAPABILITY, MAY_SEND_RAW_PACKETS)
            removed = f"import os; os.setuid({USER}); os.removexattr({str(program)!r}, {CAPABILITY!r})"
            assert "Operation not permitted" in python(removed).stderr
            assert shell("echo y >> $1", program, user=USER).stderr == ""
            assert (program.stat().st_mode & 0o7777, os.listxattr(program), program.read_text()) == (0o777, [], "xy\n")


@pytest.mark.parametrize("seconds", ["inf", "1e30"])
def test_mount_accepts_infinite_cache_timeout(seconds: str, tmp_path: Path) -> None:
    with mounted(tmp_path, "--cache", seconds) as mount:
        (mount.path / "f").write_text("x")
        assert os.listdir(mount.path) == ["f"]


# --- locks -----------------------------------------------------------------------------------------------------------


@contextmanager
def locking(path: Path, kind: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-I", "-c", LOCKS, str(path), kind]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == "asks\n"
        yield process
    finally:
        process.kill()
        process.communicate()


@pytest.mark.parametrize("kind", ["lockf", "flock"])
def test_lock_is_held_until_its_process_exits(mount: Mounted, kind: str) -> None:
    path = mount.path / kind
    path.touch()
    lock = getattr(fcntl, kind)
    with path.open("r+") as file, locking(path, kind) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "has it\n"
        assert errno_of(lock, file, fcntl.LOCK_EX | fcntl.LOCK_NB) == errno.EAGAIN
        holder.kill()
        lock(file, fcntl.LOCK_EX)


@pytest.mark.parametrize("kind", ["lockf", "flock"])
def test_process_waiting_for_lock_can_be_killed(mount: Mounted, kind: str) -> None:
    path = mount.path / f"{kind}-waiting"
    path.touch()
    with path.open("r+") as file:
        getattr(fcntl, kind)(file, fcntl.LOCK_EX)
        with locking(path, kind) as waiting:
            wait_for_lock_request(waiting.pid, mount.path)
            waiting.send_signal(signal.SIGTERM)
            assert waiting.wait(TIMEOUT_SECONDS) == -signal.SIGTERM
        getattr(fcntl, kind)(file, fcntl.LOCK_UN)
        with locking(path, kind) as next_one:
            assert next_one.stdout is not None
            assert next_one.stdout.readline() == "has it\n"


def test_commands_and_a_second_mount_use_the_same_mirror(tmp_path: Path) -> None:
    with mounted(tmp_path, "--cache", "600", spec=RECOMMENDED) as first:
        (first.path / "f").write_text("text")
        assert volgraph("cat", f"{first.spec}:/f").stdout == "text"
        (tmp_path / "plain/f").write_text("TEXT")
        assert volgraph("cp", tmp_path / "plain/f", f"{first.spec}:/f").returncode == 0
        assert (first.path / "f").read_text() == "TEXT"
        second = tmp_path / "second"
        second.mkdir()
        try:
            assert volgraph("mount", "--background", first.spec, second).returncode == 0
            assert (second / "f").read_text() == "TEXT"
            assert first.interrupt() == 0
            (second / "g").write_text("the first one has ended")
            assert volgraph("unmount", second).returncode == 0
        finally:
            abort(second)
    assert [(tmp_path / copy / "g").read_text() for copy in "abc"] == ["the first one has ended"] * 3


# --- machines --------------------------------------------------------------------------------------------------------


MIRRORS = {"blame": ("ab", blame_volume("mirror", "ab")), "recommended": ("abc", recommended_volume())}


@pytest.fixture(scope="module", params=MIRRORS)
def two_machines(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[Path, Path]]:
    """The mounts of two machines that share a mirror of served directories."""
    require_fuse()
    directory = tmp_path_factory.mktemp("machines")
    names, mirror = MIRRORS[request.param]
    with served(directory, names) as clients:
        spec = clients + mirror
        (directory / "one").mkdir()
        (directory / "two").mkdir()
        with (
            mounted(directory / "one", "--cache", "600", spec=spec) as one,
            mounted(directory / "two", "--cache", "0", spec=spec) as two,
        ):
            yield one.path, two.path


def test_uncached_mount_sees_remote_changes_immediately(two_machines: tuple[Path, Path]) -> None:
    one, two = two_machines
    for text in ("first", "other"):
        (one / "f").write_text(text)
        assert (two / "f").read_text() == text
    (one / "f").rename(one / "g")
    assert os.listdir(two) == ["g"]


def test_remote_changes_invalidate_long_lived_cache(two_machines: tuple[Path, Path]) -> None:
    one, two = two_machines
    (two / "d").mkdir()
    (two / "d/f").write_text("first")
    wait_until((one / "d/f").exists, "the new names are there")
    with (one / "d/f").open("rb", buffering=0) as held:
        for text in (b"first", b"other"):
            (two / "d/f").write_bytes(text)
            wait_until(lambda text=text: os.pread(held.fileno(), 9, 0) == text, "the new contents are there")
    (two / "d/f").chmod(0o600)
    wait_until(lambda: (one / "d/f").stat().st_mode & 0o777 == 0o600, "the new mode is there")
    (two / "d").rename(two / "e")
    wait_until(lambda: not (one / "d").exists() and (one / "e/f").exists(), "the directory has moved")
    (two / "e/f").unlink()
    wait_until(lambda: not (one / "e/f").exists(), "the file is gone")


def test_remotely_moved_directory_can_be_moved_again(two_machines: tuple[Path, Path]) -> None:
    one, two = two_machines
    for name in ("inbox/job", "work", "done"):
        (two / name).mkdir(parents=True)
    (two / "inbox/job/f").write_text("text")
    assert (one / "inbox/job/f").read_text() == "text"
    (two / "inbox/job").rename(two / "work/job")
    (one / "work/job").rename(one / "done/job")
    assert (two / "done/job/f").read_text() == "text"


def test_taking_lock_reveals_remote_writes(two_machines: tuple[Path, Path]) -> None:
    one, two = two_machines
    (two / "ledger").write_bytes(b"---")
    with (one / "ledger").open("r+b", buffering=0) as local, (two / "ledger").open("r+b", buffering=0) as remote:
        for number in range(100):
            os.pwrite(remote.fileno(), b"%03d" % number, 0)
            fcntl.lockf(local, fcntl.LOCK_EX)
            assert os.pread(local.fileno(), 9, 0) == b"%03d" % number
            fcntl.lockf(local, fcntl.LOCK_UN)


def test_glusterfs_bricks_invalidate_mount_cache(tmp_path: Path) -> None:
    require_fuse()
    with Gluster(tmp_path) as gluster:
        bricks = [gluster.brick(name, cache_invalidation=True) for name in ("b0", "b1")]
        spec = replicate_volfile([brick.remote for brick in bricks])
        theirs = gluster.mount("theirs", spec).path
        with mounted(tmp_path, "--cache", "600", spec=spec) as ours:
            for text in ("first", "other"):
                (theirs / "f").write_text(text)
                wait_until(lambda text=text: _text(ours.path / "f") == text, "the new contents are there")
            (theirs / "f").rename(theirs / "g")
            wait_until(lambda: not (ours.path / "f").exists(), "the file has moved")


def _text(path: Path) -> str:
    return path.read_text() if path.exists() else ""


@pytest.mark.nightly
def test_mount_heals_change_made_with_outdated_spec(tmp_path: Path) -> None:
    """The writer's spec lacks the third replica, and the writer has exited."""
    require_fuse()
    with served(tmp_path, "abc") as clients, mounted(tmp_path, spec=clients + blame_volume("mirror", "abc")) as mount:
        (mount.path / "f").write_text("text")
        (tmp_path / "old.vol").write_text(clients + blame_volume("mirror", "ab"))
        (mount.plain / "f").write_text("changed")
        assert volgraph("cp", mount.plain / "f", f"{tmp_path}/old.vol:/f").returncode == 0
        assert (tmp_path / "c/f").read_text() == "text"
        wait_until(lambda: (tmp_path / "c/f").read_text() == "changed", "the third copy has it")


def test_locks_hold_between_machines(two_machines: tuple[Path, Path]) -> None:
    one, two = two_machines
    (one / "lock").touch()
    with (one / "lock").open("r+") as local, (two / "lock").open("r+") as remote:
        fcntl.lockf(local, fcntl.LOCK_EX)
        assert errno_of(fcntl.lockf, remote, fcntl.LOCK_EX | fcntl.LOCK_NB) == errno.EAGAIN
        fcntl.lockf(local, fcntl.LOCK_UN)
        fcntl.lockf(remote, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_sqlite_wal_works_on_one_machine_at_a_time(two_machines: tuple[Path, Path]) -> None:
    """Concurrent use would lose rows, so the second machine gets an error until the first has closed the database."""
    one, two = (sqlite3.connect(where / "q.db", timeout=1, isolation_level=None) for where in two_machines)
    with closing(one), closing(two):
        one.execute("pragma journal_mode=wal")
        one.execute("create table t(n)")
        with pytest.raises(sqlite3.OperationalError, match="disk I/O error"):
            two.execute("insert into t values(2)")
        one.execute("insert into t values(1)")
    with closing(sqlite3.connect(two_machines[1] / "q.db")) as two:
        two.execute("insert into t values(2)")
        assert two.execute("select n from t").fetchall() == [(1,), (2,)]


def test_concurrent_appends_from_two_machines_lose_nothing(two_machines: tuple[Path, Path]) -> None:
    (two_machines[0] / "log").touch()
    program = "import os, sys\nfile = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND)\n"
    program += "for n in range(100): os.write(file, b'%s %02d\\n' % (sys.argv[2].encode(), n))"
    running = [
        subprocess.Popen([sys.executable, "-I", "-c", program, str(where / "log"), name])
        for where, name in zip(two_machines, ("one", "two"), strict=True)
    ]
    assert [each.wait(TIMEOUT_SECONDS) for each in running] == [0, 0]
    lines = (two_machines[1] / "log").read_text().splitlines()
    assert sorted(lines) == [f"{name} {number:02}" for name in ("one", "two") for number in range(100)]


APPENDER = """
import mmap, sys
with open(sys.argv[1], "a+b", buffering=0) as log:
    print(flush=True), input()
    for _ in range(60):
        log.write(sys.argv[2].encode() * 2999 + b"\\n")
    assert mmap.mmap(log.fileno(), 3000)[2999:] == b"\\n"
"""


def test_appends_through_readable_descriptors_stay_whole(two_machines: tuple[Path, Path]) -> None:
    if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) < (6, 6):
        pytest.skip("NOT RUN: appends through O_RDWR, which need Linux 6.6")
    (two_machines[0] / "a+").touch()
    running = [
        subprocess.Popen(
            [sys.executable, "-I", "-c", APPENDER, where / "a+", letter],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        )
        for where, letter in zip(two_machines, "ab", strict=True)
    ]
    assert all(each.stdout.readline() for each in running)
    for each in running:
        each.stdin.write(b"\n")
    for each in running:
        each.communicate(timeout=TIMEOUT_SECONDS)
        assert each.returncode == 0
    wait_until(lambda: (two_machines[0] / "a+").stat().st_size == 120 * 3000)
    assert set((two_machines[0] / "a+").read_text().splitlines()) == {"a" * 2999, "b" * 2999}


def test_mapping_of_an_appended_file_writes_in_place(mount: Mounted) -> None:
    with open(mount.path / "mapped log", "a+b", buffering=0) as log:
        log.write(b"first")
        with mmap.mmap(log.fileno(), 0) as mapped:
            mapped[:1] = b"F"
            log.write(b" second")
            assert os.pread(log.fileno(), 99, 0) == b"First second"
    assert (mount.workdir / "a" / "mapped log").read_bytes() == b"First second"
