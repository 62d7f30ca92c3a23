"""The bytes of each root key. Released versions read and write the same ones, so they must never change."""

from volgraph.graph import Gfid
from volgraph.translators.cluster.afr import superblock
from volgraph.translators.cluster.afr.changelog import Keys
from volgraph.translators.cluster.afr.heal.conflict_copies import _packed
from volgraph.translators.cluster.afr.membership.generations import NUMBER
from volgraph.translators.cluster.afr.membership.identity import Identity
from volgraph.translators.cluster.afr.membership.outdated import TIME, ResyncMarker
from volgraph.translators.cluster.afr.options import ReplicaCounts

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
    "trusted.afr.m.versions.volgraph-id": A + b"\4name" + B + b"\0",
    "trusted.afr.m.wanted.volgraph-id": b"any case\0*.pdf:2,*:1\0trusted.afr.x\0trusted.afr.y",
}


def test_each_field_is_stored_as_it_always_was() -> None:
    keys = Keys.of("m", PENDING, "trusted.afr.dirty")
    assert {
        keys.identity: Identity(B, (A, B)).packed,
        keys.copies: superblock.encode_members(PENDING),
        keys.generation_numbers[0]: NUMBER.pack(258),
        keys.generation_numbers[1]: NUMBER.pack(7),
        keys.solo_runs: superblock.extend_solo_runs({A[:8]: (5, 6)}, [A], 7),
        keys.replaced: superblock.encode_predecessors([(A,)], C, [A, B]),
        keys.tombstones: superblock._TOMBSTONE.pack(C, 3),
        keys.filling: ResyncMarker(("x", "z"), 1234, all_blamed=True).packed,
        keys.used: TIME.pack(1234),
        keys.suspect: b"1",
        keys.history: superblock.History(2, 1, (Gfid(A),)).packed,
        keys.compared: Gfid(C),
        keys.versions: _packed([(Gfid(A), b"name"), (Gfid(B), b"")]),
        keys.wanted: ReplicaCounts.parse("*.pdf:2,*:1", 2).noted(PENDING),
    } == GOLDEN


def test_the_other_forms_are_stored_as_they_always_were() -> None:
    assert ResyncMarker().packed == b"\x000"
    assert ResyncMarker(("x",), 0, all_blamed=True, is_behind=True).packed == b"behind\x000\0x"
    assert bytes(24) == superblock.NONE
    assert superblock.encode_predecessors([], bytes(16), []) == bytes(16)
    assert ReplicaCounts.parse("", 2).noted(PENDING) == b""
