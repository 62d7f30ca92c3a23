"""After the same failure, volgraph and GlusterFS leave the same changelog counters on disk."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack

import attrs
import pytest

from tests.support.cases import nightly, soak
from tests.support.gluster.changelogs import NOTHING, Changelog, ObjectState, read_changelogs
from tests.support.gluster.differences import (
    ALL,
    DIFFERENCES,
    PAGE,
    VISIBLE_TO_CALLERS,
    Difference,
    differences_of,
    page,
    with_entries_as_data,
    without_incomplete_flag,
)
from tests.support.gluster.gfapi import require_gfapi
from tests.support.gluster.histories import HISTORIES, History
from tests.support.gluster.mirrors import Driver, Mirror, running_mirror
from tests.support.gluster.real_gluster import require_gluster
from tests.support.gluster.sessions import Kind
from tests.support.gluster.volfiles import Option

pytestmark = pytest.mark.usefixtures("on_tmpfs")

PLAYED = [(history, optimistic) for history in HISTORIES for optimistic in history.optimistic]
SOAK_ONLY = {
    ("first_replica_offline", False),
    ("second_replica_offline", True),
    ("brick_and_client_killed_mid_change", True),
    ("two_of_three_refuse", True),
}
"""Variants that show no difference beyond those of the other cases."""
IN_CI = {("alternating_outages", False), ("client_killed_after_writes", False), ("one_refuses", True)}


def in_its_tier(history: History, optimistic: bool) -> object:
    if (history.name, optimistic) in IN_CI:
        return history, optimistic
    tier = soak if (history.name, optimistic) in SOAK_ONLY else nightly
    return tier((history, optimistic))


CASES = [in_its_tier(*case) for case in PLAYED]

type MirrorOf = Callable[[History], Mirror]


def name_of(played: tuple[History, bool]) -> str:
    history, optimistic = played
    shortcut = ", optimistic change log" if optimistic else ""
    return f"{history.name}, {history.copies} {'of ours' if history.faulty else 'real'}{shortcut}"


@pytest.fixture(scope="module")
def mirror_of(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MirrorOf]:
    """Return a function that provides a mirror, shared by histories with the same number and kind of bricks."""
    require_gluster(tmp_path_factory.mktemp("probe"))
    require_gfapi()
    made: dict[tuple[int, bool], Mirror] = {}
    with ExitStack() as running:

        def given(history: History) -> Mirror:
            key = history.copies, history.faulty
            if key not in made:
                directory = tmp_path_factory.mktemp("mirror") / "bricks"
                made[key] = running.enter_context(running_mirror(directory, history.copies, faulty=history.faulty))
            return made[key]

        yield given


@attrs.frozen
class Outcome:
    left: list[Changelog]
    results: list[tuple[tuple[str | int, ...], str]]


def played(kind: Kind, history: History, optimistic: bool, mirror: Mirror) -> Outcome:
    mirror.reset()
    top = f"{history.name}-{kind}-{optimistic}"
    options: dict[str, Option] = {"optimistic-change-log": "on" if optimistic else "off", "self-heal-daemon": "off"}
    play = Driver(kind, mirror, top, options)
    try:
        history.script(play)
        play.finish()
    finally:
        play.stop_client()
    return Outcome(read_changelogs(mirror.directories, top), play.results)


@pytest.mark.parametrize("case", CASES, ids=name_of)
def test_failure_history_leaves_same_counters_as_glusterfs(case: tuple[History, bool], mirror_of: MirrorOf) -> None:
    history, optimistic = case
    mirror = mirror_of(history)
    theirs, ours = (played(kind, history, optimistic, mirror) for kind in ("theirs", "ours"))
    known = differences_of(history, optimistic)

    differing: dict[str, Difference] = {}
    for number, (real, own) in enumerate(zip(theirs.left, ours.left, strict=True)):
        brick = mirror.directories[number].name
        differing |= check_objects(real, own, known, brick)
        check_indices(real, brick)
        check_indices(own, brick)
        check_changed_names(real, own, known)
    check_results(theirs, ours, differing)
    check_all_differ(known, differing)
    found = [each for left in ours.left for each in left.objects.values()]
    print(f"\n{name_of(case)}: {len(found)} objects, {sum(bool(each.counters) for each in found)} of them marked")


def check_objects(
    theirs: Changelog, ours: Changelog, known: Mapping[str, Difference], brick: str
) -> dict[str, Difference]:
    """Assert that objects are equal or differ in a known way, and return the differences."""
    differing = {}
    for path in sorted(theirs.objects.keys() | ours.objects.keys()):
        real = with_entries_as_data(theirs.objects.get(path, NOTHING))
        own = without_incomplete_flag(ours.objects.get(path, NOTHING))
        if real != own:
            difference = known.get(path) or known.get(ALL)
            assert difference is not None, f"{brick}: {path}: GlusterFS left {real}, ours {own}"
            assert difference.holds(real, own), f"{brick}: {path}: not just '{difference.name}': {real}, {own}"
            differing[path] = difference
    return differing


def check_indices(left: Changelog, brick: str) -> None:
    """Assert that the indices list exactly the objects with pending counters and dirty flags."""
    blamed = {path for path, found in left.objects.items() if found.counters.keys() - {"dirty"}}
    dirty = {path for path, found in left.objects.items() if "dirty" in found.counters}
    assert left.indices == {"xattrop": blamed, "dirty": dirty}, brick


def check_changed_names(theirs: Changelog, ours: Changelog, known: Mapping[str, Difference]) -> None:
    """Assert that the entry-change indices agree where both exist.

    volgraph's bricks expose no such index, so their blame must make GlusterFS compare whole directories.
    """
    for path in {path for path, names in theirs.changed_names.items() if names} - known.keys():
        assert not ours.changed_names or ours.changed_names.get(path) == theirs.changed_names[path], path
        blame = [counters for key, counters in ours.objects[path].counters.items() if key != "dirty"]
        assert blame
        assert all(data == entry for data, _, entry in blame)


def check_results(theirs: Outcome, ours: Outcome, differing: Mapping[str, Difference]) -> None:
    places = {path.partition("/")[0] for path, difference in differing.items() if difference in VISIBLE_TO_CALLERS}
    for (step, real), (same_step, own) in zip(theirs.results, ours.results, strict=True):
        assert step == same_step
        assert real == own or step[0] in places, f"{step}: GlusterFS returned {real}, ours {own}"


def check_all_differ(known: Mapping[str, Difference], differing: Mapping[str, Difference]) -> None:
    """Assert that every documented difference really occurs."""
    assert set(known) - {ALL} <= set(differing)
    assert set(known.values()) == set(differing.values())


def test_comparison_detects_wrong_counter_or_index_entry() -> None:
    good = Changelog({"d": ObjectState("directory", {"1": (1, 0, 1)})}, {"xattrop": {"d"}, "dirty": set()}, {})
    for marks in ({"1": (1, 0, 2)}, {"0": (1, 0, 1)}, {}, {"1": (1, 0, 1), "dirty": (0, 0, 1)}):
        bad = attrs.evolve(good, objects={"d": ObjectState("directory", marks)})
        with pytest.raises(AssertionError):
            check_objects(good, bad, {}, "b0")
    for bad in (
        attrs.evolve(good, objects={"d": ObjectState("directory")}),
        attrs.evolve(good, indices={**good.indices, "xattrop": set()}),
        attrs.evolve(good, indices={**good.indices, "dirty": {"d"}}),
    ):
        with pytest.raises(AssertionError):
            check_indices(bad, "b0")


def test_documented_differences_match_tested_histories() -> None:
    assert PAGE.read_text() == page()
    used = {each for history, optimistic in PLAYED for each in differences_of(history, optimistic).values()}
    assert used == set(DIFFERENCES), "each difference must occur in some history"
