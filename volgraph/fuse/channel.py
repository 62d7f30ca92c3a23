"""The request loop: reads requests from `/dev/fuse` and writes the replies.

Most fops complete without suspending, and a task per fop would cost more than the fop itself. So one task, the
*leader*, reads a request and runs the first step of its fop inline. Only if the fop suspends does a new task take over
reading. The old leader then stays with its fop, so that anything that the fop entered in that task, such as a cancel
scope, also exits in it.
"""

import asyncio
import errno
import os
import select
import time
from collections.abc import Awaitable, Callable, Coroutine
from sys import getrefcount
from typing import Any

from attrs import define, field

from volgraph.graph import Buffer, ReplyFuture
from volgraph.graph.errors import ReplicasDiffer, errno_of, is_outcome_unknown
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.plugins.reply_checks import describe_fault
from volgraph.graph.runtime.tasks import resume
from volgraph.volspec.problem import printable

from ..vfs.front import WaitScope
from . import abi
from .abi import ANSWER, REQUEST, Request
from .credentials import Caller
from .entry_ops import Attributes, Names
from .file_ops import Files, Locks
from .groups import may_clear_set_gid, with_relevant_groups
from .inodes import Node
from .interrupts import READING, RELEASING, UNORDERED, Interrupts
from .readahead import ReadAhead
from .readdir import Directories
from .self_copy import SelfCopyGuard
from .session import Session, SharedMemory

# --- busy polling -----------------------------------------------------------------------------------------------------
# The next request usually arrives within microseconds of a reply. A CPU that sleeps in between wakes up slowly and with
# cold caches, which takes longer than most replies. The mount polls only while polling succeeds, so an application that
# sends occasional requests costs almost no CPU time.

SECONDS = 100e-6
"""How long to poll for the next request."""
MISSES_MAX = 3
"""After this many consecutive misses, the mount polls only once in `TRY_AGAIN` times."""
TRY_AGAIN = 16


class BusyPoller:
    """Polls `file`, the open `/dev/fuse`."""

    def __init__(self, file: int) -> None:
        self._poll = select.poll()
        self._poll.register(file, select.POLLIN)
        self._has_processors = len(os.sched_getaffinity(0)) > 1  # on one CPU, polling would starve the application
        self._misses = 0

    def until_request(self) -> bool:
        """Poll briefly, blocking the event loop. Return True if a request has arrived."""
        if self._has_processors and (self._misses < MISSES_MAX or not self._misses % TRY_AGAIN):
            end = time.monotonic() + SECONDS
            while time.monotonic() < end:
                if self._poll.poll(0):
                    self._misses = 0
                    return True
                os.sched_yield()  # the application may be waiting for this CPU
        self._misses += 1
        return False


# --- the handler table ------------------------------------------------------------------------------------------------

type RequestHandler = Callable[[Caller, Node, Any], Awaitable[Buffer | int]]
"""A handler. It returns the reply body, or an errno that every new file encounters, because raising is slower."""
RENAMING = (Request.RENAME, Request.RENAME2)
REVOKING = (Request.UNLINK, Request.RMDIR, *RENAMING, Request.SETATTR, Request.SETXATTR, Request.REMOVEXATTR)
"""The requests after which a deferred open might fail."""


def answering(session: Session) -> dict[int, RequestHandler]:
    """Return the handler for each request that needs fops.

    Unsupported requests get ENOSYS, after which the kernel does without them and never sends them again.
    """
    attributes, directories = Attributes(session, SelfCopyGuard(session)), Directories(session)
    if session.front.waits:
        session.graph.tasks.start(attributes.remember_root())
    memory = SharedMemory(session)
    locks = Locks(session, memory)
    names = Names(session, memory, attributes.self_copy)
    files = Files(session, locks, memory, attributes, ReadAhead(session))
    handlers: dict[int, RequestHandler] = {
        Request.LOOKUP: names.lookup,
        Request.GETATTR: attributes.getattr,
        Request.SETATTR: attributes.setattr,
        Request.READLINK: names.readlink,
        Request.SYMLINK: names.symlink,
        Request.MKNOD: names.mknod,
        Request.MKDIR: names.mkdir,
        Request.UNLINK: names.unlink,
        Request.RMDIR: names.rmdir,
        Request.RENAME: names.rename,
        Request.RENAME2: names.rename2,
        Request.LINK: names.link,
        Request.CREATE: names.create,
        Request.OPEN: files.open,
        Request.READ: files.read,
        Request.WRITE: files.write,
        Request.FLUSH: files.flush,
        Request.RELEASE: files.release,
        Request.FSYNC: files.fsync,
        Request.FALLOCATE: files.fallocate,
        Request.LSEEK: files.lseek,
        Request.COPY_FILE_RANGE: files.copy_file_range,
        Request.STATFS: attributes.statfs,
        Request.GETXATTR: attributes.getxattr,
        Request.LISTXATTR: attributes.listxattr,
        Request.SETXATTR: attributes.setxattr,
        Request.REMOVEXATTR: attributes.removexattr,
        Request.OPENDIR: directories.opendir,
        Request.READDIR: directories.readdir,
        Request.READDIRPLUS: directories.readdirplus,
        Request.RELEASEDIR: directories.releasedir,
        Request.FSYNCDIR: directories.fsyncdir,
        Request.GETLK: locks.getlk,
        Request.SETLK: locks.setlk,
        Request.SETLKW: locks.setlkw,
    }
    if session.results.seconds:
        handlers.update({kind: session.deferred.revoking(handlers[kind]) for kind in REVOKING})
    return handlers


# --- the request loop -------------------------------------------------------------------------------------------------

log = get_logger("mount")

MESSAGE_BYTES_MAX = abi.WRITE_BYTES_MAX + 4096
COPIED_BYTES_MAX = 64 << 10
"""A larger write is passed down without copying, and the next request is read into another buffer."""
BUFFERS_MAX = 8
"""Maximum number of buffers kept for reuse."""
CONFLICTS_MAX = 100
"""Maximum number of conflicts that are logged."""
NAME_AT = {
    Request.LOOKUP: 0,
    Request.UNLINK: 0,
    Request.RMDIR: 0,
    Request.SYMLINK: 0,
    Request.MKNOD: abi.MKNOD.size,
    Request.MKDIR: abi.MKDIR.size,
    Request.CREATE: abi.CREATE.size,
    Request.RENAME: abi.NODE.size,
    Request.RENAME2: abi.RENAME2.size,
}
"""The offset of the name in the body of each request that operates on a directory entry."""
DESCRIBING = frozenset(
    (Request.LOOKUP, Request.GETATTR, Request.SETATTR, Request.READDIRPLUS, Request.GETXATTR, Request.LINK)
) | {Request.CREATE, Request.MKNOD, Request.MKDIR, Request.SYMLINK}
"""The requests whose replies contain cacheable directory entries or attributes."""
XATTR_NAME_AT = {Request.GETXATTR: abi.GETXATTR.size, Request.SETXATTR: abi.SETXATTR.size, Request.REMOVEXATTR: 0}
CHECKED_XATTRS = (b"user.", b"trusted.", b"security.", b"system.posix_acl_")
"""The xattrs for which the kernel checks the right capability. Others may be commands to a translator."""
WRITING = frozenset((Request.WRITE, Request.FALLOCATE, Request.COPY_FILE_RANGE))
"""The requests that are never repeated as root, whose writes would keep a file's set-id bits."""
UNCHANGING = READING | RELEASING | {Request.FLUSH}
REQUESTS_BEFORE_YIELD = 64
SECONDS_BEFORE_YIELD = 0.0005
"""Limits on the number of requests handled, and on the time spent, before yielding to other tasks."""
ENDED = sentinel("ENDED")
"""Sentinel for a fop that completes in its first step."""
WRITE, FLUSH, SETLKW, BODY_AT = Request.WRITE, Request.FLUSH, Request.SETLKW, REQUEST.size
"""Bound once, because every request uses them and enum member lookup is slow."""


class Buffers:
    """A pool of buffers that no fop references. A slow replica may still read from one long after the reply."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._kept = [bytearray(size)]
        for buffer in self._kept:  # the same loop as in `free`, so that the reference counts match
            self._unheld = getrefcount(buffer)

    def free(self) -> bytearray:
        for buffer in self._kept:
            if getrefcount(buffer) <= self._unheld:
                return buffer
        fresh = bytearray(self._size)
        if len(self._kept) < BUFFERS_MAX:
            self._kept.append(fresh)
        return fresh


@define(eq=False)
class Device:
    """Serves the requests of one mount. `file` is the open, non-blocking `/dev/fuse`."""

    session: Session
    file: int
    ready: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    """Settled once the kernel's INIT has been answered and the mount is usable."""
    ended: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    """Settled when the file system is unmounted."""
    _answering: dict[int, RequestHandler] = field(init=False)
    _buffers: Buffers = field(init=False)
    _read_buffers: list[memoryview] = field(init=False, factory=list)
    """The buffer for the next request. The list is empty if a write has taken over the previous buffer."""
    _busy_poller: BusyPoller = field(init=False)
    _loop: asyncio.AbstractEventLoop = field(init=False)
    _tasks: set[asyncio.Task[None]] = field(init=False, factory=set)
    _waiting: dict[int, asyncio.Task[None]] = field(init=False, factory=dict)
    """The task of each blocked lock request, keyed by request ID."""
    _interrupts: Interrupts = field(init=False)
    _conflicts: set[str] = field(init=False, factory=set)
    """The conflicts that have already been logged."""
    _news: asyncio.Future[None] | None = field(init=False, default=None)
    """The future on which an idle leader waits for `file` to become readable."""

    def __attrs_post_init__(self) -> None:
        self._answering = answering(self.session)
        self._buffers = Buffers(MESSAGE_BYTES_MAX)
        self._busy_poller = BusyPoller(self.file)
        self._interrupts = Interrupts(self.session, lambda unique: self._send(unique, errno.EINTR))
        self._loop = asyncio.get_running_loop()

    def start(self) -> None:
        self._loop.add_reader(self.file, self._wake_leader)
        self._start_leader()

    async def stop(self) -> None:
        """Cancel the requests in flight. The graph completes any changes that were only partly made.

        After this returns no task writes to `file`, whose descriptor number may soon be reused.
        """
        self._loop.remove_reader(self.file)
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        self._interrupts.stop()
        self.session.retries.stop()
        await self.session.deferred.stop()

    # --- leader and followers ----------------------------------------------------------------------------------------

    def _start_leader(self) -> None:
        task = self._loop.create_task(self._lead())
        self._tasks.add(task)
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.ended.reject(error)

    def _wake_leader(self) -> None:
        if self._news is not None and not self._news.done():
            self._news.set_result(None)

    async def _lead(self) -> None:
        now = self._loop.time
        turn_ends, left = now() + SECONDS_BEFORE_YIELD, REQUESTS_BEFORE_YIELD
        while True:
            work = self._next()
            if work is None:
                if self.ended.settled:
                    return
                if len(self._tasks) == 1 and self._busy_poller.until_request():
                    continue
                self._news = self._loop.create_future()
                await self._news
            elif (awaited := next(work.__await__(), ENDED)) is ENDED:
                left -= 1
                if left and now() < turn_ends:
                    continue
                await asyncio.sleep(0)
            else:
                self._start_leader()
                await resume(work, awaited)
                return
            turn_ends, left = now() + SECONDS_BEFORE_YIELD, REQUESTS_BEFORE_YIELD

    def _next(self) -> Coroutine[Any, Any, None] | None:
        """Return the coroutine for the next request that needs fops, or None if no request is pending."""
        buffers = self._read_buffers
        while True:
            if not buffers:
                buffers.append(memoryview(self._buffers.free()))
            try:
                length = os.readv(self.file, buffers)
            except BlockingIOError:
                return None
            except OSError as error:
                if error.errno == errno.ENOENT:
                    continue  # the request was interrupted
                if error.errno != errno.ENODEV:
                    raise
                length = 0
            if not length:
                self.ended.resolve(None)
                return None
            _, kind, unique, number, uid, gid, pid, _, _ = REQUEST.unpack_from(buffers[0])
            body: Buffer
            if length > COPIED_BYTES_MAX and kind == WRITE:
                body = buffers.pop()[BODY_AT:length]
            else:
                body = buffers[0][BODY_AT:length].tobytes()
            if not self.session.has_root_attributes:
                self.session.has_root_attributes = kind in (Request.LOOKUP, Request.OPENDIR)
            if kind in self._answering:
                answer = self._answer_in_scope if self.session.front.waits else self._answer
                return answer(kind, unique, number, (uid, gid, pid), body)
            self._handle_inline(kind, unique, number, body)

    # --- replies ------------------------------------------------------------------------------------------------------

    async def _answer_in_scope(
        self, kind: int, unique: int, number: int, who: tuple[int, int, int], body: Buffer
    ) -> None:
        """Like `_answer`, with `quorum-wait`. `status` and an unmount query the mount point, so that never waits."""
        with WaitScope() as scope:
            if kind in RELEASING or (kind in UNORDERED and number == self.session.nodes.root.number):
                scope.cancel()
            self._interrupts.wait_scopes[unique] = scope
            try:
                await self._answer(kind, unique, number, who, body)
            finally:
                del self._interrupts.wait_scopes[unique]

    async def _answer(self, kind: int, unique: int, number: int, who: tuple[int, int, int], body: Buffer) -> None:
        session, interrupts = self.session, self._interrupts
        interrupts.running[unique] = who[2], kind, number, body
        if kind in DESCRIBING:
            session.describing.add(unique)
        elif kind == FLUSH:
            interrupts.watch(unique)  # a killed process closes its files as it exits, and no INTERRUPT reports that
        elif kind == SETLKW:
            task = asyncio.current_task()
            assert task is not None
            self._waiting[unique] = task
        try:
            if session.front.stalls.must_wait():
                await session.front.stalls.wait()
            if interrupts.abandoned:
                await interrupts.wait_for_predecessors(kind, number, body)
            handler, caller = self._answering[kind], session.callers.of(who)
            if caller.lacks_groups and may_clear_set_gid(caller, kind, body):
                caller = await with_relevant_groups(session, caller, kind, session.nodes[number], bytes(body)) or caller
            try:
                answer = await handler(caller, session.nodes[number], body)
            except PermissionError as error:
                answer = await self._repeat(error, caller, kind, session.nodes[number], body)
        except OSError as error:
            if isinstance(error, ReplicasDiffer):
                self._log_conflict(error, kind, number, body)
            answer = _kernel_errno(error)
            if answer == errno.ESTALE:
                session.retries.expect(who[2])
        except asyncio.CancelledError:
            answer = errno.EINTR
        except Exception as error:
            answer = _log_fault(kind, error)
        finally:
            self._finish(kind, unique, number, body)
        if interrupts.running.pop(unique, None) is None:
            if (opened := interrupts.finished(unique, answer)) is not None:
                await self._release(kind, who, opened)
            return
        try:
            if isinstance(answer, int):
                self._send(unique, answer)
            else:
                self._send(unique, 0, answer)
        except Exception as error:  # not bytes, or rejected by the kernel; the mount must keep running
            self._send(unique, _log_fault(kind, error))

    def _finish(self, kind: int, unique: int, number: int, body: Buffer) -> None:
        """End a request before its reply. Even a change that has failed may have outdated cached results."""
        session = self.session
        if kind in DESCRIBING:
            session.describing.discard(unique)
            session.overtaken.discard(unique)
        elif kind == SETLKW:
            del self._waiting[unique]
        if kind in UNCHANGING:
            return
        if (node := session.nodes.recall(number)) is not None:
            session.discard_cached(node.gfid)
        if kind in RENAMING and (target := session.nodes.recall(abi.NODE.unpack_from(body)[0])) is not None:
            _, name = abi.two_names(bytes(body), NAME_AT[Request(kind)])
            session.discard_cached(target.gfid, name)  # a moved directory lists another `..`

    async def _repeat(
        self, refusal: PermissionError, caller: Caller, kind: int, node: Node, body: Buffer
    ) -> Buffer | int:
        """Repeat a refused request if the process has capabilities or groups that the bricks did not see."""
        session = self.session
        if _may_repeat(kind, body, refusal):
            root = session.callers.privileged(caller)
            if entitled := root or await with_relevant_groups(session, caller, kind, node, bytes(body)):
                return await self._answering[kind](entitled, node, body)
        raise refusal

    async def _release(self, kind: int, who: tuple[int, int, int], number: int) -> None:
        """Release a file that an abandoned request has opened."""
        release = self._answering[Request.RELEASEDIR if kind == Request.OPENDIR else Request.RELEASE]
        with best_effort(log):
            await release(self.session.callers.of(who), self.session.nodes.root, abi.RELEASE.pack(number, 0, 0, 0))

    def _log_conflict(self, error: ReplicasDiffer, kind: int, number: int, body: Buffer) -> None:
        """Log a conflict once per file, because the application only sees an I/O error."""
        subject = self._path(kind, number, body) or str(error.filename)
        if subject not in self._conflicts and len(self._conflicts) < CONFLICTS_MAX:
            self._conflicts.add(subject)
            log.warning("%s: %s: %s", subject, error.why, self.session.spec.command("heal", "--info"))

    def _path(self, kind: int, number: int, body: Buffer) -> str:
        """Return the path within the mount that a request refers to, or "" if the kernel has forgotten it."""
        nodes = self.session.nodes
        if kind in NAME_AT:
            path = nodes.path(nodes[number], abi.name_of(bytes(body), NAME_AT[Request(kind)]))
        else:
            place = nodes.place(nodes[number])
            path = None if place is None else nodes.path(*place)
        return "" if path is None else printable("/" + os.fsdecode(path))

    def _handle_inline(self, kind: int, unique: int, number: int, body: Buffer) -> None:
        """Handle a request that needs no fop. FORGET, BATCH_FORGET and INTERRUPT get no reply."""
        if kind == Request.FORGET:
            self.session.nodes.forgotten(number, *abi.FORGET.unpack_from(body))
        elif kind == Request.BATCH_FORGET:
            for each in abi.FORGET_ONE.iter_unpack(body[abi.BATCH_FORGET.size :]):
                self.session.nodes.forgotten(*each)
        elif kind == Request.INTERRUPT:
            (interrupted,) = abi.INTERRUPT.unpack_from(body)
            self._interrupts.watch(interrupted)
            if (task := self._waiting.get(interrupted)) is not None:
                self._interrupts.cancel_wait(interrupted)
                task.cancel()
        elif kind == Request.INIT:
            minor, read_ahead, offered = abi.init_request(bytes(body))
            self.session.maps_direct_files = bool(offered & abi.DIRECT_IO_ALLOW_MMAP)
            self._send(unique, 0, abi.init_reply(minor, read_ahead, offered))
            self.ready.resolve(None)
        else:
            self._send(unique, 0 if kind == Request.DESTROY else errno.ENOSYS)

    def _send(self, unique: int, code: int, body: Buffer = b"") -> None:
        """Write a reply. `code` is an errno, or 0 for success."""
        header = ANSWER.pack(ANSWER.size + len(body), -code, unique)
        try:
            os.writev(self.file, (header, body))
        except OSError as error:
            if error.errno == errno.ENODEV:
                self.ended.resolve(None)
            elif error.errno != errno.ENOENT:  # ENOENT: the request was interrupted
                raise


def _may_repeat(kind: int, body: Buffer, refusal: PermissionError) -> bool:
    """Return whether a refused request may be repeated with other credentials."""
    if kind in WRITING or is_outcome_unknown(refusal):
        return False
    return kind not in XATTR_NAME_AT or bytes(body).startswith(CHECKED_XATTRS, XATTR_NAME_AT[Request(kind)])


def _log_fault(kind: int, bug: Exception) -> int:
    """Log a bug in a handler or translator, and return the errno for the application."""
    log.error("%s: %s", Request(kind).name, describe_fault(bug), exc_info=bug)
    return errno.EIO


def _kernel_errno(error: OSError) -> int:
    """Return an errno that is safe to send to the kernel.

    The kernel takes ENOSYS to mean "never send this request again", and rejects a reply whose errno is out of range.
    """
    code = errno_of(error)
    if code == errno.ESTALE and is_outcome_unknown(error):  # the kernel would repeat the change
        return errno.EIO
    return errno.EOPNOTSUPP if code == errno.ENOSYS else code if 0 < code < 512 else errno.EIO
