"""A client on another system uses three server processes over TLS, beside a client in this process."""

import json
import subprocess
import sys
from contextlib import ExitStack

import pytest

import volgraph
from tests.support.cases import nightly_except
from tests.support.partitions.cluster import REPLICAS, volume_block
from tests.support.protocol.authority import Authority
from tests.support.scenarios import portable_client
from tests.support.waiting import HANG_SECONDS
from volgraph.graph import host

MODES = {"blame": ["strict-writes off"], "recommended": []}


def tls_options(name):
    options = "enabled on", f"own-cert {name}.pem", f"private-key {name}.key", "ca-list ca.pem"
    return [f"transport.socket.ssl-{each}" for each in options]


class Servers(ExitStack):
    def __init__(self, directory):
        super().__init__()
        self.directory, self.ports, self.processes = directory, {}, {}

    def start(self, names):
        for name in names:
            (self.directory / name).mkdir(exist_ok=True)
            brick = ("storage/posix", [f"directory {name}"]) if host.IS_LINUX else ("storage/memory", [])
            options = f"listen-port {self.ports.get(name, 0)}", f"auth.login.{name}.ssl-allow client"
            server = volume_block("server", "protocol/server", [*options, *tls_options("server")], [name])
            spec = self.spec(name, volume_block(name, *brick) + server)
            process = subprocess.Popen([sys.executable, "-m", "volgraph", "serve", spec], stdout=subprocess.PIPE)
            self.processes[name] = self.enter_context(process)
            self.callback(process.kill)
        for name in names:
            self.ports[name] = int(self.processes[name].stdout.readline().rpartition(b":")[2])

    def kill(self, name):
        self.processes[name].kill()
        self.processes[name].wait()

    def spec(self, name, text):
        path = self.directory / f"{name}.vol"
        path.write_text(text)
        return path

    def client(self, name):
        options = f"remote-host 127.0.0.1:{self.ports[name]}", f"remote-subvolume {name}", "reconnect-interval 0.2"
        return volume_block(name, "protocol/client", [*options, *tls_options("client")])

    def files(self, name):
        """Return the contents of one brick by path, read without a mirror that could heal them."""
        with volgraph.open_sync(self.spec("one", self.client(name))) as brick:
            paths = [f"{parent.rstrip('/')}/{each}" for parent, _, names in brick.walk("/") for each in names]
            return {path: brick.read_bytes(path) for path in paths}


@pytest.fixture
def servers(tmp_path):
    authority = Authority(tmp_path)
    authority.issue("server", "IP:127.0.0.1")
    authority.issue("client")
    with Servers(tmp_path) as servers:
        servers.start(REPLICAS)
        yield servers


@pytest.mark.parametrize("mode", nightly_except(MODES, ci=["recommended"]))
def test_client_works_through_a_killed_server_and_heals_it(other_python, servers, mode):
    options = "self-heal-daemon off", "read-subvolume a", *MODES[mode]
    mirror = volume_block("top", "cluster/afr", options, REPLICAS)
    spec = servers.spec("mirror", "".join(map(servers.client, REPLICAS)) + mirror)

    def run_until(step):
        line = client.stdout.readline()
        assert line, client.stderr.read()
        assert json.loads(line)[0] == step
        return json.loads(line)[1]

    def resume_until(step):
        print(file=client.stdin, flush=True)
        return run_until(step)

    with volgraph.open_sync(spec, wait=HANG_SECONDS) as vol:
        vol.write_text("/counter", "0")
        vol.mkdir("/inbox")
        vol.write_text("/inbox/letter", "")
        user = {"VOLGRAPH_UID": str(host.geteuid()), "VOLGRAPH_GID": str(host.getegid())}
        client = other_python.start("-P", other_python.path(portable_client.__file__), other_python.path(spec), **user)
        servers.enter_context(client)
        servers.callback(client.kill)
        run_until("count")
        with portable_client.counting(vol) as (ours, _):
            resume_until("kill")
            servers.kill("a")
            theirs = resume_until("counted")
        resume_until("watching")
        with vol.open("/inbox/letter", "r+") as file:
            file.write(b"hello")
    resume_until("restart")
    servers.start("a")
    _, stderr = client.communicate("\n" if host.IS_LINUX else "a\n")  # a memory brick returns empty

    assert client.returncode == 0, stderr
    assert "Traceback" not in stderr, stderr
    a, b, c = map(servers.files, REPLICAS)
    assert a == b == c
    assert sorted(ours + theirs) == list(range(1, int(a["/counter"]) + 1))
    assert portable_client.turns_in(theirs) >= 10
    assert sum(path.startswith("/tables/") for path in a) == 6
    assert a["/default.bin"] == a["/selector.bin"] == portable_client.LARGE
    assert a["/unclosed"] == b"written at exit"
