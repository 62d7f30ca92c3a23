"""Helpers for the tests of `volgraph init`. Paths are relative to the current directory."""

import os
import socket
import ssl
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import volgraph
from tests.support.commands import command
from volgraph.translators import Afr

FILES = {"letter": "dear", "trip/beach.jpg": "sand"}


def fill(directory, files=FILES):
    for name, text in files.items():
        Path(directory, name).parent.mkdir(parents=True, exist_ok=True)
        Path(directory, name).write_text(text)


def files_in(directory):
    paths = [path for path in Path(directory).rglob("*") if path.is_file() and ".glusterfs" not in path.parts]
    return {str(path.relative_to(directory)): path.read_text() for path in paths}


def snapshot():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


def succeeds(*argv):
    done = command(*argv)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def refused(*argv, status=1):
    before, done = snapshot(), command("init", *argv)
    assert (done.returncode, done.stdout) == (status, ""), done.stderr
    assert snapshot() == before
    return done.stderr


def strict_mirrors(spec):
    """Open a volume, and return the names of the mirrors that follow the strict protocol."""
    with volgraph.open_sync(spec) as volume:
        return sorted(mirror.name for mirror in volume.graph.find(Afr) if mirror.is_strict)


def remote(*directories):
    """Return members on free loopback ports."""
    with ExitStack() as stack:
        ports = [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in directories]
    return [f"127.0.0.1:{port}:{os.path.abspath(each)}" for port, each in zip(ports, directories, strict=True)]


@contextmanager
def serving(*names):
    """Run the servers that `init m.vol` has written for these members, in this process."""
    with ExitStack() as stack:
        for name in names:
            os.makedirs(name, exist_ok=True)
            stack.enter_context(volgraph.open_sync(f"m.{name}.vol"))
        yield


def handshake(server, client, host):
    """Connect two certificates in memory, with strict verification on both sides. Return whether both finish."""
    ends, pipes = [], [ssl.MemoryBIO(), ssl.MemoryBIO()]
    for path, name in ((Path(client), host), (Path(server), None)):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT if name else ssl.PROTOCOL_TLS_SERVER)
        context.verify_mode, context.verify_flags = ssl.CERT_REQUIRED, ssl.VERIFY_X509_STRICT
        context.load_cert_chain(path, path.with_suffix(".key"))
        context.load_verify_locations(path.with_name("ca.pem"))
        ends.append(context.wrap_bio(*pipes, server_side=not name, server_hostname=name))
        pipes.reverse()
    with suppress(ssl.SSLCertVerificationError):
        for end in ends * 3:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
        return all(end.getpeercert() for end in ends)
    return False
