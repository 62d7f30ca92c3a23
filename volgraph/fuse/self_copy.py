"""The guard against copying or moving `BRICK/x` to `MOUNT/x`, which would destroy its own source on every replica.

The tools see two devices, so their own checks pass. `/proc` shows what they are about to do:

- `cp` opens its source, and then truncates the target. Its descriptors name the source.
- `mv` unlinks the target before it opens anything, and finally removes the source, which by then is the new file.
  Only its arguments name the source.

Files are compared by path, because a `stat` of the caller's files could block on any file system, including this mount.
A shell's `>` shows neither sign; the brick rescues such a file if it was just added out of band.
"""

import errno
import math
import os
from collections.abc import Iterator
from socket import gethostname
from typing import NamedTuple

import anyio

from volgraph.graph import State, Translator, children_first, fail
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.runtime.mounts import real_paths
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.status import Code
from volgraph.graph.status.diagnosis import absences
from volgraph.graph.status.disks import directories_on
from volgraph.volspec.problem import printable

from ..vfs.bricks import bricks_of
from .credentials import Caller
from .inodes import Node
from .processes import first_open_files, has_open_below, is_unread_input
from .session import Session

log = get_logger("mount")

TOOLS = (b"mv", b"cp", b"install")
"""The commands that may unlink their target before they open their source."""
COMMAND_SECONDS = 2.0
"""How long a pid is taken to run the same command."""
LOCATION_SECONDS = 60.0
"""How long a server is taken to have the same bricks."""
QUERY_SECONDS = 3.0


class Command(NamedTuple):
    name: bytes = b""
    operands: frozenset[bytes] = frozenset()
    """For one of `TOOLS`, its arguments as absolute paths."""


class SelfCopyGuard:
    def __init__(self, session: Session) -> None:
        self._session = session
        # Resolved in advance, because a disk may hang later. A brick that a reload adds is taken as spelled.
        self._real_paths = {each: os.path.realpath(each) for each in bricks_of(session.graph).values()}
        self._served = dict[str, list[bytes]]()  # the brick directories on this host, by the name of their client
        self._served_until = dict[str, float]()
        self._commands = dict[int, Command]()
        self._commands_until = -math.inf

    async def check(self, caller: Caller, node: Node) -> None:
        """Raise EINVAL if emptying this file would empty a brick's copy that the caller is about to read."""
        nodes, pid = self._session.nodes, caller.full.pid
        place = nodes.place(node)
        path = None if place is None else nodes.path(*place)
        if path is None:
            return
        suffix = b"/" + path
        for fd, source in first_open_files(pid):
            if not source.endswith(suffix):
                continue
            directory = source.removesuffix(suffix)
            brick = (await self._bricks()).get(directory)
            if brick is None or not is_unread_input(pid, fd):
                continue
            owns_brick = has_open_below(pid, directory + b"/.glusterfs/")  # the fd is then the brick's own
            if not owns_brick and (await self._session.top.stat(caller.full, node.loc)).iatt.size:
                await self._refuse_if_in_use(pid, path, brick)

    async def check_entry(self, caller: Caller, parent: Node, name: bytes, creates: bool = False) -> None:
        """Raise EINVAL if the caller removes or creates this entry to replace it with the same entry of a brick."""
        pid = caller.full.pid
        command = self._command(pid)
        moves = command.name == b"mv"
        if not command.operands or (creates and not moves) or not (path := self._session.nodes.path(parent, name)):
            return
        for directory, brick in (await self._bricks()).items():
            source = directory + b"/" + path
            if moves:  # it never merges directories, so its first change is to the operand itself
                is_at_risk = source in command.operands
            else:
                is_copied = not command.operands.isdisjoint(_up_to(directory, source))
                is_at_risk = is_copied and all(each != source for _, each in first_open_files(pid))
            if is_at_risk:
                await self._refuse_if_in_use(pid, path, brick)

    def _command(self, pid: int) -> Command:
        if (now := self._session.now()) >= self._commands_until:
            self._commands, self._commands_until = {}, now + COMMAND_SECONDS
        if pid not in self._commands:
            self._commands[pid] = _command_of(pid)
        return self._commands[pid]

    async def _bricks(self) -> dict[bytes, str]:
        """Return the name of each brick on this host, or that of its client, by its directory."""
        graph, now = self._session.graph, self._session.now()
        clients = [node for node in graph.nodes if node.remote and not node.below and node.state is State.UP]
        if due := [each for each in clients if now >= self._served_until.get(each.name, now)]:
            with anyio.move_on_after(QUERY_SECONDS):
                async with anyio.create_task_group() as tasks:
                    for client in due:
                        tasks.start_soon(self._locate, client)
            self._served_until |= {each.name: now + LOCATION_SECONDS for each in due}
        served = {each: client.name for client in clients for each in self._served.get(client.name, ())}
        return served | {os.fsencode(self._real_paths.get(each, each)): name for name, each in bricks_of(graph).items()}

    async def _locate(self, client: Translator) -> None:
        if directories := await directories_on(gethostname(), client):
            self._served[client.name] = [*real_paths(Disk(), directories).values()]

    async def _refuse_if_in_use(self, pid: int, path: bytes, brick: str) -> None:
        """Files may be copied from a brick that is offline or quarantined."""
        translators = self._session.graph.nodes
        unused = {each.node for each in await absences(translators) if each.code != Code.MISPLACED}
        unused |= {below.name for each in translators if each.name in unused for below in children_first(each)}
        if brick not in unused:
            log.warning(
                "refused to replace /%s: process %d is copying or moving the same path on brick %s\n"
                "hint: copy it to a directory outside the brick first",
                printable(os.fsdecode(path)),
                pid,
                brick,
            )
            raise fail(errno.EINVAL, "/" + os.fsdecode(path))


def _command_of(pid: int) -> Command:
    """Only the arguments of `TOOLS` are read: that takes a lock which a page fault on this mount may hold."""
    try:
        with open(f"/proc/{pid}/comm", "rb", buffering=0) as comm:
            name = comm.read(64).rstrip(b"\n")
        if name not in TOOLS:
            return Command()
        with open(f"/proc/{pid}/cmdline", "rb") as cmdline:
            arguments = filter(None, cmdline.read().split(b"\0")[1:])
        cwd = os.readlink(b"/proc/%d/cwd" % pid)
    except OSError as error:  # it has exited, or is not visible from here
        log_ignored(log, error)
        return Command()
    places = [os.path.split(os.path.join(cwd, each).rstrip(b"/")) for each in arguments]
    real = real_paths(Disk(), {parent for parent, _ in places})
    return Command(name, frozenset(os.path.normpath(os.path.join(real[parent], last)) for parent, last in places))


def _up_to(top: bytes, path: bytes) -> Iterator[bytes]:
    """Yield a path and its ancestors as far as `top`."""
    while len(path) >= len(top):
        yield path
        path = path.rpartition(b"/")[0]
