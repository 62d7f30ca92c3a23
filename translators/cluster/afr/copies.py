"""Shared replica state: which replicas are online, the quorum, and the cache of each object's good copies.

All other components of afr build on this state.
"""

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
"""The pid by which a brick recognizes a healer."""
NO_GENERATION = -1
"""An invalid membership epoch, which forces an inspection before the next read."""
SAME_TIME_NS = 2_000_000_000
"""Timestamps closer than this are treated as equal, because FAT has a resolution of two seconds."""

QUICK_BYTES_MAX = 64 << 20
"""Larger files are not compared or copied while a caller waits."""


@define
class InodeState:
    """This client's cached knowledge of the copies of one object."""

    generation: int = NO_GENERATION
    """The membership epoch (`Copies.generation`) for which `readable` is valid."""
    readable: frozenset[int] = frozenset()
    """The replicas with a good copy."""
    stand_ins: frozenset[int] = NOBODY
    """The arbiters, which hold no data and are never read."""
    witnesses: frozenset[int] = NOBODY
    """The arbiters that have missed nothing."""
    incomplete: frozenset[int] = frozenset()
    """The replicas with a partial copy."""
    missed_removal: frozenset[int] = NOBODY
    """The replicas that missed this client's removal or replacement of a name of the object."""
    missed_link: frozenset[int] = NOBODY
    """The replicas that missed a new hard link made by this client."""
    split: bool = False
    """For a directory: whether each replica has missed entries that another one has."""
    in_doubt: frozenset[int] = NOBODY
    """For a directory with another client's dirty flag: the replicas that are not blamed for entries."""
    changed_at: int = 0
    """The value of `Copies.moment` when this client last learned that a replica missed, or may have missed, a change.
    """

    def learn(self, inspection: Inspection) -> bool:
        """Cache the result of an inspection. Return False, caching nothing, if a change has outdated it."""
        if self.changed_at > inspection.moment:
            return False
        self.readable, self.incomplete = inspection.readable, inspection.incomplete
        self.stand_ins, self.witnesses = inspection.stand_ins, inspection.witnesses
        self.split, self.in_doubt = inspection.split, inspection.in_doubt
        # A change in flight, perhaps by another client, may blame a replica as soon as it ends.
        self.generation = NO_GENERATION if inspection.changing else inspection.generation
        return True

    def learn_that_all_are_good(self, generation: int, moment: int, copies: frozenset[int]) -> None:
        """Like `learn`, for an inspection that found all of `copies` alike and no counters set."""
        if self.changed_at <= moment:
            self.generation, self.readable, self.split = generation, copies, False
            self.stand_ins = self.witnesses = self.incomplete = self.in_doubt = NOBODY


@define
class Inspection:
    """The replies of all replicas to one concurrent probe of an object."""

    generation: int
    moment: int
    copies: Mapping[int, Copy]
    readable: frozenset[int]
    """The replicas with a good copy."""
    own_marks: Mapping[int, Counters]
    """The dirty counters set by this client's own transaction, by replica. They are not evidence of other changes."""
    changing: bool = field(init=False)
    """Whether another client is changing the object or has left dirty flags."""
    stand_ins: frozenset[int] = field(init=False)
    """The arbiters."""

    def __attrs_post_init__(self) -> None:
        self.stand_ins = stand_ins(self.copies)
        self.changing = self._marked(self.copies)

    def _marked(self, copies: Mapping[int, Copy]) -> bool:
        return any(copy.record.dirty != self.own_marks.get(child, NONE) for child, copy in copies.items())

    @property
    def may_change(self) -> bool:
        """Like `changing`, but ignoring the dirty flags of stale copies, which remain until a heal."""
        return self._marked(self.good or self.copies)

    @property
    def good(self) -> dict[int, Copy]:
        return {child: self.copies[child] for child in self.readable}

    @property
    def witnesses(self) -> frozenset[int]:
        """The arbiters that have missed nothing."""
        return self.stand_ins & unblamed(self.copies) if self.stand_ins else NOBODY

    @property
    def incomplete(self) -> frozenset[int]:
        return frozenset(child for child, copy in self.copies.items() if any(copy.record.incomplete)) - self.stand_ins

    def looks_edited(self, shared: frozenset[int]) -> bool:
        """Return whether the good copies of an idle file show signs of an out-of-band edit or a restore.

        A difference in size indicates an edit. An older mtime on a replica that has other users (`shared`) is the only
        sign that its disk was restored. The mtime check leaves large files to the healer, since a wrong clock would
        cause them to be read on every lookup.
        """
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
        """Whether even a readable copy is blamed for entries, as when each replica lacks entries that another has."""
        return any(copy.record.pending[child][Kind.ENTRY] for copy in self.copies.values() for child in self.readable)


class UnderWay(Protocol):
    """A change in flight."""

    live: set[int]
    """The replicas that are still participating."""


@define(eq=False)
class Copies:
    """The replicas of an afr, identified by child index, and the cached state of their objects."""

    name: str
    """The afr's name."""
    children: Sequence[Translator]
    quorum: Quorum
    keys: Keys
    """The xattr keys. `keys.pending` lists the children first, then the replicas missing from the spec."""
    owner_salt: bytes
    """The prefix of all this client's lock owners, which distinguishes them from other clients'."""

    index: dict[Translator, int] = field(init=False)
    up: set[int] = field(init=False, factory=set)
    """The online replicas: connected, admitted and not fenced."""
    admitted: frozenset[int] = field(init=False, default=frozenset())
    """The replicas in `up` plus the fenced ones."""
    unfilled: set[int] = field(init=False, factory=set)
    """The replicas that are being resynced. They serve only alongside a complete one."""
    generation: int = field(init=False, default=0)
    """The membership epoch, incremented when a child comes or goes. Cached object state is valid for one epoch."""
    departures: list[int] = field(init=False)
    """How often each child has gone down. Each time, it lost all its locks along with the connection."""
    went_at: dict[int, int] = field(init=False, factory=dict)
    """When each previously admitted replica went offline, in nanoseconds since the Unix epoch."""
    moment: int = field(init=False, default=0)
    """A sequence number of the changes that a replica missed or may have missed.

    An inspection that started at a lower number does not reflect the change.
    """
    inodes: Inodes[InodeState] = field(init=False, factory=lambda: Inodes(InodeState))
    under_way: set[UnderWay] = field(init=False, factory=set)
    """Changes that have their own transaction, until its last step completes."""
    announcing: dict[Gfid, set[UnderWay]] = field(init=False, factory=dict)
    """This client's transactions that have sent their pre-op but not their post-op, by directory."""
    forgotten: frozenset[int] = field(init=False, default=NOBODY)
    """Replicas missing from the spec that the operator has permanently removed since this process started."""
    told_of_moves: bool = field(init=False, default=False)
    """Whether the warning that listings may lack directories until a heal has been logged."""
    skipped_mounts: set[tuple[Gfid, bytes, int]] = field(init=False, factory=set)
    """The mount points inside bricks that have been logged, as directory, name and child."""
    parted: set[Gfid] = field(init=False, factory=set)
    """Large files that have several names because they were renamed out of band on some replicas.

    They cannot be written until a heal has created a separate file for each name.
    """
    saved_anew: set[Gfid] = field(init=False, factory=set)
    """Files that were replaced out of band on one replica, or placed on several.

    A heal or lookup has given their copies one gfid but has not yet compared them.
    """
    unverified: dict[Gfid, int] = field(init=False, factory=dict)
    """The sizes of the files that were seen with `Record.unverified`. Each is compared before it is changed."""
    _owners: Iterator[int] = field(init=False, factory=lambda: itertools.count(1))

    def __attrs_post_init__(self) -> None:
        self.index = {child: number for number, child in enumerate(self.children)}
        self.departures = [0] * len(self.children)

    # --- replicas ----------------------------------------------------------------------------------------------------

    def children_up(self) -> list[Translator]:
        if len(self.up) == len(self.children):
            return [*self.children]
        return [self.children[child] for child in sorted(self.up)]

    def first_up(self) -> Translator:
        """Return the first online child. Raise ENOTCONN if there is none."""
        if not self.up:
            raise fail(errno.ENOTCONN, f"{self.name}: no child is up")
        return self.children[min(self.up)]

    def turned(self, child: int, up: bool) -> None:
        """Record that a replica went online or offline."""
        for change in self.under_way:
            change.live.discard(child)  # it no longer holds the change's locks
        if up:
            self.up.add(child)
        else:
            self.up.discard(child)

    @property
    def left_out(self) -> frozenset[int]:
        """Members of this afr that are missing from the spec. They miss every change."""
        return frozenset(range(len(self.children), len(self.keys.pending))) - self.forgotten

    def name_of(self, copy: int) -> str:
        if copy < len(self.children):
            return self.children[copy].name
        return self.keys.pending[copy].removeprefix("trusted.afr.")

    @property
    def names(self) -> list[str]:
        """The names of all replicas, with those missing from the spec last."""
        return [self.name_of(copy) for copy in range(len(self.keys.pending))]

    def quorum_reply(self, outcomes: Sequence[Outcome[R]]) -> R:
        """Return the first successful reply if a quorum succeeded; otherwise raise the combined error."""
        replies = {self.index[o.child]: o.value for o in outcomes if o.value is not None}
        if not self.quorum.met(replies):
            raise combined_error(outcomes)
        return replies[min(replies)]

    # --- cached object state -----------------------------------------------------------------------------------------

    def known_readable(self, gfid: Gfid) -> frozenset[int]:
        """Return the replicas known to have a good copy. Empty if the object must be inspected first."""
        state = self.inodes.known(gfid)
        return state.readable if state is not None and state.generation == self.generation else NOBODY

    def last_readable(self, gfid: Gfid) -> frozenset[int]:
        """Return the replicas that were good at the last inspection, even if the object was dirty then.

        A stale copy may have been healed since, so this is not sufficient for the next read.
        """
        state = self.inodes.known(gfid)
        valid = state is not None and state.generation in (self.generation, NO_GENERATION)
        return state.readable if state is not None and valid else frozenset()

    def stand_ins(self, gfid: Gfid) -> frozenset[int]:
        """Return the object's arbiters, as far as this client knows."""
        state = self.inodes.known(gfid)
        return NOBODY if state is None else state.stand_ins

    def all_good(self, gfid: Gfid) -> bool:
        """Return whether all online replicas are known to be current and no comparison is pending."""
        state = None if gfid in self.unverified else self.inodes.known(gfid)
        return state is not None and state.generation == self.generation and self._are_all(state)

    def all_good_at_last(self, gfid: Gfid) -> bool:
        """Return whether all online replicas were current at the last inspection (see `last_readable`)."""
        state = self.inodes.known(gfid)
        return state is not None and state.generation in (self.generation, NO_GENERATION) and self._are_all(state)

    def _are_all(self, state: InodeState) -> bool:
        return (state.readable | state.witnesses if state.witnesses else state.readable) == self.up

    def missed(self, gfid: Gfid, children: Collection[int]) -> None:
        """Stop reading from replicas that just missed a change. If none is left, the next read inspects all."""
        if children:
            state = self._changed(gfid)
            state.readable -= frozenset(children)
            state.witnesses -= frozenset(children)
            if not state.readable:
                state.generation = NO_GENERATION

    def ask_again(self, gfid: Gfid) -> None:
        """Force an inspection before the next read, as after a change with an unknown outcome."""
        self._changed(gfid).generation = NO_GENERATION

    def _changed(self, gfid: Gfid) -> InodeState:
        state = self.inodes[gfid]
        self.moment += 1
        state.changed_at = self.moment
        return state

    # --- internal calls ----------------------------------------------------------------------------------------------

    def new_lock_owner(self) -> bytes:
        """Return a lock owner that is unique across this and other processes."""
        return self.owner_salt + next(self._owners).to_bytes(8, "big")

    def own_call(self) -> Call:
        """Return a new internal call, as opposed to one made for an application."""
        return Call(pid=HEALER_PID, lk_owner=self.new_lock_owner())
