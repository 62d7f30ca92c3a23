"""Which child gets a new file. A policy puts the children in order (see policies.py), and the first one that takes the
file has it. So a full disk, or a name that is taken on one disk, stops no program while another child has room."""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from random import Random

from volgraph.graph import ROOT_LOC, Loc, Outcome, Space, Translator, children_first, fail, fan_out
from volgraph.graph.lazy_attrs import define, field

from .known_disks import read_draining
from .members import Members
from .policies import Lottery, Policy, Room, by_free_space

REFRESH_SECONDS = 10.0
"""How long the free space of the children is taken for known."""
LEAST_FREE = 0.05
"""Children with a smaller part free come last: the files that they have may still grow."""


@define
class Scheduler:
    """Applies a policy to the children of a unify."""

    members: Members
    policy: Policy
    read_only: Collection[str] = ()
    last: Translator | None = None
    """The child that has got the last file."""
    chance: Random = field(factory=Random)
    _rooms: Mapping[Translator, Room] = {}
    _all: Sequence[Room] = ()
    """The same in the order of the children, if all of them were up when `Members.turns` was `_all_at`."""
    _all_at: int = 0
    _lottery: Lottery[Translator] | None = None
    """What the default policy makes of `_all`."""
    _least_free: float = -1
    """What the child with the least room has free; -1 if a child is nearly full."""
    _spare: float = 0
    """So many bytes make no child nearly full that was not."""
    _known_until: float = 0.0
    _known_at: int = 0
    """The number of the newest lease then."""

    def known_order(self, loc: Loc) -> Sequence[Translator] | None:
        """The same as `order`, if no child has to be asked."""
        members = self.members
        if not self._all or self._all_at != members.turns or members.draining or members.kept_out:
            return None
        is_known = members.leases.number == self._known_at and members.clock.monotonic() < self._known_until
        is_roomy = members.last_size <= self._least_free and members.filled_in_all + members.last_size <= self._spare
        if is_known and is_roomy and self._lottery is not None:  # the usual case, in the fewest steps
            return self._lottery.draw(self.chance)
        if not self._are_known(members.children):
            return None
        return self._in_order([*self._all[self.turn :], *self._all[: self.turn]], loc)

    async def order(self, loc: Loc, besides: Collection[Translator] = ()) -> Sequence[Translator]:
        """The children for a new file, the best one first. ENOTCONN if none of them may get it."""
        return (not besides and self.known_order(loc)) or self._in_order(await self._offered(besides), loc)

    def _in_order(self, offered: Sequence[Room], loc: Loc) -> list[Translator]:
        members = self.members
        chosen = self.policy(offered, loc.name, loc.parent, self.chance) if offered else ()
        if not chosen:
            raise fail(errno.ENOTCONN, f"{members.name}: no child that may get this file is up")
        if members.last_size > self._least_free:
            chosen = sorted(chosen, key=self._is_nearly_full)
        return [members.by_name[room.name] for room in chosen]

    async def _offered(self, besides: Collection[Translator]) -> Sequence[Room]:
        """The children that may get a file, beginning with the one whose turn it is."""
        members = self.members
        up, turns = members.children_up, members.turns
        in_turn = (*members.children[self.turn :], *members.children[: self.turn])
        left_out = {*besides, *(child for child in in_turn if child not in up or child.name in self.read_only)}
        in_turn = tuple(child for child in in_turn if child not in left_out)
        alone = len(members.children) == 1
        rooms = {child: Room(child.name) for child in in_turn} if alone else await self.rooms(in_turn)
        if not (left_out or alone):
            self._all, self._all_at = [rooms[child] for child in members.children], turns
            lots = {child: rooms[child].free for child in in_turn}
            self._lottery = Lottery(lots) if self.policy is by_free_space else None
        by_now = (*members.children[self.turn :], *members.children[: self.turn])  # other files were placed meanwhile
        return [rooms[child] for child in by_now if child not in left_out and child.name not in members.draining]

    def placed(self, child: Translator) -> None:
        """The child gets the file. Call this before anything is awaited, or all files made at once have one turn."""
        self.last = child

    @property
    def turn(self) -> int:
        """The number of the child whose turn it is."""
        children = self.members.children
        return 0 if self.last is None else (children.index(self.last) + 1) % len(children)

    @turn.setter
    def turn(self, number: int) -> None:
        self.last = self.members.children[number - 1]

    async def rooms(self, children: Sequence[Translator]) -> Mapping[Translator, Room]:
        """What is known of these children, not older than some seconds."""
        if not self._are_known(children):
            await self._ask(children)
        return self._rooms

    def _are_known(self, children: Sequence[Translator]) -> bool:
        members = self.members
        # After a mover has ended, a child may get no new files any more.
        if members.clock.monotonic() >= self._known_until or members.leases.number != self._known_at:
            return False
        if len(self._rooms) < len(members.children) and not self._rooms.keys() >= set(children):
            return False
        if members.filled_in_all + members.last_size <= self._spare:
            return True
        return not any(map(self._may_have_filled_up, children))

    async def _ask(self, children: Sequence[Translator]) -> None:
        members = self.members
        now, lease = members.clock.monotonic(), members.leases.number
        draining = members.tasks.start(read_draining(members))
        members.filled.clear()
        members.filled_in_all = 0
        outcomes = await fan_out(children, Translator.statfs, members.own_call(), ROOT_LOC)
        with suppress(OSError):
            await draining
        self._rooms, self._all = {each.child: _room(each) for each in outcomes}, ()
        rooms = self._rooms.values()
        has_full = any(map(self._is_nearly_full, rooms))
        self._least_free = -1 if has_full else min((room.free for room in rooms), default=-1)
        self._spare = min(
            (room.free - room.total * LEAST_FREE for room in rooms if not self._is_nearly_full(room)), default=0
        )
        self._known_until, self._known_at = now + REFRESH_SECONDS, lease

    def forget_rooms(self) -> None:
        """The next file asks again."""
        self._known_until = 0.0

    def _is_nearly_full(self, room: Room, filled: int = 0) -> bool:
        """Also if it lacks the room for one more file like the last one: `cp` would fail in the middle. `filled`: bytes
        that were written there since the child told its free space."""
        left = room.free - filled
        return left <= room.total * LEAST_FREE or left < self.members.last_size

    def _may_have_filled_up(self, child: Translator) -> bool:
        """Whether the files that were written since the child was asked may have taken the room that it had."""
        filled, room = self.members.filled.get(child, 0), self._rooms[child]
        return self._is_nearly_full(room, filled) and not self._is_nearly_full(room)


def _room(outcome: Outcome[Space]) -> Room:
    """A child that does not tell its space comes last, as a full one."""
    child, space = outcome.child, outcome.value
    near = not any(node.remote for node in children_first(child))
    if space is None:
        return Room(child.name, near=near)
    return Room(child.name, space.blocks * space.frsize, space.room, near=near)
