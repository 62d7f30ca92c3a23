"""Accepting a replica: the others blame it for everything, so that a full heal resyncs it.

The operator accepts a child whose disk is empty, wrong or unreliable.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping

import anyio.lowlevel

from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Gfid, Iatt, Loc, Translator, XattropKind, fail, fan_out
from volgraph.graph.missed import MISSED_KEY, NOTHING, Missed, copy_tag, pack
from volgraph.graph.translator import MAKE_WRITABLE
from volgraph.translators.cluster.synced_root import synced

from ..changelog import Record, milestone_keys, taken_back
from ..locks.child_locks import InodeLock
from ..locks.held import held
from ..reads.inspecting import ABSENT
from ..reads.listing import entries_of, inside
from ..replica_set import ReplicaSet
from ..verdict import contents_of, naming_full_copy
from . import farewells, passed_without
from .advice import has_files
from .doing_without import require_used_by_none
from .foreign import ForeignDisk, foreign
from .identities import NO_ID, REPLACED, Identity, agreeing, is_on_no_list, was_forgotten
from .known_children import KnownChildren
from .left_out import packed as packed_keys
from .new_copies import require_known_to_all, warn_of_first_release
from .next_step import swap
from .older_disks import OlderDisk, last_use
from .predecessors import packed
from .returning import leave_to_a_person
from .same_brick import same_brick


async def accept(afr: ReplicaSet, known: KnownChildren, name: str, join: bool = False) -> None:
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
    others = _right_children(afr, known, child)
    await _require_acceptable(afr, known, child, others, join)
    lock, domain = InodeLock.for_metadata(ROOT_LOC), f"{afr.name}:accept"
    async with held(afr, sorted(others), afr.copies.own_call(), lock, domain, wait=True):
        await _give_gfids(afr, others)
        if child in afr.copies.up:
            if child not in afr.copies.unfilled and await has_files(afr, child):
                return
            if known.checking:
                await known.filling.begin(child, others, all_owed=False)
            await owe_everything(afr, child, others)
            if known.checking:
                await known.filling.begin(child, others, all_owed=True)
            return
        if any(identity is not None and identity.at(child) != NO_ID for identity in known.identities.values()):
            await report_possible_loss(afr, others, on={*others, child})
        await _give_up_what_was_there(known, name, others)
        await _take_in(afr, known, child, others)
    for place in (*sorted(others), child):
        known.ask(place)


async def _require_acceptable(
    afr: ReplicaSet, known: KnownChildren, child: int, others: frozenset[int], join: bool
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
    belongs_here = child in afr.copies.up or known.reasons.get(name) == REPLACED
    if not belongs_here and not join and (disk := await foreign(afr, child, others)) is not None:
        raise ForeignDisk(name, disk)
    if not any(identity is not None and identity.at(child) != NO_ID for identity in known.identities.values()):
        await require_known_to_all(afr, others, child)
    elif child in known.kept_out:
        await require_used_by_none(afr, child)
    else:
        return
    warn_of_first_release(afr, others)


async def _take_in(afr: ReplicaSet, known: KnownChildren, child: int, others: frozenset[int]) -> None:
    """Accept a rejected child: blame it, mark it as resyncing, and write the member lists."""
    went_back, older = child in known.milestones.gone_back, None
    if forgotten := was_forgotten(child, known.identities):
        await leave_to_a_person(afr, child, others)
    has_left = forgotten or known.reasons.get(afr.children[child].name) == REPLACED
    left = await farewells.on_roots(afr, others)
    own_id, number = (known.identities[child] or Identity(NO_ID, ())).own, known.milestones.own_number(child)
    replaced = {each for other in others for each in known.predecessors.get(other, ())}
    if went_back or (has_left and not farewells.may_have_more(left, own_id, number, replaced)):
        older = OlderDisk(afr, child, others, await last_use(afr, child))
    await owe_everything(afr, child, others, drop_its_blame=not forgotten, older=older)
    await known.filling.begin(child, others, all_owed=True)
    await _write_lists(afr, known, child, others, went_back, left, {own_id: number} if forgotten else {})


async def _write_lists(
    afr: ReplicaSet,
    known: KnownChildren,
    child: int,
    others: frozenset[int],
    went_back: bool,
    left: farewells.Farewells,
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
    predecessors = packed([known.predecessors.get(other, ()) for other in sorted(others)], before, ids.values())
    copies = packed_keys([afr.copies.keys.pending[copy] for copy in members])
    milestones = dict(zip(members, milestone_keys(afr.name, len(members)), strict=True))
    numbers = known.milestones.present(child, keeps_id=ids[child] == before)
    passed = {milestones[copy]: number for copy, number in numbers.items() if copy in ids}
    passed[afr.copies.keys.passed_without] = passed_without.NONE
    leaving = {} if went_back else {**former, before: known.milestones.noted(child)}
    for place in (*sorted(others), child):
        values = {
            **farewells.with_those_of(afr, left, leaving),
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


async def _give_up_what_was_there(known: KnownChildren, name: str, others: Collection[int]) -> None:
    """Clear the outdated marker of replicas that only the replaced disk could have healed.

    By accepting a new disk, the operator declares the previous one lost.
    """
    marks = known.filling.marks
    behind = [other for other in sorted(others) if other in marks and marks[other].is_behind_only(name)]
    await known.filling.end(behind)
    for other in behind:
        known.ask(other)
    await known.quiet()


def older_than(afr: ReplicaSet, known: KnownChildren, name: str) -> list[str]:
    """Return the replicas that cannot serve because they lack changes that only the former disk of `name` has."""
    if name not in known.reasons or afr.copies.up or len(known.identities) < len(afr.children):
        return []
    milestones, name_of = known.milestones, afr.copies.name_of
    marked = {child for child, mark in known.filling.marks.items() if mark.is_behind_only(name)}
    restored = {child for child in milestones.gone_back if name in map(name_of, milestones.witnesses(child))}
    refused = (known.admitted - afr.behind.may_serve(known.admitted)) | afr.behind.told.keys()
    return [name_of(child) for child in sorted(marked | restored | refused) if name_of(child) != name]


def _right_children(afr: ReplicaSet, known: KnownChildren, child: int) -> frozenset[int]:
    """Return the members from which `child` can be resynced.

    All other replicas must have replied, since each may hold changes that the rest missed; otherwise raise ENOTCONN.
    Raise EINVAL if no other child is a complete member.
    """
    identities, name = known.identities, afr.children[child].name
    silent = [node.name for number, node in enumerate(afr.children) if number not in identities]
    if name in silent:
        node = afr.children[child]
        raise fail(errno.ENOTCONN, f"{name} cannot be filled: {node.down_reason or 'no answer yet'}{_first(node)}")
    lists = {number: identity for number, identity in identities.items() if number not in known.milestones.gone_back}
    if silent := [each for each in silent if not is_on_no_list(afr.copies.names.index(each), lists)]:
        once = f"once {', '.join(silent)} can be asked, which may have newer files"
        lost = f"only if {silent[0]} is lost for good: heal --forget {silent[0]}"
        way_back = afr.children[afr.copies.names.index(silent[0])].way_back
        first = f"{way_back}; " if MAKE_WRITABLE in way_back else ""  # the disk is present and has its files
        raise fail(errno.ENOTCONN, f"{afr.name}: {name} can be accepted {once} ({first}{lost})")
    out = {child, *known.milestones.gone_back}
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


async def _give_gfids(afr: ReplicaSet, witnesses: Collection[int]) -> None:
    """Assign a gfid, the same on all `witnesses`, to every object that was added out of band and has none."""
    directories, seen = [ROOT_GFID], {ROOT_GFID}
    while directories:
        directory = directories.pop()
        for name in sorted(await _names(afr, witnesses, directory)):
            await anyio.lowlevel.checkpoint()
            iatt = await _with_gfid(afr, witnesses, Loc(parent=directory, name=name))
            if iatt is not None and iatt.is_dir and iatt.gfid not in seen:
                seen.add(iatt.gfid)
                directories.append(iatt.gfid)


async def _names(afr: ReplicaSet, witnesses: Collection[int], gfid: Gfid) -> set[bytes]:
    found: set[bytes] = set()
    for witness in witnesses:
        try:
            found |= {entry.name for entry in await entries_of(afr.children[witness], afr.copies.own_call(), gfid)}
        except OSError as error:
            if error.errno not in ABSENT:
                raise
    return found


async def _with_gfid(afr: ReplicaSet, witnesses: Collection[int], loc: Loc) -> Iatt | None:
    """Look up a name on all `witnesses`, assigning a gfid where it is missing. Return the first attributes found."""
    nodes, call = [afr.children[witness] for witness in sorted(witnesses)], afr.copies.own_call()
    outcomes = await fan_out(nodes, Translator.lookup, call, loc)
    known = {outcome.value.iatt.gfid for outcome in outcomes if outcome.value is not None}
    if len(known) <= 1 and any(outcome.errno == errno.ENODATA for outcome in outcomes):
        wanted = next(iter(known)) if known else afr.seams.new_gfid()
        outcomes = await fan_out(nodes, Translator.lookup, call.with_xdata({"gfid-req": wanted}), loc)
    return next((outcome.value.iatt for outcome in outcomes if outcome.value is not None), None)


async def owe_everything(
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
    directories, seen = [ROOT_GFID], {ROOT_GFID}
    await _blame_for(afr, child, witnesses, ROOT_GFID, drop_its_blame, older)
    while directories:
        directory = directories.pop()
        if older is not None:
            await older.tell_replaced_files(directory)
        for iatt in await _inside(afr, witnesses, directory):
            if iatt.gfid in seen:
                continue
            seen.add(iatt.gfid)
            await anyio.lowlevel.checkpoint()  # yield to other tasks even if all bricks reply immediately
            await _blame_for(afr, child, witnesses, iatt.gfid, drop_its_blame, older)
            if iatt.is_dir:
                directories.append(iatt.gfid)


async def _inside(afr: ReplicaSet, witnesses: Collection[int], gfid: Gfid) -> list[Iatt]:
    found = list[Iatt]()
    for child in sorted(witnesses):
        with naming_full_copy(afr.children[child].name):  # listing creates handles for objects added out of band
            found += await inside(afr.children[child], afr.copies.own_call(), gfid)
    return found


async def _blame_for(
    afr: ReplicaSet,
    child: int,
    witnesses: Collection[int],
    gfid: Gfid,
    drop_its_blame: bool,
    older: OlderDisk | None,
) -> None:
    call, loc, node = afr.copies.own_call(), Loc(gfid), afr.children[child]
    try:
        found = await node.lookup(call.with_xdata({**afr.copies.keys.asked, **afr.copies.keys.asked_moves}), loc)
    except OSError as error:
        if error.errno in ABSENT:
            return
        raise
    kinds = contents_of(found.iatt)
    record, moves = Record.read(afr.copies.keys, found.xdata), Record.of_moves(afr.copies.keys, found.xdata)
    if older is not None and drop_its_blame and found.iatt.is_file and await older.is_ahead(found.iatt, record):
        return
    stood = NOTHING  # may be an out-of-band edit, which a heal saves as a conflict copy if it differs
    if older is not None and found.iatt.is_dir:
        await older.know_directory(gfid, record)
    elif older is not None and found.iatt.is_file:
        stood = await older.state_of(found.iatt, record)
    if drop_its_blame and (record.marked or moves.marked):
        marks = record.marks(afr.copies.keys)
        marks |= dict(zip(afr.copies.keys.moved, moves.pending, strict=True))
        values = {key: taken_back(counters) for key, counters in marks.items()}
        await node.xattrop(call, loc, XattropKind.ADD_ARRAY, values)
    blaming = call
    if found.iatt.is_file:
        blaming = call.with_xdata({MISSED_KEY: pack([Missed(b"", copy_tag(afr.copies.keys.pending[child]), stood)])})
    for witness in sorted(witnesses):
        missed = [kind for kind in kinds if drop_its_blame or not record.pending[witness][kind]]
        if missed:
            await _add_marks(afr.children[witness], blaming, loc, afr.copies.keys.owed([child], missed))
    afr.copies.missed(gfid, [child])


async def _add_marks(node: Translator, call: Call, loc: Loc, values: dict[str, bytes]) -> None:
    """Add to an object's counters, ignoring a child that lacks the object."""
    try:
        with naming_full_copy(node.name):
            await node.xattrop(call, loc, XattropKind.ADD_ARRAY, values)
    except OSError as error:
        if error.errno not in ABSENT:
            raise
