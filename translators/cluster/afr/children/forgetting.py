"""Permanent removal of a replica whose disk is dead or has been repurposed.

The remaining replicas clear their blame of it and drop its UUID from their member lists. If the process is killed
partway, the command must be run again; until then the remaining blame still says what the replica missed.

The removed replica may be the last complete one. The replicas that were resyncing from it are then all that is left,
and are used as they are.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

import anyio.lowlevel

from volgraph.graph import ROOT_LOC, Gfid, Loc, XattropKind, fail
from volgraph.translators.cluster.synced_root import synced

from ..changelog import Record, milestone_keys, taken_back
from ..locks.child_locks import InodeLock
from ..locks.held import held
from ..reads.inspecting import ABSENT
from ..replica_set import ReplicaSet
from . import farewells
from .accepting import report_possible_loss
from .identities import Identity
from .known_children import KnownChildren
from .left_out import packed
from .milestones import NUMBER


def require_forgettable(afr: ReplicaSet, known: KnownChildren, name: str) -> int:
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
    afr: ReplicaSet, known: KnownChildren, marked: Callable[[], Awaitable[Collection[Gfid]]], name: str
) -> None:
    """Remove the named replica. `marked` returns all objects that have changelog counters.

    Raise the errors of `require_forgettable`, and ENOTCONN if no other replica is available.
    """
    copy = require_forgettable(afr, known, name)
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
    for child in sorted(afr.copies.up):
        node, call = afr.children[child], afr.copies.own_call()
        try:
            found = await node.lookup(
                call.with_xdata({**afr.copies.keys.asked, **afr.copies.keys.asked_moves}), Loc(gfid)
            )
        except OSError as error:
            if error.errno in ABSENT:
                continue
            raise
        counted = {afr.copies.keys.pending[copy]: Record.read(afr.copies.keys, found.xdata).pending[copy]}
        counted[afr.copies.keys.moved[copy]] = Record.of_moves(afr.copies.keys, found.xdata).pending[copy]
        values = {key: taken_back(counters) for key, counters in counted.items() if any(counters)}
        if values:
            await node.xattrop(call, Loc(gfid), XattropKind.ADD_ARRAY, values)


async def _remove_from_lists(afr: ReplicaSet, known: KnownChildren, copy: int, others: Collection[int]) -> None:
    """Remove the replica from the UUID and key lists on all roots.

    Later replicas move up one position and keep their generation numbers. Another client may have the mirror open, and
    would mistake lower numbers for a rollback.
    """
    call, gone = afr.copies.own_call(), await farewells.on_roots(afr, others)
    for child in others:
        identity = known.identities[child]
        if identity is None:
            continue
        node, before = afr.children[child], known.milestones_on(child)
        left = [each for each in known.members(child) if each != copy]
        after = dict(zip(left, milestone_keys(afr.name, len(left)), strict=True))
        found = (await node.lookup(call.with_xdata(dict.fromkeys(before, NUMBER.size)), ROOT_LOC)).xdata or {}
        values = {
            **farewells.with_those_of(afr, gone, {identity.at(copy): known.milestones.noted(copy)}),
            afr.copies.keys.identity: Identity(identity.own, tuple(map(identity.at, left))).packed,
            afr.copies.keys.copies: packed([afr.copies.keys.pending[each] for each in left]),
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
