"""An off-site history in which release 0.3.0 has left future dates."""

import time

import pytest

import volgraph
from tests.support.gluster.volfiles import volume
from tests.support.releases.checkouts import CURRENT

ROUNDS = """
import ast, sys, time, volgraph
from volgraph.graph.runtime.seams import Clock, Seams
from volgraph.translators.features.follow import store
store.SEGMENTS_BEFORE_SNAPSHOT = int(sys.argv[3])

class Shifted(Clock):
    def time_ns(self):
        return time.time_ns() + days * 86400 * 10**9

for days, data in ast.literal_eval(sys.argv[2]):
    with volgraph.open_sync(sys.argv[1], seams=Seams(clock=Shifted())) as vol:
        if data:
            vol.write_bytes("/f", data)
        assert vol.heal().clean
"""


@pytest.mark.parametrize("segments_before_snapshot", [1, pytest.param(100, marks=pytest.mark.soak)])
def test_history_with_future_dates_restores_continues_and_expires(releases, segments_before_snapshot, tmp_path):
    def send(checkout, *rounds):
        checkout.python(ROUNDS, spec, repr(rounds), segments_before_snapshot)

    def versions():
        with volgraph.open_sync(spec) as vol:
            assert vol.check_offsite().is_whole
            for point in vol.list_offsite("/f"):
                assert vol.restore_offsite("/f", as_of=point.time, to="/old").is_whole
                yield vol.read_bytes("/old/f")
                vol.rmtree("/old")

    for name in ("near", "far"):
        (tmp_path / name).mkdir()
    release, spec = releases("0.3.0"), tmp_path / "v.vol"
    bricks = "".join(volume(name, "storage/posix", {"directory": tmp_path / name}) for name in ("near", "far"))
    spec.write_text(bricks + volume("offsite", "features/follow", {"target": "far", "delay": "1hr"}, "near"))
    send(release, (-12, b"first"), (400, b"ahead"), (-11, b"corrected"))

    send(CURRENT, (-10, b"upgraded"))
    assert list(versions()) == [b"first", b"ahead", b"corrected", b"upgraded"]
    with volgraph.open_sync(spec) as vol:
        assert [each.code for each in vol.health().findings] == ["clock-behind"]
        with pytest.raises(OSError, match="--as-of"):
            vol.restore_offsite("/f", as_of=time.time() - 10.5 * 86400, to="/old")

    send(release, (-10, b"downgraded"))
    send(CURRENT, *((day, None) for day in range(-10, -4)))
    assert list(versions()) == [b"first", b"ahead", b"corrected", b"upgraded", b"downgraded"]
    send(CURRENT, *((day, None) for day in range(-4, 1)))
    assert list(versions()) == [b"downgraded"]
