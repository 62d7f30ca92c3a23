"""The rules that decide which object belongs at a directory entry on which the replicas differ.

An entry is removed from a replica only if the change journal shows that the volume removed, moved or replaced that very
object while the replica was offline. Everything else that one replica has and another lacks is merged, because a file
created out of band looks just like one that should be gone. If the volume has something else at the name, the
out-of-band object is saved as a conflict copy.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from volgraph.graph import Gfid, Iatt, Loc, Translator
from volgraph.graph._attrs import define, field, frozen
from volgraph.graph.xdata import MOVED_BY_FSCK, MOVED_OUT_OF_BAND_KEY
from volgraph.translators.common.missed_changes import LACKED, NOTHING, UNKNOWN, PreImage

from ..changelog import Changelog, Kind
from ..heal.compare import compare_bytes
from ..heal.conflict_copies import has_more_blocks
from ..heal.context import HealContext, SplitBrain
from ..heal.entry_actions import parked_name
from ..journal import Journal, holds_pre_image, keeps_journal, merged_journal, pre_images_at, was_removed
from ..listing import PARKED_PREFIX, entries_of, list_all
from ..quorum import Copy, conflict, standing, taking_part
from ..read.inspection import ABSENT, lookup_move_counters, placing_copies
from ..report import Conflict
from .inode import was_written_later
from .policy import Undecided
from .votes import are_successors, competing, interrupted, seems_replaced


@frozen
class Decision:
    """The object that belongs at a name, and what happens to any other object there.

    `iatt` is the winning object, or None if the name should not exist, and `by` are the replicas that have it. Other
    objects are removed, with two exceptions: on the replicas in `beside` the object becomes a conflict copy, and on
    those in `merged` two directories are merged. `chosen` means that the policy has resolved a split-brain.
    """

    iatt: Iatt | None
    by: frozenset[int]
    beside: frozenset[int] = frozenset()
    merged: frozenset[int] = frozenset()
    chosen: bool = False

    def like(self, iatt: Iatt) -> bool:
        """Return whether `iatt` is the winning object."""
        mine = self.iatt
        return iatt is mine or (mine is not None and iatt.gfid == mine.gfid and iatt.kind == mine.kind)


@define(eq=False)
class EntryJudge:
    """Decides the entries of one directory. `sources` are the replicas that are not blamed."""

    healing: HealContext
    sources: frozenset[int]
    outcome_unknown: bool
    """True if a change is in doubt, so that even the `sources` may differ."""
    missed: Journal
    by_hand: set[tuple[bytes, int]] = field(init=False, factory=set)
    """The (name, child) pairs whose object had no gfid before this heal, and so was created out of band."""
    elsewhere: set[tuple[bytes, int]] = field(init=False, factory=set)
    """The (name, child) pairs that hold a directory which belongs elsewhere. It is never removed."""
    named: frozenset[int] = field(init=False)
    """The replicas for which the journal lists every missed change in this directory.

    For the others only a count is reliable:

    - Older releases and GlusterFS clients write only the counters.
    - A resyncing replica may have been rolled back. The journal lists only what it has missed since it was added.
    - A `silent` replica may have lost any change. So may one that is blamed and has lost power along with all the
      others.
    """
    silent: frozenset[int] = field(init=False)
    """The unclean replicas whose entries in this directory prove nothing (see `UncleanReplicas.silent`)."""
    interrupted: frozenset[int] = field(init=False)
    """The blamed replicas that went offline during an entry operation (see `interrupted`)."""
    _pre_images: dict[tuple[int, Gfid], PreImage] = field(init=False)
    """The journaled pre-images by child and gfid, across all names."""

    def __attrs_post_init__(self) -> None:
        named = {child for parts in self.missed.values() for child in parts}
        self.silent = self.healing.afr.suspects.silent(self.healing.copies) - self.sources
        lost_power = self.silent | self.healing.afr.suspects.children - self.sources
        self.named = frozenset(named - self.healing.afr.copies.unfilled - lost_power)
        self.interrupted = interrupted(self.healing.afr, self.healing.copies, self.sources)
        self._pre_images = {}
        for child, stood in (part for parts in self.missed.values() for part in parts.items()):
            for each in stood.each:
                self._pre_images[child, each.gfid] = self._pre_images.get((child, each.gfid), each).joined(each)

    def outdated(self, name: bytes, child: int) -> bool:
        """Return whether the volume changed this name while the replica was offline.

        If it is not known which names a blamed replica has missed, all of them count as changed.
        """
        if child not in self.named:
            return child not in self.sources
        return self.missed.get(name, {}).get(child, LACKED) != LACKED

    def may_link(self, name: bytes, child: int) -> bool:
        """Return whether the replica may get this name as a hard link to an object that it already has.

        It may not if the volume has changed nothing at this name, since the file was then renamed out of band on that
        replica.
        """
        return self.outcome_unknown or child in self.interrupted or self.outdated(name, child)

    async def decide(self, name: bytes, holding: Mapping[int, Iatt]) -> Decision:
        """Decide which object belongs at a name, given what each replica is `holding` there.

        The steps, in order:

        1. If every replica has the same object, or a good one has a new file (`_is_new_file`), that object wins.
        2. Objects that the volume has removed or moved away are excluded (`_is_stale`), unless another replica rightly
           has the same object there. If none is left, the name should not exist.
        3. If a change is in doubt and the good replicas differ, `_decide_unknown_outcome` decides.
        4. Otherwise an object wins from the replicas that missed no change of this name, and `_join` decides what
           happens to the others.
        """
        iatts = list(holding.values())
        if self._is_new_file(name, holding) or (len(holding) == len(self.healing.members) and not conflict(iatts)):
            return Decision(iatts[0], frozenset(holding))
        competitors = await competing(self.healing.afr, self.healing.gfid, name, holding)
        stale = {child for child, iatt in holding.items() if await self._is_stale(name, child, holding)}
        rest = holding.keys() - stale
        if rest and all(self._seems_replaced(name, child, holding[child]) for child in rest):
            return Decision(None, self.sources, beside=frozenset(rest))
        if rest and all([await self._seems_removed(name, child, holding) for child in sorted(rest)]):
            return Decision(None, self.sources, beside=frozenset(rest))
        if len(holding) == 1 and not stale and not self.outcome_unknown:  # the others missed its creation
            return Decision(iatts[0], frozenset(holding))
        if len(stale) == len(self.healing.members) and UNKNOWN in self.missed.get(name, {}).values():
            stale = set()  # each replica only journals a change of the name; none proves a removal
        right = {iatt.gfid for child, iatt in holding.items() if child not in stale}
        holding = {child: iatt for child, iatt in holding.items() if child not in stale or iatt.gfid in right}
        if not holding:
            return Decision(None, self.sources)
        good = {
            child: iatt for child, iatt in holding.items() if child in self.sources or not self.may_link(name, child)
        }
        differ = bool(conflict(list(good.values())))
        if self.outcome_unknown and good and (differ or len(good) < len(self.sources)):
            return await self._decide_unknown_outcome(name, good, holding)
        if not good or differ:
            good = good or holding
            good = {child: iatt for child, iatt in good.items() if not self.outdated(name, child)} or good
        return await self._join(name, good, holding, competitors)

    def _is_new_file(self, name: bytes, holding: Mapping[int, Iatt]) -> bool:
        """Return whether only one replica has a file here, and it is good and has missed no change of this name.

        This is a fast path for most entries of a large heal. The later steps would decide the same.
        """
        if len(holding) != 1 or self.outcome_unknown or name.startswith(PARKED_PREFIX):
            return False
        ((child, iatt),) = holding.items()
        is_good = child in self.sources and child not in self.interrupted
        return is_good and iatt.is_file and child not in self.missed.get(name, ())

    # --- stale entries -----------------------------------------------------------------------------------------------

    def _seems_replaced(self, name: bytes, child: int, iatt: Iatt) -> bool:
        """Return whether the object on an `interrupted` replica appears to have been replaced.

        It must not come back as the current version. But nothing proves that it is obsolete, so it is kept.
        """
        is_ours = child in self.interrupted and (name, child) not in self.by_hand
        return is_ours and seems_replaced(iatt, self.missed.get(name, {}).get(child))

    async def _seems_removed(self, name: bytes, child: int, holding: Mapping[int, Iatt]) -> bool:
        """Return whether the object appears to have been removed, which is handled like `_seems_replaced`.

        That is the case if the name is listed only by a GlusterFS brick that has itself missed other names. The volume
        has most likely removed the object, and with it the later blocks of a sharded file.
        """
        if not self.healing.afr.servers or self.missed.get(name, {}).get(child) != NOTHING:
            return False
        for other in sorted(self.named.intersection(self.healing.members) - holders_of(holding[child], holding)):
            if not self.outdated(name, other) and not await keeps_journal(self.healing.child(other), self.healing.call):
                return True
        return False

    def _changed_it_alone(self, name: bytes, child: int) -> bool:
        """Return whether the journal shows that all other replicas have missed a change of this name."""
        others = set(self.healing.members) - {child}
        all_missed = others <= self.named and all(self.outdated(name, other) for other in others)
        return all_missed and not self.healing.afr.copies.quorum.overlaps

    async def _is_stale(self, name: bytes, child: int, holding: Mapping[int, Iatt]) -> bool:
        """Return whether the volume has removed or moved the object that a replica has at a name.

        The cases, in order:

        1. A killed heal has left it there: yes.
        2. It had no gfid, so it was created out of band: no.
        3. A leader decides its location (see `choose_leaders`): no on the leader, yes for a directory on the others.
        4. The replica has lost power, and may have lost the removal of the object: see `_came_back`. If it was
           `interrupted`: yes if a good replica has the object; otherwise its pre-image under any name is used below.
        5. The journal has no pre-image for this name: see `_is_stale_unjournaled`. The same applies if the replica
           is resyncing and has a different object there, since the journal may refer to a time before its disk was
           restored. But a file is stale if its own journal shows that the volume removed it.
        6. The volume has changed this name, and a good replica has the object under another: yes, and the replica will
           get it at its proper location. It need not be the journaled object: the replica may have returned, received a
           new file here, and then missed the move of that one too. In that case a replica that also missed a change of
           this name proves nothing, since the object may have been moved here while it was offline.
        7. Otherwise: yes, if it still matches the pre-image exactly.
        """
        if name.startswith(PARKED_PREFIX):
            return True
        if (name, child) in self.by_hand:
            return False
        iatt = holding[child]
        leader = self.healing.run.leaders.get(iatt.gfid)
        if leader == child:
            return False
        if leader is not None and iatt.is_dir and await self.healing.has(leader, iatt.gfid):
            self.elsewhere.add((name, child))
            return True
        if child in self.silent:
            return await self._came_back(child, iatt)
        stood = self.missed.get(name, {}).get(child)
        if child in self.interrupted:
            if await self.healing.any_has(self.sources, iatt.gfid):
                return True
            stood = self._pre_images.get((child, iatt.gfid), stood)
        if stood is None:
            return await self._is_stale_unjournaled(name, child, iatt)
        # The object may have been moved here just as the replica went offline. The journal then has it at the old name.
        # But a file that was moved here on this replica alone, and that no other has any more, is the last version.
        is_own_move = iatt.is_file and self._changed_it_alone(name, child)
        if not is_own_move or await self.healing.any_has(set(self.healing.members) - {child}, iatt.gfid):
            stood = self._pre_images.get((child, iatt.gfid), stood)
        if stood.gfid != iatt.gfid and child in self.healing.afr.copies.unfilled:
            if await self._is_stale_unjournaled(name, child, iatt):
                return True
            return iatt.is_file and await was_removed(self.healing.afr, child, iatt)
        holders = holders_of(iatt, holding)
        others = self.sources - holders
        if stood.gfid != iatt.gfid:
            others = frozenset(other for other in others if not self.outdated(name, other))
        if stood != LACKED and await self.healing.any_has(others, iatt.gfid):
            return True
        return await self._is_still(child, iatt, stood, holders)

    async def _came_back(self, child: int, iatt: Iatt) -> bool:
        """Implement `_is_stale` for a `silent` replica, where everything that no good replica has is stale.

        Only later out-of-band changes stay: a file that is newer than its pre-image, and a directory with something new
        in it.
        """
        if await self.healing.any_has(self.sources - {child}, iatt.gfid):
            return True
        return await self._is_still(child, iatt, self._pre_images.get((child, iatt.gfid), UNKNOWN), frozenset((child,)))

    async def _is_stale_unjournaled(self, name: bytes, child: int, iatt: Iatt) -> bool:
        """Implement `_is_stale` for a name that is not journaled.

        The cases, in order:

        1. The replica missed changes, and it is not known which: yes, if a good replica still has the object.
        2. It is a directory that belongs where another replica has it: yes.
        3. Otherwise: no.
        """
        if self.outdated(name, child):
            return await self.healing.any_has(self.sources - {child}, iatt.gfid)
        if iatt.is_dir and not self.outcome_unknown and await self._belongs_elsewhere(name, child, iatt):
            self.elsewhere.add((name, child))
        return (name, child) in self.elsewhere

    async def _belongs_elsewhere(self, name: bytes, child: int, iatt: Iatt) -> bool:
        """Return whether this directory belongs at the location that it has on another replica.

        A directory has only one location, so one replica wins, by the first of these criteria that separates the two.
        Nothing is lost either way.

        1. The replica that the policy names.
        2. The replica that did not miss a move by the volume.
        3. The replica on which it was last moved out of band, not counting moves by fsck.
        4. The replica with the later ctime, then the first child.

        A replica on which a heal has already found the directory misplaced does not count, since its latest change may
        be that heal's rename.
        """
        names, policy, gfid = self.healing.afr.children, self.healing.policy, iatt.gfid
        for source in sorted(set(self.healing.members) - {child}):
            other = await self.healing.found_on(source, gfid)
            if other is None or policy.source == names[child].name or (source, gfid) in self.healing.strays:
                continue
            if policy.source == names[source].name:
                return True
            if await self._has_at(source, name, gfid) or await self._has_at_old_name(source, gfid):
                continue
            missed_here = self.missed.get(name, {}).get(source, LACKED) != LACKED
            missed_there = (child, gfid) in self._pre_images
            if not missed_there and self.healing.run.searches_places:
                missed_there = await self._missed_move_to_place_on(source, gfid, child)
            if missed_there and not missed_here:
                return True
            if missed_here and not missed_there:
                continue
            there, here = await self.moved_at(source, gfid), await self.moved_at(child, gfid)
            if not (missed_here or there or here == MOVED_BY_FSCK or source in self._current()):
                continue  # it may have missed a move by a GlusterFS client, which journals none
            if (there, other.ctime_ns, -source) > (here, iatt.ctime_ns, -child):
                return True
        return False

    async def _has_at_old_name(self, child: int, gfid: Gfid) -> bool:
        """Return whether the replica has the directory at a name here from which the volume has moved it."""
        for name, parts in self.missed.items() if (child, gfid) in self._pre_images else ():
            is_old = child in parts and any(each.gfid == gfid for each in parts[child].each)
            if is_old and await self._has_at(child, name, gfid):
                return True
        return False

    async def _has_at(self, child: int, name: bytes, gfid: Gfid) -> bool:
        place = Loc(parent=self.healing.gfid, name=name)
        found = (await self.healing.on_each([child], Translator.lookup, self.healing.call, place))[child].value
        return found is not None and found.iatt.gfid == gfid

    async def _missed_move_to_place_on(self, source: int, gfid: Gfid, child: int) -> bool:
        """Return whether the volume moved the directory to its location on `source` while `child` was offline."""
        healing = self.healing
        try:
            place = await healing.run.whereabouts.find(healing.child(source), healing.call, gfid)
        except OSError as error:
            if error.errno in ABSENT:
                return False
            raise
        missed = await pre_images_at(healing.afr, healing.call, place.parent, place.name)
        return missed.get(child, LACKED) != LACKED

    async def moved_at(self, child: int, gfid: Gfid) -> int:
        """Return when a directory was moved out of band on this replica, `MOVED_BY_FSCK`, or 0 if unknown."""
        asking = self.healing.call.with_xdata({MOVED_OUT_OF_BAND_KEY: 1})
        outcomes = await self.healing.on_each([child], Translator.lookup, asking, Loc(gfid))
        found = outcomes[child].value
        value = (found.xdata or {}).get(MOVED_OUT_OF_BAND_KEY) if found is not None else None
        if value == b"%d" % MOVED_BY_FSCK:
            return MOVED_BY_FSCK
        return int(value) if isinstance(value, bytes) and value.isdigit() else 0

    def _current(self) -> set[int]:
        """Return the replicas that have missed none of the volume's changes in this directory."""
        missed = {child for parts in self.missed.values() for child, stood in parts.items() if stood != LACKED}
        return ((set(self.healing.members) & self.named) - missed) | self.sources

    async def _is_still(self, child: int, iatt: Iatt, stood: PreImage, holders: frozenset[int]) -> bool:
        """Return whether the object is exactly what the volume removed, including everything in a directory.

        `holders` are the replicas that have it at this name. They prove nothing about each other.
        """
        still = await holds_pre_image(self.healing.afr, child, iatt, stood)
        if not still or await self._knows_better(child, iatt.gfid, holders):
            return False
        if not iatt.is_dir:
            return True
        missed = await merged_journal(self.healing.afr, self.healing.call, iatt.gfid)
        for name, each in await list_all(self.healing.child(child), self.healing.call, iatt.gfid):
            if each is None:
                return False
            inside = missed.get(name, {}).get(child, UNKNOWN if stood == UNKNOWN or child in self.silent else None)
            if await self.healing.any_has(self.sources - holders, each.gfid):
                continue
            if inside is None or not await self._is_still(child, each, inside, holders):
                return False
        return True

    async def _knows_better(self, child: int, gfid: Gfid, holders: frozenset[int]) -> bool:
        """Return whether the object has a change that all good replicas missed.

        That is impossible if any two quorums overlap.
        """
        others = self.healing.witnesses(holders, self.sources)
        if self.healing.afr.copies.quorum.overlaps or not others:
            return False
        keys = self.healing.afr.copies.keys
        reply = await self.healing.child(child).lookup(self.healing.call.with_xdata(keys.asked), Loc(gfid))
        record = Changelog.read(keys, reply.xdata)
        return all(any(record.pending[other]) for other in others)

    # --- choosing the winner -----------------------------------------------------------------------------------------

    async def _decide_unknown_outcome(
        self, name: bytes, good: Mapping[int, Iatt], holding: Mapping[int, Iatt]
    ) -> Decision:
        """Decide a name after an in-doubt change, by a vote of the replicas (see `standing`).

        Either result is allowed, since no caller was told that the change succeeded. But no object may be lost, and a
        moved one must end up in only one location.
        """
        copies = {gfid: await self._copies_at_any_name(gfid) for gfid in {iatt.gfid for iatt in good.values()}}
        majority, took_part = self.healing.afr.copies.quorum.majority, taking_part(self.healing.copies)
        gfid, by = standing(good, copies, self.sources, majority, took_part)
        if gfid is None:
            return Decision(None, by)
        losers = [child for child, iatt in holding.items() if iatt.gfid != gfid]
        beside = [child for child in losers if await self._must_be_saved(name, child, holding, good[min(by)])]
        return Decision(good[min(by)], by, frozenset(beside))

    async def _must_be_saved(self, name: bytes, child: int, holding: Mapping[int, Iatt], winner: Iatt) -> bool:
        """Return whether an object that has lost the vote must be saved as a conflict copy.

        The cases, in order:

        1. It had no gfid, so it was created out of band: yes.
        2. Another replica has it under another name, where this one will get it too: no.
        3. It is a directory: yes if it has entries, since a rename replaces only an empty one.
        4. It is a file: yes if it was written long after the change, or if nothing shows that a rename replaced it.
        """
        healing, iatt = self.healing, holding[child]
        if (name, child) in self.by_hand:
            return True
        if await healing.any_has(self.sources - holders_of(iatt, holding), iatt.gfid):
            return False
        if iatt.is_dir:
            return bool(await entries_of(healing.child(child), healing.call, iatt.gfid))
        if await was_written_later(healing, Kind.ENTRY, child, iatt):
            return True
        return iatt.is_file and iatt.size > 0 and not await healing.has(child, winner.gfid)

    async def _copies_at_any_name(self, gfid: Gfid) -> dict[int, Copy]:
        """Return the copies of an object in any directory, except those known to be misplaced in another one."""
        healing = self.healing
        outcomes = await lookup_move_counters(healing.afr, healing.call, gfid)
        for outcome in outcomes.values():
            if outcome.error is not None and outcome.errno not in ABSENT:
                raise outcome.error
        copies = placing_copies(healing.afr.copies.keys, outcomes)
        strays = {child for child in copies if self._is_stray(child, gfid)}
        return {child: copy for child, copy in copies.items() if child not in strays}

    def _is_stray(self, child: int, gfid: Gfid) -> bool:
        """Return whether the child has the object misplaced in another directory."""
        place = self.healing.strays.get((child, gfid))
        return place is not None and place.parent != self.healing.gfid

    async def _join(
        self, name: bytes, good: Mapping[int, Iatt], holding: Mapping[int, Iatt], competitors: frozenset[int]
    ) -> Decision:
        """Let one of the `good` objects win, and decide what happens to each other object at the name.

        The cases, in order:

        1. An identical file is replaced.
        2. If both are directories and neither is `competing`, they are merged if both are new. Otherwise the other one
           is saved as a conflict copy.
        3. Anything else on a good or competing replica is a split-brain, which the policy resolves. The loser is saved
           as a conflict copy, unless the policy discards it. Raises SplitBrain if there is no policy or it cannot
           decide.
        4. Anything else is saved as a conflict copy.
        """
        first, healing = await self._first_of(name, good), self.healing
        versions = {child: iatt for child, iatt in holding.items() if child in good or child in competitors}
        merged, other = await self._compared(first, holding, competitors)
        if chosen := not other.isdisjoint(versions):
            first = self._chosen(name, versions)
            merged, other = await self._compared(first, holding, competitors)
            other = frozenset() if healing.policy.discard else other
        by = holders_of(first, holding)
        # The policy may have sent the other directory back to where it was moved from.
        chosen = chosen or any(healing.name(child) == healing.policy.source for child in by & competitors)
        apart = frozenset([child for child in merged if await self._has_separate_history(name, child, holding, first)])
        return Decision(first, by, beside=other | apart, merged=merged - apart, chosen=chosen)

    async def _first_of(self, name: bytes, good: Mapping[int, Iatt]) -> Iatt:
        """Return the object of the first replica, or the original if that object is an out-of-band duplicate.

        The original wins in two cases:

        - It was moved away out of band. If it lost the name, it would wait to be moved to a location outside the brick.
        - The volume has appended to it since.
        """
        model, *others = sorted(good)
        first = good[model]
        for child in others if first.is_file else ():
            iatt = good[child]
            if not iatt.is_file or iatt.nlink > 1 or iatt.gfid == first.gfid:
                continue
            has_grown = (name, model) in self.by_hand and iatt.size > first.size
            if (has_grown or await self.healing.has(model, iatt.gfid)) and await self._alike(child, model, good):
                return iatt
        return first

    async def _has_separate_history(self, name: bytes, child: int, holding: Mapping[int, Iatt], first: Iatt) -> bool:
        """Return whether a replica's directory must not be merged with the directory `first`.

        That is so if the volume has removed it, if a replica has either of the two at another location, or if both have
        replaced the same older directory. Merged, they would show two versions together.
        """
        healing, own = self.healing, holding[child].gfid
        if await self._has_at(child, parked_name(name, first.gfid), first.gfid):
            return False  # a killed heal has already begun to merge them
        without = set(healing.members) - holders_of(holding[child], holding)
        is_elsewhere = await healing.has(child, first.gfid) or await healing.any_has(without, own)
        is_successor = are_successors(self.missed.get(name, {}), child, holders_of(first, holding))
        is_removed = (child, own) in self._pre_images or await self._seems_removed(name, child, holding)
        return is_elsewhere or is_removed or is_successor

    def _chosen(self, name: bytes, good: Mapping[int, Iatt]) -> Iatt:
        """Return the object that the policy chooses. Raises SplitBrain if there is no policy or it cannot decide."""
        healing, gfids = self.healing, dict.fromkeys(good[child].gfid for child in sorted(good))
        groups = [frozenset(child for child, iatt in good.items() if iatt.gfid == gfid) for gfid in gfids]
        try:
            if healing.run.name not in (b"", name):
                raise Undecided
            right = healing.chosen(good, groups)
        except Undecided as undecided:
            why = "the copies have different objects" + (f"; {undecided}" if str(undecided) else "")
            versions = {healing.name(child): iatt for child, iatt in sorted(good.items())}
            raise SplitBrain(Conflict.between(why, versions, name)) from None
        return good[min(right)]

    async def _compared(
        self, first: Iatt, holding: Mapping[int, Iatt], competitors: frozenset[int]
    ) -> tuple[frozenset[int], frozenset[int]]:
        """Classify the replicas that have an object other than `first` at the name.

        Return those with a directory that may be merged with it, and those with anything else but an identical file.
        """
        merged, other = set[int](), set[int]()
        model = next(child for child, iatt in holding.items() if iatt is first)
        for child, iatt in holding.items():
            if (iatt.gfid, iatt.kind) == (first.gfid, first.kind):
                continue
            if iatt.is_dir and first.is_dir and competitors.isdisjoint((model, child)):
                merged.add(child)
            elif not (iatt.is_file and first.is_file and await self._alike(model, child, holding)):
                other.add(child)
        return frozenset(merged), frozenset(other)

    async def _alike(self, one: int, two: int, holding: Mapping[int, Iatt]) -> bool:
        """Return whether the file on replica `two` equals that on replica `one`, or is a prefix of it."""
        files: Collection[int] = (one, two)
        if any([await has_more_blocks(self.healing, child, holding[child].gfid) for child in files]):
            return False  # only the first blocks could be compared
        compared = await compare_bytes(self.healing.afr, self.healing.call, {c: holding[c] for c in files})
        return compared.alike or (one in compared.whole)


def holders_of(iatt: Iatt, holding: Mapping[int, Iatt]) -> frozenset[int]:
    """Return the replicas in `holding` that have this object."""
    return frozenset(child for child, each in holding.items() if each.gfid == iatt.gfid)
