"""The rules for a directory entry, without bricks. Each case is a small world that answers the judge's queries."""

import stat
from collections.abc import Mapping
from typing import Any

import attrs
import pytest

from volgraph.graph import Gfid, Iatt, Loc
from volgraph.graph.types import Stat
from volgraph.translators.cluster.afr.blame.reconcile import entry as judge
from volgraph.translators.cluster.afr.blame.reconcile.entry import Absent, Directory, DirEntry, HealState, Keep, Split
from volgraph.translators.cluster.afr.mirror.changelog import NONE, Changelog, Journal
from volgraph.translators.cluster.afr.mirror.listing import PARKED_PREFIX
from volgraph.translators.cluster.afr.mirror.quorum import Copy, Quorum
from volgraph.translators.common.missed_changes import NOTHING, UNKNOWN, PreImage

A, B = 0, 1
BOTH = frozenset((A, B))
NAME = b"name"


def gfid(label: str) -> Gfid:
    return Gfid(label.encode().ljust(16, b"."))


def file(label: str, size: int = 1) -> Iatt:
    return Iatt(gfid(label), Stat(stat.S_IFREG, st_size=size))


def directory(label: str, ctime: int = 0) -> Iatt:
    return Iatt(gfid(label), Stat(stat.S_IFDIR, st_ctime_ns=ctime))


PARENT, OTHER_PARENT = gfid("parent"), gfid("other parent")
X, Y, X_EDITED, D, E = file("x"), file("y"), file("x", size=2), directory("d"), directory("e")
was = PreImage.of


@attrs.define
class World:
    """Two replicas. By default `A` is the only source, and has missed nothing."""

    objects: Mapping[int, Iatt]
    missed: Mapping[int, PreImage] = {}
    """The journal entries of the name."""
    elsewhere: Mapping[int, Iatt] = {}
    """An object that a replica has in another directory."""
    inside: Mapping[bytes, Iatt] = {}
    """The entries of `D` on replica `B`."""
    journals: Mapping[Gfid, Journal] = {}
    """The journals of other directories."""
    written: tuple[Iatt, ...] = ()
    """The objects that the volume changed on `B` while `A` was offline."""
    facts: Mapping[type, Any] = {}
    """Fixed answers, by type of query."""
    state: Mapping[str, Any] = {}
    """Fields of the `Directory`."""
    name: bytes = NAME
    queries: list[Any] = attrs.field(factory=list)

    def entry(self) -> DirEntry:
        state = {"sources": frozenset((A,)), "quorum": Quorum(2, 1), "journaled": BOTH, **self.state}
        return DirEntry(Directory(PARENT, BOTH, **state), self.name, self.objects, self.missed)

    def find(self, child: int, wanted: Gfid) -> Iatt | None:
        stored = [self.objects.get(child), self.elsewhere.get(child), *(self.inside.values() if child == B else ())]
        return next((iatt for iatt in stored if iatt and iatt.gfid == wanted), None)

    def answer(self, query: judge.Query[Any]) -> Any:
        self.queries.append(query)
        journals = {PARENT: {self.name: dict(self.missed)}, **self.journals}
        written = {iatt.gfid for iatt in self.written}
        match query:
            case _ if type(query) in self.facts:
                return self.facts[type(query)]
            case judge.Find(child, wanted):
                return self.find(child, wanted)
            case judge.FindAt(child, _, name):
                return self.objects[child].gfid if name == self.name and child in self.objects else None
            case judge.Probe(child, wanted):
                blames_a = (1, 0, 1) if child == B and wanted in written else NONE
                return Copy(self.find(child, wanted), Changelog([blames_a, NONE]))
            case judge.MoveCounters(wanted):
                return {each: Copy(iatt, Changelog([NONE, NONE])) for each in BOTH if (iatt := self.find(each, wanted))}
            case judge.ListEntries(child, wanted):
                return list(self.inside.items()) if (child, wanted) == (B, D.gfid) else []
            case judge.HealIndex(child):
                return written if child == B else set()
            case judge.Locate():
                return Loc(parent=OTHER_PARENT, name=NAME)
            case judge.ReadJournal(parent):
                return judge.JournalIndex(journals.get(parent, {}))
            case judge.JournalAt(parent, name):
                return journals.get(parent, {}).get(name, {})
            case judge.Matches(_, iatt, pre_image):
                return pre_image.is_still(iatt)
            case judge.KeepsJournal():
                return True
        return False

    def run(self, rules: judge.Judging[Any]) -> Any:
        answer = None
        try:
            while True:
                answer = self.answer(rules.send(answer))
        except StopIteration as stop:
            return stop.value


def summary(plan: judge.EntryPlan) -> str:
    """Describe a plan as the winner's label, `absent` or `split`, followed by the fate of each loser."""
    if isinstance(plan, Split):
        return f"split {plan.rule.name}"
    losers = [f"{'AB'[child]} {each.action.name} {each.rule.name}" for child, each in sorted(plan.losers.items())]
    return ", ".join(["absent" if isinstance(plan, Absent) else plan.iatt.gfid.rstrip(b".").decode(), *losers])


APART = {"sources": BOTH}
IN_DOUBT = {"sources": BOTH, "in_doubt": True, "dirty": BOTH}
INTERRUPTED = {"has_servers": True, "dirty": frozenset((B,))}
POWER_LOSS = {"silent": frozenset((B,)), "suspects": frozenset((B,))}
EMPTIED = {D.gfid: {b"x": {B: was(X)}}}
"""The journal of `D` after the volume has removed `X` from it."""


def choosing(child: int, discard: bool = False) -> dict[str, Any]:
    return {**APART, "heal": HealState(choose=lambda name, versions: versions[child], discard=discard)}


CASES = {
    "the same on both": (World({A: X, B: X}), "x"),
    "created": (World({A: X}, {B: NOTHING}), "x"),
    "only on the blamed replica": (World({B: X}), "x"),
    "only on a replica that is blamed without a journal": (World({B: X}, state={"journaled": frozenset()}), "x"),
    "parked": (World({B: X}, name=PARKED_PREFIX + b"x"), "absent, B REMOVE PARKED"),
    # removals
    "removed": (World({B: X}, {B: was(X)}), "absent, B REMOVE REMOVED"),
    "removed by a GlusterFS client": (World({B: X}, {B: UNKNOWN}), "absent, B REMOVE REMOVED"),
    "removed, but edited out of band": (World({B: X_EDITED}, {B: was(X)}), "x"),
    "removed, but written with the same size and time": (World({B: X}, {B: was(X)}, written=(X,)), "x"),
    "removed, and another put there": (World({B: Y}, {B: was(X)}), "y"),
    "removed, and found without a gfid": (
        World({B: X}, {B: UNKNOWN}, state={"heal": HealState({(NAME, B)})}),
        "x",
    ),
    "removed under another name": (
        World({B: X}, {B: NOTHING}, journals={PARENT: {b"old": {B: was(X)}}}),
        "absent, B REMOVE REMOVED",
    ),
    "directory removed": (World({B: D}, {B: was(D)}, inside={b"x": X}, journals=EMPTIED), "absent, B REMOVE REMOVED"),
    "directory removed, with an edited file": (
        World({B: D}, {B: was(D)}, inside={b"x": X_EDITED}, journals=EMPTIED),
        "d",
    ),
    "directory removed, with a new file": (World({B: D}, {B: was(D)}, inside={b"y": Y}, journals=EMPTIED), "d"),
    "directory removed after its file was moved out": (
        World({B: D}, {B: was(D)}, elsewhere={A: X}, inside={b"x": X_EDITED}),
        "absent, B REMOVE REMOVED",
    ),
    # replacements
    "replaced": (World({A: Y, B: X}, {B: was(X)}), "y, B REMOVE REMOVED"),
    "replaced, but edited out of band": (World({A: Y, B: X_EDITED}, {B: was(X)}), "y, B SAVE CHANGED_SINCE"),
    "replaced, but written": (World({A: Y, B: X_EDITED}, {B: was(X)}, written=(X,)), "split COMPETING"),
    "replaced, but written, below a unify": (
        World({A: Y, B: X_EDITED}, {B: was(X)}, written=(X,), state={"below_unify": True}),
        "y, B SAVE CHANGED_SINCE",
    ),
    "directory replaced, but written in": (
        World({A: E, B: D}, {B: was(D)}, inside={b"x": X_EDITED}, written=(X,)),
        "split COMPETING",
    ),
    "directory replaced, but added to out of band": (
        World({A: E, B: D}, {B: was(D)}, inside={b"y": Y}),
        "e, B SAVE SEPARATE_DIRECTORIES",
    ),
    "directory replaced on both": (
        World({A: E, B: D}, dict.fromkeys(BOTH, was(directory("old"))), state=APART),
        "split COMPETING",
    ),
    # moves
    "moved, and written at the old name": (World({B: X_EDITED}, {B: was(X)}, {A: X}), "absent, B REMOVE MOVED"),
    "moved without a journal": (World({B: X}, {}, {A: X}, state={"journaled": frozenset()}), "absent, B REMOVE MOVED"),
    "moved here, and written at the old name on the other": (
        World({B: X}, dict.fromkeys(BOTH, NOTHING), {A: X_EDITED}, facts={judge.Matches: True}, state=APART),
        "x",
    ),
    "file renamed out of band": (World({B: X}, elsewhere={A: X}), "x"),
    "directory moved here": (World({A: D}, {B: NOTHING}, {B: directory("d", ctime=9)}), "d"),
    "directory moved on both, here later": (
        World({A: directory("d", ctime=9)}, {B: NOTHING}, {B: D}, journals={OTHER_PARENT: {NAME: {A: NOTHING}}}),
        "d",
    ),
    "directory moved on both, there later": (
        World({A: D}, {B: NOTHING}, {B: directory("d", ctime=9)}, journals={OTHER_PARENT: {NAME: {A: NOTHING}}}),
        "absent, A RELOCATE MISPLACED",
    ),
    "directory moved here out of band, and there by the volume": (
        World({B: directory("d", ctime=9)}, {}, {A: D}, journals={OTHER_PARENT: {NAME: {B: NOTHING}}}),
        "absent, B RELOCATE MISPLACED",
    ),
    "the leader keeps a moved directory": (
        World({B: D}, {B: was(D)}, {A: D}, state={"heal": HealState(leaders={D.gfid: B})}),
        "d",
    ),
    "the others follow the leader": (
        World({A: D}, {B: NOTHING}, {B: D}, state={"heal": HealState(leaders={D.gfid: B})}),
        "absent, A RELOCATE MISPLACED",
    ),
    # two new objects
    "two new directories": (World({A: E, B: D}), "e, B MERGE NEW_DIRECTORIES"),
    "a new directory and a moved one": (World({A: E, B: D}, {B: NOTHING}, {B: E}), "e, B SAVE SEPARATE_DIRECTORIES"),
    "two equal files": (World({A: X, B: Y}, facts={judge.IsPrefix: True}), "x, B REMOVE IDENTICAL_FILES"),
    "two different files": (World({A: X, B: Y}), "split DIFFERENT_OBJECTS"),
    "a file and a directory": (World({A: X, B: D}, state=APART), "split DIFFERENT_OBJECTS"),
    "the policy chooses": (World({A: X, B: Y}, state=choosing(B)), "y, A SAVE DIFFERENT_OBJECTS"),
    "the policy discards": (World({A: X, B: Y}, state=choosing(B, discard=True)), "y, A REMOVE DIFFERENT_OBJECTS"),
    # unknown outcomes
    "created in doubt": (World({B: X}, state=IN_DOUBT), "x"),
    "moved here in doubt": (World({B: X}, elsewhere={A: X}, state=IN_DOUBT), "absent, B REMOVE IN_DOUBT"),
    "two files in doubt": (World({A: X, B: Y}, state=IN_DOUBT), "x, B SAVE IN_DOUBT"),
    "replaced by a rename in doubt": (World({A: X, B: Y}, elsewhere={B: X}, state=IN_DOUBT), "x, B REMOVE IN_DOUBT"),
    "replaced by a rename in doubt, and written later": (
        World({A: X, B: Y}, elsewhere={B: X}, facts={judge.WrittenLater: True}, state=IN_DOUBT),
        "x, B SAVE IN_DOUBT",
    ),
    "replaced while a server was interrupted": (
        World({B: Y}, {B: was(X)}, state=INTERRUPTED),
        "absent, B SAVE PRESUMED_REMOVED",
    ),
    "listed only by a GlusterFS brick": (
        World(
            {B: X},
            {B: NOTHING},
            journals={PARENT: {NAME: {B: NOTHING}, b"other": {A: NOTHING}}},
            facts={judge.KeepsJournal: False},
            state={**APART, "has_servers": True},
        ),
        "absent, B SAVE PRESUMED_REMOVED",
    ),
    "back after a power loss": (World({B: X}, state=POWER_LOSS), "absent, B REMOVE REMOVED"),
    "edited after a power loss": (World({B: X_EDITED}, {B: was(X)}, state=POWER_LOSS), "x"),
    "an old file on a resyncing replica": (
        World({A: X, B: Y}, state={"resyncing": frozenset((B,))}),
        "x, B SAVE CHANGED_SINCE",
    ),
}


@pytest.mark.parametrize(("world", "expected"), CASES.values(), ids=CASES)
def test_entry_heal_plan_picks_expected_winner_and_loser_actions(world: World, expected: str) -> None:
    assert summary(world.run(judge.plan_entry(world.entry()))) == expected


@pytest.mark.parametrize("world", [world for world, _ in CASES.values()], ids=CASES)
def test_readers_entry_selection_agrees_with_heal_plan(world: World) -> None:
    selected = {iatt.gfid for iatt in world.run(judge.select_versions(world.entry())).versions.values()}
    plan = world.run(judge.plan_entry(world.entry()))

    if isinstance(plan, Keep):
        assert plan.iatt.gfid in selected
    else:
        assert len(selected) == (0 if isinstance(plan, Absent) else 2)


def test_case_table_covers_every_entry_rule() -> None:
    assert {rule.name for rule in judge.Rule} <= {word for _, expected in CASES.values() for word in expected.split()}


@pytest.mark.parametrize(
    "world",
    [World({A: X}, {B: NOTHING}), World({B: X}, {B: was(X)}), World({A: E, B: D}, {B: was(D)}, inside={b"x": X})],
    ids=["created", "removed", "directory replaced"],
)
def test_common_lookups_read_no_listing_or_whole_journal(world: World) -> None:
    world.state = {"journaled": frozenset((B,))}
    world.run(judge.select_versions(world.entry()))

    assert not [query for query in world.queries if isinstance(query, (judge.ListEntries, judge.ReadJournal))]
