"""The I/O side of the entry judge: it gathers the facts that the rules in `entry` start from, and answers queries."""

import errno
import math
from collections.abc import Collection, Mapping
from typing import Any

from attrs import define, field

from volgraph.graph import ROOT_GFID, Call, Gfid, Loc, Translator, fail
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.xdata import MOVED_BY_FSCK, MOVED_OUT_OF_BAND_KEY
from volgraph.translators.cluster.afr.mirror.changelog import NO_REPLICAS, Kind
from volgraph.translators.cluster.afr.mirror.listing import list_all
from volgraph.translators.cluster.afr.mirror.query import DEFINITE
from volgraph.translators.cluster.afr.mirror.quorum import Copy
from volgraph.translators.cluster.afr.mirror.replicas import Inspection
from volgraph.translators.cluster.afr.mirror.scan import MISSED, find_on, gfid_at, index_of, path_on, probe

from ..inspection import inspect, lookup_move_counters, placing_copies
from ..journal import holds_pre_image, keeps_journal, merged_journal, pre_images_at, was_removed
from ..rules import direction, with_entry_pre_op, witnessed
from ..state import BlameMirror
from . import entry as judge
from .entry import Directory, DirEntry, JournalIndex, Judging, Objects, Query

log = get_logger("afr")


QUERIES_PER_YIELD = 64
"""The rules for one directory entry may examine the whole tree below it."""


def directory_state(afr: BlameMirror, gfid: Gfid, copies: Mapping[int, Copy], members: Collection[int]) -> Directory:
    """Describe a directory for the judge, given its copies. The caller fills in `journaled`.

    A resyncing replica is a source only as a last resort: it may have come with old entries for which it is not blamed.
    """
    members, resyncing = frozenset(members), frozenset(afr.replicas.resyncing)
    blame = direction(afr.suspects.as_if_blamed(copies, Kind.ENTRY), Kind.ENTRY, afr.replicas.quorum.majority)
    unblamed = blame.sources & members
    sources = members if blame.split else unblamed - resyncing or unblamed
    unknown_outcomes = witnessed(copies, Kind.ENTRY)
    suspects = members & afr.suspects.children
    has_suspect_blame = blame.split and afr.replicas.quorum.rules_out_divergence and NO_REPLICAS < suspects < members
    may_guess = not afr.mode.strict_reads and not has_suspect_blame
    return Directory(
        gfid,
        members,
        sources,
        afr.replicas.quorum,
        in_doubt=not blame.split and any(unknown_outcomes[child] for child in sources),
        must_not_merge=blame.split and len(members) < len(afr.children) and not may_guess,
        has_suspect_blame=has_suspect_blame,
        dirty=with_entry_pre_op(copies),
        lacking=members - copies.keys(),
        resyncing=resyncing,
        suspects=frozenset(afr.suspects.children) - sources,
        silent=afr.suspects.silent(copies) - sources,
        has_servers=bool(afr.servers),
        below_unify=afr.below_a_unify,
    )


class OverBudget(Exception):
    """The rules need more queries than the caller can wait for."""


@define(eq=False)
class Prober:
    """Runs the rules for the entries of one directory, and answers their queries from the replicas.

    It answers all that a reader asks. The healer's subclass adds the queries of `plan_entry`.
    """

    afr: BlameMirror
    call: Call
    directory: Directory
    budget: float = math.inf
    """The number of queries that may still be answered."""
    journal: JournalIndex | None = None
    """The directory's journal, once it has been read."""
    _answers: dict[Query[Any], Any] = field(init=False, factory=dict)

    async def run[T](self, rules: Judging[T]) -> T:
        """Run rules to their result. Answers are cached only meanwhile, since a heal changes the replicas."""
        answer = None
        try:
            while True:
                query = rules.send(answer)
                if query not in self._answers:
                    if self.budget <= 0:
                        raise OverBudget
                    self.budget -= 1
                    self._answers[query] = await self.answer(query)
                    if len(self._answers) % QUERIES_PER_YIELD == 0:
                        await checkpoint()
                answer = self._answers[query]
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            self._answers.clear()

    async def answer(self, query: Query[Any]) -> Any:
        afr, call = self.afr, self.call
        match query:
            case judge.Find(child, gfid):
                found = await find_on(self._child(child), call, Loc(gfid))
                return found and found.iatt
            case judge.FindAt(child, parent, name):
                return await gfid_at(self._child(child), call, Loc(parent=parent, name=name))
            case judge.Probe(child, gfid):
                self._child(child)
                return await probe(afr, child, Loc(gfid))
            case judge.MoveCounters(gfid):
                return await self._move_counters(gfid)
            case judge.ListEntries(child, gfid):
                return await list_all(self._child(child), call, gfid)
            case judge.PathOf(child, gfid):
                return await path_on(self._child(child), call, gfid)
            case judge.Locate(child, gfid):
                return await self._locate(child, gfid)
            case judge.MovedAt(child, gfid):
                return await self.moved_at(child, gfid)
            case judge.HealIndex(child):
                return await index_of(self._child(child), call, [MISSED]) or ()
            case judge.KeepsJournal(child):
                return await keeps_journal(self._child(child), call)
            case judge.ReadJournal(self.directory.gfid):
                return await self.own_journal()
            case judge.ReadJournal(gfid):
                return JournalIndex(await merged_journal(afr, call, gfid))
            case judge.JournalAt(parent, name):
                return await pre_images_at(afr, call, parent, name)
            case judge.Matches(child, iatt, pre_image):
                return await holds_pre_image(afr, child, iatt, pre_image)
            case judge.WasRemoved(child, iatt):
                return await was_removed(afr, child, iatt)
        raise TypeError(f"unexpected query: {query!r}")

    async def own_journal(self) -> JournalIndex:
        if self.journal is None:
            self.journal = JournalIndex(await merged_journal(self.afr, self.call, self.directory.gfid))
        return self.journal

    async def moved_at(self, child: int, gfid: Gfid) -> int:
        """Answer `MovedAt`."""
        value = None
        with ignoring(log, *DEFINITE):
            found = await self._child(child).lookup(self.call.with_xdata({MOVED_OUT_OF_BAND_KEY: 1}), Loc(gfid))
            value = (found.xdata or {}).get(MOVED_OUT_OF_BAND_KEY)
        if value == b"%d" % MOVED_BY_FSCK:
            return MOVED_BY_FSCK
        return int(value) if isinstance(value, bytes) and value.isdigit() else 0

    def _child(self, number: int) -> Translator:
        """Return a child. Raises ENOTCONN if it is fenced, since nothing may be sent to it then."""
        if number in self.afr.fencing.fenced:
            raise fail(errno.ENOTCONN, self.afr.replicas.name_of(number))
        return self.afr.children[number]

    async def _move_counters(self, gfid: Gfid) -> Mapping[int, Copy]:
        outcomes = await lookup_move_counters(self.afr, self.call, gfid)
        outcomes.of(sorted(self.directory.members)).definite()
        return placing_copies(self.afr.replicas.keys, outcomes)

    async def _locate(self, child: int, gfid: Gfid) -> Loc | None:
        """Follow the path that the brick reports for a directory, and check that it leads there."""
        place, found = None, ROOT_GFID
        for name in filter(None, (await path_on(self._child(child), self.call, gfid)).split(b"/")):
            place = Loc(parent=found, name=name)
            if (below := await gfid_at(self._child(child), self.call, place)) is None:
                return None
            found = below
        return place if found == gfid else None


# --- readers ----------------------------------------------------------------------------------------------------------


def reader_view(afr: BlameMirror, gfid: Gfid, parent: Inspection, members: Collection[int]) -> Directory:
    """Like `directory_state`, for a reader. It holds no lock, and does not read the whole journal if it can avoid that.

    So every blamed replica counts as `journaled`. All do if one lacks the directory, since its journal outlives it.
    """
    directory = directory_state(afr, gfid, parent.copies, members)
    directory.in_doubt = directory.in_doubt and parent.changing  # not by this client's own eager lock
    directory.journaled = directory.members
    if not directory.lacking:
        records = [copy.record for copy in parent.copies.values()]
        directory.journaled = frozenset(c for c in members if any(each.pending[c][Kind.ENTRY] for each in records))
    return directory


async def read_entry(prober: Prober, name: bytes, objects: Objects) -> DirEntry:
    """Read the journal entries of one name in a `reader_view`."""
    afr, directory = prober.afr, prober.directory
    missed = await pre_images_at(afr, prober.call, directory.gfid, name, afr.replicas.last_stale(directory.gfid))
    entry = DirEntry(directory, name, objects, missed)
    directory.journaled = directory.journaled.union(entry.missed)
    if not entry.is_undisputed and objects.keys() - directory.sources - entry.missed.keys():
        directory.journaled = (await prober.own_journal()).replicas  # has it missed other names, or is nothing known?
    return entry


async def has_competing_versions(afr: BlameMirror, parent: Gfid, name: bytes, objects: Objects) -> bool:
    """Return whether `competing_versions` finds any among the objects at a name."""
    call = afr.replicas.own_call()
    prober = Prober(afr, call, reader_view(afr, parent, await inspect(afr, call, parent), afr.replicas.up))
    return bool(await prober.run(judge.competing_versions(await read_entry(prober, name, objects))))
