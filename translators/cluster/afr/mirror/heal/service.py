"""What every healer shares: background scheduling, taking turns, listeners, and the containment of bugs."""

import errno
import math
import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence, Set
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, nullcontext
from traceback import extract_tb
from typing import Protocol

import anyio
import anyio.lowlevel
from attrs import define, field

from volgraph.graph import (
    NULL_GFID,
    Call,
    Gfid,
    ReplyFuture,
    State,
    Translator,
    children_first,
    healing,
)
from volgraph.graph.healing import HealItem, HealReport
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.translators.common.gfid_set import GfidSet
from volgraph.translators.storage.changelog import INDEX_FILTER_KEY

from ..policy import Policy
from ..replica_set import ReplicaSet
from ..scan import INDICES, index_of
from .throttle import HealProgress, Throttle
from .turns import HealTurns

# --- containing unexpected exceptions ---------------------------------------------------------------------------------
# An unexpected exception concerns one object or one step. It must not terminate the process that has the volume open: a
# mount would disappear, and later writes would land on the file system below it. So it becomes an error of that heal,
# with a one-line message for the operator and the traceback in the log.

log = get_logger("afr")


class NotHealed(Exception):
    """An expected reason to leave an object unhealed, as opposed to a bug."""


class TurnLost(NotHealed):
    """Ends a background heal, or prevents it, because another heal has the turn."""


@define(eq=False)
class Faults:
    """Reports the unexpected exceptions of one healer."""

    _mirror: str
    _traced: set[str] = field(init=False, factory=set)
    """The errors whose traceback has been logged. The same one may recur for a million files."""

    def report(self, fault: Exception, what: object) -> str:
        """Log an exception that kept `what` from being healed, and return a one-line message."""
        *_, place = extract_tb(fault.__traceback__)
        line = f"internal error: {type(fault).__name__} at {os.path.basename(place.filename)}:{place.lineno}"
        trace = None if line in self._traced else fault
        self._traced.add(line)
        log.error("%s: cannot heal %s: %s", self._mirror, what, line, exc_info=trace)
        return line

    @contextmanager
    def as_errors(self, what: object) -> Iterator[None]:
        """Convert unexpected exceptions to EIO."""
        try:
            yield
        except OSError, NotHealed:
            raise
        except Exception as fault:
            raise OSError(errno.EIO, self.report(fault, what)) from fault


# --- the service ------------------------------------------------------------------------------------------------------

HEALED_LISTED = 10_000
"""Maximum number of healed objects that a background heal lists. There may be millions."""
AFTER_ACCEPT_MAX = 100
"""Maximum number of reports kept for the command that accepted a replica, which may have been killed."""
PAUSE_SECONDS, PAUSE_SECONDS_MAX = 1.0, 600.0
"""Initial and maximum retry delay of the background heal. It doubles with each error."""
TURN_POLL_SECONDS = 4.0
"""The longest pause of a background healer between two attempts to get the turn."""


class Monitor(Protocol):
    """What a healer needs from `MembershipMonitor`."""

    def probe(self, child: int) -> None: ...
    async def quiet(self) -> None: ...


def _is_whole_graph_up(node: Translator) -> bool:
    if node.parents:
        return all(map(_is_whole_graph_up, node.parents))
    return all(each.state is State.UP for each in children_first(node))


@define(eq=False)
class HealService(ABC):
    """Runs the heals of one afr: on request, and automatically when a child comes back online."""

    afr: ReplicaSet
    trouble: str = field(init=False, default="")
    """A message about the error of the last volume-wide heal."""
    after_accept: list[HealReport] | None = field(init=False, default=None)
    """Reports of the heals since the operator accepted a replica.

    The accepting command includes them in the report of its own heal, which starts shortly afterwards.
    """
    heal_progress: HealProgress | None = field(init=False, default=None)
    """Progress of the running volume-wide heal."""
    pause: float = field(init=False, default=PAUSE_SECONDS)
    _pausing: bool = field(init=False, default=False)
    _wanted: bool = field(init=False, default=False)
    _running: ReplyFuture[None] | None = field(init=False, default=None)
    _turn: anyio.Lock = field(init=False, factory=anyio.Lock)
    _began: float = field(init=False)
    faults: Faults = field(init=False)
    turns: HealTurns = field(init=False)
    awaits_turn: bool = field(init=False, default=False)
    """Whether a background heal will start after a pause, because another heal had the turn."""
    _has_waited: bool = field(init=False, default=False)

    def __attrs_post_init__(self) -> None:
        self.faults = Faults(self.afr.name)
        self.turns = HealTurns(self.afr)
        self._began = self.afr.seams.clock.monotonic()

    # --- what a healer implements ------------------------------------------------------------------------------------

    @property
    @abstractmethod
    def may_heal(self) -> bool:
        """Whether enough replicas are online."""

    @abstractmethod
    async def heal(self, gfid: Gfid | None, full: bool, *, pace: Throttle | None = None) -> HealReport:
        """Heal one object, or all. `full` also compares the copies that are not known to differ."""

    @abstractmethod
    async def heal_on_request(
        self,
        gfid: Gfid | None,
        full: bool,
        policy: Policy | None,
        name: bytes,
        on_healed: OnHealed,
        pace: Throttle | None,
    ) -> HealReport:
        """Like `heal`, for an operator who waits for the result. See `Assembly.heal`."""

    @abstractmethod
    async def _heal_in_background(self, listed: float) -> HealReport:
        """Heal what is known to need it. The report lists at most `listed` healed objects."""

    @abstractmethod
    async def finish_interrupted(self) -> None:
        """Make the outcome of a killed process's changes final, before anyone reads them."""

    @abstractmethod
    async def candidates(self, full: bool, on: Collection[int] | None = None) -> Set[Gfid]:
        """Return the objects that may need healing, according to the replicas `on` or those online."""

    @abstractmethod
    async def pending(self, on: Collection[int] | None = None) -> HealReport:
        """Report what needs healing, without changing anything."""

    # --- scheduling --------------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Start a background heal as soon as enough children are online. Call this when a child comes up."""
        self._wanted = True
        if self.afr.self_heal_daemon and self.may_heal and self._running is None:
            self._running = ReplyFuture()
            self.afr.tasks.start_daemon(self._background())

    def wake_later(self) -> None:
        """Start a background heal after a delay.

        Call this when a replica missed a change but stays online. The cause, such as a full disk, may persist.
        """
        if self.afr.self_heal_daemon and not self._pausing:
            self._pausing = True
            self.afr.tasks.start_daemon(self._wake_after_pause())

    async def _background(self) -> None:
        try:
            while self._wanted:
                self._wanted = False
                listed = HEALED_LISTED if self.after_accept is None else math.inf
                report = await self._heal_in_background(listed)
                if not report.pending and not report.failed:
                    self.pause = PAUSE_SECONDS
                elif self.trouble or self.afr.replicas.all_online or self._blames_online(report):
                    self.wake_later()  # otherwise a returning child wakes the healer
        except TurnLost:
            if not self.awaits_turn:
                self.awaits_turn = True
                self.afr.tasks.start_daemon(self._wake_for_turn())
        except OSError as error:
            log_ignored(log, error)
            self.wake_later()
        finally:
            running, self._running = self._running, None
            if running is not None:
                running.resolve(None)

    def _blames_online(self, report: HealReport) -> bool:
        online = set(map(self.afr.replicas.name_of, self.afr.replicas.up))
        return any(online.intersection(item.blamed) for item in (*report.pending, *report.failed))

    async def _wake_for_turn(self) -> None:
        """Try again until this client has had a turn. The other healer may exit, or skip large files."""
        seams = self.afr.seams
        await seams.clock.sleep(seams.random.uniform(0.25, 1) * (TURN_POLL_SECONDS if self._has_waited else 1))
        self.awaits_turn, self._has_waited = False, True
        self.wake()

    @asynccontextmanager
    async def _background_turn(self, monitor: Monitor) -> AsyncIterator[None]:
        """Have the turn among all clients during the block, or raise `TurnLost`."""
        async with self.turns.in_background():
            self.require_turn()
            has_waited, self._has_waited = self._has_waited or self.awaits_turn, False
            if has_waited and self._rebuilding():  # the other healer may have finished, which saves a walk of the tree
                for replica in sorted(self.afr.replicas.up):
                    monitor.probe(replica)
                await monitor.quiet()
            yield

    def _requested_turn(self, pace: Throttle) -> AbstractAsyncContextManager[None]:
        """Take over from the background healers, unless the heal is throttled and would be slower than they are."""
        return nullcontext() if pace.is_limited else self.turns.on_request()

    def require_turn(self) -> None:
        if self.turns.must_yield():
            raise TurnLost

    def _publish_partial(self, healed: Collection[HealItem], unlisted: int) -> None:
        """Report what a heal has done before it lost the turn. That says nothing about any other object."""
        if healed:
            self.afr.changed()
            self.publish(NULL_GFID, False, HealReport(list(healed), unlisted=unlisted))

    def _rebuilding(self) -> list[int]:
        members = self.afr.replicas.members
        return sorted(members.online & (members.resyncing | members.suspects))

    def _may_exit_soon(self) -> bool:
        """Return whether this process may exit at any moment, like a command that only lists a directory."""
        return self.afr.graph.options.one_shot or self.afr.seams.clock.monotonic() - self._began < STAYS_SECONDS

    async def _wake_after_pause(self) -> None:
        """Wake the healer after the retry delay. If too few children are online then, the next to come up wakes it."""
        pause, self.pause = self.pause, min(2 * self.pause, PAUSE_SECONDS_MAX)
        await self.afr.seams.clock.sleep(pause)
        self._pausing = False
        self.wake()

    @property
    def is_running(self) -> bool:
        """Whether a background heal is running in this client."""
        return self._running is not None

    async def rest(self) -> None:
        """Wait until no background heal is running in this client. One that awaits its turn is not running."""
        while self._running is not None:
            with best_effort(log):
                await self._running

    def progress(self) -> healing.HealProgress | None:
        """Return the progress of the running volume-wide heal, or None unless that has found work."""
        running = self.heal_progress
        if running is None or not running.total:
            return None
        fills = bool(self.afr.replicas.resyncing)
        left = None if fills else running.seconds_left
        return healing.HealProgress(running.done, running.total, left, running.begun, running.pace.bytes, fills)

    def index_filter(self) -> bytes | None:
        """Return the filter with which bricks omit the objects that only wait for an offline replica, if any may.

        That replica may also belong to a mirror above or below this one, which shares the indices.
        """
        replicas, keys = self.afr.replicas, self.afr.replicas.keys
        if self._rebuilding() or (replicas.all_online and _is_whole_graph_up(self.afr)):
            return None
        blame = [key for replica in sorted(replicas.up) for key in (keys.pending[replica], keys.moved[replica])]
        return "\0".join([keys.incomplete, *blame]).encode(errors="surrogateescape")

    async def marked(
        self, indices: Sequence[str] = INDICES, on: Collection[int] | None = None, index_filter: bytes | None = None
    ) -> GfidSet | None:
        """Return the objects that have changelog counters, or recently had. Return None if a child keeps no index."""

        def call() -> Call:
            own = self.afr.replicas.own_call()
            return own if index_filter is None else own.with_xdata({INDEX_FILTER_KEY: index_filter})

        found = GfidSet()
        for number in sorted(self.afr.replicas.up if on is None else on):
            if await self.afr.fencing.ask(number, lambda node: index_of(node, call(), indices, found)) is None:
                return None
        return found

    async def healable(self, index_filter: bytes | None) -> Set[Gfid]:
        """Return the `candidates` of an index heal that pass the filter."""
        if index_filter is not None:
            with best_effort(log):  # the full search handles or reports the error
                if (found := await self.marked(index_filter=index_filter)) is not None:
                    return found
        return await self.candidates(False)

    async def outstanding(self) -> GfidSet:
        """Return the objects that the bricks list as work for a heal now. This is cheap enough to poll."""
        return await self.marked(index_filter=self.index_filter()) or GfidSet()

    @asynccontextmanager
    async def _my_turn(self) -> AsyncIterator[None]:
        await self._turn.acquire()
        try:
            yield
        finally:
            if self._turn.statistics().owner == anyio.get_current_task():  # not if cancelled in `_turn_released`
                self._turn.release()

    @asynccontextmanager
    async def _turn_released(self) -> AsyncIterator[None]:
        """Let other heals run during the block. Those that are already waiting run before it ends."""
        heal_progress = self.heal_progress
        self._turn.release()
        try:
            yield
        finally:
            await self._turn.acquire()
        self.heal_progress = heal_progress

    def _set_trouble(self, trouble: str) -> None:
        if trouble != self.trouble:
            self.trouble = trouble
            self.afr.graph.node_changed()

    def publish(self, gfid: Gfid | None, compared: bool, report: HealReport) -> None:
        if self.after_accept is not None and len(self.after_accept) < AFTER_ACCEPT_MAX:
            self.after_accept.append(report)
        for listener in self.afr.heal_listeners:
            listener(gfid, compared, report)


CACHED_MIN = 20
"""A smaller backlog is inspected again for each status."""


class WaitingCache[T]:
    """What status polls have found out about the objects that only wait for an offline replica. Sizes may lag."""

    def __init__(self) -> None:
        self._epoch, self._known = -1, dict[Gfid, T | None]()

    async def refresh(self, healer: HealService, sample: Collection[Gfid]) -> dict[Gfid, T | None]:
        """Return an entry for each such object in the sample. The caller fills in those that are None."""
        epoch, index_filter, waiting = healer.afr.replicas.epoch, healer.index_filter(), set[Gfid]()
        if index_filter is not None and len(sample) >= CACHED_MIN:
            healable = await healer.marked(index_filter=index_filter)
            waiting = waiting if healable is None else {gfid for gfid in sample if gfid not in healable}
        known = self._known if epoch == self._epoch else {}
        self._epoch, self._known = epoch, {gfid: known.get(gfid) for gfid in sorted(waiting)}
        return self._known


BLOCK_BYTES = 512
"""The unit of `st_blocks`."""


type OnHealed = Callable[[HealItem], object]


def ignore(item: object) -> None:
    """Default callback, for callers that do not want to be notified of each object."""


STAYS_SECONDS = 30.0
"""A process that has had the volume open for this long will probably keep running."""
