"""When the daemon heals: periodic scrubs, and a healer for mirrors that have none.

A scrub is a throttled byte-for-byte comparison of all replicas, since a disk can lose or corrupt data silently. It may
take days. Its position and completion time are stored on the bricks, so a restarted process keeps to the same schedule.
Several processes may have that schedule: the one that gets the `ScrubLease` scrubs for all.
"""

import errno
import logging
import math
from collections.abc import Awaitable, Callable

import anyio
from attrs import define, field

from volgraph.graph import ROOT_LOC, Call, Flock, Graph, LockCommand, LockType, State, Translator, children_first
from volgraph.graph.admin import Healable, HealListener, SelfHealing, members_of, mirrors_in
from volgraph.graph.graph import written_nodes
from volgraph.graph.healing import HealHistory, HealReport, HealRequest
from volgraph.graph.logs import best_effort, get_logger, log_ignored

from .events import log_event

log = get_logger()

# --- scrubs -----------------------------------------------------------------------------------------------------------

SLEEP_SECONDS = 3600.0
"""The longest sleep before the date is checked again, in case the clock was changed."""
SCRUB_RETRY_SECONDS = 60.0
"""The pause after an error, and while another process scrubs."""
LEASE_DOMAIN = "volgraph-scrub-1"
LEASE_SECONDS = 120
"""How long a silent process keeps others from scrubbing. Those whose clocks differ by more may scrub concurrently."""


def log_scrub(mirror: str, report: HealReport) -> None:
    healed, conflicts = len(report.healed), len(report.split_brain)
    text = f"{mirror} has compared all files: {healed:,} healed, {conflicts:,} in conflict"
    log_event(logging.INFO, text, "verified", mirror=mirror, healed=str(healed), conflicts=str(conflicts))


def log_failed_scrub(mirror: str, error: OSError) -> None:
    log.warning("%s: the scrub failed and will be retried: %s", mirror, error)


@define(eq=False)
class ScrubLease:
    """The right to run a mirror's scheduled scrub. It only saves work: concurrent scrubs are safe.

    It is a lock on the root of the first replica, since a scrub needs all of them. The byte range is the next
    `LEASE_SECONDS` of wall time, so the lock of a suspended process stops conflicting.
    """

    _replica: Translator
    _call: Call
    _start: int | None = field(init=False, default=None)

    async def renew(self) -> bool:
        """Take or extend the lease. Return False only if another process has it: no error may prevent a scrub."""
        start = self._replica.seams.clock.time_ns() // 10**9
        if start == self._start or not any(node.remote for node in children_first(self._replica)):
            return True  # a local brick has only one process
        try:
            await self._set(LockType.WRITE, start)
        except OSError as error:
            log_ignored(log, error)
            return error.errno != errno.EAGAIN
        self.release()
        self._start = start
        return True

    async def hold(self) -> None:
        """Keep renewing the lease. Return if another process has taken it."""
        while await self.renew():
            await self._replica.seams.clock.sleep(LEASE_SECONDS / 4)

    def release(self) -> None:
        """Unlock without waiting for the reply."""

        async def unlock(start: int) -> None:
            with best_effort(log):
                await self._set(LockType.UNLOCK, start)

        if self._start is not None:
            self._replica.graph.tasks.start_daemon(unlock(self._start))
            self._start = None

    async def _set(self, type: LockType, start: int) -> None:
        await self._replica.inodelk(
            self._call, LEASE_DOMAIN, ROOT_LOC, LockCommand.SET, Flock(type, start, LEASE_SECONDS)
        )


@define(eq=False)
class ScrubSchedule:
    """The scrub schedule of one mirror."""

    node: Translator
    mirror: SelfHealing
    every: float
    """The seconds between two scrubs."""
    rate: float = math.inf
    """Bytes per second."""
    afterwards: Callable[[], Awaitable[None]] | None = None
    """Runs after each complete scrub."""
    _ended_at: float = field(init=False, default=0.0)
    """When the last scrub ended, for bricks that do not store it."""

    async def run(self) -> None:
        while True:
            await self._wait_all_active(True)
            await self.mirror.idle()
            try:
                left = await self._seconds_left()
            except OSError as error:
                log_failed_scrub(self.node.name, error)
                left = SCRUB_RETRY_SECONDS
            if left > 0:
                await self.node.seams.clock.sleep(min(left, SLEEP_SECONDS))
            else:
                await self._compare()

    async def _seconds_left(self) -> float:
        last = max((await self.mirror.history()).compared_at or 0.0, self._ended_at)
        return last + self.every - self._now()

    async def _compare(self) -> None:
        """Scrub until done, or until a replica goes offline. The next scrub starts with what is left."""
        report: HealReport | None = None
        lease = ScrubLease(self.node.children[0], Call(lk_owner=self.node.seams.random.randbytes(16)))

        async def hold() -> None:
            await lease.hold()
            tasks.cancel_scope.cancel()

        async def compare() -> None:
            nonlocal report
            try:
                if await lease.renew() and await self._seconds_left() <= 0:  # the last holder may have just finished
                    tasks.start_soon(hold)
                    report = await self.mirror.heal(HealRequest(verify=True, rate=self.rate, background=True))
            except OSError as error:
                log_failed_scrub(self.node.name, error)
            finally:
                lease.release()
            tasks.cancel_scope.cancel()

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(compare)
            await self._wait_all_active(False)
            tasks.cancel_scope.cancel()
        if report is None:
            await self.node.seams.clock.sleep(SCRUB_RETRY_SECONDS)
            return
        self._ended_at = self._now()
        log_scrub(self.node.name, report)
        if self.afterwards is not None:
            await self.afterwards()

    def _now(self) -> float:
        return self.node.seams.clock.time_ns() / 1e9

    async def _wait_all_active(self, up: bool) -> None:
        """Wait until all replicas are active or, if `up` is false, until one is not."""
        while all(member.active for member in members_of(self.node).values() if member.configured) is not up:
            await self.node.graph.next_change()


# --- background heals -------------------------------------------------------------------------------------------------

POLL_SECONDS = 5.0
"""How often a mirror without a healer of its own is asked for pending heals."""


def healers_of(graph: Graph) -> dict[Translator, SelfHealing]:
    """Return a healer for each mirror: its own, or a `PollingHealer`.

    This includes the sites of a flattened tree, which start to run if their bricks turn out to be stored as a tree.
    """
    return {
        node: mirror if isinstance(mirror, SelfHealing) else PollingHealer(node, mirror)
        for node, mirror in mirrors_in(written_nodes(graph.top)).items()
    }


async def once_running(graph: Graph, mirror: Translator, task: Callable[[], Awaitable[None]]) -> None:
    """Run a task of a mirror from `healers_of`. That of a site waits until the site runs, which may be never."""
    while mirror not in graph.nodes:
        await graph.next_change()
    await task()


def start_heal_triggers(graph: Graph) -> dict[Translator, SelfHealing]:
    """Have every mirror look for pending heals, for as long as the graph is open. Return their healers."""
    healers = healers_of(graph)
    for node, healer in healers.items():
        graph.tasks.start_daemon(once_running(graph, node, healer.watch))
    return healers


class PollingHealer(SelfHealing):
    """The background healer of a plain `Healable`. It heals at intervals, and whenever a node changes state."""

    def __init__(self, node: Translator, mirror: Healable) -> None:
        self._node, self._mirror = node, mirror
        self._listeners: list[HealListener] = []
        self._enabled = True
        self._turn = anyio.Lock()

    @property
    def auto_heal(self) -> bool:
        return self._enabled

    def disable_auto_heal(self) -> None:
        self._enabled = False

    def subscribe(self, listener: HealListener) -> Callable[[], None]:
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    async def pending(self) -> HealReport:
        return await self._mirror.pending()

    async def history(self) -> HealHistory:
        return await self._mirror.history()

    async def heal(self, request: HealRequest) -> HealReport:
        async with self._turn:  # a scrub and a poll must not overlap
            report = await self._mirror.heal(request)
        for listener in self._listeners:
            listener(None, request.verify, report)
        return report

    async def watch(self) -> None:
        while self._enabled:
            try:
                if self._node.state is State.UP and not (await self.pending()).clean:
                    await self.heal(HealRequest())
            except OSError as error:
                log.info("%s is not healed: %s", self._node.name, error)
            except Exception:  # a plugin's bug must not stop the process that has the volume open
                log.exception("%s is not healed", self._node.name)
            await self._pause()

    async def _pause(self) -> None:
        async with anyio.create_task_group() as tasks:

            async def end_on_change() -> None:
                await self._node.graph.next_change()
                tasks.cancel_scope.cancel()

            tasks.start_soon(end_on_change)
            await self._node.seams.clock.sleep(POLL_SECONDS)
            tasks.cancel_scope.cancel()
