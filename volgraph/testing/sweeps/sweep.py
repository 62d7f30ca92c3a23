"""Run a replicated change under every fault schedule, and check the invariants after each run.

    check_faults(lambda children: Afr("mirror", children), WRITEV, copies=2)

The replicator's children are `FaultInjector` wrappers over in-memory bricks. The change is driven synchronously and
deterministically, without an event loop or a real clock. The heal that follows runs on a simulated loop.
`check_heal_faults` injects the faults into the heal instead.

Only distinct runs count: a fault at a phase that a run never reaches makes no new schedule. The bricks and the client
are prepared once and rewound before each run, because preparing costs more than running. The schedule also applies
after the reply, since a delayed post-op or unlock can fail too.
"""

import errno
import random
import re
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Protocol

import attrs

from volgraph.graph import Translator, children_first
from volgraph.graph.status.text import counted
from volgraph.translators.cluster.afr import with_modes

from .. import _options
from .._common import CheckFailed, replay_call, with_left_out
from ..replicators import AFR_INVARIANTS, Replicators
from ..runtime.loop import outside_loop
from .harness import Bench, BlackBoxBench, Replicate, Unsupported, opt_out, validated_stack
from .injection import (
    OK,
    REPLY_LOST,
    REQUEST_LOST,
    Fate,
    FateKind,
    Moment,
    Phase,
    failing,
    short,
)
from .invariants import INVARIANTS, Majority, Quorum, Trial, any_child, broken_by, explained, intersecting, quorums
from .operations import APPEND, WITH_SHORT_WRITES, WRITEV, Operation

# --- fault schedules --------------------------------------------------------------------------------------------------
# A schedule decides what a run does at each choice point: exhaustively, at random, or as given.


class Runs(Protocol):
    def runs(self) -> Iterator[int]:
        """Yield the number of each run, from 0. The caller must complete a run before it requests the next."""
        ...

    def choose[C](self, options: Sequence[C]) -> C:
        """Return one of the options. The first option is the fault-free one."""
        ...


class Every:
    """Enumerates every possible sequence of choices exactly once.

    A choice is made only where a run asks for one, so no two runs are equal. A run must be fully determined by its
    choices.

    Any choice other than the first option is a fault, and `faults_max` limits the faults per run. `part` shards the
    runs: (2, 8) is the third of eight shards, with the runs whose first fault is at choice point 2, 10, 18 and so on.
    The fault-free run is in every shard.
    """

    def __init__(self, faults_max: int | None = None, part: tuple[int, int] = (0, 1)) -> None:
        self._faults_max = faults_max
        self._part, self._parts = part
        self._path: list[tuple[int, int]] = []
        self._at = 0
        self._faults = 0

    def runs(self) -> Iterator[int]:
        number = 0
        while True:
            self._at = self._faults = 0
            yield number
            assert self._at == len(self._path), "the same choices gave a shorter run than before"
            number += 1
            while self._path and self._path[-1][0] + 1 == self._path[-1][1]:
                self._path.pop()
            if not self._path:
                return
            chosen, count = self._path.pop()
            self._path.append((chosen + 1, count))

    def choose[C](self, options: Sequence[C]) -> C:
        elsewhere = not self._faults and self._at % self._parts != self._part
        allowed = 1 if elsewhere or self._faults == self._faults_max else len(options)
        if self._at == len(self._path):
            self._path.append((0, allowed))
        chosen, count = self._path[self._at]
        assert count == allowed, "the same choices gave a different choice point than before"
        self._at += 1
        self._faults += chosen > 0
        return options[chosen]


class Drawn:
    """`count` runs with random choices.

    The fault probability is drawn separately for each run, and `faults_max` limits the faults per run.
    """

    def __init__(self, seed: int, count: int, faults_max: int | None = None) -> None:
        self._rng = random.Random(f"{seed}/schedules")
        self._count = count
        self._faults_max = faults_max
        self._faults = 0
        self._likely = 0.0

    def runs(self) -> Iterator[int]:
        for number in range(self._count):
            self._likely = self._rng.choice((0.1, 0.3, 0.6) if self._faults_max is None else (0.02, 0.05, 0.1))
            self._faults = 0
            yield number

    def choose[C](self, options: Sequence[C]) -> C:
        if len(options) == 1 or self._faults == self._faults_max or self._rng.random() >= self._likely:
            return options[0]
        self._faults += 1
        return self._rng.choice(options[1:])


class Given:
    """A single run with the given choices, for replaying a violation. All further choices take the first option.

    A choice is an option or its `repr`.
    """

    def __init__(self, choices: Sequence[object]) -> None:
        self._choices = list(choices)

    def runs(self) -> Iterator[int]:
        yield 0

    def choose[C](self, options: Sequence[C]) -> C:
        chosen = self._choices.pop(0) if self._choices else options[0]
        for option in options:
            if chosen in (option, repr(option)):
                return option
        raise ValueError(f"replay: {chosen} is not possible at this fop; choose one of {list(options)}")


# --- running a sweep --------------------------------------------------------------------------------------------------

FATES = (OK, REQUEST_LOST, REPLY_LOST, failing(errno.EIO))
CHANGE = (Phase.LOCK, Phase.PRE_OP, Phase.OP, Phase.FSYNC, Phase.POST_OP, Phase.UNLOCK)
EVERYWHERE: Mapping[Phase, Sequence[Fate]] = dict.fromkeys(CHANGE, FATES)
BLACK_BOX_FATES: Mapping[Phase, Sequence[Fate]] = {
    **EVERYWHERE,
    Phase.UNLOCK: (OK, REQUEST_LOST, REPLY_LOST),
    Phase.OUTSIDE: (OK, REQUEST_LOST),
}
"""The fates for a custom replicator, which may query its replicas during a change, and take a lock repeatedly."""
WITHOUT_STRICT_READS = tuple(name for name in INVARIANTS if name != "monotonic-reads")
OPTED_OUT = "they need an event loop, so {} ran with strict-writes off: use check_consistency too"
AFTER_HEAL = ("no-stale-reads", "sound-blame", "differences-recorded", "heal-converges")
STORAGE_INVARIANTS = ("acked-writes-kept", "sound-blame")
"""The invariants that compare what a brick stores with what was written."""
FATE = re.compile(r"OK|LATE|RE[A-Z_]+|(failing|failing_late|short)\([\w.]+\)")
"""The `repr` of a fate."""
OF_APPEND = "append: "
"""Starts a replay of the second change that `check_faults` tries by default."""
VIOLATIONS_KEPT = 100
SHOWN = 3
"""The number of schedules that a report shows. Those with the fewest faults are chosen."""


@attrs.frozen
class Violation:
    """A violation of one invariant under one schedule. `replay` is the call that reruns the schedule."""

    invariant: str
    wrong: str
    fates: tuple[Fate, ...]
    moments: tuple[str, ...]
    search: str = "check_faults"
    """The name of the function that replays it."""

    @property
    def faults(self) -> int:
        return sum(fate != OK for fate in self.fates)

    @property
    def schedule(self) -> tuple[Fate, ...]:
        """The fates up to the last fault."""
        return self.fates[: max((number for number, fate in enumerate(self.fates, 1) if fate != OK), default=1)]

    @property
    def replay(self) -> str:
        """The call as Python source, where `...` stands for the original factory, operation and `copies`."""
        return replay_call(self.search, _text(self.schedule))

    def __str__(self) -> str:
        return "\n    ".join([_describe([self]), f"replay: {self.replay}"])


def _text(schedule: Sequence[Fate]) -> str:
    return " ".join(map(repr, schedule or [OK]))


def _describe(violations: Sequence[Violation]) -> str:
    """Format the violations of one schedule, and its fops."""
    return "\n    ".join(["\n".join(f"{each.invariant}: {each.wrong}" for each in violations), *violations[0].moments])


@attrs.define
class SweepReport:
    """The result of a sweep: how many distinct schedules ran, succeeded and failed, and what they violated."""

    operation: str
    copies: int
    drawn: int = 0
    """The number of schedules drawn at random, including duplicates."""
    schedules: int = 0
    acked: int = 0
    refused: int = 0
    ends: int = 0
    """The number of distinct states in which the schedules left the bricks. Each was read and healed once."""
    broken: dict[str, int] = attrs.field(factory=dict)
    """Maps each invariant to the number of schedules that violated it."""
    violations: list[Violation] = attrs.field(factory=list)
    seconds: float = 0.0
    _tried: set[tuple[Fate, ...]] = attrs.field(factory=set, repr=False)
    search: str = "check_faults"
    left_out: Mapping[str, str] = attrs.field(factory=dict)
    """Maps each invariant that does not apply to this stack to the reason."""

    def add(self, trial: Trial, wrongs: Sequence[tuple[str, str]], fates: Sequence[Fate]) -> None:
        if self.drawn:
            if tuple(fates) in self._tried:
                return
            self._tried.add(tuple(fates))
        self.schedules += 1
        self.acked += trial.acked
        self.refused += not trial.acked
        for invariant in dict.fromkeys(invariant for invariant, _ in wrongs):
            self.broken[invariant] = self.broken.get(invariant, 0) + 1
        if wrongs and len(self.violations) < VIOLATIONS_KEPT:
            seen = tuple(str(moment) for moment in trial.moments)
            self.violations += [
                Violation(invariant, wrong, tuple(fates), seen, self.search) for invariant, wrong in wrongs
            ]

    def _include(self, other: SweepReport) -> None:
        """Add the counts of another operation's sweep, which has found no violation."""
        self.operation = f"{self.operation} and {other.operation}"
        for field in ("drawn", "schedules", "acked", "refused", "ends", "seconds"):
            setattr(self, field, getattr(self, field) + getattr(other, field))
        self.left_out = {**self.left_out, **other.left_out}

    @property
    def counts(self) -> str:
        share = self.refused / max(1, self.schedules)
        drawn = f" of {self.drawn} drawn" if self.drawn else ""
        return (
            f"{self.operation} on {self.copies} replicas: {counted(self.schedules, 'schedule')}{drawn}, "
            f"{self.acked} acknowledged, {self.refused} failed ({share:.0%}), "
            f"{counted(self.ends, 'distinct final state')}"
        )

    def __repr__(self) -> str:
        return f"SweepReport({self.counts!r})"

    @property
    def simplest(self) -> list[list[Violation]]:
        """The violations by schedule, starting with the schedules that have the fewest faults."""
        by_schedule: dict[tuple[Fate, ...], list[Violation]] = {}
        for each in sorted(self.violations, key=lambda each: each.faults):
            by_schedule.setdefault(each.fates, []).append(each)
        return list(by_schedule.values())

    @property
    def summary(self) -> str:
        violated = (
            ", ".join(f"{name} {counted(count, 'time')}" for name, count in sorted(self.broken.items())) or "nothing"
        )
        return f"{self.counts}, {self.seconds:.1f} s, violated: {violated}"

    def __str__(self) -> str:
        shown = [f"{_describe(each)}\n    replay: {each[0].replay}" for each in self.simplest[:SHOWN]]
        return "\n".join([with_left_out(self.summary, self.left_out), *shown, *explained(self.broken)])


def check_faults(
    factory: Replicate,
    operation: Operation | None = None,
    copies: int = 2,
    *,
    quorum: Quorum | None = None,
    fates: Mapping[Phase, Sequence[Fate]] | None = None,
    faults_max: int | None = 2,
    invariants: Collection[str] | None = None,
    examples: int | None = None,
    seed: int = 0,
    replay: str | None = None,
) -> SweepReport:
    """Run one replicated change under every schedule of lost requests, lost replies, I/O errors and short writes.

        testing.check_faults(lambda bricks: Afr("mirror", bricks), testing.APPEND, copies=3)

    After each schedule the bricks are read, healed and compared. Raise `CheckFailed` with the violating schedule that
    has the fewest faults. A replicator other than afr is judged only by what clients read.

    Strict and guarded mirrors need an event loop, which this check lacks. So a mirror without a protocol option runs
    with `strict_writes=False`, a pair also with `quorum_type="none"`, and `left_out` reports that.
    `strict_writes=True` raises `ValueError`.

    - `operation` is `WRITEV`, `APPEND` or `CREATE`. By default the first two run in turn.
    - `faults_max` limits the faults per schedule. None means no limit.
    - `examples` runs that many random schedules, selected by `seed`, instead of all.
    - `fates` lists the possible fates for each phase, the fault-free one first. It replaces all of the default ones.
    - `quorum` must match the stack's own rule. The default is any child for two replicas, both for a pair that needs
      both, and a majority for more. For a replicator other than afr, it is to read from every subset of the bricks.
    - `invariants` names those to check. By default that is all that apply to the stack, except `monotonic-reads`, which
      needs `strict-reads`.
    """
    __tracebackhide__ = True
    search = _options.search(1 if examples is None else examples, seed, replay)

    def check(change: Operation, search: _options.Search, prefix: str = "") -> SweepReport:
        __tracebackhide__ = True
        _validate_operation(change)
        change = WITH_SHORT_WRITES.get(change, change) if fates is None else change
        scope = _Scope.of(factory, change, copies, invariants, WITHOUT_STRICT_READS)
        usual = BLACK_BOX_FATES if scope.black_box else EVERYWHERE
        run = partial(sweep, quorum=quorum or scope.quorum, fates=usual if fates is None else fates)
        return _checked(run, scope, faults_max, search, examples is not None, prefix)

    if search.replay.startswith(OF_APPEND) and operation in (None, APPEND):
        return check(APPEND, search._replace(replay=search.replay.removeprefix(OF_APPEND)), OF_APPEND)
    if operation is not None:
        return check(operation, search)
    report = check(WRITEV, search)
    if not search.replay and not search.skipped:
        report._include(check(APPEND, search, OF_APPEND))
    return report


def check_heal_faults(
    factory: Replicate,
    operation: Operation = WRITEV,
    copies: int = 2,
    *,
    quorum: Quorum | None = None,
    faults_max: int | None = 1,
    invariants: Collection[str] | None = None,
    examples: int | None = None,
    seed: int = 0,
    replay: str | None = None,
) -> SweepReport:
    """Like `check_faults`, but the last replica misses the change, and the faults are injected into the heal.

    That heal may fail. Whatever it leaves unhealed must be recorded, must not be read, and must be repaired by the
    next heal. For a replicator other than afr, the faults also hit a read, which may be its only way to repair.
    """
    __tracebackhide__ = True
    scope = _Scope.of(factory, operation, copies, invariants, AFTER_HEAL)
    search = _options.search(1 if examples is None else examples, seed, replay)
    return _checked(partial(sweep_heal, quorum=quorum or scope.quorum), scope, faults_max, search, examples is not None)


@attrs.frozen
class _Scope:
    """The stack and the change under test, and the invariants that apply to them."""

    factory: Replicate
    operation: Operation
    copies: int
    invariants: Collection[str]
    left_out: Mapping[str, str]
    black_box: bool
    quorum: Quorum | None = None
    """The stack's own rule, if that is not the usual one for its number of replicas."""

    @classmethod
    def of(
        cls, factory: Replicate, operation: Operation, copies: int, named: Collection[str] | None, usual: Sequence[str]
    ) -> _Scope:
        """A caller who names one of afr's invariants states that the stack uses afr's format."""
        __tracebackhide__ = True
        top = validated_stack(factory, copies)
        left_out = {"strict-and-guarded-rules": OPTED_OUT.format(", ".join(names))} if (names := opt_out(top)) else {}
        replicators = Replicators.of(top)
        if replicators.only_afr or set(named or ()).intersection(AFR_INVARIANTS):
            invariants, quorum = usual if named is None else named, _quorum_of_both(top) if copies == 2 else None
            return cls(factory, operation, copies, invariants, left_out, black_box=False, quorum=quorum)
        wanted = dict.fromkeys(("acked-writes-kept", *usual) if named is None else named)
        left_out |= replicators.left_out(wanted)
        return cls(factory, operation, copies, [n for n in wanted if n not in left_out], left_out, black_box=True)

    def run(self, search: Callable[..., SweepReport], **schedules: object) -> SweepReport:
        __tracebackhide__ = True
        stack = self.factory, self.operation, self.copies
        report = search(*stack, invariants=self.invariants, black_box=self.black_box, **schedules)
        report.left_out = self.left_out
        return report


def _checked(
    run: Callable[..., SweepReport],
    scope: _Scope,
    faults_max: int | None,
    search: _options.Search,
    is_sample: bool,
    prefix: str = "",
) -> SweepReport:
    """Run a sweep, and raise its simplest violation, whose replay starts with `prefix`.

    The option --volgraph-examples applies only to a random sample.
    """
    __tracebackhide__ = True
    if search.skipped:
        return SweepReport("nothing", 0)
    if not all(map(FATE.fullmatch, search.replay.split())):
        raise ValueError(f"replay: {search.replay!r} is not a schedule such as 'OK OK REQUEST_LOST'")
    drawn = search.examples if is_sample and not search.replay else 0
    report = scope.run(run, faults_max=faults_max, drawn=drawn, seed=search.seed, given=search.replay.split() or None)
    if not report.violations:
        if not report.acked and not scope.run(sweep, given=()).acked:
            message = f"available: {scope.operation.name} fails without any fault, so nothing was checked"
            raise CheckFailed(message, f"{prefix}OK", replay_call(report.search, f"{prefix}OK"))
        if not report.acked:
            report.left_out = {**report.left_out, "acked-writes-kept": "the change failed in each of these schedules"}
        return report
    violations = report.simplest[0]
    lines = [report.summary, _describe(violations), *explained(each.invariant for each in violations)]
    replay = prefix + _text(violations[0].schedule)
    raise CheckFailed("\n".join(lines), replay, replay_call(report.search, replay))


@outside_loop()
def sweep(
    factory: Replicate,
    operation: Operation = WRITEV,
    copies: int = 2,
    *,
    quorum: Quorum | None = None,
    fates: Mapping[Phase, Sequence[Fate]] = EVERYWHERE,
    faults_max: int | None = None,
    drawn: int = 0,
    seed: int = 0,
    given: Sequence[Fate | str] | None = None,
    part: tuple[int, int] = (0, 1),
    invariants: Collection[str] = tuple(INVARIANTS),
    stop_at_first: bool = False,
    black_box: bool = False,
) -> SweepReport:
    """Run `operation` under every fault schedule, and return a report.

    `faults_max` limits the faults per schedule, `drawn` runs that many random schedules instead, and `part` selects one
    shard of the schedules (see `Every`). `given` is a single schedule to replay.

    `fates` lists the possible fates for each phase, the fault-free one first. `quorum` must match the replicator's own
    rule; the default is any child for two replicas, and a majority for more. `black_box` selects `BlackBoxBench`.
    """
    __tracebackhide__ = True
    _validate_operation(operation)
    overlapping = _informed_readers(quorum, copies, black_box)
    quorum = quorum or _usual_quorum(copies)
    _refuse_unknown(invariants)
    if operation.locks_again:
        fates = {**fates, Phase.UNLOCK: _without_errors(fates.get(Phase.UNLOCK, (OK,)))}
    if operation.also:
        fates = {**fates, Phase.OP: (*fates.get(Phase.OP, (OK,)), *operation.also)}
    report = SweepReport(operation.name, copies, drawn)
    started = time.perf_counter()
    schedules = _schedules(faults_max, drawn, seed, given, part)
    seen: dict[object, Trial] = {}
    bench = _bench(factory, operation, copies, quorum, invariants, black_box)
    for _ in schedules.runs():
        met: list[Fate] = []
        bench.change(_deciding(schedules, lambda moment: fates.get(moment.phase, (OK,)), met), overlapping)
        every_quorum_knows = bench.trial.acked and bool(overlapping)
        left = (every_quorum_knows, bench.trial.left_behind)
        if left in seen:
            bench.trial.ends_like(seen[left])
        else:
            bench.read(overlapping if every_quorum_knows else [bench.everyone])
            if black_box or "heal-converges" in invariants:
                bench.heal()
            seen[left] = bench.trial
        wrongs = broken_by(bench.trial, invariants)
        if bench.early is not None:
            wrongs += broken_by(bench.early, [name for name in invariants if name != "heal-converges"])
        report.add(bench.trial, wrongs, met)
        if stop_at_first and report.violations:
            break
    return _ended(report, len(seen), started)


@outside_loop()
def sweep_heal(
    factory: Replicate,
    operation: Operation = WRITEV,
    copies: int = 2,
    *,
    quorum: Quorum | None = None,
    faults_max: int | None = 1,
    drawn: int = 0,
    seed: int = 0,
    given: Sequence[Fate | str] | None = None,
    part: tuple[int, int] = (0, 1),
    invariants: Collection[str] = AFTER_HEAL,
    stop_at_first: bool = False,
    black_box: bool = False,
) -> SweepReport:
    """Make the last child miss a change, inject each fault at each fop of the heal, then heal again without faults.

    The replicator must not heal on its own. The faulty heal may fail, but whatever it leaves unhealed must be recorded
    in the changelog, must not be read, and must be repaired by the next heal.
    """
    __tracebackhide__ = True
    _validate_operation(operation)
    readers = _informed_readers(quorum, copies, black_box) if black_box else []
    quorum = quorum or _usual_quorum(copies)
    _refuse_unknown(invariants)
    report = SweepReport(f"heal of {operation.name}", copies, drawn, search="check_heal_faults")
    started = time.perf_counter()
    schedules = _schedules(faults_max, drawn, seed, given, part)
    bench = _bench(factory, operation, copies, quorum, invariants, black_box)
    seen: dict[object, Trial] = {}
    for _ in schedules.runs():
        met: list[Fate] = []
        bench.changed(partial(_missed_by, bench.names[-1]))
        bench.disturbed_heal(_deciding(schedules, _healing_fates, met))
        left = bench.trial.left_behind
        if left in seen:
            bench.trial.ends_like(seen[left])
        else:
            bench.read(readers or [bench.everyone])
            bench.heal()
            seen[left] = bench.trial
        report.add(bench.trial, broken_by(bench.trial, invariants), met)
        if stop_at_first and report.violations:
            break
    return _ended(report, len(seen), started)


def _validate_operation(operation: object) -> None:
    __tracebackhide__ = True
    if not isinstance(operation, Operation):
        raise TypeError(f"{operation!r} is not an operation: use WRITEV, APPEND or CREATE from volgraph.testing")


def _refuse_unknown(invariants: Collection[str]) -> None:
    __tracebackhide__ = True
    if unknown := set(invariants) - INVARIANTS.keys():
        raise ValueError(f"invariants: there is no {min(unknown)!r}; choose from {', '.join(INVARIANTS)}")


def _bench(
    factory: Replicate, operation: Operation, copies: int, quorum: Quorum, invariants: Collection[str], black_box: bool
) -> Bench:
    """Return a `Bench`. Raise `ValueError` if the translator's storage format would cause false violations."""
    __tracebackhide__ = True
    if black_box:
        return BlackBoxBench(factory, operation, copies, quorum)
    bench = Bench(factory, operation, copies, quorum)
    if any(name in invariants for name in STORAGE_INVARIANTS) and not bench.learn_stored_encoding():
        raise Unsupported(
            "a sweep compares the stored bytes, and this translator's differ between bricks or runs, or cannot be found"
            "\nhint: use check_in_mirror or check_consistency, which compare only what is read"
        )
    return bench


def _ended(report: SweepReport, ends: int, started: float) -> SweepReport:
    report.ends = ends
    report.seconds = time.perf_counter() - started
    return report


def _missed_by(child: str, moment: Moment) -> Fate:
    return REQUEST_LOST if moment.phase is Phase.OP and moment.child == child else OK


def _healing_fates(moment: Moment) -> Sequence[Fate]:
    """Return the possible fates of a healer's fop.

    An unlock is never rejected, because the leaked lock could block the healer's next lock forever.
    """
    if moment.phase is Phase.UNLOCK:
        return (OK, REQUEST_LOST, REPLY_LOST)
    return (*FATES, short(1)) if moment.fop == "writev" else FATES


def _without_errors(fates: Sequence[Fate]) -> Sequence[Fate]:
    return tuple(fate for fate in fates if fate.kind is not FateKind.ERROR)


def _quorum_of_both(top: Translator) -> Quorum | None:
    """Return the quorum of a pair that needs both replicas (rule P9), if the stack has one."""
    modes = (mirror.mode for mirror in with_modes(children_first(top)).values())
    return next((mode.quorum.met for mode in modes if mode.needs_both), None)


def _usual_quorum(copies: int) -> Quorum:
    return any_child if copies <= 2 else Majority(copies)


def _informed_readers(quorum: Quorum | None, copies: int, black_box: bool) -> list[tuple[int, ...]]:
    """Return the groups of bricks from which a client must read an acknowledged change, or get an error."""
    if quorum is None and black_box:
        return quorums(any_child, copies)
    quorum = quorum or _usual_quorum(copies)
    return quorums(quorum, copies) if intersecting(quorum, copies) else []


def _schedules(
    faults_max: int | None, drawn: int, seed: int, given: Sequence[Fate | str] | None, part: tuple[int, int]
) -> Runs:
    if given is not None:
        return Given(given)
    return Drawn(seed, drawn, faults_max) if drawn else Every(faults_max, part)


def _deciding(
    schedules: Runs, options: Callable[[Moment], Sequence[Fate]], met: list[Fate]
) -> Callable[[Moment], Fate]:
    """Return a `decide` function that consults `schedules` if several fates are possible, and logs those in `met`."""

    def decide(moment: Moment) -> Fate:
        possible = options(moment)
        if len(possible) == 1:
            return possible[0]
        met.append(schedules.choose(possible))
        return met[-1]

    return decide
