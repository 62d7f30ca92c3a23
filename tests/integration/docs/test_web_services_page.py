"""The web applications of docs/guide/web-services.md and examples/web run with several workers."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import pytest

import volgraph
from tests.support.docs import code_blocks, section
from tests.support.gluster.glusterd import is_alive
from tests.support.paths import ROOT
from tests.support.scenarios.serving import served_mirror
from tests.support.sharing.stacks import owner_pid, stop_successor
from tests.support.waiting import HANG_SECONDS, wait_until

pytest.importorskip("starlette")
pytest.importorskip("uvicorn")

PAGE = "docs/guide/web-services.md"
EXAMPLES = dict(code_blocks(PAGE))
ASGI, OUTAGE_TEST = (text for language, text in code_blocks(PAGE) if language == "python")
WSGI = (ROOT / "examples/web/flask_app.py").read_text()
WORKERS = 3
LOCAL_STACK = """
import os
from volgraph.translators import Afr, Posix
bricks = [Posix(name, directory=os.path.abspath(name)) for name in ("left", "middle", "right")]
stack = Afr("mirror", bricks)
"""


@pytest.fixture(autouse=True)
def shared_module(tmp_path):
    shutil.copy(ROOT / "examples/web/uploads.py", tmp_path)


@pytest.fixture
def workers(tmp_path):
    """The port of each worker, by pid. With a shared port, the test could not choose which worker replies."""
    (tmp_path / "app.py").write_text(LOCAL_STACK + ASGI.replace('"data.vol"', "stack"))
    for name in ("left", "middle", "right"):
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


def check_if_match(port):
    def send(method, body=None, etag=None):
        with closing(HTTPConnection("127.0.0.1", port, timeout=HANG_SECONDS)) as connection:
            connection.request(method, "/99", body, {"If-Match": etag} if etag else {})
            response = connection.getresponse()
            return response.status, response.read(), response.getheader("ETag")

    *_, first = send("PUT", b"first")
    assert send("GET") == (200, b"first", first)
    *_, second = send("PUT", b"second", first)
    assert send("PUT", b"third", first)[0] == 412
    with socket.create_connection(("127.0.0.1", port), HANG_SECONDS) as incomplete:
        incomplete.sendall(b"PUT /99 HTTP/1.1\r\nHost: test\r\nContent-Length: 10\r\n\r\nhalf")
        incomplete.shutdown(socket.SHUT_WR)
        assert b"200 OK" not in incomplete.recv(100)
    assert send("GET") == (200, b"second", second)


def request(port, method, path, body=None):
    with closing(HTTPConnection("127.0.0.1", port, timeout=HANG_SECONDS)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.status, response.read()


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL], ids=lambda how: how.name)
def test_web_workers_continue_after_the_owner_exits(workers, tmp_path, how):
    assert [request(port, "GET", "/1")[0] for port in workers.values()] == [404] * WORKERS
    owner = owner_pid(tmp_path / "left")
    assert request(workers.pop(owner), "PUT", "/1", b"before")[0] == 200

    os.kill(owner, how)
    wait_until(lambda: not is_alive(owner), "the owner to exit")

    one, other = workers.values()
    assert request(one, "GET", "/1") == (200, b"before")
    assert request(one, "PUT", "/1", b"after")[0] == 200
    assert request(other, "GET", "/1") == (200, b"after")
    assert {(tmp_path / brick / "1/1").read_bytes() for brick in ("left", "middle", "right")} == {b"after"}
    check_if_match(one)


@pytest.mark.skipif(not shutil.which("curl"), reason="NOT RUN: curl")
def test_service_stores_uploads_through_an_outage_and_on_an_added_server(reader, tmp_path, monkeypatch):
    def curl(arguments):
        return reader.run(f"curl -s {arguments} http://127.0.0.1:24120/2 || true")

    def start_service():
        reader.run(f"echo serving uploads; {EXAMPLES['sh'].strip()} &")  # the reader waits for such a line
        service = reader.jobs[-1]
        wait_until(lambda: curl(""), "uvicorn to start")
        return service

    monkeypatch.setenv("no_proxy", "127.0.0.1")
    setup, upload = (ROOT / PAGE).read_text().split(f"```sh\n{EXAMPLES['sh']}```")
    reader.follow(section("guide/servers.md", "Start three servers") + setup)
    a, b, c = (job for job in reader.jobs if job.args.startswith("volgraph serve"))
    service = start_service()
    assert curl("") == "not found\n"

    reader.follow(upload)
    assert volgraph.link(volgraph.load(tmp_path / "data.vol")).node("mirror").is_strict

    reader.kill(a)
    assert (curl("-T hello.txt"), curl("")) == ("stored\n", "hello\n")
    assert reader.contents("2/2", "b", "c") == {"hello\n"}

    reader.run("volgraph serve data.a.vol &")
    wait_until(lambda: (tmp_path / "a/2/2").exists() and reader.contents("2/2", "a") == {"hello\n"}, "the heal")

    edit, accept = section("reference/deployments.md", "Without a deployment").split("**Restart")
    reader.follow(edit, edits="data.vol")
    os.killpg(service.pid, signal.SIGTERM)
    service.stdout.read()
    start_service()
    assert curl("-T hello.txt") == "stored\n"
    reader.follow(accept)
    assert reader.contents("2/2", "d") == {"hello\n"}

    reader.kill(b)  # the new server is now needed for a majority
    assert (curl("-T hello.txt"), curl("")) == ("stored\n", "hello\n")

    reader.kill(c)
    assert curl("-T hello.txt -w '%{http_code}'") == "try again\n503"


def test_outage_example_passes_with_the_fixtures_of_the_testing_guide(reader):
    (fixtures,) = (text for _, text in code_blocks("docs/guide/testing-apps.md") if text.startswith("# conftest.py"))
    for name, text in {"app.py": ASGI, "conftest.py": fixtures, "test_app.py": OUTAGE_TEST}.items():
        reader.save(name, text)

    assert "1 passed" in reader.run("pytest -q test_app.py")


# --- the blocking service, in forked workers --------------------------------------------------------------------------


@contextmanager
def gunicorn(directory):
    """Run the example's command, and yield its port."""
    (command,) = re.findall(r"Run it with: (.*)", WSGI)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        argv = [sys.executable, "-m", *command.split(), "--bind", f"fd://{listener.fileno()}"]
        env = os.environ | dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(directory))
        with subprocess.Popen(argv, cwd=directory, env=env, pass_fds=[listener.fileno()]) as master:
            try:
                yield listener.getsockname()[1]
            finally:
                master.terminate()


def test_preloaded_workers_store_uploads_while_a_server_is_killed(tmp_path):
    def upload(number):
        if number == 10:
            servers[0].kill()
        return request(port, "PUT", f"/{number}", b"%d" % number), request(port, "GET", f"/{number}")

    (tmp_path / "flask_app.py").write_text(WSGI + 'vol.exists("/")  # the master connects too\n')
    with served_mirror(tmp_path) as servers, gunicorn(tmp_path) as port, ThreadPoolExecutor(4) as clients:
        replies = list(clients.map(upload, range(24)))
        check_if_match(port)

    assert replies == [((200, b"stored\n"), (200, b"%d" % number)) for number in range(24)]


def test_service_starts_while_its_servers_are_down(tmp_path):
    (tmp_path / "flask_app.py").write_text(WSGI)
    with served_mirror(tmp_path) as servers:
        for server in servers:
            server.stop()
        with gunicorn(tmp_path) as port:
            assert request(port, "GET", "/1")[0] == 503
            for server in servers:
                server.start()
            assert request(port, "GET", "/1")[0] == 404


POOL = """
import json, multiprocessing, os, sys
from concurrent.futures import ProcessPoolExecutor
from flask_app import app, vol

def upload(number):
    if number == 6:
        os.kill(int(sys.argv[1]), 9)
    status = app.test_client().put(f"/{number}", data=str(number)).status_code
    json.dump(status, vol.open(f"/{number}.json", "wt"))

vol.exists("/")
with ProcessPoolExecutor(3, multiprocessing.get_context("fork")) as pool:
    list(pool.map(upload, range(12)))
"""


def test_process_pool_stores_uploads_and_dropped_files_while_a_server_is_killed(tmp_path):
    (tmp_path / "flask_app.py").write_text(WSGI)
    with served_mirror(tmp_path) as servers:
        argv = [sys.executable, "-c", POOL, str(servers[0].process.pid)]
        subprocess.run(argv, cwd=tmp_path, check=True, timeout=HANG_SECONDS)
        with volgraph.open_sync(tmp_path / "data.vol") as vol:
            stored = [(vol.read_text(f"/{number}/{number}"), vol.read_text(f"/{number}.json")) for number in range(12)]

    assert stored == [(str(number), "200") for number in range(12)]
