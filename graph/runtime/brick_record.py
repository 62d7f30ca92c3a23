"""The brick record of a saved spec: the directories that have been bricks of its volume.

A blank directory at a recorded path is the mount point of an absent disk, or a new disk. Only the operator knows which,
so it is not formatted. The record cannot be on the bricks, because all of them may be absent.

It is the file `.NAME.bricks` beside the spec. If that cannot be written, it is in the user's state directory.
Its lines are `HEADER`, which ends in the version, optionally `UNFINISHED`, and `brick PATH` for each directory. One
below that of the spec has a relative and an absolute line, so that the spec can move with it or without it.

Processes may share a spec with different parameters, so a writer locks the record's directory, and reads it again.
"""

import errno
import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path
lazy import hashlib

from .. import host
from ..logs import get_logger, ignoring, log_ignored
from . import local_files

log = get_logger()

HEADER = b"volgraph brick record 1"
UNFINISHED, BRICK = b"unfinished", b"brick "
DIRECTORIES_MAX = 4096  # lines; oldest are dropped first: a spec with parameters may serve any number of volumes
BYTES_MAX = 1 << 25
INSTALLER_PREFIX = ".formatting."
"""Begins the name of the temporary spec with which a deployment's install.sh formats each new disk."""


class BrickRecord:
    """The record of one spec, as it was when the spec was linked, and with the bricks that were added since."""

    def __init__(self, spec: Path | None = None, bricks: Collection[str] = ()) -> None:
        """Read the record of the spec at an absolute path. Without a spec, every directory counts as recorded."""
        self.is_unfinished = False
        """Whether `volgraph init` has written the spec, and has not brought its volume into use yet."""
        self._is_unknown = spec is None
        """Whether a file cannot be read, is damaged, or is from a later release. It may list any directory."""
        self._directories = dict[bytes, None]()
        self._lock = threading.Lock()
        self._base = Path() if spec is None else spec.resolve().parent
        self._places = [] if spec is None else list(_places(spec, bricks))
        self._files = [path for place in self._places for path in place]
        self._load()

    @classmethod
    def of(cls, filename: str, directory: str | None, bricks: Collection[str] = ()) -> BrickRecord | None:
        """Return the record of the spec with this name and real directory, or None if it is not saved in a file."""
        name = os.path.basename(filename)
        if directory is None or name.startswith(INSTALLER_PREFIX):
            return None
        as_given = os.path.join(os.path.realpath(os.path.dirname(filename)), name)
        for path in as_given, os.path.join(directory, name):  # the working directory may have changed
            if os.path.isfile(path) and os.path.dirname(os.path.realpath(path)) == directory:
                return cls(Path(path), bricks)
        return None

    def may_have(self, directory: str) -> bool:
        """Return whether a directory may have been a brick of the volume. This does no I/O."""
        return self._is_unknown or any(line in self._directories for line in self._lines(directory))

    def add(self, directory: str) -> None:
        """Record a brick durably. Raise OSError if no place can be written."""
        with self._lock:
            self._load()  # another process may have added bricks
            if not self.may_have(directory):
                self._update(lambda: self._directories.update(dict.fromkeys(self._lines(directory))))

    def reset(self, is_unfinished: bool) -> None:
        """Discard the record of a former spec that had the same name."""
        self._remove()
        self._directories.clear()
        self._is_unknown = self.is_unfinished = False
        if is_unfinished:
            self._update(lambda: self._set_unfinished(True))

    def finish(self) -> None:
        """Clear `is_unfinished`. A spec without local bricks then needs no record."""
        if self.is_unfinished and not self._is_unknown:
            self._update(lambda: self._set_unfinished(False))

    def _set_unfinished(self, is_unfinished: bool) -> None:
        self.is_unfinished = is_unfinished

    def _lines(self, directory: str) -> list[bytes]:
        path = Path(os.path.abspath(directory))
        paths = [path.relative_to(self._base), path] if path.is_relative_to(self._base) else [path]
        return [BRICK + host.fsencode(str(each)).replace(b"\\", b"\\\\").replace(b"\n", b"\\n") for each in paths]

    def _load(self) -> None:
        for path in self._files:
            try:
                with ignoring(log, errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG):
                    directories, self.is_unfinished = _read(path)
                    self._directories |= dict.fromkeys(directories)
            except (OSError, ValueError) as error:
                log.info("the brick record %s is unreadable, so no brick formats itself: %s", path, error)
                self._is_unknown = True

    def _update(self, change: Callable[[], None]) -> None:
        """Load, change and store the record, under the lock of the first place that can be written."""
        failure = OSError(errno.ENOENT, "this user has no state directory")
        for place in self._places:
            try:
                local_files.make_directories(place[0].parent)
                with local_files.lock_directory(place[0].parent):
                    self._load()
                    change()
                    self._store(place)
                return
            except OSError as error:
                log_ignored(log, error)
                failure = error
        raise failure

    def _store(self, place: list[Path]) -> None:
        if self._is_unknown:
            return
        if not self._directories and not self.is_unfinished:
            self._remove()
            return
        bricks = list(self._directories)[-DIRECTORIES_MAX:]
        lines = [HEADER, UNFINISHED, *bricks] if self.is_unfinished else [HEADER, *bricks]
        for path in place:
            local_files.replace_file(path, b"\n".join(lines) + b"\n")

    def _remove(self) -> None:
        for path in filter(os.path.lexists, self._files):
            path.unlink(missing_ok=True)


def _places(spec: Path, bricks: Collection[str]) -> Iterator[list[Path]]:
    """Yield the places that may hold a record, the preferred one first. All files of a place are written together.

    In the state directory, a symlink to a spec has a file for both paths: the spec may be opened by its real path, and
    the symlink may be pointed to another version of it.
    """
    real = spec.resolve()
    if not any(real.is_relative_to(directory) for directory in bricks):  # it would be a file of the volume
        yield [real.with_name(f".{real.name}.bricks")]
    with suppress(FileNotFoundError, PermissionError):  # the user has no home directory
        directory = local_files.state_directory() / "specs"
        nearest = next(each for each in (directory, *directory.parents) if os.path.exists(each))
        if os.path.exists(os.path.join(nearest, os.curdir)):  # otherwise this user cannot search it, nor store there
            paths = dict.fromkeys((real, spec))
            yield [directory / hashlib.sha256(host.fsencode(str(path))).hexdigest() for path in paths]


def _read(path: Path) -> tuple[list[bytes], bool]:
    """Return the bricks of a record, and whether it is unfinished. Raise ValueError if it has another format."""
    if not path.is_file():  # opening a FIFO would block
        path.stat()
        raise ValueError("not a regular file")
    with path.open("rb") as file:
        header, *lines = file.read(BYTES_MAX).split(b"\n")
    if header != HEADER or not lines or lines.pop():
        raise ValueError("another version, or truncated")
    bricks = [line for line in lines if line != UNFINISHED]
    if not all(line.startswith(BRICK) for line in bricks):
        raise ValueError("damaged")
    return bricks, UNFINISHED in lines


class Formattable(ABC):
    """A brick that can format a blank directory. Both members are used before the node starts."""

    directory: str
    brick_record: BrickRecord | None
    """The record of the node's spec. The brick adds itself, and does not format a directory that it has."""

    @abstractmethod
    def allow_format(self) -> None:
        """Format the directory at the start if it is blank, because the operator has asked for that."""
