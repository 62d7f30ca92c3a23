"""Changes in progress, and the lock releases that wait for them.

A change on a thread, in a queue or in a task continues after its caller is cancelled or disconnected. If the caller's
locks were released meanwhile, the change would land under another client's lock.
"""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any

from ..fops import FOPS, FopKind
from ..types import NULL_GFID, Call, Fd, Gfid, Loc
from .futures import ReadyReply, ReplyFuture

CHANGING_FOPS = frozenset(
    name for name, kind in FOPS.items() if kind in (FopKind.DATA, FopKind.METADATA, FopKind.ENTRY)
) - {"fsync"} | {"open"}
"""The fops that can change what another client reads. `open` may truncate."""
INTERNAL_LOCKS = frozenset(("inodelk", "finodelk", "entrylk", "fentrylk"))


class RunningChanges:
    """Defers actions until earlier changes have ended. Later changes do not delay an action, so none starves."""

    def __init__(self) -> None:
        self._running: dict[ReplyFuture[Any], tuple[str, set[Gfid]]] = {}
        """The client and the objects of each change."""
        self._deferred: list[tuple[set[ReplyFuture[Any]], Callable[[], None]]] = []
        """The waiting actions in order of arrival, each with the changes that it waits for."""

    def track(self, reply: Awaitable[Any], args: Iterable[object]) -> None:
        """Record the fop with these arguments as running until its reply is settled."""
        if isinstance(reply, ReplyFuture):
            self._running[reply] = scope_of(args)
            reply.when_settled(partial(self._ended, reply))

    def after_client(self, client: str, action: Callable[[], None]) -> None:
        """Call `action` once a client's changes have ended."""
        self._after({reply for reply, (whose, _) in self._running.items() if whose == client}, action)

    def after_object(self, gfid: Gfid, action: Callable[[], None]) -> None:
        """Call `action` once the changes to an object have ended."""
        self._after({reply for reply, (_, gfids) in self._running.items() if gfid in gfids}, action)

    def wind[R](self, fop: Callable[..., Awaitable[R]], /, *args: Any, **kwargs: Any) -> Awaitable[R]:
        """Call a fop that may release locks, once its client's changes to its object have ended.

        Acquisitions must pass through here too, or they would overtake a release. `fop` must not be a coroutine.
        """
        if not self._running or not (earlier := self._preceding(*args, *kwargs.values())):
            return fop(*args, **kwargs)
        reply: ReplyFuture[R] = ReplyFuture()
        self._after(earlier, partial(settle_with, reply, partial(fop, *args, **kwargs)))
        return reply

    def _preceding(self, *args: object) -> set[ReplyFuture[Any]]:
        """Return the changes that share their client and an object with a fop that has these arguments."""
        client, objects = scope_of(args)
        return {reply for reply, (whose, gfids) in self._running.items() if whose == client and gfids & objects}

    def _after(self, changes: set[ReplyFuture[Any]], action: Callable[[], None]) -> None:
        if changes:
            self._deferred.append((changes, action))
        else:
            action()

    def _ended(self, reply: ReplyFuture[Any]) -> None:
        del self._running[reply]
        for changes, _ in self._deferred:
            changes.discard(reply)
        due = [action for changes, action in self._deferred if not changes]
        self._deferred = [(changes, action) for changes, action in self._deferred if changes]
        for action in due:
            action()


def scope_of(args: Iterable[object]) -> tuple[str, set[Gfid]]:
    """Return the client and the objects that a fop's arguments name."""
    client, gfids = "", set[Gfid]()
    for each in args:
        if isinstance(each, Call):
            client = each.client
        elif isinstance(each, Fd):
            gfids.add(each.gfid)
        elif isinstance(each, Loc):
            gfids |= {each.gfid, each.parent}
    return client, gfids - {NULL_GFID}


def settle_with[R](reply: ReplyFuture[R], fop: Callable[[], Awaitable[R]]) -> None:
    """Call a fop that is not a coroutine, and forward its outcome to `reply`."""
    try:
        outcome = fop()
    except Exception as error:
        reply.reject(error)
        return
    if isinstance(outcome, ReadyReply):
        reply.resolve(outcome.value)
    else:
        assert isinstance(outcome, ReplyFuture)
        outcome.when_settled(lambda: reply.reject(outcome.error) if outcome.error else reply.resolve(outcome.result()))
