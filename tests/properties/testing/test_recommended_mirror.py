"""The checks run on the strict mirror or name one that does, and none passes a stack that `open` refuses."""

from functools import partial

import anyio
import pytest

from tests.support.cases import nightly
from tests.support.rules import blame_mirror
from volgraph import SpecError, Translator, testing
from volgraph.testing import afr, brick, check_translator, node, served
from volgraph.testing.conformance import contracts
from volgraph.testing.simulation.history import violations
from volgraph.testing.simulation.plan import Do, Fault, Go, Step
from volgraph.translators import Afr, Cipher, Memory

SWEEPS = ("check_faults", "check_heal_faults")
BRICKS = [*map(brick, "abc")]
WRITE = [[Step(1.0, Do.CREATE, b"x"), Step(1.0, Do.WRITE, b"x")]]


class Plain(Translator):
    pass


def plain(child):
    return Plain("plain", [child])


def checks(**options):
    """Return a short run of each check on a strict mirror with these options."""
    mirror = partial(Afr.recommended, "mirror", **options)
    tree = node(Afr.recommended, *BRICKS, **options)

    def stack():
        return mirror(map(Memory, "abc"))

    class Machine(testing.StackMachine):
        brick_names = "abc"

        def stack(self, bricks):
            return mirror(bricks)

    return {
        "translator": lambda: check_translator(mirror, children=3, replay="below-trash: write /f 9").passed,
        "conformance": lambda: testing.check_conformance(brick=stack, replay="read_returns_written_data").contracts,
        "contract": lambda: testing.run(lambda: contracts(brick=False)[0].prove(stack()), 0),
        "in-mirror": lambda: testing.check_in_mirror(brick=stack, replay="leg: write /f 9").changes,
        "directory": lambda: testing.check_against_directory(brick=stack, replay="[('mkdir', b'd', 0o755)]").total,
        "stack": lambda: testing.check_stack(Machine, replay="write('/x', 300, True)").acknowledged,
        "consistency": lambda: testing.check_consistency(mirror, copies=3, replay="0 one put x").scenes,
        "simulation": lambda: testing.check_simulation(tree, workload=WRITE, faults=[], examples=1).acknowledged,
        "served": lambda: testing.simulate(node(Plain, served(tree)), WRITE).events,
        **{name: partial(getattr(testing, name), mirror, copies=3) for name in SWEEPS},
    }


@pytest.mark.parametrize("name", [name for name in checks() if name not in SWEEPS])
def test_check_runs_on_recommended_mirror(name):
    assert checks()[name]()


@pytest.mark.parametrize("name", SWEEPS)
def test_sweep_names_the_check_for_strict_writes_in_one_line(name):
    with pytest.raises(ValueError, match=r"^strict-writes .* check_consistency.*$"):
        checks()[name]()


@pytest.mark.parametrize("name", SWEEPS)
@pytest.mark.parametrize(("copies", "options"), [(3, {}), (2, {"quorum_type": "auto"})], ids=["strict", "guarded"])
def test_sweep_runs_plain_mirror_under_blame_rules_and_reports_it(name, copies, options):
    sweep = partial(getattr(testing, name), copies=copies, faults_max=0)

    plain, opted_out = (sweep(partial(make, "mirror", **options)) for make in (Afr, blame_mirror))

    assert (plain.schedules, plain.acked, opted_out.left_out) == (opted_out.schedules, opted_out.acked, {})
    assert "mirror ran with strict-writes off" in plain.left_out["strict-and-guarded-rules"]


@pytest.mark.parametrize("name", checks())
def test_check_refuses_stack_that_open_refuses(name):
    with pytest.raises(SpecError, match="favorite-child-policy"):
        checks(favorite_child_policy="newest")[name]()


def test_simulation_knows_recommended_node_as_afr():
    expected = afr("mirror", *BRICKS, strict_writes=True)

    assert node(Afr.recommended, *BRICKS) == expected


class ReversesWrites(Translator):
    async def writev(self, call, fd, data, *args):
        return await self.child.writev(call, fd, bytes(data)[::-1] if self.name.endswith("-b") else data, *args)


@pytest.mark.parametrize("layer", [Plain, ReversesWrites])
def test_simulation_compares_the_plaintext_of_encrypted_replicas(tmp_path, layer):
    (key := tmp_path / "key").write_text("11" * 32)
    a, b = (node(Cipher, brick(name), name=f"cipher-{name}", key_file=str(key)) for name in "ab")
    tree = node(Afr.recommended, a, node(layer, b, name="layer-b"), brick("c"))

    found = violations(testing.simulate(tree, WRITE, linearizable=True))

    assert any("heal-converges: mirror: /x" in each for each in found) if layer is ReversesWrites else not found


# --- the strict positions ---------------------------------------------------------------------------------------------


def pair(child):
    return blame_mirror("pair", [child, Memory("other")])


@pytest.mark.parametrize("stage", ["leg-strict", "served-strict"])
def test_position_that_open_refuses_is_left_out(stage):
    stats = check_translator(pair, replay=stage)

    assert not stats.passed
    assert "strict-writes" in stats.left_out[stage]


@pytest.mark.parametrize("stage", ["leg-strict", "served-strict"])
def test_position_that_would_flatten_the_translator_is_left_out(stage):
    stats = check_translator(partial(Afr, "pair"), children=2, replay=stage)

    assert "flattens" in stats.left_out[stage]


def test_check_in_mirror_refuses_requested_position_that_open_refuses():
    with pytest.raises(SpecError, match="strict-writes"):
        testing.check_in_mirror(pair, positions=["leg-strict"])


@pytest.mark.parametrize("stage", ["leg", "above", "served"])
def test_exclusion_covers_its_strict_counterpart_but_not_the_reverse(stage):
    strict = f"{stage}-strict"

    assert check_translator(plain, without={stage: "why"}, replay=strict).left_out == {strict: "why"}
    assert check_translator(plain, without={strict: "why"}, replay=f"{stage}: mkdir /d").passed


@pytest.mark.parametrize("stage", ["leg-strict", nightly("served-strict")])
def test_majority_does_not_hide_a_faulty_replica(stage):
    for seed in range(3):  # the gfid decides which replica is read
        with pytest.raises(testing.CheckFailed, match="no-stale-reads"):
            check_translator(lambda child: ReversesWrites("plugin", [child]), replay=f"{stage}: write /f 9", seed=seed)


# --- a client that is killed while it starts --------------------------------------------------------------------------


class SlowStart(Translator):
    async def start(self):
        await anyio.sleep(1)


def test_simulation_restarts_client_that_is_killed_while_starting():
    history = testing.simulate(node(SlowStart, brick("a")), WRITE, [Fault(0.5, Go.CLIENT_KILL, "a", 0, 1.0)])

    assert history.happened[Go.CLIENT_KILL.value] == 1
    assert [event.acked for event in history.events[:2]] == [True, True]


def test_scene_restarts_client_that_is_killed_while_starting():
    stats = testing.check_consistency(partial(SlowStart, "slow"), copies=1, replay="0.5 one dies; 5 one put x")

    assert stats.met["puts acknowledged"] == 1
