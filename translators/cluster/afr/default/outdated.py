"""Replicas that are incomplete or hold an earlier state of the volume.

Only the other replicas record what such a replica lacks, so on its own it would look complete. The resync marker on its
root therefore keeps it from serving alone until it is healed. A disk with an earlier state may also have files that
exist nowhere else, and a heal must not overwrite those.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Collection, Mapping, Sequence
from contextlib import aclosing, suppress

from volgraph.graph import ROOT_GFID, ROOT_LOC, Gfid, Iatt, Loc, Translator, children_first
from volgraph.graph._attrs import define, field, frozen
from volgraph.graph.errors import ReplicasDiffer
from volgraph.graph.healing import HealReport
from volgraph.graph.logs import get_logger, ignoring, log_ignored
from volgraph.graph.xdata import HANDLE_TIME_KEY
from volgraph.translators.common.cluster import REFUSALS, synced
from volgraph.translators.common.missed_changes import (
    ALIKE_NS,
    CLOCKS_DIFFER_NS,
    LACKED,
    NOTHING,
    MissedChange,
    PreImage,
)

from ..mirror import superblock
from ..mirror.changelog import Changelog, Kind, Update
from ..mirror.heal.history import history_of
from ..mirror.listing import list_directory
from ..mirror.quorum import direction
from ..mirror.replica_set import ReplicaSet
from ..mirror.scan import probe, walk
from ..mirror.superblock import ResyncMarker
from .heal.context import lacking
from .heal.pending import LOOKED_AT_MAX, copies_with_counters, is_conflict, lacks_only_damaged
from .heal.run import MANY
from .inspection import ABSENT, copies_of, look, nothing_is_pending
from .journal import first_journal_page, forget, read_journal
from .read.lookup import disagree, lookup

log = get_logger("afr")

# --- detection of outdated local replicas -----------------------------------------------------------------------------
# If the other replicas went offline before a returning replica is healed, a newly started client would take it for
# complete, read stale files and see removed ones. It therefore gets the resync marker. This is unnecessary if any two
# quorums overlap. Remote replicas get no marker, because GlusterFS's healer would not clear it.
#
# The client that made the changes already knows which replica is outdated (see `OutdatedReplicas`). Other clients see
# at startup that one of two replicas blames the other. If they blame each other, the objects with pending counters show
# which one is outdated. Split-brain does not count: no heal resolves it, and it must not make the other files
# unavailable.


def find_outdated(afr: ReplicaSet) -> Mapping[int, frozenset[int]]:
    """Return the online replicas that are outdated, each with the replicas that have its missed changes."""
    if not _uses_markers(afr):
        return {}
    up, members = afr.replicas.up, afr.replicas.members
    found = {child: newer & up for child, newer in afr.outdated.being_healed()}
    if len(afr.replicas.names) == len(up) == 2:
        one, other = sorted(up)
        if members[one].blames_peers != members[other].blames_peers:
            outdated, current = (other, one) if members[one].blames_peers else (one, other)
            found.setdefault(outdated, frozenset([current]))
    return found


def blame_each_other(afr: ReplicaSet) -> bool:
    """Return whether both replicas of a pair are online and may both be outdated."""
    return len(afr.replicas.names) == len(afr.replicas.up) == 2 and _all_blame_peers(afr) and _uses_markers(afr)


def may_blame_unseen_copy(afr: ReplicaSet) -> bool:
    """Return whether one replica of a pair is online with pending heals and this client never saw the other."""
    replicas = afr.replicas
    is_alone = len(replicas.names) == 2 and len(replicas.up) == 1 and not any(replicas.departures)
    return is_alone and _all_blame_peers(afr) and _uses_markers(afr)


async def remember_blamed_copy(afr: ReplicaSet) -> None:
    """Treat the offline replica as outdated if it missed changes of an earlier client.

    A client that has read the newer files must not get the older ones when the disks are swapped.
    """
    with ignoring(log):
        marked = sorted(await afr.healer.marked() or ())[:LOOKED_AT_MAX]
        async with aclosing(copies_with_counters(afr, marked)) as found:
            async for _, copies in found:
                if offline := lacking(copies) - afr.replicas.up - copies.keys():
                    afr.outdated.missed(offline, frozenset(copies))
                    return


def _all_blame_peers(afr: ReplicaSet) -> bool:
    return all(afr.replicas.members[child].blames_peers for child in afr.replicas.up)


def _uses_markers(afr: ReplicaSet) -> bool:
    return not (afr.replicas.quorum.overlaps or any(node.remote for node in children_first(afr)))


async def outdated_ignoring_conflicts(afr: ReplicaSet) -> set[int]:
    """Return the replicas that lack something that a heal would give them.

    An object that exists on only one replica may be part of an entry split-brain, so its directory decides.
    """
    behind, marked = set[int](), sorted(await afr.healer.marked() or ())
    if len(marked) > LOOKED_AT_MAX:
        return set(afr.replicas.up)
    for gfid in marked:
        copies = copies_of(afr.replicas.keys, await look(afr, afr.replicas.own_call(), Loc(gfid)))
        if len(copies) < 2 or is_conflict(afr, copies) or behind >= (blamed := lacking(copies)):
            continue
        are_joined = direction(copies, Kind.ENTRY, afr.replicas.quorum.majority).split
        behind |= await _outdated_in_directory(afr, gfid) if are_joined else blamed
        if behind >= afr.replicas.up:
            break
    return behind


async def _outdated_in_directory(afr: ReplicaSet, directory: Gfid) -> set[int]:
    """Like `outdated_ignoring_conflicts`, for a directory in which every replica is blamed.

    Its journal is kept until its last conflict is resolved, so it also lists entries that are already healed.
    """
    call, behind = afr.replicas.own_call(), set[int]()
    for name, parts in (await first_journal_page(afr, call, directory)).items():
        missing = {child for child, pre_image in parts.items() if pre_image != LACKED}
        place = Loc(parent=directory, name=name)
        if name and not behind >= missing and disagree(await look(afr, call, place)):
            with suppress(ReplicasDiffer):
                with suppress(FileNotFoundError):
                    await lookup(afr, call, place)
                behind |= missing
    return behind


# --- resync marker ----------------------------------------------------------------------------------------------------
# After the operator accepts a new, emptied or restored disk, it lacks entries and has empty or partial files until it
# is resynced. Only the other replicas blame it for this, so without them it would look like a complete replica whose
# files had been removed. Its own root is therefore marked (`Superblock.resync`). A marked replica
# serves only alongside a complete one.
#
# 1. The marker is set and synced before the first entry is created on the replica.
# 2. It is removed once a heal leaves nothing to do on the replica.
#
# A root without the marker is complete. The marker is separate from the changelog counters, in which no replica blames
# itself.
#
# Two other cases use the marker. If quorums need not overlap, a replica that returns outdated is marked until it is
# healed. A rolled-back disk is marked as soon as a client detects it, since only the other replicas show that it is
# old.


class ResyncMarkers:
    """Sets and clears the resync markers, and keeps `Member.resync` in step."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr, self._members = afr, afr.replicas.members
        self.writes: list[Awaitable[None]] = []
        """Marker writes that may be in flight. A heal awaits them, or it could finish first and leave a marker set."""
        self._being_marked: set[int] = set()

    def mark_where_needed(self) -> None:
        """Start marking the replicas that are outdated. Call after the members' states have changed."""
        afr, members = self._afr, self._members
        for child, newer in find_outdated(afr).items():
            if members[child].resync is None:
                self.writes.append(afr.tasks.start(self._mark_unless_only_damaged(child, newer)))
        if blame_each_other(afr) and not any(member.resync for member in members):
            self.writes.append(afr.tasks.start(self._mark_both_outdated()))
        if afr.self_heal_daemon and not afr.graph.options.one_shot and may_blame_unseen_copy(afr):
            afr.tasks.start_daemon(remember_blamed_copy(afr))

    async def _mark_both_outdated(self) -> None:
        with ignoring(log):
            for child in sorted(await outdated_ignoring_conflicts(self._afr)):
                await self._mark_unless_only_damaged(child, frozenset(range(len(self._members))) - {child})

    async def _mark_unless_only_damaged(self, child: int, newer: frozenset[int]) -> None:
        with ignoring(log):
            if await lacks_only_damaged(self._afr, child):
                return
        await self.mark_outdated(child, newer)

    async def begin(self, child: int, sources: Collection[int], all_blamed: bool) -> None:
        """Durably mark a replica before its resync starts."""
        await self._written()
        known = self._members[child].resync
        began = known.began_ns if known is not None and not known.is_outdated else await self._afr.clocks.time_on(child)
        await self._mark(child, ResyncMarker(self._names(sources), began, all_blamed))

    async def mark_outdated(self, child: int, sources: Collection[int]) -> None:
        """Mark a replica as outdated. If it cannot store the marker, it is used as before."""
        with ignoring(log):
            await self._mark(child, ResyncMarker(self._names(sources), all_blamed=True, is_outdated=True))
            if await nothing_is_pending(self._afr):  # another client healed everything meanwhile
                await self.end([child])

    def mark_rolled_back(self, child: int, sources: Sequence[int]) -> None:
        """Mark a rolled-back replica in the background."""
        if sources and self._members[child].resync is None and child not in self._being_marked:
            self._being_marked.add(child)
            self.writes.append(self._afr.tasks.start(self._mark_rolled_back(child, sources)))

    async def _mark_rolled_back(self, child: int, sources: Sequence[int]) -> None:
        """Set the marker on a rolled-back replica, unless it has one: another client may have just accepted it.

        A replica that cannot store the marker is rejected only while the others are present.
        """
        try:
            with ignoring(log):
                root = (await self._afr.children[child].lookup(self._afr.replicas.own_call(), ROOT_LOC)).iatt
                marker = ResyncMarker(self._names(sources), max(0, root.ctime_ns), all_blamed=True, is_outdated=True)
                await self._mark(child, marker, os.XATTR_CREATE)
        finally:
            self._being_marked.discard(child)

    def _names(self, children: Collection[int]) -> tuple[str, ...]:
        return tuple(map(self._afr.replicas.name_of, sorted(children)))

    async def _mark(self, child: int, marker: ResyncMarker, flags: int = 0) -> None:
        await self._afr.replicas.root(child).store(resync=marker, flags=flags, sync=True)
        self._record(child, marker)

    def _record(self, child: int, marker: ResyncMarker | None) -> None:
        self._members[child].resync = marker
        self._members.refresh()

    def under_way(self) -> Mapping[int, tuple[int, ResyncMarker | None]]:
        """Return each online replica's departure count and marker before a heal, for `end_if_resynced`."""
        return {child: (self._members[child].departures, self._members[child].resync) for child in self._members.online}

    async def clear_outdated(self) -> None:
        """Clear the markers of outdated replicas. Call when another client has healed everything that was pending."""
        await self.end([child for child in sorted(self._members.online) if self._members[child].marked_outdated])

    async def end_if_resynced(
        self, under_way: Mapping[int, tuple[int, ResyncMarker | None]], report: HealReport, compared: bool
    ) -> None:
        """After a full heal, clear the marker of each replica that is now complete.

        `compared` means that the heal compared the whole tree, not only the indexed objects.
        """
        await self._written()
        for child, (departures, marker) in under_way.items():
            is_whole = self._lacks_nothing(child, report) or await self._lacks_only_split_brain(child, report)
            if self._members[child].departures != departures or not is_whole:
                continue
            marker = self._members[child].resync if marker is not None else await self._read_outdated_marker(child)
            if marker is None or not (compared or marker.all_blamed):
                continue
            if marker.is_outdated or not report.split_brain:  # each replica records a file's split-brain itself
                await self.end([child])

    async def _written(self) -> None:
        while self.writes:
            await self.writes.pop()

    async def _read_outdated_marker(self, child: int) -> ResyncMarker | None:
        """Read the replica's outdated marker, which another client may have set in the meantime."""
        with ignoring(log):
            marker = (await self._afr.replicas.root(child).load("resync")).resync
            return marker if marker is not None and marker.is_outdated else None
        return None

    def _lacks_nothing(self, child: int, report: HealReport) -> bool:
        """Return whether all remaining heals concern other replicas.

        Objects that this replica's own disk reports as damaged are ignored. They cannot be read there, so nobody will
        mistake them for the right version.
        """
        name = self._afr.replicas.name_of(child)
        left = [item for item in (*report.pending, *report.failed) if name not in item.damaged]
        return all(item.blamed and name not in item.blamed for item in left)

    async def _lacks_only_split_brain(self, child: int, report: HealReport) -> bool:
        """Return whether an outdated replica lacks only entries that are in split-brain."""
        only_conflicts = bool(report.split_brain) and not report.failed
        may_be = only_conflicts and self._members[child].marked_outdated and len(self._members.online) == 2
        return may_be and child not in await outdated_ignoring_conflicts(self._afr)

    async def end(self, children: Sequence[int]) -> None:
        """Sync each replica and then remove its marker. If a power loss restores it, a heal removes it again."""
        for child in children:
            await synced(self._afr.children[child])
            try:
                await self._afr.replicas.root(child).erase("resync")
            except OSError as error:
                if error.errno != errno.ENODATA:  # ENODATA: another client healed the replica first
                    raise
            self._record(child, None)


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


@frozen
class LastUse:
    """When a replica was last in use, by its own clock."""

    time_ns: int = 0
    """0 if unknown, because only an older release has used the disk."""
    has_own_ctimes: bool = False
    """Whether this is the original disk or a clone. A disk restored by copying has ctimes from the restore."""
    touched: Collection[Gfid] = ()
    """On a disk restored by copying, the files that were changed after the restore."""

    def is_later_than_last_change(self, file: Iatt) -> bool:
        """Return whether the file is unchanged since the last use.

        If that time is unknown, this is a heuristic: a restore sets an old mtime and so leaves a later ctime, whereas
        an edit does not.
        """
        if not self.time_ns:
            return file.ctime_ns > file.mtime_ns + CLOCKS_DIFFER_NS
        # A client clears its last counters just after it stores the time of use.
        is_touched = file.gfid in self.touched
        if self.has_own_ctimes:
            is_touched = file.ctime_ns > self.time_ns + CLOCKS_DIFFER_NS
        return file.mtime_ns <= self.time_ns and not is_touched


async def last_use(afr: ReplicaSet, child: int) -> LastUse:
    time_ns = (await afr.replicas.root(child).load("last_used_ns")).last_used_ns
    if not time_ns:
        return LastUse()
    at_the_top = await list_directory(afr.children[child], afr.replicas.own_call(), ROOT_GFID)
    if any(iatt.ctime_ns <= time_ns for _, iatt in at_the_top):
        return LastUse(time_ns, has_own_ctimes=True)
    return LastUse(time_ns, touched=await _touched(afr, child, time_ns))


async def _touched(afr: ReplicaSet, child: int, used_ns: int) -> Collection[Gfid]:
    """Return the files of a copied disk that were changed in place after the restore, for example by `cp -p`.

    Tools that copy a tree (`cp -a`, rsync, tar) set a directory's attributes after its contents. A file is in two
    directories, its parent and that of its handle, so a ctime later than both means it was changed afterwards. A
    directory modified since `used_ns` may have a ctime later than the restore; for its files, the end of the whole
    restore is used as well.

    Return nothing if the files found are both numerous and the majority, since something like `chmod -R` has then
    touched them all.
    """
    directories, files, restored_ns = {ROOT_GFID: await _root_as_restored(afr, child)}, 0, 0
    later, in_modified = list[Iatt](), list[Iatt]()
    async for listed in walk([afr.children[child]], afr.replicas.own_call()):
        directory = directories.pop(listed.gfid)
        if not (is_modified := directory.mtime_ns > used_ns):
            restored_ns = max(restored_ns, directory.ctime_ns)
        for iatt in listed.objects:
            files += not iatt.is_dir
            if iatt.is_dir:
                directories[iatt.gfid] = iatt
            elif iatt.ctime_ns > directory.ctime_ns:
                later.append(iatt)
            elif is_modified:
                in_modified.append(iatt)
    found = {iatt.gfid for iatt in later if iatt.ctime_ns > await _handle_time(afr, child, iatt)}
    for iatt in sorted(in_modified, key=lambda iatt: iatt.ctime_ns):
        earlier_ns = iatt.ctime_ns - CLOCKS_DIFFER_NS
        if earlier_ns > restored_ns and earlier_ns > await _handle_time(afr, child, iatt):
            found.add(iatt.gfid)
        else:  # a restore copies one file after another without a pause
            restored_ns = max(restored_ns, iatt.ctime_ns)
    return () if len(found) > max(MANY, files // 2) else found


async def _handle_time(afr: ReplicaSet, child: int, file: Iatt) -> int:
    """Return the ctime of the directory with a file's handle, or the file's own if the brick has no handles.

    Return 0 after any other error, so that the file counts as edited and is not overwritten.
    """
    try:
        reply = await afr.children[child].getxattr(afr.replicas.own_call(), Loc(file.gfid), HANDLE_TIME_KEY)
    except OSError as error:
        log_ignored(log, error)
        return file.ctime_ns if error.errno in (errno.ENODATA, *REFUSALS) else 0
    return int(reply.values[HANDLE_TIME_KEY])


async def _root_as_restored(afr: ReplicaSet, child: int) -> Iatt:
    """Return the root's attributes, with its ctime from before it was marked as rolled back."""
    call = afr.replicas.own_call().with_xdata(superblock.request(afr.name, ["resync"]))
    root = await afr.children[child].lookup(call, ROOT_LOC)
    marker = superblock.decode(afr.name, root.xdata).resync
    if marker is None or not marker.is_outdated or not marker.began_ns:
        return root.iatt
    return root.iatt.replaced(ctime_ns=marker.began_ns)


@define(eq=False)
class OlderDisk:
    """Journals, on the other replicas (`witnesses`), what a child with an earlier state holds."""

    afr: ReplicaSet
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
            await forget(self.afr, self.afr.replicas.own_call(), old.gfid, [self.child], self.witnesses)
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
        for start in range(0, len(replaced), BATCH_ENTRIES):
            update = self.afr.replicas.keys.blame(
                [self.child], [Kind.ENTRY], dict(replaced[start : start + BATCH_ENTRIES])
            )
            for witness in sorted(self.witnesses):
                await update.store(self.afr.children[witness], self.afr.replicas.own_call(), Loc(directory))

    async def _journal_own_files(self, directory: Gfid) -> None:
        """Journal the files that only this disk has replaced (see `is_ahead`).

        Each witness that still has the previous file is blamed, so that it receives the new one.
        """
        own, node = await self._files(self.child, directory), self.afr.children[self.child]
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
            for start in range(0, len(missed), BATCH_ENTRIES):
                update = blame | Update(entries=missed[start : start + BATCH_ENTRIES])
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


# --- evidence of divergence -------------------------------------------------------------------------------------------
# The operator needs to know whether two replicas may have diverged.
#
# Without overlapping quorums, each replica of a pair can be used alone, and the other cannot know of the changes made
# then. But a replica does know until when both were identical: if it has never blamed the other, both received every
# change that it received. The operator is shown that time and can tell whether the other replica was used since.


async def last_change(afr: ReplicaSet) -> float | None:
    """Return the Unix time at which an online replica was last changed or fully compared, or None if unknown."""
    used = [(await last_use(afr, child)).time_ns / 1e9 for child in sorted(afr.replicas.up)]
    return max(*used, (await history_of(afr)).compared_at, 0.0) or None


async def has_missed_something(afr: ReplicaSet, child: int, marked: Collection[Gfid]) -> bool:
    """Return whether the online replicas took a change without this one, meaning someone chose to continue.

    `marked` holds the objects that may have changelog counters.
    """
    async with aclosing(copies_with_counters(afr, sorted(marked)[:LOOKED_AT_MAX])) as found:
        async for _, copies in found:
            if any(any(copy.record.pending[child]) for copy in copies.values()):
                return True
    return False


# --- polling for heals by other clients -------------------------------------------------------------------------------
# Until this client knows that an outdated replica was healed, it does not use that replica alone. If the newer replica
# went offline, calls would fail and locks would be lost even though a complete replica is available. So the replicas
# are polled every second until none has changelog counters set.

POLL_SECONDS = 1.0


async def watch(afr: ReplicaSet) -> None:
    """Poll until no outdated replica can currently be healed. Call when a replica comes back online."""
    if afr.outdated.is_watched:
        return
    afr.outdated.is_watched = True
    while afr.outdated.being_healed():
        await afr.seams.clock.sleep(POLL_SECONDS)
        behind = afr.outdated.being_healed()
        # The counters of a change in flight may not be on disk yet.
        if not afr.replicas.in_flight and not afr.eager_locks.any_open and await nothing_is_pending(afr):
            afr.outdated.healed(behind, HealReport())
            with ignoring(log):
                await afr.resync_markers.clear_outdated()
    afr.outdated.is_watched = False
