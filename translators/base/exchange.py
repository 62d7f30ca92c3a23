"""Replacing a node while its callers have files open and locked.

An `Exchange` forwards fops to its child, and records what a replacement must restore. protocol/spec-watch is one, and
starts the new child beside the old one. A `Gate` is one that stands outside the graph, for a reload, which stops the
old nodes first. Both take the same steps:

    hold, flush_files, close_files, open_files, switch_to, lock_again, resume

A reload also calls `save_listings`, because a directory offset means nothing to the next child, and copies the files
that have been unlinked, because no next child can open them.
"""

import errno
import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from types import CoroutineType
from typing import Any, ClassVar, Concatenate, NamedTuple

import anyio
import attrs

from volgraph.graph import (
    FOPS,
    Call,
    Entries,
    Entry,
    Fd,
    Flock,
    Loc,
    LockCommand,
    Locked,
    LockType,
    ObjectsChanged,
    ReadyReply,
    ReplyFuture,
    State,
    Translator,
    children_first,
    fail,
    host,
)
from volgraph.graph.attempt import forbid_repeat
from volgraph.graph.errors import errno_of
from volgraph.graph.features import (
    LISTING_BYTES,
    Features,
    HintedLoc,
    PathQuery,
    Resolved,
    decline_lost_fast_paths,
    features_of,
    lookup_components,
    refuse_unchecked_condition,
    resolve,
    unresolved,
)
from volgraph.graph.helpers import change_reporter, subscribe_changes
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.xdata import WITHDRAW_KEY

from ..storage.fd_locks import FdLocks

log = get_logger()


OPENING = frozenset(("open", "create", "opendir"))
LISTING = frozenset(("readdir", "readdirp"))
FLUSHING = frozenset(("flush", "fsync", "fsyncdir"))
ONE_TIME_FLAGS = os.O_CREAT | os.O_EXCL | os.O_TRUNC
"""Open flags that must not take effect again when a file is reopened."""
DRAIN_SECONDS = 10.0
"""How long `hold` waits for the calls in flight."""
REWIND_SECONDS = 1.0
"""How long `save_listings` spends on entries that were already returned, which only a seekdir needs."""
ENTRY_BYTES = 256
"""The space that an entry of a saved listing takes in a page, without its name. It suffices for the wire format."""
POLL_SECONDS = 0.002
LOCKING_SECONDS = 3.0
"""How long a server may take to notice that the old connection has ended and release its locks."""
TRACKED_MIN = 64
"""Finished coroutines are dropped in batches of at least this size."""


def _own_call() -> Call:
    """Return the caller that flushes and reopens fds. Permissions were checked at the first open."""
    return Call(pid=-1)


@attrs.define(eq=False)
class SavedListing:
    """The entries after offset `start`, as an earlier child listed them. They have no attributes, which would age."""

    start: int = 0
    entries: list[Entry] = attrs.Factory(list)
    error: int = 0
    """The errno with which the listing broke off, if any."""
    _has_ended: bool = False
    _next_index: dict[int, int] = attrs.Factory(dict)

    def add(self, page: Entries) -> None:
        for each in page.entries:
            self.entries.append(Entry(each.name, each.offset, each.kind, each.gfid))
            self._next_index[each.offset] = len(self.entries)
        self._has_ended = page.end or not page.entries

    async def read(self, node: Translator, call: Call, fd: Fd, deadline: float) -> bool:
        """Fetch the remaining entries. Return False if the deadline has passed first."""
        while not self._has_ended and node.seams.clock.monotonic() < deadline:
            offset = self.entries[-1].offset if self.entries else self.start
            try:
                self.add(await node.readdir(call.with_xdata(None), fd, LISTING_BYTES, offset))
            except OSError as error:
                self.error, self._has_ended = errno_of(error), True
            await anyio.lowlevel.checkpoint()
        return self._has_ended

    def ends_with(self, rest: SavedListing) -> bool:
        index = self._next_index.get(rest.start)
        ours, theirs = ([(each.name, each.offset) for each in part] for part in (self.entries[index:], rest.entries))
        return index is not None and ours == theirs and self.error == rest.error

    def page(self, size: int, offset: int) -> Entries:
        index = 0 if offset == self.start else self._next_index.get(offset)
        if index is None:
            raise fail(errno.ENOTCONN, "the volume was reconfigured during the listing")
        if index == len(self.entries) and self.error:
            raise fail(self.error)
        page = list[Entry]()
        for entry in self.entries[index : index + 1 + size // ENTRY_BYTES]:
            size -= ENTRY_BYTES + len(entry.name)
            if page and size < 0:
                break
            page.append(attrs.evolve(entry))
        return Entries(page, index + len(page) == len(self.entries) and not self.error)


class _LastPage(NamedTuple):
    """A readdir call and its reply."""

    call: Call
    offset: int
    page: Entries


@attrs.define(eq=False, repr=False, on_setattr=attrs.setters.NO_OP)
class Exchange(Translator):
    """Forwards every fop to the current child, and tracks the calls in flight, the open fds and the fcntl locks."""

    exchanges_child: ClassVar[bool] = True

    _no_calls: ReplyFuture[None] | None = attrs.field(init=False, default=None)
    """Set from `hold` to `resume`. Every call waits for it."""
    _postponed: list[Callable[[], None]] | None = attrs.field(init=False, default=None)
    """The releases and disconnects that arrived while the child is being replaced. `resume` runs them."""
    _epoch: int = attrs.field(init=False, default=0)
    """The number of times that the fds were closed below. A lock granted in an earlier epoch is void."""
    _futures: int = attrs.field(init=False, default=0)
    _coroutines: list[CoroutineType[Any, Any, Any]] = attrs.field(init=False, factory=list)
    """The calls in flight: a count of the futures, and the coroutines, including some that have finished."""
    _prune_at: int = attrs.field(init=False, default=TRACKED_MIN)
    _fds: dict[Fd, tuple[int, int]] = attrs.field(init=False, factory=dict)
    """Open files and directories, with their flags and the pid that opened them."""
    _lost: dict[Fd, int] = attrs.field(init=False, factory=dict)
    """The fds that are not open on the child, with the errno that their callers get. ENOTCONN is retried on use."""
    _reopening: anyio.Lock = attrs.field(init=False, factory=anyio.Lock)
    _listings: dict[Fd, _LastPage] = attrs.field(init=False, factory=dict)
    """Each fd's last readdir. The caller may continue after any entry of that page."""
    _saved: dict[Fd, SavedListing] = attrs.field(init=False, factory=dict)
    """The directory fds whose offsets are those of an earlier child. They are served from here until they rewind."""
    _write_errors: dict[Fd, OSError] = attrs.field(init=False, factory=dict)
    """The errors of `flush_files`. The application gets each at its next flush or fsync."""
    _locks: FdLocks = attrs.field(init=False, factory=FdLocks)
    _lockers: set[str] = attrs.field(init=False, factory=set)
    """The clients that may hold or wait for a lock."""

    # --- calls -------------------------------------------------------------------------------------------------------

    def relay[**P, R](
        self, fop: Callable[Concatenate[Any, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[R]:
        return self._forward(fop.__name__, args, kwargs)

    async def _forward(self, name: str, args: Any, kwargs: Any) -> Any:
        await self._wait_for_child(name, args)
        return await self._send(name, args, kwargs)

    async def _wait_for_child(self, name: str, args: Any) -> None:
        """Wait until the call may be sent to the child. Raise EBADFD, ENOTCONN or ESTALE if its fd is lost."""
        while True:
            while self._no_calls is not None:
                await self._no_calls
            if (fd := self._lost_among(args)) is None:
                return
            if self._lost[fd] != errno.ENOTCONN:
                raise fail(self._lost[fd], fd.gfid)
            await self._track(self._open_late(fd))

    def _lost_among(self, args: Any) -> Fd | None:
        return next((each for each in args if type(each) is Fd and each in self._lost), None) if self._lost else None

    def _send(self, name: str, args: Any, kwargs: Any) -> Awaitable[Any]:
        """Send a call to the child now."""
        child = self.children[0]
        if name == "lk":
            return self._lock(*args)
        if name == "flush":
            self._locks.unlocked(args[0].client, args[0].lk_owner, args[1].gfid)
        elif name == "rename":
            refuse_unchecked_condition(child, args[0])
        elif name in LISTING:
            call, fd, size, offset = args
            if offset and fd in self._saved:
                return ReadyReply(self._saved[fd].page(size, offset))
            if fd in self._fds:
                return self._track(self._list(name, call, fd, size, offset))
        elif name == "lookup" and isinstance(args[1], HintedLoc) and not features_of(child).checked_lookup:
            return self._track(lookup_components(child, args[0], args[1].hint))
        answer = getattr(child, name)(*args, **kwargs)
        if name in OPENING:
            flags = 0 if name == "opendir" else args[2]
            answer = _on_success(answer, partial(self._fds.__setitem__, args[-1], (flags, args[0].pid)))
        elif name in FLUSHING and args[1] in self._write_errors:
            forbid_repeat()
            answer = _raise_after(answer, self._write_errors.pop(args[1]))
        return self._track(answer)

    def _list(self, name: str, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]:
        def record(page: Entries) -> Entries:
            if fd in self._fds:
                self._saved.pop(fd, None)
                self._listings[fd] = _LastPage(call, offset, page)
            return page

        async def record_later() -> Entries:
            return record(await answer)

        answer = getattr(self.children[0], name)(call, fd, size, offset)
        return ReadyReply(record(answer.value)) if isinstance(answer, ReadyReply) else record_later()

    def _track[R](self, answer: Awaitable[R]) -> Awaitable[R]:
        """Count a call as in flight until it has finished. A coroutine is not wrapped, which would slow it down."""
        if type(answer) is CoroutineType:
            self._coroutines.append(answer)
            if len(self._coroutines) > self._prune_at:
                self._prune()
        elif not isinstance(answer, ReadyReply):
            answer = self.tasks.coming(answer)
            self._futures += 1
            answer.when_settled(self._settled)
        return answer

    def _settled(self) -> None:
        self._futures -= 1

    def _prune(self) -> int:
        """Drop the finished coroutines, and return the number of calls in flight."""
        self._coroutines = [each for each in self._coroutines if each.cr_frame is not None]
        self._prune_at = TRACKED_MIN + 2 * len(self._coroutines)
        return self._futures + len(self._coroutines)

    def _lock(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Awaitable[Locked]:
        if command == LockCommand.GET or flock.type == LockType.UNLOCK:
            if command != LockCommand.GET and call.asked(WITHDRAW_KEY) is None:
                self._locks.unlocked(call.client, call.lk_owner, fd.gfid, flock)
            return self._track(self.child.lk(call, fd, command, flock))
        self._lockers.add(call.client)
        answer = self.child.lk(call, fd, command, flock)
        if command == LockCommand.WAIT and not isinstance(answer, ReadyReply):
            return self._await_lock(answer, self._epoch, call, fd, flock)
        return self._track(_on_success(answer, partial(self._locks.taken, call, call.lk_owner, fd, flock)))

    async def _await_lock(self, answer: Awaitable[Locked], epoch: int, call: Call, fd: Fd, flock: Flock) -> Locked:
        """Wait for a lock, and ask again if the child is replaced in the meantime.

        The request does not count as in flight, because it may wait for hours. The old child may grant it only because
        `close_files` has closed the holder's fd.
        """
        try:
            reply = await answer
        except OSError:
            if epoch == self._epoch:
                raise
        if epoch != self._epoch:
            return await self.lk(call, fd, LockCommand.WAIT, flock)
        self._locks.taken(call, call.lk_owner, fd, flock)
        return reply

    def features(self, inherited: Features) -> Features:
        kept = (
            inherited.only("checked_lookup", "watches", "name_watches") if self._no_calls is None else inherited.only()
        )
        return kept._replace(resolve=self._resolve)

    def _resolve(self, call: Call, queries: Sequence[PathQuery], cached: bool) -> Awaitable[Resolved]:
        """Ask the current child. Callers keep a resolver, so the child's own must not be passed on."""
        return resolve(self.children[0], call, queries, cached) if self._no_calls is None else unresolved(queries)

    def release(self, fd: Fd) -> None:
        if self._postponed is not None:
            self._postponed.append(partial(self.release, fd))
            return
        self._fds.pop(fd, None)
        if self._epoch or self._write_errors or self._lost:
            self._lost.pop(fd, None)
            self._write_errors.pop(fd, None)
        if self._listings or self._saved:
            self._listings.pop(fd, None)
            self._saved.pop(fd, None)
        if self._lockers:
            self._locks.released(fd)
        self.children[0].release(fd)

    def disconnect(self, client: str) -> None:
        if self._postponed is not None:
            self._postponed.append(partial(self.disconnect, client))
            return
        self._locks.disconnected(client)
        self._lockers.discard(client)
        super().disconnect(client)

    # --- replacing the child ------------------------------------------------------------------------------------------

    async def hold(self) -> bool:
        """Make new calls wait until `resume`. Return whether those in flight have finished in time."""
        self._no_calls = ReplyFuture()
        with anyio.move_on_after(DRAIN_SECONDS):
            while self._prune():
                await self.seams.clock.sleep(POLL_SECONDS)
        self._postponed = []
        return not self._prune()

    async def flush_files(self) -> OSError | None:
        """Write the data that nodes below have acknowledged and still buffer.

        Return the first error that a later attempt may not have. If the child is down or has lost the fd, none helps.
        """
        failed, has_servers = None, any(node.remote for node in children_first(self.child))
        for fd, (flags, _) in list(self._fds.items()):
            if has_servers and fd.is_dir and fd not in self._lost:
                await self._sync(fd)
            is_locked = bool(self._locks.through(fd))
            if fd in self._lost or (flags & host.O_ACCMODE == os.O_RDONLY and not is_locked):
                continue
            try:
                await self.child.flush(_own_call(), fd)
            except OSError as error:
                if error.errno == host.EBADFD or (is_locked and error.errno == errno.ENOTCONN):
                    self._lost[fd] = host.EBADFD  # another client may have had its lock
                    continue
                self._write_errors.setdefault(fd, error)
                if self.child.state is State.UP and error.errno != errno.ESTALE:
                    failed = failed or error
            else:
                if has_servers and flags & host.O_ACCMODE != os.O_RDONLY:
                    await self._sync(fd)
        return failed

    async def _sync(self, fd: Fd) -> None:
        """Sync an object, because the next nodes will not know which changes a server could still lose."""
        try:
            if fd.is_dir:
                await self.child.fsyncdir(Call(), fd, 0)  # an internal call would not learn of a loss
            else:
                await self.child.fsync(_own_call(), fd, 0)
        except OSError as error:
            self._write_errors.setdefault(fd, error)

    async def save_listings(self) -> bool:
        """Read the rest of every listing that has begun. Return whether that was done in time.

        A rewind may renumber the entries. So the earlier ones are read last, and kept only if the rest is unchanged.
        """
        begun, now = dict(self._listings), self.seams.clock.monotonic
        deadline = now() + DRAIN_SECONDS
        for fd, (call, offset, page) in begun.items():
            rest = SavedListing(offset)
            rest.add(page)
            if not await rest.read(self.child, call, fd, deadline):
                return False
            self._saved[fd] = rest
            del self._listings[fd]
        deadline = now() + REWIND_SECONDS
        for fd, (call, offset, _) in begun.items():
            whole = SavedListing()
            if offset and await whole.read(self.child, call, fd, deadline) and whole.ends_with(self._saved[fd]):
                self._saved[fd] = whole
        return True

    def newly_stale(self, lost: Mapping[Fd, int]) -> dict[Fd, int]:
        """Return the files that worked until `open_files` did not find them, each with the pid that opened it."""
        stale = (fd for fd, code in lost.items() if code == errno.ESTALE and self._lost.get(fd) != code)
        return {fd: self._fds[fd][1] for fd in stale if not fd.is_dir}

    async def linked_files(self) -> set[Fd]:
        """Return the open files that still have a name, so that they can be reopened.

        Files that are offline or fail repeatedly are left out. They are unusable already, and a reload may be the fix.
        """
        opened = [each for each in self._fds if not each.is_dir and each not in self._lost]
        return {fd for fd in opened if await self._is_linked(fd)}

    async def _is_linked(self, fd: Fd) -> bool:
        for _ in range(2):
            try:
                return (await self.child.stat(_own_call(), Loc(fd.gfid))).iatt.st.st_nlink > 0
            except OSError as error:
                log_ignored(log, error)
        return False

    def close_files(self, node: Translator) -> None:
        """Release all fds, locks and lock requests on a node that is about to stop."""
        self._epoch += 1
        for client in self._lockers:
            node.disconnect(client)
        for fd in self._fds:
            node.release(fd)

    async def open_files(self, new: Translator) -> dict[Fd, int]:
        """Open all fds on the next child. Return those that are lost there, each with its errno."""
        lost = {fd: code for fd, code in self._lost.items() if code != errno.ENOTCONN}
        for fd in [each for each in self._fds if each not in lost]:
            if code := await self._open(new, fd):
                lost[fd] = code
        return lost

    async def _open(self, node: Translator, fd: Fd) -> int:
        """Reopen an fd by its gfid. Return 0 or the errno."""
        try:
            if fd.is_dir:
                self._listings.pop(fd, None)
                self._saved.setdefault(fd, SavedListing())
                await node.opendir(_own_call(), Loc(fd.gfid), fd)
            else:
                flags, _ = self._fds[fd]
                await node.open(_own_call(), Loc(fd.gfid), flags & ~ONE_TIME_FLAGS, fd)
        except OSError as error:
            return errno.ESTALE if error.errno == errno.ENOENT else errno_of(error)
        return 0

    async def _open_late(self, fd: Fd) -> None:
        """Reopen an fd that could not be reopened because the child was down. Raise ENOTCONN if it still is."""
        async with self._reopening:
            if self._lost.get(fd) != errno.ENOTCONN:
                return
            code = await self._open(self.child, fd)
            if fd not in self._fds:  # closed in the meantime
                self.child.release(fd)
            elif code:
                self._lost[fd] = code
                raise fail(code, fd.gfid)
            else:
                del self._lost[fd]

    def switch_to(self, new: Translator, lost: Mapping[Fd, int]) -> None:
        """Make `new` the child. `lost` is the result of `open_files`."""
        self.children, self._lost = (new,), dict(lost)

    async def lock_again(self) -> None:
        """Reacquire the fcntl locks. If another client has taken one, its fd fails with EBADFD from then on."""
        deadline = self.seams.clock.monotonic() + LOCKING_SECONDS
        for lock in self._locks:
            while lock.fd not in self._lost:
                try:
                    await self.child.lk(lock.call, lock.fd, LockCommand.SET, lock.flock)
                    break
                except OSError as error:
                    if error.errno != errno.EAGAIN or self.seams.clock.monotonic() > deadline:
                        self._lost[lock.fd] = host.EBADFD
                await self.seams.clock.sleep(0.1)
            if self._lost.get(lock.fd) == errno.ENOTCONN:
                self._lost[lock.fd] = host.EBADFD

    def resume(self) -> None:
        """Let the calls continue."""
        postponed, waiting, self._postponed, self._no_calls = self._postponed, self._no_calls, None, None
        for callback in postponed or ():
            callback()
        if waiting is not None:
            waiting.resolve(None)


def _on_success[R](answer: Awaitable[R], then: Callable[[], None]) -> Awaitable[R]:
    """Return `answer`, or an equivalent. Call `then` once it has succeeded, before its caller continues."""
    if isinstance(answer, ReadyReply):
        then()
    elif isinstance(answer, ReplyFuture):
        future = answer
        future.when_settled(lambda: None if future.error else then())
    else:
        return _await_then(answer, then)
    return answer


async def _await_then[R](answer: Awaitable[R], then: Callable[[], None]) -> R:
    reply = await answer
    then()
    return reply


async def _raise_after(answer: Awaitable[object], error: OSError) -> None:
    await answer
    raise error


# --- gates ------------------------------------------------------------------------------------------------------------

RECORDED = frozenset((*OPENING, *LISTING, *FLUSHING, "lk", "mknod", "rename"))
"""The fops that a gate inspects. It passes the others straight on."""


@attrs.define(eq=False, repr=False, on_setattr=attrs.setters.NO_OP)
class Gate(Exchange):
    """The stable entry to one node of a reloadable graph.

    A gate is not part of the graph, and its child does not list it as a parent. So it receives no events and has no
    state of its own: ask `behind(gate)`. It keeps its child's fast paths, including synchronous replies.
    """

    _copies: dict[Fd, Translator] = attrs.field(init=False, factory=dict)
    """The lost fds that are served from a copy of their file, each with the node that has the copy."""

    def __attrs_post_init__(self) -> None:
        self.__dict__.update({name: self._forwarder(name) for name in FOPS.keys() - RECORDED})

    def _forwarder(self, name: str) -> Callable[..., Awaitable[Any]]:
        def forward(*args: Any, **kwargs: Any) -> Awaitable[Any]:
            if self._no_calls is not None or (self._lost and self._lost_among(args)):
                return self._forward(name, args, kwargs)
            answer: Awaitable[Any] = getattr(self.children[0], name)(*args, **kwargs)
            return answer if type(answer) is ReadyReply else self._track(answer)

        return forward

    def relay[**P, R](
        self, fop: Callable[Concatenate[Any, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[R]:
        if self._no_calls is not None or (self._lost and self._lost_among(args)):
            return self._forward(fop.__name__, args, kwargs)
        return self._send(fop.__name__, args, kwargs)

    async def _forward(self, name: str, args: Any, kwargs: Any) -> Any:
        while self._no_calls is not None:
            await self._no_calls
        if (fd := self._lost_among(args)) is not None and fd in self._copies:
            if any(type(each) is Fd and self._copies.get(each) is not self._copies[fd] for each in args):
                raise fail(errno.EXDEV, fd.gfid)  # the caller of copy_file_range then reads and writes
            return await getattr(self._copies[fd], name)(*args, **kwargs)
        return await Exchange._forward(self, name, args, kwargs)

    def _send(self, name: str, args: Any, kwargs: Any) -> Awaitable[Any]:
        if self._epoch and name in ("mknod", "create"):
            decline_lost_fast_paths(self.child, args[0])
        return Exchange._send(self, name, args, kwargs)

    def features(self, inherited: Features) -> Features:
        return inherited._replace(resolve=self._resolve, compound=None, local_locks=False)

    def release(self, fd: Fd) -> None:
        if self._copies and self._postponed is None and fd in self._copies:
            self._copies.pop(fd).release(fd)
        Exchange.release(self, fd)

    def disconnect(self, client: str) -> None:
        for node in dict.fromkeys(self._copies.values()):
            node.disconnect(client)
        Exchange.disconnect(self, client)

    def usable_files(self) -> dict[Fd, int]:
        """Return the files that are open on the child and have no error to report, with their flags."""
        failed = self._lost.keys() | self._write_errors.keys()
        return {fd: flags for fd, (flags, _) in self._fds.items() if not fd.is_dir and fd not in failed}

    async def serve_from_copy(self, fd: Fd, node: Translator) -> None:
        """Send the calls of an fd to a node on which it is open too, and move its locks there."""
        for lock in self._locks.through(fd):
            await node.lk(lock.call, fd, LockCommand.SET, lock.flock)
        self._locks.released(fd)
        self._copies[fd], self._lost[fd] = node, errno.ESTALE

    def switch_to(self, new: Translator, lost: Mapping[Fd, int]) -> None:
        """Also move the subscriptions to cache invalidations, and invalidate everything."""
        old = change_reporter(self.child)
        subscribers = dict(old._change_subscribers)
        old._change_subscribers.clear()
        super().switch_to(new, lost)
        self.name = new.name
        for callback, client in subscribers.items():
            subscribe_changes(new, callback, client)
            callback(ObjectsChanged(new))


def behind(node: Translator) -> Translator:
    """Return the node of the graph that a gate stands for now. Any other node stands for itself."""
    return node.child if isinstance(node, Gate) else node


class Frontend(ABC):
    """A server at the top of a graph, or above it, that keeps its listener and its clients during a reload."""

    @abstractmethod
    def fixed_option(self, new: Translator) -> str:
        """Return the key of an option that differs in `new` and cannot change while this node runs, or ""."""

    @abstractmethod
    async def adopt_options(self, new: Translator) -> None:
        """Take the options of `new`, the node of the same type in the next spec. That node never starts."""

    @abstractmethod
    async def before_reload(self) -> None:
        """Disconnect the clients that have state below which a gate does not restore."""

    @abstractmethod
    def after_reload(self) -> None:
        """Continue with the graph's present nodes. Disconnect the clients that may no longer use them."""
