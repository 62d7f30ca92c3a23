"""The hook on the callers' fops, which records where the volume has changed."""

import os
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import attrs

from volgraph.graph import NULL_GFID, Call, Fd, Gfid, Loc, ReadyReply, ReplyFuture
from volgraph.graph.helpers import CHANGING
from volgraph.graph.runtime.seams import Clock
from volgraph.graph.translator import FopTable

type Changed = tuple[Gfid, bytes]
"""An object with an empty name, or a directory with the name of an entry, as in `ObjectsChanged`."""

RECORDED_MAX = 100_000
"""With more changes than this between two scans, the whole tree is scanned instead."""


@attrs.define(eq=False)
class Watch:
    """Whether a file has changed since the watch began."""

    gfid: Gfid
    changed: bool = False
    size: int = 0
    rewritten: bool = False
    """Whether a write has ended below `size`. An append does not, even if it repeats the last page."""


class Changes:
    """What has changed since the last scan. Nothing here is durable: a new process scans the whole tree."""

    def __init__(self, clock: Callable[[], Clock]) -> None:
        self._clock = clock
        self.recorded: set[Changed] = set()
        self.overflowed = False
        """Anything may have changed."""
        self.since: int | None = None
        """The time of the oldest recorded change."""
        self.news: ReplyFuture[None] = ReplyFuture()
        """Settled by any change. The background loop replaces it."""
        self._in_flight: dict[object, tuple[Any, ...]] = {}
        self._watches: dict[Gfid, list[Watch]] = {}

    def record(self, changed: Iterable[Changed]) -> None:
        for each in changed:
            self.recorded.add(each)
            for watch in self._watches.get(each[0], ()):
                watch.changed = True
        if len(self.recorded) > RECORDED_MAX:
            self.record_everything()
        if self.since is None:
            self.since = self._clock().time_ns()
            self.news.resolve(None)

    def record_everything(self) -> None:
        self.recorded, self.overflowed = set(), True
        self.record(())

    def take(self) -> set[Changed]:
        """Return the recorded changes, and start over."""
        taken, self.recorded, self.overflowed, self.since = self.recorded, set(), False, None
        return taken

    @contextmanager
    def watching(self, gfid: Gfid) -> Iterator[Watch]:
        watches = self._watches.setdefault(gfid, [])
        watches.append(watch := Watch(gfid))
        try:
            yield watch
        finally:
            watches.remove(watch)
            if not watches:
                del self._watches[gfid]

    def is_steady(self, watch: Watch) -> bool:
        """Return whether no change has overlapped the watch. Such a change has either ended, or is still in flight."""
        in_flight = (each for args in self._in_flight.values() for each in _named_by(args))
        return not watch.changed and (watch.gfid, b"") not in in_flight

    def is_rewritten(self, watch: Watch) -> bool:
        return watch.rewritten or any(_rewrites(args, watch) for args in self._in_flight.values())

    # --- the hook -----------------------------------------------------------------------------------------------------

    def hook(self, fops: FopTable) -> FopTable:
        """Return replacements for the modifying fops. A change is recorded when it ends, even in failure."""
        plain_open, truncating_open = fops["open"], self._recording(fops["open"])

        def open(call: Call, loc: Loc, flags: int, fd: Fd) -> Awaitable[Any]:
            return (truncating_open if flags & os.O_TRUNC else plain_open)(call, loc, flags, fd)

        return {**{name: self._recording(fops[name]) for name in CHANGING}, "open": open}

    def _recording(self, fop: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        def recording(*args: Any, **keywords: Any) -> Awaitable[Any]:
            given = (*args, *keywords.values()) if keywords else args
            try:
                reply = fop(*args, **keywords)
            except OSError:
                self._ended(given)
                raise
            if isinstance(reply, ReadyReply):
                self._ended(given)
            elif isinstance(reply, ReplyFuture):
                self._in_flight[token := object()] = given
                reply.when_settled(lambda: self._ended(self._in_flight.pop(token)))
            else:
                return self._awaiting(reply, given)
            return reply

        return recording

    async def _awaiting(self, reply: Awaitable[Any], args: tuple[Any, ...]) -> Any:
        self._in_flight[token := object()] = args
        try:
            return await reply
        finally:
            self._ended(self._in_flight.pop(token))

    def _ended(self, args: tuple[Any, ...]) -> None:
        self.record(changed := _named_by(args))
        if self._watches and changed:
            for watch in self._watches.get(changed[0][0], ()):
                watch.rewritten |= _rewrites(args, watch)


def _rewrites(args: tuple[Any, ...], watch: Watch) -> bool:
    match args:
        case (_, Fd() as fd, bytes() | bytearray() | memoryview() as data, int(offset), *_):  # writev
            return fd.gfid == watch.gfid and not fd.flags & os.O_APPEND and offset + len(data) < watch.size
    return False


def _named_by(args: tuple[Any, ...]) -> list[Changed]:
    found = []
    for each in args:
        if isinstance(each, (Loc, Fd)):
            if each.gfid != NULL_GFID:
                found.append((each.gfid, b""))
            if isinstance(each, Loc) and each.name:
                found.append((each.parent, each.name))
    return found
