"""A failed fsync and a power cut on real file systems, under server processes and a running client."""

import errno
import fcntl
import os
import random
import shutil
import socket
import struct
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

import volgraph
from tests.support.cases import soak
from tests.support.waiting import wait_until
from volgraph.graph import State
from volgraph.graph.graph import intercept
from volgraph.graph.xdata import SYNC_DIR_ONLY_KEY
from volgraph.translators import Afr, Client, Memory

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="NOT RUN: mounting needs root")

SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2
"""An ioctl of ext4 and XFS that drops all unsynced changes, and its argument."""
MKFS_OPTIONS = {"ext4": ["-b4096", "-Elazy_itable_init=0,lazy_journal_init=0"], "xfs": []}
SERVER = """
volume brick
  type storage/posix
  option directory {directory}
  option health-check-interval 0
end-volume
volume server
  type protocol/server
  option bind-address 127.0.0.1
  option listen-port {port}
  option auth.addr.brick.allow 127.0.0.1
  subvolumes brick
end-volume
"""


def system(*words):
    subprocess.run([*map(str, words)], check=True, capture_output=True)


class Host:
    """A server whose disk is an image in a tmpfs, which can run full like a thin pool.

    The disk is mounted only in the server's mount namespace, so that no other test's namespace can keep it alive.
    """

    def __init__(self, stack, directory, kind):
        if shutil.which(f"mkfs.{kind}") is None:
            pytest.skip(f"NOT RUN: mkfs.{kind} is not installed")
        self.name, self.pool, self.top = directory.name, directory / "pool", directory / "disk"
        self.image, self.spec, self.process = self.pool / "image", directory / "server.vol", None
        self.pool.mkdir(parents=True)
        self.top.mkdir()
        try:
            system("mount", "-t", "tmpfs", "-o", "size=400m", "tmpfs", self.pool)
            stack.callback(system, "umount", "--lazy", self.pool)
            system("truncate", "-s", "320M" if kind == "xfs" else "64M", self.image)
            system(f"mkfs.{kind}", "-q", *MKFS_OPTIONS[kind], self.image)
            system(*self._mounted("mkdir", self.top / "brick"))
        except subprocess.CalledProcessError:
            pytest.skip(f"NOT RUN: cannot mount {kind} here")
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]
        self.spec.write_text(SERVER.format(directory=self.top / "brick", port=self.port))
        stack.callback(self.kill)
        self.start()

    def _mounted(self, *command):
        wait_until(lambda: not subprocess.check_output(["losetup", "-j", self.image]), "the last mount to end")
        script = 'mount -o loop "$0" "$1" && shift && exec "$@"'
        return ["unshare", "--mount", "sh", "-c", script, self.image, self.top, *command]

    @property
    def _disk(self):
        return f"/proc/{self.process.pid}/root{self.top}"

    def client(self):
        where = {"remote_host": "127.0.0.1", "remote_port": self.port, "remote_subvolume": "brick"}
        return Client(self.name, reconnect_interval=0.2, **where)

    def start(self):
        command = self._mounted(sys.executable, "-m", "volgraph", "serve", self.spec)
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE)
        assert self.process.stdout.readline()

    def kill(self):
        if self.process is not None:
            with self.process:
                self.process.kill()
            self.process = None

    def sync(self):
        system("sync", "-f", self._disk)

    def shut_down_file_system(self):
        fd = os.open(self._disk, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        finally:
            os.close(fd)

    def cut_power(self):
        self.shut_down_file_system()
        self.kill()

    @contextmanager
    def refusing_new_blocks(self):
        """Let the pool run full. Only large free extents are unprovisioned, so metadata can still be written."""
        self.sync()
        system("fallocate", "-l", self.image.stat().st_size, self.image)
        system("nsenter", "--mount", "--target", self.process.pid, "fstrim", "-m", "8M", self.top)
        wait_until(self._is_trimmed, "the discards")
        system("mount", "-o", f"remount,size={self.image.stat().st_blocks * 512}", self.pool)
        yield
        system("mount", "-o", "remount,size=400m", self.pool)

    def _is_trimmed(self):
        """XFS discards in the background."""
        device = os.stat(self._disk).st_dev
        with open(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/inflight") as requests:
            return requests.read().split() == ["0", "0"]

    def has_failed_syncs(self):
        return bool(os.listdir(f"{self._disk}/brick/.glusterfs/volgraph.failed-syncs.1"))

    def read_from_disk(self, name):
        self.kill()
        return subprocess.check_output(self._mounted("cat", self.top / "brick" / name))


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def wait_until_online(mirror):
    wait_until(lambda: mirror.replicas.all_online, "all replicas")


@pytest.mark.parametrize(("kind", "strict"), [("ext4", True), ("xfs", False), soak("ext4", False), soak("xfs", True)])
def test_heal_puts_the_data_on_a_disk_whose_fsync_failed(stack, tmp_path, kind, strict):
    host, data = Host(stack, tmp_path / "c", kind), random.Random(1).randbytes(9 << 20)
    mirror = Afr("mirror", [Memory("a"), Memory("b"), host.client()], strict_writes=strict, self_heal_daemon=False)
    with volgraph.open_sync(mirror) as vol:
        wait_until_online(mirror)
        with vol.open("/f", "w+b") as file:
            file.pwrite(b"x", 0)
            file.fsync()
            with host.refusing_new_blocks():
                file.pwrite(data, 0)
                file.fsync()
        assert host.has_failed_syncs()
        wait_until(lambda: vol.heal().clean and vol.health().verdict == "healthy", "the heal")
    is_on_disk = host.read_from_disk("f") == data
    assert is_on_disk


@pytest.mark.parametrize("kind", ["ext4", soak("xfs")])
def test_heal_rewrites_the_only_copy_from_the_page_cache(stack, tmp_path, kind):
    host, data = Host(stack, tmp_path / "a", kind), random.Random(1).randbytes(9 << 20)
    with volgraph.open_sync(Afr("mirror", [host.client()], self_heal_daemon=False)) as vol:
        with vol.open("/f", "w+b") as file:
            file.pwrite(b"x", 0)
            file.fsync()
            with host.refusing_new_blocks():
                file.pwrite(data, 0)
                with pytest.raises(OSError, check=lambda error: error.errno in (errno.EIO, errno.ENOSPC)):
                    file.fsync()
        wait_until(lambda: vol.heal().clean and vol.health().verdict == "healthy", "the heal")
    is_on_disk = host.read_from_disk("f") == data
    assert is_on_disk


@pytest.mark.parametrize(
    ("kind", "strict", "victims"),
    [
        ("ext4", False, 3),
        soak("xfs", False, 3),
        ("xfs", True, 3),
        soak("ext4", True, 3),
        soak("ext4", False, 2),
        soak("xfs", True, 2),
    ],
)
def test_fsync_after_a_power_cut_fails_once_unless_a_server_kept_the_write(stack, tmp_path, kind, strict, victims):
    hosts = [Host(stack, tmp_path / name, kind) for name in "abc"]
    mirror = Afr("mirror", [host.client() for host in hosts], strict_writes=strict, self_heal_daemon=False)
    with volgraph.open_sync(mirror) as vol:
        wait_until_online(mirror)
        with vol.open("/synced", "w+b") as synced, vol.open("/f", "w+b") as file:
            for each in (synced, file):
                each.pwrite(b"old.", 0)
                each.fsync()
            vol.fsync("/")
            file.pwrite(b"new.", 4)
            wait_until(lambda: not mirror.eager_locks.any_open, "the post-op")
            for host in hosts[:victims]:
                host.cut_power()
            wait_until(lambda: len(mirror.replicas.up) <= 3 - victims, "the disconnects")
            for host in hosts[:victims]:
                host.start()
            wait_until_online(mirror)

            synced.fsync()
            if victims == 3:
                with pytest.raises(OSError, match=rf"\[Errno {errno.EIO}\]"):
                    file.fsync()
                file.pwrite(b"new.", 4)
            file.fsync()
        assert (vol.read_bytes("/synced"), vol.read_bytes("/f")) == (b"old.", b"old.new.")


@pytest.mark.parametrize("kind", ["xfs", soak("ext4")])
def test_replica_that_fails_during_the_sync_of_its_generation_is_not_quarantined(stack, tmp_path, kind):
    host, armed = Host(stack, tmp_path / "a", kind), []
    client = host.client()

    def failing_first(fops):
        def fsyncdir(call, *args, **kwargs):
            if armed and call.asked(SYNC_DIR_ONLY_KEY):
                armed.pop()()
            return fops["fsyncdir"](call, *args, **kwargs)

        return {"fsyncdir": fsyncdir}

    intercept(client, failing_first)
    mirror = Afr("mirror", [client, Memory("b"), Memory("c")], self_heal_daemon=False)
    with volgraph.open_sync(mirror) as vol:
        wait_until_online(mirror)
        armed.append(host.shut_down_file_system)
        vol.mkdir("/changed")
        wait_until(lambda: not armed and not mirror.replicas.all_online, "the next generation")
        host.kill()
        host.start()
        wait_until_online(mirror)


def test_client_of_one_server_is_told_of_a_power_cut(stack, tmp_path):
    host = Host(stack, tmp_path / "a", "ext4")
    client = host.client()
    with volgraph.open_sync(client) as vol, vol.open("/f", "w+b") as file:
        host.sync()
        file.pwrite(b"new.", 0)
        host.cut_power()
        wait_until(lambda: client.state is State.DOWN, "the disconnect")
        host.start()
        wait_until(lambda: client.state is State.UP, "the server")
        with pytest.raises(OSError, match=rf"\[Errno {errno.EIO}\]"):
            file.fsync()
        file.fsync()
