"""No broken, partial or conditional upload damages a file of the guide's web service, or of those in examples/web."""

import os
import shutil
import socket
import subprocess
import sys
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection

import pytest

import volgraph
from tests.support.docs import code_blocks
from tests.support.mirrors import recommended_memory_mirror
from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS

ASGI, _ = (text for language, text in code_blocks("docs/guide/web-services.md") if language == "python")
WSGIREF = """
import importlib, socket, sys
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

server = WSGIServer(None, WSGIRequestHandler, bind_and_activate=False)
server.socket = socket.socket(fileno=int(sys.argv[2]))
server.server_name, server.server_port = server.socket.getsockname()
server.setup_environ()
server.set_app(importlib.import_module(sys.argv[1]).app)
server.serve_forever()
"""
MODULES = {"starlette": "app", "flask": "flask_app", "django": "django_app"}

OLD, NEW = b"<html>old</html>", b"hello"
LENGTH, CHUNKED = "Content-Length: 5", "Transfer-Encoding: chunked"
CHUNKS = b"2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n"
LARGE = bytes(3 << 20)  # more than a put buffers

BROKEN = {
    "no byte of the body": ([LENGTH], b""),
    "half of the body": ([LENGTH], NEW[:2]),
    "all but one byte of a large body": ([f"Content-Length: {len(LARGE) + 1}"], LARGE),
    "no chunk": ([CHUNKED], b""),
    "half of a chunk": ([CHUNKED], CHUNKS[:4]),
    "no last chunk": ([CHUNKED], CHUNKS.removesuffix(b"0\r\n\r\n")),
    "a chunk without a size": ([CHUNKED], b"2\r\nhe\r\nllo\r\n0\r\n\r\n"),
    "chunks and another length": ([CHUNKED, "Content-Length: 3"], CHUNKS),
    "an unknown encoding": (["Transfer-Encoding: other", LENGTH], NEW),
    **{
        f"length {length!r}": ([f"Content-Length: {length}"], NEW)
        for length in ("", "five", "-5", "-0", "+2", "2.0", "0x2", "0_2", "2, 5", "\xb2", "9" * 30)
    },
}
"""The headers and body of uploads after which the client stops sending. A server may refuse them in its own way."""

COMPLETE = {
    "plain": ([LENGTH], NEW, 200, NEW),
    "large": ([f"Content-Length: {len(LARGE)}"], LARGE, 200, LARGE),
    "empty": (["Content-Length: 0"], b"", 200, b""),
    "leading zeros": (["Content-Length: 005"], NEW, 200, NEW),
    "no length": ([], b"", 411, OLD),
    "a body without a length": ([], NEW, 411, OLD),
    "a range": ([LENGTH, "Content-Range: bytes 16-20/21"], NEW, 400, OLD),
    "the current tag": ([LENGTH, "If-Match: {etag}"], NEW, 200, NEW),
    **{
        " and ".join(conditions): ([LENGTH, *conditions], NEW, 412, OLD)
        for conditions in (
            ['If-Match: "outdated"'],
            ["If-Match: "],
            ["If-Match: *"],
            ["If-Match: W/{etag}"],
            ['If-Match: "outdated", "older"'],
            ["If-None-Match: *"],
            ["If-None-Match: {etag}"],
            ["If-Match: {etag}", "If-None-Match: *"],
            ["If-Unmodified-Since: Sat, 01 Jan 2000 00:00:00 GMT"],
            ['If: (["outdated"])'],
        )
    },
}
"""The headers and body of each upload, its status, and the contents of the file afterwards."""


@contextmanager
def serving(framework, server, directory):
    """Run one worker on a mirror in its memory, and yield its port."""
    pytest.importorskip(framework)
    shutil.copytree(ROOT / "examples/web", directory, dirs_exist_ok=True)
    (directory / "app.py").write_text(ASGI)
    volgraph.to_spec(recommended_memory_mirror()).save(directory / "data.vol")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        module, fd = MODULES[framework], listener.fileno()
        arguments = {
            "uvicorn": ["-m", "uvicorn", f"{module}:app", "--fd", str(fd)],
            "gunicorn": ["-m", "gunicorn", f"{module}:app", "--threads", "4", "--bind", f"fd://{fd}"],
            "wsgiref": ["-c", WSGIREF, module, str(fd)],
        }[server]
        env = os.environ | dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(directory))
        with subprocess.Popen([sys.executable, *arguments], cwd=directory, env=env, pass_fds=[fd]) as process:
            try:
                yield listener.getsockname()[1]
            finally:
                process.terminate()


def request(port, method, number, body=None):
    with closing(HTTPConnection("127.0.0.1", port, timeout=HANG_SECONDS)) as connection:
        connection.request(method, f"/{number}", body)
        response = connection.getresponse()
        return response.read(), response.headers


def upload(port, number, headers, body, *, hangs_up=False):
    """Send exactly these headers and bytes. Return the status, or None if the server has just disconnected."""
    head = "\r\n".join([f"PUT /{number} HTTP/1.1", "Host: localhost", "Connection: close", *headers, "", ""])
    with socket.create_connection(("127.0.0.1", port), HANG_SECONDS) as peer, peer.makefile("rb") as reply:
        peer.sendall(head.encode("latin-1") + body)
        if hangs_up:
            with suppress(OSError):  # the server has already refused the request, and disconnected
                peer.shutdown(socket.SHUT_WR)
        with suppress(ConnectionResetError):
            if line := reply.readline():
                return int(line.split()[1])
    return None


@pytest.mark.parametrize(
    ("framework", "server", "accepts_chunks"),
    [
        ("starlette", "uvicorn", True),
        ("flask", "gunicorn", True),
        ("flask", "wsgiref", False),
        ("django", "gunicorn", False),
        ("django", "wsgiref", False),
    ],
)
def test_only_a_whole_upload_whose_conditions_hold_replaces_a_file(tmp_path, framework, server, accepts_chunks):
    complete = COMPLETE | {
        "chunks": ([CHUNKED], CHUNKS, *((200, NEW) if accepts_chunks else (411, OLD))),
        "empty chunks": ([CHUNKED], b"0\r\n\r\n", *((200, b"") if accepts_chunks else (411, OLD))),
    }
    numbers = {name: number for number, name in enumerate(BROKEN | complete)}
    with serving(framework, server, tmp_path) as port:
        etags = {name: request(port, "PUT", number, OLD)[1]["ETag"] for name, number in numbers.items()}
        broken = {name: upload(port, numbers[name], *case, hangs_up=True) for name, case in BROKEN.items()}
        statuses = {
            name: upload(port, numbers[name], [each.format(etag=etags[name]) for each in headers], body)
            for name, (headers, body, *_) in complete.items()
        }
        stored = {name: request(port, "GET", number)[0] for name, number in numbers.items()}
        creations = [upload(port, 100, [LENGTH, "If-None-Match: *"], body) for body in (NEW, b"later")]
        created, headers = request(port, "GET", 100)

    assert [name for name, status in broken.items() if status == 200 or stored[name] != OLD] == []
    assert statuses == {name: status for name, (*_, status, _) in complete.items()}
    assert [name for name, (*_, contents) in complete.items() if stored[name] != contents] == []
    assert (creations, created) == ([200, 412], NEW)
    assert headers["Content-Type"] == "application/octet-stream"
