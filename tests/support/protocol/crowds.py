"""A server process on loopback, and crowds of connections to it that never log in."""

import os
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import attrs

from tests.support.waiting import HANG_SECONDS
from volgraph.translators import Client
from volgraph.translators.protocol.auth import tls_context
from volgraph.translators.protocol.wire import handshake, rpc
from volgraph.translators.protocol.wire.xdr import WORD, Records, mark

SERVER = """
import resource, sys, anyio
from volgraph.graph import Graph
from volgraph.translators import Memory, Server

async def serve():
    server = Server("server", [Memory("brick")], listen_port=0, auth_login={{"brick": "anna"}},
                    auth_password={{"anna": "secret"}}, **{options!r})
    async with Graph(server):
        print(server.port, flush=True)
        await anyio.to_thread.run_sync(sys.stdin.read)

resource.setrlimit(resource.RLIMIT_NOFILE, ({files_max}, {files_max}))
anyio.run(serve, backend={backend!r}, backend_options={backend_options!r})
"""
LOOPS = {"asyncio": ("asyncio", {}), "uvloop": ("asyncio", {"use_uvloop": True}), "trio": ("trio", {})}
PING = rpc.plain_call(1, rpc.DUMP_PROGRAM, rpc.DUMP_VERSION, handshake.PING, b"")


def tls_options(files):
    return {"ssl_enabled": True, "ssl_own_cert": files[0], "ssl_private_key": files[1], "ssl_ca_list": files[2]}


@attrs.define
class CrowdedServer:
    pid: int
    port: int
    files: tuple[str, str, str] | None
    """The certificate, key and authority of both sides, if they use TLS."""
    _stack: ExitStack
    _context: ssl.SSLContext | None

    def resident_bytes(self):
        return int(Path(f"/proc/{self.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE")

    def client(self, name="client"):
        address = {"remote_host": "127.0.0.1", "remote_port": self.port, "remote_subvolume": "brick"}
        return Client(
            name, username="anna", password="secret", **address, **(tls_options(self.files) if self.files else {})
        )

    def connect(self):
        peer = self._stack.enter_context(socket.create_connection(("127.0.0.1", self.port), HANG_SECONDS))
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return peer

    def secured(self, peer):
        if self._context is None:
            return peer
        return self._stack.enter_context(self._context.wrap_socket(peer, server_hostname="127.0.0.1"))

    def begin_tls(self, context=None):
        """Return a ClientHello, and a function that gives it the server's reply and returns the rest, if it can."""
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = (context or self._context).wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")

        def advance(data):
            incoming.write(data)
            with suppress(ssl.SSLWantReadError):
                tls.do_handshake()
            return outgoing.read()

        return advance(b""), advance

    def crowd(self, count, behave):
        """Open connections that call `behave`, and wait until the server has handled what they have sent."""
        for number in range(1, count + 1):
            with suppress(ConnectionError, ssl.SSLEOFError):  # the server may drop it
                behave(self, self.connect())
            if number % 25 == 0 or number == count:  # also keeps the listener's backlog from overflowing
                with self.secured(self.connect()) as probe:
                    for _ in range(2):
                        probe.sendall(PING)
                        assert probe.recv(1024)


@contextmanager
def crowded_server(loop, files=None, files_max=1024, **options):
    backend, backend_options = LOOPS[loop]
    options |= tls_options(files) if files else {}
    script = SERVER.format(options=options, files_max=files_max, backend=backend, backend_options=backend_options)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", script], **pipes) as process, ExitStack() as stack:
        stack.callback(process.kill)
        port = int(process.stdout.readline())
        yield CrowdedServer(process.pid, port, files, stack, files and tls_context(False, *files))


# --- what a connection does -------------------------------------------------------------------------------------------


def stay_silent(server, peer):
    pass


def send_most_of_a_record(size):
    def behave(server, peer):
        server.secured(peer).sendall(WORD.pack(mark(size)) + bytes(size - 1))

    return behave


def announce_a_large_record(server, peer):
    server.secured(peer).sendall(WORD.pack(mark(64 * 1024)) + b"x")


def fetch_the_spec(server, peer):
    body, records = handshake.getspec_request("any"), Records()
    peer.sendall(rpc.plain_call(1, rpc.HANDSHAKE_PROGRAM, rpc.HANDSHAKE_VERSION, handshake.GETSPEC, body))
    while not records.feed(data := peer.recv(1 << 16)):
        assert data


def send_half_a_hello(server, peer):
    peer.sendall(server.begin_tls()[0][:100])


def send_a_hello(server, peer):
    peer.sendall(server.begin_tls()[0])


def send_a_long_hello(server, peer):
    context = tls_context(False, *server.files)
    context.set_alpn_protocols(["x" * 249] * 6)
    peer.sendall(server.begin_tls(context)[0])


def announce_a_large_certificate(server, peer):
    context = tls_context(False, *server.files)
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # which does not encrypt certificates
    peer.sendall(server.begin_tls(context)[0] + b"\x16\x03\x03\x00\x04\x0b" + (100_000).to_bytes(3))


def send_most_of_a_tls_record(server, peer):
    secured = server.secured(peer)
    secured.sendall(WORD.pack(mark(4000)) + bytes(3999))
    os.write(secured.fileno(), b"\x17\x03\x03\x40\x00" + bytes(9000))


def announce_a_large_hello(server, peer):
    peer.sendall(b"\x16\x03\x01\x00\x04\x01" + (128 * 1024).to_bytes(3))


def announce_a_large_hello_in_pieces(server, peer):
    peer.sendall(b"".join(b"\x16\x03\x01\x00\x01" + bytes([each]) for each in b"\x01" + (128 * 1024).to_bytes(3)))


def send_most_of_a_handshake(server, peer):
    hello, advance = server.begin_tls()
    peer.sendall(hello)
    while not (rest := advance(reply := peer.recv(1 << 16))):
        assert reply
    peer.sendall(rest[:-1])


PLAIN = {
    "silent": stay_silent,
    "large record announced": announce_a_large_record,
    "most of a small record": send_most_of_a_record(4000),
    "most of a large record": send_most_of_a_record(64 * 1024),
}
TLS = PLAIN | {
    "half a hello": send_half_a_hello,
    "hello": send_a_hello,
    "long hello": send_a_long_hello,
    "large certificate announced": announce_a_large_certificate,
    "most of a TLS record": send_most_of_a_tls_record,
    "large hello announced": announce_a_large_hello,
    "large hello announced in pieces": announce_a_large_hello_in_pieces,
    "most of a handshake": send_most_of_a_handshake,
}
