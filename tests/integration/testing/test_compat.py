"""The kit's retired names keep their released arguments, results and exceptions. Other tests use the current names."""

import errno
import pickle
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support.kit.pytest_process import run_pytest
from tests.support.simulation.toy_replicator import Toy
from volgraph import Translator, testing
from volgraph.testing import compat
from volgraph.testing.conformance import contracts
from volgraph.testing.conformance.harness import Contract
from volgraph.testing.simulation.plan import Do, Fault, Go, Step
from volgraph.testing.sweeps.invariants import INVARIANTS, MEANINGS, Majority
from volgraph.testing.sweeps.operations import WRITEV
from volgraph.translators import Afr, Memory

ALIASES = {"Fated": "FaultInjector", "Hunted": "ConsistencyStats", "Survived": "CrashStats"}
WRAPPERS = {
    *("Broken", "assert_invariants", "assert_or_shrink", "check", "hunt", "like_a_directory"),
    *("play", "survives", "sweep", "sweep_heal", "violations"),
}
CONTRACT_NAMES = [
    line for line in Path(__file__).with_name("released_contracts.txt").read_text().splitlines() if line[0] != "#"
]
WITHDRAWN = {
    "an_fcntl_lock_asks_for_an_fd_that_could_do_what_it_keeps_others_from": "any_fd_can_take_any_lock_as_flock_may"
}


class UpperCasesReads(Translator):
    """An example from the released manual."""

    async def readv(self, *args):
        reply = await self.child.readv(*args)
        return reply.with_data(bytes(reply.data).upper())


class CorruptsReads(Translator):
    async def readv(self, *args):
        reply = await self.child.readv(*args)
        return reply.with_data(bytes(byte ^ 1 for byte in reply.data))


def upper_casing(child):
    return UpperCasesReads("upper", [child])


def corrupting(child):
    return CorruptsReads("corrupting", [child])


def mirror(bricks):
    return Afr("mirror", bricks)


def corrupting_mirror(bricks):
    return corrupting(mirror(bricks))


def test_retired_names_are_exported_but_hidden_from_dir():
    """A newly retired name fails this test: list it above, and add a test for it."""
    assert set(testing.__all__) - set(dir(testing)) == {*ALIASES, *WRAPPERS}


@pytest.mark.parametrize("name", ALIASES)
def test_retired_class_name_is_alias_of_current_one(name):
    assert getattr(testing, name) is getattr(testing, ALIASES[name])


@pytest.mark.parametrize("name", ["check", "like_a_directory", "sweep"])
def test_retired_check_rejects_factory_that_returns_none(name):
    with pytest.raises(TypeError, match="the factory must return a translator, not None"):
        getattr(testing, name)(lambda child: None)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_check_passes_released_upper_case_example(backend):
    assert testing.check(upper_casing, backend=backend).contracts >= 80


def test_check_raises_plain_assertion_error_and_skips_by_released_name():
    name = "what_is_written_is_read"
    only = [contract for contract in contracts() if contract.name == name]

    with pytest.raises(AssertionError, match=f"1 of 1 contracts.*\n  {name}: ") as caught:
        testing.check(corrupting, only=only)

    assert type(caught.value) is AssertionError
    assert "on purpose" in str(testing.check(corrupting, only=only, without={name: "on purpose"}))


def test_contracts_keep_released_names_for_filters_and_pytest_ids():
    assert {*CONTRACT_NAMES} - {each.name for each in contracts()} == {*WITHDRAWN}
    assert all(str(each) == each.name for each in contracts())


def test_custom_contract_keeps_name_that_equals_built_in_title():
    async def read_returns_written_data(bench): ...

    assert Contract(read_returns_written_data).name == "read_returns_written_data"


def test_every_released_name_skips_and_replays_its_contract():
    by_name = {each.name: each for each in contracts()}
    for name in CONTRACT_NAMES:
        only = [by_name[WITHDRAWN.get(name, name)]]

        skipped = testing.check_conformance(only=only, without={name: "on purpose"})
        replayed = testing.check_conformance(only=only, replay=name, examples=1)

        assert (skipped.contracts, skipped.left_out, replayed.contracts) == (0, {name: "on purpose"}, 1)


def test_changed_contracts_accepts_every_released_name():
    class Declares(CorruptsReads):
        changed_contracts = dict.fromkeys(CONTRACT_NAMES, "on purpose")

    released = [each for each in contracts() if each.name in CONTRACT_NAMES]

    stats = testing.check_conformance(lambda child: Declares("declares", [child]), only=released)

    assert (stats.contracts, stats.left_out) == (0, Declares.changed_contracts)


@pytest.mark.parametrize("replay", ["contracts: what_is_written_is_read", "directory: [('listdir', b'')]"])
def test_check_translator_accepts_every_released_name(replay):
    without = dict.fromkeys(CONTRACT_NAMES, "on purpose")

    assert testing.check_translator(corrupting, without=without, replay=replay).passed


def test_replay_by_released_name_reports_title():
    with pytest.raises(testing.CheckFailed, match=r"1 of 1 contracts.*\n  read_returns_written_data: "):
        testing.check_conformance(corrupting, replay="what_is_written_is_read")


def test_inapplicable_contracts_are_keyed_by_released_name():
    stats = testing.check_conformance(lambda child: mirror([child, Memory("b")]), replay="open_of_symlink_is_eloop")

    assert [*stats.inapplicable] == ["only_files_are_opened"]


def test_like_a_directory_passes_released_upper_case_example(tmp_path):
    steps = [("write_bytes", b"f", b"TEXT"), ("read_bytes", b"f")]  # replayed steps are not upper-cased

    testing.like_a_directory(upper_casing, replay=steps, folder=tmp_path)
    testing.like_a_directory(upper_casing, steps=200, seed=1, directory=lambda: tempfile.mkdtemp(dir=tmp_path))
    with pytest.raises(AssertionError):
        testing.like_a_directory(corrupting, replay=steps, folder=tmp_path)


def test_like_a_directory_failure_prints_working_replay_call(tmp_path):
    with pytest.raises(AssertionError) as caught:
        testing.like_a_directory(corrupting, steps=200, seed=1, folder=tmp_path)
    difference, _, call = str(caught.value).partition("\n\nTo replay it, with the same factory and brick:\n\n")

    with pytest.raises(AssertionError) as replayed:
        exec(call, {"testing": testing, "factory": corrupting, "brick": lambda: Memory("brick")})

    assert type(caught.value) is AssertionError
    assert str(replayed.value) == difference


def test_like_a_directory_without_hypothesis_has_install_hint():
    script = "import sys; sys.modules['hypothesis'] = None; from volgraph.testing import like_a_directory"

    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)

    assert 'needs hypothesis; in the volgraph checkout, run: pip install ".[test]"' in result.stderr


class CorruptsCarriageReturns(Translator):
    async def readv(self, *args):
        reply = await self.child.readv(*args)
        return reply.with_data(bytes(reply.data).replace(b"\r", b"\n"))


SEARCH_OPTIONS = {
    "check": {"only": [each for each in contracts() if each.name.startswith("large_contents")]},
    "like_a_directory": {"steps": 480, "seed": 0},
}


@pytest.mark.parametrize("name", SEARCH_OPTIONS)
def test_retired_check_accepts_upper_casing_but_no_other_corruption(name):
    check, options = getattr(testing, name), SEARCH_OPTIONS[name]

    check(upper_casing, **options)
    with pytest.raises(AssertionError) as caught:
        check(lambda child: CorruptsCarriageReturns("corrupting", [child]), **options)

    assert max(map(len, str(caught.value).splitlines())) < 300


def test_hunt_runs_given_number_of_scenes():
    assert testing.hunt(mirror, scenes=2).scenes == 2
    with pytest.raises(ValueError, match="scenes=0 would try nothing"):
        testing.hunt(mirror, scenes=0)


def test_hunt_raises_broken_with_scene_that_play_replays():
    with pytest.raises(testing.Broken) as caught:
        testing.hunt(corrupting_mirror, scenes=3, seed=1)
    scene = caught.value.replay

    assert str(caught.value) == f"{caught.value.story}\nreplay: assert not play({scene!r}, ...).wrong"
    assert testing.play(scene, corrupting_mirror, seed=1).wrong
    assert not testing.play(scene, mirror, seed=1).wrong
    with pytest.raises(ValueError, match="nothing to play"):
        testing.play(scene)


def write_without_fsync(directory):
    (directory / "file").write_text("text")


def check_file(directory, promised):
    assert not promised or (directory / "file").read_text() == "text"


def test_survives_raises_replayable_and_picklable_broken():
    with pytest.raises(testing.Broken) as caught:
        testing.survives(write_without_fsync, check_file)
    error = caught.value
    with pytest.raises(testing.CheckFailed) as replayed:
        testing.survives(write_without_fsync, check_file, replay=error.replay)

    assert str(error) == f"{error.story}\nreplay: survives(..., replay={error.replay!r})"
    assert replayed.value.story == pickle.loads(pickle.dumps(error)).story == error.report


def test_survives_limits_cases_with_most():
    assert testing.survives(write_without_fsync, lambda *_: None, most=1).cut_short
    with pytest.raises(ValueError, match="most=0 would try nothing: choose 1 or more"):
        testing.survives(write_without_fsync, check_file, most=0)


def test_every_invariant_has_released_id_and_explanation():
    assert INVARIANTS.keys() <= set(compat.NAMES.values()) <= MEANINGS.keys()


@pytest.mark.parametrize("name", ["sweep", "sweep_heal"])
def test_sweep_accepts_factory_or_replicate_and_reports_ids(name):
    sweep = getattr(testing, name)

    reports = [sweep(**{argument: corrupting_mirror}, faults_max=0) for argument in ("factory", "replicate")]

    assert reports[0].broken == reports[1].broken
    assert "I02" in reports[0].broken
    assert "I02 means" in str(reports[0])
    assert not sweep(mirror, faults_max=0).violations
    with pytest.raises(TypeError, match="either factory or replicate"):
        sweep()


@pytest.mark.parametrize("name", ["sweep", "sweep_heal"])
def test_sweep_selects_invariants_by_id_and_replays_given_schedule(name):
    report = getattr(testing, name)(corrupting_mirror, invariants=["I02"], given=[])

    assert {(each.invariant, each.replay) for each in report.violations} == {("I02", f"{name}(..., given=[])")}


def test_sweep_violation_replays_from_printed_call():
    def toy(children):
        return Toy("toy", children, fault="F10")

    options = {"quorum": Majority(2), "invariants": ["I05"]}
    found = testing.sweep(toy, WRITEV, 2, faults_max=1, **options).violations

    assert found
    for each in found[:3]:
        call = each.replay.replace("...", "toy, WRITEV, 2, **options")
        names = {name: getattr(testing, name) for name in ("sweep", "OK", "REQUEST_LOST", "REPLY_LOST", "failing")}
        replayed = eval(call, {**names, "errno": errno, "toy": toy, "WRITEV": WRITEV, "options": options})
        assert replayed.schedules == 1
        assert each in replayed.violations
        assert each.invariant == "I05"


def simulate_two_writers(partitioned):
    tree = testing.afr("mirror", testing.brick("a"), testing.brick("b"), quorum="none")
    create, write = Step(0.0, Do.CREATE, b"x"), Step(100.0, Do.WRITE, b"x")
    faults = [Fault(5.0, Go.PARTITION, "b", 0), Fault(5.0, Go.PARTITION, "a", 1)] if partitioned else []
    return testing.simulate(tree, [[create, write], [write]], faults, seed=9)


def test_violations_of_history_start_with_invariant_id():
    assert testing.violations(simulate_two_writers(partitioned=False)) == []
    assert any(each.startswith("I07: ") for each in testing.violations(simulate_two_writers(partitioned=True)))


@pytest.mark.parametrize("name", ["assert_invariants", "assert_or_shrink"])
def test_history_assertion_reports_invariant_id_seed_and_faults(name):
    getattr(testing, name)(simulate_two_writers(partitioned=False))
    with pytest.raises(AssertionError) as caught:
        getattr(testing, name)(simulate_two_writers(partitioned=True))

    for part in ("I07", "seed 9 on asyncio", "at 5.000 s partition client-0 and b"):
        assert part in str(caught.value)


FAILING_TESTS = """
from contextlib import suppress

from volgraph import Translator
from volgraph.testing import WRITEV, play, sweep
from volgraph.translators import Afr


class Pair(Translator):
    async def relay(self, fop, *args):
        replies = []
        for disk in self.children:
            with suppress(OSError):
                replies.append(await getattr(disk, fop.__name__)(*args))
        return replies[0]


def split(disks):
    return Afr("mirror", disks, quorum_type="none")


def test_scene():
    scene = "0 one put x; 10 one loses b; 10 two loses a; 20 one put x; 20 two put x; 30 one finds b; 30 two finds a"
    assert not play(scene, split).wrong


def test_sweep():
    report = sweep(lambda disks: Pair("pair", disks), WRITEV, faults_max=1)
    assert not report.violations, report


def test_another():
    raise ValueError
"""


def test_play_and_sweep_reports_follow_failed_assert(tmp_path):
    (tmp_path / "test_it.py").write_text(FAILING_TESTS)

    scene, report, another = run_pytest(tmp_path).split("\n___")[1:]

    assert "seconds  one         two         last" in scene
    assert "\n    replay: sweep(..., given=[" in report
    assert "volgraph report" not in another.partition("short test summary")[0]


def test_scenes_flag_sets_number_of_examples(tmp_path):
    (tmp_path / "test_it.py").write_text(
        "from volgraph.testing import _options\ndef test(): assert _options.examples == 7"
    )

    assert "1 passed" in run_pytest(tmp_path, "--volgraph-scenes=7")
