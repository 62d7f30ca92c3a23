"""Who takes the disks when their owner has gone: `volgraph keep`, a process of its own.

No program that is running already takes them: it may compute for a minute, or end at once. One of the clients starts
that process; a lock beside the first brick says which. The process inherits the lock, and holds it to its end.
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

from volgraph.graph import Graph
from volgraph.graph.graph import exported_volume
from volgraph.graph.lazy_attrs import frozen
from volgraph.translators.storage.posix.owner import FOLDER
from volgraph.volspec import Spec

from ..overlaps import bricks_of
from .door import waits_for_server

log = logging.getLogger("volgraph")

LOCK_NAME = "volgraph.next"
IDLE_SECONDS = 10
"""How long it stays when no program uses it."""


@frozen
class Successor:
    spec: Spec
    top: str
    directories: Sequence[str]
    """Of the bricks whose disks cannot hang."""

    @classmethod
    def of(cls, graph: Graph) -> Successor | None:
        """None: no other process can open this volume, as it has classes that only this program knows."""
        if graph.spec is None:
            return None
        safe = [directory for directory in bricks_of(graph).values() if not waits_for_server(directory)]
        return cls(graph.spec, exported_volume(graph.top).name, safe)

    def start(self) -> bool:
        """Start the process, unless there is one. If the disks are taken by then, it ends by itself. True: there was
        one already, which may have to load, and to sync the disks."""
        folder, lock = self._open_lock()
        if lock < 0:
            return False
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self._start(lock, os.stat(folder))
        except BlockingIOError:
            return True
        except OSError as error:
            log.warning("no program takes the disks of %s: `volgraph keep` cannot be started: %s", self.top, error)
        finally:
            os.close(lock)
        return False

    def finds_a_disk(self) -> bool:
        return any(os.path.isdir(os.path.join(directory, FOLDER)) for directory in self.directories)

    def take_place(self) -> bool:
        """Make this process the next owner, until it ends. False: there is another one."""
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
        """On the first disk that is there: the folder of the lock, and its descriptor; -1 if all disks are gone."""
        for directory in self.directories:
            folder = os.path.join(directory, FOLDER)
            with suppress(OSError):
                return folder, os.open(os.path.join(folder, LOCK_NAME), os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        return "", -1

    def _start(self, lock: int, folder: os.stat_result) -> None:
        """The spec goes through a pipe: every user sees the arguments of a process, and a spec may hold passwords.
        Root starts it as the user to whom the brick belongs: else that user could not open new files."""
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
