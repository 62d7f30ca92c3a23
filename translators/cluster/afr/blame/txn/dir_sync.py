"""Blame for a missed `fsyncdir`.

A replica that misses the sync of a directory can lose its entries in a power loss. Its counters roll back with them, so
blame that a heal had cleared returns. Unless the others blame it in turn, it would then overrule a replica that has the
synced entries. A missed `fsync` of a file is blamed like a missed write, in `Change`.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from volgraph.graph import Answers, Fd, Gfid, Loc, Outcome, Translator, wind
from volgraph.graph.attempt import forbid_repeat
from volgraph.graph.errors import ABSENT
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.quorum import Copy, combined_error, unblamed
from volgraph.translators.common.cluster import NEVER_SYNCED

from ..inspection import inspect
from ..state import BlameMirror


async def record_missed_sync(afr: BlameMirror, fd: Fd, outcomes: Sequence[Outcome[Any]], has_changes: bool) -> None:
    """Durably blame the replicas that missed a sync which a quorum has done. Raise an error if the sync does not count.

    `has_changes` means that this client has changed the entries since its last sync. Otherwise an offline replica
    misses nothing, so that a sync of all ancestors of a file does not make each of them pending.
    """
    replicas, quorum = afr.replicas, afr.replicas.quorum
    synced = frozenset(replicas.index[each.child] for each in outcomes if each.ok)
    failures = [each for each in outcomes if not each.ok and each.errno not in NEVER_SYNCED]
    missed = {replicas.index[each.child] for each in failures} | _offline(afr, outcomes, has_changes)
    if not missed or not (copies := await _copies_of(afr, fd.gfid)):
        return
    needs_heal = afr.mode.is_guarded and not quorum.met(synced & unblamed(copies, [Kind.ENTRY]))
    if needs_heal:  # rule M6: a stale replica may have synced the directory without the changes
        await afr.protocol.repairs.heal_now(fd.gfid, [Kind.ENTRY])
        copies = await _copies_of(afr, fd.gfid)
    current = unblamed(copies, [Kind.ENTRY])
    is_durable = quorum.met(synced & current) if afr.mode.is_guarded else not current or synced & current
    if copies and not is_durable:
        raise combined_error(failures)
    if await _blame(afr, fd.gfid, {child: copies[child] for child in synced & copies.keys()}, missed) or needs_heal:
        forbid_repeat()
        nodes = [afr.children[child] for child in sorted(synced)]
        answers = wind(nodes, Translator.fsyncdir, replicas.own_call(), fd, 0)
        replicas.quorum_reply(await afr.fencing.gather(answers, synced))


def _offline(afr: BlameMirror, outcomes: Sequence[Outcome[Any]], has_changes: bool) -> set[int]:
    """Return the replicas that the sync has not reached, if they may have anything to sync."""
    may_have_changes = has_changes or (afr.is_inner and afr.replicas.quorum.overlaps)  # an inner mirror tracks none
    asked = {afr.replicas.index[each.child] for each in outcomes}
    return set(range(len(afr.children))) - asked if may_have_changes else set()


async def _copies_of(afr: BlameMirror, gfid: Gfid) -> Mapping[int, Copy]:
    """Return the copies of a directory, or none if it has been removed."""
    try:
        return (await inspect(afr, afr.replicas.own_call(), gfid)).copies
    except OSError as error:
        if error.errno not in ABSENT:
            raise
        return {}


async def _blame(afr: BlameMirror, gfid: Gfid, witnesses: Mapping[int, Copy], missed: set[int]) -> bool:
    """Make each witness blame the `missed` replicas, and return whether any did not yet.

    No lock is needed, because a heal subtracts only the counters that it has read. The names are not known, so nothing
    is journaled, and a heal deletes no entry because of this blame.
    """
    replicas, answers = afr.replicas, Answers[Any]()
    pending = {child: copy.record.pending for child, copy in witnesses.items()}
    unaware = {child for child in witnesses if not all(pending[child][other][Kind.ENTRY] for other in missed)}
    if not unaware:
        return False
    nodes = [afr.children[child] for child in sorted(unaware)]
    replicas.keys.blame(missed, [Kind.ENTRY]).send(answers, nodes, replicas.own_call(), Loc(gfid))
    outcomes = await afr.fencing.gather(answers, frozenset(unaware))
    replicas.missed(gfid, missed)
    afr.changed()
    afr.healer.wake_later()
    refusals = [each for each in outcomes if not each.ok and each.errno not in ABSENT]
    if refusals and not replicas.quorum.met(witnesses.keys() - {replicas.index[each.child] for each in refusals}):
        raise combined_error(refusals)
    return True
