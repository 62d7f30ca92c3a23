"""The stored record, and the decisions that the model of one object does not check."""

import errno
import random

import pytest

from tests.support.models.quorums import majority_of
from volgraph.graph import Gfid
from volgraph.translators.cluster.afr.mirror.quorum import Quorum
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.cluster.afr.strict.rules import PLACEHOLDER, Copy, Intent, Record
from volgraph.translators.storage.strict.parking import RECORD_KEY

THREE = majority_of(3)
MOVE = Intent(Gfid(b"\x11" * 16), Gfid(b"/" * 16), Gfid(b"\x33" * 16), b"old", b"\xffnew")
HEADER = "01 00 0002 0000000000000007 0000000000000006"
GFIDS = "11" * 16 + "2f" * 16 + "33" * 16

# Bricks store these bytes. Never change them.
FROZEN = {
    "default": (Record(), "01 00 0000 0000000000000000 0000000000000000"),
    "placeholder": (PLACEHOLDER, "01 01 0000 0000000000000000 0000000000000000"),
    "reserved": (Record(ballot=7, term=6, holders=2), HEADER),
    "largest": (Record(2**63 - 1, 2**63 - 1, 2**16 - 1, True), "01 01 ffff 7fffffffffffffff 7fffffffffffffff"),
    "intent": (Record(7, 6, 2, intent=MOVE), f"{HEADER} {GFIDS} 6f6c64 2f ff6e6577"),
}

MALFORMED = {
    "empty": "",
    "short": HEADER[:-2],
    "trailing byte": f"{HEADER} 00",
    "zeros": "00" * 20,
    "later version": "02 00 0002 0000000000000007 0000000000000006",
    "unknown flag": "01 02 0002 0000000000000007 0000000000000006",
    "term above ballot": "01 00 0002 0000000000000006 0000000000000007",
    "ballot too large": "01 00 0002 8000000000000000 0000000000000006",
    "no names": f"{HEADER} {GFIDS}",
    "one name": f"{HEADER} {GFIDS} 61",
    "empty old name": f"{HEADER} {GFIDS} 2f 61",
    "empty new name": f"{HEADER} {GFIDS} 61 2f",
    "three names": f"{HEADER} {GFIDS} 61 2f 62 2f 63",
}


def random_record(rng):
    term, ballot = sorted(rng.getrandbits(rng.choice([1, 8, 63])) for _ in range(2))
    names = (bytes(rng.choices(b"az \n\x80\xff", k=rng.choice([1, 5, 255]))) for _ in range(2))
    intent = Intent(*(Gfid(rng.randbytes(16)) for _ in range(3)), *names)
    return Record(ballot, term, rng.getrandbits(16), rng.random() < 0.5, rng.choice([None, intent]))


def decode(value):
    """Return the record or the errno."""
    try:
        return Record.unpack(value)
    except OSError as error:
        return error.errno


def test_record_key_is_frozen():
    assert RECORD_KEY == "trusted.volgraph.term"


@pytest.mark.parametrize(("record", "stored"), FROZEN.values(), ids=FROZEN)
def test_record_encoding_is_frozen(record, stored):
    assert record.pack() == bytes.fromhex(stored)
    assert decode(bytes.fromhex(stored)) == record


def test_missing_record_is_term_zero_held_by_all_replicas():
    assert decode(None) == Record(ballot=0, term=0, holders=0, partial=False)
    assert rules.lacks_holder(decode(None), 4, 5)
    assert not rules.lacks_holder(decode(None), 5, 5)


@pytest.mark.parametrize("stored", MALFORMED.values(), ids=MALFORMED)
def test_malformed_record_is_refused(stored):
    assert decode(bytes.fromhex(stored)) == errno.EBADMSG


@pytest.mark.parametrize("value", [0, 1.5, Record().pack().decode()], ids=["int", "float", "str"])
def test_non_bytes_record_value_is_refused(value):
    assert decode(value) == errno.EBADMSG


def test_random_records_round_trip():
    rng = random.Random(1)
    for _ in range(1000):
        record = random_record(rng)
        assert decode(record.pack()) == record


def test_mutated_record_is_refused_or_encodes_to_the_same_bytes():
    rng, refused = random.Random(2), 0
    for _ in range(3000):
        packed = random_record(rng).pack()
        start = rng.randrange(len(packed) + 1)
        mutated = packed[:start] + rng.randbytes(rng.randrange(3)) + packed[start + rng.choice([0, 1, 2, 1000]) :]
        if (result := decode(mutated)) == errno.EBADMSG:
            refused += 1
        else:
            assert result.pack() == mutated
    assert 500 < refused < 2500


def test_one_current_copy_suffices_to_read_files_not_directories():
    copies = {0: Copy(), 1: Copy(dirty=True)}

    assert rules.readable(copies, THREE, is_dir=False) == {0}
    assert not rules.readable(copies, THREE, is_dir=True)
    assert rules.readable(copies | {2: Copy()}, THREE, is_dir=True) == {0, 2}


@pytest.mark.parametrize("survivor", [None, 0, 1])
def test_replica_of_a_pair_decides_alone_only_as_the_survivor(survivor):
    quorum = Quorum(2, 2, survivor=survivor)

    assert rules.readable({0: Copy(), 1: Copy()}, quorum, is_dir=True) == {0, 1}
    for replica in 0, 1:
        assert rules.has_quorum({replica: Copy()}, quorum) == (replica == survivor)
        assert rules.readable({replica: Copy()}, quorum, is_dir=False) == {replica} & {survivor}


def test_unfilled_survivor_is_no_quorum():
    assert not rules.has_quorum({0: Copy(PLACEHOLDER, replaced=True)}, Quorum(2, 2, survivor=0))


def test_copy_with_an_intent_is_not_current():
    assert rules.current({0: Copy(Record(intent=MOVE)), 1: Copy()}) == {1}


def test_recovery_prefers_verified_copy_within_highest_term():
    assert rules.sources({0: Copy(unverified=True), 1: Copy(dirty=True)}) == {1}
    assert rules.sources({0: Copy(Record(1, 1), unverified=True), 1: Copy()}) == {0}


def test_two_replaced_disks_allow_recovery_but_not_lockless_reads():
    blank = Copy(PLACEHOLDER, dirty=True, replaced=True)
    copies = {0: Copy(), 1: blank, 2: blank}

    assert rules.has_quorum(copies, THREE)
    assert not rules.readable(copies, THREE, is_dir=False)


PARTIAL, STALE = Copy(Record(3, 2, 2, partial=True)), Copy(Record(1, 1))
UNFILLED = Copy(PLACEHOLDER, replaced=True)
SALVAGE = {
    "beside a stale copy": ({1: PARTIAL, 2: STALE}, [], 3, {1}),
    "beside a replaced disk": ({0: UNFILLED, 1: PARTIAL, 2: STALE}, [], 3, {1}),
    "beside a replica without the file": ({1: Copy(Record(1, 0, 2, partial=True))}, [2], 3, {1}),
    "beside an older partial copy": ({1: PARTIAL, 2: Copy(Record(3, 1, partial=True))}, [], 3, {1}),
    "a source remains": ({1: PARTIAL, 2: Copy(Record(2, 2, 2))}, [], 3, set()),
    "two replaced disks may have had a later term": ({0: UNFILLED, 1: PARTIAL, 2: UNFILLED}, [], 3, set()),
    "three offline replicas may have one": ({1: PARTIAL, 2: STALE}, [], 5, set()),
    "it has lost power": ({1: PARTIAL._replace(unverified=True), 2: STALE}, [], 3, set()),
    "placeholders": ({1: Copy(PLACEHOLDER._replace(ballot=3)), 2: Copy(PLACEHOLDER)}, [], 3, set()),
}


@pytest.mark.parametrize(("copies", "lacking", "replicas", "expected"), SALVAGE.values(), ids=SALVAGE)
def test_partial_copy_is_salvageable_only_if_it_has_held_the_newest_term(copies, lacking, replicas, expected):
    assert rules.salvageable(copies, lacking, majority_of(replicas)) == expected
