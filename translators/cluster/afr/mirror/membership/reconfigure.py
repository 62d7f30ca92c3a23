"""Membership changes by the operator: accepting and removing replicas.

The operator accepts a child whose disk is empty, wrong or unreliable: the other replicas blame it for everything, so
that a full heal resyncs it. The operator removes a replica whose disk is dead or has been repurposed.

Both operations hold the root's lock in the domain `<afr>:accept` and write the member lists last. If the process is
killed partway, the command must be run again.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import Any

import anyio.lowlevel

from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Gfid, Iatt, Loc, Translator, XattropKind, fail, fan_out
from volgraph.graph._attrs import frozen
from volgraph.graph.admin import Remote, find
from volgraph.graph.helpers import NO_FILES
from volgraph.graph.helpers import entries_of as list_entries
from volgraph.graph.logs import get_logger, ignoring, log_ignored
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.status import SPEC, Code, Problem, Remedy, refusal
from volgraph.graph.status.diagnosis import causes, diagnose
from volgraph.translators.cluster.afr.default.heal.lost_files import reports_loss
from volgraph.translators.cluster.afr.default.inspection import ABSENT
from volgraph.translators.cluster.afr.default.journal import blame_contents, forget
from volgraph.translators.cluster.afr.default.outdated import OlderDisk, ResyncMarkers, last_use
from volgraph.translators.cluster.afr.strict.rules import PLACEHOLDER
from volgraph.translators.cluster.merge import prepare_merge
from volgraph.translators.common.cluster import REFUSALS, synced
from volgraph.translators.common.missed_changes import NOTHING
from volgraph.translators.common.parking import PARKING_GFID, RECORD_KEY, Request
from volgraph.translators.storage.changelog import AFR_PREFIX
from volgraph.translators.storage.strict_mode import Mode, ModeMarker

from .. import superblock
from ..changelog import CONTENTS, ZEROS, Changelog, Kind, Update, clear, packed
from ..heal.compare import compare_bytes
from ..listing import GLUSTERFS_OWN, offer_gfid
from ..lock_types import InodeLock
from ..locks.held import held
from ..members import Member, Reject, State
from ..quorum import contents_of, naming_full_replica
from ..replica_set import ReplicaSet
from ..replicas import Replicas
from ..report import difference
from ..scan import find_on, probe, visit_objects, walk
from ..superblock import NO_ID, Identity, Superblock, Tombstones
from .admission import agreeing, is_on_no_list, was_removed
from .clients import require_known_to_all, require_used_by_none, warn_of_first_release
from .mode import RESIZE, require_matching_mode
from .monitor import MembershipMonitor

log = get_logger("afr")

# --- empty replicas ---------------------------------------------------------------------------------------------------


async def has_files(afr: ReplicaSet, child: int) -> bool:
    return bool(await root_names(afr, child))


async def root_names(afr: ReplicaSet, child: int) -> set[bytes]:
    """Return the user's entries in a replica's root, without those of GlusterFS's healers or in `NO_FILES`."""
    entries = await list_entries(afr.children[child], afr.replicas.own_call(), ROOT_GFID)
    return {entry.name for entry in entries if not entry.name.startswith(GLUSTERFS_OWN)} - NO_FILES


async def unmarked_names(afr: ReplicaSet, child: int) -> set[bytes] | None:
    """Return the entries in a replica's root, or None if the root has changelog counters set."""
    call, node = afr.replicas.own_call(), afr.children[child]
    found = await node.lookup(call.with_xdata(dict(afr.replicas.keys.asked)), ROOT_LOC)
    if Changelog.read(afr.replicas.keys, found.xdata).marked:
        return None
    return await root_names(afr, child)


async def were_never_filled(afr: ReplicaSet, children: Collection[int]) -> bool:
    """Return whether these replicas are empty with no sign that they were emptied through the volume.

    Always false for a GlusterFS volume, which legitimately starts with empty bricks.
    """
    return not afr.pending_names and not any([await unmarked_names(afr, child) != set() for child in sorted(children)])


# --- foreign disks ----------------------------------------------------------------------------------------------------
# A foreign disk belongs to another mirror, or to another position in a cluster/unify.
#
# Accepting one by mistake would merge its files into every replica. Each root stores the UUIDs of its mirror's
# replicas, under a key that contains the mirror's name. A disk is foreign if it has such UUIDs and shares none with the
# replicas here. So a new disk, an old state of a replica, a removed or replaced replica, and files that never belonged
# to a mirror are not foreign.
#
# A cluster/unify also gives each of its children an id, which all replicas of a mirror below it share.

POOL_PREFIX = "trusted.volgraph.disk."
COUNTED_MAX = 10_000
"""Counting stops beyond this many files, because the operator is waiting."""


@frozen
class Foreign:
    """A description of a foreign disk."""

    mirror: str
    """The name of its mirror. Empty if it belongs only to `pool`, a cluster/unify."""
    pool: str
    pool_id: str
    """Its id in the pool, in hexadecimal."""
    copies: tuple[str, ...]
    """The names of that mirror's replicas; empty if the disk does not record them."""
    files: int
    """The number of files on it, excluding directories; at most `COUNTED_MAX` + 1."""
    source: str
    """The replica here with the most files, from which the disk would be resynced."""
    source_files: int

    def __str__(self) -> str:
        copies = f" (replicas {', '.join(self.copies)})" if self.copies else ""
        whose = f"another mirror, {self.mirror}{copies}" if self.mirror else f"another place in {self.pool}"
        return f"the disk belongs to {whose}, and has {files(self.files)}"


class ForeignDisk(OSError):
    """ENOTEMPTY: a child cannot be accepted because its disk belongs to another mirror."""

    def __init__(self, name: str, disk: Foreign) -> None:
        super().__init__(errno.ENOTEMPTY, f"{name} is not accepted: {disk}")
        self.disk = disk


def files(count: int) -> str:
    """Format a result of `count_files` for a message."""
    number = f"{count:,}" if count <= COUNTED_MAX else f"over {COUNTED_MAX:,}"
    return f"{number} file{'' if count == 1 else 's'}"


async def foreign(afr: ReplicaSet, child: int, others: Collection[int]) -> Foreign | None:
    """Describe the child's disk if it is foreign. Return None if it is not, or is empty, and may be accepted."""
    theirs = await _ids(afr, child)
    ours = [ids for other in others for ids in (await _ids(afr, other)).values()]
    known = {each for ids in ours for each in (ids.own, *ids.everyone)} - {NO_ID}
    strange = [name for name, ids in theirs.items() if known.isdisjoint((ids.own, *ids.everyone))]
    pool, pool_id = "", ""
    if not theirs:
        pools_here = {each for other in others for each in (await _pools(afr, other)).items()}
        pool, pool_id = min((await _pools(afr, child)).items() - pools_here, default=("", ""))
    if len(strange) < len(theirs) or not (strange or pool):
        return None
    count = await count_files(afr, child)
    if count is None:
        return None
    name = strange[0] if strange else ""
    copies = tuple(key.removeprefix(AFR_PREFIX) for key in superblock.decode(name, await _xattrs(afr, child)).members)
    source_files, source = max([(await count_files(afr, other) or 0, afr.children[other].name) for other in others])
    return Foreign(name, pool, pool_id, copies, count, source, source_files)


async def _xattrs(afr: ReplicaSet, child: int) -> Mapping[str, bytes]:
    reply = await afr.children[child].lookup(afr.replicas.own_call().with_xdata({"list-xattr": 1}), ROOT_LOC)
    return {key: value for key, value in (reply.xdata or {}).items() if isinstance(value, bytes)}


async def _ids(afr: ReplicaSet, child: int) -> dict[str, Identity]:
    """Return the well-formed identities on a child's root, by mirror name."""
    found = superblock.identities(await _xattrs(afr, child), afr.name)
    return {name: identity for name, identity in found.items() if identity.everyone}


async def _pools(afr: ReplicaSet, child: int) -> dict[str, str]:
    """Return the ids that cluster/unify volumes have given the disk, by volume name."""
    found = await _xattrs(afr, child)
    return {key.removeprefix(POOL_PREFIX): id.hex() for key, id in found.items() if key.startswith(POOL_PREFIX)}


async def count_files(afr: ReplicaSet, child: int) -> int | None:
    """Count a child's files, up to `COUNTED_MAX` + 1. Return None if it has no entries at all."""
    count, names = 0, 0
    async for directory in walk([afr.children[child]], afr.replicas.own_call()):
        directory.entries = [entry for entry in directory.entries if entry.name not in NO_FILES]
        names += len(directory.entries)
        count += len(directory.entries) - sum(iatt.is_dir for iatt in directory.objects)
        if count > COUNTED_MAX:
            break
    return min(count, COUNTED_MAX + 1) if names else None


# --- reconciliation of a removed replica that is accepted again -------------------------------------------------------
# It may have changes that no other replica saw, and the others have continued without it, so no changelog shows which
# version is newer.
#
# Its own counters still show what the others had missed before its removal. If such an object now differs, all replicas
# are made to blame each other, and the operator resolves the split-brain. Where its counters blame nobody, it has no
# unique changes and is resynced like any other replica.


async def flag_possible_conflicts(afr: ReplicaSet, child: int, others: Collection[int]) -> None:
    """Flag every object of which the child may have a newer version, before it is admitted.

    Its own counters are kept, so a rerun after a crash finds the same objects.
    """
    await _flag_conflict(afr, child, others, ROOT_GFID)
    call = afr.replicas.own_call()
    await visit_objects([afr.children[child]], call, lambda iatt: _flag_conflict(afr, child, others, iatt.gfid))


async def _flag_conflict(afr: ReplicaSet, child: int, others: Collection[int], gfid: Gfid) -> None:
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
        await _flag_entry_conflict(afr, child, iatts, gfid)
    if contents := [kind for kind in kinds if await _differ(afr, kind, iatts)]:
        for each in iatts:
            await blame_contents(afr, afr.replicas.own_call(), gfid, each, iatts, contents)


async def _differ(afr: ReplicaSet, kind: Kind, iatts: Mapping[int, Iatt]) -> bool:
    """Return whether the copies differ in data, or for metadata in owner or mode."""
    if kind is Kind.DATA:
        return not (await compare_bytes(afr, afr.replicas.own_call(), iatts)).alike
    (one, first), *rest = iatts.items()
    return kind is Kind.METADATA and any(difference(str(one), first, str(two), second) for two, second in rest)


async def _flag_entry_conflict(afr: ReplicaSet, child: int, copies: Collection[int], gfid: Gfid) -> None:
    """Make the replicas blame each other for a directory, so that a heal merges its entries.

    The child's journal for the directory is deleted, since it would remove or replace entries that the others have used
    since.
    """
    call, members = afr.replicas.own_call(), sorted(copies)
    for each in members:
        blamed = [other for other in members if other != each]
        await afr.replicas.keys.blame(blamed, [Kind.ENTRY]).store(afr.children[each], call, Loc(gfid))
    await forget(afr, call, gfid, [other for other in members if other != child], [child])


# --- accepting a replica ----------------------------------------------------------------------------------------------


async def same_brick(afr: ReplicaSet, child: int) -> str:
    """Return the name of another child that reaches the same brick, or "".

    After a mistyped port, for example, one disk would count as two replicas. A lock held through one such child is
    refused through the other. This test writes nothing, and distinguishes a disk from its clone.
    """
    lock, domain = InodeLock.for_metadata(ROOT_LOC), f"{afr.name}:{afr.seams.new_gfid().text}"
    with ignoring(log, *REFUSALS, errno.ENOSYS, errno.EAGAIN):  # a child that cannot lock cannot be tested
        async with held(afr, [child], afr.replicas.own_call(), lock, domain, wait=False):
            for other, node in enumerate(afr.children):
                try:
                    if other != child:
                        async with held(afr, [other], afr.replicas.own_call(), lock, domain, wait=False):
                            pass
                except OSError as error:
                    if error.errno == errno.EAGAIN:
                        return node.name
                    log_ignored(log, error)
    return ""


async def accept(
    afr: ReplicaSet, monitor: MembershipMonitor, markers: ResyncMarkers, name: str, join: bool = False
) -> None:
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
    members = afr.replicas.members
    child = next((member.index for member in members if member.name == name), None)
    if child is None:
        raise fail(errno.EINVAL, f"{afr.name} has no child '{name}'")
    require_matching_mode(afr)
    others = _resync_sources(afr, child)
    if afr.strict_writes:
        await _replace_disk(afr, monitor, markers, child, others)
        return
    await _require_acceptable(afr, child, others, join)
    lock, domain = InodeLock.for_metadata(ROOT_LOC), f"{afr.name}:accept"
    async with held(afr, sorted(others), afr.replicas.own_call(), lock, domain, wait=True):
        await _assign_gfids(afr, others)
        if child in members.online:
            if child not in members.resyncing and await has_files(afr, child):
                return
            if monitor.checking:
                await markers.begin(child, others, all_blamed=False)
            await blame_everything(afr, child, others)
            if monitor.checking:
                await markers.begin(child, others, all_blamed=True)
            return
        if (join or not await _ids(afr, child)) and await has_files(afr, child):
            source = afr.children[min(others - members.resyncing)]
            await prepare_merge([afr.children[child]], afr.replicas.own_call(), volume=source)
        if _has_position(afr, child):
            await report_possible_loss(afr, others, on={*others, child})
        # By accepting a new disk the operator declares the previous one lost, and what only it could have healed.
        await _clear_markers(monitor, markers, others & _needing_only(afr, name))
        await _admit_rejected(afr, monitor, markers, child, others)
    for each in (*sorted(others), child):
        monitor.probe(each)


async def _replace_disk(
    afr: ReplicaSet, monitor: MembershipMonitor, markers: ResyncMarkers, child: int, others: frozenset[int]
) -> None:
    """Accept a child with `strict-writes`, which merges nothing: the disk must be empty, or a former replica."""
    members, member = afr.replicas.members, afr.replicas.members[child]
    is_known = member.state is State.ONLINE or member.is_rejected(Reject.SUPERSEDED)
    is_known = is_known or bool(await _ids(afr, child) and await foreign(afr, child, others) is None)
    if not is_known and await has_files(afr, child):
        raise refusal(
            errno.ENOTEMPTY,
            f"{member.name} is not accepted: it has files from outside {afr.name}, which strict-writes cannot merge",
            Remedy("if it is the wrong disk, put the right one in"),
            Remedy(f"otherwise give {member.name} an empty directory, and copy the files into the volume afterwards"),
        )
    await _require_acceptable(afr, child, others, join=False)
    lock, domain = InodeLock.for_metadata(ROOT_LOC), f"{afr.name}:accept"
    async with held(afr, sorted(others), afr.replicas.own_call(), lock, domain, wait=True):
        for each in (*sorted(others), child):  # another client may have accepted it, and be using it
            monitor.probe(each)
        await monitor.quiet()
        if child in members.admitted:
            return
        await report_possible_loss(afr, others - members.resyncing, on={*others, child})
        await _clear_markers(monitor, markers, others & _needing_only(afr, member.name))
        await invalidate(afr, child)
        await markers.begin(child, others, all_blamed=True)
        await _write_lists(afr, monitor, child, others, member.rolled_back, await _tombstones(afr, others), {})
    for each in (*sorted(others), child):
        monitor.probe(each)


async def invalidate(afr: ReplicaSet, replica: int) -> None:
    """Make every copy on a disk that does not serve yet a dirty placeholder, because it may have forgotten ballots.

    The contents stay, so a heal copies only what differs. This can be repeated after an interruption.
    """
    node, keys, call = afr.children[replica], afr.replicas.keys, afr.replicas.own_call()
    log.info("%s: every copy on %s will be overwritten: the operator has accepted its disk", afr.name, node.name)
    values = {RECORD_KEY: PLACEHOLDER.pack(), keys.dirty: packed(Kind.DATA, 1), **dict.fromkeys(keys.pending, ZEROS)}

    async def store(gfid: Gfid) -> None:
        await node.xattrop(call.with_xdata(Request.SYNC_AFTER.xdata), Loc(gfid), XattropKind.GET_AND_SET, values)

    await store(ROOT_GFID)
    for top in ROOT_GFID, PARKING_GFID:
        async for directory in walk([node], call, top, needs_all=True):
            await run_concurrently(store, [iatt.gfid for iatt in directory.objects])


def _has_position(afr: ReplicaSet, child: int) -> bool:
    """Return whether a root lists a disk for this child, so that accepting it replaces a replica and adds none."""
    return any(member.identity is not None and member.identity.at(child) != NO_ID for member in afr.replicas.members)


def _needing_only(afr: ReplicaSet, name: str) -> frozenset[int]:
    return afr.replicas.members.where(lambda member: member.resync and member.resync.needs_only(name))


async def _clear_markers(monitor: MembershipMonitor, markers: ResyncMarkers, children: Collection[int]) -> None:
    """Declare these replicas complete, and wait until admission has seen that."""
    await markers.end(sorted(children))
    for child in sorted(children):
        monitor.probe(child)
    await monitor.quiet()


async def _require_acceptable(afr: ReplicaSet, child: int, others: frozenset[int], join: bool) -> None:
    """Raise an error if the child must not be accepted.

    EINVAL: it reaches the same brick as another child. ENOTEMPTY: the disk belongs to another mirror. EBUSY: another
    client would keep writing without this disk.
    """
    member = afr.replicas.members[child]
    if twin := await same_brick(afr, child):
        correct = Remedy(f"correct its host, port or subvolume in {SPEC}")
        raise refusal(errno.EINVAL, f"{member.name} reaches the same disk as {twin}", correct)
    belongs_here = member.state is State.ONLINE or member.is_rejected(Reject.SUPERSEDED)
    if not belongs_here and not join and (disk := await foreign(afr, child, others)) is not None:
        raise ForeignDisk(member.name, disk)
    if not _has_position(afr, child):
        await require_known_to_all(afr, others, child)
    elif child in afr.replicas.members.quarantined:
        await require_used_by_none(afr, child)
    else:
        return
    warn_of_first_release(afr, others)


async def _admit_rejected(
    afr: ReplicaSet, monitor: MembershipMonitor, markers: ResyncMarkers, child: int, others: frozenset[int]
) -> None:
    """Accept a rejected child: blame it, mark it as resyncing, and write the member lists."""
    members, member = afr.replicas.members, afr.replicas.members[child]
    identity, rolled_back, older = _superblock_of(member).identity, member.rolled_back, None
    if removed := was_removed(child, members.identities):
        await flag_possible_conflicts(afr, child, others)
    is_retired = removed or member.is_rejected(Reject.SUPERSEDED)
    tombstones = await _tombstones(afr, others)
    own_id, number = identity.own if identity else NO_ID, monitor.generations.own_number(child)
    replaced = {each for other in others for each in _superblock_of(members[other]).predecessors}
    if rolled_back or (is_retired and not superblock.may_have_unseen_writes(tombstones, own_id, number, replaced)):
        older = OlderDisk(afr, child, others, await last_use(afr, child))
    await blame_everything(afr, child, others, drop_its_blame=not removed, older=older)
    await markers.begin(child, others, all_blamed=True)
    await _write_lists(afr, monitor, child, others, rolled_back, tombstones, {own_id: number} if removed else {})


def _superblock_of(member: Member) -> Superblock:
    """Return the superblock of a replica that was connected when the command began. Raise ENOTCONN if it has gone."""
    if member.superblock is None:
        raise fail(errno.ENOTCONN, f"replica {member.name} went offline")
    return member.superblock


async def _tombstones(afr: ReplicaSet, children: Collection[int]) -> Tombstones:
    """Return the union of the tombstones on these roots."""
    found = dict[bytes, int]()
    for child in sorted(children):
        found |= (await afr.replicas.root(child).load("tombstones")).tombstones
    return found


def _with_tombstones(tombstones: Tombstones, leaving: Mapping[bytes, int]) -> dict[str, Any]:
    """Return the superblock field to store, or none if there is no tombstone."""
    return {"tombstones": merged} if (merged := superblock.add_tombstones(tombstones, leaving)) else {}


async def _write_lists(
    afr: ReplicaSet,
    monitor: MembershipMonitor,
    child: int,
    others: frozenset[int],
    rolled_back: bool,
    tombstones: Tombstones,
    former: Mapping[bytes, int],
) -> None:
    """Add the child to the member lists on every root, its own last.

    `former` holds the UUID and generation that the child had if it was removed.
    """
    members, generations = afr.replicas.members, monitor.generations
    identity, listed = members[min(others)].identity, monitor.members_on(min(others))
    if identity is None:
        raise fail(errno.ENOTCONN, f"replica {members[min(others)].name} went offline")
    if child not in listed:
        listed.append(child)
    ids, before = {replica: identity.at(replica) for replica in listed}, identity.at(child)
    if not rolled_back:  # a rolled-back disk keeps its UUID, so a later rollback is recognized too
        ids[child] = monitor.new_id(child)
    known = [_superblock_of(members[other]).predecessors for other in sorted(others)]
    predecessors = superblock.add_predecessor(known, before, ids.values())
    numbers = generations.for_accepted(child, keeps_id=ids[child] == before)
    numbers = {listed.index(replica): number for replica, number in numbers.items() if replica in ids}
    own_fields: dict[str, Any] = {"generations": numbers, "solo_runs": {}}
    leaving = {} if rolled_back else {**former, before: generations.recorded(child)}
    for each in (*sorted(others), child):
        await afr.replicas.root(each).store(
            **_with_tombstones(tombstones, leaving),
            identity=Identity(ids[each], tuple(ids.values())),
            members=[afr.replicas.keys.pending[replica] for replica in listed],
            predecessors=predecessors,
            **(own_fields if each == child else {}),
            sync=True,
        )
    if afr.strict_writes:
        await afr.children[child].setxattr(afr.replicas.own_call(), ROOT_LOC, ModeMarker(Mode.STRICT, afr.name).xattrs)
        await synced(afr.children[child])


async def report_possible_loss(afr: ReplicaSet, remaining: Collection[int], on: Collection[int]) -> None:
    """Become suspect to a mirror above if the replicas that are given up had a quorum without the `remaining` ones.

    The journal of what the remaining replicas missed is lost with them, and only the mirror above can restore it.
    """
    if afr.is_inner and afr.replicas.quorum.met(set(range(len(afr.children))).difference(remaining)):
        await afr.suspects.report_to_mirror_above(on)


def older_than(afr: ReplicaSet, monitor: MembershipMonitor, name: str) -> list[str]:
    """Return the replicas that cannot serve because they lack changes that only the former disk of `name` has."""
    members = afr.replicas.members
    rejected = members.where(lambda member: member.name == name and member.state is State.REJECTED)
    if not rejected or members.online or len(members.identities) < len(members):
        return []
    restored = {child for child in members.rolled_back if rejected.intersection(monitor.generations.witnesses(child))}
    older = _needing_only(afr, name) | restored | members.in_state(State.STANDBY)
    return [members[child].name for child in sorted(older - rejected)]


def _resync_sources(afr: ReplicaSet, child: int) -> frozenset[int]:
    """Return the members from which `child` can be resynced.

    All other replicas must have replied, since each may hold changes that the rest missed; otherwise raise ENOTCONN.
    Raise EINVAL if no other child is a complete member.
    """
    members, node = afr.replicas.members, afr.children[child]
    name, identities = node.name, members.identities
    if child not in identities:
        first = _remedies(_problems_of(node))
        raise refusal(errno.ENOTCONN, f"{name} cannot be filled: {node.down_reason or 'no reply yet'}", *first)
    current = {each: identity for each, identity in identities.items() if not members[each].rolled_back}
    silent = [each for each in members if each.index not in identities and not is_on_no_list(each.index, current)]
    if silent:
        problems = _problems_of(afr.children[silent[0].index])  # a read-only disk is present and has its files
        lost = f"only if {silent[0].name} is lost for good"
        raise refusal(
            errno.ENOTCONN,
            f"{afr.name}: {name} cannot be accepted without {', '.join(each.name for each in silent)}, which may have "
            "newer files",
            *_remedies(each for each in problems if each.code == Code.READ_ONLY),
            Remedy(f"{lost}, give it an empty directory too")
            if afr.strict_writes
            else Remedy.run(lost, "forget", silent[0].name),
        )
    others = agreeing({each: identity for each, identity in current.items() if each != child}, members.online)
    if not others:
        swaps = [each for each in diagnose(afr) if (each.node, each.code) == (name, Reject.MISPLACED)]
        fact = f"{afr.name}: {name} cannot be filled, because no other child is a known replica"
        raise refusal(errno.EINVAL, fact, *_remedies(swaps))
    if others <= members.resyncing:
        raise fail(errno.EINVAL, f"{afr.name}: {name} cannot be filled, because no other replica is complete")
    return others


def _remedies(problems: Iterable[Problem]) -> list[Remedy]:
    return [remedy for problem in problems for remedy in problem.remedies]


def _problems_of(node: Translator) -> list[Problem]:
    """Return why a child is offline or failing."""
    return causes(node) or diagnose(node)


async def _assign_gfids(afr: ReplicaSet, witnesses: Collection[int]) -> None:
    """Assign a gfid, the same on all `witnesses`, to every object that was added out of band and has none."""
    async for directory in walk([afr.children[witness] for witness in sorted(witnesses)], afr.replicas.own_call()):
        without_gfid = {entry.name: entry for entry in directory.entries if entry.iatt is None}
        for name, entry in sorted(without_gfid.items()):
            await anyio.lowlevel.checkpoint()
            entry.iatt = await _with_gfid(afr, witnesses, Loc(parent=directory.gfid, name=name))


async def _with_gfid(afr: ReplicaSet, witnesses: Collection[int], loc: Loc) -> Iatt | None:
    """Look up a name on all `witnesses`, assigning a gfid where it is missing. Return the first attributes found."""
    nodes, call = [afr.children[witness] for witness in sorted(witnesses)], afr.replicas.own_call()
    outcomes = await fan_out(nodes, Translator.lookup, call, loc)
    known = {outcome.value.iatt.gfid for outcome in outcomes if outcome.value is not None}
    if len(known) <= 1 and any(outcome.errno == errno.ENODATA for outcome in outcomes):
        wanted = next(iter(known)) if known else afr.seams.new_gfid()
        outcomes = await offer_gfid(call, loc, wanted, outcomes)
    return next((outcome.value.iatt for outcome in outcomes if outcome.value is not None), None)


async def blame_everything(
    afr: ReplicaSet,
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
        await _blame_for(afr, child, witnesses, gfid, drop_its_blame, older)
        if is_dir and older is not None:
            await older.journal_replaced_files(gfid)

    await visit(ROOT_GFID, is_dir=True)
    nodes = [afr.children[witness] for witness in sorted(witnesses)]
    await visit_objects(nodes, afr.replicas.own_call(), lambda iatt: visit(iatt.gfid, iatt.is_dir))


async def _blame_for(
    afr: ReplicaSet,
    child: int,
    witnesses: Collection[int],
    gfid: Gfid,
    drop_its_blame: bool,
    older: OlderDisk | None,
) -> None:
    keys, call, loc, node = afr.replicas.keys, afr.replicas.own_call(), Loc(gfid), afr.children[child]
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
            await _store_if_present(keys.blame([child], missed, held), afr.children[witness], call, loc)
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


def require_removable(afr: ReplicaSet, name: str) -> int:
    """Return the index of the named replica, or raise an error if it may not be removed.

    Call this before abandoning anything. Otherwise an outdated replica would serve stale files even though the command
    was refused.

    EINVAL: there is no such replica. EBUSY: it is online. ENOTCONN: another child is down and would keep blaming it.
    EPERM: it is a brick of a GlusterFS cluster, or the mirror has `strict-writes`.
    """
    if afr.strict_writes:
        raise refusal(errno.EPERM, f"{name} cannot be forgotten while {afr.name} uses strict-writes", *RESIZE)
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


async def take_out(
    afr: ReplicaSet,
    monitor: MembershipMonitor,
    markers: ResyncMarkers,
    marked: Callable[[], Awaitable[Collection[Gfid]]],
    name: str,
) -> None:
    """Remove the named replica. `marked` returns all objects that have changelog counters.

    Raise the errors of `require_removable`, and ENOTCONN if no other replica is available.
    """
    replica, members = require_removable(afr, name), afr.replicas.members
    remaining = members.online or members.rejected_as(Reject.INCOMPLETE)
    await report_possible_loss(afr, remaining, on=remaining)
    if (incomplete := members.rejected_as(Reject.INCOMPLETE)) == frozenset(range(len(afr.replicas.names))) - {replica}:
        await _clear_markers(monitor, markers, incomplete)
    others = sorted(members.online or members.rejected_as(Reject.INCOMPLETE))
    if not others:
        raise refusal(
            errno.ENOTCONN, f"{afr.name}: {afr.down_reason or 'no other replica is online'}", *_remedies(diagnose(afr))
        )
    call, lock = afr.replicas.own_call(), InodeLock.for_metadata(ROOT_LOC)
    async with held(afr, others, call, lock, f"{afr.name}:accept", wait=True):
        for gfid in sorted(await marked()):
            await anyio.lowlevel.checkpoint()  # yield to other tasks even if all bricks reply immediately
            await _drop_blame(afr, replica, gfid)
        await _remove_from_lists(afr, monitor, replica, others)


async def _drop_blame(afr: ReplicaSet, replica: int, gfid: Gfid) -> None:
    """Clear all blame of the replica on one object. The brick then also drops the matching journal entries."""
    keys, call = afr.replicas.keys, afr.replicas.own_call()
    for node in afr.replicas.children_up():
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
                await update.store(node, call, Loc(gfid))


async def _remove_from_lists(
    afr: ReplicaSet, monitor: MembershipMonitor, replica: int, others: Collection[int]
) -> None:
    """Remove the replica from the UUID and key lists on all roots.

    Later replicas move up one position and keep their generation numbers. Another client may have the mirror open, and
    would mistake lower numbers for a rollback.
    """
    tombstones = await _tombstones(afr, others)
    for child in others:
        identity = _superblock_of(afr.replicas.members[child]).identity
        if identity is None:
            continue
        root, before = afr.replicas.root(child), monitor.positions_on(child)
        left = [each for each in monitor.members_on(child) if each != replica]
        numbers = (await root.load("generations", positions=before)).generations
        await root.store(
            **_with_tombstones(tombstones, {identity.at(replica): monitor.generations.recorded(replica)}),
            identity=Identity(identity.own, tuple(map(identity.at, left))),
            members=[afr.replicas.keys.pending[each] for each in left],
            generations={
                position: numbers.get(before[each], 0)
                for position, each in enumerate(left)
                if position != before[each] and numbers.keys() & {position, before[each]}
            },
        )
        for position in sorted(numbers.keys() - range(len(left))):
            with ignoring(log, errno.ENODATA):  # another client may have removed it first
                await root.erase("generations", position)
        await synced(root.node)
    for child in others:
        monitor.probe(child)


async def clear_disk_blame(replicas: Replicas, disk: Translator) -> None:
    """Clear the pending counters of all files on an old disk that is part of a replica, as in a cluster/unify."""
    keys, call = replicas.keys, replicas.own_call()
    async for directory in walk([disk], call.with_xdata(keys.asked)):
        for entry in directory.entries:
            update = clear(dict(zip(keys.pending, Changelog.read(keys, entry.xdata).pending, strict=True)))
            if update and entry.iatt is not None and not entry.iatt.is_dir:
                await update.store(disk, call, Loc(entry.iatt.gfid))
