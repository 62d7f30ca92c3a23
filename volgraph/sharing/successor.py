"""The successor: the process that acquires the bricks after their owner has exited.

One client, chosen by a lock beside the first brick, starts `volgraph keep`, which inherits the lock and holds it until
it exits. A client is a worse owner, because it might compute for a minute or exit immediately. So it takes over itself
only if `volgraph keep` does not start, or cannot build the graph from a spec and installed types. Importing the
application's modules there would run its start-up code, which may open the volume.

A blocking volume also takes over from an owner in its own process, so that the process does not leave a daemon behind.
"""

import errno
import os
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from weakref import WeakSet

from attrs import define, field

from volgraph.graph import Graph
from volgraph.graph.admin import STATE_DIRECTORY, find_all
from volgraph.graph.graph import exported_volume
from volgraph.graph.host import IS_LINUX
from volgraph.graph.linking.registry import installed_name
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.runtime.brick_record import BrickRecord, Formattable
from volgraph.volspec import Problem, Spec, SpecError

from ..vfs.bricks import bricks_of
from .address import on_network_filesystem
from .plugins import is_importable
lazy from .export import all_nodes, to_spec

if IS_LINUX:
    import fcntl

log = get_logger()

LOCK_NAME = "volgraph.next"
IDLE_SECONDS = 10
"""How long a successor runs without clients."""
LAUNCHES_MAX = 3
"""How often `volgraph keep` may end without an error of its own, as when it is killed, before a client takes over."""
LAUNCHED_VARIABLE = "_VOLGRAPH_SUCCESSOR"
"""Set for a `volgraph keep` whose stderr is a pipe to a client."""


@define(eq=False)
class _Launch:
    """One attempt to run `volgraph keep`."""

    status: int | None = None
    stderr: bytes = b""

    def follow(self, process: subprocess.Popen[bytes], spec: bytes) -> None:
        self.stderr = process.communicate(spec)[1]
        self.status = process.returncode

    def __str__(self) -> str:
        output = " ".join(self.stderr[-500:].decode(errors="replace").split())
        return f"exit status {self.status}" + (f": {output}" if output else "")


def forbid_format_in_successor(graph: Graph) -> None:
    """A successor's spec has no file and no brick record. Its volume has been open, so no blank directory is new."""
    if LAUNCHED_VARIABLE in os.environ:
        for brick in find_all(graph.nodes, Formattable).values():
            brick.brick_record = BrickRecord()


def detach_from_launcher() -> None:
    """In a successor that has started, discard the log. Its reader is a client, which may exit or be suspended."""
    if os.environ.pop(LAUNCHED_VARIABLE, None):
        with open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), 2)


def _interpreter() -> str:
    """Return the path of Python. Where it is embedded, `sys.executable` would start the application again."""
    if getattr(sys, "frozen", False) or not re.search("(?i)python|pypy", os.path.basename(sys.executable or "")):
        raise OSError(errno.ENOEXEC, "sys.executable is not Python", sys.executable)
    return sys.executable


@define(eq=False)
class Successor:
    spec: Spec | None
    """The spec for `volgraph keep`, or None if it cannot build the graph."""
    top: str
    directories: Sequence[str]
    """The directories of the bricks that cannot hang."""
    take_over: Callable[[int], None] | None = None
    """Makes this process the owner. It gets the descriptor of the held lock."""
    _launches: list[_Launch] = field(init=False, factory=list)
    """The attempts since this process last had an owner, or tried to become it."""
    _in_process: bool = field(init=False, default=False)

    @classmethod
    def of(cls, graph: Graph, take_over: Callable[[int], None] | None = None) -> Successor:
        safe = [directory for directory in bricks_of(graph).values() if not on_network_filesystem(directory)]
        return cls(_spec_for_keep(graph), exported_volume(graph.top).name, safe, take_over)

    def start(self) -> bool:
        """Start the successor unless one exists. It exits by itself if the bricks are taken by then.

        Return True if one already existed. It may still be loading, or syncing the disks.
        """
        state_dir, lock = self._open_lock()
        if lock < 0:
            return False
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not self._launch(lock, os.stat(state_dir)) and self.take_over is not None:
                self.take_over(lock)
        except BlockingIOError:
            return True
        except OSError as error:
            log.warning("%s has no owner: cannot start a successor: %s", self.top, error)
        finally:
            os.close(lock)
        return False

    def owner_found(self, in_process: bool = False) -> None:
        """Forget the attempts so far: a `volgraph keep` that ends from now on has not failed to start.

        With `in_process`, this process follows that owner itself.
        """
        self._in_process = in_process
        self._launches.clear()

    def _launch(self, lock: int, state_dir: os.stat_result) -> bool:
        """Run `volgraph keep`, or return False if it does not work here. The earlier ones have released `lock`."""
        if self.spec is None or self._in_process:
            return False
        failed = [each for each in self._launches if (each.status or 0) > 0]
        if failed or len(self._launches) >= LAUNCHES_MAX:
            cause = str((failed or self._launches)[0])
            self._launches.clear()
        else:
            try:
                self._launches.append(self._spawn(self.spec, lock, state_dir))
                return True
            except (OSError, RuntimeError) as error:  # RuntimeError: no thread can be started
                cause = str(error)
        log.warning("%s: this process takes over the bricks, because volgraph keep does not start: %s", self.top, cause)
        return False

    def has_available_brick(self) -> bool:
        return any(os.path.isdir(os.path.join(directory, STATE_DIRECTORY)) for directory in self.directories)

    def reserve_role(self) -> bool:
        """Reserve the successor's role for this process until it exits. Return False if that is not possible."""
        lock = self._open_lock()[1]
        if lock < 0:
            return False
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(lock)
            return False
        return True

    def _open_lock(self) -> tuple[str, int]:
        """Open the lock file on the first available brick. Return its directory and descriptor, or -1 for none."""
        for directory in self.directories:
            state_dir = os.path.join(directory, STATE_DIRECTORY)
            try:
                return state_dir, os.open(
                    os.path.join(state_dir, LOCK_NAME), os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600
                )
            except OSError as error:
                log_ignored(log, error)
        return "", -1

    def _spawn(self, spec: Spec, lock: int, state_dir: os.stat_result) -> _Launch:
        """Spawn the successor.

        The spec goes through a pipe, because it may contain passwords and every user can see process arguments. Root
        starts the process as the brick's user, who otherwise could not open new files.
        """
        words = [_interpreter(), "-P", "-m", "volgraph", "keep", "--until-idle", str(IDLE_SECONDS), "--top", self.top]
        user = {"user": state_dir.st_uid, "group": state_dir.st_gid, "extra_groups": []} if os.geteuid() == 0 else {}
        process = subprocess.Popen(  # type: ignore[call-overload]
            [*words, "-"],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            env={**os.environ, LAUNCHED_VARIABLE: "1"},
            cwd=spec.folder,
            start_new_session=True,
            pass_fds=(lock,),
            **user,
        )
        launch, text = _Launch(), spec.to_vol().encode(errors="surrogateescape")
        try:
            threading.Thread(target=launch.follow, args=(process, text), name="volgraph keep", daemon=True).start()
        except RuntimeError:
            with process:
                process.kill()
            raise
        return launch


def _spec_for_keep(graph: Graph) -> Spec | None:
    if graph.spec is not None:
        return graph.spec
    top = exported_volume(graph.top)
    with suppress(SpecError):
        if all(installed_name(type(node)) for node in all_nodes(top)):
            return to_spec(top)
    return None


def why_no_command(graph: Graph) -> Problem | None:
    """Return why no command can open a graph's volume, even with `--plugin`, or None if one can."""
    top = exported_volume(graph.top)
    for node in all_nodes(top):
        if not is_importable(type(node)):
            hint = "define it at the top level of a module other than the main script"
            return Problem(f"the class {type(node).__name__} cannot be imported", "<python>", None, node.name, hint)
    try:
        if graph.origin is None:
            to_spec(top)
    except SpecError as error:
        return error.problems[0]
    return None


_wanted: WeakSet[Graph] = WeakSet()
"""The graphs whose bricks a long-running process is waiting for."""


def make_way(graph: Graph) -> None:
    """Ask this process to release a graph's bricks, if it was only started as a successor. The clients fail over."""
    _wanted.add(graph)


def is_wanted(graph: Graph) -> bool:
    return graph in _wanted
