"""The entry of an application's calls: whether a call is held, and whether it may be repeated.

`Volume` and the mount each send their fops to a `Front`, also in a process that is attached to another's bricks.

- Calls wait for a quorum here, where they hold no lock and have sent nothing. Inside the graph every fop fails
  immediately, so no translator, server, healer, status query or reload ever waits.
- All calls of a client share one deadline per outage. An operation of several fops therefore waits only once.
- A change counts as made, unless all its steps had to pass a node that shows the opposite (`_sole_destination`). Its
  error is no evidence, because any translator may have taken several steps before it failed.
- A change that was not made is repeated after the outage. If it fails for good, `nothing_changed` is true.
"""

import errno
import os
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from functools import cache, partial, wraps
from typing import Any, Self, cast
from weakref import ref

import anyio

from volgraph.graph import (
    FOPS,
    Call,
    Fd,
    Flock,
    FopKind,
    Graph,
    LockCommand,
    LockType,
    ReplyFuture,
    StallGuard,
    State,
    Translator,
    fail,
    host,
    is_outcome_unknown,
)
from volgraph.graph.admin import Attached, find
from volgraph.graph.attempt import Attempt, QuorumSource, current_attempt
from volgraph.graph.features import Features, Resolver, decline_lost_fast_paths, overrides
from volgraph.graph.logs import get_logger
from volgraph.graph.plugins.class_checks import is_plugin, signature_of
from volgraph.graph.runtime.running import CHANGING_FOPS

from ..errors import TRIES_MAX, at_path

log = get_logger("afr")


POLL_SECONDS = 0.5
"""How often an outage is checked besides at events. The end of a fence need not cause one."""


# --- the verdict on a failed call -------------------------------------------------------------------------------------


def nothing_changed(error: BaseException) -> bool:
    """Return True if the call that raised `error` can simply be repeated: no step of it has taken effect, or still can.

    This applies to the reads and changes of volumes and unbuffered files, in both APIs. False means that the outcome
    is unknown. That is also the result for `flush`, `fsync` and `close`, for buffered files, for fsspec, and for any
    other exception, such as a timeout.
    """
    return vars(error).get("_nothing_changed") is True


def has_verdict(error: OSError) -> bool:
    """Return whether a call of a volume has raised this error."""
    return "_nothing_changed" in vars(error)


def note_possible_change(error: OSError) -> None:
    """Make `nothing_changed` false. This is final, because several calls may raise the same error object."""
    vars(error)["_nothing_changed"] = False


def note_refusal(error: OSError) -> OSError:
    """Make `nothing_changed` true, unless the error has another verdict. Return the error."""
    vars(error).setdefault("_nothing_changed", True)
    return error


def override_verdict(error: OSError, is_unchanged: bool) -> None:
    """Replace the verdict of a step by that of the whole call. No other call may share the error object."""
    vars(error)["_nothing_changed"] = is_unchanged


def volume_call[Method: Callable[..., Coroutine[Any, Any, Any]]](method: Method, paths: int = 0) -> Method:
    """Decorate a method of a volume, so that its errors have a verdict for `nothing_changed`.

    Each of its changes must go through `Caller.changing`, or follow `forbid_repeat`. Only the outermost method gives
    the verdict, so one that combines a change with other calls needs this decorator too.

    If its first arguments are `paths`, errors name them, and the method is retried after ESTALE: another client has
    removed the object between path resolution and the fop. It is not if that fop may have been applied.
    """
    signature = cache(lambda: signature_of(method))  # computed on the first error

    @wraps(method)
    async def run(*args: Any, **kwargs: Any) -> Any:
        attempt, tries = None, 1
        if current_attempt.get() is None:
            current_attempt.set(attempt := Attempt())
            if blocks := _blocks.get():
                attempt.lock_blocks = [each for each in blocks if each.is_open]
        try:
            while True:
                try:
                    return await method(*args, **kwargs)
                except OSError as error:
                    was_refused = error.errno == errno.ESTALE and not is_outcome_unknown(error)
                    if not paths or not was_refused or tries == TRIES_MAX:
                        caller = args[0]._caller
                        if paths:
                            _, *given = signature().bind(*args, **kwargs).arguments.values()
                            at_path(caller.explained(error), *map(caller.named, given[:paths]))
                        if attempt is not None:
                            caller.front.judge(error, not attempt.changes and current_attempt.get() is attempt)
                        raise
                tries += 1
        finally:
            if attempt and current_attempt.get() is attempt:  # the garbage collector closes a coroutine in any context
                current_attempt.set(None)

    return cast(Method, run)


def path_call[Method: Callable[..., Coroutine[Any, Any, Any]]](method: Method) -> Method:
    return volume_call(method, paths=1)


def two_path_call[Method: Callable[..., Coroutine[Any, Any, Any]]](method: Method) -> Method:
    return volume_call(method, paths=2)


# --- the evidence -----------------------------------------------------------------------------------------------------


def _only_reads(name: str, args: Sequence[Any]) -> bool:
    if name == "open":
        return not args[2] & os.O_TRUNC
    if name in ("readdir", "readdirp"):
        return not args[3]  # a later offset is valid on one replica only
    return FOPS[name] is FopKind.READ or name in ("opendir", "statfs")


def _sole_destination(node: Translator, fop: str) -> Translator | None:
    """Return the mirror, pool or leaf that every step of a fop must pass before it has any effect, if there is one."""
    steps = {fop}
    while True:
        # As with features, a class that makes the declaration vouches for its fops, but not for those of a subclass.
        known = next(cls for cls in type(node).__mro__ if _vouches(cls))
        if overrides(known, Translator, steps):
            if getattr(node, "defers_changes", False):
                return None
            steps |= CHANGING_FOPS - {"open"}  # it may send any of them
        hooks = ["around"] if fop in CHANGING_FOPS else []  # of `ChangeHook`
        if overrides(type(node), known, [*steps, *hooks]):
            return None
        if len(node.below) != 1 or (isinstance(node, QuorumSource) and node.tracks_attempts):
            return node
        (node,) = node.below


def _vouches(cls: type) -> bool:
    """Return whether a class states whether it keeps changes. A built-in translator that is silent keeps none."""
    return "defers_changes" in vars(cls) or (issubclass(cls, Translator) and not is_plugin(cls.__module__))


# --- lock blocks ------------------------------------------------------------------------------------------------------


class LockBlock:
    """The `with` block of an fcntl lock. Its changes, and those of the tasks started in it, need that lock.

    Nodes report a lost lock by failing its fd. So the fd is tried before a change, if any node has changed its state.
    """

    def __init__(self, front: Front, call: Call, fd: Fd, flock: Flock) -> None:
        """Create this before the lock is requested."""
        self.front, self._query = front, (call, fd, LockCommand.GET, flock)
        self.is_open = True
        """Once this is false, only the calls that have begun still need the lock."""
        self.is_lost = False
        """A call on the fd has failed with EBADFD."""
        self._state_change = front.graph.upcoming_change()

    def enter(self) -> None:
        """Make the current task or thread part of the block, until that is no longer open."""
        _blocks.set((*(each for each in _blocks.get() if each.is_open), self))

    async def require_held(self) -> None:
        """Raise EBADFD if the lock is known to be lost, and ENOTCONN if its replicas cannot be reached."""
        if self._state_change.settled and not self.is_lost:
            state_change = self.front.graph.upcoming_change()
            try:
                await self.front.graph.front.lk(*self._query)
                self._state_change = state_change
            except OSError as error:
                if error.errno == errno.ENOTCONN:
                    raise
                self.is_lost |= error.errno == host.EBADFD  # after other errors, the block may have removed the file
        if self.is_lost:
            raise OSError(host.EBADFD, "The lock of the enclosing `with` block was lost")


_blocks: ContextVar[tuple[LockBlock, ...]] = ContextVar("volgraph.lock_blocks", default=())


# --- waiting for a quorum ---------------------------------------------------------------------------------------------


class WaitScope:
    """Ends the waits of the calls made within it, and of the tasks started there, without cancelling any fop.

    An exception that leaves the scope cancels it.
    """

    def __init__(self) -> None:
        self.is_cancelled = False
        self.waiters: list[ReplyFuture[None]] = []

    def cancel(self) -> None:
        self.is_cancelled = True
        for waiter in self.waiters:
            waiter.resolve(None)

    def __enter__(self) -> Self:
        self._outer = _scope.get()
        _scope.set(self)
        return self

    def __exit__(self, kind: type[BaseException] | None, *ignored: object) -> None:
        if kind is not None and kind is not GeneratorExit:
            self.cancel()
        if _scope.get() is self:  # the garbage collector closes a coroutine in any context
            _scope.set(self._outer)


_scope: ContextVar[WaitScope | None] = ContextVar("volgraph.wait_scope", default=None)
_NO_SCOPE = nullcontext()


def without_waiting() -> WaitScope:
    """Return a context in which calls fail immediately below quorum."""
    scope = WaitScope()
    scope.cancel()
    return scope


def _missing_mirrors(node: Translator, awaited: Collection[str], is_cut_off: bool = False) -> Iterator[QuorumSource]:
    """Yield the mirrors with the option that the volume lacks. A mirror with a quorum needs none below it.

    One that is already `awaited` counts until the nodes above it are ready too: a cipher first checks its key.
    """
    is_quorate = isinstance(node, QuorumSource) and node.has_quorum
    if is_quorate and not is_cut_off:
        return
    if isinstance(node, QuorumSource) and node.quorum_wait_seconds and (not is_quorate or node.name in awaited):
        yield node
    for child in node.below:
        yield from _missing_mirrors(child, awaited, is_cut_off or node.state is not State.UP or not node.settled)


# --- the front --------------------------------------------------------------------------------------------------------


class _WaitingNode(Translator):
    """Stands for `Graph.front`, with the same fast paths. It is not a node of the graph."""

    def _current_features(self) -> Features:
        return self.children[0]._current_features()

    def _resolver(self) -> Resolver | None:
        return self.children[0]._resolver()  # not kept here, because a profile replaces it


class Front:
    """The entry of one client of a graph. `is_application` is false for a translator's own calls, which never wait."""

    def __init__(self, graph: Graph, is_application: bool = True) -> None:
        self.graph, self._now = graph, graph.seams.clock.monotonic
        self.node = graph.front
        """The target of the client's fops. Without `quorum-wait` or a remote node, they are those of `Graph.front`."""
        self.stalls = StallGuard(graph.front)
        self.reports_refusals = is_application
        """False if the calls are steps of larger operations, for which `nothing_changed` would be wrong."""
        self.follow: Callable[[str, Sequence[Any], Awaitable[Any]], Awaitable[Any]] | None = None
        """Gets the name, arguments and reply of each fop while the graph has a remote node. Returns the reply."""
        self.has_changed = False
        """Whether `changing` has been called."""
        self._deadlines: dict[str, float] = {}
        """When calls stop waiting for each missing mirror. The keys are names, because a reload replaces the nodes."""
        self._waiters: dict[ReplyFuture[None], None] = {}
        self._is_application, self._is_closed, self._is_watching = is_application, False, False
        self._find_mirrors()
        if self.waits or self._has_remote or graph.is_reloadable:
            self.node = _WaitingNode(graph.front.name, [graph.front])
            self.node._graph = graph
            self._bind()
            weak = ref(self)

            def rebind(*ignored: object) -> None:
                if alive := weak():
                    alive._bind()

            graph.each_generation(rebind)
            if find(graph.top, Attached):  # its nodes outlast the owner's reload
                graph.change_listeners.append(rebind)
        if self.waits and graph.top.state is State.UP:  # a pool was opened without one of its mirrors
            self._deadlines = {each.name: self._now() for each in _missing_mirrors(graph.top, ())}
            self._start_watching()

    def _find_mirrors(self) -> None:
        sources = [node for node in self.graph.nodes if isinstance(node, QuorumSource)]
        self._mirrors = [node for node in sources if node.quorum_wait_seconds and self._is_application]
        self.waits = bool(self._mirrors)
        self._has_evidence = any(node.tracks_attempts for node in sources)
        self._has_remote = self._is_application and any(node.remote for node in self.graph.nodes)

    def _bind(self) -> None:
        self._find_mirrors()
        target = self.graph.front
        self.node.name = target.name
        for name in FOPS:
            if self.waits:
                vars(self.node)[name] = partial(self._call, name, None)
            else:
                vars(self.node)[name] = partial(self._send, name) if self._has_remote else getattr(target, name)

    # --- sending ------------------------------------------------------------------------------------------------------

    def _send(self, name: str, /, *args: Any, **kwargs: Any) -> Awaitable[Any]:
        reply: Awaitable[Any] = getattr(self.graph.front, name)(*args, **kwargs)
        return self.follow(name, args, reply) if self._has_remote and self.follow is not None else reply

    def changing(self, name: str, attempt: Attempt) -> Callable[..., Awaitable[Any]]:
        """Return the function to call for a changing fop. It counts in `attempt` from now on, until it is refused."""
        attempt.changes += 1
        self.has_changed = True
        if self._has_evidence or self.waits or attempt.lock_blocks or self.graph.top.state is State.DOWN:
            return partial(self._call, name, attempt)
        fop: Callable[..., Awaitable[Any]] = getattr(self.node, name)
        return fop

    async def require_locks(self, attempt: Attempt | None) -> None:
        """Raise EBADFD if a call began in the block of a lock that this client has lost."""
        for block in attempt.lock_blocks if attempt else ():
            if block.front is self:
                await block.require_held()

    def judge(self, error: OSError, is_unchanged: bool) -> None:
        """Give the error of an outermost call its verdict."""
        (note_refusal if is_unchanged and self.reports_refusals else note_possible_change)(error)

    async def _call(self, name: str, whole: Attempt | None, /, *args: Any, **kwargs: Any) -> Any:
        """Send a fop once there is a quorum, and again if an outage interrupts it before it has changed anything."""
        graph, outer = self.graph, current_attempt.get()
        is_unlock = name == "lk" and args[3].type == LockType.UNLOCK
        deadline = self._deadline() if self.waits and not is_unlock else None
        while True:
            attempt = None
            try:
                if deadline is not None:
                    await self._hold(name, args, deadline)
                if whole is not None and whole.lock_blocks:
                    await self.require_locks(whole)
                nodes, recovery = graph.nodes, graph.upcoming_change() if graph.top.state is State.DOWN else None
                current_attempt.set(attempt := Attempt())
                return await self._send(name, *args, **kwargs)
            except OSError as error:
                if attempt is not None and not _only_reads(name, args):
                    is_recorded = nodes is graph.nodes and current_attempt.get() is attempt
                    if not (is_recorded and self._was_refused(name, attempt, recovery)):
                        raise
                if error.errno == errno.ENOTCONN and (deadline := await self._prepare_repeat(name, args, deadline)):
                    continue
                if whole is not None:
                    whole.changes -= 1
                raise
            finally:
                if attempt and current_attempt.get() is attempt:  # as in `volume_call`
                    current_attempt.set(outer)

    def _was_refused(self, name: str, attempt: Attempt, recovery: ReplyFuture[None] | None) -> bool:
        """Return whether a failed fop has had no effect. Being down is not enough: a pool still writes to open fds.

        If the graph was down when the fop began, `recovery` is its next change of state.
        """
        if attempt.changes or FOPS[name] in (FopKind.LOCK, FopKind.LIST):
            return False
        node = _sole_destination(self.graph.top, name)
        if isinstance(node, QuorumSource):
            return node.tracks_attempts
        stayed_down = recovery is not None and not recovery.settled
        return stayed_down and node is not None and node.remote and not node.below and node.state is State.DOWN

    async def _hold(self, name: str, args: Sequence[Any], deadline: float) -> None:
        if not await self._wait(deadline) and name != "flush":  # that must still release its caller's locks
            raise fail(errno.ENOTCONN, "the wait for a quorum was cancelled")
        if name in ("create", "mknod"):
            decline_lost_fast_paths(self.graph.front, args[0])

    async def _prepare_repeat(self, name: str, args: Sequence[Any], deadline: float | None) -> float | None:
        """Return until when a refused fop waits to be sent again, or None if it fails."""
        if (current := self._deadline()) is None:
            return None
        deadline = deadline or current  # a second outage does not prolong the call
        if deadline <= self._now():
            return None
        if name in ("open", "opendir", "create") and not await self._release(args[-1], deadline):
            return None
        return deadline

    async def _release(self, fd: Fd, deadline: float) -> bool:
        """Release the fd of a failed open. Return False if a late release could still undo the next attempt."""
        self.graph.front.release(fd)
        with anyio.move_on_after(deadline - self._now()):
            for node in reversed(self.graph.nodes):
                if isinstance(node, QuorumSource):
                    await node.cleanup_done()
            return True
        return False

    # --- outages ------------------------------------------------------------------------------------------------------

    def scope(self) -> AbstractContextManager[object]:
        """Return the context in which to start and await a task that would outlive a cancelled caller.

        Without it, the task would send its fops when the quorum returns.
        """
        return WaitScope() if self.waits and _scope.get() is None else _NO_SCOPE

    def give_up(self) -> None:
        """Stop waiting for the current outage."""
        self._deadlines = dict.fromkeys(self._deadlines, self._now())
        self._wake()

    def close(self) -> None:
        """Fail the waiting calls, and let no other wait."""
        self._is_closed = True
        self._wake()

    def _deadline(self) -> float | None:
        """Return until when the current call waits, or None if it does not. The first call of an outage sets that."""
        if not self._deadlines and all(mirror.has_quorum for mirror in self._mirrors):
            return None
        scope, now = _scope.get(), self._now()
        if self._is_closed or self.graph.tasks.closing or (scope is not None and scope.is_cancelled):
            return None
        for mirror in self._refresh():
            if mirror.name not in self._deadlines:
                self._deadlines[mirror.name] = now + mirror.quorum_wait_seconds
                log.warning("%s: no quorum; calls wait for up to %g s", mirror.name, mirror.quorum_wait_seconds)
                self._start_watching()
        return max((each for each in self._deadlines.values() if each > now), default=None)

    async def _wait(self, deadline: float) -> bool:
        """Wait for the end of the outage or for the deadline. Return False if the wait was cancelled."""
        scope = _scope.get() or WaitScope()
        while (current := self._deadline()) is not None and deadline > self._now():
            waiter = ReplyFuture[None]()
            self._waiters[waiter] = None
            scope.waiters.append(waiter)
            self.graph.waiting_calls += 1
            try:
                with anyio.move_on_after(max(min(current, deadline) - self._now(), 0.001)):
                    await waiter
            finally:
                self.graph.waiting_calls -= 1
                del self._waiters[waiter]
                scope.waiters.remove(waiter)
        return not (scope.is_cancelled or self._is_closed or self.graph.tasks.closing)

    def _refresh(self) -> list[QuorumSource]:
        """End the outages that are over, and return the missing mirrors. During a reload, states mean nothing."""
        if self.graph.reloading is not None:
            return []
        missing = list(_missing_mirrors(self.graph.top, self._deadlines))
        for name in sorted(self._deadlines.keys() - {mirror.name for mirror in missing}):
            del self._deadlines[name]
            log.warning("%s: calls resume", name)
            self._wake()
        return missing

    def _start_watching(self) -> None:
        if self._deadlines and not self._is_watching:
            self._is_watching = True
            self.graph.tasks.start_daemon(self._watch())

    async def _watch(self) -> None:
        try:
            self._refresh()
            while self._deadlines and not self._is_closed:
                with anyio.move_on_after(POLL_SECONDS):
                    await self.graph.next_change()
                self._refresh()
        finally:
            self._is_watching = False
            self._wake()

    def _wake(self) -> None:
        for waiter in self._waiters:
            waiter.resolve(None)
