"""Running the heal of one object or one batch, and recording its result. Sweeps and repairs share this.

An unexpected exception fails only the heal in which it occurs.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import cache

import anyio
import anyio.lowlevel
import attrs
from attrs import define, field

from volgraph.graph import (
    Gfid,
    host,
)
from volgraph.graph.healing import HealCode, HealItem, NameChange
from volgraph.graph.logs import get_logger
from volgraph.translators.cluster.afr.mirror.heal.service import Faults
from volgraph.translators.cluster.afr.mirror.report import replica_errors
from volgraph.translators.cluster.afr.mirror.scan import drop_from_indices, path_of_directory

from ..state import BlameMirror
from .context import (
    NAMES_IN_MESSAGE,
    Damaged,
    HealBlocked,
    HealBusy,
    HealContext,
    HealDeferred,
    HealedFile,
    SplitBrain,
    name_in_report,
    nothing,
)
from .run import Result, Run, reason_for
lazy from .batch import BATCH_SECONDS, heal_batch
lazy from .data import run_shielded
lazy from .inode import heal_object
lazy from .renames import has_move_counters
lazy from .scheduler import HealQueue

log = get_logger("afr")


@define(eq=False)
class HealRunner:
    """Heals objects, and turns each outcome into a report item."""

    afr: BlameMirror
    faults: Faults
    _came_back_before: dict[Gfid, tuple[NameChange, ...]] = field(init=False, factory=dict)
    """By directory, entries of an old disk that a lookup has restored, kept for the daemon to report."""
    _groups: dict[tuple[str, ...], tuple[str, ...]] = field(init=False, factory=dict)
    """Interned tuples of replica names, for reports."""

    async def heal_batch(self, run: Run, queue: HealQueue) -> None:
        """Heal a batch of small files."""
        waiting = list(queue.small)
        try:
            healed, left = await run_shielded(self.afr, heal_batch(self.afr, run, queue.small), lambda: BATCH_SECONDS)
        except OSError:
            raise
        except Exception as fault:
            self.faults.report(fault, "a batch of small files")
            healed, left = [], [gfid for gfid in waiting if gfid not in queue.small]
        queue.alone.update(dict.fromkeys(left))
        self._record_files(healed, run)

    def _record_files(self, healed: Iterable[HealedFile], run: Run) -> None:
        named = cache(self.names_of)
        for file in healed:
            path = run.findings.path_of(file.gfid)
            run.record(Result.HEALED, HealItem(file.gfid, named(file.sinks), named(file.sources), path=path))
            run.findings.names.pop(file.gfid, None)  # the item has its path, and a file is never an ancestor

    async def heal_one(self, gfid: Gfid, run: Run, queue: HealQueue, before_sync: Callable[[], None] = nothing) -> None:
        """Heal one object, and add to `queue` the objects that need healing as a result."""
        # The attributes in replies to changes are not used.
        call = attrs.evolve(self.afr.replicas.own_call(), attributes=False)
        healing = HealContext(self.afr, gfid, call, run, before_sync=before_sync, on_healed_along=queue.forget)
        item = HealItem(gfid)
        run.results.waiting.discard(gfid)
        run.results.stuck.discard(gfid)
        healing.created_on = run.findings.unfilled.pop(gfid, set()) | run.findings.empty_files.get(gfid, set())
        result = await self._attempt(healing, item, queue.add)
        self._record_files(healing.created_files, run)
        self._describe(healing, item)
        await self._explain(healing, result, item)
        if result in (Result.PENDING, Result.FAILED, Result.SPLIT):
            log.debug("%s: cannot heal %s yet: %s", self.afr.name, host.fsdecode(item.path or gfid.text), item.reason)
        run.record(result, item)
        if run.request.is_scrub and result in (Result.NOTHING, Result.HEALED):
            for child in healing.nonmembers:
                run.results.compared_without.setdefault(child, set()).add(gfid)
        if gfid in run.results.unhealed and gfid not in run.results.waiting and healing.may_be_directory:
            run.results.stuck.add(gfid)
        run.results.progressed = run.results.progressed or healing.progress
        if has_move_counters(healing):
            run.results.moved.add(gfid)
        elif result in (Result.GONE, Result.NOTHING) and not run.request.is_scrub:
            await drop_from_indices(self.afr, gfid, exists=result is Result.NOTHING)

    async def _attempt(self, healing: HealContext, item: HealItem, found: Callable[[Gfid], None]) -> Result:
        """Heal an object. If it stays unhealed, store the cause in `item`."""
        gfid, run = healing.gfid, healing.run
        try:
            return await run_shielded(self.afr, heal_object(healing, found), lambda: healing.seconds_left)
        except HealDeferred as error:
            item.reason, item.errors = str(error), replica_errors(error)
            run.results.met_other_healer |= isinstance(error, HealBusy)
            if isinstance(error, HealBlocked):
                item.code = HealCode.BLOCKED
                run.results.waiting.add(gfid)
            return Result.PENDING
        except SplitBrain as error:
            item.reason, item.conflicts = str(error), error.conflicts
            return Result.SPLIT
        except Damaged as error:
            item.reason, item.code, item.damaged = error.reason, HealCode.DAMAGED, self.names_of(error.copies)
        except OSError as error:
            item.reason, item.errors = reason_for(error), replica_errors(error)
        except Exception as fault:
            item.reason = run.results.fault = self.faults.report(fault, run.findings.path_of(gfid) or gfid)
        except anyio.get_cancelled_exc_class():  # a short command is exiting; the next heal could not report this
            if came_back := healing.reappeared():
                self._log_reappeared(run.findings.path_of(gfid), came_back)
            raise
        return Result.FAILED

    def _describe(self, healing: HealContext, item: HealItem) -> None:
        """Add the path, the roles of the replicas and the changed entries to `item`."""
        blamed, sources = healing.roles()
        item.blamed = self._interned(tuple(sorted({*map(healing.name, blamed), *item.damaged})))
        item.sources, item.path = self.names_of(sources), healing.run.findings.path_of(item.gfid)
        item.removed = tuple(healing.removed)
        item.came_back = (*self._came_back_before.pop(item.gfid, ()), *healing.reappeared())

    async def _explain(self, healing: HealContext, result: Result, item: HealItem) -> None:
        """Pass the heal's remarks on to the operator, in `item` or in the log."""
        gfid, run = healing.gfid, healing.run
        if result in (Result.HEALED, Result.SPLIT):
            remarks = run.results.remarks.pop(gfid, [])[:NAMES_IN_MESSAGE]
            if result is Result.HEALED:
                item.reason = "; ".join(filter(None, (healing.cause, *remarks)))
            # Log the remarks unless they appear in a report that the operator reads.
            if remarks and not (result is Result.HEALED and run.request.is_requested):
                await self.log_remarks(gfid, remarks, item.path)
        if item.came_back and not run.request.is_requested:
            self._log_reappeared(item.path or await path_of_directory(self.afr, gfid), item.came_back)

    def report_later(self, healing: HealContext) -> None:
        """Keep the entries that a repair has restored for the next report about their directory."""
        if came_back := healing.reappeared():
            self._came_back_before[healing.gfid] = (*self._came_back_before.get(healing.gfid, ()), *came_back)

    async def log_remarks(self, gfid: Gfid, remarks: Sequence[str], path: bytes | None = None) -> None:
        """Log the remarks of a heal whose report nobody reads, such as a conflict copy that was saved."""
        path = path or await path_of_directory(self.afr, gfid) or b"a directory"
        log.warning("%s has healed %s (%s)", self.afr.name, host.fsdecode(path), "; ".join(remarks[:NAMES_IN_MESSAGE]))

    def _log_reappeared(self, directory: bytes | None, came_back: Sequence[NameChange]) -> None:
        """Log entries that reappeared, since nobody reads the report of a background heal."""
        path = host.fsdecode(directory or b"a directory")
        names = ", ".join(repr(host.fsdecode(each.path)) for each in came_back[:NAMES_IN_MESSAGE])
        more = len(came_back) - NAMES_IN_MESSAGE
        listed = f"{names} and {more:,} more" if more > 0 else names
        log.warning(
            "%s: in %s, the heal restored %s\nhint: remove again any entry that was removed on purpose",
            self.afr.name,
            path,
            listed,
        )

    def names_of(self, children: Iterable[int]) -> tuple[str, ...]:
        return self._interned(tuple(name_in_report(self.afr, child) for child in sorted(children)))

    def _interned(self, copies: tuple[str, ...]) -> tuple[str, ...]:
        """Intern a tuple of replica names. A report may have a million items."""
        return self._groups.setdefault(copies, copies)
