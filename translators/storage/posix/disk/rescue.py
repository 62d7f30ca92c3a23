"""Rescuing a file that was added out of band, if a client empties or unlinks it soon after its discovery.

That is what `cp`, `mv` and a shell do first when they copy `BRICK/x` to `MOUNT/x`. The change is refused unless the
contents are saved. Discoveries are held in memory, so a change to any other file costs no system call.

    DIRECTORY/TIME-SERIAL-BYTES/PATH    a rescued file; TIME is in seconds since the epoch
    DISCOVERIES                         the recent discoveries of a closed brick: each a `RECORD`, then the name
"""

import errno
import os
import re
import stat
import struct
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice, takewhile
from typing import NamedTuple, Protocol

from attrs import define, field

from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Gfid, fail
from volgraph.graph.logs import best_effort, get_logger

from .handles import sync_directory
from .paths import READ_FILE, Found, Place, is_gone, list_directory, open_descriptor
from .set_aside import SetAsideBrick, copy_contents
from .space import Reserve

log = get_logger("posix")

DIRECTORY = b"volgraph.rescued.1"
DISCOVERIES = b"volgraph.discovered.1"
RECORD = struct.Struct(">16sq16s?H")
"""The gfid, the time, the parent's gfid, whether a change was refused, and the length of the name."""
ENTRY_NAME = re.compile(rb"(\d+)-\d+-(\d+)")

RECENT_SECONDS = 600
KEEP_DAYS = 7
KEEP_SECONDS = KEEP_DAYS * 86400
SPACE_SHARE = 10
"""No further file is rescued once the others take 1/10 of the file system."""
FILES_MAX = 100_000
DISCOVERIES_MAX = 1 << 18  # oldest are dropped first
EXPIRY_BATCH = 256
DEPTH_MAX = 15
"""The number of trailing components of a path that are kept. That many always fit into PATH_MAX."""
DIRECTORY_BYTES = 4096


class RescueBrick(SetAsideBrick, Protocol):
    """The part of `Brick` that this module uses."""

    reserve: Reserve


class Discovery(NamedTuple):
    time: int
    parent: Gfid
    name: bytes


class Rescued(NamedTuple):
    time: int
    size: int


@define(eq=False)
class Rescue:
    """The recent discoveries and the rescued files of one brick. `location` is the full path of `DIRECTORY`."""

    brick: RescueBrick
    location: str = ""
    time_ns: Callable[[], int] = int
    files: dict[bytes, Rescued] = field(init=False, factory=dict)
    """The entries of `DIRECTORY`, oldest first."""
    is_idle: bool = field(init=False, default=True)
    """If true, nothing is protected and nothing can expire, so fops need not call `protects`."""
    _recent: OrderedDict[Gfid, Discovery] = field(init=False, factory=OrderedDict)
    _refused: dict[Gfid, Discovery] = field(init=False, factory=dict)
    """The files whose rescue has failed. Other replicas may have applied the change, which a heal then repeats."""
    _brick_created_ns: int = field(init=False, default=0)
    _added: set[Gfid] = field(init=False, factory=set)
    """The directories that were added out of band. If they were moved here, their files have old ctimes."""
    _bytes: int = field(init=False, default=0)
    _lock: threading.Lock = field(init=False, factory=threading.Lock)
    """Guards `files` and `_bytes`, because large files are copied on other threads."""

    @property
    def has_refused(self) -> bool:
        return bool(self._refused)

    def _now(self) -> int:
        return self.time_ns() // 10**9

    # --- discoveries -------------------------------------------------------------------------------------------------

    def discovered(self, gfid: Gfid, place: Place, st: os.stat_result) -> None:
        """Protect an object, unless the directory already had it when it became a brick."""
        parent = place[0]
        if st.st_ctime_ns < self._brick_created_ns and parent not in self._added and parent not in self._recent:
            return
        if stat.S_ISDIR(st.st_mode) and len(self._added) < DISCOVERIES_MAX:
            self._added.add(gfid)
        self._recent[gfid] = Discovery(self._now(), *place)
        self.is_idle = False
        self._drop_old_discoveries()

    def forget(self, gfid: Gfid) -> None:
        self._recent.pop(gfid, None)
        self._refused.pop(gfid, None)

    def take_in(self) -> None:
        """Treat the files that were discovered so far as ordinary ones."""
        self._recent.clear()
        self._added.clear()

    def protects(self, call: Call, gfid: Gfid) -> bool:
        """Return whether a file must be rescued before it is emptied or unlinked, or overwritten by a heal."""
        self.expire()
        return gfid in (self._refused if call.internal else self._recent)

    def are_recent(self, *gfids: Gfid) -> bool:
        self._drop_old_discoveries()
        return all(gfid in self._recent for gfid in gfids)

    def _drop_old_discoveries(self) -> None:
        recent, oldest = self._recent, self._now() - RECENT_SECONDS
        while recent and (len(recent) > DISCOVERIES_MAX or next(iter(recent.values())).time < oldest):
            recent.popitem(last=False)

    def load(self) -> None:
        """Resume where the brick's previous owner has stopped."""
        disk, data, offset = self.brick.disk, b"", 0
        self.recount()
        with best_effort(log):
            if root_handle := self.brick.handles.stat(ROOT_GFID):
                self._brick_created_ns = root_handle.st_mtime_ns
        with best_effort(log), suppress(FileNotFoundError):
            with open_descriptor(disk, DISCOVERIES, READ_FILE, dir_fd=self.brick.fd) as fd:
                data = disk.pread(fd, disk.fstat(fd).st_size, 0)
            disk.unlink(DISCOVERIES, dir_fd=self.brick.fd)
        while offset + RECORD.size <= len(data):
            gfid, time, parent, is_refused, length = RECORD.unpack_from(data, offset)
            offset += RECORD.size + length
            name = data[offset - length : offset]
            if gfid != NULL_GFID and re.fullmatch(rb"[^/\0]+", name) and self._now() - time < KEEP_SECONDS:
                table = self._refused if is_refused else self._recent
                table[Gfid(gfid)] = Discovery(min(time, self._now()), Gfid(parent), name)
        self.expire()

    def store(self) -> None:
        """Leave the discoveries to the brick's next owner."""
        self._drop_old_discoveries()
        disk = self.brick.disk
        if data := b"".join(
            RECORD.pack(gfid, each.time, each.parent, table is self._refused, len(each.name)) + each.name
            for table in (self._recent, self._refused)
            for gfid, each in list(table.items())
        ):
            with best_effort(log):
                flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW
                with open_descriptor(disk, DISCOVERIES, flags, 0o600, dir_fd=self.brick.fd) as fd:
                    disk.pwrite(fd, data, 0)

    # --- rescuing ----------------------------------------------------------------------------------------------------

    def move(self, found: Found, place: Place) -> None:
        """Remove a closed file's last name from the volume, by moving the file here."""
        brick = self.brick
        try:
            with self._saving(found.gfid, self._discovery(found.gfid), self._path(*place), found.st) as target:
                brick.disk.rename(found.name, target, src_dir_fd=found.dir_fd, dst_dir_fd=brick.fd)
        finally:
            if is_gone(brick.disk, found.dir_fd, found.name):
                brick.clean_up(found)
                self.forget(found.gfid)

    def copier(self, found: Found) -> Callable[[int], None]:
        """Return a function that copies the file from a descriptor, on any thread. Call `forget` after it."""
        brick, discovery = self.brick, self._discovery(found.gfid)
        path = self._path(discovery.parent, discovery.name)

        def copy(source: int) -> None:
            with self._saving(found.gfid, discovery, path, found.st) as target:
                space = brick.disk.fstatvfs(brick.fd)
                free = (space.f_bfree if brick.reserve.privileged else space.f_bavail) * space.f_frsize
                if space.f_blocks and free - _used(found.st) < brick.reserve.wanted.of(space.f_blocks * space.f_frsize):
                    raise fail(errno.ENOSPC, path)
                copy_contents(brick.disk, source, brick.fd, target)

        return copy

    def _discovery(self, gfid: Gfid) -> Discovery:
        return self._recent.get(gfid) or self._refused[gfid]

    def _path(self, parent: Gfid, name: bytes) -> bytes:
        return os.path.join(self.brick.handles.path(parent) or b"/", name)

    @contextmanager
    def _saving(self, gfid: Gfid, discovery: Discovery, path: bytes, st: os.stat_result) -> Iterator[bytes]:
        """Yield the place for a file, then sync and log it. If anything fails, record the refusal."""
        disk, fd, made = self.brick.disk, self.brick.fd, list[bytes]()
        names = [name for name in path.split(b"/") if name not in (b"", b".", b"..")][-DEPTH_MAX:]
        try:
            made.append(self._new_entry(_used(st) + len(names) * DIRECTORY_BYTES))
            for name in names[:-1]:
                made.append(made[-1] + b"/" + name)
                disk.mkdir(made[-1], 0o700, dir_fd=fd)
            yield (target := made[-1] + b"/" + names[-1])
            for directory in (*reversed(made), DIRECTORY, b"."):
                sync_directory(disk, fd, directory)
        except OSError as error:
            if gfid not in self._refused:
                log.warning(
                    "refused to empty or remove %r, which was just added directly to the brick: cannot set it aside"
                    " (%s)\nhint: move %s to another disk; if the disk is still full, free some space",
                    os.fsdecode(path),
                    error.strerror,
                    self.location,
                )
            self._refused[gfid], self.is_idle = discovery, False
            for directory in reversed(made):
                with best_effort(log):
                    disk.rmdir(directory, dir_fd=fd)
            if made:
                self.recount()
            raise
        log.warning(
            "%r was added directly to the brick, then emptied or removed; it is set aside for %d days as %r",
            os.fsdecode(path),
            KEEP_DAYS,
            self.location + os.fsdecode(target.removeprefix(DIRECTORY)),
        )

    def _new_entry(self, size: int) -> bytes:
        """Create the directory for one file. Raise ENOSPC at a limit, since any older file may be an only copy too."""
        disk, fd = self.brick.disk, self.brick.fd
        if self._is_full():
            self.recount()
            if self._is_full():
                raise OSError(errno.ENOSPC, "Too much is set aside already")
        with suppress(FileExistsError):
            disk.mkdir(DIRECTORY, 0o700, dir_fd=fd)
        with self._lock:
            serial, now = len(self.files), self._now()
            while True:
                serial += 1
                path = b"%b/%d-%d-%d" % (DIRECTORY, now, serial, size)
                with suppress(FileExistsError):
                    disk.mkdir(path, 0o700, dir_fd=fd)
                    self.files[path], self.is_idle = Rescued(now, size), False
                    self._bytes += size
                    return path

    def _is_full(self) -> bool:
        space = self.brick.disk.fstatvfs(self.brick.fd)
        return len(self.files) >= FILES_MAX or 0 < space.f_blocks * space.f_frsize <= self._bytes * SPACE_SHARE

    # --- expiry ------------------------------------------------------------------------------------------------------

    def recount(self) -> None:
        """Notice what the operator has removed. If the directory cannot be read, `files` stays as it is."""
        with self._lock, best_effort(log):
            names = []
            with suppress(FileNotFoundError):
                names = list_directory(self.brick.disk, self.brick.fd, DIRECTORY)
            matches = filter(None, map(ENTRY_NAME.fullmatch, sorted(names)))
            self.files = {DIRECTORY + b"/" + each[0]: Rescued(int(each[1]), int(each[2])) for each in matches}
            self._bytes = sum(each.size for each in self.files.values())

    def expire(self) -> None:
        """Drop old discoveries, and a batch of old files. This makes no system call unless a file is due."""
        self._drop_old_discoveries()
        oldest = self._now() - KEEP_SECONDS
        with self._lock:
            for path in list(islice(takewhile(lambda each: self.files[each].time < oldest, self.files), EXPIRY_BATCH)):
                self._bytes -= self.files.pop(path).size
                with best_effort(log):  # the next recount finds what is left
                    self._remove(path)
            self.is_idle = not (self._recent or self._refused or self.files)

    def _remove(self, path: bytes) -> None:
        disk, fd = self.brick.disk, self.brick.fd
        if stat.S_ISDIR(disk.stat(path, dir_fd=fd, follow_symlinks=False).st_mode):
            for name in list_directory(disk, fd, path):
                self._remove(path + b"/" + name)
            disk.rmdir(path, dir_fd=fd)
        else:
            disk.unlink(path, dir_fd=fd)
            log.info("removed %r after %d days", self.location + os.fsdecode(path.removeprefix(DIRECTORY)), KEEP_DAYS)


def _used(st: os.stat_result) -> int:
    return st.st_blocks * 512
