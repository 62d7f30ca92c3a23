"""Tickets: the single-use votes that decide which replica of a pair may serve alone. See `Seams._tickets`.

A ticket is *open* until it is spent on one choice, and can never be spent on another. Losing a ticket is always safe,
and copying one never is.
"""

import errno
import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple
lazy import json
lazy import socket

from volgraph.volspec import durability

from .. import host
from ..logs import best_effort, get_logger, ignoring
from . import local_files
from .local_files import state_directory
from .syscalls import Disk

log = get_logger()

VERSION = 1
OPEN = ""
"""The vote of a ticket that has not been spent."""
TICKETS_MAX = 100
"""A store cannot tell a deleted pair from an unused one, so it drops the least useful tickets beyond this number."""


class Subject(NamedTuple):
    """The pair that a ticket is for."""

    disks: tuple[str, ...] = ()
    """The UUIDs of its replicas."""
    directories: tuple[str, ...] = ()
    """Those of its local bricks."""


def _obsolete[K](stored: dict[K, Subject], new: Subject) -> list[K]:
    """Return the tickets that a new one displaces: those of its pair, and then the excess. `stored` is oldest first."""
    replaced = [key for key, subject in stored.items() if not set(subject.disks).isdisjoint(new.disks)]
    others = [key for key in stored if key not in replaced]
    if (excess := len(others) + 1 - TICKETS_MAX) <= 0:
        return replaced
    # The temporary pairs of a test suite must not displace the tickets of real ones.
    others.sort(key=lambda key: _may_exist(stored[key].directories))
    return replaced + others[:excess]


def _may_exist(directories: Iterable[str]) -> bool:
    found = [os.path.lexists(directory) for directory in directories]
    return not found or any(found)


class Tickets(ABC):
    """The tickets of one user on one host. Tickets and choices are hexadecimal. Methods raise OSError."""

    is_durable = True
    """Whether the tickets outlive this process."""
    may_block = False

    @property
    def holder(self) -> str:
        """Names the store for the operator, as USER@HOST."""
        account = host.account(uid := host.geteuid())
        return f"{account.pw_name if account else os.environ.get('USERNAME', uid)}@{socket.gethostname()}"

    @abstractmethod
    def issue(self, ticket: str, subject: Subject) -> None:
        """Store an open ticket, in place of the earlier ones of its pair."""

    @abstractmethod
    def vote(self, ticket: str) -> str | None:
        """Return the choice on which a ticket was spent, or `OPEN`. Return None if this store cannot use it."""

    @abstractmethod
    def spend(self, ticket: str, choice: str) -> str | None:
        """Spend a ticket if it is open. Return its `vote`, which no crash can change any more."""


# --- files ------------------------------------------------------------------------------------------------------------


def _file_id(fd: int) -> str:
    if host.IS_LINUX:
        return Disk().file_id(fd)
    status = os.fstat(fd)
    if host.IS_WINDOWS:  # the device is the volume's serial number, and Wine has no true birth time
        return f"{status.st_ino}:{status.st_dev}"
    return f"{status.st_ino}:{getattr(status, 'st_birthtime', 0)}"  # a device number may change with a reboot


class TicketFiles(Tickets):
    """One file for each ticket, named TICKET while it is open and TICKET.CHOICE afterwards.

    A rename spends it, so no two processes can spend it differently. It holds a JSON object with the `version`, the
    fields of its `Subject`, and the id of the `file` itself. So a copy, as in a backup or a container image, is void.
    """

    may_block = True

    @property
    def _directory(self) -> Path:
        return state_directory() / "tickets"

    def issue(self, ticket: str, subject: Subject) -> None:
        directory = self._directory
        local_files.make_directories(directory)
        for path in _obsolete(self._subjects(), subject):
            with best_effort(log):  # on Windows, another process may be reading it
                path.unlink()
        with (directory / ticket).open("x", encoding="utf-8") as file:
            json.dump({"version": VERSION, "file": _file_id(file.fileno()), **subject._asdict()}, file)
            file.flush()
            durability.sync_file(file.fileno())
        durability.sync_directory(directory)

    def _subjects(self) -> dict[Path, Subject]:
        found = list[tuple[int, Path, Subject]]()
        for path in self._directory.iterdir():
            with ignoring(log, errno.ENOENT):  # another process has spent or replaced it
                found.append((path.stat().st_mtime_ns, path, _read(path) or Subject()))
        return {path: subject for _, path, subject in sorted(found)}

    def vote(self, ticket: str) -> str | None:
        if not os.access(self._directory, os.W_OK):  # it could not be spent
            return None
        with ignoring(log, errno.ENOENT):
            return None if _read(self._directory / ticket) is None else OPEN
        # `glob` would import a module, possibly from the disk that has just failed.
        spent = [path for path in self._directory.iterdir() if path.stem == ticket and _read(path) is not None]
        return spent[0].suffix[1:] if spent else None

    def spend(self, ticket: str, choice: str) -> str | None:
        directory = self._directory
        lock = state_directory() / "tickets.lock"
        with ignoring(log, errno.ENOENT), local_files.renaming_alone(lock):  # another process may be first
            if self.vote(ticket) == OPEN:
                (directory / ticket).rename(directory / f"{ticket}.{choice}")
        if vote := self.vote(ticket):  # the process that has renamed it may have died before its sync
            with (directory / f"{ticket}.{vote}").open("r+b") as file:
                durability.sync_file(file.fileno())
            durability.sync_directory(directory)
        return vote


def _read(path: Path) -> Subject | None:
    """Return the subject of a ticket's file, or None if that is damaged, a copy, or from a later release."""
    with path.open("rb") as file:
        try:
            stored = json.load(file)
            if (stored["version"], stored["file"]) == (VERSION, _file_id(file.fileno())):
                return Subject(*(tuple(map(str, stored[name])) for name in Subject._fields))
        except (ValueError, LookupError, TypeError) as error:
            log.debug("the ticket %s is void: %s", path, error)
    return None


# --- memory -----------------------------------------------------------------------------------------------------------


class MemoryTickets(Tickets):
    """The tickets of this process, or with `simulated_host`, the files of a host in a simulation."""

    def __init__(self, simulated_host: str = "") -> None:
        self._simulated_host, self.is_durable = simulated_host, bool(simulated_host)
        self.clear()

    def clear(self) -> None:
        self._subjects: dict[str, Subject] = {}
        self._votes: dict[str, str] = {}
        self._lock = threading.Lock()

    @property
    def holder(self) -> str:
        return self._simulated_host or super().holder

    def issue(self, ticket: str, subject: Subject) -> None:
        with self._lock:
            for each in _obsolete(self._subjects, subject):
                del self._subjects[each], self._votes[each]
            self._subjects[ticket], self._votes[ticket] = subject, OPEN

    def vote(self, ticket: str) -> str | None:
        return self._votes.get(ticket)

    def spend(self, ticket: str, choice: str) -> str | None:
        with self._lock:
            if self._votes.get(ticket) == OPEN:
                self._votes[ticket] = choice
            return self._votes.get(ticket)


PROCESS_TICKETS = MemoryTickets()
"""For memory bricks, and for a user who cannot store files."""
host.register_at_fork(after_in_child=PROCESS_TICKETS.clear)  # the child would have copies
