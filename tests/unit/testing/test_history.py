"""Each history invariant detects its violation in a constructed history, and passes a valid one."""

import attrs
import pytest

from tests.support.kit.events import MIRROR, G, H, completed_event
from volgraph.graph import Gfid
from volgraph.testing.simulation.history import HEALER, BrickState, Event, History, violations
from volgraph.testing.simulation.plan import Do, Fault, Go, Tree, brick, unify
from volgraph.translators.storage.memory import Item

UNIFY = unify("one", brick("a"), brick("b"), namespace=brick("n"))
ROOT = Item("directory", 0o755, 0, 0, b"", {}, Gfid(b"r" * 16))
FILE = Item("file", 0o644, 0, 0, b"text", {}, G)
ENTRY = Item("file", 0o644, 0, 0, b"", {}, G)


def violated(*events: Event, tree: Tree = MIRROR, **fields: object) -> list[str]:
    history = History(1, "asyncio", tree, [], fields.pop("faults", []), list(events), **fields)  # type: ignore[arg-type]
    return [violation.partition(":")[0] for violation in violations(history)]


def test_valid_history_has_no_violations() -> None:
    assert not violated(
        completed_event(Do.CREATE, 0, 1),
        completed_event(Do.WRITE, 2, 3, b"1"),
        completed_event(Do.READ, 4, 5, b"1"),
        completed_event(Do.UNLINK, 6, 7),
        completed_event(Do.LOOKUP, 8, 9, error="ENOENT", gfid=None),
    )


def test_stale_read_is_reported() -> None:
    assert violated(
        completed_event(Do.WRITE, 0, 1, b"1"),
        completed_event(Do.WRITE, 2, 3, b"2"),
        completed_event(Do.READ, 4, 5, b"1"),
    ) == ["no-stale-reads"]


def test_failed_write_may_be_visible_only_if_attempted() -> None:
    read = completed_event(Do.READ, 4, 5, b"1")

    assert not violated(completed_event(Do.WRITE, 0, 1, b"1", error="ENOTCONN"), read)
    assert violated(completed_event(Do.WRITE, 0, 1, b"1", error="ENOTCONN", tried=False), read) == ["no-stale-reads"]


def test_failed_write_may_revert_unless_strict_or_healed() -> None:
    failed, seen = completed_event(Do.WRITE, 0, 1, b"1", error="EIO"), completed_event(Do.READ, 2, 3, b"1")
    unseen = completed_event(Do.READ, 4, 5, None)

    assert not violated(failed, seen, unseen)
    assert violated(attrs.evolve(failed, error=""), seen, unseen) == ["no-stale-reads"]
    assert violated(failed, seen, unseen, tree=attrs.evolve(MIRROR, strict=True)) == ["no-stale-reads"]
    assert violated(failed, attrs.evolve(seen, client=HEALER), unseen) == ["no-stale-reads"]


def test_failed_write_may_be_partial_during_short_write_fault() -> None:
    events = completed_event(Do.WRITE, 2, 3, b"12345678", error="EIO"), completed_event(Do.READ, 6, 7, b"1234\0\0\0\0")
    short = [Fault(1.0, Go.SICK, "a", code=0), Fault(4.0, Go.CURED, "a")]

    assert not violated(*events, faults=short)
    assert violated(*events) == ["no-stale-reads"]
    assert violated(*events, faults=[attrs.evolve(short[0], code=5), short[1]]) == ["no-stale-reads"]
    assert violated(*events, faults=[attrs.evolve(short[0], when=3.5), short[1]]) == ["no-stale-reads"]
    assert violated(attrs.evolve(events[0], error=""), events[1], faults=short) == ["no-stale-reads"]
    for value in (b"5678\0\0\0\0", b"1234abcd"):
        assert violated(events[0], attrs.evolve(events[1], value=value), faults=short) == ["no-stale-reads"]
    before = completed_event(Do.WRITE, 0, 1, b"abcdabcd")
    assert not violated(before, events[0], attrs.evolve(events[1], value=b"1234abcd"), faults=short)


def test_blocks_and_files_are_checked_independently() -> None:
    write = completed_event(Do.WRITE, 0, 1, b"1")

    assert not violated(
        write, completed_event(Do.READ, 2, 3, None, block=1), completed_event(Do.READ, 2, 3, None, gfid=H)
    )
    assert violated(write, completed_event(Do.READ, 2, 3, None)) == ["no-stale-reads"]


def test_missing_created_entry_is_reported() -> None:
    absent = completed_event(Do.LOOKUP, 2, 3, error="ENOENT", gfid=None)

    assert violated(completed_event(Do.CREATE, 0, 1), absent) == ["no-stale-reads"]
    assert not violated(completed_event(Do.CREATE, 0, 1), completed_event(Do.UNLINK, 1.5, 4, error="ENOTCONN"), absent)
    assert not violated(completed_event(Do.CREATE, 0, 2.5), absent)
    assert not violated(completed_event(Do.CREATE, 0, 1, error="EEXIST"), absent)


@pytest.mark.parametrize("removal", [completed_event(Do.UNLINK, 2, 3), completed_event(Do.RENAME, 2, 3, target=b"y")])
def test_resurrected_entry_is_reported(removal: Event) -> None:
    create, seen = completed_event(Do.CREATE, 0, 1), completed_event(Do.LOOKUP, 4, 5)

    assert violated(create, removal, seen) == ["no-resurrection"]
    assert not violated(create, removal, completed_event(Do.LOOKUP, 2.5, 5))
    other = completed_event(Do.LOOKUP, 4, 5, gfid=H)
    assert violated(create, removal, other) == ["no-resurrection"]
    assert not violated(create, removal, completed_event(Do.CREATE, 3, 4, gfid=H), other)


def test_entry_renamed_back_is_not_a_resurrection() -> None:
    moved, back = (
        completed_event(Do.RENAME, 2, 3, target=b"y"),
        completed_event(Do.RENAME, 4, 5, name=b"y", target=b"x"),
    )

    assert not violated(completed_event(Do.CREATE, 0, 1), moved, back, completed_event(Do.LOOKUP, 6, 7))


def test_slow_or_unfinished_operation_is_reported() -> None:
    assert violated(completed_event(Do.LOOKUP, 0, 301)) == ["bounded-time"]
    assert violated(Event("c", Do.LOOKUP, b"x", 0.0)) == ["bounded-time"]


def test_leaked_lock_is_reported() -> None:
    assert violated(left={"a": BrickState(locks=1), "b": BrickState()}) == ["sound-locks"]


def test_leaked_fd_is_reported() -> None:
    assert violated(left={"a": BrickState(open_fds=1), "b": BrickState()}) == ["no-leaked-fds"]


def test_brick_that_blames_itself_is_reported() -> None:
    assert not violated(left={"a": BrickState(marks={G: {"trusted.afr.b": (1, 0, 0)}}), "b": BrickState()})
    assert violated(left={"a": BrickState(marks={G: {"trusted.afr.a": (1, 0, 0)}}), "b": BrickState()}) == [
        "sound-blame"
    ]


def test_difference_missing_from_changelog_or_index_is_reported() -> None:
    here, there = {"/": ROOT, "/x": FILE}, {"/": ROOT, "/x": ENTRY}
    blame = {G: {"trusted.afr.b": (1, 0, 0)}}

    assert violated(left={"a": BrickState(image=here), "b": BrickState(image=there)}) == ["differences-recorded"]
    assert not violated(left={"a": BrickState(image=here, marks=blame), "b": BrickState(image=there)})
    unlisted = BrickState(image=here, marks=blame, unlisted=frozenset([G]))
    assert violated(left={"a": unlisted, "b": BrickState(image=there)}) == ["differences-recorded"]
    lost = [Fault(1.0, Go.KILL, "b", keep="synced")]
    assert not violated(left={"a": BrickState(image=here), "b": BrickState(image=there)}, faults=lost)


def test_differences_and_pending_counters_after_heal_are_reported() -> None:
    same = {"a": {"/": ROOT, "/x": FILE}, "b": {"/": ROOT, "/x": FILE}}

    assert not violated(images=same)
    assert violated(images={**same, "b": {"/": ROOT}}) == ["heal-converges"]
    assert violated(images=same, marks={"a": {G: {"trusted.afr.b": (1, 0, 0)}}}) == ["heal-converges"]
    assert violated(images=same, heal_left="a is down") == ["heal-converges"]


def test_split_brain_is_excused_only_by_power_loss() -> None:
    images = {"a": {"/": ROOT, "/x": FILE}, "b": {"/": ROOT, "/x": FILE._replace(content=b"TEXT")}}
    marks = {"a": {G: {"trusted.afr.b": (1, 0, 0)}}, "b": {G: {"trusted.afr.a": (1, 0, 0)}}}
    split = {"mirror": frozenset([G])}
    faults = [Fault(1.0, Go.SICK, "a"), Fault(2.0, Go.KILL, "b", keep="synced")]

    assert not violated(images=images, marks=marks, split=split, faults=faults)
    assert set(violated(images=images, marks=marks, split=split)) == {"heal-converges"}
    assert set(violated(images=images, marks=marks, split=split, faults=faults[:1])) == {"heal-converges"}
    assert set(violated(images=images, marks=marks, faults=faults)) == {"heal-converges"}
    assert violated(images=images, marks=marks, split=split, faults=faults, heal_left="b is down") == ["heal-converges"]


def test_excused_split_brain_does_not_excuse_other_objects() -> None:
    other = FILE._replace(gfid=H)
    images = {"a": {"/": ROOT, "/x": FILE, "/y": other}, "b": {"/": ROOT, "/x": ENTRY}}
    faults = [Fault(1.0, Go.SICK, "a"), Fault(2.0, Go.KILL, "b", keep="synced")]

    assert violated(images=images, split={"mirror": frozenset([G])}, faults=faults) == ["heal-converges"]
    assert not violated(images=images, split={"mirror": frozenset([G, ROOT.gfid])}, faults=faults)
    marks = {"a": {H: {"trusted.afr.b": (1, 0, 0)}}}
    assert set(violated(marks=marks, split={"mirror": frozenset([G])}, faults=faults)) == {"heal-converges"}


def test_unify_file_needs_one_data_brick_and_namespace_entry() -> None:
    right = {"a": {"/": ROOT, "/x": FILE}, "b": {"/": ROOT}, "n": {"/": ROOT, "/x": ENTRY}}

    assert not violated(tree=UNIFY, images=right)
    assert violated(tree=UNIFY, images={**right, "b": {"/": ROOT, "/x": FILE}}) == ["unify-placement"]
    assert violated(tree=UNIFY, images={**right, "a": {"/": ROOT}}) == ["unify-placement"]
    assert violated(tree=UNIFY, images={**right, "n": {"/": ROOT}}) == ["unify-placement"]
    assert violated(tree=UNIFY, images={**right, "n": {"/": ROOT, "/x": FILE._replace(gfid=H)}}) == ["unify-placement"]
    assert violated(tree=UNIFY, images={**right, "b": {}}) == ["unify-placement"]


def test_unify_misplacement_is_excused_by_lost_unsynced_rename() -> None:
    images = {"a": {"/": ROOT, "/x": FILE}, "b": {"/": ROOT}, "n": {"/": ROOT, "/y": ENTRY}}
    moved, lost = completed_event(Do.RENAME, 2, 3, target=b"y"), [Fault(9.0, Go.KILL, "a", keep="synced")]

    assert not violated(moved, tree=UNIFY, images=images, faults=lost)
    assert set(violated(moved, tree=UNIFY, images=images)) == {"unify-placement"}
    assert set(violated(moved, completed_event(Do.SYNC, 4, 5), tree=UNIFY, images=images, faults=lost)) == {
        "unify-placement"
    }
    assert set(violated(attrs.evolve(moved, target=b"z"), tree=UNIFY, images=images, faults=lost)) == {
        "unify-placement"
    }
    assert set(violated(attrs.evolve(moved, tried=False), tree=UNIFY, images=images, faults=lost)) == {
        "unify-placement"
    }
