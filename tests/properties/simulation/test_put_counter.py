"""A counter that several clients increment with `put` stays exact under faults."""

import pytest

from tests.proofs.put_counter import prove
from volgraph import Volume, testing


@pytest.mark.parametrize(
    ("stack", "faults_min"),
    [
        ("mirror", 10),
        ("trash", 10),
        pytest.param("mirror", 300, marks=pytest.mark.nightly),
        pytest.param("trash", 300, marks=pytest.mark.nightly),
        pytest.param("quorum-wait", 300, marks=pytest.mark.soak),
    ],
)
def test_no_increment_is_lost_doubled_or_stored_after_a_refusal(stack, faults_min):
    faults, outcomes = prove(stack, faults_min)
    assert faults["power"]
    assert outcomes["conflict"]
    assert outcomes["acknowledged"] >= faults_min


def test_put_that_ignores_its_condition_is_caught(monkeypatch):
    put = Volume.put
    monkeypatch.setattr(Volume, "put", lambda vol, path, data, if_version: put(vol, path, data))
    with pytest.raises(testing.CheckFailed, match=r"\(acknowledged\) is stored 0 times"):
        prove("mirror", 10)
