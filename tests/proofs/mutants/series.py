"""Planted bugs in the series that keep a hold (rules 72 and 73)."""

import math

from tests.proofs.mutants.detectors import Mutant
from tests.proofs.mutants.fencing import by_assertion
from tests.proofs.mutants.strict import returning, wrapping
from tests.support.simulation import series
from volgraph.graph import Changed
from volgraph.translators.cluster.afr.strict.fops import StrictFops
from volgraph.translators.cluster.afr.strict.series import Series


async def skip_in_a_series(real, fops, call, fd, datasync):
    return Changed() if fops._begin_sync(fd) else await real(fops, call, fd, datasync)


SERIES = (
    Mutant(
        "SE1",
        "a sync that closely follows another is not sent",
        wrapping(StrictFops, "fsync", skip_in_a_series),
        by_assertion("fsync-durable", series.series_of_syncs_survives_a_power_loss),
    ),
    Mutant(
        "SE2",
        "a single sync leaves a local file dirty",
        returning(StrictFops, "_begin_sync", True),
        by_assertion("no-leaked-fds", series.only_a_series_of_syncs_keeps_the_hold),
    ),
    Mutant(
        "SE3",
        "a turn lasts as long as its series",
        returning(Series, "turn_seconds", math.inf),
        by_assertion("bounded-time", series.turn_is_limited),
    ),
    Mutant(
        "SE4",
        "a turn outlasts its series",
        wrapping(Series, "keeps_turn_for", lambda real, each, now, ends, _: real(each, now, ends, True)),
        by_assertion("bounded-time", series.turn_ends_with_its_series),
    ),
)
