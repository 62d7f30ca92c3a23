"""Ways to find a planted bug: a sweep of an operation, a sweep of a heal, or a short scenario."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, NoReturn
from unittest import mock

import anyio
import attrs

from volgraph.graph import Translator
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.transcript import SimDeadlock
from volgraph.testing.sweeps.harness import Replicate
from volgraph.testing.sweeps.invariants import MEANINGS
from volgraph.testing.sweeps.operations import Operation
from volgraph.testing.sweeps.sweep import SweepReport, sweep, sweep_heal
from volgraph.translators.cluster.afr import Afr, journal
from volgraph.translators.cluster.afr.txn.transaction import Transaction

Hunt = Callable[[], str]
"""Returns what is broken, with the id of the invariant first; "" if nothing is."""
SECONDS_MAX = 60.0
"""The virtual time in which a scenario must end (bounded-time: everything ends within a bound of time)."""


@attrs.frozen
class Mutant:
    """A planted bug. `plant` breaks the code while its context is entered. `hunt` must find that."""

    id: str
    broken: str
    plant: Callable[[], AbstractContextManager[object]]
    hunt: Hunt


# --- the replicators in which bugs are planted -----------------------------------------------------------------------


def mirror(children: Sequence[Translator]) -> Translator:
    """An afr for which a single child is a quorum."""
    return Afr("mirror", children, quorum_type="none", self_heal_daemon=False)


def majority(children: Sequence[Translator]) -> Translator:
    return Afr("mirror", children, quorum_type="auto", self_heal_daemon=False)


def optimistic(children: Sequence[Translator]) -> Translator:
    return Afr("mirror", children, quorum_type="none", self_heal_daemon=False, optimistic_change_log=True)


def half(children: Sequence[Translator]) -> Translator:
    """An afr of which the last copy holds no bytes."""
    wanted = f"*:{len(children) - 1}"
    return Afr("mirror", children, quorum_type="auto", self_heal_daemon=False, replicate=wanted)


def impatient(children: Sequence[Translator], quorum: str = "none") -> Translator:
    """An afr that does not wait for laggards."""
    return Afr("mirror", children, quorum_type=quorum, self_heal_daemon=False, laggard_timeout=1.0)


# --- hunts -----------------------------------------------------------------------------------------------------------


def by_sweep(replicate: Replicate, operation: Operation, copies: int, **options: Any) -> Hunt:
    return partial(_swept, partial(sweep, replicate, operation, copies, stop_at_first=True, **options))


def by_sweep_of_heal(replicate: Replicate, operation: Operation, copies: int, **options: Any) -> Hunt:
    return partial(_swept, partial(sweep_heal, replicate, operation, copies, stop_at_first=True, **options))


def _swept(swept: Callable[[], SweepReport]) -> str:
    report = swept()
    if not report.violations:
        return ""
    found = report.violations[0]
    return f"{found.invariant} (schedule {report.schedules}, {found.faults} faults): {found.wrong}"


def by_scenario(play: Callable[[], Coroutine[Any, Any, None]]) -> Hunt:
    """Run a scenario in virtual time. An OSError that the scenario does not catch counts as a bug; `must` checks all
    other rules."""
    return partial(_played, play)


def without_stamps(hunt: Hunt) -> Hunt:
    """Hunt as on bricks of an older release, for a bug whose effect a stamp would hide."""

    def unstamped() -> str:
        with mock.patch.object(journal, "stamp_rules_out_edit", return_value=False):
            return hunt()

    return unstamped


def without_settling(hunt: Hunt) -> Hunt:
    """Hunt with transactions that ignore foreign dirty flags, for a bug whose effect their heal would hide."""

    def unsettled() -> str:
        with mock.patch.object(Transaction, "_unsettled_copies", return_value=frozenset()):
            return hunt()

    return unsettled


def _played(play: Callable[[], Coroutine[Any, Any, None]]) -> str:
    async def bounded() -> None:
        with anyio.fail_after(SECONDS_MAX):
            await play()

    try:
        run(bounded, seed=0)
    except Exception as raised:
        error = innermost(raised)
        if isinstance(error, Broken):
            return str(error)
        if isinstance(error, (SimDeadlock, TimeoutError)):
            return f"bounded-time: the scenario does not end: {error}"
        if isinstance(error, OSError):
            return f"acked-writes-kept: a fop failed without need: {error}"
        raise
    return ""


class Broken(Exception):
    """An invariant does not hold."""


def must(holds: bool, invariant: str, otherwise: str) -> None:
    if not holds:
        broken(invariant, otherwise)


def broken(invariant: str, what: str) -> NoReturn:
    assert invariant in MEANINGS
    raise Broken(f"{invariant}: {what}")


async def refused(work: Coroutine[Any, Any, object]) -> bool:
    """True if the work ends in an OSError."""
    try:
        await work
    except OSError:
        return True
    return False


def innermost(error: BaseException) -> BaseException:
    """The only error in a group, at any depth: task groups wrap each error that leaves one of their tasks."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error
