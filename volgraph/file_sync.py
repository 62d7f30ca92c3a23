"""`FileSync`: an open file of a volume, as every library takes it that works with Python's own files."""

from __future__ import annotations

import codecs
import gc
import io
import os
import warnings
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from operator import attrgetter, index
from typing import TYPE_CHECKING, Any, NoReturn, ParamSpec, Protocol, TypeAlias, TypeVar, cast

from volgraph.graph.lazy_attrs import frozen

from .blocking import Blocking, blocking
from .errors import OfOneProcess, StrPath
from .files import IO_BYTES_MAX, File, octets

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

P = ParamSpec("P")
R = TypeVar("R")

BUFFER_BYTES = 128 << 10
"""The size of a buffer, unless `buffering` says another one."""
LINE_BYTES = 4096
"""How much an unbuffered file reads at once to find the end of a line."""

BufferedFile: TypeAlias = io.BufferedReader | io.BufferedWriter | io.BufferedRandom


class Owner(Protocol):
    """The volume of a file."""

    def _wait(self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R: ...

    def _later(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run it before the next call on the volume, or when the volume is closed."""

    @property
    def _is_inherited(self) -> bool:
        """Was this process forked from the one that opened the volume?"""


class Ended:
    """Stands for a file that its program has closed."""

    closed = True


class FileSync(OfOneProcess, Blocking, io.RawIOBase):
    """An open file: `with vol.open(path, mode) as file`, or `file.close()` by hand.

    It has no buffer: each call reads from a copy, or writes to all. For small pieces, and for lines, open the file with
    `buffering=-1`.
    """

    _wrapped: File
    _left_behind: list[tuple[int, bytes]] | None = None
    """What a buffer still wrote when Python collected it: offsets and bytes."""

    def __init__(self, file: File, volume: Owner) -> None:
        self._wrapped = file
        self._seen: File | type[Ended] = file
        self._owner = volume

    def __repr__(self) -> str:
        return f"<{'closed' if self.closed else 'open'} FileSync {self.name!r}>"

    def _wait(self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return self._owner._wait(function, *args, **kwargs)

    @property
    def name(self) -> StrPath:
        return self._wrapped.name

    @property
    def mode(self) -> str:
        return str(self._wrapped._mode)

    closed = property(attrgetter("_seen.closed"))
    """No function of Python: Ctrl-C would interrupt it there, and the buffers of `io` take any error of `closed` for a
    yes. The program would get a ValueError, "write to closed file", and go on."""

    def readable(self) -> bool:
        self._wrapped._tell()  # ValueError: it is closed
        return self._wrapped._mode.readable

    def writable(self) -> bool:
        self._wrapped._tell()
        return self._wrapped._mode.writable

    def seekable(self) -> bool:
        self._wrapped._tell()
        return True

    # --- reading ---------------------------------------------------------------------------------------------------

    def read(self, size: int | None = -1) -> bytes:
        """Read at most `size` bytes from the position on, or up to the end of the file."""
        return self._wait(self._wrapped.read, size)

    def readall(self) -> bytes:
        return self.read()

    def readinto(self, buffer: WriteableBuffer) -> int:
        """Fill `buffer` from the position on. Returns the number of bytes read."""
        view = memoryview(buffer).cast("B")
        start = self.tell()
        data = self._wait(self._wrapped.pread_buffer, len(view), start)
        view[: len(data)] = data  # in this thread: after an interrupt the buffer may be gone
        self.seek(start + len(data))
        return len(data)

    def readline(self, size: int | None = -1) -> bytes:
        """The rest of the line, `size` bytes at most. Each line is read by a call of its own."""
        start, line = self.tell(), bytearray()
        most = -1 if size is None or size < 0 else size
        while most < 0 or len(line) < most:
            piece = self.pread(LINE_BYTES, start + len(line))
            end = piece.find(b"\n") + 1
            line += piece[:end] if end else piece
            if end or len(piece) < LINE_BYTES:
                break
        if most >= 0:
            del line[most:]
        self.seek(start + len(line))
        return bytes(line)

    # --- writing ---------------------------------------------------------------------------------------------------

    def write(self, data: ReadableBuffer) -> int:
        """Write all of `data` at the position. Returns the length."""
        if self._left_behind is not None:
            kept = bytes(data)
            self._left_behind.append((self.tell(), kept))
            self.seek(len(kept), os.SEEK_CUR)
            return len(kept)
        return sum(self._wait(self._wrapped.write, piece) for piece in unchanging(data))

    def pwrite(self, data: ReadableBuffer, offset: int) -> int:
        """Write all of `data` at `offset`, or at the end if the file was opened for appending. Returns the length."""
        done = 0
        for piece in unchanging(data):
            done += self._wait(self._wrapped.pwrite, piece, offset + done)
        return done

    def truncate(self, size: int | None = None) -> int:
        """Cut or extend the file to `size`, or to the position. The position does not change."""
        return self._wait(self._wrapped.truncate, size)

    # --- position and locks ----------------------------------------------------------------------------------------

    def tell(self) -> int:
        return self._wrapped._tell()

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """As `File.seek`."""
        if whence in (os.SEEK_SET, os.SEEK_CUR):
            start = self._wrapped._tell()
            return self._wrapped._move_to(index(offset) + (start if whence == os.SEEK_CUR else 0))
        return self._wait(self._wrapped.seek, offset, whence)

    @contextmanager
    def lock(self, start: int = 0, length: int = 0, shared: bool = False, wait: bool = True) -> Iterator[None]:
        """As `File.lock`."""
        lock = self._wrapped.lock(start, length, shared, wait)
        self._wait(lock.__aenter__)
        try:
            yield
        except BaseException:
            with suppress(OSError):  # the error of the `with` body says more than this one
                self._wait(lock.__aexit__, None, None, None)
            raise
        self._wait(lock.__aexit__, None, None, None)

    pread = blocking(File.pread)
    allocate = blocking(File.allocate)
    stat = blocking(File.stat)
    fsync = blocking(File.fsync)

    # --- the end ---------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """As `File.flush`. This object itself holds nothing back."""
        if self._left_behind is None:
            self._wait(self._wrapped.flush)

    def close(self) -> None:
        """Once is enough: a volume that was closed has closed its files."""
        if self.closed:
            return
        self._seen = Ended  # whatever comes now: else a buffer would close it once more, and fail
        if self._owner._is_inherited:
            self._wrapped._mark_closed()  # the parent still has it open
        elif self._left_behind is not None:
            self._owner._later(partial(_write_and_close, self._wrapped, self._left_behind))
        else:
            try:
                self._wait(self._wrapped.close)
            except Exception:
                raise
            except BaseException:  # an interrupt, perhaps before anything was done
                self._owner._later(self._wrapped.close)
                raise

    __del__ = object.__init__
    """Nothing: `io` would close the file here, and wait for the event loop. `File` warns, and is given back. And no
    function of Python, as Ctrl-C would be lost in it."""

    def _dealloc_warn(self, source: object) -> None:
        """A buffer over this file is being collected, and will now write what it holds. `io` calls this before.

        No finaliser may wait: its thread may be the one of the event loop, or hold what the loop waits for, or the loop
        may have ended. So this file keeps the bytes for the next call on the volume.
        """
        if not self.closed:
            self._left_behind = []
            warnings.warn(f"unclosed {self!r}", ResourceWarning, stacklevel=1, source=source)


async def _write_and_close(file: File, pieces: list[tuple[int, bytes]]) -> None:
    if file.closed and not pieces:
        return  # Python has collected both at once, and nothing is lost
    async with file:
        for offset, data in pieces:
            await file.pwrite(data, offset)


def layers_above(files: Sequence[object]) -> list[io.IOBase]:
    """All that a program uses files through: each `FileSync`, and the buffers, compression and text over it, the lowest
    first.

    fsspec, or a program, puts these over a file and does not tell it. They hold bytes back, which a program that ends
    without a `close` would lose. So Python's collector is asked for them.
    """
    found: list[io.IOBase] = []
    level: Sequence[Any] = files
    while level:
        holders = gc.get_referrers(*level)
        holders += gc.get_referrers(*(each for each in holders if type(each) is dict))  # the attributes of an object
        level = [each for each in holders if issubclass(type(each), io.IOBase) and each not in found]
        found += level
    return found


def unchanging(data: ReadableBuffer) -> Iterator[bytes]:
    """The data as `bytes`, in pieces of one fop each. A slow copy may get them after the call has returned, when the
    caller has filled its own buffer anew, or freed it. TypeError."""
    if isinstance(data, str):
        raise TypeError('this file takes bytes, not text: open it with "wt"')
    if isinstance(data, bytes):
        yield data
        return
    view = octets(data)
    for start in range(0, max(1, len(view)), IO_BYTES_MAX):
        yield bytes(view[start : start + IO_BYTES_MAX])


class Writer(io.BufferedWriter):
    """A buffer without a `name`. pandas 2 opens a buffer anew by its name, on the local disk: it would leave this file
    empty, and write over another one."""

    @property
    def name(self) -> NoReturn:
        raise AttributeError("programs would take the name of this file for a local one: it is in file.raw.name")


def buffered(make: Callable[[FileSync, int], R], raw: FileSync, size: int) -> R:
    """Put a buffer over a file. `io` asks the file for its position, and takes any error, also Ctrl-C, for a file that
    has none. So no function of Python answers."""
    raw.tell = partial(int, raw.tell())  # type: ignore[method-assign]
    try:
        return make(raw, size)
    finally:
        del raw.tell


@frozen
class Layers:
    """What `VolumeSync.open` puts over a file: nothing, a buffer, or a buffer and text above it."""

    mode: str
    """Without the `t`."""
    buffer: int
    """Its size; 0: no buffer."""
    encoding: str | None
    """None: no text."""
    errors: str | None
    newline: str | None
    by_line: bool

    @classmethod
    def of(
        cls, mode: str, buffering: int | None, encoding: str | None, errors: str | None, newline: str | None
    ) -> Layers:
        """From the arguments of `open`, which mean what they mean to Python's own. ValueError TypeError LookupError,
        before the file is made or emptied."""
        text = "t" in mode or encoding is not None
        if text and "b" in mode:
            raise ValueError(f"mode {mode!r} is binary, and so has no text: leave out the b")
        if not text and (errors is not None or newline is not None):
            raise ValueError("errors and newline belong to text: add a t to the mode, or an encoding")
        if text and buffering == 0:
            raise ValueError("text needs a buffer: leave out buffering=0")
        if buffering is not None and buffering < -1:
            raise ValueError(f"invalid buffering: {buffering}; -1 is the usual size, 0 none")
        size = (-1 if text else 0) if buffering is None else buffering
        if text:
            codecs.lookup_error(errors or "strict")
        layers = cls(
            mode.replace("t", "", 1),
            BUFFER_BYTES if size in (-1, 1) else size,
            encoding or "utf-8" if text else None,
            errors,
            newline,
            text and size == 1,
        )
        layers.over(cast(FileSync, io.BytesIO()))  # Python refuses here what it does not take
        return layers

    def over(self, raw: FileSync) -> FileSync | BufferedFile | io.TextIOWrapper:
        if not self.buffer:
            return raw
        writer = Writer if self.encoding is None else io.BufferedWriter
        kind = io.BufferedRandom if "+" in self.mode else io.BufferedReader if raw.readable() else writer
        buffer = cast(BufferedFile, buffered(kind, raw, self.buffer))
        if self.encoding is None:
            return buffer
        return io.TextIOWrapper(buffer, self.encoding, self.errors, self.newline, self.by_line)
