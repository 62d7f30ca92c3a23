"""Sets of ranges, and their encoding in the reply to a poll."""

import random
import struct

import pytest

from volgraph.graph import Attributes
from volgraph.graph.xdata import NAMES_KEY, WATCH_KEY
from volgraph.translators.storage.strict.watches import (
    END,
    Names,
    Ranges,
    changes_in,
    names_in,
    with_changes,
    with_names,
)


def offsets(ranges):
    bounds = [bound for each in ranges for bound in each]
    assert bounds == sorted(set(bounds)), "ranges are empty, adjacent or out of order"
    return {at for start, end in zip(bounds[::2], bounds[1::2], strict=True) for at in range(start, end)}


def test_ranges_behave_like_a_set_of_offsets():
    rng, ranges, model = random.Random(1), Ranges(), set()
    for _ in range(1000):
        start = rng.randrange(40)
        end = start + rng.randrange(-1, 9)
        assert offsets(ranges.between(start, end)) == model.intersection(range(start, end))
        change, expected = rng.choice([(ranges.add, model.update), (ranges.remove, model.difference_update)])
        change(start, end)
        expected(range(start, end))
        assert offsets(ranges) == model == {at for at in range(50) if at in ranges}
        assert (ranges.total, len(ranges)) == (len(model), len(list(ranges)))


def test_coarsen_fills_the_narrowest_gaps():
    ranges = Ranges([(0, 1), (10, 11), (12, 13), (50, 51), (54, 55)])
    for count, expected in (9, list(ranges)), (3, [(0, 1), (10, 13), (50, 55)]), (1, [(0, 55)]):
        ranges.coarsen(count)
        assert list(ranges) == expected


@pytest.mark.parametrize("ranges", [[], [(1, 2), (5, 9)], [(0, END)]])
def test_reply_round_trip(ranges):
    decoded = changes_in(with_changes(Attributes(None), Ranges(ranges)).xdata)
    assert (list(decoded), decoded.is_everything) == (ranges, ranges == [(0, END)])


@pytest.mark.parametrize(
    "value", [1, b"", b"\2", b"\1" * 32, struct.pack(">BQQ", 1, 5, 5), struct.pack(">BQQ", 1, 0, END + 1)]
)
def test_malformed_reply_is_no_answer(value):
    assert changes_in({WATCH_KEY: value}) is None


@pytest.mark.parametrize("names", [None, set(), {b"a"}, {b"\xff", b"b c", b"\1"}])
def test_reply_with_names_round_trip(names):
    assert names_in(with_names(Attributes(None), names).xdata) == Names(frozenset(names or ()), names is None)


@pytest.mark.parametrize("value", [None, 1, b"", b"\2/a/", b"\1a/", b"\1/a", b"\1//", b"\1/../", b"\1/a\0/", bytes(32)])
def test_malformed_reply_with_names_is_no_answer(value):
    assert names_in({NAMES_KEY: value}) is None
