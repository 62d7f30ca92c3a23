"""The control plane of a unify: what `status`, `heal`, `drain` and `balance` call."""

import errno
from collections.abc import Awaitable, Callable, Collection, Iterator
from functools import partial

import attrs
from attrs import frozen

from volgraph.graph import Call, Gfid, Loc, State, Translator, children_first
from volgraph.graph.admin import (
    Checkable,
    Diagnosable,
    Finding,
    Healable,
    MemberInfo,
    Membership,
    MigrationProgress,
    MigrationReport,
    Rebalancing,
    Replicating,
    members_of,
)
from volgraph.graph.healing import HealReport, HealRequest
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.status import Code, Impact, Problem, Remedy, cause_of, remedies_of
from volgraph.graph.status.diagnosis import causes, diagnose, unchecked
from volgraph.graph.walk import TreeWalker, count_entries, skip_unreadable

from . import membership, problems
from .backlog import is_at
from .maintenance import drain
from .maintenance.adopt import follow_resolution, resolve_location_record
from .maintenance.fsck import ConsistencyCheck
from .members import Members
from .mirrors import mirrors_above, mirrors_in
from .problems import Cause
from .scheduler import Scheduler
from .under_afr import clear_foreign_blame, has_remote_mirror

log = get_logger("unify")


PAGE_BYTES = 32 * 1024
"""A unify stats all files of a page without yielding, so a heal lists in smaller pages than a client."""


@frozen
class UnifyAdmin(Diagnosable, Healable, Checkable, Membership, Rebalancing):
    """Implements the protocols of `volgraph.graph.admin` for one unify. All state is in `Members`."""

    _members: Members
    _scheduler: Scheduler
    _refresh: Callable[[], Awaitable[None]]
    """Verifies the members, replays the backlog and notifies the parents, after a membership change."""
    _has_too_few: Callable[[Translator, bytes], bool] | None
    """See `ConsistencyCheck.has_too_few`."""

    is_mirror = False

    # --- Diagnosable --------------------------------------------------------------------------------------------------

    def diagnose(self) -> list[Problem]:
        """Quarantines come first, as the namespace cannot be rebuilt until they are resolved."""
        members = self._members
        found = [quarantine.problem(name) for name, quarantine in members.quarantined.items()]
        if members.namespace.state is not State.UP and Code.BLANK in [each.code for each in causes(members.namespace)]:
            found.append(problems.blank_namespace(members.namespace.name))
        if members.unify.state is State.UP:
            found += [*self._verification_errors(), *self._new_disks(), *self._disk_problems(), *self._file_problems()]
        elif members.namespace.state is State.UP:
            found += self._new_disks()
        return found

    async def investigate(self) -> list[Problem]:
        """Bring what `diagnose` reports up to date: a failed verification, and flags that another client may set."""
        members = self._members
        if members.is_verified:
            if not members.is_exclusive:
                await membership.read_flags(members)
        elif members.unify.state is State.UP:
            with best_effort(log):  # `diagnose` reports the error
                await membership.verify_members(members)
        return []

    def _verification_errors(self) -> Iterator[Problem]:
        """Yield why the members failed their last verification, unless one was merely offline."""
        verification = self._members.verification
        try:
            if verification is not None and verification.settled:
                verification.result()
        except OSError as error:
            if code := cause_of(error):
                yield Problem(
                    code, self._members.name, str(error.strerror), (*self._first_steps(), *remedies_of(error))
                )
            elif error.errno == errno.EIO:
                yield Problem("unverified", self._members.name, str(error.filename or error.strerror))
            elif error.errno != errno.ENOTCONN or all(node.state is State.UP for node in self._members.nodes):
                name = self._members.name
                yield unchecked(name, f"cannot verify the disks of {name}: {error.strerror}")

    def _first_steps(self) -> list[Remedy]:
        """Return the remedies for the quarantined replicas of the children, which block a rebuild of the namespace."""
        found = [each for child in self._members.children for node in mirrors_in(child) for each in diagnose(node)]
        return [remedy for each in found if each.impact is Impact.QUARANTINED for remedy in each.remedies]

    def _new_disks(self) -> Iterator[Problem]:
        for child in self._members.children:
            reasons = () if child.state is State.UP else causes(child)
            if codes := [reason.code for reason in reasons if reason.code in (Code.BLANK, Code.REPLACED)]:
                yield problems.new_disk(codes[0], child.name)

    def _disk_problems(self) -> Iterator[Problem]:
        members = self._members
        for child in members.children:
            if child.name in members.emptied:
                yield problems.drained(members.name, child.name)
                continue
            if drain.rescuable_disk(members, child):
                yield problems.read_only_disk(members.name, child.name)
            if child.name in members.draining:
                yield problems.draining(members.name, child.name)
        yield from map(problems.left_out, sorted(members.left_out))

    def _file_problems(self) -> Iterator[Problem]:
        members = self._members
        if members.may_have_lost:
            yield problems.lost_files(members.name)
        if members.adoption_unfinished and members.namespace_trusted:
            disks = [child.name for child in members.children if members.is_unadopted(child)]
            yield problems.unfinished_adoption(members.name, disks)
        if members.may_have_duplicates:
            yield problems.duplicate_files(members.name)
        if members.has_too_few_copies:
            yield problems.too_few_replicas(members.name)

    # --- Healable -----------------------------------------------------------------------------------------------------
    # A unify has nothing pending of its own, as it replays its backlog when a child comes up. It takes part in the heal
    # of the mirrors above and below it.

    async def pending(self) -> HealReport:
        return HealReport()

    async def heal(self, request: HealRequest) -> HealReport:
        return HealReport()

    def scanned(self) -> int:
        return self._members.walks.scanned

    async def prepare(self, verify: bool) -> bool:
        """Remove the entries of lost files that a mirror above has elsewhere. Return whether files may be lost.

        This covers the files that the mirror could not recreate through `LOST_KEY`, as with another cluster in between.
        Once the entries are gone, a full comparison restores the files as if they had been deleted out of band. The
        unify reports the loss until the next `check`.
        """
        members, mirrors = self._members, list(self._active_above())
        for mirror, replica in mirrors:
            if verify or members.may_have_lost:
                check = ConsistencyCheck(members, discard=True, spares=partial(mirror.other_replicas, replica))
                with best_effort(log):  # an offline disk may have the files
                    await check.run()
        return bool(mirrors) and members.may_have_lost

    def _active_above(self) -> Iterator[tuple[Replicating, Translator]]:
        """Yield each mirror above that is using this unify, with its replica that contains the unify."""
        for node, mirror, replica in mirrors_above(self._members.unify):
            if node.state is State.UP and members_of(node)[replica.name].active:
                yield mirror, replica

    async def resolved(self, mirror: Translator, entry: Loc) -> None:
        for child in self._members.children:
            if mirror in children_first(child):
                with best_effort(log):  # still in conflict, or only the mirror has it
                    await follow_resolution(self._members, child, entry)

    async def finish(self, report: HealReport, verified: tuple[bytes, Gfid] | None) -> None:
        replicas = {child.name for node in mirrors_in(self._members.namespace) for child in node.children}
        for item in list(report.split_brain):
            sides = {version.copy for each in item.conflicts for version in each.versions}
            if sides and sides <= replicas and not any(each.name for each in item.conflicts):
                with best_effort(log):  # a disk is offline: the conflict stays in the report
                    if (result := await resolve_location_record(self._members, item.gfid)) and result.clean:
                        report.split_brain.remove(item)
                        report.healed += [attrs.evolve(each, path=item.path) for each in result.healed]
        with self._members.walks.counting():
            await self._look_up_directories()

    async def _look_up_directories(self) -> None:
        """Look up every directory, and every entry that is listed without attributes. Failures are skipped.

        A lookup creates the directories that a child lacks, and recovers interrupted operations. Below a mirror it is
        an internal one, as the mirror's would be, so that it adopts nothing.
        """
        unify = self._members.unify
        call = self._members.own_call() if any(mirrors_above(unify)) else Call()
        async for directory in TreeWalker(unify, call, on_error=skip_unreadable, page_bytes=PAGE_BYTES):
            directory.subdirectories.clear()  # the lookups decide
            for entry in directory.entries:
                count_entries()
                await checkpoint()
                if entry.iatt is None or entry.iatt.is_dir:
                    with best_effort(log):
                        iatt = (await unify.lookup(call, directory.loc_of(entry.name))).iatt
                        if iatt.is_dir:
                            directory.subdirectories[entry.name] = iatt.gfid

    # --- Checkable ----------------------------------------------------------------------------------------------------

    async def check(
        self, below: bytes = b"/", *, adopt: bool = False, keep: str = "", change: bool = True, discard: bool = False
    ) -> list[Finding]:
        check = ConsistencyCheck(self._members, adopt, below, keep, change, discard, self._has_too_few)
        return await check.run()

    async def require_complete(self) -> None:
        await membership.verify_members(self._members)
        self._members.require_every_disk()

    async def has_entry(self, gfid: Gfid) -> bool:
        return await is_at(self._members, self._members.namespace, gfid, Loc(gfid))

    async def has_remote_mirror(self) -> bool:
        return await has_remote_mirror(self._members)

    # --- Membership ---------------------------------------------------------------------------------------------------

    def members(self) -> list[MemberInfo]:
        members = self._members
        found = [
            MemberInfo(each.name, members.is_active(each), disk_id=members.disk_of(each)) for each in members.children
        ]
        omitted = sorted(members.left_out)
        return found + [MemberInfo(name, False, configured=False, disk_id=members.disks[name]) for name in omitted]

    async def prepare_eject(self, name: str) -> None:
        """Any child may go: its files are unavailable until it returns, and the backlog records what it misses."""

    async def check_blank(self, name: str) -> None:
        await membership.require_usable_namespace(self._members)

    async def accept_member(self, name: str, join: bool) -> HealReport:
        """Use the disk that is now at this child, although it is not the expected one.

        The blame on an old disk is outdated, and a mirror above that trusted it would overwrite current versions. So it
        is cleared first. Files that differ then become conflicts.
        """
        members = self._members
        quarantine = members.quarantined.get(name)
        if quarantine is not None and quarantine.cause in (Cause.REPLACED, Cause.ROLLED_BACK):
            for mirror, _ in self._active_above():
                await mirror.clear_blame(members.by_name[name])
            if not any(mirrors_above(members.unify)):  # a client of this pool's server may have one
                await clear_foreign_blame(members, members.by_name[name])
        await membership.accept(members, name)
        await self._refresh()
        return HealReport()

    async def known_members(self) -> Collection[str]:
        return await membership.known_names(self._members) if self._members.namespace.state is State.UP else ()

    async def forget_member(self, name: str) -> None:
        """Remove a dead disk. Its files are lost; their entries remain until they are removed."""
        await membership.forget(self._members, name)
        await self._refresh()

    # --- Rebalancing --------------------------------------------------------------------------------------------------

    async def drain(self, name: str, progress: MigrationProgress) -> MigrationReport:
        return await drain.drain(self._members, self._scheduler, name, progress)

    async def undo_drain(self, name: str) -> None:
        await drain.undo_drain(self._members, name)

    async def balance(self, progress: MigrationProgress, report: MigrationReport, fewer_copies: bool) -> None:
        await drain.balance(self._members, self._scheduler, progress, report, fewer_copies)
