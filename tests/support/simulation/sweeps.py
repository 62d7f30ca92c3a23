"""Shared parameters and assertions of the fault sweeps."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import pytest

from tests.proofs.mutants.hunts import impatient
from tests.proofs.operations_attributes import CHANGES_OF_ATTRIBUTES
from tests.turns import by_turns
from volgraph.testing.sweeping.fated import OK, REPLY_LOST, REQUEST_LOST, Fate, Phase
from volgraph.testing.sweeping.invariants import INVARIANTS, Majority, any_child
from volgraph.testing.sweeping.operations import CHANGES_OF_CONTENTS, Operation
from volgraph.testing.sweeping.operations_names import (
    CHANGES_OF_NAMES,
)
from volgraph.testing.sweeping.sweep import EVERYWHERE, LATE_TOO, SweepReport, sweep

CHANGES = (*CHANGES_OF_CONTENTS, *CHANGES_OF_ATTRIBUTES, *CHANGES_OF_NAMES)
WITHOUT_STRICT_READS = tuple(name for name in INVARIANTS if name != "I03")
"""While an answer is owed, a change that failed may be seen by one client and not by the next: only with strict reads
what was read once is never unread."""
AN_UNLOCK_IS_NEVER_REFUSED = {**EVERYWHERE, Phase.UNLOCK: (OK, REQUEST_LOST, REPLY_LOST)}
"""The lock would stay, and what another level locks next would wait for it for ever."""


def of(operations: Sequence[Operation]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("operation", operations, ids=name_of)


def name_of(parameter: object) -> str:
    return getattr(parameter, "name", str(parameter))


def a_part_of(operations: Sequence[Operation], parts: int) -> pytest.MarkDecorator:
    """`make test` runs one part of each sweep, and of the next operation the next part; `make soak` runs the others."""
    turns = by_turns(operations, [(part, parts) for part in range(parts)])
    return pytest.mark.parametrize(("operation", "part"), turns, ids=name_of)


def nothing_broken(report: SweepReport) -> None:
    print(report)  # the counts, for who runs it with -s

    assert not report.violations, str(report)
    assert report.acked > 0


Bears = Callable[[SweepReport], None]


@pytest.fixture
def bears(request: pytest.FixtureRequest, record_property: Callable[[str, object], None]) -> Bears:
    """Nothing is broken, and the counts are told at the end of the run."""

    def bears(report: SweepReport) -> None:
        nothing_broken(report)
        record_property(request.node.originalname, report.counts)

    return bears


def late(
    operation: Operation,
    copies: int,
    quorum: str = "none",
    fates: Mapping[Phase, Sequence[Fate]] = LATE_TOO,
    **how: Any,
) -> SweepReport:
    """Answers may be late, and the replicator does not wait for them."""
    needed = any_child if quorum == "none" else Majority(copies)
    replicate = partial(impatient, quorum=quorum)
    return sweep(replicate, operation, copies, quorum=needed, fates=fates, invariants=WITHOUT_STRICT_READS, **how)
