"""Run markers: files outside a brick that reveal a rollback which keeps its inodes, such as `zfs rollback`.

A snapshot of a running brick looks exactly like the brick of a killed process. So each run creates a marker in the
user's runtime directory, and names it in the owner record. The marker holds the text of the latest health check, and is
removed once the record no longer names it. A record whose marker is gone, or is ahead of the brick, is from a snapshot.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from volgraph.graph._attrs import define
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.local_files import runtime_dir
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.storage.base import RESERVED_IN_ROOT

from .health import FILE_NAME, lacks_check

log = get_logger("posix")


@define(eq=False)
class RunMarker:
    """The marker of one run. `directory_id` distinguishes its directory from that of another user or container."""

    path: Path
    directory_id: str

    def __str__(self) -> str:
        return f"{self.path.name} {self.directory_id}"

    @classmethod
    def create(cls, disk: Disk) -> RunMarker | None:
        """Create a marker. Return None if the runtime directory is unusable."""
        with best_effort(log):
            directory, directory_id = _directory(disk)
            if directory_id:
                path = directory / os.urandom(16).hex()
                path.touch(0o600)
                return cls(path, directory_id)
        return None

    @classmethod
    def parse(cls, disk: Disk, line: str) -> RunMarker | None:
        """Return the marker that an owner record names, or None if this process cannot see its directory."""
        if found := re.fullmatch(r"([0-9a-f]{32}) (.+)", line):
            with best_effort(log):
                directory, directory_id = _directory(disk)
                if directory_id == found[2]:
                    return cls(directory / found[1], directory_id)
        return None

    def record_check(self, text: bytes) -> None:
        """Store the text that a health check has written to the brick."""
        with best_effort(log), self.path.open("r+b") as file:
            file.write(text)

    def remove(self) -> None:
        with best_effort(log):
            self.path.unlink(missing_ok=True)

    def shows_rollback(self, disk: Disk, brick: str) -> bool:
        """Return whether the run has ended, or has made a health check that the brick lacks."""
        try:
            last_check = self.path.read_bytes()
        except FileNotFoundError:
            return True
        return lacks_check(disk, last_check, os.path.join(os.fsencode(brick), RESERVED_IN_ROOT, FILE_NAME))


def _directory(disk: Disk) -> tuple[Path, str]:
    """Return the directory of the markers and its ID, creating it if needed."""
    directory = Path(runtime_dir(), "runs")
    directory.mkdir(0o700, exist_ok=True)
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        return directory, disk.file_id(fd)
    finally:
        os.close(fd)
