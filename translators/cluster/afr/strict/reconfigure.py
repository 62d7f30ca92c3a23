"""Replacing, adding and removing a replica. `mirror.resizing` has the states of the last two.

Each command changes only bricks whose roots it has locked, and can be repeated after an interruption.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Sequence
from functools import partial

from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Gfid, Loc, State, Translator, XattropKind, children_first
from volgraph.graph.admin import Remote, find
from volgraph.graph.errors import ABSENT
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.status import SPEC, Remedy, refusal
from volgraph.graph.xdata import NOT_KNOWING_KEY
from volgraph.translators.common.cluster import synced
from volgraph.translators.common.parking import COVERED_KEY, PARKING_GFID, RECORD_KEY, Request
from volgraph.translators.storage.changelog import AFR_PREFIX
from volgraph.translators.storage.strict_mode import Mode, ModeMarker

from ..mirror.assembly import Assembly
from ..mirror.changelog import ZEROS, Field, Kind, clear, packed, unpacked
from ..mirror.locks.held import HeldLocks
from ..mirror.members import Reject
from ..mirror.membership.clients import is_used_by_others, require_known_to_all, require_used_by_none
from ..mirror.membership.monitor import SUCCESSOR_SECONDS
from ..mirror.membership.reconfigure import (
    STATUS,
    changing_members,
    clear_markers,
    foreign,
    identities_on,
    needing_only,
    probe_again,
    remove_from_lists,
    report_possible_loss,
    require_own_disk,
    root_names,
    superblock_of,
    tombstones_on,
    write_lists,
)
from ..mirror.options import STRICT_REPLICAS_MIN
from ..mirror.query import query
from ..mirror.replica_set import ReplicaSet
from ..mirror.resizing import Standing, fingerprint, is_unfinished
from ..mirror.scan import walk
from ..mirror.superblock import NO_ID, add_predecessor
from .rules import PLACEHOLDER
from .survey import names

log = get_logger("afr")

CLIENTS_SECONDS = 1.5 * SUCCESSOR_SECONDS
"""How long a command waits for the other clients, which probe the roots while a replica of their spec is not online."""
POLL_SECONDS = 0.2


def listed(afr: ReplicaSet, children: Collection[int]) -> str:
    return " and ".join(names(afr, children))


def spare_votes(afr: ReplicaSet, replicas: int) -> int:
    """Return how many more outages a spec with this number of replicas tolerates. Negative if it has no majority."""
    return len(afr.replicas.up - afr.replicas.resyncing) - (replicas // 2 + 1)


# --- the steps of all changes -----------------------------------------------------------------------------------------


def _require_finished(afr: ReplicaSet, changing: Collection[int], roots: Collection[int]) -> None:
    if changing:
        fact = f"the members of {afr.name} change one at a time, and {describe_unfinished(afr, min(changing), roots)}"
        raise refusal(errno.EBUSY, fact, *finishing(afr, min(changing), roots))


def members_of(afr: ReplicaSet) -> frozenset[int]:
    return frozenset(range(len(afr.children))) - afr.replicas.outsiders


def unfinished(afr: ReplicaSet, roots: Collection[int]) -> frozenset[int]:
    """Return the replicas whose addition or removal has begun, and has not ended on all these roots."""
    return afr.replicas.members.where(lambda each: is_unfinished(afr.replicas.standings(each.index, roots)))


def _is_being_added(afr: ReplicaSet, replica: int, roots: Collection[int]) -> bool:
    standings = afr.replicas.standings(replica, roots)
    return Standing.JOINING in standings and Standing.LEAVING not in standings


def describe_unfinished(afr: ReplicaSet, replica: int, roots: Collection[int]) -> str:
    change = "addition" if _is_being_added(afr, replica, roots) else "removal"
    return f"the {change} of replica {afr.replicas.name_of(replica)} is unfinished"


def finishing(afr: ReplicaSet, replica: int, roots: Collection[int]) -> Sequence[Remedy]:
    name = afr.replicas.name_of(replica)
    if _is_being_added(afr, replica, roots):
        return Remedy.run("to finish it", "accept", name), Remedy.run(f"or, to do without {name}", "forget", name)
    if afr.state is State.UP:
        return [Remedy.run("to finish it", "forget", name)]
    undo = f"otherwise, to regain a majority, give {name} an empty directory; then"
    return Remedy.run("if the other members return, to finish it", "forget", name), Remedy.run(undo, "accept", name)


async def wait_for_clients(afr: Assembly, others: Collection[int]) -> None:
    """Wait until every client of these replicas has applied the lists on their roots. Raise EBUSY if one does not.

    A client that connects later reads the lists before it uses the replica.
    """
    await probe_again(afr, afr.monitor, others)
    clock, call = afr.seams.clock, afr.replicas.own_call()
    deadline = clock.monotonic() + CLIENTS_SECONDS
    served = [each for each in sorted(others) if any(node.remote for node in children_first(afr.children[each]))]
    keys = {each: NOT_KNOWING_KEY + fingerprint(superblock_of(afr.replicas.members[each])) for each in served}
    for child, key in keys.items():
        while (await afr.fencing.ask(child, partial(_getxattr, call=call, key=key))) != b"0":
            if clock.monotonic() > deadline:
                raise refusal(
                    errno.EBUSY,
                    f"a client of {listed(afr, [child])} has not acknowledged the members of {afr.name}",
                    Remedy("on all hosts, reload the clients that have another spec, and resume suspended ones"),
                    Remedy("update or stop those that run an earlier release of volgraph; then repeat this command"),
                )
            await clock.sleep(POLL_SECONDS)


async def _getxattr(node: Translator, call: Call, key: str) -> bytes | None:
    return (await node.getxattr(call, ROOT_LOC, key)).values.get(key)


# --- accepting a disk -------------------------------------------------------------------------------------------------


async def accept_disk(afr: Assembly, child: int, others: frozenset[int]) -> None:
    """Accept a child. Nothing is merged, so its disk must be empty, or a former replica."""
    monitor, markers = afr.monitor, afr.resync_markers
    members, member = afr.replicas.members, afr.replicas.members[child]
    is_known = child in members.online or member.is_rejected(Reject.SUPERSEDED, Reject.REMOVED)
    is_known = is_known or bool(await identities_on(afr, child) and await foreign(afr, child, others) is None)
    if not is_known and await _has_files(afr, child):
        raise refusal(
            errno.ENOTEMPTY,
            f"{member.name} is not accepted: it has files from outside {afr.name}, which strict-writes cannot merge",
            Remedy("if it is the wrong disk, put the right one in"),
            Remedy(f"otherwise give {member.name} an empty directory, and copy the files into the volume afterwards"),
        )
    await require_own_disk(afr, child, others, join=False)
    async with changing_members(afr, monitor, {*others, child}) as locks:
        if child in members.admitted:  # another client has accepted it, and may be using it
            return
        _require_finished(afr, unfinished(afr, others) - {child}, others)
        standings = afr.replicas.standings(child, others)
        if standings == {Standing.MEMBER}:
            if child in members.quarantined:
                await require_used_by_none(afr, child)
            await report_possible_loss(afr, locks, others - members.resyncing, on={*others, child})
            await clear_markers(locks, monitor, markers, others & needing_only(afr, member.name))
        elif _is_being_added(afr, child, others) or standings == {Standing.ABSENT}:
            await _join(afr, locks, child, others)
        elif afr.state is State.UP:  # otherwise only this disk can restore a majority
            fact = f"{member.name} is not accepted: {describe_unfinished(afr, child, others)}"
            raise refusal(errno.EBUSY, fact, *finishing(afr, child, others))
        await invalidate(afr, locks, child)
        await markers.begin(locks, child, others, all_blamed=True)
        tombstones = await tombstones_on(afr, others)
        await write_lists(afr, locks, monitor, child, others, member.rolled_back, tombstones, {})
        node = locks.node(child)
        await node.setxattr(afr.replicas.own_call(), ROOT_LOC, ModeMarker(Mode.STRICT, afr.stored_name).xattrs)
        await synced(node)
    for each in (*sorted(others), child):
        monitor.probe(each)


async def _join(afr: Assembly, locks: HeldLocks, child: int, others: frozenset[int]) -> None:
    """Make a new replica `JOINING` on all roots, and wait until no client can be using a spec without it."""
    replicas, key = afr.replicas, afr.replicas.keys.pending[child]
    absent = [each for each in sorted(others) if replicas.standings(child, [each]) == {Standing.ABSENT}]
    if len(absent) == len(others):
        require_filled(afr, child, others)
    await wait_for_clients(afr, others)
    await require_known_to_all(afr, others, child)
    for each in absent:
        await locks.root(each).store(members=[*superblock_of(replicas.members[each]).members, key], sync=True)
    await wait_for_clients(afr, others)


def require_filled(afr: Assembly, child: int, others: frozenset[int]) -> None:
    """Raise an error unless all members are online and filled, and are enough to fill a further one."""
    replicas, name = afr.replicas, afr.replicas.name_of(child)
    members = members_of(afr)
    if offline := members - (replicas.up & others):
        raise refusal(errno.ENOTCONN, f"{name} cannot be added without {listed(afr, offline)}", STATUS)
    if spare_votes(afr, len(afr.children)) < 0:
        filled = listed(afr, members - replicas.resyncing)
        fact = f"{name} cannot be added: {filled} are no majority of {len(afr.children)} replicas"
        raise refusal(errno.EINVAL, fact, *shortening(afr))
    if unfilled := members & replicas.resyncing:
        fact = f"{name} cannot be added until {listed(afr, unfilled)} is filled"
        raise refusal(errno.EBUSY, fact, Remedy.run("to continue filling it", "heal"))


def shortening(afr: ReplicaSet) -> Sequence[Remedy]:
    """Return how to lower the quorum, if the spec has replicas that it may omit."""
    unneeded = afr.replicas.outsiders - unfinished(afr, afr.replicas.up)
    return [Remedy(f"remove {listed(afr, unneeded)} from {SPEC}, and reload all clients")] if unneeded else []


async def _has_files(afr: ReplicaSet, replica: int) -> bool:
    """Return whether a root has entries, apart from mount points and subvolumes, which no heal touches."""
    for name in sorted(await root_names(afr, replica)):
        lookups = await query(afr, afr.replicas.own_call(), Loc(parent=ROOT_GFID, name=name), [replica])
        if lookups[replica].errno != errno.EXDEV:
            return True
    return False


async def invalidate(afr: ReplicaSet, locks: HeldLocks, replica: int) -> None:
    """Make every copy on a disk that does not serve yet a dirty placeholder, because it may have forgotten ballots.

    The contents stay, so a heal copies only what differs. This can be repeated after an interruption.
    """
    node, keys, call = locks.node(replica), afr.replicas.keys, afr.replicas.own_call()
    log.info("%s: every copy on %s will be overwritten: the operator has accepted its disk", afr.name, node.name)
    values = {RECORD_KEY: PLACEHOLDER.pack(), keys.dirty: packed(Kind.DATA, 1), **dict.fromkeys(keys.pending, ZEROS)}

    async def store(gfid: Gfid) -> None:
        old = await node.xattrop(call.with_xdata(Request.SYNC_AFTER.xdata), Loc(gfid), XattropKind.GET_AND_SET, values)
        if update := clear({key: unpacked(old.values.get(key)) for key in keys.pending}):  # zeros only read a counter
            await update.store(node, call.with_xdata(Request.PLAIN.xdata), Loc(gfid))

    await store(ROOT_GFID)
    for top in ROOT_GFID, PARKING_GFID:
        async for directory in walk([node], call.with_xdata({COVERED_KEY: 1}), top, needs_all=True):
            await run_concurrently(store, [iatt.gfid for iatt in directory.objects])


# --- removing a replica -----------------------------------------------------------------------------------------------


async def remove_replica(afr: Assembly, child: int) -> None:
    """Remove a replica that is not online.

    While another member is offline, it only becomes `LEAVING`. That member could not serve a spec without it. If both
    are dead, the other can be removed then.
    """
    replicas = afr.replicas
    _require_removable(afr, child)
    others = frozenset(replicas.up)
    async with changing_members(afr, afr.monitor, others) as locks:
        await probe_again(afr, afr.monitor, [child])
        _require_removable(afr, child)  # another operator may have been first
        _require_stored_name(afr, child, others)
        if child not in (changing := unfinished(afr, others)):
            _require_finished(afr, changing - replicas.outsiders, others)
        await wait_for_clients(afr, others)
        if child not in replicas.outsiders and await is_used_by_others(afr, child):
            resume = Remedy("if a client is suspended (Ctrl-Z), resume or stop it")
            fact = f"another client may still use replica {replicas.name_of(child)}"
            raise refusal(errno.EBUSY, fact, _taking_offline(afr, child), resume)
        await require_current(afr, child, others)
        log.info("%s: the operator removes replica %s; the others are current", afr.name, replicas.name_of(child))
        for each in sorted(others):
            await _retire(afr, locks, child, each)
        await wait_for_clients(afr, others)
        _require_all_members(afr, child, others)
        await _clear_counters(afr, locks, child, others)
        await remove_from_lists(afr, locks, afr.monitor, child, sorted(others))
        await probe_again(afr, afr.monitor, others)


def _require_all_members(afr: Assembly, child: int, others: frozenset[int]) -> None:
    if offline := members_of(afr) - others - {child}:
        name, other = afr.replicas.name_of(child), afr.replicas.name_of(min(offline))
        raise refusal(
            errno.ENOTCONN,
            f"{name} is no longer used, but its removal cannot be finished without {listed(afr, offline)}",
            Remedy(f"keep {name} in {SPEC}, and repeat this command when all other members are online"),
            Remedy.run(f"only if {other} is lost for good too, first", "forget", other),
        )


def _require_removable(afr: Assembly, child: int) -> None:
    replicas, name = afr.replicas, afr.replicas.name_of(child)
    members = members_of(afr) - {child}
    if len(members) < STRICT_REPLICAS_MIN:
        raise refusal(
            errno.EPERM,
            f"{name} cannot be forgotten: {afr.name} needs {STRICT_REPLICAS_MIN} members with strict-writes",
            Remedy.run(f"to replace {name}, give it an empty directory on any host; then", "accept", name),
        )
    if child in replicas.members.admitted:
        raise refusal(errno.EBUSY, f"replica {name} is online and in use", _taking_offline(afr, child))
    if len(replicas.up) < max(STRICT_REPLICAS_MIN, len(afr.children) // 2 + 1):
        if missing := listed(afr, members - replicas.up):
            raise refusal(errno.ENOTCONN, f"{name} cannot be forgotten without {missing}", STATUS)
        fact = f"{name} cannot be forgotten: the others are no majority of this spec"
        raise refusal(errno.ENOTCONN, fact, *shortening(afr))


def _require_stored_name(afr: Assembly, child: int, others: frozenset[int]) -> None:
    """An outdated spec may have a removed replica in the place of a later member, and so seem to rename that."""
    name, stored = afr.replicas.name_of(child), superblock_of(afr.replicas.members[min(others)]).members
    position = afr.monitor.positions_on(min(others))[child]
    key = Field.PENDING.key(afr.pending_names[child] if afr.pending_names else name)
    if position < len(stored) and stored[position] != key:
        member = stored[position].removeprefix(AFR_PREFIX)
        raise refusal(
            errno.EINVAL,
            f"{name} is not forgotten: the member in its place is named {member}",
            Remedy(f"if {SPEC} is out of date, get the current one"),
            Remedy(f"only to remove {member}, give it that name in {SPEC}"),
        )


def _taking_offline(afr: Assembly, child: int) -> Remedy:
    remotes = [find(node, Remote) for node in afr.children]
    if (remote := remotes[child]) is None:
        return Remedy("eject and unmount its disk, or rename its directory, and try again")
    if sum(each is not None and each.server == remote.server for each in remotes) > 1:
        return Remedy(f"remove it from the spec of its server at {remote.server}, reload that, and try again")
    return Remedy("stop its server, and try again")


async def require_current(afr: Assembly, child: int, others: frozenset[int]) -> None:
    """Heal, and raise EBUSY unless all `others` have every change that was acknowledged before."""
    replicas, departures = afr.replicas, afr.replicas.departures
    report, remaining = await afr.heal(), set(names(afr, others))
    left = [item for item in report.pending if remaining.intersection(item.blamed) or not item.blamed]
    has_left = any(departures[each] != replicas.departures[each] for each in others) or not others <= replicas.up
    if left or report.split_brain or report.failed or has_left or others & (replicas.resyncing | afr.suspects.children):
        name = replicas.name_of(child)
        raise refusal(
            errno.EBUSY,
            f"{name} is not forgotten: the other replicas are not all up to date",
            Remedy.run("to see what they lack", "heal"),
            Remedy.run(f"only if they need {name} and it is lost, give it an empty directory; then", "accept", name),
        )


async def _retire(afr: Assembly, locks: HeldLocks, child: int, on: int) -> None:
    """Make a replica `LEAVING` on one root, or `ABSENT` if that knows no disk of it."""
    replicas, root = afr.replicas, superblock_of(afr.replicas.members[on])
    if root.identity is not None and (disk := root.identity.at(child)) != NO_ID:
        await locks.root(on).store(predecessors=add_predecessor([root.predecessors], disk, ()), sync=True)
    else:
        key = replicas.keys.pending[child]
        await locks.root(on).store(members=[each for each in root.members if each != key], sync=True)


async def _clear_counters(afr: Assembly, locks: HeldLocks, child: int, others: Collection[int]) -> None:
    """Clear the pending counters that name a replica. Without it in the spec, nothing would."""
    key, call = afr.replicas.keys.pending[child], afr.replicas.own_call().with_xdata(Request.PLAIN.xdata)

    async def clear_on(node: Translator, gfid: Gfid) -> None:
        with ignoring(log, *ABSENT):
            found = await node.lookup(call.with_xdata({**Request.PLAIN.xdata, key: 0}), Loc(gfid))
            if update := clear({key: unpacked((found.xdata or {}).get(key))}):
                await update.store(node, call, Loc(gfid))

    for each in sorted(others):
        indexed = await afr.healer.candidates(False, [each])
        await run_concurrently(partial(clear_on, locks.node(each)), sorted(indexed))
        await synced(locks.node(each))


# --- reloading --------------------------------------------------------------------------------------------------------


async def require_served(afr: Assembly, spec: Sequence[str]) -> None:
    """Raise an error if a spec with these replicas omits a member, or needs more than are online and filled.

    A spec of the same size may give an offline replica another address, so only its start shows whether it serves.
    """
    replicas = afr.replicas
    if len(spec) == len(afr.children):
        return
    for each in sorted(replicas.up):  # a removal may have just ended
        afr.monitor.probe(each)
    await afr.monitor.quiet()
    if afr.state is not State.UP:
        return
    needed = replicas.members.where(lambda each: Standing.ABSENT not in replicas.standings(each.index, replicas.up))
    if name := next((each for each in names(afr, needed) if each not in spec), None):
        forget = Remedy.run(f"to remove {name}, restore the old spec and stop that replica; then", "forget", name)
        raise refusal(errno.EINVAL, f"{afr.name}: the new spec omits the member {name}", forget)
    if len(spec) > len(afr.children) and spare_votes(afr, len(spec)) < 0:
        raise refusal(
            errno.ENOTCONN,
            f"{afr.name}: only {listed(afr, replicas.up - replicas.resyncing)} are online and filled,"
            f" which is no majority of the {len(spec)} replicas in the new spec",
            Remedy("bring all members online and heal them, or add fewer replicas at a time"),
        )
