"""Transactions: run entry operations under entry locks, and recover those that were interrupted.

An operation takes one lock on the namespace for each name that it affects.

An operation or lookup that encounters an intent waits for the locks of the names in the intent. If the intent is still
there afterwards, its client crashed or could not complete the operation. That operation is then completed or rolled
back (see `finish`), and the work that encountered the intent is retried.
"""

import errno
from collections.abc import Awaitable, Callable

from volgraph.graph import NULL_GFID, Gfid, Loc, LookedUp, Translator, fail, fan_out
from volgraph.translators.common.cluster import is_durable_at

from .attrs import LACKING, NO_SPACE, only_data_child, require_conclusive
from .backlog import (
    BacklogEntry,
    add_for_children,
    add_to_backlog,
    drop_old_copy,
    free_names,
    is_at,
    location_of,
    set_location,
)
from .intents import Intent, IntentPending, intent_on, is_overtaken, locked, only_for, remove_intent
from .members import Members
from .membership import verify_members

# --- recovery ---------------------------------------------------------------------------------------------------------
# Complete or roll back an entry operation that was interrupted by a failed step or a client crash.
#
# The caller holds the entry locks. The stored state decides the outcome:
#
# - Create, link or unlink: if the data child has the name, the name stays. Otherwise it is removed from the namespace.
# - Rename: if the namespace has applied it, the children follow. Otherwise nothing has happened. The namespace is
#   synced before a child removes a replaced object.
# - Migration: the location record says which copy is authoritative, and the other copy is removed.
#
# A disk that is full, or whose files are being rescued, applies a rename later, from the backlog.
#
# So no name and no data are lost, except those that the operation was meant to remove.


async def finish(members: Members, gfid: Gfid, intent: Intent) -> None:
    """Complete or roll back an operation, and remove its intent. If this raises, the intent stays."""
    if intent.disks:
        await _keep_one_copy(members, gfid, intent)
    elif intent.is_move:
        is_renamed = await _gfid_at(members, members.namespace, intent.loc) == gfid
        if is_renamed and await may_follow(members, gfid, intent):
            await _move_on_storage(members, gfid, intent.old_loc, intent.loc, intent.replaced)
    elif (
        not await _is_on_storage(members, gfid, intent.loc)
        and await _gfid_at(members, members.namespace, intent.loc) == gfid
    ):
        await members.namespace.unlink(only_for(members, gfid), intent.loc)
        rule = "no disk has the file after an interrupted operation"
        await members.decisions.repair(members.namespace, intent.loc, "removed", rule)
    await remove_intent(members, gfid)


async def may_follow(members: Members, gfid: Gfid, intent: Intent) -> bool:
    """Return whether the children may apply a rename that the namespace has applied.

    One that replaces an object must first be durable. Otherwise a power loss could bring back the entry of the replaced
    file without its data.
    """
    return intent.replaced == NULL_GFID or await is_durable_at(members.namespace, members.own_call(), gfid, intent.loc)


async def undo_move(members: Members, gfid: Gfid, intent: Intent) -> None:
    """Roll back a rename that failed on some children. Valid only if the rename replaced nothing."""
    await _move_on_storage(members, gfid, intent.loc, intent.old_loc, NULL_GFID)
    if await _gfid_at(members, members.namespace, intent.loc) == gfid:
        await members.namespace.rename(only_for(members, NULL_GFID, gfid), intent.loc, intent.old_loc)
    await remove_intent(members, gfid)


async def _keep_one_copy(members: Members, gfid: Gfid, intent: Intent) -> None:
    """Remove the copy on the disk that is not recorded. If either disk is offline, add a backlog entry instead."""
    location, call = await location_of(members, gfid), members.own_call()
    kept, useless = intent.disks if location is None or location.disk != intent.disks[1] else reversed(intent.disks)
    data_child, child = members.child_with(kept), members.child_with(useless)
    up = members.children_up
    if data_child is None or child is None or data_child not in up or child not in up:
        await add_to_backlog(members, BacklogEntry(gfid, useless, Loc(parent=intent.parent, name=intent.name)))
    elif await is_at(members, child, gfid, intent.loc):
        if not await is_at(members, data_child, gfid, Loc(gfid)):  # the recorded copy was lost in a power failure
            await set_location(members, gfid, child, (await child.lookup(call, Loc(gfid))).iatt)
            rule = f"{data_child.name} lost its copy during a migration"
            await members.decisions.repair(child, intent.loc, "switched to the copy of", rule)
            return
        await drop_old_copy(members, child, gfid, intent.loc)


async def _is_on_storage(members: Members, gfid: Gfid, loc: Loc) -> bool:
    """Return whether a child has this object under this name."""
    outcomes = await members.ask_children(Translator.lookup, members.own_call(), loc)
    if members.readers:
        outcomes = [each for each in outcomes if each.child not in members.readers]
        outcomes += await fan_out([*members.readers.values()], Translator.lookup, members.own_call(), loc)
    return only_data_child(gfid, outcomes) is not None


async def _move_on_storage(members: Members, gfid: Gfid, source: Loc, target: Loc, replaced: Gfid) -> None:
    """Rename the object on every child that has it at `source`. The other children remove the replaced object."""
    call = members.own_call()
    at_source = await members.ask_children(Translator.lookup, call, source)
    at_target = await members.ask_children(Translator.lookup, call, target)
    offline = list(members.readers)
    require_conclusive(each for each in (*at_source, *at_target) if each.child not in offline)
    await add_for_children(members, gfid, offline, source, target)
    await add_for_children(members, replaced, offline if replaced != NULL_GFID else (), target)
    for before, after in zip(at_source, at_target, strict=True):
        here, there = _gfid_of(before.value), _gfid_of(after.value)
        if here == gfid:
            await free_names(members, (before.child,), target, (gfid, replaced))
            moving = only_for(members, replaced, gfid)
            (renamed,) = await fan_out((before.child,), Translator.rename, moving, source, target)
            if renamed.errno in NO_SPACE | LACKING:  # a full disk may also lack the directory
                await add_for_children(members, gfid, (before.child,), source, target)
                await add_for_children(
                    members, replaced, (before.child,) if there == replaced != NULL_GFID else (), target
                )
            elif renamed.error is not None:
                raise renamed.error
            else:
                action = "replaced" if there == replaced != NULL_GFID else "moved an object to"
                await members.decisions.repair(before.child, target, action, "recovery of an interrupted rename")
        elif after.value is not None and there == replaced:
            remove = after.child.rmdir if after.value.iatt.is_dir else after.child.unlink
            await remove(only_for(members, replaced), target)
            await members.decisions.repair(after.child, target, "removed", "an interrupted rename has replaced it")


async def _gfid_at(members: Members, node: Translator, loc: Loc) -> Gfid:
    """Return the gfid at `loc` on this node, or the null gfid if the name is free."""
    try:
        return (await node.lookup(members.own_call(), loc)).iatt.gfid
    except OSError as error:
        if error.errno in LACKING:
            return NULL_GFID
        raise


def _gfid_of(reply: LookedUp | None) -> Gfid:
    return NULL_GFID if reply is None else reply.iatt.gfid


# --- locking and retry ------------------------------------------------------------------------------------------------


ATTEMPTS_MAX = 16
"""Maximum attempts of work that conflicts with other clients' operations, before it fails with EBUSY."""


async def read_settled[R](members: Members, work: Callable[[], Awaitable[R]]) -> R:
    """Run read-only `work` without locks. If it encounters an intent, resolve the intent and retry."""
    for _ in range(ATTEMPTS_MAX):
        try:
            return await work()
        except IntentPending as unsettled:
            met = unsettled
        await members.tasks.start(settle(members, met.gfid, met.intent))
    raise fail(errno.EBUSY, f"{members.name}: other clients keep changing the names of this object")


async def change_names[R](members: Members, locs: tuple[Loc, ...], work: Callable[[], Awaitable[R]]) -> R:
    """Run `work`, which changes the names `locs`, under their entry locks.

    The caller must run this in a task of the graph. Otherwise cancellation would interrupt the operation midway.
    """
    if not members.is_verified:
        await verify_members(members)
    if (
        len(locs) == 1
        and members.is_exclusive
        and members.own_locks.take_if_free(name := (locs[0].parent, locs[0].name))
    ):
        try:  # fast path for the common case
            return await work()
        except IntentPending as unsettled:
            met = unsettled
        finally:
            members.own_locks.release(name)
        await settle(members, met.gfid, met.intent)
    for _ in range(ATTEMPTS_MAX):
        async with locked(members, locs):
            try:
                return await work()
            except IntentPending as unsettled:
                met = unsettled
        await settle(members, met.gfid, met.intent)
    raise fail(errno.EBUSY, f"{members.name}: other clients keep changing these names")


async def settle(members: Members, gfid: Gfid, intent: Intent) -> None:
    """Wait for the operation that wrote `intent`. If it was interrupted, complete it or roll it back."""
    async with locked(members, intent.locs):
        if await intent_on(members, gfid) != intent:
            return
        try:
            await finish(members, gfid, intent)
        except OSError as error:
            if not is_overtaken(members, error.errno):  # otherwise the caller would take the name for absent
                raise
