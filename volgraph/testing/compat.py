"""The kit's released names, with their own arguments and their own ways of reporting a failure.

They run the same code as the checks that replace them. `check` and `like_a_directory` write no lower-case letters,
because a released example, a translator that upper-cases what it reads, must pass them. Likewise, the sweeps accept a
stack that `open` refuses, because their released example does not declare its several children.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Literal

import attrs

from . import _options
from ._common import Brick, CheckFailed, Factory, made_by, memory_brick
from .conformance.check import NO_CONTRACTS, ORDERS, ConformanceStats, run_contracts
from .conformance.compat import RELEASED_NAMES
from .conformance.harness import LARGE_UPPER_CASE, Contract
from .crash.check import Check, CrashStats, Work, check_crash_safety
from .simulation import history as histories
from .simulation import stage
from .simulation.consistency import ConsistencyStats, Story, check_consistency, perform
from .simulation.history import History
from .simulation.scene import disks_of, read
from .simulation.simulate import shrunk_report
from .simulation.stores import Files, MakesStore
from .sweeps import sweep as sweeps
from .sweeps.harness import Replicate
from .sweeps.injection import OK, Fate, FaultInjector, Phase
from .sweeps.invariants import INVARIANTS, Quorum
from .sweeps.operations import WRITEV, Operation
from .sweeps.sweep import SweepReport, Violation

if TYPE_CHECKING:
    from .model.runner import Tally
    from .model.steps import Step

Fated = FaultInjector
"""Another name for `FaultInjector`."""
Hunted = ConsistencyStats
"""Another name for `ConsistencyStats`."""
Survived = CrashStats
"""Another name for `CrashStats`."""

# --- check and like_a_directory raise AssertionError ------------------------------------------------------------------


def check(
    factory: Factory,
    *,
    brick: Brick = memory_brick,
    backend: str = "asyncio",
    only: Iterable[Contract] | None = None,
    without: Mapping[str, str] = NO_CONTRACTS,
    disable: Iterable[str] | str = (),
) -> ConformanceStats:
    """Like `check_conformance`, but raise a plain `AssertionError`, which lists contracts by `name`."""
    __tracebackhide__ = True
    search = _options.Search(ORDERS, seed=0, replay="")
    try:
        return run_contracts(factory, brick, backend, only, without, disable, search, LARGE_UPPER_CASE)
    except CheckFailed as error:
        report = re.sub(r"\w+", lambda word: RELEASED_NAMES.get(word[0], word[0]), error.report)
        raise AssertionError(report) from None


def like_a_directory(
    factory: Factory,
    *,
    brick: Brick = memory_brick,
    steps: int = 2000,
    backend: str = "asyncio",
    seed: int | None = None,
    directory: Callable[[], str | os.PathLike[str]] | None = None,
    folder: str | os.PathLike[str] | None = None,
    replay: Iterable[Step] | None = None,
    without: Mapping[str, str] | None = None,
) -> Tally:
    """Like `check_against_directory`, but run about `steps` steps, and raise a plain `AssertionError`.

    `directory` returns a directory with the same contents as `brick()`; by default an empty one is created in `folder`.
    If `seed` is None, the Hypothesis profile chooses it. `replay` is a list of steps.
    """
    __tracebackhide__ = True
    from .model.rules import LeftOut, shown  # these need Hypothesis, and the other names do not
    from .model.runner import Runner, find_difference

    def upper_case(step: Step) -> Step:
        return (*step[:2], step[2].upper(), *step[3:]) if step[0] in ("write_bytes", "write", "pwrite") else step

    place = directory or (lambda: tempfile.mkdtemp(prefix="like-", dir=folder))
    left_out = LeftOut({} if without is None else without)
    runner = Runner(lambda: made_by(factory, brick()), backend, place, left_out, upper_case)
    history, differs = find_difference(runner, steps, seed) if replay is None else runner.run_steps(replay)
    if differs is None:
        return runner.tally
    if replay is not None:
        raise differs
    lines = "".join(f"    {shown(step)},\n" for step in history)
    excluded = f"without={dict(without)}, " if without else ""
    raise AssertionError(
        f"{differs}\n\nTo replay it, with the same factory and brick:\n\n"
        f"testing.like_a_directory(factory, brick=brick, {excluded}replay=[\n{lines}])"
    )


# --- hunt and survives raise Broken, and play returns a story ---------------------------------------------------------


class Broken(CheckFailed):
    """The `CheckFailed` of `hunt` and `survives`. `story` is its report."""

    __module__ = "volgraph.testing"

    def __init__(self, story: str, replay: str, call: str) -> None:
        super().__init__(story, replay, call)
        self.story = story


@contextmanager
def _as_broken(call: str) -> Iterator[None]:
    """Convert a `CheckFailed`. `call` is the format of the source that replays it."""
    __tracebackhide__ = True
    try:
        yield
    except CheckFailed as error:
        broken = Broken(error.report, error.replay, call.format(error.replay))
        broken.timeline = error.timeline
        raise broken from error.__cause__


def hunt(
    factory: stage.Factory | None = None,
    *,
    store: MakesStore | None = None,
    copies: int = 2,
    clients: int = 2,
    scenes: int = 200,
    seed: int = 0,
) -> ConsistencyStats:
    """Like `check_consistency`, with `scenes` for `examples`."""
    __tracebackhide__ = True
    _require_cases("scenes", scenes)
    with _as_broken("assert not play({!r}, ...).wrong"):
        return check_consistency(factory, store=store, copies=copies, clients=clients, examples=scenes, seed=seed)


def play(
    scene: str,
    factory: stage.Factory | None = None,
    *,
    store: MakesStore | None = None,
    copies: int = 2,
    seed: int = 0,
    backend: str = "asyncio",
) -> Story:
    """Like `check_consistency(replay=scene)`, but return the `Story`, whose `wrong` describes any violation."""
    if factory is None and store is None:
        raise ValueError("nothing to play: pass a factory for a translator, or store=...")
    stage.validate_factory(factory, disks_of(copies))
    story = perform(read(scene, copies), factory, store or Files, copies, seed, backend)
    if story.wrong:
        _options.found = story
    return story


def survives(
    work: Work,
    check: Check,
    *,
    disk: Literal["posix", "ext4"] = "posix",
    replay: str = "",
    seed: int = 0,
    most: int = 2000,
    timeout: float = 10.0,
) -> CrashStats:
    """Like `check_crash_safety`, with `most` for `examples`."""
    __tracebackhide__ = True
    _require_cases("most", most)
    with _as_broken("survives(..., replay={!r})"):
        return check_crash_safety(work, check, disk=disk, timeout=timeout, examples=most, seed=seed, replay=replay)


def _require_cases(argument: str, count: int) -> None:
    __tracebackhide__ = True
    if count < 1:
        raise ValueError(f"{argument}={count} would try nothing: choose 1 or more")


# --- sweeps and simulations report invariants by id -------------------------------------------------------------------

NAMES = {
    "I01": "acked-writes-kept",
    "I02": "no-stale-reads",
    "I03": "monotonic-reads",
    "I04": "quorum-in-every-phase",
    "I05": "sound-blame",
    "I06": "differences-recorded",
    "I07": "heal-converges",
    "I11": "no-resurrection",
    "I12": "split-brain-not-read",
    "I13": "unique-gfids",
    "I17": "unify-placement",
    "I21": "sound-locks",
    "I22": "bounded-time",
    "I23": "no-leaked-fds",
    "fence": "stragglers-fenced",
}
"""The name of the invariant with each released id."""
IDS = {name: id for id, name in NAMES.items()}


def _with_ids(text: str) -> str:
    return re.sub("|".join(IDS), lambda found: IDS[found[0]], text)


class _Violation(Violation):
    @property
    def replay(self) -> str:
        return f"{self.search}(..., given={list(self.schedule) if self.schedule != (OK,) else []})"


@attrs.define(repr=False)
class _Report(SweepReport):
    text: str = ""

    def __str__(self) -> str:
        return self.text


def _run_sweep(
    run: Callable[..., SweepReport],
    factories: tuple[Replicate | None, Replicate | None],
    operation: Operation,
    copies: int,
    invariants: Collection[str],
    **options: Any,
) -> SweepReport:
    __tracebackhide__ = True
    name, given = run.__name__, [each for each in factories if each is not None]
    if len(given) != 1:
        raise TypeError(f"{name}() needs either factory or replicate")
    report = run(*given, operation, copies, invariants=[NAMES.get(each, each) for each in invariants], **options)
    report.violations = [
        _Violation(each.invariant, each.wrong, each.fates, each.moments, name) for each in report.violations
    ]
    fields: dict[str, Any] = {str(field.alias): getattr(report, field.name) for field in attrs.fields(SweepReport)} | {
        "search": name,
        "broken": {IDS[each]: count for each, count in report.broken.items()},
        "violations": [attrs.evolve(each, invariant=IDS[each.invariant]) for each in report.violations],
    }
    with_ids = _Report(**fields, text=_with_ids(str(report)))
    if with_ids.violations:
        _options.found = with_ids
    return with_ids


def sweep(
    replicate: Replicate | None = None,
    operation: Operation = WRITEV,
    copies: int = 2,
    *,
    factory: Replicate | None = None,
    quorum: Quorum | None = None,
    fates: Mapping[Phase, Sequence[Fate]] = sweeps.EVERYWHERE,
    faults_max: int | None = None,
    drawn: int = 0,
    seed: int = 0,
    given: Sequence[Fate] | None = None,
    part: tuple[int, int] = (0, 1),
    invariants: Collection[str] = tuple(INVARIANTS),
    stop_at_first: bool = False,
) -> SweepReport:
    """Like `check_faults`, but return the violations in the report. `replicate` and `factory` mean the same."""
    __tracebackhide__ = True
    schedules = {"faults_max": faults_max, "drawn": drawn, "seed": seed, "given": given, "part": part}
    options = {"quorum": quorum, "fates": fates, "stop_at_first": stop_at_first, **schedules}
    return _run_sweep(sweeps.sweep, (replicate, factory), operation, copies, invariants, **options)


def sweep_heal(
    replicate: Replicate | None = None,
    operation: Operation = WRITEV,
    copies: int = 2,
    *,
    factory: Replicate | None = None,
    quorum: Quorum | None = None,
    faults_max: int | None = 1,
    drawn: int = 0,
    seed: int = 0,
    given: Sequence[Fate] | None = None,
    part: tuple[int, int] = (0, 1),
    invariants: Collection[str] = sweeps.AFTER_HEAL,
    stop_at_first: bool = False,
) -> SweepReport:
    """Like `check_heal_faults`, but return the violations in the report."""
    __tracebackhide__ = True
    schedules = {"faults_max": faults_max, "drawn": drawn, "seed": seed, "given": given, "part": part}
    options = {"quorum": quorum, "stop_at_first": stop_at_first, **schedules}
    return _run_sweep(sweeps.sweep_heal, (replicate, factory), operation, copies, invariants, **options)


def violations(history: History) -> list[str]:
    """Return every invariant violation of a run, each in the form "ID: message"."""
    return [*map(_with_ids, histories.violations(history))]


def assert_invariants(history: History) -> None:
    """Raise an `AssertionError` with the seed, the plan and all operations if an invariant is violated."""
    if report := histories.failure_report(history):
        raise AssertionError(_with_ids(report))


def assert_or_shrink(history: History) -> None:
    """Like `assert_invariants`, but report the smallest failing plan found."""
    if histories.violations(history):
        raise AssertionError(_with_ids(shrunk_report(history)))
