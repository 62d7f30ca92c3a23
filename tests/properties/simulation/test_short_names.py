"""A strict mirror in which one brick has a shorter limit on names than the others."""

from unittest import mock

import attrs
import pytest

from tests.support.cases import soak
from tests.support.simulation.schedules import recommended_mirror
from volgraph.testing import simulate
from volgraph.testing.simulation.history import violations
from volgraph.testing.simulation.paths import draw_outages, draw_path_workload
from volgraph.testing.simulation.plan import SHORT_NAME_BYTES, Do, Fault, Go, Step
from volgraph.translators.cluster.afr.strict.transaction import Sent

LONG = b"y" * (SHORT_NAME_BYTES + 1)


def lose_a_replica_after(step):
    steps = [Step(1, Do.MKDIR, b"d"), Step(1, Do.CREATE, b"d/x"), step, Step(20, Do.READ, b"d/x")]
    faults = [Fault(0, Go.SHORT_NAMES, "c"), Fault(15, Go.KILL, "a"), Fault(40, Go.RESTART, "a")]
    return violations(simulate(recommended_mirror(), [steps], faults, progress=True))


@pytest.mark.parametrize(
    "step",
    [
        Step(1, Do.CREATE, b"d/" + LONG),
        Step(1, Do.MKDIR, b"d/" + LONG),
        Step(1, Do.LINK, b"d/x", target=b"d/" + LONG),
        Step(1, Do.RENAME, b"d/x", target=b"d/" + LONG),
    ],
    ids=lambda step: step.do.value,
)
def test_long_name_costs_no_redundancy(step):
    assert lose_a_replica_after(step) == []
    with mock.patch.object(Sent, "vetoes", {}):
        assert any("majority-progress" in each for each in lose_a_replica_after(step))


@pytest.mark.parametrize("seed", [1, 2, *map(soak, range(3, 200))])
def test_refused_names_never_appear_despite_outages(seed):
    def lengthened(step):
        return attrs.evolve(step, name=step.name.replace(b"y", LONG), target=step.target.replace(b"y", LONG))

    tree = recommended_mirror()
    workload = [[*map(lengthened, steps)] for steps in draw_path_workload(seed)]
    faults = [Fault(0, Go.SHORT_NAMES, "abc"[seed % 3]), *draw_outages(seed, tree)]
    assert violations(simulate(tree, workload, faults, seed, linearizable=True)) == []
