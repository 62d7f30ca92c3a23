"""Membership changes by the operator: accepting and removing replicas, and the hints that suggest them.

The operator accepts a child whose disk is empty, wrong or unreliable: the other replicas blame it for everything, so
that a full heal resyncs it. The operator removes a replica whose disk is dead or has been repurposed.

Both operations hold the root's lock in the domain `<afr>:accept` and write the member lists last. If the process is
killed partway, the command must be run again.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress

import anyio.lowlevel

from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Gfid, Iatt, Loc, Translator, fail, fan_out
from volgraph.graph._attrs import frozen
from volgraph.graph.helpers import NO_FILES
from volgraph.graph.helpers import entries_of as list_entries
from volgraph.graph.translator import MAKE_WRITABLE
from volgraph.translators.common.cluster import synced
from volgraph.translators.common.missed_changes import NOTHING
from volgraph.translators.storage.changelog import AFR_PREFIX

from .. import superblock
from ..changelog import CONTENTS, Changelog, Field, Kind, Update, clear, generation_keys, parse_key
from ..heal.compare import compare_bytes
from ..heal.replica_count import NumberOfCopies
from ..journal import blame_contents, forget
from ..listing import GLUSTERFS_OWN
from ..locks.held import held
from ..locks.internal import InodeLock
from ..quorum import contents_of, naming_full_replica
from ..read.inspection import ABSENT
from ..replica_set import ReplicaSet
from ..replicas import Copies
from ..report import difference
from ..scan import find_on, probe, walk, walk_objects
from ..superblock import encode_members, encode_predecessors, unpacked
from ..superblock import encode_members as packed_keys
from .clients import require_known_to_all, require_used_by_none, warn_of_first_release
from .generations import NUMBER
from .identity import (
    FOREIGN_REASONS,
    NO_ID,
    SAME_COPY,
    Identity,
    agreeing,
    is_on_no_list,
    swap,
    was_forgotten,
)
from .monitor import MembershipMonitor
from .outdated import OlderDisk, last_use
from .state import Reject

# --- operator hints for empty and differing replicas ------------------------------------------------------------------
# afr does not heal these conditions automatically:
#
# - All online replicas are empty and one is offline. It may have all the files, and nobody would look for them there.
# - The replicas have different entries without any pending counter. This happens when directories that were already in
#   use are mirrored, or when a process was killed while accepting a replica.
# - The configured replica counts have changed.

RELISTINGS = 2
"""How many more times two replicas are listed before their entries count as different."""


async def has_files(afr: ReplicaSet, child: int) -> bool:
    return bool(await root_names(afr, child))


async def root_names(afr: ReplicaSet, child: int) -> set[bytes]:
    """Return the user's entries in a replica's root, without those of GlusterFS's healers or in `NO_FILES`."""
    entries = await list_entries(afr.children[child], afr.copies.own_call(), ROOT_GFID)
    return {entry.name for entry in entries if not entry.name.startswith(GLUSTERFS_OWN)} - NO_FILES


async def unmarked_names(afr: ReplicaSet, child: int) -> set[bytes] | None:
    """Return the entries in a replica's root, or None if the root has changelog counters set."""
    call, node = afr.copies.own_call(), afr.children[child]
    found = await node.lookup(call.with_xdata(dict(afr.copies.keys.asked)), ROOT_LOC)
    if Changelog.read(afr.copies.keys, found.xdata).marked:
        return None
    return await root_names(afr, child)


async def _drop_mount_points(afr: ReplicaSet, names: dict[str, set[bytes]]) -> None:
    """Remove mount points from each replica's names, up to the first real difference. No heal would copy them."""
    common = set.intersection(*names.values()) if names else set()
    for replica, there in names.items():
        child = afr.children[afr.copies.names.index(replica)]
        for name in sorted(there - common):
            (found,) = await fan_out(
                [child], Translator.lookup, afr.copies.own_call(), Loc(parent=ROOT_GFID, name=name)
            )
            if found.errno != errno.EXDEV:
                break
            there.remove(name)


async def _still_differ(afr: ReplicaSet, one: str, other: str, differing: set[bytes]) -> bool:
    """Return whether one of these names differs in every listing. Clients may change entries between listings."""
    children = [afr.copies.names.index(name) for name in (one, other)]
    for _ in range(RELISTINGS):
        differing &= await root_names(afr, children[0]) ^ await root_names(afr, children[1])
    return bool(differing)


async def were_never_filled(afr: ReplicaSet, children: Collection[int]) -> bool:
    """Return whether these replicas are empty with no sign that they were emptied through the volume.

    Always false for a GlusterFS volume, which legitimately starts with empty bricks.
    """
    return not afr.pending_names and not any([await unmarked_names(afr, child) != set() for child in children])


MAY_HAVE_ALL = "may have the files"


def only_empty_ones(here: Collection[str], away: Collection[str]) -> str:
    """Return the warning for replicas that are offline (`away`) while all online ones are empty."""
    return f"{' and '.join(here)} {'is' if len(here) == 1 else 'are'} empty, and {' or '.join(away)} {MAY_HAVE_ALL}"


async def advice(afr: ReplicaSet) -> str:
    """Return a hint with the command that completes the replicas or applies the current replica counts.

    Return "" if there is nothing to do, or if counters on a root show that a heal is due anyway. A child's `OSError`
    propagates.
    """
    if unfilled := afr.filling.advice:
        return unfilled
    names = dict[str, set[bytes]]()
    for child in sorted(afr.copies.up):  # sequentially, so that a cancelled caller leaves no calls in flight
        found = await unmarked_names(afr, child)
        if found is None:
            return ""
        names[afr.copies.name_of(child)] = found
    await _drop_mount_points(afr, names)
    full = next((name for name in names if names[name]), "")
    if not full and not afr.pending_names and (away := [name for name in afr.copies.names if name not in names]):
        return only_empty_ones(names, away)
    if empty := [name for name in names if full and not names[name]]:
        return "; ".join(f"{name} is empty and {full} is not: heal --accept {name} fills it" for name in empty)
    for name, has in names.items():
        if full and has != names[full] and await _still_differ(afr, name, full, has ^ names[full]):
            return f"{name} and {full} have different names: heal --verify gives each what it lacks"
    if full and not await NumberOfCopies(afr).is_settled():
        return "files may have other numbers of copies than are wanted now: heal copies and removes what differs"
    return ""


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
        copies = f" (copies {', '.join(self.copies)})" if self.copies else ""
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
    xattrs = await _xattrs(afr.children[child], afr)
    copies = tuple(key.removeprefix(AFR_PREFIX) for key in unpacked(xattrs.get(Field.COPIES.key(name))))
    source_files, source = max([(await count_files(afr, other) or 0, afr.children[other].name) for other in others])
    return Foreign(name, pool, pool_id, copies, count, source, source_files)


async def _xattrs(node: Translator, afr: ReplicaSet) -> Mapping[str, bytes]:
    reply = await node.lookup(afr.copies.own_call().with_xdata({"list-xattr": 1}), ROOT_LOC)
    return {key: value for key, value in (reply.xdata or {}).items() if isinstance(value, bytes)}


async def _ids(afr: ReplicaSet, child: int) -> dict[str, Identity]:
    """Return the identities on a child's root, by mirror name.

    There are several if the child has been in several mirrors, nested or in succession.
    """
    xattrs = await _xattrs(afr.children[child], afr)
    siblings = {*xattrs, afr.copies.keys.identity}  # a new disk gets this mirror's other keys before its identity
    parsed = [(parse_key(key, siblings), value) for key, value in xattrs.items()]
    found = {key[0]: Identity.read(value) for key, value in parsed if key is not None and key[1] is Field.IDENTITY}
    return {name: ids for name, ids in found.items() if ids is not None and ids.everyone}


async def _pools(afr: ReplicaSet, child: int) -> dict[str, str]:
    """Return the ids that cluster/unify volumes have given the disk, by volume name."""
    found = await _xattrs(afr.children[child], afr)
    return {key.removeprefix(POOL_PREFIX): id.hex() for key, id in found.items() if key.startswith(POOL_PREFIX)}


async def count_files(afr: ReplicaSet, child: int) -> int | None:
    """Count a child's files, up to `COUNTED_MAX` + 1. Return None if it has no entries at all."""
    count, names = 0, 0
    async for directory in walk([afr.children[child]], afr.copies.own_call()):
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
    async for iatt in walk_objects([afr.children[child]], afr.copies.own_call()):
        await _flag_conflict(afr, child, others, iatt.gfid)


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
            await blame_contents(afr, afr.copies.own_call(), gfid, each, iatts, contents)


async def _differ(afr: ReplicaSet, kind: Kind, iatts: Mapping[int, Iatt]) -> bool:
    """Return whether the copies differ in data, or for metadata in owner or mode."""
    if kind is Kind.DATA:
        return not (await compare_bytes(afr, afr.copies.own_call(), iatts)).alike
    (one, first), *rest = iatts.items()
    return kind is Kind.METADATA and any(difference(str(one), first, str(two), second) for two, second in rest)


async def _flag_entry_conflict(afr: ReplicaSet, child: int, copies: Collection[int], gfid: Gfid) -> None:
    """Make the replicas blame each other for a directory, so that a heal merges its entries.

    The child's journal for the directory is deleted, since it would remove or replace entries that the others have used
    since.
    """
    call, members = afr.copies.own_call(), sorted(copies)
    for each in members:
        blamed = [other for other in members if other != each]
        await afr.copies.keys.blame(blamed, [Kind.ENTRY]).store(afr.children[each], call, Loc(gfid))
    await forget(afr, call, gfid, [other for other in members if other != child], [child])


# --- accepting a replica ----------------------------------------------------------------------------------------------


async def same_brick(afr: ReplicaSet, child: int) -> str:
    """Return the name of another child that reaches the same brick, or "".

    After a mistyped port, for example, one disk would count as two replicas. A lock held through one such child is
    refused through the other. This test writes nothing, and distinguishes a disk from its clone.
    """
    lock, domain = InodeLock.for_metadata(ROOT_LOC), f"{afr.name}:{afr.seams.new_gfid().text}"
    with suppress(OSError):  # a child that cannot lock cannot be tested
        async with held(afr, [child], afr.copies.own_call(), lock, domain, wait=False):
            for other, node in enumerate(afr.children):
                try:
                    if other != child:
                        async with held(afr, [other], afr.copies.own_call(), lock, domain, wait=False):
                            pass
                except OSError as error:
                    if error.errno == errno.EAGAIN:
                        return node.name
    return ""


async def accept(afr: ReplicaSet, known: MembershipMonitor, name: str, join: bool = False) -> None:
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
    """
    child = next((number for number, node in enumerate(afr.children) if node.name == name), None)
    if child is None:
        raise fail(errno.EINVAL, f"{afr.name} has no child '{name}'")
    others = _resync_sources(afr, known, child)
    await _require_acceptable(afr, known, child, others, join)
    lock, domain = InodeLock.for_metadata(ROOT_LOC), f"{afr.name}:accept"
    async with held(afr, sorted(others), afr.copies.own_call(), lock, domain, wait=True):
        await _assign_gfids(afr, others)
        if child in afr.copies.up:
            if child not in afr.copies.unfilled and await has_files(afr, child):
                return
            if known.checking:
                await known.filling.begin(child, others, all_blamed=False)
            await blame_everything(afr, child, others)
            if known.checking:
                await known.filling.begin(child, others, all_blamed=True)
            return
        if any(identity is not None and identity.at(child) != NO_ID for identity in known.identities.values()):
            await report_possible_loss(afr, others, on={*others, child})
        await _abandon_former_disk(known, name, others)
        await _admit_rejected(afr, known, child, others)
    for place in (*sorted(others), child):
        known.ask(place)


async def _require_acceptable(
    afr: ReplicaSet, known: MembershipMonitor, child: int, others: frozenset[int], join: bool
) -> None:
    """Raise an error if the child must not be accepted.

    EINVAL: it reaches the same brick as another child. ENOTEMPTY: the disk belongs to another mirror. EBUSY: another
    client would keep writing without this disk.
    """
    name = afr.children[child].name
    if twin := await same_brick(afr, child):
        raise fail(
            errno.EINVAL, f"{name} reaches the same disk as {twin}: correct its host, port or subvolume in the spec"
        )
    belongs_here = child in afr.copies.up or known.is_rejected(child, Reject.SUPERSEDED)
    if not belongs_here and not join and (disk := await foreign(afr, child, others)) is not None:
        raise ForeignDisk(name, disk)
    if not any(identity is not None and identity.at(child) != NO_ID for identity in known.identities.values()):
        await require_known_to_all(afr, others, child)
    elif child in known.kept_out:
        await require_used_by_none(afr, child)
    else:
        return
    warn_of_first_release(afr, others)


async def _admit_rejected(afr: ReplicaSet, known: MembershipMonitor, child: int, others: frozenset[int]) -> None:
    """Accept a rejected child: blame it, mark it as resyncing, and write the member lists."""
    went_back, older = child in known.generation_numbers.rolled_back, None
    if forgotten := was_forgotten(child, known.identities):
        await flag_possible_conflicts(afr, child, others)
    has_left = forgotten or known.is_rejected(child, Reject.SUPERSEDED)
    left = await superblock.on_roots(afr, others)
    own_id, number = (known.identities[child] or Identity(NO_ID, ())).own, known.generation_numbers.own_number(child)
    replaced = {each for other in others for each in known.predecessors.get(other, ())}
    if went_back or (has_left and not superblock.may_have_unseen_writes(left, own_id, number, replaced)):
        older = OlderDisk(afr, child, others, await last_use(afr, child))
    await blame_everything(afr, child, others, drop_its_blame=not forgotten, older=older)
    await known.filling.begin(child, others, all_blamed=True)
    await _write_lists(afr, known, child, others, went_back, left, {own_id: number} if forgotten else {})


async def _write_lists(
    afr: ReplicaSet,
    known: MembershipMonitor,
    child: int,
    others: frozenset[int],
    went_back: bool,
    left: superblock.Tombstones,
    former: Mapping[bytes, int],
) -> None:
    """Add the child to the member lists on every root, its own last.

    `left` holds the existing tombstones. `former` holds the UUID and generation that the child had if it was removed.
    """
    identity, members = known.identities[min(others)], known.members(min(others))
    assert identity is not None
    if child not in members:
        members.append(child)
    ids, before = {copy: identity.at(copy) for copy in members}, identity.at(child)
    if not went_back:  # a rolled-back disk keeps its UUID, so a later rollback is recognized too
        ids[child] = known.new_id(child)
    predecessors = encode_predecessors(
        [known.predecessors.get(other, ()) for other in sorted(others)], before, ids.values()
    )
    copies = packed_keys([afr.copies.keys.pending[copy] for copy in members])
    generation_numbers = dict(zip(members, generation_keys(afr.name, len(members)), strict=True))
    numbers = known.generation_numbers.present(child, keeps_id=ids[child] == before)
    passed = {generation_numbers[copy]: number for copy, number in numbers.items() if copy in ids}
    passed[afr.copies.keys.solo_runs] = superblock.NONE
    leaving = {} if went_back else {**former, before: known.generation_numbers.noted(child)}
    for place in (*sorted(others), child):
        values = {
            **superblock.with_tombstones(afr, left, leaving),
            afr.copies.keys.identity: Identity(ids[place], tuple(ids.values())).packed,
            afr.copies.keys.copies: copies,
            afr.copies.keys.replaced: predecessors,
            **(passed if place == child else {}),
        }
        await afr.children[place].setxattr(afr.copies.own_call(), ROOT_LOC, values)
        await synced(afr.children[place])


async def report_possible_loss(afr: ReplicaSet, remaining: Collection[int], on: Collection[int]) -> None:
    """Become suspect to a mirror above if the replicas that are given up had a quorum without the `remaining` ones.

    The journal of what the remaining replicas missed is lost with them, and only the mirror above can restore it.
    """
    if afr.is_inner and afr.copies.quorum.met(set(range(len(afr.children))).difference(remaining)):
        await afr.suspects.report_to_mirror_above(on)


async def _abandon_former_disk(known: MembershipMonitor, name: str, others: Collection[int]) -> None:
    """Clear the outdated marker of replicas that only the replaced disk could have healed.

    By accepting a new disk, the operator declares the previous one lost.
    """
    marks = known.filling.marks
    behind = [other for other in sorted(others) if other in marks and marks[other].is_behind_only(name)]
    await known.filling.end(behind)
    for other in behind:
        known.ask(other)
    await known.quiet()


def older_than(afr: ReplicaSet, known: MembershipMonitor, name: str) -> list[str]:
    """Return the replicas that cannot serve because they lack changes that only the former disk of `name` has."""
    if name not in known.reasons or afr.copies.up or len(known.identities) < len(afr.children):
        return []
    generation_numbers, name_of = known.generation_numbers, afr.copies.name_of
    marked = {child for child, mark in known.filling.marks.items() if mark.is_behind_only(name)}
    restored = {
        child for child in generation_numbers.rolled_back if name in map(name_of, generation_numbers.witnesses(child))
    }
    refused = (known.admitted - afr.behind.may_serve(known.admitted)) | afr.behind.told.keys()
    return [name_of(child) for child in sorted(marked | restored | refused) if name_of(child) != name]


def _resync_sources(afr: ReplicaSet, known: MembershipMonitor, child: int) -> frozenset[int]:
    """Return the members from which `child` can be resynced.

    All other replicas must have replied, since each may hold changes that the rest missed; otherwise raise ENOTCONN.
    Raise EINVAL if no other child is a complete member.
    """
    identities, name = known.identities, afr.children[child].name
    silent = [node.name for number, node in enumerate(afr.children) if number not in identities]
    if name in silent:
        node = afr.children[child]
        raise fail(errno.ENOTCONN, f"{name} cannot be filled: {node.down_reason or 'no answer yet'}{_first(node)}")
    lists = {
        number: identity
        for number, identity in identities.items()
        if number not in known.generation_numbers.rolled_back
    }
    if silent := [each for each in silent if not is_on_no_list(afr.copies.names.index(each), lists)]:
        once = f"once {', '.join(silent)} can be asked, which may have newer files"
        lost = f"only if {silent[0]} is lost for good: heal --forget {silent[0]}"
        way_back = afr.children[afr.copies.names.index(silent[0])].way_back
        first = f"{way_back}; " if MAKE_WRITABLE in way_back else ""  # the disk is present and has its files
        raise fail(errno.ENOTCONN, f"{afr.name}: {name} can be accepted {once} ({first}{lost})")
    out = {child, *known.generation_numbers.rolled_back}
    candidates = {number: identity for number, identity in identities.items() if number not in out}
    others = agreeing(candidates, afr.copies.up)
    if not others:
        step = swap(afr.children[child], known.reasons.get(name, ""))
        why = f"no other child is known here, so none can fill {name}"
        raise fail(errno.EINVAL, f"{afr.name}: {why}{step and f' ({step})'}")
    if others <= afr.copies.unfilled:
        raise fail(errno.EINVAL, f"{afr.name}: no other child is complete, so none can fill {name}")
    return others


def _first(node: Translator) -> str:
    """Return a hint on what the operator must do before the child can be resynced, or ""."""
    return f": {node.way_back} first" if node.way_back else ""


async def _assign_gfids(afr: ReplicaSet, witnesses: Collection[int]) -> None:
    """Assign a gfid, the same on all `witnesses`, to every object that was added out of band and has none."""
    async for directory in walk([afr.children[witness] for witness in sorted(witnesses)], afr.copies.own_call()):
        without_gfid = {entry.name: entry for entry in directory.entries if entry.iatt is None}
        for name, entry in sorted(without_gfid.items()):
            await anyio.lowlevel.checkpoint()
            entry.iatt = await _with_gfid(afr, witnesses, Loc(parent=directory.gfid, name=name))


async def _with_gfid(afr: ReplicaSet, witnesses: Collection[int], loc: Loc) -> Iatt | None:
    """Look up a name on all `witnesses`, assigning a gfid where it is missing. Return the first attributes found."""
    nodes, call = [afr.children[witness] for witness in sorted(witnesses)], afr.copies.own_call()
    outcomes = await fan_out(nodes, Translator.lookup, call, loc)
    known = {outcome.value.iatt.gfid for outcome in outcomes if outcome.value is not None}
    if len(known) <= 1 and any(outcome.errno == errno.ENODATA for outcome in outcomes):
        wanted = next(iter(known)) if known else afr.seams.new_gfid()
        outcomes = await fan_out(nodes, Translator.lookup, call.with_xdata({"gfid-req": wanted}), loc)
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
    async for iatt in walk_objects([afr.children[witness] for witness in sorted(witnesses)], afr.copies.own_call()):
        await visit(iatt.gfid, iatt.is_dir)


async def _blame_for(
    afr: ReplicaSet,
    child: int,
    witnesses: Collection[int],
    gfid: Gfid,
    drop_its_blame: bool,
    older: OlderDisk | None,
) -> None:
    keys, call, loc, node = afr.copies.keys, afr.copies.own_call(), Loc(gfid), afr.children[child]
    if (found := await find_on(node, call.with_xdata(keys.asked | keys.move_request), loc)) is None:
        return
    kinds = contents_of(found.iatt)
    record, moves = Changelog.read(keys, found.xdata), Changelog.of_moves(keys, found.xdata)
    if older is not None and drop_its_blame and found.iatt.is_file and await older.is_ahead(found.iatt, record):
        return
    stood = NOTHING  # may be an out-of-band edit, which a heal saves as a conflict copy if it differs
    if older is not None and found.iatt.is_dir:
        await older.save_directory_journal(gfid, record)
    elif older is not None and found.iatt.is_file:
        stood = await older.state_of(found.iatt, record)
    if drop_its_blame and (update := clear(record.marks(keys) | dict(zip(keys.moved, moves.pending, strict=True)))):
        await update.store(node, call, loc)
    held = {CONTENTS: stood} if found.iatt.is_file else {}
    for witness in sorted(witnesses):
        if missed := [kind for kind in kinds if drop_its_blame or not record.pending[witness][kind]]:
            await _store_if_present(keys.blame([child], missed, held), afr.children[witness], call, loc)
    afr.copies.missed(gfid, [child])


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


def require_removable(afr: ReplicaSet, known: MembershipMonitor, name: str) -> int:
    """Return the index of the named replica, or raise an error if it may not be removed.

    Call this before abandoning anything. Otherwise an outdated replica would serve stale files even though the command
    was refused.

    EINVAL: there is no such replica. EBUSY: it is online. ENOTCONN: another child is down and would keep blaming it.
    EPERM: it is a brick of a GlusterFS cluster.
    """
    if name not in afr.copies.names:
        raise fail(errno.EINVAL, f"{afr.name} has no copy '{name}': it has {', '.join(afr.copies.names)}")
    copy = afr.copies.names.index(name)
    if copy < len(afr.children) and (command := getattr(afr.children[copy], "replaced_by_glusterd", "")):
        why = "glusterd would start it again, and its old files would count as good"
        raise fail(errno.EPERM, f"{name} cannot be forgotten: {why}. If its disk is lost, type on a server: {command}")
    if copy in afr.copies.up:
        first = "leave it out of the spec, start all programs that use the mirror again, and then type this"
        raise fail(errno.EBUSY, f"{name} is up and takes part: {first}")
    present = known.admitted | known.kept_out  # the counters on a rejected child do not count
    away = [child.name for number, child in enumerate(afr.children) if number not in present | {copy}]
    if away:
        once = (
            f"once {', '.join(away)} can be reached, to drop the blame there; what is dead too, leave out of the spec"
        )
        raise fail(errno.ENOTCONN, f"{name} can be forgotten {once}")
    return copy


async def take_out(
    afr: ReplicaSet, known: MembershipMonitor, marked: Callable[[], Awaitable[Collection[Gfid]]], name: str
) -> None:
    """Remove the named replica. `marked` returns all objects that have changelog counters.

    Raise the errors of `require_removable`, and ENOTCONN if no other replica is available.
    """
    copy = require_removable(afr, known, name)
    remaining = afr.copies.up or known.unfilled
    await report_possible_loss(afr, remaining, on=remaining)
    if known.unfilled == frozenset(range(len(afr.copies.names))) - {copy}:
        await known.filling.end(sorted(known.unfilled))
        for child in sorted(known.unfilled):
            known.ask(child)
        await known.quiet()
    others = sorted(afr.copies.up or known.unfilled)
    if not others:
        raise fail(errno.ENOTCONN, f"{afr.name}: {known.why_down()}")
    call, lock = afr.copies.own_call(), InodeLock.for_metadata(ROOT_LOC)
    async with held(afr, others, call, lock, f"{afr.name}:accept", wait=True):
        for gfid in sorted(await marked()):
            await anyio.lowlevel.checkpoint()  # yield to other tasks even if all bricks reply immediately
            await _drop_blame(afr, copy, gfid)
        await _remove_from_lists(afr, known, copy, others)


async def _drop_blame(afr: ReplicaSet, copy: int, gfid: Gfid) -> None:
    """Clear all blame of the replica on one object. The brick then also drops the matching journal entries."""
    keys, call = afr.copies.keys, afr.copies.own_call()
    for node in afr.copies.children_up():
        if (found := await find_on(node, call.with_xdata(keys.asked | keys.move_request), Loc(gfid))) is not None:
            record, moves = Changelog.read(keys, found.xdata), Changelog.of_moves(keys, found.xdata)
            if update := clear({keys.pending[copy]: record.pending[copy], keys.moved[copy]: moves.pending[copy]}):
                await update.store(node, call, Loc(gfid))


async def _remove_from_lists(afr: ReplicaSet, known: MembershipMonitor, copy: int, others: Collection[int]) -> None:
    """Remove the replica from the UUID and key lists on all roots.

    Later replicas move up one position and keep their generation numbers. Another client may have the mirror open, and
    would mistake lower numbers for a rollback.
    """
    call, gone = afr.copies.own_call(), await superblock.on_roots(afr, others)
    for child in others:
        identity = known.identities[child]
        if identity is None:
            continue
        node, before = afr.children[child], known.generation_keys_on(child)
        left = [each for each in known.members(child) if each != copy]
        after = dict(zip(left, generation_keys(afr.name, len(left)), strict=True))
        found = (await node.lookup(call.with_xdata(dict.fromkeys(before, NUMBER.size)), ROOT_LOC)).xdata or {}
        values = {
            **superblock.with_tombstones(afr, gone, {identity.at(copy): known.generation_numbers.noted(copy)}),
            afr.copies.keys.identity: Identity(identity.own, tuple(map(identity.at, left))).packed,
            afr.copies.keys.copies: encode_members([afr.copies.keys.pending[each] for each in left]),
        }
        values |= {
            key: bytes(found.get(before[each], NUMBER.pack(0)))
            for each, key in after.items()
            if key != before[each] and found.keys() & {key, before[each]}
        }
        await node.setxattr(call, ROOT_LOC, values)
        for key in set(before).difference(after.values()) & found.keys():
            with suppress(OSError):  # another client may have removed it first
                await node.removexattr(call, ROOT_LOC, key)
        await synced(node)
    for child in others:
        known.ask(child)


async def clear_disk_blame(copies: Copies, disk: Translator) -> None:
    """Clear the pending counters of all files on an old disk that is part of a replica, as in a cluster/unify."""
    keys, call = copies.keys, copies.own_call()
    async for directory in walk([disk], call.with_xdata(keys.asked)):
        for entry in directory.entries:
            update = clear(dict(zip(keys.pending, Changelog.read(keys, entry.xdata).pending, strict=True)))
            if update and entry.iatt is not None and not entry.iatt.is_dir:
                await update.store(disk, call, Loc(entry.iatt.gfid))


# --- operator hints for disks that do not belong together -------------------------------------------------------------
# Only the operator knows which disk is right, so this reports the facts and the command that keeps all files. There are
# two cases:
#
# - The mirror was used while its disks were unmounted, so the empty mount points became a new mirror. Once one disk is
#   mounted, it has all the files and the other mount point has almost none. The disk with more files is right.
# - An old disk was reinserted, and its successors no longer list it among the replaced disks. It has files in common
#   with them. File counts mean nothing here, since deletions leave the current disk with fewer. The disk with the
#   higher generations is right.


async def which_to_keep(afr: ReplicaSet, known: MembershipMonitor) -> str:
    """Return a hint with each replica's file count and how to keep all files, or "" if they belong together."""
    reasons = known.reasons.values()
    if not any(why.startswith((*FOREIGN_REASONS, SAME_COPY)) for why in reasons):
        return ""
    name_of, children = afr.copies.name_of, sorted(known.identities)
    counts = {child: await count_files(afr, child) or 0 for child in children}
    words = " and ".join(f"{name_of(child)} has {files(counts[child])}" for child in children)
    used = {child: (await last_use(afr, child)).time_ns for child in children}
    latest = max(children, key=lambda child: used[child])
    if SAME_COPY in reasons:
        return f"{words}; {name_of(latest)} was used last: take the older disk away"
    if afr.copies.up:  # these keep serving, and files unique to another disk are merged in
        strangers = [name for name, why in known.reasons.items() if why.startswith(FOREIGN_REASONS)]
        fills = [_filling(name, " and ".join(map(name_of, sorted(afr.copies.up)))) for name in strangers]
        return f"{words}: {'; '.join(fills)}"
    if len(children) != 2:
        return f"{words}: mount the missing disks"
    other, right = sorted(children, key=lambda child: (counts[child], -child))
    if counts[other] and await _share_gfids(afr, other, right):
        # A new disk inherits the generations of the one it replaces, so its own are higher.
        passed = {child: sum(known.generation_numbers.notes.get(child, ())) for child in children}
        other, right = sorted((other, right), key=lambda child: (passed[child], used[child]))
        words += f"; {name_of(right)} has the later state"
    return f"{words}: {_filling(name_of(other), name_of(right))}"


def _filling(name: str, source: str) -> str:
    return f"if its disk is not mounted, mount it; else heal --accept {name} --join fills {name} from {source}"


async def _share_gfids(afr: ReplicaSet, small: int, large: int) -> bool:
    """Return whether any object on the smaller disk also exists on the larger one, by gfid.

    Mirrors that were created separately share no gfid, except that of the features/shard directory.
    """
    from volgraph.translators.features.shard.blocks import DIRECTORY as BLOCKS

    asked, call = 0, afr.copies.own_call()
    async for directory in walk([afr.children[small]], call):
        directory.entries = [entry for entry in directory.entries if entry.iatt and entry.iatt.gfid != BLOCKS]
        for iatt in directory.objects:
            with suppress(OSError):  # not found
                await afr.children[large].lookup(call, Loc(iatt.gfid))
                return True
        if (asked := asked + len(directory.entries)) >= COUNTED_MAX:
            break
    return False
