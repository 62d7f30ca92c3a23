"""A plain pair of real bricks, each of which is a local disk or a server process."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import attrs

from tests.support.gluster.volfiles import volume
from tests.support.scenarios.serving import ServerProcess

LAYOUTS = {"disks": "", "mixed": "b", "servers": "ab"}
"""The replicas that are served."""


@attrs.define
class Pair:
    directory: Path
    servers: dict[str, ServerProcess]

    @property
    def spec(self) -> str:
        return str(self.directory / "pair.vol")

    def text(self, **options: str) -> str:
        """Return the spec, with these options of the mirror."""
        options = {key.replace("_", "-"): value for key, value in options.items()}
        return "".join(map(self._replica, "ab")) + volume("mirror", "cluster/afr", options, *"ab")

    def _replica(self, name: str) -> str:
        if name not in self.servers:
            return volume(name, "storage/posix", {"directory": str(self.directory / name)})
        address = {"remote-host": "127.0.0.1", "remote-port": self.servers[name].port, "remote-subvolume": "brick"}
        return volume(name, "protocol/client", {**address, "reconnect-interval": "0.05"})

    def stop(self, name: str) -> None:
        """Kill a server, or move a disk. A client that has the disk open keeps using it."""
        if name in self.servers:
            self.servers[name].kill()
        else:
            (self.directory / name).rename(self.directory / f"{name}-offline")

    def start(self, name: str) -> None:
        if name in self.servers:
            self.servers[name].start()
        else:
            (self.directory / f"{name}-offline").rename(self.directory / name)

    @contextmanager
    def without(self, name: str) -> Iterator[None]:
        self.stop(name)
        yield
        self.start(name)


@contextmanager
def plain_pair(directory: Path, layout: str) -> Iterator[Pair]:
    """Create the bricks `a` and `b` and their spec, and start the servers of one of the `LAYOUTS`."""
    for name in "ab":
        (directory / name).mkdir()
    with ExitStack() as stack:
        servers = {name: stack.enter_context(ServerProcess.brick(directory / name)) for name in LAYOUTS[layout]}
        pair = Pair(directory, servers)
        Path(pair.spec).write_text(pair.text())
        yield pair
