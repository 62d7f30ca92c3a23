"""Variants of a test that take turns in `make test`."""

import time
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import pytest

LONG_FILES = {
    *("test_like_a_directory", "test_afr_laggards", "test_afr_healing_many_files", "test_afr_stale_copies"),
    *("test_unify_races", "test_distribute_two_clients", "test_distribute_random", "test_posix_call_errors"),
    *("test_posix_path_races", "test_posix_crashes", "test_conformance", "test_conformance_as_a_user"),
    *("test_ways_to_write", "test_spec_size_limits", "test_differences_found"),
    *("test_nested_is_flat", "test_damaged_files", "test_restored_disks", "test_edits", "test_restarts_in_turn"),
    *("test_afr_milestones", "test_afr_incomplete_files", "test_afr_filling", "test_afr_children_come_and_go"),
    *("test_unify_older_disks", "test_distribute_deaths", "test_readers_beside_writers", "test_two_clients"),
    *("test_posix_io_modes", "test_permissions", "test_fsspec", "test_operating", "test_names", "test_file_life"),
    *("test_missed_record", "test_plans_found", "test_like_os", "test_command_heal"),
    *("test_afr_strict_reads", "test_afr_healing", "test_posix_health", "test_shard", "test_lost_children"),
    *("test_afr_returning_copy_random", "test_each_disk_alone", "test_folders_taken_away", "test_folders_rearranged"),
}
"""The files whose tests try one promise on many cases, and take long for it."""
LATER_FILES = {
    *("test_benchmarks_run", "test_shrinking", "test_plugin_package", "test_programs", "test_page"),
    *("test_wire_properties", "test_spec_round_trips", "test_afr_sweep", "test_afr_chains_sweep", "test_simulate"),
    *("test_lock_histories", "test_two_programs", "test_owner_goes", "test_posix_power_loss", "test_unify_failures"),
    *("test_command_processes", "test_survives", "test_afr_used_apart", "test_afr_hidden_names"),
    *("test_afr_cancellation", "test_afr_half_made_changes", "test_afr_disk_to_disk", "test_afr_plain_changes"),
    *("test_paths_by_hand", "test_no_version_is_lost", "test_read_only_pool_disks", "test_trees_page"),
    *("test_processes", "test_simulated", "test_served_trees"),
}
"""The files that take the longest: searches, and tests with many processes."""
TURN = pytest.StashKey[int]()
"""The cases of a test in these files are counted 0, 1, 2, 3, 0, and so on. Those of turn 1 to 3 are further cases."""


def by_turns(cases: Iterable[Any], variants: Sequence[Any]) -> list[Any]:
    """Parameters for every case with every variant. `make test` tries the first case with the first variant, the next
    case with the next variant, and so on; `make soak` tries the others."""
    return [
        pytest.param(case, variant, marks=[] if place == number % len(variants) else [pytest.mark.soak])
        for number, case in enumerate(cases)
        for place, variant in enumerate(variants)
    ]


def one_in(number: int, cases: Iterable[Any]) -> list[Any]:
    """Parameters for every case. `make test` tries each case whose place is a multiple of `number`, and `make soak` the
    others."""
    return [pytest.param(case, marks=[pytest.mark.soak] if at % number else []) for at, case in enumerate(cases)]


def leave_to_the_rest(items: Iterable[pytest.Item]) -> None:
    """Of each test in `LONG_FILES`, `make test` runs one case in four, and `make test-rest` the others. That one
    runs all of `LATER_FILES`, too."""
    seen = Counter[str]()
    for item in items:
        if any(map(item.get_closest_marker, ("soak", "interop"))):
            continue
        test = item.nodeid.partition("[")[0]
        if item.path.stem in LONG_FILES or item.path.stem in LATER_FILES:
            item.stash[TURN] = seen[test] % 4
        if item.path.stem in LATER_FILES or turn_of(item):
            item.add_marker(pytest.mark.rest)
        seen[test] += 1


def turn_of(item: pytest.Item) -> int:
    return item.stash.get(TURN, 0)


def skip_if_too_late(item: pytest.Item, until: float) -> None:
    """Only further cases are skipped, so every test runs at least once, however slow the machine is."""
    if turn_of(item) and time.time() > until:
        pytest.skip(f"NOT RUN, as no time was left: further cases in {item.path.name}")
