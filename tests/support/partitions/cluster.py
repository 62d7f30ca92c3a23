"""Three served replicas in the test's process, and clients that have a `Relay` on their link to each of them.

Import the `cluster` fixture, or use `with Cluster(directory, **server_options)`.
"""

from contextlib import ExitStack

import pytest

import volgraph
from tests.support.partitions.relay import LOOPBACK, Relay
from tests.support.partitions.replicas import MIRROR, REPLICAS, active_replicas
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.translators import Posix, Server


def volume_block(name, kind, options, children=()):
    """Return one volume of a spec. Each option is a string such as "strict-reads on"."""
    lines = [f"type {kind}", *(f"option {each}" for each in options)]
    if children:
        lines.append(f"subvolumes {' '.join(children)}")
    return "\n  ".join([f"volume {name}", *lines]) + "\nend-volume\n"


def clients_spec(ports, ping):
    """Return a protocol/client for each replica. `ports` maps its name to its port. A `ping` of None sets none."""
    timeouts = ["reconnect-interval 0.1", *([] if ping is None else [f"ping-timeout {ping}"])]
    return "".join(
        volume_block(name, "protocol/client", [f"remote-host {LOOPBACK}:{port}", f"remote-subvolume {name}", *timeouts])
        for name, port in ports.items()
    )


def mirror_spec(ports, *options, ping=42):
    """Return the spec of a mirror with these afr options. `ports` maps each replica's name to its port."""
    return clients_spec(ports, ping) + volume_block(MIRROR, "cluster/afr", options, ports)


class Cluster(ExitStack):
    """The servers `a`, `b` and `c`, with their bricks in `root`. `ports` reaches them without a relay."""

    def __init__(self, root, **server_options):
        super().__init__()
        self.root, self.ports, self._links = root, {}, {}
        for name in REPLICAS:
            (root / name).mkdir()
            self.ports[name] = self.serve(name, **server_options)

    def serve(self, name, **server_options):
        """Start the server of a brick, and return its port."""
        options = {"bind_address": LOOPBACK, "listen_port": 0, "auth": {name: [LOOPBACK]}, **server_options}
        server = Server("server", [Posix(name, directory=self.root / name)], **options)
        self.enter_context(volgraph.open_sync(server))
        return server.port

    def relay(self, name):
        """Return a new relay to a server, for a client that the test starts itself."""
        return self.enter_context(Relay(self.ports[name]))

    def client(self, *options, ping=42, above=""):
        """Return a sync volume that uses all replicas. `above` is spec text for translators above the mirror `top`."""
        links = {name: self.relay(name) for name in REPLICAS}
        spec = mirror_spec({name: link.port for name, link in links.items()}, *options, ping=ping)
        vol = self.enter_context(volgraph.open_sync(spec + above, wait=HANG_SECONDS))
        for link in links.values():
            self.callback(link.restore)  # so that closing the volume does not wait for a silent server
        self._links[vol] = links
        self.reach(vol, REPLICAS)
        return vol

    def link(self, vol, name):
        """Return the relay between a client and a server."""
        return self._links[vol][name]

    def reach(self, vol, names):
        """Let a client reach exactly these servers, and wait until its mirror uses exactly them.

        Links are cut before others are restored, so that no heal can run between the old and the new replicas.
        """
        for name in set(REPLICAS) - set(names):
            self.link(vol, name).cut()
        wait_until(lambda: active_replicas(vol) <= set(names), "the client to notice the cut")
        for name in names:
            self.link(vol, name).restore()
        wait_until(lambda: active_replicas(vol) == set(names), f"the client to use {names}")


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path) as cluster:
        yield cluster
