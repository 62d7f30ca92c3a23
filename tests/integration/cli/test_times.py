"""Times and ages as they are typed after --as-of."""

import argparse
import time
from datetime import date, datetime, timedelta

import pytest

from volgraph.cli.common import moment


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("2h", 7200), ("1 hour ago", 3600), ("10 minutes ago", 600), ("3 days", 3 * 86400), ("yesterday", 86400)],
)
def test_age_counts_back_from_now(text, seconds):
    assert time.time() - seconds <= moment(text) <= time.time() - seconds


def test_time_of_yesterday_is_local():
    before, found, after = date.today(), datetime.fromtimestamp(moment("yesterday 9:05")), date.today()

    assert (found.hour, found.minute) == (9, 5)
    assert found.date() + timedelta(days=1) in (before, after)


def test_iso_time_keeps_zone_and_fraction():
    assert moment("1970-01-02 01:00:00.250+01:00") == 86400.25


@pytest.mark.parametrize("text", ["", "soon", "5", "25:00", "2 moons ago", "9999-01-01", "yesterday noon"])
def test_invalid_or_future_time_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError):
        moment(text)
