"""The outage, status and maintenance tests that `pytest --layers` runs again. Paths are relative to `tests/`."""


def _files(directory, names):
    return [f"{directory}/test_{name}.py" for name in names.split()]


SAMPLE = [
    *_files("integration/admin", "health no_majority tree_status"),
    *_files("integration/cli", "forget hints required_replicas unchecked_claims"),
    *_files("unit/admin", "heal unchecked"),
    *_files("unit/translators/cluster/afr/mirror/membership", "accept forget"),
    *_files("unit/translators/cluster/unify", "availability fsck membership"),
    *_files("unit/vfs", "nothing_changed"),
]

ALL = [
    *SAMPLE,
    *_files("integration", "waiting_for_servers"),
    *_files("integration/admin", "heal_paths outage_log owner_notices"),
    *_files("integration/cli", "conflict_copies conflicts eject heal rebalance restore_out status"),
    *_files("integration/daemon", "events standby"),
    *_files("integration/reloading", "dropped_bricks reconfigure"),
    *_files("integration/scenarios", "everyday_mistakes failing_pool_disks guarantees heal_after_outage keep"),
    *_files("integration/scenarios", "mirror_claims mirrored_pools pool_space read_only_pool_disks replica_counts"),
    *_files("integration/scenarios", "server_side_mirror trees unify_disks unify_moves unify_over_mirrors"),
    *_files("integration/scenarios/replicas", "foreign_disks half_filled_disks replaced_disks"),
    *_files("integration/strict_mode", "convert stored_mode"),
    *_files("integration/translators", "afr_stale_markers posix_missing posix_unmounted strict_replacement"),
    *_files("properties/simulation", "quorum_wait refusals rolling_restarts tiebreaker"),
    *_files("unit", "spec_checks"),
    *_files("unit/translators/cluster/afr/blame", "events nested"),
    *_files("unit/translators/cluster/afr/mirror", "quorum status"),
    *_files("unit/translators/cluster/afr/blame/heal", "arbiters heal"),
    *_files("unit/translators/cluster/afr/mirror/membership", "failed_checks fencing outdated renamed_children"),
    *_files("unit/translators/cluster/afr/strict", "failed_queries healer"),
    *_files("unit/translators/cluster/distribute", "offline"),
    *_files("unit/translators/cluster/unify", "backlog damage dead_disks full_disks migration stacks"),
    *_files("unit/translators/protocol", "served_heals served_mirrors"),
    *_files("unit/vfs", "watch"),
]

EXEMPT = {
    "test_quarantined_replica_event_has_accept_command": "a metric is labelled with the type of the mirror's child",
}
"""The tests that cannot run with layers, each with the reason."""
