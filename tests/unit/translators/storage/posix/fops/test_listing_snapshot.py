"""`ListingSnapshot`, which stores the names of one listing in a single string."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from volgraph.translators.storage.posix.fds import ListingSnapshot

names = st.binary(min_size=1, max_size=255).filter(lambda name: not {0, ord("/")} & set(name))
listings = st.dictionaries(names, st.sampled_from([0, 4, 8, 10]), max_size=50)


@pytest.mark.slow
@given(listings, st.integers(0, 60))
def test_listing_snapshot_yields_sorted_entries_from_any_offset(listing: dict[bytes, int], number: int) -> None:
    assert list(ListingSnapshot(listing.items()).behind(number)) == sorted(listing.items())[number:]


def test_listing_snapshot_sorts_prefix_before_longer_names() -> None:
    assert [name for name, _ in ListingSnapshot([(b"a\x01", 8), (b"a", 8), (b"a\xff", 4)]).behind(0)] == [
        b"a",
        b"a\x01",
        b"a\xff",
    ]
