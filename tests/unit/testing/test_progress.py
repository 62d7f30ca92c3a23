"""Which failed calls the check of progress exempts."""

import attrs
import pytest

from volgraph.testing.simulation.progress import Attempt, Downtime, Exemption, exemption

FILE = frozenset(["file"])
WRITE, READ = Attempt("x", 10, 20, FILE), Attempt("x", 10, 20)
OTHER_WRITE, OTHER_UNLINK = Attempt("y", 12, 18, FILE), Attempt("y", 12, 18, removes=FILE)
B_DIES = [Downtime(client, "b", 15) for client in "xy"]
B_IS_FULL = [Downtime(client, "b", 0, is_connected=True) for client in "xy"]

CASES = {
    "no fault": (WRITE, [OTHER_UNLINK], [], None),
    "one loss": (WRITE, [], B_DIES, None),
    "one full disk": (WRITE, [], B_IS_FULL, None),
    "outages before and after": (WRITE, [], [*B_DIES, Downtime("x", "a", 0, 9), Downtime("x", "c", 21)], None),
    "two outages": (READ, [], [*B_DIES, Downtime("x", "a", 0, 11)], Exemption.NO_MAJORITY),
    "partial copies": (attrs.evolve(READ, lacks_source=True), [], B_DIES, Exemption.NO_SOURCE),
    "partial copies without an outage": (attrs.evolve(READ, lacks_source=True), [], [], None),
    "another majority": (WRITE, [], [B_DIES[0], Downtime("y", "c", 0)], Exemption.OTHER_MAJORITY),
    "another majority beside a read": (READ, [], [B_DIES[0], Downtime("y", "c", 0)], None),
    "another client reaches all": (WRITE, [OTHER_WRITE], B_DIES[:1], None),
    "removal": (WRITE, [OTHER_UNLINK], B_DIES, Exemption.REMOVED),
    "removal before the loss": (WRITE, [attrs.evolve(OTHER_UNLINK, returned=14)], B_DIES, None),
    "two writes and one loss": (WRITE, [OTHER_WRITE], B_DIES, None),
    "two writes and two losses": (WRITE, [OTHER_WRITE], [B_DIES[0], Downtime("y", "b", 16)], Exemption.SUPERSEDED),
    "two writes and a full disk": (WRITE, [OTHER_WRITE], B_IS_FULL, Exemption.SUPERSEDED),
}


@pytest.mark.parametrize(("failed", "others", "downtimes", "expected"), CASES.values(), ids=CASES)
def test_exemption_follows_from_faults_and_concurrent_calls(failed, others, downtimes, expected):
    assert exemption(failed, [failed, *others], downtimes, "abc") is expected


@pytest.mark.parametrize(("start", "expected"), [(0, None), (15, Exemption.SEVERAL_LOSSES)])
def test_change_on_five_replicas_must_survive_one_loss_beside_an_earlier_outage(start, expected):
    assert exemption(WRITE, [WRITE], [*B_DIES, Downtime("x", "a", start)], "abcde") is expected
