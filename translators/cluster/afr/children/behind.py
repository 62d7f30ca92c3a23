"""Copies that miss changes which this program has made.

What a copy missed while it was away is on record on the others alone. If these go, and the older copy comes back, it
cannot know that it is old: the program would read the old text of a file that it has just written, and its next change
would make a conflict.

So the program itself remembers, until the copy is healed, who has what it missed. Without one of these the copy takes
no part. Where any two quorums share a copy, no such memory is needed. Another program may heal the copy, too: see
`healed_by_others`. Until this one knows, `status` says so: see `doing_without`.

A program that starts with one of two local disks also remembers what it finds on record there: see `left_behind`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TypeAlias

from ..copies import Copies
from ..healing.report import HealReport

Debt: TypeAlias = tuple[int, frozenset[int]]
"""A copy that missed changes, and the copies that have all of them."""


class Behind:
    def __init__(self, copies: Copies, ends_with_heal: bool, changed: Callable[[], None]) -> None:
        self._copies = copies
        self._changed = changed
        """Called when `children` may be other ones."""
        self._remembers = ends_with_heal and not copies.quorum.overlaps
        """If this program heals nothing, it would not learn that the copy is up to date again."""
        self._debts: dict[Debt, int] = {}
        """With the number of the last change that was missed."""
        self._count = 0
        self.told: Mapping[int, str] = {}
        """Why other programs do not use a copy alone (see `told_behind`), for people."""
        self.is_watched = False
        """The copies are being asked whether another program has healed one (see `healed_by_others`)."""

    def missed(self, away: Collection[int], have_it: frozenset[int]) -> None:
        """A change was made while these copies were `away`."""
        if self._remembers:
            self._count += 1
            known = len(self._debts)
            self._debts |= {(child, have_it): self._count for child in away}
            if len(self._debts) > known:
                self._changed()

    @property
    def children(self) -> set[int]:
        """The copies that are behind."""
        return {child for child, _ in self._debts}

    def may_serve(self, children: Collection[int]) -> frozenset[int]:
        """Those that miss nothing which none of the others has."""
        return frozenset(children) - {child for child, have_it in self._debts if have_it.isdisjoint(children)}

    def newer_than(self, child: int) -> frozenset[int]:
        """The copies that have what this one misses."""
        return frozenset(each for behind, have_it in self._debts if behind == child for each in have_it)

    def reasons(self, children: Collection[int]) -> Iterator[str]:
        """Why some of these children cannot be used without others, for people."""
        name_of = self._copies.name_of
        for child, have_it in self._debts:
            if child in children and have_it.isdisjoint(children):
                others = " or ".join(map(name_of, sorted(have_it)))
                yield f"{name_of(child)} misses changes that {others} has: bring that back"
        yield from (why for child, why in self.told.items() if child in children)

    def being_healed(self) -> Mapping[Debt, tuple[int, ...]]:
        """For `healed`, before a heal of everything: what it may make good."""
        up = self._copies.up
        return {debt: self._mark(debt) for debt in self._debts if debt[0] in up and not debt[1].isdisjoint(up)}

    def healed(self, before: Mapping[Debt, tuple[int, ...]], report: HealReport) -> None:
        """After that heal. A copy that went away meanwhile, or has missed more, is still behind."""
        left = [item.blamed for item in (*report.pending, *report.failed) if not item.damaged]
        for debt, mark in before.items():
            name = self._copies.name_of(debt[0])
            if debt in self._debts and self._mark(debt) == mark and all(who and name not in who for who in left):
                del self._debts[debt]
                self._changed()

    def given_up(self, child: int) -> None:
        """A person has replaced this copy: what it alone had does not come back."""
        self._debts = {debt: count for debt, count in self._debts.items() if child not in debt[1]}
        self._changed()

    def _mark(self, debt: Debt) -> tuple[int, ...]:
        """Another one if a copy has gone away since, or missed another change."""
        return self._debts[debt], *(self._copies.departures[child] for child in (debt[0], *sorted(debt[1])))
