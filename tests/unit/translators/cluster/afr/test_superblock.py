"""The bytes of each root key. They are a stored format, so they must never change."""

import random

import attrs
import pytest

from volgraph.graph import Gfid
from volgraph.translators.cluster.afr.mirror import superblock
from volgraph.translators.cluster.afr.mirror.changelog import Keys
from volgraph.translators.cluster.afr.mirror.options import ReplicaCounts
from volgraph.translators.cluster.afr.mirror.superblock import (
    FIELDS,
    NO_ID,
    Grant,
    GrantKind,
    History,
    Identity,
    ResyncMarker,
    Superblock,
)

A, B, C = (letter * 16 for letter in (b"a", b"b", b"c"))
PENDING = ("trusted.afr.x", "trusted.afr.y")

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
    "trusted.glusterfs.volgraph-grant.m": b"\1\2" + B + b"aaaaaaaacccccccc",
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
    grant=Grant(GrantKind.LAST, B, A[:8], C[:8]),
    leaves={"x": 2, "y": 4},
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
