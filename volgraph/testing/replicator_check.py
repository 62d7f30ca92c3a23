"""`check_replicator`: run the other checks that apply to a replicator, starting with those that find the most."""

import math
import warnings
from collections.abc import Sequence

from volgraph.graph import Translator

from . import _options
from ._common import CheckFailed, replay_call, split_replay
from .machine import StackMachine, check_stack
from .replicators import AFR_INVARIANTS
from .simulation.consistency import ConsistencyStats, Subject
from .simulation.scene import DESTROYED
from .simulation.stage import Factory
from .simulation.stores import MakesStore
from .sweeps.harness import NO_LOOP, Suspended, Unsupported
from .sweeps.sweep import check_faults, check_heal_faults
from .translator import TranslatorStats

STAGES = ("consistency", "stack", "faults", "heal-faults")
HOST_FAULTS = ("failed-fop", "failed-sync")
STACK_SHARE = 0.25
"""The random runs of `check_stack` for each example."""
OF_THE_STACK = (*AFR_INVARIANTS, "heal-converges")
"""The invariants that are left out for the kind of replicator, and so in every stage."""
NEEDS_TRANSLATOR = "it needs a translator without store=..."
NEEDS_LOOP = "the stack waits on an event loop, which this check lacks"


def check_replicator(
    factory: Factory | None = None,
    *,
    store: MakesStore | None = None,
    copies: int = 3,
    clients: int = 2,
    tolerates_loss: bool = True,
    examples: int = 100,
    seed: int = 0,
    replay: str | None = None,
) -> TranslatorStats:
    """Check that a replicator keeps what it has acknowledged through crashes, partitions and the loss of a disk.

        print(testing.check_replicator(lambda bricks: Quorum("quorum", bricks), copies=3))

    Run `check_consistency`, `check_stack`, `check_faults` and `check_heal_faults`, which takes a minute or two. Raise
    `CheckFailed` at the first that fails. The result lists what was acknowledged, which faults struck, and which checks
    did not apply. Warn of a kind of operation that never succeeded.

    - `factory`, `store`, `copies` and `clients` are as for `check_consistency`. A store gets only that check.
    - `tolerates_loss` states that every key can be read after any one disk is destroyed. Pass False if not.
    - `examples` is as for `check_consistency`, and scales the other random cases.
    """
    __tracebackhide__ = True
    if tolerates_loss and copies == 1:
        raise ValueError("copies=1 cannot outlive a disk: pass more copies, or tolerates_loss=False")
    subject = Subject.of(factory, store, copies, clients, HOST_FAULTS, tolerates_loss)
    search, passed, left_out = _options.search(examples, seed, replay), dict[str, str](), dict[str, str]()
    if search.skipped:
        return TranslatorStats(passed, left_out)
    stages = STAGES if store is None else STAGES[:1]
    is_replay = bool(search.replay)
    if is_replay:
        replayed, case = split_replay(search.replay, stages)
        stages, search = (replayed,), search._replace(replay=case)
    elif store is not None:
        left_out = dict.fromkeys(STAGES[1:], NEEDS_TRANSLATOR)
    for stage in stages:
        try:
            with _options.nested():
                result = _run(stage, subject, search)
        except CheckFailed as error:
            raise _failure(stage, error, search.seed, tolerates_loss) from error.__cause__
        except (Unsupported, Suspended, RuntimeError) as error:
            if is_replay or (reason := _why_not_sweepable(error)) is None:
                raise
            left_out[stage] = reason
            continue
        passed[stage] = _summary(result)
        left_out |= _left_out(stage, result)
        if isinstance(result, ConsistencyStats) and not search.replay:
            if tolerates_loss and result._struck[DESTROYED] < copies:
                left_out["consistency/destroyed"] = "too few scenes have destroyed a disk: pass more examples"
            for sentence in result._never_succeeded():
                warnings.warn(sentence, stacklevel=2)
    return TranslatorStats(passed, left_out)


def _run(stage: str, subject: Subject, search: _options.Search) -> object:
    __tracebackhide__ = True
    if stage == "consistency":
        return subject.check(search)
    factory, disks = subject.factory, subject.cast.disks
    assert factory is not None
    if stage == "stack":
        examples = math.ceil(STACK_SHARE * search.examples)
        return check_stack(_machine(factory, disks), examples=examples, seed=search.seed, replay=search.replay)
    sweep = check_faults if stage == "faults" else check_heal_faults
    return sweep(lambda bricks: factory([*bricks]), copies=len(disks), faults_max=1, replay=search.replay)


def _machine(factory: Factory, disks: Sequence[str]) -> type[StackMachine]:
    class Machine(StackMachine):
        brick_names = tuple(disks)

        def stack(self, bricks: list[Translator]) -> Translator:
            return factory(bricks)

    return Machine


def _why_not_sweepable(error: Exception) -> str | None:
    """Return why a sweep cannot run on a stack, or None if the error is the stack's own."""
    if isinstance(error, Unsupported):
        return str(error).partition("\n")[0]
    return NEEDS_LOOP if isinstance(error, Suspended) or NO_LOOP in getattr(error, "__notes__", ()) else None


def _summary(result: object) -> str:
    """Return a result's text without what it has left out, which the stages share."""
    return str(result) if isinstance(result, ConsistencyStats) else str(result).partition("\n")[0]


def _left_out(stage: str, result: object) -> dict[str, str]:
    reasons: dict[str, str] = getattr(result, "left_out", {})
    return {name if name in OF_THE_STACK else f"{stage}/{name}": reason for name, reason in reasons.items()}


def _failure(stage: str, error: CheckFailed, seed: int, tolerates_loss: bool) -> CheckFailed:
    lines = [f"stage {stage} failed:", error.report]
    if tolerates_loss and DESTROYED in error.replay.replace(";", " ").split():
        lines.append("hint: if the replicator is not meant to outlive a disk, pass tolerates_loss=False")
    replay = f"{stage}: {error.replay}"
    return CheckFailed("\n".join(lines), replay, replay_call("check_replicator", replay, seed), error.timeline)
