"""Run a plan against a volume and the model. The same runner drives real processes and simulated servers.

Servers are killed, or frozen for less or more than their `ping-timeout`, so a freeze ends in a late reply or a lost
connection. Each mirror has at most one faulty child, and is healed before its next fault; different mirrors of a tree
have faults concurrently. Operations also run between a server's return and the heal, and some files stay open.

Every result must match the model. After each heal of the volume, so must every brick, and a conflict copy is a
mismatch. An operation that fails during a fault may or may not have happened. Without a fault, only an operation on an
unlinked open file may fail. With real processes the seed fixes the plan, but not the timing.

Not covered: attributes and locks; and several clients, client crashes and power loss, which `simulate` covers.
"""

import errno
import stat
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import AbstractAsyncContextManager
from posixpath import join
from typing import Protocol

import anyio
import anyio.abc
import attrs

from tests.support.histories.model import (
    APPENDING,
    DEFINITE_ERRORS,
    ON_HANDLES,
    Mismatch,
    Model,
    Op,
    Result,
    Snapshot,
    brief,
    snapshot_of,
)
from tests.support.histories.plans import Freeze, Heal, Kill, Pause, Restart, Step, is_applicable, siblings
from volgraph import Volume
from volgraph.graph.status.tree import with_served
from volgraph.testing import Tree
from volgraph.testing.in_place import write_in_place
from volgraph.vfs.file import File

PING_TIMEOUT = 3.0
"""Freezes last 0.5 to 5 seconds, so some end in a late reply and others in a lost connection."""
RECONNECT_INTERVAL = 0.1
STEP_SECONDS_MAX = 100.0
POLL_SECONDS = 0.2
KINDS = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink"}


class Servers(Protocol):
    """The servers of a tree, by the names of their nodes."""

    async def restart(self, name: str) -> None:
        """Start a server, unless it is running."""

    async def kill(self, name: str) -> None: ...

    async def freeze(self, name: str, seconds: float) -> None:
        """Freeze a server, and return when it runs again."""

    def connect(self, name: str) -> AbstractAsyncContextManager[Volume]:
        """Open the volume of one server directly."""

    def snapshot(self, brick: str) -> Snapshot:
        """Read a brick without going through volgraph's translators."""


@attrs.define
class Runner:
    """Runs the steps of one client, and raises `Mismatch` at the first result that the model does not allow.

    A fault is skipped if its mirror has had another one since the last heal.
    """

    tree: Tree
    servers: Servers
    volume: Volume
    log: list[str]
    """Gets a line for each step and its result."""
    model: Model = attrs.field(factory=Model)
    counts: Counter[str] = attrs.field(factory=Counter)
    _files: dict[str, File] = attrs.field(factory=dict)
    _faults: dict[str, anyio.Event] = attrs.field(factory=dict)
    """The servers with a fault since the last heal. The event is set once the server is dead, or has thawed."""
    _restarted: set[str] = attrs.field(factory=set)

    async def run(self, plan: Sequence[Step]) -> Counter[str]:
        """Run the plan. Return the number of operations, failed operations, kills, freezes and heals."""
        began = anyio.current_time()
        try:
            async with anyio.create_task_group() as tasks:
                await wait_until_up(self.volume, self.tree.servers())
                for step in plan:
                    self.log.append(f"{anyio.current_time() - began:8.3f} {step}")
                    with anyio.move_on_after(STEP_SECONDS_MAX) as deadline:
                        await self._run_step(step, tasks)
                    if deadline.cancelled_caught:
                        raise Mismatch(f"{step} did not finish in {STEP_SECONDS_MAX:g} s")
        finally:
            for file in self._files.values():
                file.drop()
        return self.counts

    async def _run_step(self, step: Step, tasks: anyio.abc.TaskGroup) -> None:
        match step:
            case Op() if all(is_applicable(step, state) for state in self.model.states):
                await self._check(step)
            case Kill(server) | Freeze(server) if siblings(self.tree, server).isdisjoint(self._faults):
                self._faults[server] = anyio.Event()
                await tasks.start(self._inject, step)
            case Restart(server, wait) if server in self._faults:
                await self._faults[server].wait()
                await self.servers.restart(server)
                self._restarted.add(server)
                if wait and self._is_reachable(server):
                    await wait_until_up(self.volume, [server])
            case Pause(seconds):
                await anyio.sleep(seconds)
            case Heal(""):
                await self._heal(self.volume, self.tree)
                self.model.compare("the volume", await read_volume(self.volume))
                for brick in self.tree.bricks():
                    self.model.compare(f"brick {brick}", self.servers.snapshot(brick))
            case Heal(subtree) if subtree not in self._faults:
                async with self.servers.connect(subtree) as volume:
                    await self._heal(volume, self.tree.servers()[subtree])
            case _:
                self.log[-1] += " skipped"

    def _is_reachable(self, server: str) -> bool:
        """Whether all servers on the path from the client to `server` are running."""
        servers = self.tree.servers()
        return not any(server in servers[each].servers() for each in self._faults.keys() - self._restarted)

    async def _inject(self, fault: Kill | Freeze, task_status: anyio.abc.TaskStatus[None]) -> None:
        """Inject a fault. Without a delay, it is in effect before the next step begins."""
        task_status.started()
        if fault.after:
            await anyio.sleep(fault.after)
        self.counts[type(fault).__name__.lower()] += 1
        if isinstance(fault, Kill):
            await self.servers.kill(fault.server)
        else:
            await self.servers.freeze(fault.server, fault.seconds)
        self._faults[fault.server].set()

    async def _check(self, op: Op) -> None:
        self.counts["operation"] += 1
        try:
            result = await self._execute(op)
        except OSError as error:
            result = errno.errorcode.get(error.errno or 0, repr(error))
            # An open file without a name exists only on the servers that have had it open all along.
            orphan = op.name in ON_HANDLES and any(state.is_unlinked(op.path) for state in self.model.states)
            if orphan or (self._faults and result not in DEFINITE_ERRORS):
                self.log[-1] += f" failed: {error}"
                self.counts["failed on an unlinked file" if orphan else "failed"] += 1
                self.model.observe_failure(op)
                return
        self.log[-1] += f" -> {brief(result)}"
        self.model.observe(op, result)

    async def _execute(self, op: Op) -> Result:
        volume = self.volume
        match op.name:
            case "create" | "append" | "overwrite":
                async with volume.open(op.path, {"create": "x", "append": "a", "overwrite": "r+"}[op.name]) as file:
                    await file.pwrite(op.data, op.offset)
            case "write":
                await write_in_place(volume, op.path, op.data)
            case "truncate":
                await volume.truncate(op.path, op.offset)
            case "mkdir" | "rmdir" | "unlink":
                await getattr(volume, op.name)(op.path)
            case "rename" | "link":
                await getattr(volume, op.name)(op.path, op.other)
            case "symlink":
                await volume.symlink(op.other, op.path)
            case "read":
                return await volume.read_bytes(op.path)
            case "stat":
                found = await volume.lstat(op.path)
                kind = KINDS[stat.S_IFMT(found.st_mode)]
                return (kind,) if kind == "directory" else (kind, found.st_size, found.st_nlink)
            case "listdir":
                return tuple(sorted(await volume.listdir(op.path)))
            case "open":
                self._files[op.other] = await volume.open(op.path, "a+" if op.other in APPENDING else "r+")
            case "pwrite":
                await self._files[op.path].pwrite(op.data, op.offset)
            case "pread":
                return await self._files[op.path].pread(1 << 20, 0)
            case "ftruncate":
                await self._files[op.path].truncate(op.offset)
            case "fsync":
                await self._files[op.path].fsync()
            case "close":
                await self._files.pop(op.path).close()
        return None

    async def _heal(self, volume: Volume, tree: Tree) -> None:
        """End the faults in a tree or subtree, and heal it through `volume`."""
        faulty = [server for server in self._faults if server in tree.servers()]
        for server in faulty:
            await self._faults[server].wait()
            await self.servers.restart(server)
        await wait_until_up(volume, tree.servers())
        while not (report := await volume.heal()).clean:
            if report.split_brain:
                raise Mismatch(f"split-brain: {report.split_brain}")
            self.log.append(f"not healed: {[*report.pending, *report.failed]}")
            self.counts["heal repeated"] += 1
            await anyio.sleep(1)
        self.counts["heal"] += 1
        for server in faulty:
            del self._faults[server]
            self._restarted.discard(server)


async def wait_until_up(volume: Volume, servers: Collection[str]) -> None:
    """Wait until these servers are up and connected, at any depth."""
    while True:
        nodes = [node for node in with_served(await volume.probe()) if node.name in servers]
        if len({node.name for node in nodes}) == len(servers) and all(node.state == "up" for node in nodes):
            return
        await anyio.sleep(POLL_SECONDS)


async def read_volume(volume: Volume) -> Snapshot:
    found: dict[str, tuple[str, bytes, object]] = {}
    paths = ["/"]
    for path in paths:
        try:
            status = await volume.lstat(path)
            kind, content = KINDS[stat.S_IFMT(status.st_mode)], b""
            if kind == "directory":
                paths += [join(path, name) for name in await volume.listdir(path)]
            else:
                content = await (volume.read_bytes(path) if kind == "file" else volume.readlink(path.encode()))
        except OSError as error:
            raise Mismatch(f"{path} is unreadable after the heal: {error}") from error
        found[path] = (kind, content, status.st_ino)
    return snapshot_of(found)
