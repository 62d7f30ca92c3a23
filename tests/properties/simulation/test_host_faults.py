"""Each host fault exposes a store that does not expect it, and mirrors keep their guarantees under it."""

import errno
from itertools import product
from unittest import mock

import pytest

from tests.proofs.host_faults import TREES, findings, run
from tests.proofs.mutants.__main__ import MUTANTS
from tests.support.cases import nightly, soak, soak_except
from tests.support.rules import blame_plan
from tests.support.simulation.majority import Majority
from volgraph.graph import ChildDown, Translator
from volgraph.testing import CheckFailed, Fault, check_consistency, check_simulation, draw_host_faults, simulate
from volgraph.testing.simulation.history import failure_report
from volgraph.testing.simulation.plan import OF_HOSTS, Do, Go, Step, brick, node
from volgraph.testing.simulation.stores import Files
from volgraph.translators.cluster.afr.mirror.fencing import Fencing


def majority(one_suffices=""):
    return lambda disks: Majority("majority", disks, one_suffices=one_suffices)


@pytest.mark.parametrize(("fop", "then"), [("writev", "well"), ("fsync", "well; 3 {0} power; 4 {0} back")])
def test_failed_fop_exposes_replicator_that_accepts_one_replica(fop, then):
    faults = "; ".join(f"1 {{0}} fails {fop}; 3 {{0}} {then}".format(disk) for disk in "bc")
    scene = f"0 one put x; 2 one put x; 3 a dies; {faults}; 15 two get x"

    with pytest.raises(CheckFailed):
        check_consistency(majority(fop), copies=3, replay=scene)
    assert check_consistency(majority(), copies=3, replay=scene).errors == {"EIO": 1}


def test_clock_jump_exposes_replicator_that_orders_by_mtime():
    scene = "1 one put x; 2 c dies; 3 one put x; 4 c back; 9 one get x"
    check_consistency(majority(), copies=3, replay=scene)
    with pytest.raises(CheckFailed, match="read x1"):
        check_consistency(majority(), copies=3, replay=f"0 c clock +3600; {scene}")


def test_failed_writeback_exposes_store_that_retries_fsync():
    class Retries(Files):
        async def put(self, key, value):
            try:
                await super().put(key, value)
            except OSError:
                await self.volume.fsync(key)

    scene = "0 one put x; 1 a fails writeback; 2 one put x; 3 one get x; 4 a evicts"
    check_consistency(store=Files, copies=1, replay=scene)
    with pytest.raises(CheckFailed, match="last read x1"):
        check_consistency(store=Retries, copies=1, replay=scene)


def test_rollback_drops_synced_data():
    with pytest.raises(CheckFailed, match="last read x1"):
        check_consistency(store=Files, copies=1, replay="0 one put x; 1 a snapshot; 2 one put x; 3 a rollback")


@pytest.mark.parametrize(
    ("faults", "error", "second"),
    [
        ("1 a exhausted", "EMFILE", 2),
        ("1 a fails fsyncdir", "EIO", 2),
        ("1 a fails rename", "", 2),
        ("1 a hangs; 30 a well", "", 30),
        ("1 a hangs; 30 a dies", "ENOTCONN", 30),
        ("1 a hangs", "", 61),
        ("1 one pauses; 30 one resumes", "", 30),
    ],
)
def test_fault_fails_or_delays_put(faults, error, second):
    put = check_consistency(store=Files, copies=1, replay=f"0 one put x; {faults}; 2 one put x").story.played.done[1]

    assert (put.error, int(put.returned)) == (error, second)


def test_plans_contain_exactly_the_selected_faults():
    def drawn(kinds):
        return {fault.what for seed in range(50) for fault in draw_host_faults(seed, TREES["sites"], kinds)}

    assert drawn("all") >= OF_HOSTS - {Go.SHORT_NAMES}  # no random workload has a long name
    assert drawn(["hung-disk", "failed-sync"]) == {Go.HANG, Go.FAIL_WRITEBACK, Go.EVICT, Go.CURED, Go.LATENCY}
    assert not drawn(())


def test_invalid_selection_is_refused():
    with pytest.raises(ValueError, match="slow-healer"):
        check_consistency(store=Files, host_faults="slow-healer")
    with pytest.raises(ValueError, match="hung-disk"):
        check_simulation(TREES["pair"], host_faults=["hung"])
    with pytest.raises(ValueError, match="either"):
        check_simulation(TREES["pair"], host_faults="all", faults=[])


def planted(name):
    if name == "no fencing":
        return mock.patch.object(Fencing, "_deadline", return_value=3600.0)
    return next(mutant for mutant in MUTANTS if mutant.id == name).plant()


def broken(history):
    return {text.partition(":")[0] for text in findings(history)}


@pytest.mark.parametrize(
    ("kind", "bug", "tree", "first_seed", "invariant"),
    [
        nightly("failed-sync", "D01", "pair", 2, "differences-recorded"),
        nightly("power-cut", "D03", "pair", 0, "no-stale-reads"),
        soak("power-cut", "D04", "strict", 0, "no-stale-reads"),
        nightly("rollback", "L32", "pair", 7, "no-resurrection"),
        ("hung-disk", "no fencing", "stragglers", 2, "bounded-time"),
        nightly("clock-jump", "CL1", "pair", 3, "clock-independent"),
    ],
)
def test_random_plan_finds_planted_bug(kind, bug, tree, first_seed, invariant):
    """In CI, each of `MUTANTS` is detected by its own scenario."""
    seeds = range(first_seed, first_seed + 40)  # a change of timing may move the failure to another seed
    with planted(bug):
        seed = next((seed for seed in seeds if invariant in broken(run(tree, seed, kind))), None)

    assert seed is not None
    assert not findings(run(tree, seed, kind))


def test_shortage_of_descriptors_exposes_replica_that_goes_offline():
    class GoesOffline(Translator):
        async def open(self, *args):
            try:
                return await self.children[0].open(*args)
            except OSError as error:
                if error.errno == errno.EMFILE:
                    self.rise(ChildDown(self, "the disk has failed"))
                raise

    fragile = blame_plan("mirror", *(node(GoesOffline, brick(name), name=f"on-{name}") for name in "ab"))
    steps = [Step(0, Do.CREATE, b"x"), Step(5, Do.READ, b"x"), Step(1, Do.LOOKUP, b"x")]
    faults = [Fault(3, Go.EXHAUST, name) for name in "ab"]

    assert broken(simulate(fragile, [steps], faults)) == {"posix-semantics"}
    assert not broken(simulate(TREES["pair"], [steps], faults))


def slow_heal(server, start, call, until):
    return [
        Fault(start, Go.KILL, server),
        Fault(start + 5, Go.RESTART, server),
        Fault(start + 5, Go.HOLD_HEALER, server, seconds=until - start - 5, every=call),
    ]


@pytest.mark.parametrize(("until", "is_healed"), [(15, True), (60, False)])
def test_held_healer_heals_only_once_released(until, is_healed):
    steps = [Step(4, Do.CREATE, b"x"), Step(30, Do.LOOKUP, b"y")]
    faults = [*slow_heal("c", 3, 1, until), Fault(30, Go.KILL, "c")]

    assert ("/x" in simulate(TREES["three"], [steps], faults).left["c"].image) == is_healed


@pytest.mark.parametrize(
    ("change", "leaf", "first", "call"),
    soak_except(
        product(["rename", "write"], "bd", ["upper", "lower"], range(1, 60)),
        ci=[("rename", "b", "upper", 1), ("write", "d", "upper", 8)],
    ),
)
def test_removed_file_stays_removed_wherever_upper_healer_is_held(change, leaf, first, call):
    target = b"y" if change == "rename" else b""
    steps = [Step(0, Do.CREATE, b"x"), Step(0, Do.WRITE, b"x"), Step(4, Do(change), b"x", target=target)]
    steps += [Step(12, Do.UNLINK, target or b"x"), Step(30, Do.LOOKUP, b"x")]
    faults = [*slow_heal("cd", 3, call, 30), *slow_heal(leaf, 15, 1, 40 if first == "upper" else 25)]
    history = simulate(TREES["sites-without-quorum"], [steps], faults)

    assert not failure_report(history)
    assert [*history.images["a"]] == ["/"]


def test_held_upper_healer_exposes_planted_bug():
    with planted("L101"), pytest.raises(AssertionError, match="no-resurrection"):
        test_removed_file_stays_removed_wherever_upper_healer_is_held("rename", "b", "upper", 1)
