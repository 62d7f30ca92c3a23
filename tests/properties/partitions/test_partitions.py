"""Three client processes share three served replicas while links, clients and servers fail.

For a longer run: `python -m tests.properties.partitions --seconds 1200 --seed 1 [--strict-writes]`.
"""

import random

import pytest

from tests.support.cases import soak
from tests.support.partitions.arguments import parse_arguments
from tests.support.partitions.faults import FAULTS
from tests.support.partitions.history import OK
from tests.support.partitions.runner import LOCK_FREE, Plan, Violation, run_plan
from tests.support.partitions.workloads import WORKLOADS

pytestmark = pytest.mark.expires_leases

STRICT = {"strict_writes": True, "progress": True, "wait_for_heal": False}
WAITING, FENCING = ("laggard-timeout 0",), ("laggard-timeout 0.5",)


def run_and_check_coverage(plan, directory):
    _, counts, availability, _ = run_plan(plan, directory)

    assert all(counts[fault, OK] for fault in plan.faults), counts
    for kind in (*WORKLOADS.values(), "read", "tail", "release", "claim", "delete"):
        assert counts[kind, OK] >= len(plan.faults), counts
    assert counts["append", "ENOTCONN"], "no append was interrupted"
    assert counts["acquire", "EEXIST"] + counts["claim", "ENOENT"], "the clients never competed"
    if plan.strict_writes:
        for kind in ("path", "resolve", "data", "readdir", "listed attributes"):
            assert counts[LOCK_FREE, kind] + counts[LOCK_FREE, f"{kind} (degraded)"], counts
    return availability


@pytest.mark.nightly
def test_history_under_partitions_meets_guarantees(tmp_path):
    run_and_check_coverage(Plan(1), tmp_path)


@pytest.mark.nightly
def test_history_with_strict_reads_meets_the_guarantees(tmp_path):
    faults = "cut-link", "silence-link", "interrupt-append", "kill-client"
    run_and_check_coverage(Plan(2, faults=faults, strict_reads=True), tmp_path)


@pytest.mark.parametrize("options", [(), soak(("--options", *WAITING))], ids=["fencing", "waiting"])
def test_overlapping_outages_with_strict_writes_meet_the_guarantees(options, tmp_path):
    faults = "rolling-restart", "split-views", "interrupt-append", "kill-client"
    arguments = "--strict-writes", "--progress", "--seed", "3", "--seconds", "0", "--faults", *faults, *options
    run_and_check_coverage(parse_arguments(arguments)[0], tmp_path)


@pytest.mark.nightly
def test_history_of_a_strict_tree_meets_the_guarantees(tmp_path):
    faults = "restart-leaves", "silence-leaf", "freeze-site-server", "lose-site", "rolling-restart", "interrupt-append"
    arguments = "--strict-writes", "--leaves=2", "--progress", "--seed", "5", "--seconds", "0", "--faults", *faults
    run_and_check_coverage(parse_arguments(arguments)[0], tmp_path)


@pytest.mark.parametrize("flag", ["--strict-writes", "--recommended"])
def test_strict_plan_checks_reads_and_lets_outages_overlap(flag):
    plan, _ = parse_arguments([flag])

    assert (plan.strict_writes, plan.reads_strictly, plan.wait_for_heal) == (True, True, False)


@pytest.mark.soak
@pytest.mark.parametrize("options", [WAITING, FENCING], ids=["waiting", "fencing"])
def test_long_history_with_strict_writes_meets_the_guarantees(options, tmp_path, record_property):
    plan = Plan(random.randrange(10**6), min_faults=300, faults=FAULTS, options=options, **STRICT)

    availability = run_and_check_coverage(plan, tmp_path)

    record_property("time failing with a majority", f"{availability.failing:.2%}")


@pytest.mark.soak
@pytest.mark.parametrize("strict_reads", [False, True])
def test_long_history_meets_the_guarantees(strict_reads, tmp_path):
    run_and_check_coverage(Plan(random.randrange(10**6), seconds=600, strict_reads=strict_reads), tmp_path)


@pytest.mark.soak
def test_long_history_without_fcntl_locks_meets_the_guarantees(tmp_path):
    """No lock refreshes the clients' cached state, so they read from stale replicas."""
    counts = run_plan(Plan(random.randrange(10**6), seconds=300, workloads=("register", "log")), tmp_path).counts

    assert counts["tail", OK]


@pytest.mark.parametrize(
    ("bug", "workload", "fault", "codes"),
    [
        ("lock_keeps_cached_state", "counter", "cut-link", {"lost-increment"}),
        ("write_ignores_abandoned_change", "log", "interrupt-append", {"torn-record", "torn-read", "lost-record"}),
    ],
)
def test_partition_run_detects_planted_bug(bug, workload, fault, codes, tmp_path):
    """The run stops at the first anomaly, usually after a few faults."""
    plan = Plan(10, faults=(fault,) * 60, workloads=(workload,), planted_bug=f"tests.proofs.partitions:{bug}")
    with pytest.raises(Violation) as caught:
        run_plan(plan, tmp_path)

    assert caught.value.codes & codes, caught.value


def test_faults_of_the_planted_bugs_cause_no_anomaly_without_them(tmp_path):
    plan = Plan(10, faults=("cut-link", "interrupt-append"), workloads=("counter", "log"))

    assert run_plan(plan, tmp_path).faults == 2


def swapping_links(repetitions, **fields):
    """Return a plan in which appends lose one of their two current copies, since no healer repairs the third."""
    faults, options = ("swap-links",), ("self-heal-daemon off",)
    return Plan(11, min_faults=repetitions, faults=faults, workloads=("log",), options=options, **STRICT, **fields)


def test_appends_survive_the_loss_of_one_of_two_current_copies(tmp_path):
    assert run_plan(swapping_links(3), tmp_path).counts["stall", OK] == 3


def test_partition_run_detects_a_failure_despite_a_majority(tmp_path):
    plan = swapping_links(60, planted_bug="tests.proofs.partitions:interrupted_change_leaves_no_receipt")
    with pytest.raises(Violation) as caught:
        run_plan(plan, tmp_path)

    assert caught.value.codes == {"majority-progress"}, caught.value
