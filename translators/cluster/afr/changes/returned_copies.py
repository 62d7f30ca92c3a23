"""Writes to stale copies on replicas that are back online but not yet healed.

Such a copy takes new writes, but it may have been edited out of band while the replica was offline. Before its first
new write it is therefore compared with its journaled pre-image:

- If it matches, the journal is updated to say that the volume writes this copy, so later differences are not mistaken
  for an edit.
- If it matches a good copy's current state, the same applies. It was healed while the replica with the journal was
  offline.
- Otherwise it was edited out of band, and is excluded until a heal has saved its contents.

As in every phase, an unreachable child is dropped because it has lost its locks, and so is one that refuses the journal
update. If only stale copies then remain, they are dropped too.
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
    """The interface of `Transaction`, after its pre-op, that this check uses."""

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
    """Compare the stale copies `behind` with their pre-images, and drop those that were edited out of band.

    `records` holds the changelogs of the partial copies, which show whether a heal created a copy after its pre-image
    was journaled.
    """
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
    stood: dict[str, Stood] = {}  # by replica tag, its state when it first missed a change
    for witness in sorted(witnesses):
        for entry in unpack(outcomes[witness].reply.values.get(MISSED_KEY)):
            if not entry.name:
                stood[entry.copy] = stood.get(entry.copy, entry.stood).joined(entry.stood)
    holds = transaction.afr.suspects.holds
    # A copy journaled as written by the volume was compared in an earlier transaction.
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
    """Drop the children that failed, and also the stale copies `behind` if no other child remains."""
    transaction.failures += failed.values()
    transaction.live -= failed.keys()
    if failed and transaction.live <= frozenset(behind):
        transaction.live.clear()


def _record_as_ours(transaction: Announced, witnesses: Collection[int], tags: Sequence[str]) -> Phases[Outcomes]:
    """Journal that the volume itself writes these copies from now on."""
    target, afr = transaction.marked[0], transaction.afr
    transaction.missed.setdefault(target.gfid, []).extend(Missed(b"", tag, ours(target.gfid)) for tag in tags)
    values = {key: ZEROS for key in afr.copies.keys.pending if copy_tag(key) in tags}
    return (yield transaction.phase("pre-op", witnesses, partial(transaction.xattrop, target=target, values=values)))
