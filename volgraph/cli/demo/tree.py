"""`volgraph demo --tree`: eight replicas in a binary tree whose inner nodes are servers.

The demo copies a directory into the tree, counts the bytes that the client sends, kills an inner node during a second
copy, restarts it, heals, and compares all bricks. The exit status is 1 if a check fails.
"""

import sysconfig
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from typing import Any, cast

import attrs

from volgraph.graph import Buffer, Seams
from volgraph.graph.net.asyncio import Sockets
from volgraph.graph.net.base import Connection, Receiver
from volgraph.opening import open
from volgraph.volspec import parse
from volgraph.volume import Volume

from .mirror import (
    START_SECONDS,
    Server,
    Verdicts,
    change_library,
    copy_library,
    differences,
    library_files,
    say,
    step,
    temporary_workdir,
    unreadable,
    wait_until_up,
)

FILES_MAX = 60
TOP = "n"
"""The client's mirror. The children of a node `x` are `x1` and `x2`."""
LEVELS = [[TOP + "".join(digits) for digits in product("12", repeat=depth)] for depth in (1, 2, 3)]
LEAVES = LEVELS[-1]
VICTIM = "n2"
"""A pair in a tree continues without its second replica, but not without its first."""

ABOUT = """\
The client replicates to two servers. Each of them replicates to two more, and so on, down to eight bricks:

                     this process
             n1                        n2
      n11          n12          n21          n22
   n111  n112   n121  n122   n211  n212   n221  n222

Every server is a separate `volgraph serve` process on loopback. Everything happens in a temporary directory.
Each line that says `ok` has been checked."""

BRICK = """\
volume {name}
  type storage/posix
  option directory {name}
end-volume
"""

CLIENT = """\
volume {name}
  type protocol/client
  option remote-host 127.0.0.1:{port}
  option remote-subvolume {name}
end-volume
"""

MIRROR = """\
volume {name}
  type cluster/afr
  subvolumes {name}1 {name}2
end-volume
"""

SERVER = """\
volume server
  type protocol/server
  option transport.socket.bind-address 127.0.0.1
  option transport.socket.listen-port ${{port}}
  option auth.addr.{name}.allow 127.0.0.1
  subvolumes {name}
end-volume
"""


@attrs.define
class CountingSockets(Sockets):
    """Real sockets that count the bytes written to all outgoing connections."""

    bytes_sent: int = 0

    async def connect(self, host: str, port: int, receiver: Receiver) -> Connection:
        return cast(Connection, _CountingConnection(await super().connect(host, port, receiver), self))


@attrs.define
class _CountingConnection:
    _connection: Connection
    _sockets: CountingSockets

    def send(self, buffers: Sequence[Buffer]) -> None:
        self._sockets.bytes_sent += sum(memoryview(buffer).nbytes for buffer in buffers)
        self._connection.send(buffers)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)


async def demo_tree(files_max: int = FILES_MAX) -> int:
    """Run the demo and return the exit status. The servers and the directory are removed however it ends."""
    with temporary_workdir() as directory:
        demo = TreeDemo(directory, files_max)
        try:
            return await demo.run()
        finally:
            await demo.stop_servers()


class TreeDemo:
    def __init__(self, directory: Path, files_max: int) -> None:
        self._directory = directory
        self._library = Path(sysconfig.get_path("stdlib"))
        self._files = library_files(self._library, files_max)
        self._second_copy = self._files[::3]
        self._servers: dict[str, Server] = {}
        self._sockets = CountingSockets()
        self._verdicts = Verdicts()

    async def run(self) -> int:
        say(ABOUT)
        await self._start_servers()
        spec = parse(self._mirror_spec(TOP), "tree.vol")
        async with open(spec, wait=START_SECONDS, seams=Seams(network=self._sockets)) as volume:
            await self._copy(volume)
            await self._kill_inner_node(volume)
            await self._heal(volume)
        return self._verdicts.conclude("`volgraph explain afr` and `volgraph explain server`")

    async def stop_servers(self) -> None:
        for server in self._servers.values():  # before any await, which a second Ctrl-C could interrupt
            server.kill()
        for server in self._servers.values():
            await server.stop()

    async def _start_servers(self) -> None:
        """Start one level at a time, leaves first: the spec of a parent names the ports that its children have got."""
        step(f"Start {sum(map(len, LEVELS))} servers in {self._directory}")
        for level in reversed(LEVELS):
            for name in level:
                if name in LEAVES:
                    (self._directory / name).mkdir()
                exported = BRICK.format(name=name) if name in LEAVES else self._mirror_spec(name)
                spec = self._directory / f"{name}.vol"
                spec.write_text(exported + SERVER.format(name=name))
                self._servers[name] = Server(spec, log=spec.with_suffix(".log"))
                await self._servers[name].spawn()
            for name in level:
                await self._servers[name].wait_until_serving()

    def _mirror_spec(self, name: str) -> str:
        clients = [CLIENT.format(name=child, port=self._servers[child].port) for child in (f"{name}1", f"{name}2")]
        return "".join(clients) + MIRROR.format(name=name)

    async def _copy(self, volume: Volume) -> None:
        step(f"Copy files from {self._library} into the tree")
        before = self._sockets.bytes_sent
        size = await copy_library(volume, self._library, "/library", self._files)
        sent = self._sockets.bytes_sent - before
        say(f"   the client sent {sent:,} bytes for {size:,} bytes of data: {sent / size:.2f} times the data")
        say(f"   a flat mirror of {len(LEAVES)} replicas would send the data {len(LEAVES)} times")
        self._verdicts.check("the client sent the data only twice", [] if 2 <= sent / size < 3 else [f"{sent} bytes"])
        self._check_bricks()

    async def _kill_inner_node(self, volume: Volume) -> None:
        step(f"Copy some files again, and kill the inner node {VICTIM} (SIGKILL) while they are being written")
        await copy_library(volume, self._library, "/again", self._second_copy, self._servers[VICTIM])
        await change_library(volume, self._library, self._files)
        await self._check_files(volume)
        stale = [name for name in LEAVES if self._differences(name)]
        say(f"   bricks that are behind: {', '.join(stale)}")
        unexpected = set(stale) ^ {name for name in LEAVES if name.startswith(VICTIM)}
        self._verdicts.check(f"exactly the bricks below {VICTIM} are behind", sorted(unexpected))

    async def _heal(self, volume: Volume) -> None:
        step(f"Restart {VICTIM} and heal")
        before = self._sockets.bytes_sent
        await self._servers[VICTIM].stop()
        await self._servers[VICTIM].start()
        await wait_until_up(volume, VICTIM)
        report = await volume.heal()
        say(f"   the client sent {self._sockets.bytes_sent - before:,} bytes to heal four bricks")
        left = [*report.pending, *report.split_brain, *report.failed]
        self._verdicts.check("nothing is left to heal", [f"{item.path!r} {item.reason}" for item in left])
        await self._check_files(volume)
        self._check_bricks()

    async def _check_files(self, volume: Volume) -> None:
        wrong = await unreadable(volume, self._library, "/again", self._second_copy)
        self._verdicts.check("every file reads back as it was written", wrong)

    def _check_bricks(self) -> None:
        found = [f"{name}: {difference}" for name in LEAVES for difference in self._differences(name)]
        self._verdicts.check(f"all {len(LEAVES)} bricks are identical", found)

    def _differences(self, leaf: str) -> list[str]:
        """Compare a brick with the first one, which is never offline."""
        return differences(self._directory / leaf, self._directory / LEAVES[0])
