"""The server and the specs that `command_tour.py` uses."""

import subprocess
from contextlib import contextmanager
from pathlib import Path

from tests.support.commands import VOLGRAPH
from volgraph.graph import host

TOUR = Path(__file__).with_name("command_tour.py")
EXPORTS = "abcxypqnstg"


def volume(name, kind, children="", *options):
    lines = [f"volume {name}", f"type {kind}", *(f"option {each}" for each in options)]
    return "\n".join([*lines, f"subvolumes {' '.join(children)}" if children else "", "end-volume\n"])


def server(exports):
    access = (f"auth.addr.{name}.allow 127.0.0.1" for name in exports)
    return volume("server", "protocol/server", exports, "bind-address 127.0.0.1", "listen-port 0", *access)


def posix(name):
    return volume(name, "storage/posix", "", f"directory {name}")


def client_specs(port):
    def clients(names, offline="", port=port):
        address = ("remote-host 127.0.0.1", f"remote-port {port}")
        exports = {name: "missing" if name == offline else name for name in names}
        return "".join(volume(n, "protocol/client", "", *address, f"remote-subvolume {exports[n]}") for n in names)

    def mirror(names, offline="", *options):
        return clients(names, offline) + volume("m", "cluster/afr", names, *options)

    return {
        "m": mirror("abc", "", "strict-writes off") + volume("trash", "features/trash", "m"),
        "without-c": mirror("abc", "c", "strict-writes off"),
        "strict": mirror("abc", "", "strict-writes on"),
        "pair": mirror("xy", "", "quorum-type none"),
        "only-x": mirror("xy", "y", "quorum-type none"),
        "only-y": mirror("xy", "x", "quorum-type none"),
        "pool": clients("pqn") + volume("pool", "cluster/unify", "pq", "namespace n"),
        "follow": clients("st") + volume("follow", "features/follow", "s", "target t"),
        "local": posix("a") + posix("b") + volume("m", "cluster/afr", "ab"),
        "brick": posix("a") + server("a"),
        "memory": volume("a", "storage/memory"),
        "gateway": clients("g") + server("g"),
        "client": clients("g", port="${port}"),
    }


@contextmanager
def served_specs(directory):
    """Run a server of this system, and write its clients' specs. Yield the clients' environment variables."""
    home = directory / "server"
    for name in EXPORTS:
        (home / name).mkdir(parents=True)
    bricks = (posix(name) if host.IS_LINUX else volume(name, "storage/memory") for name in EXPORTS)
    (home / "server.vol").write_text("".join(bricks) + server(EXPORTS))
    with subprocess.Popen([*VOLGRAPH, "serve", home / "server.vol"], stdout=subprocess.PIPE) as process:
        try:
            for name, text in client_specs(int(process.stdout.readline().rpartition(b":")[2])).items():
                (directory / f"{name}.vol").write_text(text)
            yield {"VOLGRAPH_UID": str(host.geteuid()), "VOLGRAPH_GID": str(host.getegid())}
        finally:
            process.kill()
