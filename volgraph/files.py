"""Open files of a volume. They are binary and unbuffered: a write returns when the top translator has answered."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Coroutine, Generator, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from operator import index
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, NoReturn, ParamSpec, TypeVar
from weakref import ref

import attrs

from volgraph.graph import (
    SEEK_DATA,
    SEEK_HOLE,
    Buffer,
    Call,
    Fd,
    Flock,
    LockCommand,
    LockType,
    NewAttributes,
    Translator,
    fail,
)
from volgraph.graph.at_once import bytes_at_once
from volgraph.graph.lazy_attrs import frozen

from .caller import Caller
from .directories import stat_result
from .errors import OfOneProcess, StrPath, at_path

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

P = ParamSpec("P")
R = TypeVar("R")

IO_BYTES_MAX = 1 << 20
"""One fop reads at most this much, and writes so much on most volumes: see `bytes_at_once`."""
OFFSET_MAX = (1 << 63) - 1
"""The largest offset of a byte in a file."""

KEEP_SIZE = 1
"""The flag of fallocate."""


@frozen
class Mode:
    """The meaning of an open mode such as `r+b`. Files are binary: the `b` may be left out, and a `t` is an error."""

    readable: bool
    writable: bool
    create: bool
    exclusive: bool
    truncate: bool
    append: bool

    @classmethod
    @lru_cache(maxsize=64)
    def parse(cls, mode: str) -> Mode:
        if "t" in mode:
            raise ValueError(
                f"invalid mode: {mode!r}; async files have bytes only: leave out the t, and encode the text"
            )
        kinds = [letter for letter in mode if letter in "rwax"]
        if len(kinds) != 1 or len(set(mode)) != len(mode) or set(mode) - set("rwaxb+"):
            raise ValueError(f"invalid mode: {mode!r}; write one of r, w, a and x, and add + or b if you need them")
        kind, plus = kinds[0], "+" in mode
        return cls(kind == "r" or plus, kind != "r" or plus, kind != "r", kind == "x", kind == "w", kind == "a")

    @property
    def flags(self) -> int:
        """The flags of the fd, without O_TRUNC: a truncation is a fop of its own."""
        access = os.O_RDWR if self.readable and self.writable else os.O_WRONLY if self.writable else os.O_RDONLY
        return access | (os.O_APPEND if self.append else 0)

    def __str__(self) -> str:
        """As the `mode` of Python's own files."""
        kind = "x" if self.exclusive else "a" if self.append else "r" if self.readable else "w"
        return f"{kind}b+" if self.readable and self.writable else f"{kind}b"


def octets(data: ReadableBuffer) -> memoryview:
    """The bytes of any buffer. TypeError for what has none, and for an array with gaps. A call that replaces a file
    asks for them before it empties the file."""
    if isinstance(data, str):
        raise TypeError("bytes are needed here, not text: write text.encode()")
    view = memoryview(data)
    return view.cast("B") if view.nbytes else memoryview(b"")


class File(OfOneProcess):
    """One open file of a volume, with its own position and its own lock owner. Errors are OSError and name the path;
    after `close` they are ValueError.

    `async with vol.open(path, mode) as file`; or `file = await vol.open(path, mode)` and `await file.close()`. If
    Python collects a file that was never closed, the volume closes it and there is a ResourceWarning.
    """

    closed = False
    _volume: object = None
    """The volume, which stays open as long as the file is used."""

    def __init__(self, caller: Caller, fd: Fd, path: StrPath, mode: Mode) -> None:
        self.name = path
        self._caller = caller
        self._fd = fd
        self._mode = mode
        self._call: Call = caller.call.owned_by(caller.new_owner())
        self._call.attributes = mode.append  # replies need attributes only to tell where an append has ended
        self._position = 0
        self._end = 0  # the size of the file after the last append
        self._must_flush = mode.writable
        self.size_at_open = IO_BYTES_MAX
        caller.files[fd] = ref(self, partial(caller.forget, self._call, fd, path))

    def __repr__(self) -> str:
        return f"<{'closed' if self.closed else 'open'} File {self.name!r}>"

    async def __aenter__(self) -> File:
        self._check(True)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    # --- reading and writing ---------------------------------------------------------------------------------------

    async def pread(self, size: int, offset: int) -> bytes:
        """Read `size` bytes from `offset`; fewer only at the end of the file. EINVAL: one of them is below 0."""
        return _joined(await self._pieces(size, offset))

    async def pread_buffer(self, size: int, offset: int) -> Buffer:
        """As pread, but the answer may also be a bytearray or a memoryview: the data are not copied."""
        pieces = await self._pieces(size, offset)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    async def pwrite(self, data: Buffer, offset: int) -> int:
        """Write all of `data` at `offset`, or at the end if the file was opened for appending. Returns the length."""
        self._check(self._mode.writable, offset)
        view = octets(data)
        done = 0
        at_once = IO_BYTES_MAX if len(view) <= IO_BYTES_MAX else bytes_at_once(self._top)
        while done < len(view):
            piece = view[done : done + at_once]
            reply = await self._wind(self._top.writev, self._fd, piece, offset + done, self._fd.flags)
            if not 0 < reply.count <= len(piece):
                raise self._named(fail(errno.EIO, f"{reply.count} of {len(piece)} bytes written"))
            done += reply.count
            if self._mode.append and reply.post is not None:
                self._end = reply.post.size
        return len(view)

    async def read(self, size: int | None = -1) -> bytes:
        """Read at most `size` bytes from the position on, or up to the end of the file."""
        data = _joined(await self._pieces(None if size is None or size < 0 else size, self._position))
        self._position += len(data)
        return data

    async def readinto(self, buffer: bytearray | memoryview) -> int:
        """Fill `buffer` from the position on. Returns the number of bytes read."""
        view = memoryview(buffer).cast("B")
        done = 0
        for piece in await self._pieces(len(view), self._position):
            view[done : done + len(piece)] = piece
            done += len(piece)
        self._position += done
        return done

    async def write(self, data: Buffer) -> int:
        """Write all of `data` at the position. Returns the length."""
        count = await self.pwrite(data, self._position)
        if not self._mode.append:
            self._position += count
        elif count:
            self._position = self._end
        return count

    async def _pieces(self, size: int | None, offset: int) -> list[Buffer]:
        """Read with as many readv as are needed. `size` None: up to the end of the file."""
        self._check(self._mode.readable, 0 if size is None else size, offset)
        pieces: list[Buffer] = []
        while size is None or size > 0:
            wanted = IO_BYTES_MAX if size is None else min(size, IO_BYTES_MAX)
            if size is None and offset <= self.size_at_open < IO_BYTES_MAX:
                wanted = self.size_at_open - offset + 1  # one more than there should be: so the answer says "the end"
            reply = await self._wind(self._top.readv, self._fd, wanted, offset)
            if len(reply.data) > wanted:
                raise self._named(fail(errno.EIO, f"{len(reply.data)} bytes where {wanted} were asked for"))
            pieces.append(reply.data)
            offset += len(reply.data)
            if size is not None:
                size -= len(reply.data)
            if reply.end or not reply.data:
                break
        return pieces

    # --- position and size -----------------------------------------------------------------------------------------

    async def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Move the position; also to the next data (`os.SEEK_DATA`) or hole (`os.SEEK_HOLE`). EINVAL: it would be below
        0 or behind `OFFSET_MAX`. ENXIO: there are no data, or no hole, from there on."""
        self._check(True)
        offset = index(offset)
        if whence in (os.SEEK_DATA, os.SEEK_HOLE):
            sought = SEEK_DATA if whence == os.SEEK_DATA else SEEK_HOLE
            target = (await self._wind(self._top.seek, self._fd, offset, sought)).offset
        elif whence == os.SEEK_SET:
            target = offset
        elif whence == os.SEEK_CUR:
            target = self._position + offset
        elif whence == os.SEEK_END:
            target = (await self.stat()).st_size + offset
        else:
            raise ValueError(f"invalid whence: {whence}")
        return self._move_to(target)

    def _move_to(self, target: int) -> int:
        if not 0 <= target <= OFFSET_MAX:
            raise self._named(fail(errno.EINVAL))
        self._position = target
        return target

    async def tell(self) -> int:
        return self._tell()

    def _tell(self) -> int:
        self._check(True)
        return self._position

    async def truncate(self, size: int | None = None) -> int:
        """Cut or extend the file to `size`, or to the position. The position does not change."""
        self._check(self._mode.writable)
        wanted = self._position if size is None else index(size)
        await self._wind(self._top.ftruncate, self._fd, wanted)
        return wanted

    async def allocate(self, offset: int, length: int, keep_size: bool = False) -> None:
        """Reserve space for a range, so that later writes there find room. New parts read as zeros. A range beyond the
        end extends the file, unless `keep_size`. ENOSPC EFBIG EINVAL; EOPNOTSUPP: a brick cannot do this."""
        self._check(self._mode.writable, offset, length)
        await self._wind(self._top.fallocate, self._fd, KEEP_SIZE if keep_size else 0, offset, length)

    async def stat(self) -> os.stat_result:
        self._check(True)
        return stat_result((await self._wind(self._top.fstat, self._fd)).iatt)

    async def set_attributes(self, new: NewAttributes) -> None:
        """Change mode, owner or times of the open file."""
        self._check(True)
        await self._wind(self._top.fsetattr, self._fd, new)

    async def xattrs(self) -> Mapping[str, bytes]:
        """All extended attributes of the open file."""
        self._check(True)
        return (await self._wind(self._top.fgetxattr, self._fd, None)).values

    async def set_xattrs(self, values: Mapping[str, bytes]) -> None:
        self._check(True)
        await self._wind(self._top.fsetxattr, self._fd, values)

    # --- durability and locks --------------------------------------------------------------------------------------

    async def flush(self) -> None:
        """Raise the error of an earlier write that a translator below has buffered. The locks of the file stay."""
        self._check(True)
        caller = self._caller
        try:  # with the volume's own call: a flush releases the locks of its owner
            await caller.wind(self._top.flush, caller.call, self._fd)
        except OSError as error:
            raise self._named(error)  # noqa: B904 (it is the same error)

    async def fsync(self, datasync: bool = False) -> None:
        """After this returns, everything written so far survives a power loss."""
        self._check(True)
        await self._wind(self._top.fsync, self._fd, int(datasync))

    def lock(self, start: int = 0, length: int = 0, shared: bool = False, wait: bool = True) -> Locking:
        """Hold an fcntl lock on a range (`length` 0: to the end): `async with file.lock(0, 100)`.

        EAGAIN: another owner holds the range, and `wait` is False. EDEADLK. EOVERFLOW: the range goes beyond
        `OFFSET_MAX`.

        All locks of one open file have the same owner. Where two of them overlap, the later one replaces the earlier
        one, and the end of either releases the common part. If the task is cancelled, while it waits or while it holds
        the lock, no lock stays behind.
        """
        self._check(True, start, length)
        if start + max(length, 1) - 1 > OFFSET_MAX:
            raise self._named(fail(errno.EOVERFLOW))
        flock = Flock(LockType.READ if shared else LockType.WRITE, start, length, self._call.pid, self._call.lk_owner)
        return Locking(self, flock, LockCommand.WAIT if wait else LockCommand.SET)

    async def _change_lock(self, command: LockCommand, flock: Flock) -> None:
        self._must_flush = True
        await self._wind(self._top.lk, self._fd, command, flock)

    def _start(self, work: Coroutine[Any, Any, R]) -> Awaitable[R]:
        """Run work as a task of the graph, which goes on if the caller is cancelled."""
        return self._caller.graph.tasks.start(work)

    # --- closing ---------------------------------------------------------------------------------------------------

    async def close(self) -> None:
        """Flush, then release the fd, even if the flush fails or the caller is cancelled. Closing twice is no error."""
        if self.closed:
            return
        self._mark_closed()
        try:
            if self._must_flush:
                await self._wind(self._top.flush, self._fd)
        except Exception:
            self._top.release(self._fd)
            raise
        except BaseException:  # a cancellation: the graph flushes the file
            self._start(self._flush_and_release())
            raise
        self._top.release(self._fd)

    async def _flush_and_release(self) -> None:
        try:
            await self._wind(self._top.flush, self._fd)
        finally:
            self._top.release(self._fd)

    def drop(self) -> None:
        """Release the fd without a flush: the volume is being closed."""
        if not self.closed:
            self._mark_closed()
            self._top.release(self._fd)

    def _mark_closed(self) -> None:
        """No code runs when Python collects a closed file: Ctrl-C would be lost there."""
        self.closed = True
        self._caller.files.pop(self._fd, None)

    # --- inside ----------------------------------------------------------------------------------------------------

    @property
    def _top(self) -> Translator:
        return self._caller.graph.top

    def _check(self, allowed: bool, *amounts: int) -> None:
        if self.closed:
            raise ValueError("I/O operation on closed file")
        if not allowed:
            raise self._named(fail(errno.EBADF))
        for amount in amounts:
            if index(amount) < 0:
                raise self._named(fail(errno.EINVAL))

    def _named(self, error: OSError) -> OSError:
        return at_path(self._caller.explained(error), self._caller.named(self.name))

    async def _wind(self, fop: Callable[Concatenate[Call, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs) -> R:
        """As `Caller.wind`, with the call of this file. Errors name the file."""
        try:
            if self._caller.owes_a_yield():
                await self._caller.yield_now()
            return await fop(self._call, *args, **kwargs)
        except OSError as error:
            raise self._named(error)  # noqa: B904 (it is the same error)


class Locking:
    """A lock of a file, held inside an `async with`."""

    def __init__(self, file: File, flock: Flock, command: LockCommand) -> None:
        self._file = file
        self._flock = flock
        self._unlock = attrs.evolve(flock, type=LockType.UNLOCK)
        self._command = command

    async def __aenter__(self) -> None:
        try:
            await self._file._change_lock(self._command, self._flock)
        except OSError:
            raise
        except BaseException:  # a cancellation
            self._file._start(self._withdraw())
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._file.closed:  # close has released the lock
            return
        try:
            await self._file._start(self._file._change_lock(LockCommand.SET, self._unlock))
        except OSError:
            if error is None:  # an error of the `async with` body says more than this one
                raise

    async def _withdraw(self) -> None:
        """Unlock twice. The first unlock releases a lock that was granted meanwhile, or an earlier one that overlaps.
        The second one finds no lock, and so withdraws the request that still waits."""
        with suppress(OSError):
            for _ in range(2):
                await self._file._change_lock(LockCommand.SET, self._unlock)


def _joined(pieces: list[Buffer]) -> bytes:
    return bytes(pieces[0]) if len(pieces) == 1 else b"".join(pieces)


class Opening:
    """What `Volume.open` returns: `await` it to get the file, or use it in `async with`, which also closes the file."""

    def __init__(self, start: Callable[[], Coroutine[Any, Any, File]]) -> None:
        self._start = start
        self._file: File | None = None

    def __await__(self) -> Generator[Any, Any, File]:
        return self._start().__await__()

    def __enter__(self) -> NoReturn:
        raise TypeError("files of an async volume are opened with `async with`")

    def __exit__(self, *ignored: object) -> None:
        """Python looks for this before it calls `__enter__`."""

    async def __aenter__(self) -> File:
        self._file = await self._start()
        return self._file

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._file is not None
        await self._file.close()
