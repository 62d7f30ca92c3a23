"""The off-site history with wrong clocks: no time selects another state silently, and no jump expires it."""

from itertools import product

import pytest

from tests.support import follow_clocks as scenarios
from tests.support.cases import nightly_except, soak_except
from tests.support.follow_clocks import HOUR, YEAR, run
from volgraph.translators.features.follow import store

KINDS = ("disk", "bucket", "server")


@pytest.mark.parametrize(
    ("kind", "error"),
    nightly_except(
        product(["disk", "bucket"], [-20 * YEAR, -2 * HOUR, 2 * HOUR, YEAR]),
        ci=[("bucket", -20 * YEAR), ("bucket", -2 * HOUR), ("bucket", 2 * HOUR), ("disk", YEAR)],
    ),
)
def test_wrong_round_never_selects_another_state(kind, error):
    run(scenarios.wrong_round_never_selects_another_state, kind, error)


@pytest.mark.parametrize("kind", ["disk", "bucket"])
@pytest.mark.parametrize("error", [-20 * YEAR, YEAR])
def test_alternating_clocks_do_not_age_the_history(kind, error):
    run(scenarios.short_runs_do_not_add_up_a_jump, kind, [0, error])


@pytest.mark.parametrize(("kind", "error"), [("bucket", 3 * HOUR), ("bucket", -YEAR), ("server", YEAR)])
def test_lowering_keep_frees_space_with_a_steady_skew(kind, error):
    run(scenarios.short_runs_with_a_steady_skew_age_the_history, kind, error)


@pytest.mark.parametrize(
    ("scenario", "kind"),
    [
        *product([scenarios.jump_holds_expiry_back_until_keep_is_lowered], KINDS),
        *product([scenarios.long_shutdown_counts_only_if_the_target_confirms_it], KINDS),
        *product([scenarios.future_state_is_reported_until_idle_runs_expire_it], ["disk", "bucket"]),
        *product([scenarios.target_clock_reveals_error_that_leaves_labels_in_order], ["bucket", "server"]),
        (scenarios.running_process_records_that_its_clock_was_set_back, "disk"),
        (scenarios.clocks_that_reset_together_neither_hasten_nor_stop_expiry, "bucket"),
        (scenarios.skewed_clocks_that_jump_together_cost_one_day, "bucket"),
        (scenarios.stray_survives_a_jump, "bucket"),
        (scenarios.change_after_a_fast_clock_is_sent, "disk"),
    ],
)
def test_scenario(scenario, kind):
    run(scenario, kind)


@pytest.mark.parametrize(
    ("kind", "seed"),
    soak_except(
        product(KINDS, range(50)),
        ci=product(["disk", "bucket"], [0, 15, 25, 30]),
        nightly=[("server", 4)],
    ),
)
def test_history_tolerates_random_clocks(kind, seed, monkeypatch):
    monkeypatch.setattr(store, "SEGMENTS_BEFORE_SNAPSHOT", 4)
    run(scenarios.random_clocks, kind, seed)


def test_lowering_keep_frees_space_after_the_clock_went_back():
    async def scenario(hosts):
        for contents in b"first", b"second", b"third":
            await hosts.send(contents, pause=2 * HOUR)
        await hosts.send(error=-YEAR, keep=60)
        assert b"first" not in await hosts.versions()

    run(scenario, "disk")
