"""Snapshots as data: subtraction, JSON, rendering, and the rule for slow replicas."""

import errno
import json
import math
from bisect import bisect_left

import pytest

from volgraph.graph.profile import BOUNDS, FopStats, NodeProfile, Snapshot, slow_replicas


def stats(calls, latency, **more):
    buckets = tuple(calls * (number == bisect_left(BOUNDS, latency)) for number in range(len(BOUNDS) + 1))
    return FopStats(calls, seconds=calls * latency, buckets=buckets, **more)


def mirror(*replicas, seconds=10.0):
    nodes = {
        name: NodeProfile(name, "brick", fops={"writev": each}) for name, each in zip("abc", replicas, strict=False)
    }
    return Snapshot(seconds, "m", {"m": NodeProfile("m", "afr", tuple(nodes), tuple(nodes)), **nodes})


FAST, SLOW, STUCK = stats(100, 0.001), stats(100, 0.5), FopStats(pending=1, oldest=5.0)
VERDICTS = {
    "one slow": ((FAST, FAST, SLOW), "c"),
    "all slow": ((SLOW, SLOW, SLOW), ""),
    "fast arbiter": ((SLOW, SLOW, FAST), ""),
    "more calls": ((stats(100_000, 0.001), FAST), ""),
    "nothing to compare": ((SLOW, FopStats()), ""),
    "one brief stall": ((stats(1, 0.1), FAST), ""),
    "larger writes": ((stats(100, 0.02, bytes=100 << 20), FAST), ""),
    "lock waits": ((stats(100, 0.5, waits=99, waited=49.999), FAST), ""),
    "peer fails quickly": ((SLOW, stats(100, 0.0, errors=100)), ""),
    "two hung": ((STUCK, STUCK, FopStats()), "ab"),
    "peer took as long": ((STUCK, stats(1, 4.0)), ""),
}


@pytest.mark.parametrize(("replicas", "slow"), VERDICTS.values(), ids=VERDICTS)
def test_slow_replicas(replicas, slow):
    assert "".join(each.name for each in slow_replicas(mirror(*replicas))) == slow


def test_difference_keeps_pending_calls_and_survives_a_reset():
    later = mirror(stats(150, 0.5, pending=2), stats(3, 0.5), SLOW, seconds=12.0)
    expected = mirror(stats(50, 0.5, pending=2), stats(3, 0.5), SLOW, seconds=2.0)
    assert later - mirror(stats(100, 0.5, pending=7), SLOW) == expected


def test_quantile_is_a_bucket_bound():
    mixed = FAST + stats(10, 0.3) + stats(1, 99)
    assert [mixed.quantile(share) for share in (0.5, 0.99, 1)] == [0.001, 0.5, math.inf]


def test_tree_shows_rates_and_flags_the_slow_replica():
    _, _, fast, slow, _ = mirror(FAST, SLOW).render(rates=True).splitlines()
    assert (fast.split()[1:3], slow.split()[1:4]) == (["a", "10"], ["b", "SLOW", "10"])


def test_json_round_trip():
    snapshot = mirror(FAST, SLOW, STUCK)
    assert Snapshot.from_json(json.loads(json.dumps(snapshot.to_json()))) == snapshot


def places(value):
    for key in list(value) if isinstance(value, dict) else range(len(value)):
        yield value, key
        if isinstance(value[key], dict | list):
            yield from places(value[key])


def assert_refused(value):
    with pytest.raises(OSError, match="profile") as caught:
        Snapshot.from_json(value)
    assert caught.value.errno == errno.EPROTO


@pytest.mark.parametrize("bad", [None, -1, math.nan, math.inf, 1 << 70, "\x1b[2J", [[]], {"x": 1}], ids=repr)
def test_bad_value_anywhere_is_refused(bad):
    value = mirror(FAST).to_json()
    for container, key in places(value):
        good, container[key] = container[key], bad
        assert_refused(value)
        container[key] = good


@pytest.mark.parametrize("child", ["m", "a", "unknown"])
def test_cycle_or_unknown_child_is_refused(child):
    value = mirror(FAST).to_json()
    value["nodes"][1]["children"] = [child]
    assert_refused(value)
