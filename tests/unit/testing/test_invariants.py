"""The invariants of a fault sweep report real violations, and nothing else."""

import errno

from volgraph.graph import ROOT_GFID, Gfid
from volgraph.testing.sweeps.injection import Moment, Phase
from volgraph.testing.sweeps.invariants import Image, Majority, Marks, Trial, any_child, broken_by
from volgraph.translators.storage.memory import Item

IO_ERROR = OSError(errno.EIO, "sick")
HERE, THERE, MOVED, FILE = (Gfid(bytes([number]) * 16) for number in range(2, 6))
BLAME = {"trusted.afr.b": (1, 0, 1)}


def directory(gfid: Gfid) -> Item:
    return Item("directory", 0o755, 0, 0, b"", {}, gfid)


def file(content: bytes) -> Item:
    return Item("file", 0o644, 0, 0, content, {}, FILE)


def tree(where: str, content: bytes = b"") -> Image:
    """Return an image with a directory at `where` that holds one file."""
    return {
        "/": directory(ROOT_GFID),
        "/here": directory(HERE),
        "/there": directory(THERE),
        where: directory(MOVED),
        f"{where}/file": file(content),
    }


def another_name(where: str, item: Item) -> Image:
    return {**tree("/here/d"), where: item}


def unmarked(images: list[Image], *marked: Gfid) -> list[str]:
    marks: list[Marks] = [dict.fromkeys(marked, BLAME), {}]
    trial = Trial(["a", "b"], any_child, None, None, images=images, marks=marks)
    return [message for _, message in broken_by(trial, ["differences-recorded"])]


def test_equal_replicas_need_no_pending_counter() -> None:
    assert unmarked([tree("/here/d"), tree("/here/d")]) == []


def test_moved_directory_needs_counters_on_both_parents() -> None:
    images = [tree("/there/d"), tree("/here/d")]

    assert unmarked(images, HERE, THERE) == []
    assert len(unmarked(images, HERE)) == 1
    assert len(unmarked(images, MOVED, FILE)) == 2


def test_differing_contents_need_counter_on_file_despite_move() -> None:
    images = [tree("/there/d", b"new"), tree("/here/d", b"old")]

    assert unmarked(images, HERE, THERE, FILE) == []
    assert len(unmarked(images, HERE, THERE)) == 1


def test_missing_entry_needs_counter_on_parent() -> None:
    images: list[Image] = [{"/": directory(ROOT_GFID), "/f": file(b"")}, {"/": directory(ROOT_GFID)}]

    assert unmarked(images, ROOT_GFID) == []
    assert len(unmarked(images, FILE)) == 1


def read_by(*values: bytes | OSError, split: bool = False) -> list[str]:
    """Return the invariants that are violated if successive readers get `values` after a failed change."""
    blames = [{FILE: {"trusted.afr.b": DATA}}, {FILE: {"trusted.afr.a": DATA if split else ATTRIBUTES}}]
    trial = Trial(["a", "b"], any_child, b"old", b"new", error=IO_ERROR, marks=blames)
    trial.readings = [(f"reader {number}", value) for number, value in enumerate(values)]
    return [name for name, _ in broken_by(trial, ["no-stale-reads", "monotonic-reads", "split-brain-not-read"])]


def test_old_value_after_new_violates_monotonic_reads() -> None:
    assert read_by(b"old", b"new", IO_ERROR, b"new") == []
    assert read_by(b"old", b"old") == []
    assert read_by(b"new", IO_ERROR, b"old") == ["monotonic-reads"]


def test_successful_read_in_split_brain_is_violation() -> None:
    assert read_by(IO_ERROR, IO_ERROR, split=True) == []
    assert read_by(IO_ERROR, b"new", split=True) == ["split-brain-not-read"]


def placed(*images: Image) -> list[str]:
    trial = Trial(["a", "b"], any_child, None, None, images=images)
    return [message for _, message in broken_by(trial, ["unique-gfids"])]


def test_duplicate_gfid_is_allowed_only_for_hard_links() -> None:
    assert placed(tree("/here/d"), tree("/there/d")) == []
    assert placed(tree("/here/d"), another_name("/there/file", file(b""))) == []
    assert len(placed(tree("/here/d"), another_name("/there/d", directory(MOVED)))) == 1
    assert len(placed(another_name("/there/file", file(b"other bytes")))) == 1


DATA, ATTRIBUTES = (1, 0, 0), (0, 1, 0)
LEAVES = {"a": [0], "b": [1], "c": [2], "d": [3], "left": [0, 1], "right": [2, 3]}


def torn(*blames: tuple[int, str, tuple[int, ...]], copies: int = 2) -> bool:
    """Return whether the replicas are torn, given blames of the form (accuser, accused, counters)."""
    marks: list[dict[Gfid, dict[str, tuple[int, ...]]]] = [{} for _ in range(copies)]
    for accuser, accused, counters in blames:
        marks[accuser].setdefault(FILE, {})[f"trusted.afr.{accused}"] = counters
    below = {name: leaves for name, leaves in LEAVES.items() if max(leaves) < copies}
    return Trial("abcd"[:copies], any_child, None, None, marks=marks, below=below).torn


def test_replicas_are_torn_without_common_data_and_metadata_source() -> None:
    assert torn((0, "b", DATA), (1, "a", ATTRIBUTES))
    assert not torn((0, "b", DATA), (1, "a", ATTRIBUTES), copies=3)
    assert torn((0, "b", DATA), (1, "a", ATTRIBUTES), (0, "right", DATA), copies=4)


def test_split_brain_and_one_sided_blame_are_not_torn() -> None:
    assert not torn((0, "b", DATA), (1, "a", DATA))
    assert not torn((0, "b", DATA), (0, "b", ATTRIBUTES))
    assert not torn()


def acks(error: OSError | None) -> list[str]:
    images: list[Image] = [tree("/here/d")] * 2
    trial = Trial(
        ["a", "b"],
        any_child,
        b"there",
        b"there",
        refusal=errno.EEXIST,
        error=error,
        held=[b"there"] * 2,
        images=images,
        marks=[{}, {}],
        readings=[("a client", b"there")],
    )
    return [
        message for _, message in broken_by(trial, ["acked-writes-kept", "no-stale-reads", "quorum-in-every-phase"])
    ]


def test_acknowledging_change_that_must_fail_is_violation() -> None:
    assert acks(FileExistsError(errno.EEXIST, "there")) == []
    assert acks(OSError(errno.EIO, "sick")) == []
    assert acks(None) == ["a change that had to fail was acknowledged"]


def test_every_transaction_needs_quorum_unless_later_read_started_it() -> None:
    def violations(*read_owners: bytes) -> list[str]:
        moments = [Moment(child, Phase.OP, 0, "mknod", b"first", answered=True) for child in "abc"]
        moments.append(Moment("c", Phase.OP, 1, "mknod", b"second", answered=True))
        trial = Trial("abc", Majority(3), None, b"", moments=moments, read_owners=frozenset(read_owners))
        return [message for _, message in broken_by(trial, ["quorum-in-every-phase"])]

    assert "acknowledged although the op succeeded on only 1" in violations()
    assert violations(b"second") == []


def test_replica_flagged_incomplete_is_no_data_source() -> None:
    assert torn((0, "b", ATTRIBUTES), (0, "mirror.volgraph-incomplete", DATA))
    assert not torn((0, "b", ATTRIBUTES), (1, "mirror.volgraph-incomplete", DATA))
