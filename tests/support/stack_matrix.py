"""Stacks of built-in translators in any order, on real directories and loopback servers."""

import itertools
import os
import shutil
import socket
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from random import Random

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import Seams
from volgraph.testing.model.reference import PlainDirectory
from volgraph.testing.model.rules import LeftOut
from volgraph.testing.model.runner import Machine, Tally
from volgraph.testing.model.steps import Plan
from volgraph.testing.model.subject import StackedDirectory
from volgraph.translators import (
    Cipher,
    Client,
    Distribute,
    Follow,
    Posix,
    ReadAhead,
    Server,
    Shard,
    Trash,
    Unify,
    WriteBehind,
)

KINDS = ("afr", "unify", "distribute", "shard", "cipher", "trash", "follow", "write-behind", "read-ahead", "server")
CLUSTERS = ("afr", "unify", "distribute")
FILE_BYTES = 150_000  # three blocks of shard


class Stack:
    """A stack such as `afr/server/unify`, top first, that can be opened repeatedly.

    Each cluster has two equal children. A node's name ends in its position: one digit per level, for the child that
    leads to it. A namespace has the digit 2.
    """

    def __init__(self, order, root):
        self.kinds, self.root = order.split("/"), root
        self._random = Random(f"seams {order}")
        self.disks = []
        """The names of the bricks, without off-site targets."""
        self.volumes = []
        """The open volumes: those of the servers, lowest first, and then the client's."""
        (root / "key").touch(0o600)
        (root / "key").write_text("5a" * 32)

    @asynccontextmanager
    async def opened(self):
        async with AsyncExitStack() as self._exits:
            self.disks, self.volumes = [], []
            top = await self._node("")
            self.volumes.append(await self._exits.enter_async_context(volgraph.open(top, seams=self._seams())))
            yield self.volumes[-1]

    def replica(self, index):
        """Return the disks of one replica of each topmost mirror."""
        at = len("disk") + self.kinds.index("afr")
        return [name for name in self.disks if name[at : at + 1] == str(index)]

    @contextmanager
    def offline(self, disks):
        for name in disks:
            (self.root / name).rename(self.root / f"{name}.offline")
        yield
        for name in disks:
            (self.root / f"{name}.offline").rename(self.root / name)

    def erase(self, disks):
        for name in disks:
            shutil.rmtree(self.root / name)

    def _seams(self):
        """Seed the gfids, which decide where a file is stored and which replica is read."""
        return Seams(random=Random(self._random.getrandbits(64)))

    async def _node(self, position):
        if len(position) == len(self.kinds):
            return self._disk(position)
        kind = self.kinds[len(position)]
        name = kind + position
        children = [await self._node(position + digit) for digit in ("01" if kind in CLUSTERS else "0")]
        if kind == "server":
            return await self._client(name, *children)
        makers = {
            "afr": lambda: blame_mirror(name, children, self_heal_daemon=False),
            "unify": lambda: Unify(name, children, namespace=self._disk(position + "2"), scheduler="rr"),
            "distribute": lambda: Distribute(name, children),
            "shard": lambda: Shard(name, children, shard_block_size=65536),
            "cipher": lambda: Cipher(name, children, key_file=self.root / "key"),
            "trash": lambda: Trash(name, children),
            "follow": lambda: Follow(name, children, target=self._brick(f"target{position}"), delay=600),
            "write-behind": lambda: WriteBehind(name, children, active=True),
            "read-ahead": lambda: ReadAhead(name, children, active=True),
        }
        return makers[kind]()

    def _disk(self, position):
        self.disks.append(f"disk{position}")
        return self._brick(self.disks[-1])

    def _brick(self, name):
        if not (self.root / f"{name}.offline").exists():
            (self.root / name).mkdir(exist_ok=True)
        return Posix(name, directory=self.root / name)

    async def _client(self, name, child):
        """Serve a volume, even one that is down, and return a client for it."""
        server = Server(name, [child], bind_address="127.0.0.1", listen_port=0, auth={child.name: ["127.0.0.1"]})
        try:
            graph = await self._exits.enter_async_context(volgraph.Graph(server, self._seams()))
        except FileNotFoundError:  # a server does not start without its only disk
            refusing = self._exits.enter_context(socket.socket())
            refusing.bind(("127.0.0.1", 0))
            port = refusing.getsockname()[1]
        else:
            await graph.heard_from_all(10)
            self.volumes.append(volgraph.Volume(graph))
            port = server.port
        return Client(name, remote_host=f"127.0.0.1:{port}", remote_subvolume=child.name)


class Model:
    """A plain directory that receives the same steps as a stack, across reopens."""

    def __init__(self, stack, random):
        self.stack, self.random, self.changes = stack, random, 0
        (stack.root / "plain").mkdir(0o755)
        plain = PlainDirectory(os.fsencode(stack.root / "plain"))
        excluded = {"umask": "it would outlast the test"}
        if "trash" in stack.kinds:
            excluded["nlink"] = "a removed file that is still open has a link in the trash"
        self.machine = Machine(plain, None, Tally(), LeftOut(excluded))

    @asynccontextmanager
    async def opened(self):
        """Open the stack, and compare everything before and after the block."""
        async with self.stack.opened() as vol:
            self.machine.stack = StackedDirectory(vol)
            try:
                await self.machine.compare_all()
                yield vol
                await self.machine.compare_all()
            finally:
                self.machine.plain.close_all()

    async def change(self, after_step=None):
        """Change the files of the previous call in every way, create new ones, and add random steps."""
        old, new = b"d%d" % self.changes, b"d%d" % (self.changes + 1)
        if not self.changes:
            await self.machine.get_ready()
        self.changes += 1
        steps = [
            ("mkdir", new, 0o755),
            *(("write_bytes", b"%s/%d" % (new, each), self.random.randbytes(FILE_BYTES)) for each in range(4)),
            ("unlink", old + b"/0"),
            ("truncate", old + b"/1", 70_000),
            ("link", old + b"/2", new + b"/link"),
            ("rename", old + b"/3", new + b"/3"),
            ("rename", old, new + b"/old"),
            ("open", 0, b"temporary", "w+b", 0o600),
            ("unlink", b"temporary"),
            ("pwrite", 0, b"text", 100_000),
            ("ftruncate", 0, 10),
            ("close", 0),
        ]
        plan = Plan.drawn(self.random)
        for step in itertools.chain(steps, plan.play(self.machine.possible, self.machine.scene(plan))):
            await self.machine.make(step)
            if after_step is not None:
                await after_step()
        for slot in list(self.machine.plain.files):
            await self.machine.make(("close", slot))


async def assert_heals(vol, verify=False):
    report = await vol.heal(verify=verify)
    assert report.clean, report
    health = await vol.health()
    assert health.verdict == "healthy", str(health)
