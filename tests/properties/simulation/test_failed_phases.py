"""A replica that missed a write joins the next change, whose pre-op fails on the good replica."""

import errno

import pytest

from tests.proofs.operations_attributes import FSETATTR_WITH_SIZE
from tests.support.simulation.sweeps import assert_no_violations, sweep_late_replies
from volgraph.testing import OK, REPLY_LOST, REQUEST_LOST, Fate, failing
from volgraph.testing.sweeps.injection import Phase


@pytest.mark.parametrize("fate", [REQUEST_LOST, REPLY_LOST, failing(errno.EIO)], ids=str)
def test_child_that_fails_one_phase_is_excluded_from_later_phases(fate: Fate) -> None:
    fates = {Phase.OP: (OK, REQUEST_LOST), Phase.PRE_OP: (OK, fate)}
    assert_no_violations(sweep_late_replies(FSETATTR_WITH_SIZE, 2, "auto", fates=fates, faults_max=2))
