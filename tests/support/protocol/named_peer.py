"""A peer that reports errnos and open flags by name, so that two systems can compare them. It prints JSON.

named_peer.py         what the codecs send and receive, without a socket
named_peer.py PORT    what a `Probe` on that port replies; then it serves its own until its input ends
"""

import errno
import json
import os
import stat
import sys
from contextlib import asynccontextmanager

import anyio

from volgraph.admin.encoding import report_as_json, report_from_json
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Gfid, Graph, Iatt, Loc, Stat, Translator, fail, host
from volgraph.graph.healing import HealItem, HealReport
from volgraph.translators import Client, ErrorGen, Memory, Server
from volgraph.translators.protocol.wire import codecs, handshake
from volgraph.translators.protocol.wire.fields import flags_from_wire, flags_to_wire
from volgraph.translators.protocol.wire.procedures import BY_FOP, RESULT
from volgraph.translators.protocol.wire.xdr import Reader

ALIASES = {"EWOULDBLOCK": "EAGAIN", "EDEADLOCK": "EDEADLK", "ENOTSUP": "EOPNOTSUPP", "ENOATTR": "ENODATA"}
ERRNOS = {name: getattr(errno, name, host.ERRNOS[ALIASES.get(name, name)]) for name in (*host.LINUX_ERRNOS, *ALIASES)}
"""The values that a plugin would use."""
NAMES = {ERRNOS[name]: name for name in host.LINUX_ERRNOS}
WIRE_FLAGS = {
    "O_WRONLY": 0o1,
    "O_RDWR": 0o2,
    "O_CREAT": 0o100,
    "O_EXCL": 0o200,
    "O_NOCTTY": 0o400,
    "O_TRUNC": 0o1000,
    "O_APPEND": 0o2000,
    "O_NONBLOCK": 0o4000,
    "O_DSYNC": 0o10000,
    "O_SYNC": 0o10000,
    "O_DIRECT": 0o40000,
    "O_DIRECTORY": 0o200000,
    "O_NOFOLLOW": 0o400000,
    "O_NOATIME": 0o1000000,
}
FLAGS = {name: getattr(os if hasattr(os, name) else host, name) for name in WIRE_FLAGS}


def flag_names(flags):
    return " ".join(name for name, bits in FLAGS.items() if flags & bits == bits)


class Probe(Translator):
    """Fails `getxattr` with the errno that it names, and replies with the names of the open flags that it receives."""

    def getxattr(self, call, loc, name):
        if name in ERRNOS:
            raise OSError(ERRNOS[name], os.strerror(ERRNOS[name]))
        return self.child.getxattr(call, loc, name)

    def create(self, call, loc, flags, mode, umask, fd):
        return self._echo(flags, self.child.create(call, loc, os.O_RDWR, mode, umask, fd))

    def open(self, call, loc, flags, fd):
        return self._echo(flags, self.child.open(call, loc, os.O_RDWR, fd))

    def readv(self, call, fd, size, offset, flags=0):
        return self._echo(flags, self.child.readv(call, fd, size, offset))

    def writev(self, call, fd, data, offset, flags=0):
        return self._echo(flags, self.child.writev(call, fd, data, offset))

    async def _echo(self, flags, answer):
        reply = await answer
        reply.xdata = {"flags": flag_names(flags)}
        return reply


# --- over a socket ----------------------------------------------------------------------------------------------------


@asynccontextmanager
async def serving():
    """Serve a `Probe`, and yield its port."""
    probe = Probe("probe", [Memory("brick")])
    server = Server("server", [probe], bind_address="127.0.0.1", listen_port=0, auth={"probe": ["127.0.0.1"]})
    async with Graph(server):
        yield server.port


async def replies_from(port):
    client, seen = Client("client", remote_host=f"127.0.0.1:{port}", remote_subvolume="probe"), {}
    async with Graph(client) as graph:
        await graph.heard_from_all(60)
        for name in ERRNOS:
            try:
                await client.getxattr(Call(), ROOT_LOC, name)
            except OSError as error:
                seen[name] = [NAMES[error.errno], type(error).__name__, error.strerror]
        for name, flags in FLAGS.items():
            gfid = Gfid(os.urandom(16))
            fd, loc = Fd(gfid), Loc(parent=ROOT_GFID, name=name.encode())
            replies = (
                await client.create(Call(xdata={"gfid-req": gfid}), loc, flags, 0o644, 0, fd),
                await client.open(Call(), Loc(gfid), flags, Fd(gfid)),
                await client.writev(Call(), fd, b"x", 0, flags),
                await client.readv(Call(), fd, 1, 0, flags),
            )
            seen[name] = [reply.xdata["flags"] for reply in replies]
    return seen


async def exchange(port):
    async with serving() as own_port:
        print(json.dumps([own_port, await replies_from(port)]), flush=True)
        await anyio.to_thread.run_sync(sys.stdin.read)


# --- through the codecs -----------------------------------------------------------------------------------------------


def error_of(function, *args):
    try:
        function(*args)
    except OSError as error:
        return error
    raise AssertionError(f"{function} did not fail")


def coded(code):
    """Return the number of an errno in each message that carries one, and its name once that is decoded."""
    fop = BY_FOP["stat"].encode_failure(code)
    setvolume, getspec = handshake.setvolume_reply(-1, code, {}), handshake.getspec_failure(code)
    report = report_as_json(HealReport([HealItem(ROOT_GFID, errors=(("a", code),))]))
    sent = [*(RESULT.unpack_from(each)[1] for each in (fop, setvolume, getspec)), report[0][0][-1]["errors"][0][1]]
    received = (
        error_of(BY_FOP["stat"].decode_reply, Reader(fop)).errno,
        handshake.read_setvolume_reply(Reader(setvolume))[1],
        handshake.read_getspec_reply(Reader(getspec))[1],
        report_from_json(report).healed[0].errors[0][1],
    )
    return [[number, NAMES[each]] for number, each in zip(sent, received, strict=True)]


def raised(name):
    """Return what the caller gets from a plugin, from `fail` and from error-gen."""
    plugin = Graph(Probe("probe", [Memory("brick")])).top
    faulty = ErrorGen("faulty", [Memory("brick")], failure=100, error_no=name.replace("ENOATTR", "ENODATA"))
    errors = (
        error_of(plugin.getxattr, Call(), ROOT_LOC, name),
        fail(ERRNOS[name]),
        error_of(Graph(faulty).top.stat, Call(), ROOT_LOC),
    )
    return [[NAMES.get(error.errno), error.strerror] for error in errors]


def oversized_modes():
    mode, mknod = 1 << 20 | stat.S_IFIFO | 0o640, BY_FOP["mknod"]
    request = mknod.encode_request((Loc(parent=ROOT_GFID, name=b"f"), mode, 0, 0), None, None)
    asked = mknod.arguments(mknod.decode_request(Reader(request)), None)[1]
    return [stat.filemode(asked), stat.filemode(codecs.unpack(codecs.pack(Iatt(ROOT_GFID, Stat(mode)))).mode)]


def survey():
    own_errnos = {code for code in errno.errorcode if code not in NAMES and code not in host.SYNONYMS}
    own_flags = {name: bits for name, bits in vars(os).items() if name.startswith("O_") and name not in FLAGS}
    return {
        "coded": {name: coded(code) for name, code in ERRNOS.items()},
        "raised": {name: raised(name) for name in ERRNOS},
        "flags_sent": {name: flags_to_wire(bits) for name, bits in FLAGS.items()},
        "flags_received": {name: flag_names(flags_from_wire(bits)) for name, bits in WIRE_FLAGS.items()},
        "own_errnos_sent": [host.errno_to_linux(code) for code in own_errnos],
        "own_flags_sent": [name for name, bits in own_flags.items() if flags_to_wire(bits)],
        "modes": oversized_modes(),
    }


if __name__ == "__main__":
    if sys.argv[1:]:
        anyio.run(exchange, int(sys.argv[1]))
    else:
        print(json.dumps(survey()))
