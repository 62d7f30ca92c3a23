"""Planted bugs in the addition and removal of a replica (rules 44 to 47), which the model of resizing also refutes."""

from tests.proofs.mutants.detectors import Mutant, by_scenario
from tests.proofs.mutants.strict import returning
from tests.support.cluster import strict_resizing as scenarios
from volgraph.translators.cluster.afr.mirror.membership import markers
from volgraph.translators.cluster.afr.strict import reconfigure

RESIZING = (
    Mutant(
        "S86",
        "a spec may omit members",
        returning(markers, "conflict_with"),
        by_scenario(scenarios.spec_omits_a_member),
    ),
    Mutant(
        "S87",
        "an addition does not wait for the clients",
        returning(reconfigure, "wait_for_clients"),
        by_scenario(scenarios.old_spec_connects_during_accept),
    ),
    Mutant(
        "S88",
        "a removal does not wait for the clients",
        returning(reconfigure, "wait_for_clients"),
        by_scenario(scenarios.removed_replica_returns_during_forget),
    ),
    Mutant(
        "S89",
        "a replica is removed while others are stale",
        returning(reconfigure, "require_current"),
        by_scenario(scenarios.last_holders_are_removed),
    ),
)
