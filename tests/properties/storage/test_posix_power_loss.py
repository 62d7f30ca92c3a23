"""storage/posix starts from every state that a power loss may leave, and keeps its durability guarantees."""

import random
import stat as mode_bits
import tempfile
from collections.abc import Callable, Iterator

import pytest

from tests.proofs.power_loss.mutants import MUTANTS, Mutant, run_mutant
from tests.proofs.power_loss.states import Report, explore, scratch_directory
from tests.proofs.power_loss.workloads import recordings, sequences, startup_recordings
from tests.support.cases import nightly, soak
from tests.support.storage.bricks import in_both_modes, needs_xattrs
from tests.support.storage.crash_states import crash_states, image_key, log_until
from tests.support.storage.unprivileged import IN_MEMORY, run_unprivileged, user_directory
from volgraph.testing.crash.model import ROOT, Image, InitialState, Log

FILE, DIRECTORY = InitialState(mode_bits.S_IFREG | 0o600), InitialState(mode_bits.S_IFDIR | 0o755)
SEED = 1
type RecordProperty = Callable[[str, object], None]


@pytest.fixture
def scratch() -> Iterator[str]:
    with tempfile.TemporaryDirectory(dir=scratch_directory()) as directory:
        yield directory


def check_report(record_property: RecordProperty, what: str, mode: str, report: Report) -> None:
    record_property("power loss", f"{what}, {mode}: {report}")
    assert not report.violations, "\n".join(map(str, report.violations[:5]))


@in_both_modes
def test_single_fops_are_atomic_and_durable_across_power_loss(
    mode: str, scratch: str, record_property: RecordProperty
) -> None:
    report = explore(recordings(mode, scratch, sequences(1)), scratch, SEED, limit=25)
    check_report(record_property, "single fops", mode, report)
    assert report.distinct > 400


@in_both_modes
@pytest.mark.parametrize(
    ("length", "drawn", "seed", "limits"),
    [
        nightly(2, 30, SEED, {"limit": 12}, id="30 pairs"),
        soak(2, None, SEED, {"limit": 40, "recovery_crashes": 3}, id="all pairs"),
        soak(3, 1000, None, {"limit": 40, "recovery_crashes": 3}, id="1000 triples"),
    ],
)
def test_fop_sequences_are_atomic_and_durable_across_power_loss(
    mode: str,
    length: int,
    drawn: int | None,
    seed: int | None,
    limits: dict[str, int],
    scratch: str,
    record_property: RecordProperty,
) -> None:
    seed = seed or random.SystemRandom().randrange(1 << 32)
    every = list(sequences(length))
    chosen = random.Random(f"{seed}, {mode}").sample(every, drawn) if drawn else every
    report = explore(recordings(mode, scratch, chosen), scratch, seed, **limits)
    check_report(record_property, f"{len(chosen)} sequences of {length} fops, seed {seed}", mode, report)


@pytest.mark.nightly
@in_both_modes
def test_brick_recovers_from_power_loss_during_startup(
    mode: str, scratch: str, record_property: RecordProperty
) -> None:
    check_report(
        record_property,
        "starts",
        mode,
        explore(startup_recordings(mode, scratch), scratch, SEED, limit=120, recovery_crashes=20),
    )


@pytest.mark.nightly
def test_unprivileged_brick_survives_power_loss() -> None:
    """A mode that was widened for a heal is tested only against a kill, because a power loss may drop its record."""

    def explore_all() -> str:
        with tempfile.TemporaryDirectory(dir=directory) as scratch:
            alone = [sequence for sequence in sequences(1) if sequence != ("heal",)]
            report = explore(recordings("sidecar", scratch, alone), scratch, SEED, limit=8)
            healing = explore(recordings("sidecar", scratch, [("heal",)]), scratch, SEED, limit=0, recovery_crashes=0)
            return "\n".join([str(report), str(healing), *map(str, report.violations + healing.violations)])

    with user_directory(IN_MEMORY) as directory:
        output = run_unprivileged(explore_all)
    print(f"power loss, ordinary user: {output}")
    assert output.count(" 0 violations") == 2, output


# --- the mutants ------------------------------------------------------------------------------------------------------

PLANTED = [pytest.param(mutant, marks=[needs_xattrs] if mutant.mode == "xattr" else []) for mutant in MUTANTS]


@pytest.mark.parametrize("mutant", PLANTED, ids=lambda mutant: mutant.id)
def test_planted_missing_or_late_sync_is_detected(mutant: Mutant) -> None:
    assert run_mutant(mutant).killed


@pytest.mark.parametrize("mutant", PLANTED, ids=lambda mutant: mutant.id)
def test_planted_sync_bug_check_passes_on_unmodified_brick(mutant: Mutant) -> None:
    assert not run_mutant(mutant, planted=False).report.violations


# --- the model of the disk --------------------------------------------------------------------------------------------


def log() -> Log:
    return Log(Image({ROOT: DIRECTORY}))


def made(log: Log, name: bytes, born: InitialState = FILE, above: int = ROOT) -> int:
    log.begin()
    inode = log.born(born)
    log.add({("name", above, name): inode})
    return inode


def changed(log: Log, *changes: dict[tuple[object, ...], object]) -> None:
    log.begin()
    for change in changes:
        log.add(change)


def images(log: Log) -> list[Image]:
    """Every distinct state that a crash now may leave."""
    found = {}
    for kept, torn in crash_states(log, log.calls, random.Random(0), 0, every_max=1 << 12):
        image = log.image(kept, torn)
        found[image_key(image)] = image
    return list(found.values())


def names(image: Image) -> set[bytes]:
    return {name for _, name, _ in image.tree()}


def test_disk_model_keeps_any_subset_of_unsynced_entries() -> None:
    disk = log()
    made(disk, b"a")
    made(disk, b"b")
    assert {frozenset(names(image)) for image in images(disk)} == {
        frozenset(),
        frozenset({b"a"}),
        frozenset({b"b"}),
        frozenset({b"a", b"b"}),
    }
    disk.begin()
    disk.sync(ROOT)
    assert [names(image) for image in images(disk)] == [{b"a", b"b"}]


def test_disk_model_keeps_rename_atomic() -> None:
    disk = log()
    file = made(disk, b"a")
    disk.begin()
    disk.sync_all()
    changed(disk, {("name", ROOT, b"a"): None, ("name", ROOT, b"b"): file})
    assert sorted(map(sorted, map(names, images(disk)))) == [[b"a"], [b"b"]]


def test_persisted_entry_implies_earlier_attributes_but_not_data() -> None:
    disk = log()
    file = made(disk, b"aside")
    changed(disk, {("attribute", file, "trusted.gfid"): b"g"})
    changed(disk, {("size", file): 4}, {("data", file, 0): b"data"})
    changed(disk, {("name", ROOT, b"a"): file})
    changed(disk, {("attribute", file, "user.later"): b"x"})
    found = [image for image in images(disk) if b"a" in names(image)]
    assert all(image.attributes[file, "trusted.gfid"] == b"g" for image in found)
    assert {image.data.get(file, b"") for image in found} == {b"", bytes(4), b"da\0\0", b"data"}
    assert {(file, "user.later") in image.attributes for image in found} == {True, False}


def test_fdatasync_pins_data_while_fsync_also_pins_attributes() -> None:
    disk = log()
    file = made(disk, b"a")
    disk.begin()
    disk.sync(ROOT)
    changed(disk, {("size", file): 4}, {("data", file, 0): b"data"})
    changed(disk, {("attribute", file, "mode"): 0o640})
    disk.begin()
    disk.sync(file, data_only=True)
    assert {image.data[file] for image in images(disk)} == {b"data"}
    assert {(file, "mode") in image.attributes for image in images(disk)} == {True, False}
    disk.begin()
    disk.sync(file)
    assert len(images(disk)) == 1


def test_disk_model_removes_directory_only_after_its_entries() -> None:
    disk = log()
    directory = made(disk, b"d", DIRECTORY)
    made(disk, b"f", above=directory)
    disk.begin()
    disk.sync_all()
    changed(disk, {("name", directory, b"f"): None})
    changed(disk, {("name", ROOT, b"d"): None})
    assert sorted(map(sorted, map(names, images(disk)))) == [[], [b"d"], [b"d", b"f"]]


def test_sync_pins_nothing_before_it_returns() -> None:
    disk = log()
    made(disk, b"a")
    before = disk.calls
    disk.begin()
    disk.sync(ROOT)
    assert disk.pinned(before) == set()
    assert disk.pinned(disk.calls) == {0}
    assert log_until(disk, before).pinned(before) == set()
