"""The client side of an open volume: the identity of its calls, and how it winds fops."""

import asyncio
import errno
import logging
import os
import warnings
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from threading import get_ident
from typing import Any, Concatenate
from weakref import ref

import anyio
import anyio.lowlevel
from attrs import define, field

from volgraph.graph import Call, Fd, Gfid, Graph, ReadyReply, ReplyFuture, State, Translator, Xdata, host, started
from volgraph.graph.admin import Attached, LocalDisk, find, find_all
from volgraph.graph.attempt import Attempt, current_attempt
from volgraph.graph.errors import ReplicasDiffer, with_errno
from volgraph.graph.logs import get_logger
from volgraph.graph.runtime.futures import all_settled, running_loop
from volgraph.graph.runtime.running import RunningChanges, scope_of
from volgraph.graph.runtime.seams import monotonic_here
from volgraph.graph.status.diagnosis import diagnose
from volgraph.graph.status.problems import PAIR_REFUSALS, Remedy
from volgraph.graph.status.text import remedies_of, with_remedies
from volgraph.graph.xdata import fresh_gfid_xdata

from ..errors import OTHER_LOOP, StrPath, at_path, detail_of, with_detail
from ..text import SpecWords, spec_file, spec_words
from .front import Front

log = get_logger()


ACTS_AS_NOBODY = "this client acts as nobody: set VOLGRAPH_UID and VOLGRAPH_GID, or pass uid= and gid= in Python"
FOPS_BEFORE_YIELD = 64
SECONDS_BEFORE_YIELD = 500e-6


def down_reasons(graph: Graph) -> str:
    """List the nodes that are down, with their reasons, or return ""."""
    down = [node for node in graph.nodes if node.state is State.DOWN and _has_own_reason(node)]
    return "; ".join(f"{node.name}: {node.down_reason or 'down'}" for node in down)


def _ways_to_continue(graph: Graph) -> tuple[Remedy, ...]:
    """Return the remedies for the pairs that are down although one replica is online."""
    problems = [problem for node in graph.nodes if node.state is State.DOWN for problem in diagnose(node)]
    return tuple(remedy for problem in problems if problem.code in PAIR_REFUSALS for remedy in problem.remedies)


def _has_own_reason(node: Translator) -> bool:
    """Return whether a down node's reason says more than that its children are down.

    If some child is up, the node explains why that is not enough, for example because that replica may be stale.
    """
    states = {below.state for below in node.below}
    return State.DOWN not in states or State.UP in states


@define(eq=False)
class Caller:
    """One client of a graph. Bricks release all locks and fds of a client together.

    A local brick replies without yielding to the event loop, so `wind` yields after 64 fops or 500 us to keep other
    tasks from starving.
    """

    graph: Graph
    umask: int
    label: str = ""
    """If set, errors name paths as `label:path`."""
    is_application: bool = True
    front: Front = field(init=False)
    top: Translator = field(init=False)
    """The target of all fops."""
    client: str = field(init=False)
    call: Call = field(init=False)
    has_remote: bool = field(init=False)
    """Some fops go to another process, and so have latency."""
    all_remote: bool = field(init=False)
    """All fops go to other processes, so other tasks run during each of them."""
    files: dict[Fd, ref[Any]] = field(init=False, factory=dict)
    """The open files. `forget` is called when one is garbage-collected."""
    leaked: deque[tuple[Call, Fd, StrPath]] = field(init=False, factory=deque)
    """The fds of files that were collected while open, each with the call that owns its locks, and its path."""
    finalize: Callable[[Callable[[], Awaitable[None]], bool], None] | None = field(init=False, default=None)
    """The `OtherLoop.finalize` of a blocking volume. Without it, a leaked fd is released by the next open."""
    locking: set[Fd] = field(init=False, factory=set)
    """The open files on which a lock has been requested."""
    running_changes: RunningChanges = field(init=False, factory=RunningChanges)
    """The changes to any object while there are such files, since a lock may guard other objects."""
    _unfinished: dict[ReplyFuture[Any], set[Gfid]] = field(init=False, factory=dict)
    """The changes, unlocks and flushes that cancelled callers have left running, each with its objects."""
    durable_paths: set[tuple[Gfid, bytes, Gfid]] = field(init=False, factory=set)
    """The paths between two directories that `put` has synced, as (start, path, end)."""
    failed_syncs: dict[Gfid, OSError] = field(init=False, factory=dict)
    """The errors of directories that `put` has synced. They are reported once, and may concern any other change."""
    operations: int = field(init=False, default=0)
    """The number of fops up to the last yield, which commands show as progress."""
    _fops: int = field(init=False, default=0)
    _yield_at: float = field(init=False, default=0.0)
    _now: Callable[[], float] = field(init=False)
    checkpoint: Callable[[], Awaitable[None]] = field(init=False)
    """Yields to other tasks. It is chosen once, because anyio would detect the event loop on every call."""
    _ended: str = field(init=False, default="")
    _thread: int = field(init=False, factory=get_ident)
    """The thread of the event loop."""

    def __attrs_post_init__(self) -> None:
        random = self.graph.seams.random
        self._now = monotonic_here(self.graph.seams.clock)
        self.checkpoint = anyio.lowlevel.checkpoint if running_loop() is None else partial(asyncio.sleep, 0)
        self.front = Front(self.graph, self.is_application)
        self.top = self.front.node
        self.inspect_graph()
        self.client = f"volume-{random.getrandbits(64):016x}"
        self.call = Call(*self.graph.options.credentials(), os.getpid(), self.new_owner(), self.client)
        self.call.attributes = False  # no method here needs pre-op or post-op attributes

    def inspect_graph(self) -> None:
        """Set the hints that depend on the nodes."""
        self.has_remote = any(node.remote for node in self.graph.nodes)
        self.all_remote = all(node.remote or node.below for node in self.graph.nodes)

    def named(self, path: StrPath) -> str | bytes:
        """Return a path as errors should name it."""
        return f"{self.label}:{host.fsdecode(path)}" if self.label else host.fspath(path)

    def explained(self, error: OSError, is_unchanged: bool = False) -> OSError:
        """Add the cause and a hint to an error, and return it.

        ENOTCONN gets the nodes that are down, `ReplicasDiffer` the command that lists the conflict, and EROFS the
        process that has the whole volume open. The error's own remedies get the name of this volume's spec.
        Outside a `volume_call`, `is_unchanged` is the verdict for `nothing_changed`.
        """
        with_errno(error)
        if current_attempt.get() is None:
            self.front.judge(error, is_unchanged)
        if remedies := remedies_of(error):
            with_remedies(error, remedies, self.spec)
        if error.errno == errno.ENOTCONN and self._ended:
            error.strerror = self._ended  # another thread may have closed the volume in mid-call
        if detail_of(error) != "":
            return error
        if isinstance(error, ReplicasDiffer):
            with_detail(error, f"{error.why}: {self.spec.command('heal', '--info')}")
            error.filename = error.subject  # state the reason only once
        elif error.errno == errno.EROFS and (attached := find(self.top, Attached)) is not None:
            with_detail(error, attached.why_read_only)
        elif error.errno == errno.ENOTCONN:
            with_detail(error, down_reasons(self.graph))
            if not remedies and (remedies := _ways_to_continue(self.graph)):
                with_remedies(error, remedies, self.spec)
        elif error.errno in (errno.EACCES, errno.EPERM) and not host.HAS_UIDS and self.call.uid == host.NOBODY:
            with_detail(error, ACTS_AS_NOBODY)
        return error

    @property
    def spec(self) -> SpecWords:
        return spec_words(self.graph, self.label)

    @property
    def volume_name(self) -> str:
        """The label, else the spec's file name, else the name of the top volume."""
        return self.label or spec_file(self.graph) or self.top.name

    def new_owner(self) -> bytes:
        """Return a new random lock owner."""
        return self.graph.seams.random.getrandbits(64).to_bytes(8, "big")

    def making(self, xdata: Xdata = frozendict()) -> Call:
        """Return a call with a new `gfid-req`, for one fop that creates an object."""
        return self.call.with_xdata({**fresh_gfid_xdata(self.graph.seams.new_gfid()), **xdata})

    def adopting(self) -> Call:
        """Return a call with a new `gfid-req`, for a lookup that may find an object without a gfid."""
        return self.call.with_xdata({"gfid-req": self.graph.seams.new_gfid()})

    async def wind[**P, R](self, fop: Callable[P, Awaitable[R]], *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a fop of the top node and return its reply."""
        if self.yield_due():
            await self.yield_now()
        return await fop(*args, **kwargs)

    def changing[**P, R](self, fop: Callable[Concatenate[Any, P], Awaitable[R]]) -> Callable[P, Awaitable[R]]:
        """Return the function to call for a change by path: `changing(Translator.mkdir)`."""
        return self.guarded(self.front.changing(fop.__name__, current_attempt.get() or Attempt()))

    def guarded[**P, R](self, fop: Callable[P, Awaitable[R]]) -> Callable[P, Awaitable[R]]:
        """Make a change that a lock may guard run as a task that the unlock waits for.

        Translators finish a cancelled change in the background, so only its reply shows when it has ended.
        """
        return partial(self._run_guarded, fop) if self.locking or self._unfinished else fop

    async def _run_guarded[R](self, fop: Callable[..., Awaitable[R]], /, *args: Any, **kwargs: Any) -> R:
        _, gfids = scope_of(args)
        await self.wait_for_unfinished(gfids)
        with self.front.scope():
            reply = started(fop(*args, **kwargs), self.graph.tasks)
            self.running_changes.track(reply, (self.call,))
            try:
                return await reply
            finally:
                self.leave_unfinished(reply, gfids)

    def leave_unfinished(self, work: Awaitable[Any], gfids: set[Gfid]) -> None:
        """Let work continue without its cancelled caller, ahead of all later changes and locks of these objects."""
        if isinstance(work, ReplyFuture) and not work.settled:
            self._unfinished[work] = gfids
            work.when_settled(partial(self._unfinished.__delitem__, work))

    async def wait_for_unfinished(self, gfids: set[Gfid]) -> None:
        await all_settled([work for work, objects in self._unfinished.items() if objects & gfids])

    def yield_due(self) -> bool:
        """Count one fop. Return True if the caller must first await `yield_now`, which may also reject the call."""
        self._fops += 1
        if self._fops >= FOPS_BEFORE_YIELD or get_ident() != self._thread:
            return True
        if self.has_remote and self.front.stalls.must_wait():
            return True
        return not self.all_remote and self._now() > self._yield_at

    def require_own_loop(self) -> None:
        """Raise ENOTCONN if the volume has ended, and EDEADLK in another thread."""
        if self._ended:
            raise OSError(errno.ENOTCONN, self._ended)
        if get_ident() != self._thread:  # the reply would wake a task on the wrong loop, or none
            raise OSError(errno.EDEADLK, OTHER_LOOP)

    async def yield_now(self) -> None:
        self.require_own_loop()
        await self.checkpoint()
        if self.has_remote:
            await self.front.stalls.wait()
        if self.graph.top.state is State.DOWN:
            await self.check_for_disks()
        self.operations += self._fops
        self._fops, self._yield_at = 0, self._now() + SECONDS_BEFORE_YIELD

    async def check_for_disks(self) -> None:
        """Check for disks that have come back, and start using them."""
        down = find_all((node for node in self.graph.nodes if node.state is not State.UP), LocalDisk)
        if down:
            async with anyio.create_task_group() as checks:
                for disk in down.values():
                    checks.start_soon(disk.check_now)

    def end(self, why: str) -> None:
        """Make every later fop fail with ENOTCONN and this message."""
        self._ended = why
        # force a yield: only `yield_now` checks `_ended`, which keeps the fast path free
        self._fops = FOPS_BEFORE_YIELD

    async def wind_open[**P, R](self, fd: Fd, fop: Callable[P, Awaitable[R]], *args: P.args, **kwargs: P.kwargs) -> R:
        """Wind a fop that opens `fd`. If it fails, or the caller is cancelled, nothing stays open.

        A cancelled fop runs to completion before the fd is released. Otherwise a brick could open the file after the
        release and leak it.
        """
        if self.leaked:
            self.release_leaked()
        if self.yield_due():
            await self.yield_now()
        answer = fop(*args, **kwargs)
        if isinstance(answer, ReadyReply):
            value: R = answer.value
            return value
        with self.front.scope():
            reply = started(answer, self.graph.tasks)
            try:
                return await reply
            except BaseException:
                if isinstance(reply, ReplyFuture):
                    reply.when_settled(lambda: self.top.release(fd))
                else:
                    self.top.release(fd)
                raise

    def forget(self, call: Call, fd: Fd, name: StrPath, _: ref[Any]) -> None:
        """Queue the fd of a garbage-collected file for release by the volume. This may run in any thread."""
        if self.files.pop(fd, None) is not None:
            self.leaked.append((call, fd, name))
            if self.finalize is not None:
                self.finalize(self.release_leaked, _is_writable(fd))
            warnings.warn(f"unclosed <open File {name!r}>", ResourceWarning, stacklevel=1)

    def changes_ended(self) -> Awaitable[None]:
        """Wait for the `running_changes`, including those whose callers were cancelled."""
        ended: ReplyFuture[None] = ReplyFuture()
        self.running_changes.after_client(self.client, partial(ended.resolve, None))
        return ended

    def release_leaked(self) -> Awaitable[None]:
        """Start to release each leaked fd, after a flush that completes its writes and drops its locks."""
        releases = []
        while self.leaked:
            releases.append(self.graph.tasks.start(self._flush_and_release(*self.leaked.popleft())))
        return all_settled(releases)

    async def _flush_and_release(self, call: Call, fd: Fd, name: StrPath) -> None:
        must_flush = _is_writable(fd) or fd in self.locking  # a needless flush could wait for the quorum
        self.locking.discard(fd)
        try:
            await self.changes_ended()
            if must_flush:
                await self.top.flush(call, fd)
        except OSError as error:
            level = logging.WARNING if _is_writable(fd) else logging.DEBUG
            log.log(level, "flush of an unclosed file failed: %s", at_path(error, self.named(name)))
        finally:
            self.top.release(fd)

    def open_files(self) -> list[Any]:
        return [file for each in list(self.files.values()) if (file := each()) is not None]

    def close(self) -> None:
        """Release every open file and lock, without flushing."""
        self.front.close()
        for file in self.open_files():
            file.drop()
        while self.leaked:
            self.graph.front.release(self.leaked.popleft()[1])
        self.running_changes.after_client(self.client, lambda: self.graph.front.disconnect(self.client))


def _is_writable(fd: Fd) -> bool:
    return bool(fd.flags & (os.O_WRONLY | os.O_RDWR))


def is_mode(mode: int) -> bool:
    """Return whether a mode fits a 32-bit int. `os` raises OverflowError otherwise."""
    return -(1 << 31) <= mode < 1 << 31
