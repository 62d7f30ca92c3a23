"""A mount starts and stops cleanly, for root and for unprivileged users, and a killed one can be cleared."""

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
from tests.support.cases import nightly
from tests.support.docs import code_blocks
from tests.support.gluster.mounts import (
    NEW_MIRROR_MESSAGE,
    RECOMMENDED,
    TIMEOUT_SECONDS,
    VOLGRAPH,
    abort,
    afr_volume,
    blame_volume,
    bricks,
    errno_of,
    mounted,
    prepare_workdir,
    python,
    require_fuse,
    served,
    volgraph,
    volume,
)
from tests.support.gluster.our_server import our_server
from tests.support.paths import ROOT
from tests.support.status import printed_commands
from tests.support.storage.file_systems import file_system
from volgraph.cli.startup import SHORT_SECONDS

pytestmark = pytest.mark.usefixtures("on_tmpfs")


@pytest.fixture
def base(tmp_path: Path) -> Iterator[Path]:
    require_fuse()
    yield prepare_workdir(tmp_path)
    abort(tmp_path / "mnt")


def test_background_mount_runs_until_unmounted(base: Path) -> None:
    spec, directory = base / "mirror.vol", base / "mnt"
    for content in ("first", "second"):
        done = volgraph("mount", "--background", spec, directory)
        assert (done.returncode, done.stderr.endswith(NEW_MIRROR_MESSAGE)) == (0, content == "first")
        (directory / "f").write_text(content)
        done = volgraph("unmount", directory)
        assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
        assert os.listdir(directory) == []
        assert [(base / copy / "f").read_text() for copy in "ab"] == [content] * 2
    assert volgraph("heal", "--info", spec).stdout.startswith("0 healed, 0 pending")


def test_mount_that_covers_a_directory_of_sys_path_keeps_replying(base: Path) -> None:
    """With `python -m`, the working directory is on that path. A command looks at the path after its first second."""
    command = [*VOLGRAPH, "mount", "--background", base / "mirror.vol", "."]
    subprocess.run(command, cwd=base / "mnt", capture_output=True, check=True, timeout=TIMEOUT_SECONDS)
    time.sleep(2 * SHORT_SECONDS)

    assert volgraph("status", base / "mnt").returncode == 0
    assert volgraph("unmount", base / "mnt").returncode == 0


def test_unmount_reports_that_mount_process_is_suspended(base: Path) -> None:
    """Any process that queries all mounts of the machine blocks in the suspended one, which is then in use."""
    with mounted(base, spec=RECOMMENDED) as mount:
        for _ in range(3):
            mount.process.send_signal(signal.SIGSTOP)
            with subprocess.Popen([*VOLGRAPH, "unmount", mount.path], stderr=subprocess.PIPE, text=True) as command:
                try:
                    stderr = command.stderr.readline() + command.stderr.readline()  # the fact and its hint
                finally:
                    mount.process.send_signal(signal.SIGCONT)
                status = command.wait(TIMEOUT_SECONDS)
            if "in use" not in stderr:
                break
        assert stderr.endswith(f"kill -CONT {mount.process.pid}\n")
        assert status == 0


CRASHES_AT_STARTUP = """
import sys
import anyio
from volgraph.cli.main import main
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


def test_background_mount_reports_immediate_crash(base: Path) -> None:
    done = python(CRASHES_AT_STARTUP, "mount", "--background", base / "mirror.vol", base / "mnt")
    assert done.returncode == 1
    assert "is mounted" not in done.stdout
    assert "planted" in done.stderr
    assert not os.path.ismount(base / "mnt")


@pytest.mark.parametrize("how", [signal.SIGTERM, nightly(signal.SIGINT)])
def test_signal_stops_mount_cleanly_despite_open_file(base: Path, how: signal.Signals) -> None:
    with mounted(base) as mount:
        file = os.open(mount.path / "f", os.O_WRONLY | os.O_CREAT)
        os.write(file, b"written")
        mount.process.send_signal(how)
        assert mount.process.wait(TIMEOUT_SECONDS) == 0
        assert errno_of(os.write, file, b"lost") == errno.ENOTCONN
        assert errno_of(os.close, file) == errno.ENOTCONN
        assert os.listdir(mount.path) == []
    assert [(base / copy / "f").read_bytes() for copy in "ab"] == [b"written"] * 2
    assert volgraph("heal", "--info", base / "mirror.vol").stdout.startswith("0 healed, 0 pending")


def test_unmount_clears_killed_mount(base: Path) -> None:
    with mounted(base, spec=RECOMMENDED) as mount:
        (mount.path / "f").write_text("kept")
        mount.process.kill()
        mount.process.wait()
        assert errno_of(os.listdir, mount.path) == errno.ENOTCONN
        again = volgraph("mount", shutil.copy(mount.spec, base / "other.vol"), mount.path)
        assert again.returncode == 1
        assert f"volgraph unmount {mount.path}" in again.stderr
        assert volgraph("unmount", mount.path).returncode == 0
        assert os.listdir(mount.path) == []
    with mounted(base, spec=RECOMMENDED) as mount:
        assert (mount.path / "f").read_text() == "kept"


def test_busy_mount_is_unmounted_only_with_force(base: Path) -> None:
    with mounted(base, spec=RECOMMENDED) as mount:
        sleeping = subprocess.Popen(["sleep", "60"], cwd=mount.path)
        try:
            refused = volgraph("unmount", mount.path)
            assert refused.returncode == 1
            assert f"sleep (pid {sleeping.pid})" in refused.stderr
            assert os.path.ismount(mount.path)
            assert volgraph("unmount", "--force", mount.path).returncode == 0
            assert mount.process.wait(TIMEOUT_SECONDS) == 0
        finally:
            sleeping.kill()
            sleeping.wait()


def test_unmount_works_from_inside_mount_point(base: Path) -> None:
    """As after `cd mnt; exec volgraph unmount .`"""
    with mounted(base, spec=RECOMMENDED) as mount:
        done = subprocess.run([*VOLGRAPH, "unmount", "."], cwd=mount.path, capture_output=True, text=True)
        assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.skipif(os.geteuid() != 0, reason="NOT RUN: needs root, to mount a disk")
def test_unmount_error_names_nested_mount(base: Path) -> None:
    with mounted(base, spec=RECOMMENDED) as mount:
        inside = mount.path / "inside"
        inside.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "none", inside], check=True)
        try:
            assert f"in use by the mount at {inside}\n" in volgraph("unmount", mount.path).stderr
        finally:
            subprocess.run(["umount", inside], check=True)


def test_read_only_mount_refuses_changes(base: Path) -> None:
    with mounted(base, spec=RECOMMENDED) as mount:
        (mount.path / "f").write_text("text")
    with mounted(base, "--read-only", spec=RECOMMENDED) as mount:
        assert (mount.path / "f").read_text() == "text"
        assert errno_of(os.unlink, mount.path / "f") == errno.EROFS


def test_fstab_style_options_are_parsed_and_validated(base: Path) -> None:
    with mounted(base, "-o", "ro,noauto,_netdev,cache=0", spec=RECOMMENDED) as mount:
        assert errno_of(os.mkdir, mount.path / "d") == errno.EROFS
    assert "not a number of seconds" in volgraph("mount", "-o", "cache=x", base / "mirror.vol", base / "mnt").stderr


@pytest.mark.nightly
def test_mount_waits_for_server_that_starts_later(base: Path, free_tcp_port: int) -> None:
    with served(base, "ab") as clients:
        port_match = re.search(r"remote-port (\d+)", clients)
        assert port_match is not None
    late = clients.replace(port_match[1], str(free_tcp_port)) + afr_volume("mirror", "ab")
    again = (base / "served.vol").read_text().replace("listen-port 0", f"listen-port {free_tcp_port}")
    (base / "served.vol").write_text(again)
    (base / "mirror.vol").write_text(late.format(workdir=base))
    options = (ROOT / "examples/mount/fstab").read_text().split()[-3]
    words = [*VOLGRAPH, "mount", "--background", "-o", options, str(base / "mirror.vol"), str(base / "mnt")]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as mount:
        time.sleep(2)  # time to give up wrongly; the test does not depend on it
        assert mount.poll() is None
        with subprocess.Popen([*VOLGRAPH, "serve", str(base / "served.vol")], stdout=subprocess.PIPE) as server:
            assert mount.wait(TIMEOUT_SECONDS) == 0
            (base / "mnt/f").write_text("text")
            assert volgraph("unmount", base / "mnt").returncode == 0
            server.terminate()


@pytest.mark.parametrize(
    ("directory", "message"),
    [
        ("a", "inside the brick 'a'"),
        ("a/deep", "inside the brick 'a'"),
        (".", "hide the brick 'a'"),
        ("none", "mkdir"),
        ("mirror.vol", "not a directory"),
        ("full", "hide the files"),
    ],
)
def test_unusable_mount_point_is_refused_with_hint(base: Path, directory: str, message: str) -> None:
    (base / "a/deep").mkdir()
    (base / "full").mkdir()
    (base / "full/file").touch()
    done = volgraph("mount", base / "mirror.vol", base / directory)
    assert (done.returncode, done.stdout) == (1, "")
    assert message in done.stderr
    assert done.stderr.count("\n") == 2  # the fact, and a hint


def test_unmount_refuses_anything_but_volgraph_mounts(base: Path) -> None:
    assert "nothing is mounted" in volgraph("unmount", base / "mnt").stderr
    with file_system(str(base / "plain"), "tmpfs"):
        assert "type is tmpfs" in volgraph("unmount", base / "plain").stderr


# --- from Python -----------------------------------------------------------------------------------------------------


def test_open_sync_volume_can_be_mounted_in_process(base: Path) -> None:
    directory = base / "mnt"
    with volgraph_library.open_sync(base / "mirror.vol") as volume:
        with volume.mounted(directory) as where:
            assert where == str(directory)
            (directory / "f").write_text("text")
            assert volume.read_bytes("/f") == b"text"
            done = subprocess.run(["cat", "f"], cwd=directory, capture_output=True, timeout=TIMEOUT_SECONDS)
            assert done.stdout == b"text"
            child = os.fork()
            if not child:  # it must not keep the mount alive
                time.sleep(TIMEOUT_SECONDS)
                os._exit(0)
            assert "healthy" in volgraph("status", directory).stdout
        assert os.listdir(directory) == []
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        assert volume.listdir("/") == ["f"]


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_async_volume_can_be_mounted_on_running_loop(base: Path) -> None:
    async with volgraph_library.open(base / "mirror.vol") as volume, volume.mounted(base / "mnt") as directory:
        await volume.write_bytes("/f", b"text")
        done = await anyio.run_process(f"cat {directory}/f")
        assert done.stdout == b"text"


# --- status ----------------------------------------------------------------------------------------------------------


STATUS_WITH_SHORT_TIMEOUT = """
import sys
from volgraph.cli.main import main
from volgraph.fuse import status as health

health.REPLY_SECONDS = 1.0
sys.exit(main(["status", sys.argv[1]]))
"""


@pytest.mark.nightly
def test_status_distinguishes_hung_server_from_suspended_mount(base: Path) -> None:
    with our_server(base, "far") as server:
        far = {"remote-host": "127.0.0.1", "remote-port": server.port, "remote-subvolume": "brick"}
        with mounted(base, "--cache", "0", spec=volume("far", "protocol/client", far)) as mount:
            stderr = []
            for stopped in (server.process, mount.process):
                stopped.send_signal(signal.SIGSTOP)
                try:
                    stderr.append(python(STATUS_WITH_SHORT_TIMEOUT, mount.path).stderr)
                finally:
                    stopped.send_signal(signal.SIGCONT)
    assert printed_commands(stderr[0]) == [f"volgraph status {mount.spec}"]
    assert printed_commands(stderr[1]) == [f"kill -CONT {mount.process.pid}"]


def test_status_accepts_mount_point(base: Path) -> None:
    with mounted(base) as mount:
        assert volgraph("status", mount.path).stdout.startswith("healthy\n")
        (base / "b").rename(base / "lost")
        status = volgraph("status", mount.path).stdout
        assert status.startswith("degraded: ")
        assert f"volgraph heal {mount.spec}" in status
        (base / "a").rename(base / "lost too")
        assert volgraph("status", mount.path).stdout.startswith("down: ")


def test_status_distinguishes_down_volume_from_killed_mount(base: Path) -> None:
    pool = bricks("abc") + volume("pool", "cluster/unify", {"namespace": "c"}, "a", "b")
    with volgraph_library.open_sync(pool.format(workdir=base)) as vol:
        vol.write_bytes("/f", b"text")
    shutil.rmtree(base / "c")
    with mounted(base, spec=pool) as mount:  # with an empty namespace brick
        assert printed_commands(volgraph("status", mount.path).stderr)[0] == f"volgraph status {mount.spec}"
        mount.process.kill()
        mount.process.wait()
        assert f"volgraph unmount {mount.path}" in volgraph("status", mount.path).stderr


def test_conflicting_file_gives_eio_until_resolved(base: Path) -> None:
    with mounted(base, spec=bricks("ab") + blame_volume("mirror", "ab")) as mount:
        path = mount.path / "f"
        path.write_text("text")
        time.sleep(1.2)  # at least the default --cache, so that the kernel asks again
        (base / "a/f").write_text("an edit")
        (base / "b/f").write_text("another edit")
        assert os.listdir(mount.path) == ["f"]
        assert errno_of(path.read_text) == errno.EIO
        assert errno_of(path.unlink) == errno.EIO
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
def user_base() -> Iterator[Path]:
    """A directory that uid 65534 owns and can reach."""
    require_fuse()
    if shutil.which("fusermount3") is None:
        pytest.skip("NOT RUN: fusermount3 (apt install fuse3)")
    base = Path(tempfile.mkdtemp(dir="/var/tmp"))
    prepare_workdir(base)
    for path in (base, *base.iterdir()):
        os.chown(path, 65534, 65534)
    yield base
    abort(base / "mnt")
    shutil.rmtree(base)


NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
READS_PYTHON = ("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")
"""Other users may lack access to this interpreter's directory."""


def as_nobody(*words: str | Path, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [str(shutil.which(NOBODY[0])), *NOBODY[1:], *READS_PYTHON, *VOLGRAPH, *map(str, words)]
    return subprocess.run(
        command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, env={**os.environ, "HOME": "/", **environment}
    )


def test_unprivileged_mount_applies_flags(user_base: Path) -> None:
    """An older fusermount3 refuses nosymfollow, which must not prevent the mount."""
    flags, directory = {"ro", "noexec", "sync", "dirsync", "nosymfollow"}, user_base / "mnt"
    done = as_nobody("mount", "--background", "-o", ",".join(flags), user_base / "mirror.vol", directory)
    assert done.returncode == 0, done.stderr
    (line,) = (line for line in Path("/proc/mounts").read_text().splitlines() if f" {directory} " in line)
    assert as_nobody("unmount", directory).returncode == 0
    missing = {"nosymfollow"} if "nosymfollow has no effect" in done.stderr else set()
    assert flags - set(line.split()[3].split(",")) == missing


def test_unprivileged_user_can_mount_write_and_unmount(user_base: Path) -> None:
    directory = user_base / "mnt"
    done = as_nobody("mount", "--background", user_base / "mirror.vol", directory)
    if not os.stat("/dev/fuse").st_mode & stat.S_IWOTH:
        assert (done.returncode, "chmod 666 /dev/fuse" in done.stderr) == (1, True), done.stderr
        pytest.skip("NOT RUN: a mount by an ordinary user, as /dev/fuse is closed to them here")
    assert (done.returncode, done.stderr.count("\n")) == (0, 3), done.stderr  # a new mirror's notice has two lines
    assert "its ticket is kept in memory" in done.stderr  # this user has no home directory
    script = f"cd {directory} && echo text > f && cat f && id -u"
    done = subprocess.run([*NOBODY, "sh", "-c", script], capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    assert (done.stdout, done.stderr) == ("text\n65534\n", "")
    done = as_nobody("unmount", directory)
    assert (done.returncode, done.stderr) == (0, "")
    assert (user_base / "a/f").read_text() == "text\n"


def test_missing_fusermount_gives_install_hint(user_base: Path) -> None:
    done = as_nobody("mount", user_base / "mirror.vol", user_base / "mnt", PATH="/nowhere")
    assert done.returncode == 1
    assert "apt install fuse3" in done.stderr


# --- the guide and the examples ---------------------------------------------------------------------------------------


def test_mount_guide_examples_run_as_documented(tmp_path: Path) -> None:
    require_fuse()
    blocks = code_blocks("docs/guide/mount.md")
    commands = "".join(text for language, text in blocks if language == "sh")
    script = f"{commands}python -c {shlex.quote(dict(blocks)['python'])}"
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    command = ["sh", "-ec", script]
    try:
        done = subprocess.run(
            command,
            cwd=tmp_path,
            env={**os.environ, "PATH": path},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
        )
    finally:
        abort(tmp_path / "photos")
    (warning,) = done.stderr.splitlines()
    assert done.returncode == 0
    assert "share a file system" in warning
    assert done.stdout.endswith("photos.vol is mounted at photos\nhello\nagain\nhello\n")
    assert (tmp_path / "a/second").read_text() == "again\n"


def mount_helper(base: Path) -> str:
    """The text of mount.volgraph, for the volgraph of these tests."""
    helper = (ROOT / "examples/mount/mount.volgraph").read_text()
    program = base / "volgraph"
    program.write_text(f'#!/bin/sh\nexec {shlex.join(VOLGRAPH)} "$@"\n')
    program.chmod(0o755)
    return helper.replace("/usr/local/bin/volgraph", str(program))


def test_mount_helper_mounts_with_given_options(base: Path) -> None:
    script = mount_helper(base)
    words = [base / "mirror.vol", base / "mnt", "-n", "-o", "rw,ro,noauto,nofail,_netdev", "-t", "volgraph"]
    done = subprocess.run(["sh", "-c", script, "mount.volgraph", *words], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout, done.stderr.endswith(NEW_MIRROR_MESSAGE)) == (0, "", True)
    assert errno_of(os.mkdir, base / "mnt/d") == errno.EROFS
    assert volgraph("unmount", base / "mnt").returncode == 0


@pytest.mark.skipif(shutil.which("unshare") is None, reason="NOT RUN: unshare (apt install util-linux)")
def test_example_fstab_line_mounts_volume(base: Path) -> None:
    """In a mount namespace of its own, as mount(8) looks for its helpers only in /sbin."""
    line = (ROOT / "examples/mount/fstab").read_text()
    assert line.endswith(dict(code_blocks("docs/guide/mount.md"))["text"])
    for example, ours in (("/etc/volgraph/photos.vol", "mirror.vol"), ("/srv/photos", "mnt")):
        line = line.replace(example, str(base / ours))
    (base / "fstab").write_text(line)
    (base / "mount.volgraph").write_text(mount_helper(base))
    script = """set -e
        mount -t tmpfs tmpfs /sbin/
        install "$1/mount.volgraph" /sbin/
        mount -T "$1/fstab" "$1/mnt"
        mount -a -T "$1/fstab"
        echo hello > "$1/mnt/f"
        umount "$1/mnt"
    """
    command = ["unshare", "--mount", "sh", "-c", script, "sh", str(base)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    assert (done.returncode, done.stderr.endswith(NEW_MIRROR_MESSAGE)) == (0, True), done.stderr
    assert [(base / name / "f").read_text() for name in "ab"] == ["hello\n"] * 2


def test_mount_notifies_systemd_when_ready(base: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(base / "notify"))
        systemd.settimeout(TIMEOUT_SECONDS)
        monkeypatch.setenv("NOTIFY_SOCKET", str(base / "notify"))
        with mounted(base, spec=RECOMMENDED):
            assert systemd.recv(100) == b"READY=1"
