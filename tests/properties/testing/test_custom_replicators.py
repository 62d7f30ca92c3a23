"""The checks judge a replicator other than afr by what its callers observe, and report what they leave out."""

import errno
from functools import partial

import pytest

from examples.plugin_mirror import Backup
from examples.quorum import Quorum, Transaction
from tests.proofs.quorum_bugs import SmallReadQuorum, replicator
from tests.support.cases import nightly
from tests.support.kit.machines import machine_of, mirror
from tests.support.kit.write_all import WriteAll
from tests.support.rules import blame_plan
from tests.support.simulation.toy_replicator import Toy
from volgraph import Translator, fail, testing
from volgraph.graph import ROOT_GFID
from volgraph.graph.admin import Healable
from volgraph.graph.healing import HealItem, HealReport
from volgraph.testing import CheckFailed, brick, node
from volgraph.testing.replicators import AFR_INVARIANTS
from volgraph.testing.simulation.plan import Do, Fault, Go, Step
from volgraph.testing.sweeps.invariants import Majority
from volgraph.translators import Afr, Memory

CREATE, WRITE = Step(1, Do.CREATE, b"x"), Step(4, Do.WRITE, b"x")


def faults(make, names="ab", **options):
    return testing.check_faults(partial(make, "top", **options), copies=len(names), faults_max=1)


def heal_faults(make, names="ab", **options):
    return testing.check_heal_faults(partial(make, "top", **options), copies=len(names), examples=20)


def stack(make, names="ab", **options):
    return testing.check_stack(machine_of(partial(make, "top", **options), names), examples=1)


def simulation(make, names="ab", **options):
    return testing.check_simulation(node(make, *map(brick, names), **options), examples=1)


def in_mirror(make):
    return testing.check_in_mirror(lambda child: make("top", [child, Memory("other")]), replay="leg: write /f 9")


def translator(make):
    return testing.check_translator(partial(make, "top"), children=2, replay="served: offline b; write /f 9")


def one_write(make, *more_steps, faults=(), **options):
    tree = node(make, brick("a"), brick("b"), **options)
    return testing.check_simulation(tree, workload=[[CREATE, WRITE, *more_steps]], faults=faults, examples=1)


def violated(check, *args, **kwargs):
    with pytest.raises(CheckFailed) as caught:
        check(*args, **kwargs)
    return {line.partition(":")[0] for line in caught.value.report.splitlines()}


# --- correct replicators ---


@pytest.mark.parametrize("check", [faults, heal_faults, stack, simulation])
@pytest.mark.parametrize(("make", "names"), [(WriteAll, "ab"), nightly(Quorum, "abc")])
def test_correct_replicator_passes_without_changelog_or_healer(check, make, names):
    result = check(make, names)

    assert {"differences-recorded", "heal-converges"} <= result.left_out.keys()
    assert "no-stale-reads" not in result.left_out
    assert all(name in str(result) for name in result.left_out)


@pytest.mark.parametrize("check", [in_mirror, translator])
def test_replica_of_afr_needs_no_healer(check):
    assert check(WriteAll).left_out.keys() == {"heal-converges"}


@pytest.mark.parametrize("check", [faults, heal_faults, stack, simulation])
def test_no_invariant_is_left_out_for_afr(check):
    needs_loop = {"strict-and-guarded-rules"} if check in (faults, heal_faults) else set()

    assert check(Afr).left_out.keys() == needs_loop


@pytest.mark.parametrize("check", [stack, simulation])
def test_healer_that_copies_everything_passes(check):
    assert "heal-converges" not in check(Backup).left_out


def test_afr_over_replicator_does_not_compare_its_bricks():
    class Opaque(WriteAll):
        async def writev(self, call, fd, *args):
            await self.children[1].fsetxattr(call, fd, {"user.private": b"1"})
            return await self.relay(Translator.writev, call, fd, *args)

    tree = blame_plan("mirror", brick("a"), node(Opaque, brick("b"), brick("c")))

    assert testing.check_simulation(tree, workload=[[CREATE, WRITE]], faults=[], examples=1).runs == 1


def test_readers_may_disagree_about_failed_write():
    plan = [Fault(3, Go.FAIL_FOP, "b", fop="writev"), Fault(8, Go.KILL, "a")]

    result = one_write(WriteAll, Step(1, Do.READ, b"x"), Step(5, Do.READ, b"x"), faults=plan)

    assert {"monotonic-reads", "acked-writes-kept"} <= result.left_out.keys()


def test_quorum_argument_allows_stale_lone_replica():
    def factory(bricks):
        return WriteAll("top", [mirror(bricks[:2]), bricks[2]])

    check = partial(testing.check_faults, factory, copies=3, replay="OK OK OK REQUEST_LOST")

    assert "no-stale-reads" in violated(check)
    assert check(quorum=bool).left_out.keys() >= set(AFR_INVARIANTS)


# --- planted bugs ---


@pytest.mark.parametrize(
    ("check", "bug", "invariant"),
    [
        (faults, {"acks_early": "writev"}, "no-stale-reads"),
        (faults, {"skips": "writev"}, "no-stale-reads"),
        (heal_faults, {"acks_early": "writev"}, "no-stale-reads"),
        (stack, {"acks_early": "writev"}, "acked-writes-kept"),
        (stack, {"acks_early": "unlink"}, "no-resurrection"),
        (stack, {"skips": "fsync"}, "fsync-durable"),
        (
            partial(one_write, faults=[Fault(3, Go.FAIL_FOP, "a", fop="writev")]),
            {"acks_early": "writev"},
            "no-stale-reads",
        ),
    ],
)
def test_bug_in_write_all_is_found(check, bug, invariant):
    found = violated(check, WriteAll, **bug)

    assert invariant in found
    assert found.isdisjoint([*AFR_INVARIANTS, "heal-converges"])


def test_read_repair_does_not_hide_stale_replica():
    class ReadsAnyReplica(SmallReadQuorum):
        def require(self, quorum):
            Transaction.require(self, 1)

    assert "no-stale-reads" in violated(
        testing.check_faults, replicator(ReadsAnyReplica), copies=3, replay="REQUEST_LOST"
    )


@pytest.mark.parametrize("check", [faults, one_write])
def test_unreadable_write_counts_as_lost(check):
    assert "acked-writes-kept" in violated(check, WriteAll, refuses=("readv",))


@pytest.mark.parametrize("check", [faults, heal_faults, stack, one_write, in_mirror])
def test_custom_healer_must_finish(check):
    class NeverDone(WriteAll, Healable):
        async def pending(self):
            return HealReport(pending=[HealItem(ROOT_GFID)])

        async def heal(self, request):
            return await self.pending()

    assert "heal-converges" in violated(check, NeverDone)


def test_bricks_of_custom_replicator_lose_power():
    tree = node(WriteAll, brick("a"), brick("b"))

    assert any(fault.loses_power for fault in testing.draw_faults(0, tree, count=50))


def test_named_invariant_of_afr_applies_to_any_stack():
    arguments = {"quorum": Majority(2), "faults_max": 1, "invariants": ["sound-blame"]}

    assert "sound-blame" in violated(testing.check_faults, partial(Toy, "toy", fault="F10"), **arguments)


# --- refusing everything is no pass ---


@pytest.mark.parametrize("check", [testing.check_faults, testing.check_heal_faults])
def test_sweep_fails_if_change_is_always_refused(check):
    assert "available" in violated(check, partial(WriteAll, "top", refuses=("create",)), testing.CREATE)


@pytest.mark.parametrize("fop", ["create", "writev"])
def test_simulation_fails_if_nothing_can_be_written(fop):
    assert "available" in violated(simulation, WriteAll, refuses=(fop,))


def test_stack_check_fails_if_every_change_is_refused():
    class NoFiles(Translator):
        async def create(self, *args):
            raise fail(errno.EROFS)

        mknod = create

    machine = machine_of(partial(NoFiles, "top"), "a")
    machine.allowed_errors = [errno.EROFS]

    assert "available" in violated(testing.check_stack, machine, examples=1)
