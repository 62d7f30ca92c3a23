"""`heal --until-healthy` with real servers."""

import shutil
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import anyio
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.commands import VOLGRAPH, command, shell_environment
from tests.support.docs import code_blocks
from tests.support.gluster.volfiles import volume
from tests.support.mirror_kinds import PAIR, RECOMMENDED, on_both_kinds, on_recommended
from tests.support.rules import BLAME, BLAME_PAIR, STRICT
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.cli import heal_wait
from volgraph.cli.demo.mirror import differences
from volgraph.cli.heal_wait import HealthWait
from volgraph.testing.in_place import write_in_place

NO_HEALER = {"self-heal-daemon": "off"}


class Cluster:
    """Servers that restart on their ports. Each exports the volume of its own name.

    Those in `own_process` run as `volgraph serve`, so that they can get signals. The others run in this process.
    """

    def __init__(self, directory, stack, kind, own_process):
        self.directory, self._stack, self._kind, self._own_process = directory, stack, kind, own_process
        self.ports, self.processes, self._volumes = {}, {}, {}

    def brick(self, name):
        (self.directory / name).mkdir(exist_ok=True)
        return volume(name, "storage/posix", {"directory": self.directory / name})

    def client(self, name, options=None):
        address = {"remote-host": f"127.0.0.1:{self.ports[name]}", "remote-subvolume": name}
        return volume(name, "protocol/client", address | (options or {}))

    def mirror(self, names, client_options=None, options=NO_HEALER, name="mirror"):
        clients = "".join(self.client(each, client_options) for each in names)
        return clients + volume(name, "cluster/afr", (STRICT if self._kind.is_recommended else BLAME) | options, *names)

    def spec(self, text, name="client"):
        (self.directory / f"{name}.vol").write_text(text)
        return str(self.directory / f"{name}.vol")

    def add(self, *names, exported=None):
        for name in names:
            reservation = self._stack.enter_context(socket.socket())  # keeps the port while the server is down
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reservation.bind(("127.0.0.1", 0))
            self.ports[name] = reservation.getsockname()[1]
            options = {"listen-port": self.ports[name], f"auth.addr.{name}.allow": "127.0.0.1"}
            self.spec((exported or self.brick(name)) + volume("server", "protocol/server", options, name), name)
        self.start(*names)

    def start(self, *names, wait=True):
        for name in names:
            spec = self.directory / f"{name}.vol"
            if name in self._own_process:
                self.processes[name] = self.spawn(*VOLGRAPH, "serve", spec)
            else:
                self._volumes[name] = self._stack.enter_context(volgraph.open_sync(spec))
        for name in self.processes.keys() & names if wait else ():
            assert self.processes[name].stdout.readline().startswith("serving")

    def spawn(self, *words, stderr=None):
        process = self._stack.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE, stderr=stderr, text=True))
        self._stack.callback(process.kill)
        return process

    def stop(self, name, number=signal.SIGTERM):
        if name in self._own_process:
            self.processes[name].send_signal(number)
            self.processes[name].wait(HANG_SECONDS)
        else:
            self._volumes[name].close()


def with_processes(names):
    """Mark a test in which these servers have their own processes."""
    return pytest.mark.parametrize("cluster", [set(names)], indirect=True, ids=["processes"])


@pytest.fixture
def cluster(request, tmp_path, monkeypatch, mirror_kind):
    own_process = getattr(request, "param", set())
    monkeypatch.setattr(heal_wait, "EXIT_SECONDS", HANG_SECONDS)  # its watchdog would exit this process
    if not own_process:  # checks need only be further apart than the servers cache their status
        monkeypatch.setattr("volgraph.translators.protocol.server.extensions.FRESH_SECONDS", 0.1)
        monkeypatch.setattr(heal_wait, "POLL_SECONDS", 0.2)
    with ExitStack() as stack:
        yield Cluster(tmp_path, stack, mirror_kind, own_process)


@pytest.fixture
def spec(cluster):
    """A mirror of the servers a, b and c, with one file and no healer."""
    cluster.add(*"abc")
    spec = cluster.spec(cluster.mirror("abc"))
    write(spec, b"old")
    return spec


def write(spec, data):
    with volgraph.open_sync(spec) as vol:
        write_in_place(vol, "/file", data)


def assert_becomes_healthy(spec):
    done = command("heal", "--until-healthy", str(HANG_SECONDS - 10), spec)
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("healthy")


def outstanding(spec, *options):
    """Return the code and node of each problem that the command still waits for at its third check."""
    check, seen = HealthWait._check, []

    async def check_three_times(self):
        is_up = await check(self)
        seen.append({(problem.code, problem.node) for problem in self._outstanding})
        if len(seen) == 3:
            raise TimeoutError
        return is_up

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(HealthWait, "_check", check_three_times)
        assert command("heal", "--until-healthy", "inf", *options, spec).returncode == 1
    return seen[2]


@contextmanager
def writing(vol, pause):
    """Append to a locked log and replace files. Yield the records, and a wait for five more."""
    records, done = [], threading.Event()

    def work():
        with vol.open("/log", "a") as log, log.lock():
            while not done.wait(pause):
                log.write(record := b"%d\n" % len(records))
                write_in_place(vol, "/new", record)
                vol.rename("/new", f"/slot{len(records) % 5}")
                records.append(record)

    def advance():
        goal = len(records) + 5
        wait_until(lambda: writer.result() if writer.done() else len(records) >= goal, "more writes")

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(work)
        try:
            advance()
            yield records, advance
        finally:
            done.set()
        writer.result()


@with_processes("abc")
@pytest.mark.parametrize(
    ("mirror_kind", "healer", "number", "pause"),
    [
        nightly(PAIR, "off", signal.SIGTERM, 0),
        (PAIR, "on", signal.SIGKILL, 0.1),
        nightly(RECOMMENDED, "on", signal.SIGKILL, 0.1),
    ],
    ids=["blame-stopped", "blame-killed", "recommended-killed"],
)
def test_rolling_restart_loses_no_write_or_lock(cluster, spec, tmp_path, healer, number, pause):
    with volgraph.open_sync(cluster.mirror("abc", options={"self-heal-daemon": healer})) as vol:  # noqa: SIM117
        with writing(vol, pause) as (records, advance):
            for name in "abc":
                cluster.stop(name, number)
                advance()
                missed = b"".join(records)
                cluster.start(name, wait=False)
                assert_becomes_healthy(spec)
                assert (tmp_path / name / "log").read_bytes().startswith(missed)
            advance()

    assert (tmp_path / "a/log").read_bytes() == b"".join(records)
    assert {path.read_bytes() for path in tmp_path.glob("a/slot*")} == set(records[-5:])
    assert differences(tmp_path / "a", tmp_path / "b") == differences(tmp_path / "a", tmp_path / "c") == []


@on_recommended
def test_until_healthy_waits_for_stopped_servers(cluster, spec):
    cluster.stop("c")
    assert outstanding(spec) == {("offline", "c")}
    cluster.stop("b")
    assert ("offline", "mirror") in outstanding(spec)
    cluster.start("b", "c")
    assert_becomes_healthy(spec)


@on_both_kinds
def test_until_healthy_waits_for_client_to_reconnect(cluster, spec):
    cluster.stop("c")
    with volgraph.open_sync(cluster.mirror("abc", {"reconnect-interval": 1000})):
        cluster.start("c")
        assert outstanding(spec) == {("not-in-use", "c")}
    assert_becomes_healthy(spec)


@on_both_kinds
def test_until_healthy_waits_for_lock_reacquisition(cluster, spec, monkeypatch):
    monkeypatch.setattr("volgraph.translators.cluster.afr.mirror.locks.posix.RETRY_SECONDS", 3)
    cluster.stop("c")
    with volgraph.open_sync(spec) as vol, vol.open("/new", "w") as file, file.lock():
        cluster.start("c")
        wait_until(lambda: vol.graph.node("c").state.value == "up")  # its first attempt fails: c lacks the file
        assert_becomes_healthy(spec)
        cluster.stop("a")
        file.write(b"still locked")
        file.fsync()


def test_until_healthy_waits_for_client_unaware_of_restart(cluster, spec):
    idle = "import signal, sys, volgraph\nwith volgraph.open_sync(sys.argv[1]): print(flush=True); signal.pause()"
    client = cluster.spawn(sys.executable, "-c", idle, spec)
    assert client.stdout.readline()
    client.send_signal(signal.SIGSTOP)
    cluster.stop("c")
    cluster.start("c")
    assert outstanding(spec) == {("not-in-use", "c")}
    client.send_signal(signal.SIGCONT)
    assert_becomes_healthy(spec)


@pytest.mark.parametrize("served", [False, True], ids=["nested", "behind-a-server"])
def test_until_healthy_waits_for_and_heals_inner_mirror(cluster, tmp_path, served):
    cluster.add(*"abc")
    inner = cluster.mirror("abc", name="inner")
    if served:
        cluster.add("inner", exported=inner)
        inner = cluster.client("inner")
    spec = cluster.spec(inner + cluster.brick("d") + volume("top", "cluster/afr", NO_HEALER | BLAME, "inner", "d"))
    assert_becomes_healthy(spec)
    write(spec, b"old")
    cluster.stop("c")
    write(spec, b"new")
    assert ("offline", "c") in outstanding(spec)

    cluster.start("c")
    assert_becomes_healthy(spec)
    assert (tmp_path / "c/file").read_bytes() == b"new"


@on_recommended
@with_processes("c")
def test_until_healthy_reports_frozen_server_as_offline(cluster, spec):
    cluster.processes["c"].send_signal(signal.SIGSTOP)
    assert ("offline", "c") in outstanding(spec, "--wait", "1")


@pytest.mark.nightly
@with_processes("c")
def test_timeout_ends_a_heal_whose_server_freezes(cluster, spec, tmp_path):
    cluster.stop("c")
    write(spec, b"x" * 20_000_000)
    cluster.start("c")
    spec = cluster.spec(cluster.mirror("abc", {"ping-timeout": 0}))  # the connection never times out
    waiter = cluster.spawn(*VOLGRAPH, "heal", "--until-healthy", "10", "--rate", "1MB", spec, stderr=subprocess.PIPE)
    wait_until(lambda: (tmp_path / "c/file").read_bytes() != b"old", "the heal to begin")
    cluster.processes["c"].send_signal(signal.SIGSTOP)
    output, errors = waiter.communicate(timeout=HANG_SECONDS)

    assert (waiter.returncode, output) == (1, "")
    assert "replica c" in errors
    cluster.processes["c"].send_signal(signal.SIGCONT)
    assert_becomes_healthy(spec)
    assert differences(tmp_path / "a", tmp_path / "c") == []


@pytest.fixture
def local_spec(request, cluster):
    options = NO_HEALER | getattr(request, "param", {})
    spec = cluster.spec(cluster.brick("a") + cluster.brick("b") + volume("mirror", "cluster/afr", options, *"ab"))
    write(spec, b"old")
    return spec


under_blame_rules = pytest.mark.parametrize("local_spec", [BLAME_PAIR], indirect=True, ids=["blame"])


def test_until_healthy_lets_the_survivor_of_a_pair_stop(local_spec, tmp_path):
    for name in "ab":
        (tmp_path / name).rename(tmp_path / "offline")
        write(local_spec, f"without {name}".encode())
        (tmp_path / "offline").rename(tmp_path / name)
        done = command("heal", "--until-healthy", str(HANG_SECONDS - 10), local_spec)
        assert (done.returncode, done.stderr) == (0, "")

    assert (tmp_path / "b/file").read_text() == "without b"


@under_blame_rules
def test_split_brain_fails_without_waiting_for_the_timeout(local_spec, tmp_path):
    for name in "ab":
        (tmp_path / name).rename(tmp_path / "offline")
        write(local_spec, f"without {name}".encode())
        (tmp_path / "offline").rename(tmp_path / name)

    done = command("heal", "--until-healthy", "inf", local_spec)

    assert done.returncode == 1
    assert "heal --info" in done.stderr
    assert [(tmp_path / name / "file").read_text() for name in "ab"] == ["without b", "without a"]


@pytest.mark.nightly
def test_documented_restart_recipe_stops_at_first_failure(local_spec, tmp_path):
    (recipe,) = (text for _, text in code_blocks("docs/guide/deploy.md") if "restart $server" in text)
    restart = "restart() { echo $1 >>restarted; [ $1 = srv1 ] || rm client.vol; }\n"
    done = subprocess.run(["sh", "-c", restart + recipe], cwd=tmp_path, env=shell_environment(), timeout=HANG_SECONDS)
    assert (done.returncode, (tmp_path / "restarted").read_text().split()) == (1, ["srv1", "srv2"])


@under_blame_rules
def test_until_healthy_scrubs_suspect_brick(local_spec, tmp_path):
    owner = tmp_path / "b/.glusterfs/volgraph.owner"
    owner.write_bytes(owner.read_bytes().replace(b"suspect 0", b"suspect 1"))
    (tmp_path / "b/file").write_bytes(b"")  # lost with the power
    assert_becomes_healthy(local_spec)
    assert (tmp_path / "b/file").read_bytes() == b"old"


def test_until_healthy_does_not_fill_blank_disk(local_spec, tmp_path):
    shutil.rmtree(tmp_path / "b")
    (tmp_path / "b").mkdir()
    assert ("offline", "b") in outstanding(local_spec)
    assert not any((tmp_path / "b").iterdir())


def test_probe_that_times_out_does_not_count_as_healthy(local_spec, monkeypatch):
    monkeypatch.setattr("volgraph.graph.status.diagnosis.PROBE_SECONDS", 0.05)
    monkeypatch.setattr("volgraph.graph.status.diagnosis.investigate", lambda node: anyio.sleep_forever())
    assert ("unchecked", "mirror") in outstanding(local_spec)


@pytest.mark.parametrize(
    ("words", "status"),
    [
        ("nan client.vol", 2),
        ("9 client.vol:/file", 2),
        ("9 --info client.vol", 2),
        ("9 --format json client.vol", 2),
        ("inf missing.vol", 1),
        ("0 client.vol", 1),
    ],
)
def test_unusable_arguments_fail_without_waiting(local_spec, tmp_path, words, status):
    done = command("heal", "--until-healthy", *words.split(), cwd=tmp_path)
    assert (done.returncode, done.stdout) == (status, "")
    assert "Traceback" not in done.stderr
