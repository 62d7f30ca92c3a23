"""The local cache of a parsed index: one private file for each target. docs/design/follow.md has the format.

A file is a sequence of JSON values, each in a frame that is checked before it is used. `store` decides what they mean.
"""

import errno
import hashlib
import json
import os
import re
import shutil
import stat
import tempfile
import zlib
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import IO, Any

import attrs

from volgraph.graph import Seams, fail
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.local_files import is_own, is_private
from volgraph.graph.runtime.seams import Blocking, Pool
from volgraph.translators.common.encryption import Key

log = get_logger("follow")

MAGIC = b"volgraph index cache 1\n"
"""Raise the version with any change to the frames, the cached tables, or the way a segment is validated or applied."""
DIRECTORY_VARIABLE = "VOLGRAPH_CACHE_DIR"
FILE_NAME = re.compile(r"[0-9a-f]{32}\.(index|\w+\.tmp)")
TOTAL_BYTES_MAX = 1 << 30
FREE_BYTES_MIN = 256 << 20
"""A cache never takes the last free space, since a brick or the catalog may be on the same file system."""
UNUSED_SECONDS_MAX = 30 * 86400
FRAME_BYTES_MAX = 64 << 20
SALT_BYTES, LENGTH_BYTES, CHECKSUM_BYTES = 16, 4, 32


class Unusable(Exception):
    """The cache is missing, damaged, not private or outdated. Unlike an `OSError`, it is no fault of the target."""


def cache_directory(seams: Seams) -> Path | None:
    """Return the directory of this user's caches, or None if they are turned off. A simulation has none."""
    caches = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    top = Path(os.environ.get(DIRECTORY_VARIABLE, Path(caches, "volgraph")))
    return top / "offsite" if top.is_absolute() and isinstance(seams.blocking, Pool) else None


@attrs.frozen
class IndexCache:
    """The cache of one target. All I/O is on a thread, because the directory may be on a mount of this very process."""

    directory: Path
    identity: str = attrs.field(repr=False)
    """Differs between targets."""
    blocking: Blocking

    @contextmanager
    def reading(self, owner: str, key: Key | None) -> Iterator[Callable[[], Awaitable[Any]]]:
        """Yield a function that returns the next value, or None after the last. It raises `Unusable`."""

        async def read() -> Any:
            try:
                return json.loads(await thread.run(file.read), object_hook=lambda blob: bytes.fromhex(blob["hex"]))
            except (OSError, zlib.error) as error:
                raise Unusable(str(error)) from None

        with self._file(owner, key) as (file, thread):
            yield read

    async def write(self, owner: str, key: Key | None, values: Iterable[object]) -> None:
        """Replace the cache, if possible. The values consist of sequences, bytes and JSON's scalars."""
        with self._file(owner, key) as (file, thread):
            try:
                await thread.run(file.create)
                for value in values:
                    await thread.run(file.write, json.dumps(value, default=lambda blob: {"hex": blob.hex()}).encode())
                await thread.run(file.write, b"null")
                await thread.run(file.publish)
            except OSError as error:
                log.info("cannot cache the off-site index in %s: %s", self.directory, error)
                await thread.run(file.close)

    @contextmanager
    def _file(self, owner: str, key: Key | None) -> Iterator[tuple[_File, Blocking]]:
        name = hashlib.sha256(f"{owner} {self.identity}".encode()).hexdigest()[:32]
        file = _File(self.directory / f"{name}.index", key)
        with closing(self.blocking.alone(1)) as thread:
            try:
                yield file, thread
            finally:
                thread.run(file.close)  # after a cancellation, this queues behind the call in progress


class _File:
    """One pass of reading or writing a cache file. Every method blocks."""

    def __init__(self, path: Path, key: Key | None) -> None:
        self._path, self._key = path, key
        self._stream: IO[bytes] | None = None
        self._staged: str | None = None
        self._salt, self._frames = b"", 0

    def _next_purpose(self) -> bytes:
        """Return what binds a frame to its file and its position."""
        self._frames += 1
        return b"%b%b%d\n" % (MAGIC, self._salt, self._frames)

    def _open(self) -> IO[bytes]:
        _require_private(self._path.parent, self._path.parent.lstat(), stat.S_IFDIR)
        self._stream = stream = open(self._path, "rb", opener=_open_entry)  # noqa: SIM115
        _require_private(self._path, os.fstat(stream.fileno()), stat.S_IFREG)
        if stream.read(len(MAGIC)) != MAGIC:
            raise Unusable("it has another format")
        self._salt = stream.read(SALT_BYTES)
        with best_effort(log):
            os.utime(self._path)  # for `_evict`
        return stream

    def read(self) -> bytes:
        stream = self._stream or self._open()
        length = int.from_bytes(stream.read(LENGTH_BYTES))
        frame = stream.read(min(length, FRAME_BYTES_MAX))
        checksum, data, purpose = frame[:CHECKSUM_BYTES], frame[CHECKSUM_BYTES:], self._next_purpose()
        if len(frame) != length or checksum != hashlib.sha256(purpose + data).digest():
            raise Unusable("it is damaged")
        return zlib.decompress(self._key.unseal(data, purpose) if self._key else data)

    def create(self) -> None:
        directory = self._path.parent
        _make_directory(directory)
        _require_private(directory, directory.lstat(), stat.S_IFDIR)
        for path in directory.glob(f"{self._path.stem}.*.tmp"):  # its writer has crashed, or will fail to publish it
            path.unlink(missing_ok=True)
        descriptor, self._staged = tempfile.mkstemp(".tmp", f"{self._path.stem}.", directory)
        self._stream, self._salt = os.fdopen(descriptor, "wb"), os.urandom(SALT_BYTES)
        self._stream.write(MAGIC + self._salt)
        _evict(directory, now=os.fstat(descriptor).st_mtime)

    def write(self, text: bytes) -> None:
        assert self._stream is not None
        data, purpose = zlib.compress(text, 1), self._next_purpose()
        data = self._key.seal(data, purpose) if self._key else data
        frame = hashlib.sha256(purpose + data).digest() + data
        if len(frame) > min(FRAME_BYTES_MAX, TOTAL_BYTES_MAX - self._stream.tell()):
            raise fail(errno.EFBIG)
        if shutil.disk_usage(self._path.parent).free - len(frame) < FREE_BYTES_MIN:
            raise fail(errno.ENOSPC)
        self._stream.write(len(frame).to_bytes(LENGTH_BYTES) + frame)

    def publish(self) -> None:
        """Give the file its name. It needs no fsync, since a reader detects what a power loss has dropped."""
        assert self._stream is not None
        assert self._staged is not None
        self._stream.close()
        os.replace(self._staged, self._path)
        self._staged = None
        _evict(self._path.parent, now=self._path.stat().st_mtime)

    def close(self) -> None:
        if self._stream is not None:
            with best_effort(log):
                self._stream.close()
        if self._staged is not None:
            with best_effort(log):
                os.unlink(self._staged)
        self._stream = self._staged = None


def _open_entry(path: str, flags: int) -> int:
    """Open without following a symlink, or waiting for the writer of a FIFO."""
    return os.open(path, flags | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0))


def _require_private(path: Path, status: os.stat_result, kind: int) -> None:
    if stat.S_IFMT(status.st_mode) != kind or not is_private(path, status):
        raise OSError(errno.EPERM, "the cache has the wrong type, or is not private")


def _make_directory(path: Path) -> None:
    """Create a directory and its parents, but not in another user's home, which `sudo` may leave in $HOME."""
    if not path.exists() and path != path.parent:  # on Windows, even the drive may be missing
        _make_directory(path.parent)
        path.mkdir(0o700, exist_ok=True)
    elif (status := path.stat()).st_uid != 0 and not is_own(status):
        raise OSError(errno.EPERM, f"{path} belongs to another user")


def _evict(directory: Path, now: float) -> None:
    """Delete the caches that are unused for too long, and the least recently used ones beyond the total size."""
    files, total = list[tuple[float, int, Path]](), 0
    for path in directory.iterdir():
        if FILE_NAME.fullmatch(path.name):
            with suppress(FileNotFoundError):
                status = path.lstat()
                files.append((status.st_mtime, status.st_size, path))
    for used_at, size, path in sorted(files, reverse=True):
        total += size
        if total > TOTAL_BYTES_MAX or now - used_at > UNUSED_SECONDS_MAX:
            path.unlink(missing_ok=True)
