"""A database on a mount with `strict-writes` sees no error while the three servers are killed in turn."""

import os
import re
import signal
import struct
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.cases import nightly, soak
from tests.support.gluster.mounts import TIMEOUT_SECONDS, mounted, open_to_all, require_fuse, volgraph
from tests.support.gluster.volfiles import volume
from tests.support.partitions.relay import LOOPBACK, Direction, Relay
from tests.support.rules import STRICT
from tests.support.scenarios.serving import ServerProcess
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("on_tmpfs")

NOBODY = 65534
SESSIONS = 4
WRITE, FSYNC = (struct.pack(">III", 1298437, 400, procedure) for procedure in (13, 16))  # as in an RPC header


class Servers(ExitStack):
    """Three server processes. A relay in front of each lets a kill coincide with a request."""

    def __init__(self, workdir):
        super().__init__()
        self.workdir, self.processes, self._links = workdir, {}, {}

    def add(self, name):
        (self.workdir / name).mkdir()
        self.processes[name] = self.enter_context(ServerProcess.brick(self.workdir / name))
        self._links[name] = self.enter_context(Relay(self.processes[name].port))

    def mount(self, healer):
        spec, options = "", {"remote-host": LOOPBACK, "remote-subvolume": "brick", "reconnect-interval": 0.1}
        for name, link in self._links.items():
            spec += volume(name, "protocol/client", {**options, "remote-port": link.port})
        spec += volume("mirror", "cluster/afr", {**STRICT, "self-heal-daemon": healer}, *self._links)
        return mounted(self.workdir, "--allow-other", spec=spec)

    def kill_in_turn(self, mount, names, wait_for_calls):
        """Kill each server in its next write or fsync once the previous one is online. The last one stays offline."""
        wait_for_calls()
        for turn, name in enumerate(names):
            mount.steps += 1
            if turn:
                self._restart(mount, names[turn - 1])
            self._kill_during(name, FSYNC if turn % 2 else WRITE)
            wait_for_calls()

    def _restart(self, mount, name):
        message = f"replica {name} is back online"
        before = mount.log.count(message)
        self.processes[name].start()
        wait_until(lambda: mount.log.count(message) > before, message)

    def _kill_during(self, name, request):
        link = self._links[name]
        link.stall_on(request, Direction.REPLIES)
        wait_until(lambda: link.triggered, f"a request to {name}")
        self.processes[name].kill()
        link.cut()
        link.restore()


@pytest.fixture
def servers(tmp_path_factory):
    require_fuse()
    with Servers(open_to_all(tmp_path_factory.mktemp("db"))) as servers:  # tmp_path is too long for a Unix socket
        for name in "abc":
            servers.add(name)
        yield servers


COMMITTERS = """
import os, sys, threading, time, traceback

def fail(args):
    traceback.print_exception(args.exc_value)
    os._exit(1)

def commit_repeatedly(number):
    with open(f"{sys.argv[1]}/wal{number}", "ab", buffering=0) as file:
        while running:
            file.write(b"%d " % counts[number])
            os.fdatasync(file)
            counts[number] += 1

threading.excepthook, running, counts = fail, True, [0] * 16
threads = [threading.Thread(target=commit_repeatedly, args=[number]) for number in range(len(counts))]
for thread in threads:
    thread.start()
for line in sys.stdin:  # echo it once the running calls have returned
    for number, before in enumerate(counts.copy()):
        while counts[number] == before:
            time.sleep(0.01)
    print(line, end="", flush=True)
running = False
for thread in threads:
    thread.join()
print(*counts)
"""


def test_concurrent_appends_and_syncs_survive_rolling_kills(servers):
    """The writer is another process, since spawning a server flushes open files while it blocks the relays."""

    def wait_for_calls():
        print(file=writer.stdin, flush=True)
        assert writer.stdout.readline(), writer.stderr.read()

    with servers.mount(healer="on") as mount:
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with subprocess.Popen([sys.executable, "-c", COMMITTERS, mount.path], text=True, **pipes) as writer:
            servers.kill_in_turn(mount, "abc", wait_for_calls)
            counts, errors = writer.communicate()

    assert writer.returncode == 0, errors
    for number, count in enumerate(map(int, counts.split())):
        for name in "ab":
            assert list(map(int, (servers.workdir / name / f"wal{number}").read_text().split())) == list(range(count))


class Postgres:
    """Runs Debian's PostgreSQL programs as `nobody`. The server listens only on a Unix socket in `home`."""

    def __init__(self, home):
        installed = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
        if not installed:
            pytest.skip("NOT RUN: PostgreSQL, on a mount")
        home.mkdir()
        os.chown(home, NOBODY, NOBODY)
        self.home, self.log = home, home / "log"
        environment = {"PATH": str(installed[-1].parent), "PGHOST": str(home), "PGDATABASE": "postgres"}
        self._how = {"user": NOBODY, "group": NOBODY, "extra_groups": [], "cwd": home, "env": environment, "text": True}

    def run(self, *command, check=True):
        done = subprocess.run(command, capture_output=True, timeout=TIMEOUT_SECONDS, **self._how)
        assert not (check and done.returncode), done.stdout + done.stderr
        return done

    def query(self, *statements):
        return self.run("psql", "-XAtq", "-vON_ERROR_STOP=1", *(f"-c{each}" for each in statements)).stdout.strip()

    @contextmanager
    def running(self, *command, stop):
        """Run a program during the block. It must exit with 0 on the signal `stop`."""
        with self.log.open("a") as log, subprocess.Popen(command, stdout=log, stderr=log, **self._how) as process:
            try:
                yield process
                process.send_signal(stop)
                assert process.wait(TIMEOUT_SECONDS) == 0
            except Exception as error:
                error.add_note(self.log.read_text()[-3000:])
                raise
            finally:
                process.send_signal(signal.SIGQUIT if command[0] == "postgres" else signal.SIGKILL)

    @contextmanager
    def serving(self, data, *options):
        options += "--listen-addresses=", f"--unix-socket-directories={self.home}", "--autovacuum=off"
        with self.running("postgres", "-D", data, *options, stop=signal.SIGINT):
            wait_until(lambda: self.run("pg_isready", check=False).returncode == 0, "PostgreSQL to start")
            yield


@pytest.mark.parametrize(("rounds", "healer"), [(1, "off"), nightly(2, "off"), soak(20, "on")])
def test_pgbench_has_no_failed_transaction_during_rolling_kills(servers, rounds, healer):
    """Without the healer, each kill after the first leaves only one current copy of the WAL."""
    postgres = Postgres(servers.workdir / "postgres")
    postgres.run("initdb", "--no-sync", "--data-checksums", "--wal-segsize=1", "data")
    with postgres.serving("data", "--wal-recycle=off"):
        postgres.run("pgbench", "--initialize")
        for unused in ("template0", "template1"):  # two thirds of the files
            postgres.query(f"alter database {unused} is_template false", f"drop database {unused}")
        postgres.query("create extension amcheck")

    def wait_for_calls():
        """A checkpoint waits for the background writers. Each session must then begin another statement."""
        since = postgres.query("checkpoint", "select now()")
        newer = f"select count(*) from pg_stat_activity where application_name = 'pgbench' and query_start > '{since}'"
        wait_until(lambda: pgbench.poll() is not None or int(postgres.query(newer)) == SESSIONS, "all sessions")
        assert pgbench.poll() is None

    with servers.mount(healer) as mount:
        volgraph("cp", "-r", postgres.home / "data", f"{mount.spec}:/", seconds=TIMEOUT_SECONDS).check_returncode()
        mount.steps += 1
        command = "pgbench", "--no-vacuum", f"--client={SESSIONS}", "--rate=4", "--time=3600"  # or until SIGALRM
        with postgres.serving(mount.path / "data"), postgres.running(*command, stop=signal.SIGALRM) as pgbench:
            servers.kill_in_turn(mount, "abc" * rounds, wait_for_calls)

    log = postgres.log.read_text()
    # A shutdown may reach a session whose client has just exited, which is no storage error.
    assert not re.search("PANIC|ERROR|could not (?!send data to client|receive data from client)", log), log
    assert "number of failed transactions: 0 " in log
    (committed,) = re.findall(r"transactions actually processed: (\d+)", log)

    servers.processes["c"].start()
    servers.processes["a"].kill()  # a new mount has no cached pages, and this majority has only one current copy
    with servers.mount(healer) as mount, postgres.serving(mount.path / "data"):
        postgres.run("pg_amcheck", "--heapallindexed", "--parent-check")
        assert postgres.query("select count(*) from pgbench_history") == committed
        sums = {"history": "delta", "accounts": "abalance", "tellers": "tbalance", "branches": "bbalance"}
        assert (
            len({postgres.query(f"select sum({column}) from pgbench_{table}") for table, column in sums.items()}) == 1
        )
