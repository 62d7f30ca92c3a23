"""Accepting and removing replicas.

The operator accepts a child whose disk is empty, wrong or unreliable: the other replicas blame it for everything, so
that a full heal resyncs it. The operator removes a replica whose disk is dead or has been repurposed.
"""

import errno
from collections.abc import Collection, Mapping, Sequence
from itertools import batched

import anyio.lowlevel
from attrs import define, field

from volgraph.graph import ROOT_GFID, Call, Gfid, Iatt, Loc, Translator, fail
from volgraph.graph.admin import Remote, find
from volgraph.graph.errors import ABSENT
from volgraph.graph.logs import get_logger
from volgraph.graph.status import SPEC, Remedy, refusal
from volgraph.graph.status.diagnosis import diagnose
from volgraph.translators.cluster.merge import prepare_merge
from volgraph.translators.common.missed_changes import ALIKE_NS, CLOCKS_DIFFER_NS, NOTHING, MissedChange, PreImage

from ..mirror import superblock
from ..mirror.changelog import CONTENTS, Changelog, Kind, Update, clear
from ..mirror.heal.attributes import (
    CopyAttributes,
    have_same_access,
)
from ..mirror.journal import read_journal
from ..mirror.listing import list_directory
from ..mirror.locks.held import HeldLocks
from ..mirror.members import Reject
from ..mirror.membership.admission import was_removed
from ..mirror.membership.last_use import LastUse, last_use
from ..mirror.membership.markers import require_matching_mode
from ..mirror.membership.reconfigure import (
    changing_members,
    clear_markers,
    has_position,
    identities_on,
    needing_only,
    probe_again,
    remedies_of,
    remove_from_lists,
    report_possible_loss,
    require_acceptable,
    root_names,
    superblock_of,
    tombstones_on,
    write_lists,
)
from ..mirror.query import DEFINITE, query
from ..mirror.quorum import contents_of, naming_full_replica
from ..mirror.replica_set import ReplicaSet
from ..mirror.replicas import Bricks, Replicas
from ..mirror.scan import find_on, probe, walk
from ..mirror.superblock import NO_ID
from .heal.compare import compare_bytes
from .heal.lost_files import reports_loss
from .inspection import offer_gfid, visit_objects
from .journal import blame_contents, forget
from .state import BlameMirror

log = get_logger("afr")


# --- files on a disk with an earlier state ----------------------------------------------------------------------------
# Such a disk was restored from a backup, or has returned after being replaced or removed. Most of its files are earlier
# versions of the volume's files, which a heal overwrites without saving a conflict copy. But some may have been edited
# since, and exist nowhere else. So before the heal, each file is journaled as one or the other. A file counts as an
# earlier version only if all of these hold:
#
# 1. It was written before the disk's time of last use, which is stored on its root. A tool such as `cp -p` can give a
#    file an old mtime, so the ctime is checked too (see `_touched`).
# 2. It is not newer than the volume's file.
# 3. It blames no other replica. If it does, it has a change that only this disk received.
#
# Any other file that differs from the volume's is saved as a conflict copy. That can include old files if the backup
# was taken while the volume was in use, because the time of last use lags by up to ten minutes.
#
# Most applications save a file by renaming a new one over it, so many names on such a disk refer to a different object
# than in the volume. The same rule applies to those.

BATCH_ENTRIES = 500
"""The number of entries journaled per message."""


@define(eq=False)
class OlderDisk:
    """Journals, on the other replicas (`witnesses`), what a child with an earlier state holds."""

    afr: BlameMirror
    locks: HeldLocks
    child: int
    witnesses: Collection[int]
    last_use: LastUse
    _own_changes: dict[Gfid, Sequence[MissedChange]] = field(init=False, factory=dict)
    """This disk's journal for each directory in which it has changes that the witnesses missed."""

    def _is_earlier(self, old: Iatt, now: Iatt) -> bool:
        is_newer = old.mtime_ns > now.mtime_ns + CLOCKS_DIFFER_NS
        return not is_newer and self.last_use.is_later_than_last_change(old)

    def _is_same_write(self, old: Iatt, now: Iatt) -> bool:
        """Return whether two copies have the mtime of the same write.

        False for a file modified in the last minute, where two separate writes are more likely than corruption.
        """
        is_recent = self.afr.seams.clock.time_ns() - now.mtime_ns < 60 * 10**9
        return abs(old.mtime_ns - now.mtime_ns) <= ALIKE_NS and not is_recent

    async def state_of(self, old: Iatt, record: Changelog) -> PreImage:
        """Return the pre-image to journal for a file before the witnesses blame this replica for it.

        That is the file's own state if it is an earlier version, or `NOTHING` if it may have been edited out of band.
        `record` is its changelog.

        Existing journal entries predate this disk's return and may describe another disk in its position. They are
        deleted, because an entry saying that the volume wrote this copy would let a heal overwrite data that only this
        disk has.
        """
        if (found := await probe(self.afr, min(self.witnesses), Loc(old.gfid))) is None:
            return PreImage.of(old)  # removed from the volume: it is restored, and nothing is overwritten
        if any(found.record.pending[self.child]):
            await forget(self.afr, self.afr.replicas.own_call(), old.gfid, [self.child], self.witnesses, self.locks)
        if any(record.pending[other][Kind.DATA] for other in self.witnesses):
            return NOTHING
        if self._is_same_write(old, found.iatt):
            return NOTHING  # if the data differs, one disk has corrupted it, possibly the other one
        return PreImage.of(old) if self._is_earlier(old, found.iatt) else NOTHING

    async def is_ahead(self, old: Iatt, record: Changelog) -> bool:
        """Return whether this disk has the latest change of a file and no witness has changed it since.

        This happens when the operator accepted an empty mount point while the disk was merely unmounted. The disk
        blames the witnesses, and they still match its journaled pre-images. Its version is then the newer one and is
        healed to them.
        """
        if not all(record.pending[other][Kind.DATA] for other in self.witnesses):
            return False
        call, keys = self.afr.replicas.own_call(), self.afr.replicas.keys
        missed = {
            entry.copy: entry.pre_image for entry in await read_journal(self.afr.children[self.child], call, old.gfid)
        }
        for witness in self.witnesses:
            pre_image, found = missed.get(keys.tag(witness)), await probe(self.afr, witness, Loc(old.gfid))
            if found is None or pre_image is None or any(found.record.pending[self.child]):
                return False
            if not await self.afr.clocks.is_still(witness, found.iatt, pre_image):
                return False
        return True

    async def save_directory_journal(self, gfid: Gfid, record: Changelog) -> None:
        """Save a directory's journal if its changelog, `record`, blames a witness. Both are about to be deleted."""
        if any(record.pending[other][Kind.ENTRY] for other in self.witnesses):
            call, node = self.afr.replicas.own_call(), self.afr.children[self.child]
            self._own_changes[gfid] = await read_journal(node, call, gfid)

    async def journal_replaced_files(self, directory: Gfid) -> None:
        """Journal the files in a directory that the volume has since replaced."""
        if directory in self._own_changes:
            await self._journal_own_files(directory)
            return
        old, now = await self._files(self.child, directory), await self._files(min(self.witnesses), directory)
        replaced = [
            (name, PreImage.of(iatt))
            for name, iatt in sorted(old.items())
            if name in now and iatt.gfid != now[name].gfid and self._is_earlier(iatt, now[name])
        ]
        for batch in batched(replaced, BATCH_ENTRIES):
            update = self.afr.replicas.keys.blame([self.child], [Kind.ENTRY], dict(batch))
            for witness in sorted(self.witnesses):
                await update.store(self.locks.node(witness), self.afr.replicas.own_call(), Loc(directory))

    async def _journal_own_files(self, directory: Gfid) -> None:
        """Journal the files that only this disk has replaced (see `is_ahead`).

        Each witness that still has the previous file is blamed, so that it receives the new one.
        """
        own, node = await self._files(self.child, directory), self.locks.node(self.child)
        for witness in sorted(self.witnesses):
            there, tag = await self._files(witness, directory), self.afr.replicas.keys.tag(witness)
            missed = [
                entry
                for entry in self._own_changes[directory]
                if entry.copy == tag
                and entry.name in own.keys() & there.keys()
                and await self.afr.clocks.is_still(witness, there[entry.name], entry.pre_image)
            ]
            blame = self.afr.replicas.keys.blame([witness], [Kind.ENTRY])
            for batch in batched(missed, BATCH_ENTRIES):
                update = blame | Update(entries=batch)
                await update.store(node, self.afr.replicas.own_call(), Loc(directory))

    async def _files(self, child: int, directory: Gfid) -> dict[bytes, Iatt]:
        node: Translator = self.afr.children[child]
        try:
            found = await list_directory(node, self.afr.replicas.own_call(), directory)
        except OSError as error:
            if error.errno in ABSENT:
                return {}
            raise
        return {name: iatt for name, iatt in found if iatt.is_file}


# --- reconciliation of a removed replica that is accepted again -------------------------------------------------------
# It may have changes that no other replica saw, and the others have continued without it, so no changelog shows which
# version is newer.
#
# Its own counters still show what the others had missed before its removal. If such an object now differs, all replicas
# are made to blame each other, and the operator resolves the split-brain. Where it blames no replica, it has no
# unique changes and is resynced like any other replica.


async def flag_possible_conflicts(afr: BlameMirror, locks: HeldLocks, child: int, others: Collection[int]) -> None:
    """Flag every object of which the child may have a newer version, before it is admitted.

    Its own counters are kept, so a rerun after a crash finds the same objects.
    """
    await _flag_conflict(afr, locks, child, others, ROOT_GFID)
    call = afr.replicas.own_call()
    await visit_objects([afr.children[child]], call, lambda iatt: _flag_conflict(afr, locks, child, others, iatt.gfid))


async def _flag_conflict(afr: BlameMirror, locks: HeldLocks, child: int, others: Collection[int], gfid: Gfid) -> None:
    own = await probe(afr, child, Loc(gfid))
    if own is None:
        return
    kinds = [
        kind
        for kind in contents_of(own.iatt)
        if own.record.dirty[kind] or any(own.record.pending[other][kind] for other in others)
    ]
    if not kinds:
        return
    found = {other: await probe(afr, other, Loc(gfid)) for other in sorted(others)}
    iatts = {child: own.iatt} | {other: copy.iatt for other, copy in found.items() if copy is not None}
    if len(iatts) < 2:
        return
    if Kind.ENTRY in kinds:
        await _flag_entry_conflict(afr, locks, child, iatts, gfid)
    if contents := [kind for kind in kinds if await _differ(afr, kind, iatts)]:
        for each in iatts:
            await blame_contents(afr, afr.replicas.own_call(), gfid, each, iatts, contents, locks)


async def _differ(afr: BlameMirror, kind: Kind, iatts: Mapping[int, Iatt]) -> bool:
    """Return whether the copies differ in data, or for metadata in owner or mode."""
    if kind is Kind.DATA:
        return not (await compare_bytes(afr, afr.replicas.own_call(), iatts)).alike
    copies = [CopyAttributes.from_stat(afr, child, iatt) for child, iatt in iatts.items()]
    return kind is Kind.METADATA and not have_same_access(*copies)


async def _flag_entry_conflict(
    afr: BlameMirror, locks: HeldLocks, child: int, copies: Collection[int], gfid: Gfid
) -> None:
    """Make the replicas blame each other for a directory, so that a heal merges its entries.

    The child's journal for the directory is deleted, since it would remove or replace entries that the others have used
    since.
    """
    call, members = afr.replicas.own_call(), sorted(copies)
    for each in members:
        blamed = [other for other in members if other != each]
        await afr.replicas.keys.blame(blamed, [Kind.ENTRY]).store(locks.node(each), call, Loc(gfid))
    await forget(afr, call, gfid, [other for other in members if other != child], [child], locks)


# --- accepting a replica ----------------------------------------------------------------------------------------------


async def accept(afr: BlameMirror, child: int, others: frozenset[int], join: bool) -> None:
    """Schedule a resync of a child from the other replicas.

    If the process is killed partway, the command must be run again. Until a heal completes the resync, the child serves
    only alongside a complete replica.

    - An online child that is empty is blamed for every object it has. It lacks only what was never recorded, such as
      files added out of band to another brick. This is how a populated directory is mirrored to an empty one.
    - An online child that has files is left unchanged, and the following heal compares all replicas. If it were treated
      as empty and that heal were interrupted, its files could not be read without the others.
    - A rejected child is first blamed and then marked as resyncing. Its new UUID is written to the other replicas and
      last to the child itself, so it cannot be admitted before all of this is stored.
    - A disk of another mirror is refused with ENOTEMPTY, unless `join` asks to merge its files.
    - A disk whose own files the merge would expose is refused with EPERM (see `prepare_merge`).
    """
    members, monitor, markers = afr.replicas.members, afr.monitor, afr.resync_markers
    await require_acceptable(afr, child, others, join)
    async with changing_members(afr, monitor, {*others, child}) as locks:
        await _assign_gfids(afr, locks, others)
        if child in members.online:
            if child not in members.resyncing and await has_files(afr, child):
                return
            if monitor.checking:
                await markers.begin(locks, child, others, all_blamed=False)
            await blame_everything(afr, locks, child, others)
            if monitor.checking:
                await markers.begin(locks, child, others, all_blamed=True)
            return
        if (join or not await identities_on(afr, child)) and await has_files(afr, child):
            source = locks.node(min(others - members.resyncing))
            await prepare_merge([locks.node(child)], afr.replicas.own_call(), volume=source)
        if has_position(afr, child):
            await report_possible_loss(afr, locks, others, on={*others, child})
        # By accepting a new disk the operator declares the previous one lost, and what only it could have healed.
        await clear_markers(locks, monitor, markers, others & needing_only(afr, members[child].name))
        await _admit_rejected(afr, locks, child, others)
    for each in (*sorted(others), child):
        monitor.probe(each)


async def _admit_rejected(afr: BlameMirror, locks: HeldLocks, child: int, others: frozenset[int]) -> None:
    """Accept a rejected child: blame it, mark it as resyncing, and write the member lists."""
    members, member, monitor = afr.replicas.members, afr.replicas.members[child], afr.monitor
    identity, rolled_back, older = superblock_of(member).identity, member.rolled_back, None
    if removed := was_removed(child, members.identities):
        await flag_possible_conflicts(afr, locks, child, others)
    is_retired = removed or member.is_rejected(Reject.SUPERSEDED)
    tombstones = await tombstones_on(afr, others)
    own_id, number = identity.own if identity else NO_ID, monitor.generations.own_number(child)
    replaced = {each for other in others for each in superblock_of(members[other]).predecessors}
    if rolled_back or (is_retired and not superblock.may_have_unseen_writes(tombstones, own_id, number, replaced)):
        older = OlderDisk(afr, locks, child, others, await last_use(afr, child))
    await blame_everything(afr, locks, child, others, drop_its_blame=not removed, older=older)
    await afr.resync_markers.begin(locks, child, others, all_blamed=True)
    former = {own_id: number} if removed else {}
    await write_lists(afr, locks, monitor, child, others, rolled_back, tombstones, former)


async def _assign_gfids(afr: BlameMirror, locks: HeldLocks, witnesses: Collection[int]) -> None:
    """Assign a gfid, the same on all `witnesses`, to every object that was added out of band and has none."""
    async for directory in walk([afr.children[witness] for witness in sorted(witnesses)], afr.replicas.own_call()):
        without_gfid = {entry.name: entry for entry in directory.entries if entry.iatt is None}
        for name, entry in sorted(without_gfid.items()):
            await anyio.lowlevel.checkpoint()
            entry.iatt = await _with_gfid(afr, locks, witnesses, Loc(parent=directory.gfid, name=name))


async def _with_gfid(afr: BlameMirror, locks: HeldLocks, witnesses: Collection[int], loc: Loc) -> Iatt | None:
    """Look up a name on all `witnesses`, assigning a gfid where it is missing. Return the first attributes found."""
    call = afr.replicas.own_call()
    outcomes = await query(afr, call, loc, witnesses)
    known = {reply.iatt.gfid for reply in outcomes.definite(DEFINITE).values()}
    if len(known) <= 1 and any(outcome.errno == errno.ENODATA for outcome in outcomes.values()):
        wanted = next(iter(known)) if known else afr.seams.new_gfid()
        outcomes = await offer_gfid(locks, call, loc, wanted, outcomes)
    return next((reply.iatt for reply in outcomes.definite(DEFINITE).values()), None)


async def blame_everything(
    afr: BlameMirror,
    bricks: Bricks,
    child: int,
    witnesses: Collection[int],
    drop_its_blame: bool = False,
    older: OlderDisk | None = None,
) -> None:
    """Make the `witnesses` blame a child for every object it has.

    Objects that it lacks need no blame, because the heal of their directory creates them.

    A child that blames a witness for some kind of change may have the newer version. By default that witness then does
    not blame it for that kind. With `drop_its_blame`, the child's own counters are cleared and every witness blames it.

    `older` is given if the child holds an earlier state of the volume: from a backup, or from before it was replaced or
    removed.
    """

    async def visit(gfid: Gfid, is_dir: bool) -> None:
        await _blame_for(afr, bricks, child, witnesses, gfid, drop_its_blame, older)
        if is_dir and older is not None:
            await older.journal_replaced_files(gfid)

    await visit(ROOT_GFID, is_dir=True)
    nodes = [afr.children[witness] for witness in sorted(witnesses)]
    await visit_objects(nodes, afr.replicas.own_call(), lambda iatt: visit(iatt.gfid, iatt.is_dir))


async def _blame_for(
    afr: BlameMirror,
    bricks: Bricks,
    child: int,
    witnesses: Collection[int],
    gfid: Gfid,
    drop_its_blame: bool,
    older: OlderDisk | None,
) -> None:
    keys, call, loc, node = afr.replicas.keys, afr.replicas.own_call(), Loc(gfid), bricks.node(child)
    if (found := await find_on(node, call.with_xdata(keys.asked | keys.move_request), loc)) is None:
        return
    kinds = contents_of(found.iatt)
    record, moves = Changelog.read(keys, found.xdata), Changelog.of_moves(keys, found.xdata)
    if older is not None and drop_its_blame and found.iatt.is_file and await older.is_ahead(found.iatt, record):
        return
    pre_image = NOTHING  # may be an out-of-band edit, which a heal saves as a conflict copy if it differs
    if older is not None and found.iatt.is_dir:
        await older.save_directory_journal(gfid, record)
    elif older is not None and found.iatt.is_file:
        pre_image = await older.state_of(found.iatt, record)
    if drop_its_blame and (update := clear(record.marks(keys) | dict(zip(keys.moved, moves.pending, strict=True)))):
        await update.store(node, call, loc)
    held = {CONTENTS: pre_image} if found.iatt.is_file else {}
    for witness in sorted(witnesses):
        if missed := [kind for kind in kinds if drop_its_blame or not record.pending[witness][kind]]:
            await _store_if_present(keys.blame([child], missed, held), bricks.node(witness), call, loc)
    afr.replicas.missed(gfid, [child])


async def _store_if_present(update: Update, node: Translator, call: Call, loc: Loc) -> None:
    """Apply a changelog update, ignoring a child that lacks the object."""
    try:
        with naming_full_replica(node.name):
            await update.store(node, call, loc)
    except OSError as error:
        if error.errno not in ABSENT:
            raise


# --- removing a replica -----------------------------------------------------------------------------------------------
# The remaining replicas clear their blame of it and drop its UUID from their member lists. After an interrupted
# removal, the remaining blame still records what the replica missed.
#
# The removed replica may be the last complete one. The replicas that were resyncing from it are then all that is left,
# and are used as they are.


def require_removable(afr: BlameMirror, name: str) -> int:
    """Return the index of the named replica, or raise an error if it may not be removed.

    Call this before abandoning anything. Otherwise an outdated replica would serve stale files even though the command
    was refused.

    EINVAL: there is no such replica. EBUSY: it is online. ENOTCONN: another child is down and would keep blaming it.
    EPERM: it is a brick of a GlusterFS cluster.
    """
    if name not in afr.replicas.names:
        raise fail(errno.EINVAL, f"{afr.name} has no replica '{name}': it has {', '.join(afr.replicas.names)}")
    replica, members = afr.replicas.names.index(name), afr.replicas.members
    require_matching_mode(afr, leaving=replica)
    remote = find(afr.children[replica], Remote) if replica < len(members) else None
    if remote is not None and remote.replace_command:
        fact = f"{name} cannot be forgotten: glusterd would start it again, and its old files would count as good"
        raise refusal(
            errno.EPERM, fact, Remedy("if its disk is lost, on a server of the cluster", (*remote.replace_command,))
        )
    if replica in members.online:
        first = Remedy(f"remove it from {SPEC}, reload all clients of the mirror, and try again")
        raise refusal(errno.EBUSY, f"replica {name} is online and in use", first)
    present = members.admitted | members.quarantined  # the counters on a rejected child do not count
    if offline := [member.name for member in members if member.index not in present | {replica}]:
        fact = f"{name} cannot be forgotten without {', '.join(offline)}, where its pending counters must be cleared"
        raise refusal(errno.ENOTCONN, fact, Remedy(f"bring those replicas online, or remove dead ones from {SPEC}"))
    return replica


async def take_out(afr: BlameMirror, name: str) -> None:
    """Remove the named replica.

    Raise the errors of `require_removable`, and ENOTCONN if no other replica is available.
    """
    monitor, markers = afr.monitor, afr.resync_markers
    require_removable(afr, name)
    members = afr.replicas.members
    remaining = members.online or members.rejected_as(Reject.INCOMPLETE)
    if not remaining:
        raise refusal(
            errno.ENOTCONN,
            f"{afr.name}: {afr.down_reason or 'no other replica is online'}",
            *remedies_of(diagnose(afr)),
        )
    async with changing_members(afr, monitor, remaining) as locks:
        await probe_again(afr, monitor, members.identities.keys() - remaining)
        replica = require_removable(afr, name)  # another operator may have removed it, and even accepted it again
        await report_possible_loss(afr, locks, remaining, on=remaining)
        incomplete = members.rejected_as(Reject.INCOMPLETE)
        if incomplete == frozenset(range(len(afr.replicas.names))) - {replica}:
            await clear_markers(locks, monitor, markers, incomplete)
        for gfid in sorted(await afr.healer.candidates(False)):
            await anyio.lowlevel.checkpoint()  # yield to other tasks even if all bricks reply immediately
            await _drop_blame(afr, locks, replica, gfid)
        await remove_from_lists(afr, locks, monitor, replica, sorted(remaining))


async def _drop_blame(afr: BlameMirror, locks: HeldLocks, replica: int, gfid: Gfid) -> None:
    """Clear all blame of the replica on one object. The brick then also drops the matching journal entries."""
    keys, call = afr.replicas.keys, afr.replicas.own_call()
    for child in sorted(afr.replicas.up):
        node = afr.children[child]
        try:
            found = await find_on(node, call.with_xdata(keys.asked | keys.move_request), Loc(gfid))
        except OSError as error:
            if error.errno == errno.EIO and await reports_loss(afr, node, Loc(gfid)):
                continue  # a pool has lost the counters with the file
            raise
        if found is not None:
            record, moves = Changelog.read(keys, found.xdata), Changelog.of_moves(keys, found.xdata)
            if update := clear(
                {keys.pending[replica]: record.pending[replica], keys.moved[replica]: moves.pending[replica]}
            ):
                await update.store(locks.node(child), call, Loc(gfid))


async def clear_disk_blame(replicas: Replicas, disk: Translator) -> None:
    """Clear the pending counters of all files on an old disk that is part of a replica, as in a cluster/unify."""
    keys, call = replicas.keys, replicas.own_call()
    async for directory in walk([disk], call.with_xdata(keys.asked)):
        for entry in directory.entries:
            update = clear(dict(zip(keys.pending, Changelog.read(keys, entry.xdata).pending, strict=True)))
            if update and entry.iatt is not None and not entry.iatt.is_dir:
                await update.store(disk, call, Loc(entry.iatt.gfid))


async def has_files(afr: ReplicaSet, child: int) -> bool:
    return bool(await root_names(afr, child))
