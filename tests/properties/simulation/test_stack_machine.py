"""`StackMachine` passes correct stacks, finds planted bugs with any seed, and shrinks and replays failures."""

import errno
import subprocess
import sys

import anyio
import pytest
from hypothesis.stateful import invariant

from tests.support.cases import nightly_except
from tests.support.kit.machines import (
    Inverted,
    NoSync,
    SwallowsErrors,
    above,
    heals_from_the_wrong_source,
    machine_of,
    mirror,
    on_replicas,
)
from tests.support.rules import blame_mirror
from volgraph import Translator
from volgraph.graph import fail
from volgraph.testing import CheckFailed, check_stack
from volgraph.translators import Unify

OneBrick = machine_of(lambda bricks: bricks[0], "a")
CORRECT = {
    "two replicas": machine_of(mirror),
    "three replicas": machine_of(mirror, "abc"),
    "nested": machine_of(
        lambda bricks: blame_mirror("top", [blame_mirror("left", bricks[:2]), blame_mirror("right", bricks[2:])]),
        "abcd",
    ),
    "plugin above": machine_of(above(Inverted)),
    "plugin on one leg": machine_of(on_replicas(Inverted, "b")),
    "pool": machine_of(lambda bricks: Unify("pool", bricks[1:], namespace=bricks[0]), "abc"),
}


def failure(machine, **arguments):
    """Return the failure of a search, after checking that it replays."""
    with pytest.raises(CheckFailed) as caught:
        check_stack(machine, **arguments)
    with pytest.raises(CheckFailed) as replayed:
        check_stack(machine, replay=caught.value.replay)
    assert replayed.value.report == caught.value.report
    return caught.value


@pytest.mark.parametrize("examples", [3, pytest.param(1000, marks=pytest.mark.soak)])
@pytest.mark.parametrize("name", nightly_except(CORRECT, ci=["two replicas"]))
def test_stack_check_passes_correct_stack(name, examples):
    checked = check_stack(CORRECT[name], examples=examples, seed=len(name))

    assert checked.examples > examples
    assert checked.acknowledged > checked.examples


def test_stack_check_allows_conflict_on_unsynced_file():
    steps = "write('/y', 1); disconnect('a'); write('/y', 70000); heal(); power_loss(); write('/y', 1)"

    assert check_stack(CORRECT["two replicas"], replay=steps).examples == 1


# A single random example must suffice, so that no seed is lucky.


@pytest.mark.parametrize(
    "stack", [above(NoSync), on_replicas(NoSync, "ab"), on_replicas(NoSync, "a"), on_replicas(NoSync, "b")]
)
def test_stack_check_detects_no_op_fsync(stack):
    assert failure(machine_of(stack), examples=1).report.startswith("fsync-durable:")


@pytest.mark.parametrize("stack", [above(SwallowsErrors), *(on_replicas(SwallowsErrors, name) for name in "abc")])
def test_stack_check_detects_swallowed_write_error(stack):
    assert "fail_writes" in failure(machine_of(stack, "abc"), examples=1).replay


@pytest.mark.parametrize("name", ["two replicas", "three replicas", "nested"])
def test_stack_check_detects_heal_from_wrong_source(name):
    with heals_from_the_wrong_source():
        assert failure(CORRECT[name], examples=1).replay.endswith("heal()")


@pytest.mark.nightly
def test_failure_of_user_invariant_is_shrunk():
    class NeverTruncated(OneBrick):
        @invariant()
        def not_truncated(self):
            assert "truncate" not in [step.rule for step in self.acknowledged], "truncated"

    found = failure(NeverTruncated)

    assert found.report.startswith("AssertionError: truncated (test_stack_machine.py:")
    assert found.replay.count(";") == 1


def test_invariants_see_the_model_the_operations_and_the_bricks():
    machine = CORRECT["plugin on one leg"]()
    machine.write("/x", 3, sync=True)
    machine.disconnect("a")
    machine.rename("/x", "/y")
    machine.fail_writes()
    machine.append("/d/z", 1)
    a, b = machine.bricks.values()

    assert (machine.model, machine.durable) == ({"/x": None, "/y": b"\1\2\3"}, set())
    assert [str(step) for step in machine.acknowledged] == ["write('/x', 3, True)", "rename('/x', '/y')"]
    assert (a.online, a.files, b.files["/y"]) == (False, {"/x": b"\1\2\3"}, b"\xff\xfe\xfd")
    assert any(b.xattrs["/"]["trusted.afr.a"])
    machine.teardown()


def test_lost_reply_fails_change_that_took_effect():
    machine = OneBrick()
    machine.write("/x", 3)
    machine.lose_reply("a")
    machine.unlink("/x")

    assert ("/x" in machine.model, machine.bricks["a"].files) == (False, {})
    machine.teardown()


def test_error_without_fault_fails_check_unless_allowed():
    class Full(Translator):
        async def writev(self, *args):
            raise fail(errno.EDQUOT)

    machine = machine_of(above(Full))
    assert failure(machine).report.startswith("available:")

    machine.allowed_errors = [errno.EDQUOT]
    assert check_stack(machine, replay="write('/x', 1)").acknowledged == 0


def test_stack_check_reports_hang():
    class Stuck(Translator):
        async def unlink(self, *args):
            await anyio.sleep_forever()

    assert failure(machine_of(above(Stuck))).report.startswith("bounded-time:")


@pytest.mark.parametrize(
    "text", ["write(", "fly()", "import os", "write(open('/x'))", "write('/x')", "disconnect('q')"]
)
def test_stack_check_rejects_invalid_replay_text(text):
    with pytest.raises(ValueError, match="replay: "):
        check_stack(OneBrick, replay=text)


def test_async_invariant_is_refused():
    class Async(OneBrick):
        @invariant()
        async def never_awaited(self):
            raise AssertionError

    with pytest.raises(TypeError, match="never_awaited must not be async"):
        check_stack(Async, replay="read()")


def test_kit_imports_without_hypothesis_but_check_stack_needs_it():
    program = (
        "import sys; sys.modules['hypothesis'] = None; from volgraph import testing; testing.run; testing.check_stack"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)

    assert "check_stack needs hypothesis" in done.stderr
