"""Detectors for planted bugs: a fault sweep of an operation or of a heal, or a short scenario."""

from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, NoReturn
from unittest import mock

import anyio
import attrs

from tests.support.rules import blame_mirror
from volgraph.graph import Translator
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.transcript import SimDeadlock
from volgraph.testing.sweeps.harness import Replicate
from volgraph.testing.sweeps.invariants import MEANINGS
from volgraph.testing.sweeps.operations import Operation
from volgraph.testing.sweeps.sweep import SweepReport, sweep, sweep_heal
from volgraph.translators.cluster.afr.blame import journal
from volgraph.translators.cluster.afr.blame.txn.transaction import Transaction

type Detector = Callable[[], str]
"""Returns the violation, starting with the invariant's name, or "" if there is none."""
SECONDS_MAX = 60.0
"""The limit on a scenario's virtual time, for the invariant bounded-time."""


@attrs.frozen
class Mutant:
    """A bug that is active within the context `plant()`, and the detector that must find it."""

    id: str
    description: str
    plant: Callable[[], AbstractContextManager[object]]
    detect: Detector


# --- the replicators in which bugs are planted -----------------------------------------------------------------------


def mirror(children: Sequence[Translator]) -> Translator:
    """An afr for which a single child is a quorum."""
    return blame_mirror("mirror", children, quorum_type="none", self_heal_daemon=False)


def majority(children: Sequence[Translator]) -> Translator:
    return blame_mirror("mirror", children, quorum_type="auto", self_heal_daemon=False)


def optimistic(children: Sequence[Translator]) -> Translator:
    return blame_mirror("mirror", children, quorum_type="none", self_heal_daemon=False, optimistic_change_log=True)


def with_arbiter(children: Sequence[Translator]) -> Translator:
    """An afr whose last replica is an arbiter for every file."""
    wanted = f"*:{len(children) - 1}"
    return blame_mirror("mirror", children, quorum_type="auto", self_heal_daemon=False, replicate=wanted)


def with_fencing(children: Sequence[Translator], quorum: str = "none") -> Translator:
    """An afr that fences stragglers after one second."""
    return blame_mirror("mirror", children, quorum_type=quorum, self_heal_daemon=False, laggard_timeout=1.0)


# --- detectors -------------------------------------------------------------------------------------------------------


def by_sweep(replicate: Replicate, operation: Operation, copies: int, **options: Any) -> Detector:
    return partial(_run_sweep, partial(sweep, replicate, operation, copies, stop_at_first=True, **options))


def by_sweep_of_heal(replicate: Replicate, operation: Operation, copies: int, **options: Any) -> Detector:
    return partial(_run_sweep, partial(sweep_heal, replicate, operation, copies, stop_at_first=True, **options))


def _run_sweep(run_sweep: Callable[[], SweepReport]) -> str:
    report = run_sweep()
    if not report.violations:
        return ""
    violation = report.violations[0]
    return f"{violation.invariant} (schedule {report.schedules}, {violation.faults} faults): {violation.wrong}"


def by_scenario(scenario: Callable[[], Coroutine[Any, Any, None]], seconds: float = SECONDS_MAX) -> Detector:
    """Run a scenario in virtual time. An uncaught `OSError` is a violation, as is a failed `require`."""
    return partial(_run_scenario, scenario, seconds)


def without_stamps(detect: Detector) -> Detector:
    """Run a detector on bricks without stamps, for a bug whose effect a stamp would hide."""

    def unstamped() -> str:
        with mock.patch.object(journal, "stamp_rules_out_edit", return_value=False):
            return detect()

    return unstamped


def without_settling(detect: Detector) -> Detector:
    """Run a detector while transactions ignore foreign dirty flags, for a bug that their heal would hide."""

    def unsettled() -> str:
        with mock.patch.object(Transaction, "_unsettled_copies", return_value=frozenset()):
            return detect()

    return unsettled


def _run_scenario(scenario: Callable[[], Coroutine[Any, Any, None]], seconds: float) -> str:
    async def bounded() -> None:
        with anyio.fail_after(seconds):
            await scenario()

    try:
        run(bounded, seed=0)
    except Exception as raised:
        error = innermost(raised)
        if isinstance(error, InvariantViolation):
            return str(error)
        if isinstance(error, (SimDeadlock, TimeoutError)):
            return f"bounded-time: the scenario does not end: {error}"
        if isinstance(error, OSError):
            return f"acked-writes-kept: a fop failed unexpectedly: {error}"
        raise
    return ""


class InvariantViolation(Exception):
    """An invariant does not hold."""


def require(holds: bool, invariant: str, message: str) -> None:
    if not holds:
        violated(invariant, message)


def violated(invariant: str, message: str) -> NoReturn:
    assert invariant in MEANINGS
    raise InvariantViolation(f"{invariant}: {message}")


async def fails(work: Coroutine[Any, Any, object]) -> bool:
    """Return whether `work` raises `OSError`."""
    try:
        await work
    except OSError:
        return True
    return False


def innermost(error: BaseException) -> BaseException:
    """Unwrap the nested exception groups that task groups put around a single error."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error
