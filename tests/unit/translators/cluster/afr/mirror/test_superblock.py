"""The bytes of each root key. They are a stored format, so they must never change."""

import random
from itertools import pairwise

import attrs
import pytest

from volgraph.graph import Gfid
from volgraph.translators.cluster.afr.mirror import superblock
from volgraph.translators.cluster.afr.mirror.changelog import Keys
from volgraph.translators.cluster.afr.mirror.options import ReplicaCounts
from volgraph.translators.cluster.afr.mirror.superblock import (
    FIELDS,
    HOLDER_BYTES_MAX,
    NO_ID,
    GenerationTags,
    History,
    Identity,
    ResyncMarker,
    Superblock,
    Tiebreak,
    TiebreakKind,
)

A, B, C = (letter * 16 for letter in (b"a", b"b", b"c"))
PENDING = ("trusted.afr.x", "trusted.afr.y")
TIEBREAK = b"\1\2" + b"\0\0\0\0\0\0\1\3" + B + C + b"\1" + b"\0\0\0\0\0\0\x04\xd2" + b"anna@laptop"
TIEBREAK_FIXED_BYTES = 51

GOLDEN = {
    "trusted.afr.m.volgraph-id": B + A + B,
    "trusted.afr.m.copies.volgraph-id": b"trusted.afr.x\0trusted.afr.y",
    "trusted.afr.m.0.volgraph-milestone": b"\0\0\0\0\0\0\1\2",
    "trusted.afr.m.1.volgraph-milestone": b"\0\0\0\0\0\0\0\7",
    "trusted.afr.m.without.volgraph-id": b"aaaaaaaa\0\0\0\0\0\0\0\5\0\0\0\0\0\0\0\7",
    "trusted.afr.m.replaced.volgraph-id": C,
    "trusted.afr.m.farewells.volgraph-id": b"cccccccc\0\0\0\0\0\0\0\3",
    "trusted.afr.m.filling.volgraph-id": b"all\x001234\0x\0z",
    "trusted.afr.m.used.volgraph-id": b"\0\0\0\0\0\0\x04\xd2",
    "trusted.afr.m.suspect.volgraph-id": b"1",
    "trusted.afr.m.history.volgraph-id": b"\0\0\0\0\0\0\0\2\0\0\0\0\0\0\0\1" + A,
    "trusted.afr.m.compared.volgraph-id": C,
    "trusted.afr.m.leaves.volgraph-milestone": b"1\0x=2\0y=4",
    "trusted.afr.m.tags.volgraph-milestone": bytes.fromhex(
        "01 cfd668d5 00000102 00000102 74616721 d68acab2 00000006 00000007 74616721"
    ),
    "trusted.glusterfs.volgraph-tiebreak.m": TIEBREAK,
    "trusted.afr.m.versions.volgraph-id": A + b"\4name" + B + b"\0",
    "trusted.afr.m.wanted.volgraph-id": b"any case\0*.pdf:2,*:1\0trusted.afr.x\0trusted.afr.y",
}


DECODED = Superblock(
    identity=Identity(B, (A, B)),
    members=PENDING,
    generations={0: 258, 1: 7},
    solo_runs=superblock.extend_solo_runs({A[:8]: (5, 6)}, [A], 7),
    predecessors=superblock.add_predecessor([(A,)], C, [A, B]),
    tombstones=superblock.add_tombstones({}, {C: 3}),
    resync=ResyncMarker(("x", "z"), 1234, all_blamed=True),
    last_used_ns=1234,
    suspect=True,
    history=History(2, 1, (Gfid(A),)),
    scrub_cursor=C,
    tiebreak=Tiebreak(
        TiebreakKind.WANTED, 259, disk=B, ticket=C, is_durable=True, holder="anna@laptop", forced_ns=1234
    ),
    leaves={"x": 2, "y": 4},
    tags=GenerationTags().extended([A, B], B, {A: 256, B: 6}, b"tag!").extended([A, B], B, {A: 258, B: 7}, b"tag!"),
    conflict_copies=((Gfid(A), b"name"), (Gfid(B), b"")),
    replica_rules=ReplicaCounts.parse("*.pdf:2,*:1", 2).stamp(PENDING),
)


def test_superblock_encoding_matches_golden_bytes() -> None:
    assert superblock.encode("m", **attrs.asdict(DECODED, recurse=False)) == GOLDEN
    assert superblock.decode("m", GOLDEN) == DECODED


@pytest.mark.parametrize(
    ("name", "value", "stored"),
    [
        ("resync", ResyncMarker(), b"\x000"),
        ("resync", ResyncMarker(("x",), 0, all_blamed=True, is_outdated=True), b"behind\x000\0x"),
        ("solo_runs", {}, bytes(24)),
        ("predecessors", (), bytes(16)),
        ("replica_rules", ReplicaCounts.parse("", 2).stamp(PENDING), b""),
    ],
)
def test_empty_and_variant_field_encodings_are_frozen(name: str, value: object, stored: bytes) -> None:
    xattrs = superblock.encode("m", **{name: value})
    assert [*xattrs.values()] == [stored]
    assert getattr(superblock.decode("m", xattrs), name) == value


def test_every_root_key_is_reserved() -> None:
    assert [field.name for field in FIELDS] == [field.name for field in attrs.fields(Superblock)]
    assert Keys.of("m", PENDING, "trusted.afr.dirty").own >= GOLDEN.keys()


@pytest.mark.parametrize("other", ["n", "m.0", "mm"])
def test_superblock_decode_ignores_keys_of_other_mirrors(other: str) -> None:
    assert superblock.decode(other, GOLDEN) == Superblock()
    assert superblock.identities(GOLDEN, other) == {"m": DECODED.identity}


def test_superblock_decode_tolerates_malformed_values() -> None:
    assert superblock.decode("m", dict.fromkeys(GOLDEN, 7)) == Superblock()
    assert superblock.decode("m", dict.fromkeys(GOLDEN, b"")) == Superblock()
    for size in range(1, 70):
        damaged = superblock.decode("m", dict.fromkeys(GOLDEN, random.Random(size).randbytes(size)))
        assert damaged.resync is not None, "a damaged marker must still keep the replica from serving alone"
        assert damaged.identity is not None, "a damaged identity must not look like a new disk"
        assert size % 16 == 0 or damaged.identity == Identity(NO_ID, ())


# --- the tie-breaker --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("code", "kind"), [*enumerate(["PAIRED", "WANTED", "GRANTED", "FORCED", "OVERRULED"], 1)])
def test_tiebreak_kinds_keep_their_codes(code: int, kind: str) -> None:
    record = Tiebreak(TiebreakKind[kind])
    assert record.encode() == bytes([1, code]).ljust(TIEBREAK_FIXED_BYTES, b"\0")
    assert Tiebreak.decode(record.encode()) == record


@pytest.mark.parametrize("holder", ["", "zoë@büro", "x" * HOLDER_BYTES_MAX], ids=len)
@pytest.mark.parametrize("number", [0, 2**63 - 1])
def test_tiebreak_round_trips(number: int, holder: str) -> None:
    record = Tiebreak(TiebreakKind.GRANTED, number, A, B, False, holder, forced_ns=number)
    assert Tiebreak.decode(record.encode()) == record


@pytest.mark.parametrize("holder", ["x" + "ü" * HOLDER_BYTES_MAX, "\udcff@host"], ids=["too long", "surrogate"])
def test_unencodable_holder_leaves_the_other_fields_intact(holder: str) -> None:
    stored = attrs.evolve(DECODED.tiebreak, holder=holder).encode()
    assert len(stored) <= TIEBREAK_FIXED_BYTES + HOLDER_BYTES_MAX
    assert attrs.evolve(Tiebreak.decode(stored), holder="anna@laptop") == DECODED.tiebreak


def test_truncated_or_unknown_tiebreak_decodes_as_absent() -> None:
    truncated = [TIEBREAK[:size] for size in range(TIEBREAK_FIXED_BYTES)]
    unknown = [header + TIEBREAK[2:] for header in (b"\0\3", b"\2\3", b"\1\0", b"\1\6")]
    assert {*map(Tiebreak.decode, truncated + unknown)} == {Tiebreak()}


def test_tiebreak_is_void_without_the_identity_of_its_disk() -> None:
    assert DECODED.own_tiebreak == DECODED.tiebreak
    for identity in None, Identity(A, (A, B)):
        assert attrs.evolve(DECODED, identity=identity).own_tiebreak == Tiebreak()


def test_forced_grant_outranks_any_other_and_the_later_of_two_prevails() -> None:
    ascending = [
        Tiebreak(TiebreakKind.GRANTED, 1, B),
        Tiebreak(TiebreakKind.GRANTED, 9, A),
        Tiebreak(TiebreakKind.FORCED, 5, B, forced_ns=1),
        Tiebreak(TiebreakKind.FORCED, 1, A, forced_ns=2),
    ]
    assert all(low.rank < high.rank for low, high in pairwise(ascending))


def test_random_tiebreak_grants_nothing_and_its_successor_can_be_stored() -> None:
    rng, kinds = random.Random(0), set()
    for _ in range(2000):
        record = Tiebreak.decode(bytes([rng.randrange(3), rng.randrange(7)]) + rng.randbytes(rng.randrange(200)))
        kinds.add(record.kind)
        assert attrs.evolve(DECODED, tiebreak=record).own_tiebreak == Tiebreak()
        assert len(record.holder) <= HOLDER_BYTES_MAX
        assert Tiebreak.decode(attrs.evolve(record, number=record.number + 1).encode()).rank > record.rank
    assert kinds == {*TiebreakKind}
