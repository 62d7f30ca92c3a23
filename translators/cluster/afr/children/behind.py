"""In-memory tracking of outdated replicas: those that missed changes made by this client.

What a replica missed while offline is recorded only on the others. If they go offline and the outdated replica returns,
it cannot know that it is stale. The client would read old contents of a file it has just written, and its next write
would cause split-brain.

The client therefore remembers which replicas have the missed changes until the outdated one is healed, and uses it only
alongside one of them. This is unnecessary if any two quorums overlap. Another client may do the heal; until this client
detects that, `status` reports the replica as not in use by all clients.

A client that starts with one of two local disks also adopts the blame it finds there (`remember_blamed_copy`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TypeAlias

from ..copies import Copies
from ..healing.report import HealReport

Debt: TypeAlias = tuple[int, frozenset[int]]
"""An outdated replica, and the replicas that have all the changes it missed."""


class Behind:
    def __init__(self, copies: Copies, ends_with_heal: bool, changed: Callable[[], None]) -> None:
        self._copies = copies
        self._changed = changed
        """Called when `children` may have changed."""
        self._remembers = ends_with_heal and not copies.quorum.overlaps
        """False without a self-heal daemon, since this client would not learn that a replica is current again."""
        self._debts: dict[Debt, int] = {}
        """The sequence number of the last missed change, for each `Debt`."""
        self._count = 0
        self.told: Mapping[int, str] = {}
        """By replica, the message explaining why other clients do not use it alone (see `ToldBehind`)."""
        self.is_watched = False
        """Whether the replicas are being polled to detect a heal by another client."""

    def missed(self, away: Collection[int], have_it: frozenset[int]) -> None:
        """Record a change that the replicas `away` missed and the replicas `have_it` applied."""
        if self._remembers:
            self._count += 1
            known = len(self._debts)
            self._debts |= {(child, have_it): self._count for child in away}
            if len(self._debts) > known:
                self._changed()

    @property
    def children(self) -> set[int]:
        """The outdated replicas."""
        return {child for child, _ in self._debts}

    def may_serve(self, children: Collection[int]) -> frozenset[int]:
        """Return those of `children` whose missed changes, if any, are available from another of them."""
        return frozenset(children) - {child for child, have_it in self._debts if have_it.isdisjoint(children)}

    def newer_than(self, child: int) -> frozenset[int]:
        """Return the replicas that have the changes that this one missed."""
        return frozenset(each for behind, have_it in self._debts if behind == child for each in have_it)

    def reasons(self, children: Collection[int]) -> Iterator[str]:
        """Yield messages explaining why some of these replicas cannot serve without others."""
        name_of = self._copies.name_of
        for child, have_it in self._debts:
            if child in children and have_it.isdisjoint(children):
                others = " or ".join(map(name_of, sorted(have_it)))
                yield f"{name_of(child)} misses changes that {others} has: bring that back"
        yield from (why for child, why in self.told.items() if child in children)

    def being_healed(self) -> Mapping[Debt, tuple[int, ...]]:
        """Return a snapshot of what a full heal could repair now, to be passed to `healed` afterwards."""
        up = self._copies.up
        return {debt: self._mark(debt) for debt in self._debts if debt[0] in up and not debt[1].isdisjoint(up)}

    def healed(self, before: Mapping[Debt, tuple[int, ...]], report: HealReport) -> None:
        """Drop what a full heal repaired. A replica that disconnected or missed more meanwhile stays outdated."""
        left = [item.blamed for item in (*report.pending, *report.failed) if not item.damaged]
        for debt, mark in before.items():
            name = self._copies.name_of(debt[0])
            if debt in self._debts and self._mark(debt) == mark and all(who and name not in who for who in left):
                del self._debts[debt]
                self._changed()

    def given_up(self, child: int) -> None:
        """Stop waiting for changes held by a replica that the operator has replaced or removed."""
        self._debts = {debt: count for debt, count in self._debts.items() if child not in debt[1]}
        self._changed()

    def _mark(self, debt: Debt) -> tuple[int, ...]:
        """Return a token that changes when a replica involved disconnects or another change is missed."""
        return self._debts[debt], *(self._copies.departures[child] for child in (debt[0], *sorted(debt[1])))
