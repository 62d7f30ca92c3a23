"""No power loss damages a copy that its brick then reports as verified."""

from collections import Counter

import pytest

from tests.proofs.power_loss.marks import DAMAGED_AND_VERIFIED, lose_power
from tests.support.cases import nightly
from tests.support.simulation.batches import run_batches
from tests.support.simulation.marks import DAMAGED, auditing_marks, run_audited, small_marks
from tests.support.simulation.name_slices import run_name_slices
from tests.support.simulation.slices import run_slices
from tests.support.storage.bricks import in_both_modes
from volgraph.testing import brick, node, simulate
from volgraph.testing.simulation.plan import Do, Fault, Go, Step
from volgraph.translators import Afr


@pytest.mark.linux
@in_both_modes
@pytest.mark.parametrize("seeds", [range(2), nightly(range(2, 15))], ids=str)
def test_verified_copies_on_a_recording_disk_are_intact(mode, seeds):
    counts = sum((lose_power(2 * seed + (mode == "sidecar")) for seed in seeds), Counter())

    assert not counts[DAMAGED_AND_VERIFIED]
    assert min(counts["verified, intact"], counts["unverified, damaged"]) > 20 * len(seeds)


@pytest.mark.parametrize("seeds", [range(4), nightly(range(4, 24))], ids=str)
def test_verified_copies_in_random_simulations_are_intact(seeds):
    counts = sum(map(run_audited, seeds), Counter())

    assert counts["checkpoints"] > 10 * len(seeds)
    assert counts["verified copies"]


@pytest.mark.parametrize(("seed", "is_hastened"), [(1, False), (2, True)])
def test_every_fourth_simulation_has_frequent_checkpoints(seed, is_hastened):
    steps = [Step(3.0, Do.CREATE, name) for name in (b"x", b"y", b"z", b"w")]
    with auditing_marks() as counts:
        simulate(node(Afr.recommended, *map(brick, "abc")), [steps], [Fault(13, Go.KILL, "a", keep="synced")], seed)

    assert bool(counts["verified copies"]) == is_hastened


@pytest.mark.nightly
@pytest.mark.parametrize(("run", "seeds"), [(run_slices, 8), (run_name_slices, 6), (run_batches, 4)])
def test_verified_copies_beside_heals_are_intact(run, seeds):
    with small_marks(), auditing_marks() as counts:
        for seed in range(seeds):
            run(seed)

    assert counts["checkpoints"]
    assert not counts[DAMAGED]
