"""A mount begins and ends cleanly, for root and for ordinary users, and a killed one can be cleared."""

import errno
import os
import re
import shlex
import shutil
import signal
import socket
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import anyio
import pytest

import volgraph as volgraph_library
from tests.support.docs import code_blocks
from tests.support.gluster.mounts import (
    NEW,
    PATIENCE,
    VOLGRAPH,
    abort,
    afr_volume,
    bricks,
    failed,
    mounted,
    need_fuse,
    prepared,
    python,
    served,
    volgraph,
    volume,
)
from tests.support.gluster.our_server import our_server
from tests.support.paths import ROOT
from tests.support.status import printed_commands


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    need_fuse()
    yield prepared(tmp_path)
    abort(tmp_path / "mnt")


def test_it_goes_on_in_the_background_until_it_is_unmounted(folder: Path) -> None:
    spec, directory = folder / "mirror.vol", folder / "mnt"
    for content in ("first", "second"):
        done = volgraph("mount", "--background", spec, directory)
        assert (done.returncode, done.stderr.endswith(NEW)) == (0, content == "first")
        (directory / "f").write_text(content)
        done = volgraph("unmount", directory)
        assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
        assert os.listdir(directory) == []
        assert [(folder / copy / "f").read_text() for copy in "ab"] == [content] * 2
    assert volgraph("heal", "--info", spec).stdout.startswith("0 healed, 0 pending")


def test_unmount_says_at_once_that_it_waits_for_a_stopped_program(folder: Path) -> None:
    with mounted(folder) as mount:
        mount.process.send_signal(signal.SIGSTOP)
        with subprocess.Popen([*VOLGRAPH, "unmount", mount.path], stderr=subprocess.PIPE, text=True) as command:
            try:
                said = command.stderr.readline() + command.stderr.readline()  # the fact and its hint
            finally:
                mount.process.send_signal(signal.SIGCONT)
            assert said.endswith(f"kill -CONT {mount.process.pid}\n")
            assert command.wait(PATIENCE) == 0


DIES_AT_ONCE = """
import sys
import anyio
from volgraph.command import main
from volgraph.translators import Afr

async def fails(self):
    await anyio.sleep(0.1)
    raise KeyError("planted")

start = Afr.start

async def starts(self):
    await start(self)
    self.tasks.start_daemon(fails(self))

Afr.start = starts
sys.exit(main(sys.argv[1:]))
"""


def test_one_that_dies_at_once_is_not_said_to_be_mounted(folder: Path) -> None:
    done = python(DIES_AT_ONCE, "mount", "--background", folder / "mirror.vol", folder / "mnt")
    assert done.returncode == 1
    assert "is mounted" not in done.stdout
    assert "planted" in done.stderr
    assert not os.path.ismount(folder / "mnt")


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_ends_it_though_a_program_has_a_file_open(folder: Path, how: signal.Signals) -> None:
    with mounted(folder) as mount:
        file = os.open(mount.path / "f", os.O_WRONLY | os.O_CREAT)
        os.write(file, b"written")
        mount.process.send_signal(how)
        assert mount.process.wait(PATIENCE) == 0
        assert failed(os.write, file, b"lost") == errno.ENOTCONN
        assert failed(os.close, file) == errno.ENOTCONN
        assert os.listdir(mount.path) == []
    assert [(folder / copy / "f").read_bytes() for copy in "ab"] == [b"written"] * 2
    assert volgraph("heal", "--info", folder / "mirror.vol").stdout.startswith("0 healed, 0 pending")


def test_a_killed_mount_is_cleared(folder: Path) -> None:
    with mounted(folder) as mount:
        (mount.path / "f").write_text("kept")
        mount.process.kill()
        mount.process.wait()
        assert failed(os.listdir, mount.path) == errno.ENOTCONN
        again = volgraph("mount", mount.spec, mount.path)
        assert again.returncode == 1
        assert f"volgraph unmount {mount.path}" in again.stderr
        assert volgraph("unmount", mount.path).returncode == 0
        assert os.listdir(mount.path) == []
    with mounted(folder) as mount:
        assert (mount.path / "f").read_text() == "kept"


def test_a_directory_in_use_stays_until_that_ends_or_force(folder: Path) -> None:
    with mounted(folder) as mount:
        sleeping = subprocess.Popen(["sleep", "60"], cwd=mount.path)
        try:
            refused = volgraph("unmount", mount.path)
            assert refused.returncode == 1
            assert f"sleep (pid {sleeping.pid})" in refused.stderr
            assert os.path.ismount(mount.path)
            assert volgraph("unmount", "--force", mount.path).returncode == 0
            assert mount.process.wait(PATIENCE) == 0
        finally:
            sleeping.kill()
            sleeping.wait()


def test_the_command_itself_does_not_keep_the_directory_in_use(folder: Path) -> None:
    """As after `cd mnt; exec volgraph unmount .`"""
    with mounted(folder) as mount:
        done = subprocess.run([*VOLGRAPH, "unmount", "."], cwd=mount.path, capture_output=True, text=True)
        assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.skipif(os.geteuid() != 0, reason="NOT RUN: needs root, to mount a disk")
def test_a_disk_that_is_mounted_in_the_directory_is_named(folder: Path) -> None:
    with mounted(folder) as mount:
        inside = mount.path / "inside"
        inside.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "none", inside], check=True)
        try:
            assert f"in use by the mount at {inside}\n" in volgraph("unmount", mount.path).stderr
        finally:
            subprocess.run(["umount", inside], check=True)


def test_a_read_only_mount_refuses_changes(folder: Path) -> None:
    with mounted(folder) as mount:
        (mount.path / "f").write_text("text")
    with mounted(folder, "--read-only") as mount:
        assert (mount.path / "f").read_text() == "text"
        assert failed(os.unlink, mount.path / "f") == errno.EROFS


def test_options_as_mount_gives_them(folder: Path) -> None:
    with mounted(folder, "-o", "ro,noauto,_netdev,cache=0") as mount:
        assert failed(os.mkdir, mount.path / "d") == errno.EROFS
    assert "not a number of seconds" in volgraph("mount", "-o", "cache=x", folder / "mirror.vol", folder / "mnt").stderr


def test_a_mount_waits_for_a_server_that_starts_later(folder: Path, free_tcp_port: int) -> None:
    with served(folder, "ab") as clients:
        there = re.search(r"remote-port (\d+)", clients)
        assert there is not None
    late = clients.replace(there[1], str(free_tcp_port)) + afr_volume("mirror", "ab")
    again = (folder / "served.vol").read_text().replace("listen-port 0", f"listen-port {free_tcp_port}")
    (folder / "served.vol").write_text(again)
    (folder / "mirror.vol").write_text(late.format(folder=folder))
    words = [*VOLGRAPH, "mount", "--background", "-o", "wait=60", str(folder / "mirror.vol"), str(folder / "mnt")]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as mount:
        time.sleep(2)  # time to give up wrongly; the test does not depend on it
        assert mount.poll() is None
        with subprocess.Popen([*VOLGRAPH, "serve", str(folder / "served.vol")], stdout=subprocess.PIPE) as server:
            assert mount.wait(PATIENCE) == 0
            (folder / "mnt/f").write_text("text")
            assert volgraph("unmount", folder / "mnt").returncode == 0
            server.terminate()


@pytest.mark.parametrize(
    ("directory", "says"),
    [
        ("a", "inside the brick 'a'"),
        ("a/deep", "inside the brick 'a'"),
        (".", "hide the brick 'a'"),
        ("none", "mkdir"),
        ("mirror.vol", "not a directory"),
        ("full", "hide the files"),
    ],
)
def test_a_directory_that_cannot_be_used(folder: Path, directory: str, says: str) -> None:
    (folder / "a/deep").mkdir()
    (folder / "full").mkdir()
    (folder / "full/file").touch()
    done = volgraph("mount", folder / "mirror.vol", folder / directory)
    assert (done.returncode, done.stdout) == (1, "")
    assert says in done.stderr
    assert done.stderr.count("\n") == 2  # the fact, and a hint


def test_unmount_takes_away_no_other_mount(folder: Path) -> None:
    assert "nothing is mounted" in volgraph("unmount", folder / "mnt").stderr
    assert "type is proc" in volgraph("unmount", "/proc").stderr


# --- from Python -----------------------------------------------------------------------------------------------------


def test_a_program_mounts_the_volume_that_it_has_open(folder: Path) -> None:
    directory = folder / "mnt"
    with volgraph_library.open_sync(folder / "mirror.vol") as volume:
        with volume.mounted(directory) as where:
            assert where == str(directory)
            (directory / "f").write_text("text")
            assert volume.read_bytes("/f") == b"text"
            done = subprocess.run(["cat", "f"], cwd=directory, capture_output=True, timeout=PATIENCE)
            assert done.stdout == b"text"
            child = os.fork()
            if not child:  # it must not keep the mount alive
                time.sleep(PATIENCE)
                os._exit(0)
            assert "healthy" in volgraph("status", directory).stdout
        assert os.listdir(directory) == []
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        assert volume.listdir("/") == ["f"]


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_mount_on_the_event_loop_of_a_program(folder: Path) -> None:
    async with volgraph_library.open(folder / "mirror.vol") as volume, volume.mounted(folder / "mnt") as directory:
        await volume.write_bytes("/f", b"text")
        done = await anyio.run_process(f"cat {directory}/f")
        assert done.stdout == b"text"


# --- status ----------------------------------------------------------------------------------------------------------


IMPATIENT_STATUS = """
import sys
from volgraph.command import main
from volgraph.fuse import status as health

health.REPLY_SECONDS = 1.0
sys.exit(main(["status", sys.argv[1]]))
"""


def test_status_tells_a_mount_that_waits_for_a_server_from_one_that_was_stopped(folder: Path) -> None:
    with our_server(folder, "far") as server:
        far = {"remote-host": "127.0.0.1", "remote-port": server.port, "remote-subvolume": "brick"}
        with mounted(folder, "--cache", "0", spec=volume("far", "protocol/client", far)) as mount:
            said = []
            for stopped in (server.process, mount.process):
                stopped.send_signal(signal.SIGSTOP)
                try:
                    said.append(python(IMPATIENT_STATUS, mount.path).stderr)
                finally:
                    stopped.send_signal(signal.SIGCONT)
    assert printed_commands(said[0]) == [f"volgraph status {mount.spec}"]
    assert printed_commands(said[1]) == [f"kill -CONT {mount.process.pid}"]


def test_status_takes_the_directory_of_the_mount(folder: Path) -> None:
    with mounted(folder) as mount:
        assert volgraph("status", mount.path).stdout.startswith("healthy\n")
        (folder / "b").rename(folder / "lost")
        status = volgraph("status", mount.path).stdout
        assert status.startswith("degraded: ")
        assert f"volgraph heal {mount.spec}" in status
        (folder / "a").rename(folder / "lost too")
        assert volgraph("status", mount.path).stdout.startswith("down: ")


def test_a_mount_whose_volume_was_never_up_is_said_to_be_killed_only_when_it_is(folder: Path) -> None:
    pool = bricks("abc") + volume("pool", "cluster/unify", {"namespace": "c"}, "a", "b")
    with volgraph_library.open_sync(pool.format(folder=folder)) as vol:
        vol.write_bytes("/f", b"text")
    shutil.rmtree(folder / "c")
    with mounted(folder, spec=pool) as mount:  # with an empty directory in place of the names
        assert printed_commands(volgraph("status", mount.path).stderr)[0] == f"volgraph status {mount.spec}"
        mount.process.kill()
        mount.process.wait()
        assert f"volgraph unmount {mount.path}" in volgraph("status", mount.path).stderr


def test_a_file_in_conflict_is_an_error_until_a_person_decides(folder: Path) -> None:
    with mounted(folder) as mount:
        path = mount.path / "f"
        path.write_text("text")
        time.sleep(1.2)  # at least the default --cache, so that the kernel asks again
        (folder / "a/f").write_text("an edit")
        (folder / "b/f").write_text("another edit")
        assert os.listdir(mount.path) == ["f"]
        assert failed(path.read_text) == errno.EIO
        assert failed(path.unlink) == errno.EIO
        assert "1 conflict" in volgraph("status", mount.path).stdout
        assert [line.split()[3:] for line in mount.log.splitlines() if "differ" in line] == [
            ["/f:", "the", "copies", "differ:", "volgraph", "heal", "--info", str(mount.spec)]
        ]
        assert subprocess.run(["mv", "-n", path, mount.path / "moved"]).returncode == 0
        assert os.listdir(mount.path) == ["moved"]
        assert volgraph("resolve", mount.spec, "source=a").returncode == 0
        assert (mount.path / "moved").read_text() == "an edit"


# --- ordinary users --------------------------------------------------------------------------------------------------


@pytest.fixture
def users_folder() -> Iterator[Path]:
    """A folder of the user nobody, which that user can reach."""
    need_fuse()
    if shutil.which("fusermount3") is None:
        pytest.skip("NOT RUN: fusermount3 (apt install fuse3)")
    folder = Path(tempfile.mkdtemp(dir="/var/tmp"))
    prepared(folder)
    for path in (folder, *folder.iterdir()):
        os.chown(path, 65534, 65534)
    yield folder
    abort(folder / "mnt")
    shutil.rmtree(folder)


NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
READS_PYTHON = ("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")
"""The folder of this Python may be closed to other users."""


def as_nobody(*words: str | Path, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [str(shutil.which(NOBODY[0])), *NOBODY[1:], *READS_PYTHON, *VOLGRAPH, *map(str, words)]
    return subprocess.run(
        command, capture_output=True, text=True, timeout=PATIENCE, env={**os.environ, "HOME": "/", **environment}
    )


def test_the_flags_of_an_ordinary_user_are_applied(users_folder: Path) -> None:
    """An older fusermount3 refuses nosymfollow, which must not prevent the mount."""
    flags, directory = {"ro", "noexec", "sync", "dirsync", "nosymfollow"}, users_folder / "mnt"
    done = as_nobody("mount", "--background", "-o", ",".join(flags), users_folder / "mirror.vol", directory)
    assert done.returncode == 0, done.stderr
    (line,) = (line for line in Path("/proc/mounts").read_text().splitlines() if f" {directory} " in line)
    assert as_nobody("unmount", directory).returncode == 0
    missing = {"nosymfollow"} if "nosymfollow has no effect" in done.stderr else set()
    assert flags - set(line.split()[3].split(",")) == missing


def test_an_ordinary_user_mounts(users_folder: Path) -> None:
    directory = users_folder / "mnt"
    done = as_nobody("mount", "--background", users_folder / "mirror.vol", directory)
    if not os.stat("/dev/fuse").st_mode & stat.S_IWOTH:
        assert (done.returncode, "chmod 666 /dev/fuse" in done.stderr) == (1, True), done.stderr
        pytest.skip("NOT RUN: a mount by an ordinary user, as /dev/fuse is closed to them here")
    assert (done.returncode, done.stderr.count("\n")) == (0, 2), "the notice of a new mirror, and its hint"
    script = f"cd {directory} && echo text > f && cat f && id -u"
    done = subprocess.run([*NOBODY, "sh", "-c", script], capture_output=True, text=True, timeout=PATIENCE)
    assert (done.stdout, done.stderr) == ("text\n65534\n", "")
    done = as_nobody("unmount", directory)
    assert (done.returncode, done.stderr) == (0, "")
    assert (users_folder / "a/f").read_text() == "text\n"


def test_it_says_what_an_ordinary_user_lacks(users_folder: Path) -> None:
    done = as_nobody("mount", users_folder / "mirror.vol", users_folder / "mnt", PATH="/nowhere")
    assert done.returncode == 1
    assert "apt install fuse3" in done.stderr


# --- the page and the examples ---------------------------------------------------------------------------------------


def test_the_page_does_what_it_says(tmp_path: Path) -> None:
    need_fuse()
    blocks = dict(code_blocks("docs/guide/mount.md"))
    script = f"{blocks['sh']}python -c {shlex.quote(blocks['python'])}"
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    command = ["sh", "-ec", script]
    try:
        done = subprocess.run(
            command, cwd=tmp_path, env={**os.environ, "PATH": path}, capture_output=True, text=True, timeout=PATIENCE
        )
    finally:
        abort(tmp_path / "photos")
    (warning,) = done.stderr.splitlines()
    assert done.returncode == 0
    assert "share a file system" in warning
    assert done.stdout.endswith("photos.vol is mounted at photos\nhello\nagain\nhello\n")
    assert (tmp_path / "a/second").read_text() == "again\n"


def helper_of_mount(folder: Path) -> str:
    """The text of mount.volgraph, for the volgraph of these tests."""
    helper = (ROOT / "examples/mount/mount.volgraph").read_text()
    program = folder / "volgraph"
    program.write_text(f'#!/bin/sh\nexec {shlex.join(VOLGRAPH)} "$@"\n')
    program.chmod(0o755)
    return helper.replace("/usr/local/bin/volgraph", str(program))


def test_the_helper_of_mount(folder: Path) -> None:
    script = helper_of_mount(folder)
    words = [folder / "mirror.vol", folder / "mnt", "-n", "-o", "rw,ro,noauto,nofail,_netdev", "-t", "volgraph"]
    done = subprocess.run(["sh", "-c", script, "mount.volgraph", *words], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout, done.stderr.endswith(NEW)) == (0, "", True)
    assert failed(os.mkdir, folder / "mnt/d") == errno.EROFS
    assert volgraph("unmount", folder / "mnt").returncode == 0


@pytest.mark.skipif(shutil.which("unshare") is None, reason="NOT RUN: unshare (apt install util-linux)")
def test_a_line_of_fstab(folder: Path) -> None:
    """In a mount namespace of its own, as mount(8) looks for its helpers only in /sbin."""
    line = (ROOT / "examples/mount/fstab").read_text()
    for example, ours in (("/etc/volgraph/photos.vol", "mirror.vol"), ("/srv/photos", "mnt")):
        line = line.replace(example, str(folder / ours))
    (folder / "fstab").write_text(line)
    (folder / "mount.volgraph").write_text(helper_of_mount(folder))
    script = """set -e
        mount -t tmpfs tmpfs /sbin/
        install "$1/mount.volgraph" /sbin/
        mount -T "$1/fstab" "$1/mnt"
        mount -a -T "$1/fstab"
        echo hello > "$1/mnt/f"
        umount "$1/mnt"
    """
    command = ["unshare", "--mount", "sh", "-c", script, "sh", str(folder)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
    assert (done.returncode, done.stderr.endswith(NEW)) == (0, True), done.stderr
    assert [(folder / name / "f").read_text() for name in "ab"] == ["hello\n"] * 2


def test_systemd_hears_when_the_directory_can_be_used(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(folder / "notify"))
        systemd.settimeout(PATIENCE)
        monkeypatch.setenv("NOTIFY_SOCKET", str(folder / "notify"))
        with mounted(folder):
            assert systemd.recv(100) == b"READY=1"
