"""Setting aside what was outvoted, or added, edited or removed out of band, before a mirror destroys it.

Each object gets a directory of its own below `DIRECTORY`, and is no longer part of the brick. Only the operator
removes it from there.
"""

import errno
import os
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from typing import Protocol

from attrs import define, field

from volgraph.graph import NULL_GFID, Gfid, fail
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.runtime.syscalls import Disk

from .handles import sync_directory
from .parking import Parking, ParkingBrick
from .paths import NOWHERE, Found, link_to, list_directory, open_descriptor
from .records import StampTable

log = get_logger("posix")

DIRECTORY = b"volgraph.set-aside"
COPY_BYTES = 1 << 20
OUT_OF_BAND = "directly on the brick"
REPLICATION_XATTRS = ("trusted.afr.", "trusted.glusterfs.", "trusted.volgraph.")


@contextmanager
def _new_file(disk: Disk, dir_fd: int, path: bytes) -> Iterator[int]:
    """Create a file, and sync it at the end of the block. A failure leaves no new file."""
    with ExitStack() as undo:
        with open_descriptor(disk, path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=dir_fd) as target:
            undo.callback(disk.unlink, path, dir_fd=dir_fd)
            yield target
            disk.fsync(target)
        undo.pop_all()


def copy_contents(disk: Disk, source: int, dir_fd: int, path: bytes) -> None:
    """Copy an open file to a `_new_file`, and keep its holes."""
    offset = 0
    with _new_file(disk, dir_fd, path) as target:
        while data := disk.pread(source, COPY_BYTES, offset):
            if data == bytes(len(data)):
                offset = _next_data(disk, source, offset + len(data))
            else:
                offset += disk.pwrite(target, data, offset)
        disk.ftruncate(target, offset)


def _next_data(disk: Disk, fd: int, offset: int) -> int:
    """Skip a hole. Return the size of the file if it has no further data."""
    try:
        return disk.lseek(fd, offset, os.SEEK_DATA)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
    return disk.fstat(fd).st_size


def dump_xattrs(name: bytes, xattrs: Mapping[str, bytes]) -> bytes:
    """Return a file's xattrs in the format of `getfattr --dump`, which `setfattr --restore` reads."""
    lines = [b"# file: " + name]
    for key, value in sorted(xattrs.items()):
        quoted = re.sub(rb"[\\=\r\n]", lambda found: b"\\%03o" % ord(found[0]), os.fsencode(key))
        lines.append(b"%s=0x%s" % (quoted, value.hex().encode()) if value else quoted + b'=""')
    return b"\n".join(lines) + b"\n"


def _write_file(disk: Disk, dir_fd: int, path: bytes, data: bytes) -> None:
    offset = 0
    with _new_file(disk, dir_fd, path) as target:
        while offset < len(data):
            offset += disk.pwrite(target, data[offset:], offset)


class SetAsideBrick(ParkingBrick, Protocol):
    """The part of `Brick` that this module uses."""

    parking: Parking
    stamps: StampTable

    def find_nameless(self, gfid: Gfid) -> Found | None: ...
    def clean_up(self, found: Found) -> None: ...
    def remove_leftovers(self, gfid: Gfid) -> None: ...


@define(eq=False)
class SetAside:
    """The objects that one brick has set aside."""

    brick: SetAsideBrick
    count: int = field(init=False, default=0)

    def recount(self) -> None:
        """Update `count`. If the directory cannot be read, keep the last one, so that its notice stays."""
        try:
            self.count = len(list_directory(self.brick.disk, self.brick.fd, DIRECTORY))
        except FileNotFoundError, NotADirectoryError:
            self.count = 0
        except OSError as error:
            log_ignored(log, error)

    def is_edited(self, found: Found) -> bool:
        """Return whether a file may have drifted. After a power loss, which may drop stamps, they prove nothing."""
        brick, gfid = self.brick, found.gfid
        return found.is_file and not brick.parking.is_unverified(gfid) and brick.stamps.may_be_edited(gfid, found.st)

    def added(self, found: Found, parent: Gfid) -> None:
        """Move away an entry that has no gfid."""
        brick = self.brick
        if brick.metadata.apart and brick.owner.suspect and not (brick.owner.swept or brick.recent.are_swept):
            raise fail(errno.EAGAIN, "the gfid may yet be restored from a handle")
        path = os.path.join(brick.handles.path(parent) or b"", found.name)
        self._detach(self._move(found, found.name, f"{os.fsdecode(path)!r} was added {OUT_OF_BAND}"))

    def edited(self, found: Found) -> None:
        """Move away a parked file, instead of destroying it."""
        self._move(found, found.gfid.text.encode(), f"a removed file was edited {OUT_OF_BAND}")
        self.brick.clean_up(found)

    def nameless(self, gfid: Gfid) -> None:
        """Move away a file of which only the handle is left, if there is one. A crash also leaves such handles."""
        brick = self.brick
        if brick.owner.swept and (found := brick.find_nameless(gfid)) is not None:
            self._move(found, gfid.text.encode(), f"a file was removed {OUT_OF_BAND}")
            brick.remove_leftovers(gfid)

    def copy(self, source: int, gfid: Gfid) -> None:
        """Save a copy of an edited file. This may run on any thread."""
        self._copy(source, gfid, {}, f"a file was edited {OUT_OF_BAND}")

    def outvoted(self, source: int, gfid: Gfid, xattrs: Mapping[str, bytes]) -> bytes:
        """Save a copy of an outvoted file, and return its absolute path. This may run on any thread.

        A block transform may need the `xattrs` to decode it. They go into a second file, since the disk may store none.
        """
        wanted = {name: value for name, value in xattrs.items() if not name.startswith(REPLICATION_XATTRS)}
        return self._copy(source, gfid, wanted, "a file was outvoted by the other replicas")

    def _copy(self, source: int, gfid: Gfid, xattrs: Mapping[str, bytes], event: str) -> bytes:
        disk, fd, directory = self.brick.disk, self.brick.fd, self._new_directory()
        name = gfid.text.encode()
        path = directory + b"/" + name
        with ExitStack() as undo:
            undo.callback(disk.rmdir, directory, dir_fd=fd)
            copy_contents(disk, source, fd, path)
            undo.callback(disk.unlink, path, dir_fd=fd)
            if xattrs:
                _write_file(disk, fd, path + b".xattrs", dump_xattrs(name, xattrs))
            undo.pop_all()
        return self._finish(path, event)

    def _new_directory(self) -> bytes:
        disk, fd = self.brick.disk, self.brick.fd
        with suppress(FileExistsError):
            disk.mkdir(DIRECTORY, 0o700, dir_fd=fd)
        number = self.count
        while True:
            number += 1
            path = b"%s/%s-%d" % (DIRECTORY, time.strftime("%Y-%m-%d").encode(), number)
            with suppress(FileExistsError):
                disk.mkdir(path, 0o700, dir_fd=fd)
                return path

    def _move(self, found: Found, name: bytes, event: str) -> bytes:
        disk, fd, directory = self.brick.disk, self.brick.fd, self._new_directory()
        path = directory + b"/" + name
        try:
            disk.rename(found.name, path, src_dir_fd=found.dir_fd, dst_dir_fd=fd)
        except OSError:
            disk.rmdir(directory, dir_fd=fd)
            raise
        self._finish(path, event)
        return path

    def _finish(self, path: bytes, event: str) -> bytes:
        """Count, log and sync a new entry. Return its absolute path."""
        disk, fd = self.brick.disk, self.brick.fd
        self.count += 1
        location: bytes = os.path.join(disk.readlink(link_to(fd)), path)
        log.warning("%s, and is set aside as %r", event, os.fsdecode(location))
        for directory in (os.path.dirname(path), DIRECTORY, b"."):
            sync_directory(disk, fd, directory)
        return location

    def _detach(self, path: bytes) -> None:
        """Separate the volume's files from a tree that was set aside. With a name there, they would never be parked."""
        brick, paths = self.brick, [path]
        while paths:
            path = paths.pop()
            with suppress(PermissionError):
                found = Found(NULL_GFID, brick.fd, path, brick.disk.stat(path, dir_fd=brick.fd, follow_symlinks=False))
                if found.is_dir:
                    paths += [path + b"/" + name for name in list_directory(brick.disk, brick.fd, path)]
                elif claim := brick.metadata.claim(found.where, found.st, NOWHERE):
                    handle = brick.handles.stat(claim[0])
                    if handle is not None and handle.st_ino == found.st.st_ino:
                        self._detach_file(claim[0], found)

    def _detach_file(self, gfid: Gfid, found: Found) -> None:
        if found.st.st_nlink > 2:
            self.brick.disk.unlink(found.name, dir_fd=found.dir_fd)
        else:
            self.brick.clean_up(Found(gfid, found.dir_fd, found.name, found.st, hidden=1))
