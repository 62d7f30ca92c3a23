"""Record the system calls of a brick, and simulate an unclean shutdown."""

import errno
import os
from pathlib import Path
from typing import Any

from volgraph.graph import Seams
from volgraph.graph.runtime.seams import Pool
from volgraph.graph.runtime.syscalls import Disk


class RecordingDisk(Disk):
    """Records sync and scandir calls. The call named by `refused` fails with EIO."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.refused = ""

    def _note(self, call: str) -> None:
        self.calls.append(call)
        if call == self.refused:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def fsync(self, fd: Any) -> None:
        self._note("fsync")
        os.fsync(fd)

    def fdatasync(self, fd: Any) -> None:
        self._note("fdatasync")
        os.fdatasync(fd)

    def syncfs(self, fd: int) -> None:
        self._note("syncfs")

    def scandir(self, fd: int) -> Any:
        self._note("scandir")
        return super().scandir(fd)


def seams_on(disk: Disk) -> Seams:
    return Seams(blocking=Pool(disk=disk))


def mark_unclean(directory: Path) -> None:
    """Make this closed brick look as if its last owner had been killed."""
    record = directory / ".glusterfs" / "volgraph.owner"
    record.write_bytes(record.read_bytes().replace(b"clean 1", b"clean 0"))
