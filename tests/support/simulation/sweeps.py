"""Shared parameters and assertions of the fault sweeps."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import pytest

from tests.proofs.mutants.detectors import with_fencing
from tests.proofs.operations_attributes import CHANGES_OF_ATTRIBUTES, SETATTR
from tests.support.cases import soak_except
from tests.support.kit.inline import LATE_TOO
from tests.support.simulation.operations import CHANGES_OF_CONTENTS, CHANGES_OF_NAMES, MKDIR, RENAMES_WITHIN, UNLINK
from volgraph.testing.sweeps.injection import OK, REPLY_LOST, REQUEST_LOST, Fate, Phase
from volgraph.testing.sweeps.invariants import INVARIANTS, Majority, any_child
from volgraph.testing.sweeps.operations import CREATE, WRITEV, Operation
from volgraph.testing.sweeps.sweep import EVERYWHERE, SweepReport, sweep

CHANGES = (*CHANGES_OF_CONTENTS, *CHANGES_OF_ATTRIBUTES, *CHANGES_OF_NAMES)
ONE_TRANSACTION = tuple(change for change in CHANGES if not change.twice)
TWO_TRANSACTIONS = tuple(change for change in CHANGES if change.twice)
"""These have far more schedules, so the deepest sweeps allow them fewer faults."""
REPLACE = RENAMES_WITHIN[1]
EACH_KIND = (WRITEV, SETATTR, CREATE, UNLINK, REPLACE, MKDIR)
"""One change of each kind: data, metadata, create, unlink, rename and directory."""
DATA_AND_ENTRY = (WRITEV, REPLACE)
WITHOUT_STRICT_READS = tuple(name for name in INVARIANTS if name != "monotonic-reads")
"""While a reply is outstanding, one client may see a failed change and the next may not, unless reads are strict."""
WITHOUT_UNLOCK_ERRORS = {**EVERYWHERE, Phase.UNLOCK: (OK, REQUEST_LOST, REPLY_LOST)}
"""A refused unlock would leave the lock held, and the next lock of another level would block forever."""


type Budgets = Mapping[int | None, Sequence[Operation]]
type Verify = Callable[[SweepReport], None]


def named(*names: str) -> tuple[Operation, ...]:
    """Return the `CHANGES` that have these names."""
    by_name = {change.name: change for change in CHANGES}
    return tuple(by_name[name] for name in names)


def name_of(parameter: object) -> str:
    return getattr(parameter, "name", str(parameter))


def sweeps(budget: str, *, ci: Budgets, nightly: Budgets | None = None, soak: Budgets) -> pytest.MarkDecorator:
    """Parametrize a test by `operation` and by the argument named `budget`, such as `faults_max` or `drawn`.

    Each tier maps the values of that argument to the operations to sweep. A case belongs to the first tier that has it.
    """
    in_ci, in_nightly, in_soak = (
        [(each, value) for value in tier for each in tier[value]] for tier in (ci, nightly or {}, soak)
    )
    cases = list(in_ci)
    for tier in (in_nightly, in_soak):
        cases += [case for case in tier if case not in cases]
    cases = soak_except(cases, ci=in_ci, nightly=in_nightly)
    return pytest.mark.parametrize(("operation", budget), cases, ids=name_of)


def assert_no_violations(report: SweepReport) -> None:
    print(report)  # shows the counts under `pytest -s`

    assert not report.violations, str(report)
    assert report.acked > 0


def sweep_late_replies(
    operation: Operation,
    copies: int,
    quorum: str = "none",
    fates: Mapping[Phase, Sequence[Fate]] = LATE_TOO,
    **options: Any,
) -> SweepReport:
    """Sweep with late replies, on a mirror that does not wait for stragglers."""
    needed = any_child if quorum == "none" else Majority(copies)
    replicate = partial(with_fencing, quorum=quorum)
    return sweep(replicate, operation, copies, quorum=needed, fates=fates, invariants=WITHOUT_STRICT_READS, **options)
