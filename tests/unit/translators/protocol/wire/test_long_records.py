"""The buffer of a long record is reused, but never while a caller holds it."""

import random

import pytest

from volgraph.translators.protocol.wire.xdr import REUSED_MAX, REUSED_MIN, Records, mark


def received(records, body, piece=50_000):
    stream = mark(len(body)).to_bytes(4, "big") + body
    (record,) = [each for at in range(0, len(stream), piece) for each in records.feed(stream[at : at + piece])]
    return record


@pytest.mark.slow
def test_retained_record_is_not_overwritten_by_buffer_reuse():
    rng, records, kept = random.Random(1), Records(), []
    for _ in range(100):
        body = rng.randbytes(rng.choice((10, REUSED_MIN, 200_000, 300_000, REUSED_MAX)) + rng.randrange(9))
        record = received(records, body)
        assert bytes(record) == body
        if rng.random() < 0.3:
            kept.append((record[4:], body[4:]))
        del record
    assert all(bytes(part) == body for part, body in kept)


def test_free_buffer_is_reused_only_for_long_records():
    records = Records()
    received(records, bytes(1_000_000))
    assert len(received(records, bytes(60_000)).obj) == 60_000
    assert len(received(records, bytes(900_000)).obj) == 1_000_000
