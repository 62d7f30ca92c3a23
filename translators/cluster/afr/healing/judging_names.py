"""Deciding what is to stand at a name of which the copies differ.

A name leaves a copy only if it is on record that the volume removed, moved or replaced just this object while the copy
was away. Whatever else one copy has and another one lacks is joined, because a file that a person put there looks like
one that should be gone. If the volume has something else at the name, what the person made is kept under another name.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from volgraph.graph import Gfid, Iatt, Loc, Translator
from volgraph.graph.keys import MOVED_BY_FSCK, MOVED_BY_HAND_KEY
from volgraph.graph.lazy_attrs import define, field, frozen
from volgraph.graph.missed import LACKED, NOTHING, UNKNOWN, Stood

from ..changelog import Kind, Record
from ..on_record import OnRecord, is_what_it_missed, keeps_record, missed_at, missed_by_copies, was_removed
from ..reads.competing import are_successors, competing
from ..reads.inspecting import ABSENT, look_for_moves, placing_copies
from ..reads.interrupted import interrupted, seems_replaced
from ..reads.listing import ASIDE, entries_of, list_all
from ..verdict import Copy, conflict, standing, taking_part
from .comparing import compare_bytes
from .cut_files import has_more_blocks
from .healing import Healing, SplitBrain
from .later_writes import was_written_later
from .places import hidden_name
from .report import Conflict
from .resolving import Undecided


@frozen
class Decision:
    """What is to stand at a name, and what becomes of everything else there.

    `iatt` is the object that stands there (None: nothing), and `by` are the copies that have it. Other objects are
    removed, except on two groups of copies: on those `beside` the object gets another name, and on those `merged` two
    directories become one. `chosen`: the policy has decided a conflict.
    """

    iatt: Iatt | None
    by: frozenset[int]
    beside: frozenset[int] = frozenset()
    merged: frozenset[int] = frozenset()
    chosen: bool = False

    def like(self, iatt: Iatt) -> bool:
        """Is this the object that is to stand there?"""
        mine = self.iatt
        return iatt is mine or (mine is not None and iatt.gfid == mine.gfid and iatt.kind == mine.kind)


@define(eq=False)
class Judge:
    """Decides about the names of one directory. `sources` are the copies that no copy blames."""

    healing: Healing
    sources: frozenset[int]
    outcome_unknown: bool
    """The outcome of a change is unknown, so even the `sources` may differ."""
    missed: OnRecord
    by_hand: set[tuple[bytes, int]] = field(init=False, factory=set)
    """Names and copies where the object had no gfid before this heal: a person has put it there, not the volume."""
    elsewhere: set[tuple[bytes, int]] = field(init=False, factory=set)
    """Names and copies where a directory stands that belongs at another place. It is never removed."""
    named: frozenset[int] = field(init=False)
    """The copies of which the record names each change that they missed here. Of others only a count is known:

    - Older versions, and clients of GlusterFS, write no more.
    - A copy that is being filled may be an old state of itself. The record names only what it missed since it was put
      in.
    - A `silent` copy may have lost any change. So may one that is blamed, and has lost its power like all others."""
    silent: frozenset[int] = field(init=False)
    """The copies that lost their power, and say nothing about the names here (see `Suspects.silent`)."""
    interrupted: frozenset[int] = field(init=False)
    """See `reads.interrupted`."""
    _stood: dict[tuple[int, Gfid], Stood] = field(init=False)
    """By copy and object: what is on record of it, at any name."""

    def __attrs_post_init__(self) -> None:
        named = {child for parts in self.missed.values() for child in parts}
        self.silent = self.healing.afr.suspects.silent(self.healing.copies) - self.sources
        lost_power = self.silent | self.healing.afr.suspects.children - self.sources
        self.named = frozenset(named - self.healing.afr.copies.unfilled - lost_power)
        self.interrupted = interrupted(self.healing.afr, self.healing.copies, self.sources)
        self._stood = {}
        for child, stood in (part for parts in self.missed.values() for part in parts.items()):
            for each in stood.each:
                self._stood[child, each.gfid] = self._stood.get((child, each.gfid), each).joined(each)

    def outdated(self, name: bytes, child: int) -> bool:
        """Has the volume changed this name while the copy was away? If nothing tells which names a blamed copy has
        missed, the answer is yes for all of them."""
        if child not in self.named:
            return child not in self.sources
        return self.missed.get(name, {}).get(child, LACKED) != LACKED

    def may_link(self, name: bytes, child: int) -> bool:
        """May the copy get this name as a second name of an object that it has already? Not if the volume has changed
        nothing here: then a person has renamed the file on that copy."""
        return self.outcome_unknown or child in self.interrupted or self.outdated(name, child)

    async def decide(self, name: bytes, holding: Mapping[int, Iatt]) -> Decision:
        """What is to stand at a name. `holding` is what the copies have there. The steps, in their order:

        1. Every copy has the same object, or a good one has a new file (`_is_new_file`): it stands there.
        2. What the volume has removed or moved away is left out (`_is_stale`), unless another copy has the same object
           there and should. If nothing is left, nothing stands there.
        3. The outcome of a change is unknown, and the good copies differ: `_decide_unknown_outcome`.
        4. Otherwise an object of the copies that missed no change of this name stands there, and `_join` says what
           becomes of the others.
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
        if len(holding) == 1 and not stale and not self.outcome_unknown:  # the others have missed that it was made
            return Decision(iatts[0], frozenset(holding))
        if len(stale) == len(self.healing.members) and UNKNOWN in self.missed.get(name, {}).values():
            stale = set()  # each copy only says that the name was changed, and none shows that it was removed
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
        """True if only one copy has a file here, that copy is good, and it has missed no change of this name. The
        later steps would decide the same, but more slowly, and most names of a long heal are like this."""
        if len(holding) != 1 or self.outcome_unknown or name.startswith(ASIDE):
            return False
        ((child, iatt),) = holding.items()
        is_good = child in self.sources and child not in self.interrupted
        return is_good and iatt.is_file and child not in self.missed.get(name, ())

    # --- what is stale -----------------------------------------------------------------------------------------------

    def _seems_replaced(self, name: bytes, child: int, iatt: Iatt) -> bool:
        """It must not come back as the present version. But nothing proves that it is an old one, so it is kept."""
        is_ours = child in self.interrupted and (name, child) not in self.by_hand
        return is_ours and seems_replaced(iatt, self.missed.get(name, {}).get(child))

    async def _seems_removed(self, name: bytes, child: int, holding: Mapping[int, Iatt]) -> bool:
        """The same if only a brick of GlusterFS that has missed other names lists this one (see `on_record`). The
        volume has most likely removed the object, and with it the later blocks of a sharded file."""
        if not self.healing.afr.servers or self.missed.get(name, {}).get(child) != NOTHING:
            return False
        for other in sorted(self.named.intersection(self.healing.members) - holders_of(holding[child], holding)):
            if not self.outdated(name, other) and not await keeps_record(self.healing.child(other), self.healing.call):
                return True
        return False

    def _changed_it_alone(self, name: bytes, child: int) -> bool:
        """Is it on record that all other copies have missed a change of this name?"""
        others = set(self.healing.members) - {child}
        all_missed = others <= self.named and all(self.outdated(name, other) for other in others)
        return all_missed and not self.healing.afr.copies.quorum.overlaps

    async def _is_stale(self, name: bytes, child: int, holding: Mapping[int, Iatt]) -> bool:
        """Has the volume removed what a copy has at a name, or moved it elsewhere? The cases, in their order:

        1. A killed heal has left it there: yes.
        2. It had no gfid, so a person has put it there: no.
        3. One copy decides where the object stands (see `deadlocks`): no on that copy, yes for a directory on others.
        4. The copy lost its power, and may have lost that the volume removed the object: `_came_back`. If it was
           `interrupted`: yes, if a good copy has the object; else the record of it at any name counts below.
        5. No record tells what stood at this name before: `_is_stale_without_record`. The same if the copy is being
           filled and has another object there: the record may be about a time before its disk was restored. But a file
           is stale if its own record says that the volume has removed it.
        6. The volume has changed this name, and a good copy has the object at another one: yes. The copy gets it at its
           right place. That need not be the object on record: the copy may have come back, got a new file here, and
           missed that this one was moved, too. But then a copy that has also missed a change of this name proves
           nothing: the object may have been moved here while that copy was away.
        7. Otherwise: yes, if it is still exactly what is on record.
        """
        if name.startswith(ASIDE):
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
            stood = self._stood.get((child, iatt.gfid), stood)
        if stood is None:
            return await self._is_stale_without_record(name, child, iatt)
        # The object may have been moved to this name just when the copy went. The record then has it at the old name.
        # A file that was moved here on this copy alone, and that no other copy has any more, is its last version.
        is_own_move = iatt.is_file and self._changed_it_alone(name, child)
        if not is_own_move or await self.healing.any_has(set(self.healing.members) - {child}, iatt.gfid):
            stood = self._stood.get((child, iatt.gfid), stood)
        if stood.gfid != iatt.gfid and child in self.healing.afr.copies.unfilled:
            if await self._is_stale_without_record(name, child, iatt):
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
        """The same on a `silent` copy, where all is stale that no good copy has. Only what a person has changed since
        stays: a file that is newer than the record says, and a directory with something new in it."""
        if await self.healing.any_has(self.sources - {child}, iatt.gfid):
            return True
        return await self._is_still(child, iatt, self._stood.get((child, iatt.gfid), UNKNOWN), frozenset((child,)))

    async def _is_stale_without_record(self, name: bytes, child: int, iatt: Iatt) -> bool:
        """The same if no record tells of this name. The cases, in their order:

        1. The copy missed changes, and nothing tells of which names: yes, if a good copy still has the object.
        2. It is a directory that belongs where another copy has it: yes.
        3. Otherwise: no.
        """
        if self.outdated(name, child):
            return await self.healing.any_has(self.sources - {child}, iatt.gfid)
        if iatt.is_dir and not self.outcome_unknown and await self._belongs_elsewhere(name, child, iatt):
            self.elsewhere.add((name, child))
        return (name, child) in self.elsewhere

    async def _belongs_elsewhere(self, name: bytes, child: int, iatt: Iatt) -> bool:
        """Does this directory belong to the place that it has on another copy? It can have only one, so one copy
        decides: the first of these that tells the two apart. Nothing is lost either way.

        1. The copy that the policy names.
        2. The copy that did not miss a move by the volume.
        3. The copy on which a person has moved it last, and not fsck.
        4. The copy that has the latest change of it, then the first child.

        A copy on which a heal has found the directory at a wrong place already does not count: that heal may have moved
        it, which is its latest change."""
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
            missed_there = (child, gfid) in self._stood
            if not missed_there and self.healing.run.searches_places:
                missed_there = await self._missed_move_to_place_on(source, gfid, child)
            if missed_there and not missed_here:
                return True
            if missed_here and not missed_there:
                continue
            there, here = await self.moved_at(source, gfid), await self.moved_at(child, gfid)
            if not (missed_here or there or here == MOVED_BY_FSCK or source in self._current()):
                continue  # it may have missed a move by a client of GlusterFS, which names none
            if (there, other.ctime_ns, -source) > (here, iatt.ctime_ns, -child):
                return True
        return False

    async def _has_at_old_name(self, child: int, gfid: Gfid) -> bool:
        """Does the copy have the directory at a name here from which the volume has moved it?"""
        for name, parts in self.missed.items() if (child, gfid) in self._stood else ():
            is_old = child in parts and any(each.gfid == gfid for each in parts[child].each)
            if is_old and await self._has_at(child, name, gfid):
                return True
        return False

    async def _has_at(self, child: int, name: bytes, gfid: Gfid) -> bool:
        place = Loc(parent=self.healing.gfid, name=name)
        found = (await self.healing.on_each([child], Translator.lookup, self.healing.call, place))[child].value
        return found is not None and found.iatt.gfid == gfid

    async def _missed_move_to_place_on(self, source: int, gfid: Gfid, child: int) -> bool:
        """Did the volume put the directory where `source` has it, while `child` was away?"""
        healing = self.healing
        try:
            place = await healing.run.whereabouts.find(healing.child(source), healing.call, gfid)
        except OSError as error:
            if error.errno in ABSENT:
                return False
            raise
        missed = await missed_at(healing.afr, healing.call, place.parent, place.name)
        return missed.get(child, LACKED) != LACKED

    async def moved_at(self, child: int, gfid: Gfid) -> int:
        """When a person has moved a directory on this copy; 0 if that is not known."""
        asking = self.healing.call.with_xdata({MOVED_BY_HAND_KEY: 1})
        outcomes = await self.healing.on_each([child], Translator.lookup, asking, Loc(gfid))
        found = outcomes[child].value
        value = (found.xdata or {}).get(MOVED_BY_HAND_KEY) if found is not None else None
        if value == b"%d" % MOVED_BY_FSCK:
            return MOVED_BY_FSCK
        return int(value) if isinstance(value, bytes) and value.isdigit() else 0

    def _current(self) -> set[int]:
        """The copies that have missed no change that the volume made in this directory."""
        missed = {child for parts in self.missed.values() for child, stood in parts.items() if stood != LACKED}
        return ((set(self.healing.members) & self.named) - missed) | self.sources

    async def _is_still(self, child: int, iatt: Iatt, stood: Stood, holders: frozenset[int]) -> bool:
        """Is this exactly what the volume removed? For a directory that must be true of everything in it. `holders`:
        the copies that have it at this name. They prove nothing for each other."""
        still = await is_what_it_missed(self.healing.afr, child, iatt, stood)
        if not still or await self._knows_better(child, iatt.gfid, holders):
            return False
        if not iatt.is_dir:
            return True
        missed = await missed_by_copies(self.healing.afr, self.healing.call, iatt.gfid)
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
        """Has the object taken a change that all good copies missed? That cannot be if any two quorums share a
        child."""
        others = self.healing.witnesses(holders, self.sources)
        if self.healing.afr.copies.quorum.overlaps or not others:
            return False
        keys = self.healing.afr.copies.keys
        reply = await self.healing.child(child).lookup(self.healing.call.with_xdata(keys.asked), Loc(gfid))
        record = Record.read(keys, reply.xdata)
        return all(any(record.pending[other]) for other in others)

    # --- what stands -------------------------------------------------------------------------------------------------

    async def _decide_unknown_outcome(
        self, name: bytes, good: Mapping[int, Iatt], holding: Mapping[int, Iatt]
    ) -> Decision:
        """Decide after a change of which the outcome is unknown. Both results are allowed, as no caller was told of a
        success. But no object may be lost, and a moved one has only one place. So `standing` lets the copies vote."""
        copies = {gfid: await self._copies_at_any_name(gfid) for gfid in {iatt.gfid for iatt in good.values()}}
        majority, took_part = self.healing.afr.copies.quorum.majority, taking_part(self.healing.copies)
        gfid, by = standing(good, copies, self.sources, majority, took_part)
        if gfid is None:
            return Decision(None, by)
        losers = [child for child, iatt in holding.items() if iatt.gfid != gfid]
        beside = [child for child in losers if await self._may_not_go(name, child, holding, good[min(by)])]
        return Decision(good[min(by)], by, frozenset(beside))

    async def _may_not_go(self, name: bytes, child: int, holding: Mapping[int, Iatt], winner: Iatt) -> bool:
        """Is an object that has lost the vote kept beside? The cases, in their order:

        1. It had no gfid, so a person has put it there: yes.
        2. Another copy has it at another name, where this one gets it, too: no.
        3. It is a directory: if it has names. A rename replaces only an empty one.
        4. It is a file: if it was written long after the change, or if nothing shows that a rename has replaced it.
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
        """The copies of an object, in this directory or elsewhere. Those at a place that is known to be wrong are left
        out."""
        healing = self.healing
        outcomes = await look_for_moves(healing.afr, healing.call, gfid)
        for outcome in outcomes.values():
            if outcome.error is not None and outcome.errno not in ABSENT:
                raise outcome.error
        copies = placing_copies(healing.afr.copies.keys, outcomes)
        strays = {child for child in copies if self._is_stray(child, gfid)}
        return {child: copy for child, copy in copies.items() if child not in strays}

    def _is_stray(self, child: int, gfid: Gfid) -> bool:
        """Does the object stand at a wrong place in another directory?"""
        place = self.healing.strays.get((child, gfid))
        return place is not None and place.parent != self.healing.gfid

    async def _join(
        self, name: bytes, good: Mapping[int, Iatt], holding: Mapping[int, Iatt], competitors: frozenset[int]
    ) -> Decision:
        """Let one of the `good` objects stand, and say what becomes of all others at the name. The cases, in their
        order:

        1. An equal file: it is replaced.
        2. Both are directories, and neither is `competing`: they become one if both are new. Otherwise the other one
           is kept beside.
        3. Anything else on a good or a competing copy: a conflict, which the policy decides. What loses is kept beside,
           unless it is to be discarded. SplitBrain: there is no policy, or it cannot tell.
        4. Anything else: it is kept beside.
        """
        first, healing = await self._first_of(name, good), self.healing
        versions = {child: iatt for child, iatt in holding.items() if child in good or child in competitors}
        merged, other = await self._compared(first, holding, competitors)
        if chosen := not other.isdisjoint(versions):
            first = self._chosen(name, versions)
            merged, other = await self._compared(first, holding, competitors)
            other = frozenset() if healing.policy.discard else other
        by = holders_of(first, holding)
        # The policy may have sent the other directory back to the place from which it was moved here.
        chosen = chosen or any(healing.name(child) == healing.policy.source for child in by & competitors)
        apart = frozenset([child for child in merged if await self._has_own_past(name, child, holding, first)])
        return Decision(first, by, beside=other | apart, merged=merged - apart, chosen=chosen)

    async def _first_of(self, name: bytes, good: Mapping[int, Iatt]) -> Iatt:
        """The object of the first copy, unless that is a person's copy of another one. The original stands then:

        - The person has moved it away. If it lost the name, it would wait to be moved to a place outside the brick.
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

    async def _has_own_past(self, name: bytes, child: int, holding: Mapping[int, Iatt], first: Iatt) -> bool:
        """Must a copy's directory stay apart from the `first` one? Yes if the volume has removed it, if a copy has
        one of the two at another place, or if each has taken the place of the same older one. As one, they would show
        two versions together."""
        healing, own = self.healing, holding[child].gfid
        if await self._has_at(child, hidden_name(name, first.gfid), first.gfid):
            return False  # a killed heal has begun to join them
        without = set(healing.members) - holders_of(holding[child], holding)
        is_elsewhere = await healing.has(child, first.gfid) or await healing.any_has(without, own)
        is_successor = are_successors(self.missed.get(name, {}), child, holders_of(first, holding))
        is_removed = (child, own) in self._stood or await self._seems_removed(name, child, holding)
        return is_elsewhere or is_removed or is_successor

    def _chosen(self, name: bytes, good: Mapping[int, Iatt]) -> Iatt:
        """The object that the policy chooses. SplitBrain: there is no policy, or it cannot tell."""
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
        """The copies that have another directory there, which may be joined with this one; and those that have
        something else: neither this object nor an equal file."""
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
        """Is the file of the second copy equal to that of the first, or the beginning of it?"""
        files: Collection[int] = (one, two)
        if any([await has_more_blocks(self.healing, child, holding[child].gfid) for child in files]):
            return False  # only the first blocks could be compared
        compared = await compare_bytes(self.healing.afr, self.healing.call, {c: holding[c] for c in files})
        return compared.alike or (one in compared.whole)


def holders_of(iatt: Iatt, holding: Mapping[int, Iatt]) -> frozenset[int]:
    """The copies that have this object at a name."""
    return frozenset(child for child, each in holding.items() if each.gfid == iatt.gfid)
