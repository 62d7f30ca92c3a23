"""A mount with `quorum-wait`, over three servers that all stop."""

import errno
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from tests.support.cases import soak
from tests.support.gluster.mounts import mounted, require_fuse, volgraph, volume
from tests.support.gluster.our_server import our_server
from tests.support.rules import BLAME, STRICT
from tests.support.waiting import HANG_SECONDS, wait_until

pytestmark = pytest.mark.usefixtures("on_tmpfs")

RULES = {"blame": BLAME, "recommended": STRICT}


class Servers:
    def __init__(self, workdir, stack):
        self._workdir, self._stack, self.ports = workdir, stack, dict.fromkeys("abc", 0)

    def start(self):
        self._running = [self._stack.enter_context(our_server(self._workdir, *each)) for each in self.ports.items()]
        self.ports = {each.directory.name: each.port for each in self._running}

    def stop(self, how):
        for each in self._running:
            each.process.send_signal(how)
        for each in self._running:
            each.process.wait(HANG_SECONDS)


@contextmanager
def deployed(workdir, rules):
    require_fuse()
    with ExitStack() as stack:
        servers = Servers(workdir, stack)
        servers.start()
        address = {"remote-host": "127.0.0.1", "remote-subvolume": "brick", "reconnect-interval": 0.1}
        spec = "".join(
            volume(name, "protocol/client", {**address, "remote-port": port}) for name, port in servers.ports.items()
        )
        spec += volume("mirror", "cluster/afr", {**RULES[rules], "quorum-wait": 3600}, *"abc")
        spec += volume("trash", "features/trash", {}, "mirror")
        with mounted(workdir, spec=spec) as mount:
            yield servers, mount


def wait_for_outage(mount, number=1):
    wait_until(lambda: (mount.workdir / "log").read_text().count("calls wait") >= number)


@pytest.mark.parametrize("stops", [False, True])
def test_unmount_and_mount_report_whether_the_changes_were_synced(tmp_path, stops):
    with deployed(tmp_path, "recommended") as (servers, mount):
        (mount.path / "f").write_text("data")
        if stops:
            servers.stop(signal.SIGKILL)
        done = volgraph("unmount", mount.path)

        assert (done.returncode, mount.process.wait(HANG_SECONDS)) == (stops, stops)
        assert ("may not be on disk" in done.stderr, "Traceback" in mount.log) == (stops, False)
        assert os.listdir(mount.path) == []


WRITER = """
import itertools, os, select, sys

fd = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
for number in itertools.count():
    if select.select([0], [], [], 0)[0]:
        break
    try:
        os.write(fd, b"%d\\n" % number)
        os.fsync(fd)
        print(number, flush=True)
    except OSError as error:
        print(-error.errno, flush=True)
"""


@pytest.mark.parametrize("how", [soak(signal.SIGTERM), signal.SIGKILL])
@pytest.mark.parametrize("rules", [soak("blame"), "recommended"])
def test_busy_writer_loses_only_the_call_in_flight(tmp_path, rules, how):
    def results():
        return [int(each) for each in (tmp_path / "results").read_text().split()]

    with deployed(tmp_path, rules) as (servers, mount), open(tmp_path / "results", "w") as output:
        with subprocess.Popen([sys.executable, "-c", WRITER, mount.path / "f"], stdin=subprocess.PIPE, stdout=output):
            wait_until(lambda: len(results()) > 20)
            servers.stop(how)
            wait_for_outage(mount)
            before = len(results())
            servers.start()
            wait_until(lambda: len(results()) > before + 20)
        stored = [int(each) for each in (mount.path / "f").read_text().split()]

    errors = [-each for each in results() if each < 0]
    assert errors in ([], [errno.ENOTCONN])
    assert stored == sorted(set(stored))
    assert set(stored) >= {each for each in results() if each >= 0}


@pytest.mark.parametrize("end", ["terminate", soak("unmount")])
def test_signals_status_and_shutdown_do_not_wait(tmp_path, end):
    with deployed(tmp_path, "blame") as (servers, mount):
        os.chown(mount.path, 1000, 1000)  # so that the kernel also asks for the root's ACL
        servers.stop(signal.SIGKILL)
        with subprocess.Popen(["mkdir", mount.path / "killed"]) as killed:
            wait_for_outage(mount)
            killed.terminate()
            assert killed.wait(HANG_SECONDS) == -signal.SIGTERM
        if end == "unmount":
            assert volgraph("unmount", mount.path).returncode == 1  # the new owner cannot be synced
        else:
            with subprocess.Popen(["mkdir", mount.path / "waiting"], stderr=subprocess.DEVNULL) as waiting:
                assert "down" in volgraph("status", mount.path).stdout
                assert waiting.poll() is None
                mount.process.terminate()
                assert waiting.wait(HANG_SECONDS) == 1
        mount.process.wait(HANG_SECONDS)


@pytest.mark.soak
def test_write_of_a_killed_process_is_never_sent(tmp_path):
    script = 'exec 3>>"$0"; echo old >&3; sync "$0"; echo; read go; echo new >&3'
    with deployed(tmp_path, "recommended") as (servers, mount):
        with subprocess.Popen(
            ["sh", "-c", script, mount.path / "f"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as shell:
            shell.stdout.readline()
            servers.stop(signal.SIGKILL)
            shell.stdin.close()
            wait_for_outage(mount)
            shell.terminate()
            shell.wait(HANG_SECONDS)
        servers.start()
        assert (mount.path / "f").read_text() == "old\n"


@pytest.mark.parametrize("rules", [soak("blame"), "recommended"])
def test_process_with_written_file_can_exit_during_outage(tmp_path, rules):
    script = 'exec 3>>"$0" 4>&3; echo old >&3; sync "$0"; echo; read go; exit 0'
    with deployed(tmp_path, rules) as (servers, mount):
        with subprocess.Popen(
            ["sh", "-c", script, mount.path / "f"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as shell:
            shell.stdout.readline()
            servers.stop(signal.SIGKILL)
            try:
                wait_until(lambda: "mirror is down" in (mount.workdir / "log").read_text())
                shell.stdin.close()
                assert shell.wait(HANG_SECONDS) == 0
            finally:
                servers.start()  # no signal would end it
        assert (mount.path / "f").read_text() == "old\n"
