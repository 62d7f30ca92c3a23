"""The bytes of the changelog and the journal. Bricks keep them across releases, so they must never change."""

import pytest

from volgraph.graph import Gfid
from volgraph.translators.cluster.afr.mirror.changelog import CONTENTS, Changelog, Keys, Kind, clear, flag
from volgraph.translators.common.missed_changes import LACKED, NOTHING, UNKNOWN, PreImage, empty, ours, pack

KEYS = Keys.of("m", ("trusted.afr.a", "trusted.afr.b"), "trusted.afr.dirty")
GFID = Gfid(bytes(range(16)))


@pytest.mark.parametrize(
    ("values", "key", "stored"),
    [
        (KEYS.blame([1], [Kind.DATA]).values, "b", "00000001 00000000 00000000"),
        (KEYS.blame([1], [Kind.METADATA]).values, "b", "00000000 00000001 00000000"),
        (KEYS.blame([0], [Kind.ENTRY, Kind.METADATA]).values, "a", "00000001 00000001 00000001"),
        (KEYS.pre_op(Kind.DATA), "dirty", "00000001 00000000 00000000"),
        (KEYS.post_op(Kind.METADATA), "dirty", "00000000 ffffffff 00000000"),
        (KEYS.pre_op(Kind.ENTRY, uses_own_dirty=True), "m.volgraph-names.dirty", "00000000 00000000 00000001"),
        (KEYS.move_blame([1]).values, "b.volgraph-moved", "00000000 00000001 00000000"),
        (flag(KEYS.incomplete).values, "m.volgraph-incomplete", "00000001 00000000 00000000"),
        (flag(KEYS.unverified).values, "m.volgraph-unverified.dirty", "00000001 00000000 00000000"),
        (KEYS.arbiter_markers([1]), "b", "40000000 00000000 00000000"),
        (KEYS.promote_arbiters([1]).values, "b", "c0000000 00000000 00000000"),
        (KEYS.promote_arbiters([1], blamed=True).values, "b", "c0000001 00000000 00000000"),
        (clear({"trusted.afr.a": (0, 0, 0), "trusted.afr.b": (2, 0, 1)}).values, "b", "fffffffe 00000000 ffffffff"),
    ],
)
def test_changelog_counter_encoding_is_frozen(values, key, stored):
    assert {name: value for name, value in values.items() if any(value)} == {
        f"trusted.afr.{key}": bytes.fromhex(stored)
    }


def test_created_by_heal_flag_is_decoded_from_incomplete_xattr():
    record = Changelog.read(KEYS, {"trusted.afr.m.volgraph-incomplete": bytes.fromhex("00010000 00000000 00000007")})
    assert record.created_by_heal
    assert not Changelog.read(KEYS, flag(KEYS.incomplete).values).created_by_heal


@pytest.mark.parametrize(
    ("pre_image", "text"),
    [
        (NOTHING, b"-"),
        (UNKNOWN, b"?"),
        (LACKED, b"!AAAAAAAAAAAAAAAAAAAAAA"),
        (ours(GFID), b"!AAECAwQFBgcICQoLDA0ODw"),
        (empty(GFID), b"=AAECAwQFBgcICQoLDA0ODw"),
        (PreImage(GFID), b"AAECAwQFBgcICQoLDA0ODw"),
        (PreImage(GFID, 255, 4_096_000_000), b"AAECAwQFBgcICQoLDA0ODw:ff:1000"),
        (PreImage(GFID, 255, 4_096_000_000, (256, 4_097_000_000)), b"AAECAwQFBgcICQoLDA0ODw:ff:1000:100:1001"),
    ],
)
def test_journal_entry_encoding_is_frozen(pre_image, text):
    entries = KEYS.blame([1], [Kind.ENTRY], {b"name": pre_image}).entries
    assert pack(entries) == b"\0\4\0\x08\0" + bytes([len(text)]) + b"name" + b"0131330c" + text
    assert PreImage.from_text(text.decode()) == pre_image


def test_blame_journals_every_sink():
    entries = KEYS.blame([0, 1], [Kind.DATA], {CONTENTS: NOTHING}).entries
    assert [(entry.name, entry.copy) for entry in entries] == [(b"", "acecdc63"), (b"", "0131330c")]
