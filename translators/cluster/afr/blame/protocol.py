"""The blame rules as the mirror sees them: the construction of their components, and the operator's commands."""

from collections.abc import Collection, Mapping, Sequence
from typing import cast

from volgraph.graph import Fd, Gfid, Iatt, Loc, ReplyFuture, Translator
from volgraph.graph.admin import Finding, Remaining
from volgraph.graph.healing import Backlog, HealReport, HealRequest

from ..mirror.assembly import Assembly
from ..mirror.changelog import DEFAULT_DIRTY_KEY, Field
from ..mirror.membership.clients import require_known_to_none
from .fops import BlameFops
from .heal.daemon import HealDaemon
from .heal.outdated import watch
from .heal.repairs import CallerRepairs
from .read.inode_read import settle_inode
from .reconfigure import accept, clear_disk_blame, require_removable, take_out
from .state import BlameMirror, BlameState, ListingCache
from .tombstones import may_be_removed, require_existing
from .txn.eager_lock import OpenTransactions
lazy from ..mirror.membership.reconfigure import require_clients_ready
lazy from .admin import RequestedHeal, remaining_without, require_complete_replica
lazy from .heal.conflicts import backlog_of, with_versions
lazy from .heal.lost_files import LostEntry, copies_elsewhere, lost_behind_servers, prepare_discard, recover_lost_files


class BlameProtocol(BlameState):
    """A change succeeds on a quorum, which blames the replicas that missed it. A heal follows the blame."""

    fops: BlameFops
    healer: HealDaemon
    transactions: OpenTransactions

    merges_disks = True

    def __init__(self, afr: Assembly) -> None:
        super().__init__()
        self._afr = cast(BlameMirror, afr)

    @property
    def dirty_key(self) -> str:
        afr = self._afr
        return afr.dirty_key or (Field.DIRTY.key(afr.stored_name) if afr.afrs_below else DEFAULT_DIRTY_KEY)

    @property
    def partial_file_key(self) -> str:
        return Field.INCOMPLETE.key(self._afr.stored_name)

    def is_partial_file(self, value: bytes) -> bool:
        return any(value)

    # --- life cycle and events ---------------------------------------------------------------------------------------

    def start(self) -> None:
        afr = self._afr
        self.listing_cache = ListingCache(afr.replicas, afr.seams.clock)
        self.eager_locks = self.transactions = OpenTransactions(afr)
        self.fops = BlameFops(afr, self.transactions)
        self.healer = HealDaemon(afr)
        self.repairs = CallerRepairs(afr, self.healer.runner, self.healer.faults)

    def stop(self) -> None:
        self.transactions.stop()

    def members_changed(self, any_arrived: bool) -> None:
        afr = self._afr
        if any_arrived and afr.outdated.being_healed():
            afr.tasks.start_daemon(watch(afr))
        if afr.monitor.checking:
            self.healer.markers.mark_where_needed()

    async def require_existing(self, gfid: Gfid, holders: Collection[int]) -> None:
        if may_be_removed(self._afr, holders):
            await require_existing(self._afr, gfid)

    async def lock_granted(self, gfid: Gfid) -> None:
        await settle_inode(self._afr, gfid)

    def release(self, fd: Fd) -> Sequence[ReplyFuture[None]]:
        fd.slots.pop(self.fops, None)
        transaction = self.transactions.held_through(fd)
        if transaction is None:
            return ()
        self.transactions.close_soon(fd.gfid)
        return (transaction.over,)

    # --- heals and reports -------------------------------------------------------------------------------------------

    async def heal(self, request: HealRequest) -> HealReport:
        with self._afr.walks.counting():
            return await RequestedHeal(self._afr, request).run()

    async def backlog(self) -> Backlog:
        if (progress := self.healer.progress()) is not None:
            return Backlog(progress.total - progress.done)
        marked = await self.healer.candidates(False)
        return await backlog_of(self._afr, marked, self.healer.lacking, self.healer.waiting)

    async def explain(self, report: HealReport, compare: Collection[Gfid]) -> HealReport:
        return await with_versions(self._afr, report, compare)

    # --- accepting and removing replicas -----------------------------------------------------------------------------

    async def prepare_eject(self, replica: int) -> None:
        if replica in self._afr.replicas.up:
            await require_complete_replica(self._afr, replica)
        await self._afr.rest()

    async def check_blank(self, replica: int, sources: frozenset[int]) -> None:
        await require_clients_ready(self._afr, replica, sources)

    async def accept(self, replica: int, sources: frozenset[int], join: bool) -> None:
        await accept(self._afr, replica, sources, join)

    async def remaining_without(self, name: str) -> Remaining:
        return await remaining_without(self._afr, name)

    async def forget(self, name: str) -> None:
        afr = self._afr
        number = require_removable(afr, name)
        if number in afr.replicas.left_out:
            await require_known_to_none(afr, afr.replicas.members.identities, number)
        afr.outdated.abandon(number)
        afr.stale_markers.withdrawn = True
        afr.update_members(better=True)  # abandon its unique changes so the others can serve
        await afr.rest()
        await take_out(afr, name)

    # --- replicas that are pools -------------------------------------------------------------------------------------

    async def recover_lost_files(self) -> bool:
        return await recover_lost_files(self._afr, self._afr.listed)

    async def other_replicas(self, child: Translator, gfid: Gfid, entry: Loc) -> Mapping[str, Iatt]:
        afr = self._afr
        if afr.listed - afr.replicas.up:
            return {}
        found = await copies_elsewhere(afr, child, gfid, entry)
        return {afr.replicas.keys.pending[other]: iatt for other, iatt in found.items()}

    async def prepare_discard(self, child: Translator, gfid: Gfid, entry: Loc, path: bytes) -> None:
        await prepare_discard(self._afr, self._afr.listed, child, gfid, LostEntry(entry, path))

    async def lost_behind_servers(self, below: bytes, discard: bool) -> list[Finding]:
        return await lost_behind_servers(self._afr, self._afr.listed, below, discard)

    async def clear_blame(self, disk: Translator) -> None:
        await clear_disk_blame(self._afr.replicas, disk)
