"""The copies of one afr: which children hold them, which children are up, how many make a quorum, and which copies of
an object are good. All parts of the afr use this file, and it uses none of them."""

from __future__ import annotations

import errno
import itertools
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Protocol, TypeVar

from volgraph.graph import Call, Gfid, Inodes, Outcome, Translator, fail
from volgraph.graph.lazy_attrs import define, field

from .changelog import NOBODY, NONE, Counters, Keys, Kind
from .verdict import Copy, Quorum, combined_error, stand_ins, unblamed

R = TypeVar("R")

HEALER_PID = -6
"""A brick knows healers by this pid."""
NO_GENERATION = -1
"""In place of a generation: ask the copies again before the next read."""
SAME_TIME_NS = 2_000_000_000
"""Times that differ by less count as equal, because FAT keeps times to two seconds."""

QUICK_BYTES_MAX = 64 << 20
"""Longer files are not compared or copied while a caller waits."""


@define
class InodeState:
    """This client's knowledge about the copies of one object."""

    generation: int = NO_GENERATION
    """The value of `Copies.generation` for which `readable` is valid. It changes when a child comes or goes."""
    readable: frozenset[int] = frozenset()
    """The copies that are good."""
    stand_ins: frozenset[int] = NOBODY
    """The copies that are to hold no bytes. They are never read."""
    witnesses: frozenset[int] = NOBODY
    """Those of them that have missed nothing."""
    incomplete: frozenset[int] = frozenset()
    """The copies that have only a part of the file."""
    missed_removal: frozenset[int] = NOBODY
    """The copies that have missed that this client removed or replaced a name of the object."""
    missed_link: frozenset[int] = NOBODY
    """The copies that have missed that this client gave the object another name."""
    split: bool = False
    """Of a directory: each copy has missed names that another one has."""
    in_doubt: frozenset[int] = NOBODY
    """Of a directory that bears the mark of another client: the copies that are not blamed for names."""
    changed_at: int = 0
    """The value of `Copies.moment` when this client last learnt that a copy missed a change, or may have missed one."""

    def learn(self, inspection: Inspection) -> bool:
        """Take over the result of an inspection. False if something has changed since the inspection began."""
        if self.changed_at > inspection.moment:
            return False
        self.readable, self.incomplete = inspection.readable, inspection.incomplete
        self.stand_ins, self.witnesses = inspection.stand_ins, inspection.witnesses
        self.split, self.in_doubt = inspection.split, inspection.in_doubt
        # If a change is under way, perhaps by another client, a copy may be blamed as soon as it ends.
        self.generation = NO_GENERATION if inspection.changing else inspection.generation
        return True

    def learn_that_all_are_good(self, generation: int, moment: int, copies: frozenset[int]) -> None:
        """The same for an inspection that has found no mark, and all of these copies alike."""
        if self.changed_at <= moment:
            self.generation, self.readable, self.split = generation, copies, False
            self.stand_ins = self.witnesses = self.incomplete = self.in_doubt = NOBODY


@define
class Inspection:
    """The answers of all children about their copies of one object, asked at the same time."""

    generation: int
    moment: int
    copies: Mapping[int, Copy]
    readable: frozenset[int]
    """The copies that are good."""
    own_marks: Mapping[int, Counters]
    """By child, the dirty counters that this client's own change has set. They say nothing new."""
    changing: bool = field(init=False)
    """Another client is changing the object, or has left marks."""
    stand_ins: frozenset[int] = field(init=False)
    """The copies that are to hold no bytes."""

    def __attrs_post_init__(self) -> None:
        self.stand_ins = stand_ins(self.copies)
        self.changing = self._marked(self.copies)

    def _marked(self, copies: Mapping[int, Copy]) -> bool:
        return any(copy.record.dirty != self.own_marks.get(child, NONE) for child, copy in copies.items())

    @property
    def may_change(self) -> bool:
        """The same without the marks on copies that missed a change: these stay until a heal."""
        return self._marked(self.good or self.copies)

    @property
    def good(self) -> dict[int, Copy]:
        return {child: self.copies[child] for child in self.readable}

    @property
    def witnesses(self) -> frozenset[int]:
        """The stand-ins that have missed nothing."""
        return self.stand_ins & unblamed(self.copies) if self.stand_ins else NOBODY

    @property
    def incomplete(self) -> frozenset[int]:
        return frozenset(child for child, copy in self.copies.items() if any(copy.record.incomplete)) - self.stand_ins

    def looks_edited(self, shared: frozenset[int]) -> bool:
        """True if good copies of a file differ in size while no client changes it. Then a person has edited one copy.
        Also if one that has other users (`shared`) is older: nothing else tells that its disk was restored. Long
        files are left to the heal, as a wrong clock would have them read at each lookup."""
        if len(self.readable) < 2 or self.changing or self.own_marks:
            return False
        iatts = [self.copies[child].iatt for child in self.readable]
        if not iatts[0].is_file:
            return False
        if any(iatt.size != iatts[0].size for iatt in iatts):
            return True
        if not shared or iatts[0].size > QUICK_BYTES_MAX:
            return False
        times = [self.copies[child].iatt.mtime_ns for child in self.readable if child in shared]
        return bool(times) and max(iatt.mtime_ns for iatt in iatts) - min(times) > SAME_TIME_NS

    @property
    def in_doubt(self) -> frozenset[int]:
        """See `InodeState.in_doubt`."""
        if not self.changing or not self.may_change:
            return NOBODY
        of_each = zip(*(copy.record.pending for copy in self.copies.values()), strict=True)
        return frozenset(child for child, said in enumerate(of_each) if not any(each[Kind.ENTRY] for each in said))

    @property
    def split(self) -> bool:
        """True if even a readable copy is blamed for names. This happens to directories: each copy may lack names that
        another one has."""
        return any(copy.record.pending[child][Kind.ENTRY] for copy in self.copies.values() for child in self.readable)


class UnderWay(Protocol):
    """A change that is being made."""

    live: set[int]
    """The children that still take part in it."""


@define(eq=False)
class Copies:
    """The children of an afr, by their index, and what is known about their copies."""

    name: str
    """The afr's name."""
    children: Sequence[Translator]
    quorum: Quorum
    keys: Keys
    """The xattr names of the marks. `keys.pending` has the children first, then the copies that the spec leaves out."""
    owner_salt: bytes
    """The first bytes of all lock owners of this client, unlike those of other clients."""

    index: dict[Translator, int] = field(init=False)
    up: set[int] = field(init=False, factory=set)
    """The children that are up, belong to this afr, and are not fenced."""
    admitted: frozenset[int] = field(init=False, default=frozenset())
    """The children in `up`, and the fenced ones."""
    unfilled: set[int] = field(init=False, factory=set)
    """The children whose copies are not complete yet (see `children.filling`). They do not take part without another
    one."""
    generation: int = field(init=False, default=0)
    """Goes up when a child comes or goes. What is known about an object is valid for one generation."""
    departures: list[int] = field(init=False)
    """How often each child has gone down. It has dropped all locks then, with the connection."""
    went_at: dict[int, int] = field(init=False, factory=dict)
    """When each child went away that took part, in nanoseconds since 1970."""
    moment: int = field(init=False, default=0)
    """Counts the changes that a copy missed, or may have missed. An inspection that began earlier does not know of the
    change."""
    inodes: Inodes[InodeState] = field(init=False, factory=lambda: Inodes(InodeState))
    under_way: set[UnderWay] = field(init=False, factory=set)
    """Changes with a transaction of their own, until the last step of that is done."""
    announcing: dict[Gfid, set[UnderWay]] = field(init=False, factory=dict)
    """By directory, the transactions of this client that have sent their pre-op, and not their post-op."""
    forgotten: frozenset[int] = field(init=False, default=NOBODY)
    """Copies that the spec leaves out, and that a person has taken out for good since this program has started."""
    told_of_moves: bool = field(init=False, default=False)
    """The log has said that a listing may lack directories until a heal."""
    skipped_mounts: set[tuple[Gfid, bytes, int]] = field(init=False, factory=set)
    """The mount points inside bricks that have been logged, as directory, name and child."""
    parted: set[Gfid] = field(init=False, factory=set)
    """Long files that a person has renamed on some copies, so that they have several names. They cannot be written
    until a heal has made a file of its own for each name."""
    saved_anew: set[Gfid] = field(init=False, factory=set)
    """Files that a person has saved anew on a copy, or put on several. A heal or a lookup has given them one gfid, and
    has not compared the copies yet."""
    unverified: dict[Gfid, int] = field(init=False, factory=dict)
    """The sizes of the files that were seen with `Record.unverified`. Each is compared before it is changed."""
    _owners: Iterator[int] = field(init=False, factory=lambda: itertools.count(1))

    def __attrs_post_init__(self) -> None:
        self.index = {child: number for number, child in enumerate(self.children)}
        self.departures = [0] * len(self.children)

    # --- the children ------------------------------------------------------------------------------------------------

    def children_up(self) -> list[Translator]:
        if len(self.up) == len(self.children):
            return [*self.children]
        return [self.children[child] for child in sorted(self.up)]

    def first_up(self) -> Translator:
        """The first child that is up. ENOTCONN: none is."""
        if not self.up:
            raise fail(errno.ENOTCONN, f"{self.name}: no child is up")
        return self.children[min(self.up)]

    def turned(self, child: int, up: bool) -> None:
        """A child begins or ceases to take part."""
        for change in self.under_way:
            change.live.discard(child)  # it has dropped the locks of the change
        if up:
            self.up.add(child)
        else:
            self.up.discard(child)

    @property
    def left_out(self) -> frozenset[int]:
        """Copies that belong to this afr and are not in the spec. They miss every change."""
        return frozenset(range(len(self.children), len(self.keys.pending))) - self.forgotten

    def name_of(self, copy: int) -> str:
        if copy < len(self.children):
            return self.children[copy].name
        return self.keys.pending[copy].removeprefix("trusted.afr.")

    @property
    def names(self) -> list[str]:
        """The names of all copies. Those that the spec leaves out are last."""
        return [self.name_of(copy) for copy in range(len(self.keys.pending))]

    def quorum_reply(self, outcomes: Sequence[Outcome[R]]) -> R:
        """The reply of the first child that succeeded, if a quorum succeeded. Otherwise their error is raised."""
        replies = {self.index[o.child]: o.value for o in outcomes if o.value is not None}
        if not self.quorum.met(replies):
            raise combined_error(outcomes)
        return replies[min(replies)]

    # --- what is known of an object's copies -------------------------------------------------------------------------

    def known_readable(self, gfid: Gfid) -> frozenset[int]:
        """The copies that are known to be good. Empty if the children must be asked first."""
        state = self.inodes.known(gfid)
        return state.readable if state is not None and state.generation == self.generation else NOBODY

    def last_readable(self, gfid: Gfid) -> frozenset[int]:
        """The copies that were good when the object was last inspected, even if it was being changed or had marks then.
        A copy that was not good may have been healed since, so this is not enough for the next read."""
        state = self.inodes.known(gfid)
        valid = state is not None and state.generation in (self.generation, NO_GENERATION)
        return state.readable if state is not None and valid else frozenset()

    def stand_ins(self, gfid: Gfid) -> frozenset[int]:
        """The copies that are to hold no bytes of this object, as far as this client has heard."""
        state = self.inodes.known(gfid)
        return NOBODY if state is None else state.stand_ins

    def all_good(self, gfid: Gfid) -> bool:
        """Is it known that no copy that is up has missed anything, and that none awaits a comparison?"""
        state = None if gfid in self.unverified else self.inodes.known(gfid)
        return state is not None and state.generation == self.generation and self._are_all(state)

    def all_good_at_last(self, gfid: Gfid) -> bool:
        """The same, as far as `last_readable` tells."""
        state = self.inodes.known(gfid)
        return state is not None and state.generation in (self.generation, NO_GENERATION) and self._are_all(state)

    def _are_all(self, state: InodeState) -> bool:
        return (state.readable | state.witnesses if state.witnesses else state.readable) == self.up

    def missed(self, gfid: Gfid, children: Collection[int]) -> None:
        """These copies have just missed a change: do not read them from now on. If no good copy is left, the next read
        asks all children."""
        if children:
            state = self._changed(gfid)
            state.readable -= frozenset(children)
            state.witnesses -= frozenset(children)
            if not state.readable:
                state.generation = NO_GENERATION

    def ask_again(self, gfid: Gfid) -> None:
        """The outcome of a change is unknown: the next read asks the children first."""
        self._changed(gfid).generation = NO_GENERATION

    def _changed(self, gfid: Gfid) -> InodeState:
        state = self.inodes[gfid]
        self.moment += 1
        state.changed_at = self.moment
        return state

    # --- calls of the afr's own --------------------------------------------------------------------------------------

    def new_lock_owner(self) -> bytes:
        """A lock owner that differs from all others, of this process and of other ones."""
        return self.owner_salt + next(self._owners).to_bytes(8, "big")

    def own_call(self) -> Call:
        """A call of the afr's own, not of an application."""
        return Call(pid=HEALER_PID, lk_owner=self.new_lock_owner())
