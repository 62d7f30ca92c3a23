"""The web application of the Python guide runs under uvicorn with several workers."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.support.docs import code_blocks
from tests.support.gluster.glusterd import is_alive
from tests.support.sharing.stacks import owner_pid, stop_successor
from tests.support.waiting import HANG_SECONDS, wait_until

pytest.importorskip("starlette")
pytest.importorskip("uvicorn")

WORKERS = 3


@pytest.fixture
def workers(tmp_path):
    """The port of each worker, by pid. With a shared port, the test could not choose which worker replies."""
    (app,) = (text for _, text in code_blocks("docs/guide/python.md") if text.startswith("# app.py\n"))
    (tmp_path / "app.py").write_text(app)
    for name in ("left", "right"):
        (tmp_path / name).mkdir()
    ports = {}
    for _ in range(WORKERS):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            command = [sys.executable, "-m", "uvicorn", "app:app", "--fd", str(listener.fileno())]
            ports[subprocess.Popen(command, cwd=tmp_path, pass_fds=[listener.fileno()])] = listener.getsockname()[1]
    yield {process.pid: port for process, port in ports.items()}
    for process in ports:
        process.kill()
        process.wait()
    stop_successor(tmp_path / "left")


def request(port, method, path, body=None):
    with closing(HTTPConnection("127.0.0.1", port, timeout=HANG_SECONDS)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.status, response.read()


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL], ids=lambda how: how.name)
def test_web_workers_continue_after_the_owner_exits(workers, tmp_path, how):
    assert [request(port, "GET", "/1")[0] for port in workers.values()] == [404] * WORKERS
    owner = owner_pid(tmp_path / "left")
    assert request(workers.pop(owner), "PUT", "/1", b"before")[0] == 204

    os.kill(owner, how)
    wait_until(lambda: not is_alive(owner), "the owner to exit")

    one, other = workers.values()
    assert request(one, "GET", "/1") == (200, b"before")
    assert request(one, "PUT", "/1", b"after")[0] == 204
    assert request(other, "GET", "/1") == (200, b"after")
    assert {(tmp_path / brick / "1").read_bytes() for brick in ("left", "right")} == {b"after"}
