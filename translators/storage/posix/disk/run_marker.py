"""Run markers: files outside a brick that reveal a rollback which keeps its inodes, such as `zfs rollback`.

A snapshot of a running brick looks exactly like the brick of a killed process. So each run creates a marker in the
user's runtime directory, and names it in the owner record. The marker holds the text of the latest health check, and is
removed once the record no longer names it. A record whose marker is gone, or is ahead of the brick, is from a snapshot.
"""

import os
import re

from attrs import define

from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.markers import Markers
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.storage.base import RESERVED_IN_ROOT

from .health import FILE_NAME, lacks_check

log = get_logger("posix")

DIRECTORY = "runs"


@define(eq=False)
class RunMarker:
    """The marker of one run. `directory_id` distinguishes its directory from that of another user or container."""

    markers: Markers
    path: str
    directory_id: str

    def __str__(self) -> str:
        return f"{os.path.basename(self.path)} {self.directory_id}"

    @classmethod
    def create(cls, disk: Disk, markers: Markers) -> RunMarker | None:
        """Create a marker. Return None if the runtime directory is unusable."""
        with best_effort(log):
            if directory_id := markers.directory_id(DIRECTORY, disk):
                path = f"{DIRECTORY}/{os.urandom(16).hex()}"
                markers.touch(path)
                markers.write(path, b"")  # from now on, cleaners leave it alone
                return cls(markers, path, directory_id)
        return None

    @classmethod
    def parse(cls, disk: Disk, markers: Markers, line: str) -> RunMarker | None:
        """Return the marker that an owner record names, or None if this process cannot see its directory."""
        if found := re.fullmatch(r"([0-9a-f]{32}) (.+)", line):
            with best_effort(log):
                if markers.directory_id(DIRECTORY, disk) == found[2]:
                    return cls(markers, f"{DIRECTORY}/{found[1]}", found[2])
        return None

    def record_check(self, text: bytes) -> None:
        """Store the text that a health check has written to the brick."""
        with best_effort(log):
            self.markers.write(self.path, text)

    def remove(self) -> None:
        with best_effort(log):
            self.markers.remove(self.path)

    def shows_rollback(self, disk: Disk, brick: str) -> bool:
        """Return whether the run has ended, or has made a health check that the brick lacks."""
        try:
            last_check = self.markers.read(self.path)
        except FileNotFoundError:
            return True
        return lacks_check(disk, last_check, os.path.join(os.fsencode(brick), RESERVED_IN_ROOT, FILE_NAME))
