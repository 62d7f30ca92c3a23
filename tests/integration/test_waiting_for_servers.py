"""With an explicit `wait`, opening a volume succeeds if its servers start within that time."""

import re
import threading

import anyio
import fsspec
import pytest

import volgraph
from tests.support.protocol.simulated import PORT, both_backends, serving
from tests.support.rules import blame_mirror
from tests.support.waiting import HANG_SECONDS
from volgraph.cli.main import main
from volgraph.graph.net.asyncio import Sockets
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Client, Memory, Server

STARTS_AFTER = 5.0
REFUSED = re.escape("far is not up: far: server:24007: Connection refused")


def far(name="far"):
    return Client(name, remote_host="server", remote_port=PORT, remote_subvolume="brick")


def seconds_to_open(backend, source, **waiting):
    """Open a volume whose server starts late. Return the time taken, and the error if there was one."""

    async def main():
        network = SimNetwork(1)
        error = None

        async def serve(stop):
            await anyio.sleep(STARTS_AFTER)
            async with serving(network, Memory("brick")):
                await stop.wait()

        async with anyio.create_task_group() as group:
            start, stop = anyio.current_time(), anyio.Event()
            group.start_soon(serve, stop)
            try:
                async with volgraph.open(source, seams=simulated(1, "client", network), **waiting) as volume:
                    took = anyio.current_time() - start
                    await volume.listdir("/")
            except OSError as raised:
                error, took = raised, anyio.current_time() - start
            stop.set()
        return took, error

    return run(main, 1, backend).value


@both_backends
def test_open_returns_as_soon_as_server_starts(backend):
    took, error = seconds_to_open(backend, far(), wait=30)

    assert error is None
    assert STARTS_AFTER <= took < STARTS_AFTER + 1


@both_backends
def test_open_timeout_names_the_cause(backend):
    took, error = seconds_to_open(backend, far(), wait=4)

    assert took == pytest.approx(4, abs=0.1)
    assert re.search(REFUSED, str(error))


@both_backends
def test_open_without_wait_fails_immediately(backend):
    took, error = seconds_to_open(backend, far())

    assert took < 1
    assert re.search(REFUSED, str(error))


@both_backends
def test_available_mirror_does_not_wait_for_missing_server(backend):
    took, error = seconds_to_open(
        backend, blame_mirror("mirror", [Memory("near"), far()], known_children=False), wait=30
    )

    assert error is None
    assert took < 1


@both_backends
def test_refused_handshake_ends_the_wait(backend):
    stranger = Client("far", remote_host="server", remote_port=PORT, remote_subvolume="another")
    took, error = seconds_to_open(backend, stranger, wait=30)

    assert STARTS_AFTER <= took < STARTS_AFTER + 1
    assert "another" in str(error)


SPEC = """volume far
  type protocol/client
  option remote-host 127.0.0.1
  option remote-port {port}
  option remote-subvolume brick
end-volume
"""


@pytest.fixture
def port_of_a_late_server(free_tcp_port, tmp_path, monkeypatch):
    """A port on which a server starts to listen once a client has been refused."""
    (tmp_path / "net.vol").write_text(SPEC.format(port=free_tcp_port))
    refused, finished, connect = threading.Event(), threading.Event(), Sockets.connect

    async def connect_and_notify(*args):
        try:
            return await connect(*args)
        except ConnectionRefusedError:
            refused.set()
            raise

    monkeypatch.setattr(Sockets, "connect", connect_and_notify)

    def serve():
        assert refused.wait(HANG_SECONDS)
        server = Server(
            "server",
            [Memory("brick")],
            listen_port=free_tcp_port,
            bind_address="127.0.0.1",
            auth={"brick": "*"},
            volume_filename=str(tmp_path / "net.vol"),
        )
        with volgraph.open_sync(server):
            finished.wait()

    thread = threading.Thread(target=serve)
    thread.start()
    yield free_tcp_port
    finished.set()
    thread.join()


def test_fsspec_waits_for_late_server(port_of_a_late_server, tmp_path):
    fs = fsspec.filesystem("volgraph", spec=str(tmp_path / "net.vol"), wait=30)
    try:
        assert fs.ls("/") == []
    finally:
        fs.close()


def test_spec_fetch_waits_for_late_server(port_of_a_late_server):
    with volgraph.open_sync(f"gluster://127.0.0.1:{port_of_a_late_server}/any", wait=30) as volume:
        assert volume.listdir("/") == []


@pytest.mark.parametrize("command", ["ls", "status"])
def test_command_with_wait_option_waits_for_late_server(port_of_a_late_server, tmp_path, command, capsys):
    assert main([command, "--wait", "30", str(tmp_path / "net.vol")]) == 0


def test_command_without_wait_option_reports_connection_refused(free_tcp_port, tmp_path, capsys):
    (tmp_path / "net.vol").write_text(SPEC.format(port=free_tcp_port))

    assert main(["ls", str(tmp_path / "net.vol")]) == 1
    assert "Connection refused" in capsys.readouterr().err
