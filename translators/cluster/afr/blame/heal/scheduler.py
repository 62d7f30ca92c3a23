"""The order in which the objects of one pass are healed, and which heals may overlap.

A heal has two phases. It first *copies*: it changes directory entries or data, and locks clients out. Then it *syncs*,
and changes only the counters and attributes of its own object. The next heal may start as soon as one begins to sync,
so existing entries and data change in the same order as if the heals ran sequentially.

An object that this heal has just created has no entries or old version to lose. Behind servers, several such objects
are copied concurrently, but never together with any other object.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from itertools import islice
from typing import Any

import anyio
from attrs import define, field

from volgraph.graph import ROOT_GFID, Answers, Call, Fd, Gfid, Iatt, Loc, LookedUp, Translator
from volgraph.graph.features import LISTING_BYTES
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.runtime.concurrency import CONCURRENCY, Window, open_window, run_concurrently
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.translators.cluster.afr.mirror.heal.throttle import OBJECT_BYTES
from volgraph.translators.cluster.afr.mirror.query import copies_of
from volgraph.translators.cluster.afr.mirror.quorum import lacking

from ..inspection import look
from ..state import BlameMirror
from .batch import BYTES_MAX, LOCKED_MAX, can_batch_heal, is_small_file
from .run import Run

log = get_logger("afr")

HEALS_MAX = 64
"""The number of heals in either phase. Only `CONCURRENCY` of them may be of objects that are copied alone."""
COPYING_BYTES = LOCKED_MAX * BYTES_MAX
"""The total size of the objects that are copied concurrently.

They share a link while they are locked, so together they are no larger than one batch of small files. Each entry of a
directory counts as at least `OBJECT_BYTES`, which limits the requests in flight to those of one batch as well.
"""
ALONE = COPYING_BYTES + 1
"""The size of an object that must not be copied together with another."""
CONCURRENT_LOOKUPS = 128


@define(eq=False)
class HealQueue:
    """The objects that are waiting to be healed. None is queued twice.

    Directories come first, because a replica may lack them and everything in them. Small files follow, in batches.
    """

    _afr: BlameMirror
    _run: Run
    waiting: dict[Gfid, None]
    """Objects that are not classified yet."""
    alone: dict[Gfid, None] = field(init=False, factory=dict)
    """Objects that are healed individually."""
    small: dict[Gfid, None] = field(init=False, factory=dict)
    """Small files, which are healed in batches."""
    _new: dict[Gfid, int] = field(init=False, factory=dict)
    """Objects that are stale only where this heal has created them, with their sizes."""
    _missing: dict[Gfid, None] = field(init=False, factory=dict)
    """Objects that a replica lacks. They come late, since the heal of their directory usually queues them again."""
    _large: dict[Gfid, None] = field(init=False, factory=dict)
    """New files that are filled one at a time. They come last, so that most files get their redundancy early."""
    _found: dict[Gfid, None] = field(init=False, factory=dict)
    """Unclassified objects that were found during this heal.

    They come before `waiting`, since most are in a directory that was just healed.
    """
    overlap: bool = field(init=False)
    """True if small files are healed in batches and other heals may overlap."""
    size_of_last: int = field(init=False, default=ALONE)
    """The share of `COPYING_BYTES` that the object last returned by `next` needs."""
    _call: Call = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.overlap, self._call = can_batch_heal(self._afr, self._run), self._afr.replicas.own_call()
        if not self.overlap:
            self.alone, self.waiting = self.waiting, {}
        elif ROOT_GFID in self.waiting:
            del self.waiting[ROOT_GFID]
            self.alone[ROOT_GFID] = None

    @property
    def _groups(self) -> Iterable[dict[Gfid, Any]]:
        """The groups, in the order in which they are healed."""
        return self.alone, self._new, self._found, self.waiting, self._missing, self.small, self._large

    def __len__(self) -> int:
        return sum(map(len, self._groups))

    @property
    def may_have_new(self) -> bool:
        """Whether the next object may be one that is copied concurrently."""
        return not self.alone and bool(self._new or self._found)

    def add(self, gfid: Gfid) -> None:
        """Queue an object that was found during this heal."""
        if gfid in self.alone or gfid in self.small or gfid in self._found:
            return
        self.forget([gfid])
        (self._found if self.overlap else self.alone)[gfid] = None

    def forget(self, gfids: Iterable[Gfid]) -> None:
        """Dequeue objects, such as the files that are healed together with their directory."""
        groups = [group for group in self._groups if group]
        for gfid in gfids:
            for group in groups:
                group.pop(gfid, None)

    async def next(self) -> Gfid | None:
        """Return the next object to heal individually, or None if a batch of small files or nothing is next."""
        while not (self.alone or self._new) and (self._found or self.waiting):
            await self._classify(self._found or self.waiting)
        group = next(filter(None, self._groups), None)
        if group is None or (group is self.small and len(group) > 1):
            return None
        first = next(iter(group))
        # The heal of any directory may move a misplaced object, and such moves depend on each other.
        self.size_of_last = ALONE if self._run.renames.misplaced else self._new.get(first, ALONE)
        del group[first]
        return first

    async def classify_found(self) -> None:
        """Classify found objects until one is ready to be healed individually."""
        while self._found and not (self.alone or self._new):
            await self._classify(self._found)

    async def _classify(self, unknown: dict[Gfid, None]) -> None:
        """Move the next objects from `unknown` to their groups."""
        await checkpoint()
        asked = list(islice(unknown, CONCURRENT_LOOKUPS))
        made, unfilled = self._run.findings.empty_files, self._run.findings.unfilled
        small = {gfid for gfid in asked if gfid in made and gfid not in unfilled}
        small |= await self._small_files([gfid for gfid in asked if gfid not in made and gfid not in unfilled])
        sizes: dict[Gfid, int | None] = {gfid: ALONE for gfid in asked if gfid not in small}

        async def measure(gfid: Gfid) -> None:
            sizes[gfid] = await self._size_of(gfid)

        if self._run.pace.allows_concurrency(self._afr):
            await run_concurrently(measure, list(sizes), HEALS_MAX)
        for gfid in [gfid for gfid in asked if gfid in unknown]:  # a running heal may have dequeued some
            del unknown[gfid]
            if gfid in small:
                self.small[gfid] = None
            elif (size := sizes[gfid]) is None:
                self._missing[gfid] = None
            elif size < ALONE:
                self._new[gfid] = size
            else:
                (self._large if gfid in made else self.alone)[gfid] = None

    async def _small_files(self, gfids: list[Gfid]) -> set[Gfid]:
        """Return the `gfids` that are small files, according to the first child that has each."""
        small = set[Gfid]()
        for child in self._afr.replicas.children_up():
            answers: Answers[LookedUp] = Answers()
            for gfid in gfids:
                answers.wind([child], Translator.lookup, self._call, Loc(gfid))
            outcomes = await self._afr.fencing.gather(answers, self._afr.replicas.up)
            replies = {gfid: outcome.value for gfid, outcome in zip(gfids, outcomes, strict=True)}
            small.update(gfid for gfid, reply in replies.items() if reply is not None and is_small_file(reply.iatt))
            gfids = [gfid for gfid, reply in replies.items() if reply is None]
        return small

    async def _size_of(self, gfid: Gfid) -> int | None:
        """Return the bytes that fill a new object, `ALONE` for any other, or None if a replica may lack it."""
        afr, created_on = self._afr, self._run.findings.unfilled.get(gfid, set())
        copies = copies_of(afr.replicas.keys, (await look(afr, self._call, Loc(gfid))).partition().found)
        if len(copies) < len(afr.children):
            return None
        sources = copies.keys() - created_on
        may_be_stale = lacking(copies) | {child for child, copy in copies.items() if any(copy.record.dirty)}
        if not created_on or not sources or sources & may_be_stale or gfid in self._run.findings.to_compare:
            return ALONE
        if not copies[min(sources)].iatt.is_dir:
            return max(OBJECT_BYTES, *(copy.iatt.size for copy in copies.values()))
        try:
            return await self._size_of_directory(afr.children[min(sources)], gfid)
        except OSError as error:  # its heal reports the error
            log_ignored(log, error)
            return ALONE

    async def _size_of_directory(self, child: Translator, gfid: Gfid) -> int:
        """Return the bytes that the heal of a new directory copies. A large one is not listed to its end."""
        fd, offset, size = Fd(gfid, is_dir=True), 0, OBJECT_BYTES
        await child.opendir(self._call, Loc(gfid), fd)
        try:
            while size < ALONE:
                page = await child.readdirp(self._call, fd, LISTING_BYTES, offset)
                size += sum(_size_of_entry(entry.iatt) for entry in page.entries)
                if page.end or not page.entries:
                    break
                offset = page.entries[-1].offset
        finally:
            child.release(fd)
        return size


def _size_of_entry(iatt: Iatt | None) -> int:
    """Only small files get their contents during the heal of their directory."""
    if iatt is None:
        return BYTES_MAX
    return max(iatt.size, OBJECT_BYTES) if is_small_file(iatt) else OBJECT_BYTES


type Heal = Callable[[Callable[[], None]], Awaitable[None]]
"""Heals one object. It calls its argument when it begins to sync."""


@define(eq=False)
class HealPipeline:
    """The running heals of one pass."""

    _running: Window
    _copying: Window
    """Holds the size of each heal until it begins to sync."""
    _gfids: set[Gfid] = field(init=False, factory=set)

    @classmethod
    @asynccontextmanager
    async def heals(cls) -> AsyncIterator[HealPipeline]:
        """Run heals, and wait for all of them on exit."""
        async with (
            open_window(HEALS_MAX, max_bytes=CONCURRENCY * ALONE, cancel_on_error=True) as running,
            open_window(HEALS_MAX, max_bytes=COPYING_BYTES, cancel_on_error=True) as copying,
        ):
            yield cls(running, copying)

    async def has_next(self, queue: HealQueue) -> bool:
        """Wait until the next heal may be taken from the queue. Return False once it is empty and all have ended."""
        while self._copying.in_flight:
            await self._copying.wait_until(lambda: queue.may_have_new)
            await queue.classify_found()
            if queue.may_have_new:
                return True
        await self._running.wait_until(lambda: bool(queue))
        return bool(queue)

    async def start(self, gfid: Gfid, heal: Heal, size: int) -> None:
        """Start the heal of an object as soon as it fits, and return as soon as another one may fit."""
        copied = anyio.Event()

        async def run() -> None:
            try:
                await heal(copied.set)
            finally:
                copied.set()
                self._gfids.remove(gfid)

        await self._running.wait_until(lambda: gfid not in self._gfids)
        await self._copying.start(copied.wait, size)
        self._gfids.add(gfid)
        await self._running.start(run, size)
        await self._copying.wait_for_space()
