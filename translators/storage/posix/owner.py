"""One owner at a time: a process holds a brick directory by a lock on `.glusterfs/volgraph.owner`. The file names the
process, and says whether others may use the brick through it."""

from __future__ import annotations

import errno
import fcntl
import os
import sys
import weakref
from collections.abc import Mapping
from contextlib import suppress

from volgraph.graph.disk import Disk
from volgraph.graph.lazy_attrs import define
from volgraph.graph.redaction import redacted

from ..name_rules import RESERVED_IN_ROOT

FOLDER = os.fsdecode(RESERVED_IN_ROOT)
FILE_NAME = b"volgraph.owner"
SOCKET_NAME = b"volgraph.sock"
"""The owner's door, which lies beside its record."""
STARTED_FOR_CLIENTS = " keep --until-idle "
"""In the command of a process that has taken over the disks by itself."""
_RECORD_MAX = 4096
_COMMAND_MAX = 200


class Taken(OSError):
    """EBUSY: a process has the brick. `record`: what it has said of itself. `ours`: it is this process."""

    record: Mapping[str, str]
    ours: bool

    @classmethod
    def by(cls, record: Mapping[str, str], directory: str, ours: bool) -> Taken:
        host = record.get("host", "")
        elsewhere = f" on {host}" if host and host != os.uname().nodename else ""
        command = record.get("command", "?")
        if STARTED_FOR_CLIENTS in command:  # no person has typed this
            command = "volgraph keep, started for the programs that use the mirror"
        who = f"pid {record.get('pid', '?')}{elsewhere} ({command})"
        taken = cls(errno.EBUSY, os.strerror(errno.EBUSY), f"brick {directory} is in use by {who}")
        taken.record, taken.ours = record, ours
        return taken


@define(eq=False)
class Owner:
    """The hold on a brick.

    `suspect`: an earlier owner did not end cleanly, and the machine has booted since, or the disk was mounted anew.
    What that owner wrote without fsync may be lost, at any place. The brick stays suspect until `trust`.
    """

    disk: Disk
    fd: int
    suspect: bool = False
    ended_cleanly: bool = False
    """The last owner ended cleanly: everything here is on the disk."""
    swept: bool = False
    """The sweep after a crash (sweeping.py) is done, or was not needed."""
    reads: bool = False
    """This owner changes nothing, not even the record."""
    has_door: bool = False
    """Other programs may use the brick through this one, as soon as its volume is up."""

    @classmethod
    def claim(cls, disk: Disk, directory: str) -> Owner | None:
        """Become the owner of a brick that is still to be opened. None: nobody has ever owned it. EBUSY as `take`."""
        try:
            fd = disk.open(os.path.join(directory, FOLDER, os.fsdecode(FILE_NAME)), os.O_RDWR | os.O_NOFOLLOW)
        except FileNotFoundError:
            return None
        return cls._locked(disk, fd, directory, fcntl.LOCK_EX)

    @classmethod
    def take(cls, disk: Disk, glusterfs_fd: int, directory: str) -> Owner:
        """Become the owner. EBUSY another process owns the brick; the error names it."""
        fd = disk.open(FILE_NAME, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600, dir_fd=glusterfs_fd)
        return cls._locked(disk, fd, directory, fcntl.LOCK_EX)

    @classmethod
    def take_to_read(cls, disk: Disk, glusterfs_fd: int, directory: str) -> Owner:
        """Hold the brick for reading; other readers may do the same. EBUSY another process writes to the brick; the
        error names it."""
        try:
            fd = disk.open(FILE_NAME, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=glusterfs_fd)
        except FileNotFoundError:  # GlusterFS made the brick
            return cls(disk, -1, swept=True, reads=True)
        owner = cls._locked(disk, fd, directory, fcntl.LOCK_SH)
        owner.reads = owner.swept = True
        return owner

    @classmethod
    def _locked(cls, disk: Disk, fd: int, directory: str, lock: int) -> Owner:
        try:
            try:
                disk.flock(fd, lock | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise Taken.by(_read(disk, fd), directory, _has(disk, fd)) from error
            last = _read(disk, fd)
            ended_cleanly = last.get("clean") == "1"
            unclean = bool(last) and not ended_cleanly  # a torn record counts as an unclean end
            suspect = last.get("suspect") == "1" or (unclean and _has_lost_its_cache(disk, fd, last))
            owner = cls(disk, fd, suspect, ended_cleanly, swept=not unclean and last.get("swept") != "0")
        except BaseException:
            disk.close(fd)
            raise
        _held.add(owner)
        return owner

    def begin(self) -> None:
        """Record the new owner before the first change. Everything that is here now, the folders above all, is synced
        first."""
        if not self.ended_cleanly:
            self.disk.syncfs(self.fd)
        self._write(clean=False)

    def trust(self) -> None:
        """Everything that may have been lost has been healed."""
        self.suspect = False
        self._write(clean=False)

    def distrust(self) -> None:
        """What the last owner wrote without fsync may be lost."""
        self.suspect = True
        self._write(clean=False)

    def release(self) -> None:
        """Give the brick back. Everything is synced before the record says that the end was clean."""
        if self.fd < 0 or self.reads:
            self.abandon()
            return
        try:
            self.disk.syncfs(self.fd)
            self._write(clean=True)
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Let go without recording a clean end. A forked child process does that with its copy."""
        fd, self.fd = self.fd, -1
        if fd >= 0:
            self.disk.close(fd)

    def _write(self, clean: bool) -> None:
        command = " ".join([*map(_program, sys.argv[:1]), *redacted(sys.argv[1:])])[:_COMMAND_MAX].replace("\n", " ")
        marks = f"clean {clean:d}\nsuspect {self.suspect:d}\nswept {self.swept:d}\n"
        where = f"host {os.uname().nodename}\ndoor {self.has_door:d}\n"
        since = f"boot {self.disk.boot_id()}\nmounting {self.disk.mounting_id(self.fd)}\n"
        text = f"pid {os.getpid()}\ncommand {command}\n{where}{since}{marks}"
        data = text.encode(errors="surrogateescape")
        self.disk.pwrite(self.fd, data, 0)
        self.disk.ftruncate(self.fd, len(data))
        self.disk.fsync(self.fd)


def _has_lost_its_cache(disk: Disk, fd: int, last: Mapping[str, str]) -> bool:
    """Since the `last` record was written: what the kernel had not written to the disk by then may be gone."""
    then, now = last.get("mounting"), disk.mounting_id(fd)
    return last.get("boot") != disk.boot_id() or bool(then and now and then != now)


def _program(path: str) -> str:
    """As a person calls it: `python -m volgraph` runs the file `__main__.py` in the folder `volgraph`."""
    folder, name = os.path.split(path)
    return os.path.basename(folder) if name == "__main__.py" else path


def lock_new(disk: Disk, directory: str) -> int:
    """Lock a directory that no program has ever owned, and return the descriptor that holds the lock. So of two
    programs that make it a brick at the same time, the second one waits. EBUSY."""
    fd = disk.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        disk.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        disk.close(fd)
        raise Taken.by({}, directory, ours=False) from error
    except BaseException:
        disk.close(fd)
        raise
    return fd


def unlock_new(disk: Disk, fd: int) -> None:
    """Nothing is written here: so an error of these calls means nothing for the brick."""
    with suppress(OSError):
        disk.flock(fd, fcntl.LOCK_UN)
    with suppress(OSError):
        disk.close(fd)


def _has(disk: Disk, fd: int) -> bool:
    """Does this process hold the lock of an open record?"""
    there = disk.fstat(fd)
    return any(owner.fd >= 0 and os.path.samestat(os.fstat(owner.fd), there) for owner in list(_held))


def _read(disk: Disk, fd: int) -> Mapping[str, str]:
    text = disk.pread(fd, _RECORD_MAX, 0).decode(errors="surrogateescape")
    lines = (line.partition(" ") for line in text.splitlines())
    return {key: value for key, _, value in lines}


_held: weakref.WeakSet[Owner] = weakref.WeakSet()


def _in_forked_child() -> None:
    """Close the descriptors in a forked child: it shares the lock, and would hold the brick beyond the end of its
    parent."""
    for owner in list(_held):
        owner.abandon()


os.register_at_fork(after_in_child=_in_forked_child)
