"""Open files of a volume. They are binary and unbuffered: a write returns when the top translator has replied."""

import errno
import io
import os
from collections import abc, deque
from collections.abc import Awaitable, Callable, Coroutine, Generator, Mapping
from functools import lru_cache, partial
from operator import index
from types import TracebackType
from typing import Any, Concatenate, NoReturn
from weakref import ref

import anyio
import attrs
from attrs import frozen

from volgraph.graph import (
    SEEK_DATA,
    SEEK_HOLE,
    Buffer,
    Call,
    Fd,
    Flock,
    Iatt,
    LockCommand,
    LockType,
    NewAttributes,
    ReplyFuture,
    Translator,
    fail,
    host,
    is_outcome_unknown,
)
from volgraph.graph.attempt import Attempt, current_attempt
from volgraph.graph.features import features_of
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.syscalls import KEEP_SIZE

from ..errors import StrPath, Unpicklable, at_path
from .client import Caller
from .dirs import stat_result
from .front import LockBlock, note_possible_change, nothing_changed

log = get_logger()


IO_BYTES_MAX = 1 << 20
"""The largest read in one fop. On most volumes it is also the largest write; see `Features.max_write`."""
OFFSET_MAX = (1 << 63) - 1
"""The largest offset of a byte in a file."""
ITERATION_BYTES = 128 << 10
"""How much an iteration over lines reads at a time."""

CLOSED_FILE = "I/O operation on closed file"


@frozen
class Mode:
    """A parsed open mode such as `r+b`. Files are binary, so the `b` is optional and a `t` is an error."""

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
            raise ValueError(f"invalid mode: {mode!r}; async files are binary: omit the t, and encode the text")
        kinds = [letter for letter in mode if letter in "rwax"]
        if len(kinds) != 1 or len(set(mode)) != len(mode) or set(mode) - set("rwaxb+"):
            raise ValueError(f"invalid mode: {mode!r}; write one of r, w, a and x, and add + or b if you need them")
        kind, plus = kinds[0], "+" in mode
        return cls(kind == "r" or plus, kind != "r" or plus, kind != "r", kind == "x", kind == "w", kind == "a")

    @property
    def flags(self) -> int:
        """The fd's flags. O_TRUNC is omitted, because truncation is a separate fop."""
        access = os.O_RDWR if self.readable and self.writable else os.O_WRONLY if self.writable else os.O_RDONLY
        return access | (os.O_APPEND if self.append else 0)

    def __str__(self) -> str:
        """Format the mode like the `mode` attribute of Python's files."""
        kind = "x" if self.exclusive else "a" if self.append else "w" if self.truncate else "r"
        return f"{kind}b+" if self.readable and self.writable else f"{kind}b"


READ, WRITE = Mode.parse("rb"), Mode.parse("wb")


def octets(data: abc.Buffer) -> memoryview:
    """Return a byte view of any buffer. Raise TypeError for a non-buffer or a non-contiguous array.

    Callers that replace a file do this before they truncate it.
    """
    if isinstance(data, str):
        raise TypeError("a bytes-like object is required, not str: write text.encode()")
    view = memoryview(data)
    return view.cast("B") if view.nbytes else memoryview(b"")


def version_of(iatt: Iatt) -> str:
    """Return the version of a file. Applications store these, so the format must not change."""
    return f"{iatt.gfid.hex()}-{iatt.size:x}-{iatt.mtime_ns:x}"


def is_cancellation(error: BaseException | None) -> bool:
    if error is None or isinstance(error, Exception | GeneratorExit):  # these also occur without an event loop
        return False
    return isinstance(error, anyio.get_cancelled_exc_class())


class File(Unpicklable):
    """An open, unbuffered binary file of a volume, with its own position and lock owner.

    Use `async with vol.open(path, mode) as file`, or `file = await vol.open(path, mode)` followed by `await
    file.close()`. If a file is garbage-collected while open, the volume closes it and issues a ResourceWarning. A
    block that is left by cancellation does not wait: the file is flushed in the background, and an error is logged.

    Tasks may share a file. Calls that use or move the position run one at a time, in order, and one that fails or is
    cancelled leaves the position unchanged. `pread` and `pwrite` run concurrently.

    `async for line in file` yields lines from the current position on. It reads ahead, so it may miss what other open
    files write during the loop, until this one seeks, writes or locks.

    Errors are `OSError` and name the path. EBADF means that the open mode does not permit the operation, and EINVAL
    that a size or offset is negative. See `Volume` for ENOTCONN and EIO. Using a closed file raises ValueError.
    """

    closed = False
    _opened: Iatt
    """The attributes that the open has found."""
    _volume: object = None
    """Keeps the volume alive while the file is in use."""
    _is_shared = False
    """The application expects to see other writes through this file, so its volume does not replace it."""
    _sync_entry: Callable[[], Awaitable[None]] | None = None
    """Makes the file's name durable, if it is or will be that of a replacement."""
    _has_unknown_write = False
    """A write has failed and may have been applied. A buffer above must not send it again."""
    _read_ahead: tuple[int, bytes] | None = None
    """The offset and the data of the last block that an iteration has read."""
    _queue: deque[ReplyFuture[None]] | None = None
    """The calls that wait for the position."""
    _own_blocks: tuple[LockBlock, ...] = ()
    """The blocks of the locks that are held through this file."""

    def __init__(self, caller: Caller, fd: Fd, path: StrPath, mode: Mode) -> None:
        self.name = path
        """The path with which the file was opened."""
        self._caller = caller
        self._top = caller.top
        self._fd = fd
        self._mode = mode
        self._call: Call = caller.call.owned_by(caller.new_owner())
        self._has_locked = False
        self._enclosing_blocks = (current_attempt.get() or Attempt()).lock_blocks  # it was opened under these locks
        self._call.attributes = mode.append  # only appends need the post-op size
        self._position = 0
        self._is_busy = False  # a call is using the position
        self._end = 0  # the size of the file after the last append
        self._must_flush = mode.writable
        self.size_at_open = IO_BYTES_MAX
        caller.files[fd] = ref(self, partial(caller.forget, self._call, fd, path))

    @property
    def version(self) -> str:
        """The version of the file when it was opened, for `Volume.put`. It is opaque, and can serve as an ETag."""
        return version_of(self._opened)

    def __repr__(self) -> str:
        return f"<{'closed' if self.closed else 'open'} File {self.name!r}>"

    async def __aenter__(self) -> File:
        self._check(True)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if is_cancellation(error):
            self._close_without_waiting()
        else:
            await self.close()

    def __aiter__(self) -> File:
        self._check(self._mode.readable)
        self._read_ahead = None
        return self

    async def __anext__(self) -> bytes:
        if self._is_busy or not (line := self._take_buffered_line()):
            line = await self._next_line()
        if not line:
            raise StopAsyncIteration
        return line

    def _take_buffered_line(self) -> bytes:
        """Consume the next line if all of it has been read ahead. Otherwise return `b""`."""
        start, block = self._read_ahead or (0, b"")
        first = self._tell() - start
        line = block[first : block.find(b"\n", first) + 1] if first >= 0 else b""
        self._position += len(line)
        return line

    async def _next_line(self) -> bytes:
        if self._is_busy:
            await self._wait_for_turn()
        self._is_busy = True
        try:
            self._check(self._mode.readable)
            line = bytearray()
            while not line.endswith(b"\n"):
                offset = self._position + len(line)
                start, block = await self._block_around(offset)
                if not block:
                    break
                line += block[offset - start : block.find(b"\n", offset - start) + 1 or None]
            self._position += len(line)
            return bytes(line)
        finally:
            self._end_turn()

    async def _block_around(self, offset: int) -> tuple[int, bytes]:
        """Return `_read_ahead`, after reading it if it lacks this offset. The block is empty at the end of the file."""
        start, block = self._read_ahead or (0, b"")
        if not start <= offset < start + len(block):
            self._read_ahead = offset, b""
            start, block = offset, await self.pread(ITERATION_BYTES, offset)
            if self._read_ahead is not None:  # no `pwrite` or lock has discarded it meanwhile
                self._read_ahead = start, block
        return start, block

    # --- reading and writing ---------------------------------------------------------------------------------------

    async def pread(self, size: int, offset: int) -> bytes:
        """Read `size` bytes at `offset`, or fewer at the end of the file. The position does not change."""
        return bytes(await self._read(size, offset))

    async def pread_buffer(self, size: int, offset: int) -> Buffer:
        """Like `pread`, but avoid a copy: the result may also be a bytearray or a memoryview."""
        return await self._read(size, offset)

    async def pwrite(self, data: Buffer, offset: int) -> int:
        """Write all of `data` at `offset`, or at the end in append mode. Return its length in bytes.

        The position does not change. Large data is written in several fops, one after another, so after an error such
        as ENOSPC a prefix of it may have been written.
        """
        self._check(self._mode.writable, offset)
        view = octets(data)
        done = 0
        most = IO_BYTES_MAX if len(view) <= IO_BYTES_MAX else features_of(self._top).max_write
        while done < len(view):
            piece = view[done : done + most]
            try:
                reply = await self._change(Translator.writev, self._fd, piece, offset + done, self._fd.flags)
            except OSError as error:
                if done:
                    note_possible_change(error)
                self._has_unknown_write |= is_outcome_unknown(error) and not nothing_changed(error)
                raise
            if not 0 < reply.count <= len(piece):
                raise self._named(fail(errno.EIO, f"{reply.count} of {len(piece)} bytes written"))
            done += reply.count
            if self._mode.append and reply.post is not None:
                self._end = reply.post.size
        return len(view)

    async def read(self, size: int | None = -1) -> bytes:
        """Read up to `size` bytes from the current position. If `size` is negative or None, read to the end."""
        if self._is_busy:
            await self._wait_for_turn()
        self._is_busy = True
        try:
            data = bytes(await self._read(None if size is None or size < 0 else size, self._position))
            self._position += len(data)
            return data
        finally:
            self._end_turn()

    async def readinto(self, buffer: bytearray | memoryview) -> int:
        """Read into `buffer` from the current position. Return the number of bytes read."""
        view = memoryview(buffer).cast("B")
        if self._is_busy:
            await self._wait_for_turn()
        self._is_busy = True
        try:
            done = 0
            while True:
                piece = await self._read(min(len(view) - done, IO_BYTES_MAX), self._position + done)
                view[done : done + len(piece)] = piece
                done += len(piece)
                if len(piece) < IO_BYTES_MAX:
                    self._position += done
                    return done
        finally:
            self._end_turn()

    async def write(self, data: Buffer) -> int:
        """Write all of `data` at the current position, or at the end in append mode. Return its length in bytes.

        The position moves to the end of the written data. The errors are those of `pwrite`.
        """
        if self._is_busy:
            await self._wait_for_turn()
        self._is_busy = True
        try:
            count = await self.pwrite(data, self._position)
            if not self._mode.append:
                self._position += count
            elif count:
                self._position = self._end
            return count
        finally:
            self._end_turn()

    async def _read(self, size: int | None, offset: int) -> Buffer:
        """Read with as many readv fops as needed. If `size` is None, read to the end of the file."""
        self._check(self._mode.readable, 0 if size is None else size, offset)
        if size == 0:
            return b""
        joined = None  # a BytesIO grows in place and gives its buffer away, whereas `join` would hold the data twice
        while True:
            wanted = IO_BYTES_MAX if size is None or size > IO_BYTES_MAX else size
            if size is None and offset <= self.size_at_open < IO_BYTES_MAX:
                wanted = self.size_at_open - offset + 1  # one byte more than expected, so that the reply signals EOF
            reply = await self._query(self._top.readv, self._fd, wanted, offset)
            count = len(reply.data)
            if count > wanted:
                raise self._named(fail(errno.EIO, f"{count} bytes returned for a read of {wanted}"))
            is_last = reply.end or count in (0, size)
            if joined is None:
                if is_last:
                    return reply.data
                joined = io.BytesIO()
            joined.write(reply.data)
            if is_last:
                return joined.getvalue()
            offset += count
            if size is not None:
                size -= count

    # --- position and size -----------------------------------------------------------------------------------------

    async def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Set the position and return it.

        `whence` is `os.SEEK_SET`, `SEEK_CUR`, `SEEK_END`, `SEEK_DATA` or `SEEK_HOLE`; anything else raises ValueError.
        Raise EINVAL if the position would be negative or above `OFFSET_MAX`, and ENXIO if there is no data, or no hole,
        from `offset` on.
        """
        offset = index(offset)
        if self._is_busy:
            await self._wait_for_turn()
        self._is_busy = True
        try:
            start = self._tell()
            if whence == os.SEEK_SET:
                target = offset
            elif whence == os.SEEK_CUR:
                target = start + offset
            elif whence == os.SEEK_END:
                target = (await self.stat()).st_size + offset
            elif whence in (host.SEEK_DATA, host.SEEK_HOLE):
                sought = SEEK_DATA if whence == host.SEEK_DATA else SEEK_HOLE
                target = (await self._query(self._top.seek, self._fd, offset, sought)).offset
            else:
                raise ValueError(f"invalid whence: {whence}")
            return self._move_to(target)
        finally:
            self._end_turn()

    def _move_to(self, target: int) -> int:
        if not 0 <= target <= OFFSET_MAX:
            raise self._named(fail(errno.EINVAL))
        self._position, self._read_ahead = target, None
        return target

    async def tell(self) -> int:
        """Return the position, once the earlier calls that move it have ended."""
        if self._is_busy:
            await self._wait_for_earlier_calls()
        return self._tell()

    def _tell(self) -> int:
        if self.closed:
            raise ValueError(CLOSED_FILE)
        return self._position

    async def truncate(self, size: int | None = None) -> int:
        """Resize the file to `size`, by default the current position, and return the size. The position stays."""
        if self._is_busy:
            await self._wait_for_turn()
        self._is_busy = True
        try:
            self._check(self._mode.writable)
            wanted = self._position if size is None else index(size)
            await self._change(Translator.ftruncate, self._fd, wanted)
            return wanted
        finally:
            self._end_turn()

    async def allocate(self, offset: int, length: int, keep_size: bool = False) -> None:
        """Reserve disk space for a range, so that later writes to it do not run out.

        New parts read as zeros. A range beyond the end extends the file, unless `keep_size` is set. Raise ENOSPC, EFBIG
        or EINVAL as fallocate(2) does, and EOPNOTSUPP if a brick does not support it.
        """
        self._check(self._mode.writable, offset, length)
        await self._change(Translator.fallocate, self._fd, KEEP_SIZE if keep_size else 0, offset, length)

    async def stat(self) -> os.stat_result:
        """Return the current attributes of the file, also after it has been removed."""
        self._check(True)
        return stat_result((await self._query(self._top.fstat, self._fd)).iatt)

    async def set_attributes(self, new: NewAttributes) -> None:
        """Change the file's mode, owner or times."""
        self._check(True)
        await self._change(Translator.fsetattr, self._fd, new)

    async def xattrs(self) -> Mapping[str, bytes]:
        """Return all of the file's extended attributes."""
        self._check(True)
        return (await self._query(self._top.fgetxattr, self._fd, None)).values

    async def set_xattrs(self, values: Mapping[str, bytes]) -> None:
        """Set these extended attributes. The others stay."""
        self._check(True)
        await self._change(Translator.fsetxattr, self._fd, values)

    # --- durability and locks --------------------------------------------------------------------------------------

    async def flush(self) -> None:
        """Raise the error of any earlier write that a translator had buffered.

        This keeps the file's locks, and does not make data durable: use `fsync` for that.
        """
        if self._is_busy:
            await self._wait_for_earlier_calls()
        self._check(True)
        await self._wind(self._top.flush, self._caller.call, self._fd)  # the file's own call would release its locks

    async def fsync(self, datasync: bool = False) -> None:
        """Make everything written so far survive a power loss. With `datasync`, act like fdatasync(2)."""
        if self._is_busy:
            await self._wait_for_earlier_calls()
        self._check(True)
        await self._wind(self._top.fsync, self._call, self._fd, int(datasync))
        if self._sync_entry is not None:
            await self._sync_entry()

    def lock(self, start: int = 0, length: int = 0, shared: bool = False, wait: bool = True) -> Locking:
        """Return a context manager that holds an fcntl lock on a range: `async with file.lock(0, 100)`.

        A `length` of 0 extends to the end of the file. The lock is exclusive unless `shared` is set. Raise EAGAIN if
        another owner holds the range and `wait` is false, EDEADLK if waiting would deadlock, and EOVERFLOW if the range
        exceeds `OFFSET_MAX`.

        All locks of one open file have the same owner. Where two overlap, the later replaces the earlier, and releasing
        either unlocks the overlap. If the task is cancelled, whether waiting for the lock or holding it, no lock is
        left behind. The task does not wait for that: the lock is released in the background, once the changes that the
        volume has begun have ended.

        Once this client knows that the lock is lost, the block's changes by path fail with EBADFD, as do those through
        the files that it has opened. Earlier ones may still follow the changes of the lock's next holder.
        """
        self._check(True, start, length)
        if start + max(length, 1) - 1 > OFFSET_MAX:
            raise self._named(fail(errno.EOVERFLOW))
        flock = Flock(LockType.READ if shared else LockType.WRITE, start, length, self._call.pid, self._call.lk_owner)
        return Locking(self, flock, LockCommand.WAIT if wait else LockCommand.SET)

    async def _change_lock(self, command: LockCommand, flock: Flock) -> None:
        self._must_flush = self._has_locked = True
        if not self.closed:
            self._caller.locking.add(self._fd)
        await self._caller.changes_ended()
        await self._wind(self._top.lk, self._call, self._fd, command, flock)
        self._read_ahead = None

    def _clean_up(self, work: Coroutine[Any, Any, None]) -> Awaitable[None]:
        """Run an unlock or flush as a task of the graph, so that it continues if the caller is cancelled."""
        cleanup = self._caller.graph.tasks.start(work)
        self._caller.leave_unfinished(cleanup, {self._fd.gfid})
        return cleanup

    # --- closing ---------------------------------------------------------------------------------------------------

    async def close(self) -> None:
        """Flush and close the file, releasing its locks. Closing twice is allowed.

        The writes that other tasks have begun finish first. A flush error is raised. The fd is released even then, and
        even if the caller is cancelled.
        """
        if self._is_busy and self._mode.writable:
            try:
                await self._wait_for_earlier_calls()
            except anyio.get_cancelled_exc_class():
                self._close_without_waiting()
                raise
        if self.closed:
            return
        self._mark_closed()
        try:
            if self._has_locked:
                await self._caller.changes_ended()
            if self._must_flush:
                await self._wind(self._top.flush, self._call, self._fd)
        except Exception:
            self._top.release(self._fd)
            raise
        except BaseException:  # a cancellation
            self._close_in_background()
            raise
        self._top.release(self._fd)

    async def aclose(self) -> None:
        """An alias of `close`, as `contextlib.aclosing` expects."""
        await self.close()

    def _close_without_waiting(self) -> None:
        if not self.closed:
            self._mark_closed()
            self._close_in_background()

    def _close_in_background(self) -> None:
        if self._must_flush:
            self._clean_up(self._flush_and_release())
        else:
            self._top.release(self._fd)

    async def _flush_and_release(self) -> None:
        try:
            await self._caller.changes_ended()
            await self._top.flush(self._call, self._fd)  # `_wind` would refuse once the volume is closing
        except OSError as error:
            log.warning("flush failed after a cancellation: %s", self._named(error))
        finally:
            self._top.release(self._fd)

    def drop(self) -> None:
        """Release the fd without flushing, as when the volume is closed."""
        if not self.closed:
            self._mark_closed()
            self._caller.running_changes.after_client(self._caller.client, partial(self._top.release, self._fd))

    def _mark_closed(self) -> None:
        """Drop the weakref too, so that collecting a closed file runs no code, in which Ctrl-C would be lost."""
        self.closed = True
        self._caller.files.pop(self._fd, None)
        self._caller.locking.discard(self._fd)
        for block in self._own_blocks:
            block.is_open = False

    # --- taking turns ----------------------------------------------------------------------------------------------
    # `_is_busy` is a FIFO lock on the position. Its users set it inline, since an `async with` would slow a small read.

    async def _wait_for_turn(self) -> None:
        """Wait until the lock is handed to this call, which must pass it on with `_end_turn`."""
        self._caller.require_own_loop()
        if self._queue is None:
            self._queue = deque()
        self._queue.append(turn := ReplyFuture[None]())
        try:
            await turn
        except BaseException:  # a cancellation
            if turn.settled:
                self._end_turn()
            else:
                turn.resolve(None)  # `_end_turn` skips it
            raise

    def _end_turn(self) -> None:
        while self._queue:
            if not (turn := self._queue.popleft()).settled:
                turn.resolve(None)
                return
        self._is_busy = False

    async def _wait_for_earlier_calls(self) -> None:
        await self._wait_for_turn()
        self._end_turn()

    # --- internals -------------------------------------------------------------------------------------------------

    def _check(self, allowed: bool, *amounts: int) -> None:
        if self.closed:
            raise ValueError(CLOSED_FILE)
        if not allowed:
            raise self._named(fail(errno.EBADF))
        for amount in amounts:
            if index(amount) < 0:
                raise self._named(fail(errno.EINVAL))

    def _named(self, error: OSError, is_unchanged: bool = False) -> OSError:
        for block in self._own_blocks:
            block.is_lost |= error.errno == host.EBADFD
        return at_path(self._caller.explained(error, is_unchanged), self._caller.named(self.name))

    def _change[**P, R](
        self, fop: Callable[Concatenate[Any, Call, P], Awaitable[R]], *args: P.args, **_: P.kwargs
    ) -> Awaitable[R]:
        """Like `_wind`, for a fop that changes the file."""
        return self._caller.guarded(self._wind_change)(fop.__name__, *args)

    async def _wind_change(self, name: str, *args: Any) -> Any:
        """If the caller is cancelled, later changes wait for the request. A mirror orders its changes by itself."""
        if (attempt := current_attempt.get()) is None:
            attempt = Attempt()
            if self._enclosing_blocks:
                attempt.lock_blocks = [each for each in self._enclosing_blocks if each.is_open]
        try:
            if self._caller.yield_due():
                await self._caller.yield_now()
            reply = self._caller.front.changing(name, attempt)(self._call, *args)
            try:
                return await reply
            except BaseException:
                self._caller.leave_unfinished(reply, {self._fd.gfid})
                raise
        except OSError as error:
            raise self._named(error, not attempt.changes)  # noqa: B904 (it is the same error)
        finally:
            self._read_ahead = None

    async def _query[**P, R](
        self, fop: Callable[Concatenate[Call, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Like `_wind`, with this file's call, for a fop that only reads."""
        try:
            if self._caller.yield_due():
                await self._caller.yield_now()
            return await fop(self._call, *args, **kwargs)
        except OSError as error:
            raise self._named(error, is_unchanged=True)  # noqa: B904 (it is the same error)

    async def _wind[**P, R](self, fop: Callable[P, Awaitable[R]], *args: P.args, **kwargs: P.kwargs) -> R:
        """Like `Caller.wind`. Errors name the file."""
        try:
            return await self._caller.wind(fop, *args, **kwargs)
        except OSError as error:
            raise self._named(error)  # noqa: B904 (it is the same error)


class Locking:
    """The async context manager that `File.lock` returns."""

    def __init__(self, file: File, flock: Flock, command: LockCommand) -> None:
        self._file = file
        self._flock = flock
        self._unlock = attrs.evolve(flock, type=LockType.UNLOCK)
        self._command = command

    async def __aenter__(self) -> None:
        await self._file._caller.wait_for_unfinished({self._file._fd.gfid})  # a late unlock would release this lock
        self._block = LockBlock(self._file._caller.front, self._file._call, self._file._fd, self._flock)
        try:
            await self._file._change_lock(self._command, self._flock)
        except OSError:
            raise
        except BaseException:  # a cancellation
            self._file._clean_up(self._withdraw())
            raise
        self._file._own_blocks = (*(each for each in self._file._own_blocks if each.is_open), self._block)
        self._block.enter()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._block.is_open = False
        if self._file.closed:  # close has released the lock
            return
        try:
            if self._file._is_busy and not is_cancellation(error):
                await self._file._wait_for_earlier_calls()  # first, since changes wait for an unlock that has begun
        finally:
            unlock = self._file._clean_up(self._file._change_lock(LockCommand.SET, self._unlock))
        if is_cancellation(error):
            return
        try:
            await unlock
        except OSError:
            if error is None and not self._file.closed:  # an error from the `async with` body takes precedence
                raise

    async def _withdraw(self) -> None:
        """Withdraw a cancelled lock request by unlocking twice.

        The first unlock releases a lock that was granted in the meantime, or an earlier overlapping one. The second
        finds no lock, and so cancels the request that is still waiting.
        """
        with best_effort(log):
            for _ in range(2):
                await self._file._change_lock(LockCommand.SET, self._unlock)


class Opening:
    """The result of `Volume.open`. Await it to get the `File`, or use it in `async with` to close the file too."""

    def __init__(self, start: Callable[[], Coroutine[Any, Any, File]]) -> None:
        self._start = start
        self._file: File | None = None

    def __await__(self) -> Generator[Any, Any, File]:
        return self._start().__await__()

    def __enter__(self) -> NoReturn:
        raise TypeError("files of an async volume are opened with `async with`")

    def __exit__(self, *ignored: object) -> None:
        """Exists only because `with` looks it up before calling `__enter__`."""

    async def __aenter__(self) -> File:
        self._file = await self._start()
        return self._file

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._file is not None
        await self._file.__aexit__(kind, error, trace)
