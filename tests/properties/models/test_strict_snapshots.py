"""The marks of a peer cover what a snapshot lacks, and each wrong version of the rules fails to."""

import pytest

from tests.support.models.strict_object_search import exhaust, replay
from tests.support.models.strict_snapshots import WRONG_VERSIONS, SnapshotsModel


@pytest.mark.parametrize("generations", [1, pytest.param(2, marks=pytest.mark.nightly)])
def test_no_reverted_copy_counts_as_current(generations):
    result = exhaust(SnapshotsModel(generations=generations))

    assert not result.violation, str(result)
    assert result.states > 10_000


@pytest.mark.parametrize("name", WRONG_VERSIONS)
def test_wrong_version_has_a_counterexample(name):
    result = exhaust(SnapshotsModel(name, generations=2 if name == "catch-up" else 1))

    assert result.violation
    assert not replay(SnapshotsModel(), result.schedule).violation
