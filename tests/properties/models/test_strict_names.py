"""The model of directory entries in a strict mirror, and its scenarios on the real mirror."""

import pytest

from tests.support.cases import nightly, soak, soak_except
from tests.support.cluster.strict_healing import strict_volume
from tests.support.models.strict_names import (
    CLAUSES,
    ONE_LOSS,
    PROFILES,
    PROGRESS_CLAUSES,
    READ_CLAUSES,
    READ_LIMITS,
    READ_PROFILES,
    READ_SCENARIOS,
    SCENARIOS,
)
from tests.support.models.strict_names.checker import NoProgress
from tests.support.models.strict_names.client import Violation
from tests.support.models.strict_names.replay import replay_random, replay_scenario
from tests.support.models.strict_names.search import exhaust, run_random
from volgraph.testing import run

REGRESSIONS = {
    "move into an unsynced directory": CLAUSES["move-syncs-path"],
    "heal of an unsynced directory": CLAUSES["recovery-syncs-path"],
    "stale replica reports a cycle of parents": CLAUSES["revisit"],
    "interrupted mkdir reuses a gfid": CLAUSES["creation-intent"],
    "only a removed directory names a file": "RxA RyB Axf; remove A x @ab; remove R x @ab; link R f B x @bc",
    "link after the known name is removed": "RxA Axf Ryf; remove A x @ab; link R f R z @bc",
    "deep new tree": "; make R x A @ab; make A x B @ab; make B x C @ab; make C x D @ab; make D x E @ab; read E @bc",
}


@pytest.mark.parametrize("clause", CLAUSES)
def test_scenario_fails_without_its_clause(clause):
    with pytest.raises(Violation):
        exhaust(CLAUSES[clause], without=clause)


@pytest.mark.parametrize("clause", PROGRESS_CLAUSES)
def test_call_fails_needlessly_without_its_clause(clause):
    with pytest.raises(NoProgress):
        exhaust(PROGRESS_CLAUSES[clause], without=clause)


@pytest.mark.nightly
@pytest.mark.parametrize("scenario", sorted({*CLAUSES.values(), *PROGRESS_CLAUSES.values()}))
def test_scenario_of_a_clause_passes_with_all_clauses(scenario):
    assert exhaust(scenario)


@pytest.mark.parametrize(
    "name", soak_except(SCENARIOS, ci=["recovery beside a sweep"], nightly=["power loss in a move"])
)
def test_every_schedule_is_linearizable(name):
    assert exhaust(SCENARIOS[name])


@pytest.mark.parametrize("runs", [nightly(30), soak(2000)])
@pytest.mark.parametrize("profile", PROFILES)
def test_random_histories_are_linearizable(profile, runs):
    for seed in range(runs):
        run_random(PROFILES[profile], seed)


@pytest.mark.parametrize("replicas", [3, 5])
@pytest.mark.parametrize("clause", READ_CLAUSES | READ_LIMITS)
def test_read_fails_only_without_its_clause(clause, replicas):
    scenario = (READ_CLAUSES | READ_LIMITS)[clause]
    with pytest.raises(Violation) as raised:
        exhaust(scenario, clause, replicas, readers=True)

    assert (raised.type is NoProgress) == (clause == "list-readable")
    assert exhaust(scenario, replicas=replicas, readers=True)


@pytest.mark.parametrize("name", soak_except(READ_SCENARIOS, ci=[], nightly=["mkdir", "rmdir", "late unlink"]))
def test_reads_are_linearizable_in_every_schedule(name):
    assert exhaust(READ_SCENARIOS[name], readers=True)


@pytest.mark.parametrize("runs", [nightly(5), soak(40)])
@pytest.mark.parametrize("profile", READ_PROFILES)
def test_reads_are_linearizable_in_random_histories(profile, runs):
    for seed in range(runs):
        run_random(READ_PROFILES[profile], seed)


@pytest.mark.parametrize("name", REGRESSIONS)
def test_real_mirror_passes_model_regression_scenarios(name):
    replay_scenario(REGRESSIONS[name])


@pytest.mark.parametrize("name", soak_except(ONE_LOSS, ci=["create"]))
def test_real_mirror_survives_the_loss_of_one_replica(name):
    replay_scenario(ONE_LOSS[name])


@pytest.mark.parametrize("runs", [10, soak(300)])
@pytest.mark.parametrize("profile", [name for name, profile in PROFILES.items() if profile.can_replay])
def test_real_mirror_passes_random_histories(profile, runs):
    for seed in range(runs):
        replay_random(PROFILES[profile], seed)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_removal_of_one_hard_link_survives_power_loss(is_replaced):
    async def main():
        async with strict_volume() as s:
            await s.vol.mkdir("/d")
            await s.vol.write_bytes("/f", b"linked")
            await s.vol.write_bytes("/d/other", b"")
            await s.vol.link("/f", "/d/link")
            for inode in s.bricks["a"].store.inodes.values():
                inode.pin()
            await (s.vol.rename("/d/other", "/d/link") if is_replaced else s.vol.unlink("/d/link"))
            s.bricks["a"].crash("synced")
            assert [path for path, data in s.tree("a").items() if data == b"linked"] == ["/f"]

    run(main, seed=0)
