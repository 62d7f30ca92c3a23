"""Repairs for a waiting caller: the small heals that a fop needs before it can continue.

They do not wait for the daemon's turn. Whatever the caller does not need is left to the background heal.
"""

import errno
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from itertools import product

from attrs import define, field

from volgraph.graph import (
    ROOT_GFID,
    Gfid,
    Loc,
    fail,
)
from volgraph.graph.errors import ABSENT, ReplicasDiffer
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.heal.service import Faults, ignore
from volgraph.translators.cluster.afr.mirror.replicas import QUICK_BYTES_MAX
from volgraph.translators.cluster.afr.mirror.scan import UNDER_CHANGE, GfidLocator, path_of_directory

from ..read.lookup import lookup
from ..state import BlameMirror
from .context import HealContext, HealDeferred, MembershipChanged, SplitBrain
from .run import Run, RunRequest, configured_policy
from .runner import HealRunner
lazy from .data import keep_edits, rewrite_source
lazy from .entry import heal_one_entry, settle_in_doubt
lazy from .inode import heal_object
lazy from .renames import ancestors_on, forget_relocated
lazy from .replica_count import want_copies
lazy from .scheduler import HealQueue
lazy from .sources import detect_restored_counters, examine_contents, mark_verified

log = get_logger("afr")


PLACING_ROUNDS = 3
"""How many times a waiting caller heals the ancestors of an object whose location differs between replicas."""


@define(eq=False)
class CallerRepairs:
    """Implements `Repairs`."""

    afr: BlameMirror
    runner: HealRunner
    faults: Faults
    _being_compared: set[Gfid] = field(init=False, factory=set)

    # --- file contents -----------------------------------------------------------------------------------------------

    async def examine(self, gfid: Gfid) -> bool:
        """Return whether one copy of this file was edited out of band.

        An edit is journaled before a client reads one copy and writes to all. Also returns False if the check is not
        possible now.
        """
        healing = HealContext(self.afr, gfid, self.afr.replicas.own_call())
        try:
            with self.faults.as_errors(gfid):
                await healing.inspect()
                async with healing.holding(Kind.DATA):
                    await healing.inspect()
                    await examine_contents(healing, quick=True)
                    await detect_restored_counters(healing, quick=True)
                    self.afr.replicas.uncompared.discard(gfid)
                    await healing.inspect()
        except (OSError, HealDeferred, SplitBrain) as error:
            log_ignored(log, error)
            return False
        if healing.propagates_edit:
            await self._propagate_edit(healing)
        return healing.propagates_edit or healing.marked(Kind.DATA)

    async def _propagate_edit(self, edited: HealContext) -> None:
        """Propagate an out-of-band edit while a caller waits. A large file is left to the background heal."""
        if edited.size > QUICK_BYTES_MAX:
            self.afr.healer.wake()
            return
        healing = HealContext(self.afr, edited.gfid, edited.call)
        healing.request_comparison(edited.gfid)
        healing.propagates_edit, healing.rules = True, edited.rules
        # The other copies are already blamed, so the next heal continues after a failure.
        with suppress(HealDeferred, SplitBrain), best_effort(log), self.faults.as_errors(edited.gfid):
            await heal_object(healing, ignore)

    async def compare(self, gfid: Gfid) -> None:
        """Compare the whole contents of a file while a caller waits, and blame the replicas that differ or are corrupt.

        Does nothing while a replica is offline. Raises EBUSY if the comparison has to wait.
        """
        await self._retry_with_online(partial(self._compare, gfid))

    async def _compare(self, gfid: Gfid) -> None:
        if not self.afr.replicas.all_online:
            return
        healing = HealContext(self.afr, gfid, self.afr.replicas.own_call())
        await healing.inspect()
        if len(healing.found) == len(healing.members):  # otherwise it was removed, or awaits a heal
            async with healing.holding(Kind.DATA, waits=True):
                await healing.inspect()
                await examine_contents(healing)
                await mark_verified(healing)
        self.afr.replicas.unverified.pop(gfid, None)

    def compare_soon(self, gfid: Gfid) -> None:
        """Compare a file in the background, and heal it. A replica has reported corruption to a reader."""

        async def compare() -> None:
            with best_effort(log):
                await self.compare(gfid)
                self.afr.healer.wake()
            self._being_compared.discard(gfid)

        if gfid not in self._being_compared:
            self._being_compared.add(gfid)
            self.afr.tasks.start(compare())

    def rewrite_soon(self, gfid: Gfid) -> None:
        """Have a file rewritten after a sync has failed, even if too few replicas are online for a heal."""
        self.afr.healer.wake_later()
        if len(self.afr.replicas.up) == 1 and not self.afr.healer.may_heal:
            self.afr.tasks.start(self._rewrite_only_copy(gfid))

    async def _rewrite_only_copy(self, gfid: Gfid) -> None:
        """Rewrite the only online copy if it blames all others, so that none of them can become its source."""
        healing = HealContext(self.afr, gfid, self.afr.replicas.own_call(), some_copies=True)
        # The brick keeps its record after a failure, so the next sync fails and starts another attempt.
        with suppress(HealDeferred, SplitBrain), best_effort(log), self.faults.as_errors(gfid):
            await healing.inspect()
            if not any(copy.record.sync_failed for copy in healing.copies.values()):
                return
            async with healing.holding(Kind.DATA, waits=True):
                await healing.inspect()
                for child, copy in healing.copies.items():
                    others = set(range(len(self.afr.children))) - {child}
                    if copy.record.sync_failed and all(copy.record.blames(other, [Kind.DATA]) for other in others):
                        await rewrite_source(healing, child)

    async def keep_edits(self, gfid: Gfid) -> None:
        """Before a file is removed, save the out-of-band edits made on a replica that was offline as conflict copies.

        Raises EBUSY if this has to wait, and other errors if it cannot be done.
        """
        await self._retry_with_online(partial(self._keep_edits, gfid))

    async def _keep_edits(self, gfid: Gfid) -> None:
        healing, found = HealContext(self.afr, gfid, self.afr.replicas.own_call(), some_copies=True), list[Gfid]()
        await healing.inspect()
        if healing.marked(Kind.DATA):
            async with healing.holding(Kind.DATA, waits=True):
                await healing.inspect()
                await keep_edits(healing, found.append)
        if found:
            self.afr.healer.wake()

    async def want_copies(self, gfid: Gfid, number: int) -> None:
        """Raise the replica count of a file to `number` before it gets a name that requires that many.

        The missing copies are blamed. A small file is copied immediately, a large one in the background. Raises EBUSY
        if this has to wait.
        """
        if not await self._retry_with_online(partial(want_copies, self.afr, gfid, number)):
            return
        healing = HealContext(self.afr, gfid, self.afr.replicas.own_call())
        # The copies are already blamed, so the next heal continues after a failure.
        with suppress(HealDeferred, SplitBrain), best_effort(log), self.faults.as_errors(gfid):
            await healing.inspect()
            if healing.size <= QUICK_BYTES_MAX:
                await heal_object(healing, ignore)
                return
        self.afr.healer.wake()

    async def _retry_with_online[R](self, work: Callable[[], Awaitable[R]]) -> R:
        """Run `work` for a waiting caller, and retry without any replica that goes offline or loses the object.

        The caller would not have noticed had the replica gone earlier. Raises EBUSY if the work has to wait.
        """
        retries_left = len(self.afr.children)
        while True:
            retries_left -= 1
            try:
                with self.faults.as_errors("an object that a client is waiting for"):
                    return await work()
            except (HealDeferred, SplitBrain, OSError) as error:
                why = error if isinstance(error, OSError) else error.__cause__
                if retries_left and isinstance(why, OSError) and why.errno in (errno.ENOTCONN, *ABSENT):
                    continue
                if isinstance(error, OSError):
                    raise
                raise fail(errno.EBUSY, str(error)) from None

    # --- directory entries and whole objects -------------------------------------------------------------------------

    async def settle(self, directory: Gfid, name: bytes, frees: bool = False) -> bool:
        """Heal one directory entry, or all if `name` is empty, while a caller waits.

        This is needed if replicas have different objects at the name, or if too few have it. Contents follow in the
        background. `frees` means that the caller is about to change the entry. Return False if nothing changed or the
        heal is not possible now.
        """
        return await self._settle(Run(), directory, name, frees)

    async def settle_ancestors(self, directory: Gfid) -> None:
        """Call `settle` for each component of the path to a directory that a replica lacks."""
        parent, call = ROOT_GFID, self.afr.replicas.own_call()
        with best_effort(log):
            for name in filter(None, (await path_of_directory(self.afr, directory)).split(b"/")):
                await self.settle(parent, name)
                parent = (await lookup(self.afr, call, Loc(parent=parent, name=name), settled=True)).iatt.gfid

    async def settle_in_doubt(self, directories: Collection[Gfid], waits: bool = True) -> None:
        """Settle in-doubt entry operations while a caller waits. Contents follow in the background.

        Unless `waits` is set, directories that other clients have locked are skipped.
        """
        run = Run()
        with best_effort(log), self.faults.as_errors("an object that a client is waiting for"):
            marked = {*directories, *(await self.afr.healer.marked([UNDER_CHANGE]) or ())}
            await settle_in_doubt(self.afr, run, marked, ignore, waits)
            for gfid, remarks in run.results.remarks.items():
                await self.runner.log_remarks(gfid, remarks)
        self.afr.healer.wake()

    async def heal_now(self, gfid: Gfid, kinds: Collection[Kind] = tuple(Kind)) -> None:
        """Heal these kinds of change of one object while a caller waits, without waiting for unrelated heals.

        If the object is blocked by a missed creation or move, the directories involved are healed first. What cannot be
        done now stays pending, and the contents of a directory's entries follow in the background.
        """
        afr = self.afr
        run = Run(RunRequest(kinds=kinds, is_awaited=True, default_policy=configured_policy(afr)))
        left_to_background = HealQueue(afr, run, {})
        for _ in range(PLACING_ROUNDS):
            epoch = afr.replicas.epoch
            await self.runner.heal_one(gfid, run, left_to_background)
            if gfid in run.results.waiting:
                run = run.with_request(kinds={*kinds, Kind.ENTRY})
                for directory in await self._ancestors_top_down(run, {gfid} | run.renames.unplaced):
                    await self.runner.heal_one(directory, run, left_to_background)
            elif epoch == afr.replicas.epoch:
                break
        if run.results.progressed:
            afr.changed()
        self.afr.healer.wake()

    async def _ancestors_top_down(self, run: Run, gfids: Collection[Gfid]) -> list[Gfid]:
        """Return the directories that contain these objects on any online replica, each after its parent."""
        places = product(sorted(self.afr.replicas.up), sorted(gfids))
        chains = [await ancestors_on(self.afr, run, child, gfid) for child, gfid in places]
        return list(dict.fromkeys(directory for chain in chains for directory in reversed(chain)))

    async def settle_location(self, parent: Gfid, directory: Gfid) -> bool:
        """Heal the location of a directory that replicas have in different places, while a caller waits.

        Until it has one location, whatever a caller removes at the old one would also disappear from the new one.
        Raises EIO if that takes a volume-wide heal.
        """
        run = Run()
        changed = await self._settle(run, parent)
        for _ in range(PLACING_ROUNDS):  # its new parent may have moved too
            if directory not in run.renames.unplaced:
                return changed
            unplaced, run.renames.disputed, changed = sorted(run.renames.unplaced), set(), True
            for above in await self._ancestors_top_down(run, unplaced):
                await self._settle(run, above)
            await self._settle(run, parent)
            await forget_relocated(self.afr, run)
        if directory in run.renames.unplaced:
            raise ReplicasDiffer(f"{self.afr.name}: this directory has different locations on the replicas")
        return True

    async def _settle(self, run: Run, directory: Gfid, name: bytes = b"", frees: bool = False) -> bool:
        healing, found = HealContext(self.afr, directory, self.afr.replicas.own_call(), run), list[Gfid]()
        try:
            with self.faults.as_errors(directory):
                async with healing.locked(Kind.ENTRY, waits=True):
                    settled = await heal_one_entry(healing, name, found.append, frees)
                if remarks := run.results.remarks.pop(directory, []):
                    await self.runner.log_remarks(directory, remarks)
                return settled
        except MembershipChanged:
            run.renames.locator, run.renames.used_alone = GfidLocator(), {}  # cached for the former membership
            return await self._settle(run, directory, name, frees)
        except (OSError, HealDeferred, SplitBrain) as error:
            log_ignored(log, error)
            return False
        finally:
            self.runner.report_later(healing)
            if found or healing.misplaced:
                self.afr.healer.wake()
