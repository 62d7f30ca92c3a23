"""Copies of a file that have missed changes and are back, but are not healed yet. They take part in new changes.

A person may have edited such a copy while it was away. So before its first new change it is compared with the record of
what it held when it missed the first one:

- The copy still holds that. Then the record says from now on that the volume itself writes this copy, so no later
  difference counts as the work of a person.
- The copy holds what a good copy holds now: the same. It was healed while the copy that has the record was away.
- The copy holds something else. Then a person has edited it. It takes no part until a heal has kept these bytes.

As in every phase, a child that cannot be reached takes no further part, as it has dropped its locks; nor does one that
refuses the new record. If no other child is left, the returned copies take no part either.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from volgraph.graph import ROOT_LOC, Answers, Call, Fd, Gfid, Loc, Outcome, Translator
from volgraph.graph.missed import MISSED_KEY, Missed, Stood, copy_tag, ours, page_of, unpack

from ..changelog import ZEROS, Record
from ..replica_set import ReplicaSet
from .phases import Outcomes, Phase, Phases


class Announced(Protocol):
    """The part of a `Transaction` that is used here, after its pre-op."""

    afr: ReplicaSet
    call: Call
    marked: Sequence[Loc | Fd]
    live: set[int]
    missed: dict[Gfid, list[Missed]]
    failures: list[Outcome[Any]]

    def phase(
        self, name: str, children: Collection[int], wind: Callable[[Answers[Any], Sequence[Translator]], None]
    ) -> Phase: ...
    def xattrop(
        self, to: Answers[Any], children: Sequence[Translator], target: Loc | Fd, values: dict[str, bytes]
    ) -> None: ...


def look_at_returned(transaction: Announced, behind: Collection[int], records: Mapping[int, Record]) -> Phases[None]:
    """Compare the copies `behind`, which lack bytes or attributes, with what the other copies have on record of them.
    Those that a person has edited take no further part. `records`: the marks of those that are not complete. They
    tell if a heal has made a copy after the others have recorded its state."""
    target = transaction.marked[0]
    tags = {child: copy_tag(transaction.afr.copies.keys.pending[child]) for child in behind}
    asking = transaction.call.with_xdata({MISSED_KEY: page_of(target.gfid)})

    def ask(to: Answers[Any], nodes: Sequence[Translator]) -> None:
        for node in nodes:
            if transaction.afr.copies.index[node] not in tags:
                to.wind([node], Translator.getxattr, asking, ROOT_LOC, MISSED_KEY)
            else:
                _ask_for_attributes(transaction, to, [node])

    outcomes = yield transaction.phase("look", transaction.live, ask)
    _leave(transaction, {child: each for child, each in outcomes.items() if each.errno == errno.ENOTCONN}, behind)
    witnesses = {child for child, outcome in outcomes.items() if outcome.ok and child not in tags}
    stood: dict[str, Stood] = {}  # by copy, what it held when it missed its first change
    for witness in sorted(witnesses):
        for entry in unpack(outcomes[witness].reply.values.get(MISSED_KEY)):
            if not entry.name:
                stood[entry.copy] = stood.get(entry.copy, entry.stood).joined(entry.stood)
    holds = transaction.afr.suspects.holds
    # An earlier transaction has compared a copy that is ours.
    compared = [child for child, tag in tags.items() if tag in stood and not stood[tag].is_ours and child in outcomes]
    iatts = {child: outcomes[child].reply.iatt for child in compared if outcomes[child].ok}
    differing = [
        child
        for child, iatt in iatts.items()
        if not (child in records and records[child].is_as_made(iatt))
        and not any(holds(child, iatt, each) for each in stood[tags[child]].each)
    ]
    if differing and len(transaction.afr.copies.keys.pending) > 2:
        now = yield transaction.phase("look", witnesses, partial(_ask_for_attributes, transaction))
        present = [Stood.of(each.reply.iatt) for each in now.values() if each.ok]
        differing = [child for child in differing if not any(each.is_still(iatts[child]) for each in present)]
    transaction.live -= {child for child in compared if child in differing or child not in iatts}
    unchanged = [tags[child] for child in iatts if child not in differing]
    if unchanged:
        recorded = yield from _record_as_ours(transaction, witnesses, unchanged)
        _leave(transaction, {child: each for child, each in recorded.items() if not each.ok}, behind)


def _ask_for_attributes(transaction: Announced, to: Answers[Any], nodes: Sequence[Translator]) -> None:
    if isinstance(target := transaction.marked[0], Fd):
        to.wind(nodes, Translator.fstat, transaction.call, target)
    else:
        to.wind(nodes, Translator.stat, transaction.call, target)


def _leave(transaction: Announced, failed: Outcomes, behind: Collection[int]) -> None:
    """Go on without the children that failed; without the copies `behind`, too, if no other child is left."""
    transaction.failures += failed.values()
    transaction.live -= failed.keys()
    if failed and transaction.live <= frozenset(behind):
        transaction.live.clear()


def _record_as_ours(transaction: Announced, witnesses: Collection[int], tags: Sequence[str]) -> Phases[Outcomes]:
    """Put on record that the volume itself writes these copies from now on."""
    target, afr = transaction.marked[0], transaction.afr
    transaction.missed.setdefault(target.gfid, []).extend(Missed(b"", tag, ours(target.gfid)) for tag in tags)
    values = {key: ZEROS for key in afr.copies.keys.pending if copy_tag(key) in tags}
    return (yield transaction.phase("pre-op", witnesses, partial(transaction.xattrop, target=target, values=values)))
