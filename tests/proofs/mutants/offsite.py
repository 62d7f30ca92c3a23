"""Planted bugs in the history of features/follow: dates, expiry and copies on the target."""

import math
from contextlib import closing
from itertools import chain, repeat
from unittest import mock

from tests.proofs.mutants.detectors import Mutant, by_scenario, require
from tests.proofs.mutants.strict import returning, wrapping
from tests.proofs.mutants.trees import by_test, replacing
from tests.support import follow_clocks as scenarios
from tests.support.follow_clocks import HOUR, YEAR
from volgraph import Graph
from volgraph.testing.runtime.network import simulated
from volgraph.translators import Memory
from volgraph.translators.features.follow import clocks, store
from volgraph.translators.features.follow.bucket import BucketSettings, BucketTarget, Stores
from volgraph.translators.features.follow.catalog import Row
from volgraph.translators.features.follow.follower import Follower
from volgraph.translators.features.follow.history import History


def by_clocks(scenario, kind, *args):
    return by_test("no-lost-versions", scenarios.run, scenario, kind, *args)


async def pending_copy() -> None:
    """The store is a mock, so no request is sent."""
    complete = {"size": 4, "e_tag": "complete"}
    heads = {"old": repeat(complete), "new": chain([{"size": 0, "e_tag": "pending"}] * 2, repeat(complete))}
    async with Graph(owner := Memory("m"), simulated(0)):
        with closing(BucketTarget(BucketSettings("az://box", "http://127.0.0.1"), owner, None)) as target:
            target._stores = Stores(*[mock.Mock(head=lambda key: next(heads[key]))] * 3)
            etag = await target.copy("old", "new", 4)
    require(etag == "complete", "no-lost-versions", "the source may be replaced before its copy exists")


async def accept_first_reply(self, old, new, size):
    return self._stores.quick.head(new)["e_tag"]


OFFSITE = (
    Mutant(
        "O01",
        "labels that are out of order are trusted",
        replacing(clocks, "_affected", lambda setbacks, gaps: [False] * len(gaps)),
        by_clocks(scenarios.wrong_round_never_selects_another_state, "disk", 2 * HOUR),
    ),
    Mutant(
        "O02",
        "the target's clock is ignored",
        returning(store.Store, "_measure_skew"),
        by_clocks(scenarios.target_clock_reveals_error_that_leaves_labels_in_order, "bucket"),
    ),
    Mutant(
        "O03",
        "a clock that is set back leaves no record",
        returning(store.Store, "_setback", 0),
        by_clocks(scenarios.running_process_records_that_its_clock_was_set_back, "disk"),
    ),
    Mutant(
        "O04",
        "a gap that no second clock confirms counts in full",
        replacing(clocks, "UNCONFIRMED_NS_MAX", math.inf),
        by_clocks(scenarios.long_shutdown_counts_only_if_the_target_confirms_it, "disk"),
    ),
    Mutant(
        "O05",
        "a gap counts although the target's clock denies it",
        returning(store.Store, "_measure_skew", 0),
        by_clocks(scenarios.stray_survives_a_jump, "bucket"),
    ),
    Mutant(
        "O06",
        "jumps back and forth add up",
        wrapping(store, "credited", lambda real, *args: max(real(*args), 0)),
        by_clocks(scenarios.short_runs_do_not_add_up_a_jump, "disk", [0, YEAR]),
    ),
    Mutant(
        "O07",
        "an idle round does not store the credited age",
        replacing(store, "UNSAVED_AGE_NS", math.inf),
        by_clocks(scenarios.future_state_is_reported_until_idle_runs_expire_it, "disk"),
    ),
    Mutant(
        "O08",
        "thinning takes sequence numbers for times",
        replacing(History, "_is_brief", lambda self, gap: gap.until - gap.since < 10**9),
        by_clocks(scenarios.wrong_round_never_selects_another_state, "bucket", YEAR),
    ),
    Mutant(
        "O09",
        "status hides that expiry is held back",
        returning(Follower, "_clock_notices", ()),
        by_clocks(scenarios.jump_holds_expiry_back_until_keep_is_lowered, "bucket"),
    ),
    Mutant(
        "O10",
        "a row from the future hides later changes",
        wrapping(Row, "is_current", lambda real, row, entry, now: real(row, entry, math.inf)),
        by_clocks(scenarios.change_after_a_fast_clock_is_sent, "disk"),
    ),
    Mutant(
        "O11",
        "a pending copy counts as complete",
        replacing(BucketTarget, "_await_copy", accept_first_reply),
        by_scenario(pending_copy),
    ),
    Mutant(
        "O12",
        "a steady skew is deducted from every pause, so short runs never expire anything",
        replacing(clocks, "_is_steady", lambda skew_change, gap: False),
        by_clocks(scenarios.short_runs_with_a_steady_skew_age_the_history, "bucket", YEAR),
    ),
)
