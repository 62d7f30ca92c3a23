"""Markers: small records that one user's processes share on a host. A graph finds them at `Seams._markers`.

    kind      tells other processes                 counts until
    stale     that a replica has missed changes     its holder releases it or exits
    silence   that a server has timed out           it is removed, or a minute old
    run       how far a brick's owner has come      it is removed, or the boot ID changes

So no kind depends on whether a reboot clears the store.
"""

import errno
import os
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Protocol

from ..errors import fail
from ..logs import get_logger, ignoring
from . import local_files, processes
from .syscalls import Disk

log = get_logger()


class Markers(Protocol):
    """The markers of one host. A name is a relative path. Methods raise OSError, with ENOENT for a missing marker."""

    def hold(self, subject: str, ending: str, contents: bytes) -> Callable[[], object]:
        """Create a marker that ends with this process. Return the function that releases it earlier."""

    def held(self, subject: str, ending: str) -> Iterator[tuple[str, bytes, bool]]:
        """Yield the name and contents of each held marker, and whether its holder may be running, not stopped."""

    def touch(self, name: str) -> None:
        """Create or renew an empty marker that outlives this process."""

    def age(self, name: str) -> float:
        """Return the seconds since `touch`, for a marker that was never written."""

    def write(self, name: str, contents: bytes) -> None:
        """Overwrite an existing marker, and keep it however old it gets. The contents must not shrink."""

    def read(self, name: str) -> bytes: ...

    def remove(self, name: str) -> None: ...

    def directory_id(self, name: str, disk: Disk) -> str:
        """Create a directory if needed. Return an ID that differs for another user or container, or "" if unknown."""


class MarkerFiles(Markers):
    """The production store: files in the user's runtime directory."""

    def hold(self, subject: str, ending: str, contents: bytes) -> Callable[[], object]:
        path = Path(local_files.runtime_dir(), f"{subject}.{os.getpid()}-{os.urandom(4).hex()}{ending}")
        return partial(local_files.remove_marker, path, local_files.create_marker(path, contents))

    def held(self, subject: str, ending: str) -> Iterator[tuple[str, bytes, bool]]:
        for path in Path(local_files.runtime_path()).glob(f"{subject}.*{ending}"):
            with ignoring(log, errno.ENOENT, errno.EACCES):
                if (contents := local_files.read_marker(path)) is not None:
                    writer = path.name.split(".")[1].partition("-")[0]  # it may have left the lock to a forked process
                    yield path.name, contents, processes.may_be_running(writer)

    def touch(self, name: str) -> None:
        path = Path(local_files.runtime_dir(), name)
        path.touch(0o600)
        local_files.postdate(path.parent)

    def age(self, name: str) -> float:
        found = Path(local_files.runtime_path(), name).stat()
        if not local_files.is_own(found):
            raise fail(errno.EPERM, name)
        return time.time() - found.st_mtime

    def write(self, name: str, contents: bytes) -> None:
        path = Path(local_files.runtime_dir(), name)
        with path.open("r+b") as file:
            file.write(contents)
        local_files.postdate(path)

    def read(self, name: str) -> bytes:
        return Path(local_files.runtime_path(), name).read_bytes()

    def remove(self, name: str) -> None:
        path = Path(local_files.runtime_path(), name)
        path.unlink()
        local_files.postdate(path.parent)

    def directory_id(self, name: str, disk: Disk) -> str:
        directory = Path(local_files.runtime_dir(), name)
        directory.mkdir(0o700, exist_ok=True)
        fd = os.open(directory, os.O_RDONLY)
        try:
            return disk.file_id(fd)
        finally:
            os.close(fd)


class MemoryMarkers(Markers):
    """The store of a simulated host, whose servers and disks may have the names and UUIDs of real ones."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._held: dict[object, tuple[str, str, bytes]] = {}
        self._stored: dict[str, tuple[float, bytes]] = {}
        self._id = os.urandom(8).hex()  # not seeded: a posix brick may outlive the simulation, and join another

    def kill_holders(self) -> None:
        self._held.clear()

    def hold(self, subject: str, ending: str, contents: bytes) -> Callable[[], object]:
        self._held[key := object()] = subject, ending, contents
        return partial(self._held.pop, key, None)

    def held(self, subject: str, ending: str) -> Iterator[tuple[str, bytes, bool]]:
        for about, suffix, contents in sorted(self._held.values()):
            if about == subject and suffix.endswith(ending):
                yield about + suffix, contents, True  # a simulation freezes whole hosts, including the reader

    def touch(self, name: str) -> None:
        self._stored[name] = self._monotonic(), b""

    def age(self, name: str) -> float:
        return self._monotonic() - self._find(name)[0]

    def write(self, name: str, contents: bytes) -> None:
        self._stored[name] = self._find(name)[0], contents

    def read(self, name: str) -> bytes:
        return self._find(name)[1]

    def remove(self, name: str) -> None:
        self._find(name)
        del self._stored[name]

    def directory_id(self, name: str, disk: Disk) -> str:
        return self._id

    def _find(self, name: str) -> tuple[float, bytes]:
        if name not in self._stored:
            raise fail(errno.ENOENT, name)
        return self._stored[name]
