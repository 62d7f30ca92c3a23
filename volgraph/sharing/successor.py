"""The successor: a `volgraph keep` process that acquires the bricks after their owner has exited.

An existing client never takes over, because it might compute for a minute or exit immediately. One client, chosen by a
lock beside the first brick, starts the successor. The successor inherits the lock and holds it until it exits.
"""

from __future__ import annotations

import fcntl
import logging
import os
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from weakref import WeakSet

from volgraph.graph import Graph
from volgraph.graph._attrs import frozen
from volgraph.graph.admin import STATE_DIRECTORY
from volgraph.graph.graph import exported_volume
from volgraph.volspec import Spec

from ..vfs.bricks import bricks_of
from .address import on_network_filesystem

log = logging.getLogger("volgraph")

LOCK_NAME = "volgraph.next"
IDLE_SECONDS = 10
"""How long a successor runs without clients."""


@frozen
class Successor:
    spec: Spec
    top: str
    directories: Sequence[str]
    """The directories of the bricks that cannot hang."""

    @classmethod
    def of(cls, graph: Graph) -> Successor | None:
        """Return the successor for a graph, or None if it has no spec from which another process could open it."""
        if graph.spec is None:
            return None
        safe = [directory for directory in bricks_of(graph).values() if not on_network_filesystem(directory)]
        return cls(graph.spec, exported_volume(graph.top).name, safe)

    def start(self) -> bool:
        """Start the successor unless one exists. It exits by itself if the bricks are taken by then.

        Return True if one already existed. It may still be loading, or syncing the disks.
        """
        folder, lock = self._open_lock()
        if lock < 0:
            return False
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self._start(lock, os.stat(folder))
        except BlockingIOError:
            return True
        except OSError as error:
            log.warning("%s has no owner: cannot start volgraph keep: %s", self.top, error)
        finally:
            os.close(lock)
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
            folder = os.path.join(directory, STATE_DIRECTORY)
            with suppress(OSError):
                return folder, os.open(os.path.join(folder, LOCK_NAME), os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        return "", -1

    def _start(self, lock: int, folder: os.stat_result) -> None:
        """Spawn the successor.

        The spec goes through a pipe, because it may contain passwords and every user can see process arguments. Root
        starts the process as the brick's user, who otherwise could not open new files.
        """
        words = [sys.executable, "-P", "-m", "volgraph", "keep", "--until-idle", str(IDLE_SECONDS), "--top", self.top]
        user = {"user": folder.st_uid, "group": folder.st_gid, "extra_groups": []} if os.geteuid() == 0 else {}
        process = subprocess.Popen(  # type: ignore[call-overload]
            [*words, "-"],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd=self.spec.folder,
            start_new_session=True,
            pass_fds=(lock,),
            **user,
        )
        text = self.spec.to_vol().encode(errors="surrogateescape")
        threading.Thread(target=process.communicate, args=(text,), name="volgraph keep", daemon=True).start()


_wanted: WeakSet[Graph] = WeakSet()
"""The graphs whose bricks a long-running process is waiting for."""


def make_way(graph: Graph) -> None:
    """Ask this process to release a graph's bricks, if it was only started as a successor. The clients fail over."""
    _wanted.add(graph)


def is_wanted(graph: Graph) -> bool:
    return graph in _wanted
